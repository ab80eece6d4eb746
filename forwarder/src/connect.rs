//! Opens a TCP connection to an endpoint.
//!
//! The name is resolved on each connect, so links follow DNS changes. `proxy` opens a tunnel instead of a direct
//! connection. Application protocols, failover and retries are left to the caller.

mod dns;
pub(crate) mod kernel;
mod own_address;
pub mod passcode;
pub(crate) mod path;
mod path_meter;
pub(crate) mod proxy;
mod tls_endpoint;

use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use socket2::{SockRef, TcpKeepalive};
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::{Instant, timeout};
use tokio_util::either::Either;
use topology::model::Endpoint;

use crate::duration::RoundedDuration;
use crate::link_error::{ClassifyLinkError, LinkErrorCause, LinkErrorKind};
use crate::tls::TlsStream;
pub use dns::wait_for_dns_change;
pub use kernel::{TcpState, is_send_queue_hidden};
pub use own_address::find_own_listener;
pub use path::{SendProgressCallback, has_sent_within};
pub(crate) use path_meter::MeteredConnection;
pub use path_meter::{PathMeter, PathQuality, PathTraffic};
pub use proxy::ProxyError;
pub(crate) use proxy::open_tunnel;
pub use tls_endpoint::{EXPIRY_WARNING_PERIOD, TlsEndpoint};

/// The byte stream of a link: TCP, or TLS over it.
pub type TcpOrTlsStream = Either<TcpStream, Box<TlsStream>>;

/// The default connect timeout, shared by all addresses of a name.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The minimum timeout per address, however many there are, because the first SYN may be lost.
const MIN_ADDRESS_TIMEOUT: Duration = Duration::from_millis(1500);

/// The idle time before TCP keepalive probes start. On a connection without heartbeats, they detect a dead peer after a
/// total of [`path::DEAD_PATH_TIMEOUT`].
const KEEPALIVE_IDLE: Duration = Duration::from_secs(10);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
const KEEPALIVE_PROBES: u32 = 5;
/// The maximum interval between retransmissions, and between zero window probes.
const MAX_PROBE_INTERVAL: Duration = Duration::from_secs(20);
/// The maximum segment size in both directions. VPNs often drop larger packets without the ICMP message that path MTU
/// discovery needs. With its headers, such a segment fits the minimum MTU of IPv6, which is 1,280 bytes.
const MAX_SEGMENT_BYTES: u32 = 1200;

/// Why an endpoint could not be reached: every address that was tried, with its error.
#[derive(Debug, thiserror::Error)]
pub struct UnreachableError {
    /// The endpoint as the topology names it.
    pub endpoint: Endpoint,
    /// The addresses and their errors. The address is `None` if the name lookup itself failed.
    pub attempts: Vec<(Option<SocketAddr>, io::Error)>,
}

