//! The listeners of a node. They stay open across a reload, and their sessions pick up the new [`ListenerBackends`]
//! asynchronously.
//!
//! During a drain, every ingesting session finishes processing the data it has received. The STOMP server keeps running
//! for its subscribers. Each HTTP input is replaced by a server on the same sockets that rejects metrics. The other
//! sockets are closed: their clients never read responses, but they all handle a refused connection by buffering their
//! metrics or trying another host.

use std::os::fd::AsFd as _;
use std::sync::{Arc, Weak};
use std::time::Duration;

use access::clients::{ClientLimiter, fd_budget};
use access::tls::PlainAndTlsListeners;
use anyhow::Result;
use delivery::{ReplayManager, WatermarkTracker};
use forwarder::Clock;
use futures_util::future::try_join_all;
use inputs::{graphite, otlp, post, remote_write, stomp};
use line::InputKind;
use status::monitor::NodeMonitor;
use status::survey::MeshSurveyor;
use tokio::net::UdpSocket;
use tokio::sync::watch;
use tokio::time::timeout;
use topology::model::{ListenProtocol, ListenSettings, PROTOCOLS};

use crate::http;
use crate::node::auth::ListenerAuth;
use crate::node::context::NodeContext;
use crate::node::setup::NodeSetup;
use crate::node::socket_store::SocketStore;
use crate::node::task_group::TaskGroup;

/// How often a drain checks whether a session still uses a previous STOMP backend.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Nobody reads the inputs while the status endpoints close, so their clients get only this long.
const STATUS_CLOSE_TIMEOUT: Duration = Duration::from_millis(250);

/// Everything that the sessions need from the node.
pub(crate) struct ListenerBackends {
    pub(crate) stomp: Arc<stomp::ReloadableStompState>,
    pub(super) http_inputs: post::HttpInputBackend,
    pub(super) auth: ListenerAuth,
    pub(super) surveyor: Arc<MeshSurveyor>,
}

/// The bound sockets of one protocol.
pub(super) struct BoundSockets {
    protocol: ListenProtocol,
    tcp: PlainAndTlsListeners,
    udp: Option<UdpSocket>,
    unix: Option<graphite::GraphiteUnixListener>,
}

/// The running server of one protocol.
struct RunningProtocolServer {
    protocol: ListenProtocol,
    /// The TCP sockets that stay open during a drain.
    tcp: PlainAndTlsListeners,
    tasks: TaskGroup,
}

/// The servers of a node.
pub(super) struct NodeServers {
    servers: Vec<RunningProtocolServer>,
    udp_server: TaskGroup,
    store: SocketStore,
    stomp: watch::Sender<Arc<stomp::ReloadableStompState>>,
    /// The previous STOMP backends. A drain waits until no session uses any of them.
    previous_stomp_backends: Vec<Weak<stomp::ReloadableStompState>>,
    http_inputs: watch::Sender<post::HttpInputBackend>,
    otlp_collisions: otlp::SharedCollisionDetector,
    auth: watch::Sender<ListenerAuth>,
    surveyor: watch::Sender<Arc<MeshSurveyor>>,
    listen: ListenSettings,
    /// The node's `host` at startup.
    host: Option<Arc<str>>,
    clients: ClientLimiter,
    monitor: NodeMonitor,
    watermarks: WatermarkTracker,
    clock: Clock,
}

/// Whether a drain closes the sockets of `protocol`. Protocols without logins cannot return errors either.
fn is_closed_during_drain(protocol: ListenProtocol) -> bool {
    protocol.spec().accepts_metrics && !protocol.spec().supports_logins
}

fn log_listeners(listen: &ListenSettings, protocol: ListenProtocol) {
    for scheme in [protocol.without_tls(), protocol.with_tls()] {
        let transport = if listen.has_udp(scheme) { " (TCP and UDP)" } else { "" };
        for address in listen.addresses_for_scheme(scheme) {
            tracing::info!("listener {scheme}: listening on {address}{transport}");
        }
    }

    if protocol == ListenProtocol::Unix
        && let Some(path) = &listen.unix
    {
        tracing::info!("listener unix: listening on {}", path.display());
    }
}

