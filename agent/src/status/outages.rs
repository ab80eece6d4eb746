//! Notices when a link carries nothing, and when the metrics that waited have left. Pure: the caller passes in the
//! links about once a second, and writes the outages that changed into the spool's list.

use std::collections::HashMap;

use forwarder::LinkState;

use crate::spool::{Loss, OUTAGES_MAX, Outage, Report};
use crate::status::LinkShown;

/// A link that is down for less than this has no outage. It may just connect again.
const OUTAGE_AFTER_MS: i64 = 10 * 1000;
/// A link that fails again within this time is still in the same outage.
const FAILS_AGAIN_MS: i64 = 60 * 1000;
/// While an outage lasts, its growing numbers are written this often.
const WRITTEN_EVERY_MS: i64 = 60 * 1000;
/// A backlog drains at about this rate if nothing better is known, in lines a second. A carbon takes as many.
const DRAINED_PER_SECOND: i64 = 50_000;
/// A backlog that drained faster than this tells nothing about the rate of its link.
const DRAIN_MEASURED_MS: i64 = 30 * 1000;

/// The outages that last, and those whose metrics still wait.
#[derive(Debug)]
pub(crate) struct OutageLog {
    /// The oldest first.
    open: Vec<OpenOutage>,
    /// Since when this process has seen a link carry nothing.
    failing_since_ms: HashMap<String, i64>,
}

#[derive(Debug)]
struct OpenOutage {
    outage: Outage,
    /// When it was written last. `None` if it has changed since.
    written_ms: Option<i64>,
}

impl OutageLog {
    /// Goes on with the outages in the spool's list, which has the newest first.
    pub(crate) fn new(known: Vec<Outage>) -> Self {
        let open = known.into_iter().rev().filter(|outage| outage.drained_ms.is_none());
        let open = open.map(|outage| OpenOutage { outage, written_ms: Some(0) }).collect();
        Self { open, failing_since_ms: HashMap::new() }
    }

    /// Moves all times along with a step of the clock.
    pub(super) fn shift(&mut self, step_ms: i64) {
        self.failing_since_ms.values_mut().for_each(|ms| *ms += step_ms);
        self.open.iter_mut().for_each(|open| open.shift(step_ms));
    }

    /// Takes over the state of all links at `now_ms`. Returns the outages to write: all open ones, or none.
    pub(crate) fn tick(&mut self, links: &[LinkShown], spool: &Report, now_ms: i64) -> Vec<Outage> {
        // The clock may have been ahead before this process started.
        for open in &mut self.open {
            let ahead_ms = open.outage.ended_ms.unwrap_or(open.outage.began_ms) - now_ms;
            if ahead_ms > 0 {
                open.shift(-ahead_ms);
            }
        }
        for link in links {
            let report = spool.links.iter().find(|report| report.name == link.name);
            let waiting = report.map_or(0, |report| report.backlog.lines);
            if link.state == LinkState::Up {
                self.failing_since_ms.remove(&link.name);
                self.works(link, waiting, report.and_then(|report| report.oldest_ms), now_ms);
            } else {
                self.fails(link, waiting, now_ms);
            }
        }
        // A link that the topology no longer has never comes up again.
        let is_gone = |it: &&mut OpenOutage| links.iter().all(|link| link.name != it.outage.link);
        for gone in self.open.iter_mut().filter(is_gone) {
            gone.outage.ended_ms.get_or_insert(now_ms);
            gone.outage.drained_ms = Some(now_ms);
            gone.written_ms = None;
        }
        let excess = self.open.len().saturating_sub(OUTAGES_MAX);
        self.open.drain(..excess);
        let is_due = self.open.iter().any(|it| it.is_due(now_ms));
        self.open.iter().filter(|_| is_due).map(|it| it.outage.clone()).collect()
    }

    /// Notes that everything that the last [`Self::tick`] returned is written.
    pub(crate) fn written(&mut self, now_ms: i64) {
        let due = self.open.iter_mut().filter(|it| it.is_due(now_ms));
        due.for_each(|it| it.written_ms = Some(now_ms));
        self.open.retain(|it| it.outage.drained_ms.is_none());
    }

    fn fails(&mut self, link: &LinkShown, waiting: i64, now_ms: i64) {
        let goes_on = |outage: &Outage| {
            outage.link == link.name
                && outage.ended_ms.is_none_or(|ended_ms| now_ms - ended_ms < FAILS_AGAIN_MS)
        };
        if let Some(open) = self.open.iter_mut().rev().find(|it| goes_on(&it.outage)) {
            if open.outage.ended_ms.take().is_some() || LinkState::from(&*open.outage.state) != link.state {
                open.written_ms = None;
            }
            open.outage.state = link.state.to_string();
            open.outage.error.clone_from(&link.last_error);
            open.outage.waited_lines = open.outage.waited_lines.max(waiting);
            return;
        }
        let since_ms = *self.failing_since_ms.entry(link.name.clone()).or_insert(now_ms);
        if now_ms - since_ms >= OUTAGE_AFTER_MS {
            let outage = Outage {
                link: link.name.clone(),
                state: link.state.to_string(),
                error: link.last_error.clone(),
                began_ms: link.since_ms,
                waited_lines: waiting,
                ..Outage::default()
            };
            self.open.push(OpenOutage { outage, written_ms: None });
        }
    }

