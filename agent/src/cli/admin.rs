//! `packetboat drain`, `pause` and `resume`: admin commands for a running agent. Each blocks until it has taken effect.

use std::collections::HashSet;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Result, anyhow, bail};
use clap::Args;
use forwarder::humanize::{ShellWord, grouped};
use forwarder::{LinkState, Wall};
use serde::de::DeserializeOwned;
use spool::{DropReason, Loss, is_owned};
use tokio::time::{Instant, sleep};

use crate::cli::reach::block_on;
use crate::cli::spool::ask_agent;
use crate::cli::status::problems::problem_paragraphs;
use crate::cli::status::screen::Screen;
use crate::cli::{Failure, TOPOLOGY, load};
use crate::delivery::watermark::UnverifiedReason;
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
            writeln!(io::stdout(), "agent {} is accepting metrics again", status.name)?;
            return Ok(());
        }

        let (status, persistence) = agent.apply(&dir, AdminCommand::Drain).await?;
        let undo_command = format!("packetboat drain --cancel --dir {}", ShellWord::path(&dir));
        writeln!(
            io::stdout(),
            "agent {} stopped accepting metrics ({persistence}); to undo, run `{undo_command}`",
            status.name
        )?;

        let status = wait_until_empty(&dir, status, *timeout).await?;
        writeln!(io::stdout(), "{}", farewell(&status)?)?;
        Ok(())
    })
}

pub(super) fn pause(LinkArguments { link, agent }: &LinkArguments) -> Result<(), Failure> {
    let dir = agent.dir()?;
    run(async {
        let (Status { name, .. }, persistence) = agent.apply(&dir, AdminCommand::Pause(link.clone())).await?;
        let undo_command =
            format!("packetboat resume {} --dir {}", ShellWord::of(link), ShellWord::path(&dir));

        writeln!(
            io::stdout(),
            "link {link} of {name} is paused ({persistence}); metrics are queued until you run `{undo_command}`"
        )?;
        Ok(())
    })
}

