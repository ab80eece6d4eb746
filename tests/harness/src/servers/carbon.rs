//! Runs carbon-cache from Debian's `graphite-carbon`, with its own files and ports. See [`relay`] for carbon relays.

pub mod packaged;
pub mod relay;
pub mod web;

use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::process::Signal;

use crate::checks::whisper::WhisperDir;
use crate::ports::TestPort;
use crate::process::ChildProcess;
use crate::scratch::ScratchDir;
use crate::wait::poll_until;

const START_TIMEOUT: Duration = Duration::from_secs(60);
const STOP_TIMEOUT: Duration = Duration::from_secs(120);
/// The package needs Debian's own interpreter. Another `python3` may come first on the path.
const PYTHON: &str = "/usr/bin/python3";
const CARBON_CACHE: &str = "/usr/bin/carbon-cache";

/// Settings for an unlimited cache that writes as fast as whisper allows, with self-metrics enabled.
const UNLIMITED_CACHE_SETTINGS: &str =
    "MAX_CACHE_SIZE = inf\nMAX_UPDATES_PER_SECOND = inf\nCARBON_METRIC_INTERVAL = 10\n";
/// The package's configuration directory.
const PACKAGED_CONFIG_DIR: &str = "/etc/carbon";
const DATABASES_MANUAL: &str = include_str!("../../../../docs/reference/databases.md");

/// A running carbon-cache with tags disabled. Except with [`CarbonCache::start_with_debian_defaults`], retention is
/// `1s:1d` and file creation is not rate-limited.
#[derive(Debug)]
pub struct CarbonCache {
    process: Option<ChildProcess>,
    line_port: TestPort,
    pickle_port: TestPort,
    query_port: TestPort,
    whisper_dir: PathBuf,
    scratch: ScratchDir,
}

impl CarbonCache {
    /// Whether it is installed on this machine.
    pub fn is_installed() -> bool {
        Path::new(CARBON_CACHE).exists()
    }

    /// Starts carbon-cache and waits until it is listening.
    pub fn start() -> Self {
        Self::start_with(UNLIMITED_CACHE_SETTINGS)
    }

    /// Starts the instances of a cluster in parallel, with `1s:30m` retention and no self-metrics.
    pub fn start_cluster<const SIZE: usize>() -> [Self; SIZE] {
        let mut caches = std::array::from_fn(|_| Self::new_stopped());
        for cache in &mut caches {
            cache.write_config(&UNLIMITED_CACHE_SETTINGS.replace("INTERVAL = 10", "INTERVAL = 0"), "1s:30m");
            cache.launch();
        }

        for cache in &mut caches {
            cache.wait_until_listening();
        }
        caches
    }

    /// Starts an instance that applies backpressure once its cache holds `points` points, and writes one series per
    /// second. It disconnects a client after reading nothing from it for `idle_seconds`.
    pub fn start_with_small_cache(points: usize, idle_seconds: u32) -> Self {
        Self::start_with(&format!(
            "MAX_CACHE_SIZE = {points}\nMAX_UPDATES_PER_SECOND = 1\nCACHE_WRITE_STRATEGY = max\n\
             METRIC_CLIENT_IDLE_TIMEOUT = {idle_seconds}\nCARBON_METRIC_INTERVAL = 0\n"
        ))
    }

    /// Starts an instance with Debian's default settings, except for addresses, directories and `overrides`, such as
    /// [`recommended_carbon_settings`]. Whisper files are stored in `dir`.
    pub fn start_with_debian_defaults(dir: &Path, overrides: &str) -> Self {
        let mut carbon = Self { whisper_dir: dir.join("whisper"), ..Self::new_stopped() };

        let packaged_config = read_packaged_file("carbon.conf");
        let (defaults, _) = packaged_config
            .split_once("[relay]")
            .expect("the cache has the first section");
        let all_overrides = format!("{}{overrides}", carbon.isolation_settings());
        carbon
            .scratch
            .write("carbon.conf", &merge_settings(defaults, &all_overrides));
        carbon
            .scratch
            .write("storage-schemas.conf", &read_packaged_file("storage-schemas.conf"));

        carbon.restart();
        carbon
    }

    /// Starts an instance with the given cache settings.
    pub fn start_with(cache_settings: &str) -> Self {
        let mut carbon = Self::new_stopped();
        carbon.write_config(cache_settings, "1s:1d");
        carbon.restart();
        carbon
    }

    fn new_stopped() -> Self {
        let scratch = ScratchDir::new("carbon");
        let whisper_dir = scratch.path().join("whisper");
        Self {
            process: None,
            line_port: TestPort::reserve(),
            pickle_port: TestPort::reserve(),
            query_port: TestPort::reserve(),
            whisper_dir,
            scratch,
        }
    }

    /// The address of its line receiver, which stays the same after a restart.
    pub fn address(&self) -> SocketAddr {
        self.line_port.address()
    }

    /// The address of its pickle receiver.
    pub fn pickle_address(&self) -> SocketAddr {
        self.pickle_port.address()
    }

    /// The whisper files that it has written.
    pub fn whisper(&self) -> WhisperDir {
        WhisperDir::new(self.whisper_dir.clone())
    }

    /// Its storage directory.
    pub fn storage_dir(&self) -> &Path {
        self.scratch.path()
    }

    /// Shuts it down gracefully (SIGTERM). Points cached in the last second may still be lost, because the writer does
    /// not recheck the cache when it wakes up.
    pub fn stop(&mut self) {
        self.process().terminate(STOP_TIMEOUT);
    }

