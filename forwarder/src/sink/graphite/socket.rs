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

    /// Bypasses Tokio's `shutdown`, which treats ENOTCONN as success. Here it must count as a loss.
    fn half_close(&mut self) -> io::Result<()> {
        SockRef::from(&*self).shutdown(Shutdown::Write)
    }

    fn state(&self) -> io::Result<TcpState> {
        let state = TcpState::of(self)?;
        self.take_error()?.map_or(Ok(state), Err)
    }
}

/// One connection of the pool.
pub(super) enum Wire {
    Dialling(Dialling),
    Open(OpenWire),
    /// The final input has been delivered to the pool.
    Ended,
}

pub(super) struct OpenWire {
    socket: Box<dyn Socket>,
    /// The text that is being written, and how much of it is written.
    text: (Vec<u8>, usize),
    is_half_closed: bool,
    /// The result of the last request, until the pool reads it.
    result: Option<Input>,
}

impl Wire {
    pub(super) fn request(&mut self, request: Request) {
        let Self::Open(wire) = self else { return };
        let result = match request {
            Request::Write(text) => return wire.text = (text, 0),
            Request::HalfClose => wire.half_close().err().map(Input::Lost),
            Request::State => {
                Some(wire.socket.state().map_or_else(|error| Input::Lost(error.into()), Input::State))
            }
        };
        if !matches!(wire.result, Some(Input::Lost(_))) {
            wire.result = result;
        }
    }

    /// Polls the next input for the pool. With `peeks`, also queries the kernel directly for a close that the runtime
    /// has not seen yet.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>, peeks: bool) -> Poll<Input> {
        let input = match self {
            Self::Dialling(dialling) => match ready!(dialling.as_mut().poll(cx)) {
                Ok((socket, address)) => {
                    *self = Self::Open(OpenWire {
                        socket,
                        text: Default::default(),
                        is_half_closed: false,
                        result: None,
                    });
                    Input::Opened(address)
                }
                Err(error) => Input::Lost(Loss::Unreachable(error)),
            },
            Self::Open(wire) => ready!(wire.poll(cx, peeks)).unwrap_or_else(Input::Lost),
            Self::Ended => return Poll::Pending,
        };
        if matches!(input, Input::Fin | Input::Lost(_)) {
            *self = Self::Ended;
        }
        Poll::Ready(input)
    }
}

impl OpenWire {
    fn poll(&mut self, cx: &mut Context<'_>, peeks: bool) -> Poll<Result<Input, Loss>> {
        if let Some(result) = self.result.take() {
            return Poll::Ready(Ok(result));
        }
        let mut byte = [0];
        let mut answer = ReadBuf::new(&mut byte);
        if Pin::new(&mut self.socket).poll_read(cx, &mut answer)?.is_ready() {
            return Poll::Ready(self.ended(answer.filled().len()));
        }
        if peeks && let Some(bytes) = self.peek()? {
            return Poll::Ready(self.ended(bytes));
        }
        self.poll_write(cx)
    }

