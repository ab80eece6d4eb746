//! Runs real brokers: RabbitMQ with its STOMP plugin, ActiveMQ and Artemis. Each instance has its own temporary
//! directory and ports, and ignores the system configuration.
//!
//! Startup takes seconds, so most tests share one broker of each kind ([`BrokerServer::shared`]). A test that stops or
//! kills a broker starts its own ([`BrokerServer::start`]).

mod activemq;
mod artemis;
mod cluster;
mod openwire;
mod rabbitmq;

use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use crate::clients::stomp::StompConnection;
use crate::ports::TestPort;
use crate::process::ChildProcess;
use crate::programs::ProgramBundle;
use crate::scratch::ScratchDir;
use crate::wait::{ok_if, poll_until};

pub use cluster::RabbitMqCluster;

/// A user that exists on every test broker. Anonymous clients are logged in as `guest`.
pub const LOGIN: &str = "packetboat";
/// The passcode of [`LOGIN`]. CONNECT carries its colon unescaped.
pub const PASSCODE: &str = "sea:mail";
/// A RabbitMQ user with the same passcode, limited to read-only access to the management API.
pub const MONITORING_LOGIN: &str = "watcher";

/// Runs Erlang with one unbound scheduler and without busy waiting. Otherwise RabbitMQ needs minutes to start on a busy
/// machine.
pub const ERLANG_ENVIRONMENT: [(&str, &str); 2] = [
    ("ERL_FLAGS", "+S 1:1 +SDio 1 +sbwt none +sbwtdcpu none +sbwtdio none"),
    ("RABBITMQ_SCHEDULER_BIND_TYPE", "u"),
];

const START_TIMEOUT: Duration = Duration::from_secs(240);
const STOP_TIMEOUT: Duration = Duration::from_secs(60);

/// The brokers that the product is tested with.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BrokerKind {
    /// RabbitMQ 3.10 with `rabbitmq_stomp`.
    RabbitMq,
    /// RabbitMQ 4 with `rabbitmq_stomp`.
    RabbitMq4,
    /// ActiveMQ Classic 5.17 with KahaDB.
    ActiveMq,
    /// Artemis, the successor of ActiveMQ Classic.
    Artemis,
}

impl BrokerKind {
    /// All kinds.
    pub fn all() -> Vec<Self> {
        vec![Self::RabbitMq, Self::RabbitMq4, Self::ActiveMq, Self::Artemis]
    }

    /// Whether it is installed on this machine.
    pub fn is_installed(self) -> bool {
        match self {
            Self::RabbitMq => Path::new(rabbitmq::SERVER_PATH).exists(),
            Self::RabbitMq4 => ProgramBundle::Debian13.is_available(),
            Self::ActiveMq => Path::new(activemq::JAR_PATH).exists(),
            Self::Artemis => ProgramBundle::Artemis.is_available(),
        }
    }

    /// The environment variable with the STOMP address of the shared broker.
    pub fn address_env_var(self) -> &'static str {
        match self {
            Self::RabbitMq => "PACKETBOAT_RABBITMQ",
            Self::RabbitMq4 => "PACKETBOAT_RABBITMQ4",
            Self::ActiveMq => "PACKETBOAT_ACTIVEMQ",
            Self::Artemis => "PACKETBOAT_ARTEMIS",
        }
    }
}

impl fmt::Display for BrokerKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::RabbitMq => "rabbitmq",
            Self::RabbitMq4 => "rabbitmq4",
            Self::ActiveMq => "activemq",
            Self::Artemis => "artemis",
        })
    }
}

/// A STOMP broker.
#[derive(Debug)]
pub struct BrokerServer {
    kind: BrokerKind,
    address: SocketAddr,
    instance: Option<BrokerInstance>,
}

/// Fields are dropped in order, so the processes exit before their ports and directory are released.
#[derive(Debug)]
struct BrokerInstance {
    processes: Vec<ChildProcess>,
    /// Additional lines for `rabbitmq.conf`.
    settings: String,
    ports: BrokerPorts,
    scratch: ScratchDir,
}

#[derive(Debug)]
struct BrokerPorts {
    stomp: TestPort,
    /// AMQP for RabbitMQ, OpenWire for ActiveMQ, Core for Artemis.
    native: TestPort,
    /// RabbitMQ only.
    distribution: TestPort,
    /// RabbitMQ only. The nodes of a cluster share one.
    epmd: Arc<TestPort>,
    /// The RabbitMQ management API, if enabled.
    management: Option<TestPort>,
}

