//! A link with two lanes: fresh batches go ahead of the backlog, and none is lost between the lanes.

use std::collections::BTreeSet;
use std::time::Duration;

use forwarder::Lease;
use proptest::prelude::*;
use tokio::time::timeout;

use super::change::{all_of, append_many, change};
use super::faults::{append_now, two_links};
use super::hold::holding;
use super::peer_batches::peer_batch;
use super::*;
use crate::leases::key_of;

pub(super) fn with_lanes(dir: &Path) -> SpoolConfig {
    let mut config = config(dir);
    config.links[0].fresh_first = true;
    config
}

fn line(number: usize) -> String {
    format!("m{number} 1 1\n")
}

/// Leases from one lane, and returns the lines with their leases.
fn lease(spool: &mut Spool, lane: Lane, bytes_max: usize) -> Vec<(LeasedBatch, String)> {
    let with_lines = |leased: LeasedBatch| {
        let mut lines = Vec::new();
        leased.batch.append_lines(&mut lines).unwrap();
        (leased, String::from_utf8(lines).unwrap())
    };
    spool.lease(LINK, lane, bytes_max).unwrap().into_iter().map(with_lines).collect()
}

fn lines(spool: &mut Spool, lane: Lane) -> String {
    let mut lines = String::new();
    while spool.links[0].leases.has_waiting(lane) {
        lease(spool, lane, usize::MAX).into_iter().for_each(|(_, more)| lines += &more);
    }
    lines
}

#[test]
fn a_batch_is_backlog_after_a_restart_and_once_it_is_old() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(with_lanes(dir.path()), Wall(0)).unwrap();
    append_now(&mut spool, &line(1));
    drop(spool);
    let mut spool = Spool::open(with_lanes(dir.path()), Wall(0)).unwrap();
    (2..=5).for_each(|number| append_now(&mut spool, &line(number)));
    spool.links[0].leases.grow_old(BatchId(3));
    assert_eq!(lines(&mut spool, Lane::Fresh), line(4) + &line(5));
    assert_eq!(lines(&mut spool, Lane::Backlog), line(1) + &line(2) + &line(3));
}

#[tokio::test(start_paused = true)]
async fn after_a_short_outage_only_the_last_seconds_are_fresh() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(with_lanes(dir.path()), Wall(0)).unwrap();
    for second in 0..20 {
        append_many(&mut spool, second..second + 1, 0);
        tokio::time::advance(Duration::from_secs(1)).await;
        spool.tick(at(0), || false).unwrap();
    }
    assert_eq!(spool.report().unwrap().links[0].fresh_oldest_ms, Some(Wall(0)), "the gauge shows the outage");
    assert_eq!(lines(&mut spool, Lane::Fresh), line(18) + &line(19));
    assert_eq!(lines(&mut spool, Lane::Backlog), (0..18).map(line).collect::<String>());
}

/// Subscribers lease from both lanes. If both contained the same batches, some would be sent twice and out of order.
#[test]
fn in_strict_order_nothing_waits_in_the_fresh_lane() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(config(dir.path()), Wall(0)).unwrap();
    append_now(&mut spool, &line(1));
    assert!(!spool.can_lease(LINK, Lane::Fresh));
    assert!(spool.can_lease(LINK, Lane::Backlog));
}

/// Prometheus rejects out-of-order samples.
#[tokio::test]
async fn in_strict_order_a_batch_that_came_back_goes_first() {
    let dir = tempfile::tempdir().unwrap();
    with_spool_thread(Spool::open(config(dir.path()), Wall(0)).unwrap(), async |handle| {
        // Batches of this size are not joined.
        for _ in 0..5 {
            append(&handle, &line(1).repeat(7000)).await;
        }
        let mut source = SpoolSource::new(handle.clone(), LINK, Lane::Backlog);
        let first = [source.lease().await.unwrap(), source.lease().await.unwrap()];
        let keys = first.each_ref().map(Lease::key);
        let [one, two] = first;
        drop(two);
        source.back_off(one);
        let again = [source.lease().await.unwrap(), source.lease().await.unwrap()];
        assert_eq!(again.each_ref().map(Lease::key), keys);
    })
    .await;
}