impl BoundSockets {
    /// Opens all configured sockets, except those that an active drain keeps closed.
    pub(super) async fn open_all(
        store: &mut SocketStore,
        listen: &ListenSettings,
        is_draining: bool,
    ) -> Result<Vec<Self>> {
        let listen = listen.only_protocols(|protocol| !(is_draining && is_closed_during_drain(protocol)));
        store.retain_only(&listen);
        Self::open_each(store, &listen).await
    }

    /// Binds the sockets that a drain has closed. This fails if a replacement process has bound them.
    pub(super) async fn bind_after_drain(
        store: &mut SocketStore,
        listen: &ListenSettings,
    ) -> Result<Vec<Self>> {
        Self::open_each(store, &listen.only_protocols(is_closed_during_drain)).await
    }

    async fn open_each(store: &mut SocketStore, listen: &ListenSettings) -> Result<Vec<Self>> {
        let mut sockets = Vec::new();
        for protocol in PROTOCOLS.iter().map(|row| row.protocol) {
            if listen.has_protocol(protocol) {
                sockets.push(Self::open(store, listen, protocol).await?);
            }
        }
        Ok(sockets)
    }

    async fn open(
        store: &mut SocketStore,
        listen: &ListenSettings,
        protocol: ListenProtocol,
    ) -> Result<Self> {
        let mut plain = Vec::new();
        let mut tls = Vec::new();
        let mut udp = None;
        for (key, listeners) in [(protocol.without_tls(), &mut plain), (protocol.with_tls(), &mut tls)] {
            for address in listen.addresses_for_scheme(key) {
                let listener = store.open_tcp(key.config_key(), address).await?;
                if listen.has_udp(key) {
                    udp = Some(store.open_udp(listener.local_addr()?).await?);
                }
                listeners.push(listener);
            }
        }

        let unix = match &listen.unix {
            Some(path) if protocol == ListenProtocol::Unix => Some(store.open_unix(path).await?),
            _ => None,
        };
        Ok(Self {
            protocol,
            tcp: PlainAndTlsListeners::new(plain, tls),
            udp,
            unix,
        })
    }
}

impl NodeServers {
    pub(super) fn start(
        sockets: Vec<BoundSockets>,
        store: SocketStore,
        backends: ListenerBackends,
        setup: &NodeSetup,
        clients: &ClientLimiter,
        monitor: &NodeMonitor,
        context: &NodeContext,
    ) -> Self {
        let ListenerBackends { stomp, http_inputs, auth, surveyor } = backends;
        let mut servers = Self {
            servers: Vec::new(),
            udp_server: TaskGroup::default(),
            store,
            stomp: watch::Sender::new(stomp),
            previous_stomp_backends: Vec::new(),
            http_inputs: watch::Sender::new(http_inputs),
            otlp_collisions: Arc::default(),
            auth: watch::Sender::new(auth),
            surveyor: watch::Sender::new(surveyor),
            listen: setup.listen.clone(),
            host: setup.host().map(Arc::from),
            clients: clients.clone(),
            monitor: monitor.clone(),
            watermarks: context.delivery.watermarks.clone(),
            clock: context.clock.clone(),
        };

        for protocol_sockets in sockets {
            log_listeners(&setup.listen, protocol_sockets.protocol);
            servers.start_server(protocol_sockets);
        }
        servers
    }

