//! Decides which endpoint of an upstream to connect to next, and when to fail back to the first endpoint.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use forwarder::dial::name_moved;
use forwarder::stomp::{self, ConnectError, Connection, StompSettings};
use forwarder::{Connect, Transport};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use topology::model::{Endpoint, StompUpstream};

/// How often a preferred first endpoint is probed while another endpoint is in use.
const PROBE_INTERVAL: Duration = Duration::from_secs(30);
/// The maximum failback delay. The delay doubles whenever the first endpoint accepts a session but no messages.
const PROBE_INTERVAL_MAX: Duration = Duration::from_secs(30 * 60);

/// The endpoints of one upstream, in failover order.
///
/// After a lost session, the link tries the same endpoint first, unless it accepted no messages. With `prefer_first`,
/// the link fails back as soon as the first endpoint accepts a session. If that endpoint then accepts no messages,
/// further failbacks are delayed with exponential backoff.
///
/// Each lane of a link has a clone. Clones share the endpoint choice, so that a batch that times out and ages into the
/// backlog lane is not sent to the same endpoint again.
#[derive(Clone)]
pub(crate) struct Failover {
    upstream: StompUpstream,
    node: String,
    /// The index of the endpoint that was used last, or of the next one to try.
    at: usize,
    /// The name and resolved address of the last session's endpoint, or of the proxy if there is one.
    connected: Option<(Endpoint, SocketAddr)>,
    /// Whether the previous endpoint accepted no messages.
    moves_on: bool,
    /// The backoff to apply the next time the first endpoint accepts no messages.
    first_left_for: Duration,
    choice: Arc<Mutex<Choice>>,
}

/// The endpoint choice that the lanes of a link share.
struct Choice {
    /// The index of the endpoint to which a lane last connected.
    latest: usize,
    /// The earliest time to fail back to the first endpoint.
    first_again_at: Instant,
}

impl Failover {
    /// Creates the state for `upstream`, before the first connection. `node` is our own name.
    pub(crate) fn new(upstream: StompUpstream, node: &str) -> Self {
        Self {
            upstream,
            node: node.to_owned(),
            at: 0,
            connected: None,
            moves_on: false,
            first_left_for: PROBE_INTERVAL,
            choice: Arc::new(Mutex::new(Choice { latest: 0, first_again_at: Instant::now() })),
        }
    }

    /// Tries each endpoint once, in order, until one accepts a session.
    pub(crate) async fn connect(&mut self) -> Result<Connection<Transport>, ConnectError> {
        let mut rotated_upstream = self.upstream.clone();
        rotated_upstream.endpoints.rotate_left(self.first_to_try());
        let connection =
            stomp::connect(&rotated_upstream, Some(&self.node), &StompSettings::default()).await?;

        let is_connected = |endpoint: &Endpoint| endpoint.to_string() == connection.peer();
        self.at = self.upstream.endpoints.iter().position(is_connected).unwrap_or(0);
        self.choice.lock().latest = self.at;
        self.moves_on = false;

        // With a proxy, this node resolves only the proxy's name.
        let resolved_endpoint = match &self.upstream.proxy {
            Some(proxy) => Some(&proxy.endpoint),
            None => self.upstream.endpoints.get(self.at),
        };
        self.connected = resolved_endpoint.cloned().zip(connection.address());
        Ok(connection)
    }

    fn first_to_try(&self) -> usize {
        if self.moves_on {
            self.at
        } else if self.may_fail_back() {
            0
        } else {
            self.choice.lock().latest
        }
    }

    fn may_fail_back(&self) -> bool {
        self.upstream.prefer_first && self.choice.lock().first_again_at <= Instant::now()
    }

    /// Opens one more session with the endpoint in use.
    pub(crate) async fn connect_beside(&self) -> Result<Connection<Transport>, ConnectError> {
        self.dial(self.at).await
    }

    /// Opens a session with the endpoint at `index`.
    pub(crate) async fn dial(&self, index: usize) -> Result<Connection<Transport>, ConnectError> {
        let endpoints = vec![self.upstream.endpoints[index].clone()];
        let upstream = StompUpstream { endpoints, ..self.upstream.clone() };
        stomp::connect(&upstream, Some(&self.node), &StompSettings::default()).await
    }

