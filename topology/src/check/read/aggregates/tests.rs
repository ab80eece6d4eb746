use super::*;
use crate::Topology;
use crate::tests::parse_agent;

/// Checks that an aggregate with these `keys` has exactly one error.
#[track_caller]
fn assert_error(keys: &str, expected: &str) {
    let text = format!("mesh: m\nagents: {{ a: {{ aggregates: [{{ {keys} }}] }} }}");
    let errors = Topology::parse(&text).expect_err(keys);
    assert!(errors.errors().len() == 1 && errors.to_string().contains(expected), "{keys}: {errors}");
}

#[test]
fn optional_keys_have_defaults() {
    let settings = |keys: &str| {
        let agent =
            parse_agent(&format!("aggregates: [{{ match: a.*, every: 1m, outputs: {{ sum: b }}, {keys} }}]"));
        let aggregate = &agent.aggregates[0];
        (aggregate.wait.as_secs(), aggregate.timestamp, aggregate.keeps_inputs)
    };

    assert_eq!(settings(""), (90, ResultTimestamp::Start, true));
    assert_eq!(settings("wait: ~, timestamp: ~, keep_inputs: None"), settings(""));
    assert_eq!(settings("wait: 0s, timestamp: end, keep_inputs: no"), (0, ResultTimestamp::End, false));
    assert_eq!(parse_agent("aggregates: ~, aggregate_memory: ~"), parse_agent("aggregates: []"));
}

#[test]
fn invalid_outputs_are_errors() {
    for (outputs, expected) in [
        ("", "is empty"),
        ("sum: b.$2", "captures only 1"),
        ("sum: b, max: b", "would overwrite the result of `sum`"),
        ("sum: ';a=b'", "consists only of tags"),
        ("sum: b.<host>", "carbon-aggregator"),
        ("average: b", "did you mean `avg`?"),
        ("mean: b", "did you mean `avg`?"),
        ("stdev: b", "did you mean `stddev`?"),
        ("delta: b", "use `range`"),
        ("derive: b", "in the query"),
        ("median: b", "percentiles are not supported"),
        ("p99.9: b", "percentiles are not supported"),
        ("percentile95: b", "percentiles are not supported"),
    ] {
        assert_error(&format!("match: a.*, every: 1m, outputs: {{ {outputs} }}"), expected);
    }
}

#[test]
fn invalid_timing_and_misplaced_keys_are_errors() {
    for (keys, expected) in [
        ("", "every: is missing"),
        ("interval: 1m", "did you mean `every`?"),
        ("every: 2d", "use 1s to 1d"),
        ("every: 1500ms", "whole seconds"),
        ("every: 1s, wait: 11m", "use at most 10m"),
        ("every: 1m, expire: 90s", "use `wait`"),
        ("every: 1m, max: c", "belongs in `outputs`"),
        ("every: 1m, function: max", "belongs in `outputs`"),
    ] {
        assert_error(&format!("match: a.*, outputs: {{ sum: b }}, {keys}"), expected);
    }
}

#[test]
fn a_consumer_cannot_aggregate() {
    let text = "mesh: m\nbrokers: { eu: { urls: [stomp://eu] } }\nconsumers: { c: { from: eu, graphite: g, aggregates: [] } }";
    assert!(
        Topology::parse(text)
            .unwrap_err()
            .to_string()
            .contains("aggregation is not supported here")
    );
}
