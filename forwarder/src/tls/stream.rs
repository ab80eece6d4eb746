//! An established TLS session that adds explanations to its errors.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::client;

use super::client_cert::ClientCertResolver;
use super::explain;

/// A TLS session with an upstream.
#[derive(Debug)]
pub struct TlsStream {
    inner: client::TlsStream<TcpStream>,
    client_cert: Arc<ClientCertResolver>,
    /// Whether nothing was read from the peer yet.
    awaits_first_read: bool,
}

impl TlsStream {
    pub(super) fn new(inner: client::TlsStream<TcpStream>, client_cert: Arc<ClientCertResolver>) -> Self {
        Self { inner, client_cert, awaits_first_read: true }
    }

    /// The underlying socket. Do not write to it directly.
    pub fn socket(&self) -> &TcpStream {
        self.inner.get_ref().0
    }

    fn explain_error<T>(&self, result: io::Result<T>) -> io::Result<T> {
        result
            .map_err(|error| explain::explain_session_error(error, &self.client_cert, self.awaits_first_read))
    }
}

impl AsyncRead for TlsStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let initial_length = buf.filled().len();
        let result = ready!(Pin::new(&mut self.inner).poll_read(cx, buf));
        let result = self.explain_error(result);

        if buf.filled().len() != initial_length {
            self.awaits_first_read = false;
        }
        Poll::Ready(result)
    }
}

impl AsyncWrite for TlsStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let result = ready!(Pin::new(&mut self.inner).poll_write(cx, buf));
        Poll::Ready(self.explain_error(result))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let result = ready!(Pin::new(&mut self.inner).poll_write_vectored(cx, bufs));
        Poll::Ready(self.explain_error(result))
    }

    fn is_write_vectored(&self) -> bool {
        self.inner.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let result = ready!(Pin::new(&mut self.inner).poll_flush(cx));
        Poll::Ready(self.explain_error(result))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let result = ready!(Pin::new(&mut self.inner).poll_shutdown(cx));
        Poll::Ready(self.explain_error(result))
    }
}
