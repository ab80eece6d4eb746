//! Runs Debian's carbon-relay and carbon-c-relay, and stub shards that record which names are routed to them.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::os::unix::ffi::OsStrExt as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::{PYTHON, listens};
use crate::ports::Port;
use crate::process::Process;
use crate::scratch::Scratch;
use crate::wait::{until, when};

const LIMIT: Duration = Duration::from_secs(120);

/// A plaintext relay whose queue is large enough for all test input.
#[derive(Debug)]
pub struct Relay {
    _process: Process,
    lines: Port,
    scratch: Scratch,
}

impl Relay {
    /// Starts carbon-relay with these further `settings` of `[relay]`, and with these `rules` in `relay-rules.conf`.
    pub fn carbon(settings: &str, rules: &str) -> Self {
        let (scratch, lines) = (Scratch::new("carbon-relay"), Port::free());
        let folders = ["STORAGE_DIR", "LOCAL_DATA_DIR", "CONF_DIR", "LOG_DIR", "PID_DIR"];
        let folders = folders.map(|key| format!("{key} = {}\n", scratch.path().display())).concat();
        let text = format!(
            "[relay]\n{settings}\n{folders}USER =\nLINE_RECEIVER_INTERFACE = 127.0.0.1\nLINE_RECEIVER_PORT = {}\n\
             PICKLE_RECEIVER_PORT = 0\nDESTINATION_PROTOCOL = line\nMAX_QUEUE_SIZE = 1000000\nCARBON_METRIC_INTERVAL = 0\n",
            lines.number()
        );
        scratch.write("storage-schemas.conf", "");
        scratch.write("relay-rules.conf", rules);
        let mut command = Process::command(PYTHON);
        command.args(["/usr/bin/carbon-relay", "--config"]).arg(scratch.write("carbon.conf", &text));
        command.arg("--pidfile").arg(scratch.path().join("relay.pid")).args(["--nodaemon", "start"]);
        let process = Process::spawn("carbon-relay", &mut command, &scratch.path().join("relay.log"));
        Self::listening(process, lines, scratch)
    }

    /// Starts carbon-c-relay with this configuration and no self-metrics. `also` lists extra characters to allow in
    /// names.
    pub fn c(configuration: &str, also: &str) -> Self {
        let (scratch, lines) = (Scratch::new("carbon-c-relay"), Port::free());
        let text = format!("listen type linemode {} proto tcp;\n{configuration}", lines.address());
        let mut command = Process::command("carbon-c-relay");
        command.args(["-s", "-w", "1", "-q", "1000000", "-f"]).arg(scratch.write("relay.conf", &text));
        command.arg("-c").arg(OsStr::from_bytes(format!("-_:#{also}").as_bytes()));
        let process = Process::spawn("carbon-c-relay", &mut command, &scratch.path().join("relay.log"));
        Self::listening(process, lines, scratch)
    }

    fn listening(mut process: Process, lines: Port, scratch: Scratch) -> Self {
        listens(&mut process, lines.address());
        Self { _process: process, lines, scratch }
    }

    /// The address of its line receiver.
    pub fn address(&self) -> SocketAddr {
        self.lines.address()
    }

    /// One of its files, such as `carbon.conf`, or the `relay.conf` of carbon-c-relay.
    pub fn file(&self, name: &str) -> PathBuf {
        self.scratch.path().join(name)
    }
}

/// Sends lines over a new connection, and waits until the receiver has closed it.
pub fn send(to: SocketAddr, lines: &str) {
    let mut stream = TcpStream::connect(to).expect("the receiver listens");
    stream.set_read_timeout(Some(LIMIT)).expect("the limit is not zero");
    stream.write_all(lines.as_bytes()).expect("the receiver reads");
    stream.shutdown(Shutdown::Write).expect("the connection stands");
    stream.read_to_end(&mut Vec::new()).expect("the receiver closes the connection");
}

/// Maps each name to the sorted indexes of the shards that received it, with one entry per copy.
pub type Places = BTreeMap<String, Vec<usize>>;

/// Line receivers that record the names.
#[derive(Debug)]
pub struct Shards {
    addresses: Vec<SocketAddr>,
    arrived: Arc<Mutex<Vec<(String, usize)>>>,
    listeners: Vec<Arc<TcpListener>>,
    _ports: Vec<Port>,
}

impl Shards {
    /// Starts one shard on 127.0.0.N for each N in `hosts`.
    pub fn on(hosts: &[u8]) -> Self {
        let ports: Vec<Port> = hosts.iter().map(|_| Port::free()).collect();
        let address = |(&host, port): (&u8, &Port)| (Ipv4Addr::new(127, 0, 0, host), port.number()).into();
        let addresses: Vec<SocketAddr> = hosts.iter().zip(&ports).map(address).collect();
        let arrived = Arc::<Mutex<Vec<_>>>::default();
        let listen = |address| Arc::new(until(LIMIT, "a free port", || TcpListener::bind(address)));
        let listeners: Vec<_> = addresses.iter().map(listen).collect();
        for (shard, listener) in listeners.iter().cloned().enumerate() {
            let arrived = Arc::clone(&arrived);
            std::thread::spawn(move || {
                for stream in listener.incoming().map_while(Result::ok) {
                    let arrived = Arc::clone(&arrived);
                    std::thread::spawn(move || {
                        for line in BufReader::new(stream).lines().map_while(Result::ok) {
                            let name = line.split(' ').next().unwrap_or_default();
                            arrived.lock().push((name.to_owned(), shard));
                        }
                    });
                }
            });
        }
        Self { addresses, arrived, listeners, _ports: ports }
    }

    /// Where they listen.
    pub fn addresses(&self) -> &[SocketAddr] {
        &self.addresses
    }

    /// Waits for at least `lines` lines, then returns their placement and clears the record.
    pub fn take(&self, lines: usize) -> Places {
        until(LIMIT, &format!("{lines} lines at the stores"), || {
            let count = self.arrived.lock().len();
            when(count >= lines, count)
        });
        let mut places = Places::new();
        for (name, shard) in std::mem::take(&mut *self.arrived.lock()) {
            places.entry(name).or_default().push(shard);
        }
        places.values_mut().for_each(|shards| shards.sort_unstable());
        places
    }
}

impl Drop for Shards {
    /// Stops the accept threads and frees the ports.
    fn drop(&mut self) {
        for listener in &self.listeners {
            rustix::net::shutdown(listener, rustix::net::Shutdown::Both).ok();
        }
    }
}
