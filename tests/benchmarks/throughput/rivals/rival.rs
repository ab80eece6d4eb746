//! Describes a rival: its input and output protocols, how to start it, and its durability guarantee.

use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use ::tests::ports::TestPort;
use ::tests::process::ChildProcess;
use ::tests::programs::debian_testing_path;
use ::tests::scratch::ScratchDir;
use anyhow::{Context as _, Result, bail, ensure};
use rustix::process::Signal;

use super::wait::wait_for;

const START_TIMEOUT: Duration = Duration::from_secs(60);
const STOP_TIMEOUT: Duration = Duration::from_secs(60);

/// One program in one of its configurations.
#[derive(Clone, Copy)]
pub(crate) struct RivalConfig {
    pub(crate) name: &'static str,
    /// The Debian package, or `None` for Packetboat.
    pub(crate) package: Option<&'static str>,
    /// The path of the program. If the file does not exist, the rival is skipped.
    pub(crate) program: fn() -> PathBuf,
    /// States how much data a crash loses, followed by the settings responsible.
    pub(crate) durability: &'static str,
    pub(crate) input: RivalInputProtocol,
    pub(crate) output: RivalOutputProtocol,
    /// The number of lines sent at maximum rate, chosen to take a few seconds.
    pub(crate) lines: usize,
    /// The rate of the latency test in lines per second, below the rival's maximum.
    pub(crate) paced_rate: usize,
    /// Whether the backlog is lost when the process exits.
    pub(crate) loses_backlog_on_exit: bool,
    /// Creates a server without starting it.
    pub(crate) server: fn() -> Box<dyn RivalServer>,
}

/// The input protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum RivalInputProtocol {
    /// Graphite plaintext. The FIN after a half-close means that all lines were read.
    Plaintext,
    /// SENDs with receipts.
    Stomp { lines_per_message: usize },
}

impl RivalInputProtocol {
    pub(crate) fn lines_per_message(self) -> usize {
        match self {
            Self::Plaintext => 1,
            Self::Stomp { lines_per_message } => lines_per_message,
        }
    }
}

/// The output protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RivalOutputProtocol {
    /// The rival connects to a Graphite.
    Plaintext,
    /// The rival connects to a receiver of Prometheus remote write.
    RemoteWrite,
    /// The rival connects to a STOMP broker that sends receipts immediately.
    StompUpstream,
    /// A STOMP consumer with this prefetch connects to the rival.
    StompConsumer { prefetch: usize },
}

impl RivalOutputProtocol {
    /// Whether the sink opens the connection.
    pub(crate) fn is_opened_by_sink(self) -> bool {
        matches!(self, Self::StompConsumer { .. })
    }

    /// Whether the connection is open before the first line is sent.
    pub(crate) fn is_connected_in_advance(self) -> bool {
        self.is_opened_by_sink() || self == Self::StompUpstream
    }
}

/// A rival instance with its own directory and ports. It is killed on drop.
pub(crate) trait RivalServer {
    /// Starts the server with its existing data, and waits until it accepts connections.
    fn start(&mut self) -> Result<()>;
    /// Shuts the server down gracefully.
    fn stop(&mut self) -> Result<()>;
    /// The processes that were started. They may have children.
    fn process_ids(&self) -> Vec<u32>;
    /// The data directory.
    fn data_dir(&self) -> &Path;
    /// The address to send lines to.
    fn input_address(&self) -> SocketAddr;
    /// The address that the sink listens on, or connects to if [`RivalOutputProtocol::is_opened_by_sink`] is true.
    fn output_address(&self) -> SocketAddr;
}

/// A program's directory and ports.
pub(crate) struct RivalEnvironment {
    pub(crate) input: TestPort,
    pub(crate) output: TestPort,
    /// For another listener that some programs require.
    pub(crate) other: TestPort,
    scratch: ScratchDir,
}

impl RivalEnvironment {
    pub(crate) fn new() -> Self {
        Self {
            input: TestPort::reserve(),
            output: TestPort::reserve(),
            other: TestPort::reserve(),
            scratch: ScratchDir::new("rival"),
        }
    }

