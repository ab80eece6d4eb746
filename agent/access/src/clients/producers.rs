//! Tracks the top producers of the last few minutes and each producer's sending pattern, in bounded memory.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use forwarder::{ClockReading, SteadyTime, WallTime};
use line::{InputKind, LineSenderIdentity, ValidatedLines};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use topology::model::SenderWarningExemptions;
use topology::text::truncate;

use crate::clients::send_pattern::{
    AnomalousProducer, ProducerAnomaly, ProducerAnomalyKind, ProducerSendPattern,
};

const MAX_PRODUCERS_SHOWN: usize = 10;
/// At this many producers, the lower-volume half is evicted.
const MAX_TRACKED_PRODUCERS: usize = 16_384;
/// Rates cover the current and the previous period.
const RATE_PERIOD: Duration = Duration::from_secs(150);
const MAX_EXAMPLE_CHARS: usize = 100;
const MAX_NAN_PRODUCERS_SHOWN: usize = 100;
/// A quiet input is attributed to the clients that used it within this time before its last metric.
const RECENT_CLIENT_WINDOW: Duration = Duration::from_secs(3600);

/// The producers of one agent.
#[derive(Debug)]
pub struct ProducerTracker(Mutex<ProducerTable>);

#[derive(Debug)]
struct ProducerTable {
    producers: HashMap<LineSenderIdentity, ProducerStats>,
    /// The lines of all producers, including evicted producers.
    lines: RecentLineCount,
    period_started_at: SteadyTime,
    previous_period_started_at: SteadyTime,
    started_at: SteadyTime,
    /// The time of the last tick, cached to avoid reading the clock on every socket read.
    now: ClockReading,
    expected: SenderWarningExemptions,
    /// Per input, the last metric of any evicted producer that was not expected to stop.
    evicted_last_sent_at: [Option<SteadyTime>; InputKind::ALL.len()],
}

/// The statistics of one producer.
#[derive(Debug)]
struct ProducerStats {
    lines: RecentLineCount,
    example: String,
    /// The latest metric with the value NaN, and when it arrived.
    nan_metric: Option<(String, SteadyTime)>,
    pattern: ProducerSendPattern,
}

/// The number of lines in the current and the previous period.
#[derive(Debug, Default)]
struct RecentLineCount {
    current: u64,
    previous: u64,
}

/// A producer in `/status.json`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ProducerView {
    /// The client's address or uid. For batches from another node, their origin.
    pub client: String,
    /// The input that the producer sends to.
    pub input: String,
    /// The producer's recent rate.
    pub metrics_per_second: f64,
    /// The producer's fraction of all lines, from 0 to 1.
    pub share: f64,
    /// The name of one of its metrics.
    pub example: String,
}

/// A producer that has sent the value NaN, in `/status.json`. Such a line is dropped, as it is by carbon.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NanProducerView {
    /// The client's address or uid.
    pub client: String,
    /// The input that the producer sends to.
    pub input: String,
    /// The name of the latest such metric.
    pub metric: String,
    /// When it arrived.
    pub last_ms: WallTime,
}

impl ProducerTracker {
    /// Creates an empty tracker for a node that started at `now`.
    pub fn new(now: ClockReading) -> Self {
        let started_at = now.steady();
        Self(Mutex::new(ProducerTable {
            producers: HashMap::new(),
            lines: RecentLineCount::default(),
            period_started_at: started_at,
            previous_period_started_at: started_at,
            started_at,
            now,
            expected: SenderWarningExemptions::default(),
            evicted_last_sent_at: Default::default(),
        }))
    }

    /// Sets the warnings that are suppressed.
    pub fn set_warning_exemptions(&self, expected: SenderWarningExemptions) {
        self.0.lock().expected = expected;
    }

    /// Counts `lines` sent by `from`. `text` contains the valid lines, and `timestamps` their minimum and maximum
    /// timestamps.
    pub fn record_lines(
        &self,
        from: &LineSenderIdentity,
        lines: u64,
        text: &[u8],
        timestamps: Option<(i64, i64)>,
    ) {
        if lines > 0 {
            self.0.lock().record_send(from, lines, text, b"", timestamps);
        }
    }