#[tokio::test]
async fn a_link_that_is_resumed_sends_its_batches_in_backoff_at_once() {
    let dir = tempfile::tempdir().unwrap();
    with_spool_thread(Spool::open(config(dir.path()), Wall(0)).unwrap(), async |handle| {
        handle.leases(LINK).set_backoff_policy(forwarder::BackoffPolicy::LINK);
        append(&handle, &line(1)).await;
        let mut source = SpoolSource::new(handle.clone(), LINK, Lane::Backlog);
        let lease = source.lease().await.unwrap();
        source.back_off(lease);
        assert_eq!(handle.leases(LINK).resting().len(), 1);
        let mut source = SpoolSource::new(handle.clone(), LINK, Lane::Backlog);
        assert_eq!(handle.leases(LINK).resting(), []);
        source.lease().await.unwrap();
    })
    .await;
}

#[test]
fn a_batch_stays_in_the_lane_in_which_another_node_sent_it() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(with_lanes(dir.path()), Wall(0)).unwrap();
    append_now(&mut spool, &line(1));
    let late = PeerBatch { lane: Lane::Backlog, ..peer_batch("web", true) };
    spool.transact(|transaction| transaction.take(&late)).unwrap();
    append_now(&mut spool, &line(2));
    assert_eq!(lines(&mut spool, Lane::Fresh), line(1) + &line(2));
    let leased = lease(&mut spool, Lane::Backlog, 1).remove(0);
    assert_eq!(leased.1, "a 1 1\n");
    assert_eq!(leased.0.batch.label.map(|label| label.lane), Some(Lane::Backlog));
}

#[test]
fn the_report_knows_how_old_the_oldest_fresh_batch_is() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(with_lanes(dir.path()), Wall(0)).unwrap();
    let has_fresh = |spool: &Spool| spool.report().unwrap().links[0].fresh_oldest_ms.is_some();
    let late = PeerBatch { lane: Lane::Backlog, ..peer_batch("web", true) };
    spool.transact(|transaction| transaction.take(&late)).unwrap();
    assert!(!has_fresh(&spool), "only a backlog of another node waits");
    lease(&mut spool, Lane::Backlog, 1);
    assert!(!has_fresh(&spool), "it is in flight");
    append_now(&mut spool, &line(2));
    lease(&mut spool, Lane::Fresh, 1);
    assert!(has_fresh(&spool), "a batch in flight has not arrived yet");
    spool.links[0].leases.grow_old(BatchId(2));
    assert!(!has_fresh(&spool));
}

/// Otherwise the connection for the backlog would close while batches that were read ahead still need it.
#[tokio::test]
async fn a_backlog_that_was_read_ahead_is_still_a_backlog() {
    let dir = tempfile::tempdir().unwrap();
    append_now(&mut Spool::open(with_lanes(dir.path()), Wall(0)).unwrap(), &line(1));
    let spool = Spool::open(with_lanes(dir.path()), Wall(0)).unwrap();
    with_spool_thread(spool, async |handle| {
        assert!(handle.has_backlog(LINK));
        let lease = SpoolSource::new(handle.clone(), LINK, Lane::Backlog).lease().await.unwrap();
        assert!(handle.has_backlog(LINK));
        handle.end_lease(LINK, lease.end(), Verdict::Delivered).unwrap();
        append(&handle, &line(2)).await;
        let _fresh = SpoolSource::new(handle.clone(), LINK, Lane::Fresh).lease().await.unwrap();
        assert!(!handle.has_backlog(LINK));
    })
    .await;
}

/// A next hop may allow only one connection.
#[tokio::test]
async fn the_connection_for_fresh_batches_carries_a_backlog_that_has_none() {
    let dir = tempfile::tempdir().unwrap();
    append_now(&mut Spool::open(with_lanes(dir.path()), Wall(0)).unwrap(), &line(1));
    let spool = Spool::open(with_lanes(dir.path()), Wall(0)).unwrap();
    with_spool_thread(spool, async |handle| {
        let mut source = SpoolSource::new(handle.clone(), LINK, Lane::Fresh);
        assert!(timeout(Duration::from_millis(10), source.lease()).await.is_err(), "nothing is fresh");
        handle.strand_backlog(LINK, true);
        let old = source.lease().await.unwrap();
        append(&handle, &line(2)).await;
        let fresh = source.lease().await.unwrap();
        let lane = |lease: &Lease| lease.batch().label.as_ref().map(|label| label.lane);
        assert_eq!((lane(&old), lane(&fresh)), (Some(Lane::Backlog), Some(Lane::Fresh)));
    })
    .await;
}

