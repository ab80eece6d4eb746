//! Socket I/O for a pool. A [`GraphiteSocketDriver`] executes the pool's operations on one connection and reports
//! socket events.

use std::io;
use std::mem::MaybeUninit;
use std::net::{Shutdown, SocketAddr};
use std::os::fd::OwnedFd;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures_util::future::BoxFuture;
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use topology::model::Endpoint;

use super::connection::{GraphiteSocketEvent, GraphiteSocketOperation};
use super::fin::GraphiteConnectionFailure;
use crate::connect::{self, CONNECT_TIMEOUT, TcpState, UnreachableError};

/// Completes with a connection and its peer address.
pub type ConnectFuture = BoxFuture<'static, Result<(Box<dyn GraphiteSocket>, SocketAddr), UnreachableError>>;

/// Opens connections. Implemented by [`GraphiteTcpConnector`] and by the simulated network.
pub trait GraphiteSocketConnector: Send + Sync {
    /// Connects to `endpoint`, with a timeout.
    fn connect(&self, endpoint: Endpoint) -> ConnectFuture;
}

/// A TCP connection. Dropping it closes it.
pub trait GraphiteSocket: AsyncRead + AsyncWrite + Unpin + Send {
    /// Queries the kernel for the number of readable bytes, at most 1. Fails with `WouldBlock` if the connection is
    /// idle.
    fn peek(&self) -> io::Result<usize>;
    /// Sends a FIN after the bytes that were written.
    fn half_close(&mut self) -> io::Result<()>;
    /// The state of the connection, or its pending error. Reading the error clears it, so the caller must report it.
    fn take_error_or_tcp_state(&self) -> io::Result<TcpState>;

    /// The descriptor of a real connection, in non-blocking mode.
    fn into_descriptor(self: Box<Self>) -> io::Result<OwnedFd> {
        Err(io::ErrorKind::Unsupported.into())
    }
}

/// The network of this host.
#[derive(Debug, Clone, Copy)]
pub struct GraphiteTcpConnector;

impl GraphiteSocketConnector for GraphiteTcpConnector {
    fn connect(&self, endpoint: Endpoint) -> ConnectFuture {
        Box::pin(async move {
            let (stream, address) = connect::resolve_and_connect(&endpoint, CONNECT_TIMEOUT).await?;
            Ok((Box::new(stream) as Box<dyn GraphiteSocket>, address))
        })
    }
}

impl GraphiteSocket for TcpStream {
    fn peek(&self) -> io::Result<usize> {
        SockRef::from(self).peek(&mut [MaybeUninit::uninit()])
    }

    /// Bypasses Tokio's `shutdown`, which treats ENOTCONN as success. Here it must count as a failure.
    fn half_close(&mut self) -> io::Result<()> {
        SockRef::from(&*self).shutdown(Shutdown::Write)
    }

    fn take_error_or_tcp_state(&self) -> io::Result<TcpState> {
        let state = TcpState::from_socket(self)?;
        match self.take_error()? {
            Some(error) => Err(error),
            None => Ok(state),
        }
    }

    fn into_descriptor(self: Box<Self>) -> io::Result<OwnedFd> {
        Ok(self.into_std()?.into())
    }
}

/// Performs the I/O for one connection of the pool.
pub(super) enum GraphiteSocketDriver {
    Connecting(ConnectFuture),
    Open(OpenGraphiteSocket),
    /// The final event has been delivered to the pool.
    Closed,
}

pub(super) struct OpenGraphiteSocket {
    socket: Box<dyn GraphiteSocket>,
    /// The text that is being written.
    write_buffer: Vec<u8>,
    /// How much of `write_buffer` the kernel has accepted.
    written_bytes: usize,
    is_half_closed: bool,
    /// The result of the last operation, until the pool reads it.
    pending_event: Option<GraphiteSocketEvent>,
}

impl GraphiteSocketDriver {
    pub(super) fn execute_operation(&mut self, operation: GraphiteSocketOperation) {
        let Self::Open(open_socket) = self else { return };

        let event = match operation {
            GraphiteSocketOperation::Write(text) => {
                open_socket.write_buffer = text;
                open_socket.written_bytes = 0;
                return;
            }
            GraphiteSocketOperation::HalfClose => match open_socket.half_close() {
                Ok(()) => None,
                Err(failure) => Some(GraphiteSocketEvent::Failed(failure)),
            },
            GraphiteSocketOperation::QueryTcpState => match open_socket.socket.take_error_or_tcp_state() {
                Ok(tcp_state) => Some(GraphiteSocketEvent::TcpState(tcp_state)),
                Err(error) => Some(GraphiteSocketEvent::Failed(error.into())),
            },
        };

        let has_unreported_failure =
            matches!(open_socket.pending_event, Some(GraphiteSocketEvent::Failed(_)));
        if !has_unreported_failure {
            open_socket.pending_event = event;
        }
    }

