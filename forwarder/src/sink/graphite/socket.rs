//! Socket I/O for a pool. A [`Wire`] executes the pool's requests for one connection and reports socket events.

use std::io;
use std::mem::MaybeUninit;
use std::net::{Shutdown, SocketAddr};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures_util::future::BoxFuture;
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use topology::model::Endpoint;

use super::connection::{Input, Request};
use super::verdict::Loss;
use crate::dial::{self, CONNECT_TIMEOUT, TcpState, Unreachable};

/// Completes with a connection and its peer address.
pub type Dialling = BoxFuture<'static, Result<(Box<dyn Socket>, SocketAddr), Unreachable>>;

/// Opens connections. Implemented by [`Tcp`] and by the simulated network.
pub trait Network: Send + Sync {
    /// Connects to `endpoint`, with a timeout.
    fn dial(&self, endpoint: Endpoint) -> Dialling;
}

/// A TCP connection. Dropping it closes it.
pub trait Socket: AsyncRead + AsyncWrite + Unpin + Send {
    /// Queries the kernel for the number of readable bytes, at most 1. Fails with `WouldBlock` if the connection is
    /// idle.
    fn peek(&self) -> io::Result<usize>;
    /// Sends a FIN after the bytes that were written.
    fn half_close(&mut self) -> io::Result<()>;
    /// The state of the connection, or its pending error.
    fn state(&self) -> io::Result<TcpState>;
}

/// The network of this host.
#[derive(Debug, Clone, Copy)]
pub struct Tcp;

impl Network for Tcp {
    fn dial(&self, endpoint: Endpoint) -> Dialling {
        Box::pin(async move {
            let (stream, address) = dial::dial(&endpoint, CONNECT_TIMEOUT).await?;
            Ok((Box::new(stream) as Box<dyn Socket>, address))
        })
    }
}

impl Socket for TcpStream {
    fn peek(&self) -> io::Result<usize> {
        SockRef::from(self).peek(&mut [MaybeUninit::uninit()])
    }

    /// Bypasses Tokio's `shutdown`, which treats ENOTCONN as success. Here it must count as a failure.
    fn half_close(&mut self) -> io::Result<()> {
        SockRef::from(&*self).shutdown(Shutdown::Write)
    }

    fn state(&self) -> io::Result<TcpState> {
        let state = TcpState::of(self)?;
        match self.take_error()? {
            Some(error) => Err(error),
            None => Ok(state),
        }
    }
}

/// Performs the I/O for one connection of the pool.
pub(super) enum Wire {
    Dialling(Dialling),
    Open(OpenWire),
    /// The final event has been delivered to the pool.
    Ended,
}

pub(super) struct OpenWire {
    socket: Box<dyn Socket>,
    /// The text that is being written.
    write_buffer: Vec<u8>,
    /// How much of `write_buffer` the kernel has accepted.
    written_bytes: usize,
    is_half_closed: bool,
    /// The result of the last request, until the pool reads it.
    result: Option<Input>,
}

impl Wire {
    pub(super) fn request(&mut self, request: Request) {
        let Self::Open(open_socket) = self else { return };

        let event = match request {
            Request::Write(text) => {
                open_socket.write_buffer = text;
                open_socket.written_bytes = 0;
                return;
            }
            Request::HalfClose => match open_socket.half_close() {
                Ok(()) => None,
                Err(failure) => Some(Input::Lost(failure)),
            },
            Request::State => match open_socket.socket.state() {
                Ok(tcp_state) => Some(Input::State(tcp_state)),
                Err(error) => Some(Input::Lost(error.into())),
            },
        };

        let has_unreported_failure = matches!(open_socket.result, Some(Input::Lost(_)));
        if !has_unreported_failure {
            open_socket.result = event;
        }
    }

