//! `packetboat drain`, `pause` and `resume`: admin commands for a running agent. Each blocks until it has taken effect.

use std::collections::HashSet;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Result, anyhow, bail};
use clap::Args;
use delivery::UnverifiedDeliveryReason;
use forwarder::pace::CatchUpLimit;
use forwarder::{LinkState, WallTime};
use spool::{DropReason, LossEntry};
use status::problems::{ProblemSubject, Severity, StatusProblem};
use status::{NodeStatus, losses};
use tokio::time::Instant;
use topology::humanize::{ShellWord, format_count, format_thousands};
use topology::model::is_same_or_parent_link;

use crate::cli::control::{may_agent_be_running, query_agent_with_retry, query_status_after_delay};
use crate::cli::query::block_on;
use crate::cli::status::problems::format_problem_with_remedy;
use crate::cli::status::screen::TerminalCapabilities;
use crate::cli::{CliError, DEFAULT_TOPOLOGY_FILE, load_topology, wrap};
use crate::node::admin::AdminCommand;
use crate::node::control::ControlRequest;

/// Maximum time for an agent to apply an admin command.
const APPLY_TIMEOUT: Duration = Duration::from_secs(60);
/// Interval between progress lines during a drain.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);
/// Without `--timeout`, a drain fails if it is waiting for end-to-end acknowledgements, and none arrives for this long.
const ACK_TIMEOUT: Duration = Duration::from_secs(60);
/// The same timeout while the consumers delay their acknowledgements on purpose.
const PACED_ACK_TIMEOUT: Duration = Duration::from_secs(15 * 60);
/// Maximum time for a drained agent to tell its next hops. That normally takes a second.
const ANNOUNCEMENT_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, Args)]
pub(super) struct DrainArguments {
    #[command(flatten)]
    agent: AgentSelectorArguments,
    /// Cancel the drain and accept metrics again
    #[arg(long, conflicts_with = "timeout")]
    cancel: bool,
    /// Fail if the backlog is not delivered within this time, such as 10m; the agent keeps draining
    #[arg(long, value_name = "DURATION", value_parser = topology::mistyped::parse_duration)]
    timeout: Option<Duration>,
}

#[derive(Debug, Args)]
pub(super) struct PauseResumeArguments {
    /// The link name, as shown by `packetboat status`
    link: String,
    #[command(flatten)]
    agent: AgentSelectorArguments,
}

/// Selects the agent. Defaults to the only agent running on this host.
#[derive(Debug, Args)]
pub(super) struct AgentSelectorArguments {
    /// The agent name, if several agents are running on this host
    #[arg(long, value_name = "NAME", conflicts_with = "dir")]
    node: Option<String>,
    /// The topology file
    #[arg(short, long, value_name = "FILE", default_value = DEFAULT_TOPOLOGY_FILE)]
    topology: PathBuf,
    /// The agent's spool directory; with this option, no topology file is needed
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
}

pub(super) fn drain(DrainArguments { agent, cancel, timeout }: &DrainArguments) -> Result<(), CliError> {
    let dir = agent.find_spool_dir()?;
    block_on_command(async {
        if *cancel {
            let (status, _) = agent.send_command_and_wait(&dir, AdminCommand::CancelDrain).await?;
            writeln!(wrap::stdout(), "agent {} is accepting metrics again", status.name)?;
            // A hung link still looks connected, so there is no telling whether the next hops have heard of this.
            writeln!(
                wrap::stderr(),
                "note: drain it again before you replace its spool. A next hop that is unreachable now may still take the \
                 spool for empty, and would not report its loss"
            )?;
            return Ok(());
        }

        let (status, persistence) = agent.send_command_and_wait(&dir, AdminCommand::Drain).await?;
        let undo_command = format!("packetboat drain --cancel --dir {}", ShellWord::from_path(&dir));
        writeln!(
            wrap::stdout(),
            "agent {} stopped accepting metrics ({persistence}); to undo, run `{undo_command}`",
            status.name
        )?;

        if status.spool.open_bucket_points > 0 {
            writeln!(
                wrap::stderr(),
                "warning: the open aggregation buckets get partial results, which an agent that takes over their inputs would overwrite. \
                 To move this agent, cancel the drain and move its spool; see docs/maintenance.md"
            )?;
        }

        let status = wait_for_drain(&dir, status, *timeout).await?;
        writeln!(wrap::stdout(), "{}", verify_and_summarize_drain(&status)?)?;
        Ok(())
    })
}

pub(super) fn pause(PauseResumeArguments { link, agent }: &PauseResumeArguments) -> Result<(), CliError> {
    let dir = agent.find_spool_dir()?;
    block_on_command(async {
        let (NodeStatus { name, .. }, persistence) = agent
            .send_command_and_wait(&dir, AdminCommand::Pause(link.clone()))
            .await?;
        let undo_command =
            format!("packetboat resume {} --dir {}", ShellWord::new(link), ShellWord::from_path(&dir));

        writeln!(
            wrap::stdout(),
            "link {link} of {name} is paused ({persistence}); metrics are queued until you run `{undo_command}`"
        )?;
        Ok(())
    })
}