    fn poll_write(&mut self, cx: &mut Context<'_>) -> Poll<Result<Input, Loss>> {
        let (text, written) = &mut self.text;
        if text.is_empty() {
            return Poll::Pending;
        }
        while *written < text.len() {
            match ready!(Pin::new(&mut self.socket).poll_write(cx, &text[*written..]))? {
                0 => return Poll::Ready(Err(Loss::Broken(io::ErrorKind::WriteZero.into()))),
                bytes => *written += bytes,
            }
        }
        self.text = Default::default();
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
            unread => Err(Loss::ClosedUnread(unread)),
        }
    }

    fn peek(&self) -> io::Result<Option<usize>> {
        match self.socket.peek() {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(None),
            peeked => peeked.map(Some),
        }
    }

    fn half_close(&mut self) -> Result<(), Loss> {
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

    /// Returns an open wire, a second handle to its socket, and the peer's socket.
    fn pair() -> (Wire, StdStream, StdStream) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let near = StdStream::connect(listener.local_addr().unwrap()).unwrap();
        near.set_nonblocking(true).unwrap();
        let socket = Box::new(TcpStream::from_std(near.try_clone().unwrap()).unwrap());
        let wire = OpenWire { socket, text: Default::default(), is_half_closed: false, result: None };
        (Wire::Open(wire), near, listener.accept().unwrap().0)
    }

    async fn next(wire: &mut Wire) -> Input {
        poll_fn(|cx| wire.poll(cx, false)).await
    }

    async fn send_and_half_close(wire: &mut Wire) {
        wire.request(Request::Write(b"a 1 2\n".to_vec()));
        assert!(matches!(next(wire).await, Input::Written));
        wire.request(Request::HalfClose);
    }

    fn reset(far: StdStream) {
        SockRef::from(&far).set_linger(Some(Duration::ZERO)).unwrap();
    }

    /// Blocks until the kernel has seen the close, without letting the runtime notice it.
    fn wait_for_end(near: &StdStream) {
        near.set_nonblocking(false).unwrap();
        drop(near.peek(&mut [0]));
        near.set_nonblocking(true).unwrap();
    }

    #[tokio::test]
    async fn a_fin_after_the_half_close_is_a_response() {
        let (mut wire, _near, mut far) = pair();
        send_and_half_close(&mut wire).await;
        let mut text = String::new();
        far.read_to_string(&mut text).unwrap();
        drop(far);
        assert!(matches!(next(&mut wire).await, Input::Fin));
        assert_eq!(text, "a 1 2\n");
    }

    #[tokio::test]
    async fn a_failed_half_close_is_a_loss() {
        let (mut wire, near, far) = pair();
        reset(far);
        // This clears the socket's error.
        wait_for_end(&near);
        assert_eq!(near.shutdown(Shutdown::Write).unwrap_err().kind(), io::ErrorKind::NotConnected);
        wire.request(Request::HalfClose);
        assert!(matches!(next(&mut wire).await, Input::Lost(_)));
    }

    #[tokio::test]
    async fn a_fin_that_the_runtime_has_not_seen_is_found() {
        for half_closes in [true, false] {
            let (mut wire, near, far) = pair();
            drop(far);
            wait_for_end(&near);
            if half_closes {
                wire.request(Request::HalfClose);
            }
            let input = poll_fn(|cx| Poll::Ready(wire.poll(cx, !half_closes))).await;
            assert!(matches!(input, Poll::Ready(Input::Lost(Loss::ClosedEarly))), "{input:?}");
        }
    }

    #[tokio::test]
    async fn a_fin_before_all_our_bytes_are_acknowledged_is_a_loss() {
        let (mut wire, mut near, far) = pair();
        while near.write(&[b'x'; 65536]).is_ok() {}
        wire.request(Request::HalfClose);
        far.shutdown(Shutdown::Write).unwrap();
        assert!(matches!(next(&mut wire).await, Input::Lost(Loss::ClosedUnread(1..))));
    }

    #[tokio::test]
    async fn a_close_with_unread_bytes_is_a_loss() {
        let (mut wire, _near, far) = pair();
        send_and_half_close(&mut wire).await;
        far.peek(&mut [0]).unwrap();
        drop(far);
        assert!(matches!(next(&mut wire).await, Input::Lost(Loss::Broken(_))));
    }

    /// Carbon closes its connections this way, which is why a FIN needs a verdict.
    #[tokio::test]
    async fn a_shutdown_with_unread_bytes_looks_like_a_response() {
        let (mut wire, _near, far) = pair();
        send_and_half_close(&mut wire).await;
        while TcpState::of(&far).unwrap().received_bytes < 7 {
            tokio::task::yield_now().await;
        }
        far.shutdown(Shutdown::Both).unwrap();
        assert!(matches!(next(&mut wire).await, Input::Fin));
    }

    #[tokio::test]
    async fn data_after_the_half_close_is_a_loss() {
        let (mut wire, _near, mut far) = pair();
        send_and_half_close(&mut wire).await;
        far.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n").unwrap();
        assert!(matches!(next(&mut wire).await, Input::Lost(Loss::TalksBack)));
    }
}