/// Moving batches to the link makes both lanes rescan.
#[test]
fn a_late_batch_that_was_released_survives_a_move_of_others() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = two_links(dir.path());
    config.links[0].fresh_first = true;
    config.link_sets[0].links = vec![LINK];
    let mut spool = Spool::open(config, Wall(0)).unwrap();
    let late = PeerBatch { lane: Lane::Backlog, ..peer_batch("web", true) };
    spool.transact(|transaction| transaction.take(&late)).unwrap();
    let leased = lease(&mut spool, Lane::Backlog, 1).remove(0);
    spool.links[0].leases.release(key_of(leased.0.first));
    append_now(&mut spool, &line(1));
    assert_eq!(lines(&mut spool, Lane::Fresh), line(1));
    let sealed = raw(&line(2)).seal(1);
    spool.transact(|transaction| transaction.append(&sealed)).unwrap();
    change(&mut spool, all_of("archive", ChangeAction::MoveTo("eu".to_owned())));
    assert_eq!(lines(&mut spool, Lane::Fresh), line(2));
    assert_eq!(lines(&mut spool, Lane::Backlog), "a 1 1\n");
}

/// Otherwise the agent would search for them forever.
#[test]
fn a_link_does_not_wait_for_late_batches_of_another_link() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = two_links(dir.path());
    config.links[1].fresh_first = true;
    config.link_sets[0].links = vec![LINK];
    let mut spool = Spool::open(config, Wall(0)).unwrap();
    let late = PeerBatch { lane: Lane::Backlog, ..peer_batch("web", true) };
    spool.transact(|transaction| transaction.take(&late)).unwrap();
    assert!(!spool.links[1].leases.has_waiting(Lane::Backlog));
    let mut later = PeerBatch { lane: Lane::Backlog, ..peer_batch("web", true) };
    later.number.seq += 1;
    let sealed = raw(&line(1)).seal(1);
    spool.transact(|transaction| transaction.take(&later).and_then(|_| transaction.append(&sealed))).unwrap();
    assert!(spool.lease(LinkIndex(1), Lane::Backlog, usize::MAX).unwrap().is_empty());
    assert!(!spool.links[1].leases.has_waiting(Lane::Backlog));
}

#[derive(Debug, Clone)]
enum Operation {
    Append,
    /// A batch comes from another node, which sent it in the backlog lane.
    Late,
    Lease(Lane),
    Confirm(usize),
    GiveBack(usize),
    BackOff(usize),
    SetAside(usize),
    /// All set-aside batches are requeued.
    Retry,
    /// A batch comes for another link.
    AppendElsewhere,
    /// All batches of the other link move to this one.
    Move,
    /// Everything that was confirmed is sent again.
    Replay,
    /// This fraction of the batches is no longer fresh.
    GrowOld(f64),
    Reopen,
}

