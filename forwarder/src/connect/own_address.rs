//! Finds out whether an address leads back to this process.

use std::net::{IpAddr, SocketAddr, UdpSocket};

use topology::model::Endpoint;

use super::dns;

/// The one of `listeners` that would accept a connection to `endpoint`, if any.
pub async fn find_own_listener(endpoint: &Endpoint, listeners: &[SocketAddr]) -> Option<SocketAddr> {
    if listeners.iter().all(|listener| listener.port() != endpoint.port) {
        return None;
    }

    let addresses = dns::resolve(endpoint).await.ok()?;
    let is_reached = |listener: &SocketAddr| {
        addresses
            .iter()
            .any(|&address| listener.port() == address.port() && accepts(listener.ip(), address))
    };
    listeners.iter().copied().find(is_reached)
}

fn accepts(listener: IpAddr, destination: SocketAddr) -> bool {
    let ip = destination.ip().to_canonical();
    if !listener.is_unspecified() {
        // Linux sends a connection to the wildcard address to the loopback address.
        return listener == ip || (ip.is_unspecified() && listener.is_loopback());
    }

    // The IPv6 wildcard also accepts IPv4.
    (listener.is_ipv6() || ip.is_ipv4()) && is_local(destination)
}

/// The route to a local address has that address as its source. Connecting a UDP socket sends nothing.
fn is_local(destination: SocketAddr) -> bool {
    let ip = destination.ip();
    let wildcard = if ip.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
    let source = UdpSocket::bind(wildcard).and_then(|socket| {
        socket.connect(destination)?;
        socket.local_addr()
    });
    ip.is_loopback() || ip.is_unspecified() || source.is_ok_and(|source| source.ip() == ip)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_address_is_ours_if_a_listener_would_accept_the_connection() {
        for (host, listener, is_own) in [
            ("localhost", "127.0.0.1:2003", true),
            ("127.0.1.1", "0.0.0.0:2003", true),
            ("127.0.1.1", "[::]:2003", true),
            ("127.0.1.1", "127.0.0.1:2003", false),
            ("::1", "0.0.0.0:2003", false),
            ("127.0.0.1", "127.0.0.1:2013", false),
        ] {
            let endpoint = Endpoint { host: host.to_owned(), port: 2003 };
            let found = find_own_listener(&endpoint, &[listener.parse().unwrap()]).await;
            assert_eq!(found.is_some(), is_own, "{host} {listener}");
        }
    }
}
