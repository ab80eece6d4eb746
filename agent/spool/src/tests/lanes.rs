//! A link with two lanes: fresh batches go ahead of the backlog, and none is lost between the lanes.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use forwarder::Lease;
use forwarder::pace::{CatchUpPacer, CatchUpPolicy, PaceSettings};
use proptest::prelude::*;
use tokio::time::timeout;

use super::change::{append_many, command_for_link, run_change};
use super::faults::{append_text, two_link_config};
use super::hold::{append_replay_copy, with_hold};
use super::peer_batches::peer_batch;
use super::*;
use crate::replay::late_data::note_backlog_in_flight;

pub(super) fn two_lane_config(dir: &Path) -> SpoolConfig {
    let mut config = one_link_config(dir);
    config.links[0].fresh_first = true;
    config
}

fn metric_line(number: usize) -> String {
    format!("m{number} 1 1\n")
}

fn split_lines(text: &str) -> impl Iterator<Item = String> {
    text.split_inclusive('\n').map(str::to_owned)
}

fn lease_from_lane(spool: &mut Spool, lane: Lane, max_bytes: usize) -> Vec<LeasedBatch> {
    spool.lease(LINK, lane, max_bytes).unwrap()
}

/// Delivers a lane as a source does, through the read-ahead buffer.
pub(super) fn send_lane(spool: &mut Spool, lane: Lane, now: WallTime) -> String {
    let mut sent = String::new();
    while spool.store.backlog.links[0].leases.has_unsent(lane) {
        let batches = lease_from_lane(spool, lane, 4000);
        spool.store.backlog.links[0].leases.buffer_read_ahead(lane, batches);

        if let Some((key, batch)) = spool.store.backlog.links[0].leases.take_unpaced(lane) {
            sent += &batch_text(&batch);
            let rows = spool.store.backlog.links[0].leases.end_lease(key).unwrap();
            note_backlog_in_flight(&mut spool.store).unwrap();
            let result = spool.transact(|transaction| {
                transaction.record_confirmation_time(LINK, now)?;
                transaction.apply_outcome(LINK, rows, &DeliveryOutcome::Delivered)
            });
            result.unwrap();
        }
    }
    sent
}

#[tokio::test(start_paused = true)]
async fn a_backlog_that_is_older_than_a_day_starts_just_inside_that_day() {
    const MINUTE_MS: i64 = 60_000;

    // A slow link cannot get the last quarter of an hour of that day to whisper in time.
    for (outage_minutes, max_age_hours, is_slow, first_sent) in [
        (23 * 60, 200, false, 0),
        (25 * 60, 200, false, 60),
        (25 * 60, 200, true, 75),
        (49 * 60, 200, false, 25 * 60),
        (25 * 60, 30, false, 0),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let mut config = two_lane_config(dir.path());
        config.links[0].max_age = Some(Duration::from_secs(3600 * max_age_hours));
        let mut spool = Spool::open(config, WallTime(0)).unwrap();
        let minutes = Vec::from_iter((0..outage_minutes).step_by(5));
        for &minute in &minutes {
            let accepted_at = TimeRange::from_instant(WallTime(MINUTE_MS * i64::try_from(minute).unwrap()));
            let sealed = RawBatch { accepted_at, ..raw_batch(&metric_line(minute)) }.seal(0);
            spool.transact(|transaction| transaction.append(&sealed)).unwrap();
        }
        spool.store.backlog.links[0]
            .leases
            .advance_lane_border(spool.store.table_cache.next_id.previous());

        // The oldest batches were read when the outage began.
        let first_batches = lease_from_lane(&mut spool, Lane::Backlog, 2000);
        spool.store.backlog.links[0]
            .leases
            .buffer_read_ahead(Lane::Backlog, first_batches);

        let now = WallTime(MINUTE_MS * i64::try_from(outage_minutes).unwrap());
        if is_slow {
            let settings = PaceSettings {
                policy: CatchUpPolicy::ReplaysOnly,
                floor: 0.01,
                ..PaceSettings::default()
            };
            let mut pacer = spool.store.backlog.links[0].leases.pacer.lock();
            *pacer = CatchUpPacer::default();
            pacer.configure(settings);
        }
        spool
            .store
            .backlog
            .postpone_batches_older_than_a_day(&spool.store.db, &spool.store.config, now)
            .unwrap();
        let sent = send_lane(&mut spool, Lane::Backlog, now);

        let (older, recent) = minutes.split_at(first_sent / 5);
        assert_eq!(
            sent,
            recent
                .iter()
                .chain(older)
                .copied()
                .map(metric_line)
                .collect::<String>()
        );
    }
}

