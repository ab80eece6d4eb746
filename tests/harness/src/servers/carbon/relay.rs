//! Runs Debian's carbon-relay, carbon-aggregator and carbon-c-relay, and stub shards that record what they receive.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::os::unix::ffi::OsStrExt as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::{PYTHON, wait_until_listening};
use crate::ports::TestPort;
use crate::process::ChildProcess;
use crate::scratch::ScratchDir;
use crate::wait::{ok_if, poll_until};

const WAIT_TIMEOUT: Duration = Duration::from_secs(120);

/// A plaintext relay whose queue is large enough for all test input.
#[derive(Debug)]
pub struct CarbonRelayProcess {
    _process: ChildProcess,
    line_port: TestPort,
    scratch: ScratchDir,
}

impl CarbonRelayProcess {
    /// Starts carbon-relay with these further `settings` of `[relay]`, and with these `rules` in `relay-rules.conf`.
    pub fn start_carbon_relay(settings: &str, rules: &str) -> Self {
        Self::start_carbon_daemon("relay", settings, &[("relay-rules.conf", rules)])
    }

    /// Starts carbon-aggregator with these further `settings` of `[aggregator]`, and with these rule files.
    pub fn start_carbon_aggregator(settings: &str, aggregation_rules: &str, rewrite_rules: &str) -> Self {
        let files = [("aggregation-rules.conf", aggregation_rules), ("rewrite-rules.conf", rewrite_rules)];
        Self::start_carbon_daemon("aggregator", settings, &files)
    }

    fn start_carbon_daemon(section: &str, settings: &str, files: &[(&str, &str)]) -> Self {
        let program = format!("carbon-{section}");
        let scratch = ScratchDir::new(&program);
        let line_port = TestPort::reserve();

        let dir_keys = ["STORAGE_DIR", "LOCAL_DATA_DIR", "CONF_DIR", "LOG_DIR", "PID_DIR"];
        let dir_settings = dir_keys
            .map(|key| format!("{key} = {}\n", scratch.path().display()))
            .concat();
        let text = format!(
            "[{section}]\n{settings}\n{dir_settings}USER =\nLINE_RECEIVER_INTERFACE = 127.0.0.1\nLINE_RECEIVER_PORT = {}\n\
             PICKLE_RECEIVER_PORT = 0\nDESTINATION_PROTOCOL = line\nMAX_QUEUE_SIZE = 1000000\nCARBON_METRIC_INTERVAL = 0\n",
            line_port.number()
        );
        scratch.write("storage-schemas.conf", "");
        for (name, content) in files {
            scratch.write(name, content);
        }

        let mut command = ChildProcess::command(PYTHON);
        command
            .args([&format!("/usr/bin/{program}"), "--config"])
            .arg(scratch.write("carbon.conf", &text));
        command
            .arg("--pidfile")
            .arg(scratch.path().join("relay.pid"))
            .args(["--nodaemon", "start"]);
        let process = ChildProcess::spawn(&program, &mut command, &scratch.path().join("relay.log"));
        Self::from_process(process, line_port, scratch)
    }

    /// Starts carbon-c-relay with this configuration and no self-metrics. `extra_chars` lists extra characters to allow
    /// in names.
    pub fn start_carbon_c_relay(configuration: &str, extra_chars: &str) -> Self {
        Self::start_carbon_c_relay_with(configuration, extra_chars, &["-s", "-q", "1000000"])
    }

    /// Starts a carbon-c-relay that forwards everything to `carbon`, queues 5,000 metrics, and reports every two seconds.
    pub fn start_in_front_of(carbon: SocketAddr) -> Self {
        let configuration = format!(
            "cluster carbon forward {carbon};\nmatch * send to carbon;\nstatistics submit every 2 seconds;"
        );
        Self::start_carbon_c_relay_with(&configuration, "", &["-q", "5000"])
    }

    fn start_carbon_c_relay_with(configuration: &str, extra_chars: &str, flags: &[&str]) -> Self {
        let scratch = ScratchDir::new("carbon-c-relay");
        let line_port = TestPort::reserve();
        let text = format!("listen type linemode {} proto tcp;\n{configuration}", line_port.address());

        let mut command = ChildProcess::command("carbon-c-relay");
        command
            .args(flags)
            .args(["-w", "1", "-f"])
            .arg(scratch.write("relay.conf", &text));
        command
            .arg("-c")
            .arg(OsStr::from_bytes(format!("-_:#{extra_chars}").as_bytes()));
        let process = ChildProcess::spawn("carbon-c-relay", &mut command, &scratch.path().join("relay.log"));

        // carbon-c-relay 3.7 listens before it has started its aggregator, and a connection in between can crash it.
        poll_until(WAIT_TIMEOUT, "carbon-c-relay to start", || {
            let log = process.log();
            ok_if(log.contains("startup sequence complete"), log)
        });
        Self::from_process(process, line_port, scratch)
    }

