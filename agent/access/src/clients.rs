//! Per-client connection and rate limits. A client is an IPv4 address, an IPv6 /64 prefix, or a local user on a Unix
//! socket.
//!
//! Connections are counted per protocol. Otherwise producers blocked by a full spool could lock out the subscriber that
//! would empty it. When file descriptors are scarce, the inputs share them (see `InputFdBudget`).
//!
//! The rate limit keeps a *finish time*: when the lines received so far would have arrived at the allowed rate. Reading
//! stops while that time is more than `BURST_ALLOWANCE` ahead. At 1000 lines per second, a burst of 3000 lines puts
//! the finish time three seconds ahead, so reading resumes after two. Each connection also has a finish time for its
//! equal share of the rate. The earlier of the two applies, so a quiet connection does not wait for a busy one.

pub mod accept_loop;
pub mod bind;
pub mod budget;
pub mod client_errors;
pub mod fd_budget;
pub mod network;
pub mod producers;
mod recurring_event;
pub mod send_pattern;
pub mod session_errors;
pub mod sessions;
mod silent;
pub mod yield_budget;

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use line::InputKind;
use parking_lot::{Mutex, RwLock};
use tokio::time::Instant;
use topology::model;

use crate::clients::fd_budget::InputFdBudget;
use crate::clients::network::{ClientAddress, quota_network};

/// Burst allowance: an idle client accumulates up to this much unused rate.
const BURST_ALLOWANCE: Duration = Duration::from_secs(1);

/// All clients of an agent. Cheap to clone.
#[derive(Debug, Clone)]
pub struct ClientLimiter(Arc<ClientLimiterState>);

#[derive(Debug)]
struct ClientLimiterState {
    limits: RwLock<model::ClientLimits>,
    fd_budget: RwLock<InputFdBudget>,
    /// The connections of all clients, by input.
    open_connections: [AtomicUsize; InputKind::ALL.len()],
    /// Connected clients, and disconnected clients whose lines still count against their rate limit. Bounded by twice
    /// the connection limit.
    clients: Mutex<HashMap<ClientAddress, ClientLimitUsage>>,
    rejected_logins: AtomicU64,
}

/// The connections and the rate limit state of one client.
#[derive(Debug, Default)]
struct ClientLimitUsage {
    /// Open connections, by input.
    connections: [usize; InputKind::ALL.len()],
    /// When the client would have finished sending its lines at the allowed rate.
    finish_time: Option<Instant>,
    /// Throttling delay left over from closed connections. The client's next connection inherits it.
    leftover_delay: Duration,
}

/// Counts one connection of a client until it is dropped.
#[derive(Debug)]
pub struct ConnectionPermit {
    limiter: ClientLimiter,
    client: ClientAddress,
    input: InputKind,
    /// When the connection would have finished sending its lines with its share of the rate.
    finish_time: Option<Instant>,
    /// Held from [`ConnectionPermit::start_tracking_silence`] until the client sends a line or frame.
    silence_token: Option<Arc<()>>,
}

impl ClientLimiter {
    /// Starts without any client.
    pub fn new(limits: model::ClientLimits) -> Self {
        Self(Arc::new(ClientLimiterState {
            limits: limits.into(),
            fd_budget: InputFdBudget::UNLIMITED.into(),
            open_connections: Default::default(),
            clients: Mutex::default(),
            rejected_logins: AtomicU64::new(0),
        }))
    }

    /// Updates the limits. Existing connections over the new limits stay open.
    pub fn set_limits(&self, limits: model::ClientLimits) {
        *self.0.limits.write() = limits;
    }

    /// Limits connections to the file descriptors in `budget`.
    pub fn set_fd_budget(&self, budget: InputFdBudget) {
        *self.0.fd_budget.write() = budget;
    }

    fn limits(&self) -> model::ClientLimits {
        *self.0.limits.read()
    }