    /// Polls the next event for the pool. With `should_peek`, also queries the kernel directly for a close that the
    /// runtime has not seen yet.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>, should_peek: bool) -> Poll<Input> {
        let event = match self {
            Self::Dialling(connect_future) => match ready!(connect_future.as_mut().poll(cx)) {
                Ok((socket, address)) => {
                    *self = Self::Open(OpenWire::new(socket));
                    Input::Opened(address)
                }
                Err(error) => Input::Lost(Loss::Unreachable(error)),
            },
            Self::Open(open_socket) => match ready!(open_socket.poll(cx, should_peek)) {
                Ok(event) => event,
                Err(failure) => Input::Lost(failure),
            },
            Self::Ended => return Poll::Pending,
        };

        if matches!(event, Input::Fin | Input::Lost(_)) {
            *self = Self::Ended;
        }
        Poll::Ready(event)
    }
}

impl OpenWire {
    fn new(socket: Box<dyn Socket>) -> Self {
        Self { socket, write_buffer: Vec::new(), written_bytes: 0, is_half_closed: false, result: None }
    }

    fn poll(&mut self, cx: &mut Context<'_>, should_peek: bool) -> Poll<Result<Input, Loss>> {
        if let Some(event) = self.result.take() {
            return Poll::Ready(Ok(event));
        }

        // Graphite never sends data, so any completed read ends the connection.
        let mut byte = [0];
        let mut response = ReadBuf::new(&mut byte);
        if Pin::new(&mut self.socket).poll_read(cx, &mut response)?.is_ready() {
            return Poll::Ready(self.ended(response.filled().len()));
        }
        if should_peek && let Some(bytes) = self.peek()? {
            return Poll::Ready(self.ended(bytes));
        }

        self.poll_write(cx)
    }

    fn poll_write(&mut self, cx: &mut Context<'_>) -> Poll<Result<Input, Loss>> {
        if self.write_buffer.is_empty() {
            return Poll::Pending;
        }

        while self.written_bytes < self.write_buffer.len() {
            let remainder = &self.write_buffer[self.written_bytes..];
            let bytes = ready!(Pin::new(&mut self.socket).poll_write(cx, remainder))?;
            if bytes == 0 {
                return Poll::Ready(Err(Loss::Broken(io::ErrorKind::WriteZero.into())));
            }
            self.written_bytes += bytes;
        }

        self.write_buffer = Vec::new();
        self.written_bytes = 0;
        Poll::Ready(Ok(Input::Written))
    }

    /// Handles a read of this many `bytes` from the peer. Zero means a FIN.
    ///
    /// A FIN is a response only if our half-close preceded it and all our bytes were acknowledged. The socket must also
    /// have no pending error, because a process with unread data may send a reset after its FIN.
    fn ended(&self, bytes: usize) -> Result<Input, Loss> {
        if bytes > 0 {
            return Err(Loss::TalksBack);
        }
        if !self.is_half_closed {
            return Err(Loss::ClosedEarly);
        }

        match self.socket.state()?.unacknowledged_bytes {
            0 => Ok(Input::Fin),
            unread_bytes => Err(Loss::ClosedUnread(unread_bytes)),
        }
    }

    fn peek(&self) -> io::Result<Option<usize>> {
        match self.socket.peek() {
            Ok(bytes) => Ok(Some(bytes)),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(None),
            Err(error) => Err(error),
        }
    }