    fn from_process(mut process: ChildProcess, line_port: TestPort, scratch: ScratchDir) -> Self {
        wait_until_listening(&mut process, line_port.address());
        Self { _process: process, line_port, scratch }
    }

    /// The address of its line receiver.
    pub fn address(&self) -> SocketAddr {
        self.line_port.address()
    }

    /// One of its files, such as `carbon.conf`, or the `relay.conf` of carbon-c-relay.
    pub fn file(&self, name: &str) -> PathBuf {
        self.scratch.path().join(name)
    }
}

/// Sends lines over a new connection, and waits until the receiver has closed it.
pub fn send_and_wait_for_close(address: SocketAddr, lines: &str) {
    let mut stream = TcpStream::connect(address).expect("the receiver listens");
    stream
        .set_read_timeout(Some(WAIT_TIMEOUT))
        .expect("the limit is not zero");
    stream.write_all(lines.as_bytes()).expect("the receiver reads");
    stream.shutdown(Shutdown::Write).expect("the connection stands");
    stream
        .read_to_end(&mut Vec::new())
        .expect("the receiver closes the connection");
}

/// Maps each name to the sorted indexes of the shards that received it, with one entry per copy.
pub type ShardsByName = BTreeMap<String, Vec<usize>>;

/// Each line that has arrived, and the index of the shard that received it.
type ShardArrivals = Mutex<Vec<(String, usize)>>;

/// Line receivers that record what arrives.
#[derive(Debug)]
pub struct MockShards {
    addresses: Vec<SocketAddr>,
    arrivals: Arc<ShardArrivals>,
    listeners: Vec<Arc<TcpListener>>,
    _ports: Vec<TestPort>,
}

impl MockShards {
    /// Starts one shard on 127.0.0.N for each N in `hosts`.
    pub fn start(hosts: &[u8]) -> Self {
        let ports: Vec<TestPort> = hosts.iter().map(|_| TestPort::reserve()).collect();
        let arrivals = Arc::<ShardArrivals>::default();

        let mut addresses = Vec::new();
        let mut listeners = Vec::new();
        for (&host, port) in hosts.iter().zip(&ports) {
            let address = SocketAddr::from((Ipv4Addr::new(127, 0, 0, host), port.number()));
            let listener = poll_until(WAIT_TIMEOUT, "a free port", || TcpListener::bind(address));
            addresses.push(address);
            listeners.push(Arc::new(listener));
        }

        for (shard, listener) in listeners.iter().cloned().enumerate() {
            let arrivals = Arc::clone(&arrivals);
            std::thread::spawn(move || serve_shard(shard, &listener, &arrivals));
        }

        Self { addresses, arrivals, listeners, _ports: ports }
    }

    /// Where they listen.
    pub fn addresses(&self) -> &[SocketAddr] {
        &self.addresses
    }

    /// Returns each recorded line with the index of its shard, in order of arrival.
    pub fn lines(&self) -> Vec<(String, usize)> {
        self.arrivals.lock().clone()
    }

    /// Waits for at least `lines` lines, then returns their placement and clears the record.
    pub fn wait_for_placement(&self, lines: usize) -> ShardsByName {
        poll_until(WAIT_TIMEOUT, &format!("{lines} lines at the stores"), || {
            let count = self.arrivals.lock().len();
            ok_if(count >= lines, count)
        });

        let mut placement = ShardsByName::new();
        for (line, shard) in std::mem::take(&mut *self.arrivals.lock()) {
            let name = line.split(' ').next().unwrap_or_default();
            placement.entry(name.to_owned()).or_default().push(shard);
        }
        for shards in placement.values_mut() {
            shards.sort_unstable();
        }
        placement
    }
}

impl Drop for MockShards {
    /// Stops the accept threads and frees the ports.
    fn drop(&mut self) {
        for listener in &self.listeners {
            rustix::net::shutdown(listener, rustix::net::Shutdown::Both).ok();
        }
    }
}

/// Records the lines on every connection, until the listener is shut down.
fn serve_shard(shard: usize, listener: &TcpListener, arrivals: &Arc<ShardArrivals>) {
    for stream in listener.incoming().map_while(Result::ok) {
        let arrivals = Arc::clone(arrivals);
        std::thread::spawn(move || {
            for line in BufReader::new(stream).lines().map_while(Result::ok) {
                arrivals.lock().push((line, shard));
            }
        });
    }
}
