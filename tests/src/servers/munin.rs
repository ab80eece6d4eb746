//! Runs Debian's munin-node with plugins supplied by the test.

use std::net::{SocketAddr, TcpStream};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::ports::Port;
use crate::process::Process;
use crate::scratch::Scratch;
use crate::wait::until;

const START_LIMIT: Duration = Duration::from_secs(60);
/// Overrides the hard-coded `/etc/munin`, so that munin-node loads plugins from the test directory.
const NODE: &str =
    "$Munin::Common::Defaults::MUNIN_CONFDIR = shift; do '/usr/sbin/munin-node'; die $@ if $@; main()";
const ASYNC: &str = "/usr/share/munin/munin-async";
const ASYNCD: &str = "/usr/share/munin/munin-asyncd";

/// A munin-node that accepts local clients. Fields are dropped in order.
#[derive(Debug)]
pub struct MuninNode {
    _process: Process,
    port: Port,
    scratch: Scratch,
}

/// `munin-asyncd`, which polls a munin-node every second and stores the values, and `munin-async`, which serves them.
#[derive(Debug)]
pub struct MuninHistory {
    _asker: Process,
    _teller: Process,
    port: Port,
    spool: PathBuf,
}

impl MuninNode {
    /// Starts a node with the host name `host`. Each plugin is a name and a shell script.
    pub fn start(host: &str, plugins: &[(String, String)]) -> Self {
        Self::start_with(host, plugins, "")
    }

    /// Like [`MuninNode::start`], with extra `munin-node.conf` lines.
    pub fn start_with(host: &str, plugins: &[(String, String)], settings: &str) -> Self {
        let scratch = Scratch::new("munin");
        let port = Port::free();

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

        let mut command = Process::command("/usr/bin/perl");
        command.args(["-MMunin::Common::Defaults", "-e", NODE]).arg(scratch.path());
        command.arg("--config").arg(scratch.write("node.conf", &text));
        let mut process = Process::spawn("munin-node", &mut command, &scratch.path().join("output"));
        wait_for(&mut process, port.address());
        Self { _process: process, port, scratch }
    }

    /// Its address.
    pub fn address(&self) -> SocketAddr {
        self.port.address()
    }

    /// Keeps the history of this node from now on.
    pub fn history(&self) -> MuninHistory {
        let port = Port::free();
        let spool = self.scratch.path().join("history");
        let log = self.scratch.path().join("history.log");

        let mut command = Process::command(ASYNCD);
        command.args(["--minrate", "1", "--host", &self.address().to_string(), "--spool"]).arg(&spool);
        let poller = Process::spawn("munin-asyncd", &mut command, &log);

        let mut command = Process::command("systemd-socket-activate");
        command.args(["--accept", "--inetd", "--listen", &port.address().to_string(), ASYNC, "--spoolfetch"]);
        command.arg("--spooldir").arg(&spool);
        let mut server = Process::spawn("munin-async", &mut command, &log);

        until(START_LIMIT, "the first values of munin-asyncd", || {
            times(&spool).first().copied().ok_or("none")
        });
        wait_for(&mut server, port.address());
        MuninHistory { _asker: poller, _teller: server, port, spool }
    }
}

impl MuninHistory {
    /// Its address.
    pub fn address(&self) -> SocketAddr {
        self.port.address()
    }

    /// The Unix timestamps of all polls so far, in seconds.
    pub fn times(&self) -> Vec<i64> {
        times(&self.spool)
    }
}

fn wait_for(process: &mut Process, address: SocketAddr) {
    until(START_LIMIT, "a munin program to listen", || {
        if let Some(status) = process.ended() {
            panic!("{} ended with {status}: {}", process.name(), process.log());
        }
        TcpStream::connect(address)
    });
}

/// Reads the files of `munin-asyncd`.
fn times(spool: &Path) -> Vec<i64> {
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
