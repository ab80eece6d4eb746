//! Tests of the pure core. Times are in seconds after [`START`].

use std::collections::BTreeMap;

use forwarder::remote_write::protobuf::{put_message_field, put_nonzero_varint_field};
use forwarder::remote_write::{RemoteWriteItem, RemoteWriteParser, RemoteWriteVersion};
use proptest::prelude::*;
use topology::Topology;

use super::*;

/// A full hour.
const START: i64 = 1_800_000_000;
const MINUTE: Duration = Duration::from_secs(60);
const SUM: &str = "{ match: 'web.*.*', every: 1m, wait: 30s, outputs: { sum: all.$2 }, keep_inputs: false }";

/// An aggregator, and everything that it has passed on.
#[derive(Default)]
struct Fixture {
    aggregator: Aggregator,
    buckets: BTreeMap<Bucket, MergedBucket>,
    forwarded_names: Vec<String>,
    dead_letter_reasons: Vec<String>,
    /// The time of the last tick.
    ticked_at: Option<i64>,
}

fn time(seconds: i64) -> WallTime {
    WallTime((START + seconds) * 1000)
}

fn settings(agent_keys: &str) -> AggregationSettings {
    let mesh =
        Topology::parse(&format!("mesh: m\nqueues: [/queue/other]\nagents: {{ a: {{ {agent_keys} }} }}"))
            .unwrap();
    AggregationSettings::new(&mesh.agents[0], &mesh.queues)
}

fn no_points(input: InputKind, now: i64) -> CollectedPoints {
    CollectedPoints::new(&LineSenderIdentity { input, peer: "10.0.0.1".into() }, 0, time(now))
}

impl Fixture {
    fn new(aggregates: &str) -> Self {
        let mut fixture = Self::default();
        fixture.reload(aggregates);
        fixture
    }

    fn reload(&mut self, aggregates: &str) {
        self.aggregator
            .reconfigure(&settings(&format!("aggregates: [{aggregates}]")));
    }

    fn run_until(&mut self, now: i64) {
        self.tick_until(now, false);
    }

    fn tick_until(&mut self, now: i64, is_blocked: bool) {
        let first = self.ticked_at.map_or(now, |ticked_at| now.min(ticked_at + 1));
        for second in first..=now {
            self.aggregator
                .tick(&[], BTreeSet::from_iter(is_blocked.then_some(0)), false, time(second));
        }
        self.ticked_at = Some(now);
    }

    /// Whether the minute that starts at `start` is closed at `now`.
    fn is_closed_at(&mut self, start: i64, now: i64) -> bool {
        self.run_until(now);
        let bucket = Bucket::containing(START + start, MINUTE);
        if self.aggregator.is_due(bucket, time(now)) {
            self.aggregator.close(bucket);
        }
        self.aggregator.is_closed(bucket)
    }

    fn send(&mut self, name_and_value: &str, timestamp: i64, now: i64) {
        self.run_until(now);
        self.collect(name_and_value, timestamp, now);
    }

    fn collect(&mut self, name_and_value: &str, timestamp: i64, now: i64) {
        let mut lines = ValidatedLines::default();
        line::validate_lines(
            format!("{name_and_value} {}.9\n", START + timestamp).as_bytes(),
            START,
            &mut lines,
        );

        let mut points = no_points(InputKind::Graphite, now);
        self.aggregator.collect_lines(&mut lines, &mut points);
        self.forwarded_names
            .extend(lines.names().map(|name| name.escape_ascii().to_string()));
        self.commit(points);
    }

    fn commit(&mut self, points: CollectedPoints) {
        self.dead_letter_reasons
            .extend(points.dead_letters.iter().map(|letter| letter.reason.to_string()));
        for fragment in points.records.into_fragments() {
            let merged = self.buckets.entry(fragment.bucket).or_default();
            assert!(merged.merge_records(&fragment.into_records().unwrap()));
        }
    }

