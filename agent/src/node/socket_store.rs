//! Keeps a node's sockets open across a restart, in systemd's file descriptor store (I34). Most senders never retry,
//! so the kernel must queue their metrics until the next process reads them. A node that writes to Graphite also keeps
//! the connections that watch it (I32).
//!
//! | event | the store then holds |
//! |---|---|
//! | the process starts | nothing, so that a failed start closes the sockets and senders fail over |
//! | it is ready | the listening and UDP sockets, which also survive a crash |
//! | a drain starts | only the listeners that respond with an error |
//! | SIGTERM, which systemd sends for a restart | also the established connections and the watches, in an `envelope` |
//! | SIGINT, which the unit sends for a stop | nothing, so that senders are refused as soon as a listener closes |

mod envelope;

use std::io;
use std::net::{self, SocketAddr};
use std::os::fd::{AsFd as _, BorrowedFd};
use std::os::unix;
use std::path::Path;
use std::time::Duration;

use access::clients::bind::{self, BindError};
use anyhow::Result;
use delivery::{ReplayManager, SuspendedWatch};
use futures_util::FutureExt as _;
use inputs::graphite::GraphiteUnixListener;
use inputs::graphite::handover::{
    SessionHandover, SuspendedConnection, SuspendedSessions, SuspendedTransport, UdpProgress,
};
use listenfd::ListenFd;
use socket2::SockRef;
use tokio::net::{TcpListener, UdpSocket};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::time::{Instant, sleep};
use topology::model::{ListenProtocol, ListenSettings};

use super::setup::NodeSetup;
use super::systemd;

/// How long a bind waits for systemd to close its copy of an earlier socket.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);
const RELEASE_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Opens the sockets of a node, and preserves them for its next process. The default does nothing but bind.
#[derive(Debug, Default)]
pub(crate) struct SocketStore {
    is_enabled: bool,
    /// Whether the listeners are stored. A node without inputs must refuse status requests while it is down.
    has_inputs: bool,
    /// The sockets of the previous process that no listener has taken yet.
    tcp: Vec<net::TcpListener>,
    udp: Vec<net::UdpSocket>,
    unix: Vec<unix::net::UnixListener>,
    envelope: Option<unix::net::UnixDatagram>,
    /// Whether it has closed an inherited socket, whose port systemd may hold a moment longer.
    has_closed_socket: bool,
    handover: SessionHandover,
    /// The watches of the previous process, or those for the next.
    watches: Vec<SuspendedWatch>,
    sigint: Option<Signal>,
}

impl SocketStore {
    /// Takes the sockets that systemd has passed to the node of `setup`. Call this before starting any thread,
    /// because it changes the environment.
    pub(crate) fn from_systemd(setup: &NodeSetup) -> Self {
        let listen = &setup.listen;
        let has_inputs = listen.unix.is_some()
            || listen
                .ports
                .iter()
                .any(|(key, _)| key.protocol.spec().accepts_metrics);
        let mut descriptors = ListenFd::from_env();
        let mut store = Self {
            is_enabled: systemd::is_service(),
            has_inputs,
            ..Self::default()
        };

        for index in 0..descriptors.len() {
            if let Ok(Some(listener)) = descriptors.take_tcp_listener(index) {
                store.tcp.push(listener);
            } else if let Ok(Some(socket)) = descriptors.take_udp_socket(index) {
                store.udp.push(socket);
            } else if let Ok(Some(listener)) = descriptors.take_unix_listener(index) {
                store.unix.push(listener);
            } else if let Ok(Some(socket)) = descriptors.take_unix_datagram(index) {
                store.envelope = Some(socket);
            }
        }
        store
    }

    /// Lets [`Self::prepare_for_exit`] tell a stop from a restart.
    pub(crate) fn listen_for_sigint(&mut self) -> io::Result<()> {
        self.sigint = Some(signal(SignalKind::interrupt())?);
        Ok(())
    }

