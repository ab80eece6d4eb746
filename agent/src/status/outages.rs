//! Tracks outages: when a link fails or lags, when producers are rejected, and when the resulting backlog has drained.
//! No I/O: the caller passes in the links about once per second, and writes changed outages to the spool.

use std::collections::HashMap;
use std::time::Duration;

use forwarder::{LinkState, Reading, Steady, Wall};
use spool::{Loss, OUTAGES_MAX, Outage, Report};

use crate::status::LinkShown;

/// A shorter failure may be a simple reconnect, and does not count as an outage.
const OUTAGE_AFTER: Duration = Duration::from_secs(10);
/// A link that fails again within this time is still in the same outage.
const FAILS_AGAIN: Duration = Duration::from_secs(60);
/// The interval at which an ongoing outage's counts are persisted.
const WRITTEN_EVERY: Duration = Duration::from_secs(60);
/// The default drain rate estimate, in lines per second. This is about the throughput of one carbon instance.
const DRAINED_PER_SECOND: i64 = 50_000;
/// A shorter drain is not a useful measurement of the link's throughput.
const DRAIN_MEASURED: Duration = Duration::from_secs(30);

/// A link that is up counts as lagging while its oldest metric is at least this old.
const LAGS_AFTER: Duration = Duration::from_secs(60);
/// The state recorded for a lagging link.
const LAGGING: &str = "lagging";
/// The link name recorded when producers are rejected, as in the loss list.
const PRODUCERS: &str = "";

/// A link name, and whether the outage is a lag. A lag and a failure are always separate outages.
type Concern<'a> = (&'a str, bool);

/// The outages that are ongoing, or whose backlog has not drained yet.
#[derive(Debug)]
pub(crate) struct OutageLog {
    /// Oldest first.
    open: Vec<OpenOutage>,
    /// When this process first observed each ongoing failure or lag.
    failing_since: HashMap<(String, bool), Steady>,
}

#[derive(Debug)]
struct OpenOutage {
    outage: Outage<Steady>,
    /// When the outage was last persisted. `None` if it has changed since.
    written: Option<Reading>,
}

impl OutageLog {
    /// Resumes tracking the outages recorded in the spool. `known` is sorted newest first.
    pub(crate) fn new(known: &[Outage], now: Reading) -> Self {
        let go_on = |outage: &Outage| {
            // The clock may have been ahead before this process started.
            let ahead = outage.ended_ms.unwrap_or(outage.began_ms).since(now.wall);
            OpenOutage { outage: outage.map(|time| now.to_steady(time - ahead)), written: None }
        };
        let open = known.iter().rev().filter(|outage| outage.drained_ms.is_none()).map(go_on).collect();
        Self { open, failing_since: HashMap::new() }
    }

    /// Records the state of all links at `now`. Returns the outages to persist: either all open outages, or none.
    pub(crate) fn tick(
        &mut self,
        links: &[LinkShown],
        spool: &Report,
        is_draining: bool,
        now: Reading,
    ) -> Vec<Outage> {
        links.iter().for_each(|link| self.note_link(link, spool, now));
        let is_full = spool.is_full || !spool.full_queues.is_empty();
        match is_draining.then_some("draining").or(is_full.then_some("full")) {
            Some(state) => self.fails(
                Outage { link: PRODUCERS.to_owned(), state: state.to_owned(), ..Outage::default() },
                None,
                now,
            ),
            None => self.works((PRODUCERS, false), 0, None, now),
        }
        // A link that was removed from the topology will never recover.
        let is_gone = |it: &&mut OpenOutage| {
            it.outage.link != PRODUCERS && links.iter().all(|link| link.name != it.outage.link)
        };
        for gone in self.open.iter_mut().filter(is_gone) {
            gone.outage.ended_ms.get_or_insert(now.steady());
            gone.outage.drained_ms = Some(now.steady());
            gone.written = None;
        }
        let excess = self.open.len().saturating_sub(OUTAGES_MAX);
        self.open.drain(..excess);
        let is_due = self.open.iter().any(|it| it.is_due(now));
        self.open.iter().filter(|_| is_due).map(|it| it.outage.map(|time| now.to_wall(time))).collect()
    }

