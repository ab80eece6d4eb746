//! Decides which endpoint of an upstream to connect to next, and when to fail back to the first endpoint.

use std::net::SocketAddr;
use std::sync::Arc;

use forwarder::Connect;
use forwarder::connect::wait_for_dns_change;
use forwarder::endpoints::{ENDPOINT_RETRY_DELAY, EndpointHealth, TrafficKind};
use forwarder::sink::stomp::{StompSinkSettings, probe_with_empty_watermarks};
use forwarder::stomp::{self, StompClientConnection, StompClientSettings, StompConnectError};
use futures_util::future::BoxFuture;
use tokio::time::{Instant, sleep, sleep_until};
use topology::model::{Endpoint, StompUpstream};

/// Opens STOMP sessions. The simulation implements it without a network.
pub trait StompDialer: Send + Sync {
    /// Logs in as `node` at the first endpoint of `upstream` that accepts a session.
    fn dial<'a>(
        &'a self,
        upstream: &'a StompUpstream,
        node: &'a str,
    ) -> BoxFuture<'a, Result<StompClientConnection, StompConnectError>>;
}

/// Opens STOMP sessions over TCP or TLS.
pub struct TcpStompDialer;

impl StompDialer for TcpStompDialer {
    fn dial<'a>(
        &'a self,
        upstream: &'a StompUpstream,
        node: &'a str,
    ) -> BoxFuture<'a, Result<StompClientConnection, StompConnectError>> {
        Box::pin(async move { stomp::connect(upstream, Some(node), &StompClientSettings::default()).await })
    }
}

/// Chooses the endpoint for one connection of a link, from the link's [`EndpointHealth`].
///
/// A link stays with the endpoint that works, and tries failed endpoints only as a last resort. With `prefer_first`,
/// it probes the first endpoint on a separate session, and fails back once that endpoint responds.
#[derive(Clone)]
pub struct FailoverConnector {
    dialer: Arc<dyn StompDialer>,
    upstream: StompUpstream,
    node: String,
    health: EndpointHealth,
    traffic: TrafficKind,
    /// The index of the last session's endpoint.
    current_index: usize,
    /// The name and resolved address of the last session's endpoint, or of the proxy if there is one.
    resolved_peer: Option<(Endpoint, SocketAddr)>,
}

impl FailoverConnector {
    /// Creates a connector for metrics. `node` is our own name.
    pub fn new(
        dialer: Arc<dyn StompDialer>,
        upstream: &StompUpstream,
        node: &str,
        health: &EndpointHealth,
    ) -> Self {
        Self {
            dialer,
            upstream: upstream.clone(),
            node: node.to_owned(),
            health: health.clone(),
            traffic: TrafficKind::Metrics,
            current_index: 0,
            resolved_peer: None,
        }
    }

    /// Returns a connector for the reply sessions of the same link.
    pub fn for_replies(&self) -> Self {
        Self { traffic: TrafficKind::Replies, ..self.clone() }
    }

    /// Whether the upstream is an agent rather than a broker.
    pub(crate) fn is_agent(&self) -> bool {
        self.upstream.is_agent
    }

    fn current_endpoint(&self) -> &Endpoint {
        &self.upstream.endpoints[self.current_index]
    }

    /// The other end of a TCP connection for `endpoint`. With a proxy, this node resolves and measures only the proxy.
    fn tcp_peer<'a>(&'a self, endpoint: &'a Endpoint) -> &'a Endpoint {
        match &self.upstream.proxy {
            Some(proxy) => &proxy.endpoint,
            None => endpoint,
        }
    }

    /// The healthy endpoints in failover order, and then the failed ones, starting with the oldest failure.
    fn endpoints_by_preference(&self) -> Vec<Endpoint> {
        let mut endpoints = self.upstream.endpoints.clone();
        if !self.upstream.prefer_first
            && let Some(active_index) = endpoints.iter().position(|endpoint| self.health.is_active(endpoint))
        {
            endpoints.rotate_left(active_index);
        }

        // `None`, for a healthy endpoint, sorts first.
        endpoints.sort_by_cached_key(|endpoint| self.last_failure_at(endpoint));
        endpoints
    }

