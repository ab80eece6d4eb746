//! The command-line interface, with one module per command or group of related commands.
//!
//! Errors go to standard error. The exit code is 0 on success, 1 on failure, 2 for a usage error and 78 for an invalid
//! topology.

mod admin;
mod audit;
mod bundle;
mod completions;
mod control;
#[cfg(feature = "demo")]
mod demo;
mod emit;
mod escape;
mod help;
mod local_node;
mod log;
#[cfg(test)]
#[cfg(feature = "demo")]
mod man_page;
mod node;
mod outages;
mod passcode;
mod pattern_argument;
mod pipe;
mod query;
mod replay;
mod replay_range;
mod sink;
mod spool;
mod status;
mod support;
mod tap;
mod time_argument;
mod tls;
mod topology;
mod wrap;

use std::ffi::OsString;
use std::io;
use std::num::NonZero;
use std::path::Path;
use std::pin::pin;
use std::process::ExitCode;

use ::topology::{Mesh, Topology, UnknownNodeError};
use access::clients::fd_budget::raise_open_file_limit;
use clap::{Command, CommandFactory, FromArgMatches, Parser, Subcommand};
use metrics::RELEASE;
use tokio::runtime::Builder;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio_util::sync::CancellationToken;

use crate::cli::escape::EscapedLine;
use crate::cli::pipe::ignore_broken_pipe;
use crate::cli::status::check::{NagiosResult, NagiosState};

const EXIT_FAILURE: u8 = 1;
/// The exit code for a usage error, which clap also uses.
const EXIT_USAGE: u8 = 2;
/// `EX_CONFIG` from sysexits.h. systemd does not restart the service after this exit code.
const EXIT_INVALID_TOPOLOGY: u8 = 78;
/// The topology file used by the systemd units, and the default for `-t`.
const DEFAULT_TOPOLOGY_FILE: &str = "/etc/packetboat/topology.yaml";
/// The parent of each node's default directory. systemd creates the state directories here.
const STATE_ROOT_DIR: &str = "/var/lib/packetboat";
/// Maximum number of worker threads in an agent.
const MAX_WORKER_THREADS: usize = 4;

/// A store-and-forward agent for metrics: buffers them on disk during outages and delivers them at least once.
#[derive(Debug, Parser)]
#[command(name = "packetboat", version = RELEASE)]
struct CliArguments {
    #[command(subcommand)]
    command: CliCommand,
}

#[derive(Debug, Subcommand)]
enum CliCommand {
    /// Run a demo mesh in one process and simulate a link outage
    #[cfg(feature = "demo")]
    Demo(demo::DemoArguments),
    /// Run an agent, which accepts, spools and forwards metrics
    Agent(node::RunNodeArguments),
    /// Run a consumer, which writes a queue to Graphite or another database
    Consumer(node::ConsumerArguments),
    /// Send one metric, or lines from standard input
    Emit(emit::EmitArguments),
    /// Create, validate and inspect topology files
    #[command(subcommand)]
    Topology(topology::TopologyCommand),
    /// Create and install the configuration and credentials of each host
    #[command(subcommand)]
    Bundle(bundle::BundleCommand),
    /// Inspect or modify the spool of a running or stopped node
    #[command(subcommand)]
    Spool(spool::SpoolSubcommand),
    /// Stop accepting metrics, deliver the backlog, and report when it is safe to shut down
    #[command(after_help = "\
The drain persists across restarts until it is cancelled. With end-to-end
acknowledgements, the command also waits for the consumers, and exits with 1
if they acknowledge nothing for a minute.")]
    Drain(admin::DrainArguments),
    /// Pause a link of the local agent, and queue its metrics in the spool
    Pause(admin::PauseResumeArguments),
    /// Resume a paused link
    Resume(admin::PauseResumeArguments),
    /// Make all sites resend a time range; run this on a consumer host
    Replay(replay::ReplayArguments),
    /// Show the problems of a node or the whole mesh, with suggested fixes
    Status(status::StatusArguments),
    /// List the incidents of a node or the mesh, and what each one has lost
    Outages(outages::OutagesArguments),
    /// Stream the metrics that pass through the local agent
    Tap(tap::TapArguments),
    /// Write a bundle for a bug report, without secrets and metric values
    Support(support::SupportBundleArguments),
    /// Find missing batches by comparing each agent with its next hop
    #[command(after_help = "Exits with 1 if any batch is unaccounted for.")]
    Audit(audit::AuditArguments),
    /// Run a Graphite receiver that prints incoming metrics, for testing
    Sink(sink::TestSinkArguments),
    /// Hash a passcode from a prompt or standard input, for the topology
    #[command(after_help = "\
A passcode needs at least 8 characters and no control characters. Put the hash
in `passcode_hash`, or on the first line of a `passcode_hash_file`.")]
    Passcode,
    /// Print a shell completion script (the package already installs these)
    #[command(hide = true)]
    Completions(completions::CompletionsArguments),
}

impl CliArguments {
    fn grouped_command() -> Command {
        help::group_commands(Self::command())
    }

    /// Parses a command line. The first word is the program name.
    fn from_words(words: &[OsString]) -> Result<Self, clap::Error> {
        Self::from_arg_matches(&Self::grouped_command().try_get_matches_from(words)?)
    }
}

impl CliCommand {
    fn has_own_log(&self) -> bool {
        match self {
            #[cfg(feature = "demo")]
            Self::Demo(_) => true,
            _ => false,
        }
    }
}

/// Loads a topology. On failure, returns all its validation errors.
fn load_topology(file: &Path) -> Result<Mesh, CliError> {
    Topology::load(file).map_err(|errors| CliError::InvalidTopology(errors.to_string()))
}

