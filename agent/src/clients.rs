//! Per-client connection and rate limits. A client is an IPv4 address, an IPv6 /64 prefix, or a local user on a Unix
//! socket.
//!
//! Connections are counted per protocol. Otherwise producers blocked by a full spool could lock out the subscriber that
//! would empty it. When file descriptors are scarce, the inputs share them (see [`InputFiles`]).

pub(crate) mod accept_loop;
pub(crate) mod bind;
pub(crate) mod budget;
pub(crate) mod files;
pub(crate) mod habits;
pub(crate) mod network;
pub(crate) mod producers;
mod rhythm;
pub(crate) mod session_errors;
pub(crate) mod sessions;
mod silent;
pub(crate) mod troubled_clients;
pub(crate) mod turn;

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use line::Input;
use parking_lot::{Mutex, RwLock};
use tokio::time::Instant;
use topology::model;

use crate::clients::files::InputFiles;
use crate::clients::network::{Peer, with_a_share};

/// Burst allowance: an idle client accumulates up to this much unused rate.
const SAVED: Duration = Duration::from_secs(1);

/// All clients of an agent. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Clients(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    limits: RwLock<model::Limits>,
    files: RwLock<InputFiles>,
    /// The connections of all clients, by input.
    open: [AtomicUsize; Input::ALL.len()],
    /// Connected clients, and disconnected clients whose lines still count against their rate limit. Bounded by twice
    /// the connection limit.
    present: Mutex<HashMap<Peer, Client>>,
    refused_logins: AtomicU64,
}

/// The connections and the rate limit state of one client.
#[derive(Debug, Default)]
struct Client {
    /// Open connections, by input.
    connections: [usize; Input::ALL.len()],
    /// When the client would have finished sending its lines at the allowed rate.
    paid_up: Option<Instant>,
    /// Throttling delay left over from closed connections. The client's next connection inherits it.
    left_to_wait: Duration,
}

/// Counts one connection of a client until it is dropped.
#[derive(Debug)]
pub struct ConnectionPermit {
    clients: Clients,
    client: Peer,
    input: Input,
    /// When the connection would have finished sending its lines with its share of the rate.
    paid_up: Option<Instant>,
    /// Held from [`ConnectionPermit::silence`] until the client sends a line or frame.
    silence: Option<Arc<()>>,
}

impl Clients {
    /// Starts without any client.
    pub fn new(limits: model::Limits) -> Self {
        Self(Arc::new(Shared {
            limits: limits.into(),
            files: InputFiles::UNLIMITED.into(),
            open: Default::default(),
            present: Mutex::default(),
            refused_logins: AtomicU64::new(0),
        }))
    }

    /// Updates the limits. Existing connections over the new limits stay open.
    pub fn limit(&self, limits: model::Limits) {
        *self.0.limits.write() = limits;
    }

    /// Limits connections to the file descriptor budget `files`.
    pub(crate) fn fit(&self, files: InputFiles) {
        *self.0.files.write() = files;
    }

    fn limits(&self) -> model::Limits {
        *self.0.limits.read()
    }

    /// Admits a new connection from a client. On failure, returns the client's connection limit.
    pub fn enter(&self, peer: impl Into<Peer>, input: Input) -> Result<ConnectionPermit, usize> {
        let peer = peer.into();
        let client_id = peer.client();
        let max_connections = self.connections_of(peer, input);

        let mut clients = self.0.present.lock();
        self.evict_if_full(&mut clients);
        let client = clients.entry(client_id).or_default();

        let connections = &mut client.connections[input as usize];
        if *connections >= max_connections {
            return Err(max_connections);
        }
        *connections += 1;
        self.0.open[input as usize].fetch_add(1, Ordering::Relaxed);

        let inherited_delay = std::mem::take(&mut client.left_to_wait);
        drop(clients);

        let paid_up = if inherited_delay.is_zero() { None } else { Some(Instant::now() + inherited_delay) };
        Ok(ConnectionPermit { clients: self.clone(), client: client_id, input, paid_up, silence: None })
    }

    /// Removes disconnected clients if the table is at its limit.
    fn evict_if_full(&self, clients: &mut HashMap<Peer, Client>) {
        let max_clients = 2 * self.limits().connections;
        if clients.len() < max_clients {
            return;
        }

        let now = Instant::now();
        clients.retain(|_, client| client.counts(now));

        // As a last resort, also forget clients whose lines still count against their rate limit.
        if clients.len() >= max_clients {
            clients.retain(|_, client| client.is_connected());
        }
    }

    /// Returns a client's connection limit for one protocol. The default is a quarter of the total, or the whole total
    /// for loopback.
    fn connections_of(&self, peer: Peer, input: Input) -> usize {
        let model::Limits { connections, connections_per_client, .. } = self.limits();
        let available_fds = self.0.files.read().left_for(input, |_| 0);
        let total_limit = connections.min(available_fds);

        let is_loopback = matches!(peer, Peer::Address(address) if with_a_share(address).is_none());
        let default_limit = if is_loopback { total_limit } else { (total_limit / 4).max(1) };
        connections_per_client.unwrap_or(default_limit)
    }

