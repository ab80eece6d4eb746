//! Tracks the peers that send metrics to this node, directly or through a broker: their last-seen time, backlog and
//! health. Also publishes this agent's own backlog, clock and health to its next hops.
//!
//! Memory is bounded, because only agents that the topology links to this node are tracked. Callers pass in the time.

pub(crate) mod clocks;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use forwarder::wire::{News, NewsFeed, Waiting};
use forwarder::{Reading, Steady, Wall};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use topology::model;

use crate::peers::clocks::Clocks;

/// A peer is silent if it sends nothing for this long. Peers send self-metrics once per minute.
pub(crate) const SILENT_AFTER: Duration = Duration::from_secs(3 * 60);

/// The sending peers of one node. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Neighbours(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    known: Mutex<BTreeMap<String, Known>>,
    reports: watch::Sender<News>,
    clocks: Clocks,
    news: NewsFeed,
}

#[derive(Debug)]
struct Known {
    /// Whether the peer sends its self-metrics to this node every minute.
    reports: bool,
    /// See [`NeighbourShown::is_indirect`].
    is_indirect: bool,
    heard: Heard,
}

#[derive(Debug, Clone)]
struct Heard {
    /// When the peer was last seen. Initially the time this agent started.
    at: Steady,
    /// The peer's clock reading in its latest report.
    sent_at: Option<Wall>,
    /// The last known backlog of the node.
    waiting: Option<Waiting>,
    /// The peer's latest health report, and when it arrived.
    health: Option<(Bytes, Steady)>,
}

/// A sending peer in `/status.json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NeighbourShown {
    /// The peer's node name.
    pub name: String,
    /// When the peer was last seen, or when this agent started if it has never been seen.
    pub last_seen_ms: Wall,
    /// Equal to `last_seen_ms` if the peer is silent but expected to report every minute.
    pub silent_since_ms: Option<Wall>,
    /// The number of metrics in the peer's last reported backlog.
    pub backlog_metrics: Option<i64>,
    /// When the oldest of them was accepted. `None` without a backlog.
    pub backlog_oldest_ms: Option<Wall>,
    /// Whether the peer's reports pass through a broker or go to a consumer. A slow database can then delay them, so
    /// missing reports do not indicate a failure.
    #[serde(skip)]
    pub is_indirect: bool,
}

impl Heard {
    fn update(&mut self, news: News, now: Reading) {
        // Convert to the local clock, so that the backlog age is correct despite clock skew.
        let here = |oldest| news.clock.map_or(oldest, |clock| now.wall - clock.since(oldest));
        let waiting = news.waiting.map(|it| Waiting { oldest: here(it.oldest), ..it });
        self.at = now.steady();
        self.sent_at = news.clock.or(self.sent_at);
        self.waiting = waiting.or(self.waiting);
        self.health = news.health.map(|health| (health, self.at)).or(self.health.take());
    }
}

impl Neighbours {
    /// Creates a tracker with no peers.
    pub fn none() -> Self {
        let reports = watch::Sender::default();
        let news = NewsFeed::of(&reports);
        Self(Arc::new(Inner { known: Mutex::default(), reports, clocks: Clocks::default(), news }))
    }

    /// Applies a topology loaded at `now`. Tracks the direct `neighbours` and the senders of all `feeds`, preserving
    /// the state of peers that remain.
    pub(crate) fn set(&self, neighbours: &[model::Neighbour], feeds: &[model::Feed], now: Steady) {
        let mut known = self.0.known.lock();
        let entry = |name: &String, reports, is_indirect| {
            let unheard = Heard { at: now, sent_at: None, waiting: None, health: None };
            let heard = known.get(name).map_or(unheard, |known| known.heard.clone());
            (name.clone(), Known { reports, is_indirect, heard })
        };
        let indirect = feeds.iter().map(|feed| entry(&feed.sender, false, true));
        *known = indirect.chain(neighbours.iter().map(|it| entry(&it.name, it.reports, false))).collect();
    }

