//! Runs Artemis with the `artemis create` defaults, without its web console.

use std::fs;
use std::io::{self, Write as _};
use std::path::Path;

use crate::clients::stomp::StompConnection;
use crate::process::ChildProcess;
use crate::programs::ProgramBundle;

use super::{BrokerPorts, LOGIN, PASSCODE, START_TIMEOUT, unique_queue};

/// Overrides the default 2 GB heap.
const JAVA_ARGUMENTS: &str = "-Xms64m -Xmx512m -XX:+UseSerialGC -XX:TieredStopAtLevel=1 -Dlog4j2.disableJmx=true \
                              --add-opens java.base/jdk.internal.misc=ALL-UNNAMED";
const DEFAULT_STOMP_PORT: &str = ":61613?";
const GUEST_ROLE_SETTING: &str = "org.apache.activemq.jaas.guest.role=\"amq\"";

/// Starts the broker with the files in `dir`. Creates them at the first start.
pub(super) fn launch(dir: &Path, ports: &BrokerPorts) -> Vec<ChildProcess> {
    let instance = dir.join("instance");
    if !instance.exists() {
        create_instance(dir, &instance, ports);
    }

    let mut command = ChildProcess::command(instance.join("bin/artemis"));
    command.arg("run").env("JAVA_ARGS", JAVA_ARGUMENTS);
    vec![ChildProcess::spawn("artemis", &mut command, &dir.join("artemis.log"))]
}

fn create_instance(dir: &Path, instance: &Path, ports: &BrokerPorts) {
    let mut command = ChildProcess::command(ProgramBundle::Artemis.path("bin/artemis"));
    command.env("JAVA_ARGS", JAVA_ARGUMENTS).arg("create").arg(instance);
    command.args(["--user", LOGIN, "--password", PASSCODE, "--allow-anonymous", "--host", "127.0.0.1"]);
    command.args(["--default-port", &ports.native.number().to_string()]);
    command.args(["--no-amqp-acceptor", "--no-mqtt-acceptor", "--no-hornetq-acceptor", "--no-web"]);
    // The tuning measures the disk for some seconds.
    command.arg("--no-autotune");

    let status = ChildProcess::spawn("artemis create", &mut command, &dir.join("create.log"))
        .wait_for_exit(START_TIMEOUT);
    assert!(status.success(), "artemis create: {status}");

    replace_in_file(
        &instance.join("etc/broker.xml"),
        DEFAULT_STOMP_PORT,
        &format!(":{}?", ports.stomp.number()),
    );
    // By default, Artemis blocks producers when the disk is nearly full.
    replace_in_file(&instance.join("etc/broker.xml"), "<max-disk-usage>90<", "<max-disk-usage>-1<");
    // Without this setting, a client with an invalid passcode is logged in as a guest.
    replace_in_file(
        &instance.join("etc/login.config"),
        GUEST_ROLE_SETTING,
        &format!("{GUEST_ROLE_SETTING}\n       credentialsInvalidate=true"),
    );
}

/// Restricts the user to `queues`, from the next start on.
pub(super) fn allow_only_queues(dir: &Path, queues: &[String]) {
    let permissions = ["createAddress", "createDurableQueue", "send", "consume"]
        .map(|permission| format!(r#"<permission type="{permission}" roles="amq"/>"#))
        .concat();
    let settings: String = queues
        .iter()
        .map(|queue| format!(r#"<security-setting match="{queue}">{permissions}</security-setting>"#))
        .collect();

    let file = dir.join("instance/etc/broker.xml");
    let text = fs::read_to_string(&file).expect("artemis create has written this file");
    let (head, rest) = text
        .split_once("<security-settings>")
        .expect("it has security settings");
    let (_, tail) = rest
        .split_once("</security-settings>")
        .expect("the file is well-formed");
    fs::write(file, format!("{head}<security-settings>{settings}</security-settings>{tail}"))
        .expect("the broker's folder can be written");
}

fn replace_in_file(file: &Path, from: &str, to: &str) {
    let text = fs::read_to_string(file).expect("artemis create has written this file");
    assert!(text.contains(from), "{from} is not in {}", file.display());
    fs::write(file, text.replace(from, to)).expect("the broker's folder can be written");
}

/// Deletes a queue by sending a management message.
pub(super) fn delete_queue(mut session: StompConnection, queue: &str) -> io::Result<()> {
    let reply_queue = unique_queue("answers");
    session.subscribe(&reply_queue, 1)?;

    // Omit content-length, which would make this a bytes message. Management requests must be text messages.
    let request = format!(
        "SEND\ndestination:activemq.management\n_AMQ_ResourceName:broker\n_AMQ_OperationName:destroyQueue\n\
         reply-to:{reply_queue}\n\n[\"{queue}\"]\0"
    );
    session.socket().write_all(request.as_bytes())?;

    let response = session.read_message()?;
    match response.header("_AMQ_OperationSucceeded") {
        Some("true") => session.disconnect(),
        _ => Err(io::Error::other(response.body_text())),
    }
}