    /// When `endpoint` has last failed, unless it has recovered. Replies avoid an endpoint that accepts no metrics, but
    /// a rejected reply queue does not move the metrics.
    fn last_failure_at(&self, endpoint: &Endpoint) -> Option<Instant> {
        let failures = [
            self.health.down_at(endpoint),
            self.health.stalled_at(endpoint, TrafficKind::Metrics),
            self.health.stalled_at(endpoint, self.traffic),
        ];
        failures.into_iter().flatten().max()
    }

    /// Opens one more session with the endpoint in use.
    pub(crate) async fn open_extra_session(&self) -> Result<StompClientConnection, StompConnectError> {
        self.connect_to_endpoint(self.current_index).await
    }

    /// Opens a session with the endpoint at `index`.
    pub(crate) async fn connect_to_endpoint(
        &self,
        index: usize,
    ) -> Result<StompClientConnection, StompConnectError> {
        self.dial_and_record(vec![self.upstream.endpoints[index].clone()])
            .await
    }

    /// Tries `endpoints` in order until one accepts a session, and records the outcome for each.
    async fn dial_and_record(
        &self,
        endpoints: Vec<Endpoint>,
    ) -> Result<StompClientConnection, StompConnectError> {
        let upstream = StompUpstream { endpoints, ..self.upstream.clone() };
        let mut result = self.dialer.dial(&upstream, &self.node).await;

        let now = Instant::now();
        for endpoint in &upstream.endpoints {
            if let Ok(connection) = &mut result
                && connection.peer() == endpoint.to_string()
            {
                connection.report_path_to(self.health.path_meter(self.tcp_peer(endpoint)));
                self.health.record_up(endpoint, now);
                break;
            }
            self.health.record_down(endpoint, now);
        }
        result
    }

    /// Waits until the link should reconnect: the first endpoint has recovered, or the current endpoint resolves to a
    /// different address. A link that sends batches passes the settings of its `sink`.
    pub(crate) async fn wait_until_should_reconnect(&self, sink: Option<&StompSinkSettings>) {
        tokio::select! {
            biased;
            () = self.wait_for_first_endpoint(sink) => {}
            () = wait_for_dns_change(|| self.resolved_peer.iter().cloned().collect()) => {}
        }
    }

    /// Waits until the first endpoint has recovered. Never completes if it is in use or not preferred.
    async fn wait_for_first_endpoint(&self, sink: Option<&StompSinkSettings>) {
        if !self.upstream.prefer_first || self.current_index == 0 {
            return std::future::pending().await;
        }

        let first = &self.upstream.endpoints[0];
        while self.last_failure_at(first).is_some() {
            match self.health.retry_at(first, self.traffic) {
                Some(retry_at) if retry_at > Instant::now() => sleep_until(retry_at).await,
                Some(_) => self.probe_first_endpoint(sink).await,
                // Replies wait for the metrics to fail back.
                None => sleep(ENDPOINT_RETRY_DELAY).await,
            }
        }

        if self.traffic == TrafficKind::Metrics {
            tracing::info!(from = %self.current_endpoint(), to = %first, "the first endpoint has recovered; failing back to it");
        }
    }

    /// Tests the first endpoint without sending it any metrics, and records the outcome.
    async fn probe_first_endpoint(&self, sink: Option<&StompSinkSettings>) {
        let first = &self.upstream.endpoints[0];
        let Ok(connection) = self.connect_to_endpoint(0).await else {
            return;
        };

        let is_stalled = self.health.stalled_at(first, self.traffic).is_some();
        if is_stalled
            && let Some(sink) = sink
            && let Err(error) = probe_with_empty_watermarks(connection, sink).await
        {
            tracing::debug!(endpoint = %first, %error, "the endpoint still accepts no messages");
            self.health.record_stall(first, self.traffic, Instant::now());
            return;
        }
        self.health.end_stall(first, self.traffic);
    }
}

impl Connect for FailoverConnector {
    type Session = StompClientConnection;
    type Error = StompConnectError;

