//! `packetboat drain`, `pause` and `resume`: admin commands for a running agent. Each blocks until it has taken effect.

use std::collections::HashSet;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Result, anyhow, bail};
use clap::Args;
use forwarder::LinkState;
use forwarder::humanize::{ShellWord, grouped};
use serde::de::DeserializeOwned;
use spool::{DropReason, Loss, is_owned};
use tokio::time::{Instant, sleep};

use crate::cli::reach::block_on;
use crate::cli::spool::ask_agent;
use crate::cli::status::problems::problem_paragraphs;
use crate::cli::status::screen::Screen;
use crate::cli::{Failure, TOPOLOGY, load};
use crate::delivery::watermark::{Unverified, UnverifiedReason};
use crate::node::admin::{AdminCommand, covers};
use crate::node::control::Request;
use crate::status::Status;
use crate::status::losses;
use crate::status::problems::{Problem, Severity, Subject};

const POLL_EVERY: Duration = Duration::from_millis(100);
/// Maximum time for an agent to apply an admin command or to restart.
const ANSWER_TIME: Duration = Duration::from_secs(60);
/// Interval between progress lines during a drain.
const PROGRESS_EVERY: Duration = Duration::from_secs(10);
/// Without `--timeout`, a drain fails if it is waiting for end-to-end acknowledgements, and none arrives for this long.
const ACKS_PATIENCE: Duration = Duration::from_secs(60);

#[derive(Debug, Args)]
pub(super) struct DrainArguments {
    #[command(flatten)]
    agent: AgentArguments,
    /// Cancel the drain and accept metrics again
    #[arg(long, conflicts_with = "timeout")]
    cancel: bool,
    /// Fail if the backlog is not delivered within this time, such as 10m; the agent keeps draining
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
    timeout: Option<Duration>,
}

#[derive(Debug, Args)]
pub(super) struct LinkArguments {
    /// The link name, as shown by `packetboat status`
    link: String,
    #[command(flatten)]
    agent: AgentArguments,
}

/// Selects the agent. Defaults to the only agent running on this host.
#[derive(Debug, Args)]
pub(super) struct AgentArguments {
    /// The agent name, if several agents are running on this host
    #[arg(long, value_name = "NAME", conflicts_with = "dir")]
    node: Option<String>,
    /// The topology file
    #[arg(short, long, value_name = "FILE", default_value = TOPOLOGY)]
    topology: PathBuf,
    /// The agent's spool directory; with this option, no topology file is needed
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
}

pub(super) fn drain(DrainArguments { agent, cancel, timeout }: &DrainArguments) -> Result<(), Failure> {
    let dir = agent.dir()?;
    run(async {
        if *cancel {
            let (status, _) = agent.apply(&dir, AdminCommand::CancelDrain).await?;
            return Ok(writeln!(io::stdout(), "agent {} is accepting metrics again", status.name)?);
        }
        let (status, lasts) = agent.apply(&dir, AdminCommand::Drain).await?;
        let undo = format!("packetboat drain --cancel --dir {}", ShellWord::path(&dir));
        writeln!(
            io::stdout(),
            "agent {} stopped accepting metrics ({lasts}); to undo, run `{undo}`",
            status.name
        )?;
        let status = wait_until_empty(&dir, status, *timeout).await?;
        Ok(writeln!(io::stdout(), "{}", farewell(&status)?)?)
    })
}

pub(super) fn pause(LinkArguments { link, agent }: &LinkArguments) -> Result<(), Failure> {
    let dir = agent.dir()?;
    run(async {
        let (Status { name, .. }, lasts) = agent.apply(&dir, AdminCommand::Pause(link.clone())).await?;
        let undo = format!("packetboat resume {} --dir {}", ShellWord::of(link), ShellWord::path(&dir));
        Ok(writeln!(
            io::stdout(),
            "link {link} of {name} is paused ({lasts}); metrics are queued until you run `{undo}`"
        )?)
    })
}

pub(super) fn resume(LinkArguments { link, agent }: &LinkArguments) -> Result<(), Failure> {
    let dir = agent.dir()?;
    run(async {
        let (Status { name, .. }, _) = agent.apply(&dir, AdminCommand::Resume(link.clone())).await?;
        Ok(writeln!(io::stdout(), "link {link} of {name} has resumed")?)
    })
}

fn run(command: impl Future<Output = Result<()>>) -> Result<(), Failure> {
    Ok(block_on(command)??)
}

