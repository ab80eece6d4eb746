//! The Unix socket listener. Any local user may write to the socket, unless the directory permissions prevent it.

use std::fs::{self, Permissions};
use std::future::pending;
use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::path::{Path, PathBuf};

use access::clients::accept_loop::ConnectionAcceptor;
use access::clients::bind::LISTEN_BACKLOG;
use access::clients::network::ClientAddress;
use access::clients::sessions::ListenerSessions;
use access::clients::{ClientLimiter, ConnectionPermit};
use line::InputKind;
use socket2::SockRef;
use tokio::net::{UnixListener, UnixStream};

use crate::graphite::buffer_pool::MAX_READ_BYTES;
use crate::graphite::handover::{SessionProgress, SuspendedTransport};
use crate::graphite::server::{AcceptedGraphiteConnection, ConnectionResumer, serve_connections};
use crate::graphite::session::{self, GraphiteListenerState};
use crate::graphite::transport::{
    GraphiteInputStream, StreamEofStatus, read_available, respond_and_wait_for_close,
};

/// Every local user may connect, as to a port on loopback.
const SOCKET_FILE_MODE: u32 = 0o666;

/// A bound Unix socket. Dropping it removes the socket file, unless the socket outlives the process.
#[derive(Debug)]
pub struct GraphiteUnixListener {
    listener: UnixListener,
    path: PathBuf,
    /// Whether systemd keeps the socket open across a restart.
    pub outlives_process: bool,
}

/// A Unix socket could not be opened.
#[derive(Debug, thiserror::Error)]
pub enum UnixSocketError {
    /// Another kind of file exists at the path, and must not be deleted.
    #[error("{0} is not a socket; move it, or choose another path for `listen.unix`")]
    NotASocket(PathBuf),
    /// Another process is listening on the socket.
    #[error(
        "another process is listening on {path}; find it with `ss -xlp` and stop it, or choose another path for `listen.unix`"
    )]
    InUse {
        /// The path of the socket.
        path: PathBuf,
        /// The listener's process ID, if known.
        process: Option<i32>,
    },
    /// A system call failed.
    #[error("cannot listen on {path}; its directory must exist and be writable by the agent")]
    Io {
        /// The path of the socket.
        path: PathBuf,
        /// The operating system error.
        #[source]
        cause: io::Error,
    },
}

impl GraphiteUnixListener {
    /// Binds `path`, replacing a stale socket left by a killed process.
    pub async fn bind(path: &Path) -> Result<Self, UnixSocketError> {
        let to_error = |cause| UnixSocketError::Io { path: path.to_owned(), cause };

        if is_stale_socket(path).await? {
            fs::remove_file(path).map_err(to_error)?;
        }

        let listener = UnixListener::bind(path).map_err(to_error)?;
        // From here on, an error drops `socket`, which removes the file.
        let socket = Self { listener, path: path.to_owned(), outlives_process: false };
        fs::set_permissions(path, Permissions::from_mode(SOCKET_FILE_MODE)).map_err(to_error)?;
        Ok(socket)
    }

    /// Continues with the `listener` that the previous process has bound to `path`.
    pub fn inherit(listener: std::os::unix::net::UnixListener, path: &Path) -> io::Result<Self> {
        // This updates the process ID that clients see, by which `topology check --node` recognizes the agent.
        SockRef::from(&listener).listen(LISTEN_BACKLOG)?;
        listener.set_nonblocking(true)?;

        let listener = UnixListener::from_std(listener)?;
        Ok(Self { listener, path: path.to_owned(), outlives_process: true })
    }
}

impl AsFd for GraphiteUnixListener {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.listener.as_fd()
    }
}

impl Drop for GraphiteUnixListener {
    fn drop(&mut self) {
        if !self.outlives_process {
            // The listener is still open, so no other agent has replaced the file.
            drop(fs::remove_file(&self.path));
        }
    }
}

/// Whether `path` is a stale socket left by a dead process. Returns `false` if the path does not exist.
pub async fn is_stale_socket(path: &Path) -> Result<bool, UnixSocketError> {
    let to_error = |cause| UnixSocketError::Io { path: path.to_owned(), cause };

    match fs::symlink_metadata(path) {
        Ok(metadata) if metadata.file_type().is_socket() => {}
        Ok(_) => return Err(UnixSocketError::NotASocket(path.to_owned())),
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(false),
        Err(error) => return Err(to_error(error)),
    }

    let process = match UnixStream::connect(path).await {
        Ok(stream) => stream.peer_cred().ok().and_then(|owner| owner.pid()),
        // The listener's accept queue is full.
        Err(error) if error.kind() == ErrorKind::WouldBlock => None,
        Err(error) if error.kind() == ErrorKind::ConnectionRefused => return Ok(true),
        Err(error) => return Err(to_error(error)),
    };
    Err(UnixSocketError::InUse { path: path.to_owned(), process })
}

