//! One connection to Graphite as the pool sees it, and the messages between the pool and its socket. Pure.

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

/// Identifies a connection: the number of its receiver, and a number of its own.
pub(super) type ConnectionId = (usize, u64);

/// The pool tells the sockets what to do.
#[derive(Debug)]
pub(super) enum Action {
    Dial(Endpoint),
    Use(Request),
    Close,
}

/// An action on an open socket.
#[derive(Debug)]
pub(super) enum Request {
    /// [`Input::Written`] follows. Until then there is no further text, and no half-close.
    Write(Vec<u8>),
    HalfClose,
    /// [`Input::State`] follows.
    State,
}

/// The sockets tell the pool what has happened.
#[derive(Debug)]
pub(super) enum Input {
    Opened(SocketAddr),
    /// The kernel has the whole text.
    Written,
    State(TcpState),
    /// The peer has answered the half-close.
    Fin,
    Lost(Loss),
}

/// The present time. It remembers the earliest deadline that was not reached, so the pool needs no list of its timers.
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

/// The module [`super`] explains the kinds.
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
    /// It was half-closed at this time.
    Asked(Instant),
    /// It was half-closed and has its FIN, at these times. The verdict is still to come.
    Answered(Instant, Instant),
}

/// Lines that were written together.
pub(super) struct Write {
    pub(super) pieces: Vec<Piece>,
    pub(super) at: Instant,
    pub(super) bytes: usize,
    /// The bytes that the receiver had without an answer, including these.
    pub(super) in_flight: usize,
}

pub(super) struct Connection {
    pub(super) id: ConnectionId,
    pub(super) kind: Kind,
    pub(super) phase: Phase,
    /// When it was opened. Until then, when the dial began.
    pub(super) opened_at: Instant,
    /// How long the dial took.
    pub(super) round_trip: Duration,
    /// The unconfirmed lines, and their size.
    pub(super) writes: VecDeque<Write>,
    pub(super) bytes: usize,
    /// The most bytes that it may carry, and the window of which they are a share.
    pub(super) share: (usize, usize),
    /// Whether text waits for room in the socket.
    pub(super) is_writing: bool,
    /// The kernel's last report, and its time.
    pub(super) state: (TcpState, Instant),
    /// Whether the kernel may have bytes that the peer has not acknowledged.
    pub(super) is_sending: bool,
    /// When bytes were last seen on their way.
    pub(super) on_way_at: Instant,
    /// When the peer last took bytes that had waited.
    pub(super) moved_at: Instant,
    /// When a probe last showed that Graphite reads, while this connection was waiting.
    pub(super) probed_at: Option<Instant>,
    /// When Graphite last gave a prompt answer to a probe with a line, while this connection was waiting.
    pub(super) vouched_at: Option<Instant>,
    /// When a later connection first passed both this one and a probe. A balancer with one hung Graphite does that.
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

    /// When it got its oldest unconfirmed line.
    pub(super) fn loaded_at(&self) -> Option<Instant> {
        self.writes.front().map(|write| write.at)
    }

    /// Since when its lines wait for an answer while no byte moves.
    pub(super) fn silent_since(&self) -> Option<Instant> {
        let is_answered = matches!(self.phase, Phase::Answered(..));
        self.loaded_at().filter(|_| !is_answered).map(|at| at.max(self.moved_at))
    }

    /// Since when its half-close waits at Graphite's host.
    pub(super) fn asked_since(&self) -> Option<Instant> {
        if let Phase::Asked(at) = self.phase { Some(at.max(self.on_way_at)) } else { None }
    }

    pub(super) fn is_full(&self) -> bool {
        self.bytes >= self.share.0
    }

    /// Gives `text` to the socket.
    pub(super) fn write(&mut self, text: Vec<u8>, now: Instant) -> (ConnectionId, Action) {
        self.bytes += text.len();
        self.is_writing = true;
        self.sends(now);
        (self.id, Action::Use(Request::Write(text)))
    }

    /// Notes that the kernel gets bytes or a FIN to send.
    pub(super) fn sends(&mut self, now: Instant) {
        if !std::mem::replace(&mut self.is_sending, true) {
            self.state.1 = now;
        }
    }

    /// Takes a report of the kernel. Returns whether bytes are leaving that had to wait.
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

    /// Takes out the oldest write if the peer's kernel has acknowledged it.
    pub(super) fn take_acknowledged(&mut self) -> Option<Write> {
        // The kernel may have only a part of the last write. The older ones are then a little late.
        let unacknowledged = usize::try_from(self.state.0.unacknowledged_bytes).unwrap_or(usize::MAX);
        let writing = self.writes.back().filter(|_| self.is_writing).map_or(0, |write| write.bytes);
        let acknowledged = self.bytes.saturating_sub(unacknowledged.saturating_add(writing));
        let is_writing = self.is_writing && self.writes.len() == 1;
        let write = self.writes.front().is_some_and(|write| write.bytes <= acknowledged && !is_writing);
        let write = write.then(|| self.writes.pop_front())??;
        self.bytes -= write.bytes;
        Some(write)
    }

    /// The FIN that came `at` this time, after the half-close at `asked_at`.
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

    /// Measures Graphite's speed by a FIN `at` this time. A full connection stands for the whole window. Any other one
    /// has waited for lines, so only its last write counts.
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