    fn take_results(&mut self) -> Vec<String> {
        let mut results = Vec::new();
        for (bucket, merged) in std::mem::take(&mut self.buckets) {
            let lines = merged.into_results(bucket).remove("").unwrap_or_default();
            for line in str::from_utf8(&lines).unwrap().lines() {
                let (name_and_value, timestamp) = line.rsplit_once(' ').unwrap();
                results.push(format!("{name_and_value} {}", timestamp.parse::<i64>().unwrap() - START));
            }
        }
        results
    }
}

const ALL_FUNCTIONS: &str = "{ match: 'in.*', every: 1m, outputs: { sum: sum, count: count, min: min, max: max, avg: avg, \
    range: range, stddev: stddev, variance: variance, last: last } }";

#[test]
fn computes_every_function() {
    let mut fixture = Fixture::new(ALL_FUNCTIONS);
    for point in ["in.a 7", "in.b +3.", "other 100"] {
        fixture.send(point, 0, 0);
    }

    let expected =
        ["sum 10", "count 2", "min 3", "max 7", "avg 5", "range 4", "stddev 2", "variance 4", "last 3"];
    assert_eq!(fixture.take_results(), expected.map(|result| format!("{result} 0")));
    assert_eq!(fixture.forwarded_names, ["in.a", "in.b", "other"]);
}

#[test]
fn large_values_keep_their_precision() {
    let mut fixture = Fixture::new("{ match: '*', every: 1m, outputs: { stddev: $1.stddev, max: $1.max } }");
    for point in ["a 1000000000001", "a 1000000000003", "b 1e300"] {
        fixture.send(point, 0, 0);
    }
    assert_eq!(
        fixture.take_results(),
        ["a.max 1000000000003 0", "b.max 1e300 0", "a.stddev 1 0", "b.stddev 0 0"]
    );
}

#[test]
fn buckets_follow_the_timestamps() {
    for (position, offset) in [("start", 0), ("middle", 30), ("end", 60)] {
        let mut fixture = Fixture::new(&SUM.replace("every", &format!("timestamp: {position}, every")));
        fixture.send("web.a.hits 1", 60, 70);
        fixture.send("web.a.hits 2", 0, 70);
        fixture.send("web.b.hits;rack=1 4", 59, 70);

        assert_eq!(
            fixture.take_results(),
            [format!("all.hits 6 {offset}"), format!("all.hits 1 {}", 60 + offset)]
        );
        assert!(fixture.forwarded_names.is_empty());
    }
}

#[test]
fn a_skipped_point_is_forwarded() {
    for keeps_inputs in [true, false] {
        let mut fixture = Fixture::new(&SUM.replace("false", &keeps_inputs.to_string()));
        fixture.send("web.a.hits 1", 0, 89);
        fixture.send("web.a.hits 2", 0, 90);
        fixture.send("web.a.hits 4", 390, 90);
        fixture.send("web.a.hits 8", 391, 90);

        assert_eq!(fixture.take_results(), ["all.hits 1 0", "all.hits 4 360"]);
        let totals: Vec<_> = fixture
            .aggregator
            .view()
            .unwrap()
            .skipped
            .iter()
            .map(|points| points.total)
            .collect();
        assert_eq!(totals, [1, 1, 0, 0, 0]);
        assert_eq!(fixture.forwarded_names.len(), if keeps_inputs { 4 } else { 2 });
        assert!(fixture.dead_letter_reasons.is_empty());
    }
}

#[test]
fn the_default_wait_covers_a_sender_that_is_one_round_behind() {
    let mut fixture = Fixture::new(&SUM.replace("wait: 30s, ", ""));
    fixture.send("web.a.hits 1", 59, 59);
    fixture.send("web.b.hits 2", 59, 125);
    assert_eq!(fixture.take_results(), ["all.hits 3 0"]);
}

