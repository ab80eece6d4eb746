//! Tracks clients with rejected lines or session errors, such as failed logins, in bounded memory.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use forwarder::{Clock, Steady, Wall};
use line::{Input, Refused, Sender};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::clients::network::Peer;
use crate::clients::rhythm::{GAP_MAX, Rhythm};

/// Maximum number of entries. The least recently updated entry is evicted first.
const KNOWN_MAX: usize = 100;
/// A problem clears once two expected rejections have not occurred, but no sooner than this.
const SHOWN_MIN: Duration = Duration::from_secs(2 * 60);

/// The clients with recent errors, shared by all listeners of a node.
#[derive(Debug)]
pub(crate) struct TroubledClients {
    known: Mutex<BTreeMap<(String, Trouble), Known>>,
    clock: Clock,
}

/// The rejections of one kind for one client.
#[derive(Debug)]
struct Known {
    count: u64,
    reason: String,
    hint: Option<String>,
    refusals: Rhythm,
    /// Whether the client has opened a session since the last rejection.
    is_restored: bool,
}

/// A client and a summary of its rejections.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TroubledClient {
    /// Its address, its uid, or the queue, node or link that the lines came from.
    pub(crate) client: String,
    pub(crate) trouble: Trouble,
    /// The number of rejected lines or sessions.
    pub(crate) count: u64,
    /// The reason for the latest rejection.
    pub(crate) reason: String,
    /// The likely cause of rejected lines.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) hint: Option<String>,
    pub(crate) first_ms: Wall,
    pub(crate) last_ms: Wall,
}

/// The kind of client error.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Trouble {
    Lines,
    /// A database is rejecting metrics from this link.
    Samples,
    Sessions,
    /// Polls of this target are failing.
    Polls,
    /// Several OTLP resources write the same series. The reason is an attribute in which they differ.
    Collisions,
}

impl TroubledClients {
    pub(crate) fn new(clock: Clock) -> Arc<Self> {
        Arc::new(Self { known: Mutex::default(), clock })
    }

    /// Records rejected lines sent by `from`. `last` is the most recent one.
    pub(crate) fn lines_refused(&self, from: &Sender, lines: u64, last: &Refused) {
        let kind = if from.input == Input::Link { Trouble::Samples } else { Trouble::Lines };
        let reason = last.reason.as_str();
        self.note(&from.peer, kind, lines, reason, line::hint(reason, &last.line));
    }

    /// Records that a session of `client` closed with an error.
    pub(crate) fn session_refused(&self, client: impl Into<Peer>, reason: &str) {
        self.note(&client.into().to_string(), Trouble::Sessions, 1, reason, None);
    }

    /// Records that `client` has opened a session, which clears its session problem until the next rejection.
    pub(crate) fn session_began(&self, client: impl Into<Peer>) {
        let key = (client.into().to_string(), Trouble::Sessions);
        if let Some(history) = self.known.lock().get_mut(&key) {
            history.is_restored = true;
        }
    }

    /// Records a request with an OTLP resource whose series collide with those of another, for lack of `attribute`.
    pub(crate) fn resources_collided(&self, from: &Sender, attribute: &str) {
        self.note(&from.peer, Trouble::Collisions, 1, attribute, None);
    }

    /// Records a failed poll of `node`.
    pub(crate) fn poll_failed(&self, node: &str, reason: &str) {
        self.note(node, Trouble::Polls, 1, reason, None);
    }

    /// Clears the poll failures of `node`.
    pub(crate) fn forget_poll(&self, node: &str) {
        self.known.lock().remove(&(node.to_owned(), Trouble::Polls));
    }

    /// Returns the clients that currently have errors.
    pub(crate) fn shown(&self) -> Vec<TroubledClient> {
        let now = self.clock.read();
        let mut histories = self.known.lock();
        histories.retain(|_, history| !history.has_expired(now.steady()));

        histories
            .iter()
            .filter(|(_, history)| history.lasts(now.steady()))
            .map(|((client, kind), history)| TroubledClient {
                client: client.clone(),
                trouble: *kind,
                count: history.count,
                reason: history.reason.clone(),
                hint: history.hint.clone(),
                first_ms: now.to_wall(history.refusals.first),
                last_ms: now.to_wall(history.refusals.last),
            })
            .collect()
    }

