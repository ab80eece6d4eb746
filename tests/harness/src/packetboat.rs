//! Runs the `packetboat` binary as a process for black-box tests.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::io::Write as _;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Output, Stdio};
use std::time::Duration;

use rustix::process::Signal;

use crate::process::ChildProcess;
use crate::scratch::ScratchDir;
use crate::wait::{ok_if, poll_until};

const READY_TIMEOUT: Duration = Duration::from_secs(30);
const HTTP_TIMEOUT: Duration = Duration::from_secs(30);

/// The binary: `PACKETBOAT_BINARY`, or the one that was built beside this test.
///
/// # Panics
/// If it was not built.
pub fn binary_path() -> PathBuf {
    let path = std::env::var_os("PACKETBOAT_BINARY").map_or_else(default_binary_path, PathBuf::from);
    assert!(path.is_file(), "{} is not there: `cargo build` makes it", path.display());
    path
}

fn default_binary_path() -> PathBuf {
    profile_dir().join("packetboat")
}

/// The path of a test helper, such as `committer`. Cargo builds the helpers as examples along with the tests.
pub fn helper_path(name: &str) -> PathBuf {
    profile_dir().join("examples").join(name)
}

/// The current profile's directory in `target/`. Tests are below its `build/`, and examples in its `examples/`.
pub fn profile_dir() -> PathBuf {
    let executable = std::env::current_exe().expect("a process knows its executable");
    executable
        .ancestors()
        .skip(1)
        .find(|dir| dir.join("build").is_dir())
        .expect("a test is built into target/")
        .to_owned()
}

/// Runs a command, such as `packetboat topology check FILE`, to completion.
pub fn run_packetboat<S: AsRef<OsStr>>(arguments: &[S]) -> Output {
    Command::new(binary_path())
        .args(arguments)
        .stdin(Stdio::null())
        .output()
        .expect("the binary can be run")
}

/// Runs `packetboat` with `input` in a pipe.
pub fn run_with_stdin(arguments: &[&str], input: &[u8]) -> Output {
    let mut command = Command::new(binary_path());
    command
        .args(arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());

    let mut child = command.spawn().unwrap();
    child.stdin.take().unwrap().write_all(input).unwrap();
    child.wait_with_output().unwrap()
}

/// Hashes a passcode with `packetboat passcode`, for use as a user's `passcode_hash`.
pub fn hash_passcode(passcode: &str) -> String {
    let output = run_with_stdin(&["passcode"], passcode.as_bytes());
    assert!(output.status.success(), "{output:?}");
    lossy_text(&output.stdout).trim().to_owned()
}

/// Sends one metric with `packetboat emit` and the extra `flags`.
pub fn emit_one(destination: &str, flags: &[&str]) -> Output {
    run_packetboat(&[&["emit", "--to", destination, "--timeout", "1m"], flags, &["a", "1"]].concat())
}

/// The output of a command as text.
pub fn lossy_text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// An agent or a consumer.
#[derive(Debug)]
pub struct PacketboatProcess {
    process: ChildProcess,
    binary: PathBuf,
    arguments: Vec<String>,
    wrapper: Vec<String>,
    http: SocketAddr,
    log_path: PathBuf,
}

impl PacketboatProcess {
    /// Starts `packetboat agent NAME -t TOPOLOGY`, whose `listen.http` is `http`, and waits until it is ready.
    pub fn start_agent(name: &str, topology: &Path, http: SocketAddr, scratch: &ScratchDir) -> Self {
        let mut agent = Self::spawn(&["agent", name], topology, http, scratch, &[]);
        agent.wait_until_ready();
        agent
    }

    /// Starts `packetboat consumer NAME -t TOPOLOGY`, like [`PacketboatProcess::start_agent`]. Does not wait for the
    /// subscription, because the broker may be down.
    pub fn start_consumer(name: &str, topology: &Path, http: SocketAddr, scratch: &ScratchDir) -> Self {
        let dead_letters = scratch.path().join(format!("dead-letters-{name}"));
        Self::start_consumer_with_dead_letters(name, &dead_letters, topology, http, scratch)
    }