fn lease_all_lines(spool: &mut Spool, lane: Lane) -> String {
    let mut lines = String::new();
    while spool.store.backlog.links[0].leases.has_leasable_batch(lane) {
        for lease in lease_from_lane(spool, lane, usize::MAX) {
            lines += &batch_text(&lease.batch);
        }
    }
    lines
}

#[test]
fn a_batch_is_backlog_after_a_restart_and_once_it_is_old() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(two_lane_config(dir.path()), WallTime(0)).unwrap();
    append_text(&mut spool, &metric_line(1));
    drop(spool);

    let mut spool = Spool::open(two_lane_config(dir.path()), WallTime(0)).unwrap();
    for number in 2..=5 {
        append_text(&mut spool, &metric_line(number));
    }
    spool.store.backlog.links[0].leases.advance_lane_border(BatchRowId(3));

    assert_eq!(lease_all_lines(&mut spool, Lane::Fresh), metric_line(4) + &metric_line(5));
    assert_eq!(
        lease_all_lines(&mut spool, Lane::Backlog),
        metric_line(1) + &metric_line(2) + &metric_line(3)
    );
}

#[tokio::test(start_paused = true)]
async fn after_a_short_outage_only_the_last_seconds_are_fresh() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(two_lane_config(dir.path()), WallTime(0)).unwrap();

    for second in 0..20 {
        append_many(&mut spool, second..second + 1, 0);
        tokio::time::advance(Duration::from_secs(1)).await;
        spool.tick(clock_at(0), || false).unwrap();
    }

    assert_eq!(
        spool.report().unwrap().links[0].fresh_oldest_ms,
        Some(WallTime(0)),
        "the gauge shows the outage"
    );
    assert_eq!(lease_all_lines(&mut spool, Lane::Fresh), metric_line(18) + &metric_line(19));
    assert_eq!(lease_all_lines(&mut spool, Lane::Backlog), (0..18).map(metric_line).collect::<String>());
}

/// Subscribers lease from both lanes. If both contained the same batches, some would be sent twice and out of order.
#[test]
fn in_strict_order_nothing_waits_in_the_fresh_lane() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(one_link_config(dir.path()), WallTime(0)).unwrap();
    append_text(&mut spool, &metric_line(1));

    assert!(!spool.store.backlog.can_lease(LINK, Lane::Fresh));
    assert!(spool.store.backlog.can_lease(LINK, Lane::Backlog));
}

/// Prometheus rejects out-of-order samples.
#[tokio::test]
async fn in_strict_order_a_released_batch_goes_first() {
    let dir = tempfile::tempdir().unwrap();
    with_spool_thread(Spool::open(one_link_config(dir.path()), WallTime(0)).unwrap(), async |handle| {
        // Batches of this size are not joined.
        for _ in 0..5 {
            append_via_handle(&handle, &metric_line(1).repeat(7000)).await;
        }
        let mut source = SpoolSource::new(handle.clone(), LINK, Lane::Backlog);
        let first = source.lease().await.unwrap();
        let second = source.lease().await.unwrap();
        let keys = [first.key(), second.key()];

        drop(second);
        source.back_off(first);

        let new_leases = [source.lease().await.unwrap(), source.lease().await.unwrap()];
        assert_eq!(new_leases.each_ref().map(Lease::key), keys);
    })
    .await;
}