    fn note(&self, client: &str, kind: Trouble, count: u64, reason: &str, hint: Option<&str>) {
        let now = self.clock.steady();
        let key = (client.to_owned(), kind);
        let mut history = Known {
            count,
            reason: reason.to_owned(),
            hint: hint.map(str::to_owned),
            refusals: Rhythm::at(now),
            is_restored: false,
        };

        // Continue the previous history, unless the client has been quiet for long.
        let mut histories = self.known.lock();
        let previous = histories.remove(&key);
        if let Some(previous) = previous
            && !previous.has_expired(now)
        {
            history.count += previous.count;
            history.refusals = previous.refusals;
            history.refusals.beat(now);
        }

        if histories.len() >= KNOWN_MAX {
            let oldest = histories.iter().min_by_key(|(_, history)| history.refusals.last);
            if let Some(oldest_key) = oldest.map(|(key, _)| key.clone()) {
                histories.remove(&oldest_key);
            }
        }
        histories.insert(key, history);
    }
}

impl Known {
    fn has_expired(&self, now: Steady) -> bool {
        now.since(self.refusals.last) >= GAP_MAX
    }

    fn lasts(&self, now: Steady) -> bool {
        !self.is_restored && !self.refusals.has_stopped(SHOWN_MIN, now)
    }
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;
    use std::sync::atomic::{AtomicI64, Ordering};

    use line::Reason;

    use super::*;

    const KEPT_MS: i64 = GAP_MAX.as_secs().cast_signed() * 1000;

    #[test]
    fn a_client_has_one_entry_until_it_is_quiet_for_ten_minutes() {
        let now_ms = Arc::new(AtomicI64::new(5));
        let clients = TroubledClients::new(Clock::manual(Arc::clone(&now_ms)));
        let from = Sender { input: Input::Graphite, peer: "192.0.2.7".into() };
        let entry = |count, first_ms, last_ms| {
            vec![TroubledClient {
                client: "192.0.2.7".to_owned(),
                trouble: Trouble::Lines,
                count,
                reason: "fields".to_owned(),
                hint: None,
                first_ms: Wall(first_ms),
                last_ms: Wall(last_ms),
            }]
        };
        let rejection = |reason| Refused { reason, line: b"x".to_vec() };

        clients.lines_refused(&from, 3, &rejection(Reason::Value));
        now_ms.store(9, Ordering::Relaxed);
        clients.lines_refused(&from, 4, &rejection(Reason::Fields));
        assert_eq!(clients.shown(), entry(7, 5, 9));

        now_ms.store(9 + KEPT_MS, Ordering::Relaxed);
        clients.lines_refused(&from, 1, &rejection(Reason::Fields));
        assert_eq!(clients.shown(), entry(1, 9 + KEPT_MS, 9 + KEPT_MS));

        now_ms.store(9 + 2 * KEPT_MS, Ordering::Relaxed);
        assert_eq!(clients.shown(), []);
    }

    #[test]
    fn a_problem_clears_when_its_cause_does() {
        let now_ms = Arc::new(AtomicI64::new(0));
        let web = IpAddr::from([192, 0, 2, 7]);
        let clients = TroubledClients::new(Clock::manual(Arc::clone(&now_ms)));
        let is_shown_after = |seconds: i64| {
            now_ms.fetch_add(seconds * 1000, Ordering::Relaxed);
            !clients.shown().is_empty()
        };

        clients.session_refused(web, "the client rejected our certificate");
        clients.session_began(web);
        assert!(!is_shown_after(5));

        clients.session_refused(web, "wrong login");
        assert!(is_shown_after(119));
        assert!(!is_shown_after(1));
        assert!(!is_shown_after(180));

        clients.session_refused(web, "wrong login");
        assert!(is_shown_after(400), "a job that fails every five minutes stays");
    }

    #[test]
    fn the_memory_is_bounded_and_keeps_the_latest_clients() {
        let now_ms = Arc::new(AtomicI64::new(0));
        let clients = TroubledClients::new(Clock::manual(Arc::clone(&now_ms)));

        for client in 0..3 * KNOWN_MAX {
            now_ms.fetch_add(1, Ordering::Relaxed);
            clients.session_refused(IpAddr::V4(u32::try_from(client).unwrap().into()), "wrong login");
        }

        let views = clients.shown();
        assert_eq!(views.len(), KNOWN_MAX);
        assert!(views.iter().all(|client| client.last_ms.0 > 2 * KNOWN_MAX as i64));
    }
}
