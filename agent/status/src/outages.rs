//! Tracks outages: when a link fails or lags, when producers are rejected, and when the resulting backlog has drained.
//! No I/O: the caller passes in the links about once per second, and writes changed outages to the spool.

use std::collections::HashMap;
use std::time::Duration;

use forwarder::{ClockReading, LATE_AGE, LinkState, SteadyTime, WallTime};
use spool::{LossEntry, MAX_OUTAGES, Outage, SpoolReport};

use crate::LinkStatusView;
use crate::problems::RECONNECT_GRACE_PERIOD;

/// A link that fails again within this time is still in the same outage.
const OUTAGE_MERGE_WINDOW: Duration = Duration::from_secs(60);
/// The interval at which an ongoing outage's counts are persisted.
const PERSIST_INTERVAL: Duration = Duration::from_secs(60);
/// The default drain rate estimate, in lines per second. This is about the throughput of one carbon instance.
const DEFAULT_DRAIN_RATE: i64 = 50_000;
/// A shorter drain is not a useful measurement of the link's throughput.
const MIN_MEASURABLE_DRAIN_TIME: Duration = Duration::from_secs(30);

/// The state recorded for a link that is up, but whose oldest metric is late.
const LAGGING_STATE: &str = "lagging";
/// The link name recorded when producers are rejected, as in the loss list.
const PRODUCER_LINK_NAME: &str = "";

/// Identifies an ongoing outage. A lag and a failure of the same link are always separate outages.
#[derive(Debug, PartialEq, Eq, Hash)]
struct OutageKey {
    link: String,
    is_lag: bool,
}

impl OutageKey {
    fn for_failure(link: &str) -> Self {
        Self { link: link.to_owned(), is_lag: false }
    }

    fn for_lag(link: &str) -> Self {
        Self { link: link.to_owned(), is_lag: true }
    }

    fn matches(&self, outage: &Outage<SteadyTime>) -> bool {
        self.link == outage.link && self.is_lag == is_lag_outage(outage)
    }
}

/// The outages that are ongoing, or whose backlog has not drained yet.
#[derive(Debug)]
pub(crate) struct OutageTracker {
    /// Oldest first.
    open: Vec<OpenOutage>,
    /// When this process first observed each ongoing failure or lag.
    failing_since: HashMap<OutageKey, SteadyTime>,
    started_at: SteadyTime,
}

#[derive(Debug)]
struct OpenOutage {
    outage: Outage<SteadyTime>,
    /// When the outage was last persisted. `None` if it has changed since.
    persisted_at: Option<ClockReading>,
}

impl OutageTracker {
    /// Resumes tracking the `outages` recorded in the spool, which are sorted newest first.
    pub(crate) fn new(outages: &[Outage], now: ClockReading) -> Self {
        let mut open = Vec::new();
        for outage in outages.iter().rev().filter(|outage| outage.drained_ms.is_none()) {
            // The clock may have been ahead before this process started.
            let skew = outage.ended_ms.unwrap_or(outage.began_ms).since(now.wall);
            let outage = outage.map_times(|time| now.to_steady(time - skew));
            open.push(OpenOutage { outage, persisted_at: None });
        }

        Self {
            open,
            failing_since: HashMap::new(),
            started_at: now.steady(),
        }
    }

    /// Records the state of all links at `now`. Returns the outages to persist: either all open outages, or none.
    pub(crate) fn update_and_list_unsaved(
        &mut self,
        links: &[LinkStatusView],
        spool: &SpoolReport,
        is_draining: bool,
        now: ClockReading,
    ) -> Vec<Outage> {
        for link in links {
            self.record_link_state(link, spool, now);
        }
        self.record_ingest_state(spool, is_draining, now);
        self.end_outages_of_removed_links(links, now.steady());

        let excess = self.open.len().saturating_sub(MAX_OUTAGES);
        self.open.drain(..excess);

        if !self.open.iter().any(|entry| entry.needs_persisting(now)) {
            return Vec::new();
        }
        self.open
            .iter()
            .map(|entry| entry.outage.map_times(|time| now.to_wall(time)))
            .collect()
    }

