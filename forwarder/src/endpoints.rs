//! Records the health of a link's endpoints. Does no I/O, and never reads the clock.
//!
//! Finding out that an endpoint hangs takes a timeout. All connections of a link therefore share one record, which
//! outlives their sessions, so that the link waits for each timeout only once. An endpoint can fail in two ways:
//!
//! - It is *down* if a connection cannot use it. That ends when a connection succeeds.
//! - It is *stalled* if it accepts connections but no data. The kernel of a hung process still accepts connections, so
//!   neither a new connection nor the passing of time ends a stall.
//!
//! The selection policy belongs to the caller: a STOMP link uses one endpoint, and a Graphite pool uses several.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};
use topology::model::Endpoint;

use crate::connect::{PathMeter, PathQuality, PathTraffic};

/// How long after its last failure an endpoint is tried again.
pub const ENDPOINT_RETRY_DELAY: Duration = Duration::from_secs(30);
/// The limit of the retry delay, which doubles with each stall until the endpoint accepts data.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(30 * 60);

/// A connection's traffic. Each kind stalls separately, because a broker may accept one and reject the other.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TrafficKind {
    /// Batches, in either direction.
    Metrics,
    /// End-to-end acknowledgements.
    Replies,
}

/// The health of the endpoints of one link. Clones share it.
#[derive(Debug, Clone, Default)]
pub struct EndpointHealth(Arc<Mutex<LinkEndpoints>>);

#[derive(Debug, Default)]
struct LinkEndpoints {
    records: HashMap<Endpoint, EndpointRecord>,
    /// The endpoint of the latest STOMP session for metrics.
    active: Option<Endpoint>,
    /// When the active endpoint was last seen to be down, or an endpoint recovered.
    outage_at: Option<Instant>,
    recovered: Arc<Notify>,
    has_other_broker: bool,
    /// It outlasts the records, as does the connection for replies.
    traffic: Arc<Mutex<PathTraffic>>,
}

#[derive(Debug, Clone, Default)]
struct EndpointRecord {
    is_shown_in_status: bool,
    outage: Option<EndpointOutage>,
    /// Indexed by [`TrafficKind`].
    stalls: [StallHistory; 2],
    probe_line: Option<Bytes>,
    path_meter: PathMeter,
}

#[derive(Debug, Clone, Copy)]
struct EndpointOutage {
    since: Instant,
    last_seen_at: Instant,
}

#[derive(Debug, Clone, Copy, Default)]
struct StallHistory {
    /// When the current stall was last observed.
    stalled_at: Option<Instant>,
    retry_delay: Duration,
}

impl EndpointHealth {
    /// Records that a connection cannot use `endpoint`.
    pub fn record_down(&self, endpoint: &Endpoint, now: Instant) {
        self.update(endpoint, |record| {
            let since = record.outage.map_or(now, |outage| outage.since);
            record.outage = Some(EndpointOutage { since, last_seen_at: now });
        });

        if self.is_active(endpoint) {
            self.0.lock().outage_at = Some(now);
        }
    }

    /// Records that a connection to `endpoint` has succeeded. This does not end a stall.
    pub fn record_up(&self, endpoint: &Endpoint, now: Instant) {
        if self.down_at(endpoint).is_none() {
            return;
        }
        self.update(endpoint, |record| record.outage = None);

        let mut link = self.0.lock();
        link.outage_at = Some(now);
        link.recovered.notify_waiters();
    }

    /// Completes when a connection gets through to an endpoint that was down. Cancel-safe.
    pub async fn wait_for_recovery(&self) {
        let recovered = Arc::clone(&self.0.lock().recovered);
        recovered.notified().await;
    }

    /// Waits for the `delay` before a connection attempt, or until another connection of the link gets through.
    pub async fn wait_before_retry(&self, delay: Duration) {
        _ = timeout(delay, self.wait_for_recovery()).await;
    }

    /// The meter for all connections to `endpoint`.
    pub fn path_meter(&self, endpoint: &Endpoint) -> PathMeter {
        let mut link = self.0.lock();
        let mut meter = link.records.entry(endpoint.clone()).or_default().path_meter.clone();
        meter.traffic = Arc::clone(&link.traffic);
        meter
    }

    /// The traffic to and from all endpoints.
    pub(crate) fn traffic(&self) -> PathTraffic {
        *self.0.lock().traffic.lock()
    }