impl fmt::Display for UnreachableError {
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

impl ClassifyLinkError for UnreachableError {
    fn classify(&self) -> LinkErrorCause {
        let kinds = self.attempts.iter().map(|(address, error)| match address {
            None => LinkErrorKind::NameResolution,
            Some(_) if is_timeout_or_no_route(error) => LinkErrorKind::Unreachable,
            Some(_) => LinkErrorKind::Other,
        });

        // A refusal says more than an address without a route, such as the IPv6 address of the same host.
        kinds.max().unwrap_or_default().with_endpoint(&self.endpoint)
    }
}

/// Whether `error` indicates that packets are not reaching the peer.
pub(crate) fn is_timeout_or_no_route(error: &io::Error) -> bool {
    use io::ErrorKind::{HostUnreachable, NetworkUnreachable, TimedOut};
    matches!(error.kind(), TimedOut | HostUnreachable | NetworkUnreachable)
}

/// Resolves an endpoint and tries each address in turn. The addresses share the timeout `limit`, but each gets a
/// minimum, so unresponsive addresses cannot prevent the next one from being tried.
pub async fn connect_tcp(endpoint: &Endpoint, limit: Duration) -> Result<TcpStream, UnreachableError> {
    let (stream, _) = resolve_and_connect(endpoint, limit).await?;
    Ok(stream)
}

/// Connects as [`connect_tcp`] does, and also returns the address.
pub(crate) async fn resolve_and_connect(
    endpoint: &Endpoint,
    limit: Duration,
) -> Result<(TcpStream, SocketAddr), UnreachableError> {
    let addresses = match dns::resolve(endpoint).await {
        Ok(addresses) => addresses,
        Err(cause) => {
            return Err(UnreachableError { endpoint: endpoint.clone(), attempts: vec![(None, cause)] });
        }
    };

    let started_at = Instant::now();
    let mut attempts = Vec::new();
    for (index, &address) in addresses.iter().enumerate() {
        let remaining_time = limit.saturating_sub(started_at.elapsed());
        let attempt_timeout = timeout_per_address(limit, remaining_time, addresses.len() - index);
        match connect_to_address(address, attempt_timeout).await {
            Ok(stream) => return Ok((stream, address)),
            Err(cause) => attempts.push((Some(address), cause)),
        }
    }

    Err(UnreachableError { endpoint: endpoint.clone(), attempts })
}

/// The timeout for the next address: an equal share of the remaining time.
fn timeout_per_address(
    total_timeout: Duration,
    remaining_time: Duration,
    remaining_addresses: usize,
) -> Duration {
    let divisor = u32::try_from(remaining_addresses.max(1)).unwrap_or(u32::MAX);
    let min_timeout = MIN_ADDRESS_TIMEOUT.min(total_timeout);
    (remaining_time / divisor).max(min_timeout)
}

/// Connects as [`connect_tcp`] does, and watches the path of the connection.
pub(crate) async fn connect_with_path_watch(
    endpoint: &Endpoint,
    limit: Duration,
) -> Result<(TcpStream, path::TcpPathWatch), UnreachableError> {
    let (stream, address) = resolve_and_connect(endpoint, limit).await?;
    match path::TcpPathWatch::new(&stream, address) {
        Ok(path) => Ok((stream, path)),
        Err(cause) => Err(UnreachableError {
            endpoint: endpoint.clone(),
            attempts: vec![(Some(address), cause)],
        }),
    }
}

async fn connect_to_address(address: SocketAddr, limit: Duration) -> io::Result<TcpStream> {
    let socket = match address {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => TcpSocket::new_v6()?,
    };
    if !address.ip().is_loopback() {
        // The SYN announces this size. Some sandboxes lack the option, and the connection usually works without it.
        _ = SockRef::from(&socket).set_tcp_mss(MAX_SEGMENT_BYTES);
    }
    let stream = with_io_timeout(limit, socket.connect(address)).await?;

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
    kernel::set_max_probe_interval(&stream, MAX_PROBE_INTERVAL);
    // Under heavy loss, the kernel's exponential backoff alone would cause silences that end the session.
    _ = SockRef::from(&stream).set_tcp_thin_linear_timeouts(true);

    Ok(stream)
}

async fn with_io_timeout<T>(limit: Duration, work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    match timeout(limit, work).await {
        Ok(result) => result,
        Err(_) => {
            let message = format!("no response within {}", RoundedDuration(limit));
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
        TcpListener::bind("127.0.0.1:0")
            .await
            .unwrap()
            .local_addr()
            .unwrap()
            .port()
    }

    #[tokio::test]
    async fn a_connection_uses_nodelay_and_keepalive() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();

        let stream = connect_tcp(&endpoint("127.0.0.1", port), CONNECT_TIMEOUT)
            .await
            .unwrap();

        assert_eq!(stream.peer_addr().unwrap().port(), port);
        assert!(stream.nodelay().unwrap());
        assert!(SockRef::from(&stream).keepalive().unwrap());
    }

    #[tokio::test]
    async fn every_address_of_a_name_is_tried() {
        // Only IPv4 listens, while `localhost` may resolve to ::1 first.
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let stream = connect_tcp(&endpoint("localhost", port), CONNECT_TIMEOUT)
            .await
            .unwrap();
        assert!(stream.peer_addr().unwrap().ip().is_loopback());
    }

    #[tokio::test]
    async fn the_error_names_the_endpoint_and_the_cause() {
        let refused = endpoint("127.0.0.1", closed_port().await);
        let text = connect_tcp(&refused, CONNECT_TIMEOUT).await.unwrap_err().to_string();
        assert!(text.starts_with(&format!("cannot reach {refused} ({refused}: ")), "{text}");
        assert!(text.contains("refused"), "{text}");

        let unknown = endpoint("no-such-host.invalid", 61613);
        let text = connect_tcp(&unknown, CONNECT_TIMEOUT).await.unwrap_err().to_string();
        assert!(text.contains("cannot reach no-such-host.invalid:61613 (DNS lookup failed: "), "{text}");
    }

    #[test]
    fn addresses_share_the_timeout_but_each_has_a_minimum() {
        let total = CONNECT_TIMEOUT;
        assert_eq!(timeout_per_address(total, total, 1), total);
        assert_eq!(timeout_per_address(total, total, 2), total / 2);
        assert_eq!(timeout_per_address(total, total / 2, 1), total / 2);
        assert_eq!(timeout_per_address(total, total, 20), MIN_ADDRESS_TIMEOUT);
        assert_eq!(timeout_per_address(total, Duration::ZERO, 1), MIN_ADDRESS_TIMEOUT);
        assert_eq!(
            timeout_per_address(MIN_ADDRESS_TIMEOUT / 2, MIN_ADDRESS_TIMEOUT / 2, 20),
            MIN_ADDRESS_TIMEOUT / 2
        );
    }

    #[tokio::test(start_paused = true)]
    async fn hanging_work_ends_at_the_timeout() {
        let error = with_io_timeout(CONNECT_TIMEOUT, std::future::pending::<io::Result<()>>())
            .await
            .unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        assert_eq!(error.to_string(), "no response within 5s");
    }
}