pub(super) fn resume(LinkArguments { link, agent }: &LinkArguments) -> Result<(), Failure> {
    let dir = agent.dir()?;
    run(async {
        let (Status { name, .. }, _) = agent.apply(&dir, AdminCommand::Resume(link.clone())).await?;
        writeln!(io::stdout(), "link {link} of {name} has resumed")?;
        Ok(())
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
            let agent = mesh.agent(name).map_err(|error| Failure::wrong_node(&self.topology, &error))?;
            return Ok(agent.spool.dir.clone());
        }

        let mut local_agents: Vec<_> = mesh.agents.iter().filter(|agent| may_run(&agent.spool.dir)).collect();
        let names = local_agents.iter().map(|agent| &*agent.name).collect::<Vec<_>>().join(", ");
        // Agents on different hosts may have the same directory.
        local_agents.sort_by_key(|agent| &agent.spool.dir);
        local_agents.dedup_by_key(|agent| &agent.spool.dir);

        match *local_agents {
            [agent] => Ok(agent.spool.dir.clone()),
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
        if let Some(node) = &self.node
            && *node != name
        {
            bail!(
                "{} belongs to agent {name} on this host; run the command on the host of {node}",
                dir.display()
            );
        }

        let save_error: Option<String> = ask(dir, &Request::Steer(command.clone())).await?;
        if let Some(error) = &save_error {
            writeln!(
                io::stderr(),
                "warning: this change will not survive a restart because it cannot be saved in {}: {error}",
                dir.display()
            )?;
        }

        let persistence =
            if save_error.is_some() { "until the agent restarts" } else { "persists across restarts" };

        let deadline = Instant::now() + ANSWER_TIME;
        loop {
            let status = next_status(dir).await?;
            if is_in_force(&command, &status) {
                return Ok((status, persistence));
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
    let all_links_match = |name: &str, is_paused| {
        let mut links = status.links.iter().filter(|link| covers(name, &link.name));
        links.all(|link| (link.state == LinkState::Paused) == is_paused)
    };

    match command {
        AdminCommand::Drain => status.draining_since_ms.is_some(),
        AdminCommand::CancelDrain => status.draining_since_ms.is_none(),
        AdminCommand::Pause(name) => all_links_match(name, true),
        AdminCommand::Resume(name) => all_links_match(name, false),
    }
}

/// Retries until the agent responds. It is unavailable while it applies an admin command, reloads or restarts.
pub(super) async fn ask<T: DeserializeOwned>(dir: &Path, request: &Request) -> Result<T> {
    let deadline = Instant::now() + ANSWER_TIME;
    loop {
        match ask_agent(dir, request) {
            Ok(Some(response)) => return Ok(response),
            Err(error) if !is_io_error(&error) => return Err(error),
            _ if Instant::now() < deadline => sleep(POLL_EVERY).await,
            Ok(None) => bail!("the agent has stopped; start it, and run this command again"),
            Err(error) => return Err(error),
        }
    }
}

fn is_io_error(error: &anyhow::Error) -> bool {
    error.chain().any(|cause| cause.is::<io::Error>())
}

/// Waits for one poll interval, then queries the agent's status.
async fn next_status(dir: &Path) -> Result<Status> {
    sleep(POLL_EVERY).await;
    ask(dir, &Request::Status).await
}

/// Waits until the agent has delivered its backlog. Prints progress, and any problem that delays the drain.
async fn wait_until_empty(dir: &Path, mut status: Status, timeout: Option<Duration>) -> Result<Status> {
    let started_at = Instant::now();
    let screen = Screen::of_stdout();
    let mut next_print_at = started_at;
    let mut printed_remedies = HashSet::new();
    let mut last_acknowledged = 0;
    let mut progressed_at = started_at;

    loop {
        if status.draining_since_ms.is_none() {
            bail!("the drain was cancelled");
        }

        let unsent = status.spool.unsent_lines().unsigned_abs();
        let unacknowledged = status.spool.unacknowledged_lines().unsigned_abs();
        if unsent == 0 && unacknowledged == 0 {
            return Ok(status);
        }

        let acknowledged: i64 =
            status.spool.links.iter().map(|link| link.delivered.lines - link.unacknowledged_lines()).sum();
        let has_new_acks = acknowledged > last_acknowledged;
        last_acknowledged = acknowledged;

        let waits_for_consumers = unsent == 0 || !status.acks.paced_links.is_empty();
        if has_new_acks || !waits_for_consumers {
            progressed_at = Instant::now();
        } else if timeout.is_none() && progressed_at.elapsed() >= ACKS_PATIENCE {
            bail!(
                "no consumer has acknowledged {} metrics; check the consumers and their database, and run this command \
                 again. Keep this spool, because it may have the only copy",
                grouped(unsent + unacknowledged)
            );
        }

        let has_rejections = status.spool.links.iter().any(|link| !link.refused.is_empty());
        if status.spool.waiting_lines() == 0 && has_rejections {
            for problem in &status.problems {
                if delays_drain(problem) && !printed_remedies.contains(&problem.remedy) {
                    write!(io::stdout(), "{}", problem_paragraphs(problem, status.now_ms, &screen))?;
                }
            }
            bail!(
                "a database is rejecting metrics and {} are set aside; the agent is still draining, so keep the host running",
                grouped(unsent)
            );
        }

        let remaining = match unsent {
            0 => format!("{} metrics waiting for a consumer's acknowledgement", grouped(unacknowledged)),
            _ => format!("{} metrics left to send", grouped(unsent)),
        };
        if Instant::now() >= next_print_at {
            next_print_at = Instant::now() + PROGRESS_EVERY;
            writeln!(io::stdout(), "{remaining}")?;
        }

        for problem in status.problems.iter().filter(|problem| delays_drain(problem)) {
            let is_new = printed_remedies.insert(problem.remedy.clone());
            if is_new {
                write!(io::stdout(), "{}", problem_paragraphs(problem, status.now_ms, &screen))?;
            }
        }

        if timeout.is_some_and(|timeout| started_at.elapsed() >= timeout) {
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
    let is_during_drain = |time: Wall| status.draining_since_ms.is_none_or(|start| time >= start);

    let (discards, unintended_losses): (Vec<&Loss>, Vec<&Loss>) = status
        .losses
        .iter()
        .filter(|loss| is_during_drain(loss.ended_ms))
        .partition(|loss| losses::reason(loss) == Some(DropReason::Discarded));
    if !unintended_losses.is_empty() {
        let descriptions: Vec<_> = unintended_losses
            .iter()
            .map(|loss| format!("{} ({})", losses::count(loss), losses::cause(loss)))
            .collect();
        bail!(
            "the backlog is empty, but metrics were lost: {}. Run `packetboat outages` before shutting down the host",
            descriptions.join(", ")
        );
    }

    let unverified_range = status.unverified.iter().find(|range| {
        range.reason == UnverifiedReason::Unacknowledged
            && range.node == status.name
            && is_during_drain(range.detected_ms)
    });
    if let Some(range) = unverified_range {
        bail!(
            "the backlog is empty, but some metrics are unverified because {}. Run `packetboat outages` before shutting down the host",
            range.describe()
        );
    }

    let scope = if discards.is_empty() { "everything" } else { "everything that was not discarded" };
    let message =
        format!("drained: the next hops have confirmed {scope}; it is safe to shut down {}", status.name);

    let held_lines: u64 = status.spool.links.iter().map(|link| link.held.lines.unsigned_abs()).sum();
    if held_lines == 0 {
        return Ok(message);
    }
    Ok(format!(
        "{message}; if you delete its spool, {} held metrics can no longer be replayed",
        grouped(held_lines)
    ))
}
