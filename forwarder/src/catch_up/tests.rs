use std::sync::atomic::{AtomicI64, Ordering};

use tokio::time::sleep_until;

use super::*;
use crate::clock::{TimeRange, WallTime};

const START_MS: i64 = 1_800_000_000_000;

/// A pacer whose clock follows Tokio's.
struct Link {
    pacer: CatchUpPacer,
    now_ms: Arc<AtomicI64>,
    started_at: Instant,
    is_ordered: bool,
}

impl Link {
    fn new(policy: CatchUpPolicy) -> Self {
        let now_ms = Arc::new(AtomicI64::new(START_MS));
        let pacer = CatchUpPacer::new(Clock::manual(Arc::clone(&now_ms)));
        pacer.set_policy(policy);
        Self { pacer, now_ms, started_at: Instant::now(), is_ordered: false }
    }

    /// Returns the seconds that `batches` take.
    async fn send(&self, lane: Lane, batches: impl IntoIterator<Item = AcceptedBatch>) -> u64 {
        let started_at = Instant::now();
        for batch in batches {
            while let Some(time) = self.pacer.paused_until(lane) {
                sleep_until(time).await;
            }
            self.now_ms
                .store((WallTime(START_MS) + self.started_at.elapsed()).0, Ordering::Relaxed);
            self.pacer.charge(lane, &batch);
        }
        started_at.elapsed().as_secs()
    }