    /// Selects the next endpoint, because the current one accepts a session but no messages, as with a full queue.
    pub(crate) fn move_on(&mut self) {
        if self.at == 0 {
            let mut choice = self.choice.lock();
            choice.first_again_at = choice.first_again_at.max(Instant::now() + self.first_left_for);
            self.first_left_for = PROBE_INTERVAL_MAX.min(self.first_left_for * 2);
        }

        self.at = (self.at + 1) % self.upstream.endpoints.len().max(1);
        self.moves_on = true;
        if self.upstream.endpoints.len() > 1 {
            tracing::debug!(to = %self.upstream.endpoints[self.at], "the endpoint accepts no messages; failing over");
        }
    }

    /// Records that the current endpoint has accepted messages.
    pub(crate) fn worked(&mut self) {
        if self.at == 0 {
            self.first_left_for = PROBE_INTERVAL;
        }
    }

    /// Waits until the link should reconnect: the first endpoint has recovered, or the current endpoint resolves to a
    /// different address.
    pub(crate) async fn better(&self) {
        tokio::select! {
            () = self.first_is_back() => {}
            () = name_moved(|| self.connected.iter().cloned().collect()) => {}
        }
    }

    /// Waits until the first endpoint accepts a session again. Never completes if it is in use or not preferred.
    async fn first_is_back(&self) {
        if !self.upstream.prefer_first || self.at == 0 {
            return std::future::pending().await;
        }

        loop {
            sleep(PROBE_INTERVAL).await;
            if !self.may_fail_back() {
                continue;
            }

            if let Ok(connection) = self.dial(0).await {
                let from = &self.upstream.endpoints[self.at];
                let to = &self.upstream.endpoints[0];
                tracing::info!(%from, %to, "the first endpoint has recovered; failing back to it");
                drop(connection);
                return;
            }
        }
    }
}

impl Connect for Failover {
    type Session = Connection<Transport>;
    type Error = ConnectError;

    async fn connect(&mut self) -> Result<Self::Session, ConnectError> {
        Self::connect(self).await
    }

    async fn better(&mut self) {
        Self::better(self).await;
    }

    fn stopped_confirming(&mut self) {
        self.move_on();
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::{TcpListener, TcpStream};
    use tokio::time::timeout;
    use topology::model::{Proxy, ProxyKind};

    use super::*;

    const TIME_LIMIT: Duration = Duration::from_secs(120);

    pub(crate) async fn listener() -> (TcpListener, u16) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        (listener, port)
    }

    /// Accepts one session.
    pub(crate) async fn accept(listener: &TcpListener) -> TcpStream {
        let (mut stream, _) = listener.accept().await.unwrap();
        let mut buffer = [0; 1024];
        assert!(stream.read(&mut buffer).await.unwrap() > 0);
        stream.write_all(b"CONNECTED\nversion:1.2\n\n\0\n").await.unwrap();
        stream
    }

    /// Accepts every session.
    async fn serve(listener: &TcpListener) -> std::convert::Infallible {
        loop {
            accept(listener).await;
        }
    }

    pub(crate) fn failover(ports: &[u16], prefer_first: bool) -> Failover {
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
        Failover::new(upstream, "us-east")
    }

    async fn connects_to(failover: &mut Failover, listener: &TcpListener, port: u16) {
        let connection = tokio::select! {
            connection = failover.connect() => connection.unwrap(),
            never = serve(listener) => match never {},
        };
        assert_eq!(connection.peer(), format!("127.0.0.1:{port}"));
    }

    #[tokio::test]
    async fn failover_stays_with_the_endpoint_that_works() {
        let (first, first_port) = listener().await;
        let (second, second_port) = listener().await;
        let mut failover = failover(&[first_port, second_port], false);

        drop(first);
        connects_to(&mut failover, &second, second_port).await;

        let first = TcpListener::bind(("127.0.0.1", first_port)).await.unwrap();
        connects_to(&mut failover, &second, second_port).await;

        drop(second);
        connects_to(&mut failover, &first, first_port).await;
        assert_eq!(timeout(Duration::from_millis(50), failover.first_is_back()).await.ok(), None);
    }

