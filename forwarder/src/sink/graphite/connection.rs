//! The pool's state for one Graphite connection, and the messages between the pool and the socket. Does no I/O.

use std::cell::Cell;
use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::time::Instant;
use topology::model::Endpoint;

use super::fin::{GraphiteConnectionFailure, ReceivedFin};
use super::queue::LeaseLineRange;
use crate::connect::{MeteredConnection, TcpState};
use crate::window::AckLatencySample;

/// Identifies a connection within its pool.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct PoolConnectionId {
    pub(super) endpoint_index: usize,
    /// Increases with every connection to that endpoint.
    pub(super) serial: u64,
}

/// A command from the pool to a socket.
#[derive(Debug)]
pub(super) enum GraphiteSocketAction {
    Connect(Endpoint),
    Request(GraphiteSocketOperation),
    Close,
}

/// An action on an open socket.
#[derive(Debug)]
pub(super) enum GraphiteSocketOperation {
    /// Completed by [`GraphiteSocketEvent::Written`]. No further write or half-close is requested until then.
    Write(Vec<u8>),
    HalfClose,
    /// Completed by [`GraphiteSocketEvent::TcpState`].
    QueryTcpState,
}

/// An event from a socket to the pool.
#[derive(Debug)]
pub(super) enum GraphiteSocketEvent {
    Opened(SocketAddr),
    /// The kernel has accepted the whole write.
    Written,
    TcpState(TcpState),
    /// The peer responded to the half-close.
    Fin,
    Failed(GraphiteConnectionFailure),
}

/// The current time. It records the earliest pending deadline that was checked, so the pool needs no timer list.
///
/// Each time the pool advances, it evaluates its rules with a new tracker, and then sleeps until `next_deadline`. A
/// rule that must fire without a socket event therefore has to use [`Self::check_due_or_schedule`]. Comparing a time
/// with `now` schedules no wakeup.
pub(super) struct NextWakeupTracker {
    pub(super) now: Instant,
    pub(super) next_deadline: Cell<Option<Instant>>,
}

impl NextWakeupTracker {
    pub(super) fn new(now: Instant) -> Self {
        Self { now, next_deadline: Cell::new(None) }
    }

    /// Returns whether `deadline` has been reached. If not, the pool wakes up at that time.
    pub(super) fn check_due_or_schedule(&self, deadline: Instant) -> bool {
        if deadline <= self.now {
            return true;
        }

        if self.next_deadline.get().is_none_or(|earliest| deadline < earliest) {
            self.next_deadline.set(Some(deadline));
        }
        false
    }
}

/// The role of a connection; see [`super`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PoolConnectionRole {
    Carrier,
    Witness,
    Probe,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PoolConnectionPhase {
    Connecting,
    Open,
    /// Half-closed at this time.
    HalfClosed(Instant),
    /// The peer has sent its FIN, which is not classified yet.
    FinReceived {
        half_closed_at: Instant,
        fin_at: Instant,
    },
}

/// Lines that were written together.
pub(super) struct UnconfirmedGraphiteWrite {
    pub(super) chunks: Vec<LeaseLineRange>,
    pub(super) written_at: Instant,
    pub(super) bytes: usize,
    /// The bytes in flight to the endpoint, including this write.
    pub(super) in_flight: usize,
}

pub(super) struct GraphiteConnection {
    pub(super) id: PoolConnectionId,
    pub(super) role: PoolConnectionRole,
    pub(super) phase: PoolConnectionPhase,
    /// When the connection was established or, until then, when the attempt began.
    pub(super) opened_at: Instant,
    /// How long it took to connect.
    pub(super) round_trip: Duration,
    /// The unconfirmed lines, and their size.
    pub(super) writes: VecDeque<UnconfirmedGraphiteWrite>,
    pub(super) bytes: usize,
    /// This connection's share of the window.
    pub(super) max_bytes: usize,
    /// The size of the window from which `max_bytes` was derived.
    pub(super) window_bytes: usize,
    /// Whether a write is waiting for socket buffer space.
    pub(super) is_writing: bool,
    /// The last TCP state reported by the kernel.
    tcp_state: TcpState,
    pub(super) metered: MeteredConnection,
    /// When the TCP state was last read, or when sending resumed if that is later. The next poll is timed from here.
    pub(super) polled_at: Instant,
    /// Whether the kernel may have bytes that the peer has not acknowledged.
    pub(super) is_sending: bool,
    /// When bytes were last seen in transit.
    pub(super) last_in_transit_at: Instant,
    /// When the peer last accepted queued bytes.
    pub(super) last_progress_at: Instant,
    /// When a probe last showed that Graphite was reading while this connection was waiting.
    pub(super) probed_at: Option<Instant>,
    /// When Graphite last responded promptly to a non-empty probe while this connection was waiting.
    pub(super) line_probed_at: Option<Instant>,
    /// When a later connection first overtook both this connection and a probe. This happens behind a load balancer
    /// with one hung backend.
    pub(super) overtaken_at: Option<Instant>,
}

