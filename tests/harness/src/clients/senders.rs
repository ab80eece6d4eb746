//! Runs real metric producers, configured with the examples in `docs/reference/inputs.md` plus settings that isolate their files
//! and ports.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use crate::deployment::node::NodeFixture;
use crate::ports::TestPort;
use crate::process::ChildProcess;
use crate::scratch::ScratchDir;

const SENDERS_MANUAL: &str = include_str!("../../../../docs/reference/inputs.md");
const STOP_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the first file that the recipe under `heading` writes, with the ports of this agent.
///
/// # Panics
/// If the page has no such recipe.
pub fn config_from_manual(heading: &str, agent: &NodeFixture) -> String {
    let (_, section) = SENDERS_MANUAL
        .split_once(&format!("\n### {heading}\n"))
        .expect("the page has this heading");
    let (_, file) = section.split_once("<<'EOF'\n").expect("the recipe writes a file");
    let (text, _) = file.split_once("EOF\n").expect("the file ends");

    let graphite_port = agent.graphite_address().port().to_string();
    let stomp_port = agent.stomp_address().port().to_string();
    text.replace("2003", &graphite_port).replace("61613", &stomp_port)
}

/// Starts collectd, which accepts values on `collectd.sock` in the scratch directory.
pub fn start_collectd(recipe: &str, scratch: &ScratchDir) -> ChildProcess {
    let dir = scratch.path().display();
    let text = format!(
        "Hostname \"web1\"\nBaseDir \"{dir}\"\nWriteThreads 1\nLoadPlugin unixsock\n<Plugin unixsock>\n  \
         SocketFile \"{dir}/collectd.sock\"\n</Plugin>\n{recipe}"
    );
    let config = scratch.write("collectd.conf", &text);

    start_program("collectd", "/usr/sbin/collectd", &["-f", "-C", &config.display().to_string()], scratch)
}

/// Starts carbon-relay, which accepts lines on `port`.
pub fn start_carbon_relay(recipe: &str, port: &TestPort, scratch: &ScratchDir) -> ChildProcess {
    let dir = scratch.path().display();
    let text = format!(
        "[relay]\nSTORAGE_DIR = {dir}\nCONF_DIR = {dir}\nLOG_DIR = {dir}\nPID_DIR = {dir}\nUSER =\n\
         LINE_RECEIVER_INTERFACE = 127.0.0.1\nLINE_RECEIVER_PORT = {}\nPICKLE_RECEIVER_PORT = 0\n{recipe}",
        port.number()
    );
    let config = scratch.write("carbon.conf", &text).display().to_string();
    scratch.write("storage-schemas.conf", "");

    let pid = format!("{dir}/relay.pid");
    let arguments =
        ["/usr/bin/carbon-relay", "--config", &config, "--instance", "packetboat", "--pidfile", &pid];
    start_program(
        "carbon-relay",
        "/usr/bin/python3",
        &[&arguments[..], &["--nodaemon", "start"]].concat(),
        scratch,
    )
}

/// Starts statsd, which accepts metrics on UDP `port` and flushes every second.
pub fn start_statsd(
    recipe: &str,
    port: &TestPort,
    management: &TestPort,
    scratch: &ScratchDir,
) -> ChildProcess {
    let settings =
        format!("{{ port: {}, mgmt_port: {}, flushInterval: 1000,", port.number(), management.number());
    let config = scratch
        .write("statsd.js", &recipe.replacen('{', &settings, 1))
        .display()
        .to_string();

    let program = crate::node_js::modules_dir()
        .join("statsd/bin/statsd")
        .display()
        .to_string();
    start_program("statsd", "/usr/bin/node", &[&program, &config], scratch)
}

/// Starts syslog-ng, which accepts messages on `log.sock` in the scratch directory.
pub fn start_syslog_ng(recipe: &str, scratch: &ScratchDir) -> ChildProcess {
    let dir = scratch.path().display();
    let text = format!("@version: 3.38\nsource s_src {{ unix-dgram(\"{dir}/log.sock\"); }};\n{recipe}");
    let config = scratch.write("syslog-ng.conf", &text).display().to_string();

    let [persist, pid, control] = ["persist", "pid", "ctl"].map(|name| format!("{dir}/syslog-ng.{name}"));
    let arguments = ["-F", "--no-caps", "-f", &config, "-R", &persist, "-p", &pid, "-c", &control];
    start_program("syslog-ng", "/usr/sbin/syslog-ng", &arguments, scratch)
}

/// An Icinga 2 instance that checks the host `web1` every second. It must be stopped gracefully, or its child processes
/// keep running.
#[derive(Debug)]
pub struct IcingaServer(ChildProcess);

impl IcingaServer {
    /// Starts it. The check prints `performance`, such as `load=42`.
    pub fn start(recipe: &str, performance: &str, scratch: &ScratchDir) -> Self {
        let dir = scratch.path().display();
        let text = format!(
            "include <itl>\nconst NodeName = \"icinga\"\nconst ZoneName = \"icinga\"\n\
             object Endpoint NodeName {{ }}\nobject Zone ZoneName {{ endpoints = [ NodeName ] }}\n\
             object CheckerComponent \"checker\" {{ }}\n\
             object CheckCommand \"probe\" {{ command = [ \"/bin/echo\", \"OK|{performance}\" ] }}\n\
             object Host \"web1\" {{\n  check_command = \"probe\"\n  check_interval = 1s\n}}\n{recipe}"
        );
        let config = scratch.write("icinga2.conf", &text).display().to_string();

        let mut overrides = Vec::new();
        for key in ["DataDir", "LogDir", "CacheDir", "SpoolDir", "InitRunDir"] {
            overrides.push(format!("-DConfiguration.{key}={dir}"));
        }
        // By default, Icinga switches to a user that cannot read the test directory.
        for (kind, option) in [("User", "-un"), ("Group", "-gn")] {
            let id = Command::new("id").arg(option).output().expect("id can be run").stdout;
            overrides.push(format!("-DConfiguration.RunAs{kind}={}", String::from_utf8_lossy(&id).trim()));
        }
        overrides.push(format!("-DConfiguration.PidPath={dir}/icinga2.pid"));

        let mut arguments = vec!["daemon", "-c", &config];
        arguments.extend(overrides.iter().map(String::as_str));
        Self(start_program("icinga2", "/usr/sbin/icinga2", &arguments, scratch))
    }
}

impl Drop for IcingaServer {
    fn drop(&mut self) {
        self.0.terminate(STOP_TIMEOUT);
    }
}

fn start_program(
    name: &str,
    program: impl AsRef<Path>,
    arguments: &[&str],
    scratch: &ScratchDir,
) -> ChildProcess {
    let mut command = ChildProcess::command(program.as_ref());
    ChildProcess::spawn(name, command.args(arguments), &scratch.path().join(format!("{name}.log")))
}