    /// Like [`PacketboatProcess::start_consumer`], with an explicit dead-letter directory.
    pub fn start_consumer_with_dead_letters(
        name: &str,
        dead_letters: &Path,
        topology: &Path,
        http: SocketAddr,
        scratch: &ScratchDir,
    ) -> Self {
        let arguments = ["consumer", name, "--dead-letters", &dead_letters.display().to_string()];
        let mut consumer = Self::spawn(&arguments, topology, http, scratch, &[]);
        consumer.wait_until_healthy();
        consumer
    }

    /// Starts `packetboat ARGUMENTS -t TOPOLOGY` without waiting. With a `wrapper`, such as `["strace", "-f"]`, signals
    /// go to the wrapper, and the binary is killed when the wrapper exits.
    pub fn spawn(
        arguments: &[&str],
        topology: &Path,
        http: SocketAddr,
        scratch: &ScratchDir,
        wrapper: &[&str],
    ) -> Self {
        Self::spawn_binary(&binary_path(), arguments, topology, http, scratch, wrapper)
    }

    /// As [`PacketboatProcess::spawn`], with the binary of any version.
    pub fn spawn_binary(
        binary: &Path,
        arguments: &[&str],
        topology: &Path,
        http: SocketAddr,
        scratch: &ScratchDir,
        wrapper: &[&str],
    ) -> Self {
        let mut arguments: Vec<String> = arguments.iter().map(|&argument| argument.to_owned()).collect();
        let log_path = scratch.path().join(format!("{}.log", arguments[..2].join("-")));
        arguments.extend(["-t".to_owned(), topology.display().to_string()]);

        let wrapper: Vec<String> = wrapper.iter().map(|&word| word.to_owned()).collect();
        let process = spawn_process(binary, &wrapper, &arguments, &log_path);
        Self {
            process,
            binary: binary.to_owned(),
            arguments,
            wrapper,
            http,
            log_path,
        }
    }

    /// Restarts an exited process with the same arguments, without waiting.
    pub fn restart(&mut self) {
        self.process = spawn_process(&self.binary, &self.wrapper, &self.arguments, &self.log_path);
    }

    /// Waits until `/readyz` reports that the node accepts metrics.
    pub fn wait_until_ready(&mut self) {
        self.wait_for_ok("/readyz");
    }

    /// Waits until `/healthz` reports that the node is running.
    pub fn wait_until_healthy(&mut self) {
        self.wait_for_ok("/healthz");
    }

    fn wait_for_ok(&mut self, path: &str) {
        poll_until(READY_TIMEOUT, &format!("200 from {path}"), || {
            if let Some(status) = self.process.exit_status() {
                panic!("packetboat ended with {status} while it was waited for");
            }
            match self.http_get(path) {
                Ok((200, _)) => Ok(()),
                Ok((status, body)) => Err(format!("{status} {body}")),
                Err(error) => Err(error.to_string()),
            }
        });
    }

    /// Sends SIGKILL and waits for the process to exit.
    pub fn kill(&mut self) {
        self.process.kill();
    }

    /// Sends SIGTERM and waits up to `timeout` for the process to exit.
    pub fn terminate(&mut self, timeout: Duration) -> ExitStatus {
        self.process.terminate(timeout)
    }

    /// Waits up to `timeout` for the process to exit.
    pub fn wait_for_exit(&mut self, timeout: Duration) -> ExitStatus {
        self.process.wait_for_exit(timeout)
    }

    /// Sends SIGHUP, and waits up to `timeout` until the node has reloaded its topology.
    #[track_caller]
    pub fn reload(&mut self, timeout: Duration) {
        self.reload_and_wait_for_log("topology reloaded", timeout);
    }

    /// Sends SIGHUP, and waits up to `timeout` for a new log line that contains `expected`.
    #[track_caller]
    pub fn reload_and_wait_for_log(&mut self, expected: &str, timeout: Duration) {
        let count_matches = |log: &str| log.lines().filter(|line| line.contains(expected)).count();
        let previous_matches = count_matches(&self.log());

        self.signal(Signal::HUP);
        poll_until(timeout, expected, || {
            assert!(self.is_running(), "SIGHUP ended the process");
            let log = self.log();
            ok_if(count_matches(&log) > previous_matches, log)
        });
    }

    /// Sends any other signal.
    pub fn signal(&mut self, signal: Signal) {
        self.process.signal(signal);
    }

