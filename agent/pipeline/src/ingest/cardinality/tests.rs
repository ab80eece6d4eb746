use std::ops::Range;

use forwarder::{ClockOffset, WallTime};
use line::validate_lines;

use super::*;

fn reading_at(seconds: i64) -> ClockReading {
    ClockReading { wall: WallTime(seconds * 1000), wall_offset: ClockOffset(0) }
}

fn tick_at(cardinality: &CardinalityTracker, seconds: &[i64]) {
    for &second in seconds {
        cardinality.tick(reading_at(second));
    }
}

/// Sends one line per number, substituting it for `#` in `name`. Returns how many lines are accepted.
fn send_series(cardinality: &CardinalityTracker, client: &str, name: &str, numbers: Range<u32>) -> u32 {
    let lines: String = numbers
        .map(|number| name.replace('#', &number.to_string()) + " 1\n")
        .collect();
    let mut validated_lines = ValidatedLines::default();
    validate_lines(lines.as_bytes(), 1_700_000_000, &mut validated_lines);

    cardinality.count_and_limit_series(
        &LineSenderIdentity { input: InputKind::Graphite, peer: client.into() },
        &mut validated_lines,
    );
    assert!(
        validated_lines
            .rejected
            .iter()
            .all(|rejection| rejection.reason == RejectionReason::TooManySeries)
    );
    validated_lines.valid_count()
}

fn counts(tallies: &[CardinalityTallyView]) -> Vec<(&str, u32, u32)> {
    tallies
        .iter()
        .map(|tally| (&*tally.name, tally.series, tally.new_series))
        .collect()
}

#[test]
fn the_client_and_the_prefix_that_grow_come_first() {
    let cardinality = CardinalityTracker::default();
    send_series(&cardinality, "large", "servers.web#.load", 0..9000);
    tick_at(&cardinality, &[300, 600]);

    send_series(&cardinality, "large", "servers.web#.load", 0..9000);
    send_series(&cardinality, "app", "app.requests.user.#.count", 0..3000);
    send_series(&cardinality, "rest", "hits;site=a;user=#", 0..2000);

    let CardinalityView { known, clients, prefixes, .. } = cardinality.view();
    assert_eq!(known, 14_000);
    assert_eq!(counts(&clients), [("app", 3000, 3000), ("rest", 2000, 2000), ("large", 9000, 0)]);
    assert_eq!(counts(&prefixes), [("app", 3000, 3000), ("hits", 2000, 2000), ("servers", 9000, 0)]);
    let growing: Vec<_> = clients.iter().map(|client| client.growing.as_deref()).collect();
    assert_eq!(growing, [Some("app.requests.user."), Some("hits;site=a;user="), None]);
}

#[test]
fn a_client_at_its_limit_keeps_its_known_series_and_regains_quota_when_they_stop() {
    let cardinality = CardinalityTracker::default();
    cardinality.set_per_client_limit(Some(100));
    assert_eq!(send_series(&cardinality, "web", "a.#", 0..150), 100);
    assert_eq!(send_series(&cardinality, "db", "b.#", 0..100), 100);
    assert_eq!(cardinality.view().clients[0].refused_metrics, 50);

    cardinality.set_per_client_limit(Some(10));
    assert_eq!(cardinality.view().clients[0].refused_metrics, 0, "changing the limit clears the problem");

    cardinality.tick(reading_at(SECONDS_PER_DAY));
    assert_eq!(send_series(&cardinality, "web", "new.#", 0..5), 0, "midnight frees no quota");
    assert_eq!(send_series(&cardinality, "db", "b.#", 0..150), 100);

    cardinality.tick(reading_at(2 * SECONDS_PER_DAY));
    assert_eq!(
        ["web", "db"].map(|client| send_series(&cardinality, client, &format!("{client}.#"), 0..50)),
        [10, 0]
    );
}

#[tokio::test]
async fn known_series_pass_after_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let before = CardinalityTracker::default();
    before.load_or_start_learning(dir.path(), false, reading_at(0)).await;
    for numbers in [0..50, 50..100] {
        send_series(&before, "web", "a.#", numbers);
        before.save(dir.path()).await.unwrap();
    }

    let after = CardinalityTracker::default();
    after
        .load_or_start_learning(dir.path(), true, reading_at(SECONDS_PER_DAY))
        .await;
    after.set_per_client_limit(Some(10));
    assert_eq!(send_series(&after, "web", "a.#", 0..150), 100);
    assert_eq!(counts(&after.view().clients), [("web", 100, 0)]);
}

