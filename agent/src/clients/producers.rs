//! Tracks the top producers of the last few minutes and each producer's sending pattern, in bounded memory.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use forwarder::{Reading, Steady};
use line::{Input, Sender};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use topology::model::ExpectedSenders;

use crate::clients::habits::{Habits, OddProducer};

const SHOWN_MAX: usize = 10;
const ODD_SHOWN_MAX: usize = 100;
/// At this many producers, the lower-volume half is evicted.
const KNOWN_MAX: usize = 16_384;
/// Rates cover the current and the previous period.
const PERIOD: Duration = Duration::from_secs(150);
const EXAMPLE_BYTES_MAX: usize = 100;
/// A quiet input is attributed to the clients that used it within this time before its last metric.
const RECENT: Duration = Duration::from_secs(3600);

/// The producers of one agent.
#[derive(Debug)]
pub(crate) struct Producers(Mutex<Known>);

/// Each two-element array is `[current period, previous period]`.
#[derive(Debug)]
struct Known {
    counts: HashMap<Sender, Count>,
    lines: [u64; 2],
    began: [Steady; 2],
    started: Steady,
    /// The time of the last tick, cached to avoid reading the clock on every socket read.
    now: Reading,
    expected: ExpectedSenders,
    /// Per input, the last metric of any evicted producer that was not expected to stop.
    evicted_sent: [Option<Steady>; Input::ALL.len()],
}

#[derive(Debug)]
struct Count {
    lines: [u64; 2],
    example: String,
    habits: Habits,
}

/// A producer in `/status.json`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ProducerShown {
    /// The client's address or uid. For batches from another node, their origin.
    pub(crate) client: String,
    pub(crate) input: String,
    pub(crate) metrics_per_second: f64,
    /// The producer's fraction of all lines, from 0 to 1.
    pub(crate) share: f64,
    /// The name of one of its metrics.
    pub(crate) example: String,
}

impl Producers {
    pub(crate) fn new(now: Reading) -> Self {
        let started = now.steady();
        Self(Mutex::new(Known {
            counts: HashMap::new(),
            lines: [0; 2],
            began: [started; 2],
            started,
            now,
            expected: ExpectedSenders::default(),
            evicted_sent: Default::default(),
        }))
    }

    /// Sets the warnings that are suppressed.
    pub(crate) fn set_expected(&self, expected: ExpectedSenders) {
        self.0.lock().expected = expected;
    }

    /// Counts `lines` sent by `from`. `text` contains the valid lines, and `timestamps` their minimum and maximum
    /// timestamps.
    pub(crate) fn sent(&self, from: &Sender, lines: u64, text: &[u8], timestamps: Option<(i64, i64)>) {
        if lines == 0 {
            return;
        }
        let mut known = self.0.lock();
        known.lines[0] += lines;
        let now = known.now;
        let count = match known.counts.get_mut(from) {
            Some(count) => count,
            None => known.add(from.clone()),
        };
        if count.lines[0] == 0 {
            count.example = first_name(text);
        }
        count.lines[0] += lines;
        count.habits.sent(timestamps, now);
    }

    /// Starts the next period when it is due. Call this about once per second.
    pub(crate) fn tick(&self, reading: Reading) {
        let (mut known, now) = (self.0.lock(), reading.steady());
        known.now = reading;
        if now.since(known.began[0]) >= PERIOD {
            (known.lines, known.began) = ([0, known.lines[0]], [now, known.began[0]]);
            known.retain(|count| {
                count.lines = [0, count.lines[0]];
                count.habits.are_worth_keeping(now)
            });
        }
    }

    /// Whether all recent clients of `input` are expected to stop. The input received its `last` metric at this time.
    pub(crate) fn expects_silence(&self, input: Input, last: Steady) -> bool {
        let Known { counts, expected, evicted_sent, .. } = &*self.0.lock();
        let others =
            counts.iter().filter(|(from, _)| from.input == input && !expected.stopped.contains(&from.peer));
        let mut sent = others.map(|(_, it)| it.habits.last_sent()).chain(evicted_sent[input as usize]);
        has_clients(input) && !expected.stopped.is_empty() && sent.all(|at| last.since(at) > RECENT)
    }

