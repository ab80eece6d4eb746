//! Binds a node's listening sockets, and explains bind failures.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;

use socket2::{Domain, Protocol, Socket, Type};
use tokio::net::{TcpListener, UdpSocket};

/// Length of the kernel's accept queue. When it is full, clients retry a second later.
const LISTEN_BACKLOG: i32 = 1024;
/// The requested receive buffer size. The kernel may grant less (`net.core.rmem_max`).
const UDP_RECEIVE_BUFFER_BYTES: usize = 4 * 1024 * 1024;
/// Binding a lower port requires a capability.
const MIN_UNPRIVILEGED_PORT: u16 = 1024;

/// A listener could not be opened.
#[derive(Debug, thiserror::Error)]
#[error("cannot listen on {address} for {purpose}: {}", explain_bind_error(.cause, *.address))]
pub(crate) struct BindError {
    purpose: &'static str,
    address: SocketAddr,
    cause: io::Error,
}

/// Binds a TCP listener. `purpose` names it in an error. Must be called within a tokio runtime.
pub(crate) fn bind_tcp(purpose: &'static str, address: SocketAddr) -> Result<TcpListener, BindError> {
    let bind = || {
        let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
        socket.set_reuse_address(true)?;
        socket.bind(&address.into())?;
        socket.listen(LISTEN_BACKLOG)?;
        socket.set_nonblocking(true)?;
        TcpListener::from_std(socket.into())
    };
    bind().map_err(|cause| BindError { purpose, address, cause })
}

/// Like [`bind_tcp`], for a UDP socket.
pub(crate) fn bind_udp(purpose: &'static str, address: SocketAddr) -> Result<UdpSocket, BindError> {
    let bind = || {
        let socket = Socket::new(Domain::for_address(address), Type::DGRAM, Some(Protocol::UDP))?;
        socket.set_recv_buffer_size(UDP_RECEIVE_BUFFER_BYTES)?;
        socket.bind(&address.into())?;
        socket.set_nonblocking(true)?;
        UdpSocket::from_std(socket.into())
    };
    bind().map_err(|cause| BindError { purpose, address, cause })
}

/// The cause of a failed bind, and its remedy.
pub(crate) fn explain_bind_error(error: &io::Error, address: SocketAddr) -> String {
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
        _ if error.raw_os_error() == Some(rustix::io::Errno::AFNOSUPPORT.raw_os_error()) => {
            "this host does not support IPv6; choose an IPv4 address".to_owned()
        }
        _ => error.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