    /// Returns a feed of this agent's backlog reports, to piggyback on one connection to another node.
    pub fn news(&self) -> NewsFeed {
        self.0.news.clone()
    }

    /// Publishes this agent's backlog at `now` to the next hops.
    pub fn report(&self, waiting: Waiting, now: Wall) {
        self.0.reports.send_modify(|news| (news.waiting, news.clock) = (Some(waiting), Some(now)));
    }

    /// Sets the `health` to include in the next report.
    pub(crate) fn report_health(&self, health: Bytes) {
        self.0.reports.send_if_modified(|news| {
            news.health = Some(health);
            false
        });
    }

    /// Returns the health of each peer that has reported it in the last few minutes.
    pub(crate) fn healths(&self, now: Steady) -> Vec<(String, Bytes)> {
        let told = |(name, known): (&String, &Known)| {
            let (health, at) = known.heard.health.clone()?;
            (now.since(at) < SILENT_AFTER).then(|| (name.clone(), health))
        };
        self.0.known.lock().iter().filter_map(told).collect()
    }

    /// Records a batch received directly from the node `name`, and the report on its frame.
    pub fn heard(&self, name: &str, news: News, now: Reading) {
        news.clock.into_iter().for_each(|clock| self.0.clocks.heard(name, clock, now));
        if let Some(known) = self.0.known.lock().get_mut(name) {
            known.heard.update(news, now);
        }
    }

    /// Records a report from the node `name` received through a broker. Brokers reorder messages, so stale reports are
    /// ignored, unless they persist for so long that the node's clock must have been set back.
    pub(crate) fn heard_through_broker(&self, name: &str, news: News, now: Reading) {
        if news.waiting.is_some()
            && let Some(Known { heard, .. }) = self.0.known.lock().get_mut(name)
            && (news.clock >= heard.sent_at || now.steady().since(heard.at) >= SILENT_AFTER / 2)
        {
            heard.update(news, now);
        }
    }

    /// The clock offsets of the nodes that send batches to this node, including through a broker.
    pub(crate) fn clocks(&self) -> &Clocks {
        &self.0.clocks
    }

    /// Returns the status of each peer at `now`.
    pub fn shown(&self, now: Reading) -> Vec<NeighbourShown> {
        let shown = |(name, known): (&String, &Known)| {
            let Heard { at, waiting, .. } = known.heard;
            let is_silent = known.reports && now.steady().since(at) >= SILENT_AFTER;
            NeighbourShown {
                name: name.clone(),
                is_indirect: known.is_indirect,
                last_seen_ms: now.to_wall(at),
                silent_since_ms: is_silent.then_some(now.to_wall(at)),
                backlog_metrics: waiting.map(|waiting| waiting.lines),
                backlog_oldest_ms: waiting.filter(|it| it.lines > 0).map(|it| it.oldest),
            }
        };
        self.0.known.lock().iter().map(shown).collect()
    }
}

#[cfg(test)]
mod tests {
    use forwarder::Offset;

    use super::*;

    const START: Wall = Wall(1_000_000);
    const MS: Duration = Duration::from_millis(1);

    fn at(wall: Wall) -> Reading {
        Reading { wall, stepped: Offset(0) }
    }

    fn neighbours() -> Neighbours {
        let neighbour = |name: &str, reports| model::Neighbour { name: name.to_owned(), reports };
        let neighbours = Neighbours::none();
        neighbours.set(&[neighbour("dmz", true), neighbour("standby", false)], &[], at(START).steady());
        neighbours
    }

    fn hear(neighbours: &Neighbours, name: &str, waiting: Option<Waiting>, wall: Wall) {
        neighbours.heard(name, News { waiting, ..News::default() }, at(wall));
    }

    /// Checks when the nodes `dmz` and `standby` are shown as silent at `now`.
    fn check_silent(neighbours: &Neighbours, now: Wall, expected: Option<Wall>) {
        let silent: Vec<_> = neighbours.shown(at(now)).iter().map(|node| node.silent_since_ms).collect();
        assert_eq!(silent, [expected, None], "at {now:?}");
    }

