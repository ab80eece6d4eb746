//! Third-party STOMP clients. Each acts as a producer, a consumer, and a subscriber to an agent. Their scripts in
//! `tests/fixtures/clients/stomp` contain nothing specific to Packetboat.

use std::fs::File;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use tests::deployment::running_agent::{ClientTlsPaths, RunningAgent};
use tests::node_js;
use tests::packetboat::helper_path;
use tests::process::ChildProcess;
use tests::python::python_path;
use tests::scratch::ScratchDir;
use tests::servers::broker::{LOGIN, PASSCODE};

/// A STOMP client, named after its programming language.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ThirdPartyClient {
    /// ruby-stomp, the classic one: STOMP 1.0.
    Ruby,
    /// stomp.py: STOMP 1.1 with heartbeats.
    Python,
    /// Net::Stomp: STOMP 1.0, acknowledges.
    Perl,
    /// PECL stomp: STOMP 1.0, asks for receipts, acknowledges.
    Php,
    /// The tokio-stomp crate: STOMP 1.2.
    Rust,
    /// stompit for Node.js: STOMP 1.2 with heartbeats, acknowledges.
    Node,
}

/// How the client of [`ThirdPartyClient::subscribe`] treats messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SubscriberBehaviour {
    /// Acknowledges each message.
    Acknowledge,
    /// Disconnects without acknowledging.
    Disconnect,
    /// Rejects each new message, and acknowledges each redelivered one.
    RejectOnce,
    /// Exchanges only heartbeats for this many seconds, then sends lines and acknowledges them.
    Heartbeats(u32),
}

impl ThirdPartyClient {
    /// The name of the client in queues and metrics.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Ruby => "ruby",
            Self::Python => "python",
            Self::Perl => "perl",
            Self::Php => "php",
            Self::Rust => "rust",
            Self::Node => "node",
        }
    }

    /// Sends `lines` to `edge`, one message per line, and checks that the client succeeds.
    pub(crate) fn produce(self, edge: &RunningAgent, lines: &str) {
        let output = self.try_to_produce(edge, edge.tls(), lines);
        assert!(output.status.success(), "{output:?}");
    }

    /// Like [`ThirdPartyClient::produce`], with other TLS files and without a check of the result.
    pub(crate) fn try_to_produce(
        self,
        edge: &RunningAgent,
        tls: Option<&ClientTlsPaths>,
        lines: &str,
    ) -> Output {
        let lines = File::open(edge.scratch().write("lines", lines)).unwrap();
        let mut producer = self.command("producer");
        set_tls_env(&mut producer, tls);
        producer.args(host_port_args(edge.stomp_address())).stdin(lines);
        producer.output().unwrap()
    }

    /// Starts a consumer that writes `queue` of `upstream` into the socket of `graphite`. `name` names the
    /// upstream in the log.
    pub(crate) fn consume(
        self,
        name: &str,
        upstream: SocketAddr,
        queue: &str,
        graphite: SocketAddr,
        scratch: &ScratchDir,
    ) -> ChildProcess {
        let mut consumer = self.command("consumer");
        consumer
            .args(host_port_args(upstream))
            .args([queue, LOGIN, PASSCODE])
            .args(host_port_args(graphite));
        let log = scratch.path().join(format!("consumer-{name}.log"));
        ChildProcess::spawn(&format!("{} consumer on {name}", self.name()), &mut consumer, &log)
    }

    /// Subscribes to the queue of `edge` with this STOMP version and `ack` mode, until `count` lines have arrived.
    /// Returns the lines in order, each with its message's redelivered flag. The client sends `input` only in
    /// [`SubscriberBehaviour::Heartbeats`].
    pub(crate) fn subscribe(
        self,
        edge: &RunningAgent,
        [version, ack]: [&str; 2],
        mode: SubscriberBehaviour,
        count: usize,
        input: &str,
    ) -> Vec<(bool, String)> {
        let input = File::open(edge.scratch().write("input", input)).unwrap();
        let mut subscriber = self.command("subscriber");
        set_tls_env(&mut subscriber, edge.tls());
        subscriber
            .args(host_port_args(edge.stomp_address()))
            .args([version, ack]);
        match mode {
            SubscriberBehaviour::Acknowledge => subscriber.args(["take", &count.to_string()]),
            SubscriberBehaviour::Disconnect => subscriber.args(["leave", &count.to_string()]),
            SubscriberBehaviour::RejectOnce => subscriber.args(["refuse", &count.to_string()]),
            SubscriberBehaviour::Heartbeats(seconds) => {
                subscriber.args(["beats", &count.to_string(), &seconds.to_string()])
            }
        };

        let output = subscriber.stdin(input).output().unwrap();
        assert!(output.status.success(), "{self:?} {version} {ack} {mode:?}: {output:?}");

        let stdout = String::from_utf8(output.stdout).unwrap();
        stdout
            .lines()
            .map(|line| match line.split_once(' ') {
                Some(("new", line)) => (false, line.to_owned()),
                Some(("again", line)) => (true, line.to_owned()),
                _ => panic!("neither new nor again: {line:?}"),
            })
            .collect()
    }

    fn command(self, role: &str) -> Command {
        let (interpreter, script) = match self {
            Self::Ruby => ("/usr/bin/ruby".into(), format!("{role}.rb")),
            Self::Python => (python_path(), format!("{role}.py")),
            Self::Perl => ("/usr/bin/perl".into(), format!("{role}.pl")),
            Self::Php => ("/usr/bin/php".into(), format!("{role}.php")),
            Self::Node => ("/usr/bin/node".into(), format!("{role}.js")),
            Self::Rust => {
                let mut command = ChildProcess::command(helper_path("tokio_stomp"));
                command.arg(role);
                return command;
            }
        };

        let mut command = ChildProcess::command(interpreter);
        if self == Self::Python {
            // Keeps the bytecode of imported scripts out of the source tree.
            command.arg("-B");
        }
        command.arg(self::script_path(&script));
        if self == Self::Node {
            command.env("NODE_PATH", node_js::modules_dir());
        }
        command
    }
}

/// Sets the environment of a client over TLS. `tests/fixtures/clients/stomp/place.rb` explains the variables.
fn set_tls_env(client: &mut Command, tls: Option<&ClientTlsPaths>) {
    let Some(ClientTlsPaths { ca, client_certificate: identity }) = tls else {
        return;
    };
    client.env("STOMP_CA", ca);
    if let Some(identity) = identity {
        client
            .env("STOMP_CERT", &identity.cert)
            .env("STOMP_KEY", &identity.key);
    }
}

/// A file in `tests/fixtures/clients/stomp`.
pub(crate) fn script_path(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("fixtures/clients/stomp")
        .join(name)
}

/// Host and port as two arguments.
pub(crate) fn host_port_args(address: SocketAddr) -> [String; 2] {
    [address.ip().to_string(), address.port().to_string()]
}
