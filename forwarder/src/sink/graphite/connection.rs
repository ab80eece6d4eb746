//! The pool's state for one Graphite connection, and the messages between the pool and the socket. Does no I/O.

use std::cell::Cell;
use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::time::Instant;
use topology::model::Endpoint;

use super::queue::Piece;
use super::verdict::{Fin, Loss};
use crate::dial::TcpState;
use crate::window::Answer;

/// Identifies a connection by its receiver index and a serial number.
pub(super) type ConnectionId = (usize, u64);

/// A command from the pool to a socket.
#[derive(Debug)]
pub(super) enum Action {
    Dial(Endpoint),
    Use(Request),
    Close,
}

/// An action on an open socket.
#[derive(Debug)]
pub(super) enum Request {
    /// Completed by [`Input::Written`]. No further write or half-close is requested until then.
    Write(Vec<u8>),
    HalfClose,
    /// Completed by [`Input::State`].
    State,
}

/// An event from a socket to the pool.
#[derive(Debug)]
pub(super) enum Input {
    Opened(SocketAddr),
    /// The kernel has accepted the whole write.
    Written,
    State(TcpState),
    /// The peer responded to the half-close.
    Fin,
    Lost(Loss),
}

/// The current time. It records the earliest pending deadline that was checked, so the pool needs no timer list.
pub(super) struct Timer {
    pub(super) now: Instant,
    pub(super) next: Cell<Option<Instant>>,
}

impl Timer {
    pub(super) fn reached(&self, deadline: Instant) -> bool {
        if deadline > self.now {
            self.next.set(Some(self.next.get().map_or(deadline, |next| next.min(deadline))));
        }
        deadline <= self.now
    }
}

/// The role of a connection; see [`super`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Carrier,
    Witness,
    Probe,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
    Dialling,
    Open,
    /// Half-closed at this time.
    Asked(Instant),
    /// Awaiting the verdict. Contains the times of the half-close and the peer's FIN.
    Answered(Instant, Instant),
}

/// Lines that were written together.
pub(super) struct Write {
    pub(super) pieces: Vec<Piece>,
    pub(super) at: Instant,
    pub(super) bytes: usize,
    /// The bytes in flight to the receiver, including this write.
    pub(super) in_flight: usize,
}

pub(super) struct Connection {
    pub(super) id: ConnectionId,
    pub(super) kind: Kind,
    pub(super) phase: Phase,
    /// When the connection was established or, until then, when the attempt began.
    pub(super) opened_at: Instant,
    /// How long it took to connect.
    pub(super) round_trip: Duration,
    /// The unconfirmed lines, and their size.
    pub(super) writes: VecDeque<Write>,
    pub(super) bytes: usize,
    /// The byte limit for this connection, and the window from which it was derived.
    pub(super) share: (usize, usize),
    /// Whether a write is waiting for socket buffer space.
    pub(super) is_writing: bool,
    /// The last TCP state reported by the kernel, and when it was read.
    pub(super) state: (TcpState, Instant),
    /// Whether the kernel may have bytes that the peer has not acknowledged.
    pub(super) is_sending: bool,
    /// When bytes were last seen in transit.
    pub(super) on_way_at: Instant,
    /// When the peer last accepted queued bytes.
    pub(super) moved_at: Instant,
    /// When a probe last showed that Graphite was reading while this connection was waiting.
    pub(super) probed_at: Option<Instant>,
    /// When Graphite last responded promptly to a non-empty probe while this connection was waiting.
    pub(super) vouched_at: Option<Instant>,
    /// When a later connection first overtook both this connection and a probe. This happens behind a load balancer
    /// with one hung backend.
    pub(super) passed_at: Option<Instant>,
}

impl Connection {
    pub(super) fn new(id: ConnectionId, kind: Kind, now: Instant) -> Self {
        Self {
            id,
            kind,
            phase: Phase::Dialling,
            opened_at: now,
            round_trip: Duration::ZERO,
            writes: VecDeque::new(),
            bytes: 0,
            share: (usize::MAX, usize::MAX),
            is_writing: false,
            state: (TcpState::default(), now),
            is_sending: false,
            on_way_at: now,
            moved_at: now,
            probed_at: None,
            vouched_at: None,
            passed_at: None,
        }
    }

