//! `packetboat drain`, `pause` and `resume`: orders to the running agent. Each command waits until its order is in force.

use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Result, anyhow, bail};
use clap::Args;
use tokio::runtime::Builder;
use tokio::time::{Instant, sleep};

use crate::cli::spool::ask_agent;
use crate::cli::status::node_page::problem_paragraphs;
use crate::cli::status::screen::Screen;
use crate::cli::{Failure, TOPOLOGY, load};
use crate::figures::{ShellWord, grouped};
use crate::node::control::Request;
use crate::node::steering::{Order, covers};
use crate::spool::CONTROL_SOCKET;
use crate::status::Status;
use crate::status::problems::{Problem, Severity};

const LOOK_EVERY: Duration = Duration::from_millis(100);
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
struct AgentArguments {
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

pub(super) fn drain(arguments: &DrainArguments) -> Result<(), Failure> {
    let dir = arguments.agent.dir()?;
    run(async {
        if arguments.cancel {
            let status = steer(&dir, Order::CancelDrain).await?;
            return Ok(writeln!(io::stdout(), "agent {} takes metrics again", status.name)?);
        }
        let status = steer(&dir, Order::Drain).await?;
        let undo = format!("packetboat drain --cancel --dir {}", ShellWord::path(&dir));
        writeln!(
            io::stdout(),
            "agent {} takes no new metrics, also after a restart; `{undo}` undoes that",
            status.name
        )?;
        let status = wait_until_empty(&dir, status, arguments.timeout).await?;
        Ok(writeln!(io::stdout(), "{}", farewell(&status))?)
    })
}

pub(super) fn pause(LinkArguments { link, agent }: &LinkArguments) -> Result<(), Failure> {
    let dir = agent.dir()?;
    run(async {
        steer(&dir, Order::Pause(link.clone())).await?;
        let undo = format!("packetboat resume {} --dir {}", ShellWord::of(link), ShellWord::path(&dir));
        Ok(writeln!(
            io::stdout(),
            "link {link} is paused, also after a restart; its metrics wait until `{undo}`"
        )?)
    })
}

pub(super) fn resume(LinkArguments { link, agent }: &LinkArguments) -> Result<(), Failure> {
    let dir = agent.dir()?;
    run(async {
        steer(&dir, Order::Resume(link.clone())).await?;
        Ok(writeln!(io::stdout(), "link {link} runs again")?)
    })
}

fn run(command: impl Future<Output = Result<()>>) -> Result<(), Failure> {
    Ok(Builder::new_current_thread().enable_time().build()?.block_on(command)?)
}

impl AgentArguments {
    /// The directory of the agent's spool.
    fn dir(&self) -> Result<PathBuf, Failure> {
        if let Some(dir) = &self.dir {
            return Ok(dir.clone());
        }
        let mesh = load(&self.topology)?;
        if let Some(name) = &self.node {
            let agent = mesh.agent(name).map_err(|missing| Failure::wrong_node(&self.topology, &missing))?;
            return Ok(agent.spool.dir.clone());
        }
        // Other users cannot look into a spool. The request then tells them why.
        let may_run = |dir: &Path| dir.join(CONTROL_SOCKET).try_exists().unwrap_or(dir.exists());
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
}

/// Gives an order. Returns the status once it is in force.
async fn steer(dir: &Path, order: Order) -> Result<Status> {
    let Some(forgotten) = ask_agent::<Option<String>>(dir, &Request::Steer(order.clone()))? else {
        bail!("no agent runs with the spool {}; start it first", dir.display());
    };
    if let Some(why) = forgotten {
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
            return Ok(status);
        }
        if Instant::now() >= deadline {
            bail!("the agent has not followed yet; `packetboat status` and its log tell why");
        }
    }
}

fn is_in_force(order: &Order, status: &Status) -> bool {
    let all_are = |name: &str, is_paused| {
        let mut links = status.links.iter().filter(|link| covers(name, &link.name));
        links.all(|link| (link.state == "paused") == is_paused)
    };
    match order {
        Order::Drain => status.draining_since_ms.is_some(),
        Order::CancelDrain => status.draining_since_ms.is_none(),
        Order::Pause(name) => all_are(name, true),
        Order::Resume(name) => all_are(name, false),
    }
}

/// The status of the agent a moment later. The agent does not answer while it follows an order.
async fn next_status(dir: &Path) -> Result<Status> {
    let deadline = Instant::now() + ANSWER_TIME;
    loop {
        sleep(LOOK_EVERY).await;
        match ask_agent(dir, &Request::Status) {
            Ok(Some(status)) => return Ok(status),
            _ if Instant::now() < deadline => {}
            Ok(None) => bail!("the agent has stopped; start it, and run this command again"),
            Err(error) => return Err(error),
        }
    }
}

/// Waits until the agent has sent everything. Prints the progress, and each problem that holds it up.
async fn wait_until_empty(dir: &Path, mut status: Status, timeout: Option<Duration>) -> Result<Status> {
    let (began, screen) = (Instant::now(), Screen::of_stdout());
    let (mut progress_due, mut told) = (began, Vec::new());
    loop {
        if status.draining_since_ms.is_none() {
            bail!("somebody has cancelled the drain");
        }
        let left = status.spool.unsent_lines().unsigned_abs();
        if left == 0 {
            return Ok(status);
        }
        if Instant::now() >= progress_due {
            progress_due = Instant::now() + PROGRESS_EVERY;
            writeln!(io::stdout(), "{} metrics still to send", grouped(left))?;
        }
        for problem in status.problems.iter().filter(|it| holds_up(it)) {
            if !told.contains(&problem.subject) {
                told.push(problem.subject.clone());
                write!(io::stdout(), "{}", problem_paragraphs(problem, "", status.now_ms, &screen))?;
            }
        }
        if timeout.is_some_and(|timeout| began.elapsed() >= timeout) {
            bail!("{} metrics are not sent yet, so the host must stay; the drain goes on", grouped(left));
        }
        status = next_status(dir).await?;
    }
}

fn holds_up(problem: &Problem) -> bool {
    problem.severity != Severity::Info && ["link ", "queue "].iter().any(|it| problem.subject.starts_with(it))
}

/// The last line of a drain.
fn farewell(status: &Status) -> String {
    let done =
        format!("drained: the next hops have confirmed everything, and the host of {} may go", status.name);
    match status.spool.links.iter().map(|link| link.held.lines.unsigned_abs()).sum() {
        0 => done,
        held => format!("{done}; without its spool, {} held metrics cannot be replayed", grouped(held)),
    }
}