    /// Returns the current limit on the total number of connections to `input`.
    pub fn connections_max(&self, input: Input) -> usize {
        let fd_budget = self.0.files.read();
        let available_fds = fd_budget.left_for(input, |other| self.connections(other));
        available_fds.min(self.limits().connections)
    }

    /// Returns the number of open connections to `input`.
    pub(crate) fn connections(&self, input: Input) -> usize {
        self.0.open[input as usize].load(Ordering::Relaxed)
    }

    /// Counts a rejected login.
    pub(crate) fn refused_login(&self) {
        self.0.refused_logins.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the number of rejected logins since startup.
    pub(crate) fn refused_logins(&self) -> u64 {
        self.0.refused_logins.load(Ordering::Relaxed)
    }
}

impl Client {
    /// Whether the client must be remembered: it is connected, or its lines still count against its rate.
    fn counts(&self, now: Instant) -> bool {
        self.is_connected() || self.paid_up.is_some_and(|finish_time| finish_time > now)
    }

    fn is_connected(&self) -> bool {
        self.connections.iter().any(|&connections| connections > 0)
    }
}

impl ConnectionPermit {
    /// The protocol of the connection.
    pub(crate) fn input(&self) -> Input {
        self.input
    }

    /// Returns a reference that stays alive until the connection sends a line, is [marked active](Self::spoke), or
    /// closes.
    pub(crate) fn silence(&mut self) -> Weak<()> {
        Arc::downgrade(self.silence.get_or_insert_default())
    }

    /// Marks the connection as active, even though it may never send a line.
    pub(crate) fn spoke(&mut self) {
        self.silence = None;
    }

    /// Charges `lines` to the client's rate limit. If the limit is exceeded, returns when reading may resume. A
    /// connection below its fair share of the rate is not throttled because of the client's other connections.
    pub fn sent(&mut self, lines: u64, now: Instant) -> Option<Instant> {
        if lines > 0 {
            self.spoke();
        }

        // The cost is the time that the lines would take at the allowed rate.
        let rate = self.clients.limits().lines_per_second?;
        let cost = Duration::from_secs_f64(lines as f64 / f64::from(rate));

        let mut clients = self.clients.0.present.lock();
        let client = clients.get_mut(&self.client)?;
        let client_finish = advance_finish_time(&mut client.paid_up, cost, now);

        // Each connection has an equal share of the rate.
        let connections = u32::try_from(client.connections.iter().sum::<usize>()).unwrap_or(u32::MAX);
        let connection_finish = advance_finish_time(&mut self.paid_up, cost.saturating_mul(connections), now);

        let resume_at = client_finish.min(connection_finish).checked_sub(SAVED)?;
        if resume_at > now { Some(resume_at) } else { None }
    }