    /// Admits a new connection from a client. On failure, returns the client's connection limit.
    pub fn admit_connection(
        &self,
        peer: impl Into<ClientAddress>,
        input: InputKind,
    ) -> Result<ConnectionPermit, usize> {
        let peer = peer.into();
        let client_id = peer.quota_key();
        let max_connections = self.max_client_connections(peer, input);

        let mut clients = self.0.clients.lock();
        self.forget_disconnected_if_full(&mut clients);
        let client = clients.entry(client_id).or_default();

        let connections = &mut client.connections[input as usize];
        if *connections >= max_connections {
            return Err(max_connections);
        }
        *connections += 1;
        self.0.open_connections[input as usize].fetch_add(1, Ordering::Relaxed);

        let inherited_delay = std::mem::take(&mut client.leftover_delay);
        drop(clients);

        let finish_time = if inherited_delay.is_zero() {
            None
        } else {
            Some(Instant::now() + inherited_delay)
        };
        Ok(ConnectionPermit {
            limiter: self.clone(),
            client: client_id,
            input,
            finish_time,
            silence_token: None,
        })
    }

    /// Removes disconnected clients if the table is at its limit.
    fn forget_disconnected_if_full(&self, clients: &mut HashMap<ClientAddress, ClientLimitUsage>) {
        let max_clients = 2 * self.limits().connections;
        if clients.len() < max_clients {
            return;
        }

        let now = Instant::now();
        clients.retain(|_, client| client.needs_tracking(now));

        // As a last resort, also forget clients whose lines still count against their rate limit.
        if clients.len() >= max_clients {
            clients.retain(|_, client| client.is_connected());
        }
    }

    /// Returns a client's connection limit for one protocol. The default is a quarter of the total, or the whole total
    /// for loopback.
    fn max_client_connections(&self, peer: ClientAddress, input: InputKind) -> usize {
        let model::ClientLimits { connections, connections_per_client, .. } = self.limits();
        let available_fds = self.0.fd_budget.read().connection_limit(input, |_| 0);
        let total_limit = connections.min(available_fds);

        let is_loopback = matches!(peer, ClientAddress::Address(address) if quota_network(address).is_none());
        let default_limit = if is_loopback {
            total_limit
        } else {
            (total_limit / 4).max(1)
        };
        connections_per_client.unwrap_or(default_limit)
    }

    /// Returns the current limit on the total number of connections to `input`.
    pub fn max_connections(&self, input: InputKind) -> usize {
        let fd_budget = self.0.fd_budget.read();
        let available_fds = fd_budget.connection_limit(input, |other| self.connection_count(other));
        available_fds.min(self.limits().connections)
    }

    /// Returns the number of open connections to `input`.
    pub fn connection_count(&self, input: InputKind) -> usize {
        self.0.open_connections[input as usize].load(Ordering::Relaxed)
    }

    /// Counts a rejected login.
    pub fn record_rejected_login(&self) {
        self.0.rejected_logins.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the number of rejected logins since startup.
    pub fn rejected_login_count(&self) -> u64 {
        self.0.rejected_logins.load(Ordering::Relaxed)
    }

    /// Whether any client has to wait because of its rate limit.
    pub fn is_throttling(&self) -> bool {
        if self.limits().lines_per_second.is_none() {
            return false;
        }

        let allowed_until = Instant::now() + BURST_ALLOWANCE;
        let clients = self.0.clients.lock();
        clients
            .values()
            .any(|client| client.finish_time > Some(allowed_until))
    }
}

impl ClientLimitUsage {
    /// Whether the client must be remembered: it is connected, or its lines still count against its rate.
    fn needs_tracking(&self, now: Instant) -> bool {
        self.is_connected() || self.finish_time.is_some_and(|finish_time| finish_time > now)
    }

    fn is_connected(&self) -> bool {
        self.connections.iter().any(|&connections| connections > 0)
    }
}

impl ConnectionPermit {
    /// The protocol of the connection.
    pub fn input(&self) -> InputKind {
        self.input
    }

    /// Returns a reference that stays alive until the connection sends a line, is [marked active](Self::mark_no_longer_silent), or
    /// closes.
    pub fn start_tracking_silence(&mut self) -> Weak<()> {
        Arc::downgrade(self.silence_token.get_or_insert_default())
    }

    /// Marks the connection as active, even though it may never send a line.
    pub fn mark_no_longer_silent(&mut self) {
        self.silence_token = None;
    }

