use std::time::Duration;

use proptest::prelude::*;
use topology::Topology;
use topology::model::PollTarget;

use super::*;
use crate::poll::MEMORY_BUDGET_BYTES;

fn poll_budget() -> ResourceBudget {
    ResourceBudget::new(MEMORY_BUDGET_BYTES)
}

fn settings(rate: bool) -> MuninSettings {
    let text = "mesh: m
agents: { a: { poll: { munin: w } } }";
    let poll = Topology::parse(text).unwrap().agents.remove(0).poll.remove(0);
    let PollTarget::Munin { name, .. } = poll.target else {
        panic!()
    };
    MuninSettings {
        name_template: name,
        converts_to_rates: rate,
        fallback_host: String::new(),
        timeout: Duration::MAX,
    }
}

/// Converts the timestamped responses in `responses` to lines, without the `servers.h.` prefix.
fn parse_responses(rate: bool, responses: &[(i64, &str)]) -> Vec<String> {
    let settings = settings(rate);
    let mut readings = LatestMuninReadings::default();

    let mut lines = Vec::new();
    for (now_seconds, response) in responses {
        let mut parser = MuninParser::new(&settings, &mut readings, *now_seconds, &poll_budget());
        parser.begin_plugin("h", "load");
        for line in response.lines() {
            parser.parse_line(line).unwrap();
        }
        parser.finish_graph().unwrap();
        lines.extend(
            parser
                .lines_mut()
                .lines()
                .map(|line| line.strip_prefix("servers.h.").unwrap().to_owned()),
        );
    }
    lines
}

#[test]
fn a_graph_has_a_category_and_values() {
    let response = "graph_title Load average\ngraph_category system\nload.label load\nload.value 0.04\nidle.value U\nno.value \nno.value";
    assert_eq!(parse_responses(false, &[(60, response)]), ["system.load.load 0.04 60"]);
    assert_eq!(parse_responses(false, &[(60, "  load.value 1")]), ["other.load.load 1 60"]);
}

#[test]
fn a_multigraph_response_contains_several_graphs() {
    let response = "multigraph diskstats_latency\ngraph_category disk\nsda.value 1\nmultigraph diskstats_latency.sda\n\
                  avgwait.value 2\nmultigraph cpu\nuser.value 3";
    let expected =
        ["disk.diskstats_latency.sda 1 60", "disk.diskstats_latency.sda.avgwait 2 60", "other.cpu.user 3 60"];
    assert_eq!(parse_responses(false, &[(60, response)]), expected);
}

#[test]
fn a_field_may_have_several_values_and_duplicates_are_skipped() {
    let responses =
        [(60, "a.value 40:1\na.value 50:2\nb.value N:7"), (120, "a.value 50:2\na.value 110:3\nb.value 8")];
    let expected = [
        "other.load.a 1 40",
        "other.load.a 2 50",
        "other.load.b 7 60",
        "other.load.a 3 110",
        "other.load.b 8 120",
    ];
    assert_eq!(parse_responses(false, &responses), expected);
}