    /// Polls the next event for the pool. With `should_peek`, also queries the kernel directly for a close that the
    /// runtime has not seen yet.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>, should_peek: bool) -> Poll<GraphiteSocketEvent> {
        let event = match self {
            Self::Connecting(connect_future) => match ready!(connect_future.as_mut().poll(cx)) {
                Ok((socket, address)) => {
                    *self = Self::Open(OpenGraphiteSocket::new(socket));
                    GraphiteSocketEvent::Opened(address)
                }
                Err(error) => GraphiteSocketEvent::Failed(GraphiteConnectionFailure::Unreachable(error)),
            },
            Self::Open(open_socket) => match ready!(open_socket.poll(cx, should_peek)) {
                Ok(event) => event,
                Err(failure) => GraphiteSocketEvent::Failed(failure),
            },
            Self::Closed => return Poll::Pending,
        };

        if matches!(event, GraphiteSocketEvent::Fin | GraphiteSocketEvent::Failed(_)) {
            *self = Self::Closed;
        }
        Poll::Ready(event)
    }
}

impl OpenGraphiteSocket {
    fn new(socket: Box<dyn GraphiteSocket>) -> Self {
        Self {
            socket,
            write_buffer: Vec::new(),
            written_bytes: 0,
            is_half_closed: false,
            pending_event: None,
        }
    }

    fn poll(
        &mut self,
        cx: &mut Context<'_>,
        should_peek: bool,
    ) -> Poll<Result<GraphiteSocketEvent, GraphiteConnectionFailure>> {
        if let Some(event) = self.pending_event.take() {
            return Poll::Ready(Ok(event));
        }

        // Graphite never sends data, so any completed read ends the connection.
        let mut byte = [0];
        let mut response = ReadBuf::new(&mut byte);
        if Pin::new(&mut self.socket).poll_read(cx, &mut response)?.is_ready() {
            return Poll::Ready(self.classify_read(response.filled().len()));
        }
        if should_peek && let Some(bytes) = self.peek()? {
            return Poll::Ready(self.classify_read(bytes));
        }

        self.poll_write(cx)
    }

    fn poll_write(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Result<GraphiteSocketEvent, GraphiteConnectionFailure>> {
        if self.write_buffer.is_empty() {
            return Poll::Pending;
        }

        while self.written_bytes < self.write_buffer.len() {
            let remainder = &self.write_buffer[self.written_bytes..];
            let bytes = ready!(Pin::new(&mut self.socket).poll_write(cx, remainder))?;
            if bytes == 0 {
                return Poll::Ready(Err(GraphiteConnectionFailure::Io(io::ErrorKind::WriteZero.into())));
            }
            self.written_bytes += bytes;
        }

        self.write_buffer = Vec::new();
        self.written_bytes = 0;
        Poll::Ready(Ok(GraphiteSocketEvent::Written))
    }

    /// Handles a read of this many `bytes` from the peer. Zero means a FIN.
    ///
    /// A FIN is a response only if our half-close preceded it and all our bytes were acknowledged. The socket must also
    /// have no pending error, because a process with unread data may send a reset after its FIN.
    fn classify_read(&self, bytes: usize) -> Result<GraphiteSocketEvent, GraphiteConnectionFailure> {
        if bytes > 0 {
            return Err(GraphiteConnectionFailure::UnexpectedData);
        }
        if !self.is_half_closed {
            return Err(GraphiteConnectionFailure::ClosedEarly);
        }

        match self.socket.take_error_or_tcp_state()?.unacknowledged_bytes {
            0 => Ok(GraphiteSocketEvent::Fin),
            unread_bytes => Err(GraphiteConnectionFailure::ClosedUnread(unread_bytes)),
        }
    }

    fn peek(&self) -> io::Result<Option<usize>> {
        match self.socket.peek() {
            Ok(bytes) => Ok(Some(bytes)),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(None),
            Err(error) => Err(error),
        }
    }

    fn half_close(&mut self) -> Result<(), GraphiteConnectionFailure> {
        // A FIN that has already arrived must not be mistaken for the response.
        if let Some(bytes) = self.peek()? {
            // This always returns an error, because the socket is not half-closed yet.
            self.classify_read(bytes)?;
        }

        self.socket.half_close()?;
        self.is_half_closed = true;
        Ok(())
    }
}

/// These tests document kernel behaviour. The simulation tests the pool.
#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::io::{Read, Write};
    use std::net::{TcpListener, TcpStream as StdStream};
    use std::time::Duration;

    use super::*;

    /// Returns an open driver, a second handle to its socket, and the peer's socket.
    fn connected_sockets() -> (GraphiteSocketDriver, StdStream, StdStream) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let local = StdStream::connect(listener.local_addr().unwrap()).unwrap();
        local.set_nonblocking(true).unwrap();