    /// Returns the producers that have unexpectedly stopped or have skewed timestamps, most recent first.
    pub(crate) fn odd(&self, now: Reading) -> Vec<OddProducer> {
        let known = self.0.lock();
        let clients = || known.counts.iter().filter(|(from, _)| has_clients(from.input));
        let regular_after =
            Habits::regular_after(clients().map(|(_, it)| &it.habits), known.started, now.steady());
        let oddity = |(from, count): (&'_ Sender, &Count)| {
            let (since, ahead_seconds) = count.habits.oddity(regular_after, now.steady())?;
            let (client, input) = (from.peer.to_string(), from.input.as_str().to_owned());
            let expected = match ahead_seconds {
                None => &known.expected.stopped,
                Some(..0) => &known.expected.old_timestamps,
                Some(0..) => &known.expected.future_timestamps,
            };
            (!expected.contains(&client)).then(|| OddProducer {
                client,
                input,
                example: count.example.clone(),
                since_ms: now.to_wall(since),
                ahead_seconds,
            })
        };
        let mut odd = Vec::from_iter(clients().filter_map(oddity));
        // A client may have moved to another input.
        let has_moved = |it: &OddProducer| {
            let peer = Arc::from(it.client.as_str());
            let senders = Input::ALL.map(|input| Sender { input, peer: Arc::clone(&peer) });
            let mut others = senders.iter().filter_map(|from| known.counts.get(from));
            others.any(|other| now.to_wall(other.habits.last_sent()) > it.since_ms)
        };
        odd.retain(|it| it.ahead_seconds.is_some() || !has_moved(it));
        odd.sort_unstable_by(|one, other| (other.since_ms, &one.client).cmp(&(one.since_ms, &other.client)));
        odd.truncate(ODD_SHOWN_MAX);
        odd
    }

    /// Returns the top producers, in descending order of volume.
    pub(crate) fn shown(&self, now: Steady) -> Vec<ProducerShown> {
        let known = self.0.lock();
        let seconds = now.since(known.began[1]).as_secs_f64().max(1.0);
        let mut counts: Vec<_> = known.counts.iter().filter(|(_, count)| count.sum() > 0).collect();
        counts.sort_unstable_by_key(|&(from, count)| (Reverse(count.sum()), &from.peer));
        let shown = |(from, count): (&Sender, &Count)| ProducerShown {
            client: from.peer.to_string(),
            input: from.input.as_str().to_owned(),
            metrics_per_second: count.sum() as f64 / seconds,
            share: count.sum() as f64 / (known.lines[0] + known.lines[1]) as f64,
            example: count.example.clone(),
        };
        counts.into_iter().take(SHOWN_MAX).map(shown).collect()
    }
}

impl Known {
    fn retain(&mut self, mut is_kept: impl FnMut(&mut Count) -> bool) {
        for (from, count) in self.counts.extract_if(|_, count| !is_kept(count)) {
            let latest = &mut self.evicted_sent[from.input as usize];
            *latest =
                (!self.expected.stopped.contains(&from.peer)).then(|| count.habits.last_sent()).max(*latest);
        }
    }

    fn add(&mut self, from: Sender) -> &mut Count {
        if self.counts.len() >= KNOWN_MAX {
            let mut sums: Vec<u64> = self.counts.values().map(Count::sum).collect();
            let (_, &mut median, _) = sums.select_nth_unstable(KNOWN_MAX / 2);
            self.retain(|count| count.sum() > median);
        }
        let habits = Habits::new(self.now.steady());
        self.counts.entry(from).or_insert(Count { lines: [0; 2], example: String::new(), habits })
    }
}

impl Count {
    fn sum(&self) -> u64 {
        self.lines[0] + self.lines[1]
    }
}

/// Whether producers connect to `input`. Problems with nodes and polls are reported separately.
fn has_clients(input: Input) -> bool {
    input.listener().is_some() || input == Input::Udp
}

