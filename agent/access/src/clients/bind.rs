//! Binds a node's listening sockets, and explains bind failures.

use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};

use rustix::io::Errno;
use socket2::{Domain, Socket, Type};
use tokio::net::{TcpListener, UdpSocket};

/// Length of the kernel's accept queue, which holds the new clients during a restart. When it is full, clients retry a
/// second later. The kernel may grant less (`net.core.somaxconn`).
pub const LISTEN_BACKLOG: i32 = 4096;
/// The requested receive buffer size. The kernel may grant less (`net.core.rmem_max`).
const UDP_RECEIVE_BUFFER_BYTES: usize = 4 * 1024 * 1024;
/// Binding a lower port requires a capability.
const MIN_UNPRIVILEGED_PORT: u16 = 1024;

/// A listener could not be opened.
#[derive(Debug, thiserror::Error)]
#[error("cannot listen on {address} for {purpose}: {}", explain_bind_error(.cause, *.address))]
pub struct BindError {
    purpose: &'static str,
    address: SocketAddr,
    cause: io::Error,
}

/// Binds a TCP listener. `purpose` names it in an error. Must be called within a tokio runtime.
pub fn bind_tcp(purpose: &'static str, address: SocketAddr) -> Result<TcpListener, BindError> {
    let bind = || start_listening(bind_socket(address, Type::STREAM)?);
    bind().map_err(|cause| BindError { purpose, address, cause })
}

/// Like [`bind_tcp`], for a UDP socket.
pub fn bind_udp(purpose: &'static str, address: SocketAddr) -> Result<UdpSocket, BindError> {
    let bind = || start_receiving(bind_socket(address, Type::DGRAM)?);
    bind().map_err(|cause| BindError { purpose, address, cause })
}

/// Fails unless this host has the IP address of `address`. Its port may be in use.
pub fn check_local_address(purpose: &'static str, address: SocketAddr) -> Result<(), BindError> {
    let mut any_port = address;
    any_port.set_port(0);
    bind_socket(any_port, Type::STREAM).map_err(|cause| BindError { purpose, address, cause })?;
    Ok(())
}

/// Prepares a new or an inherited TCP socket. The kernel's limit on its queue may have been raised since it was bound.
pub fn start_listening(socket: Socket) -> io::Result<TcpListener> {
    socket.listen(LISTEN_BACKLOG)?;
    socket.set_nonblocking(true)?;
    TcpListener::from_std(socket.into())
}

/// Like [`start_listening`], for a UDP socket.
pub fn start_receiving(socket: Socket) -> io::Result<UdpSocket> {
    socket.set_recv_buffer_size(UDP_RECEIVE_BUFFER_BYTES)?;
    socket.set_nonblocking(true)?;
    UdpSocket::from_std(socket.into())
}

/// Binds a socket. `[::]` includes IPv4, whatever the host's default is.
pub fn bind_socket(address: SocketAddr, socket_type: Type) -> io::Result<Socket> {
    let address = effective_address(address);
    let socket = Socket::new(Domain::for_address(address), socket_type, None)?;

    if address.ip() == Ipv6Addr::UNSPECIFIED {
        socket.set_only_v6(false)?;
    }
    if socket_type == Type::STREAM {
        socket.set_reuse_address(true)?;
    }
    socket.bind(&address.into())?;
    Ok(socket)
}

/// The address that a listener for `address` binds on this host. Without IPv6, `[::]` becomes `0.0.0.0`.
pub fn effective_address(address: SocketAddr) -> SocketAddr {
    if address.ip() == Ipv6Addr::UNSPECIFIED
        && let Err(error) = Socket::new(Domain::IPV6, Type::DGRAM, None)
        && is_family_unsupported(&error)
    {
        return (Ipv4Addr::UNSPECIFIED, address.port()).into();
    }
    address
}

fn is_family_unsupported(error: &io::Error) -> bool {
    Errno::from_io_error(error) == Some(Errno::AFNOSUPPORT)
}

/// The cause of a failed bind, and its remedy.
pub fn explain_bind_error(error: &io::Error, address: SocketAddr) -> String {
    let ip = address.ip();
    let port = address.port();

    match error.kind() {
        ErrorKind::AddrInUse => format!(
            "the port is already in use; find the process with `ss -tulpn sport = :{port}` and stop it, or choose another port"
        ),
        ErrorKind::AddrNotAvailable => format!(
            "{ip} is not an address of this host; choose one that `ip address` shows, or 0.0.0.0 for all interfaces"
        ),
        ErrorKind::PermissionDenied if port < MIN_UNPRIVILEGED_PORT => {
            "a port below 1024 needs the CAP_NET_BIND_SERVICE capability; choose a higher port".to_owned()
        }
        ErrorKind::PermissionDenied => {
            format!("{error}; a policy such as SELinux or AppArmor is blocking this port")
        }
        _ if is_family_unsupported(error) => {
            "this host does not support IPv6; choose an IPv4 address".to_owned()
        }
        _ => error.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_ipv6_wildcard_includes_ipv4() {
        let socket = bind_udp("graphite", "[::]:0".parse().unwrap()).unwrap();
        let port = socket.local_addr().unwrap().port();

        let client = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        client.send_to(b"a", ("127.0.0.1", port)).await.unwrap();
        assert_eq!(socket.recv(&mut [0; 8]).await.unwrap(), 1);
    }

    #[tokio::test]
    async fn each_cause_has_its_own_remedy() {
        let listener = bind_tcp("stomp", ([127, 0, 0, 1], 0).into()).unwrap();
        let address = listener.local_addr().unwrap();

        let message = bind_tcp("post", address).unwrap_err().to_string();
        assert!(
            message.starts_with(&format!("cannot listen on {address} for post: the port is already in use")),
            "{message}"
        );

        let explanation = |kind: ErrorKind| explain_bind_error(&kind.into(), ([192, 0, 2, 1], 80).into());
        assert!(
            explanation(ErrorKind::AddrNotAvailable).starts_with("192.0.2.1 is not an address of this host")
        );
        assert!(explanation(ErrorKind::PermissionDenied).starts_with("a port below 1024 needs"));
    }
}