#[tokio::test]
async fn a_link_that_is_resumed_sends_its_batches_in_backoff_at_once() {
    let dir = tempfile::tempdir().unwrap();
    with_spool_thread(Spool::open(one_link_config(dir.path()), WallTime(0)).unwrap(), async |handle| {
        handle.leases(LINK).set_backoff_policy(forwarder::BackoffPolicy::LINK);
        append_via_handle(&handle, &metric_line(1)).await;
        let mut source = SpoolSource::new(handle.clone(), LINK, Lane::Backlog);
        let lease = source.lease().await.unwrap();
        source.back_off(lease);
        assert_eq!(handle.leases(LINK).rows_in_backoff().len(), 1);

        let mut source = SpoolSource::new(handle.clone(), LINK, Lane::Backlog);
        assert_eq!(handle.leases(LINK).rows_in_backoff(), []);
        source.lease().await.unwrap();
    })
    .await;
}

#[test]
fn a_batch_stays_in_the_lane_in_which_another_node_sent_it() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(two_lane_config(dir.path()), WallTime(0)).unwrap();

    append_text(&mut spool, &metric_line(1));
    let late_batch = PeerBatch { lane: Lane::Backlog, ..peer_batch("web", true) };
    spool
        .transact(|transaction| transaction.append_peer_batch(&late_batch))
        .unwrap();
    append_text(&mut spool, &metric_line(2));

    assert_eq!(lease_all_lines(&mut spool, Lane::Fresh), metric_line(1) + &metric_line(2));
    let lease = lease_from_lane(&mut spool, Lane::Backlog, 1).remove(0);
    assert_eq!(batch_text(&lease.batch), "a 1 1\n");
    assert_eq!(lease.batch.origin.map(|origin| origin.lane), Some(Lane::Backlog));
}

#[test]
fn the_report_knows_how_old_the_oldest_fresh_batch_is() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(two_lane_config(dir.path()), WallTime(0)).unwrap();
    let has_fresh = |spool: &Spool| spool.report().unwrap().links[0].fresh_oldest_ms.is_some();

    let late_batch = PeerBatch { lane: Lane::Backlog, ..peer_batch("web", true) };
    spool
        .transact(|transaction| transaction.append_peer_batch(&late_batch))
        .unwrap();
    assert!(!has_fresh(&spool), "only a backlog of another node waits");

    lease_from_lane(&mut spool, Lane::Backlog, 1);
    assert!(!has_fresh(&spool), "it is in flight");

    append_text(&mut spool, &metric_line(2));
    lease_from_lane(&mut spool, Lane::Fresh, 1);
    assert!(has_fresh(&spool), "a batch in flight has not arrived yet");

    spool.store.backlog.links[0].leases.advance_lane_border(BatchRowId(2));
    assert!(!has_fresh(&spool));
}

/// Otherwise the connection for the backlog would close while batches that were read ahead still need it.
#[tokio::test]
async fn a_backlog_that_was_read_ahead_is_still_a_backlog() {
    let dir = tempfile::tempdir().unwrap();
    append_text(&mut Spool::open(two_lane_config(dir.path()), WallTime(0)).unwrap(), &metric_line(1));
    let spool = Spool::open(two_lane_config(dir.path()), WallTime(0)).unwrap();

    with_spool_thread(spool, async |handle| {
        assert!(handle.has_backlog(LINK));
        let lease = SpoolSource::new(handle.clone(), LINK, Lane::Backlog)
            .lease()
            .await
            .unwrap();
        assert!(handle.has_backlog(LINK));

        handle
            .end_lease(LINK, lease.end_without_release(), DeliveryOutcome::Delivered)
            .unwrap();
        append_via_handle(&handle, &metric_line(2)).await;
        let _fresh = SpoolSource::new(handle.clone(), LINK, Lane::Fresh)
            .lease()
            .await
            .unwrap();
        assert!(!handle.has_backlog(LINK));
    })
    .await;
}