    /// The data directory, which excludes logs and configuration.
    pub(crate) fn data_dir(&self) -> PathBuf {
        self.scratch.path().join("data")
    }

    /// Writes a file outside the data directory.
    pub(crate) fn write_file(&self, name: &str, text: &str) -> PathBuf {
        self.scratch.write(name, text)
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.scratch.path().join(name)
    }
}

/// A rival that consists of one process and connects to the sink.
pub(crate) struct SingleProcessRival {
    // Fields are dropped in order, so the process exits before its ports and directory are released.
    process: Option<ChildProcess>,
    name: &'static str,
    command: fn(&RivalEnvironment) -> Command,
    data_dir: PathBuf,
    environment: RivalEnvironment,
}

impl SingleProcessRival {
    pub(crate) fn server(
        name: &'static str,
        command: fn(&RivalEnvironment) -> Command,
    ) -> Box<dyn RivalServer> {
        let environment = RivalEnvironment::new();
        Box::new(Self {
            process: None,
            name,
            command,
            data_dir: environment.data_dir(),
            environment,
        })
    }
}

impl RivalServer for SingleProcessRival {
    fn start(&mut self) -> Result<()> {
        std::fs::create_dir_all(&self.data_dir).context("the folder of a rival cannot be made")?;
        let mut command = (self.command)(&self.environment);
        let log = self.environment.path("log");
        let process = self
            .process
            .insert(ChildProcess::spawn(self.name, &mut command, &log));

        let address = self.environment.input.address();
        wait_for(START_TIMEOUT, "it to take connections", || {
            if let Some(status) = process.exit_status() {
                bail!("it ended with {status}: {}", last_lines(&process.log()));
            }
            Ok(TcpStream::connect(address).is_ok().then_some(()))
        })
    }

    fn stop(&mut self) -> Result<()> {
        let Some(mut process) = self.process.take() else {
            return Ok(());
        };
        process.signal(Signal::TERM);
        wait_for(STOP_TIMEOUT, "its end", || Ok(process.exit_status())).map(drop)
    }

    fn process_ids(&self) -> Vec<u32> {
        self.process.iter().map(ChildProcess::pid).collect()
    }

    fn data_dir(&self) -> &Path {
        &self.data_dir
    }

    fn input_address(&self) -> SocketAddr {
        self.environment.input.address()
    }

    fn output_address(&self) -> SocketAddr {
        self.environment.output.address()
    }
}

fn last_lines(log: &str) -> String {
    let lines: Vec<&str> = log.lines().collect();
    lines[lines.len().saturating_sub(5)..].join(" | ")
}

/// Finds a program in Debian's binary directories.
pub(crate) fn find_program(name: &str) -> PathBuf {
    let folders = ["/usr/bin", "/usr/sbin", "/usr/lib/rabbitmq/bin"].map(Path::new);
    let paths = folders.map(|folder| folder.join(name));
    paths.iter().find(|path| path.is_file()).unwrap_or(&paths[0]).clone()
}

impl RivalConfig {
    /// The version of the Debian package, or of this build for Packetboat.
    ///
    /// # Errors
    /// If it is not installed.
    pub(crate) fn version(&self) -> Result<String> {
        let program = (self.program)();
        ensure!(program.is_file(), "{} is not installed", program.display());

        let Some(package) = self.package else {
            return Ok(env!("CARGO_PKG_VERSION").to_owned());
        };
        if program.starts_with(debian_testing_path("")) {
            return Ok(std::fs::read_to_string(debian_testing_path(&format!("{package}.version")))?
                .trim()
                .to_owned());
        }

        let output = Command::new("dpkg-query")
            .args(["-W", "-f", "${Version}", package])
            .output()?;
        let version = String::from_utf8_lossy(&output.stdout).trim().to_owned();
        ensure!(output.status.success() && !version.is_empty(), "dpkg-query does not know {package}");
        Ok(version)
    }
}
