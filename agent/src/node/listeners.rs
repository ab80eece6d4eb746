//! The listeners of a node. They stay open across a reload, and their sessions pick up the new [`Backends`]
//! asynchronously.
//!
//! During a drain, every ingesting session finishes processing the data it has received. The STOMP server keeps running
//! for its subscribers. Each HTTP input is replaced by a server on the same sockets that rejects metrics. The other
//! sockets are closed: their clients never read responses, but they all handle a refused connection by buffering their
//! metrics or trying another host.

use std::sync::{Arc, Weak};
use std::time::Duration;

use anyhow::{Context, Result};
use forwarder::Clock;
use forwarder::tls::TlsFiles;
use futures_util::future::try_join_all;
use line::Input;
use tokio::net::UdpSocket;
use tokio::sync::watch;
use topology::model::{Listen, ListenKey, PROTOCOLS, Protocol};

use crate::clients::{Clients, bind, files};
use crate::inputs::{graphite, otlp, post, remote_write};
use crate::node::setup::Setup;
use crate::node::task_group::TaskGroup;
use crate::status::monitor::Monitor;
use crate::survey::Surveyor;
use crate::tls::{Acceptor, Certificates, ClientCertificate, Listeners};
use crate::users::Users;
use crate::{http, stomp};

/// How often a drain checks whether a session still uses a previous STOMP backend.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The certificate and the users that protect the listeners. Cheap to clone.
#[derive(Debug, Clone)]
pub(super) struct Guards {
    pub(super) certificates: Option<Certificates>,
    pub(super) users: Users,
    /// Whether a user can log in with a passcode.
    has_passcodes: bool,
}

/// Everything that the sessions need from the node.
pub(super) struct Backends {
    pub(super) stomp: Arc<stomp::Backend>,
    pub(super) posts: post::Backend,
    pub(super) guards: Guards,
    pub(super) surveyor: Arc<Surveyor>,
}

/// The bound sockets of one protocol.
pub(super) struct Sockets {
    protocol: Protocol,
    tcp: Listeners,
    udp: Option<UdpSocket>,
    unix: Option<graphite::UnixSocket>,
}

/// The running server of one protocol.
struct ProtocolServer {
    protocol: Protocol,
    /// The TCP sockets that stay open during a drain.
    tcp: Listeners,
    tasks: TaskGroup,
}

/// The servers of a node.
pub(super) struct Listening {
    servers: Vec<ProtocolServer>,
    stomp: watch::Sender<Arc<stomp::Backend>>,
    /// The previous STOMP backends. A drain waits until no session uses any of them.
    replaced: Vec<Weak<stomp::Backend>>,
    posts: watch::Sender<post::Backend>,
    otlp_collisions: otlp::SharedCollisions,
    guards: watch::Sender<Guards>,
    surveyor: watch::Sender<Arc<Surveyor>>,
    listen: Listen,
    clients: Clients,
    monitor: Monitor,
    clock: Clock,
}

impl Guards {
    /// No TLS and no authentication.
    pub(super) fn none() -> Self {
        Self { certificates: None, users: Users::everybody(), has_passcodes: false }
    }

    /// Returns the certificate and users for `new`. Each is reused if its settings are the same as in `old`, even if its
    /// files are being replaced right now.
    pub(super) async fn reload(&self, old: Option<&Setup>, new: &Setup, clock: &Clock) -> Result<Self> {
        // A link reads its TLS files on each connect. Check them now, so a reload cannot break a working link.
        if let Some(old) = old {
            for tls in new.new_tls(old) {
                TlsFiles::read(tls).await.context("cannot set up TLS for a link")?;
            }
        }

        let certificates = if old.is_some_and(|old| old.tls == new.tls) {
            self.certificates.clone()
        } else if let Some(files) = &new.tls {
            let result = Certificates::open(files, clock.clone()).await;
            Some(result.context("cannot set up TLS for the listeners")?)
        } else {
            None
        };

        let users = if old.is_some_and(|old| old.users == new.users) {
            self.users.clone()
        } else {
            self.users.reload(&new.users, clock).context("cannot use the `users` of the topology")?
        };

        let has_passcodes = new.users.iter().any(|user| user.passcode.is_some());
        Ok(Self { certificates, users, has_passcodes })
    }

