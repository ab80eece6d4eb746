//! `packetboat status`: shows the problems of a node or mesh, most severe first, with remedies. The nodes diagnose
//! themselves; this command renders their `/status.json`.

pub(super) mod check;
mod mesh_page;
pub(super) mod node_page;
pub(super) mod problems;
pub(super) mod screen;
pub(super) mod source;

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::anyhow;
use clap::Args;
use forwarder::Clock;
use status::NodeStatus;
use status::survey;
use status::survey::fetch::{NodeQueryError, NodeQueryTimeouts, endpoint_url};
use status::survey::overview::MeshOverview;
use status::survey::results::SurveyResults;
use tokio::runtime::Builder;

use crate::cli::escape::EscapedLine;
use crate::cli::query::{self, NodeQueryOptions, parse_timeout, parse_url_override};
use crate::cli::tls::TlsArguments;
use crate::cli::{CliError, DEFAULT_TOPOLOGY_FILE, load_topology};
use check::{NagiosResult, NagiosState};
use mesh_page::MeshStatus;
use node_page::render_node_status;
use screen::TerminalCapabilities;
use source::{NodeStatusSource, NodeStoppedError};

/// Refresh interval for `--watch`.
const WATCH_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Debug, Args)]
pub(super) struct StatusArguments {
    /// Show the whole mesh defined in this topology file, or in the installed one. Queries every node, and uses reports
    /// from peers for unreachable nodes. With `--node`, it only names the file
    #[arg(short, long, value_name = "FILE", num_args = 0..=1, default_missing_value = DEFAULT_TOPOLOGY_FILE)]
    topology: Option<PathBuf>,
    /// Show only this agent or consumer of the topology, on this host or another one
    #[arg(long, value_name = "NAME", conflicts_with_all = ["url", "site", "timeout"])]
    node: Option<String>,
    /// The node's HTTP address [default: 127.0.0.1:9613]; if nothing listens there, the only node on this host. Use
    /// https:// for TLS. With `-t`, overrides a node's address, such as eu=127.0.0.1:9700 for an SSH tunnel
    #[arg(long)]
    url: Vec<String>,
    /// For the whole mesh, treat a node as unreachable if it does not respond within this time
    #[arg(long, value_name = "DURATION", default_value = query::DEFAULT_QUERY_TIMEOUT, value_parser = parse_timeout, requires = "topology")]
    timeout: Duration,
    #[command(flatten)]
    tls: TlsArguments,
    /// Refresh the status every two seconds
    #[arg(long, conflicts_with = "json")]
    watch: bool,
    /// Print the node's raw `/status.json`; for the whole mesh, the status of every node
    #[arg(long)]
    json: bool,
    /// Run as a Nagios plugin. Exits with 0 for OK, 1 for a warning, 2 for a critical problem or an unreachable node,
    /// and 3 if the check itself fails or an agent's state is unknown
    #[arg(long, conflicts_with_all = ["json", "watch"])]
    pub(super) check: bool,
    /// With `--check`, report only this agent, and the faults that delay its metrics. Implies `-t`
    #[arg(long, value_name = "NAME", requires = "check")]
    site: Option<String>,
}

/// Returns the result of `--check`.
pub(super) fn run_nagios_check(arguments: &StatusArguments) -> NagiosResult {
    if let Err(error) = arguments.tls.ensure_files_readable() {
        return NagiosResult::new(NagiosState::Unknown, format_args!("{error:#}"));
    }

    let result = if arguments.shows_mesh() {
        fetch_mesh_status(arguments).map(|mesh| match &arguments.site {
            Some(site) => NagiosResult::for_site(&mesh.overview, site),
            None => NagiosResult::from_overview(&mesh.overview),
        })
    } else {
        arguments.single_node().map(|source| nagios_check_for_node(&source))
    };

    match result {
        Ok(result) => result,
        Err(CliError::InvalidTopology(errors)) => {
            NagiosResult::new(NagiosState::Unknown, errors.lines().next().unwrap_or_default())
        }
        Err(CliError::Other(error)) => NagiosResult::new(NagiosState::Unknown, format_args!("{error:#}")),
    }
}

