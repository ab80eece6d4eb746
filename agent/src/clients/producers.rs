//! Knows which producers have sent the most lines in the last minutes. The memory is bounded.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::time::Duration;

use forwarder::Steady;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::line::{Input, Sender};

const SHOWN_MAX: usize = 10;
/// Beyond this many producers, the smaller half is forgotten.
const KNOWN_MAX: usize = 4096;
/// The lines of the present period and of the one before it count.
const PERIOD: Duration = Duration::from_secs(150);
const EXAMPLE_BYTES_MAX: usize = 100;

/// The producers of one agent.
#[derive(Debug)]
pub(crate) struct Producers(Mutex<Known>);

/// Each pair has the present period first.
#[derive(Debug)]
struct Known {
    counts: HashMap<Sender, Count>,
    lines: [u64; 2],
    began: [Steady; 2],
}

#[derive(Debug)]
struct Count {
    lines: [u64; 2],
    example: String,
}

/// A producer in `/status.json`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ProducerShown {
    /// Its address or its uid. For the batches of another node, their origin.
    pub(crate) client: String,
    pub(crate) input: String,
    pub(crate) metrics_per_second: f64,
    /// Its part of all lines, from 0 to 1.
    pub(crate) share: f64,
    /// The name of one of its metrics.
    pub(crate) example: String,
}

impl Producers {
    pub(crate) fn new(now: Steady) -> Self {
        Self(Mutex::new(Known { counts: HashMap::new(), lines: [0; 2], began: [now; 2] }))
    }

    /// Counts `lines` of `from`. `text` has the good ones among them.
    pub(crate) fn sent(&self, from: &Sender, lines: u64, text: &[u8]) {
        if lines == 0 || from.input == Input::Own {
            return;
        }
        let mut known = self.0.lock();
        known.lines[0] += lines;
        match known.counts.get_mut(from) {
            Some(count) => {
                if count.lines[0] == 0 {
                    count.example = first_name(text);
                }
                count.lines[0] += lines;
            }
            None => known.add(from.clone(), Count { lines: [lines, 0], example: first_name(text) }),
        }
    }

    /// Begins the next period when it is due. Call this about once a second.
    pub(crate) fn tick(&self, now: Steady) {
        let mut known = self.0.lock();
        if now.since(known.began[0]) >= PERIOD {
            (known.lines, known.began) = ([0, known.lines[0]], [now, known.began[0]]);
            known.counts.retain(|_, count| {
                count.lines = [0, count.lines[0]];
                count.sum() > 0
            });
        }
    }

    /// The largest producers, the largest first.
    pub(crate) fn shown(&self, now: Steady) -> Vec<ProducerShown> {
        let known = self.0.lock();
        let seconds = now.since(known.began[1]).as_secs_f64().max(1.0);
        let mut counts: Vec<_> = known.counts.iter().collect();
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
    fn add(&mut self, from: Sender, count: Count) {
        if self.counts.len() >= KNOWN_MAX {
            let mut sums: Vec<u64> = self.counts.values().map(Count::sum).collect();
            let (_, &mut median, _) = sums.select_nth_unstable(KNOWN_MAX / 2);
            self.counts.retain(|_, count| count.sum() > median);
        }
        self.counts.insert(from, count);
    }
}

impl Count {
    fn sum(&self) -> u64 {
        self.lines[0] + self.lines[1]
    }
}

fn first_name(text: &[u8]) -> String {
    let name = text.iter().take(EXAMPLE_BYTES_MAX).take_while(|&&byte| byte != b' ').count();
    String::from_utf8_lossy(&text[..name]).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn from(client: impl ToString) -> Sender {
        Sender { input: Input::Graphite, peer: client.to_string().into() }
    }

    #[test]
    fn a_producer_is_shown_for_two_periods() {
        let producers = Producers::new(Steady(0));
        producers.sent(&from("small"), 1500, b"a 1 1\n");
        producers.sent(&from("large"), 4500, b"web.load 1 1\nb 1 1\n");
        producers.tick(Steady(0) + PERIOD);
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
        producers.tick(Steady(0) + 2 * PERIOD);
        assert_eq!(producers.shown(Steady(0) + 2 * PERIOD), []);
    }

    #[test]
    fn a_crowd_hides_no_large_producer() {
        let producers = Producers::new(Steady(0));
        for client in 0..10 * KNOWN_MAX {
            producers.sent(&from(client), 1, b"");
            producers.sent(&from(format!("large {}", client % 10)), 1, b"");
        }
        let shown = producers.shown(Steady(1000));
        assert!(shown.iter().all(|it| it.client.starts_with("large") && it.share == 0.05), "{shown:?}");
        assert!(shown.len() == SHOWN_MAX && producers.0.lock().counts.len() <= KNOWN_MAX);
    }
}