    /// Returns when the client will be back within its rate limit, across all of its connections.
    pub(crate) fn client_due(&self) -> Option<Instant> {
        // A reload may have removed the limit.
        self.clients.limits().lines_per_second?;

        let clients = self.clients.0.present.lock();
        let finish_time = clients.get(&self.client)?.paid_up?;
        finish_time.checked_sub(SAVED)
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        self.clients.0.open[self.input as usize].fetch_sub(1, Ordering::Relaxed);

        let mut clients = self.clients.0.present.lock();
        let Some(client) = clients.get_mut(&self.client) else { return };
        client.connections[self.input as usize] -= 1;
        if let Some(finish_time) = self.paid_up {
            client.left_to_wait += finish_time.saturating_duration_since(Instant::now());
        }

        // Keep the entry while its lines count against the rate limit, so that reconnecting for each burst does not
        // evade the limit.
        if !client.counts(Instant::now()) {
            clients.remove(&self.client);
        }
    }
}

/// Adds `cost` to a virtual finish time, starting from `now` if that time has passed. Returns the new time.
fn advance_finish_time(finish_time: &mut Option<Instant>, cost: Duration, now: Instant) -> Instant {
    let start = finish_time.unwrap_or(now).max(now);
    let finish = start + cost;
    *finish_time = Some(finish);
    finish
}

#[cfg(test)]
mod tests {
    use std::net::{IpAddr, Ipv4Addr};

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const WEB: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1));
    const APP: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 2));

    fn clients(connections_per_client: usize, lines_per_second: Option<u32>) -> Clients {
        let connections_per_client = Some(connections_per_client);
        Clients::new(model::Limits {
            connections: 100,
            connections_per_client,
            lines_per_second,
            series_per_client: None,
        })
    }

    /// Connects from these addresses in turn, and returns how many connections were admitted.
    fn let_in(clients: &Clients, addresses: &[&str]) -> usize {
        let addresses = addresses.iter().map(|address| address.parse::<IpAddr>().unwrap());
        let permits: Vec<ConnectionPermit> = addresses
            .cycle()
            .map_while(|address| clients.enter(address, Input::Stomp).ok())
            .take(100)
            .collect();
        permits.len()
    }

    #[test]
    fn a_client_gets_a_quarter_of_the_connections_and_loopback_all() {
        let limits = model::Limits { connections: 100, ..model::Limits::default() };
        let default_clients = Clients::new(limits);

        assert_eq!(let_in(&default_clients, &["192.0.2.1"]), 25);
        assert_eq!(
            let_in(&default_clients, &["2001:db8::1", "2001:db8::2:1"]),
            25,
            "both addresses are in one /64 network"
        );
        assert_eq!(let_in(&default_clients, &["2001:db8::1", "2001:db8:0:1::1"]), 50);
        assert_eq!(
            [let_in(&default_clients, &["127.0.0.1"]), let_in(&default_clients, &["::1"])],
            [100, 100]
        );

        let _permits: Vec<_> =
            (0..25).map(|_| default_clients.enter(Peer::User(1000), Input::Unix).unwrap()).collect();
        assert_eq!(default_clients.enter(Peer::User(1000), Input::Unix).unwrap_err(), 25);
        drop(default_clients.enter(Peer::User(1001), Input::Unix).unwrap());

        assert_eq!(let_in(&clients(7, None), &["127.0.0.1"]), 7, "the topology sets this limit");
    }

    #[test]
    fn connections_are_limited_per_client() {
        let clients = clients(2, None);
        let first = clients.enter(WEB, Input::Stomp).unwrap();
        let _second = clients.enter(WEB, Input::Stomp).unwrap();
        assert_eq!(clients.enter(WEB, Input::Stomp).unwrap_err(), 2);
        let _other = clients.enter(APP, Input::Stomp).unwrap();

        drop(first);
        drop(clients.enter(WEB, Input::Stomp).unwrap());
        assert_eq!(clients.0.present.lock().len(), 2);
    }

    #[test]
    fn waiting_graphite_producers_do_not_block_stomp_clients() {
        let clients = clients(1, None);
        let _blocked_producer = clients.enter(WEB, Input::Graphite).unwrap();
        assert_eq!(clients.enter(WEB, Input::Graphite).unwrap_err(), 1);
        drop(clients.enter(WEB, Input::Stomp).unwrap());
    }

    #[test]
    fn clients_without_connections_are_forgotten() {
        let clients = clients(2, Some(1));
        drop(clients.enter(WEB, Input::Stomp).unwrap());
        assert!(clients.0.present.lock().is_empty());
    }

    #[test]
    fn reconnecting_for_each_burst_does_not_avoid_the_rate_limit() {
        let clients = clients(2, Some(100));
        let now = Instant::now();

        assert_eq!(clients.enter(WEB, Input::Stomp).unwrap().sent(100, now), None);
        assert_eq!(clients.enter(WEB, Input::Stomp).unwrap().sent(100, now), Some(now + SECOND));

        let late = now + 3 * SECOND;
        clients.0.present.lock().retain(|_, client| client.counts(late));
        assert!(clients.0.present.lock().is_empty());
    }

    #[test]
    fn a_burst_passes_and_a_steady_overload_is_throttled() {
        let clients = clients(2, Some(100));
        let now = Instant::now();

        let mut first = clients.enter(WEB, Input::Stomp).unwrap();
        assert_eq!(first.sent(100, now), None);
        assert_eq!(first.sent(50, now), Some(now + SECOND / 2));

        let mut second = clients.enter(WEB, Input::Stomp).unwrap();
        assert_eq!(second.sent(25, now), None, "it sends less than its share");
        assert_eq!(second.sent(100, now), Some(now + SECOND * 3 / 2), "it has half of the rate");
        assert_eq!(first.sent(0, now + 2 * SECOND), None);

        assert_eq!(
            clients.enter(APP, Input::Stomp).unwrap().sent(100, now),
            None,
            "other clients are not slowed"
        );
    }

    /// Each connection sends 100 lines whenever it may.
    #[test]
    fn many_connections_do_not_avoid_the_rate_limit() {
        let clients = clients(41, Some(100));
        let begin = Instant::now();
        let mut permits: Vec<_> = (0..40).map(|_| clients.enter(WEB, Input::Stomp).unwrap()).collect();

        let mut resume_times = vec![begin; permits.len()];
        let mut lines = 0;
        for second in 0..200 {
            let now = begin + SECOND * second;
            for (permit, resume_at) in permits.iter_mut().zip(&mut resume_times) {
                if *resume_at <= now {
                    lines += 100;
                    *resume_at = permit.sent(100, now).unwrap_or(now);
                }
            }
        }
        assert!((20_000..30_000).contains(&lines), "{lines}");

        let mut quiet = clients.enter(WEB, Input::Stomp).unwrap();
        assert_eq!(quiet.sent(1, begin + SECOND * 200), None);
    }

    #[test]
    fn without_a_rate_limit_no_client_is_throttled() {
        let clients = clients(1, None);
        assert_eq!(clients.enter(WEB, Input::Stomp).unwrap().sent(u64::MAX, Instant::now()), None);
    }
}
