//! A common interface to the two processes under test: the agent and the baseline.

use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use ::tests::ports::Port;
use ::tests::process::Process;
use ::tests::scratch::Scratch;
use ::tests::wait::until;
use anyhow::Result;

use crate::producer::Sent;
use crate::usage::{cpu_seconds, cpu_seconds_at_rest};

const LISTEN_LIMIT: Duration = Duration::from_secs(10);

/// A process that accepts plaintext and forwards it.
pub(crate) trait Spool {
    /// Its plaintext address.
    fn graphite(&self) -> SocketAddr;

    /// Its process id.
    fn process(&self) -> u32;

    /// Runs `transfer`, and adds the CPU time that the process uses until it is idle.
    fn measured(&self, transfer: impl FnOnce() -> Result<Sent>) -> Result<Sent> {
        let cpu_before = cpu_seconds(self.process())?;
        let stats = transfer()?;
        Ok(Sent { cpu_seconds: cpu_seconds_at_rest(self.process())? - cpu_before, ..stats })
    }
}

/// The baseline ([`crate::simplest_spool`]), running in a temporary directory. Fields are dropped in order, so the
/// process exits before its port and directory are released.
pub(crate) struct Yardstick {
    process: Process,
    listen: Port,
    _scratch: Scratch,
}

impl Yardstick {
    /// Starts a baseline process that forwards to `upstream`.
    pub(crate) fn start(upstream: SocketAddr) -> Result<Self> {
        let scratch = Scratch::new("yardstick");
        let listen = Port::free();
        let mut command = Process::command(std::env::current_exe()?);
        command
            .args(["simplest-spool", "--listen", &listen.address().to_string()])
            .args(["--upstream", &upstream.to_string(), "--database"])
            .arg(scratch.path().join("spool.db"));

        let process = Process::spawn("the simplest spool", &mut command, &scratch.path().join("log"));
        until(LISTEN_LIMIT, "the simplest spool", || TcpStream::connect(listen.address()));
        Ok(Self { process, listen, _scratch: scratch })
    }
}

impl Spool for Yardstick {
    fn graphite(&self) -> SocketAddr {
        self.listen.address()
    }

    fn process(&self) -> u32 {
        self.process.id()
    }
}