fn first_name(text: &[u8]) -> String {
    let name = text.iter().take(EXAMPLE_BYTES_MAX).take_while(|&&byte| byte != b' ').count();
    String::from_utf8_lossy(&text[..name]).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(Steady(ms): Steady) -> Reading {
        Reading { wall: forwarder::Wall(ms), stepped: forwarder::Offset(0) }
    }

    fn from(client: impl ToString) -> Sender {
        Sender { input: Input::Graphite, peer: client.to_string().into() }
    }

    #[test]
    fn a_producer_is_shown_for_two_periods() {
        let producers = Producers::new(at(Steady(0)));
        producers.sent(&from("small"), 1500, b"a 1 1\n", None);
        producers.sent(&from("large"), 4500, b"web.load 1 1\nb 1 1\n", None);
        producers.tick(at(Steady(0) + PERIOD));
        let large = ProducerShown {
            client: "large".to_owned(),
            input: "graphite".to_owned(),
            metrics_per_second: 30.0,
            share: 0.75,
            example: "web.load".to_owned(),
        };
        assert_eq!(
            (&producers.shown(Steady(0) + PERIOD)[0], producers.shown(Steady(0) + PERIOD).len()),
            (&large, 2)
        );
        producers.tick(at(Steady(0) + 2 * PERIOD));
        assert_eq!(producers.shown(Steady(0) + 2 * PERIOD), []);
    }

    #[test]
    fn a_producer_that_has_stopped_is_reported_for_a_day() {
        let (producers, minute) =
            (Producers::new(at(Steady(0))), |minutes: i64| at(Steady(minutes * 60_000)));
        let mut named = Vec::new();
        for minutes in 0..26 * 60 {
            producers.tick(minute(minutes));
            producers.sent(&from("web"), u64::from(minutes <= 60), b"web.load 1 1\n", None);
            let input = if minutes < 60 { Input::Udp } else { Input::Graphite };
            producers.sent(&Sender { input, ..from("moves") }, 1, b"", None);
            named.extend(producers.odd(minute(minutes)).into_iter().map(|it| (minutes, it.example)));
        }
        assert_eq!((&named[0], named.len() / 60), (&(65, "web.load".to_owned()), 23));
    }

    #[test]
    fn only_the_listed_warning_of_a_listed_client_is_suppressed() {
        let minute = |minutes: i64| at(Steady(minutes * 60_000));
        let producers = Producers::new(minute(0));
        let text = "mesh: m\nagents: { a: { serve: true, expected_senders: { stopped: uid 1, old_timestamps: [uid 2, uid 3, uid 4] } } }";
        producers.set_expected(
            topology::Topology::parse(text).unwrap().agent("a").unwrap().expected_senders.clone(),
        );
        let senders = [
            ("uid 1", Input::Unix, 0..60, 0),
            ("uid 1", Input::Post, 0..60, 0),
            ("uid 2", Input::Graphite, 0..60, 0),
            ("uid 3", Input::Graphite, 0..90, -3600),
            ("uid 4", Input::Graphite, 0..90, 3600),
            ("short-lived", Input::Post, 30..32, 0),
        ];
        for minutes in 0..90 {
            producers.tick(minute(minutes));
            for (client, input, active, ahead) in senders.clone() {
                let timestamp = minutes * 60 + ahead;
                producers.sent(
                    &Sender { input, ..from(client) },
                    active.contains(&minutes).into(),
                    b"",
                    Some((timestamp, timestamp)),
                );
            }
        }
        assert_eq!(
            Vec::from_iter(producers.odd(minute(89)).into_iter().map(|it| it.client)),
            ["uid 2", "uid 4"]
        );
        let inputs = [Input::Unix, Input::Post, Input::Graphite, Input::Queue];
        assert_eq!(
            inputs.map(|it| producers.expects_silence(it, minute(59).steady())),
            [true, false, false, false]
        );
    }

    #[test]
    fn many_small_producers_do_not_hide_a_large_one() {
        let producers = Producers::new(at(Steady(0)));
        for client in 0..10 * KNOWN_MAX {
            producers.sent(&from(client), 1, b"", None);
            producers.sent(&from(format!("large {}", client % 10)), 1, b"", None);
        }
        let shown = producers.shown(Steady(1000));
        assert!(shown.iter().all(|it| it.client.starts_with("large") && it.share == 0.05), "{shown:?}");
        assert!(shown.len() == SHOWN_MAX && producers.0.lock().counts.len() <= KNOWN_MAX);
    }
}
