//! The simulated WAN link between the two regions: a TCP proxy with transatlantic latency that can be cut and restored.
//!
//! During an outage, no data passes. The proxy resets open connections, and new connections hang as they would with
//! total packet loss. Data in transit is lost, even in the middle of a frame.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::Result;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use crate::demo::sockets::serve_connections;

/// The delay in each direction, as between the US east coast and Frankfurt.
pub(crate) const ONE_WAY_LATENCY: Duration = Duration::from_millis(40);
/// Maximum chunk size.
const MAX_CHUNK_BYTES: usize = 16 * 1024;
/// Maximum number of chunks in transit per direction. At 40 ms, this allows 100 MB/s.
const MAX_CHUNKS_IN_TRANSIT: usize = 256;
/// How long a new connection hangs during an outage before the proxy resets it.
const OUTAGE_CONNECT_TIMEOUT: Duration = Duration::from_secs(30);

/// A handle to the link. Clones control the same link.
#[derive(Debug, Clone, Default)]
pub(crate) struct SimulatedWan {
    is_cut: watch::Sender<bool>,
    forwarded_bytes: Arc<AtomicU64>,
}

impl SimulatedWan {
    pub(crate) fn start_outage(&self) {
        self.is_cut.send_replace(true);
    }

    pub(crate) fn end_outage(&self) {
        self.is_cut.send_replace(false);
    }

    pub(crate) fn is_cut(&self) -> bool {
        *self.is_cut.borrow()
    }

    /// The number of bytes that have reached the upstream so far.
    pub(super) fn forwarded_bytes(&self) -> u64 {
        self.forwarded_bytes.load(Ordering::Relaxed)
    }

    /// Forwards every connection on `listener` to `upstream`, until `stop`.
    pub(super) async fn serve(
        self,
        listener: TcpListener,
        upstream: SocketAddr,
        stop: CancellationToken,
    ) -> Result<()> {
        serve_connections(listener, stop, |client| self.clone().proxy_connection(client, upstream)).await
    }

    async fn proxy_connection(self, mut client: TcpStream, upstream: SocketAddr) -> std::io::Result<()> {
        let mut outage = self.is_cut.subscribe();
        let is_up = timeout(OUTAGE_CONNECT_TIMEOUT, outage.wait_for(|is_cut| !is_cut))
            .await
            .is_ok();
        if !is_up {
            // The kernel now sends RST instead of FIN when the stream is dropped.
            return client.set_zero_linger();
        }

        let mut upstream = TcpStream::connect(upstream).await?;
        client.set_nodelay(true)?;
        upstream.set_nodelay(true)?;

        let must_reset = {
            let (from_client, to_client) = client.split();
            let (from_upstream, to_upstream) = upstream.split();
            let outbound = copy_with_latency(from_client, to_upstream, Some(&self.forwarded_bytes));
            let inbound = copy_with_latency(from_upstream, to_client, None);
            tokio::select! {
                biased;
                _ = outage.wait_for(|is_cut| *is_cut) => true,
                result = async { tokio::try_join!(outbound, inbound) } => result.is_err(),
            }
        };

        if must_reset {
            client.set_zero_linger()?;
            upstream.set_zero_linger()?;
        }
        Ok(())
    }
}

/// Copies one direction until its half-close. Each chunk arrives after [`ONE_WAY_LATENCY`].
async fn copy_with_latency(
    mut reader: impl AsyncRead + Unpin,
    mut writer: impl AsyncWrite + Unpin,
    byte_counter: Option<&AtomicU64>,
) -> std::io::Result<()> {
    let (chunk_sender, mut chunk_receiver) = mpsc::channel(MAX_CHUNKS_IN_TRANSIT);

    let read_loop = async move {
        loop {
            let mut chunk = Vec::with_capacity(MAX_CHUNK_BYTES);
            let is_eof = reader.read_buf(&mut chunk).await? == 0;

            let arrives_at = Instant::now() + ONE_WAY_LATENCY;
            let send_result = chunk_sender.send((arrives_at, chunk)).await;
            if is_eof || send_result.is_err() {
                return Ok(());
            }
        }
    };

    let write_loop = async {
        while let Some((arrives_at, chunk)) = chunk_receiver.recv().await {
            sleep_until(arrives_at).await;
            writer.write_all(&chunk).await?;
            if let Some(byte_counter) = byte_counter {
                byte_counter.fetch_add(chunk.len() as u64, Ordering::Relaxed);
            }
        }
        writer.shutdown().await
    };

    tokio::try_join!(read_loop, write_loop)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    /// Runs `test` with a link, the address of its proxy and the upstream's listener.
    async fn with_link(test: impl AsyncFnOnce(&SimulatedWan, SocketAddr, &TcpListener)) {
        let proxy_listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let upstream_listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let proxy_address = proxy_listener.local_addr().unwrap();
        let upstream_address = upstream_listener.local_addr().unwrap();
        let link = SimulatedWan::default();
        let stop = CancellationToken::new();

        let proxy = link.clone().serve(proxy_listener, upstream_address, stop.clone());
        let client = async {
            test(&link, proxy_address, &upstream_listener).await;
            stop.cancel();
        };
        let (result, ()) = tokio::join!(proxy, timeout(OUTAGE_CONNECT_TIMEOUT, client).map(Result::unwrap));
        result.unwrap();
    }

    #[tokio::test]
    async fn bytes_and_half_closes_pass_both_ways() {
        with_link(async |link, proxy_address, upstream_listener| {
            let mut client = TcpStream::connect(proxy_address).await.unwrap();
            let (mut upstream, _) = upstream_listener.accept().await.unwrap();

            client.write_all(b"there").await.unwrap();
            client.shutdown().await.unwrap();
            let mut text = String::new();
            upstream.read_to_string(&mut text).await.unwrap();
            assert_eq!(text, "there");

            upstream.write_all(b"back").await.unwrap();
            drop(upstream);
            text.clear();
            client.read_to_string(&mut text).await.unwrap();
            assert_eq!(text, "back");
            assert_eq!(link.forwarded_bytes(), 5);
        })
        .await;
    }

    #[tokio::test]
    async fn an_outage_resets_both_ends_and_new_connections_hang_until_it_ends() {
        with_link(async |link, proxy_address, upstream_listener| {
            let mut client = TcpStream::connect(proxy_address).await.unwrap();
            let (mut upstream, _) = upstream_listener.accept().await.unwrap();

            link.start_outage();
            assert!(link.is_cut());
            assert_eq!(client.read_u8().await.unwrap_err().kind(), std::io::ErrorKind::ConnectionReset);
            assert_eq!(upstream.read_u8().await.unwrap_err().kind(), std::io::ErrorKind::ConnectionReset);

            let mut client = TcpStream::connect(proxy_address).await.unwrap();
            client.write_all(b"x").await.unwrap();
            assert!(upstream_listener.accept().now_or_never().is_none());

            link.end_outage();
            let (mut upstream, _) = upstream_listener.accept().await.unwrap();
            assert_eq!(upstream.read_u8().await.unwrap(), b'x');
        })
        .await;
    }
}
