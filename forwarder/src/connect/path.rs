//! Distinguishes a slow network path from a dead one, using the kernel's TCP state.
//!
//! The kernel buffers large writes, which can take minutes to cross a low-bandwidth path. Response timeouts are
//! therefore suspended while data is still being transmitted.
//!
//! A path dies silently if a NAT entry expires, a VPN goes down, or this host's address changes. The kernel would
//! retransmit for 15 minutes. `TCP_USER_TIMEOUT` is unsuitable, because it also closes a connection whose peer is alive
//! but not reading (tcp(7)).

mod probe;

use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::TcpStream;
use tokio::time::{Instant, timeout_at};

use self::probe::PathProbe;
use super::kernel::{self, TcpState};
use super::{MAX_PROBE_INTERVAL, MeteredConnection, PathMeter};
use crate::link_error::NetworkFailure;

/// A path is dead if an acknowledgement is outstanding and the peer has sent none for this long. On an idle connection,
/// the peer acknowledges keepalive probes.
pub(crate) const DEAD_PATH_TIMEOUT: Duration = Duration::from_secs(35);
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The kernel's retransmission backoff is capped at this many round trips, so that heavy loss does not look like an
/// outage. Below the minimum, the kernel would give up before [`DEAD_PATH_TIMEOUT`].
const MAX_BACKOFF_ROUND_TRIPS: u32 = 4;
const MIN_BACKOFF_CAP: Duration = Duration::from_secs(3);
/// A single retransmission timeout is an ordinary event on a lossy path.
const RETRANSMISSIONS_WHEN_BLOCKED: u8 = 2;

impl TcpState {
    /// Whether the kernel is retransmitting in vain.
    pub(crate) fn is_blocked(&self) -> bool {
        self.unacknowledged_bytes > 0 && self.unanswered_retransmissions >= RETRANSMISSIONS_WHEN_BLOCKED
    }

    pub(crate) fn is_path_dead(&self) -> bool {
        // Zero window probes are far apart, and the response to the latest probe may still be in flight.
        let is_ack_outstanding = self.is_waiting_on_network() || self.unacknowledged_probes >= 2;
        is_ack_outstanding && self.since_acknowledged >= DEAD_PATH_TIMEOUT
    }

    /// Whether data is waiting on the network, as opposed to a peer that is not reading.
    fn is_waiting_on_network(&self) -> bool {
        self.unacknowledged_bytes > 0 && self.is_window_open
    }

    /// Whether some, but not all, of the bytes queued at `previous` have been acknowledged. This excludes heartbeats.
    pub(crate) fn is_still_transmitting_since(&self, previous: &Self) -> bool {
        let delivered_bytes = self.acknowledged_bytes.saturating_sub(previous.acknowledged_bytes);
        delivered_bytes > 0 && delivered_bytes < previous.unacknowledged_bytes
    }
}

/// Whether `socket` has sent data within `time`, and the peer is still acknowledging.
pub fn has_sent_within(socket: &TcpStream, time: Duration) -> bool {
    TcpState::from_socket(socket).is_ok_and(|state| state.since_sent < time && !state.is_path_dead())
}

/// A callback that reports batches in transit over a slow path, which the next hop cannot confirm yet.
#[derive(Clone, Default)]
pub struct SendProgressCallback(Option<Arc<dyn Fn() + Send + Sync>>);

impl SendProgressCallback {
    pub(crate) fn new(callback: impl Fn() + Send + Sync + 'static) -> Self {
        Self(Some(Arc::new(callback)))
    }

    pub(crate) fn report(&self) {
        if let Some(callback) = &self.0 {
            callback();
        }
    }
}

/// The result of one poll of a path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TcpPathActivity {
    /// Queued data is reaching the peer, and more is still queued.
    Sending,
    /// Data has arrived from the peer.
    Receiving,
    /// No traffic was observed.
    Idle,
    /// The peer has stopped acknowledging.
    Dead,
}

/// Watches the path of a connection that other code reads and writes. It keeps the socket open, so drop both together.
pub(crate) struct TcpPathWatch {
    socket: OwnedFd,
    pub(crate) address: SocketAddr,
    pub(crate) progress: SendProgressCallback,
    /// Receives the measurements. Replace it to share them with other connections.
    pub(crate) meter: PathMeter,
    state: TcpState,
    metered: MeteredConnection,
    /// The out-of-order segments when data last arrived in order.
    settled_out_of_order_segments: u32,
    probe: PathProbe,
    next_poll_at: Instant,
}

/// Counts the traffic since the last poll.
impl Drop for TcpPathWatch {
    fn drop(&mut self) {
        if let Some(state) = self.current_state() {
            self.meter.record_traffic(&mut self.metered, &state);
        }
    }
}

impl TcpPathWatch {
    pub(crate) fn new(stream: &TcpStream, address: SocketAddr) -> io::Result<Self> {
        Ok(Self {
            socket: stream.as_fd().try_clone_to_owned()?,
            address,
            progress: SendProgressCallback::default(),
            meter: PathMeter::default(),
            state: TcpState::default(),
            metered: MeteredConnection::default(),
            settled_out_of_order_segments: 0,
            probe: PathProbe::default(),
            next_poll_at: Instant::now() + POLL_INTERVAL,
        })
    }

    /// When [`Self::poll_activity`] next queries the kernel.
    pub(crate) fn next_poll_at(&self) -> Instant {
        self.next_poll_at
    }

    /// Queries the kernel, regardless of the poll interval.
    pub(crate) fn current_state(&self) -> Option<TcpState> {
        TcpState::from_socket(&self.socket).ok()
    }

