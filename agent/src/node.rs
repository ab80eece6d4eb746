//! The parts that every node has, whether it is an agent or a consumer: certificates, the HTTP listeners, and
//! a spool that needs a thread and upkeep.

pub(crate) mod agent;
pub(crate) mod consumer;
pub(crate) mod control;
mod heap;
mod plaintext;
pub(crate) mod reload;
mod spool_keeper;
pub(crate) mod steering;
mod systemd;
pub(crate) mod task_group;

use std::future::pending;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result};
use forwarder::Clock;
use tokio::net::TcpListener;
use tokio::time::{MissedTickBehavior, interval, timeout};
use tokio_util::sync::CancellationToken;
use topology::model::{TlsServer, User};

use crate::clients::bind::{self, BindError};
use crate::exchange::{Current, Exchange};
use crate::http::{self, Pages};
use crate::node::task_group::TaskGroup;
use crate::spool::SpoolHandle;
use crate::status::monitor::Monitor;
use crate::tls::{Acceptor, Certificates, Listeners};
use crate::users::Users;

pub(crate) use spool_keeper::run_on_a_thread;

/// The time between two runs of the spool's upkeep. The forecasts get a new report as often.
const TICK: Duration = Duration::from_secs(1);
/// How often the node looks for its problems by itself.
const TELL_EVERY: Duration = Duration::from_secs(5);
/// A reload and a stop wait this long for an HTTP request.
const REQUEST_TIME: Duration = Duration::from_secs(1);

/// The HTTP and HTTPS listeners of a node.
pub(crate) struct HttpListeners(Listeners);

impl HttpListeners {
    /// Binds the addresses that these keys of the topology name.
    pub(crate) fn bind(
        (plain_key, plain): (&'static str, Option<SocketAddr>),
        (tls_key, tls): (&'static str, Option<SocketAddr>),
        acceptor: Current<Acceptor>,
    ) -> Result<Self> {
        let (http, https) = (bind(plain_key, plain)?, bind(tls_key, tls)?);
        Ok(Self(Listeners::new(http, https.map(|listener| (listener, acceptor)))))
    }

    /// Serves `pages` on these listeners, to as many connections as `most` says at the moment.
    pub(crate) fn start(
        self,
        name: &str,
        tasks: &mut TaskGroup,
        pages: Current<Pages>,
        most: impl Fn() -> usize + Send + 'static,
    ) {
        tasks.start(name, |stop| http::serve(self.0, pages, most, stop));
    }
}

/// The certificate and the users that protect the listeners of a node. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Guards {
    pub(crate) certificates: Option<Certificates>,
    pub(crate) users: Users,
}

/// The settings of the guards in the topology.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct GuardSettings<'a> {
    pub(crate) tls: Option<&'a TlsServer>,
    pub(crate) users: &'a [User],
}

impl Guards {
    /// Nothing protects the listeners.
    pub(crate) fn none() -> Self {
        Self { certificates: None, users: Users::everybody() }
    }

    /// Goes on with other settings. Guards whose settings stay the same stay in use, even if somebody is replacing their
    /// files right now.
    pub(crate) async fn go_on(
        &self,
        old: GuardSettings<'_>,
        new: GuardSettings<'_>,
        clock: &Clock,
    ) -> Result<Self> {
        let certificates = match new.tls {
            same if same == old.tls => self.certificates.clone(),
            Some(files) => {
                let opened = Certificates::open(files, clock.clone()).await;
                Some(opened.context("cannot set up TLS for the listeners")?)
            }
            None => None,
        };
        let users = if new.users == old.users {
            self.users.clone()
        } else {
            self.users.go_on(new.users, clock).context("cannot use the `users` of the topology")?
        };
        Ok(Self { certificates, users })
    }
}

/// Binds `address`, if there is one. `what` names the listener in an error.
pub(crate) fn bind(
    what: &'static str,
    address: Option<SocketAddr>,
) -> Result<Option<TcpListener>, BindError> {
    address.map(|address| bind::tcp(what, address)).transpose()
}

/// Waits for the end of the spool's thread, and lets it end after `stop`.
pub(crate) async fn close(
    spool: SpoolHandle,
    thread: spool_keeper::Ended,
    stop: CancellationToken,
) -> Result<()> {
    let closing = async {
        stop.cancelled().await;
        spool.close().await;
        pending::<()>().await;
    };
    tokio::select! {
        ended = thread => Ok(ended??),
        () = closing => Ok(()),
    }
}

/// Takes the pages away, and waits a moment for the requests that are being answered.
pub(crate) async fn withdraw_pages(pages: Exchange<Pages>, stop: CancellationToken) {
    stop.cancelled().await;
    // A longer request may fail, because the spool is about to close.
    drop(timeout(REQUEST_TIME, pages.withdraw()).await);
}

/// Lets the spool do its upkeep and updates the forecasts, until `stop`.
pub(crate) async fn look_after(spool: SpoolHandle, shown: Monitor, stop: CancellationToken) -> Result<()> {
    let mut tick = interval(TICK);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    while stop.run_until_cancelled(tick.tick()).await.is_some() {
        spool.tick().await?;
        shown.tick().await?;
    }
    shown.last_tick().await?;
    Ok(())
}

/// Tells the problems of the node to the log and to systemd, until `stop`.
pub(crate) async fn tell_problems(shown: Monitor, stop: CancellationToken) {
    let (mut tick, mut line) = (interval(TELL_EVERY), systemd::StatusLine::default());
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    while stop.run_until_cancelled(tick.tick()).await.is_some() {
        // Every request for a page gets the error as its answer.
        let Ok(status) = shown.status().await else { continue };
        shown.log_problems(&status);
        line.show(&status);
    }
}
