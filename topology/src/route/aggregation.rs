//! The effect of an agent's aggregates on one metric.

use crate::model::{Agent, Aggregate, AggregateFunction};

/// The aggregates of one agent that a metric contributes to.
#[derive(Debug, Clone, PartialEq)]
pub struct NodeAggregation<'m> {
    /// The agent that accepts the metric from a producer.
    pub agent: &'m Agent,
    /// The queue of the metric, and therefore of the results.
    pub queue: &'m str,
    /// The name of the metric after the agent's rules.
    pub input_name: String,
    /// The output series, in file order. Never empty.
    pub results: Vec<AggregateResultSeries<'m>>,
}

/// One output series of an aggregate.
#[derive(Debug, Clone, PartialEq)]
pub struct AggregateResultSeries<'m> {
    /// The aggregate that writes it.
    pub aggregate: &'m Aggregate,
    /// The function that computes its values.
    pub function: AggregateFunction,
    /// Its name before the rules of any link. It may be empty or too long.
    pub name: String,
}

impl<'m> NodeAggregation<'m> {
    /// Returns `None` if no aggregate of `agent` matches `input_name`.
    pub(super) fn evaluate(
        agent: &'m Agent,
        queue: &'m str,
        default_queue: &str,
        input_name: &str,
    ) -> Option<Self> {
        let mut results = Vec::new();
        for aggregate in &agent.aggregates {
            if aggregate.queue.as_deref().unwrap_or(default_queue) != queue {
                continue;
            }
            for (function, name) in aggregate.output_series(input_name.as_bytes(), &agent.rules) {
                let name = String::from_utf8_lossy(&name).into_owned();
                results.push(AggregateResultSeries { aggregate, function, name });
            }
        }

        if results.is_empty() {
            return None;
        }
        Some(Self { agent, queue, input_name: input_name.to_owned(), results })
    }

    /// Whether the agent also forwards the metric itself.
    pub fn forwards_input(&self) -> bool {
        self.results.iter().all(|result| {
            result
                .aggregate
                .forwards_input(self.input_name.as_bytes(), result.name.as_bytes())
        })
    }
}

#[cfg(test)]
mod tests {
    use crate::route::{MetricRoute, MetricRouteWaypoint, RouteOutcome, RouteTracer};
    use crate::{Mesh, Topology};

    fn mesh() -> Mesh {
        let text = "mesh: m
agents:
  node: { host: node, forward: { to: hub } }
  relay: { host: relay, forward: { name: hub, to: 'graphite://hub' } }
  hub:
    host: hub
    open: true
    listen: { stomp: 0.0.0.0:1, graphite: 0.0.0.0:2003 }
    forward: { name: g, to: 'graphite://g' }
    rules: [{ rename: old.*, to: web.$1 }, { drop: [all.*, web.debug] }, { tag: '**', with: { dc: eu } }]
    aggregates:
      - { match: [web.*, carbon.**], every: 1m, outputs: { sum: all.web }, keep_inputs: false }
      - { match: '*.a', every: 1m, outputs: { max: all.a } }
      - { match: same.*, every: 1m, outputs: { avg: $0 } }";
        Topology::parse(text).unwrap_or_else(|errors| panic!("{errors}"))
    }

    fn trace<'m>(mesh: &'m Mesh, agents: &[&'m str], name: &str) -> MetricRoute<'m> {
        let starts = agents
            .iter()
            .map(|node| MetricRouteWaypoint::Queue { node, queue: &mesh.queue });
        RouteTracer::new(mesh).trace(starts, name)
    }

    #[test]
    fn only_the_metrics_of_producers_are_aggregated() {
        let mesh = mesh();
        for (agent, name, outcome, expected) in [
            ("hub", "old.a", RouteOutcome::Aggregated, "all.web;dc=eu all.a;dc=eu"),
            ("hub", "db.a", RouteOutcome::Delivered, "all.a;dc=eu"),
            ("hub", "same.b", RouteOutcome::Aggregated, "same.b;dc=eu"),
            ("hub", "web.debug", RouteOutcome::Dropped, ""),
            ("hub", "carbon.packetboat.hub.backlog", RouteOutcome::Delivered, ""),
            ("relay", "web.b", RouteOutcome::Aggregated, "all.web;dc=eu"),
            ("node", "web.b", RouteOutcome::Delivered, ""),
        ] {
            let route = trace(&mesh, &[agent], name);

            let results = route.aggregations.iter().flat_map(|aggregation| &aggregation.results);
            let names: Vec<_> = results.map(|result| &*result.name).collect();
            assert_eq!((route.outcome(), &*names.join(" ")), (outcome, expected), "{name} from {agent}");
        }
    }

    #[test]
    fn an_agent_on_several_routes_is_explained_once() {
        let mesh = mesh();
        for agents in [["node", "relay", "hub"], ["hub", "relay", "node"]] {
            for name in ["web.a", "db.a"] {
                let route = trace(&mesh, &agents, name);
                assert_eq!((route.hops.len(), route.rule_effects.len(), route.aggregations.len()), (3, 1, 1));
            }
        }
    }

    #[test]
    fn a_result_skips_the_rules_and_aggregates_of_its_agent() {
        let mesh = mesh();
        let route = RouteTracer::new(&mesh).trace_result("hub", &mesh.queue, "all.a");

        assert_eq!(route.outcome(), RouteOutcome::Delivered);
        assert_eq!(route.aggregations, []);
    }
}
