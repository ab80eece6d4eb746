//! Decides which endpoint of an upstream to connect to next, and when to fail back to the first endpoint.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use forwarder::connect::wait_for_dns_change;
use forwarder::stomp::{self, StompClientConnection, StompClientSettings, StompConnectError};
use forwarder::{Connect, TcpOrTlsStream};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use topology::model::{Endpoint, StompUpstream};

/// How often a preferred first endpoint is probed while another endpoint is in use.
const FAILBACK_PROBE_INTERVAL: Duration = Duration::from_secs(30);
/// The maximum failback delay. The delay doubles whenever the first endpoint accepts a session but no messages.
const MAX_FAILBACK_DELAY: Duration = Duration::from_secs(30 * 60);

/// The endpoints of one upstream, in failover order.
///
/// After a lost session, the link tries the same endpoint first, unless it accepted no messages. With `prefer_first`,
/// the link fails back as soon as the first endpoint accepts a session. If that endpoint then accepts no messages,
/// further failbacks are delayed with exponential backoff.
///
/// Each lane of a link has a clone. Clones share the endpoint choice, so that a batch that times out and ages into the
/// backlog lane is not sent to the same endpoint again.
#[derive(Clone)]
pub(crate) struct FailoverConnector {
    upstream: StompUpstream,
    node: String,
    /// The index of the endpoint that was used last, or of the next one to try.
    current_index: usize,
    /// The name and resolved address of the last session's endpoint, or of the proxy if there is one.
    resolved_peer: Option<(Endpoint, SocketAddr)>,
    /// Whether the previous endpoint accepted no messages.
    is_failing_over: bool,
    /// The backoff to apply the next time the first endpoint accepts no messages.
    failback_delay: Duration,
    choice: Arc<Mutex<SharedFailoverState>>,
}

/// The endpoint choice that the lanes of a link share.
struct SharedFailoverState {
    /// The index of the endpoint to which a lane last connected.
    latest_index: usize,
    /// The earliest time to fail back to the first endpoint.
    failback_at: Instant,
}

impl FailoverConnector {
    /// Creates the state for `upstream`, before the first connection. `node` is our own name.
    pub(crate) fn new(upstream: StompUpstream, node: &str) -> Self {
        Self {
            upstream,
            node: node.to_owned(),
            current_index: 0,
            resolved_peer: None,
            is_failing_over: false,
            failback_delay: FAILBACK_PROBE_INTERVAL,
            choice: Arc::new(Mutex::new(SharedFailoverState {
                latest_index: 0,
                failback_at: Instant::now(),
            })),
        }
    }

    /// Tries each endpoint once, in order, until one accepts a session.
    pub(crate) async fn connect(
        &mut self,
    ) -> Result<StompClientConnection<TcpOrTlsStream>, StompConnectError> {
        let mut rotated_upstream = self.upstream.clone();
        rotated_upstream.endpoints.rotate_left(self.first_endpoint_to_try());
        let connection =
            stomp::connect(&rotated_upstream, Some(&self.node), &StompClientSettings::default()).await?;

        let is_connected = |endpoint: &Endpoint| endpoint.to_string() == connection.peer();
        self.current_index = self.upstream.endpoints.iter().position(is_connected).unwrap_or(0);
        self.choice.lock().latest_index = self.current_index;
        self.is_failing_over = false;

        // With a proxy, this node resolves only the proxy's name.
        let resolved_endpoint = match &self.upstream.proxy {
            Some(proxy) => Some(&proxy.endpoint),
            None => self.upstream.endpoints.get(self.current_index),
        };
        self.resolved_peer = resolved_endpoint.cloned().zip(connection.remote_address());
        Ok(connection)
    }

    fn first_endpoint_to_try(&self) -> usize {
        if self.is_failing_over {
            self.current_index
        } else if self.may_fail_back() {
            0
        } else {
            self.choice.lock().latest_index
        }
    }

    fn may_fail_back(&self) -> bool {
        self.upstream.prefer_first && self.choice.lock().failback_at <= Instant::now()
    }

    /// Opens one more session with the endpoint in use.
    pub(crate) async fn open_extra_session(
        &self,
    ) -> Result<StompClientConnection<TcpOrTlsStream>, StompConnectError> {
        self.connect_to_endpoint(self.current_index).await
    }

    /// Opens a session with the endpoint at `index`.
    pub(crate) async fn connect_to_endpoint(
        &self,
        index: usize,
    ) -> Result<StompClientConnection<TcpOrTlsStream>, StompConnectError> {
        let endpoints = vec![self.upstream.endpoints[index].clone()];
        let upstream = StompUpstream { endpoints, ..self.upstream.clone() };
        stomp::connect(&upstream, Some(&self.node), &StompClientSettings::default()).await
    }

