//! A child process that never outlives the test, and whose log is shown when the test fails.

use std::fs::File;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};

use crate::wait::poll_until;

const LOG_TAIL_LINES: usize = 60;

/// Runs a command that needs root, such as `mount` or `ip netns`, and asserts that it succeeds.
pub(crate) fn run_privileged(program: &str, arguments: &[&str]) {
    let output = Command::new(program).args(arguments).stdin(Stdio::null()).output();
    let output = output.unwrap_or_else(|error| panic!("cannot run {program}: {error}"));

    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(
        output.status.success(),
        "{program} {arguments:?}: {stderr}\nThis test needs root. Disk tests also need loop devices, and network \
         tests need iproute2 and nftables; `tests/run --without privileged` skips such tests"
    );
}

/// A running child process, killed on drop. The kernel also kills it when the spawning thread exits, so it must be
/// started from the test's own thread.
#[derive(Debug)]
pub struct ChildProcess {
    name: String,
    child: Child,
    log_path: PathBuf,
}

impl ChildProcess {
    /// Creates a command for [`ChildProcess::spawn`] that is killed when its parent dies. It uses `setpriv`, because
    /// safe Rust cannot set the parent-death signal between fork and exec.
    pub fn command(program: impl AsRef<std::ffi::OsStr>) -> Command {
        let mut command = Command::new("setpriv");
        command.args(["--pdeathsig", "KILL", "--"]).arg(program);
        command
    }

    /// Starts `command` and appends its output to `log`.
    pub fn spawn(name: &str, command: &mut Command, log: &Path) -> Self {
        let stdout = File::options()
            .create(true)
            .append(true)
            .open(log)
            .expect("a log can be opened");
        let stderr = stdout.try_clone().expect("a file handle can be cloned");

        let child = command
            .stdin(Stdio::null())
            .stdout(stdout)
            .stderr(stderr)
            .spawn()
            .expect("setpriv of util-linux is there");
        Self { name: name.to_owned(), child, log_path: log.to_owned() }
    }

    /// The name passed to [`ChildProcess::spawn`].
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Its process id.
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Its output so far.
    pub fn log(&self) -> String {
        let bytes = std::fs::read(&self.log_path).unwrap_or_default();
        String::from_utf8_lossy(&bytes).into_owned()
    }

    /// The exit status, if the process has exited.
    pub fn exit_status(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().expect("a child can be waited for")
    }

    /// Sends `signal`, unless the process has already exited.
    pub fn signal(&mut self, signal: Signal) {
        if self.exit_status().is_none() {
            kill_process(Pid::from_child(&self.child), signal).expect("a child can be signalled");
        }
    }

    /// Sends SIGKILL and waits for the process to exit.
    pub fn kill(&mut self) {
        self.signal(Signal::KILL);
        self.child.wait().expect("a child can be waited for");
    }

    /// Sends SIGTERM and waits up to `timeout` for the process to exit.
    pub fn terminate(&mut self, timeout: Duration) -> ExitStatus {
        self.signal(Signal::TERM);
        self.wait_for_exit(timeout)
    }

    /// Waits up to `timeout` for the process to exit.
    pub fn wait_for_exit(&mut self, timeout: Duration) -> ExitStatus {
        let description = format!("the end of {}", self.name);
        poll_until(timeout, &description, || self.exit_status().ok_or("still running"))
    }

    fn print_log_tail(&self) {
        let log = self.log();
        let lines: Vec<&str> = log.lines().collect();
        let tail = &lines[lines.len().saturating_sub(LOG_TAIL_LINES)..];

        let report = format!("---- {} ({})\n{}\n", self.name, self.log_path.display(), tail.join("\n"));
        // A failure to write to stderr cannot be reported.
        std::io::stderr().write_all(report.as_bytes()).ok();
    }
}

impl Drop for ChildProcess {
    fn drop(&mut self) {
        self.kill();
        if std::thread::panicking() {
            self.print_log_tail();
        }
    }
}