    /// Charges `lines` to the client's rate limit. If the limit is exceeded, returns when reading may resume. A
    /// connection below its fair share of the rate is not throttled because of the client's other connections.
    pub fn charge_rate_limit(&mut self, lines: u64, now: Instant) -> Option<Instant> {
        if lines > 0 {
            self.mark_no_longer_silent();
        }

        // The cost is the time that the lines would take at the allowed rate.
        let rate = self.limiter.limits().lines_per_second?;
        let cost = Duration::from_secs_f64(lines as f64 / f64::from(rate));

        let mut clients = self.limiter.0.clients.lock();
        let client = clients.get_mut(&self.client)?;
        let client_finish = advance_finish_time(&mut client.finish_time, cost, now);

        // Each connection has an equal share of the rate.
        let connections = u32::try_from(client.connections.iter().sum::<usize>()).unwrap_or(u32::MAX);
        let connection_finish =
            advance_finish_time(&mut self.finish_time, cost.saturating_mul(connections), now);

        let resume_at = client_finish.min(connection_finish).checked_sub(BURST_ALLOWANCE)?;
        if resume_at > now { Some(resume_at) } else { None }
    }

    /// Returns when the client will be back within its rate limit, across all of its connections.
    pub fn client_throttled_until(&self) -> Option<Instant> {
        // A reload may have removed the limit.
        self.limiter.limits().lines_per_second?;

        let clients = self.limiter.0.clients.lock();
        let finish_time = clients.get(&self.client)?.finish_time?;
        finish_time.checked_sub(BURST_ALLOWANCE)
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        self.limiter.0.open_connections[self.input as usize].fetch_sub(1, Ordering::Relaxed);

        let mut clients = self.limiter.0.clients.lock();
        let Some(client) = clients.get_mut(&self.client) else {
            return;
        };
        client.connections[self.input as usize] -= 1;
        if let Some(finish_time) = self.finish_time {
            client.leftover_delay += finish_time.saturating_duration_since(Instant::now());
        }

        // Keep the entry while its lines count against the rate limit, so that reconnecting for each burst does not
        // evade the limit.
        if !client.needs_tracking(Instant::now()) {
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

    fn clients(connections_per_client: usize, lines_per_second: Option<u32>) -> ClientLimiter {
        let connections_per_client = Some(connections_per_client);
        ClientLimiter::new(model::ClientLimits {
            connections: 100,
            connections_per_client,
            lines_per_second,
            series_per_client: None,
        })
    }

    /// Connects from these addresses in turn, and returns how many connections were admitted.
    fn count_admitted(clients: &ClientLimiter, addresses: &[&str]) -> usize {
        let addresses = addresses.iter().map(|address| address.parse::<IpAddr>().unwrap());
        let permits: Vec<ConnectionPermit> = addresses
            .cycle()
            .map_while(|address| clients.admit_connection(address, InputKind::Stomp).ok())
            .take(100)
            .collect();
        permits.len()
    }

    #[test]
    fn a_client_gets_a_quarter_of_the_connections_and_loopback_all() {
        let limits = model::ClientLimits { connections: 100, ..model::ClientLimits::default() };
        let default_clients = ClientLimiter::new(limits);

        assert_eq!(count_admitted(&default_clients, &["192.0.2.1"]), 25);
        assert_eq!(
            count_admitted(&default_clients, &["2001:db8::1", "2001:db8::2:1"]),
            25,
            "both addresses are in one /64 network"
        );
        assert_eq!(count_admitted(&default_clients, &["2001:db8::1", "2001:db8:0:1::1"]), 50);
        assert_eq!(
            [count_admitted(&default_clients, &["127.0.0.1"]), count_admitted(&default_clients, &["::1"])],
            [100, 100]
        );

        let _permits: Vec<_> = (0..25)
            .map(|_| {
                default_clients
                    .admit_connection(ClientAddress::User(1000), InputKind::Unix)
                    .unwrap()
            })
            .collect();
        assert_eq!(
            default_clients
                .admit_connection(ClientAddress::User(1000), InputKind::Unix)
                .unwrap_err(),
            25
        );
        drop(
            default_clients
                .admit_connection(ClientAddress::User(1001), InputKind::Unix)
                .unwrap(),
        );

        assert_eq!(count_admitted(&clients(7, None), &["127.0.0.1"]), 7, "the topology sets this limit");
    }

    #[test]
    fn connections_are_limited_per_client() {
        let clients = clients(2, None);
        let first = clients.admit_connection(WEB, InputKind::Stomp).unwrap();
        let _second = clients.admit_connection(WEB, InputKind::Stomp).unwrap();
        assert_eq!(clients.admit_connection(WEB, InputKind::Stomp).unwrap_err(), 2);
        let _other = clients.admit_connection(APP, InputKind::Stomp).unwrap();

        drop(first);
        drop(clients.admit_connection(WEB, InputKind::Stomp).unwrap());
        assert_eq!(clients.0.clients.lock().len(), 2);
    }

    #[test]
    fn waiting_graphite_producers_do_not_block_stomp_clients() {
        let clients = clients(1, None);
        let _blocked_producer = clients.admit_connection(WEB, InputKind::Graphite).unwrap();
        assert_eq!(clients.admit_connection(WEB, InputKind::Graphite).unwrap_err(), 1);
        drop(clients.admit_connection(WEB, InputKind::Stomp).unwrap());
    }

    #[test]
    fn clients_without_connections_are_forgotten() {
        let clients = clients(2, Some(1));
        drop(clients.admit_connection(WEB, InputKind::Stomp).unwrap());
        assert!(clients.0.clients.lock().is_empty());
    }

    #[test]
    fn reconnecting_for_each_burst_does_not_avoid_the_rate_limit() {
        let clients = clients(2, Some(100));
        let now = Instant::now();

        assert_eq!(
            clients
                .admit_connection(WEB, InputKind::Stomp)
                .unwrap()
                .charge_rate_limit(100, now),
            None
        );
        assert_eq!(
            clients
                .admit_connection(WEB, InputKind::Stomp)
                .unwrap()
                .charge_rate_limit(100, now),
            Some(now + SECOND)
        );

        let late = now + 3 * SECOND;
        clients
            .0
            .clients
            .lock()
            .retain(|_, client| client.needs_tracking(late));
        assert!(clients.0.clients.lock().is_empty());
    }

    #[test]
    fn a_burst_passes_and_a_steady_overload_is_throttled() {
        let clients = clients(2, Some(100));
        let now = Instant::now();

        let mut first = clients.admit_connection(WEB, InputKind::Stomp).unwrap();
        assert_eq!(first.charge_rate_limit(100, now), None);
        assert_eq!(first.charge_rate_limit(50, now), Some(now + SECOND / 2));

        let mut second = clients.admit_connection(WEB, InputKind::Stomp).unwrap();
        assert_eq!(second.charge_rate_limit(25, now), None, "it sends less than its share");
        assert_eq!(second.charge_rate_limit(100, now), Some(now + SECOND * 3 / 2), "it has half of the rate");
        assert_eq!(first.charge_rate_limit(0, now + 2 * SECOND), None);

        assert_eq!(
            clients
                .admit_connection(APP, InputKind::Stomp)
                .unwrap()
                .charge_rate_limit(100, now),
            None,
            "other clients are not slowed"
        );
    }

    /// Each connection sends 100 lines whenever it may.
    #[test]
    fn many_connections_do_not_avoid_the_rate_limit() {
        let clients = clients(41, Some(100));
        let begin = Instant::now();
        let mut permits: Vec<_> = (0..40)
            .map(|_| clients.admit_connection(WEB, InputKind::Stomp).unwrap())
            .collect();

        let mut resume_times = vec![begin; permits.len()];
        let mut lines = 0;
        for second in 0..200 {
            let now = begin + SECOND * second;
            for (permit, resume_at) in permits.iter_mut().zip(&mut resume_times) {
                if *resume_at <= now {
                    lines += 100;
                    *resume_at = permit.charge_rate_limit(100, now).unwrap_or(now);
                }
            }
        }
        assert!((20_000..30_000).contains(&lines), "{lines}");

        let mut quiet = clients.admit_connection(WEB, InputKind::Stomp).unwrap();
        assert_eq!(quiet.charge_rate_limit(1, begin + SECOND * 200), None);
    }

    #[test]
    fn without_a_rate_limit_no_client_is_throttled() {
        let clients = clients(1, None);
        assert_eq!(
            clients
                .admit_connection(WEB, InputKind::Stomp)
                .unwrap()
                .charge_rate_limit(u64::MAX, Instant::now()),
            None
        );
    }
}