/// Ingests metrics from the clients of `socket` until shutdown. Returns once every session has closed.
pub async fn serve_unix(socket: GraphiteUnixListener, clients: ClientLimiter, shared: GraphiteListenerState) {
    serve_connections(socket, InputKind::Unix, clients, shared).await;
}

impl ConnectionAcceptor for GraphiteUnixListener {
    type Connection = (UnixStream, ClientAddress);

    async fn accept(&self) -> io::Result<Self::Connection> {
        let (stream, _) = self.listener.accept().await?;
        identify_client(stream)
    }
}

impl ConnectionResumer for GraphiteUnixListener {
    fn can_resume(transport: &SuspendedTransport) -> bool {
        matches!(transport, SuspendedTransport::Unix)
    }

    fn resume(&self, socket: OwnedFd, _transport: SuspendedTransport) -> io::Result<Self::Connection> {
        identify_client(UnixStream::from_std(socket.into())?)
    }
}

fn identify_client(stream: UnixStream) -> io::Result<(UnixStream, ClientAddress)> {
    let peer = ClientAddress::User(stream.peer_cred()?.uid());
    Ok((stream, peer))
}

impl AcceptedGraphiteConnection for (UnixStream, ClientAddress) {
    type Peer = ClientAddress;

    fn peer(&self) -> ClientAddress {
        self.1
    }

    fn reject(self, reason: &str) {
        send_error_line(&self.0, reason);
    }

    fn spawn_session(
        self,
        progress: SessionProgress,
        mut permit: ConnectionPermit,
        shared: GraphiteListenerState,
        sessions: &mut ListenerSessions<impl ConnectionAcceptor, ClientAddress>,
    ) {
        let (stream, peer) = self;
        sessions.spawn(
            permit.start_tracking_silence(),
            session::run_session(stream, peer, progress, permit, shared),
        );
    }
}

impl GraphiteInputStream for UnixStream {
    /// Never completes: a client's lines remain readable after it has closed the socket.
    fn wait_for_error(&self) -> impl Future<Output = io::Error> + Send {
        pending()
    }

    async fn wait_for_data(&mut self) -> io::Result<()> {
        Self::readable(self).await
    }

    fn read_available(&mut self, buffer: &mut Vec<u8>) -> io::Result<StreamEofStatus> {
        read_available(self, buffer)
    }

    fn plaintext_socket(&self) -> Option<BorrowedFd<'_>> {
        Some(self.as_fd())
    }

    /// Sends an explicit receipt, because the client cannot distinguish an agent crash from a normal close.
    async fn send_receipt(&mut self, rejected_lines: u64) -> io::Result<()> {
        let text = match rejected_lines {
            0 => "ok".to_owned(),
            _ => format!(
                "{rejected_lines} lines refused, the others are on disk; see `packetboat spool dead-letters`"
            ),
        };
        send_response_to_producer(self, &text);
        Ok(())
    }

    fn send_error(&mut self, reason: &str) {
        send_error_line(self, reason);
    }

    async fn send_wrong_port_response(&mut self, text: &str) {
        respond_and_wait_for_close(self, text).await;
    }

    fn suspend(self) -> io::Result<(OwnedFd, SuspendedTransport)> {
        Ok((self.into_std()?.into(), SuspendedTransport::Unix))
    }
}

/// Sends the client an error instead of a receipt.
fn send_error_line(stream: &UnixStream, reason: &str) {
    // Closing with unread data would cause a reset, and `nc` would not show the response.
    let mut socket = &*SockRef::from(stream);
    drop(socket.read(&mut vec![0; MAX_READ_BYTES]));

    send_response_to_producer(stream, &format!("error: {reason}"));
}

/// Sends the one-line response, which always fits in the empty socket buffer. Errors are ignored, because a client that
/// has closed its socket expects no response.
fn send_response_to_producer(stream: &UnixStream, text: &str) {
    let mut socket = &*SockRef::from(stream);
    drop(socket.write_all(format!("{text}\n").as_bytes()));
}