    /// Marks the outages returned by the last [`Self::update_and_list_unsaved`] as persisted.
    pub(crate) fn mark_persisted(&mut self, now: ClockReading) {
        for entry in &mut self.open {
            if entry.needs_persisting(now) {
                entry.persisted_at = Some(now);
            }
        }

        self.open.retain(|entry| entry.outage.drained_ms.is_none());
    }

    fn record_link_state(&mut self, link: &LinkStatusView, spool: &SpoolReport, now: ClockReading) {
        let report = spool.links.iter().find(|report| report.name == link.name);
        let backlog_lines = report.map_or(0, |report| report.waiting_lines().cast_signed());
        let oldest = report.and_then(|report| report.oldest_ms);

        let failure_key = OutageKey::for_failure(&link.name);
        let lag_key = OutageKey::for_lag(&link.name);
        let mut outage = Outage {
            link: link.name.clone(),
            waited_lines: backlog_lines,
            ..Outage::default()
        };

        if link.state != LinkState::Up {
            self.end_outages(&lag_key, backlog_lines, None, now);

            outage.state = link.state.to_string();
            outage.error = link.last_error.clone();
            self.open_or_extend_outage(outage, Some(link.since_ms), now);
            return;
        }
        self.end_outages(&failure_key, backlog_lines, oldest, now);

        let has_old_backlog = oldest.is_some_and(|oldest| now.wall.since(oldest) >= LATE_AGE);
        let is_late = link.late_seconds.is_some() || has_old_backlog;
        // A backlog caused by a failure belongs to that failure's outage.
        let is_recovering = self.open.iter().any(|entry| failure_key.matches(&entry.outage));
        if is_late && !is_recovering {
            outage.state = LAGGING_STATE.to_owned();
            self.open_or_extend_outage(outage, None, now);
        } else {
            self.end_outages(&lag_key, backlog_lines, None, now);
        }
    }

    /// Records whether producers are being rejected.
    fn record_ingest_state(&mut self, spool: &SpoolReport, is_draining: bool, now: ClockReading) {
        let is_full = spool.is_full || !spool.full_queues.is_empty();
        if !is_draining && !is_full {
            self.end_outages(&OutageKey::for_failure(PRODUCER_LINK_NAME), 0, None, now);
            return;
        }

        let state = if is_draining { "draining" } else { "full" };
        let outage = Outage {
            link: PRODUCER_LINK_NAME.to_owned(),
            state: state.to_owned(),
            ..Outage::default()
        };
        self.open_or_extend_outage(outage, None, now);
    }

    /// A link that was removed from the topology will never recover.
    fn end_outages_of_removed_links(&mut self, links: &[LinkStatusView], now: SteadyTime) {
        for entry in &mut self.open {
            let outage = &mut entry.outage;
            let is_removed =
                outage.link != PRODUCER_LINK_NAME && links.iter().all(|link| link.name != outage.link);
            if is_removed {
                outage.ended_ms.get_or_insert(now);
                outage.drained_ms = Some(now);
                entry.persisted_at = None;
            }
        }
    }

    /// Opens `outage`, or extends a matching open outage. `start` is its start time, if known.
    fn open_or_extend_outage(
        &mut self,
        mut outage: Outage<SteadyTime>,
        start: Option<WallTime>,
        now: ClockReading,
    ) {
        let key = OutageKey { link: outage.link.clone(), is_lag: is_lag_outage(&outage) };
        for entry in self.open.iter_mut().rev() {
            if key.matches(&entry.outage) && entry.can_be_extended(now.steady()) {
                entry.extend_with(outage);
                return;
            }
        }

        let failing_since = *self.failing_since.entry(key).or_insert(now.steady());
        outage.began_ms = start.map_or(failing_since, |start| now.to_steady(start));

        // After a restart, a link counts as down since its last receipt, although it has not failed.
        if now.steady().since(outage.began_ms.max(self.started_at)) >= RECONNECT_GRACE_PERIOD {
            self.open.push(OpenOutage { outage, persisted_at: None });
        }
    }

