//! Runs a RabbitMQ node with a private epmd, because the system epmd would outlive the test.

use std::path::Path;
use std::process::{Command, Stdio};

use crate::process::Process;
use crate::programs::debian13_command;
use crate::wait::until;

use super::{ERLANG_ENVIRONMENT, Kind, LOGIN, PASSCODE, Ports, START_LIMIT, WATCHER};

const CONTROL: &str = "/usr/lib/rabbitmq/bin/rabbitmqctl";
pub(super) const SERVER: &str = "/usr/lib/rabbitmq/bin/rabbitmq-server";
const EPMD_LIMIT: std::time::Duration = std::time::Duration::from_secs(20);

/// Starts epmd and the node with the files in `folder`. The node comes first in the result, because it must exit first.
pub(super) fn launch(kind: Kind, folder: &Path, ports: &Ports, settings: &str) -> Vec<Process> {
    configure(folder, ports, settings);
    let epmd = launch_epmd(folder, ports);
    vec![launch_node(kind, folder, ports), epmd]
}

/// Starts only the node, with the files that [`configure`] has written. Its epmd must be running.
pub(super) fn launch_node(kind: Kind, folder: &Path, ports: &Ports) -> Process {
    let log = folder.join("rabbitmq.log");
    let mut command = command(kind, SERVER);
    environment(&mut command, folder, ports);
    Process::spawn("rabbitmq", &mut command, &log)
}

/// Runs `rabbitmqctl` on the node, and returns what it printed.
pub(super) fn control(kind: Kind, folder: &Path, ports: &Ports, arguments: &[&str]) -> String {
    let mut command = command(kind, CONTROL);
    environment(&mut command, folder, ports);
    command.args(arguments).stdin(Stdio::null());
    // A starting node accepts logins before it accepts commands.
    let output = until(START_LIMIT, "the end of RabbitMQ's start", || {
        let output = command.output().expect("rabbitmqctl can be run");
        let said = String::from_utf8_lossy(&output.stderr).into_owned();
        if said.contains("requires the 'rabbit' app to be running") { Err(said) } else { Ok(output) }
    });
    let [printed, said] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    assert!(output.status.success(), "rabbitmqctl {arguments:?}: {printed}{said}");
    printed.into_owned()
}

pub(super) fn launch_epmd(folder: &Path, ports: &Ports) -> Process {
    let mut command = Process::command("epmd");
    command.args(["-address", "127.0.0.1", "-port", &ports.epmd.number().to_string()]);
    let epmd = Process::spawn("epmd", &mut command, &folder.join("epmd.log"));
    until(EPMD_LIMIT, "epmd", || std::net::TcpStream::connect(ports.epmd.address()));
    epmd
}

/// Writes the files of a node into `folder`; `more` are further lines of its configuration.
pub(super) fn configure(folder: &Path, ports: &Ports, more: &str) {
    let definitions = folder.join("definitions.json");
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
         {more}",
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
    write(folder, "rabbitmq.conf", &settings);
    write(folder, "definitions.json", &contents().to_string());
    write(folder, "enabled_plugins", &format!("[{plugins}].\n"));
    write(folder, "env.conf", "");
}

/// The command of a program, which has the same path in all versions.
fn command(kind: Kind, program: &str) -> Command {
    match kind {
        Kind::RabbitMq4 => debian13_command(program),
        _ => Process::command(program),
    }
}

/// The users and the vhost.
fn contents() -> serde_json::Value {
    let permission = |user| serde_json::json!({ "user": user, "vhost": "/", "configure": ".*", "write": ".*", "read": ".*" });
    let nothing =
        serde_json::json!({ "user": WATCHER, "vhost": "/", "configure": "^$", "write": "^$", "read": "^$" });
    serde_json::json!({
        "vhosts": [{ "name": "/" }],
        "users": [
            { "name": "guest", "password": "guest", "tags": "" },
            { "name": LOGIN, "password": PASSCODE, "tags": "" },
            { "name": WATCHER, "password": PASSCODE, "tags": "monitoring" },
        ],
        "permissions": [permission("guest"), permission(LOGIN), nothing],
    })
}

/// The name of the node within a cluster.
pub(super) fn node_name(ports: &Ports) -> String {
    format!("packetboat{}@localhost", ports.stomp.number())
}

fn environment(command: &mut Command, folder: &Path, ports: &Ports) {
    let file = |name: &str| folder.join(name);
    command
        .current_dir(folder)
        .env("HOME", folder)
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

fn write(folder: &Path, name: &str, text: &str) {
    std::fs::write(folder.join(name), text).expect("the broker's folder can be written");
}