    pub(super) fn is(&self, kind: Kind, phase: Phase) -> bool {
        self.kind == kind && self.phase == phase
    }

    /// When the oldest unconfirmed line was written.
    pub(super) fn loaded_at(&self) -> Option<Instant> {
        self.writes.front().map(|write| write.at)
    }

    /// When the connection last made progress, if its lines are awaiting a response.
    pub(super) fn silent_since(&self) -> Option<Instant> {
        let is_answered = matches!(self.phase, Phase::Answered(..));
        self.loaded_at().filter(|_| !is_answered).map(|at| at.max(self.moved_at))
    }

    /// When the pending half-close reached the Graphite host.
    pub(super) fn asked_since(&self) -> Option<Instant> {
        if let Phase::Asked(at) = self.phase { Some(at.max(self.on_way_at)) } else { None }
    }

    pub(super) fn is_full(&self) -> bool {
        self.bytes >= self.share.0
    }

    /// Returns the action that writes `text` to the socket.
    pub(super) fn write(&mut self, text: Vec<u8>, now: Instant) -> (ConnectionId, Action) {
        self.bytes += text.len();
        self.is_writing = true;
        self.sends(now);
        (self.id, Action::Use(Request::Write(text)))
    }

    /// Records that data or a FIN was passed to the kernel.
    pub(super) fn sends(&mut self, now: Instant) {
        if !std::mem::replace(&mut self.is_sending, true) {
            self.state.1 = now;
        }
    }

    /// Records the kernel's TCP state. Returns whether queued bytes are being transmitted.
    pub(super) fn note(&mut self, state: TcpState, now: Instant) -> bool {
        let is_leaving = state.is_leaving_since(&self.state.0);
        self.state = (state, now);
        self.is_sending = self.is_writing || state.unacknowledged_bytes > 0;
        if self.is_sending {
            self.on_way_at = now;
        }
        if is_leaving {
            self.moved_at = now;
        }
        is_leaving
    }

    /// Removes and returns the oldest write if the peer's kernel has acknowledged it.
    pub(super) fn take_acknowledged(&mut self) -> Option<Write> {
        // The last write may be only partly in the kernel. Older writes are then confirmed slightly late.
        let unacknowledged = usize::try_from(self.state.0.unacknowledged_bytes).unwrap_or(usize::MAX);
        let writing = self.writes.back().filter(|_| self.is_writing).map_or(0, |write| write.bytes);
        let acknowledged = self.bytes.saturating_sub(unacknowledged.saturating_add(writing));
        let is_writing = self.is_writing && self.writes.len() == 1;
        let write = self.writes.front().is_some_and(|write| write.bytes <= acknowledged && !is_writing);
        let write = write.then(|| self.writes.pop_front())??;
        self.bytes -= write.bytes;
        Some(write)
    }

    /// Describes a FIN received `at` this time, after the half-close at `asked_at`.
    pub(super) fn fin(&self, asked_at: Instant, at: Instant) -> Fin {
        let answered_in = at - asked_at.max(self.on_way_at);
        let quiet_for = self.probed_at.map_or(answered_in, |probed_at| answered_in.min(at - probed_at));
        Fin {
            bytes: self.bytes,
            age: at - self.opened_at,
            round_trip: self.round_trip,
            asked_for: at - asked_at,
            answered_in,
            quiet_for,
        }
    }

    /// Measures Graphite's throughput from a FIN received `at` this time. A full connection represents the whole
    /// window. Any other connection spent time waiting for lines, so only its last write counts.
    pub(super) fn answer(&self, at: Instant) -> Option<Answer> {
        let (first, last) = (self.writes.front()?, self.writes.back()?);
        let (since, in_flight) =
            if self.is_full() { (first.at, self.share.1) } else { (last.at, last.in_flight) };
        Some(Answer { bytes: self.bytes, in_flight, took: at - since })
    }

    pub(super) fn pieces(&self) -> impl Iterator<Item = &Piece> {
        self.writes.iter().flat_map(|write| &write.pieces)
    }

    pub(super) fn into_pieces(self) -> Vec<Piece> {
        self.writes.into_iter().flat_map(|write| write.pieces).collect()
    }
}

/// Whether `at` lies less than `time` before `now`.
pub(super) fn is_within(at: Option<Instant>, time: Duration, now: Instant) -> bool {
    at.is_some_and(|at| now < at + time)
}