    fn half_close(&mut self) -> Result<(), Loss> {
        // A FIN that has already arrived must not be mistaken for the response.
        if let Some(bytes) = self.peek()? {
            self.ended(bytes)?;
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
    fn pair() -> (Wire, StdStream, StdStream) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let local = StdStream::connect(listener.local_addr().unwrap()).unwrap();
        local.set_nonblocking(true).unwrap();

        let socket = Box::new(TcpStream::from_std(local.try_clone().unwrap()).unwrap());
        let (remote, _) = listener.accept().unwrap();
        (Wire::Open(OpenWire::new(socket)), local, remote)
    }

    async fn next(driver: &mut Wire) -> Input {
        poll_fn(|cx| driver.poll(cx, false)).await
    }

    async fn send_and_half_close(driver: &mut Wire) {
        driver.request(Request::Write(b"a 1 2\n".to_vec()));
        assert!(matches!(next(driver).await, Input::Written));
        driver.request(Request::HalfClose);
    }

    fn reset(remote: StdStream) {
        SockRef::from(&remote).set_linger(Some(Duration::ZERO)).unwrap();
    }

    /// Blocks until the kernel has seen the close, without letting the runtime notice it.
    fn wait_for_end(local: &StdStream) {
        local.set_nonblocking(false).unwrap();
        drop(local.peek(&mut [0]));
        local.set_nonblocking(true).unwrap();
    }

    #[tokio::test]
    async fn a_fin_after_the_half_close_is_a_response() {
        let (mut driver, _local, mut remote) = pair();
        send_and_half_close(&mut driver).await;

        let mut text = String::new();
        remote.read_to_string(&mut text).unwrap();
        drop(remote);

        assert!(matches!(next(&mut driver).await, Input::Fin));
        assert_eq!(text, "a 1 2\n");
    }

    #[tokio::test]
    async fn a_failed_half_close_is_a_loss() {
        let (mut driver, local, remote) = pair();
        reset(remote);
        // This clears the socket's error.
        wait_for_end(&local);
        assert_eq!(local.shutdown(Shutdown::Write).unwrap_err().kind(), io::ErrorKind::NotConnected);

        driver.request(Request::HalfClose);
        assert!(matches!(next(&mut driver).await, Input::Lost(_)));
    }

    #[tokio::test]
    async fn a_fin_that_the_runtime_has_not_seen_is_found() {
        for half_closes in [true, false] {
            let (mut driver, local, remote) = pair();
            drop(remote);
            wait_for_end(&local);

            if half_closes {
                driver.request(Request::HalfClose);
            }
            let event = poll_fn(|cx| Poll::Ready(driver.poll(cx, !half_closes))).await;

            assert!(matches!(event, Poll::Ready(Input::Lost(Loss::ClosedEarly))), "{event:?}");
        }
    }

    #[tokio::test]
    async fn a_fin_before_all_our_bytes_are_acknowledged_is_a_loss() {
        let (mut driver, mut local, remote) = pair();
        while local.write(&[b'x'; 65536]).is_ok() {}

        driver.request(Request::HalfClose);
        remote.shutdown(Shutdown::Write).unwrap();

        assert!(matches!(next(&mut driver).await, Input::Lost(Loss::ClosedUnread(1..))));
    }

    #[tokio::test]
    async fn a_close_with_unread_bytes_is_a_loss() {
        let (mut driver, _local, remote) = pair();
        send_and_half_close(&mut driver).await;

        remote.peek(&mut [0]).unwrap();
        drop(remote);

        assert!(matches!(next(&mut driver).await, Input::Lost(Loss::Broken(_))));
    }

    /// Carbon closes its connections this way, which is why a FIN alone is not a receipt.
    #[tokio::test]
    async fn a_shutdown_with_unread_bytes_looks_like_a_response() {
        let (mut driver, _local, remote) = pair();
        send_and_half_close(&mut driver).await;
        while TcpState::of(&remote).unwrap().received_bytes < 7 {
            tokio::task::yield_now().await;
        }

        remote.shutdown(Shutdown::Both).unwrap();
        assert!(matches!(next(&mut driver).await, Input::Fin));
    }

    #[tokio::test]
    async fn data_after_the_half_close_is_a_loss() {
        let (mut driver, _local, mut remote) = pair();
        send_and_half_close(&mut driver).await;

        remote.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n").unwrap();
        assert!(matches!(next(&mut driver).await, Input::Lost(Loss::TalksBack)));
    }
}