impl AgentArguments {
    /// Returns the agent's spool directory.
    pub(super) fn dir(&self) -> Result<PathBuf, Failure> {
        if let Some(dir) = &self.dir {
            return Ok(dir.clone());
        }
        let mesh = load(&self.topology)?;
        if let Some(name) = &self.node {
            let agent = mesh.agent(name).map_err(|missing| Failure::wrong_node(&self.topology, &missing))?;
            return Ok(agent.spool.dir.clone());
        }
        let mut here: Vec<_> = mesh.agents.iter().filter(|agent| may_run(&agent.spool.dir)).collect();
        let names = here.iter().map(|agent| &*agent.name).collect::<Vec<_>>().join(", ");
        // Agents on different hosts may have the same directory.
        here.sort_by_key(|agent| &agent.spool.dir);
        here.dedup_by_key(|agent| &agent.spool.dir);
        match *here {
            [only] => Ok(only.spool.dir.clone()),
            [] => Err(anyhow!("no agent from {} is running on this host", self.topology.display()).into()),
            _ => {
                Err(anyhow!("several agents are running on this host; pass --node with one of {names}")
                    .into())
            }
        }
    }

    /// Sends an admin command and waits for it to take effect. Returns the new status, and a phrase that describes
    /// whether the command survives a restart.
    async fn apply(&self, dir: &Path, command: AdminCommand) -> Result<(Status, &'static str)> {
        if !may_run(dir) {
            bail!("no agent is running with spool {}; start it first", dir.display());
        }
        // Agents on different hosts may have the same directory.
        let Status { name, .. } = ask(dir, &Request::Status).await?;
        if let Some(node) = self.node.as_ref().filter(|node| **node != name) {
            bail!(
                "{} belongs to agent {name} on this host; run the command on the host of {node}",
                dir.display()
            );
        }
        let forgotten: Option<String> = ask(dir, &Request::Steer(command.clone())).await?;
        if let Some(why) = &forgotten {
            writeln!(
                io::stderr(),
                "warning: this change will not survive a restart because it cannot be saved in {}: {why}",
                dir.display()
            )?;
        }
        let deadline = Instant::now() + ANSWER_TIME;
        loop {
            let status = next_status(dir).await?;
            if is_in_force(&command, &status) {
                return Ok((
                    status,
                    if forgotten.is_some() { "until the agent restarts" } else { "persists across restarts" },
                ));
            }
            if Instant::now() >= deadline {
                bail!(
                    "the agent has not applied the command yet; check `packetboat status` and the agent log"
                );
            }
        }
    }
}

/// Whether an agent might be running with this spool. A permission error counts as yes, so that the request that
/// follows reports it.
pub(super) fn may_run(dir: &Path) -> bool {
    is_owned(dir).unwrap_or_else(|error| error.kind() == io::ErrorKind::PermissionDenied)
}

fn is_in_force(command: &AdminCommand, status: &Status) -> bool {
    let all_are = |name: &str, is_paused| {
        let mut links = status.links.iter().filter(|link| covers(name, &link.name));
        links.all(|link| (link.state == LinkState::Paused) == is_paused)
    };
    match command {
        AdminCommand::Drain => status.draining_since_ms.is_some(),
        AdminCommand::CancelDrain => status.draining_since_ms.is_none(),
        AdminCommand::Pause(name) => all_are(name, true),
        AdminCommand::Resume(name) => all_are(name, false),
    }
}

/// Retries until the agent responds. It is unavailable while it applies an admin command, reloads or restarts.
pub(super) async fn ask<T: DeserializeOwned>(dir: &Path, request: &Request) -> Result<T> {
    let deadline = Instant::now() + ANSWER_TIME;
    loop {
        match ask_agent(dir, request) {
            Ok(Some(answer)) => return Ok(answer),
            Err(error) if !error.chain().any(<dyn std::error::Error>::is::<io::Error>) => return Err(error),
            _ if Instant::now() < deadline => sleep(POLL_EVERY).await,
            Ok(None) => bail!("the agent has stopped; start it, and run this command again"),
            Err(error) => return Err(error),
        }
    }
}

/// Waits for one poll interval, then queries the agent's status.
async fn next_status(dir: &Path) -> Result<Status> {
    sleep(POLL_EVERY).await;
    ask(dir, &Request::Status).await
}