    /// The recently measured path with the longest round trip, and its endpoint.
    pub(crate) fn longest_path(&self, now: Instant) -> Option<(Endpoint, PathQuality)> {
        let mut paths = Vec::new();
        for (endpoint, record) in &self.0.lock().records {
            if let Some(quality) = record.path_meter.quality(now) {
                paths.push((endpoint.clone(), quality));
            }
        }
        paths.into_iter().max_by_key(|(_, quality)| quality.min_round_trip)
    }

    /// The latest time at which the link is known to have been cut off from its next hop.
    pub fn cut_off_at(&self) -> Option<Instant> {
        let link = self.0.lock();
        let blocked_times = link
            .records
            .values()
            .filter_map(|record| record.path_meter.blocked_at());
        blocked_times.chain(link.outage_at).max()
    }

    /// Records that `endpoint` accepts connections but no `traffic`.
    pub fn record_stall(&self, endpoint: &Endpoint, traffic: TrafficKind, now: Instant) {
        self.update(endpoint, |record| {
            let stall = &mut record.stalls[traffic as usize];
            // Several connections may report the same stall.
            if stall.stalled_at.is_none() {
                stall.retry_delay = (stall.retry_delay * 2).clamp(ENDPOINT_RETRY_DELAY, MAX_RETRY_DELAY);
            }
            stall.stalled_at = Some(now);
        });
    }

    /// Ends a stall, but keeps the retry delay in case `endpoint` stalls again before it has accepted any data.
    pub fn end_stall(&self, endpoint: &Endpoint, traffic: TrafficKind) {
        self.update(endpoint, |record| record.stalls[traffic as usize].stalled_at = None);
    }

    /// Records that `endpoint` has accepted `traffic`, which resets its retry delay. A session may report this long
    /// afterwards, so a current stall remains.
    pub fn record_delivery(&self, endpoint: &Endpoint, traffic: TrafficKind) {
        self.update(endpoint, |record| record.stalls[traffic as usize].retry_delay = Duration::ZERO);
    }

    /// Records that the link has chosen `endpoint` for its metrics.
    pub fn set_active(&self, endpoint: &Endpoint) {
        self.0.lock().active = Some(endpoint.clone());
    }

    /// Records whether the server of the latest STOMP session may be RabbitMQ.
    pub fn record_server(&self, may_be_rabbitmq: bool) {
        self.0.lock().has_other_broker = !may_be_rabbitmq;
    }

    pub(crate) fn has_other_broker(&self) -> bool {
        self.0.lock().has_other_broker
    }

    /// Whether the link has last chosen `endpoint` for its metrics.
    pub fn is_active(&self, endpoint: &Endpoint) -> bool {
        self.0.lock().active.as_ref() == Some(endpoint)
    }

    /// When `endpoint` was last seen to be down, unless it has recovered.
    pub fn down_at(&self, endpoint: &Endpoint) -> Option<Instant> {
        self.get(endpoint).outage.map(|outage| outage.last_seen_at)
    }

    /// When `endpoint` was last seen to stall `traffic`, unless it has recovered.
    pub fn stalled_at(&self, endpoint: &Endpoint, traffic: TrafficKind) -> Option<Instant> {
        self.get(endpoint).stalls[traffic as usize].stalled_at
    }

    /// When `endpoint` may be probed for `traffic`. `None` if it has not failed.
    pub fn retry_at(&self, endpoint: &Endpoint, traffic: TrafficKind) -> Option<Instant> {
        let record = self.get(endpoint);
        let stall = record.stalls[traffic as usize];

        let after_outage = record.outage.map(|outage| outage.last_seen_at + ENDPOINT_RETRY_DELAY);
        let after_stall = stall
            .stalled_at
            .map(|time| time + stall.retry_delay.max(ENDPOINT_RETRY_DELAY));
        [after_outage, after_stall].into_iter().flatten().max()
    }

    /// Sets the line that a stalled Graphite must read to prove its recovery, or `None` if an empty probe suffices.
    pub(crate) fn set_probe_line(&self, endpoint: &Endpoint, line: Option<Bytes>) {
        self.update(endpoint, |record| record.probe_line = line);
    }

    /// The line of [`Self::set_probe_line`], while the stall lasts.
    pub(crate) fn probe_line(&self, endpoint: &Endpoint) -> Option<Bytes> {
        self.stalled_at(endpoint, TrafficKind::Metrics)?;
        self.get(endpoint).probe_line
    }