    /// Its process id, or that of the wrapper if there is one.
    pub fn pid(&self) -> u32 {
        self.process.pid()
    }

    /// The complete log, across restarts.
    pub fn log(&self) -> String {
        self.process.log()
    }

    /// The status and the body of a GET.
    ///
    /// # Errors
    /// If the node does not respond.
    pub fn http_get(&self, path: &str) -> Result<(u16, String), ureq::Error> {
        let agent = ureq::Agent::config_builder()
            .timeout_global(Some(HTTP_TIMEOUT))
            .http_status_as_error(false)
            .build()
            .new_agent();

        let mut response = agent.get(format!("http://{}{path}", self.http)).call()?;
        Ok((response.status().as_u16(), response.body_mut().read_to_string()?))
    }

    /// Fetches `/status.json`.
    pub fn status(&self) -> serde_json::Value {
        let (status, body) = self.http_get("/status.json").expect("a live node answers");
        assert_eq!(status, 200, "{body}");
        serde_json::from_str(&body).expect("the status is JSON")
    }

    /// The backlog of `link` in lines, including lines in flight, from `/status.json`.
    pub fn backlog(&self, link: &str) -> i64 {
        self.link_status(link)["backlog"]["lines"]
            .as_i64()
            .expect("a backlog is a number")
    }

    /// The entry of `link` in `/status.json`.
    pub fn link_status(&self, link: &str) -> serde_json::Value {
        let status = self.status();
        let links = status["spool"]["links"].as_array().expect("an agent has links");
        let counters = links.iter().find(|counters| counters["name"] == link);
        counters
            .unwrap_or_else(|| panic!("no link {link} in {status}"))
            .clone()
    }

    /// Whether it is running.
    pub fn is_running(&mut self) -> bool {
        self.process.exit_status().is_none()
    }

    /// Scrapes `/metrics`.
    pub fn metrics(&self) -> ScrapedMetrics {
        let (status, body) = self.http_get("/metrics").expect("a live node answers");
        assert_eq!(status, 200, "{body}");
        ScrapedMetrics::parse(&body)
    }
}

fn spawn_process(binary: &Path, wrapper: &[String], arguments: &[String], log: &Path) -> ChildProcess {
    let name = arguments[..2].join(" ");

    // Set a parent-death signal on the binary too, so that it cannot outlive the wrapper.
    let binary_command = ChildProcess::command(binary);
    let mut command = match wrapper.split_first() {
        None => binary_command,
        Some((wrapper, words)) => {
            let mut command = ChildProcess::command(wrapper);
            command
                .args(words)
                .arg(binary_command.get_program())
                .args(binary_command.get_args());
            command
        }
    };

    ChildProcess::spawn(&name, command.args(arguments), log)
}

/// One scrape of `/metrics`.
#[derive(Debug, Clone, PartialEq)]
pub struct ScrapedMetrics(BTreeMap<String, f64>);

impl ScrapedMetrics {
    /// Reads Prometheus' text format.
    ///
    /// # Panics
    /// If the text has another format.
    pub fn parse(text: &str) -> Self {
        let mut samples = BTreeMap::new();
        for line in text.lines() {
            if line.is_empty() || line.starts_with('#') {
                continue;
            }

            let (series, value) = parse_sample(line).unwrap_or_else(|| panic!("not a sample: {line}"));
            samples.insert(series.to_owned(), value);
        }
        Self(samples)
    }

    /// The value of a series, which is given as `/metrics` writes it, such as `packetboat_link_up{to="eu"}`.
    pub fn get(&self, series: &str) -> Option<f64> {
        self.0.get(series).copied()
    }

    /// The sum over all series of this name; `None` if there is none.
    pub fn sum(&self, name: &str) -> Option<f64> {
        let values: Vec<f64> = self
            .0
            .iter()
            .filter(|(series, _)| series.split('{').next() == Some(name))
            .map(|(_, value)| *value)
            .collect();

        if values.is_empty() {
            None
        } else {
            Some(values.iter().sum())
        }
    }
}

/// Splits a line of Prometheus' text format into its series and its value.
fn parse_sample(line: &str) -> Option<(&str, f64)> {
    let (series, value) = line.rsplit_once(' ')?;
    Some((series, value.parse().ok()?))
}
