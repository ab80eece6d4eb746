//! The transport for one plaintext connection: TCP, TLS or a Unix socket. An idle connection holds no buffer. The
//! receipt is a FIN over TCP, `close_notify` over TLS, and `ok` over a Unix socket.

use std::io::{self, Read};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::sync::LazyLock;
use std::time::Duration;

use access::tls::{ServerTlsStream, discard_until_closed};
use futures_util::FutureExt;
use socket2::SockRef;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, Interest};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::graphite::handover::SuspendedTransport;

/// The timeout for sending a final response or `close_notify` to the client.
const FINAL_WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// Whether the client may send more data after a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum StreamEofStatus {
    /// More data may follow, even if the read found none.
    Open,
    /// The client has closed its side of the connection.
    Ended,
}

/// The operations that a session needs from its stream.
pub(super) trait GraphiteInputStream: Send + Sized {
    /// Waits until there is something to read. Cancel-safe.
    fn wait_for_data(&mut self) -> impl Future<Output = io::Result<()>> + Send;

    /// Waits until the connection is broken, even if data is still unread. A connection that the client has
    /// only half-closed is not broken. Cancel-safe.
    fn wait_for_error(&self) -> impl Future<Output = io::Error> + Send;

    /// Reads available bytes into the spare capacity of `buffer`, which must not be zero. Returns whether the
    /// client has ended its stream.
    fn read_available(&mut self, buffer: &mut Vec<u8>) -> io::Result<StreamEofStatus>;

    /// The socket, if its unread bytes are the text of the next lines.
    fn plaintext_socket(&self) -> Option<BorrowedFd<'_>> {
        None
    }

    /// Sets the receive low-water mark: the stream becomes readable only with `bytes` bytes buffered, or at its end.
    /// Returns whether this is supported.
    fn try_set_wake_threshold(&self, _bytes: usize) -> bool {
        false
    }

    /// Sends the receipt: everything is committed, except for `rejected_lines` rejected lines.
    fn send_receipt(&mut self, rejected_lines: u64) -> impl Future<Output = io::Result<()>> + Send;

    /// Sends the client an error instead of a receipt. Over TCP, the reset on close is sufficient.
    fn send_error(&mut self, _reason: &str) {}

    /// Sends a final response to a client that is using another protocol.
    fn send_wrong_port_response(&mut self, text: &str) -> impl Future<Output = ()> + Send;

    /// Gives up the open connection, for the next process to continue.
    fn suspend(self) -> io::Result<(OwnedFd, SuspendedTransport)> {
        Err(io::ErrorKind::Unsupported.into())
    }
}

/// Sends `text`, then waits briefly for the client to close, because a reset could discard the response.
pub(super) async fn respond_and_wait_for_close(
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    text: &str,
) {
    let send = async {
        stream.write_all(text.as_bytes()).await?;
        stream.shutdown().await
    };

    if let Ok(Ok(())) = timeout(FINAL_WRITE_TIMEOUT, send).await {
        discard_until_closed(stream).await;
    }
}

/// Reads available bytes, as [`GraphiteInputStream::read_available`] does.
pub(super) fn read_available(
    stream: &mut (impl AsyncRead + Unpin),
    buffer: &mut Vec<u8>,
) -> io::Result<StreamEofStatus> {
    // Unlike `try_read_buf`, this infers from a short read that the socket is empty, which saves a system call.
    match stream.read_buf(buffer).now_or_never() {
        Some(Ok(0)) => Ok(StreamEofStatus::Ended),
        Some(Ok(_)) | None => Ok(StreamEofStatus::Open),
        Some(Err(error)) => Err(error),
    }
}

/// Waits until the socket has an error, and returns it.
async fn wait_for_socket_error(socket: &TcpStream) -> io::Error {
    if let Err(error) = socket.ready(Interest::ERROR).await {
        return error;
    }

    match socket.take_error() {
        Ok(Some(error)) | Err(error) => error,
        Ok(None) => io::ErrorKind::ConnectionReset.into(),
    }
}

/// Returns the leading numbers of the kernel release.
fn linux_version() -> Vec<u32> {
    let system = rustix::system::uname();
    system
        .release()
        .to_string_lossy()
        .split(['.', '-'])
        .map_while(|number| number.parse().ok())
        .collect()
}

#[expect(unsafe_code, reason = "neither socket2 nor rustix wraps SO_RCVLOWAT")]
fn set_low_water_mark(socket: &TcpStream, bytes: usize) -> io::Result<()> {
    let bytes = libc::c_int::try_from(bytes).map_err(io::Error::other)?;
    let length = libc::c_int::BITS / 8;

    // SAFETY: the kernel reads `length` bytes, which is the size of `bytes`.
    let status = unsafe {
        libc::setsockopt(
            socket.as_raw_fd(),
            libc::SOL_SOCKET,
            libc::SO_RCVLOWAT,
            (&raw const bytes).cast(),
            length,
        )
    };
    if status == 0 {
        Ok(())
    } else {
        Err(io::Error::last_os_error())
    }
}