    fn works(&mut self, link: &LinkShown, waiting: i64, oldest_ms: Option<i64>, now_ms: i64) {
        for open in self.open.iter_mut().filter(|it| it.outage.link == link.name) {
            let outage = &mut open.outage;
            if outage.ended_ms.is_none() {
                (outage.ended_ms, open.written_ms) = (Some(now_ms), None);
            }
            outage.waited_lines = outage.waited_lines.max(waiting);
            if oldest_ms.is_none_or(|oldest_ms| Some(oldest_ms) > outage.ended_ms) {
                (outage.drained_ms, open.written_ms) = (Some(now_ms), None);
            }
        }
    }
}

impl OpenOutage {
    fn shift(&mut self, step_ms: i64) {
        let Outage { began_ms, ended_ms, drained_ms, .. } = &mut self.outage;
        [began_ms].into_iter().chain(ended_ms).chain(drained_ms).for_each(|ms| *ms += step_ms);
        self.written_ms = None;
    }

    fn is_due(&self, now_ms: i64) -> bool {
        let lasts = self.outage.ended_ms.is_none();
        self.written_ms.is_none_or(|written_ms| lasts && now_ms - written_ms >= WRITTEN_EVERY_MS)
    }
}

/// The metrics that were lost in each of `outages`. Both lists have the newest first. A loss belongs to the latest
/// outage of its link that began before the loss ended.
pub(crate) fn lost_lines(outages: &[Outage], losses: &[Loss]) -> Vec<i64> {
    let mut lost = vec![0; outages.len()];
    for loss in losses {
        let is_its = |outage: &Outage| {
            outage.link == loss.link
                && outage.began_ms <= loss.ended_ms
                && outage.drained_ms.is_none_or(|drained_ms| drained_ms >= loss.began_ms)
        };
        if let Some(place) = outages.iter().position(is_its) {
            lost[place] += loss.lines;
        }
    }
    lost
}