    /// Marks the outages returned by the last [`Self::tick`] as persisted.
    pub(crate) fn written(&mut self, now: Reading) {
        let due = self.open.iter_mut().filter(|it| it.is_due(now));
        due.for_each(|it| it.written = Some(now));
        self.open.retain(|it| it.outage.drained_ms.is_none());
    }

    fn note_link(&mut self, link: &LinkShown, spool: &Report, now: Reading) {
        let report = spool.links.iter().find(|report| report.name == link.name);
        let (waited_lines, oldest) =
            report.map_or((0, None), |report| (report.backlog.lines, report.oldest_ms));
        let outage = |state, error| Outage {
            link: link.name.clone(),
            state,
            error,
            waited_lines,
            ..Outage::default()
        };
        let (failure, lag) = ((&*link.name, false), (&*link.name, true));
        if link.state != LinkState::Up {
            self.works(lag, waited_lines, None, now);
            return self.fails(
                outage(link.state.to_string(), link.last_error.clone()),
                Some(link.since_ms),
                now,
            );
        }
        self.works(failure, waited_lines, oldest, now);
        let is_late =
            link.late_seconds.is_some() || oldest.is_some_and(|oldest| now.wall.since(oldest) >= LAGS_AFTER);
        // A backlog caused by a failure belongs to that failure's outage.
        if is_late && !self.open.iter().any(|it| concern(&it.outage) == failure) {
            self.fails(outage(LAGGING.to_owned(), None), None, now);
        } else {
            self.works(lag, waited_lines, None, now);
        }
    }

    /// Opens the outage `present`, or extends a matching open outage. `began` is the start time, if known.
    fn fails(&mut self, present: Outage<Steady>, began: Option<Wall>, now: Reading) {
        let goes_on = |outage: &Outage<Steady>| {
            concern(outage) == concern(&present)
                && outage.ended_ms.is_none_or(|ended| now.steady().since(ended) < FAILS_AGAIN)
        };
        if let Some(open) = self.open.iter_mut().rev().find(|it| goes_on(&it.outage)) {
            if open.outage.ended_ms.is_some() || open.outage.state != present.state {
                open.written = None;
            }
            let waited_lines = open.outage.waited_lines.max(present.waited_lines);
            open.outage = Outage {
                began_ms: open.outage.began_ms,
                drained_ms: open.outage.drained_ms,
                waited_lines,
                ..present
            };
            return;
        }
        let since =
            *self.failing_since.entry((present.link.clone(), is_lag(&present))).or_insert(now.steady());
        if now.steady().since(since) >= OUTAGE_AFTER {
            let began_ms = began.map_or(since, |began| now.to_steady(began));
            self.open.push(OpenOutage { outage: Outage { began_ms, ..present }, written: None });
        }
    }

    fn works(&mut self, ended: Concern<'_>, waiting: i64, oldest: Option<Wall>, now: Reading) {
        self.failing_since.retain(|(link, is_lag), _| (&**link, *is_lag) != ended);
        for open in self.open.iter_mut().filter(|it| concern(&it.outage) == ended) {
            let outage = &mut open.outage;
            if outage.ended_ms.is_none() {
                outage.ended_ms = Some(now.steady());
                open.written = None;
            }
            outage.waited_lines = outage.waited_lines.max(waiting);
            if oldest.is_none_or(|oldest| Some(now.to_steady(oldest)) > outage.ended_ms) {
                outage.drained_ms = Some(now.steady());
                open.written = None;
            }
        }
    }
}

/// Whether the link was up but lagging during `outage`.
pub(super) fn is_lag<Time>(outage: &Outage<Time>) -> bool {
    outage.state == LAGGING
}

fn concern(outage: &Outage<Steady>) -> Concern<'_> {
    (&outage.link, is_lag(outage))
}

impl OpenOutage {
    /// Outages are stored with wall-clock timestamps, so they are rewritten after a clock step.
    fn is_due(&self, now: Reading) -> bool {
        let lasts = self.outage.ended_ms.is_none();
        self.written.is_none_or(|then| {
            then.stepped != now.stepped || lasts && now.wall.since(then.wall) >= WRITTEN_EVERY
        })
    }
}

