//! The write half of a connection. It distinguishes a slow network from a client that has stopped reading.

use std::io;
use std::time::Duration;

use access::tls::{ServerTlsStream, SharedTcpStream};
use forwarder::connect::has_sent_within;
use tokio::io::{AsyncWrite, AsyncWriteExt, WriteHalf};
use tokio::net::TcpStream;
use tokio::net::tcp::OwnedWriteHalf;
use tokio::time::timeout;

/// The writing half of a connection.
pub(super) trait ConnectionWriteHalf {
    fn stream(&mut self) -> &mut (impl AsyncWrite + Unpin + Send);

    /// The underlying socket.
    fn socket(&self) -> Option<&TcpStream> {
        None
    }
}

/// The client has stopped reading, although its connection is still open.
#[derive(Debug)]
pub(super) struct WriteTimeoutError;

/// Writes and flushes `bytes`. The outer result is an error if the client reads nothing for `write_timeout`, and the
/// inner one if the connection fails.
pub(super) async fn write_all_with_stall_timeout(
    writer: &mut impl ConnectionWriteHalf,
    mut bytes: &[u8],
    write_timeout: Duration,
) -> Result<io::Result<()>, WriteTimeoutError> {
    loop {
        let write = async {
            writer.stream().write_all_buf(&mut bytes).await?;
            // TLS may hold back data until it is flushed.
            writer.stream().flush().await
        };
        if let Ok(result) = timeout(write_timeout, write).await {
            return Ok(result);
        }

        // Check only the second half of the timeout, because the first bytes are sent even if the client is not
        // reading.
        let progress_window = write_timeout / 2;
        let is_making_progress = writer
            .socket()
            .is_some_and(|socket| has_sent_within(socket, progress_window));
        if !is_making_progress {
            return Err(WriteTimeoutError);
        }
    }
}

impl ConnectionWriteHalf for OwnedWriteHalf {
    fn stream(&mut self) -> &mut (impl AsyncWrite + Unpin + Send) {
        self
    }

    fn socket(&self) -> Option<&TcpStream> {
        Some(self.as_ref())
    }
}

/// The writing half of a TLS session.
pub(super) struct TlsWriter {
    pub(super) half: WriteHalf<ServerTlsStream>,
    pub(super) socket: SharedTcpStream,
}

impl ConnectionWriteHalf for TlsWriter {
    fn stream(&mut self) -> &mut (impl AsyncWrite + Unpin + Send) {
        &mut self.half
    }

    fn socket(&self) -> Option<&TcpStream> {
        Some(self.socket.as_ref())
    }
}

#[cfg(any(test, feature = "test-util"))]
impl ConnectionWriteHalf for WriteHalf<tokio::io::DuplexStream> {
    fn stream(&mut self) -> &mut (impl AsyncWrite + Unpin + Send) {
        self
    }
}

#[cfg(test)]
mod tests {
    use socket2::SockRef;
    use tokio::io::{AsyncReadExt, DuplexStream};
    use tokio::net::TcpListener;

    use super::*;

    impl ConnectionWriteHalf for DuplexStream {
        fn stream(&mut self) -> &mut (impl AsyncWrite + Unpin + Send) {
            self
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_write_continues_while_it_makes_progress() {
        const PART_BYTES: usize = 100_000;
        let write_timeout = Duration::from_secs(600);
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (server, _) = listener.accept().await.unwrap();
        SockRef::from(&server).set_send_buffer_size(PART_BYTES).unwrap();
        let (_reader, mut writer) = server.into_split();

        let reads = async {
            for _ in 0..20 {
                tokio::time::sleep(write_timeout / 4).await;
                client.read_exact(&mut vec![0; PART_BYTES]).await.unwrap();
            }
        };
        let writes = async {
            write_all_with_stall_timeout(&mut writer, &vec![0; 20 * PART_BYTES], write_timeout)
                .await
                .unwrap()
                .unwrap()
        };
        tokio::join!(reads, writes);
    }
}
