//! Opens a TCP connection to an endpoint.
//!
//! The name is resolved on each connect, so links follow DNS changes. `proxy` opens a tunnel instead of a direct
//! connection. Application protocols, failover and retries are left to the caller.

pub(crate) mod kernel;
mod names;
pub mod passcode;
pub(crate) mod path;
mod proxy;
mod tls_endpoint;

use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use socket2::{SockRef, TcpKeepalive};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};
use tokio_util::either::Either;
use topology::model::Endpoint;

use crate::duration::Rounded;
use crate::fault::{Fault, FaultKind, LinkFault};
use crate::tls::TlsStream;
pub use kernel::TcpState;
pub use names::name_moved;
pub use path::{Progress, has_sent_within};
pub use proxy::ProxyError;
pub(crate) use proxy::tunnel;
pub use tls_endpoint::{EXPIRY_WARNED, TlsEndpoint};

/// The byte stream of a link: TCP, or TLS over it.
pub type Transport = Either<TcpStream, Box<TlsStream>>;

/// The default connect timeout, shared by all addresses of a name.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The minimum timeout per address, however many there are, because the first SYN may be lost.
const ADDRESS_TIME_MIN: Duration = Duration::from_millis(1500);

/// The idle time before TCP keepalive probes start. On a connection without heartbeats, they detect a dead peer after a
/// total of [`path::VANISHED_AFTER`].
const KEEPALIVE_IDLE: Duration = Duration::from_secs(10);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
const KEEPALIVE_PROBES: u32 = 5;
/// The maximum interval between zero window probes, in ms.
const PROBE_EVERY_MS: i32 = 20_000;

/// Why an endpoint could not be reached: every address that was tried, with its error.
#[derive(Debug, thiserror::Error)]
pub struct Unreachable {
    /// The endpoint as the topology names it.
    pub endpoint: Endpoint,
    /// The addresses and their errors. The address is `None` if the name lookup itself failed.
    pub attempts: Vec<(Option<SocketAddr>, io::Error)>,
}

impl Unreachable {
    /// Whether a host refused the connection, and no other address timed out. Nothing is listening then.
    pub fn is_refused(&self) -> bool {
        let has_error = |kind| self.attempts.iter().any(|(_, error)| error.kind() == kind);
        has_error(io::ErrorKind::ConnectionRefused) && !has_error(io::ErrorKind::TimedOut)
    }
}

impl fmt::Display for Unreachable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "cannot reach {}", self.endpoint)?;
        if self.attempts.is_empty() {
            return Ok(());
        }

        f.write_str(" (")?;
        for (index, (address, cause)) in self.attempts.iter().enumerate() {
            if index > 0 {
                f.write_str(", ")?;
            }
            match address {
                Some(address) => write!(f, "{address}: {cause}")?,
                None => write!(f, "DNS lookup failed: {cause}")?,
            }
        }
        f.write_str(")")
    }
}

impl Fault for Unreachable {
    fn fault(&self) -> LinkFault {
        let kinds = self.attempts.iter().map(|(address, error)| match address {
            None => FaultKind::Name,
            Some(_) if is_unanswered(error) => FaultKind::Unreachable,
            Some(_) => FaultKind::Other,
        });

        // The kinds are ordered by precedence.
        kinds.min().unwrap_or_default().at(&self.endpoint)
    }
}

/// Whether `error` indicates that packets are not reaching the peer.
pub(crate) fn is_unanswered(error: &io::Error) -> bool {
    use io::ErrorKind::{HostUnreachable, NetworkUnreachable, TimedOut};
    matches!(error.kind(), TimedOut | HostUnreachable | NetworkUnreachable)
}

/// Resolves an endpoint and tries each address in turn. The addresses share the timeout `limit`, but each gets a
/// minimum, so unresponsive addresses cannot prevent the next one from being tried.
pub async fn dial_endpoint(endpoint: &Endpoint, limit: Duration) -> Result<TcpStream, Unreachable> {
    let (stream, _) = dial(endpoint, limit).await?;
    Ok(stream)
}

/// Connects as [`dial_endpoint`] does, and also returns the address.
pub(crate) async fn dial(
    endpoint: &Endpoint,
    limit: Duration,
) -> Result<(TcpStream, SocketAddr), Unreachable> {
    let addresses = match names::resolve(endpoint).await {
        Ok(addresses) => addresses,
        Err(cause) => return Err(Unreachable { endpoint: endpoint.clone(), attempts: vec![(None, cause)] }),
    };

    let started_at = Instant::now();
    let mut attempts = Vec::new();
    for (index, &address) in addresses.iter().enumerate() {
        let remaining_time = limit.saturating_sub(started_at.elapsed());
        let attempt_timeout = share(limit, remaining_time, addresses.len() - index);
        match dial_address(address, attempt_timeout).await {
            Ok(stream) => return Ok((stream, address)),
            Err(cause) => attempts.push((Some(address), cause)),
        }
    }

    Err(Unreachable { endpoint: endpoint.clone(), attempts })
}