    /// Makes the status list `endpoint` while it is down. That suits only endpoints that should all be up: the standby
    /// of a broker pair refuses connections by design.
    pub(crate) fn show_in_status(&self, endpoint: &Endpoint) {
        self.update(endpoint, |record| record.is_shown_in_status = true);
    }

    /// The sorted addresses that the status lists as down, each with the length of its outage.
    pub(crate) fn outages_for_status(&self, now: Instant) -> Vec<(String, Duration)> {
        let mut outages = Vec::new();
        for (endpoint, record) in &self.0.lock().records {
            if record.is_shown_in_status
                && let Some(outage) = record.outage
            {
                outages.push((endpoint.to_string(), now - outage.since));
            }
        }

        outages.sort_unstable();
        outages
    }

    /// Forgets all endpoints.
    pub(crate) fn clear(&self) {
        let mut link = self.0.lock();
        link.records.clear();
        link.active = None;
    }

    fn get(&self, endpoint: &Endpoint) -> EndpointRecord {
        self.0.lock().records.get(endpoint).cloned().unwrap_or_default()
    }

    fn update(&self, endpoint: &Endpoint, change: impl FnOnce(&mut EndpointRecord)) {
        change(self.0.lock().records.entry(endpoint.clone()).or_default());
    }
}

#[cfg(test)]
mod tests {
    use super::TrafficKind::{Metrics, Replies};
    use super::*;

    fn endpoint() -> Endpoint {
        Endpoint { host: "a".to_owned(), port: 1 }
    }

    #[test]
    fn neither_a_connection_nor_other_traffic_ends_a_stall() {
        let health = EndpointHealth::default();
        let now = Instant::now();
        health.record_stall(&endpoint(), Metrics, now);

        health.record_up(&endpoint(), now);
        health.end_stall(&endpoint(), Replies);
        assert_eq!(health.stalled_at(&endpoint(), Metrics), Some(now));
    }

    #[tokio::test(start_paused = true)]
    async fn a_connection_that_gets_through_ends_the_delay_of_the_others() {
        let health = EndpointHealth::default();
        let start = Instant::now();
        health.set_active(&endpoint());
        health.record_down(&endpoint(), start);

        let reconnect = async {
            tokio::time::sleep(Duration::from_secs(1)).await;
            health.record_up(&endpoint(), Instant::now());
        };
        tokio::join!(health.wait_before_retry(ENDPOINT_RETRY_DELAY), reconnect);

        assert_eq!(start.elapsed(), Duration::from_secs(1));
        assert_eq!(health.cut_off_at(), Some(Instant::now()));
    }

    #[test]
    fn the_retry_delay_doubles_once_per_stall_until_a_delivery() {
        let health = EndpointHealth::default();
        let now = Instant::now();

        for _ in 0..2 {
            for factor in [1, 2, 4, 8, 16, 32, 60, 60] {
                health.record_stall(&endpoint(), Metrics, now);
                health.record_stall(&endpoint(), Metrics, now);
                assert_eq!(health.retry_at(&endpoint(), Metrics), Some(now + ENDPOINT_RETRY_DELAY * factor));
                health.end_stall(&endpoint(), Metrics);
            }
            health.record_delivery(&endpoint(), Metrics);
        }
    }

    #[test]
    fn the_status_counts_an_outage_from_its_first_failure() {
        let health = EndpointHealth::default();
        let start = Instant::now();
        let later = start + ENDPOINT_RETRY_DELAY;
        health.record_down(&endpoint(), start);
        health.record_down(&endpoint(), later);
        assert_eq!(health.outages_for_status(later), []);

        health.show_in_status(&endpoint());
        assert_eq!(health.outages_for_status(later), [("a:1".to_owned(), ENDPOINT_RETRY_DELAY)]);

        health.record_up(&endpoint(), later);
        assert_eq!(health.outages_for_status(later), []);
    }

    #[test]
    fn traffic_is_counted_with_headers_even_after_the_link_has_restarted() {
        let health = EndpointHealth::default();
        let meter = health.path_meter(&endpoint());
        let mut connection = crate::connect::MeteredConnection::default();

        for packets in [1, 3] {
            let state = crate::connect::TcpState {
                sent_bytes: 100 * u64::from(packets),
                sent_packets: packets,
                received_packets: packets,
                ..Default::default()
            };
            meter.record_traffic(&mut connection, &state);
            health.clear();
        }
        assert_eq!(health.traffic(), PathTraffic { sent_bytes: 3 * 152, received_bytes: 3 * 52 });
    }
}