/// A next hop may allow only one connection.
#[tokio::test]
async fn the_connection_for_fresh_batches_carries_a_backlog_that_has_none() {
    let dir = tempfile::tempdir().unwrap();
    append_text(&mut Spool::open(two_lane_config(dir.path()), WallTime(0)).unwrap(), &metric_line(1));
    let spool = Spool::open(two_lane_config(dir.path()), WallTime(0)).unwrap();

    with_spool_thread(spool, async |handle| {
        let mut source = SpoolSource::new(handle.clone(), LINK, Lane::Fresh);
        assert!(timeout(Duration::from_millis(10), source.lease()).await.is_err(), "nothing is fresh");

        handle.set_backlog_lane_disconnected(LINK, true);
        let old = source.lease().await.unwrap();
        append_via_handle(&handle, &metric_line(2)).await;
        let fresh = source.lease().await.unwrap();

        let lane = |lease: &Lease| lease.batch().origin.as_ref().map(|origin| origin.lane);
        assert_eq!((lane(&old), lane(&fresh)), (Some(Lane::Backlog), Some(Lane::Fresh)));
    })
    .await;
}

/// Moving batches to the link makes both lanes rescan.
#[test]
fn a_late_batch_that_was_released_survives_a_move_of_others() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = two_link_config(dir.path());
    config.links[0].fresh_first = true;
    config.link_sets[0].links = vec![LINK];
    let mut spool = Spool::open(config, WallTime(0)).unwrap();

    let late_batch = PeerBatch { lane: Lane::Backlog, ..peer_batch("web", true) };
    spool
        .transact(|transaction| transaction.append_peer_batch(&late_batch))
        .unwrap();
    let lease = lease_from_lane(&mut spool, Lane::Backlog, 1).remove(0);
    spool.store.backlog.links[0].leases.release(lease_key(lease.first));
    append_text(&mut spool, &metric_line(1));
    assert_eq!(lease_all_lines(&mut spool, Lane::Fresh), metric_line(1));

    let sealed = raw_batch(&metric_line(2)).seal(1);
    spool.transact(|transaction| transaction.append(&sealed)).unwrap();
    run_change(&mut spool, command_for_link("archive", SpoolChangeAction::MoveTo("eu".to_owned())));
    assert_eq!(lease_all_lines(&mut spool, Lane::Fresh), metric_line(2));
    assert_eq!(lease_all_lines(&mut spool, Lane::Backlog), "a 1 1\n");
}

/// Otherwise the agent would search for them forever.
#[test]
fn a_link_does_not_wait_for_late_batches_of_another_link() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = two_link_config(dir.path());
    config.links[1].fresh_first = true;
    config.link_sets[0].links = vec![LINK];
    let mut spool = Spool::open(config, WallTime(0)).unwrap();

    let late_batch = PeerBatch { lane: Lane::Backlog, ..peer_batch("web", true) };
    spool
        .transact(|transaction| transaction.append_peer_batch(&late_batch))
        .unwrap();
    assert!(!spool.store.backlog.links[1].leases.has_leasable_batch(Lane::Backlog));

    let mut second_late_batch = PeerBatch { lane: Lane::Backlog, ..peer_batch("web", true) };
    second_late_batch.id.seq += 1;
    let sealed = raw_batch(&metric_line(1)).seal(1);
    let result = spool.transact(|transaction| {
        transaction.append_peer_batch(&second_late_batch)?;
        transaction.append(&sealed)
    });
    result.unwrap();
    assert!(
        spool
            .lease(LinkIndex(1), Lane::Backlog, usize::MAX)
            .unwrap()
            .is_empty()
    );
    assert!(!spool.store.backlog.links[1].leases.has_leasable_batch(Lane::Backlog));
}

#[derive(Debug, Clone)]
enum LaneOperation {
    Append,
    /// A batch comes from another node, which sent it in the backlog lane.
    AppendLate,
    Lease(Lane),
    Confirm(usize),
    Release(usize),
    BackOff(usize),
    SetAside(usize),
    /// All set-aside batches are requeued.
    Retry,
    /// A batch comes for another link.
    AppendToOtherLink,
    /// All batches of the other link move to this one.
    Move,
    /// Everything that was confirmed is sent again.
    Replay,
    /// This fraction of the batches is no longer fresh.
    AgeIntoBacklog(f64),
    Reopen,
}