/// Runs `node` on `runtime` until SIGTERM or SIGINT, then shuts it down gracefully. A second signal aborts the
/// shutdown.
fn run_until_stop_signal<T>(
    mut runtime: Builder,
    node: impl AsyncFnOnce(CancellationToken) -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    runtime.enable_all().build()?.block_on(async {
        let stop = CancellationToken::new();
        let mut signals = StopSignals::new()?;
        let mut node_task = pin!(node(stop.clone()));

        tokio::select! {
            result = &mut node_task => return result,
            () = signals.wait_for_signal() => {
                tracing::info!("stopping: committing received metrics and waiting for outstanding receipts");
                stop.cancel();
            }
        }

        tokio::select! {
            result = node_task => result,
            () = signals.wait_for_signal() => anyhow::bail!("received a second signal; stopped immediately"),
        }
    })
}

/// Handlers for SIGTERM and SIGINT, which replace the default action of terminating the process.
struct StopSignals {
    terminate: Signal,
    interrupt: Signal,
}

impl StopSignals {
    fn new() -> io::Result<Self> {
        Ok(Self {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
        })
    }

    async fn wait_for_signal(&mut self) {
        tokio::select! {
            _ = self.terminate.recv() => {}
            _ = self.interrupt.recv() => {}
        }
    }
}

/// Returns the runtime builder for an agent, leaving one core for the spool thread. The worker count is capped because
/// additional workers only cause needless wakeups.
fn agent_runtime_builder() -> Builder {
    let cores = std::thread::available_parallelism().map_or(1, NonZero::get);
    let mut runtime = Builder::new_multi_thread();
    runtime.worker_threads((cores - 1).clamp(1, MAX_WORKER_THREADS));
    runtime
}

/// How a command failed.
enum CliError {
    /// All validation errors in the topology, formatted for printing.
    InvalidTopology(String),
    /// Anything else.
    Other(anyhow::Error),
}

impl CliError {
    fn no_such_node(file: &Path, error: &UnknownNodeError) -> Self {
        Self::InvalidTopology(format!("{}: {error}", file.display()))
    }
}

impl<E: Into<anyhow::Error>> From<E> for CliError {
    fn from(error: E) -> Self {
        Self::Other(error.into())
    }
}

/// Parses a command line without running it, to test the examples in the manual. The first word is the program name.
#[cfg(feature = "test-util")]
pub fn check_arguments(words: &[String]) -> Result<(), String> {
    match CliArguments::try_parse_from(words) {
        Err(error) if error.use_stderr() => Err(error.to_string()),
        // clap also returns `--help` and `--version` as errors.
        _ => Ok(()),
    }
}

/// Parses a command line, runs the command, and reports any error. The first word is the program name.
pub fn run(words: &[OsString]) -> ExitCode {
    let arguments = match CliArguments::from_words(words) {
        Ok(arguments) => arguments,
        // Nagios would interpret exit code 2 (usage error) as CRITICAL.
        Err(error) if error.use_stderr() && words.iter().any(|word| word == "--check") => {
            let message = error.to_string();
            let first_paragraph = message.split("\n\n").next().unwrap_or_default();
            let summary: Vec<_> = first_paragraph.split_whitespace().collect();
            return NagiosResult::new(NagiosState::Unknown, summary.join(" ")).print();
        }
        Err(error) => error.exit(),
    };

    raise_open_file_limit();
    if !arguments.command.has_own_log() {
        log::init_stderr_logging("info");
    }

    let result = match arguments.command {
        #[cfg(feature = "demo")]
        CliCommand::Demo(arguments) => return demo::run(&arguments),
        CliCommand::Agent(arguments) => node::run_agent(&arguments),
        CliCommand::Consumer(arguments) => node::run_consumer(&arguments),
        CliCommand::Emit(arguments) => return emit::run(&arguments),
        CliCommand::Topology(command) => ignore_broken_pipe(topology::run(&command)),
        CliCommand::Bundle(command) => bundle::run(&command),
        CliCommand::Spool(command) => spool::run(&command),
        // A broken pipe must not be mistaken for a completed drain.
        CliCommand::Drain(arguments) => admin::drain(&arguments),
        CliCommand::Replay(arguments) => replay::run(&arguments),
        CliCommand::Pause(arguments) => admin::pause(&arguments),
        CliCommand::Resume(arguments) => admin::resume(&arguments),
        CliCommand::Status(arguments) if arguments.check => {
            return status::run_nagios_check(&arguments).print();
        }
        CliCommand::Tap(arguments) => ignore_broken_pipe(tap::run(&arguments)),
        CliCommand::Support(arguments) => support::run(&arguments),
        CliCommand::Status(arguments) => ignore_broken_pipe(status::run(&arguments)),
        CliCommand::Outages(arguments) => ignore_broken_pipe(outages::run(&arguments)),
        CliCommand::Audit(arguments) => audit::run(&arguments),
        CliCommand::Sink(arguments) => ignore_broken_pipe(sink::run(&arguments)),
        CliCommand::Passcode => passcode::run(),
        CliCommand::Completions(arguments) => ignore_broken_pipe(completions::run(&arguments)),
    };

    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(CliError::InvalidTopology(errors)) => print_error(&errors, EXIT_INVALID_TOPOLOGY),
        Err(CliError::Other(error)) => {
            print_error(&format!("packetboat: {}", EscapedLine(format_args!("{error:#}"))), EXIT_FAILURE)
        }
    }
}

/// Prints why a command failed, and returns its exit code.
fn print_error(text: &str, code: u8) -> ExitCode {
    log::print_fatal_error(text);
    ExitCode::from(code)
}
