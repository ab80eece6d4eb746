//! Reserves ports that stay available while their server is down.
//!
//! Once a port from `bind(0)` is closed, the kernel may assign it to any outgoing connection, and a loopback client may
//! even connect to itself. Servers that tests restart therefore use ports below the ephemeral range. A file lock
//! protects each port from concurrent tests.

use std::fs::File;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::ops::Range;
use std::time::Duration;

use rustix::process::getuid;

use crate::wait::poll_until;

const MIN_PORT: u16 = 10_000;
/// The first ephemeral port in Linux's default configuration.
const DEFAULT_EPHEMERAL_START: u16 = 32_768;
/// The ports below the configured ephemeral range are used only if there are more than this many.
const MIN_PORT_COUNT: u16 = 1000;
/// Processes with consecutive IDs start their search this many ports apart.
const PORTS_PER_PROCESS: u32 = 37;
const BIND_TIMEOUT: Duration = Duration::from_secs(5);
const LOCK_DIR_PREFIX: &str = "packetboat-ports";

/// A port on 127.0.0.1, reserved against other tests until it is dropped.
#[derive(Debug)]
pub struct TestPort {
    number: u16,
    _lock: File,
}

impl TestPort {
    /// Finds a port that is free now, for TCP and for UDP.
    ///
    /// # Panics
    /// If there is none.
    pub fn reserve() -> Self {
        let range = non_ephemeral_ports();
        let span = range.end - range.start;
        let first =
            u16::try_from(std::process::id() * PORTS_PER_PROCESS % u32::from(span)).expect("less than a u16");

        (0..span)
            .map(|step| range.start + (first + step) % span)
            .find_map(Self::try_reserve)
            .expect("one port of many thousands is free")
    }

    fn try_reserve(number: u16) -> Option<Self> {
        let lock_dir = std::env::temp_dir().join(format!("{LOCK_DIR_PREFIX}-{}", getuid().as_raw()));
        std::fs::create_dir_all(&lock_dir).expect("the folder of port locks can be made");
        let lock = File::create(lock_dir.join(number.to_string())).expect("a port lock can be made");
        lock.try_lock().ok()?;

        // Other programs know nothing of the lock, and may be using the port.
        TcpListener::bind((Ipv4Addr::LOCALHOST, number)).ok()?;
        UdpSocket::bind((Ipv4Addr::LOCALHOST, number)).ok()?;
        Some(Self { number, _lock: lock })
    }

    /// Its number.
    pub fn number(&self) -> u16 {
        self.number
    }

    /// Binds the port, with retries. A child forked by another thread may hold a copy of the probe socket until it
    /// calls exec.
    pub fn listen(&self) -> TcpListener {
        poll_until(BIND_TIMEOUT, "a free port", || TcpListener::bind(self.address()))
    }

    /// Its address on 127.0.0.1.
    pub fn address(&self) -> SocketAddr {
        (Ipv4Addr::LOCALHOST, self.number).into()
    }
}

fn non_ephemeral_ports() -> Range<u16> {
    let ephemeral_range =
        std::fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range").unwrap_or_default();
    let ephemeral_start = ephemeral_range
        .split_whitespace()
        .next()
        .and_then(|port| port.parse().ok());
    match ephemeral_start {
        Some(start) if start > MIN_PORT + MIN_PORT_COUNT => MIN_PORT..start,
        _ => MIN_PORT..DEFAULT_EPHEMERAL_START,
    }
}
