//! Tracks clients with rejected lines or session errors, such as failed logins, in bounded memory.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use forwarder::{Clock, SteadyTime, WallTime};
use line::{InputKind, LineSenderIdentity, ValidatedLines};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::clients::network::ClientAddress;
use crate::clients::recurring_event::{MAX_EVENT_GAP, RecurrenceTracker};

/// Maximum number of entries. The least recently updated entry is evicted first.
pub const MAX_ERROR_HISTORIES: usize = 2048;
/// A history is kept only while another rejection could still continue its sequence.
const HISTORY_RETENTION: Duration = MAX_EVENT_GAP;
/// A problem clears once two expected rejections have not occurred, but no sooner than this.
const MIN_CLEAR_DELAY: Duration = Duration::from_secs(2 * 60);

/// The clients with recent errors, shared by all listeners of a node.
#[derive(Debug)]
pub struct ClientErrorTracker {
    histories: Mutex<BTreeMap<ErrorHistoryKey, ClientErrorHistory>>,
    clock: Clock,
}

/// Why the publisher of a message exceeds its permissions. The names appear in JSON.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::IntoStaticStr, strum::EnumString)]
#[strum(serialize_all = "snake_case")]
pub enum SenderRejectionReason {
    /// The message claims to come from a node that has another login.
    WrongLogin,
    /// The broker has not validated a login for the message.
    MissingLogin,
    /// The login may not send these metric names.
    ForbiddenNames,
    /// The topology routes no metrics from the message's origin through its sender.
    UnroutedOrigin,
}

/// A queue that this node reads.
#[derive(Debug)]
pub struct UpstreamQueue {
    /// The name of the queue.
    pub name: String,
    /// The broker or agent that has the queue.
    pub node: String,
}

/// A publisher that has exceeded its permissions. Its display text is the sender in its dead letters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ForbiddenSender<'a> {
    /// Empty if its messages name no login.
    pub login: &'a str,
    /// The queue to which it has published.
    pub queue: &'a str,
    /// The broker that has the queue.
    pub broker: &'a str,
}

impl<'a> ForbiddenSender<'a> {
    /// Parses the sender of a dead letter.
    pub fn parse(sender: &'a str) -> Option<Self> {
        let (publisher_and_queue, broker) = sender.rsplit_once(" at ")?;
        let (publisher, queue) = publisher_and_queue.rsplit_once(", ")?;
        let login = publisher.strip_prefix("login ").unwrap_or_default();
        Some(Self { login, queue, broker })
    }
}

impl fmt::Display for ForbiddenSender<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self { login: "", queue, broker } => write!(f, "no login, {queue} at {broker}"),
            Self { login, queue, broker } => write!(f, "login {login}, {queue} at {broker}"),
        }
    }
}

/// The fields of [`ClientErrorView`] that identify a history.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct ErrorHistoryKey {
    client: String,
    kind: ClientErrorKind,
    queue_at: Option<String>,
    login: Option<String>,
}

impl ErrorHistoryKey {
    fn new(client: &str, kind: ClientErrorKind) -> Self {
        Self { client: client.to_owned(), kind, queue_at: None, login: None }
    }

    fn for_queue(queue: &UpstreamQueue) -> Self {
        Self {
            queue_at: Some(queue.node.clone()),
            ..Self::new(&queue.name, ClientErrorKind::Lines)
        }
    }
}

/// The rejections of one kind for one client.
#[derive(Debug)]
struct ClientErrorHistory {
    count: u64,
    counts_by_reason: BTreeMap<String, u64>,
    reason: String,
    hint: Option<String>,
    rejections: RecurrenceTracker,
    /// Whether the client has opened a session since the last rejection.
    has_recovered: bool,
}