    /// Counts the valid `lines` sent by `from`. The other lines show only that it is still sending.
    pub fn record_validated_lines(&self, from: &LineSenderIdentity, lines: &ValidatedLines) {
        if !lines.is_empty() {
            let count = lines.valid_count().into();
            self.0
                .lock()
                .record_send(from, count, &lines.text, &lines.last_nan_name, lines.timestamps);
        }
    }

    /// Takes back the count of `lines` that were valid, but have been rejected since.
    pub fn discount_lines(&self, from: &LineSenderIdentity, lines: u64) {
        let table = &mut *self.0.lock();
        if let Some(stats) = table.producers.get_mut(from) {
            let lines = lines.min(stats.lines.current);
            stats.lines.current -= lines;
            table.lines.current -= lines;
        }
    }

    /// The producers that have recently sent the value NaN, most recent first.
    pub fn nan_producers(&self, now: ClockReading) -> Vec<NanProducerView> {
        let mut views = Vec::new();
        for (from, stats) in &self.0.lock().producers {
            if let Some((metric, sent_at)) = &stats.nan_metric
                && now.steady().since(*sent_at) <= RECENT_CLIENT_WINDOW
            {
                views.push(NanProducerView {
                    client: from.peer.to_string(),
                    input: from.input.as_str().to_owned(),
                    metric: metric.clone(),
                    last_ms: now.to_wall(*sent_at),
                });
            }
        }

        views.sort_unstable_by(|a, b| b.last_ms.cmp(&a.last_ms).then_with(|| a.client.cmp(&b.client)));
        views.truncate(MAX_NAN_PRODUCERS_SHOWN);
        views
    }

    /// Starts the next period when it is due. Call this about once per second.
    pub fn tick(&self, reading: ClockReading) {
        let now = reading.steady();
        let mut table = self.0.lock();
        table.now = reading;
        if now.since(table.period_started_at) < RATE_PERIOD {
            return;
        }

        table.previous_period_started_at = table.period_started_at;
        table.period_started_at = now;
        table.lines.start_next_period();
        for stats in table.producers.values_mut() {
            stats.lines.start_next_period();
        }

        table.retain(|stats| stats.pattern.is_worth_keeping(now));
    }

    /// Whether all recent clients of `input` are expected to stop.
    pub fn are_clients_expected_to_stop(&self, input: InputKind, last_metric_at: SteadyTime) -> bool {
        let table = self.0.lock();
        let expected_to_stop = &table.expected.stopped;
        if !is_client_facing_input(input) || expected_to_stop.is_empty() {
            return false;
        }

        let is_recent = |sent_at: SteadyTime| last_metric_at.since(sent_at) <= RECENT_CLIENT_WINDOW;
        for (from, stats) in &table.producers {
            let should_keep_sending = from.input == input && !expected_to_stop.contains(&from.peer);
            if should_keep_sending && is_recent(stats.pattern.last_sent_at()) {
                return false;
            }
        }

        let has_recent_evicted_client = table.evicted_last_sent_at[input as usize].is_some_and(is_recent);
        !has_recent_evicted_client
    }

    /// Returns the producers that have unexpectedly stopped or have skewed timestamps, most recent first.
    pub fn anomalous_producers(&self, now: ClockReading) -> Vec<AnomalousProducer> {
        let table = self.0.lock();
        let patterns = table.client_producers().map(|(_, stats)| &stats.pattern);
        let regular_after =
            ProducerSendPattern::min_duration_to_be_regular(patterns, table.started_at, now.steady());

        let mut producers = Vec::new();
        for (from, stats) in table.client_producers() {
            let Some(anomaly) = stats.pattern.detect_anomaly(regular_after, now.steady()) else {
                continue;
            };
            if table.is_anomaly_suppressed(&from.peer, &anomaly) {
                continue;
            }

            let producer = AnomalousProducer {
                client: from.peer.to_string(),
                input: from.input.as_str().to_owned(),
                example: stats.example.clone(),
                since_ms: now.to_wall(anomaly.since),
                ahead_seconds: match anomaly.kind {
                    ProducerAnomalyKind::Stopped => None,
                    ProducerAnomalyKind::Skewed { ahead_seconds } => Some(ahead_seconds),
                },
            };

            // A client may have moved to another input.
            if producer.has_stopped() && table.has_sent_after(&from.peer, anomaly.since) {
                continue;
            }
            producers.push(producer);
        }

        producers.sort_unstable_by(|a, b| b.since_ms.cmp(&a.since_ms).then_with(|| a.client.cmp(&b.client)));
        producers
    }

