use std::collections::VecDeque;

use tokio::time::advance;

use super::*;
use crate::batch::{BatchOrigin, Epoch};

const STEP: Duration = Duration::from_millis(100);
const STEPS_PER_SECOND: u64 = 10;
const BATCH_LINES: u64 = 100;

fn pacer(policy: CatchUpPolicy, floor: f64, readers: u32) -> CatchUpPacer {
    let pacer = CatchUpPacer::new("eu");
    pacer.configure(PaceSettings { policy, floor, readers, ..PaceSettings::default() });
    pacer
}

/// A link with steady senders.
struct Link {
    pacer: CatchUpPacer,
    rate: u64,
    backlog_lines: u64,
    /// The messages that it has sent.
    messages: VecDeque<(BatchOrigin, u64)>,
}

impl Link {
    /// A link that has been running for ten minutes.
    async fn new(policy: CatchUpPolicy, rate: u64) -> Self {
        let mut link = Self {
            pacer: pacer(policy, 1000.0, 1),
            rate,
            backlog_lines: 0,
            messages: VecDeque::new(),
        };
        for _ in 0..600 * STEPS_PER_SECOND {
            link.step().await;
        }
        link.messages.clear();
        link
    }

    fn send(&mut self, traffic: Traffic, lane: Lane, lines: u64) {
        let origin = BatchOrigin {
            hops: vec!["us".into()],
            lane,
            pace: Some(self.pacer.charge_batch(traffic, lane, lines)),
            ..BatchOrigin::new("us", Epoch([7; 16]))
        };
        self.messages.push_back((origin, lines));
    }

    async fn step(&mut self) {
        advance(STEP).await;
        self.pacer.on_accepted(Lane::Fresh, self.rate / STEPS_PER_SECOND);
        self.send(Traffic::Fresh, Lane::Fresh, self.rate / STEPS_PER_SECOND);

        while self.backlog_lines > 0 && self.pacer.paused_until(Traffic::Backlog).is_none() {
            self.backlog_lines -= BATCH_LINES;
            self.send(Traffic::Backlog, Lane::Backlog, BATCH_LINES);
        }
    }

    /// Returns the seconds that a backlog of `lines` takes.
    async fn catch_up(&mut self, lines: u64) -> u64 {
        let started_at = Instant::now();
        self.backlog_lines = lines;
        while self.backlog_lines > 0 {
            self.step().await;
        }
        started_at.elapsed().as_secs()
    }

    /// Returns the seconds that a replay of `lines` takes.
    async fn replay(&mut self, mut lines: u64, cause: ReplayCause) -> u64 {
        let started_at = Instant::now();
        while lines > 0 {
            if self.backlog_lines == 0 && self.pacer.may_replay() {
                self.backlog_lines = lines.min(1000);
                lines -= self.backlog_lines;
                self.pacer.charge_replay(self.backlog_lines, cause);
            }
            self.step().await;
        }
        started_at.elapsed().as_secs()
    }
}

/// Lets the `readers` take turns at `messages`, as fast as their pacers allow. Returns the seconds that this takes.
async fn read(readers: &[CatchUpPacer], messages: VecDeque<(BatchOrigin, u64)>) -> u64 {
    let started_at = Instant::now();
    for ((origin, lines), reader) in messages.into_iter().zip(readers.iter().cycle()) {
        let message = reader.on_message(Some(&origin), lines);
        while let Some(time) = reader.paused_until(message.traffic) {
            tokio::time::sleep_until(time).await;
        }
        reader.charge_message(message);
    }
    started_at.elapsed().as_secs()
}

#[track_caller]
fn assert_about(seconds: u64, expected: u64) {
    assert!(seconds.abs_diff(expected) <= expected / 15 + 1, "{seconds} s instead of {expected} s");
}

#[tokio::test(start_paused = true)]
async fn a_backlog_gets_the_usual_rate_or_the_floor() {
    for (rate, expected_seconds) in [(5000, 120), (100, 600)] {
        assert_about(Link::new(CatchUpPolicy::Default, rate).await.catch_up(600_000).await, expected_seconds);
    }
}

#[tokio::test(start_paused = true)]
async fn a_backlog_keeps_the_rate_of_its_acceptance_after_the_senders_have_stopped() {
    let mut link = Link::new(CatchUpPolicy::Default, 0).await;
    link.pacer.observe_backlog(BacklogState {
        lines: 1_000_000,
        accepted_within: Some(Duration::from_secs(200)),
        ..BacklogState::default()
    });
    assert_about(link.catch_up(1_000_000).await, 100);
}

#[tokio::test(start_paused = true)]
async fn a_backlog_moves_although_the_fresh_metrics_exceed_the_pace() {
    let mut link = Link::new(CatchUpPolicy::Default, 1000).await;
    link.rate = 10_000;
    assert!(link.catch_up(10_000).await < 50);
}