    /// Ends the outages that match `key`.
    ///
    /// An ended outage stays open until its backlog has drained: until `oldest`, the time at which the oldest queued
    /// metric was accepted, is after its end. With `None` there is no backlog to wait for, so it has drained at once.
    fn end_outages(
        &mut self,
        key: &OutageKey,
        backlog_lines: i64,
        oldest: Option<WallTime>,
        now: ClockReading,
    ) {
        self.failing_since.remove(key);

        for entry in self.open.iter_mut().filter(|entry| key.matches(&entry.outage)) {
            let outage = &mut entry.outage;
            if outage.ended_ms.is_none() {
                entry.persisted_at = None;
            }
            let ended_at = *outage.ended_ms.get_or_insert(now.steady());
            outage.waited_lines = outage.waited_lines.max(backlog_lines);

            let has_drained = oldest.is_none_or(|oldest| now.to_steady(oldest) > ended_at);
            if has_drained {
                outage.drained_ms = Some(now.steady());
                entry.persisted_at = None;
            }
        }
    }
}

/// Whether the link was up but lagging during `outage`.
pub(super) fn is_lag_outage<Time>(outage: &Outage<Time>) -> bool {
    outage.state == LAGGING_STATE
}

impl OpenOutage {
    /// Whether a failure at `now` is still part of this outage.
    fn can_be_extended(&self, now: SteadyTime) -> bool {
        self.outage
            .ended_ms
            .is_none_or(|ended_at| now.since(ended_at) < OUTAGE_MERGE_WINDOW)
    }

    /// Adopts the state of `update`, but keeps the start time and the peak backlog.
    fn extend_with(&mut self, update: Outage<SteadyTime>) {
        let is_reopened = self.outage.ended_ms.is_some();
        if is_reopened || self.outage.state != update.state {
            self.persisted_at = None;
        }

        self.outage = Outage {
            began_ms: self.outage.began_ms,
            drained_ms: self.outage.drained_ms,
            waited_lines: self.outage.waited_lines.max(update.waited_lines),
            ..update
        };
    }

    fn needs_persisting(&self, now: ClockReading) -> bool {
        let Some(persisted_at) = self.persisted_at else {
            return true;
        };

        // Outages are stored with wall-clock timestamps, so they are rewritten after a clock step.
        if persisted_at.wall_offset != now.wall_offset {
            return true;
        }

        let is_ongoing = self.outage.ended_ms.is_none();
        is_ongoing && now.wall.since(persisted_at.wall) >= PERSIST_INTERVAL
    }
}

/// The metrics lost in each of `outages`. Both lists are sorted newest first. A loss is attributed to the latest outage
/// of its link that began before the loss ended.
pub(crate) fn lost_lines_per_outage(outages: &[Outage], losses: &[LossEntry]) -> Vec<i64> {
    let mut lost_per_outage = vec![0; outages.len()];
    for loss in losses {
        let overlaps_loss = |outage: &Outage| {
            outage.link == loss.link
                && outage.began_ms <= loss.ended_ms
                && outage.drained_ms.is_none_or(|drained_at| drained_at >= loss.began_ms)
        };
        if let Some(index) = outages.iter().position(overlaps_loss) {
            lost_per_outage[index] += loss.lines;
        }
    }
    lost_per_outage
}

/// Estimates the seconds that a link needs to drain `lines` once it is up, from its drain rate after earlier outages.
pub(crate) fn estimate_drain_seconds(
    link: &str,
    lines: i64,
    max_rate: Option<u32>,
    outages: &[Outage],
) -> u64 {
    let mut rate = fastest_drain_rate(link, outages).unwrap_or(DEFAULT_DRAIN_RATE);
    if let Some(max_rate) = max_rate {
        rate = rate.min(max_rate.into());
    }

    let seconds = lines / rate.max(1);
    u64::try_from(seconds).unwrap_or(0)
}