    /// Returns the top producers, in descending order of volume.
    pub fn top_producers(&self, now: SteadyTime) -> Vec<ProducerView> {
        let table = self.0.lock();
        let seconds = now.since(table.previous_period_started_at).as_secs_f64().max(1.0);

        let mut ranking: Vec<_> = table
            .producers
            .iter()
            .filter(|(_, stats)| stats.lines.total() > 0)
            .collect();
        ranking.sort_unstable_by_key(|&(from, stats)| (Reverse(stats.lines.total()), &from.peer));

        ranking
            .into_iter()
            .take(MAX_PRODUCERS_SHOWN)
            .map(|(from, stats)| ProducerView {
                client: from.peer.to_string(),
                input: from.input.as_str().to_owned(),
                metrics_per_second: stats.lines.total() as f64 / seconds,
                share: stats.lines.total() as f64 / table.lines.total() as f64,
                example: stats.example.clone(),
            })
            .collect()
    }
}

impl ProducerTable {
    fn record_send(
        &mut self,
        from: &LineSenderIdentity,
        lines: u64,
        text: &[u8],
        nan_name: &[u8],
        timestamps: Option<(i64, i64)>,
    ) {
        self.lines.current += lines;

        let now = self.now;
        let stats = match self.producers.get_mut(from) {
            Some(stats) => stats,
            None => self.insert_evicting_if_full(from.clone()),
        };

        // Refresh the example once per period.
        if stats.lines.current == 0 && lines > 0 {
            stats.example = first_metric_name(text);
        }
        if !nan_name.is_empty() {
            stats.nan_metric = Some((first_metric_name(nan_name), now.steady()));
        }
        stats.lines.current += lines;
        stats.pattern.record_send(timestamps, now);
    }

    /// The producers that connect to an input, without nodes and poll targets.
    fn client_producers(&self) -> impl Iterator<Item = (&LineSenderIdentity, &ProducerStats)> {
        self.producers
            .iter()
            .filter(|(from, _)| is_client_facing_input(from.input))
    }

    /// Whether `expected_senders` suppresses this kind of `anomaly` for `client`.
    fn is_anomaly_suppressed(&self, client: &str, anomaly: &ProducerAnomaly) -> bool {
        let expected_clients = match anomaly.kind {
            ProducerAnomalyKind::Stopped => &self.expected.stopped,
            ProducerAnomalyKind::Skewed { ahead_seconds: ..0 } => &self.expected.old_timestamps,
            ProducerAnomalyKind::Skewed { ahead_seconds: 0.. } => &self.expected.future_timestamps,
        };
        expected_clients.contains(client)
    }

    /// Whether `client` has sent metrics to any input after `time`.
    fn has_sent_after(&self, client: &Arc<str>, time: SteadyTime) -> bool {
        InputKind::ALL.into_iter().any(|input| {
            let sender = LineSenderIdentity { input, peer: Arc::clone(client) };
            self.producers
                .get(&sender)
                .is_some_and(|stats| stats.pattern.last_sent_at() > time)
        })
    }

    /// Evicts the producers that `should_keep` does not select, and remembers per input when they last sent.
    fn retain(&mut self, should_keep: impl Fn(&ProducerStats) -> bool) {
        for (from, stats) in self.producers.extract_if(|_, stats| !should_keep(stats)) {
            if self.expected.stopped.contains(&from.peer) {
                continue;
            }

            let sent_at = stats.pattern.last_sent_at();
            let latest = &mut self.evicted_last_sent_at[from.input as usize];
            if latest.is_none_or(|latest| sent_at > latest) {
                *latest = Some(sent_at);
            }
        }
    }

