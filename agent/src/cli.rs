//! The command line, with a file for each command, or for a few that belong together. Errors go to standard error. The exit code is 0 for success,
//! 1 for a failure, 2 for wrong usage and 78 for a wrong topology.

mod admin;
mod audit;
mod completions;
#[cfg(feature = "demo")]
mod demo;
mod emit;
mod log;
mod node;
mod one_line;
mod outages;
mod passcode;
mod reach;
mod sink;
mod spool;
mod status;
mod support;
mod tap;
mod tls;
mod topology;

use std::io::{self, Write};
use std::num::NonZero;
use std::path::Path;
use std::pin::pin;
use std::process::ExitCode;

use ::topology::{Mesh, NoSuchNode, Topology};
use clap::{Parser, Subcommand};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::runtime::Builder;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio_util::sync::CancellationToken;

use crate::cli::one_line::OneLine;
use crate::cli::status::check::{State, Verdict};
use crate::status::RELEASE;

/// `EX_CONFIG` of sysexits.h. After this exit code systemd does not restart the service.
const WRONG_TOPOLOGY: u8 = 78;
/// The topology that the systemd units use. Commands read it unless `-t` names another one.
const TOPOLOGY: &str = "/etc/packetboat/topology.yaml";
/// The most worker threads of an agent.
const WORKERS_MAX: usize = 4;

/// Takes metrics in, keeps them while the link is down, and forwards them.
#[derive(Debug, Parser)]
#[command(name = "packetboat", version = RELEASE)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Watch a whole mesh in one process: cut its link, and see that nothing is lost
    #[cfg(feature = "demo")]
    Demo(demo::DemoArguments),
    /// Run one agent of a topology
    Agent(node::NodeArguments),
    /// Drain a queue into Graphite or another database
    Consumer(node::ConsumerArguments),
    /// Send one metric, or lines from standard input
    Emit(emit::EmitArguments),
    /// Check a topology, and answer questions about it
    #[command(subcommand)]
    Topology(topology::TopologyCommand),
    /// Inspect or change a spool, whether its agent runs or not
    #[command(subcommand)]
    Spool(spool::SpoolCommand),
    /// Let the agent on this host take no new metrics and send what waits; says when the host may go
    Drain(admin::DrainArguments),
    /// Pause a link of the agent on this host; its metrics wait in the spool
    Pause(admin::LinkArguments),
    /// Let a paused link run again
    Resume(admin::LinkArguments),
    /// Show what is wrong with a node or a whole mesh, and what helps
    Status(status::StatusArguments),
    /// List when links were down or late, when producers were refused, and every loss of metrics
    Outages(outages::OutagesArguments),
    /// Print the metrics that pass the agent on this host, with their senders
    Tap(tap::TapArguments),
    /// Write one file for a bug report, without secrets and without values of metrics
    Support(support::SupportArguments),
    /// Compare what each agent of a mesh has sent with what the next one took
    Audit(audit::AuditArguments),
    /// Print the metrics that arrive, as a tiny Graphite for a first look
    Sink(sink::SinkArguments),
    /// Hash a user's passcode for the topology; it comes from a prompt, or from the first line of standard
    /// input
    Passcode,
    /// Print the completions for a shell; the package installs them
    #[command(hide = true)]
    Completions(completions::CompletionsArguments),
}

impl Command {
    fn has_own_log(&self) -> bool {
        match self {
            #[cfg(feature = "demo")]
            Self::Demo(_) => true,
            _ => false,
        }
    }
}

/// Loads a topology. Its faults are the error.
fn load(file: &Path) -> Result<Mesh, Failure> {
    Topology::load(file).map_err(|faults| Failure::Topology(faults.to_string()))
}

/// Runs `node` on `runtime` until SIGTERM or SIGINT, then lets it stop in order. A second signal ends it at
/// once.
fn until_told_to_stop<T>(
    mut runtime: Builder,
    node: impl AsyncFnOnce(CancellationToken) -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    runtime.enable_all().build()?.block_on(async {
        let stop = CancellationToken::new();
        let mut signals = StopSignals::new()?;
        let mut running = pin!(node(stop.clone()));
        tokio::select! {
            ended = &mut running => return ended,
            () = signals.next() => {
                tracing::info!("stopping: committing what was received, and waiting for the receipts of what was sent");
                stop.cancel();
            }
        }
        tokio::select! {
            ended = running => ended,
            () = signals.next() => anyhow::bail!("stopped at once by a second signal"),
        }
    })
}

/// SIGTERM and SIGINT. While this exists, they do not end the process by themselves.
struct StopSignals {
    terminate: Signal,
    interrupt: Signal,
}

impl StopSignals {
    fn new() -> io::Result<Self> {
        Ok(Self { terminate: signal(SignalKind::terminate())?, interrupt: signal(SignalKind::interrupt())? })
    }