#[test]
fn the_wait_stands_still_during_backpressure() {
    let mut fixture = Fixture::new(SUM);
    fixture.send("web.a.hits 1", 0, 70);
    fixture.tick_until(1000, true);

    // The senders get 70 seconds to return, and 19 seconds of the wait are left.
    assert!(!fixture.is_closed_at(0, 1089));
    assert!(fixture.is_closed_at(0, 1090));
    fixture.send("web.a.hits 2", 500, 1090);
    assert_eq!(fixture.take_results(), ["all.hits 1 0", "all.hits 2 480"]);
}

#[test]
fn results_follow_a_slowed_sender() {
    for is_throttled in [true, false] {
        let mut fixture = Fixture::new(SUM);
        // The sender gets half of the rate that it needs.
        for now in 0..600 {
            let full_queues = BTreeSet::from_iter((!is_throttled).then_some(0));
            fixture.aggregator.tick(&[], full_queues, is_throttled, time(now));
            fixture.ticked_at = Some(now);
            fixture.collect("web.a.hits 1", now / 2, now);
        }

        assert!(fixture.forwarded_names.is_empty());
        assert!(fixture.is_closed_at(180, 600));
    }
}

#[test]
fn a_suspension_makes_no_point_late() {
    let mut fixture = Fixture::new(SUM);
    fixture.send("web.a.hits 1", 0, 0);
    fixture.ticked_at = None;
    fixture.collect("web.b.hits 2", 1, 1000);
    fixture.run_until(1000);

    assert_eq!(fixture.take_results(), ["all.hits 3 0"]);
    assert!(fixture.is_closed_at(0, 1100));
}

#[test]
fn buckets_wait_for_a_sender_that_is_catching_up() {
    let mut fixture = Fixture::new(SUM);
    fixture.aggregator.restore_downtime(&[], Some(time(0)), time(3600));

    // Six times the normal rate takes much longer than the wait.
    for minute in 0..60 {
        fixture.send("web.a.hits 1", minute * 60, 3600 + minute * 10);
        if minute == 30 {
            assert!(fixture.is_closed_at(0, 3900), "earlier buckets do not wait for the later ones");
        }
    }
    assert_eq!((fixture.take_results().len(), fixture.forwarded_names.len()), (60, 0));
}

#[test]
fn a_sender_with_a_stuck_timestamp_cannot_keep_buckets_open() {
    let mut fixture = Fixture::new(SUM);
    fixture.aggregator.restore_downtime(&[], Some(time(0)), time(100));
    for now in 100..300 {
        fixture.send("web.a.hits 1", 0, now);
    }
    assert!(fixture.is_closed_at(0, 300));
}

#[test]
fn downtime_reopens_no_bucket_before_a_closed_one() {
    let mut fixture = Fixture::new(SUM);
    fixture.aggregator.close(Bucket::containing(START + 60, MINUTE));
    fixture.aggregator.restore_downtime(&[], Some(time(0)), time(1000));

    for timestamp in [0, 60, 120] {
        fixture.send("web.a.hits 1", timestamp, 1000);
    }
    assert_eq!(fixture.take_results(), ["all.hits 1 120"]);
}

#[test]
fn the_bucket_of_a_removed_aggregate_stays_open_until_it_is_due_or_drained() {
    let mut fixture = Fixture::new(SUM);
    fixture.send("web.a.hits 1", 0, 0);
    fixture.reload("");
    assert!(!fixture.is_closed_at(0, 10));

    fixture.reload(SUM);
    fixture.send("web.a.hits 2", 20, 20);
    assert_eq!(fixture.take_results(), ["all.hits 3 0"]);

    fixture.reload("");
    assert!(fixture.is_closed_at(0, 150));
    fixture.aggregator.set_draining(true);
    assert!(fixture.is_closed_at(120, 150));
}

#[test]
fn an_aggregate_ignores_other_queues() {
    let mut fixture = Fixture::new(&SUM.replace("every", "queue: /queue/other, every"));
    fixture.send("web.a.hits 1", 0, 0);

    assert!(fixture.take_results().is_empty());
    assert_eq!(fixture.forwarded_names, ["web.a.hits"]);
}