fn operation_strategy() -> impl Strategy<Value = LaneOperation> {
    let lane = prop_oneof![Just(Lane::Fresh), Just(Lane::Backlog)];
    prop_oneof![
        5 => Just(LaneOperation::Append),
        2 => Just(LaneOperation::AppendLate),
        4 => lane.prop_map(LaneOperation::Lease),
        2 => (0..4_usize).prop_map(LaneOperation::Confirm),
        2 => (0..4_usize).prop_map(LaneOperation::Release),
        1 => (0..4_usize).prop_map(LaneOperation::BackOff),
        2 => (0.0..1.0).prop_map(LaneOperation::AgeIntoBacklog),
        2 => (0..2_usize).prop_map(LaneOperation::SetAside),
        2 => Just(LaneOperation::Retry),
        2 => Just(LaneOperation::AppendToOtherLink),
        2 => Just(LaneOperation::Move),
        1 => Just(LaneOperation::Reopen),
        2 => Just(LaneOperation::Replay),
    ]
}

/// A spool, and the expected state of each of its lines. Every batch is one unique line.
struct LaneModel {
    spool: Spool,
    config: SpoolConfig,
    next_number: usize,
    queued_lines: BTreeSet<String>,
    held_lines: BTreeSet<String>,
    set_aside_lines: BTreeSet<String>,
    other_link_lines: BTreeSet<String>,
    in_flight: Vec<LeasedBatch>,
}

impl LaneModel {
    fn new(dir: &Path) -> Self {
        let mut config = with_hold(two_link_config(dir));
        config.links[0].fresh_first = true;
        config.link_sets[0].links = vec![LINK];

        Self {
            spool: Spool::open(config.clone(), WallTime(0)).unwrap(),
            config,
            next_number: 0,
            queued_lines: BTreeSet::new(),
            held_lines: BTreeSet::new(),
            set_aside_lines: BTreeSet::new(),
            other_link_lines: BTreeSet::new(),
            in_flight: Vec::new(),
        }
    }

    /// Takes `self` by value, because the spool must be dropped before it can be reopened.
    fn apply_operation(mut self, operation: LaneOperation) -> Self {
        match operation {
            LaneOperation::Append => {
                append_text(&mut self.spool, &metric_line(self.next_number));
                self.queued_lines.insert(metric_line(self.next_number));
                self.next_number += 1;
            }
            LaneOperation::AppendLate => self.append_late_batch(),
            LaneOperation::AppendToOtherLink => {
                append_many(&mut self.spool, self.next_number..self.next_number + 1, 1);
                self.other_link_lines.insert(metric_line(self.next_number));
                self.next_number += 1;
            }

            LaneOperation::Lease(lane) => {
                for lease in lease_from_lane(&mut self.spool, lane, 20) {
                    self.dequeue_lines(&batch_text(&lease.batch));
                    self.in_flight.push(lease);
                }
            }
            LaneOperation::Confirm(nth)
            | LaneOperation::SetAside(nth)
            | LaneOperation::Release(nth)
            | LaneOperation::BackOff(nth)
                if nth >= self.in_flight.len() => {}
            LaneOperation::Confirm(nth) => {
                let lease = self.in_flight.remove(nth);
                finish_lease(&mut self.spool, LINK, lease.first, &DeliveryOutcome::Delivered);
                self.held_lines.extend(split_lines(&batch_text(&lease.batch)));
            }
            LaneOperation::SetAside(nth) => {
                let lease = self.in_flight.remove(nth);
                finish_lease(
                    &mut self.spool,
                    LINK,
                    lease.first,
                    &DeliveryOutcome::SetAside("loop".to_owned()),
                );
                self.set_aside_lines.extend(split_lines(&batch_text(&lease.batch)));
            }
            LaneOperation::Release(nth) => {
                let lease = self.in_flight.remove(nth);
                self.spool.store.backlog.links[0]
                    .leases
                    .release(lease_key(lease.first));
                self.requeue_lines(&lease);
            }
            LaneOperation::BackOff(nth) => {
                let lease = self.in_flight.remove(nth);
                self.spool.store.backlog.links[0]
                    .leases
                    .back_off(lease_key(lease.first));
                self.spool.store.backlog.links[0].leases.end_backoff_of_non_suspect();
                self.requeue_lines(&lease);
            }

            LaneOperation::Retry => {
                run_change(&mut self.spool, command_for_link("eu", SpoolChangeAction::RetrySetAside));
                self.queued_lines.append(&mut self.set_aside_lines);
            }
            LaneOperation::Move => {
                run_change(
                    &mut self.spool,
                    command_for_link("archive", SpoolChangeAction::MoveTo("eu".to_owned())),
                );
                self.queued_lines.append(&mut self.other_link_lines);
            }
            LaneOperation::Replay => {
                for line in &self.held_lines {
                    append_replay_copy(&mut self.spool, line);
                }
                self.queued_lines.append(&mut self.held_lines);
            }

            LaneOperation::AgeIntoBacklog(fraction) => {
                #[expect(clippy::cast_possible_truncation, reason = "a few rows")]
                let row = (fraction * self.spool.store.table_cache.next_id.0 as f64) as i64;
                self.spool.store.backlog.links[0]
                    .leases
                    .advance_lane_border(BatchRowId(row));
            }
            LaneOperation::Reopen => {
                drop(self.spool);
                self.spool = Spool::open(self.config.clone(), WallTime(0)).unwrap();
                for lease in std::mem::take(&mut self.in_flight) {
                    self.requeue_lines(&lease);
                }
            }
        }
        self
    }

