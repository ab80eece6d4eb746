//! Runs a RabbitMQ node with a private epmd, because the system epmd would outlive the test.

use std::path::Path;
use std::process::{Command, Stdio};

use crate::process::ChildProcess;
use crate::programs::debian13_command;
use crate::wait::poll_until;

use super::{BrokerKind, BrokerPorts, ERLANG_ENVIRONMENT, LOGIN, MONITORING_LOGIN, PASSCODE, START_TIMEOUT};

const RABBITMQCTL_PATH: &str = "/usr/lib/rabbitmq/bin/rabbitmqctl";
pub(super) const SERVER_PATH: &str = "/usr/lib/rabbitmq/bin/rabbitmq-server";
const EPMD_START_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(20);

/// Starts epmd and the node with the files in `dir`. The node comes first in the result, because it must exit first.
pub(super) fn launch(kind: BrokerKind, dir: &Path, ports: &BrokerPorts, settings: &str) -> Vec<ChildProcess> {
    write_config(dir, ports, settings);
    let epmd = launch_epmd(dir, ports);
    vec![launch_node(kind, dir, ports), epmd]
}

/// Starts only the node, with the files that [`write_config`] has written. Its epmd must be running.
pub(super) fn launch_node(kind: BrokerKind, dir: &Path, ports: &BrokerPorts) -> ChildProcess {
    let log = dir.join("rabbitmq.log");
    let mut command = command(kind, SERVER_PATH);
    set_environment(&mut command, dir, ports);
    ChildProcess::spawn("rabbitmq", &mut command, &log)
}

/// Runs `rabbitmqctl` on the node, and returns what it printed.
pub(super) fn rabbitmqctl(kind: BrokerKind, dir: &Path, ports: &BrokerPorts, arguments: &[&str]) -> String {
    let mut command = command(kind, RABBITMQCTL_PATH);
    set_environment(&mut command, dir, ports);
    command.args(arguments).stdin(Stdio::null());

    // A starting node accepts logins before it accepts commands.
    let output = poll_until(START_TIMEOUT, "the end of RabbitMQ's start", || {
        let output = command.output().expect("rabbitmqctl can be run");
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        if stderr.contains("requires the 'rabbit' app to be running") {
            Err(stderr)
        } else {
            Ok(output)
        }
    });

    let stdout = String::from_utf8_lossy(&output.stdout);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "rabbitmqctl {arguments:?}: {stdout}{stderr}");
    stdout.into_owned()
}

pub(super) fn launch_epmd(dir: &Path, ports: &BrokerPorts) -> ChildProcess {
    let mut command = ChildProcess::command("epmd");
    command.args(["-address", "127.0.0.1", "-port", &ports.epmd.number().to_string()]);
    let epmd = ChildProcess::spawn("epmd", &mut command, &dir.join("epmd.log"));
    poll_until(EPMD_START_TIMEOUT, "epmd", || std::net::TcpStream::connect(ports.epmd.address()));
    epmd
}

/// Writes the files of a node into `dir`; `extra_settings` are further lines of its configuration.
pub(super) fn write_config(dir: &Path, ports: &BrokerPorts, extra_settings: &str) {
    let definitions = dir.join("definitions.json");
    let mut settings = format!(
        "listeners.tcp.1 = 127.0.0.1:{native}\n\
         stomp.listeners.tcp.1 = 127.0.0.1:{stomp}\n\
         stomp.default_user = guest\n\
         stomp.default_pass = guest\n\
         load_definitions = {definitions}\n\
         disk_free_limit.absolute = 200MB\n\
         log.console = true\n\
         log.console.level = warning\n\
         log.file = false\n\
         {extra_settings}",
        native = ports.native.number(),
        stomp = ports.stomp.number(),
        definitions = definitions.display(),
    );

    let mut plugins = "rabbitmq_stomp".to_owned();
    if let Some(port) = &ports.management {
        let port = port.number();
        settings += &format!(
            "management.tcp.ip = 127.0.0.1\nmanagement.tcp.port = {port}\ncollect_statistics_interval = 500\n"
        );
        plugins += ", rabbitmq_management";
    }

    write_file(dir, "rabbitmq.conf", &settings);
    write_file(dir, "definitions.json", &user_definitions().to_string());
    write_file(dir, "enabled_plugins", &format!("[{plugins}].\n"));
    write_file(dir, "env.conf", "");
}

/// The command of a program, which has the same path in all versions.
fn command(kind: BrokerKind, program: &str) -> Command {
    match kind {
        BrokerKind::RabbitMq4 => debian13_command(program),
        _ => ChildProcess::command(program),
    }
}

/// The users and the vhost.
fn user_definitions() -> serde_json::Value {
    let full_access = |user| serde_json::json!({ "user": user, "vhost": "/", "configure": ".*", "write": ".*", "read": ".*" });
    let no_access = serde_json::json!({ "user": MONITORING_LOGIN, "vhost": "/", "configure": "^$", "write": "^$", "read": "^$" });

    serde_json::json!({
        "vhosts": [{ "name": "/" }],
        "users": [
            { "name": "guest", "password": "guest", "tags": "" },
            { "name": LOGIN, "password": PASSCODE, "tags": "" },
            { "name": MONITORING_LOGIN, "password": PASSCODE, "tags": "monitoring" },
        ],
        "permissions": [full_access("guest"), full_access(LOGIN), no_access],
    })
}

/// The name of the node within a cluster.
pub(super) fn node_name(ports: &BrokerPorts) -> String {
    format!("packetboat{}@localhost", ports.stomp.number())
}

fn set_environment(command: &mut Command, dir: &Path, ports: &BrokerPorts) {
    let file = |name: &str| dir.join(name);
    command
        .current_dir(dir)
        .env("HOME", dir)
        .envs(ERLANG_ENVIRONMENT)
.env("ERL_EPMD_ADDRESS", "127.0.0.1")
        .env("ERL_EPMD_PORT", ports.epmd.number().to_string())
        .env("RABBITMQ_NODENAME", node_name(ports))
        .env("RABBITMQ_DIST_PORT", ports.distribution.number().to_string())
        .env("RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS", "-kernel inet_dist_use_interface {127,0,0,1}")
        .env("RABBITMQ_CONF_ENV_FILE", file("env.conf"))
        .env("RABBITMQ_CONFIG_FILE", file("rabbitmq.conf"))
        .env("RABBITMQ_ENABLED_PLUGINS_FILE", file("enabled_plugins"))
        .env("RABBITMQ_MNESIA_BASE", file("mnesia"))
        .env("RABBITMQ_LOG_BASE", file("log"))
        .env("RABBITMQ_PID_FILE", file("pid"))
        // With this variable, the script replaces itself with the node, so that signals reach the node.
        .env("RUNNING_UNDER_SYSTEMD", "true");
}

fn write_file(dir: &Path, name: &str, text: &str) {
    std::fs::write(dir.join(name), text).expect("the broker's folder can be written");
}