#[test]
fn an_input_never_overwrites_its_own_result() {
    let mut fixture = Fixture::new("{ match: '**', every: 1m, outputs: { sum: $0 } }");
    fixture.send("hits 1", 0, 0);
    fixture.send("hits 2", 0, 1000);

    assert_eq!(fixture.take_results(), ["hits 1 0"]);
    assert!(fixture.forwarded_names.is_empty());
    assert_eq!(fixture.dead_letter_reasons, ["aggregate_late"]);
}

#[test]
fn overlapping_and_edited_aggregates_give_one_result() {
    let fixed_name = "{ match: '**.hits', every: 1m, wait: 1m, outputs: { sum: all.hits } }";
    let mut fixture = Fixture::new(SUM);
    fixture.send("web.a.hits 1", 0, 0);
    fixture.reload(&format!("{fixed_name}, {SUM}"));
    fixture.send("web.a.hits 2", 0, 0);
    fixture.send("db.hits 4", 0, 100);

    assert_eq!(fixture.take_results(), ["all.hits 7 0"]);
    let bucket = Bucket::containing(START, MINUTE);
    assert!(!fixture.aggregator.is_due(bucket, time(119)));
    assert!(fixture.aggregator.is_due(bucket, time(120)));
}

#[test]
fn neither_a_longer_wait_nor_a_clock_step_reopens_a_bucket() {
    let mut fixture = Fixture::new(SUM);
    assert!(fixture.is_closed_at(0, 90));

    fixture.aggregator.tick(&[], BTreeSet::new(), false, time(-3600));
    fixture.send("web.a.hits 1", 50, 50);
    fixture.reload(&SUM.replace("30s", "10m"));
    fixture.send("web.a.hits 1", 50, 100);
    assert_eq!((fixture.take_results().len(), fixture.forwarded_names.len()), (0, 2));
}

#[test]
fn aggregation_continues_after_a_clock_was_ahead() {
    let mut fixture = Fixture::new(SUM);
    for start in [240, 3600] {
        fixture.aggregator.close(Bucket::containing(START + start, MINUTE));
    }

    for now in (0..=3600).step_by(60) {
        fixture.send("web.a.hits 1", now, now);
    }
    assert_eq!(fixture.take_results().len(), 60);
    assert_eq!(fixture.forwarded_names.len(), 1, "the bucket at 240 has a result already");
}

#[test]
fn the_memory_limit_spares_existing_series_and_causes_no_partial_result() {
    let mut one_series = settings(&format!("aggregates: [{SUM}]"));
    one_series.memory_limit_bytes = 300;
    let mut fixture = Fixture::default();
    fixture.aggregator.reconfigure(&one_series);

    fixture.send("web.a.old 1", 0, 0);
    fixture.send("web.a.new 1", 60, 60);
    fixture.send("web.a.old 2", 60, 60);

    // A restart with a higher limit.
    let mut restarted = Fixture::new(SUM);
    for (&bucket, merged) in &fixture.buckets {
        restarted.aggregator.restore_series(bucket, merged);
    }
    restarted.send("web.a.new 1", 70, 70);
    restarted.send("web.a.old 1", 70, 70);
    restarted.send("web.a.new 1", 120, 120);
    assert_eq!(restarted.take_results(), ["all.old 1 60", "all.new 1 120"]);

    // The old series expires at 210, in the middle of a bucket.
    for now in [200, 220, 240] {
        fixture.send("web.a.new 4", now, now);
    }

    assert_eq!(fixture.take_results(), ["all.old 1 0", "all.old 2 60", "all.new 4 240"]);
    assert_eq!(fixture.forwarded_names, ["web.a.new"; 3]);
}

#[test]
fn results_get_the_tags_that_rules_set_and_need_a_valid_name() {
    let mut fixture = Fixture::default();
    fixture.aggregator.reconfigure(&settings(
        "rules: [{ tag: '**', with: { dc: us } }], \
         aggregates: [{ match: 'a*', every: 1m, outputs: { sum: $1$1 }, keep_inputs: false }]",
    ));
    for name in ["ab", "a", &"a".repeat(3000)] {
        fixture.send(&format!("{name} 1"), 0, 0);
    }

    assert_eq!(fixture.take_results(), ["bb;dc=us 1 0"]);
    assert_eq!(fixture.forwarded_names.len(), 2);
}