    #[tokio::test]
    async fn behind_a_proxy_a_link_fails_over_and_watches_only_the_name_of_the_proxy() {
        let (proxy, port) = listener().await;
        let mut failover = failover(&[1, 2], false);
        let endpoint = Endpoint { host: "127.0.0.1".to_owned(), port };
        failover.upstream.proxy =
            Some(Proxy { kind: ProxyKind::Http, endpoint: endpoint.clone(), login: None });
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
        assert_eq!(failover.connected, Some((endpoint, proxy.local_addr().unwrap())));
    }

    #[tokio::test]
    async fn an_endpoint_that_accepts_no_messages_is_skipped() {
        for prefer_first in [false, true] {
            let (first, first_port) = listener().await;
            let (second, second_port) = listener().await;
            let mut failover = failover(&[first_port, second_port], prefer_first);
            connects_to(&mut failover, &first, first_port).await;

            failover.move_on();
            connects_to(&mut failover, &second, second_port).await;

            failover.move_on();
            connects_to(&mut failover, &first, first_port).await;
        }
    }

    #[tokio::test]
    async fn a_lane_skips_the_endpoint_that_the_other_lane_has_left() {
        for prefer_first in [false, true] {
            let (first, first_port) = listener().await;
            let (second, second_port) = listener().await;
            let mut fresh = failover(&[first_port, second_port], prefer_first);
            let mut backlog = fresh.clone();

            connects_to(&mut fresh, &first, first_port).await;
            fresh.move_on();
            connects_to(&mut fresh, &second, second_port).await;

            tokio::select! {
                () = connects_to(&mut backlog, &second, second_port) => {}
                never = serve(&first) => match never {},
            }
        }
    }

    #[tokio::test]
    async fn two_lanes_that_leave_an_endpoint_both_use_the_next_one() {
        let (first, first_port) = listener().await;
        let (second, second_port) = listener().await;
        let mut lanes = vec![failover(&[first_port, second_port], false); 2];
        for lane in &mut lanes {
            connects_to(lane, &first, first_port).await;
        }

        for lane in &mut lanes {
            lane.move_on();
            tokio::select! {
                () = connects_to(lane, &second, second_port) => {}
                never = serve(&first) => match never {},
            }
        }
    }

    /// The endpoint accepts every session, so each failback wastes time discovering that it accepts no messages.
    #[tokio::test]
    async fn the_wait_before_a_first_endpoint_that_accepts_nothing_is_retried_doubles() {
        let (first, first_port) = listener().await;
        let (second, second_port) = listener().await;
        let mut failover = failover(&[first_port, second_port], true);

        connects_to(&mut failover, &first, first_port).await;
        failover.move_on();
        connects_to(&mut failover, &second, second_port).await;

        // A lost session does not trigger a failback either.
        connects_to(&mut failover, &second, second_port).await;

        for factor in [2, 4, 8, 16, 32, 60, 60] {
            failover.at = 0;
            failover.move_on();
            let delay = failover.choice.lock().first_again_at - Instant::now();
            assert!(delay > PROBE_INTERVAL * (factor - 1), "{delay:?}");
            assert!(delay <= PROBE_INTERVAL * factor, "{delay:?}");
        }

        tokio::time::pause();
        let start = Instant::now();
        tokio::select! {
            () = failover.first_is_back() => {}
            never = serve(&first) => match never {},
        }
        assert!(start.elapsed() > PROBE_INTERVAL_MAX - PROBE_INTERVAL);

        tokio::time::resume();
        connects_to(&mut failover, &first, first_port).await;
        failover.worked();
        assert_eq!(failover.first_left_for, PROBE_INTERVAL);
    }

    #[tokio::test]
    async fn with_prefer_first_failover_returns_to_the_first_endpoint() {
        let (first, first_port) = listener().await;
        let (second, second_port) = listener().await;
        let mut failover = failover(&[first_port, second_port], true);
        drop(first);
        connects_to(&mut failover, &second, second_port).await;

        let first = TcpListener::bind(("127.0.0.1", first_port)).await.unwrap();
        tokio::time::pause();
        tokio::select! {
            result = timeout(TIME_LIMIT, failover.first_is_back()) => result.unwrap(),
            never = serve(&first) => match never {},
        }

        tokio::time::resume();
        connects_to(&mut failover, &first, first_port).await;
    }
}
