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

use crate::demo::sockets::serve_each;

/// The delay in each direction, as between the US east coast and Frankfurt.
pub(crate) const ONE_WAY: Duration = Duration::from_millis(40);
/// Maximum chunk size.
const CHUNK_BYTES: usize = 16 * 1024;
/// Maximum number of chunks in transit per direction. At 40 ms, this allows 100 MB/s.
const CHUNKS: usize = 256;
/// How long a new connection hangs during an outage before the proxy resets it.
const HANG_MAX: Duration = Duration::from_secs(30);

/// A handle to the link. Clones control the same link.
#[derive(Debug, Clone, Default)]
pub(crate) struct DemoLink {
    cut: watch::Sender<bool>,
    carried: Arc<AtomicU64>,
}

impl DemoLink {
    pub(crate) fn cut(&self) {
        self.cut.send_replace(true);
    }

    pub(crate) fn restore(&self) {
        self.cut.send_replace(false);
    }

    pub(crate) fn is_cut(&self) -> bool {
        *self.cut.borrow()
    }

    /// The number of bytes that have arrived at the far end so far.
    pub(super) fn carried_bytes(&self) -> u64 {
        self.carried.load(Ordering::Relaxed)
    }

    /// Forwards every connection on `listener` to `upstream`, until `stop`.
    pub(super) async fn serve(
        self,
        listener: TcpListener,
        upstream: SocketAddr,
        stop: CancellationToken,
    ) -> Result<()> {
        serve_each(listener, stop, |client| self.clone().connect(client, upstream)).await
    }

    async fn connect(self, mut client: TcpStream, upstream: SocketAddr) -> std::io::Result<()> {
        let mut cut = self.cut.subscribe();
        let is_whole = timeout(HANG_MAX, cut.wait_for(|cut| !cut)).await.is_ok();
        if !is_whole {
            // The kernel now sends RST instead of FIN when the stream is dropped.
            return client.set_zero_linger();
        }
        let mut upstream = TcpStream::connect(upstream).await?;
        client.set_nodelay(true)?;
        upstream.set_nodelay(true)?;
        let was_cut = {
            let (from_client, to_client) = client.split();
            let (from_upstream, to_upstream) = upstream.split();
            let there = carry(from_client, to_upstream, Some(&self.carried));
            let back = carry(from_upstream, to_client, None);
            tokio::select! {
                biased;
                _ = cut.wait_for(|cut| *cut) => true,
                ended = async { tokio::try_join!(there, back) } => ended.is_err(),
            }
        };
        if was_cut {
            client.set_zero_linger()?;
            upstream.set_zero_linger()?;
        }
        Ok(())
    }
}

/// Copies one direction until its half-close. Each chunk arrives after [`ONE_WAY`].
async fn carry(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    carried: Option<&AtomicU64>,
) -> std::io::Result<()> {
    let (leaving, mut arriving) = mpsc::channel(CHUNKS);
    let reading = async move {
        loop {
            let mut chunk = Vec::with_capacity(CHUNK_BYTES);
            let is_at_end = from.read_buf(&mut chunk).await? == 0;
            let lands_at = Instant::now() + ONE_WAY;
            if leaving.send((lands_at, chunk)).await.is_err() || is_at_end {
                return Ok(());
            }
        }
    };
    let writing = async {
        while let Some((lands_at, chunk)) = arriving.recv().await {
            sleep_until(lands_at).await;
            to.write_all(&chunk).await?;
            if let Some(carried) = carried {
                carried.fetch_add(chunk.len() as u64, Ordering::Relaxed);
            }
        }
        to.shutdown().await
    };
    tokio::try_join!(reading, writing).map(|((), ())| ())
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    /// Runs `test` with a link, the address of its near end and the listener at its far end.
    async fn with_link(test: impl AsyncFnOnce(&DemoLink, SocketAddr, &TcpListener)) {
        let near = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let far = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (near_address, far_address) = (near.local_addr().unwrap(), far.local_addr().unwrap());
        let (link, stop) = (DemoLink::default(), CancellationToken::new());
        let testing = async {
            test(&link, near_address, &far).await;
            stop.cancel();
        };
        let (served, ()) = tokio::join!(
            link.clone().serve(near, far_address, stop.clone()),
            timeout(HANG_MAX, testing).map(|done| done.unwrap())
        );
        served.unwrap();
    }

    #[tokio::test]
    async fn bytes_and_half_closes_pass_both_ways() {
        with_link(async |link, near, far| {
            let mut client = TcpStream::connect(near).await.unwrap();
            let (mut upstream, _) = far.accept().await.unwrap();
            client.write_all(b"there").await.unwrap();
            client.shutdown().await.unwrap();
            let mut heard = String::new();
            upstream.read_to_string(&mut heard).await.unwrap();
            assert_eq!(heard, "there");
            upstream.write_all(b"back").await.unwrap();
            drop(upstream);
            heard.clear();
            client.read_to_string(&mut heard).await.unwrap();
            assert_eq!(heard, "back");
            assert_eq!(link.carried_bytes(), 5);
        })
        .await;
    }

    #[tokio::test]
    async fn an_outage_resets_both_ends_and_new_connections_hang_until_it_ends() {
        with_link(async |link, near, far| {
            let mut client = TcpStream::connect(near).await.unwrap();
            let (mut upstream, _) = far.accept().await.unwrap();
            link.cut();
            assert!(link.is_cut());
            assert!(
                client
                    .read_u8()
                    .await
                    .is_err_and(|error| error.kind() == std::io::ErrorKind::ConnectionReset)
            );
            assert!(
                upstream
                    .read_u8()
                    .await
                    .is_err_and(|error| error.kind() == std::io::ErrorKind::ConnectionReset)
            );
            let mut client = TcpStream::connect(near).await.unwrap();
            client.write_all(b"x").await.unwrap();
            assert!(far.accept().now_or_never().is_none());
            link.restore();
            let (mut upstream, _) = far.accept().await.unwrap();
            assert_eq!(upstream.read_u8().await.unwrap(), b'x');
        })
        .await;
    }
}