impl GraphiteConnection {
    pub(super) fn new(id: PoolConnectionId, role: PoolConnectionRole, now: Instant) -> Self {
        Self {
            id,
            role,
            phase: PoolConnectionPhase::Connecting,
            opened_at: now,
            round_trip: Duration::ZERO,
            writes: VecDeque::new(),
            bytes: 0,
            max_bytes: usize::MAX,
            window_bytes: usize::MAX,
            is_writing: false,
            tcp_state: TcpState::default(),
            metered: MeteredConnection::default(),
            polled_at: now,
            is_sending: false,
            last_in_transit_at: now,
            last_progress_at: now,
            probed_at: None,
            line_probed_at: None,
            overtaken_at: None,
        }
    }

    pub(super) fn has_role_and_phase(&self, role: PoolConnectionRole, phase: PoolConnectionPhase) -> bool {
        self.role == role && self.phase == phase
    }

    pub(super) fn has_unconfirmed_lines(&self) -> bool {
        !self.writes.is_empty()
    }

    pub(super) fn has_received_fin(&self) -> bool {
        matches!(self.phase, PoolConnectionPhase::FinReceived { .. })
    }

    /// When the oldest unconfirmed line was written.
    pub(super) fn oldest_write_at(&self) -> Option<Instant> {
        self.writes.front().map(|write| write.written_at)
    }

    /// When the connection last made progress, if its lines are awaiting a response.
    pub(super) fn silent_since(&self) -> Option<Instant> {
        if self.has_received_fin() {
            return None;
        }

        let oldest_write_at = self.oldest_write_at()?;
        Some(oldest_write_at.max(self.last_progress_at))
    }

    /// The time of the last evidence that Graphite is reading the pending lines.
    pub(super) fn unread_since(&self) -> Option<Instant> {
        let silent_since = self.silent_since()?;
        match self.probed_at {
            Some(probed_at) => Some(silent_since.max(probed_at)),
            None => Some(silent_since),
        }
    }

    /// When the connection was half-closed, whether or not the peer has responded since.
    pub(super) fn half_closed_at(&self) -> Option<Instant> {
        match self.phase {
            PoolConnectionPhase::HalfClosed(half_closed_at)
            | PoolConnectionPhase::FinReceived { half_closed_at, .. } => Some(half_closed_at),
            PoolConnectionPhase::Connecting | PoolConnectionPhase::Open => None,
        }
    }

    /// When the pending half-close reached the Graphite host.
    pub(super) fn awaiting_fin_since(&self) -> Option<Instant> {
        match self.phase {
            PoolConnectionPhase::HalfClosed(half_closed_at) => {
                Some(half_closed_at.max(self.last_in_transit_at))
            }
            _ => None,
        }
    }

    pub(super) fn is_full(&self) -> bool {
        self.bytes >= self.max_bytes
    }

    /// Returns the action that writes `text` to the socket.
    pub(super) fn start_write(
        &mut self,
        text: Vec<u8>,
        now: Instant,
    ) -> (PoolConnectionId, GraphiteSocketAction) {
        self.bytes += text.len();
        self.is_writing = true;
        self.mark_sending(now);
        (self.id, GraphiteSocketAction::Request(GraphiteSocketOperation::Write(text)))
    }