    async fn next(&mut self) {
        tokio::select! {
            _ = self.terminate.recv() => {}
            _ = self.interrupt.recv() => {}
        }
    }
}

/// Returns the runtime of an agent. It leaves one core to the spool thread. It has only a few workers,
/// because more of them would wake each other without need.
fn runtime_beside_a_spool() -> Builder {
    let cores = std::thread::available_parallelism().map_or(1, NonZero::get);
    let mut runtime = Builder::new_multi_thread();
    runtime.worker_threads((cores - 1).clamp(1, WORKERS_MAX));
    runtime
}

/// How a command failed.
enum Failure {
    /// Every fault of the topology, ready to print.
    Topology(String),
    /// Anything else.
    Other(anyhow::Error),
}

impl Failure {
    fn wrong_node(file: &Path, missing: &NoSuchNode) -> Self {
        Self::Topology(format!("{}: {missing}", file.display()))
    }
}

impl<E: Into<anyhow::Error>> From<E> for Failure {
    fn from(error: E) -> Self {
        Self::Other(error.into())
    }
}

/// Checks a command line without running it, for the test of the manual. The first word is the program.
#[cfg(feature = "probe")]
pub fn check_arguments(words: &[String]) -> Result<(), String> {
    let error = Arguments::try_parse_from(words).err().filter(clap::Error::use_stderr);
    error.map_or(Ok(()), |error| Err(error.to_string()))
}

/// Reads the arguments, runs the command, and reports an error.
pub fn main() -> ExitCode {
    let arguments = match Arguments::try_parse() {
        Ok(arguments) => arguments,
        // Nagios would take the usual exit status of wrong usage for a critical problem.
        Err(error) if error.use_stderr() && std::env::args_os().any(|word| word == "--check") => {
            let text = error.to_string();
            let words = text.split("\n\n").take(1).flat_map(str::split_whitespace);
            return Verdict::new(State::Unknown, Vec::from_iter(words).join(" ")).print();
        }
        Err(error) => error.exit(),
    };
    allow_all_files();
    if !arguments.command.has_own_log() {
        log::to_stderr("info");
    }
    let done = match arguments.command {
        #[cfg(feature = "demo")]
        Command::Demo(arguments) => return demo::run(&arguments),
        Command::Agent(arguments) => node::agent(&arguments),
        Command::Consumer(arguments) => node::consumer(&arguments),
        Command::Emit(arguments) => return emit::run(&arguments),
        Command::Topology(command) => ignore_broken_pipe(topology::run(&command)),
        Command::Spool(command) => ignore_broken_pipe(spool::run(&command)),
        // A closed pipe must not look like a drained agent.
        Command::Drain(arguments) => admin::drain(&arguments),
        Command::Pause(arguments) => admin::pause(&arguments),
        Command::Resume(arguments) => admin::resume(&arguments),
        Command::Status(arguments) if arguments.check => return status::check(&arguments).print(),
        Command::Tap(arguments) => ignore_broken_pipe(tap::run(&arguments)),
        Command::Support(arguments) => support::run(&arguments),
        Command::Status(arguments) => ignore_broken_pipe(status::run(&arguments)),
        Command::Outages(arguments) => ignore_broken_pipe(outages::run(&arguments)),
        Command::Audit(arguments) => ignore_broken_pipe(audit::run(&arguments)),
        Command::Sink(arguments) => ignore_broken_pipe(sink::run(&arguments)),
        Command::Passcode => passcode::run(),
        Command::Completions(arguments) => ignore_broken_pipe(completions::run(&arguments)),
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(Failure::Topology(faults)) => print_error(&faults, WRONG_TOPOLOGY),
        Err(Failure::Other(error)) => {
            print_error(&format!("packetboat: {}", OneLine(format_args!("{error:#}"))), 1)
        }
    }
}

/// Raises the soft limit of open files to the hard one. It is usually 1,024 only for the sake of programs that call `select`.
fn allow_all_files() {
    let maximum = getrlimit(Resource::Nofile).maximum;
    // If a sandbox forbids this, the command works with the limit that it has.
    _ = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum });
}

/// Treats a closed pipe as success. A reader such as `head` closes the pipe once it has read enough.
fn ignore_broken_pipe(done: Result<(), Failure>) -> Result<(), Failure> {
    done.or_else(|failure| match failure {
        Failure::Other(error) if error.chain().any(is_broken_pipe) => Ok(()),
        failure => Err(failure),
    })
}

fn is_broken_pipe(error: &(dyn std::error::Error + 'static)) -> bool {
    error.downcast_ref::<io::Error>().is_some_and(|error| error.kind() == io::ErrorKind::BrokenPipe)
}

/// Prints why a command failed, and returns its exit code.
fn print_error(text: &str, code: u8) -> ExitCode {
    // If standard error is closed, the exit code still reports the failure.
    drop(writeln!(io::stderr(), "{text}"));
    ExitCode::from(code)
}