pub(super) fn resume(PauseResumeArguments { link, agent }: &PauseResumeArguments) -> Result<(), CliError> {
    let dir = agent.find_spool_dir()?;
    block_on_command(async {
        let (NodeStatus { name, .. }, _) = agent
            .send_command_and_wait(&dir, AdminCommand::Resume(link.clone()))
            .await?;
        writeln!(wrap::stdout(), "link {link} of {name} has resumed")?;
        Ok(())
    })
}

fn block_on_command(command: impl Future<Output = Result<()>>) -> Result<(), CliError> {
    Ok(block_on(command)??)
}

impl AgentSelectorArguments {
    /// Returns the agent's spool directory.
    pub(super) fn find_spool_dir(&self) -> Result<PathBuf, CliError> {
        if let Some(dir) = &self.dir {
            return Ok(dir.clone());
        }

        let mesh = load_topology(&self.topology)?;
        if let Some(name) = &self.node {
            if mesh.consumer(name).is_ok() {
                return Err(anyhow!("{name} is a consumer, and this command applies only to agents").into());
            }
            let agent = mesh
                .agent(name)
                .map_err(|error| CliError::no_such_node(&self.topology, &error))?;
            return Ok(agent.spool.dir.clone());
        }

        let mut local_agents: Vec<_> = mesh
            .agents
            .iter()
            .filter(|agent| may_agent_be_running(&agent.spool.dir))
            .collect();
        let names = local_agents
            .iter()
            .map(|agent| &*agent.name)
            .collect::<Vec<_>>()
            .join(", ");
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
    async fn send_command_and_wait(
        &self,
        dir: &Path,
        command: AdminCommand,
    ) -> Result<(NodeStatus, &'static str)> {
        if !may_agent_be_running(dir) {
            bail!("no agent is running with spool {}; start it first", dir.display());
        }

        // Agents on different hosts may have the same directory.
        let NodeStatus { name, .. } = query_agent_with_retry(dir, &ControlRequest::Status).await?;
        if let Some(node) = &self.node
            && *node != name
        {
            bail!(
                "{} belongs to agent {name} on this host; run the command on the host of {node}",
                dir.display()
            );
        }

        let save_error: Option<String> =
            query_agent_with_retry(dir, &ControlRequest::Admin(command.clone())).await?;
        if let Some(error) = &save_error {
            writeln!(
                wrap::stderr(),
                "warning: this change will not survive a restart because it cannot be saved in {}: {error}",
                dir.display()
            )?;
        }

        let persistence = if save_error.is_some() {
            "until the agent restarts"
        } else {
            "persists across restarts"
        };

        let deadline = Instant::now() + APPLY_TIMEOUT;
        loop {
            let status = query_status_after_delay(dir).await?;
            if is_admin_command_in_effect(&command, &status) {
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

fn is_admin_command_in_effect(command: &AdminCommand, status: &NodeStatus) -> bool {
    let links_named = |name| {
        status
            .links
            .iter()
            .filter(move |link| is_same_or_parent_link(name, &link.name))
    };

    match command {
        AdminCommand::Drain => status.draining_since_ms.is_some(),
        AdminCommand::CancelDrain => status.draining_since_ms.is_none(),
        AdminCommand::Pause(name) => links_named(name).all(|link| link.state == LinkState::Paused),
        AdminCommand::Resume(name) => links_named(name).all(|link| link.state != LinkState::Paused),
    }
}

/// Consumers that follow carbon's cache may need minutes for one message.
fn ack_timeout(status: &NodeStatus) -> Duration {
    for link in &status.links {
        let is_paced_by_consumers =
            matches!(link.catch_up_limit, Some(CatchUpLimit::Consumers | CatchUpLimit::CacheFull));
        let are_all_replying = status.acks.silent_readers.get(&link.name).is_some_and(Vec::is_empty);
        if is_paced_by_consumers && are_all_replying {
            return PACED_ACK_TIMEOUT;
        }
    }
    ACK_TIMEOUT
}

/// Waits until the agent has delivered its backlog. Prints progress, and any problem that delays the drain.
async fn wait_for_drain(dir: &Path, mut status: NodeStatus, timeout: Option<Duration>) -> Result<NodeStatus> {
    let started_at = Instant::now();
    let screen = TerminalCapabilities::from_stdout();
    let mut next_print_at = started_at;
    let mut printed_remedies = HashSet::new();
    let mut last_acknowledged = 0;
    let mut progressed_at = started_at;
    let mut delivered_at = None;

    loop {
        if status.draining_since_ms.is_none() {
            bail!("the drain was cancelled");
        }

        let unsent = status.spool.unsent_lines().unsigned_abs();
        let unacknowledged = status.spool.unacknowledged_lines().unsigned_abs();
        let open_points = status.spool.open_bucket_points.max(0).unsigned_abs();
        if status.spool.is_delivered() && !has_requested_own_replay(&status) {
            // The announcement only spares the next hops a false warning, so it must not make the drain fail.
            let has_waited_enough =
                delivered_at.get_or_insert_with(Instant::now).elapsed() >= ANNOUNCEMENT_TIMEOUT;
            if !status.is_drain_unannounced || has_waited_enough {
                return Ok(status);
            }

            status = query_status_after_delay(dir).await?;
            continue;
        }

        let acknowledged: i64 = status
            .spool
            .links
            .iter()
            .map(|link| link.delivered.lines - link.unacknowledged_lines())
            .sum();
        let has_new_acks = acknowledged > last_acknowledged;
        last_acknowledged = acknowledged;

        let waits_for_consumers = (unsent == 0 && unacknowledged > 0) || !status.acks.paced_links.is_empty();
        if has_new_acks || !waits_for_consumers {
            progressed_at = Instant::now();
        } else if timeout.is_none() && progressed_at.elapsed() >= ack_timeout(&status) {
            bail!(
                "no consumer has acknowledged {}; check the consumers and their database, and run this command \
                 again. Keep this spool, because it may have the only copy",
                format_count(unsent + unacknowledged, "metric", "metrics")
            );
        }

        let has_rejections = status.spool.links.iter().any(|link| !link.rejections.is_empty());
        if status.spool.backlog_lines() == 0 && has_rejections {
            for problem in &status.problems {
                if delays_drain(problem) && !printed_remedies.contains(&problem.remedy) {
                    write!(io::stdout(), "{}", format_problem_with_remedy(problem, status.now_ms, &screen))?;
                }
            }
            bail!(
                "a database is rejecting metrics and {} are set aside; the agent is still draining, so keep the host running",
                format_thousands(unsent)
            );
        }

        let remaining = match unsent {
            0 if unacknowledged == 0 && open_points == 0 => {
                "a replay or a correction left to finish".to_owned()
            }
            0 if unacknowledged == 0 => format!(
                "{} waiting for the `every` and `wait` of an aggregate",
                format_count(open_points, "point", "points")
            ),
            0 => format!(
                "{} waiting for a consumer's acknowledgement",
                format_count(unacknowledged, "metric", "metrics")
            ),
            _ => format!("{} left to send", format_count(unsent, "metric", "metrics")),
        };
        if Instant::now() >= next_print_at {
            next_print_at = Instant::now() + PROGRESS_INTERVAL;
            writeln!(wrap::stdout(), "{remaining}")?;
        }

        for problem in status.problems.iter().filter(|problem| delays_drain(problem)) {
            let is_new = printed_remedies.insert(problem.remedy.clone());
            if is_new {
                write!(io::stdout(), "{}", format_problem_with_remedy(problem, status.now_ms, &screen))?;
            }
        }

        if timeout.is_some_and(|timeout| started_at.elapsed() >= timeout) {
            bail!("timed out with {remaining}; the agent is still draining, so keep the host running");
        }
        status = query_status_after_delay(dir).await?;
    }
}

/// Whether the node has requested a replay from its own spool, which the spool may not know about yet.
fn has_requested_own_replay(status: &NodeStatus) -> bool {
    let mut sources = status.replays.iter().flat_map(|replay| &replay.sources);
    sources.any(|source| source.agent == status.name && source.state.is_pending())
}

fn delays_drain(problem: &StatusProblem) -> bool {
    problem.severity != Severity::Info
        && matches!(problem.subject, ProblemSubject::Link(_) | ProblemSubject::Queue(_))
}

/// Returns the final message of a drain, or an error if metrics were lost during the drain.
fn verify_and_summarize_drain(status: &NodeStatus) -> Result<String> {
    let is_during_drain = |time: WallTime| status.draining_since_ms.is_none_or(|start| time >= start);

    let (discards, unintended_losses): (Vec<&LossEntry>, Vec<&LossEntry>) = status
        .losses
        .iter()
        .filter(|loss| is_during_drain(loss.ended_ms))
        .partition(|loss| losses::drop_reason(loss) == Some(DropReason::Discarded));
    if !unintended_losses.is_empty() {
        let descriptions: Vec<_> = unintended_losses
            .iter()
            .map(|loss| format!("{} ({})", losses::format_lost_count(loss), losses::loss_cause(loss)))
            .collect();
        bail!(
            "the backlog is empty, but metrics were lost: {}. Run `packetboat outages` before shutting down the host",
            descriptions.join(", ")
        );
    }

    let unverified_range = status.unverified.iter().find(|range| {
        range.reason == UnverifiedDeliveryReason::Unacknowledged
            && range.node == status.name
            && is_during_drain(range.detected_ms)
    });
    if let Some(range) = unverified_range {
        bail!(
            "the backlog is empty, but some metrics are unverified because {}. Run `packetboat outages` before shutting down the host",
            range.describe()
        );
    }

    let scope = if discards.is_empty() {
        "everything"
    } else {
        "everything that was not discarded"
    };
    let message =
        format!("drained: the next hops have confirmed {scope}; it is safe to shut down {}", status.name);

    let held_lines: u64 = status
        .spool
        .links
        .iter()
        .map(|link| link.held.lines.unsigned_abs())
        .sum();
    if held_lines == 0 {
        return Ok(message);
    }
    Ok(format!(
        "{message}; if you delete its spool, {} can no longer be replayed",
        format_count(held_lines, "held metric", "held metrics")
    ))
}
