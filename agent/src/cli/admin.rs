//! `packetboat drain`, `pause` and `resume`: orders to the running agent. Each command waits until its order is in force.

use std::collections::HashSet;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Result, anyhow, bail};
use clap::Args;
use forwarder::LinkState;
use serde::de::DeserializeOwned;
use tokio::time::{Instant, sleep};

use crate::cli::reach::block_on;
use crate::cli::spool::ask_agent;
use crate::cli::status::node_page::problem_paragraphs;
use crate::cli::status::screen::Screen;
use crate::cli::{Failure, TOPOLOGY, load};
use crate::humanize::{ShellWord, grouped};
use crate::node::admin::{AdminCommand, covers};
use crate::node::control::Request;
use crate::spool::{DropReason, Loss, is_owned};
use crate::status::Status;
use crate::status::losses;
use crate::status::problems::{Problem, Severity, Subject};

const POLL_EVERY: Duration = Duration::from_millis(100);
/// An agent needs less than this to follow an order, or to start again.
const ANSWER_TIME: Duration = Duration::from_secs(60);
/// The time between two lines about the progress of a drain.
const PROGRESS_EVERY: Duration = Duration::from_secs(10);

#[derive(Debug, Args)]
pub(super) struct DrainArguments {
    #[command(flatten)]
    agent: AgentArguments,
    /// End the drain, and take metrics again
    #[arg(long, conflicts_with = "timeout")]
    cancel: bool,
    /// Fail if metrics still wait after this time, such as 10m; the drain goes on
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
    timeout: Option<Duration>,
}

#[derive(Debug, Args)]
pub(super) struct LinkArguments {
    /// The name of the link, as `packetboat status` shows it
    link: String,
    #[command(flatten)]
    agent: AgentArguments,
}

/// Without an option, the command finds the only agent that runs on this host.
#[derive(Debug, Args)]
pub(super) struct AgentArguments {
    /// The name of the agent, if several run on this host
    #[arg(long, value_name = "NAME", conflicts_with = "dir")]
    node: Option<String>,
    /// The topology file
    #[arg(short, long, value_name = "FILE", default_value = TOPOLOGY)]
    topology: PathBuf,
    /// The directory of the agent's spool; the command then needs no topology
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
}

pub(super) fn drain(DrainArguments { agent, cancel, timeout }: &DrainArguments) -> Result<(), Failure> {
    let dir = agent.dir()?;
    run(async {
        if *cancel {
            let (status, _) = agent.steer(&dir, AdminCommand::CancelDrain).await?;
            return Ok(writeln!(io::stdout(), "agent {} takes metrics again", status.name)?);
        }
        let (status, lasts) = agent.steer(&dir, AdminCommand::Drain).await?;
        let undo = format!("packetboat drain --cancel --dir {}", ShellWord::path(&dir));
        writeln!(io::stdout(), "agent {} takes no new metrics, {lasts}; `{undo}` undoes that", status.name)?;
        let status = wait_until_empty(&dir, status, *timeout).await?;
        Ok(writeln!(io::stdout(), "{}", farewell(&status)?)?)
    })
}

pub(super) fn pause(LinkArguments { link, agent }: &LinkArguments) -> Result<(), Failure> {
    let dir = agent.dir()?;
    run(async {
        let (Status { name, .. }, lasts) = agent.steer(&dir, AdminCommand::Pause(link.clone())).await?;
        let undo = format!("packetboat resume {} --dir {}", ShellWord::of(link), ShellWord::path(&dir));
        Ok(writeln!(io::stdout(), "link {link} of {name} is paused, {lasts}; its metrics wait for `{undo}`")?)
    })
}

pub(super) fn resume(LinkArguments { link, agent }: &LinkArguments) -> Result<(), Failure> {
    let dir = agent.dir()?;
    run(async {
        let (Status { name, .. }, _) = agent.steer(&dir, AdminCommand::Resume(link.clone())).await?;
        Ok(writeln!(io::stdout(), "link {link} of {name} runs again")?)
    })
}

fn run(command: impl Future<Output = Result<()>>) -> Result<(), Failure> {
    Ok(block_on(command)??)
}

impl AgentArguments {
    /// The directory of the agent's spool.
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
            [] => Err(anyhow!("no agent of {} runs on this host", self.topology.display()).into()),
            _ => Err(anyhow!("this host has several agents: add --node with one of {names}").into()),
        }
    }

    /// Gives an order. Returns the status once it is in force, and for how long it is.
    async fn steer(&self, dir: &Path, order: AdminCommand) -> Result<(Status, &'static str)> {
        if !may_run(dir) {
            bail!("no agent runs with the spool {}; start it first", dir.display());
        }
        // Agents on different hosts may have the same directory.
        let Status { name, .. } = ask(dir, &Request::Status).await?;
        if let Some(node) = self.node.as_ref().filter(|node| **node != name) {
            bail!(
                "{} belongs to the agent {name} here; run the command on the host of {node}",
                dir.display()
            );
        }
        let forgotten: Option<String> = ask(dir, &Request::Steer(order.clone())).await?;
        if let Some(why) = &forgotten {
            writeln!(
                io::stderr(),
                "warning: a restart would forget this, because {} cannot keep it: {why}",
                dir.display()
            )?;
        }
        let deadline = Instant::now() + ANSWER_TIME;
        loop {
            let status = next_status(dir).await?;
            if is_in_force(&order, &status) {
                return Ok((
                    status,
                    if forgotten.is_some() { "until it restarts" } else { "also after a restart" },
                ));
            }
            if Instant::now() >= deadline {
                bail!("the agent has not followed yet; `packetboat status` and its log tell why");
            }
        }
    }
}