    #[test]
    fn a_peer_that_should_report_is_silent_after_three_minutes() {
        let neighbours = neighbours();
        check_silent(&neighbours, START + SILENT_AFTER - MS, None);
        check_silent(&neighbours, START + SILENT_AFTER, Some(START));
        let heard = START + SILENT_AFTER + 7 * MS;
        hear(&neighbours, "dmz", None, heard);
        check_silent(&neighbours, heard, None);
        check_silent(&neighbours, heard + SILENT_AFTER, Some(heard));
        check_silent(&neighbours, Wall(0), None);
    }

    #[test]
    fn a_reload_does_not_hide_a_silent_peer() {
        let neighbours = neighbours();
        hear(&neighbours, "dmz", None, START + 7 * MS);
        let neighbour = |name: &str, reports| model::Neighbour { name: name.to_owned(), reports };
        neighbours.set(
            &[neighbour("dmz", true), neighbour("new", false)],
            &[],
            at(START + SILENT_AFTER).steady(),
        );
        check_silent(&neighbours, START + SILENT_AFTER + 7 * MS, Some(START + 7 * MS));
    }

    #[test]
    fn the_last_backlog_stays_known_until_the_node_reports_another() {
        let neighbours = neighbours();
        let backlog = || {
            let dmz = neighbours.shown(at(START)).swap_remove(0);
            (dmz.backlog_metrics, dmz.backlog_oldest_ms)
        };
        assert_eq!(backlog(), (None, None));
        hear(&neighbours, "dmz", Some(Waiting { lines: 12, oldest: Wall(700) }), START);
        hear(&neighbours, "dmz", None, START);
        assert_eq!(backlog(), (Some(12), Some(Wall(700))));
        hear(&neighbours, "dmz", Some(Waiting::default()), START);
        assert_eq!(backlog(), (Some(0), None));
    }

    #[test]
    fn only_peers_are_kept() {
        let neighbours = neighbours();
        hear(&neighbours, "broker", Some(Waiting { lines: 12, oldest: Wall(700) }), START);
        assert_eq!(neighbours.shown(at(START)).len(), 2);
    }

    #[test]
    fn the_next_nodes_learn_the_backlog() {
        let neighbours = neighbours();
        let waiting = Waiting { lines: 12, oldest: Wall(800) };
        neighbours.report(waiting, Wall(900));
        assert_eq!(
            neighbours.news().take(),
            News { waiting: Some(waiting), clock: Some(Wall(900)), health: None }
        );
    }

    #[test]
    fn clock_skew_does_not_change_the_age_of_a_backlog() {
        let neighbours = neighbours();
        let news = News {
            waiting: Some(Waiting { lines: 1, oldest: Wall(700) }),
            clock: Some(Wall(1000)),
            health: None,
        };
        neighbours.heard("dmz", news, at(START));
        assert_eq!(neighbours.shown(at(START))[0].backlog_oldest_ms, Some(START - 300 * MS));
    }

    #[test]
    fn a_corrected_clock_does_not_hide_a_silent_peer() {
        let now = Reading { wall: Wall(7) + SILENT_AFTER, stepped: Wall(7).ahead_of(START) };
        assert_eq!(neighbours().shown(now)[0].silent_since_ms, Some(Wall(7)));
    }

    #[test]
    fn a_report_that_was_overtaken_at_the_broker_is_ignored() {
        let neighbours = neighbours();
        let backlog_after = |lines, sent, now| {
            let news = News {
                waiting: Some(Waiting { lines, oldest: Wall(0) }),
                clock: Some(Wall(sent)),
                health: None,
            };
            neighbours.heard_through_broker("dmz", news, at(now));
            neighbours.shown(at(now))[0].backlog_metrics
        };
        assert_eq!(backlog_after(5, 2000, START), Some(5));
        assert_eq!(backlog_after(9, 1000, START), Some(5));
        assert_eq!(backlog_after(9, 1000, START + SILENT_AFTER), Some(9), "its clock was set back");
    }
}