/// Returns the result of `--check` for one node.
fn nagios_check_for_node(source: &NodeStatusSource) -> NagiosResult {
    match source.fetch_status() {
        Ok(node) => {
            let target = format!("{} {}", node.kind, node.name);
            NagiosResult::from_problems(
                &target,
                node.problems.iter().chain(&node.consequences),
                Some(node.spool.waiting_lines().cast_signed()),
            )
        }
        Err(error) => {
            // An invalid URL says nothing about the node.
            let is_valid_url = endpoint_url(&source.url, "").is_ok();
            let state = if (error.is::<NodeQueryError>() && is_valid_url) || error.is::<NodeStoppedError>() {
                NagiosState::Critical
            } else {
                NagiosState::Unknown
            };
            NagiosResult::new(state, format_args!("{error:#}"))
        }
    }
}

impl StatusArguments {
    fn shows_mesh(&self) -> bool {
        self.node.is_none() && (self.topology.is_some() || self.site.is_some())
    }

    fn topology_file(&self) -> &Path {
        self.topology.as_deref().unwrap_or(Path::new(DEFAULT_TOPOLOGY_FILE))
    }

    fn single_node(&self) -> Result<NodeStatusSource, CliError> {
        let url = self.url.last().map(String::as_str);
        NodeStatusSource::select(url, self.node.as_deref(), self.topology_file(), &self.tls)
    }
}

pub(super) fn run(arguments: &StatusArguments) -> Result<(), CliError> {
    if !arguments.watch {
        let page = fetch_and_render_status(arguments, &TerminalCapabilities::from_stdout())?;
        io::stdout().lock().write_all(page.as_bytes())?;
        return Ok(());
    }

    let runtime = Builder::new_current_thread().enable_time().build()?;
    loop {
        let screen = TerminalCapabilities::from_stdout();
        let page = match fetch_and_render_status(arguments, &screen) {
            // Keep watching, because the node may just be restarting.
            Err(CliError::Other(error)) => {
                format!("packetboat: {}\n", EscapedLine(format_args!("{error:#}")))
            }
            page => page?,
        };

        let mut out = io::stdout().lock();
        out.write_all(screen.format_redraw(&page).as_bytes())?;
        out.flush()?;
        runtime.block_on(async { tokio::time::sleep(WATCH_INTERVAL).await });
    }
}

fn fetch_and_render_status(
    arguments: &StatusArguments,
    screen: &TerminalCapabilities,
) -> Result<String, CliError> {
    let max_rows = if arguments.watch { screen.usable_rows() } else { None };

    if arguments.shows_mesh() {
        let mesh = fetch_mesh_status(arguments)?;
        if arguments.json {
            return Ok(serde_json::to_string_pretty(&mesh)? + "\n");
        }
        return Ok(mesh.render(screen, max_rows));
    }

    let source = arguments.single_node()?;
    if arguments.json {
        return Ok(source.fetch_status_json()?);
    }
    let status = source.fetch_status()?;
    Ok(render_node_status(&status, screen, max_rows))
}

/// Queries all nodes in a mesh.
fn fetch_mesh_status(arguments: &StatusArguments) -> Result<MeshStatus, CliError> {
    let topology = arguments.topology_file();
    let mesh = load_topology(topology)?;
    let roster = mesh.roster();

    let mut url_overrides = Vec::new();
    for url in &arguments.url {
        let (name, url) =
            parse_url_override(url).map_err(|error| anyhow!("--url {url}: with -t, {error}"))?;
        if roster.members.iter().all(|member| member.name != name) {
            return Err(anyhow!("--url {name}={url}: {} has no such node", topology.display()).into());
        }
        url_overrides.push((name, url));
    }

    let timeouts = NodeQueryTimeouts { liveness: arguments.timeout, ..survey::STATUS_TIMEOUTS };
    let client = NodeQueryOptions { timeouts, url_overrides: &url_overrides, tls: &arguments.tls }
        .build_client(&mesh, &roster.members);

    let mut responses = SurveyResults::new(&roster, Clock::system().now());
    let mut nodes = BTreeMap::new();
    let on_status = |status: NodeStatus| {
        if arguments.json {
            nodes.insert(status.name.clone(), status);
        }
    };
    query::block_on(responses.query_mesh(&client, roster.members.iter().collect(), on_status))?;

    let unreachable = responses
        .failures()
        .map(|(name, error)| (name.to_owned(), query::format_query_error(error)))
        .collect();
    let overview = MeshOverview::from_results(&mesh.name, responses, Clock::system().now());
    Ok(MeshStatus {
        mesh: mesh.name,
        now_ms: overview.now_ms,
        nodes,
        unreachable,
        overview,
    })
}