/// Otherwise all later values would count as duplicates.
#[test]
fn a_value_from_the_future_is_skipped() {
    let responses = [(60, "a.value 99999999:1\na.value -5:1\na.value 660:2"), (720, "a.value 3")];
    assert_eq!(parse_responses(false, &responses), ["other.load.a 2 660", "other.load.a 3 720"]);
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn endless_responses_cause_an_error() {
    let settings = settings(false);
    for line in ["a.value 1", "f#.type GAUGE", "multigraph g#\ngraph_category x", "multigraph g#\na.value 1"]
    {
        let mut readings = LatestMuninReadings::default();
        let mut parser = MuninParser::new(&settings, &mut readings, 1, &poll_budget());
        let line = |number: i32| line.replace('#', &format!("{number:0300}"));
        let lines = (0..).flat_map(|number| line(number).lines().map(str::to_owned).collect::<Vec<_>>());

        assert!(
            lines
                .map(|line| parser.parse_line(&line))
                .any(|result| result.is_err())
        );
    }
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn nodes_with_endless_output_leave_memory_for_an_ordinary_node() {
    let settings = settings(false);
    let memory = poll_budget();
    let mut readings: [LatestMuninReadings; 6] = Default::default();
    let mut nodes = readings
        .each_mut()
        .map(|readings| MuninParser::new(&settings, readings, 1, &memory));
    let [ordinary, endless @ ..] = &mut nodes;

    for parser in endless {
        let error = (0..10_000).find_map(|number| {
            parser.lines_mut().clear();
            parser
                .parse_line(&format!("multigraph {number:010000}"))
                .and_then(|()| parser.parse_line("a.value 1"))
                .err()
        });
        assert!(matches!(error, Some(MuninLimitError::OutOfMemory)), "{error:?}");
    }

    for number in 0..5000 {
        ordinary.parse_line(&format!("f{number}.value 1")).unwrap();
    }
    ordinary.finish_graph().unwrap();
}

#[test]
fn counters_become_rates_if_wanted() {
    let config = |kind, value| format!("c.value {value}\nc.type {kind}\ng.value {value}");
    let check = |kind, values: [i64; 3], expected: &[&str]| {
        let responses = values.map(|value| config(kind, value));
        let polls = [(0, &*responses[0]), (10, &*responses[1]), (20, &*responses[2])];
        let all_lines = parse_responses(true, &polls);

        let rates: Vec<_> = all_lines
            .iter()
            .filter(|line| line.starts_with("other.load.c"))
            .collect();
        assert_eq!(rates, expected, "{kind}");
        assert_eq!(all_lines.len() - rates.len(), 3, "a gauge stays as it is");
        assert_eq!(parse_responses(false, &polls).len(), 6);
    };

    check("COUNTER", [100, 150, 10], &["other.load.c 5 10"]);
    check("DERIVE", [100, 150, 10], &["other.load.c 5 10", "other.load.c -14 20"]);
    check("DERIVE\nc.min 0", [100, 150, 10], &["other.load.c 5 10"]);
    check("DDERIVE\nc.max 20", [100, 150, 10], &["other.load.c 5 10", "other.load.c -14 20"]);
    check("DCOUNTER\nc.max 20", [100, 150, 10], &["other.load.c 5 10"]);
    check("ABSOLUTE", [100, 150, 10], &["other.load.c 15 10", "other.load.c 1 20"]);

    check("DERIVE\nc.max 1000", [100, 900_000_015_100, 900_000_015_150], &["other.load.c 5 20"]);
    check("COUNTER", [4_294_967_196, 4_294_967_246, 10], &["other.load.c 5 10", "other.load.c 6 20"]);
    check("COUNTER\nc.max 1000", [100, 3_000_000_000, 10], &[]);
    check("COUNTER\nc.max 500000000", [100, 150, 4], &["other.load.c 5 10", "other.load.c 429496715 20"]);
    check("COUNTER", [5_000_000_000, 5_000_000_050, 10], &["other.load.c 5 10"]);
}

#[test]
fn a_gauge_outside_its_limits_is_unknown() {
    let responses = [-1, 0, 100, 101].map(|value| format!("g.min 0\ng.max 100\ng.value {value}"));
    let polls: Vec<_> = (0..).zip(responses.iter().map(String::as_str)).collect();

    for converts_to_rates in [true, false] {
        assert_eq!(parse_responses(converts_to_rates, &polls), ["other.load.g 0 1", "other.load.g 100 2"]);
    }
}

/// The history of `munin-async` may end at different times for each plugin.
#[test]
fn the_history_is_known_up_to_the_slowest_graph() {
    let settings = settings(false);
    let mut readings = LatestMuninReadings::default();
    let mut parser = MuninParser::new(&settings, &mut readings, 1000, &poll_budget());
    let history = "multigraph a\nx.value 300:1\nx.value 600:1\nmultigraph b\nx.value 300:1\nmultigraph a\n";

    for expected in [Some((300, 600)), None] {
        for line in history.lines() {
            parser.parse_line(line).unwrap();
        }
        parser.finish_graph().unwrap();
        assert_eq!(parser.take_latest_timestamp_range(), expected);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(test_support::scaled_cases(256)))]

    #[test]
    fn no_response_causes_a_panic(text in any::<Vec<String>>(), rate: bool) {
        let settings = settings(rate);
        let mut readings = LatestMuninReadings::default();
        let mut parser = MuninParser::new(&settings, &mut readings, 1, &poll_budget());

        parser.begin_plugin("h", "p");
        for line in text {
            parser.parse_line(&line).unwrap();
        }
        parser.finish_graph().unwrap();
    }

    #[test]
    fn likely_lines_are_read_without_a_panic(
        lines in prop::collection::vec("(multigraph |[a.]{0,3}\\.(value|type|min) )[-0-9:.eNU]{0,9}(DERIVE)?", 0..50),
        rate: bool,
    ) {
        let settings = settings(rate);
        let mut readings = LatestMuninReadings::default();
        let mut parser = MuninParser::new(&settings, &mut readings, 1, &poll_budget());

        for line in lines {
            parser.parse_line(&line).unwrap();
        }
        parser.finish_graph().unwrap();

        prop_assert!(parser.lines_mut().lines().all(|line| line.starts_with("servers.")));
    }
}
