//! A mock Graphite for the demo. Accepts lines over TCP and counts them by name and timestamp, without storing them.
//!
//! Like carbon, it reads each connection to EOF and responds to a half-close with a FIN, which confirms that it has
//! read every byte.

use anyhow::Result;
use tokio::io::AsyncReadExt;
use tokio::net::{TcpListener, TcpStream};
use tokio_util::sync::CancellationToken;

use crate::demo::ledger::DemoMetricLedger;
use crate::demo::sockets::serve_connections;

/// Read buffer size. A longer line resets the connection.
const READ_BUFFER_BYTES: usize = 64 * 1024;

/// Counts incoming lines in `ledger` until `stop`.
pub(super) async fn serve(
    listener: TcpListener,
    ledger: DemoMetricLedger,
    stop: CancellationToken,
) -> Result<()> {
    serve_connections(listener, stop, |stream| record_connection_lines(stream, ledger.clone())).await
}

/// Counts the lines of one connection. The kernel sends the FIN when the stream is dropped, after the last
/// byte was read.
async fn record_connection_lines(mut stream: TcpStream, ledger: DemoMetricLedger) -> std::io::Result<()> {
    let mut buffer = Vec::with_capacity(READ_BUFFER_BYTES);
    while stream.read_buf(&mut buffer).await? > 0 {
        if let Some(last_newline) = memchr::memrchr(b'\n', &buffer) {
            ledger.record_lines(&buffer[..=last_newline]);
            buffer.drain(..=last_newline);
        }

        if buffer.len() >= READ_BUFFER_BYTES {
            // This makes the kernel send a reset, because a FIN would be a receipt.
            stream.set_zero_linger()?;
            return Err(std::io::Error::other("line too long"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt;

    use super::*;

    /// Runs `test` against a mock Graphite.
    async fn with_graphite(test: impl AsyncFnOnce(std::net::SocketAddr, &DemoMetricLedger)) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let ledger = DemoMetricLedger::default();
        let stop = CancellationToken::new();

        let server = serve(listener, ledger.clone(), stop.clone());
        let client = async {
            test(address, &ledger).await;
            stop.cancel();
        };
        let (result, ()) = tokio::join!(server, client);
        result.unwrap();
    }

    #[tokio::test]
    async fn a_half_close_is_acknowledged_once_every_line_is_counted() {
        with_graphite(async |address, ledger| {
            let mut stream = TcpStream::connect(address).await.unwrap();
            for byte in b"a 1 10\na 1 11\na 1 10\n" {
                stream.write_all(&[*byte]).await.unwrap();
            }
            stream.shutdown().await.unwrap();

            assert_eq!(stream.read(&mut [0; 8]).await.unwrap(), 0, "a FIN");
            assert_eq!((ledger.counts().metrics, ledger.counts().duplicates), (2, 1));
        })
        .await;
    }

    #[tokio::test]
    async fn a_truncated_line_is_not_counted() {
        with_graphite(async |address, ledger| {
            let mut stream = TcpStream::connect(address).await.unwrap();
            stream.write_all(b"a 1 10\na 1 1").await.unwrap();
            stream.shutdown().await.unwrap();

            assert_eq!(stream.read(&mut [0; 8]).await.unwrap(), 0);
            assert_eq!((ledger.counts().metrics, ledger.counts().malformed), (1, 0));
        })
        .await;
    }

    #[tokio::test]
    async fn an_endless_line_gets_no_receipt() {
        with_graphite(async |address, ledger| {
            let mut stream = TcpStream::connect(address).await.unwrap();
            // The reset may arrive while the client still writes.
            drop(stream.write_all(&vec![b'x'; 4 * READ_BUFFER_BYTES]).await);

            assert!(stream.read(&mut [0; 8]).await.is_err(), "a reset");
            assert_eq!(ledger.counts().malformed, 0);
        })
        .await;
    }
}
