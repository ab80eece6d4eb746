//! Knows the nodes that send metrics to this agent: when each last sent something, and how much waits there.
//! It also tells this agent's own backlog and time to the next nodes.
//!
//! Only agents that the topology links to this one are kept, so the memory is bounded. Callers pass in times of the steady
//! clock.

use std::collections::BTreeMap;
use std::sync::Arc;

use forwarder::Reading;
use forwarder::wire::{News, NewsFeed, Waiting};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use topology::model;

use crate::clients::clocks::Clocks;

/// A neighbour that sends nothing for this long is silent. It reports itself once a minute.
pub(crate) const SILENT_AFTER_MS: i64 = 3 * 60 * 1000;

/// The neighbours of one node. Cheap to clone.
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
    /// Whether it sends its own figures here every minute.
    reports: bool,
    heard: Heard,
}

#[derive(Debug, Clone, Copy)]
struct Heard {
    /// When the node last sent something. Before that, when this agent started.
    last_ms: i64,
    /// The last known backlog of the node.
    waiting: Option<Waiting>,
}

/// A neighbour in `/status.json`. Times are in ms since the Unix epoch.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NeighbourShown {
    /// Its name.
    pub name: String,
    /// When it last sent something. If nothing has come, when this agent started.
    pub last_seen_ms: i64,
    /// The same time, if the node is silent although it should report itself every minute.
    pub silent_since_ms: Option<i64>,
    /// The metrics that waited there when it last said so.
    pub backlog_metrics: Option<i64>,
    /// When the oldest of them was accepted. `None` without a backlog.
    pub backlog_oldest_ms: Option<i64>,
}

impl Neighbours {
    /// No neighbours, as for a consumer.
    pub fn none() -> Self {
        let reports = watch::Sender::default();
        let news = NewsFeed::of(&reports);
        Self(Arc::new(Inner { known: Mutex::default(), reports, clocks: Clocks::default(), news }))
    }

    /// Sets the `neighbours` of a topology that the agent loads at `now_ms`. It still knows those that it had before.
    pub(crate) fn set(&self, neighbours: &[model::Neighbour], now_ms: i64) {
        let mut known = self.0.known.lock();
        let neighbour = |model::Neighbour { name, reports }: &model::Neighbour| {
            let heard = known.get(name).map_or(Heard { last_ms: now_ms, waiting: None }, |known| known.heard);
            (name.clone(), Known { reports: *reports, heard })
        };
        *known = neighbours.iter().map(neighbour).collect();
    }

    /// This agent's own backlog, for the frames of one connection to another node.
    pub fn news(&self) -> NewsFeed {
        self.0.news.clone()
    }

    /// Tells the next nodes what waits in this agent's spool at `now_ms` of the wall clock.
    pub fn report(&self, waiting: Waiting, now_ms: i64) {
        self.0.reports.send_replace(News { waiting: Some(waiting), clock_ms: Some(now_ms) });
    }

    /// Notes that the node `name` has sent a batch itself, and the news on its frame.
    pub fn heard(&self, name: &str, news: News, now: Reading) {
        news.clock_ms.into_iter().for_each(|clock_ms| self.0.clocks.heard(name, clock_ms, now));
        let mut known = self.0.known.lock();
        let Some(Known { heard, .. }) = known.get_mut(name) else { return };
        // The age of its backlog is right even if its clock is wrong.
        let ahead_ms = news.clock_ms.map_or(0, |clock_ms| clock_ms - now.wall_ms);
        let waiting = news.waiting.map(|it| Waiting { oldest_ms: it.oldest_ms - ahead_ms, ..it });
        heard.last_ms = now.steady_ms();
        heard.waiting = waiting.or(heard.waiting);
    }

    /// The clocks of the nodes whose batches come here, also through a broker.
    pub(crate) fn clocks(&self) -> &Clocks {
        &self.0.clocks
    }

    /// As [`Self::shown`], with times of the wall clock.
    pub(crate) fn shown_at(&self, now: Reading) -> Vec<NeighbourShown> {
        let mut shown = self.shown(now.steady_ms());
        for node in &mut shown {
            node.last_seen_ms += now.stepped_ms;
            node.silent_since_ms = node.silent_since_ms.and(Some(node.last_seen_ms));
        }
        shown
    }