fn operation() -> impl Strategy<Value = Operation> {
    let lane = prop_oneof![Just(Lane::Fresh), Just(Lane::Backlog)];
    prop_oneof![
        5 => Just(Operation::Append),
        2 => Just(Operation::Late),
        4 => lane.prop_map(Operation::Lease),
        2 => (0..4_usize).prop_map(Operation::Confirm),
        2 => (0..4_usize).prop_map(Operation::GiveBack),
        1 => (0..4_usize).prop_map(Operation::BackOff),
        2 => (0.0..1.0).prop_map(Operation::GrowOld),
        2 => (0..2_usize).prop_map(Operation::SetAside),
        2 => Just(Operation::Retry),
        2 => Just(Operation::AppendElsewhere),
        2 => Just(Operation::Move),
        1 => Just(Operation::Reopen),
        2 => Just(Operation::Replay),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(crate::cases::scaled(256)))]

    #[test]
    fn every_batch_is_leased_once_and_comes_through(operations in prop::collection::vec(operation(), 1..80)) {
        let dir = tempfile::tempdir().unwrap();
        let mut config = holding(two_links(dir.path()));
        config.links[0].fresh_first = true;
        config.link_sets[0].links = vec![LINK];
        let mut spool = Spool::open(config.clone(), Wall(0)).unwrap();
        let (mut next, mut waiting, mut held) = (0, BTreeSet::new(), BTreeSet::new());
        let (mut aside, mut elsewhere) = (BTreeSet::new(), BTreeSet::new());
        let mut out = Vec::<(BatchId, String)>::new();
        for operation in operations {
            match operation {
                Operation::Append => {
                    append_now(&mut spool, &line(next));
                    waiting.insert(line(next));
                    next += 1;
                }
                Operation::Late => {
                    let sealed = raw(&line(next)).seal(0);
                    let mut late = peer_batch("web", true);
                    late.number.seq = next as u64 + 1;
                    let late = PeerBatch { lane: Lane::Backlog, kept: StoredAs::Whole(sealed), ..late };
                    spool.transact(|transaction| transaction.take(&late)).unwrap();
                    waiting.insert(line(next));
                    next += 1;
                }
                Operation::Lease(lane) => {
                    for (leased, lines) in lease(&mut spool, lane, 20) {
                        for line in lines.split_inclusive('\n') {
                            prop_assert!(waiting.remove(line), "{line} was leased twice");
                        }
                        out.push((leased.first, lines));
                    }
                }
                Operation::Confirm(nth) if nth < out.len() => {
                    let (first, lines) = out.remove(nth);
                    let rows = spool.links[0].leases.end(key_of(first)).unwrap();
                    spool.transact(|transaction| transaction.settle(LINK, rows, &Verdict::Delivered)).unwrap();
                    held.extend(lines.split_inclusive('\n').map(str::to_owned));
                }
                Operation::SetAside(nth) if nth < out.len() => {
                    let (first, lines) = out.remove(nth);
                    let rows = spool.links[0].leases.end(key_of(first)).unwrap();
                    let verdict = Verdict::SetAside("loop".to_owned());
                    spool.transact(|transaction| transaction.settle(LINK, rows, &verdict)).unwrap();
                    aside.extend(lines.split_inclusive('\n').map(str::to_owned));
                }
                Operation::Retry => {
                    change(&mut spool, all_of("eu", ChangeAction::Retry));
                    waiting.append(&mut aside);
                }
                Operation::AppendElsewhere => {
                    append_many(&mut spool, next..next + 1, 1);
                    elsewhere.insert(line(next));
                    next += 1;
                }
                Operation::Move => {
                    change(&mut spool, all_of("archive", ChangeAction::MoveTo("eu".to_owned())));
                    waiting.append(&mut elsewhere);
                }
                Operation::Replay => {
                    let action = ChangeAction::Replay { confirmed_ms: Wall(0)..=Wall::MAX, pattern: None, only_once: false, until_now: false };
                    let selection = Selection::default();
                    change(&mut spool, Change { selection, action, is_dry_run: false });
                    waiting.append(&mut held);
                }
                Operation::GiveBack(nth) if nth < out.len() => {
                    let (first, lines) = out.remove(nth);
                    spool.links[0].leases.release(key_of(first));
                    waiting.extend(lines.split_inclusive('\n').map(str::to_owned));
                }
                Operation::BackOff(nth) if nth < out.len() => {
                    let (first, lines) = out.remove(nth);
                    spool.links[0].leases.back_off(key_of(first));
                    spool.links[0].leases.wake_blameless();
                    waiting.extend(lines.split_inclusive('\n').map(str::to_owned));
                }
                Operation::GrowOld(part) => {
                    #[expect(clippy::cast_possible_truncation, reason = "a few rows")]
                    let row = (part * spool.records.next_id.0 as f64) as i64;
                    spool.links[0].leases.grow_old(BatchId(row));
                }
                Operation::Reopen => {
                    drop(spool);
                    spool = Spool::open(config.clone(), Wall(0)).unwrap();
                    for (_, lines) in out.drain(..) {
                        waiting.extend(lines.split_inclusive('\n').map(str::to_owned));
                    }
                }
                _ => {}
            }
        }
        let resting = spool.links[0].leases.resting();
        for lane in Lane::ALL {
            for line in lines(&mut spool, lane).split_inclusive('\n') {
                prop_assert!(waiting.remove(line), "{line} was leased twice");
            }
        }
        let resting: usize = resting.iter().flat_map(BatchId::each).count();
        prop_assert_eq!(waiting.len(), resting, "{:?}", waiting);
    }
}