/// The metrics lost in each of `outages`. Both lists are sorted newest first. A loss is attributed to the latest outage
/// of its link that began before the loss ended.
pub(crate) fn lost_lines(outages: &[Outage], losses: &[Loss]) -> Vec<i64> {
    let mut lost = vec![0; outages.len()];
    for loss in losses {
        let is_its = |outage: &Outage| {
            outage.link == loss.link
                && outage.began_ms <= loss.ended_ms
                && outage.drained_ms.is_none_or(|drained| drained >= loss.began_ms)
        };
        if let Some(place) = outages.iter().position(is_its) {
            lost[place] += loss.lines;
        }
    }
    lost
}

/// Estimates the seconds that a link needs to drain `lines` once it is up, from its drain rate after earlier outages.
pub(crate) fn drain_seconds(link: &str, lines: i64, max_rate: Option<u32>, outages: &[Outage]) -> u64 {
    let rate = |outage: &Outage| {
        let lasted = outage.drained_ms?.since(outage.ended_ms?);
        (lasted >= DRAIN_MEASURED)
            .then(|| outage.waited_lines * 1000 / i64::try_from(lasted.as_millis()).unwrap_or(i64::MAX))
    };
    let of_link = outages.iter().filter(|outage| outage.link == link);
    let rate = of_link.filter_map(rate).max().unwrap_or(DRAINED_PER_SECOND);
    let rate = max_rate.map_or(rate, |max_rate| rate.min(max_rate.into()));
    (lines / rate.max(1)).max(0).unsigned_abs()
}

#[cfg(test)]
mod tests {
    use forwarder::Offset;
    use spool::{Amount, LinkReport};

    use super::*;

    const SECOND_MS: i64 = 1000;

    fn at(second: i64) -> Reading {
        Reading { wall: Wall(second * SECOND_MS), stepped: Offset(0) }
    }

    /// A link, and the outage list in the spool.
    struct Rig {
        log: OutageLog,
        list: Vec<Outage>,
        writes: usize,
        link: LinkShown,
    }

    impl Rig {
        fn new() -> Self {
            let link = LinkShown { name: "eu".to_owned(), state: LinkState::Unknown, ..LinkShown::default() };
            Self { log: OutageLog::new(&[], at(0)), list: Vec::new(), writes: 0, link }
        }

        /// Keeps the link in `state` for `seconds`, with a backlog of `waiting` lines that dates from `oldest`.
        fn pass(&mut self, seconds: std::ops::Range<i64>, state: &str, waiting: i64, oldest: Option<i64>) {
            let state = serde_json::from_value(state.into()).unwrap();
            if self.link.state != state {
                (self.link.state, self.link.since_ms) = (state, at(seconds.start).wall);
            }
            let backlog = Amount { lines: waiting, ..Amount::default() };
            let oldest_ms = oldest.map(|second| at(second).wall);
            let report = LinkReport { name: "eu".to_owned(), backlog, oldest_ms, ..LinkReport::default() };
            let spool = Report { links: vec![report], ..Report::default() };
            for second in seconds {
                let now = at(second);
                let due = self.log.tick(std::slice::from_ref(&self.link), &spool, false, now);
                self.writes += usize::from(!due.is_empty());
                for outage in due {
                    self.list.retain(|known| known.began_ms != outage.began_ms);
                    self.list.insert(0, outage);
                }
                self.log.written(now);
            }
        }

        /// Each outage's start, end and drain time in seconds, and its peak backlog.
        fn outages(&self) -> Vec<(i64, Option<i64>, Option<i64>, i64)> {
            let seconds = |time: Option<Wall>| time.map(Wall::seconds);
            let shown = |it: &Outage| {
                (it.began_ms.seconds(), seconds(it.ended_ms), seconds(it.drained_ms), it.waited_lines)
            };
            self.list.iter().map(shown).collect()
        }
    }