/// The highest rate at which `link` has drained a backlog, in lines per second.
pub(crate) fn fastest_drain_rate(link: &str, outages: &[Outage]) -> Option<i64> {
    outages
        .iter()
        .filter(|outage| outage.link == link)
        .filter_map(measured_drain_rate)
        .max()
}

/// The lines per second at which the backlog of `outage` drained. `None` if there is no useful measurement.
fn measured_drain_rate(outage: &Outage) -> Option<i64> {
    let drain_time = outage.drained_ms?.since(outage.ended_ms?);
    if drain_time < MIN_MEASURABLE_DRAIN_TIME {
        return None;
    }

    let drain_ms = i64::try_from(drain_time.as_millis()).unwrap_or(i64::MAX);
    Some(outage.waited_lines * 1000 / drain_ms)
}

#[cfg(test)]
mod tests {
    use forwarder::ClockOffset;
    use spool::{BatchTotals, SpoolLinkReport};

    use super::*;
    use crate::next_hop::NextHopDetails;

    const SECOND_MS: i64 = 1000;

    fn clock_at_second(second: i64) -> ClockReading {
        ClockReading {
            wall: WallTime(second * SECOND_MS),
            wall_offset: ClockOffset(0),
        }
    }

    /// A link, and the outage list in the spool.
    struct OutageFixture {
        log: OutageTracker,
        stored_outages: Vec<Outage>,
        writes: usize,
        link: LinkStatusView,
    }

    impl OutageFixture {
        fn new() -> Self {
            let link = LinkStatusView {
                name: "eu".to_owned(),
                state: LinkState::Unknown,
                ..LinkStatusView::default()
            };
            Self {
                log: OutageTracker::new(&[], clock_at_second(0)),
                stored_outages: Vec::new(),
                writes: 0,
                link,
            }
        }

        /// Keeps the link in `state` for `seconds`, with a backlog of `backlog_lines` lines that dates from `oldest`.
        fn run_in_state(
            &mut self,
            seconds: std::ops::Range<i64>,
            state: &str,
            backlog_lines: i64,
            oldest: Option<i64>,
        ) {
            let state = serde_json::from_value(state.into()).unwrap();
            if self.link.state != state {
                self.link.state = state;
                self.link.since_ms = clock_at_second(seconds.start).wall;
            }

            let backlog = BatchTotals { lines: backlog_lines, ..BatchTotals::default() };
            let oldest_ms = oldest.map(|second| clock_at_second(second).wall);
            let report = SpoolLinkReport {
                name: "eu".to_owned(),
                backlog,
                oldest_ms,
                ..SpoolLinkReport::default()
            };
            let spool = SpoolReport { links: vec![report], ..SpoolReport::default() };

            for second in seconds {
                let now = clock_at_second(second);
                let due_outages =
                    self.log
                        .update_and_list_unsaved(std::slice::from_ref(&self.link), &spool, false, now);
                if !due_outages.is_empty() {
                    self.writes += 1;
                }
                for outage in due_outages {
                    self.stored_outages
                        .retain(|stored_outage| stored_outage.began_ms != outage.began_ms);
                    self.stored_outages.insert(0, outage);
                }
                self.log.mark_persisted(now);
            }
        }

        /// Each outage's start, end and drain time in seconds, and its peak backlog.
        fn outages(&self) -> Vec<(i64, Option<i64>, Option<i64>, i64)> {
            let seconds = |time: Option<WallTime>| time.map(WallTime::seconds);
            let summarize = |outage: &Outage| {
                (
                    outage.began_ms.seconds(),
                    seconds(outage.ended_ms),
                    seconds(outage.drained_ms),
                    outage.waited_lines,
                )
            };
            self.stored_outages.iter().map(summarize).collect()
        }
    }

