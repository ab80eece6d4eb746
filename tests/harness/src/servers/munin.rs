//! Runs Debian's munin-node with plugins supplied by the test.

use std::net::{SocketAddr, TcpStream};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::ports::TestPort;
use crate::process::ChildProcess;
use crate::scratch::ScratchDir;
use crate::wait::poll_until;

const START_TIMEOUT: Duration = Duration::from_secs(60);
/// Overrides the hard-coded `/etc/munin`, so that munin-node loads plugins from the test directory.
const NODE_WRAPPER_SCRIPT: &str =
    "$Munin::Common::Defaults::MUNIN_CONFDIR = shift; do '/usr/sbin/munin-node'; die $@ if $@; main()";
const MUNIN_ASYNC_PATH: &str = "/usr/share/munin/munin-async";
const MUNIN_ASYNCD_PATH: &str = "/usr/share/munin/munin-asyncd";

/// A munin-node that accepts local clients. Fields are dropped in order.
#[derive(Debug)]
pub struct MuninNodeServer {
    _process: ChildProcess,
    port: TestPort,
    scratch: ScratchDir,
}

/// `munin-asyncd`, which polls a munin-node every second and stores the values, and `munin-async`, which serves them.
#[derive(Debug)]
pub struct MuninAsyncServer {
    _poller: ChildProcess,
    _server: ChildProcess,
    port: TestPort,
    spool: PathBuf,
}

impl MuninNodeServer {
    /// Starts a node with the host name `host`. Each plugin is a name and a shell script.
    pub fn start(host: &str, plugins: &[(String, String)]) -> Self {
        Self::start_with(host, plugins, "")
    }

    /// Like [`MuninNodeServer::start`], with extra `munin-node.conf` lines.
    pub fn start_with(host: &str, plugins: &[(String, String)], settings: &str) -> Self {
        let scratch = ScratchDir::new("munin");
        let port = TestPort::reserve();

        for subdir in ["plugins", "plugin-conf.d"] {
            std::fs::create_dir(scratch.path().join(subdir)).expect("a folder can be made");
        }
        for (name, script) in plugins {
            let path = scratch.write(&format!("plugins/{name}"), &format!("#!/bin/sh\n{script}\n"));
            let permissions = std::fs::Permissions::from_mode(0o755);
            std::fs::set_permissions(path, permissions).expect("a plugin can be made executable");
        }
        // Run plugins as root, because other users cannot read the test directory.
        scratch.write("plugin-conf.d/all", "[*]\nuser root\ngroup root\n");

        let dir = scratch.path().display();
        let text = format!(
            "log_file {dir}/node.log\npid_file {dir}/node.pid\nbackground 0\nsetsid 0\nuser root\ngroup root\n\
             host_name {host}\nallow ^127\\.0\\.0\\.1$\nhost 127.0.0.1\nport {}\n{settings}",
            port.number()
        );

        let mut command = ChildProcess::command("/usr/bin/perl");
        command
            .args(["-MMunin::Common::Defaults", "-e", NODE_WRAPPER_SCRIPT])
            .arg(scratch.path());
        command.arg("--config").arg(scratch.write("node.conf", &text));
        let mut process = ChildProcess::spawn("munin-node", &mut command, &scratch.path().join("output"));
        wait_until_listening(&mut process, port.address());
        Self { _process: process, port, scratch }
    }

    /// Its address.
    pub fn address(&self) -> SocketAddr {
        self.port.address()
    }

    /// Keeps the history of this node from now on.
    pub fn start_munin_async(&self) -> MuninAsyncServer {
        let port = TestPort::reserve();
        let spool = self.scratch.path().join("history");
        let log = self.scratch.path().join("history.log");

        let mut command = ChildProcess::command(MUNIN_ASYNCD_PATH);
        command
            .args(["--minrate", "1", "--host", &self.address().to_string(), "--spool"])
            .arg(&spool);
        let poller = ChildProcess::spawn("munin-asyncd", &mut command, &log);

        let mut command = ChildProcess::command("systemd-socket-activate");
        command.args([
            "--accept",
            "--inetd",
            "--listen",
            &port.address().to_string(),
            MUNIN_ASYNC_PATH,
            "--spoolfetch",
        ]);
        command.arg("--spooldir").arg(&spool);
        let mut server = ChildProcess::spawn("munin-async", &mut command, &log);

        poll_until(START_TIMEOUT, "the first values of munin-asyncd", || {
            read_poll_times(&spool).first().copied().ok_or("none")
        });
        wait_until_listening(&mut server, port.address());
        MuninAsyncServer { _poller: poller, _server: server, port, spool }
    }
}

impl MuninAsyncServer {
    /// Its address.
    pub fn address(&self) -> SocketAddr {
        self.port.address()
    }

    /// The Unix timestamps of all polls so far, in seconds.
    pub fn poll_times(&self) -> Vec<i64> {
        read_poll_times(&self.spool)
    }
}

fn wait_until_listening(process: &mut ChildProcess, address: SocketAddr) {
    poll_until(START_TIMEOUT, "a munin program to listen", || {
        if let Some(status) = process.exit_status() {
            panic!("{} ended with {status}: {}", process.name(), process.log());
        }
        TcpStream::connect(address)
    });
}

/// Reads the files of `munin-asyncd`.
fn read_poll_times(spool: &Path) -> Vec<i64> {
    let Ok(files) = std::fs::read_dir(spool) else {
        return Vec::new();
    };

    let mut times = Vec::new();
    for file in files.flatten() {
        let text = std::fs::read_to_string(file.path()).unwrap_or_default();
        for line in text.lines() {
            if let Some(value) = line.strip_prefix("timestamp ")
                && let Ok(time) = value.parse()
            {
                times.push(time);
            }
        }
    }

    times.sort_unstable();
    times
}
