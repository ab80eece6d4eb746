//! Identifies clients for the login, connection and memory limits.

use std::fmt;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};

/// The other end of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum ClientAddress {
    /// A host.
    Address(IpAddr),
    /// A local user on a Unix socket, identified by uid.
    User(u32),
}

impl ClientAddress {
    /// The client that the peer belongs to: a network or a user.
    pub(crate) fn quota_key(self) -> Self {
        match self {
            Self::Address(address) => Self::Address(client_network(address)),
            user @ Self::User(_) => user,
        }
    }
}

impl From<IpAddr> for ClientAddress {
    fn from(address: IpAddr) -> Self {
        Self::Address(address.to_canonical())
    }
}

impl From<SocketAddr> for ClientAddress {
    fn from(address: SocketAddr) -> Self {
        address.ip().into()
    }
}

impl fmt::Display for ClientAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Address(address) => address.fmt(f),
            Self::User(uid) => write!(f, "uid {uid}"),
        }
    }
}

/// Returns the part of an address that a client cannot choose freely: the whole IPv4 address, or the IPv6 /64 prefix.
pub(crate) fn client_network(peer: IpAddr) -> IpAddr {
    match peer.to_canonical() {
        IpAddr::V6(address) => {
            let [a, b, c, d, ..] = address.segments();
            IpAddr::V6(Ipv6Addr::new(a, b, c, d, 0, 0, 0, 0))
        }
        address => address,
    }
}

/// Returns the network to which per-client quotas apply. Returns `None` for loopback, which is exempt because a local
/// proxy or tunnel may carry a whole fleet's traffic.
pub fn quota_network(peer: IpAddr) -> Option<IpAddr> {
    if peer.to_canonical().is_loopback() {
        return None;
    }
    Some(client_network(peer))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_ipv6_network_is_a_64_bit_prefix_and_loopback_has_no_quota() {
        let check = |peer: &str, expected: &str, has_quota| {
            let peer: IpAddr = peer.parse().unwrap();
            assert_eq!(client_network(peer).to_string(), expected);
            assert_eq!(quota_network(peer).is_some(), has_quota);
        };

        check("192.0.2.1", "192.0.2.1", true);
        check("::ffff:192.0.2.1", "192.0.2.1", true);
        check("2001:db8:1:2:3:4:5:6", "2001:db8:1:2::", true);
        check("::1", "::", false);
        check("127.0.0.2", "127.0.0.2", false);
        check("::ffff:127.0.0.1", "127.0.0.1", false);
    }
}