    /// Selects the next endpoint, because the current one accepts a session but no messages, as with a full queue.
    pub(crate) fn fail_over(&mut self) {
        if self.current_index == 0 {
            let mut choice = self.choice.lock();
            choice.failback_at = choice.failback_at.max(Instant::now() + self.failback_delay);
            self.failback_delay = MAX_FAILBACK_DELAY.min(self.failback_delay * 2);
        }

        self.current_index = (self.current_index + 1) % self.upstream.endpoints.len().max(1);
        self.is_failing_over = true;
        if self.upstream.endpoints.len() > 1 {
            tracing::debug!(to = %self.upstream.endpoints[self.current_index], "the endpoint accepts no messages; failing over");
        }
    }

    /// Records that the current endpoint has accepted messages.
    pub(crate) fn on_delivery(&mut self) {
        if self.current_index == 0 {
            self.failback_delay = FAILBACK_PROBE_INTERVAL;
        }
    }

    /// Waits until the link should reconnect: the first endpoint has recovered, or the current endpoint resolves to a
    /// different address.
    pub(crate) async fn wait_until_should_reconnect(&self) {
        tokio::select! {
            () = self.wait_for_first_endpoint() => {}
            () = wait_for_dns_change(|| self.resolved_peer.iter().cloned().collect()) => {}
        }
    }

    /// Waits until the first endpoint accepts a session again. Never completes if it is in use or not preferred.
    async fn wait_for_first_endpoint(&self) {
        if !self.upstream.prefer_first || self.current_index == 0 {
            return std::future::pending().await;
        }

        loop {
            sleep(FAILBACK_PROBE_INTERVAL).await;
            if !self.may_fail_back() {
                continue;
            }

            if let Ok(connection) = self.connect_to_endpoint(0).await {
                let from = &self.upstream.endpoints[self.current_index];
                let to = &self.upstream.endpoints[0];
                tracing::info!(%from, %to, "the first endpoint has recovered; failing back to it");
                drop(connection);
                return;
            }
        }
    }
}

impl Connect for FailoverConnector {
    type Session = StompClientConnection<TcpOrTlsStream>;
    type Error = StompConnectError;

    async fn connect(&mut self) -> Result<Self::Session, StompConnectError> {
        Self::connect(self).await
    }

    async fn wait_for_preferred_endpoint(&mut self) {
        Self::wait_until_should_reconnect(self).await;
    }

    fn on_stopped_confirming(&mut self) {
        self.fail_over();
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::{TcpListener, TcpStream};
    use tokio::time::timeout;
    use topology::model::{Proxy, ProxyKind};

    use super::*;

    const TEST_TIMEOUT: Duration = Duration::from_secs(120);

    pub(crate) async fn bind_listener() -> (TcpListener, u16) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        (listener, port)
    }

    /// Accepts one session.
    pub(crate) async fn accept_session(listener: &TcpListener) -> TcpStream {
        let (mut stream, _) = listener.accept().await.unwrap();
        let mut buffer = [0; 1024];
        assert!(stream.read(&mut buffer).await.unwrap() > 0);
        stream.write_all(b"CONNECTED\nversion:1.2\n\n\0\n").await.unwrap();
        stream
    }

    /// Accepts every session.
    async fn accept_all_sessions(listener: &TcpListener) -> std::convert::Infallible {
        loop {
            accept_session(listener).await;
        }
    }

    pub(crate) fn new_failover(ports: &[u16], prefer_first: bool) -> FailoverConnector {
        let endpoint = |&port: &u16| Endpoint { host: "127.0.0.1".to_owned(), port };
        let upstream = StompUpstream {
            endpoints: ports.iter().map(endpoint).collect(),
            vhost: "/".to_owned(),
            login: None,
            passcode_file: None,
            send_headers: Vec::new(),
            subscribe_headers: Vec::new(),
            is_agent: false,
            proxy: None,
            prefer_first,
            tls: None,
        };
        FailoverConnector::new(upstream, "us-east")
    }

    async fn assert_connects_to(failover: &mut FailoverConnector, listener: &TcpListener, port: u16) {
        let connection = tokio::select! {
            connection = failover.connect() => connection.unwrap(),
            never = accept_all_sessions(listener) => match never {},
        };
        assert_eq!(connection.peer(), format!("127.0.0.1:{port}"));
    }

    #[tokio::test]
    async fn failover_stays_with_the_endpoint_that_works() {
        let (first, first_port) = bind_listener().await;
        let (second, second_port) = bind_listener().await;
        let mut failover = new_failover(&[first_port, second_port], false);

        drop(first);
        assert_connects_to(&mut failover, &second, second_port).await;

        let first = TcpListener::bind(("127.0.0.1", first_port)).await.unwrap();
        assert_connects_to(&mut failover, &second, second_port).await;

        drop(second);
        assert_connects_to(&mut failover, &first, first_port).await;
        assert_eq!(
            timeout(Duration::from_millis(50), failover.wait_for_first_endpoint())
                .await
                .ok(),
            None
        );
    }

