use access::users::Permissions;
use forwarder::remote_write::protobuf::{put_message_field, put_nonzero_varint_field};
use forwarder::remote_write::{RemoteWriteSeries, labels_from_series_name};
use line::ValidatedLines;
use topology::Topology;

use super::*;
use crate::ingest::requests::RemoteWriteSeriesRouter;
use crate::ingest::route::{LineRouter, LinkFilter, RoutableLink};
use crate::ingest::rules::NodeMetricRules;

const START_SECONDS: u64 = 1_700_000_000;
const UNTAG: &str = "{ untag: '**', names: pod }";

/// Returns one router with the `rules` on the node, and one with the `rules` on one of two links.
fn routers_with(rules: &str) -> [LineRouter; 2] {
    let rules = Topology::parse(&format!("mesh: m\nagents: {{ a: {{ rules: [{rules}] }} }}"))
        .unwrap()
        .agents
        .remove(0)
        .rules;
    let node_router = LineRouter::with_one_link().with_rules(NodeMetricRules::new(&rules));

    let links = vec![
        RoutableLink { index: 0, filter: LinkFilter::default(), ring: None },
        RoutableLink {
            index: 1,
            filter: LinkFilter { rules: rules.into(), ..LinkFilter::default() },
            ring: None,
        },
    ];
    [node_router, LineRouter::new(&[links])]
}

fn send_lines(router: &LineRouter, samples: &[(&str, u64)]) {
    let mut lines = ValidatedLines::default();
    for (name, seconds) in samples {
        line::validate_lines(format!("{name} 1 {}.5", START_SECONDS + seconds).as_bytes(), 0, &mut lines);
    }
    router.rules().apply_and_count_invalidated(0, &mut lines);
    router.route_lines(0, &mut lines);
}

/// The first sample is decoded, and the others can take the fast path.
fn send_request(router: &LineRouter, samples: &[(&str, u64)]) {
    let mut chunk = vec![0, 0];
    for (name, seconds) in samples {
        put_message_field(1, &mut chunk, |out| {
            RemoteWriteSeries::default()
                .with_labels(&labels_from_series_name(name, &[]))
                .append_encoded_labels(out);
            put_message_field(2, out, |out| {
                put_nonzero_varint_field(2, (START_SECONDS + seconds) * 1000, out)
            });
        });
    }
    RemoteWriteSeriesRouter::route_chunk(router, 0, &Permissions::unrestricted(), &chunk).unwrap();
}

#[test]
fn concurrent_series_with_the_same_new_name_collide() {
    let two_pods = &[("m;pod=a", 0), ("m;pod=b", 0)][..];
    for (rules, samples, expected) in [
        (UNTAG, two_pods, Some("m")),
        (UNTAG, &[("m;pod=a", 0), ("m;pod=b", 5), ("m;pod=c", 10), ("m;pod=a", 15)], Some("m")),
        ("{ untag: m, names: pod }", two_pods, Some("m")),
        ("{ tag: '**', with: { pod: a } }", two_pods, Some("m;pod=a")),
        ("{ rename: a, to: b }", &[("a", 0), ("b", 0)], Some("b")),
        ("{ clean: '**' }", &[("a.b", 0), ("a..b", 0)], Some("a.b")),
        ("{ untag: x, names: pod, merge: true }, { untag: m, names: pod }", two_pods, Some("m")),
        ("{ untag: '**', names: replica, merge: true }, { untag: '**', names: pod }", two_pods, Some("m")),
        // A successor, a resent sample and a late backlog.
        (UNTAG, &[("m;pod=a", 10), ("m;pod=b", 20), ("m;pod=b", 20), ("m;pod=a", 0)], None),
        (UNTAG, &[("m;pod=a", 0), ("n;pod=b", 0)], None),
        ("{ untag: m, names: pod }, { drop: m }", two_pods, None),
        ("{ untag: '**', names: pod, merge: true }", two_pods, None),
        ("{ rename: m, to: n }, { untag: n, names: pod, merge: true }", two_pods, None),
    ] {
        for send in [send_lines, send_request] {
            for router in routers_with(rules) {
                send(&router, samples);
                let example = router
                    .rules()
                    .collisions()
                    .recent_collision()
                    .map(|collision| collision.example);
                assert_eq!(example.as_deref(), expected, "{rules}: {samples:?}");
            }
        }
    }
}

#[test]
fn a_collision_stays_selected_and_expires_after_a_quiet_period() {
    let [router, _] = routers_with(UNTAG);
    let detector = router.rules().collisions();
    detector.tick(SteadyTime(0));

    for period in 1..=3 {
        send_lines(&router, &[("m;pod=a", 0), ("m;pod=b", 0)]);
        detector.tick(SteadyTime(0) + period * PERIOD);
        assert_eq!(detector.recent_collision().unwrap().rule, "untag ** names pod");

        for _ in 0..20 {
            detector.halve_selection(&mut detector.state.lock());
        }
    }

    detector.tick(SteadyTime(0) + 4 * PERIOD);
    assert_eq!(detector.recent_collision(), None);
}

#[test]
fn the_number_of_tracked_series_is_bounded() {
    let [router, _] = routers_with(UNTAG);
    for number in 0..MAX_TRACKED_SERIES + 1000 {
        send_lines(&router, &[(&format!("m{number}"), 0)]);
    }
    assert!(router.rules().collisions().state.lock().inputs_by_output.len() < MAX_TRACKED_SERIES);
}