    fn append_late_batch(&mut self) {
        let mut batch = peer_batch("web", true);
        batch.id.seq = self.next_number as u64 + 1;
        batch.lane = Lane::Backlog;
        batch.stored_as = PeerBatchStorage::Unchanged(raw_batch(&metric_line(self.next_number)).seal(0));
        self.spool
            .transact(|transaction| transaction.append_peer_batch(&batch))
            .unwrap();

        self.queued_lines.insert(metric_line(self.next_number));
        self.next_number += 1;
    }

    fn dequeue_lines(&mut self, text: &str) {
        for line in split_lines(text) {
            let was_queued = self.queued_lines.remove(&line);
            assert!(was_queued, "{line} was leased twice");
        }
    }

    fn requeue_lines(&mut self, lease: &LeasedBatch) {
        self.queued_lines.extend(split_lines(&batch_text(&lease.batch)));
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(test_support::scaled_cases(256)))]

    #[test]
    fn every_batch_is_leased_exactly_once(operations in prop::collection::vec(operation_strategy(), 1..80)) {
        let dir = tempfile::tempdir().unwrap();
        let mut model = LaneModel::new(dir.path());
        for operation in operations {
            model = model.apply_operation(operation);
        }

        // After both lanes are drained, only the batches in retry backoff remain.
        let backoff_ranges = model.spool.store.backlog.links[0].leases.rows_in_backoff();
        for lane in Lane::ALL {
            let text = lease_all_lines(&mut model.spool, lane);
            model.dequeue_lines(&text);
        }
        let batches_in_backoff = backoff_ranges.iter().flat_map(BatchRowId::iter_range).count();
        prop_assert_eq!(model.queued_lines.len(), batches_in_backoff, "{:?}", model.queued_lines);
    }
}

/// A lease on the batch with this `number` among the batches of `site`.
struct SiteLease {
    key: forwarder::LeaseKey,
    site: usize,
    number: u64,
}

/// A link with per-site ordering. Each batch is one line that starts with `site number`.
struct SiteOrderedLink {
    spool: Spool,
    batches_per_site: [u64; 3],
    _dir: tempfile::TempDir,
}