    /// Returns the seconds that a replay of ten minutes takes.
    async fn replay(&self, lines_per_second: u64, further_breaks: u32) -> u64 {
        let started_at = Instant::now();
        for _ in 0..6000 {
            while !self.pacer.may_replay() {
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
            self.pacer.charge_replay(ReplayedLines {
                lines: lines_per_second / 10,
                accepted_seconds: 0.1,
                total_lines: 600 * lines_per_second,
                further_breaks,
                is_ordered: self.is_ordered,
            });
        }
        started_at.elapsed().as_secs()
    }
}

/// The batches that `site` has accepted in the last `seconds`, in a report of `lines` every `interval`.
fn backlog(site: &str, seconds: i64, interval: usize, lines: u64) -> Vec<AcceptedBatch> {
    let mut batches = Vec::new();
    for second in (-seconds..0).step_by(interval) {
        let batch = AcceptedBatch {
            site: site.into(),
            accepted_at: TimeRange::from_instant(WallTime(START_MS + 1000 * second)),
            lines: lines.min(1000),
            ..AcceptedBatch::default()
        };
        batches.extend(vec![batch; usize::try_from(lines.div_ceil(1000)).unwrap()]);
    }
    batches
}

#[track_caller]
fn assert_about(seconds: u64, expected: u64) {
    assert!(seconds.abs_diff(expected) <= expected / 10 + 2, "{seconds} s instead of {expected} s");
}

#[tokio::test(start_paused = true)]
async fn a_backlog_takes_as_long_as_its_acceptance_unless_it_is_small() {
    for (interval, lines, expected_seconds) in
        [(1, 10_000, 600), (60, 600_000, 540), (1, 100, 60), (600, 1_000_000, 0)]
    {
        let link = Link::new(CatchUpPolicy::Graphite);
        assert_about(link.send(Lane::Backlog, backlog("us", 600, interval, lines)).await, expected_seconds);
    }
}

#[tokio::test(start_paused = true)]
async fn sites_and_competing_consumers_share_one_pace() {
    let mut batches = backlog("us", 600, 1, 10_000);
    batches.extend(backlog("asia", 600, 1, 2000));
    batches.sort_by_key(|batch| batch.accepted_at.last);

    let link = Link::new(CatchUpPolicy::Graphite);
    assert_about(link.send(Lane::Backlog, batches.into_iter().step_by(2)).await, 600);
}

#[tokio::test(start_paused = true)]
async fn a_queue_of_old_fresh_metrics_is_read_at_twice_the_normal_rate() {
    let link = Link::new(CatchUpPolicy::Graphite);
    let batches = backlog("us", 1200, 1, 5000).into_iter().take(600 * 5);
    assert_about(link.send(Lane::Fresh, batches).await, 300);
    assert!(link.pacer.status().fresh_delay.is_some());
}

#[tokio::test(start_paused = true)]
async fn a_site_with_a_slow_clock_is_not_delayed() {
    let link = Link::new(CatchUpPolicy::Graphite);
    for report in backlog("us", 3600, 1, 10_000).chunks(10).take(600) {
        assert_eq!(link.send(Lane::Fresh, report.to_vec()).await, 0);
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    assert!(!link.pacer.status().is_holding_back);
}

/// The copies of a replay arrive like this. A delay would make the replay wait, which would widen the next gap.
#[tokio::test(start_paused = true)]
async fn a_backlog_that_arrives_at_its_own_pace_is_not_delayed_again() {
    let link = Link::new(CatchUpPolicy::Graphite);
    for report in backlog("us", 100, 10, 20_000).chunks(20) {
        assert_eq!(link.send(Lane::Backlog, report.to_vec()).await, 0);
        tokio::time::sleep(Duration::from_secs(10)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn feedback_replaces_the_default_pace_and_a_full_cache_stops_replays() {
    let link = Link::new(CatchUpPolicy::Graphite);
    link.pacer
        .set_feedback(Some(CacheFeedback { extra_rate: Some(50_000.0), is_cache_full: false }));
    assert_about(link.send(Lane::Backlog, backlog("us", 600, 1, 10_000)).await, 120);
    assert_about(link.pacer.status().extra_rate.unwrap(), 50_000);

    link.pacer
        .set_feedback(Some(CacheFeedback { extra_rate: Some(1000.0), is_cache_full: true }));
    assert!(!link.pacer.may_replay());
}

#[tokio::test(start_paused = true)]
async fn a_replay_runs_at_half_speed_and_slower_after_further_breaks() {
    for (rate, further_breaks, expected_seconds) in
        [(10_000, 0, 1200), (10_000, 1, 1800), (10_000, 99, 6000), (100, 0, 60)]
    {
        assert_about(Link::new(CatchUpPolicy::Graphite).replay(rate, further_breaks).await, expected_seconds);
    }
    assert_eq!(Link::new(CatchUpPolicy::Unpaced).replay(10_000, 0).await, 0);
}

#[tokio::test(start_paused = true)]
async fn a_burst_is_spread_over_the_contact_and_ends_with_its_allowance() {
    let link = Link::new(CatchUpPolicy::Graphite);
    link.pacer
        .allow_burst(Burst { speed: 5.0, seconds: 500.0, is_tentative: false });
    assert_about(link.send(Lane::Backlog, backlog("us", 600, 1, 10_000)).await, 200);
}

#[tokio::test(start_paused = true)]
async fn a_tentative_burst_is_short_and_needs_a_next_hop_that_buffers_it() {
    for (policy, expected_seconds) in
        [(CatchUpPolicy::Graphite, 300), (CatchUpPolicy::Buffered { granted_rate: 0 }, 213)]
    {
        let link = Link::new(policy);
        link.pacer
            .allow_burst(Burst { speed: 30.0, seconds: 500.0, is_tentative: true });
        assert_about(link.send(Lane::Backlog, backlog("us", 300, 1, 10_000)).await, expected_seconds);
    }
}

#[tokio::test(start_paused = true)]
async fn the_backlog_of_an_intermittent_site_is_faster_only_while_fresh_metrics_are_missing() {
    // The site reports once a minute, so its fresh metrics come in bursts.
    for (fresh_lines_per_minute, expected_seconds) in [(0, 1990..2010), (600_000, 2900..6100)] {
        let link = Link::new(CatchUpPolicy::Graphite);
        let mut batches = backlog("us", 3000, 1, 10_000);
        for batch in &mut batches {
            batch.is_from_intermittent_link = true;
        }

        let send_fresh = async {
            loop {
                tokio::time::sleep(Duration::from_secs(60)).await;
                let accepted_at = TimeRange::from_instant(WallTime(link.now_ms.load(Ordering::Relaxed)));
                let batch = AcceptedBatch {
                    accepted_at,
                    lines: fresh_lines_per_minute,
                    ..AcceptedBatch::default()
                };
                link.pacer.charge(Lane::Fresh, &batch);
            }
        };
        tokio::select! {
            seconds = link.send(Lane::Backlog, batches) => assert!(expected_seconds.contains(&seconds), "{seconds}"),
            () = send_fresh => {}
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_bandwidth_budget_delays_only_a_catch_up_that_it_cannot_harm() {
    let expiring = SpoolPressure {
        expiring: Duration::from_secs(600),
        ..SpoolPressure::default()
    };
    for (connected_seconds_ago, pressure, is_delayed) in
        [(0, SpoolPressure::default(), true), (30, SpoolPressure::default(), false), (0, expiring, false)]
    {
        let link = Link::new(CatchUpPolicy::Unpaced);
        let budget = BandwidthBudget::new(8000);
        link.pacer.set_bandwidth_budget(Some(budget.clone()));
        link.pacer.on_spool_pressure(pressure);
        link.now_ms
            .store(START_MS - 1000 * connected_seconds_ago, Ordering::Relaxed);
        link.pacer.on_connected();

        link.send(Lane::Backlog, backlog("us", 10, 10, 1000)).await;
        budget.charge(Lane::Backlog, 10_000);

        assert_eq!(link.pacer.paused_until(Lane::Backlog).is_some(), is_delayed);
        assert_eq!(link.pacer.status().limit == Some(CatchUpLimit::Bandwidth), is_delayed);
        assert_eq!(link.pacer.paused_until(Lane::Fresh), None);
    }
}

#[tokio::test(start_paused = true)]
async fn an_ordered_link_paces_its_replays_itself() {
    for (extra_rate, expected_seconds) in [(None, 1200), (Some(20_000.0), 300)] {
        let link = Link { is_ordered: true, ..Link::new(CatchUpPolicy::Graphite) };
        link.pacer
            .set_feedback(Some(CacheFeedback { extra_rate, is_cache_full: false }));
        assert_about(link.replay(10_000, 0).await, expected_seconds);
        assert_about(link.pacer.status().extra_rate.unwrap(), 6_000_000 / expected_seconds);
    }
}

#[tokio::test(start_paused = true)]
async fn a_backlog_that_is_out_of_order_still_moves_at_the_normal_rate() {
    let link = Link::new(CatchUpPolicy::Graphite);
    let accepted_at = TimeRange::from_instant(WallTime(START_MS));
    link.pacer
        .charge(Lane::Fresh, &AcceptedBatch { accepted_at, lines: 60 * 10_000, ..AcceptedBatch::default() });

    let batches = backlog("us", 200, 1, 1000);
    let interleaved = batches[..50]
        .iter()
        .zip(&batches[150..])
        .flat_map(|(a, b)| [a.clone(), b.clone()]);
    assert_about(link.send(Lane::Backlog, interleaved).await, 11);
}

#[tokio::test(start_paused = true)]
async fn a_backlog_near_a_limit_may_not_grow() {
    let link = Link::new(CatchUpPolicy::Graphite);
    let batches = backlog("us", 600, 1, 10_000);
    link.send(Lane::Backlog, batches[..100].to_vec()).await;

    for lines in [5_000_000, 5_500_000] {
        link.pacer
            .on_spool_pressure(SpoolPressure { lines_near_limit: Some(lines), ..SpoolPressure::default() });
    }
    assert_eq!(link.send(Lane::Backlog, batches[100..600].to_vec()).await, 0);
    assert_about(link.send(Lane::Backlog, batches[600..1100].to_vec()).await, 50);
}

#[tokio::test(start_paused = true)]
async fn remote_write_requests_catch_up_ten_times_as_fast_as_they_were_accepted_and_lines_are_exempt() {
    let policy = CatchUpPolicy::RemoteWrite { protects_broker: true };
    for (samples_per_scrape, expected_seconds) in [(1_500_000, 60), (30_000, 24)] {
        let mut batches = backlog("us", 600, 15, samples_per_scrape);
        assert_eq!(Link::new(policy).send(Lane::Fresh, batches.clone()).await, 0);

        for batch in &mut batches {
            batch.is_request = true;
        }
        assert_about(Link::new(policy).send(Lane::Fresh, batches).await, expected_seconds);
    }
    assert_about(Link::new(policy).replay(10_000, 0).await, 60);
}