    #[test]
    fn an_outage_lasts_until_the_link_is_up_and_its_backlog_is_gone() {
        let mut fixture = OutageFixture::new();
        fixture.run_in_state(0..100, "up", 5, Some(99));
        fixture.run_in_state(100..700, "down", 9000, Some(99));
        assert_eq!(fixture.outages(), [(100, None, None, 9000)]);

        fixture.run_in_state(700..760, "up", 8000, Some(99));
        assert_eq!(fixture.outages(), [(100, Some(700), None, 9000)]);

        fixture.run_in_state(760..800, "up", 3, Some(759));
        assert_eq!(fixture.outages(), [(100, Some(700), Some(760), 9000)]);
        assert!(fixture.writes <= 13, "{} writes in ten minutes", fixture.writes);
    }

    #[test]
    fn a_brief_failure_is_no_outage_and_a_repeated_failure_extends_the_outage() {
        let mut fixture = OutageFixture::new();
        fixture.run_in_state(0..10, "down", 0, None);
        fixture.run_in_state(10..100, "up", 0, None);
        assert_eq!(fixture.outages(), []);

        fixture.run_in_state(100..200, "stalled", 7, Some(100));
        fixture.run_in_state(200..230, "up", 7, Some(100));
        fixture.run_in_state(230..300, "down", 7, Some(100));
        fixture.run_in_state(300..301, "up", 0, None);
        assert_eq!(fixture.outages(), [(100, Some(300), Some(300), 7)]);
        assert_eq!(fixture.stored_outages[0].state, "down");
    }

    #[test]
    fn a_silent_outage_counts_from_the_last_receipt() {
        let mut fixture = OutageFixture::new();
        fixture.run_in_state(0..135, "up", 7, Some(100));

        fixture.link.state = LinkState::Down;
        fixture.link.since_ms = clock_at_second(100).wall;
        fixture.run_in_state(135..140, "down", 7, Some(100));
        fixture.run_in_state(140..141, "up", 0, None);
        assert_eq!(fixture.outages(), [(100, Some(140), Some(140), 7)]);
    }

    #[test]
    fn a_lag_is_listed_apart_from_the_failure_that_follows_it() {
        let mut fixture = OutageFixture::new();
        fixture.run_in_state(0..200, "up", 7, Some(0));
        fixture.run_in_state(200..300, "down", 9, Some(0));
        fixture.run_in_state(300..400, "up", 9, Some(0));
        fixture.run_in_state(400..401, "up", 0, None);

        assert_eq!(fixture.outages(), [(200, Some(300), Some(400), 9), (60, Some(200), Some(200), 9)]);
        let states: Vec<_> = fixture
            .stored_outages
            .iter()
            .map(|outage| outage.state.as_str())
            .collect();
        assert_eq!(states, ["down", "lagging"]);
    }

    #[test]
    fn a_period_in_which_producers_are_rejected_is_listed() {
        for (is_full, state) in [(true, "full"), (false, "draining")] {
            let mut log = OutageTracker::new(&[], clock_at_second(0));
            let spool = SpoolReport { is_full, ..SpoolReport::default() };
            for second in 5..30 {
                log.update_and_list_unsaved(&[], &spool, !is_full, clock_at_second(second));
            }

            let outages =
                log.update_and_list_unsaved(&[], &SpoolReport::default(), false, clock_at_second(30));

            assert_eq!(outages.len(), 1);
            assert_eq!(outages[0].link, "");
            assert_eq!(outages[0].state, state);
            assert_eq!(outages[0].began_ms, WallTime(5000));
            assert_eq!(outages[0].ended_ms, Some(WallTime(30_000)));
        }
    }

    #[test]
    fn an_outage_continues_after_a_restart() {
        let mut fixture = OutageFixture::new();
        fixture.run_in_state(100..200, "down", 7, Some(100));

        fixture.log = OutageTracker::new(&fixture.stored_outages, clock_at_second(500));
        fixture.run_in_state(500..505, "down", 8, Some(100));
        fixture.run_in_state(505..506, "up", 0, None);
        assert_eq!(fixture.outages(), [(100, Some(505), Some(505), 8)]);
    }