    /// Takes sole ownership of the inherited sockets, and closes those that `listen` does not name.
    pub(super) fn retain_only(&mut self, listen: &ListenSettings) {
        self.clear();

        let inherited_ports = self.tcp.len() + self.udp.len();
        self.tcp.retain(|listener| {
            listen
                .ports
                .iter()
                .any(|&(_, address)| is_bound_to(listener.local_addr(), address))
        });
        self.udp.retain(|socket| {
            let mut udp_ports = listen.ports.iter().filter(|&&(key, _)| listen.has_udp(key));
            udp_ports.any(|&(_, address)| is_bound_to(socket.local_addr(), address))
        });
        self.has_closed_socket = self.tcp.len() + self.udp.len() < inherited_ports;

        self.unix.retain(|listener| {
            let Ok(address) = listener.local_addr() else {
                return false;
            };
            // Clients cannot reach a socket whose file is gone.
            address
                .as_pathname()
                .is_some_and(|path| listen.unix.as_deref() == Some(path) && path.exists())
        });

        let mut sessions = SuspendedSessions::default();
        if let Some(envelope) = self.envelope.take() {
            match envelope::unpack(&envelope) {
                Ok(content) => (sessions, self.watches) = content,
                Err(error) => {
                    tracing::warn!(%error, "cannot continue the connections from before the restart")
                }
            }
        }
        sessions
            .connections
            .retain(|connection| is_still_allowed(connection, listen));
        sessions.udp = match self.udp.first() {
            Some(socket) => sessions.udp.or_else(|| Some(UdpProgress::after_crash(socket))),
            None => None,
        };

        if !self.tcp.is_empty() || !self.unix.is_empty() {
            let connections = sessions.connections.len();
            tracing::info!(connections, "continuing with the sockets from before the restart");
        }
        self.handover = SessionHandover::new(sessions);
    }

    /// Returns the inherited listener for `address`, or binds a new one. `purpose` names it in an error.
    pub(super) async fn open_tcp(
        &mut self,
        purpose: &'static str,
        address: SocketAddr,
    ) -> Result<TcpListener> {
        let inherited = self
            .tcp
            .extract_if(.., |listener| is_bound_to(listener.local_addr(), address))
            .next();
        match inherited {
            Some(listener) => Ok(bind::start_listening(listener.into())?),
            None => Ok(self.bind_once_released(|| bind::bind_tcp(purpose, address)).await?),
        }
    }

    /// Like [`Self::open_tcp`], for the node's only UDP socket.
    pub(super) async fn open_udp(&mut self, address: SocketAddr) -> Result<UdpSocket> {
        match self.udp.pop() {
            Some(socket) => Ok(bind::start_receiving(socket.into())?),
            None => Ok(self
                .bind_once_released(|| bind::bind_udp("graphite over UDP", address))
                .await?),
        }
    }

    /// Like [`Self::open_tcp`], for the node's only Unix socket.
    pub(super) async fn open_unix(&mut self, path: &Path) -> Result<GraphiteUnixListener> {
        let mut listener = match self.unix.pop() {
            Some(listener) => GraphiteUnixListener::inherit(listener, path)?,
            None => GraphiteUnixListener::bind(path).await?,
        };
        listener.outlives_process = self.is_enabled;
        Ok(listener)
    }

    async fn bind_once_released<T>(&self, bind: impl Fn() -> Result<T, BindError>) -> Result<T, BindError> {
        let deadline = Instant::now() + RELEASE_TIMEOUT;
        loop {
            match bind() {
                Err(_) if self.has_closed_socket && Instant::now() < deadline => {}
                result => return result,
            }
            sleep(RELEASE_POLL_INTERVAL).await;
        }
    }

    /// The sessions that the listeners resume and suspend.
    pub(super) fn handover(&self) -> SessionHandover {
        self.handover.clone()
    }

    /// The connections with which the previous process watched Graphite.
    pub(super) fn take_watches(&mut self) -> Vec<SuspendedWatch> {
        std::mem::take(&mut self.watches)
    }