impl BrokerPorts {
    fn reserve(epmd: Arc<TestPort>) -> Self {
        Self {
            stomp: TestPort::reserve(),
            native: TestPort::reserve(),
            distribution: TestPort::reserve(),
            epmd,
            management: None,
        }
    }
}

impl BrokerServer {
    /// The shared broker of this kind, which a test must not stop. The test run provides it. A test that runs
    /// alone starts its own.
    pub fn shared(kind: BrokerKind) -> Self {
        let Ok(address) = std::env::var(kind.address_env_var()) else {
            return Self::start(kind);
        };
        let address = address
            .parse()
            .expect("the variable of a shared broker holds HOST:PORT");
        Self { kind, address, instance: None }
    }

    /// Starts a broker and waits until it accepts a CONNECT.
    pub fn start(kind: BrokerKind) -> Self {
        let mut broker = Self::launch(kind);
        broker.wait_until_ready();
        broker
    }

    /// Starts a broker without waiting, so that several can start at the same time.
    pub fn launch(kind: BrokerKind) -> Self {
        Self::launch_on_ports(kind, BrokerPorts::reserve(Arc::new(TestPort::reserve())), "")
    }

    /// Starts RabbitMQ with its management API, and waits like [`BrokerServer::start`]. Also returns the API address.
    /// The API's statistics lag by up to half a second.
    pub fn start_with_management_api(kind: BrokerKind) -> (Self, SocketAddr) {
        let port = TestPort::reserve();
        let api = port.address();
        let ports = BrokerPorts {
            management: Some(port),
            ..BrokerPorts::reserve(Arc::new(TestPort::reserve()))
        };

        let mut broker = Self::launch_on_ports(kind, ports, "");
        broker.wait_until_ready();
        (broker, api)
    }

    /// Starts RabbitMQ with more lines in its `rabbitmq.conf`, and waits like [`BrokerServer::start`].
    pub fn start_rabbitmq_with_settings(settings: &str) -> Self {
        let mut broker = Self::launch_on_ports(
            BrokerKind::RabbitMq,
            BrokerPorts::reserve(Arc::new(TestPort::reserve())),
            settings,
        );
        broker.wait_until_ready();
        broker
    }

    fn launch_on_ports(kind: BrokerKind, ports: BrokerPorts, settings: &str) -> Self {
        let address = ports.stomp.address();
        let instance = BrokerInstance {
            processes: Vec::new(),
            settings: settings.to_owned(),
            ports,
            scratch: ScratchDir::new(&kind.to_string()),
        };

        let mut broker = Self { kind, address, instance: Some(instance) };
        broker.spawn();
        broker
    }

    /// The kind of this broker.
    pub fn kind(&self) -> BrokerKind {
        self.kind
    }

    /// Its STOMP address, which stays the same after a restart.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// The processes of a broker that this test has started. They may have children.
    pub fn process_ids(&self) -> Vec<u32> {
        match &self.instance {
            Some(instance) => instance.processes.iter().map(ChildProcess::pid).collect(),
            None => Vec::new(),
        }
    }

    /// The directory of a broker that this test has started.
    ///
    /// # Panics
    /// If the broker is shared.
    pub fn dir(&self) -> &Path {
        self.instance
            .as_ref()
            .expect("only a broker of the test's own has files to change")
            .scratch
            .path()
    }

    /// Opens a session as [`LOGIN`].
    pub fn connect(&self) -> StompConnection {
        login(self.address).expect("a running broker accepts its user")
    }

    /// Shuts the broker down gracefully, which flushes all messages to disk.
    pub fn stop(&mut self) {
        for process in &mut self.owned_instance().processes {
            process.terminate(STOP_TIMEOUT);
        }
    }