#[tokio::test(start_paused = true)]
async fn a_replay_gets_half_of_the_usual_rate_or_the_floor_and_a_precaution_less() {
    for policy in [CatchUpPolicy::Default, CatchUpPolicy::ReplaysOnly] {
        for (rate, expected_seconds) in [(5000, 240), (100, 600)] {
            assert_about(
                Link::new(policy, rate).await.replay(600_000, ReplayCause::Loss).await,
                expected_seconds,
            );

            let seconds = Link::new(policy, rate)
                .await
                .replay(600_000, ReplayCause::Precaution)
                .await;
            assert_about(seconds, expected_seconds * 5 / 2);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_reader_delays_nothing_that_arrives_as_it_is_sent() {
    let mut link = Link::new(CatchUpPolicy::Default, 5000).await;
    let reader = [pacer(CatchUpPolicy::Default, 1000.0, 1)];
    link.backlog_lines = 600_000;

    for step in 0..2000 {
        if step == 500 {
            link.rate *= 10;
        }
        link.step().await;

        let started_at = Instant::now();
        read(&reader, std::mem::take(&mut link.messages)).await;
        assert!(started_at.elapsed() <= STEP, "step {step}");
    }
}

#[tokio::test(start_paused = true)]
async fn any_number_of_readers_drain_a_queue_at_twice_the_usual_rate() {
    for (listed_readers, running_readers) in [(1, 1), (2, 2), (3, 3), (3, 1)] {
        let mut link = Link::new(CatchUpPolicy::Default, 5000).await;
        for _ in 0..600 * STEPS_PER_SECOND {
            link.step().await;
        }

        let readers: Vec<_> = (0..running_readers)
            .map(|_| pacer(CatchUpPolicy::Default, 1000.0, listed_readers))
            .collect();
        assert_about(read(&readers, link.messages).await, 300);
    }
}

#[tokio::test(start_paused = true)]
async fn a_pile_of_messages_from_a_script_does_not_speed_up_those_of_the_sites() {
    let mut link = Link::new(CatchUpPolicy::Default, 5000).await;
    for _ in 0..200 * STEPS_PER_SECOND {
        link.step().await;
    }

    let reader = pacer(CatchUpPolicy::Default, 1000.0, 1);
    let message = reader.on_message(None, 1_000_000);
    assert_eq!(reader.paused_until(message.traffic), None);
    reader.charge_message(message);
    assert_about(read(&[reader], link.messages).await, 100);
}

#[tokio::test(start_paused = true)]
async fn a_reader_paces_the_backlog_of_a_sender_that_does_not() {
    let mut link = Link::new(CatchUpPolicy::ReplaysOnly, 5000).await;
    assert_eq!(link.catch_up(1_000_000).await, 0);
    assert_about(read(&[pacer(CatchUpPolicy::Default, 1000.0, 1)], link.messages).await, 100);
}

#[tokio::test(start_paused = true)]
async fn feedback_replaces_the_default_pace_and_a_full_cache_stops_replays() {
    let mut link = Link::new(CatchUpPolicy::Default, 2000).await;
    link.pacer
        .set_feedback(Some(CacheFeedback { extra_rate: Some(10_000.0), is_cache_full: false }));
    assert_about(link.catch_up(1_000_000).await, 100);

    link.pacer
        .set_feedback(Some(CacheFeedback { extra_rate: None, is_cache_full: true }));
    assert!(!link.pacer.may_replay());
    assert_eq!(link.pacer.status().limit, Some(CatchUpLimit::CacheFull));
}

#[tokio::test(start_paused = true)]
async fn a_bandwidth_budget_delays_a_catch_up_but_not_a_spill() {
    let pacer = CatchUpPacer::default();
    let budget = BandwidthBudget::new(1000);
    pacer.set_bandwidth_budget(Some(budget.clone()));
    budget.charge(Lane::Backlog, 100_000);

    pacer.observe_backlog(BacklogState::default());
    assert_eq!(pacer.paused_until(Traffic::Backlog), None);

    pacer.on_connected();
    assert!(pacer.paused_until(Traffic::Backlog).is_some());
    assert_eq!(pacer.status().limit, Some(CatchUpLimit::Bandwidth));
}

#[tokio::test(start_paused = true)]
async fn a_backlog_near_a_limit_may_not_grow() {
    let mut link = Link::new(CatchUpPolicy::Default, 100).await;
    link.backlog_lines = 1_000_000;
    link.step().await;

    let near_limit = |lines| BacklogState { lines, is_near_limit: true, ..BacklogState::default() };
    link.pacer.observe_backlog(near_limit(100_000));
    link.pacer.observe_backlog(near_limit(150_000));

    let lines_before = link.backlog_lines;
    link.step().await;
    assert_eq!(lines_before - link.backlog_lines, 50_000);
}

#[tokio::test(start_paused = true)]
async fn remote_write_requests_catch_up_at_ten_times_the_usual_rate() {
    let mut link = Link::new(CatchUpPolicy::RemoteWrite { protects_broker: true }, 10_000).await;
    assert_about(link.catch_up(9_000_000).await, 100);
}