/// The timeout for the next address: an equal share of the remaining time.
fn share(total_timeout: Duration, remaining_time: Duration, remaining_addresses: usize) -> Duration {
    let divisor = u32::try_from(remaining_addresses.max(1)).unwrap_or(u32::MAX);
    let min_timeout = ADDRESS_TIME_MIN.min(total_timeout);
    (remaining_time / divisor).max(min_timeout)
}

/// Connects as [`dial_endpoint`] does, and watches the path of the connection.
pub(crate) async fn dial_watched(
    endpoint: &Endpoint,
    limit: Duration,
) -> Result<(TcpStream, path::PathWatch), Unreachable> {
    let (stream, address) = dial(endpoint, limit).await?;
    match path::PathWatch::new(&stream, address) {
        Ok(path) => Ok((stream, path)),
        Err(cause) => Err(Unreachable { endpoint: endpoint.clone(), attempts: vec![(Some(address), cause)] }),
    }
}

async fn dial_address(address: SocketAddr, limit: Duration) -> io::Result<TcpStream> {
    let stream = within(limit, TcpStream::connect(address)).await?;

    // Connecting to an unused local port in the ephemeral range can cause a TCP self-connect, and the link would then
    // confirm its own batches. A connection that was already reset has no peer address, and fails on first use.
    let is_self_connect = stream.peer_addr().ok() == Some(stream.local_addr()?);
    if is_self_connect {
        return Err(io::Error::new(io::ErrorKind::ConnectionRefused, "nothing is listening on that port"));
    }

    stream.set_nodelay(true)?;
    let keepalive = TcpKeepalive::new()
        .with_time(KEEPALIVE_IDLE)
        .with_interval(KEEPALIVE_INTERVAL)
        .with_retries(KEEPALIVE_PROBES);
    SockRef::from(&stream).set_tcp_keepalive(&keepalive)?;
    kernel::probe_at_least_every(&stream, PROBE_EVERY_MS);

    Ok(stream)
}

async fn within<T>(limit: Duration, work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    match timeout(limit, work).await {
        Ok(result) => result,
        Err(_) => {
            let message = format!("no response within {}", Rounded(limit));
            Err(io::Error::new(io::ErrorKind::TimedOut, message))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::net::TcpListener;

    fn endpoint(host: &str, port: u16) -> Endpoint {
        Endpoint { host: host.to_owned(), port }
    }

    /// A port whose listener has just been closed.
    async fn closed_port() -> u16 {
        TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap().port()
    }

    #[tokio::test]
    async fn a_connection_uses_nodelay_and_keepalive() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();

        let stream = dial_endpoint(&endpoint("127.0.0.1", port), CONNECT_TIMEOUT).await.unwrap();

        assert_eq!(stream.peer_addr().unwrap().port(), port);
        assert!(stream.nodelay().unwrap());
        assert!(SockRef::from(&stream).keepalive().unwrap());
    }

    #[tokio::test]
    async fn every_address_of_a_name_is_tried() {
        // Only IPv4 listens, while `localhost` may resolve to ::1 first.
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let stream = dial_endpoint(&endpoint("localhost", port), CONNECT_TIMEOUT).await.unwrap();
        assert!(stream.peer_addr().unwrap().ip().is_loopback());
    }

    #[tokio::test]
    async fn the_error_names_the_endpoint_and_the_cause() {
        let refused = endpoint("127.0.0.1", closed_port().await);
        let text = dial_endpoint(&refused, CONNECT_TIMEOUT).await.unwrap_err().to_string();
        assert!(text.starts_with(&format!("cannot reach {refused} ({refused}: ")), "{text}");
        assert!(text.contains("refused"), "{text}");

        let unknown = endpoint("no-such-host.invalid", 61613);
        let text = dial_endpoint(&unknown, CONNECT_TIMEOUT).await.unwrap_err().to_string();
        assert!(text.contains("cannot reach no-such-host.invalid:61613 (DNS lookup failed: "), "{text}");
    }

    #[test]
    fn addresses_share_the_timeout_but_each_has_a_minimum() {
        let total = CONNECT_TIMEOUT;
        assert_eq!(share(total, total, 1), total);
        assert_eq!(share(total, total, 2), total / 2);
        assert_eq!(share(total, total / 2, 1), total / 2);
        assert_eq!(share(total, total, 20), ADDRESS_TIME_MIN);
        assert_eq!(share(total, Duration::ZERO, 1), ADDRESS_TIME_MIN);
        assert_eq!(share(ADDRESS_TIME_MIN / 2, ADDRESS_TIME_MIN / 2, 20), ADDRESS_TIME_MIN / 2);
    }

    #[tokio::test(start_paused = true)]
    async fn hanging_work_ends_at_the_timeout() {
        let error = within(CONNECT_TIMEOUT, std::future::pending::<io::Result<()>>()).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        assert_eq!(error.to_string(), "no response within 5s");
    }
}