    /// Starts the server for a protocol. Add a match arm here for each new input.
    fn start_server(&mut self, sockets: BoundSockets) {
        let BoundSockets { protocol, tcp: listeners, udp, unix } = sockets;
        let mut descriptors = listeners.descriptors();
        descriptors.extend(udp.as_ref().map(UdpSocket::as_fd));
        descriptors.extend(unix.as_ref().map(graphite::GraphiteUnixListener::as_fd));
        self.store.add(&descriptors);

        let auth = self.auth.subscribe();
        let tcp = listeners
            .clone()
            .with_acceptor_provider(move || auth.borrow().tls_acceptor(protocol));

        let clients = self.clients.clone();
        let clock = self.clock.clone();
        let intake = self.http_inputs.borrow().intake.clone();
        let graphite_state = |stop| {
            graphite::GraphiteListenerState::new(
                intake.clone(),
                self.clock.clone(),
                &self.listen,
                self.store.handover(),
                stop,
            )
        };

        // Allow spare connections, so that a request over the configured limit still gets a response.
        let connection_limit = |input| {
            let clients = self.clients.clone();
            let spare_connections = fd_budget::max_http_endpoint_connections();
            move || clients.max_connections(input) + spare_connections
        };

        let name = format!("the listener for {}", protocol.spec().display_name);
        let mut tasks = TaskGroup::default();
        if let Some(udp) = udp {
            let handover = self.store.handover();
            self.udp_server
                .spawn(&name, |stop| graphite::serve_udp(udp, intake.clone(), clock.clone(), handover, stop));
        }

        match protocol {
            ListenProtocol::Stomp => {
                tasks.spawn(name, |stop| stomp::serve(tcp, self.stomp.subscribe(), clients, clock, stop))
            }
            ListenProtocol::Graphite => {
                tasks.spawn(name, |stop| graphite::serve_tcp(tcp, clients, graphite_state(stop)))
            }
            ListenProtocol::Pickle => {
                tasks.spawn(name, |stop| graphite::serve_pickle(tcp, clients, graphite_state(stop)))
            }
            ListenProtocol::Unix => {
                if let Some(unix) = unix {
                    tasks.spawn(name, |stop| graphite::serve_unix(unix, clients, graphite_state(stop)));
                }
            }
            ListenProtocol::Post => {
                let service = post::post_http_service(self.http_inputs.subscribe(), clients, clock);
                tasks.spawn(name, |stop| http::serve(tcp, service, connection_limit(InputKind::Post), stop));
            }
            ListenProtocol::RemoteWrite => {
                let service = remote_write::remote_write_http_service(self.http_inputs.subscribe(), clients);
                tasks.spawn(name, |stop| {
                    http::serve(tcp, service, connection_limit(InputKind::RemoteWrite), stop)
                });
            }
            ListenProtocol::Otlp => {
                let service = otlp::otlp_http_service(
                    self.http_inputs.subscribe(),
                    clients,
                    Arc::clone(&self.otlp_collisions),
                );
                tasks.spawn(name, |stop| {
                    http::serve(tcp.with_http2(), service, connection_limit(InputKind::Otlp), stop)
                });
            }
            ListenProtocol::Status => {
                let mut router = http::status_router(
                    self.monitor.clone(),
                    self.watermarks.clone(),
                    self.surveyor.subscribe(),
                );
                let mut addresses = self.listen.addresses_for_scheme(protocol.without_tls()).peekable();
                if addresses.peek().is_some() && addresses.all(|address| address.ip().is_loopback()) {
                    router = http::with_host_check(router, self.host.clone());
                }
                tasks.spawn(name, |stop| {
                    http::serve(tcp, router, fd_budget::max_http_endpoint_connections, stop)
                });
            }
        }

        // The sockets that a drain closes must close with their server.
        let retained_listeners = if is_closed_during_drain(protocol) {
            PlainAndTlsListeners::default()
        } else {
            listeners
        };
        self.servers
            .push(RunningProtocolServer { protocol, tcp: retained_listeners, tasks });
    }

    pub(super) fn task_groups(&mut self) -> impl Iterator<Item = &mut TaskGroup> {
        let tcp_servers = self.servers.iter_mut().map(|server| &mut server.tasks);
        tcp_servers.chain([&mut self.udp_server])
    }