impl GraphiteInputStream for TcpStream {
    fn wait_for_error(&self) -> impl Future<Output = io::Error> + Send {
        wait_for_socket_error(self)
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

    fn try_set_wake_threshold(&self, bytes: usize) -> bool {
        /// Before Linux 4.18, lowering `SO_RCVLOWAT` does not signal data that is already buffered.
        static IS_RELIABLE: LazyLock<bool> = LazyLock::new(|| linux_version() >= vec![4, 18]);
        *IS_RELIABLE && set_low_water_mark(self, bytes).is_ok()
    }

    async fn send_receipt(&mut self, _rejected_lines: u64) -> io::Result<()> {
        // Closing the socket now sends a FIN instead of a reset.
        SockRef::from(&*self).set_linger(None)
    }

    async fn send_wrong_port_response(&mut self, text: &str) {
        respond_and_wait_for_close(self, text).await;
        // Closing must not discard a response that is still in flight.
        drop(SockRef::from(&*self).set_linger(None));
    }

    fn suspend(self) -> io::Result<(OwnedFd, SuspendedTransport)> {
        let peer = self.peer_addr()?;
        Ok((self.into_std()?.into(), SuspendedTransport::Plaintext { peer }))
    }
}

/// A TLS session.
pub(super) struct TlsGraphiteInputStream {
    stream: ServerTlsStream,
    /// An error that is deferred until the bytes received before it have been read.
    deferred_error: Option<io::Error>,
}

impl TlsGraphiteInputStream {
    pub(super) fn new(stream: ServerTlsStream) -> Self {
        Self { stream, deferred_error: None }
    }

    fn socket(&self) -> SockRef<'_> {
        SockRef::from(self.stream.get_ref().0.as_ref())
    }

    /// Reads the bytes that were decrypted before the connection broke.
    fn read_buffered_plaintext(&mut self, buffer: &mut Vec<u8>) {
        let spare_capacity = buffer.capacity() - buffer.len();
        let reader = self.stream.get_mut().1.reader();
        // This fails because the stream is truncated, but the bytes are still appended to `buffer`.
        drop(reader.take(spare_capacity as u64).read_to_end(buffer));
    }
}

impl GraphiteInputStream for TlsGraphiteInputStream {
    fn wait_for_error(&self) -> impl Future<Output = io::Error> + Send {
        wait_for_socket_error(self.stream.get_ref().0.as_ref())
    }

    async fn wait_for_data(&mut self) -> io::Result<()> {
        if self.deferred_error.is_none() {
            // An error is kept here for the next read.
            self.deferred_error = self.stream.fill_buf().await.err();
        }
        Ok(())
    }

    /// The stream ends with the client's `close_notify`. A close without it is an error, because an attacker could have
    /// truncated the stream, even in the middle of a number.
    fn read_available(&mut self, buffer: &mut Vec<u8>) -> io::Result<StreamEofStatus> {
        let initial_length = buffer.len();
        if self.deferred_error.is_some() {
            self.read_buffered_plaintext(buffer);
        } else {
            match self.stream.read_buf(buffer).now_or_never() {
                Some(Ok(0)) => return Ok(StreamEofStatus::Ended),
                Some(Ok(_)) | None => return Ok(StreamEofStatus::Open),
                Some(Err(error)) => self.deferred_error = Some(error),
            }
        }

        // Report the error only once everything before it has been read.
        if buffer.len() != initial_length {
            return Ok(StreamEofStatus::Open);
        }

        match self.deferred_error.take() {
            Some(error) if error.kind() == io::ErrorKind::UnexpectedEof => Err(io::Error::new(
                error.kind(),
                "closed without a TLS close_notify, so the data may be truncated",
            )),
            Some(error) => Err(error),
            None => Ok(StreamEofStatus::Open),
        }
    }

    /// Sends `close_notify`, then the FIN. Without `close_notify` the FIN is not a receipt.
    async fn send_receipt(&mut self, _rejected_lines: u64) -> io::Result<()> {
        self.socket().set_linger(None)?;

        let result = match timeout(FINAL_WRITE_TIMEOUT, self.stream.shutdown()).await {
            Ok(result) => result,
            Err(_) => Err(io::Error::new(
                io::ErrorKind::TimedOut,
                "timed out sending the TLS close_notify to the client",
            )),
        };

        // There is no receipt, so the connection must end with a reset.
        if result.is_err() {
            self.socket().set_linger(Some(Duration::ZERO))?;
        }
        result
    }

    async fn send_wrong_port_response(&mut self, text: &str) {
        respond_and_wait_for_close(&mut self.stream, text).await;
    }
}
