//! Starts the brokers shared by a test run. nextest runs this setup script once, before the tests that need a broker
//! (`.config/nextest.toml`). It waits until the brokers are ready, and writes their addresses to the file named by
//! `NEXTEST_ENV`. The brokers stop when the test run finishes.

use std::fs::File;
use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::process::parent_id;
use std::process::{Command, Stdio};

use anyhow::{Context as _, bail};
use rustix::event::{PollFd, PollFlags, poll};
use rustix::process::{Pid, PidfdFlags, pidfd_open};
use tests::servers::broker::{BrokerKind, BrokerServer};

const SUPERVISE_SUBCOMMAND: &str = "keep-for";
const READY_LINE: &str = "ready";

fn main() -> anyhow::Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    match arguments.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        [] => start_supervisor(),
        [SUPERVISE_SUBCOMMAND, pid] => run_brokers_until_exit(pid.parse()?),
        _ => bail!("usage: brokers, as a setup script of nextest"),
    }
}

/// Starts a background process that runs the brokers, and waits until they are ready.
fn start_supervisor() -> anyhow::Result<()> {
    let env_path =
        std::env::var_os("NEXTEST_ENV").context("NEXTEST_ENV is not set: nextest is to call this")?;
    let mut env_file = File::options().append(true).open(env_path)?;

    let log_path = std::env::temp_dir().join(format!("packetboat-brokers-{}.log", std::process::id()));
    let mut supervisor = Command::new(std::env::current_exe()?)
        .args([SUPERVISE_SUBCOMMAND, &parent_id().to_string()])
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(File::create(&log_path)?)
        .spawn()?;

    let output = supervisor.stdout.take().context("its output is a pipe")?;
    for line in BufReader::new(output).lines() {
        let line = line?;
        if line == READY_LINE {
            std::fs::remove_file(log_path)?;
            return Ok(());
        }
        writeln!(env_file, "{line}")?;
    }

    let status = supervisor.wait()?;
    let log = std::fs::read_to_string(log_path)?;
    bail!("the brokers did not start ({status}):\n{log}")
}

/// Runs the brokers until `pid` exits.
fn run_brokers_until_exit(pid: i32) -> anyhow::Result<()> {
    let pid = Pid::from_raw(pid).context("0 is no process")?;
    let test_run = pidfd_open(pid, PidfdFlags::empty())?;

    let installed_kinds = BrokerKind::all().into_iter().filter(|kind| kind.is_installed());
    let mut brokers: Vec<BrokerServer> = installed_kinds.map(BrokerServer::launch).collect();

    let mut output = std::io::stdout();
    for broker in &mut brokers {
        broker.wait_until_ready();
        writeln!(output, "{}={}", broker.kind().address_env_var(), broker.address())?;
    }
    writeln!(output, "{READY_LINE}")?;

    // A pidfd becomes readable when its process exits.
    poll(&mut [PollFd::new(&test_run, PollFlags::IN)], None)?;
    Ok(())
}
