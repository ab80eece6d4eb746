//! Warns about aggregates whose results would be incomplete or overwritten. `dead_rules` finds those that never match.

mod collisions;
mod name_shape;
mod sample_input;

use std::collections::HashSet;
use std::time::Duration;

use humantime::format_duration;

use self::sample_input::SampleInput;
use crate::TopologyDiagnostic;
use crate::groups::group_by_key;
use crate::model::{Agent, Mesh, is_cumulative_series_name};
use crate::names::escape_for_message;
use crate::route::MetricRouteWaypoint;

/// A smaller difference between two waits gets no hint.
const MIN_NOTABLE_DELAY: Duration = Duration::from_secs(60);

pub(crate) fn aggregate_warnings(mesh: &Mesh) -> Vec<TopologyDiagnostic> {
    if mesh.agents.iter().all(|agent| agent.aggregates.is_empty()) {
        return Vec::new();
    }

    let mut warnings = collisions::collision_warnings(mesh);
    warnings.extend(relayed_input_warnings(mesh));
    for agent in mesh.agents.iter().filter(|agent| agent.has_prometheus_inputs()) {
        warnings.extend(cumulative_input_warnings(agent));
    }
    warnings
}

/// Finds aggregates that are delayed by a much longer `wait` with the same `every`.
pub(crate) fn shared_wait_hints(mesh: &Mesh) -> Vec<TopologyDiagnostic> {
    let mut hints = Vec::new();
    for agent in &mesh.agents {
        for (_, mut aggregates) in group_by_key(
            agent
                .aggregates
                .iter()
                .map(|aggregate| (aggregate.interval, aggregate)),
        ) {
            aggregates.sort_by_key(|aggregate| aggregate.wait);
            let [fastest, .., slowest] = aggregates[..] else {
                continue;
            };
            if slowest.wait < fastest.wait + fastest.wait.max(MIN_NOTABLE_DELAY) {
                continue;
            }

            let message = format!(
                "`{}` waits {} instead of {}, because it shares its buckets with `{}`",
                escape_for_message(&fastest.to_string()),
                format_duration(slowest.wait),
                format_duration(fastest.wait),
                escape_for_message(&slowest.to_string())
            );
            let fix = "give them the same `wait`, or a different `every`";
            hints.push(TopologyDiagnostic::for_key(
                format!("agents.{}.aggregates", agent.name),
                message,
                fix,
            ));
        }
    }
    hints
}

/// Finds agents with aggregates that receive metrics from other nodes.
fn relayed_input_warnings(mesh: &Mesh) -> Vec<TopologyDiagnostic> {
    let aggregating_agents: HashSet<&str> = mesh
        .agents
        .iter()
        .filter(|agent| !agent.aggregates.is_empty())
        .map(|agent| &*agent.name)
        .collect();

    let mut warnings = Vec::new();
    let mut reported = HashSet::new();
    for hop in mesh.hops() {
        for stop in &hop.to {
            let MetricRouteWaypoint::Queue { node, .. } = *stop else {
                continue;
            };
            if !aggregating_agents.contains(node) || !reported.insert((node, hop.acts_as_producer())) {
                continue;
            }

            let sender = &hop.from;
            let message = if hop.acts_as_producer() {
                format!(
                    "`{sender}` writes to this agent's Graphite listener, so its backlog would be skipped as late and its resends counted twice"
                )
            } else {
                format!(
                    "metrics from other nodes, such as `{sender}`, are not aggregated, because sums across sites are not supported"
                )
            };
            let fix = "aggregate those metrics on the agents that their producers send to, and add up the results in the query";
            warnings.push(TopologyDiagnostic::for_key(format!("agents.{node}.aggregates"), message, fix));
        }
    }
    warnings
}

/// Finds patterns that spell out the suffix of a Prometheus counter, histogram or summary.
fn cumulative_input_warnings(agent: &Agent) -> Vec<TopologyDiagnostic> {
    let mut warnings = Vec::new();
    for pattern in agent.aggregates.iter().flat_map(|aggregate| &aggregate.patterns) {
        let selects_cumulative_series = SampleInput::list_for_pattern(pattern).iter().any(|input| {
            // A trailing `.*` usually stands for the labels.
            let mut path = input.name.split(';').next().unwrap_or_default();
            for placeholder in &input.placeholders {
                path = path.trim_end_matches(&placeholder.text);
            }

            // A dotted path such as `web.*.error_count` is probably a Graphite metric.
            !path.contains('.') && is_cumulative_series_name(path.as_bytes())
        });

        if selects_cumulative_series {
            let message = format!(
                "`{}` selects Prometheus counters, histograms or summaries, which are forwarded without aggregation",
                escape_for_message(pattern.as_str())
            );
            let fix = "use a recording rule in the database, which handles counter resets. A gauge with such a name works only over OTLP or remote write 2.0";
            warnings.push(TopologyDiagnostic::for_key(
                format!("agents.{}.aggregates", agent.name),
                message,
                fix,
            ));
        }
    }

    warnings.dedup();
    warnings
}

#[cfg(test)]
mod tests;
