//! The state of a pool, for metrics, status and log. It outlives the pool, so that it can also
//! report while there is no pool.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;
use topology::model::Endpoint;

use super::long_names;
use crate::duration::Rounded;
use crate::log_throttle::{LogThrottle, Summary};

/// The state of the connections to one Graphite. Shared. Create it once per link, not once per pool.
pub struct PoolHealth {
    name: String,
    connections: AtomicUsize,
    /// The last pool ended for lack of a connection, and there has been no receipt since.
    doubted: AtomicBool,
    errors: Mutex<ErrorHistory>,
    /// By slot.
    peers: Mutex<BTreeMap<usize, (Endpoint, SocketAddr)>>,
    on_long_name: Box<OnLine>,
}

type OnLine = dyn Fn(&[u8]) + Send + Sync;

#[derive(Debug, Default)]
struct ErrorHistory {
    last_error: Option<String>,
    /// Leases lost since the last log line.
    leases_lost: u64,
    was_connected: bool,
    outage: LogThrottle,
}

impl PoolHealth {
    /// `name` is the name of the link or consumer in the log.
    pub fn new(name: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            connections: AtomicUsize::new(0),
            doubted: AtomicBool::new(false),
            errors: Mutex::default(),
            peers: Mutex::default(),
            on_long_name: Box::new(|_| {}),
        }
    }

    /// Lets `report` get each line whose name is too long for whisper. The pool sends these lines all the same, because
    /// other receivers store them.
    pub fn reporting_long_names(self, report: impl Fn(&[u8]) + Send + Sync + 'static) -> Self {
        Self { on_long_name: Box::new(report), ..self }
    }

    /// These lines are about to leave.
    pub(super) fn sends(&self, lines: &[u8]) {
        long_names::find(lines).for_each(&self.on_long_name);
    }

    /// Number of open connections that take metrics. Half-closed connections do not count.
    #[cfg(test)]
    pub(super) fn connections(&self) -> usize {
        self.connections.load(Ordering::Relaxed)
    }

    /// The far ends of the latest connections.
    pub fn peers(&self) -> Vec<(Endpoint, SocketAddr)> {
        self.peers.lock().values().cloned().collect()
    }

    pub(super) fn connected(&self, slot: usize, endpoint: &Endpoint, address: SocketAddr) {
        self.peers.lock().insert(slot, (endpoint.clone(), address));
    }

    /// The last error since the start. It stays after a recovery.
    pub fn last_error(&self) -> Option<String> {
        self.errors().last_error.clone()
    }

    /// Whether a connection must last for a while before it counts as a Graphite.
    pub(super) fn is_doubted(&self) -> bool {
        self.doubted.load(Ordering::Relaxed)
    }

    pub(super) fn set_doubted(&self, doubted: bool) {
        self.doubted.store(doubted, Ordering::Relaxed);
    }

    pub(super) fn set_connections(&self, count: usize, now: Instant) {
        let before = self.connections.swap(count, Ordering::Relaxed);
        let mut errors = self.errors();
        if count > before {
            let is_first = !std::mem::replace(&mut errors.was_connected, true);
            let mended = errors.outage.recovered(now);
            if is_first || mended.is_some() {
                tracing::info!(link = self.name, "connected to Graphite");
            }
        }
    }

    /// The pool has ended. Its owner reports the reason.
    pub(super) fn ended(&self) {
        self.connections.store(0, Ordering::Relaxed);
        self.peers.lock().clear();
    }

    /// A dial failed, or a connection broke that carried this many leases.
    pub(super) fn failed(&self, error: String, leases: usize, now: Instant) {
        let mut errors = self.errors();
        errors.leases_lost += leases as u64;
        if let Some(Summary { lasted, attempts }) = errors.outage.failed(now, &error) {
            let batches_to_send_again = std::mem::take(&mut errors.leases_lost);
            tracing::warn!(
                link = self.name,
                error,
                attempts,
                lasted = %Rounded(lasted),
                batches_to_send_again,
                "a connection to Graphite failed"
            );
        }
        errors.last_error = Some(error);
    }

    fn errors(&self) -> MutexGuard<'_, ErrorHistory> {
        self.errors.lock()
    }
}