    /// Keeps `sockets` open after this process has exited.
    pub(super) fn add(&self, sockets: &[BorrowedFd<'_>]) {
        if self.is_enabled && self.has_inputs && !sockets.is_empty() {
            systemd::store_descriptors(sockets);
        }
    }

    /// Lets all sockets close when this process closes them.
    pub(super) fn clear(&self) {
        if self.is_enabled {
            systemd::clear_descriptor_store();
        }
    }

    /// Call this after the links have stopped, and before the listeners stop. For a restart, their sessions and the
    /// watches of `replays` then leave their connections open.
    pub(super) async fn prepare_for_exit(&mut self, replays: &ReplayManager) {
        let is_stop = self
            .sigint
            .as_mut()
            .is_some_and(|sigint| sigint.recv().now_or_never().is_some());
        if is_stop {
            self.clear();
            self.is_enabled = false;
        } else if self.is_enabled {
            self.watches = replays.suspend_watches().await;
            self.handover.start_collecting();
        }
    }

    /// Stores the connections of the sessions and the watches that have stopped.
    pub(super) fn store_connections(&mut self) {
        if !self.is_enabled || (!self.has_inputs && self.watches.is_empty()) {
            return;
        }

        match envelope::pack(self.handover.take_all(), self.take_watches()) {
            Ok(envelope) => systemd::store_descriptors(&[envelope.as_fd()]),
            Err(error) => tracing::warn!(%error, "cannot keep the connections open for the next process"),
        }
    }
}

fn is_bound_to(local_address: io::Result<SocketAddr>, address: SocketAddr) -> bool {
    local_address.is_ok_and(|local_address| local_address == bind::effective_address(address))
}

/// Whether the client of `connection` could also connect with the settings in `listen`.
fn is_still_allowed(connection: &SuspendedConnection, listen: &ListenSettings) -> bool {
    let Ok(local_address) = SockRef::from(&connection.socket).local_addr() else {
        return false;
    };
    let protocol = match connection.state.transport {
        SuspendedTransport::Plaintext { .. } => ListenProtocol::Graphite,
        SuspendedTransport::Pickle { .. } => ListenProtocol::Pickle,
        SuspendedTransport::Unix => return local_address.as_pathname() == listen.unix.as_deref(),
    };

    let (Some(listener), Some(local)) = (listen.plain_address(protocol), local_address.as_socket()) else {
        return false;
    };
    let local_ip = local.ip().to_canonical();
    let is_wildcard_match = listener.ip().is_unspecified() && (listener.is_ipv6() || local_ip.is_ipv4());
    listener.port() == local.port() && (is_wildcard_match || listener.ip().to_canonical() == local_ip)
}

#[cfg(test)]
mod tests {
    use inputs::graphite::handover::ConnectionState;
    use topology::Topology;

    use super::*;

    #[test]
    fn a_socket_is_inherited_only_while_the_topology_names_its_address() {
        // The columns are the setting, and whether the listener and its connection are kept.
        for (setting, keeps_listener, keeps_connection) in [
            ("graphite: 127.0.0.1:PORT", true, true),
            ("graphite: 0.0.0.0:PORT", false, true),
            ("graphite: '[::]:PORT'", false, true),
            ("graphite: 127.0.0.2:PORT", false, false),
            ("graphite: 127.0.0.1:1", false, false),
            ("graphite+tls: 127.0.0.1:PORT", true, false),
            ("pickle: 127.0.0.1:PORT", true, false),
        ] {
            let listener = net::TcpListener::bind("127.0.0.1:0").unwrap();
            let address = listener.local_addr().unwrap();
            let _client = net::TcpStream::connect(address).unwrap();
            let (socket, peer) = listener.accept().unwrap();
            let state = ConnectionState::at_start(SuspendedTransport::Plaintext { peer });
            let connections = vec![SuspendedConnection { socket: socket.into(), state }];
            let sessions = SuspendedSessions { connections, ..SuspendedSessions::default() };
            let mut store = SocketStore {
                tcp: vec![listener],
                envelope: Some(envelope::pack(sessions, Vec::new()).unwrap()),
                ..SocketStore::default()
            };

            let tls = if setting.contains("tls") {
                "tls: { cert: /c, key: /k },"
            } else {
                ""
            };
            let listen = setting.replace("PORT", &address.port().to_string());
            let text = format!("mesh: m\nagents: {{ a: {{ open: true, {tls} listen: {{ {listen} }} }} }}");
            store.retain_only(&Topology::parse(&text).unwrap().agents[0].listen);

            assert_eq!(store.tcp.len(), usize::from(keeps_listener), "{setting}");
            assert_eq!(
                store.handover.take_all().connections.len(),
                usize::from(keeps_connection),
                "{setting}"
            );
        }
    }
}