    /// Waits until the broker's files mention `queue`. RabbitMQ confirms a message once it is on disk, but
    /// records the queue itself a little later. A kill in between loses both.
    pub fn wait_for_queue_on_disk(&mut self, queue: &str) {
        let name = queue.trim_start_matches("/queue/").to_owned();
        let data_dir = match self.kind {
            BrokerKind::RabbitMq | BrokerKind::RabbitMq4 => "mnesia",
            BrokerKind::ActiveMq => "data",
            // Artemis persists a queue before it accepts a message.
            BrokerKind::Artemis => return,
        };

        let dir = self.owned_instance().scratch.path().join(data_dir);
        poll_until(START_TIMEOUT, &format!("{name} in {}", dir.display()), || {
            ok_if(any_file_contains(&dir, name.as_bytes()).unwrap_or(false), "not yet")
        });

        if self.kind == BrokerKind::RabbitMq4 {
            // A quorum queue's log contains the name immediately, but the name table is written up to 500 ms later.
            self.rabbitmqctl(&[
                "eval",
                "[dets:sync(Table) || Table <- dets:all()], catch mnesia:sync_log().",
            ]);
        }
    }

    /// Kills the broker with SIGKILL.
    pub fn kill(&mut self) {
        for process in &mut self.owned_instance().processes {
            process.kill();
        }
    }

    /// Starts it again after [`BrokerServer::stop`] or [`BrokerServer::kill`], on the same ports and files. Waits until
    /// it accepts a CONNECT.
    pub fn restart(&mut self) {
        self.spawn();
        self.wait_until_ready();
    }

    /// Makes a stopped RabbitMQ 3 run as RabbitMQ 4 from its next start, on the same files.
    pub fn upgrade_to_rabbitmq_4(&mut self) {
        assert_eq!(self.kind, BrokerKind::RabbitMq);
        self.kind = BrokerKind::RabbitMq4;
    }

    /// Deletes the data directory of a broker that is not running.
    pub fn wipe_data(&mut self) {
        let data_dir = match self.kind {
            BrokerKind::RabbitMq | BrokerKind::RabbitMq4 => "mnesia",
            BrokerKind::ActiveMq => "data",
            BrokerKind::Artemis => "instance/data",
        };
        std::fs::remove_dir_all(self.dir().join(data_dir)).expect("the broker has a data directory");
    }

    /// Deletes the messages of a queue that has no subscribers. Except on RabbitMQ, the queue goes with them.
    pub fn purge_queue(&mut self, queue: &str) {
        match self.kind {
            BrokerKind::RabbitMq | BrokerKind::RabbitMq4 => {
                self.rabbitmqctl(&["purge_queue", queue.trim_start_matches("/queue/")]);
            }
            BrokerKind::ActiveMq | BrokerKind::Artemis => self.delete_queue(queue),
        }
    }

    /// Deletes a queue and its messages, as an operator would. The queue must have no subscribers.
    pub fn delete_queue(&mut self, queue: &str) {
        let name = queue.trim_start_matches("/queue/");
        let result = match self.kind {
            BrokerKind::RabbitMq | BrokerKind::RabbitMq4 => {
                self.rabbitmqctl(&["delete_queue", name]);
                Ok(())
            }
            BrokerKind::ActiveMq => {
                openwire::delete_queue(self.owned_instance().ports.native.address(), name)
            }
            BrokerKind::Artemis => artemis::delete_queue(self.connect(), queue),
        };
        result.unwrap_or_else(|error| panic!("{queue} cannot be deleted: {error}"));
    }

    /// Lets the user use only `queues`, and closes its connections.
    pub fn allow_only_queues(&mut self, queues: &[String]) {
        let names: Vec<_> = queues
            .iter()
            .map(|queue| queue.trim_start_matches("/queue/"))
            .collect();
        match self.kind {
            BrokerKind::RabbitMq | BrokerKind::RabbitMq4 => {
                let pattern = format!("^({})$", names.join("|"));
                let write_pattern = format!("{pattern}|^amq.default$");
                self.rabbitmqctl(&["set_permissions", LOGIN, &pattern, &write_pattern, &pattern]);
                self.rabbitmqctl(&["close_all_user_connections", LOGIN, "new permissions"]);
                return;
            }
            BrokerKind::ActiveMq => activemq::allow_only_queues(self.dir(), &names),
            BrokerKind::Artemis => artemis::allow_only_queues(self.dir(), queues),
        }
        self.stop();
        self.restart();
    }

