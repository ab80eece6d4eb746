//! `packetboat replay`: makes the sites resend a time range, through the local consumer.

use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use clap::Args;
use forwarder::humanize::grouped;
use forwarder::{Clock, Rounded};
use tokio::time::{Instant, sleep};

use crate::cli::admin::{ask, may_run};
use crate::cli::reach::block_on;
use crate::cli::replay_range::{ReplayRange, warn_if_old};
use crate::cli::{Failure, STATE_ROOT_DIR, TOPOLOGY, load};
use crate::delivery::replay::AGE_MAX;
use crate::delivery::replay::state::{Replay, SourceProgress, SourceState};
use crate::node::control::Request;
use crate::status::Status;
use crate::status::losses::{minute, range};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The interval between progress lines about a site that is not finished.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(20);
/// Without `--timeout`, the command stops waiting after this long if only sites that have not responded are left.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Debug, Args)]
pub(super) struct ReplayArguments {
    #[command(flatten)]
    range: ReplayRange,
    /// Ask only this agent
    #[arg(long, value_name = "NAME")]
    site: Option<String>,
    /// Fail if the replay is not delivered within this time, such as 10m; the replay continues
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
    timeout: Option<Duration>,
    /// The local node that writes to the database, if several are running on this host
    #[arg(long, value_name = "NAME", conflicts_with = "dir")]
    node: Option<String>,
    /// The topology file
    #[arg(short, long, value_name = "FILE", default_value = TOPOLOGY)]
    topology: PathBuf,
    /// That node's directory; with this option, no topology file is needed
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
}

pub(super) fn run(arguments: &ReplayArguments) -> Result<(), Failure> {
    let now = Clock::system().now();
    let period = arguments.range.checked(now)?;
    let dir = arguments.dir()?;
    if !may_run(&dir) {
        return Err(anyhow!("no node is running with the directory {}; start it first", dir.display()).into());
    }
    warn_if_old(period.first, now, false)?;

    let request = Request::Replay {
        first_ms: period.first,
        last_ms: period.last.min(now),
        site: arguments.site.clone(),
    };
    block_on(async {
        let id = ask(&dir, &request).await?;
        writeln!(io::stdout(), "replaying the deliveries of {} UTC", range(period.first, period.last, ""))?;

        let replay = follow(&dir, id, arguments.timeout).await?;
        conclude(&replay)
    })??;
    Ok(())
}

impl ReplayArguments {
    /// The directory of the local node that writes to the database.
    fn dir(&self) -> Result<PathBuf, Failure> {
        if let Some(dir) = &self.dir {
            return Ok(dir.clone());
        }

        let mesh = load(&self.topology)?;
        let mut writers = Vec::new();
        for consumer in &mesh.consumers {
            writers.push((&*consumer.name, Path::new(STATE_ROOT_DIR).join(&consumer.name)));
        }
        for agent in &mesh.agents {
            if agent.forward.iter().any(|link| link.upstream.database().is_some()) {
                writers.push((&*agent.name, agent.spool.dir.clone()));
            }
        }
        writers.retain(|(name, dir)| self.node.as_ref().is_none_or(|node| node == name) && may_run(dir));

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

/// Prints the progress of each site until the replay ends or times out.
async fn follow(dir: &Path, id: u32, timeout: Option<Duration>) -> Result<Replay> {
    let started_at = Instant::now();
    let mut printed_at = started_at;
    let mut printed_states = Vec::new();
    loop {
        let status: Status = ask(dir, &Request::Status).await?;
        let replay = status.replays.into_iter().find(|replay| replay.id == id);
        let replay =
            replay.context("the node has restarted and forgotten the replay; run the command again")?;

        let is_progress_due = printed_at.elapsed() >= PROGRESS_INTERVAL;
        if is_progress_due {
            printed_at = Instant::now();
        }
        printed_states.resize(replay.sources.len(), SourceState::Requested);
        for (source, printed_state) in replay.sources.iter().zip(&mut printed_states) {
            let has_changed = source.state != *printed_state;
            if has_changed || (is_progress_due && source.state.is_pending()) {
                writeln!(io::stdout(), "{}", describe(source))?;
                *printed_state = source.state;
            }
        }

        let is_sending = printed_states.contains(&SourceState::Sending);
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

fn describe(source: &SourceProgress) -> String {
    let metrics = grouped(source.metrics);
    let details = match (source.state, source.covered_since_ms) {
        (SourceState::Sending, _) if source.metrics > 0 => {
            format!(": {} of {metrics} metrics left", grouped(source.remaining))
        }
        (SourceState::Done, _) => format!(": {metrics} metrics"),
        (SourceState::Partial, Some(since)) => {
            format!(": replayed {metrics} metrics, but deliveries until {} UTC may be missing", minute(since))
        }
        _ => String::new(),
    };
    format!("{} (link {}) {}{details}", source.agent, source.backlog, source.state.describe())
}

/// Fails unless every site has replayed the whole range.
fn conclude(replay: &Replay) -> Result<()> {
    let list_agents = |is_listed: fn(SourceState) -> bool| {
        let sources = replay.sources.iter().filter(|source| is_listed(source.state));
        let mut names: Vec<_> = sources.map(|source| &*source.agent).collect();
        names.dedup();
        names.join(", ")
    };

    if replay.is_pending() {
        bail!(
            "still waiting for {}. The request stays active for {}; check the links with `packetboat status`",
            list_agents(SourceState::is_pending),
            Rounded(AGE_MAX)
        );
    }
    let failed_agents = list_agents(|state| state != SourceState::Done);
    ensure!(failed_agents.is_empty(), "{failed_agents} could not replay the whole range");

    let metrics = replay.sources.iter().map(|source| source.metrics).fold(0, u64::saturating_add);
    writeln!(io::stdout(), "done: {} metrics", grouped(metrics))?;
    Ok(())
}
