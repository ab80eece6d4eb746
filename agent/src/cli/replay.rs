//! `packetboat replay`: makes the sites resend a time range, through the local consumer.

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use clap::Args;
use delivery::{ReplayRequestProgress, ReplaySourceProgress, ReplaySourceState};
use forwarder::Clock;
use status::NodeStatus;
use status::losses::format_date_time;
use tokio::time::{Instant, sleep};
use topology::humanize::{format_count, format_thousands};
use topology::model::{AgentOrConsumer, is_same_or_parent_link};

use crate::cli::control::{may_agent_be_running, query_agent_with_retry};
use crate::cli::local_node::{find_local_nodes, node_dir};
use crate::cli::query::block_on;
use crate::cli::replay_range::{ReplayRangeArguments, describe_replay_range};
use crate::cli::{CliError, DEFAULT_TOPOLOGY_FILE, load_topology, wrap};
use crate::node::control::ControlRequest;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The interval between progress lines about a site that is not finished.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(20);
/// Without `--timeout`, the command stops waiting after this long if only sites that have not responded are left.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Debug, Args)]
pub(super) struct ReplayArguments {
    #[command(flatten)]
    range: ReplayRangeArguments,
    /// Ask only this agent
    #[arg(long, value_name = "NAME")]
    site: Option<String>,
    /// Write only to this database, given by its link name, URL or address, as in vm.example.com:8428
    #[arg(long, value_name = "DATABASE")]
    database: Option<String>,
    /// Fail if the replay is not delivered within this time, such as 10m; the replay continues
    #[arg(long, value_name = "DURATION", value_parser = topology::mistyped::parse_duration)]
    timeout: Option<Duration>,
    /// The local node that writes to the database, if several are running on this host
    #[arg(long, value_name = "NAME", conflicts_with = "dir")]
    node: Option<String>,
    /// The topology file
    #[arg(short, long, value_name = "FILE", default_value = DEFAULT_TOPOLOGY_FILE)]
    topology: PathBuf,
    /// That node's directory; with this option, no topology file is needed
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
}

pub(super) fn run(arguments: &ReplayArguments) -> Result<(), CliError> {
    let now = Clock::system().now();
    let period = arguments.range.to_time_range(now)?;
    let dir = arguments.find_database_writer_dir()?;
    if !may_agent_be_running(&dir) {
        return Err(anyhow!("no node is running with the directory {}; start it first", dir.display()).into());
    }

    block_on(async {
        let status = query_agent_with_retry(&dir, &ControlRequest::Status).await?;
        let database = arguments.database.as_deref();
        let link = database
            .map(|database| find_database_link(&status, database))
            .transpose()?;
        arguments
            .range
            .ensure_rollups_are_safe(Some(&status), link.as_deref(), now)?;

        let first_ms = period.first;
        let last_ms = period.last;
        let site = arguments.site.clone();
        let request = match link {
            Some(link) => ControlRequest::ReplayToDatabase { first_ms, last_ms, site, link },
            None => ControlRequest::Replay { first_ms, last_ms, site },
        };
        let id = query_agent_with_retry(&dir, &request).await?;
        writeln!(wrap::stdout(), "{}", describe_replay_range(period))?;

        let replay = wait_for_replay(&dir, id, arguments.timeout).await?;
        report_replay_result(&replay)
    })??;
    Ok(())
}

impl ReplayArguments {
    /// The directory of the local node that writes to the database.
    fn find_database_writer_dir(&self) -> Result<PathBuf, CliError> {
        if let Some(dir) = &self.dir {
            return Ok(dir.clone());
        }

        let mesh = load_topology(&self.topology)?;
        let mut writers = Vec::new();
        for node in find_local_nodes(&mesh) {
            let writes_to_database = match node.definition {
                AgentOrConsumer::Agent(agent) => {
                    agent.forward.iter().any(|link| link.upstream.database().is_some())
                }
                AgentOrConsumer::Consumer(_) => true,
            };
            if writes_to_database {
                writers.push((node.name, node_dir(node)));
            }
        }
        writers.retain(|(name, dir)| {
            self.node.as_ref().is_none_or(|node| node == name) && may_agent_be_running(dir)
        });

        let error = match &writers[..] {
            [(_, dir)] => return Ok(dir.clone()),
            [] => anyhow!(
                "found no such consumer on this host; run the command on a host that writes to the database, or pass --dir"
            ),
            _ => {
                let names: Vec<_> = writers.iter().map(|(name, _)| *name).collect();
                anyhow!(
                    "several nodes are running on this host; pass --node with one of {}",
                    names.join(", ")
                )
            }
        };
        Err(error.into())
    }
}

