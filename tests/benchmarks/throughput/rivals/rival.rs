//! Describes a rival: its input and output protocols, how to start it, and its durability guarantee.

use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use ::tests::ports::Port;
use ::tests::process::Process;
use ::tests::programs::of_testing;
use ::tests::scratch::Scratch;
use anyhow::{Context as _, Result, bail, ensure};
use rustix::process::Signal;

use super::patience::wait_for;

const START_LIMIT: Duration = Duration::from_secs(60);
const STOP_LIMIT: Duration = Duration::from_secs(60);

/// One program in one of its configurations.
#[derive(Clone, Copy)]
pub(crate) struct Rival {
    pub(crate) name: &'static str,
    /// The Debian package, or `None` for Packetboat.
    pub(crate) package: Option<&'static str>,
    /// The path of the program. If the file does not exist, the rival is skipped.
    pub(crate) program: fn() -> PathBuf,
    /// States how much data a crash loses, followed by the settings responsible.
    pub(crate) durability: &'static str,
    pub(crate) way_in: WayIn,
    pub(crate) way_out: WayOut,
    /// The number of lines sent at maximum rate, chosen to take a few seconds.
    pub(crate) lines: usize,
    /// The rate of the latency test in lines per second, below the rival's maximum.
    pub(crate) paced_rate: usize,
    /// Whether the backlog is lost when the process exits.
    pub(crate) forgets: bool,
    /// Creates a server without starting it.
    pub(crate) server: fn() -> Box<dyn Server>,
}

/// The input protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum WayIn {
    /// Graphite plaintext. The FIN after a half-close means that all lines were read.
    Plaintext,
    /// SENDs with receipts.
    Stomp { lines_per_message: usize },
}

impl WayIn {
    pub(crate) fn lines_per_message(self) -> usize {
        match self {
            Self::Plaintext => 1,
            Self::Stomp { lines_per_message } => lines_per_message,
        }
    }
}

/// The output protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WayOut {
    /// The rival connects to a Graphite.
    Plaintext,
    /// The rival connects to a receiver of Prometheus remote write.
    RemoteWrite,
    /// The rival connects to a STOMP broker that sends receipts immediately.
    StompUpstream,
    /// A STOMP consumer with this prefetch connects to the rival.
    StompConsumer { prefetch: usize },
}

impl WayOut {
    /// Whether the sink opens the connection.
    pub(crate) fn dials(self) -> bool {
        matches!(self, Self::StompConsumer { .. })
    }

    /// Whether the connection is open before the first line is sent.
    pub(crate) fn greets(self) -> bool {
        self.dials() || self == Self::StompUpstream
    }
}

/// A rival instance with its own directory and ports. It is killed on drop.
pub(crate) trait Server {
    /// Starts the server with its existing data, and waits until it accepts connections.
    fn start(&mut self) -> Result<()>;
    /// Shuts the server down gracefully.
    fn stop(&mut self) -> Result<()>;
    /// The processes that were started. They may have children.
    fn process_ids(&self) -> Vec<u32>;
    /// The data directory.
    fn folder(&self) -> &Path;
    /// The address to send lines to.
    fn way_in(&self) -> SocketAddr;
    /// The address that the sink listens on, or connects to if [`WayOut::dials`] is true.
    fn way_out(&self) -> SocketAddr;
}

/// A program's directory and ports.
pub(crate) struct Place {
    pub(crate) input: Port,
    pub(crate) output: Port,
    /// For another listener that some programs require.
    pub(crate) other: Port,
    scratch: Scratch,
}

impl Place {
    pub(crate) fn new() -> Self {
        Self {
            input: Port::free(),
            output: Port::free(),
            other: Port::free(),
            scratch: Scratch::new("rival"),
        }
    }

    /// The data directory, which excludes logs and configuration.
    pub(crate) fn data(&self) -> PathBuf {
        self.scratch.path().join("data")
    }

    /// Writes a file outside the data directory.
    pub(crate) fn write(&self, name: &str, text: &str) -> PathBuf {
        self.scratch.write(name, text)
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.scratch.path().join(name)
    }
}

/// A rival that consists of one process and connects to the sink.
pub(crate) struct Program {
    // Fields are dropped in order, so the process exits before its ports and directory are released.
    process: Option<Process>,
    name: &'static str,
    command: fn(&Place) -> Command,
    data: PathBuf,
    place: Place,
}

impl Program {
    pub(crate) fn server(name: &'static str, command: fn(&Place) -> Command) -> Box<dyn Server> {
        let environment = Place::new();
        Box::new(Self { process: None, name, command, data: environment.data(), place: environment })
    }
}

impl Server for Program {
    fn start(&mut self) -> Result<()> {
        std::fs::create_dir_all(&self.data).context("the folder of a rival cannot be made")?;
        let mut command = (self.command)(&self.place);
        let log = self.place.path("log");
        let process = self.process.insert(Process::spawn(self.name, &mut command, &log));

        let address = self.place.input.address();
        wait_for(START_LIMIT, "it to take connections", || {
            if let Some(status) = process.ended() {
                bail!("it ended with {status}: {}", last_lines(&process.log()));
            }
            Ok(TcpStream::connect(address).is_ok().then_some(()))
        })
    }

    fn stop(&mut self) -> Result<()> {
        let Some(mut process) = self.process.take() else { return Ok(()) };
        process.signal(Signal::TERM);
        wait_for(STOP_LIMIT, "its end", || Ok(process.ended())).map(drop)
    }

    fn process_ids(&self) -> Vec<u32> {
        self.process.iter().map(Process::id).collect()
    }

    fn folder(&self) -> &Path {
        &self.data
    }

    fn way_in(&self) -> SocketAddr {
        self.place.input.address()
    }

    fn way_out(&self) -> SocketAddr {
        self.place.output.address()
    }
}

fn last_lines(log: &str) -> String {
    let lines: Vec<&str> = log.lines().collect();
    lines[lines.len().saturating_sub(5)..].join(" | ")
}

/// Finds a program in Debian's binary directories.
pub(crate) fn installed(name: &str) -> PathBuf {
    let folders = ["/usr/bin", "/usr/sbin", "/usr/lib/rabbitmq/bin"].map(Path::new);
    let paths = folders.map(|folder| folder.join(name));
    paths.iter().find(|path| path.is_file()).unwrap_or(&paths[0]).clone()
}

impl Rival {
    /// The version of the Debian package, or of this build for Packetboat.
    ///
    /// # Errors
    /// If it is not installed.
    pub(crate) fn version(&self) -> Result<String> {
        let program = (self.program)();
        ensure!(program.is_file(), "{} is not installed", program.display());

        let Some(package) = self.package else { return Ok(env!("CARGO_PKG_VERSION").to_owned()) };
        if program.starts_with(of_testing("")) {
            return Ok(std::fs::read_to_string(of_testing(&format!("{package}.version")))?.trim().to_owned());
        }

        let output = Command::new("dpkg-query").args(["-W", "-f", "${Version}", package]).output()?;
        let version = String::from_utf8_lossy(&output.stdout).trim().to_owned();
        ensure!(output.status.success() && !version.is_empty(), "dpkg-query does not know {package}");
        Ok(version)
    }
}