    /// Switches all sessions to `backends`.
    pub(super) fn switch_backends(&mut self, backends: ListenerBackends) {
        self.previous_stomp_backends
            .retain(|backend| backend.strong_count() > 0);
        let previous_stomp = Arc::downgrade(&self.stomp.send_replace(backends.stomp));
        self.previous_stomp_backends.push(previous_stomp);

        self.http_inputs.send_replace(backends.http_inputs);
        self.auth.send_replace(backends.auth);
        self.surveyor.send_replace(backends.surveyor);
    }

    /// Starts a drain, and waits until no session accepts metrics. `backends` must reject metrics.
    pub(super) async fn drain(&mut self, backends: ListenerBackends) -> Result<()> {
        let inputs = self.take_and_cancel_inputs(|protocol| protocol != ListenProtocol::Stomp);
        self.udp_server.request_stop();
        self.switch_backends(backends);

        self.store.clear();
        for server in &self.servers {
            self.store.add(&server.tcp.descriptors());
        }

        let mut shutdowns = vec![std::mem::take(&mut self.udp_server).shut_down()];
        for RunningProtocolServer { protocol, tcp, tasks } in inputs {
            // An HTTP input gets a new server on the same sockets, which rejects metrics.
            if !is_closed_during_drain(protocol) {
                self.start_server(BoundSockets { protocol, tcp, udp: None, unix: None });
            }
            shutdowns.push(tasks.shut_down());
        }

        // A STOMP session accepts metrics until it switches to the new backend.
        while self
            .previous_stomp_backends
            .iter()
            .any(|backend| backend.strong_count() > 0)
        {
            tokio::time::sleep(DRAIN_POLL_INTERVAL).await;
        }

        try_join_all(shutdowns).await?;
        Ok(())
    }

    /// Cancels a drain.
    pub(super) async fn cancel_drain(&mut self, backends: ListenerBackends) -> Result<()> {
        self.switch_backends(backends);

        for sockets in BoundSockets::bind_after_drain(&mut self.store, &self.listen).await? {
            self.start_server(sockets);
        }
        Ok(())
    }

    /// Stops the servers that ingest metrics, which finish processing the data that they have received.
    ///
    /// The senders that cope worst with a pause are served longest: a STOMP or HTTP client can take seconds to close, and
    /// a UDP socket drops datagrams as soon as its buffer is full.
    pub(super) async fn shut_down_inputs(&mut self, replays: &ReplayManager) -> Result<()> {
        self.store.prepare_for_exit(replays).await;

        for has_responses in [true, false] {
            let servers =
                self.take_and_cancel_inputs(|protocol| is_closed_during_drain(protocol) != has_responses);
            let shutdowns: Vec<_> = servers.into_iter().map(|server| server.tasks.shut_down()).collect();
            try_join_all(shutdowns).await?;
        }
        std::mem::take(&mut self.udp_server).shut_down().await?;

        self.store.store_connections();
        Ok(())
    }

    /// Stops the status endpoints. Call this last, because the competitors of a stopping consumer fetch its records.
    pub(super) async fn shut_down_status(mut self) -> Result<()> {
        let Some(server) = self.servers.pop() else {
            return Ok(());
        };
        timeout(STATUS_CLOSE_TIMEOUT, server.tasks.shut_down())
            .await
            .unwrap_or(Ok(()))
    }

    /// Signals the selected input servers to stop, and returns them.
    fn take_and_cancel_inputs(
        &mut self,
        is_selected: impl Fn(ListenProtocol) -> bool,
    ) -> Vec<RunningProtocolServer> {
        let inputs: Vec<_> = self
            .servers
            .extract_if(.., |server| server.protocol.spec().accepts_metrics && is_selected(server.protocol))
            .collect();

        for server in &inputs {
            server.tasks.request_stop();
        }
        inputs
    }
}