/// The name of the link that the argument of `--database` selects.
fn find_database_link(status: &NodeStatus, database: &str) -> Result<String> {
    let without_scheme = database.split_once("://").map_or(database, |(_, rest)| rest);
    let authority = without_scheme.split('/').next().unwrap_or_default();
    let is_selected =
        |address: &String| address == authority || address.starts_with(&format!("{authority}:"));

    let mut choices = Vec::new();
    let mut selected_links = Vec::new();
    for link in &status.links {
        let Some(next_hop) = link.next_hops.iter().find(|next_hop| next_hop.is_database()) else {
            continue;
        };
        if is_same_or_parent_link(database, &link.name) {
            return Ok(database.to_owned());
        }
        if next_hop.addresses.iter().any(is_selected) {
            selected_links.push(&link.name);
        }
        choices.push(format!("{} ({})", link.name, next_hop.addresses.join(", ")));
    }

    match selected_links[..] {
        [link] => Ok(link.clone()),
        _ if choices.is_empty() => {
            bail!("{} writes to no database; run this command on a consumer", status.name)
        }
        _ => bail!(
            "{database:?} does not select one database of {}; use one of {}",
            status.name,
            choices.join(", ")
        ),
    }
}

/// Prints the progress of each site until the replay ends or times out.
async fn wait_for_replay(dir: &Path, id: u32, timeout: Option<Duration>) -> Result<ReplayRequestProgress> {
    let started_at = Instant::now();
    let mut printed_at = started_at;
    let mut printed_states = Vec::new();
    loop {
        let status: NodeStatus = query_agent_with_retry(dir, &ControlRequest::Status).await?;
        let replay = status.replays.into_iter().find(|replay| replay.id == id);
        let replay =
            replay.context("the node has restarted and forgotten the replay; run the command again")?;

        let is_progress_due = printed_at.elapsed() >= PROGRESS_INTERVAL;
        if is_progress_due {
            printed_at = Instant::now();
        }
        printed_states.resize(replay.sources.len(), ReplaySourceState::Requested);
        for (source, printed_state) in replay.sources.iter().zip(&mut printed_states) {
            let has_changed = source.state != *printed_state;
            if has_changed || (is_progress_due && source.state.is_pending()) {
                writeln!(wrap::stdout(), "{}", describe_progress(source))?;
                *printed_state = source.state;
            }
        }

        let is_sending = printed_states.contains(&ReplaySourceState::Sending);
        let has_timed_out = match timeout {
            Some(timeout) => started_at.elapsed() >= timeout,
            None => !is_sending && started_at.elapsed() >= RESPONSE_TIMEOUT,
        };
        if !replay.is_pending() || has_timed_out {
            return Ok(replay);
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn describe_progress(source: &ReplaySourceProgress) -> String {
    let metrics = format_count(source.metrics, "metric", "metrics");
    let mut details = match (source.state, source.covered_since_ms) {
        (ReplaySourceState::Sending, _) if source.metrics > 0 => {
            format!(": {} of {metrics} left", format_thousands(source.remaining))
        }
        (ReplaySourceState::Done, _) => format!(": {metrics}"),
        (ReplaySourceState::Partial, Some(since)) => {
            format!(
                ": replayed {metrics}, but deliveries until {} UTC may be missing",
                format_date_time(since)
            )
        }
        _ => String::new(),
    };
    if source.state == ReplaySourceState::Partial && source.rejected > 0 {
        details += &format!(
            ": up to {} of {metrics} were rejected; see `packetboat spool dead-letters` on the consumers, and check that \
             all of them have the same databases",
            format_thousands(source.rejected)
        );
    }
    format!("{} (link {}) {}{details}", source.agent, source.backlog, source.describe())
}

/// Fails unless every site has replayed the whole range.
fn report_replay_result(replay: &ReplayRequestProgress) -> Result<()> {
    let list_agents = |is_listed: fn(ReplaySourceState) -> bool| {
        let sources = replay.sources.iter().filter(|source| is_listed(source.state));
        let mut names: Vec<_> = sources.map(|source| &*source.agent).collect();
        names.dedup();
        names.join(", ")
    };

    if replay.is_pending() {
        bail!(
            "still waiting for {}. The request stays active; check the links with `packetboat status`",
            list_agents(ReplaySourceState::is_pending),
        );
    }
    let failed_agents = list_agents(|state| state != ReplaySourceState::Done);
    ensure!(
        failed_agents.is_empty(),
        "the replay is partial: {failed_agents} could not replay the whole range"
    );

    let metrics = replay
        .sources
        .iter()
        .map(|source| source.metrics)
        .fold(0, u64::saturating_add);
    ensure!(
        metrics > 0,
        "no site holds metrics that were delivered in that time range; check that it is in UTC, or add the offset, as in \
         09:10+01:00"
    );
    writeln!(wrap::stdout(), "done: {}", format_count(metrics, "metric", "metrics"))?;
    Ok(())
}