    #[test]
    fn an_outage_from_the_future_begins_at_the_restart() {
        let mut fixture = OutageFixture::new();
        fixture.run_in_state(9000..9100, "down", 7, Some(9000));

        fixture.log = OutageTracker::new(&std::mem::take(&mut fixture.stored_outages), clock_at_second(500));
        fixture.run_in_state(500..505, "down", 7, Some(500));
        assert_eq!(fixture.outages(), [(500, None, None, 7)]);
    }

    #[test]
    fn a_step_of_the_clock_moves_an_outage_in_the_list() {
        let mut fixture = OutageFixture::new();
        fixture.run_in_state(9000..9020, "down", 7, Some(9000));

        let now = ClockReading {
            wall_offset: ClockOffset(-8000 * SECOND_MS),
            ..clock_at_second(1020)
        };
        let due_outages = fixture.log.update_and_list_unsaved(
            std::slice::from_ref(&fixture.link),
            &SpoolReport::default(),
            false,
            now,
        );
        assert_eq!(due_outages[0].began_ms, clock_at_second(1000).wall);
    }

    #[test]
    fn the_outage_of_a_removed_link_ends() {
        let mut fixture = OutageFixture::new();
        fixture.run_in_state(100..200, "down", 7, Some(100));

        let outages =
            fixture
                .log
                .update_and_list_unsaved(&[], &SpoolReport::default(), false, clock_at_second(300));
        assert_eq!(outages[0].ended_ms, Some(WallTime(300_000)));
        assert_eq!(outages[0].drained_ms, Some(WallTime(300_000)));
    }

    #[test]
    fn a_loss_belongs_to_one_outage_of_its_link() {
        let outage = |link: &str, began_ms, drained_ms| Outage {
            link: link.to_owned(),
            began_ms: WallTime(began_ms),
            drained_ms: Option::map(drained_ms, WallTime),
            ..Outage::default()
        };
        let outages = [outage("eu", 500, None), outage("us", 400, None), outage("eu", 100, Some(200))];

        let loss = |link: &str, began_ms, ended_ms, lines| LossEntry {
            site: None,
            link: link.to_owned(),
            reason: String::new(),
            began_ms: WallTime(began_ms),
            ended_ms: WallTime(ended_ms),
            batches: 1,
            lines,
            accepted_first_ms: WallTime(0),
            accepted_last_ms: WallTime(0),
        };
        let losses = [
            loss("eu", 150, 600, 1),
            loss("eu", 150, 160, 10),
            loss("eu", 300, 310, 100),
            loss("", 500, 500, 1000),
        ];

        assert_eq!(lost_lines_per_outage(&outages, &losses), [1, 0, 10]);
    }

    #[test]
    fn a_drain_takes_as_long_as_after_earlier_outages() {
        let outage = |link: &str, seconds| Outage {
            link: link.to_owned(),
            ended_ms: Some(WallTime(0)),
            drained_ms: Some(clock_at_second(seconds).wall),
            waited_lines: 60_000,
            ..Outage::default()
        };
        let outages = [outage("eu", 60), outage("eu", 120), outage("eu", 3), outage("us", 30)];

        assert_eq!(estimate_drain_seconds("eu", 100_000, None, &outages), 100);
        assert_eq!(estimate_drain_seconds("eu", 100_000, Some(100), &outages), 1000);
        assert_eq!(estimate_drain_seconds("hub", 100_000, None, &outages), 2);
    }

    #[test]
    fn a_drain_is_not_faster_than_max_bandwidth() {
        let mut spool = SpoolReport::default();
        spool.links.push(spool::SpoolLinkReport::default());
        spool.links[0].backlog.lines = 100_000;
        spool.links[0].backlog.bytes = 750_000;

        let next_hop = NextHopDetails {
            max_bits_per_second: Some(100_000),
            ..NextHopDetails::default()
        };
        let link = LinkStatusView {
            state: LinkState::Down,
            next_hops: vec![next_hop],
            ..LinkStatusView::default()
        };

        let link = link.with_outage_history(&spool, &Default::default(), &[], WallTime(0));
        assert_eq!(link.drain_seconds, Some(60));
    }
}