#[tokio::test]
async fn an_upgraded_agent_learns_its_series_before_it_rejects_any() {
    let dir = tempfile::tempdir().unwrap();
    for _restart in 0..2 {
        let cardinality = CardinalityTracker::default();
        cardinality
            .load_or_start_learning(dir.path(), true, reading_at(0))
            .await;
        cardinality.set_per_client_limit(Some(10));
        assert_eq!(send_series(&cardinality, "web", "a.#", 0..100), 100);
        assert_eq!(counts(&cardinality.view().clients), [("web", 100, 0)]);

        cardinality.save(dir.path()).await.unwrap();
        cardinality.tick(reading_at(15 * 60));
        assert_eq!(send_series(&cardinality, "web", "a.#", 0..150), 100);
    }
}

/// Each of the `hosts` sends this many `series` under `prefix`. Returns the clients, series and prefix of the spike.
fn send_from_hosts(
    cardinality: &CardinalityTracker,
    hosts: Range<u32>,
    prefix: &str,
    series: u32,
) -> Option<(u64, u32, Option<String>)> {
    for host in hosts {
        send_series(cardinality, &format!("10.0.0.{host}"), &format!("{prefix}.h{host}.#"), 0..series);
    }

    let spike = cardinality.view().fleet_spike?;
    Some((spike.clients, spike.new_series, spike.growing))
}

#[test]
fn a_bad_deploy_at_a_small_site_is_a_spike() {
    let cardinality = CardinalityTracker::default();
    send_from_hosts(&cardinality, 0..100, "collectd", 10);
    tick_at(&cardinality, &[300, 600]);

    assert_eq!(send_from_hosts(&cardinality, 0..100, "app", 200), Some((100, 20_000, None)));
}

#[test]
fn a_spike_across_many_clients_is_reported_but_a_new_site_is_not() {
    let cardinality = CardinalityTracker::default();
    send_series(&cardinality, "test", "hello", 0..1);
    tick_at(&cardinality, &[0, 300, 3600]);

    assert_eq!(send_from_hosts(&cardinality, 0..100, "collectd", 300), None);
    assert_eq!(
        send_from_hosts(&cardinality, 100..110, "app.user", 3000),
        Some((10, 30_000, Some("app.user.".to_owned())))
    );

    tick_at(&cardinality, &[4000, 4500]);
    assert_eq!(send_from_hosts(&cardinality, 0..120, "collectd", 300), None, "a few new hosts");
    assert_eq!(send_from_hosts(&cardinality, 0..100, "app.order", 200), Some((120, 26_000, None)));
}

#[test]
fn an_expected_client_causes_no_spike_but_keeps_its_limit() {
    let cardinality = CardinalityTracker::default();
    let text = "mesh: m\nagents: { a: { serve: true, expected_senders: { new_series: 10.0.0.0/29 } } }";
    let topology = topology::Topology::parse(text).unwrap();
    cardinality
        .set_clients_expected_to_grow(topology.agent("a").unwrap().expected_senders.new_series.clone());
    cardinality.set_per_client_limit(Some(11_000));

    assert_eq!(send_from_hosts(&cardinality, 0..7, "ci", 3000), None);
    assert_eq!(send_from_hosts(&cardinality, 7..9, "ci", 11_500), None);

    let clients = cardinality.view().clients;
    let top =
        [&clients[0], &clients[1]].map(|client| (&*client.name, client.is_spiking(), client.refused_metrics));
    assert_eq!(top, [("10.0.0.8", true, 500), ("10.0.0.7", false, 500)]);
}

#[tokio::test]
#[ignore = "slow; tests/run includes it"]
async fn limits_and_spikes_work_with_millions_of_series_also_after_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let before = CardinalityTracker::default();
    send_from_hosts(&before, 0..200, "a", 10_000);
    before.save(dir.path()).await.unwrap();

    let after = CardinalityTracker::default();
    after.load_or_start_learning(dir.path(), true, reading_at(0)).await;
    after.set_per_client_limit(Some(20_000));

    assert_eq!(send_series(&after, "flood", "b.#", 0..30_000), 20_000);
    assert_eq!(send_series(&after, "flood", "a.h199.#", 0..10_000), 10_000, "known series pass");
    assert!(after.view().clients[0].is_spiking());
    assert_eq!(after.view().known, 2_020_000);
}

#[test]
fn a_stale_marker_is_not_a_new_series() {
    let cardinality = CardinalityTracker::default();
    cardinality.set_per_client_limit(Some(2));

    assert_eq!(send_series(&cardinality, "a", "m#", 0..3), 2);
    assert_eq!(send_series(&cardinality, "a", "m#;packetboat%bits=|7ff0000000000002", 0..3), 2);
}