    /// Everything that is known of each neighbour at `now_ms`.
    pub fn shown(&self, now_ms: i64) -> Vec<NeighbourShown> {
        let shown = |(name, known): (&String, &Known)| {
            let Heard { last_ms, waiting } = known.heard;
            let is_silent = known.reports && now_ms - last_ms >= SILENT_AFTER_MS;
            NeighbourShown {
                name: name.clone(),
                last_seen_ms: last_ms,
                silent_since_ms: is_silent.then_some(last_ms),
                backlog_metrics: waiting.map(|waiting| waiting.lines),
                backlog_oldest_ms: waiting.filter(|it| it.lines > 0).map(|it| it.oldest_ms),
            }
        };
        self.0.known.lock().iter().map(shown).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START_MS: i64 = 1_000_000;

    fn neighbours() -> Neighbours {
        let neighbour = |name: &str, reports| model::Neighbour { name: name.to_owned(), reports };
        let neighbours = Neighbours::none();
        neighbours.set(&[neighbour("dmz", true), neighbour("standby", false)], START_MS);
        neighbours
    }

    fn hear(neighbours: &Neighbours, name: &str, waiting: Option<Waiting>, wall_ms: i64) {
        neighbours.heard(name, News { waiting, clock_ms: None }, Reading { wall_ms, stepped_ms: 0 });
    }

    /// Checks when the nodes `dmz` and `standby` are shown as silent at `now_ms`.
    fn check_silent(neighbours: &Neighbours, now_ms: i64, expected: Option<i64>) {
        let silent: Vec<_> = neighbours.shown(now_ms).iter().map(|node| node.silent_since_ms).collect();
        assert_eq!(silent, [expected, None], "at {now_ms}");
    }

    #[test]
    fn a_neighbour_that_should_report_is_silent_after_three_minutes() {
        let neighbours = neighbours();
        check_silent(&neighbours, START_MS + SILENT_AFTER_MS - 1, None);
        check_silent(&neighbours, START_MS + SILENT_AFTER_MS, Some(START_MS));
        let heard_ms = START_MS + SILENT_AFTER_MS + 7;
        hear(&neighbours, "dmz", None, heard_ms);
        check_silent(&neighbours, heard_ms, None);
        check_silent(&neighbours, heard_ms + SILENT_AFTER_MS, Some(heard_ms));
        check_silent(&neighbours, 0, None);
    }

    #[test]
    fn a_reload_does_not_hide_a_silent_neighbour() {
        let neighbours = neighbours();
        hear(&neighbours, "dmz", None, START_MS + 7);
        let neighbour = |name: &str, reports| model::Neighbour { name: name.to_owned(), reports };
        neighbours.set(&[neighbour("dmz", true), neighbour("new", false)], START_MS + SILENT_AFTER_MS);
        check_silent(&neighbours, START_MS + SILENT_AFTER_MS + 7, Some(START_MS + 7));
    }

    #[test]
    fn the_last_backlog_stays_known_until_the_node_tells_another() {
        let neighbours = neighbours();
        let backlog = || {
            let dmz = neighbours.shown(START_MS).swap_remove(0);
            (dmz.backlog_metrics, dmz.backlog_oldest_ms)
        };
        assert_eq!(backlog(), (None, None));
        hear(&neighbours, "dmz", Some(Waiting { lines: 12, oldest_ms: 700 }), START_MS);
        hear(&neighbours, "dmz", None, START_MS);
        assert_eq!(backlog(), (Some(12), Some(700)));
        hear(&neighbours, "dmz", Some(Waiting::default()), START_MS);
        assert_eq!(backlog(), (Some(0), None));
    }

    #[test]
    fn only_neighbours_are_kept() {
        let neighbours = neighbours();
        hear(&neighbours, "broker", Some(Waiting { lines: 12, oldest_ms: 700 }), START_MS);
        assert_eq!(neighbours.shown(START_MS).len(), 2);
    }

    #[test]
    fn the_next_nodes_learn_the_backlog() {
        let neighbours = neighbours();
        let waiting = Waiting { lines: 12, oldest_ms: 800 };
        neighbours.report(waiting, 900);
        assert_eq!(neighbours.news().take(), News { waiting: Some(waiting), clock_ms: Some(900) });
    }

    #[test]
    fn a_wrong_clock_does_not_change_the_age_of_a_backlog() {
        let neighbours = neighbours();
        let news = News { waiting: Some(Waiting { lines: 1, oldest_ms: 700 }), clock_ms: Some(1000) };
        neighbours.heard("dmz", news, Reading { wall_ms: START_MS, stepped_ms: 0 });
        assert_eq!(neighbours.shown(START_MS)[0].backlog_oldest_ms, Some(START_MS - 300));
    }

    #[test]
    fn a_corrected_clock_does_not_hide_a_silent_neighbour() {
        let now = Reading { wall_ms: 7 + SILENT_AFTER_MS, stepped_ms: 7 - START_MS };
        assert_eq!(neighbours().shown_at(now)[0].silent_since_ms, Some(7));
    }
}