    async fn connect(&mut self) -> Result<Self::Session, StompConnectError> {
        // Once another connection gets through, a new attempt is faster than waiting for the kernel's next SYN.
        let connection = loop {
            tokio::select! {
                biased;
                result = self.dial_and_record(self.endpoints_by_preference()) => break result?,
                () = self.health.wait_for_recovery() => {}
            }
        };
        let is_connected = |endpoint: &Endpoint| endpoint.to_string() == connection.peer();
        self.current_index = self.upstream.endpoints.iter().position(is_connected).unwrap_or(0);

        // A stalled endpoint is chosen only as a last resort. This session will show whether it stalls again.
        let endpoint = self.current_endpoint();
        self.health.end_stall(endpoint, self.traffic);
        if self.traffic == TrafficKind::Metrics {
            self.health.set_active(endpoint);
            self.health
                .record_server(connection.connected_frame().may_be_rabbitmq());
        }

        self.resolved_peer = connection
            .remote_address()
            .map(|address| (self.tcp_peer(endpoint).clone(), address));
        Ok(connection)
    }

    fn on_stopped_confirming(&mut self) {
        tracing::debug!(endpoint = %self.current_endpoint(), "the endpoint accepts no messages");
        self.health
            .record_stall(self.current_endpoint(), self.traffic, Instant::now());
    }

    fn on_delivery(&mut self) {
        self.health.record_delivery(self.current_endpoint(), self.traffic);
    }

    async fn wait_for_preferred_endpoint(&mut self) {
        self.wait_until_should_reconnect(None).await;
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::time::Duration;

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
            is_external: false,
            proxy: None,
            prefer_first,
            tls: None,
        };
        FailoverConnector::new(Arc::new(TcpStompDialer), &upstream, "us-east", &EndpointHealth::default())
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
            timeout(Duration::from_millis(50), failover.wait_for_first_endpoint(None))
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

            failover.on_stopped_confirming();
            assert_connects_to(&mut failover, &second, second_port).await;

            failover.on_stopped_confirming();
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
            fresh.on_stopped_confirming();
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
            lane.on_stopped_confirming();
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
        failover.on_stopped_confirming();
        assert_connects_to(&mut failover, &second, second_port).await;

        // A lost session does not trigger a failback either.
        assert_connects_to(&mut failover, &second, second_port).await;

        let endpoint = &failover.upstream.endpoints[0];
        for _ in 0..3 {
            failover.health.end_stall(endpoint, TrafficKind::Metrics);
            failover
                .health
                .record_stall(endpoint, TrafficKind::Metrics, Instant::now());
        }

        tokio::time::pause();
        let start = Instant::now();
        tokio::select! {
            () = failover.wait_for_first_endpoint(None) => {}
            never = accept_all_sessions(&first) => match never {},
        }
        assert!(start.elapsed() > ENDPOINT_RETRY_DELAY * 7);

        tokio::time::resume();
        assert_connects_to(&mut failover, &first, first_port).await;
    }

    #[tokio::test(start_paused = true)]
    async fn a_working_reply_session_resets_the_failback_delay() {
        let mut replies = new_failover(&[1, 2], true).for_replies();
        let first = replies.upstream.endpoints[0].clone();

        for _ in 0..3 {
            replies.on_stopped_confirming();
            assert_eq!(
                replies.health.retry_at(&first, TrafficKind::Replies),
                Some(Instant::now() + ENDPOINT_RETRY_DELAY)
            );
            replies.health.end_stall(&first, TrafficKind::Replies);
            replies.on_delivery();
        }
    }

    #[test]
    fn replies_follow_the_metrics_but_do_not_move_them() {
        let mut metrics = new_failover(&[1, 2], true);
        metrics.on_stopped_confirming();
        assert_eq!(metrics.for_replies().endpoints_by_preference()[0].port, 2);

        let metrics = new_failover(&[1, 2], true);
        metrics.for_replies().on_stopped_confirming();
        assert_eq!(metrics.for_replies().endpoints_by_preference()[0].port, 2);
        assert_eq!(metrics.endpoints_by_preference()[0].port, 1);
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
            result = timeout(TEST_TIMEOUT, failover.wait_for_first_endpoint(None)) => result.unwrap(),
            never = accept_all_sessions(&first) => match never {},
        }

        tokio::time::resume();
        assert_connects_to(&mut failover, &first, first_port).await;
    }
}
