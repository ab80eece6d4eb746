//! A common interface to the two processes under test: the agent and the baseline.

use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use ::tests::ports::TestPort;
use ::tests::process::ChildProcess;
use ::tests::scratch::ScratchDir;
use ::tests::wait::poll_until;
use anyhow::Result;

use crate::producer::TransferStats;
use crate::usage::{cpu_seconds, cpu_seconds_when_idle};

const LISTEN_TIMEOUT: Duration = Duration::from_secs(10);

/// A process that accepts plaintext and forwards it.
pub(crate) trait ProcessUnderTest {
    /// Its plaintext address.
    fn graphite_address(&self) -> SocketAddr;

    /// Its process id.
    fn process_id(&self) -> u32;

    /// Runs `transfer`, and adds the CPU time that the process uses until it is idle.
    fn measure_cpu(&self, transfer: impl FnOnce() -> Result<TransferStats>) -> Result<TransferStats> {
        let cpu_before = cpu_seconds(self.process_id())?;
        let stats = transfer()?;
        Ok(TransferStats {
            cpu_seconds: cpu_seconds_when_idle(self.process_id())? - cpu_before,
            ..stats
        })
    }
}

/// The baseline ([`crate::simplest_spool`]), running in a temporary directory. Fields are dropped in order, so the
/// process exits before its port and directory are released.
pub(crate) struct BaselineProcess {
    process: ChildProcess,
    listen: TestPort,
    _scratch: ScratchDir,
}

impl BaselineProcess {
    /// Starts a baseline process that forwards to `upstream`.
    pub(crate) fn start(upstream: SocketAddr) -> Result<Self> {
        let scratch = ScratchDir::new("baseline");
        let listen = TestPort::reserve();
        let mut command = ChildProcess::command(std::env::current_exe()?);
        command
            .args(["simplest-spool", "--listen", &listen.address().to_string()])
            .args(["--upstream", &upstream.to_string(), "--database"])
            .arg(scratch.path().join("spool.db"));

        let process = ChildProcess::spawn("the simplest spool", &mut command, &scratch.path().join("log"));
        poll_until(LISTEN_TIMEOUT, "the simplest spool", || TcpStream::connect(listen.address()));
        Ok(Self { process, listen, _scratch: scratch })
    }
}

impl ProcessUnderTest for BaselineProcess {
    fn graphite_address(&self) -> SocketAddr {
        self.listen.address()
    }

    fn process_id(&self) -> u32 {
        self.process.pid()
    }
}