    /// Whether the queue exists or will be created automatically by the next message.
    pub fn has_queue(&mut self, queue: &str) -> bool {
        match self.kind {
            BrokerKind::RabbitMq | BrokerKind::RabbitMq4 => {
                let queues = self.rabbitmqctl(&["list_queues", "name", "--quiet"]);
                queues.lines().any(|name| name == queue.trim_start_matches("/queue/"))
            }
            BrokerKind::ActiveMq | BrokerKind::Artemis => true,
        }
    }

    /// Runs `rabbitmqctl ARGUMENTS` on it, and returns what it printed.
    ///
    /// # Panics
    /// If the command fails, as it always does for other brokers.
    pub fn rabbitmqctl(&mut self, arguments: &[&str]) -> String {
        let kind = self.kind;
        let instance = self.owned_instance();
        rabbitmq::rabbitmqctl(kind, instance.scratch.path(), &instance.ports, arguments)
    }

    fn spawn(&mut self) {
        let kind = self.kind;
        let instance = self.owned_instance();
        let dir = instance.scratch.path();
        let ports = &instance.ports;

        instance.processes = match kind {
            BrokerKind::RabbitMq | BrokerKind::RabbitMq4 => {
                rabbitmq::launch(kind, dir, ports, &instance.settings)
            }
            BrokerKind::ActiveMq => activemq::launch(dir, ports),
            BrokerKind::Artemis => artemis::launch(dir, ports),
        };
    }

    /// Waits until it accepts a CONNECT as [`LOGIN`].
    pub fn wait_until_ready(&mut self) {
        let kind = self.kind;
        let address = self.address;
        let instance = self.owned_instance();

        poll_until(START_TIMEOUT, &format!("CONNECTED from {kind}"), || {
            if let Some((name, status)) = instance.first_exited_process() {
                panic!("{name} ended with {status} while it was waited for");
            }
            login(address).map(drop)
        });
    }

    /// The processes, ports and files of a broker that this test has started.
    ///
    /// # Panics
    /// If the broker is shared, because other tests depend on it.
    fn owned_instance(&mut self) -> &mut BrokerInstance {
        self.instance
            .as_mut()
            .expect("only a broker of the test's own may be stopped or started")
    }
}

impl BrokerInstance {
    fn first_exited_process(&mut self) -> Option<(String, std::process::ExitStatus)> {
        for process in &mut self.processes {
            if let Some(status) = process.exit_status() {
                return Some((process.name().to_owned(), status));
            }
        }
        None
    }
}

/// Whether any file under `dir` contains `text`.
fn any_file_contains(dir: &Path, text: &[u8]) -> io::Result<bool> {
    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path();
        // A file that has disappeared meanwhile does not count.
        let contains_text = if path.is_dir() {
            any_file_contains(&path, text).unwrap_or(false)
        } else {
            std::fs::read(&path).is_ok_and(|bytes| memchr::memmem::find(&bytes, text).is_some())
        };
        if contains_text {
            return Ok(true);
        }
    }
    Ok(false)
}

fn login(address: SocketAddr) -> io::Result<StompConnection> {
    StompConnection::connect(address, &[("login", LOGIN), ("passcode", PASSCODE)])
}

/// Returns a queue name that is unique across tests and earlier runs on the same broker.
pub fn unique_queue(prefix: &str) -> String {
    static COUNT: AtomicU32 = AtomicU32::new(0);
    let count = COUNT.fetch_add(1, Ordering::Relaxed);
    format!("/queue/{prefix}.{}.{count}", std::process::id())
}

/// Writes a file with [`PASSCODE`], for `passcode_file` in a topology.
pub fn write_passcode_file(scratch: &ScratchDir) -> PathBuf {
    scratch.write("broker.passcode", &format!("{PASSCODE}\n"))
}

/// The entry of a broker under `brokers` in a topology. Clients reach it at `address` and log in as
/// [`LOGIN`].
pub fn topology_entry(name: &str, address: SocketAddr, passcode_file: &Path) -> String {
    failover_entry(name, &[address], passcode_file)
}

/// As [`topology_entry`], with several addresses in failover order.
pub fn failover_entry(name: &str, addresses: &[SocketAddr], passcode_file: &Path) -> String {
    let urls: Vec<String> = addresses
        .iter()
        .map(|address| format!("\"stomp://{address}\""))
        .collect();
    format!(
        "  {name}:\n    urls: [{}]\n    vhost: /\n    login: {LOGIN}\n    passcode_file: {}\n",
        urls.join(", "),
        passcode_file.display()
    )
}
