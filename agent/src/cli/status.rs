//! `packetboat status`: shows the problems of a node or mesh, most severe first, with remedies. The nodes diagnose
//! themselves; this command renders their `/status.json`.

pub(super) mod check;
mod mesh_page;
pub(super) mod node_page;
pub(super) mod problems;
pub(super) mod screen;

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, anyhow};
use clap::Args;
use forwarder::Clock;
use forwarder::tls::TlsOnce;
use tokio::runtime::Builder;

use crate::cli::one_line::OneLine;
use crate::cli::reach::{self, Options, parse_timeout, parse_url};
use crate::cli::tls::TlsArguments;
use crate::cli::{Failure, load};
use crate::status::Status;
use crate::survey;
use crate::survey::fetch::{Fetcher, NoAnswer, Patience, page_url};
use crate::survey::overview::Overview;
use crate::survey::seen::Seen;
use check::{State, Verdict};
use mesh_page::MeshStatus;
use node_page::node_page;
use screen::Screen;

/// The HTTP address of a node in a default package installation.
pub(super) const DEFAULT_URL: &str = "127.0.0.1:9613";
/// Response timeout when querying a single node.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Refresh interval for `--watch`.
const WATCH_EVERY: Duration = Duration::from_secs(2);

#[derive(Debug, Args)]
pub(super) struct StatusArguments {
    /// Show the whole mesh defined in this topology file. Queries every node, and uses reports from peers for
    /// unreachable nodes
    #[arg(short, long, value_name = "FILE")]
    topology: Option<PathBuf>,
    /// The node's HTTP address [default: 127.0.0.1:9613]; use https:// for TLS. With `-t`, overrides a node's address,
    /// such as eu=127.0.0.1:9700 for an SSH tunnel
    #[arg(long)]
    url: Vec<String>,
    /// With `-t`, treat a node as unreachable if it does not respond within this time
    #[arg(long, value_name = "DURATION", default_value = reach::TIMEOUT, value_parser = parse_timeout, requires = "topology")]
    timeout: Duration,
    #[command(flatten)]
    tls: TlsArguments,
    /// Refresh the status every two seconds
    #[arg(long, conflicts_with = "json")]
    watch: bool,
    /// Print the node's raw `/status.json`; with `-t`, the status of every node
    #[arg(long)]
    json: bool,
    /// Run as a Nagios plugin. Exits with 0 for OK, 1 for a warning, 2 for a critical problem or an unreachable node,
    /// and 3 if the check itself fails or an agent's state is unknown
    #[arg(long, conflicts_with_all = ["json", "watch"])]
    pub(super) check: bool,
}

/// Returns the result of `--check`.
pub(super) fn check(arguments: &StatusArguments) -> Verdict {
    if let Err(error) = arguments.tls.check_files() {
        return Verdict::new(State::Unknown, format_args!("{error:#}"));
    }

    let Some(topology) = &arguments.topology else {
        return check_node(arguments.only_url(), &arguments.tls);
    };
    match mesh(topology, arguments) {
        Ok(mesh) => Verdict::of_mesh(&mesh.overview),
        Err(Failure::Topology(errors)) => {
            Verdict::new(State::Unknown, errors.lines().next().unwrap_or_default())
        }
        Err(Failure::Other(error)) => Verdict::new(State::Unknown, format_args!("{error:#}")),
    }
}

/// Returns the result of `--check` for the node at `url`.
fn check_node(url: &str, tls: &TlsArguments) -> Verdict {
    match status(url, tls) {
        Ok(node) => {
            let target = format!("{} {}", node.kind, node.name);
            Verdict::of(&target, node.problems.iter(), Some(node.spool.waiting_lines()))
        }
        Err(error) => {
            // An invalid URL says nothing about the node.
            let is_valid_url = page_url(&tls.with_scheme(url), "").is_ok();
            let state = if error.is::<NoAnswer>() && is_valid_url { State::Critical } else { State::Unknown };
            Verdict::new(state, format_args!("{error:#}"))
        }
    }
}