        let socket = Box::new(TcpStream::from_std(local.try_clone().unwrap()).unwrap());
        let (remote, _) = listener.accept().unwrap();
        (GraphiteSocketDriver::Open(OpenGraphiteSocket::new(socket)), local, remote)
    }

    async fn next_event(driver: &mut GraphiteSocketDriver) -> GraphiteSocketEvent {
        poll_fn(|cx| driver.poll(cx, false)).await
    }

    async fn send_and_half_close(driver: &mut GraphiteSocketDriver) {
        driver.execute_operation(GraphiteSocketOperation::Write(b"a 1 2\n".to_vec()));
        assert!(matches!(next_event(driver).await, GraphiteSocketEvent::Written));
        driver.execute_operation(GraphiteSocketOperation::HalfClose);
    }

    fn close_with_reset(remote: StdStream) {
        SockRef::from(&remote).set_linger(Some(Duration::ZERO)).unwrap();
    }

    /// Blocks until the kernel has seen the close, without letting the runtime notice it.
    fn wait_for_close(local: &StdStream) {
        local.set_nonblocking(false).unwrap();
        drop(local.peek(&mut [0]));
        local.set_nonblocking(true).unwrap();
    }

    #[tokio::test]
    async fn a_fin_after_the_half_close_is_a_response() {
        let (mut driver, _local, mut remote) = connected_sockets();
        send_and_half_close(&mut driver).await;

        let mut text = String::new();
        remote.read_to_string(&mut text).unwrap();
        drop(remote);

        assert!(matches!(next_event(&mut driver).await, GraphiteSocketEvent::Fin));
        assert_eq!(text, "a 1 2\n");
    }

    #[tokio::test]
    async fn a_half_close_after_a_reset_is_a_failure() {
        let (mut driver, local, remote) = connected_sockets();
        close_with_reset(remote);
        // This clears the socket's error.
        wait_for_close(&local);
        assert_eq!(local.shutdown(Shutdown::Write).unwrap_err().kind(), io::ErrorKind::NotConnected);

        driver.execute_operation(GraphiteSocketOperation::HalfClose);
        assert!(matches!(next_event(&mut driver).await, GraphiteSocketEvent::Failed(_)));
    }

    #[tokio::test]
    async fn a_fin_that_the_runtime_has_not_seen_is_found() {
        for half_closes in [true, false] {
            let (mut driver, local, remote) = connected_sockets();
            drop(remote);
            wait_for_close(&local);

            if half_closes {
                driver.execute_operation(GraphiteSocketOperation::HalfClose);
            }
            let event = poll_fn(|cx| Poll::Ready(driver.poll(cx, !half_closes))).await;

            assert!(
                matches!(
                    event,
                    Poll::Ready(GraphiteSocketEvent::Failed(GraphiteConnectionFailure::ClosedEarly))
                ),
                "{event:?}"
            );
        }
    }

    #[tokio::test]
    async fn a_fin_before_all_our_bytes_are_acknowledged_is_a_failure() {
        let (mut driver, mut local, remote) = connected_sockets();
        while local.write(&[b'x'; 65536]).is_ok() {}

        driver.execute_operation(GraphiteSocketOperation::HalfClose);
        remote.shutdown(Shutdown::Write).unwrap();

        assert!(matches!(
            next_event(&mut driver).await,
            GraphiteSocketEvent::Failed(GraphiteConnectionFailure::ClosedUnread(1..))
        ));
    }

    #[tokio::test]
    async fn a_close_with_unread_bytes_is_a_failure() {
        let (mut driver, _local, remote) = connected_sockets();
        send_and_half_close(&mut driver).await;

        remote.peek(&mut [0]).unwrap();
        drop(remote);

        assert!(matches!(
            next_event(&mut driver).await,
            GraphiteSocketEvent::Failed(GraphiteConnectionFailure::Io(_))
        ));
    }

    /// Carbon closes its connections this way, which is why a FIN alone is not a receipt.
    #[tokio::test]
    async fn a_shutdown_with_unread_bytes_looks_like_a_response() {
        let (mut driver, _local, remote) = connected_sockets();
        send_and_half_close(&mut driver).await;
        while TcpState::from_socket(&remote).unwrap().received_bytes < 7 {
            tokio::task::yield_now().await;
        }

        remote.shutdown(Shutdown::Both).unwrap();
        assert!(matches!(next_event(&mut driver).await, GraphiteSocketEvent::Fin));
    }

    #[tokio::test]
    async fn data_after_the_half_close_is_a_failure() {
        let (mut driver, _local, mut remote) = connected_sockets();
        send_and_half_close(&mut driver).await;

        remote.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n").unwrap();
        assert!(matches!(
            next_event(&mut driver).await,
            GraphiteSocketEvent::Failed(GraphiteConnectionFailure::UnexpectedData)
        ));
    }
}