    #[test]
    fn an_outage_lasts_until_the_link_is_up_and_its_backlog_is_gone() {
        let mut rig = Rig::new();
        rig.pass(0..100, "up", 5, Some(99));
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
    fn a_lag_is_listed_apart_from_the_failure_that_follows_it() {
        let mut rig = Rig::new();
        rig.pass(0..200, "up", 7, Some(0));
        rig.pass(200..300, "down", 9, Some(0));
        rig.pass(300..400, "up", 9, Some(0));
        rig.pass(400..401, "up", 0, None);
        assert_eq!(rig.outages(), [(200, Some(300), Some(400), 9), (60, Some(200), Some(200), 9)]);
        assert_eq!(Vec::from_iter(rig.list.iter().map(|it| &*it.state)), ["down", "lagging"]);
    }

    #[test]
    fn a_period_in_which_producers_are_rejected_is_listed() {
        for (is_full, state) in [(true, "full"), (false, "draining")] {
            let (mut log, spool) = (OutageLog::new(&[], at(0)), Report { is_full, ..Report::default() });
            (5..30).for_each(|second| drop(log.tick(&[], &spool, !is_full, at(second))));
            let [Outage { link, state: found, began_ms, ended_ms, .. }] =
                &*log.tick(&[], &Report::default(), false, at(30))
            else {
                panic!()
            };
            assert_eq!(
                (&**link, &**found, *began_ms, *ended_ms),
                ("", state, Wall(5000), Some(Wall(30_000)))
            );
        }
    }

    #[test]
    fn an_outage_continues_after_a_restart() {
        let mut rig = Rig::new();
        rig.pass(100..200, "down", 7, Some(100));
        rig.log = OutageLog::new(&rig.list, at(500));
        rig.pass(500..505, "down", 8, Some(100));
        rig.pass(505..506, "up", 0, None);
        assert_eq!(rig.outages(), [(100, Some(505), Some(505), 8)]);
    }

    #[test]
    fn an_outage_from_the_future_begins_at_the_restart() {
        let mut rig = Rig::new();
        rig.pass(9000..9100, "down", 7, Some(9000));
        rig.log = OutageLog::new(&std::mem::take(&mut rig.list), at(500));
        rig.pass(500..505, "down", 7, Some(500));
        assert_eq!(rig.outages(), [(500, None, None, 7)]);
    }

    #[test]
    fn a_step_of_the_clock_moves_an_outage_in_the_list() {
        let mut rig = Rig::new();
        rig.pass(9000..9020, "down", 7, Some(9000));
        let now = Reading { stepped: Offset(-8000 * SECOND_MS), ..at(1020) };
        let due = rig.log.tick(std::slice::from_ref(&rig.link), &Report::default(), false, now);
        assert_eq!(due[0].began_ms, at(1000).wall);
    }

    #[test]
    fn the_outage_of_a_removed_link_ends() {
        let mut rig = Rig::new();
        rig.pass(100..200, "down", 7, Some(100));
        let ended = rig.log.tick(&[], &Report::default(), false, at(300));
        assert_eq!((ended[0].ended_ms, ended[0].drained_ms), (Some(Wall(300_000)), Some(Wall(300_000))));
    }

    #[test]
    fn a_loss_belongs_to_one_outage_of_its_link() {
        let outage = |link: &str, began_ms, drained_ms| Outage {
            link: link.to_owned(),
            began_ms: Wall(began_ms),
            drained_ms: Option::map(drained_ms, Wall),
            ..Outage::default()
        };
        let outages = [outage("eu", 500, None), outage("us", 400, None), outage("eu", 100, Some(200))];
        let loss = |link: &str, began_ms, ended_ms, lines| Loss {
            site: None,
            link: link.to_owned(),
            reason: String::new(),
            began_ms: Wall(began_ms),
            ended_ms: Wall(ended_ms),
            batches: 1,
            lines,
            accepted_first_ms: Wall(0),
            accepted_last_ms: Wall(0),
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
            ended_ms: Some(Wall(0)),
            drained_ms: Some(at(seconds).wall),
            waited_lines: 60_000,
            ..Outage::default()
        };
        let outages = [drained("eu", 60), drained("eu", 120), drained("eu", 3), drained("us", 30)];
        assert_eq!(drain_seconds("eu", 100_000, None, &outages), 100);
        assert_eq!(drain_seconds("eu", 100_000, Some(100), &outages), 1000);
        assert_eq!(drain_seconds("hub", 100_000, None, &outages), 2);
    }
}