    /// With a `client_ca`, a client needs a certificate unless it can log in with a passcode.
    fn acceptor(&self, protocol: Protocol) -> Option<Acceptor> {
        let is_optional = self.has_passcodes && protocol.row().has_logins;
        let policy = if is_optional { ClientCertificate::Optional } else { ClientCertificate::Required };
        Some(self.certificates.as_ref()?.acceptor(policy))
    }
}

/// Whether a drain closes the sockets of `protocol`. Protocols without logins cannot return errors either.
fn closes(protocol: Protocol) -> bool {
    protocol.row().takes_metrics && !protocol.row().has_logins
}

impl Sockets {
    /// Binds all configured sockets, except those that an active drain keeps closed.
    pub(super) async fn bind_all(listen: &Listen, is_draining: bool) -> Result<Vec<Self>> {
        Self::bind_those(listen, |protocol| !(is_draining && closes(protocol))).await
    }

    /// Binds the sockets that a drain has closed. This fails if a replacement process has bound them.
    pub(super) async fn bind_closed(listen: &Listen) -> Result<Vec<Self>> {
        Self::bind_those(listen, closes).await
    }

    async fn bind_those(listen: &Listen, is_wanted: impl Fn(Protocol) -> bool) -> Result<Vec<Self>> {
        let mut sockets = Vec::new();
        for protocol in PROTOCOLS.iter().map(|row| row.protocol) {
            if listen.has(protocol) && is_wanted(protocol) {
                sockets.push(Self::bind(listen, protocol).await?);
            }
        }
        Ok(sockets)
    }

    async fn bind(listen: &Listen, protocol: Protocol) -> Result<Self> {
        let bind_tcp = |key: ListenKey| {
            listen.at(key).map(|address| bind::tcp(key.name(), address)).collect::<Result<Vec<_>, _>>()
        };

        let (plain, udp) = match listen.plain(protocol) {
            Some(address) if listen.has_udp(protocol.plain()) => {
                let (tcp, udp) = graphite::bind(address)?;
                (vec![tcp], Some(udp))
            }
            _ => (bind_tcp(protocol.plain())?, None),
        };
        let unix = match &listen.unix {
            Some(path) if protocol == Protocol::Unix => Some(graphite::UnixSocket::bind(path).await?),
            _ => None,
        };
        let tls = bind_tcp(protocol.tls())?;

        Ok(Self { protocol, tcp: Listeners::new(plain, tls), udp, unix })
    }
}

impl Listening {
    pub(super) fn start(
        sockets: Vec<Sockets>,
        backends: Backends,
        setup: &Setup,
        clients: &Clients,
        monitor: &Monitor,
        clock: &Clock,
    ) -> Self {
        let Backends { stomp, posts, guards: auth, surveyor } = backends;
        let mut servers = Self {
            servers: Vec::new(),
            stomp: watch::Sender::new(stomp),
            replaced: Vec::new(),
            posts: watch::Sender::new(posts),
            otlp_collisions: Arc::default(),
            guards: watch::Sender::new(auth),
            surveyor: watch::Sender::new(surveyor),
            listen: setup.listen.clone(),
            clients: clients.clone(),
            monitor: monitor.clone(),
            clock: clock.clone(),
        };

        for protocol_sockets in sockets {
            servers.serve(protocol_sockets);
        }
        servers
    }