impl StatusArguments {
    /// The node to query when no topology is given.
    fn only_url(&self) -> &str {
        self.url.last().map_or(DEFAULT_URL, String::as_str)
    }
}

pub(super) fn run(arguments: &StatusArguments) -> Result<(), Failure> {
    if !arguments.watch {
        let page = page(arguments, &Screen::of_stdout())?;
        io::stdout().lock().write_all(page.as_bytes())?;
        return Ok(());
    }

    let runtime = Builder::new_current_thread().enable_time().build()?;
    loop {
        let screen = Screen::of_stdout();
        let page = match page(arguments, &screen) {
            // Keep watching, because the node may just be restarting.
            Err(Failure::Other(error)) => format!("packetboat: {}\n", OneLine(format_args!("{error:#}"))),
            page => page?,
        };

        let mut out = io::stdout().lock();
        out.write_all(screen.replace(&page).as_bytes())?;
        out.flush()?;
        runtime.block_on(async { tokio::time::sleep(WATCH_EVERY).await });
    }
}

fn page(arguments: &StatusArguments, screen: &Screen) -> Result<String, Failure> {
    let max_rows = if arguments.watch { screen.usable_rows() } else { None };

    if let Some(topology) = &arguments.topology {
        let mesh = mesh(topology, arguments)?;
        if arguments.json {
            return Ok(serde_json::to_string_pretty(&mesh)? + "\n");
        }
        return Ok(mesh.page(screen, max_rows));
    }

    let url = arguments.only_url();
    if arguments.json {
        return Ok(fetch(url, &arguments.tls, "status.json")?);
    }
    let status = status(url, &arguments.tls)?;
    Ok(node_page(&status, screen, max_rows))
}

/// Fetches the status of the node at `url`.
pub(super) fn status(url: &str, tls: &TlsArguments) -> anyhow::Result<Status> {
    let page = fetch(url, tls, "status.json")?;
    serde_json::from_str(&page).with_context(|| format!("{url} did not return a valid packetboat status"))
}

/// Fetches the endpoint `page` from the node at `url`.
pub(super) fn fetch(url: &str, tls: &TlsArguments, page: &str) -> anyhow::Result<String> {
    let fetcher = Fetcher::new(Patience { silence: TIMEOUT, work: TIMEOUT }, TlsOnce::new(tls.client()));
    let url = tls.only_url(url)?;
    let body = reach::block_on(fetcher.page(&url, page))??;
    Ok(body)
}

/// Queries all nodes in a mesh.
fn mesh(topology: &Path, arguments: &StatusArguments) -> Result<MeshStatus, Failure> {
    let mesh = load(topology)?;
    let roster = mesh.roster();

    let mut urls = Vec::new();
    for url in &arguments.url {
        let (name, url) = parse_url(url).map_err(|error| anyhow!("--url {url}: with -t, {error}"))?;
        if roster.members.iter().all(|member| member.name != name) {
            return Err(anyhow!("--url {name}={url}: {} has no such node", topology.display()).into());
        }
        urls.push((name, url));
    }

    let timeouts = Patience { silence: arguments.timeout, ..survey::PATIENCE };
    let client =
        Options { patience: timeouts, urls: &urls, tls: &arguments.tls }.asker(&mesh, &roster.members);

    let mut responses = Seen::new(&roster);
    let mut nodes = BTreeMap::new();
    let on_status = |status: Status| {
        if arguments.json {
            nodes.insert(status.name.clone(), status);
        }
    };
    reach::block_on(responses.ask(&client, roster.members.iter().collect(), on_status))?;

    let unreachable =
        responses.failures().map(|(name, error)| (name.to_owned(), reach::explain(error))).collect();
    let overview = Overview::of(&mesh.name, responses, Clock::system().now());
    Ok(MeshStatus { mesh: mesh.name, now_ms: overview.now_ms, nodes, unreachable, overview })
}
