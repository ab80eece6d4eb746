//! Graphite's plaintext protocol over TCP, UDP and a Unix socket. Each line is one metric, and the protocol has
//! no answers.
//!
//! A TCP client gets a receipt all the same. When it half-closes the connection, the agent commits
//! everything that the client sent, and only then answers with a FIN. In every other case the agent resets
//! the connection: a commit failed, the agent stops, or the process dies. So a FIN always means
//! "committed". Over TLS the client ends with `close_notify`, and its receipt is the agent's
//! `close_notify` and the FIN after it. A client that does not half-close gets no receipt. It loses at
//! most the lines that were still on their way.
//!
//! On a Unix socket, the close of an agent that was killed looks like any other. So the receipt is a word there:
//! the agent answers a half-close with the line `ok`. Any other answer says what is wrong, and silence is no receipt.
//!
//! Carbon's pickles have a port of their own, and become lines as they are read.
//!
//! A client that speaks HTTP or STOMP gets an answer in its own protocol, which names the right port.
//!
//! A UDP client gets no receipt. Datagrams that arrive while the spool is full are dropped and counted.
//!
//! This module knows the line rule and the intake, not the spool.

mod doze;
mod outstanding;
mod pickle;
mod scratch;
mod server;
mod session;
mod tcp;
mod udp;
mod udp_drops;
mod unix;
mod wire;
mod wrong_port;

use std::net::SocketAddr;
use std::time::Duration;

use tokio::net::{TcpListener, UdpSocket};
use tokio_util::sync::CancellationToken;

use crate::clients::bind::{self, BindError};

pub(crate) use pickle::serve_pickle;
pub(crate) use session::SharedState;
pub(crate) use tcp::serve_tcp;
pub(crate) use udp::serve_udp;
pub(crate) use unix::{UnixSocket, UnixSocketError, is_left_over, serve_unix};

/// When the agent stops, it still reads lines that have arrived, until nothing comes for this long.
const STOP_QUIET: Duration = Duration::from_millis(50);
/// The longest time for that last reading.
const STOP_READING: Duration = Duration::from_millis(500);
/// The longest time from the stop to the end of every session, commits included.
const STOP_GRACE: Duration = Duration::from_secs(5);

/// Binds TCP and UDP to the same address. With port 0 both get the same free port. Must be
/// called within a tokio runtime.
pub(crate) fn bind(address: SocketAddr) -> Result<(TcpListener, UdpSocket), BindError> {
    let listener = bind::tcp("graphite", address)?;
    let socket = bind::udp("graphite over UDP", listener.local_addr().unwrap_or(address))?;
    Ok((listener, socket))
}

/// Waits until `STOP_GRACE` has passed since `stop`. Cancel-safe.
async fn grace_is_over(stop: &CancellationToken) {
    stop.cancelled().await;
    tokio::time::sleep(STOP_GRACE).await;
}

#[cfg(test)]
mod tests;