/// A link with per-site ordering. Each batch is one line that starts with `site number`.
struct BySite {
    spool: Spool,
    sent: [u64; 3],
    _dir: tempfile::TempDir,
}

impl BySite {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mut config = config(dir.path());
        config.links[0].is_by_site = true;
        Self { spool: Spool::open(config, Wall(0)).unwrap(), sent: [0; 3], _dir: dir }
    }

    fn append(&mut self, site: usize) {
        self.sent[site] += 1;
        let sealed = raw(&format!("{site} {} 1\n", self.sent[site])).seal(0);
        let number =
            Number { origin: "web".into(), epoch: Epoch([7; 16]), seq: 2 * self.sent.iter().sum::<u64>() };
        let batch = PeerBatch {
            number,
            hops: format!("s{site}"),
            kept: StoredAs::Whole(sealed),
            ..peer_batch("hub", true)
        };
        self.spool.transact(|transaction| transaction.take(&batch)).unwrap();
    }

    /// Leases the next batch as a source does.
    fn lease(&mut self) -> Option<(forwarder::LeaseKey, (usize, u64))> {
        let leases = Arc::clone(&self.spool.links[0].leases);
        let (key, batch) = (0..300).find_map(|_| {
            self.spool.read_ahead(LINK, leases.lane_to_lease(Lane::Backlog), at(0)).unwrap();
            leases.take_ready(Lane::Backlog)
        })?;
        let mut line = Vec::new();
        batch.append_lines(&mut line).unwrap();
        let fields = Vec::from_iter(str::from_utf8(&line).unwrap().split(' '));
        Some((key, (fields[0].parse().unwrap(), fields[1].parse().unwrap())))
    }

    fn confirm(&mut self, key: forwarder::LeaseKey) {
        let rows = self.spool.links[0].leases.end(key).unwrap();
        self.spool.transact(|transaction| transaction.settle(LINK, rows, &Verdict::Delivered)).unwrap();
    }
}

#[test]
fn a_site_does_not_wait_for_the_backlog_of_another() {
    let mut link = BySite::new();
    (0..50).for_each(|_| link.append(0));
    assert_eq!(link.lease().unwrap().1, (0, 1));
    [1, 0, 1].into_iter().for_each(|site| link.append(site));
    assert_eq!([(); 3].map(|()| link.lease().unwrap().1), [(1, 1), (1, 2), (0, 2)]);
}

#[test]
fn each_site_keeps_its_order_while_others_pass_and_sessions_end() {
    for seed in 0..10 {
        let (mut link, mut random) = (BySite::new(), fastrand::Rng::with_seed(seed));
        let (mut out, mut confirmed) = (std::collections::VecDeque::new(), [0; 3]);
        for step in 0.. {
            match if step < 300 { random.u8(..40) } else { 20 + 10 * u8::from(step % 2 == 0) } {
                0 => out
                    .drain(..)
                    .for_each(|(key, _)| forwarder::LeaseOwner::release(&*link.spool.links[0].leases, key)),
                1..16 => link.append(random.usize(..6).saturating_sub(3)),
                16..29 => out.extend(link.lease()),
                _ => {
                    let Some((key, (site, number))) = out.pop_front() else {
                        if step > 302 { break } else { continue }
                    };
                    confirmed[site] += 1;
                    assert_eq!(number, confirmed[site], "site {site} with seed {seed}");
                    link.confirm(key);
                }
            }
        }
        assert_eq!(confirmed, link.sent, "seed {seed}");
    }
}