    /// Call this after a timeout or a close, to find out whether the network is the cause.
    pub(crate) fn network_failure(&self) -> Option<NetworkFailure> {
        let state = self.current_state()?;
        if state.is_blocked() || state.is_path_dead() {
            Some(NetworkFailure::Unacknowledged)
        } else if state.received_bytes == self.state.received_bytes
            && state.out_of_order_segments > self.settled_out_of_order_segments
        {
            Some(NetworkFailure::IncompleteResponse)
        } else {
            None
        }
    }

    /// The traffic since the last poll.
    pub(crate) fn poll_activity(&mut self, now: Instant) -> TcpPathActivity {
        if now < self.next_poll_at {
            return TcpPathActivity::Idle;
        }
        self.next_poll_at = now + POLL_INTERVAL;

        // Without TCP state from the kernel, timeouts are never suspended.
        let Some(state) = self.current_state() else {
            return TcpPathActivity::Idle;
        };
        let previous = std::mem::replace(&mut self.state, state);
        if state.received_bytes > previous.received_bytes {
            self.settled_out_of_order_segments = state.out_of_order_segments;
        }

        let backoff_cap =
            (MAX_BACKOFF_ROUND_TRIPS * state.round_trip).clamp(MIN_BACKOFF_CAP, MAX_PROBE_INTERVAL);
        kernel::set_max_probe_interval(&self.socket, backoff_cap);

        self.meter.record(&mut self.metered, &state, now);
        let retransmission_ratio = self.meter.quality(now).unwrap_or_default().retransmission_ratio;

        if state.is_path_dead() || self.probe.poll(self.address, &state, retransmission_ratio) {
            TcpPathActivity::Dead
        } else if state.is_still_transmitting_since(&previous) {
            self.progress.report();
            TcpPathActivity::Sending
        } else if state.received_bytes > previous.received_bytes {
            TcpPathActivity::Receiving
        } else {
            TcpPathActivity::Idle
        }
    }

    /// Waits for `work`. Returns `None` if there is no traffic for `limit`, or if the path is dead.
    pub(crate) async fn run_with_idle_timeout<T>(
        &mut self,
        limit: Duration,
        work: impl Future<Output = T>,
    ) -> Option<T> {
        let mut work = pin!(work);
        let mut last_traffic_at = Instant::now();

        loop {
            if let Ok(output) = timeout_at(self.next_poll_at, &mut work).await {
                return Some(output);
            }

            let now = Instant::now();
            match self.poll_activity(now) {
                TcpPathActivity::Sending | TcpPathActivity::Receiving => last_traffic_at = now,
                TcpPathActivity::Idle if now - last_traffic_at < limit => {}
                TcpPathActivity::Idle | TcpPathActivity::Dead => return None,
            }
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::io::Read as _;

    use socket2::SockRef;
    use tokio::io::AsyncWriteExt as _;

    use super::*;

    /// The local end of a [`small_window_socket_pair`] buffers this much without blocking.
    pub(crate) const QUEUED_BYTES: usize = 60_000;

    /// A connection whose remote end has a minimal receive buffer. That end uses blocking I/O, so paused time does not
    /// advance during its reads.
    pub(crate) fn small_window_socket_pair() -> (TcpStream, std::net::TcpStream) {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        SockRef::from(&listener).set_recv_buffer_size(1).unwrap();

        let local = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        SockRef::from(&local).set_send_buffer_size(3 * QUEUED_BYTES).unwrap();
        local.set_nodelay(true).unwrap();
        local.set_nonblocking(true).unwrap();

        let (remote, _) = listener.accept().unwrap();
        remote.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
        (TcpStream::from_std(local).unwrap(), remote)
    }

    /// Reads [`QUEUED_BYTES`] in 150 s.
    pub(crate) async fn read_slowly(remote: &mut std::net::TcpStream) {
        for _ in 0..15 {
            tokio::time::sleep(Duration::from_secs(10)).await;
            remote.read_exact(&mut [0; QUEUED_BYTES / 15]).unwrap();
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_timeout_runs_only_while_no_bytes_are_transmitted() {
        let (mut local, mut remote) = small_window_socket_pair();
        let limit = Duration::from_secs(30);
        let mut path = TcpPathWatch::new(&local, remote.local_addr().unwrap()).unwrap();
        local.write_all(&vec![0; QUEUED_BYTES]).await.unwrap();

        assert_eq!(path.run_with_idle_timeout(limit, std::future::pending::<()>()).await, None);
        assert_eq!(path.run_with_idle_timeout(limit, read_slowly(&mut remote)).await, Some(()));
    }

    #[test]
    fn a_peer_that_does_not_read_is_alive_while_it_acknowledges_probes() {
        let window_closed = TcpState {
            unacknowledged_bytes: 9,
            since_acknowledged: DEAD_PATH_TIMEOUT,
            ..TcpState::default()
        };
        assert!(!TcpState { unacknowledged_probes: 1, ..window_closed }.is_path_dead());
        assert!(TcpState { unacknowledged_probes: 2, ..window_closed }.is_path_dead());

        let window_open = TcpState { is_window_open: true, ..window_closed };
        assert!(window_open.is_path_dead());
        assert!(!TcpState { since_acknowledged: DEAD_PATH_TIMEOUT / 2, ..window_open }.is_path_dead());
    }

    #[test]
    fn heartbeats_do_not_count_as_data_in_transit() {
        let with_heartbeat_in_flight = |acknowledged_bytes| TcpState {
            acknowledged_bytes,
            unacknowledged_bytes: 1,
            ..TcpState::default()
        };
        assert!(!with_heartbeat_in_flight(8).is_still_transmitting_since(&with_heartbeat_in_flight(7)));
    }
}