/// Whether an agent may run with this spool. Other users cannot read it, and the request tells them why.
fn may_run(dir: &Path) -> bool {
    is_owned(dir).unwrap_or_else(|error| error.kind() == io::ErrorKind::PermissionDenied)
}

fn is_in_force(order: &AdminCommand, status: &Status) -> bool {
    let all_are = |name: &str, is_paused| {
        let mut links = status.links.iter().filter(|link| covers(name, &link.name));
        links.all(|link| (link.state == LinkState::Paused) == is_paused)
    };
    match order {
        AdminCommand::Drain => status.draining_since_ms.is_some(),
        AdminCommand::CancelDrain => status.draining_since_ms.is_none(),
        AdminCommand::Pause(name) => all_are(name, true),
        AdminCommand::Resume(name) => all_are(name, false),
    }
}

/// Asks the agent until it answers. It does not while it follows an order, reloads or restarts.
async fn ask<T: DeserializeOwned>(dir: &Path, request: &Request) -> Result<T> {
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

/// The status of the agent a moment later.
async fn next_status(dir: &Path) -> Result<Status> {
    sleep(POLL_EVERY).await;
    ask(dir, &Request::Status).await
}

/// Waits until the agent has sent everything. Prints the progress, and each problem that delays it.
async fn wait_until_empty(dir: &Path, mut status: Status, timeout: Option<Duration>) -> Result<Status> {
    let (began, screen) = (Instant::now(), Screen::of_stdout());
    let (mut progress_due, mut told) = (began, HashSet::new());
    loop {
        if status.draining_since_ms.is_none() {
            bail!("somebody has cancelled the drain");
        }
        let left = status.spool.unsent_lines().unsigned_abs();
        if left == 0 {
            return Ok(status);
        }
        if status.spool.waiting_lines() == 0 && status.spool.links.iter().any(|link| !link.refused.is_empty())
        {
            for problem in status.problems.iter().filter(|it| delays_drain(it) && !told.contains(&it.remedy))
            {
                write!(io::stdout(), "{}", problem_paragraphs(problem, status.now_ms, &screen))?;
            }
            bail!(
                "a database refuses metrics, and {} are set aside, so the host must stay; the drain goes on",
                grouped(left)
            );
        }
        if Instant::now() >= progress_due {
            progress_due = Instant::now() + PROGRESS_EVERY;
            writeln!(io::stdout(), "{} metrics still to send", grouped(left))?;
        }
        for problem in status.problems.iter().filter(|it| delays_drain(it)) {
            if told.insert(problem.remedy.clone()) {
                write!(io::stdout(), "{}", problem_paragraphs(problem, status.now_ms, &screen))?;
            }
        }
        if timeout.is_some_and(|timeout| began.elapsed() >= timeout) {
            bail!("{} metrics are not sent yet, so the host must stay; the drain goes on", grouped(left));
        }
        status = next_status(dir).await?;
    }
}

fn delays_drain(problem: &Problem) -> bool {
    problem.severity != Severity::Info && matches!(problem.subject, Subject::Link(_) | Subject::Queue(_))
}

/// The last line of a drain. It is an error if metrics were lost instead of sent.
fn farewell(status: &Status) -> Result<String> {
    let (discarded, lost): (Vec<&Loss>, Vec<&Loss>) = (status.losses.iter())
        .filter(|loss| Some(loss.ended_ms) >= status.draining_since_ms)
        .partition(|loss| losses::reason(loss) == Some(DropReason::Discarded));
    if !lost.is_empty() {
        let each: Vec<_> =
            lost.iter().map(|loss| format!("{} ({})", losses::count(loss), losses::cause(loss))).collect();
        bail!(
            "nothing waits any more, but metrics were lost: {}. Run `packetboat outages` before the host goes",
            each.join(", ")
        );
    }
    let all = if discarded.is_empty() { "everything" } else { "all that was not discarded" };
    let done = format!("drained: the next hops have confirmed {all}, and the host of {} may go", status.name);
    Ok(match status.spool.links.iter().map(|link| link.held.lines.unsigned_abs()).sum() {
        0 => done,
        held => format!("{done}; without its spool, {} held metrics cannot be replayed", grouped(held)),
    })
}
