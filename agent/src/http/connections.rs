//! Limits HTTP connections. At the limit, a new connection evicts the one that has been idle the longest, so idle
//! clients cannot lock others out.

use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::clients::network::with_a_share;

/// The open connections.
#[derive(Debug, Default)]
pub(super) struct Connections(Vec<Arc<Connection>>);

/// An open connection. The task that serves it holds a reference until the connection closes.
#[derive(Debug)]
pub(super) struct Connection {
    /// `None` for loopback, which is exempt from the per-client limit.
    network: Option<IpAddr>,
    /// The number of requests in progress, and when the last one finished.
    requests: Mutex<(usize, Instant)>,
    closed: CancellationToken,
}

/// Keeps a connection marked as busy until this value is dropped.
#[derive(Debug)]
pub(super) struct Answering(Arc<Connection>);

impl Connections {
    /// Registers a connection from `peer`. The limit is `most` connections in total, and a quarter of that per client.
    /// Returns `None` if a limit is reached and no connection is idle.
    pub(super) fn open(&mut self, peer: IpAddr, most: usize) -> Option<Arc<Connection>> {
        // A connection with no other reference has closed.
        self.0.retain(|open| Arc::strong_count(open) > 1);
        let network = with_a_share(peer);
        let is_its = |open: &Connection| open.network == network;
        let its = self.0.iter().filter(|open| is_its(open)).count();
        if network.is_some() && its >= (most / 4).max(1) {
            self.close_oldest_idle(is_its)?;
        } else if self.0.len() >= most {
            self.close_oldest_idle(|_| true)?;
        }
        let requests = Mutex::new((0, Instant::now()));
        let connection = Arc::new(Connection { network, requests, closed: CancellationToken::new() });
        self.0.push(Arc::clone(&connection));
        Some(connection)
    }

    fn close_oldest_idle(&mut self, is_meant: impl Fn(&Connection) -> bool) -> Option<()> {
        let meant = self.0.iter().enumerate().filter(|(_, open)| is_meant(open));
        let ((0, _), oldest) = meant.map(|(at, open)| (*open.requests.lock(), at)).min()? else {
            return None;
        };
        self.0.swap_remove(oldest).closed.cancel();
        Some(())
    }
}

impl Connection {
    /// Waits until this connection is evicted. Cancel-safe.
    pub(super) async fn closed(&self) {
        self.closed.cancelled().await;
    }

    /// Marks the connection as busy until the returned value is dropped.
    pub(super) fn answer(self: &Arc<Self>) -> Answering {
        self.requests.lock().0 += 1;
        Answering(Arc::clone(self))
    }
}

impl Drop for Answering {
    fn drop(&mut self) {
        let mut requests = self.0.requests.lock();
        *requests = (requests.0 - 1, Instant::now());
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::advance;

    use super::*;

    const MOST: usize = 1024;
    const OF_CLIENT: usize = MOST / 4;

    fn peer(number: usize) -> IpAddr {
        IpAddr::V4(u32::try_from(number).unwrap().into())
    }

    /// Opens `count` connections from one client, a millisecond apart.
    async fn opened(connections: &mut Connections, client: usize, count: usize) -> Vec<Arc<Connection>> {
        let mut opened = Vec::new();
        for _ in 0..count {
            opened.extend(connections.open(peer(client), MOST));
            advance(Duration::from_millis(1)).await;
        }
        opened
    }

    fn closed(connections: &[Arc<Connection>]) -> Vec<usize> {
        (0..connections.len()).filter(|&at| connections[at].closed.is_cancelled()).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_over_its_limit_loses_its_oldest_connections() {
        let mut connections = Connections::default();
        let others = opened(&mut connections, 1, 10).await;
        let its = opened(&mut connections, 2, OF_CLIENT + 3).await;
        assert_eq!((closed(&others), closed(&its)), (vec![], vec![0, 1, 2]));
        drop(its);
        assert!(connections.open(peer(2), MOST).is_some());
        assert_eq!(connections.0.len(), 11, "clients without a connection are forgotten");
    }

    #[tokio::test(start_paused = true)]
    async fn the_connection_idle_for_longest_is_closed_first() {
        let mut connections = Connections::default();
        let mut all = Vec::new();
        for client in 0..MOST {
            all.extend(opened(&mut connections, client, 1).await);
        }
        let answering = all[0].answer();
        drop(all[1].answer());
        let next = opened(&mut connections, MOST, 2).await;
        assert_eq!((next.len(), closed(&all)), (2, vec![2, 3]));
        drop(answering);
    }

    #[tokio::test(start_paused = true)]
    async fn a_connection_is_never_closed_during_a_request() {
        let mut connections = Connections::default();
        let busy = opened(&mut connections, 1, OF_CLIENT).await;
        let answering: Vec<Answering> = busy.iter().map(|connection| connection.answer()).collect();
        assert!(connections.open(peer(1), MOST).is_none());
        assert!(connections.open(peer(2), MOST).is_some());
        assert_eq!(closed(&busy), vec![0; 0]);
        drop(answering);
    }
}