    /// Returns the action that half-closes the socket.
    pub(super) fn start_half_close(&mut self, now: Instant) -> (PoolConnectionId, GraphiteSocketAction) {
        self.phase = PoolConnectionPhase::HalfClosed(now);
        self.mark_sending(now);
        (self.id, GraphiteSocketAction::Request(GraphiteSocketOperation::HalfClose))
    }

    /// Records that data or a FIN was passed to the kernel.
    fn mark_sending(&mut self, now: Instant) {
        if !self.is_sending {
            self.is_sending = true;
            self.polled_at = now;
        }
    }

    /// Records the kernel's TCP state. Returns whether queued bytes are being transmitted.
    pub(super) fn record_tcp_state(&mut self, tcp_state: TcpState, now: Instant) -> bool {
        let is_transmitting = tcp_state.is_still_transmitting_since(&self.tcp_state);
        self.tcp_state = tcp_state;
        self.polled_at = now;

        self.is_sending = self.is_writing || tcp_state.unacknowledged_bytes > 0;
        if self.is_sending {
            self.last_in_transit_at = now;
        }

        if is_transmitting {
            self.last_progress_at = now;
        }
        is_transmitting
    }

    /// Removes and returns the oldest write if the peer's kernel has acknowledged it.
    pub(super) fn take_acknowledged(&mut self) -> Option<UnconfirmedGraphiteWrite> {
        let is_writing_oldest = self.is_writing && self.writes.len() == 1;
        if is_writing_oldest || self.writes.front()?.bytes > self.acknowledged_bytes() {
            return None;
        }

        let write = self.writes.pop_front()?;
        self.bytes -= write.bytes;
        Some(write)
    }

    /// A lower bound on the unconfirmed bytes that the peer's kernel has acknowledged.
    fn acknowledged_bytes(&self) -> usize {
        let mut pending_bytes = usize::try_from(self.tcp_state.unacknowledged_bytes).unwrap_or(usize::MAX);

        // The last write may be only partly in the kernel. Older writes are then confirmed slightly late.
        if self.is_writing
            && let Some(last_write) = self.writes.back()
        {
            pending_bytes = pending_bytes.saturating_add(last_write.bytes);
        }

        self.bytes.saturating_sub(pending_bytes)
    }

    /// Describes the FIN that was received at `fin_at`.
    pub(super) fn measure_fin(&self, half_closed_at: Instant, fin_at: Instant) -> ReceivedFin {
        let latency = fin_at - half_closed_at.max(self.last_in_transit_at);
        let silence = match self.probed_at {
            Some(probed_at) => latency.min(fin_at - probed_at),
            None => latency,
        };

        ReceivedFin {
            bytes: self.bytes,
            age: fin_at - self.opened_at,
            round_trip: self.round_trip,
            since_half_close: fin_at - half_closed_at,
            latency,
            silence,
        }
    }

    /// Measures Graphite's throughput from the FIN that was received at `fin_at`. `None` if no lines are unconfirmed.
    pub(super) fn ack_sample(&self, fin_at: Instant) -> Option<AckLatencySample> {
        if self.is_full() {
            // A full connection represents the whole window.
            let first_write = self.writes.front()?;
            Some(AckLatencySample {
                bytes: self.bytes,
                in_flight: self.window_bytes,
                latency: fin_at - first_write.written_at,
            })
        } else {
            // The connection spent time waiting for lines, so only its last write counts.
            let last_write = self.writes.back()?;
            Some(AckLatencySample {
                bytes: self.bytes,
                in_flight: last_write.in_flight,
                latency: fin_at - last_write.written_at,
            })
        }
    }

    pub(super) fn chunks(&self) -> impl Iterator<Item = &LeaseLineRange> {
        self.writes.iter().flat_map(|write| &write.chunks)
    }

    pub(super) fn into_chunks(self) -> Vec<LeaseLineRange> {
        self.writes.into_iter().flat_map(|write| write.chunks).collect()
    }
}

/// Whether an event has happened, and less than `max_age` before `now`.
pub(super) fn is_recent(event_at: Option<Instant>, max_age: Duration, now: Instant) -> bool {
    event_at.is_some_and(|event_at| now < event_at + max_age)
}