#[test]
fn prometheus_gauges_are_aggregated_and_counters_are_forwarded() {
    const VALUE_TAG: u8 = 0x09;
    let mut request = Vec::new();
    put_message_field(1, &mut request, |series| {
        for value in [1.5, f64::NAN, f64::INFINITY, 2.0] {
            put_message_field(2, series, |sample| {
                sample.push(VALUE_TAG);
                sample.extend(value.to_le_bytes());
                put_nonzero_varint_field(2, time(1).0.cast_unsigned(), sample);
            });
        }
    });
    let mut parser = RemoteWriteParser::new(&request, RemoteWriteVersion::V1).unwrap();
    let Ok(Some(RemoteWriteItem::Series(series))) = parser.next_item() else {
        panic!("the request has one series")
    };

    let mut fixture =
        Fixture::new("{ match: '*', every: 1m, outputs: { sum: 'site:$1' }, keep_inputs: false }");
    for (name, has_tenant, forwarded_count) in
        [("load;host=a", false, 1), ("hits_total;host=a", false, 4), ("load", true, 4)]
    {
        let mut series = series.clone();
        let mut points = no_points(InputKind::RemoteWrite, 1);
        fixture
            .aggregator
            .collect_samples(name, &mut series, has_tenant, &mut points);
        fixture.commit(points);
        assert_eq!(series.points.len(), forwarded_count, "{name}");
    }
    assert_eq!(fixture.take_results(), ["site:load 3.5 0"]);
}

#[test]
fn a_scrape_contributes_only_finite_gauges() {
    let mut text = String::new();
    for (name, value) in [
        ("load", 5.0),
        ("load", f64::NAN),
        ("load", f64::INFINITY),
        ("hits_total.web", 1.0),
        ("wait;quantile=1", 1.0),
    ] {
        text.push_str(name);
        write_value_and_timestamp(value, time(0).0, &mut text);
    }
    let mut lines = ValidatedLines::default();
    line::validate_lines(text.as_bytes(), START, &mut lines);

    let mut fixture = Fixture::new("{ match: '**', every: 1m, outputs: { avg: all }, keep_inputs: false }");
    let mut points = no_points(InputKind::Prometheus, 0);
    fixture.aggregator.collect_lines(&mut lines, &mut points);
    fixture.commit(points);
    assert_eq!(fixture.take_results(), ["all 5 0"]);
    assert_eq!(lines.valid_count(), 3);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(test_support::scaled_cases(300)))]

    #[test]
    fn compaction_changes_no_digit_of_a_result(steps in prop::collection::vec((-1e9..1e9, any::<bool>()), 1..30)) {
        let mut uncompacted = Fixture::new(ALL_FUNCTIONS);
        let mut compacted = Fixture::new(ALL_FUNCTIONS);
        for (value, should_compact) in steps {
            uncompacted.send(&format!("in.a {value}"), 0, 0);
            compacted.send(&format!("in.a {value}"), 0, 0);

            if should_compact {
                let merged = compacted.buckets.values_mut().next().unwrap();
                let records = std::mem::take(merged).into_records();
                prop_assert!(merged.merge_records(&records));
            }
        }
        prop_assert_eq!(compacted.take_results(), uncompacted.take_results());
    }
}

#[test]
fn a_truncated_record_is_malformed() {
    let mut records = Vec::new();
    record::write_point(b"\0\0\nname", 1.0, &mut records);
    assert_eq!(records, b"\x07\0\0\0\0\0\nname\x01\0\0\0\0\0\0\xf0\x3f", "the stored format");

    for length in 1..records.len() {
        assert!(!MergedBucket::default().merge_records(&records[..length]));
    }
}