/// A client and a summary of its rejections.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientErrorView {
    /// Its address, its uid, or the queue, node or link that the lines came from.
    pub client: String,
    /// The broker or agent that has the queue, if `client` is a queue.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub queue_at: Option<String>,
    /// The publisher, if it exceeds its permissions in that queue. Empty if its messages name no login.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub login: Option<String>,
    /// What was rejected.
    #[serde(rename = "trouble")]
    pub kind: ClientErrorKind,
    /// The number of rejected lines or sessions.
    pub count: u64,
    /// For rejected lines, that number by reason.
    #[serde(default, rename = "reasons", skip_serializing_if = "BTreeMap::is_empty")]
    pub counts_by_reason: BTreeMap<String, u64>,
    /// The reason for the latest rejection.
    pub reason: String,
    /// The likely cause of rejected lines.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hint: Option<String>,
    /// When the first rejection happened.
    pub first_ms: WallTime,
    /// When the latest rejection happened.
    pub last_ms: WallTime,
}

/// The kind of client error.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ClientErrorKind {
    /// The client sends invalid lines.
    Lines,
    /// A database is rejecting metrics from this link.
    Samples,
    /// The client's sessions are rejected or fail.
    Sessions,
    /// Polls of this target are failing.
    Polls,
    /// Several OTLP resources write the same series. The reason is an attribute in which they differ.
    Collisions,
    /// Lines without a timestamp have waited, so that several values of a series got the same one.
    Timestamps,
    /// The metrics that this node forwards come back to it. The reason is the evidence.
    Loop,
    /// The same line keeps arriving, because of a loop or a stuck producer.
    Repetitions,
}

impl ClientErrorTracker {
    /// Creates a tracker without any errors.
    pub fn new(clock: Clock) -> Arc<Self> {
        Arc::new(Self { histories: Mutex::default(), clock })
    }

    /// Records the rejections among the `lines` that `from` has sent.
    pub fn on_lines_rejected(&self, from: &LineSenderIdentity, lines: &ValidatedLines) {
        let Some(last) = lines.rejected.last() else { return };
        let kind = if from.input == InputKind::Link {
            ClientErrorKind::Samples
        } else {
            ClientErrorKind::Lines
        };
        let reason = last.reason.as_str();
        let key = ErrorHistoryKey::new(&from.peer, kind);
        self.record_error(
            key.clone(),
            lines.rejected_count(),
            reason,
            line::rejection_hint(reason, &last.line),
        );

        if let Some(history) = self.histories.lock().get_mut(&key) {
            for (reason, count) in lines.rejection_counts() {
                *history
                    .counts_by_reason
                    .entry(reason.as_str().to_owned())
                    .or_default() += count;
            }
        }
    }

    /// Records that `count` lines or whole messages from `queue` were rejected.
    pub fn on_queue_rejection(&self, queue: &UpstreamQueue, count: u64, reason: &str, hint: Option<&str>) {
        self.record_error(ErrorHistoryKey::for_queue(queue), count, reason, hint);
    }

    /// Records that `login` has exceeded its permissions in `queue`, and that `count` lines were rejected.
    pub fn on_sender_rejection(
        &self,
        queue: &UpstreamQueue,
        login: &str,
        count: u64,
        reason: SenderRejectionReason,
        description: &str,
    ) {
        let key = ErrorHistoryKey {
            login: Some(login.to_owned()),
            ..ErrorHistoryKey::for_queue(queue)
        };
        self.record_error(key, count, reason.into(), Some(description));
    }

    /// Records that a session of `client` closed with an error.
    pub fn on_session_error(&self, client: impl Into<ClientAddress>, reason: &str) {
        let key = ErrorHistoryKey::new(&client.into().to_string(), ClientErrorKind::Sessions);
        self.record_error(key, 1, reason, None);
    }

    /// Records that `client` has opened a session, which clears its session problem until the next rejection.
    pub fn mark_sessions_recovered(&self, client: impl Into<ClientAddress>) {
        let key = ErrorHistoryKey::new(&client.into().to_string(), ClientErrorKind::Sessions);
        if let Some(history) = self.histories.lock().get_mut(&key) {
            history.has_recovered = true;
        }
    }

