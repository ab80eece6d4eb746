//! The read half of a connection. It can detect a disconnect even while the session is not reading.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use access::tls::{ServerTlsStream, SharedTcpStream, wait_for_peer_close};
use tokio::io::{AsyncRead, ReadBuf, ReadHalf};
use tokio::net::tcp::OwnedReadHalf;

use super::writer::TlsWriter;

/// The reading half of a connection.
pub(super) trait ConnectionReadHalf: AsyncRead + Unpin + Sync {
    /// Waits until the client closes its side or the connection fails, even if there is unread data. Never completes
    /// for a stream without a socket. Cancel-safe.
    fn wait_for_disconnect(&self) -> impl Future<Output = ()> + Send {
        std::future::pending()
    }
}

impl ConnectionReadHalf for OwnedReadHalf {
    async fn wait_for_disconnect(&self) {
        wait_for_peer_close(self.as_ref()).await;
    }
}

/// The reading half of a TLS session.
pub(super) struct TlsReader {
    half: ReadHalf<ServerTlsStream>,
    socket: SharedTcpStream,
}

/// Splits a TLS session into its two halves.
pub(super) fn split_tls_stream(stream: ServerTlsStream) -> (TlsReader, TlsWriter) {
    let socket = stream.get_ref().0.clone();
    let (read_half, write_half) = tokio::io::split(stream);
    let reader = TlsReader { half: read_half, socket: socket.clone() };
    let writer = TlsWriter { half: write_half, socket };
    (reader, writer)
}

impl AsyncRead for TlsReader {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.half).poll_read(cx, buf)
    }
}

impl ConnectionReadHalf for TlsReader {
    async fn wait_for_disconnect(&self) {
        wait_for_peer_close(self.socket.as_ref()).await;
    }
}

#[cfg(test)]
impl ConnectionReadHalf for tokio::io::Chain<&[u8], tokio::io::Repeat> {}

#[cfg(any(test, feature = "test-util"))]
impl ConnectionReadHalf for ReadHalf<tokio::io::DuplexStream> {}

#[cfg(test)]
impl ConnectionReadHalf for &[u8] {}