impl SiteOrderedLink {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mut config = one_link_config(dir.path());
        config.links[0].is_ordered_per_site = true;
        Self {
            spool: Spool::open(config, WallTime(0)).unwrap(),
            batches_per_site: [0; 3],
            _dir: dir,
        }
    }

    fn append(&mut self, site: usize) {
        self.batches_per_site[site] += 1;

        let sealed = raw_batch(&format!("{site} {} 1\n", self.batches_per_site[site])).seal(0);
        let global_id = GlobalBatchId {
            origin: "web".into(),
            epoch: Epoch([7; 16]),
            seq: 2 * self.batches_per_site.iter().sum::<u64>(),
        };
        let batch = PeerBatch {
            id: global_id,
            hops: format!("s{site}"),
            stored_as: PeerBatchStorage::Unchanged(sealed),
            ..peer_batch("hub", true)
        };
        self.spool
            .transact(|transaction| transaction.append_peer_batch(&batch))
            .unwrap();
    }

    /// Leases the next batch as a source does.
    fn lease(&mut self) -> Option<SiteLease> {
        const MAX_READS: usize = 300;

        let leases = Arc::clone(&self.spool.store.backlog.links[0].leases);
        for _ in 0..MAX_READS {
            self.spool
                .read_ahead(LINK, leases.lane_to_lease(Lane::Backlog), clock_at(0))
                .unwrap();
            let Some((key, batch)) = leases.take_unpaced(Lane::Backlog) else {
                continue;
            };

            let line = batch_text(&batch);
            let fields: Vec<_> = line.split(' ').collect();
            return Some(SiteLease {
                key,
                site: fields[0].parse().unwrap(),
                number: fields[1].parse().unwrap(),
            });
        }
        None
    }

    fn confirm(&mut self, key: forwarder::LeaseKey) {
        let rows = self.spool.store.backlog.links[0].leases.end_lease(key).unwrap();
        self.spool
            .transact(|transaction| transaction.apply_outcome(LINK, rows, &DeliveryOutcome::Delivered))
            .unwrap();
    }
}

#[test]
fn a_site_does_not_wait_for_the_backlog_of_another() {
    let mut link = SiteOrderedLink::new();
    for _ in 0..50 {
        link.append(0);
    }
    let first = link.lease().unwrap();
    assert_eq!((first.site, first.number), (0, 1));

    for site in [1, 0, 1] {
        link.append(site);
    }

    for expected in [(1, 1), (1, 2), (0, 2)] {
        let lease = link.lease().unwrap();
        assert_eq!((lease.site, lease.number), expected);
    }
}

#[test]
fn each_site_keeps_its_order_while_others_pass_and_sessions_end() {
    const RANDOM_STEPS: u32 = 300;
    // Values of `choice` that select these operations.
    const LEASE: u8 = 20;
    const CONFIRM: u8 = 30;

    for seed in 0..10 {
        let mut link = SiteOrderedLink::new();
        let mut random = fastrand::Rng::with_seed(seed);
        let mut in_flight = VecDeque::<SiteLease>::new();
        let mut confirmed_per_site = [0; 3];

        for step in 0_u32.. {
            // After the random steps, confirm and lease in turn until the link is drained.
            let choice = if step < RANDOM_STEPS {
                random.u8(..40)
            } else if step.is_multiple_of(2) {
                CONFIRM
            } else {
                LEASE
            };

            match choice {
                // The session ends.
                0 => {
                    for lease in in_flight.drain(..) {
                        LeaseOwner::release(&*link.spool.store.backlog.links[0].leases, lease.key);
                    }
                }
                // Site 0 gets two thirds of the batches.
                1..16 => link.append(random.usize(..6).saturating_sub(3)),
                16..29 => {
                    if let Some(lease) = link.lease() {
                        in_flight.push_back(lease);
                    }
                }
                _ => match in_flight.pop_front() {
                    Some(SiteLease { key, site, number }) => {
                        confirmed_per_site[site] += 1;
                        assert_eq!(number, confirmed_per_site[site], "site {site} with seed {seed}");
                        link.confirm(key);
                    }
                    None if step > RANDOM_STEPS + 2 => break,
                    None => {}
                },
            }
        }

        assert_eq!(confirmed_per_site, link.batches_per_site, "seed {seed}");
    }
}
