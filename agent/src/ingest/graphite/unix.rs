//! The Unix socket. Everybody on this host may write to it, unless its directory keeps them out.

use std::fs::{self, Permissions};
use std::future::pending;
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::path::{Path, PathBuf};

use socket2::SockRef;
use tokio::net::{UnixListener, UnixStream};

use crate::clients::accept_loop::Accept;
use crate::clients::network::Peer;
use crate::clients::sessions::Sessions;
use crate::clients::{Clients, ConnectionPermit};
use crate::ingest::graphite::scratch::READ_BYTES;
use crate::ingest::graphite::server::{Arrival, serve};
use crate::ingest::graphite::session::{self, SharedState};
use crate::ingest::graphite::wire::{Wire, answer, read_some};
use crate::line::Input;

/// Every local user may connect, as to a port on loopback.
const MODE: u32 = 0o666;

/// A bound Unix socket. Its file goes with it.
#[derive(Debug)]
pub(crate) struct UnixSocket {
    listener: UnixListener,
    path: PathBuf,
}

/// A Unix socket could not be opened.
#[derive(Debug, thiserror::Error)]
pub(crate) enum UnixSocketError {
    /// The file is not ours to delete.
    #[error("{0} is no socket; move it away, or choose another path for `listen.unix`")]
    NoSocket(PathBuf),
    /// A program listens there.
    #[error(
        "another program listens on {path}; `ss -xlp` names it. Stop it, or choose another path for `listen.unix`"
    )]
    InUse {
        /// The path of the socket.
        path: PathBuf,
        /// The id of its process, if it is known.
        process: Option<i32>,
    },
    /// The operating system refused.
    #[error("cannot listen on {path}; its directory must exist, and the agent must be able to write there")]
    Failed {
        /// The path of the socket.
        path: PathBuf,
        /// The error of the operating system.
        #[source]
        cause: io::Error,
    },
}

impl UnixSocket {
    /// Binds `path`. Replaces a socket that a killed process has left there.
    pub(crate) async fn bind(path: &Path) -> Result<Self, UnixSocketError> {
        let is_left_over = is_left_over(path).await?;
        let bind = || {
            if is_left_over {
                fs::remove_file(path)?;
            }
            let socket = Self { listener: UnixListener::bind(path)?, path: path.to_owned() };
            fs::set_permissions(path, Permissions::from_mode(MODE))?;
            Ok(socket)
        };
        bind().map_err(|cause| UnixSocketError::Failed { path: path.to_owned(), cause })
    }
}

impl Drop for UnixSocket {
    fn drop(&mut self) {
        // The listener is still open, so no other agent has replaced the file.
        drop(fs::remove_file(&self.path));
    }
}

/// Whether a dead process has left a socket at `path`. `false` if there is nothing.
pub(crate) async fn is_left_over(path: &Path) -> Result<bool, UnixSocketError> {
    let failed = |cause| UnixSocketError::Failed { path: path.to_owned(), cause };
    match fs::symlink_metadata(path) {
        Ok(file) if file.file_type().is_socket() => {}
        Ok(_) => return Err(UnixSocketError::NoSocket(path.to_owned())),
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(false),
        Err(error) => return Err(failed(error)),
    }
    let process = match UnixStream::connect(path).await {
        Ok(stream) => stream.peer_cred().ok().and_then(|owner| owner.pid()),
        // The program accepts too slowly.
        Err(error) if error.kind() == ErrorKind::WouldBlock => None,
        Err(error) if error.kind() == ErrorKind::ConnectionRefused => return Ok(true),
        Err(error) => return Err(failed(error)),
    };
    Err(UnixSocketError::InUse { path: path.to_owned(), process })
}

/// Takes metrics from the clients of `socket` until the stop, and returns once every session has ended.
pub(crate) async fn serve_unix(socket: UnixSocket, clients: Clients, shared: SharedState) {
    serve(socket, Input::Unix, clients, shared).await;
}

impl Accept for UnixSocket {
    type Accepted = (UnixStream, Peer);

    async fn accept(&self) -> io::Result<Self::Accepted> {
        let (stream, _) = self.listener.accept().await?;
        let peer = Peer::User(stream.peer_cred()?.uid());
        Ok((stream, peer))
    }
}

impl Arrival for (UnixStream, Peer) {
    type Peer = Peer;

    fn peer(&self) -> Peer {
        self.1
    }

    fn turn_away(self, why: &str) {
        say_error(&self.0, why);
    }

    fn begin(
        self,
        mut permit: ConnectionPermit,
        shared: SharedState,
        sessions: &mut Sessions<impl Accept, Peer>,
    ) {
        let (stream, peer) = self;
        sessions.spawn(permit.silence(), session::run(stream, peer, permit, shared));
    }
}

impl Wire for UnixStream {
    /// The lines of a client that has closed its end wait in the socket.
    fn broken(&self) -> impl Future<Output = io::Error> + Send {
        pending()
    }

    async fn readable(&mut self) -> io::Result<()> {
        Self::readable(self).await
    }

    fn read_some(&mut self, into: &mut Vec<u8>) -> io::Result<bool> {
        read_some(self, into)
    }

    /// The receipt is a word, because the kernel closes the socket of a killed agent like any other.
    async fn confirm(&mut self, refused: u64) -> io::Result<()> {
        let text = match refused {
            0 => "ok".to_owned(),
            _ => format!(
                "{refused} lines refused, the others are on disk; see `packetboat spool dead-letters`"
            ),
        };
        say(self, &text);
        Ok(())
    }

    fn refuse(&mut self, why: &str) {
        say_error(self, why);
    }

    async fn answer(&mut self, text: &str) {
        answer(self, text).await;
    }
}

/// Tells a client why it gets no receipt.
fn say_error(stream: &UnixStream, why: &str) {
    // With unread lines, the close would be a reset, and `nc` would not show the answer.
    drop((&*SockRef::from(stream)).read(&mut vec![0; READ_BYTES]));
    say(stream, &format!("error: {why}"));
}

/// Sends the only line that a client gets. It fits into the empty buffer of the socket. A client that has
/// closed its end wants no answer.
fn say(stream: &UnixStream, text: &str) {
    drop((&*SockRef::from(stream)).write_all(format!("{text}\n").as_bytes()));
}
