//! Runs real Prometheus exporters.

use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use crate::process::ChildProcess;
use crate::scratch::ScratchDir;
use crate::wait::poll_until;

const START_TIMEOUT: Duration = Duration::from_secs(180);

/// Starts node_exporter, and waits until it listens at `address`.
pub fn start_node_exporter(arguments: &[&str], address: SocketAddr, scratch: &ScratchDir) -> ChildProcess {
    start_exporter("prometheus-node-exporter", arguments, address, scratch)
}

/// Starts the exporter `program`, and waits until it listens at `address`.
pub fn start_exporter(
    program: &str,
    arguments: &[&str],
    address: SocketAddr,
    scratch: &ScratchDir,
) -> ChildProcess {
    let mut command = ChildProcess::command(program);
    command.args(arguments).arg(format!("--web.listen-address={address}"));
    let exporter = ChildProcess::spawn(program, &mut command, &scratch.path().join("exporter.log"));

    poll_until(START_TIMEOUT, &format!("{program} to listen"), || TcpStream::connect(address));
    exporter
}