    /// Records a request with an OTLP resource whose series collide with those of another, for lack of `attribute`.
    pub fn on_resource_collision(&self, from: &LineSenderIdentity, attribute: &str) {
        self.record_error(ErrorHistoryKey::new(&from.peer, ClientErrorKind::Collisions), 1, attribute, None);
    }

    /// Records that `count` lines of `client` got the same timestamp as an earlier line of their series.
    pub fn on_repeated_timestamps(&self, client: &str, count: u64) {
        self.record_error(ErrorHistoryKey::new(client, ClientErrorKind::Timestamps), count, "", None);
    }

    /// Records `evidence` that forwarded metrics come back by way of `address`.
    pub fn on_loop(&self, address: &str, evidence: &str) {
        self.record_error(ErrorHistoryKey::new(address, ClientErrorKind::Loop), 1, evidence, None);
    }

    /// Records that `client` has sent a line that has been arriving again and again.
    pub fn on_repeated_line(&self, client: &str) {
        self.record_error(ErrorHistoryKey::new(client, ClientErrorKind::Repetitions), 1, "", None);
    }

    /// Records a failed poll of `node`.
    pub fn on_poll_failed(&self, node: &str, reason: &str) {
        self.record_error(ErrorHistoryKey::new(node, ClientErrorKind::Polls), 1, reason, None);
    }

    /// Clears the poll failures of `node`.
    pub fn clear_poll_failures(&self, node: &str) {
        self.histories
            .lock()
            .remove(&ErrorHistoryKey::new(node, ClientErrorKind::Polls));
    }

    /// Returns the clients that currently have errors.
    pub fn current_errors(&self) -> Vec<ClientErrorView> {
        let now = self.clock.read();
        let mut histories = self.histories.lock();
        histories.retain(|_, history| !history.has_expired(now.steady()));

        histories
            .iter()
            .filter(|(_, history)| history.is_ongoing(now.steady()))
            .map(|(key, history)| ClientErrorView {
                client: key.client.clone(),
                queue_at: key.queue_at.clone(),
                login: key.login.clone(),
                kind: key.kind,
                count: history.count,
                counts_by_reason: history.counts_by_reason.clone(),
                reason: history.reason.clone(),
                hint: history.hint.clone(),
                first_ms: now.to_wall(history.rejections.first_at),
                last_ms: now.to_wall(history.rejections.last_at),
            })
            .collect()
    }

    fn record_error(&self, key: ErrorHistoryKey, count: u64, reason: &str, hint: Option<&str>) {
        let now = self.clock.steady();
        let mut history = ClientErrorHistory {
            count,
            counts_by_reason: BTreeMap::new(),
            reason: reason.to_owned(),
            hint: hint.map(str::to_owned),
            rejections: RecurrenceTracker::new(now),
            has_recovered: false,
        };

        // Continue the previous history, unless the client has been quiet for long.
        let mut histories = self.histories.lock();
        let previous = histories.remove(&key);
        if let Some(previous) = previous
            && !previous.has_expired(now)
        {
            history.count += previous.count;
            history.counts_by_reason = previous.counts_by_reason;
            history.rejections = previous.rejections;
            history.rejections.record_occurrence(now);
        }

        if histories.len() >= MAX_ERROR_HISTORIES {
            let oldest = histories.iter().min_by_key(|(_, history)| history.rejections.last_at);
            if let Some(oldest_key) = oldest.map(|(key, _)| key.clone()) {
                histories.remove(&oldest_key);
            }
        }
        histories.insert(key, history);
    }
}

impl ClientErrorHistory {
    fn has_expired(&self, now: SteadyTime) -> bool {
        now.since(self.rejections.last_at) >= HISTORY_RETENTION
    }

    fn is_ongoing(&self, now: SteadyTime) -> bool {
        !self.has_recovered && !self.rejections.has_stopped(MIN_CLEAR_DELAY, now)
    }
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;
    use std::sync::atomic::{AtomicI64, Ordering};