/// About how many seconds a link needs for `lines` once it is up. It drains them as fast as after earlier outages.
pub(crate) fn drain_seconds(link: &str, lines: i64, max_rate: Option<u32>, outages: &[Outage]) -> u64 {
    let rate = |outage: &Outage| {
        let lasted_ms = outage.drained_ms? - outage.ended_ms?;
        (lasted_ms >= DRAIN_MEASURED_MS).then(|| outage.waited_lines * 1000 / lasted_ms)
    };
    let of_link = outages.iter().filter(|outage| outage.link == link);
    let rate = of_link.filter_map(rate).max().unwrap_or(DRAINED_PER_SECOND);
    let rate = max_rate.map_or(rate, |max_rate| rate.min(max_rate.into()));
    (lines / rate.max(1)).max(0).unsigned_abs()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spool::{Amount, LinkReport};

    const SECOND_MS: i64 = 1000;

    /// A link, and the list in the spool's file.
    struct Rig {
        log: OutageLog,
        list: Vec<Outage>,
        writes: usize,
        link: LinkShown,
    }

    impl Rig {
        fn new() -> Self {
            let link = LinkShown { name: "eu".to_owned(), state: LinkState::Unknown, ..LinkShown::default() };
            Self { log: OutageLog::new(Vec::new()), list: Vec::new(), writes: 0, link }
        }

        /// Lets the link be in `state` for these seconds. `waiting` is the backlog, whose oldest line is from `oldest`.
        fn pass(&mut self, seconds: std::ops::Range<i64>, state: &str, waiting: i64, oldest: Option<i64>) {
            if self.link.state != state.into() {
                (self.link.state, self.link.since_ms) = (state.into(), seconds.start * SECOND_MS);
            }
            let backlog = Amount { lines: waiting, ..Amount::default() };
            let oldest_ms = oldest.map(|second| second * SECOND_MS);
            let report = LinkReport { name: "eu".to_owned(), backlog, oldest_ms, ..LinkReport::default() };
            let spool = Report { links: vec![report], ..Report::default() };
            for second in seconds {
                let now_ms = second * SECOND_MS;
                let due = self.log.tick(std::slice::from_ref(&self.link), &spool, now_ms);
                self.writes += usize::from(!due.is_empty());
                for outage in due {
                    self.list.retain(|known| known.began_ms != outage.began_ms);
                    self.list.insert(0, outage);
                }
                self.log.written(now_ms);
            }
        }

        /// The outages in seconds: began, ended, drained, and the most lines that waited.
        fn outages(&self) -> Vec<(i64, Option<i64>, Option<i64>, i64)> {
            let seconds = |ms: Option<i64>| ms.map(|ms| ms / SECOND_MS);
            let shown = |it: &Outage| {
                (it.began_ms / SECOND_MS, seconds(it.ended_ms), seconds(it.drained_ms), it.waited_lines)
            };
            self.list.iter().map(shown).collect()
        }
    }

    #[test]
    fn an_outage_lasts_until_the_link_is_up_and_its_backlog_is_gone() {
        let mut rig = Rig::new();
        rig.pass(0..100, "up", 5, Some(0));
        rig.pass(100..700, "down", 9000, Some(99));
        assert_eq!(rig.outages(), [(100, None, None, 9000)]);
        rig.pass(700..760, "up", 8000, Some(99));
        assert_eq!(rig.outages(), [(100, Some(700), None, 9000)]);
        rig.pass(760..800, "up", 3, Some(759));
        assert_eq!(rig.outages(), [(100, Some(700), Some(760), 9000)]);
        assert!(rig.writes <= 13, "{} writes in ten minutes", rig.writes);
    }

    #[test]
    fn a_blip_is_no_outage_and_a_link_that_fails_again_is_in_the_same_one() {
        let mut rig = Rig::new();
        rig.pass(0..10, "down", 0, None);
        rig.pass(10..100, "up", 0, None);
        assert_eq!(rig.outages(), []);
        rig.pass(100..200, "stalled", 7, Some(100));
        rig.pass(200..230, "up", 7, Some(100));
        rig.pass(230..300, "down", 7, Some(100));
        rig.pass(300..301, "up", 0, None);
        assert_eq!(rig.outages(), [(100, Some(300), Some(300), 7)]);
        assert_eq!(rig.list[0].state, "down");
    }

    #[test]
    fn an_outage_goes_on_after_a_restart() {
        let mut rig = Rig::new();
        rig.pass(100..200, "down", 7, Some(100));
        rig.log = OutageLog::new(rig.list.clone());
        rig.pass(500..505, "down", 8, Some(100));
        rig.pass(505..506, "up", 0, None);
        assert_eq!(rig.outages(), [(100, Some(505), Some(505), 8)]);
    }

    #[test]
    fn an_outage_from_the_future_begins_at_the_restart() {
        let mut rig = Rig::new();
        rig.pass(9000..9100, "down", 7, Some(9000));
        rig.log = OutageLog::new(std::mem::take(&mut rig.list));
        rig.pass(500..505, "down", 7, Some(500));
        assert_eq!(rig.outages(), [(500, None, None, 7)]);
    }

    #[test]
    fn the_outage_of_a_removed_link_ends() {
        let mut rig = Rig::new();
        rig.pass(100..200, "down", 7, Some(100));
        let ended = rig.log.tick(&[], &Report::default(), 300 * SECOND_MS);
        assert_eq!((ended[0].ended_ms, ended[0].drained_ms), (Some(300_000), Some(300_000)));
    }

    #[test]
    fn a_loss_belongs_to_one_outage_of_its_link() {
        let outage = |link: &str, began_ms, drained_ms| Outage {
            link: link.to_owned(),
            began_ms,
            drained_ms,
            ..Outage::default()
        };
        let outages = [outage("eu", 500, None), outage("us", 400, None), outage("eu", 100, Some(200))];
        let loss = |link: &str, began_ms, ended_ms, lines| Loss {
            link: link.to_owned(),
            reason: String::new(),
            began_ms,
            ended_ms,
            batches: 1,
            lines,
            accepted_first_ms: 0,
            accepted_last_ms: 0,
        };
        let losses = [
            loss("eu", 150, 600, 1),
            loss("eu", 150, 160, 10),
            loss("eu", 300, 310, 100),
            loss("", 500, 500, 1000),
        ];
        assert_eq!(lost_lines(&outages, &losses), [1, 0, 10]);
    }

    #[test]
    fn a_drain_takes_as_long_as_after_earlier_outages() {
        let drained = |link: &str, seconds| Outage {
            link: link.to_owned(),
            ended_ms: Some(0),
            drained_ms: Some(seconds * SECOND_MS),
            waited_lines: 60_000,
            ..Outage::default()
        };
        let outages = [drained("eu", 60), drained("eu", 120), drained("eu", 3), drained("us", 30)];
        assert_eq!(drain_seconds("eu", 100_000, None, &outages), 100);
        assert_eq!(drain_seconds("eu", 100_000, Some(100), &outages), 1000);
        assert_eq!(drain_seconds("hub", 100_000, None, &outages), 2);
    }
}
