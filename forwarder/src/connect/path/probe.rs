//! Recognizes a connection that is dead although its path works, as after a firewall has lost its state.
//!
//! No fixed timeout can do that quickly, because packet loss and a deep queue also cause long silences. Two kinds of
//! evidence are required instead:
//!
//! 1. More retransmissions in a row are unanswered than the path's loss rate can explain.
//! 2. A new connection to the same address is answered promptly, and the next retransmission is not.
//!
//! During an outage, the new connection gets no answer either. The old one is then kept, because it may survive, and
//! reconnecting would resend its batches.

use std::io;
use std::net::SocketAddr;

use socket2::{Domain, Socket, Type};

use super::{DEAD_PATH_TIMEOUT, POLL_INTERVAL};
use crate::connect::kernel::TcpState;

/// Unanswered retransmissions are suspicious if packet loss would cause them with a lower probability.
const MAX_COINCIDENCE: f64 = 1e-6;
/// Even on a clean path, a round trip is assumed to fail with this probability. That requires three retransmissions.
const MIN_ROUND_TRIP_LOSS: f64 = 0.005;

/// The progress of the test for one connection.
#[derive(Debug, Default)]
pub(super) enum PathProbe {
    /// The connection is not suspected.
    #[default]
    Inactive,
    /// A connect was started at the last poll, after this many unanswered retransmissions.
    Connecting(Socket, u8),
    /// That connect has succeeded.
    Answered(u8),
}

impl PathProbe {
    /// Advances the test, and returns whether the connection with this `state` is dead. Call this once per poll.
    pub(super) fn poll(&mut self, address: SocketAddr, state: &TcpState, retransmission_ratio: f64) -> bool {
        if !is_suspicious(state, retransmission_ratio) {
            *self = Self::Inactive;
            return false;
        }

        if let Self::Connecting(socket, retransmissions) = self
            && socket.peer_addr().is_ok()
        {
            *self = Self::Answered(*retransmissions);
        }
        if let Self::Answered(retransmissions) = *self {
            return has_missed_its_chance(state, retransmissions);
        }

        // An answer that takes longer than a poll would show only that the path is congested.
        *self = match start_connect(address) {
            Ok(socket) => Self::Connecting(socket, state.unanswered_retransmissions),
            Err(_) => Self::Inactive,
        };
        false
    }
}

fn is_suspicious(state: &TcpState, retransmission_ratio: f64) -> bool {
    // A round trip fails if either direction loses its packet.
    let round_trip_loss = (2.0 * retransmission_ratio).max(MIN_ROUND_TRIP_LOSS);
    round_trip_loss.powi(state.unanswered_retransmissions.into()) < MAX_COINCIDENCE
}

/// Whether a connection has stayed silent although the path worked after `earlier_retransmissions`.
fn has_missed_its_chance(state: &TcpState, earlier_retransmissions: u8) -> bool {
    // Once the timeout doubles, it is about as long as all unanswered retransmissions together.
    let is_silent = state.since_acknowledged >= state.retransmission_timeout;
    let has_retransmitted_in_vain =
        state.unanswered_retransmissions > earlier_retransmissions && state.since_sent >= POLL_INTERVAL;
    let would_retransmit_too_late =
        state.since_acknowledged + state.retransmission_timeout >= DEAD_PATH_TIMEOUT + state.since_sent;

    is_silent && (has_retransmitted_in_vain || would_retransmit_too_late)
}

fn start_connect(address: SocketAddr) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM.nonblocking(), None)?;
    match socket.connect(&address.into()) {
        Err(error) if error.raw_os_error() != Some(libc::EINPROGRESS) => Err(error),
        _ => Ok(socket),
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;
    use std::time::Duration;

    use super::*;

    /// The state of a connection with a 300 ms timeout whose peer has been silent for `seconds`.
    fn silent_for(seconds: u64) -> TcpState {
        let mut state = TcpState {
            since_acknowledged: Duration::from_secs(seconds),
            since_sent: Duration::from_secs(seconds),
            retransmission_timeout: Duration::from_millis(300),
            ..TcpState::default()
        };
        while state.since_sent >= state.retransmission_timeout {
            state.since_sent -= state.retransmission_timeout;
            state.retransmission_timeout *= 2;
            state.unanswered_retransmissions += 1;
        }
        state
    }

    /// The first second at which the connection counts as dead, if new connections are answered from `answers_at` on.
    fn seconds_until_dead(answers_at: u64, retransmission_ratio: f64) -> Option<u64> {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let closed_port = SocketAddr::from(([127, 0, 0, 1], 0));

        let mut probe = PathProbe::default();
        (1..DEAD_PATH_TIMEOUT.as_secs()).find(|&second| {
            let address = if second >= answers_at {
                listener.local_addr().unwrap()
            } else {
                closed_port
            };
            let is_dead = probe.poll(address, &silent_for(second), retransmission_ratio);

            if second >= answers_at && matches!(probe, PathProbe::Connecting(..)) {
                listener.accept().unwrap();
            }
            is_dead
        })
    }

    #[test]
    fn a_connection_that_a_firewall_has_forgotten_is_recognized_sooner_on_a_cleaner_path() {
        assert_eq!(seconds_until_dead(0, 0.0), Some(6));
        assert_eq!(seconds_until_dead(0, 0.01), Some(11));
        assert_eq!(seconds_until_dead(0, 0.2), None);
    }

    #[test]
    fn a_connection_is_kept_during_an_outage_and_until_its_next_retransmission() {
        assert_eq!(seconds_until_dead(60, 0.0), None);
        assert_eq!(seconds_until_dead(11, 0.0), Some(20), "it retransmits after 18.9 s");
        assert_eq!(seconds_until_dead(22, 0.0), Some(23), "it would retransmit only after 38 s");
    }
}
