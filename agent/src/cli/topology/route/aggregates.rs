//! Explains the aggregates that a metric contributes to, and traces their results.

use std::collections::{HashSet, VecDeque};
use std::io::{self, Write};

use ::topology::model::{is_cumulative_series_name, longest_waits};
use ::topology::route::{MetricRoute, NodeAggregation, RouteOutcome, RouteTracer};
use humantime::format_duration;

/// An output series and its route.
pub(super) struct TracedResult<'m> {
    pub(super) agent: &'m str,
    pub(super) name: String,
    /// `None` if the name is invalid.
    pub(super) route: Option<MetricRoute<'m>>,
    replaces_input: bool,
}

/// Traces each distinct result of the metric that takes `input_route`.
pub(super) fn trace_results<'m>(
    tracer: &RouteTracer<'m>,
    input_route: &MetricRoute<'m>,
    is_valid_name: impl Fn(&str) -> bool,
) -> Vec<TracedResult<'m>> {
    let mut results = Vec::new();
    let mut seen_results = HashSet::new();

    let mut pending = VecDeque::from(input_route.aggregations.clone());
    while let Some(aggregation) = pending.pop_front() {
        let agent = aggregation.agent.name.as_str();
        let replaces_input = !aggregation.forwards_input();

        for series in aggregation.results {
            if !seen_results.insert((agent, aggregation.queue, series.name.clone())) {
                continue;
            }

            let mut result = TracedResult { agent, name: series.name, route: None, replaces_input };
            if is_valid_name(&result.name) {
                let route = tracer.trace_result(agent, aggregation.queue, &result.name);
                // The Graphite listener of another agent cannot tell a result from a producer's metric.
                pending.extend(route.aggregations.iter().cloned());
                result.route = Some(route);
            }
            results.push(result);
        }
    }
    results
}

/// Returns the worst outcome among a metric and the `results` that replace it.
pub(super) fn outcome_with_results(route: &MetricRoute<'_>, results: &[TracedResult<'_>]) -> RouteOutcome {
    let mut outcome = route.outcome();
    if route.aggregations.iter().all(NodeAggregation::forwards_input) {
        return outcome;
    }

    for result in results.iter().filter(|result| result.replaces_input) {
        let result_outcome = result
            .route
            .as_ref()
            .map_or(RouteOutcome::Rejected, MetricRoute::outcome);
        outcome = outcome.max(result_outcome);
    }
    outcome
}

/// Writes each aggregate with its results and their timing, and then what happens to the input.
pub(super) fn write_aggregation(out: &mut impl Write, aggregation: &NodeAggregation<'_>) -> io::Result<()> {
    let agent = aggregation.agent;
    let node = &agent.name;
    let waits = longest_waits(&agent.aggregates);

    for results in aggregation
        .results
        .chunk_by(|left, right| left.aggregate == right.aggregate)
    {
        let aggregate = results[0].aggregate;
        let wait = waits[&aggregate.interval];

        writeln!(out, "INPUT    on {node}: `{aggregate}`")?;
        for result in results {
            writeln!(
                out,
                "         writes the {} as {}, {} after each bucket ends, with the timestamp of its {}",
                result.function,
                result.name,
                format_duration(wait),
                aggregate.timestamp
            )?;
        }
    }

    if !aggregation.forwards_input() {
        let reason = if aggregation.results.iter().all(|result| result.aggregate.keeps_inputs) {
            "one of them has the same name"
        } else {
            "`keep_inputs` is false"
        };
        writeln!(out, "REPLACED on {node}: only the results are forwarded, because {reason}")?;
    }

    if agent.has_prometheus_inputs() && is_cumulative_series_name(aggregation.input_name.as_bytes()) {
        writeln!(
            out,
            "NOTE     on {node}: a Prometheus or OTLP counter, histogram or summary is forwarded without aggregation"
        )?;
    }
    Ok(())
}
