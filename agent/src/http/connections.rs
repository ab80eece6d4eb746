//! Limits HTTP connections. At the limit, a new connection evicts the one that has been idle the longest, so idle
//! clients cannot lock others out.

use std::net::IpAddr;
use std::sync::Arc;

use access::clients::network::quota_network;
use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// The open connections.
#[derive(Debug, Default)]
pub(super) struct HttpConnectionLimiter(Vec<Arc<TrackedHttpConnection>>);

/// An open connection. The task that serves it holds a reference until the connection closes.
#[derive(Debug)]
pub(super) struct TrackedHttpConnection {
    /// `None` for loopback, which is exempt from the per-client limit.
    network: Option<IpAddr>,
    activity: Mutex<HttpConnectionActivity>,
    eviction: CancellationToken,
}

/// Whether a connection is busy, or since when it has been idle.
#[derive(Debug)]
struct HttpConnectionActivity {
    requests_in_progress: usize,
    /// When the last request finished, or when the connection opened if none has.
    idle_since: Instant,
}

/// Keeps a connection marked as busy until this value is dropped.
#[derive(Debug)]
pub(super) struct ActiveRequestGuard(Arc<TrackedHttpConnection>);

impl HttpConnectionLimiter {
    /// Registers a connection from `peer`. The limit is `max_connections` in total, and a quarter of that per client.
    /// Returns `None` if a limit is reached and no connection is idle.
    pub(super) fn admit_evicting_idle(
        &mut self,
        peer: IpAddr,
        max_connections: usize,
    ) -> Option<Arc<TrackedHttpConnection>> {
        // A connection with no other reference has closed.
        self.0.retain(|connection| Arc::strong_count(connection) > 1);

        let network = quota_network(peer);
        let is_same_client = |connection: &TrackedHttpConnection| connection.network == network;
        let client_connections = self.0.iter().filter(|connection| is_same_client(connection)).count();
        let max_client_connections = (max_connections / 4).max(1);

        if network.is_some() && client_connections >= max_client_connections {
            let index = self.find_longest_idle(is_same_client)?;
            self.evict(index);
        } else if self.0.len() >= max_connections {
            let index = self.find_longest_idle(|_| true)?;
            self.evict(index);
        }

        let activity =
            Mutex::new(HttpConnectionActivity { requests_in_progress: 0, idle_since: Instant::now() });
        let connection =
            Arc::new(TrackedHttpConnection { network, activity, eviction: CancellationToken::new() });
        self.0.push(Arc::clone(&connection));
        Some(connection)
    }

    /// Returns the index of the candidate that has been idle the longest, or `None` if no candidate is idle.
    fn find_longest_idle(&self, is_candidate: impl Fn(&TrackedHttpConnection) -> bool) -> Option<usize> {
        let (oldest_index, _) = self
            .0
            .iter()
            .enumerate()
            .filter(|(_, connection)| is_candidate(connection))
            .filter_map(|(index, connection)| Some((index, connection.idle_since()?)))
            .min_by_key(|&(_, idle_since)| idle_since)?;
        Some(oldest_index)
    }

    fn evict(&mut self, index: usize) {
        self.0.swap_remove(index).eviction.cancel();
    }
}

impl TrackedHttpConnection {
    /// When the connection became idle. `None` during a request.
    fn idle_since(&self) -> Option<Instant> {
        let activity = self.activity.lock();
        if activity.requests_in_progress == 0 {
            Some(activity.idle_since)
        } else {
            None
        }
    }

    /// Waits until this connection is evicted. Cancel-safe.
    pub(super) async fn wait_for_eviction(&self) {
        self.eviction.cancelled().await;
    }

    /// Marks the connection as busy until the returned value is dropped.
    pub(super) fn begin_request(self: &Arc<Self>) -> ActiveRequestGuard {
        self.activity.lock().requests_in_progress += 1;
        ActiveRequestGuard(Arc::clone(self))
    }
}

impl Drop for ActiveRequestGuard {
    fn drop(&mut self) {
        let mut activity = self.0.activity.lock();
        activity.requests_in_progress -= 1;
        activity.idle_since = Instant::now();
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::advance;

    use super::*;

    const MAX_CONNECTIONS: usize = 1024;
    const MAX_CLIENT_CONNECTIONS: usize = MAX_CONNECTIONS / 4;

    fn peer(number: usize) -> IpAddr {
        IpAddr::V4(u32::try_from(number).unwrap().into())
    }

    /// Opens `count` connections from one client, a millisecond apart.
    async fn open_connections(
        connections: &mut HttpConnectionLimiter,
        client: usize,
        count: usize,
    ) -> Vec<Arc<TrackedHttpConnection>> {
        let mut new_connections = Vec::new();
        for _ in 0..count {
            new_connections.extend(connections.admit_evicting_idle(peer(client), MAX_CONNECTIONS));
            advance(Duration::from_millis(1)).await;
        }
        new_connections
    }

    fn evicted_indexes(connections: &[Arc<TrackedHttpConnection>]) -> Vec<usize> {
        (0..connections.len())
            .filter(|&index| connections[index].eviction.is_cancelled())
            .collect()
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_over_its_limit_loses_its_oldest_connections() {
        let mut connections = HttpConnectionLimiter::default();
        let other_client = open_connections(&mut connections, 1, 10).await;

        let greedy_client = open_connections(&mut connections, 2, MAX_CLIENT_CONNECTIONS + 3).await;
        assert!(evicted_indexes(&other_client).is_empty());
        assert_eq!(evicted_indexes(&greedy_client), [0, 1, 2]);

        drop(greedy_client);
        assert!(connections.admit_evicting_idle(peer(2), MAX_CONNECTIONS).is_some());
        assert_eq!(connections.0.len(), 11, "clients without a connection are forgotten");
    }

    #[tokio::test(start_paused = true)]
    async fn the_connection_idle_for_longest_is_closed_first() {
        let mut connections = HttpConnectionLimiter::default();
        let mut old_connections = Vec::new();
        for client in 0..MAX_CONNECTIONS {
            old_connections.extend(open_connections(&mut connections, client, 1).await);
        }

        let request = old_connections[0].begin_request();
        drop(old_connections[1].begin_request());
        let new_connections = open_connections(&mut connections, MAX_CONNECTIONS, 2).await;

        assert_eq!(new_connections.len(), 2);
        assert_eq!(evicted_indexes(&old_connections), [2, 3]);
        drop(request);
    }

    #[tokio::test(start_paused = true)]
    async fn a_connection_is_never_closed_during_a_request() {
        let mut connections = HttpConnectionLimiter::default();
        let busy_connections = open_connections(&mut connections, 1, MAX_CLIENT_CONNECTIONS).await;
        let requests: Vec<ActiveRequestGuard> = busy_connections
            .iter()
            .map(|connection| connection.begin_request())
            .collect();

        assert!(connections.admit_evicting_idle(peer(1), MAX_CONNECTIONS).is_none());
        assert!(connections.admit_evicting_idle(peer(2), MAX_CONNECTIONS).is_some());
        assert_eq!(evicted_indexes(&busy_connections), vec![0; 0]);
        drop(requests);
    }
}
