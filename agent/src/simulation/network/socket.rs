//! The client end of a simulated TCP connection.

use std::io::{self, ErrorKind};
use std::pin::Pin;
use std::task::{Context, Poll};

use forwarder::connect::TcpState;
use forwarder::sink::graphite::GraphiteSocket;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Instant;

use super::{SimulatedConnection, SimulatedNetwork, SocketEnd};

/// The client socket used by the code under test.
pub(super) struct SimulatedSocket {
    pub(super) network: SimulatedNetwork,
    pub(super) id: u64,
}

impl SimulatedSocket {
    /// Runs `operation` with the connection and its buffer size, unless the socket has an error.
    fn with_connection<T>(
        &self,
        operation: impl FnOnce(&mut SimulatedConnection, usize) -> T,
    ) -> io::Result<T> {
        self.network.update_state(|state| {
            let connection = state.connections.get_mut(&self.id).unwrap();
            match connection.end {
                Some(SocketEnd::Reset) => return Err(ErrorKind::ConnectionReset.into()),
                Some(SocketEnd::TimedOut) => return Err(ErrorKind::TimedOut.into()),
                Some(SocketEnd::Fin) | None => {}
            }

            let had_pending_output = connection.has_pending_output();
            let result = operation(connection, state.scenario.buffer_bytes);
            if !had_pending_output && connection.has_pending_output() {
                state.wake_sender(self.id, Instant::now());
            }
            Ok(result)
        })
    }
}

impl GraphiteSocket for SimulatedSocket {
    fn peek(&self) -> io::Result<usize> {
        let is_eof = self.with_connection(|connection, _| connection.end.is_some())?;
        if is_eof {
            Ok(0)
        } else {
            Err(ErrorKind::WouldBlock.into())
        }
    }

    fn half_close(&mut self) -> io::Result<()> {
        self.with_connection(|connection, _| {
            connection.is_fin_unsent = true;
            connection.state.unacknowledged_bytes += 1;
        })
    }

    fn take_error_or_tcp_state(&self) -> io::Result<TcpState> {
        self.with_connection(|connection, _| connection.state)
    }
}

impl AsyncRead for SimulatedSocket {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, _: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.with_connection(|connection, _| {
            connection.waker = Some(cx.waker().clone());
            if connection.end.is_some() {
                Poll::Ready(Ok(()))
            } else {
                Poll::Pending
            }
        })?
    }
}

impl AsyncWrite for SimulatedSocket {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.with_connection(|connection, buffer_bytes| {
            let free_bytes = buffer_bytes - usize::try_from(connection.state.unacknowledged_bytes).unwrap();
            let written_bytes = bytes.len().min(free_bytes);
            connection.send_buffer.extend_from_slice(&bytes[..written_bytes]);
            connection.state.unacknowledged_bytes += written_bytes as u64;

            connection.waker = Some(cx.waker().clone());
            if written_bytes > 0 {
                Poll::Ready(Ok(written_bytes))
            } else {
                Poll::Pending
            }
        })?
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(self.half_close())
    }
}

/// The kernel still sends the buffered data, followed by a FIN.
impl Drop for SimulatedSocket {
    fn drop(&mut self) {
        self.half_close().ok();
        self.network.update_state(|state| {
            state.connections.get_mut(&self.id).unwrap().is_dropped = true;
            state.remove_if_closed(self.id);
        });
    }
}