    /// Changes a setting for its next start. `setting` is a line of `carbon.conf`.
    pub fn change_setting(&self, setting: &str) {
        let key = setting.split(' ').next();
        let text = std::fs::read_to_string(self.storage_dir().join("carbon.conf"))
            .expect("it was written at the start");

        let mut lines: Vec<&str> = text.lines().filter(|line| line.split(' ').next() != key).collect();
        lines.push(setting);
        self.scratch.write("carbon.conf", &lines.join("\n"));
    }

    /// The text of its log.
    pub fn log(&self) -> String {
        self.process.as_ref().map(ChildProcess::log).unwrap_or_default()
    }

    /// Pauses it with SIGSTOP. The kernel still buffers incoming lines, but carbon does not read them.
    pub fn freeze(&mut self) {
        self.process().signal(Signal::STOP);
    }

    /// Resumes it with SIGCONT.
    pub fn thaw(&mut self) {
        self.process().signal(Signal::CONT);
    }

    /// Kills it (kill -9). Its cache is lost.
    pub fn kill(&mut self) {
        self.process().kill();
    }

    /// Starts it again on the same port and files, and waits until it listens. Like an operator, it first removes any
    /// file that carbon was creating when it was killed, because carbon would refuse that file as corrupt.
    pub fn restart(&mut self) {
        self.whisper().remove_unfinished_files();
        self.launch();
        self.wait_until_listening();
    }

    fn launch(&mut self) {
        // After kill -9 the old pid file is still there. Another process may have that pid by now.
        std::fs::remove_file(self.pid_file()).ok();

        let mut command = ChildProcess::command(PYTHON);
        command
            .arg(CARBON_CACHE)
            .arg("--config")
            .arg(self.scratch.path().join("carbon.conf"));
        command
            .arg("--pidfile")
            .arg(self.pid_file())
            .args(["--nodaemon", "start"]);

        let log = self.scratch.path().join("carbon.log");
        self.process = Some(ChildProcess::spawn("carbon-cache", &mut command, &log));
    }

    fn wait_until_listening(&mut self) {
        let address = self.line_port.address();
        wait_until_listening(self.process(), address);
    }

    fn process(&mut self) -> &mut ChildProcess {
        self.process.as_mut().expect("started by `start`")
    }

    fn pid_file(&self) -> PathBuf {
        self.scratch.path().join("carbon.pid")
    }

    fn write_config(&self, cache_settings: &str, retention: &str) {
        let text = format!(
            "[cache]\n{}{cache_settings}MAX_CREATES_PER_MINUTE = inf\nWHISPER_SPARSE_CREATE = True\n\
             LOG_UPDATES = False\nLOG_CREATES = False\nLOG_CACHE_HITS = False\n",
            self.isolation_settings()
        );
        self.scratch.write("carbon.conf", &text);
        self.scratch
            .write("storage-schemas.conf", &format!("[all]\npattern = .*\nretentions = {retention}\n"));
    }

    /// Settings that isolate this instance's files and ports. Tags are disabled because they require graphite-web.
    fn isolation_settings(&self) -> String {
        format!(
            "STORAGE_DIR = {folder}\n\
             LOCAL_DATA_DIR = {whisper}/\n\
             CONF_DIR = {folder}\n\
             LOG_DIR = {folder}\n\
             PID_DIR = {folder}\n\
             USER =\n\
             ENABLE_LOGROTATION = False\n\
             LINE_RECEIVER_INTERFACE = 127.0.0.1\n\
             LINE_RECEIVER_PORT = {lines}\n\
             PICKLE_RECEIVER_INTERFACE = 127.0.0.1\n\
             PICKLE_RECEIVER_PORT = {pickles}\n\
             ENABLE_UDP_LISTENER = False\n\
             CACHE_QUERY_INTERFACE = 127.0.0.1\n\
             CACHE_QUERY_PORT = {queries}\n\
             ENABLE_TAGS = False\n",
            folder = self.scratch.path().display(),
            whisper = self.whisper_dir.display(),
            lines = self.line_port.number(),
            pickles = self.pickle_port.number(),
            queries = self.query_port.number(),
        )
    }
}

fn read_packaged_file(name: &str) -> String {
    std::fs::read_to_string(Path::new(PACKAGED_CONFIG_DIR).join(name)).expect("the package has it")
}

/// Returns `defaults` without its comments and overridden settings, followed by `overrides`.
fn merge_settings(defaults: &str, overrides: &str) -> String {
    let overridden_keys: Vec<&str> = overrides.lines().filter_map(setting_key).collect();

    let mut lines = Vec::new();
    for line in defaults.lines().filter(|line| !line.starts_with('#')) {
        let is_section_header = line.starts_with('[');
        let keeps_default = setting_key(line).is_some_and(|key| !overridden_keys.contains(&key));
        if is_section_header || keeps_default {
            lines.push(line);
        }
    }

    lines.extend(overrides.lines());
    lines.join("\n") + "\n"
}

/// The key of a `KEY = VALUE` line.
fn setting_key(line: &str) -> Option<&str> {
    let (key, _) = line.split_once('=')?;
    Some(key.trim())
}

fn wait_until_listening(process: &mut ChildProcess, address: SocketAddr) {
    poll_until(START_TIMEOUT, &format!("{} to listen", process.name()), || {
        if let Some(status) = process.exit_status() {
            panic!("{} ended with {status} while it was waited for", process.name());
        }
        TcpStream::connect(address)
    });
}

/// The carbon-cache settings recommended in `docs/reference/databases.md`.
///
/// # Panics
/// If it has none.
pub fn recommended_carbon_settings() -> String {
    let lines = DATABASES_MANUAL.lines().filter(|line| line.starts_with("MAX_C"));
    let settings: String = lines.flat_map(|line| [line, "\n"]).collect();
    assert!(!settings.is_empty(), "the manual has no settings for carbon-cache");
    settings
}