    /// Starts the server for a protocol. Add a match arm here for each new input.
    fn serve(&mut self, sockets: Sockets) {
        let Sockets { protocol, tcp: listeners, udp, unix } = sockets;
        let auth = self.guards.subscribe();
        let tcp = listeners.clone().accepting_with(move || auth.borrow().acceptor(protocol));

        let clients = self.clients.clone();
        let clock = self.clock.clone();
        let intake = self.posts.borrow().intake.clone();
        let graphite_state =
            |stop| graphite::SharedState::new(intake.clone(), self.clock.clone(), &self.listen, stop);

        // Allow spare connections, so that a request over the configured limit still gets a response.
        let connection_limit = |input| {
            let clients = self.clients.clone();
            let spare_connections = files::for_pages();
            move || clients.connections_max(input) + spare_connections
        };

        let name = format!("the listener for {}", protocol.row().title);
        let mut tasks = TaskGroup::default();
        if let Some(udp) = udp {
            tasks.start(&name, |stop| graphite::serve_udp(udp, intake.clone(), clock.clone(), stop));
        }

        match protocol {
            Protocol::Stomp => {
                tasks.start(name, |stop| stomp::serve(tcp, self.stomp.subscribe(), clients, clock, stop))
            }
            Protocol::Graphite => {
                tasks.start(name, |stop| graphite::serve_tcp(tcp, clients, graphite_state(stop)))
            }
            Protocol::Pickle => {
                tasks.start(name, |stop| graphite::serve_pickle(tcp, clients, graphite_state(stop)))
            }
            Protocol::Unix => {
                if let Some(unix) = unix {
                    tasks.start(name, |stop| graphite::serve_unix(unix, clients, graphite_state(stop)));
                }
            }
            Protocol::Post => {
                let service = post::service(self.posts.subscribe(), clients, clock);
                tasks.start(name, |stop| http::serve(tcp, service, connection_limit(Input::Post), stop));
            }
            Protocol::RemoteWrite => {
                let service = remote_write::service(self.posts.subscribe(), clients);
                tasks.start(name, |stop| {
                    http::serve(tcp, service, connection_limit(Input::RemoteWrite), stop)
                });
            }
            Protocol::Otlp => {
                let service =
                    otlp::service(self.posts.subscribe(), clients, Arc::clone(&self.otlp_collisions));
                tasks.start(name, |stop| {
                    http::serve(tcp.with_http2(), service, connection_limit(Input::Otlp), stop)
                });
            }
            Protocol::Pages => {
                let router = http::pages(self.monitor.clone(), self.surveyor.subscribe());
                tasks.start(name, |stop| http::serve(tcp, router, files::for_pages, stop));
            }
        }

        // The sockets that a drain closes must close with their server.
        let retained_listeners = if closes(protocol) { Listeners::default() } else { listeners };
        self.servers.push(ProtocolServer { protocol, tcp: retained_listeners, tasks });
    }

    pub(super) fn tasks(&mut self) -> impl Iterator<Item = &mut TaskGroup> {
        self.servers.iter_mut().map(|server| &mut server.tasks)
    }

    /// Switches all sessions to `backends`.
    pub(super) fn publish(&mut self, backends: Backends) {
        self.replaced.retain(|backend| backend.strong_count() > 0);
        let previous_stomp = Arc::downgrade(&self.stomp.send_replace(backends.stomp));
        self.replaced.push(previous_stomp);

        self.posts.send_replace(backends.posts);
        self.guards.send_replace(backends.guards);
        self.surveyor.send_replace(backends.surveyor);
    }

    /// Starts a drain, and waits until no session accepts metrics. `backends` must reject metrics.
    pub(super) async fn drain(&mut self, backends: Backends) -> Result<()> {
        let inputs = self.stop_inputs(|protocol| protocol != Protocol::Stomp);
        self.publish(backends);

        let mut shutdowns = Vec::new();
        for ProtocolServer { protocol, tcp, tasks } in inputs {
            // An HTTP input gets a new server on the same sockets, which rejects metrics.
            if !closes(protocol) {
                self.serve(Sockets { protocol, tcp, udp: None, unix: None });
            }
            shutdowns.push(tasks.finish());
        }

        // A STOMP session accepts metrics until it switches to the new backend.
        while self.replaced.iter().any(|backend| backend.strong_count() > 0) {
            tokio::time::sleep(DRAIN_POLL_INTERVAL).await;
        }

        try_join_all(shutdowns).await?;
        Ok(())
    }

    /// Cancels a drain.
    pub(super) async fn reopen(&mut self, backends: Backends) -> Result<()> {
        self.publish(backends);

        for sockets in Sockets::bind_closed(&self.listen).await? {
            self.serve(sockets);
        }
        Ok(())
    }

    /// Stops the servers that ingest metrics. Returns the tasks that serve the status endpoints.
    pub(super) async fn finish_inputs(&mut self) -> Result<TaskGroup> {
        let inputs = self.stop_inputs(|_| true);
        let shutdowns: Vec<_> = inputs.into_iter().map(|server| server.tasks.finish()).collect();
        try_join_all(shutdowns).await?;

        let status_server = self.servers.pop();
        Ok(status_server.map(|server| server.tasks).unwrap_or_default())
    }

    /// Signals the selected input servers to stop, and returns them.
    fn stop_inputs(&mut self, is_selected: impl Fn(Protocol) -> bool) -> Vec<ProtocolServer> {
        let inputs: Vec<_> = self
            .servers
            .extract_if(.., |server| server.protocol.row().takes_metrics && is_selected(server.protocol))
            .collect();

        for server in &inputs {
            server.tasks.stop();
        }
        inputs
    }
}