    use line::RejectionReason;

    use super::*;

    const RETENTION_MS: i64 = HISTORY_RETENTION.as_secs().cast_signed() * 1000;

    #[test]
    fn a_client_has_one_entry_until_it_is_quiet_for_ten_minutes() {
        let now_ms = Arc::new(AtomicI64::new(5));
        let clients = ClientErrorTracker::new(Clock::manual(Arc::clone(&now_ms)));
        let from = LineSenderIdentity { input: InputKind::Graphite, peer: "192.0.2.7".into() };
        let entry = |counts: &[(&str, u64)], first_ms, last_ms| {
            vec![ClientErrorView {
                client: "192.0.2.7".to_owned(),
                queue_at: None,
                login: None,
                kind: ClientErrorKind::Lines,
                count: counts.iter().map(|(_, count)| count).sum(),
                counts_by_reason: counts
                    .iter()
                    .map(|&(reason, count)| (reason.to_owned(), count))
                    .collect(),
                reason: "fields".to_owned(),
                hint: line::rejection_hint("fields", b"x").map(Into::into),
                first_ms: WallTime(first_ms),
                last_ms: WallTime(last_ms),
            }]
        };
        let rejections = |count, reason| {
            let mut lines = ValidatedLines::default();
            for _ in 0..count {
                lines.reject(reason, b"x");
            }
            lines
        };

        clients.on_lines_rejected(&from, &rejections(3000, RejectionReason::Value));
        now_ms.store(9, Ordering::Relaxed);
        clients.on_lines_rejected(&from, &rejections(4, RejectionReason::Fields));
        assert_eq!(clients.current_errors(), entry(&[("value", 3000), ("fields", 4)], 5, 9));

        now_ms.store(9 + RETENTION_MS, Ordering::Relaxed);
        clients.on_lines_rejected(&from, &rejections(1, RejectionReason::Fields));
        assert_eq!(clients.current_errors(), entry(&[("fields", 1)], 9 + RETENTION_MS, 9 + RETENTION_MS));

        now_ms.store(9 + 2 * RETENTION_MS, Ordering::Relaxed);
        assert_eq!(clients.current_errors(), []);
    }

    #[test]
    fn a_problem_clears_when_its_cause_does() {
        let now_ms = Arc::new(AtomicI64::new(0));
        let web = IpAddr::from([192, 0, 2, 7]);
        let clients = ClientErrorTracker::new(Clock::manual(Arc::clone(&now_ms)));
        let is_shown_after = |seconds: i64| {
            now_ms.fetch_add(seconds * 1000, Ordering::Relaxed);
            !clients.current_errors().is_empty()
        };

        clients.on_session_error(web, "the client rejected our certificate");
        clients.mark_sessions_recovered(web);
        assert!(!is_shown_after(5));

        clients.on_session_error(web, "wrong login");
        assert!(is_shown_after(119));
        assert!(!is_shown_after(1));
        assert!(!is_shown_after(180));

        clients.on_session_error(web, "wrong login");
        assert!(is_shown_after(400), "a job that fails every five minutes stays");
    }

    #[test]
    fn the_memory_is_bounded_and_keeps_the_latest_clients() {
        let now_ms = Arc::new(AtomicI64::new(0));
        let clients = ClientErrorTracker::new(Clock::manual(Arc::clone(&now_ms)));

        for client in 0..3 * MAX_ERROR_HISTORIES {
            now_ms.fetch_add(1, Ordering::Relaxed);
            clients.on_session_error(IpAddr::V4(u32::try_from(client).unwrap().into()), "wrong login");
        }

        let views = clients.current_errors();
        assert_eq!(views.len(), MAX_ERROR_HISTORIES);
        assert!(
            views
                .iter()
                .all(|client| client.last_ms.0 > 2 * MAX_ERROR_HISTORIES as i64)
        );
    }
}
