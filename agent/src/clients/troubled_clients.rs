//! Remembers which clients send lines that are refused, or have sessions that end with an error, such as a
//! failed login. The memory is bounded.

use std::sync::Arc;

use forwarder::Clock;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::clients::network::Peer;
use crate::line::{self, Input, Refused, Sender};

/// The most entries. Beyond that the one that has been quiet for longest is forgotten.
const KNOWN_MAX: usize = 100;
/// An entry ends if nothing was refused for this long, in ms.
const KEPT_MS: i64 = 10 * 60 * 1000;

/// The clients in trouble. All listeners of a node share them.
#[derive(Debug)]
pub(crate) struct TroubledClients {
    /// With times of the steady clock.
    known: Mutex<Vec<TroubledClient>>,
    clock: Clock,
}

/// A client, and what was refused. Times are in ms since the Unix epoch.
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
    pub(crate) first_ms: i64,
    pub(crate) last_ms: i64,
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
    pub(crate) fn poll_succeeded(&self, node: &str) {
        self.known.lock().retain(|it| it.trouble != Trouble::Polls || it.client != node);
    }

    /// The clients that were in trouble lately.
    pub(crate) fn shown(&self) -> Vec<TroubledClient> {
        let now = self.clock.read();
        let mut known = self.known.lock();
        known.retain(|it| now.steady_ms() - it.last_ms < KEPT_MS);
        let shown = |it: &TroubledClient| TroubledClient {
            first_ms: it.first_ms + now.stepped_ms,
            last_ms: it.last_ms + now.stepped_ms,
            ..it.clone()
        };
        known.iter().map(shown).collect()
    }

    fn note(&self, client: &str, trouble: Trouble, count: u64, reason: &str, hint: Option<&str>) {
        let now_ms = self.clock.steady_ms();
        let mut known = self.known.lock();
        let place = known.iter().position(|it| it.trouble == trouble && it.client == client);
        let before = place.map(|place| known.swap_remove(place)).filter(|it| now_ms - it.last_ms < KEPT_MS);
        if known.len() >= KNOWN_MAX
            && let Some((quietest, _)) = known.iter().enumerate().min_by_key(|(_, it)| it.last_ms)
        {
            known.swap_remove(quietest);
        }
        known.push(TroubledClient {
            client: client.to_owned(),
            trouble,
            count: before.as_ref().map_or(0, |it| it.count) + count,
            reason: reason.to_owned(),
            hint: hint.map(str::to_owned),
            first_ms: before.map_or(now_ms, |it| it.first_ms),
            last_ms: now_ms,
        });
    }
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;
    use std::sync::atomic::{AtomicI64, Ordering};

    use super::*;
    use crate::line::Reason;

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
                first_ms,
                last_ms,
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
        assert!(shown.iter().all(|client| client.last_ms > 2 * KNOWN_MAX as i64));
    }
}
