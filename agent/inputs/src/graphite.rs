//! The Graphite plaintext protocol over TCP, UDP and a Unix socket. Each line is one metric, and the protocol has no
//! responses.
//!
//! A TCP client can still get a receipt. When it half-closes the connection, the agent commits everything that the
//! client sent, and only then responds with a FIN. In every other case (a failed commit, a shutdown or a crash) the
//! connection is reset, so a FIN always means "committed". Over TLS the client finishes with `close_notify`, and the
//! receipt is the agent's `close_notify` followed by the FIN. A client that does not half-close gets no receipt, and
//! loses at most the lines that were in flight.
//!
//! Under systemd, a clean restart passes the connections without TLS to the next process instead (`handover`).
//!
//! On a Unix socket, a crash looks like a normal close, so the receipt is explicit: the agent responds to a half-close
//! with the line `ok`. Any other response describes an error, and a close without a response is not a receipt.
//!
//! Carbon's pickle protocol has its own port. Pickles are converted to lines as they are read.
//!
//! An HTTP or STOMP client gets an error in its own protocol that names the correct port.
//!
//! UDP is best effort and has no receipt. Datagrams that arrive while the spool is full are dropped and counted.
//!
//! This module depends on line validation and the intake, and does not access the spool directly.

mod arrival_times;
mod buffer_pool;
mod commits;
pub mod handover;
pub(crate) mod pickle;
mod read_delay;
mod server;
mod session;
mod tcp;
mod transport;
mod udp;
mod udp_drops;
mod unix;
mod wrong_port;

use std::time::Duration;

use tokio_util::sync::CancellationToken;

pub use pickle::serve_pickle;
pub use session::GraphiteListenerState;
pub use tcp::serve_tcp;
pub use udp::serve_udp;
pub use unix::{GraphiteUnixListener, UnixSocketError, is_stale_socket, serve_unix};

/// During shutdown, the agent keeps reading a socket until it has been idle for this long.
const SHUTDOWN_IDLE_TIMEOUT: Duration = Duration::from_millis(50);
/// The time limit for reading during shutdown. It ends the sessions of clients that never pause.
const SHUTDOWN_READ_TIMEOUT: Duration = Duration::from_millis(500);
/// The shutdown grace period, within which every session must finish, including its commits.
const SHUTDOWN_GRACE_PERIOD: Duration = Duration::from_secs(5);

/// Waits until `stop` is cancelled, and then for `SHUTDOWN_GRACE_PERIOD`. The period starts when this future sees the
/// cancellation, so dropping the future and calling this again restarts it.
async fn wait_for_shutdown_deadline(stop: &CancellationToken) {
    stop.cancelled().await;
    tokio::time::sleep(SHUTDOWN_GRACE_PERIOD).await;
}

#[cfg(test)]
mod tests;