    #[tokio::test]
    async fn behind_a_proxy_a_link_fails_over_and_watches_only_the_name_of_the_proxy() {
        let (proxy, port) = bind_listener().await;
        let mut failover = new_failover(&[1, 2], false);
        let endpoint = Endpoint { host: "127.0.0.1".to_owned(), port };
        failover.upstream.proxy = Some(Proxy {
            kind: ProxyKind::Http,
            endpoint: endpoint.clone(),
            login: None,
        });
        let respond = async |response: &[u8]| {
            let (mut stream, _) = proxy.accept().await.unwrap();
            assert!(stream.read(&mut [0; 1024]).await.unwrap() > 0);
            stream.write_all(response).await.unwrap();
            stream
        };

        let (connection, _tunnel) = tokio::join!(failover.connect(), async {
            respond(b"HTTP/1.1 503 No\r\n\r\n").await;
            respond(b"HTTP/1.1 200 OK\r\n\r\nCONNECTED\nversion:1.2\n\n\0\n").await
        });

        assert_eq!(connection.unwrap().peer(), "127.0.0.1:2");
        assert_eq!(failover.resolved_peer, Some((endpoint, proxy.local_addr().unwrap())));
    }

    #[tokio::test]
    async fn an_endpoint_that_accepts_no_messages_is_skipped() {
        for prefer_first in [false, true] {
            let (first, first_port) = bind_listener().await;
            let (second, second_port) = bind_listener().await;
            let mut failover = new_failover(&[first_port, second_port], prefer_first);
            assert_connects_to(&mut failover, &first, first_port).await;

            failover.fail_over();
            assert_connects_to(&mut failover, &second, second_port).await;

            failover.fail_over();
            assert_connects_to(&mut failover, &first, first_port).await;
        }
    }

    #[tokio::test]
    async fn a_lane_skips_the_endpoint_that_the_other_lane_has_left() {
        for prefer_first in [false, true] {
            let (first, first_port) = bind_listener().await;
            let (second, second_port) = bind_listener().await;
            let mut fresh = new_failover(&[first_port, second_port], prefer_first);
            let mut backlog = fresh.clone();

            assert_connects_to(&mut fresh, &first, first_port).await;
            fresh.fail_over();
            assert_connects_to(&mut fresh, &second, second_port).await;

            tokio::select! {
                () = assert_connects_to(&mut backlog, &second, second_port) => {}
                never = accept_all_sessions(&first) => match never {},
            }
        }
    }

    #[tokio::test]
    async fn two_lanes_that_leave_an_endpoint_both_use_the_next_one() {
        let (first, first_port) = bind_listener().await;
        let (second, second_port) = bind_listener().await;
        let mut lanes = vec![new_failover(&[first_port, second_port], false); 2];
        for lane in &mut lanes {
            assert_connects_to(lane, &first, first_port).await;
        }

        for lane in &mut lanes {
            lane.fail_over();
            tokio::select! {
                () = assert_connects_to(lane, &second, second_port) => {}
                never = accept_all_sessions(&first) => match never {},
            }
        }
    }

    /// The endpoint accepts every session, so each failback wastes time discovering that it accepts no messages.
    #[tokio::test]
    async fn the_wait_before_a_first_endpoint_that_accepts_nothing_is_retried_doubles() {
        let (first, first_port) = bind_listener().await;
        let (second, second_port) = bind_listener().await;
        let mut failover = new_failover(&[first_port, second_port], true);

        assert_connects_to(&mut failover, &first, first_port).await;
        failover.fail_over();
        assert_connects_to(&mut failover, &second, second_port).await;

        // A lost session does not trigger a failback either.
        assert_connects_to(&mut failover, &second, second_port).await;

        for factor in [2, 4, 8, 16, 32, 60, 60] {
            failover.current_index = 0;
            failover.fail_over();
            let delay = failover.choice.lock().failback_at - Instant::now();
            assert!(delay > FAILBACK_PROBE_INTERVAL * (factor - 1), "{delay:?}");
            assert!(delay <= FAILBACK_PROBE_INTERVAL * factor, "{delay:?}");
        }

        tokio::time::pause();
        let start = Instant::now();
        tokio::select! {
            () = failover.wait_for_first_endpoint() => {}
            never = accept_all_sessions(&first) => match never {},
        }
        assert!(start.elapsed() > MAX_FAILBACK_DELAY - FAILBACK_PROBE_INTERVAL);

        tokio::time::resume();
        assert_connects_to(&mut failover, &first, first_port).await;
        failover.on_delivery();
        assert_eq!(failover.failback_delay, FAILBACK_PROBE_INTERVAL);
    }

    #[tokio::test]
    async fn with_prefer_first_failover_returns_to_the_first_endpoint() {
        let (first, first_port) = bind_listener().await;
        let (second, second_port) = bind_listener().await;
        let mut failover = new_failover(&[first_port, second_port], true);
        drop(first);
        assert_connects_to(&mut failover, &second, second_port).await;

        let first = TcpListener::bind(("127.0.0.1", first_port)).await.unwrap();
        tokio::time::pause();
        tokio::select! {
            result = timeout(TEST_TIMEOUT, failover.wait_for_first_endpoint()) => result.unwrap(),
            never = accept_all_sessions(&first) => match never {},
        }

        tokio::time::resume();
        assert_connects_to(&mut failover, &first, first_port).await;
    }
}