/// Waits until the agent has delivered its backlog. Prints progress, and any problem that delays the drain.
async fn wait_until_empty(dir: &Path, mut status: Status, timeout: Option<Duration>) -> Result<Status> {
    let (began, screen) = (Instant::now(), Screen::of_stdout());
    let (mut progress_due, mut told) = (began, HashSet::new());
    let (mut acknowledged, mut progressed_at) = (0, began);
    loop {
        if status.draining_since_ms.is_none() {
            bail!("the drain was cancelled");
        }
        let left = status.spool.unsent_lines().unsigned_abs();
        let unacknowledged = status.spool.unacknowledged_lines().unsigned_abs();
        if left == 0 && unacknowledged == 0 {
            return Ok(status);
        }
        let total: i64 =
            status.spool.links.iter().map(|link| link.delivered.lines - link.unacknowledged_lines()).sum();
        let waits_for_consumers = left == 0 || !status.acks.paced_links.is_empty();
        if std::mem::replace(&mut acknowledged, total) < total || !waits_for_consumers {
            progressed_at = Instant::now();
        } else if timeout.is_none() && progressed_at.elapsed() >= ACKS_PATIENCE {
            bail!(
                "no consumer has acknowledged {} metrics; check the consumers and their database, and run this command \
                 again. Keep this spool, because it may have the only copy",
                grouped(left + unacknowledged)
            );
        }
        let remaining = match left {
            0 => format!("{} metrics waiting for a consumer's acknowledgement", grouped(unacknowledged)),
            _ => format!("{} metrics left to send", grouped(left)),
        };
        if status.spool.waiting_lines() == 0 && status.spool.links.iter().any(|link| !link.refused.is_empty())
        {
            for problem in status.problems.iter().filter(|it| delays_drain(it) && !told.contains(&it.remedy))
            {
                write!(io::stdout(), "{}", problem_paragraphs(problem, status.now_ms, &screen))?;
            }
            bail!(
                "a database is rejecting metrics and {} are set aside; the agent is still draining, so keep the host running",
                grouped(left)
            );
        }
        if Instant::now() >= progress_due {
            progress_due = Instant::now() + PROGRESS_EVERY;
            writeln!(io::stdout(), "{remaining}")?;
        }
        for problem in status.problems.iter().filter(|it| delays_drain(it)) {
            if told.insert(problem.remedy.clone()) {
                write!(io::stdout(), "{}", problem_paragraphs(problem, status.now_ms, &screen))?;
            }
        }
        if timeout.is_some_and(|timeout| began.elapsed() >= timeout) {
            bail!("timed out with {remaining}; the agent is still draining, so keep the host running");
        }
        status = next_status(dir).await?;
    }
}

fn delays_drain(problem: &Problem) -> bool {
    problem.severity != Severity::Info && matches!(problem.subject, Subject::Link(_) | Subject::Queue(_))
}

/// Returns the final message of a drain, or an error if metrics were lost during the drain.
fn farewell(status: &Status) -> Result<String> {
    let (discarded, lost): (Vec<&Loss>, Vec<&Loss>) = (status.losses.iter())
        .filter(|loss| Some(loss.ended_ms) >= status.draining_since_ms)
        .partition(|loss| losses::reason(loss) == Some(DropReason::Discarded));
    if !lost.is_empty() {
        let each: Vec<_> =
            lost.iter().map(|loss| format!("{} ({})", losses::count(loss), losses::cause(loss))).collect();
        bail!(
            "the backlog is empty, but metrics were lost: {}. Run `packetboat outages` before shutting down the host",
            each.join(", ")
        );
    }

    let is_own =
        |range: &&Unverified| range.reason == UnverifiedReason::Unacknowledged && range.node == status.name;
    if let Some(range) = status
        .unverified
        .iter()
        .filter(is_own)
        .find(|range| Some(range.detected_ms) >= status.draining_since_ms)
    {
        bail!(
            "the backlog is empty, but some metrics are unverified because {}. Run `packetboat outages` before shutting down the host",
            range.describe()
        );
    }

    let all = if discarded.is_empty() { "everything" } else { "everything that was not discarded" };
    let done =
        format!("drained: the next hops have confirmed {all}; it is safe to shut down {}", status.name);
    Ok(match status.spool.links.iter().map(|link| link.held.lines.unsigned_abs()).sum() {
        0 => done,
        held => format!(
            "{done}; if you delete its spool, {} held metrics can no longer be replayed",
            grouped(held)
        ),
    })
}
