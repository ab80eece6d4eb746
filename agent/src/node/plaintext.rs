//! The listeners for Graphite's plaintext: TCP, TLS, UDP and the Unix socket, and the one for pickles. They are closed while the agent is drained.
//!
//! The protocol has no error messages, and most senders never read. But all of them understand a refused connection: they keep
//! their metrics, or try another host.

use anyhow::Result;
use forwarder::Clock;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use topology::model::{Listen, Protocol};

use crate::clients::Clients;
use crate::exchange::Current;
use crate::ingest::graphite;
use crate::ingest::intake::Intake;
use crate::node;
use crate::node::steering::Steering;
use crate::node::task_group::{self, TaskGroup};
use crate::tls::{Acceptor, Listeners};

/// Everything that the listeners need.
pub(super) struct Plaintext {
    pub(super) listen: Listen,
    pub(super) intake: Current<Intake>,
    pub(super) acceptor: Current<Acceptor>,
    pub(super) clients: Clients,
    pub(super) clock: Clock,
}

/// Checks that the closed sockets of `listen` can be opened again. A successor may have taken them during a drain.
pub(super) async fn check_free(listen: &Listen) -> Result<()> {
    listen.plain(Protocol::Graphite).map(graphite::bind).transpose()?;
    node::bind("graphite+tls", listen.tls(Protocol::Graphite))?;
    node::bind("pickle", listen.plain(Protocol::Pickle))?;
    if let Some(path) = &listen.unix {
        graphite::UnixSocket::bind(path).await?;
    }
    Ok(())
}

impl Plaintext {
    /// Binds the sockets and starts to listen, unless `steering` has a drain.
    pub(super) async fn listen(&self, steering: &Steering) -> Result<TaskGroup> {
        let (Self { listen, intake, acceptor, clients, clock }, mut tasks) = (self, TaskGroup::default());
        if steering.is_draining() {
            return Ok(tasks);
        }
        let (tcp, udp) = listen.plain(Protocol::Graphite).map(graphite::bind).transpose()?.unzip();
        let tls = node::bind("graphite+tls", listen.tls(Protocol::Graphite))?;
        let tcp = Listeners::new(tcp, tls.map(|it| (it, acceptor.clone())));
        let shared = |stop| graphite::SharedState::new(intake.clone(), clock.clone(), listen, stop);
        if let Some(path) = &listen.unix {
            let socket = graphite::UnixSocket::bind(path).await?;
            tasks.start("unix listener", |stop| graphite::serve_unix(socket, clients.clone(), shared(stop)));
        }
        if !tcp.is_empty() {
            tasks.start("graphite listener", |stop| graphite::serve_tcp(tcp, clients.clone(), shared(stop)));
        }
        if let Some(pickle) = node::bind("pickle", listen.plain(Protocol::Pickle))? {
            tasks.start("pickle listener", |stop| {
                graphite::serve_pickle(pickle, clients.clone(), shared(stop))
            });
        }
        if let Some(udp) = udp {
            let serve = |stop| graphite::serve_udp(udp, intake.clone(), clock.clone(), stop);
            tasks.start("graphite listener (UDP)", serve);
        }
        Ok(tasks)
    }

    /// Runs the listeners in `tasks` until `stop`. Closes and opens them as `wanted` says, and then passes that on to `due`.
    pub(super) async fn follow(
        self,
        mut tasks: TaskGroup,
        mut wanted: watch::Receiver<Steering>,
        due: watch::Sender<Steering>,
        stop: CancellationToken,
    ) -> Result<()> {
        loop {
            tokio::select! {
                error = task_group::first_end([&mut tasks]) => return Err(error),
                () = stop.cancelled() => return tasks.finish().await,
                Ok(()) = wanted.changed() => {}
            }
            let steering = wanted.borrow_and_update().clone();
            if steering.is_draining() != due.borrow().is_draining() {
                tasks.finish().await?;
                tasks = self.listen(&steering).await?;
            }
            due.send_replace(steering);
        }
    }
}
