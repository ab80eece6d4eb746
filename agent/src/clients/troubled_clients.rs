//! Remembers which clients send lines that are refused, or have sessions that end with an error, such as a
//! failed login. The memory is bounded.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use forwarder::{Clock, Steady, Wall};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::clients::network::Peer;
use crate::line::{self, Input, Refused, Sender};

/// The most entries. Beyond that the one that has been quiet for longest is forgotten.
const KNOWN_MAX: usize = 100;
/// An entry ends if nothing was refused for this long.
const KEPT: Duration = Duration::from_secs(10 * 60);

/// The clients in trouble. All listeners of a node share them.
#[derive(Debug)]
pub(crate) struct TroubledClients {
    known: Mutex<BTreeMap<(String, Trouble), Known>>,
    clock: Clock,
}

/// The refusals of one client and one kind.
#[derive(Debug)]
struct Known {
    count: u64,
    reason: String,
    hint: Option<String>,
    first: Steady,
    last: Steady,
}

/// A client, and what was refused.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TroubledClient {
    /// Its address, its uid, or the queue, node or link that the lines came from.
    pub(crate) client: String,
    pub(crate) trouble: Trouble,
    /// How many lines or sessions.
    pub(crate) count: u64,
    /// Why the last one was refused.
    pub(crate) reason: String,
    /// The likely cause of refused lines.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) hint: Option<String>,
    pub(crate) first_ms: Wall,
    pub(crate) last_ms: Wall,
}

/// The things of a client that a node may refuse.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Trouble {
    Lines,
    /// A database refuses metrics that come from this link.
    Samples,
    Sessions,
    /// A program that the agent asks in vain.
    Polls,
}

impl TroubledClients {
    pub(crate) fn new(clock: Clock) -> Arc<Self> {
        Arc::new(Self { known: Mutex::default(), clock })
    }

    /// Notes that lines of `from` were refused, and the `last` of them.
    pub(crate) fn lines_refused(&self, from: &Sender, lines: u64, last: &Refused) {
        let trouble = if from.input == Input::Link { Trouble::Samples } else { Trouble::Lines };
        let reason = last.reason.as_str();
        self.note(&from.peer, trouble, lines, reason, line::hint(reason, &last.line));
    }

    /// Notes that a session of `client` ended with an error.
    pub(crate) fn session_refused(&self, client: impl Into<Peer>, reason: &str) {
        self.note(&client.into().to_string(), Trouble::Sessions, 1, reason, None);
    }

    /// Notes that `node` did not tell its metrics.
    pub(crate) fn poll_failed(&self, node: &str, reason: &str) {
        self.note(node, Trouble::Polls, 1, reason, None);
    }

    /// Forgets the troubles of `node`.
    pub(crate) fn forget_poll(&self, node: &str) {
        self.known.lock().remove(&(node.to_owned(), Trouble::Polls));
    }

    /// The clients that were in trouble lately.
    pub(crate) fn shown(&self) -> Vec<TroubledClient> {
        let now = self.clock.read();
        let mut known = self.known.lock();
        known.retain(|_, it| now.steady().since(it.last) < KEPT);
        let shown = |((client, trouble), it): (&(String, Trouble), &Known)| TroubledClient {
            client: client.clone(),
            trouble: *trouble,
            count: it.count,
            reason: it.reason.clone(),
            hint: it.hint.clone(),
            first_ms: now.to_wall(it.first),
            last_ms: now.to_wall(it.last),
        };
        known.iter().map(shown).collect()
    }

    fn note(&self, client: &str, trouble: Trouble, count: u64, reason: &str, hint: Option<&str>) {
        let now = self.clock.steady();
        let key = (client.to_owned(), trouble);
        let mut known = self.known.lock();
        let before = known.remove(&key).filter(|it| now.since(it.last) < KEPT);
        if known.len() >= KNOWN_MAX
            && let Some(quietest) = known.iter().min_by_key(|(_, it)| it.last).map(|(key, _)| key.clone())
        {
            known.remove(&quietest);
        }
        let (first, count) = before.map_or((now, count), |it| (it.first, it.count + count));
        known.insert(
            key,
            Known { count, reason: reason.to_owned(), hint: hint.map(str::to_owned), first, last: now },
        );
    }
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;
    use std::sync::atomic::{AtomicI64, Ordering};

    use super::*;
    use crate::line::Reason;

    const KEPT_MS: i64 = KEPT.as_secs().cast_signed() * 1000;

    #[test]
    fn a_client_has_one_entry_until_it_is_quiet_for_ten_minutes() {
        let now_ms = Arc::new(AtomicI64::new(5));
        let clients = TroubledClients::new(Clock::manual(Arc::clone(&now_ms)));
        let from = Sender { input: Input::Graphite, peer: "192.0.2.7".into() };
        let entry = |count, first_ms, last_ms| {
            let (client, reason) = ("192.0.2.7".to_owned(), "fields".to_owned());
            vec![TroubledClient {
                client,
                trouble: Trouble::Lines,
                count,
                reason,
                hint: None,
                first_ms: Wall(first_ms),
                last_ms: Wall(last_ms),
            }]
        };
        let refused = |reason| Refused { reason, line: b"x".to_vec() };
        clients.lines_refused(&from, 3, &refused(Reason::Value));
        now_ms.store(9, Ordering::Relaxed);
        clients.lines_refused(&from, 4, &refused(Reason::Fields));
        assert_eq!(clients.shown(), entry(7, 5, 9));
        now_ms.store(9 + KEPT_MS, Ordering::Relaxed);
        clients.lines_refused(&from, 1, &refused(Reason::Fields));
        assert_eq!(clients.shown(), entry(1, 9 + KEPT_MS, 9 + KEPT_MS));
        now_ms.store(9 + 2 * KEPT_MS, Ordering::Relaxed);
        assert_eq!(clients.shown(), []);
    }

    #[test]
    fn the_memory_is_bounded_and_keeps_the_latest_clients() {
        let now_ms = Arc::new(AtomicI64::new(0));
        let clients = TroubledClients::new(Clock::manual(Arc::clone(&now_ms)));
        for client in 0..3 * KNOWN_MAX {
            now_ms.fetch_add(1, Ordering::Relaxed);
            clients.session_refused(IpAddr::V4(u32::try_from(client).unwrap().into()), "wrong login");
        }
        let shown = clients.shown();
        assert_eq!(shown.len(), KNOWN_MAX);
        assert!(shown.iter().all(|client| client.last_ms.0 > 2 * KNOWN_MAX as i64));
    }
}