    /// Adds a producer. If the table is full, first evicts the lower-volume half.
    fn insert_evicting_if_full(&mut self, from: LineSenderIdentity) -> &mut ProducerStats {
        if self.producers.len() >= MAX_TRACKED_PRODUCERS {
            let mut volumes: Vec<u64> = self.producers.values().map(|stats| stats.lines.total()).collect();
            let (_, &mut median, _) = volumes.select_nth_unstable(MAX_TRACKED_PRODUCERS / 2);
            self.retain(|stats| stats.lines.total() > median);
        }

        let stats = ProducerStats {
            lines: RecentLineCount::default(),
            example: String::new(),
            nan_metric: None,
            pattern: ProducerSendPattern::new(self.now.steady()),
        };
        self.producers.entry(from).or_insert(stats)
    }
}

impl RecentLineCount {
    fn start_next_period(&mut self) {
        self.previous = self.current;
        self.current = 0;
    }

    fn total(&self) -> u64 {
        self.current + self.previous
    }
}

/// Whether producers connect to `input`. Problems with nodes and polls are reported separately.
fn is_client_facing_input(input: InputKind) -> bool {
    input.listener().is_some() || input == InputKind::Udp
}

fn first_metric_name(text: &[u8]) -> String {
    let name = text.split(|&byte| byte == b' ').next().unwrap_or_default();
    truncate(&String::from_utf8_lossy(name), MAX_EXAMPLE_CHARS)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reading_at(SteadyTime(ms): SteadyTime) -> ClockReading {
        ClockReading {
            wall: forwarder::WallTime(ms),
            wall_offset: forwarder::ClockOffset(0),
        }
    }

    fn at_minute(minute: i64) -> ClockReading {
        reading_at(SteadyTime(minute * 60_000))
    }

    fn graphite_sender(client: impl ToString) -> LineSenderIdentity {
        LineSenderIdentity { input: InputKind::Graphite, peer: client.to_string().into() }
    }

    #[test]
    fn a_producer_is_shown_for_two_periods() {
        let producers = ProducerTracker::new(reading_at(SteadyTime(0)));
        producers.record_lines(&graphite_sender("small"), 1500, b"a 1 1\n", None);
        producers.record_lines(&graphite_sender("large"), 4500, b"web.load 1 1\nb 1 1\n", None);

        producers.tick(reading_at(SteadyTime(0) + RATE_PERIOD));
        let large = ProducerView {
            client: "large".to_owned(),
            input: "graphite".to_owned(),
            metrics_per_second: 30.0,
            share: 0.75,
            example: "web.load".to_owned(),
        };
        let views = producers.top_producers(SteadyTime(0) + RATE_PERIOD);
        assert_eq!(views[0], large);
        assert_eq!(views.len(), 2);

        producers.tick(reading_at(SteadyTime(0) + 2 * RATE_PERIOD));
        assert_eq!(producers.top_producers(SteadyTime(0) + 2 * RATE_PERIOD), []);
    }

    #[test]
    fn a_producer_that_has_stopped_is_reported_for_a_day() {
        let producers = ProducerTracker::new(at_minute(0));

        let mut reports = Vec::new();
        for minute in 0..26 * 60 {
            producers.tick(at_minute(minute));
            let lines = if minute <= 60 { 1 } else { 0 };
            producers.record_lines(&graphite_sender("web"), lines, b"web.load 1 1\n", None);
            let input = if minute < 60 {
                InputKind::Udp
            } else {
                InputKind::Graphite
            };
            producers.record_lines(&LineSenderIdentity { input, ..graphite_sender("moves") }, 1, b"", None);

            for producer in producers.anomalous_producers(at_minute(minute)) {
                reports.push((minute, producer.example));
            }
        }

        assert_eq!(reports[0], (65, "web.load".to_owned()));
        assert_eq!(reports.len() / 60, 23);
    }

    #[test]
    fn only_the_listed_warning_of_a_listed_client_is_suppressed() {
        let producers = ProducerTracker::new(at_minute(0));
        let text = "mesh: m\nagents: { a: { serve: true, expected_senders: { stopped: uid 1, old_timestamps: [uid 2, uid 3, uid 4] } } }";
        producers.set_warning_exemptions(
            topology::Topology::parse(text)
                .unwrap()
                .agent("a")
                .unwrap()
                .expected_senders
                .clone(),
        );
        let senders = [
            ("uid 1", InputKind::Unix, 0..60, 0),
            ("uid 1", InputKind::Post, 0..60, 0),
            ("uid 2", InputKind::Graphite, 0..60, 0),
            ("uid 3", InputKind::Graphite, 0..90, -3600),
            ("uid 4", InputKind::Graphite, 0..90, 3600),
            ("short-lived", InputKind::Post, 30..32, 0),
        ];

        for minute in 0..90 {
            producers.tick(at_minute(minute));
            for (client, input, active_minutes, ahead_seconds) in senders.clone() {
                let timestamp = minute * 60 + ahead_seconds;
                producers.record_lines(
                    &LineSenderIdentity { input, ..graphite_sender(client) },
                    active_minutes.contains(&minute).into(),
                    b"",
                    Some((timestamp, timestamp)),
                );
            }
        }

        let clients: Vec<_> = producers
            .anomalous_producers(at_minute(89))
            .into_iter()
            .map(|producer| producer.client)
            .collect();
        assert_eq!(clients, ["uid 2", "uid 4"]);

        let inputs = [InputKind::Unix, InputKind::Post, InputKind::Graphite, InputKind::Queue];
        assert_eq!(
            inputs.map(|input| producers.are_clients_expected_to_stop(input, at_minute(59).steady())),
            [true, false, false, false]
        );
    }

    #[test]
    fn many_small_producers_do_not_hide_a_large_one() {
        let producers = ProducerTracker::new(reading_at(SteadyTime(0)));
        for client in 0..10 * MAX_TRACKED_PRODUCERS {
            producers.record_lines(&graphite_sender(client), 1, b"", None);
            producers.record_lines(&graphite_sender(format!("large {}", client % 10)), 1, b"", None);
        }

        let views = producers.top_producers(SteadyTime(1000));
        assert!(
            views
                .iter()
                .all(|view| view.client.starts_with("large") && view.share == 0.05),
            "{views:?}"
        );
        assert_eq!(views.len(), MAX_PRODUCERS_SHOWN);
        assert!(producers.0.lock().producers.len() <= MAX_TRACKED_PRODUCERS);
    }

    #[test]
    fn only_accepted_lines_count_and_the_latest_nan_is_named() {
        let now = ClockReading {
            wall: WallTime(1_800_000_000_000),
            wall_offset: forwarder::ClockOffset(0),
        };
        let tracker = ProducerTracker::new(now);
        let send = |peer: &str, text: &str| {
            let from = LineSenderIdentity { input: InputKind::Graphite, peer: peer.into() };
            let mut lines = ValidatedLines::default();
            line::validate_lines(text.as_bytes(), now.wall.seconds(), &mut lines);
            tracker.record_validated_lines(&from, &lines);
            from
        };

        send("invalid", &"a.b x 1\n".repeat(50));
        send("sensor", "first nan -1\nsecond NaN -1\n");
        tracker.discount_lines(&send("forbidden", "a 1 -1\nb 1 -1\n"), 2);
        send("valid", &format!("x{} 1 -1\n", "ж".repeat(60)));

        let top_producers = tracker.top_producers(now.steady());
        let examples: Vec<_> = top_producers
            .iter()
            .map(|producer| (producer.example.clone(), producer.share))
            .collect();
        assert_eq!(examples, [(format!("x{}", "ж".repeat(60)), 1.0)]);

        let nan_producers = tracker.nan_producers(now);
        let metrics: Vec<_> = nan_producers
            .iter()
            .map(|producer| (&*producer.client, &*producer.metric))
            .collect();
        assert_eq!(metrics, [("sensor", "second")]);
    }
}
