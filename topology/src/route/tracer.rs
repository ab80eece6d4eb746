//! Traces a metric through the mesh, hop by hop, to its final destinations.

use std::collections::{HashMap, HashSet};
use std::mem::discriminant;

use super::{HopKind, MetricRoute, MetricRouteWaypoint, NodeAggregation, NodeRuleEffect, RouteHop};
use crate::groups::group_by_key;
use crate::model::{
    DatabaseUpstream, Link, MAX_LINE_BYTES, Mesh, MeshGraph, MetricLinkRouter, RoutableLink, Rule,
    RuleOutcome, Upstream, User, apply_rules_uncompiled,
};

const SELF_METRICS_PREFIX: &str = "carbon.packetboat.";

/// All hops of a mesh, indexed by starting stop.
#[derive(Debug)]
pub struct RouteTracer<'m> {
    /// By agent and login.
    users: HashMap<(&'m str, &'m str), &'m User>,
    by_stop: HashMap<MetricRouteWaypoint<'m>, OutgoingHops<'m>>,
    pub(super) graph: MeshGraph<'m>,
    /// By agent or consumer.
    rules: HashMap<&'m str, &'m [Rule]>,
}

/// The hops that start at one stop.
#[derive(Debug)]
struct OutgoingHops<'m> {
    /// Maps a metric name to indices into `hops`.
    routes: MetricLinkRouter,
    hops: Vec<RouteHop<'m>>,
}

/// A step of the depth-first search that traces a metric.
enum RouteTraceStep<'m> {
    /// The metric arrives at `stop` with this name.
    Enter { stop: MetricRouteWaypoint<'m>, name: String, is_from_producer: bool },
    /// The metric has passed the rules and aggregates at `stop`.
    Forward { stop: MetricRouteWaypoint<'m>, name: String },
    /// All stops behind these hops have been visited.
    Leave(Vec<RouteHop<'m>>),
}

impl<'m> RouteTracer<'m> {
    /// Collects the hops of `mesh`.
    pub fn new(mesh: &'m Mesh) -> RouteTracer<'m> {
        let mut users = HashMap::new();
        for agent in &mesh.agents {
            for user in &agent.users {
                users.insert((agent.name.as_str(), user.login.as_str()), user);
            }
        }

        let mut by_stop = HashMap::new();
        for (stop, hops) in group_by_key(mesh.hops().map(|hop| (hop.from.clone(), hop))) {
            by_stop.insert(stop, OutgoingHops { routes: build_routes(&hops), hops });
        }

        let rules = mesh.nodes().map(|node| (node.name, node.rules)).collect();
        RouteTracer { users, by_stop, graph: MeshGraph::from_mesh(mesh), rules }
    }

    /// Every hop that some metric can take from `stop`.
    pub(crate) fn all_hops_from(&self, stop: &MetricRouteWaypoint<'m>) -> &[RouteHop<'m>] {
        match self.by_stop.get(stop) {
            Some(outgoing) => &outgoing.hops,
            None => &[],
        }
    }

    /// Whether every metric takes the same hops from `stop` as in `other`. Patterns are compared as strings, so false
    /// negatives are possible.
    pub(crate) fn has_same_hops_from(&self, stop: &MetricRouteWaypoint<'m>, other: &Self) -> bool {
        let hops = self.all_hops_from(stop);
        let other_hops = other.all_hops_from(stop);
        if hops.len() != other_hops.len() {
            return false;
        }

        hops.iter().zip(other_hops).all(|(hop, other_hop)| {
            hop.to == other_hop.to
                && hop.link_filter() == other_hop.link_filter()
                && discriminant(&hop.kind) == discriminant(&other_hop.kind)
                && hop
                    .to
                    .iter()
                    .all(|to| self.allowed_prefixes(hop, to) == other.allowed_prefixes(other_hop, to))
        })
    }

    /// The `prefixes` of the user that a hop logs in as on the agent `to`.
    fn allowed_prefixes(&self, hop: &RouteHop<'m>, to: &MetricRouteWaypoint<'m>) -> Option<&'m [String]> {
        Some(&self.login_user(hop, to)?.prefixes)
    }

    /// The user that a hop logs in as on the agent `to`.
    fn login_user(&self, hop: &RouteHop<'m>, to: &MetricRouteWaypoint<'m>) -> Option<&'m User> {
        let HopKind::Link(Link { upstream: Upstream::Stomp(upstream), .. }) = hop.kind else {
            return None;
        };
        let MetricRouteWaypoint::Queue { node, .. } = to else {
            return None;
        };
        let login = upstream.login.as_deref()?;
        self.users.get(&(*node, login)).copied()
    }

    /// Traces the metric `name`, which a producer sends to `starts`, unless it is a self-metric.
    pub fn trace(
        &self,
        starts: impl IntoIterator<Item = MetricRouteWaypoint<'m>>,
        name: &str,
    ) -> MetricRoute<'m> {
        let is_from_producer = !name.starts_with(SELF_METRICS_PREFIX);
        let steps = starts.into_iter().map(|stop| RouteTraceStep::Enter {
            stop,
            name: name.to_owned(),
            is_from_producer,
        });
        self.run_steps(steps.collect())
    }

    /// Traces the result `name` of an aggregate on the agent `node`.
    pub fn trace_result(&self, node: &'m str, queue: &'m str, name: &str) -> MetricRoute<'m> {
        let stop = MetricRouteWaypoint::Queue { node, queue };
        self.run_steps(vec![RouteTraceStep::Forward { stop, name: name.to_owned() }])
    }

    /// Runs the depth-first search. It is iterative, because a long chain of agents would overflow the call stack.
    fn run_steps(&self, mut stack: Vec<RouteTraceStep<'m>>) -> MetricRoute<'m> {
        let mut route = MetricRoute::default();
        let mut names_after_rules = HashMap::new();
        let mut aggregated_stops = HashSet::new();
        let mut forwarded_stops = HashSet::new();

        while let Some(step) = stack.pop() {
            match step {
                RouteTraceStep::Enter { stop, name, is_from_producer } => {
                    let new_name = names_after_rules
                        .entry((stop.clone(), name.clone()))
                        .or_insert_with(|| self.apply_rules(&stop, name, &mut route));
                    let Some(name) = new_name.clone().filter(|name| name.len() <= MAX_LINE_BYTES) else {
                        continue;
                    };

                    if is_from_producer {
                        if let MetricRouteWaypoint::Queue { node, .. } = stop
                            && let Some(agent) = self.graph.agent(node)
                            && !agent.prefixes.allows(name.as_bytes())
                        {
                            route
                                .destinations
                                .push(MetricRouteWaypoint::DeadLetters { node, user: None });
                            continue;
                        }

                        let is_first_visit = aggregated_stops.insert((stop.clone(), name.clone()));
                        if !is_first_visit || !self.apply_aggregates(&stop, &name, &mut route) {
                            continue;
                        }
                    }
                    stack.push(RouteTraceStep::Forward { stop, name });
                }
                RouteTraceStep::Forward { stop, name } => {
                    if forwarded_stops.insert((stop.clone(), name.clone())) {
                        self.forward_from_stop(stop, name, &mut route, &mut stack);
                    }
                }
                RouteTraceStep::Leave(hops) => route.hops.extend(hops.into_iter().rev()),
            }
        }

        // Reversing the post-order gives a topological order, which is the order of travel.
        route.hops.reverse();
        route.destinations.reverse();
        route.aggregations.reverse();

        // A stop may be reached under several metric names.
        let mut seen_destinations = HashSet::new();
        route
            .destinations
            .retain(|destination| seen_destinations.insert(destination.clone()));
        route
    }

    /// Records the effect of the rules at `stop`. Returns the new name, or `None` if they drop the metric.
    fn apply_rules(
        &self,
        stop: &MetricRouteWaypoint<'m>,
        name: String,
        route: &mut MetricRoute<'m>,
    ) -> Option<String> {
        let Some(effect) = self.evaluate_rules(stop, &name) else {
            return Some(name);
        };

        if effect.new_name.is_none() {
            route.destinations.push(MetricRouteWaypoint::Dropped(effect.node));
        }
        route.rule_effects.push(effect.clone());
        effect.new_name
    }

    /// Records the effect of the aggregates at `stop`. Returns whether the metric is forwarded.
    fn apply_aggregates(
        &self,
        stop: &MetricRouteWaypoint<'m>,
        name: &str,
        route: &mut MetricRoute<'m>,
    ) -> bool {
        let MetricRouteWaypoint::Queue { node, queue } = *stop else {
            return true;
        };
        let Some(agent) = self.graph.agent(node) else {
            return true;
        };
        let Some(aggregation) = NodeAggregation::evaluate(agent, queue, &self.graph.mesh().queue, name)
        else {
            return true;
        };

        let is_forwarded = aggregation.forwards_input();
        if !is_forwarded {
            route.destinations.push(MetricRouteWaypoint::Aggregated(node));
        }
        route.aggregations.push(aggregation);
        is_forwarded
    }

    /// Either ends the route at `stop`, or pushes the next stops onto `stack`.
    fn forward_from_stop(
        &self,
        stop: MetricRouteWaypoint<'m>,
        name: String,
        route: &mut MetricRoute<'m>,
        stack: &mut Vec<RouteTraceStep<'m>>,
    ) {
        let hops = self.next_hops(&stop, &name);
        if hops.is_empty() {
            let destination = match stop {
                // The queue has hops, but none of them carries this metric.
                MetricRouteWaypoint::Queue { node, .. } if self.by_stop.contains_key(&stop) => {
                    MetricRouteWaypoint::Dropped(node)
                }
                MetricRouteWaypoint::DeadLetters { .. } => stop,
                _ => {
                    route.stored_names.push((stop.clone(), name));
                    stop
                }
            };
            route.destinations.push(destination);
            return;
        }

        let mut next_steps = Vec::new();
        for hop in &hops {
            let next_name = hop.new_name.as_ref().unwrap_or(&name);
            for next_stop in &hop.to {
                next_steps.push(RouteTraceStep::Enter {
                    stop: next_stop.clone(),
                    name: next_name.clone(),
                    is_from_producer: hop.acts_as_producer(),
                });
            }
        }
        stack.push(RouteTraceStep::Leave(hops));
        stack.extend(next_steps);
    }

    /// The effect of the rules at `stop` on the metric `name`. `None` if no rule matches.
    fn evaluate_rules(&self, stop: &MetricRouteWaypoint<'m>, name: &str) -> Option<NodeRuleEffect<'m>> {
        let (MetricRouteWaypoint::Queue { node, .. } | MetricRouteWaypoint::Consumer(node)) = *stop else {
            return None;
        };
        let node_rules = *self.rules.get(node)?;

        let (outcome, matching_indices) = apply_rules_uncompiled(node_rules, name.as_bytes());
        if matching_indices.is_empty() {
            return None;
        }

        let rules = matching_indices.into_iter().map(|index| &node_rules[index]).collect();
        let new_name = match outcome {
            RuleOutcome::Passed(name) => Some(String::from_utf8_lossy(&name).into_owned()),
            RuleOutcome::Dropped => None,
        };
        Some(NodeRuleEffect { node, rules, new_name })
    }

    /// The hops that the metric `name` takes from `stop`.
    pub fn next_hops(&self, stop: &MetricRouteWaypoint<'m>, name: &str) -> Vec<RouteHop<'m>> {
        let Some(outgoing) = self.by_stop.get(stop) else {
            return Vec::new();
        };

        let mut next_hops = Vec::new();
        for (index, sent_name) in outgoing.routes.links_for_name(name.as_bytes()) {
            let sent_name = String::from_utf8_lossy(&sent_name);
            let mut hop = self.divert_denied_to_dead_letters(&outgoing.hops[index], &sent_name);

            // List the Graphite server that the link prefers for this name first.
            if let HopKind::Link(link) = hop.kind
                && let Upstream::Database(DatabaseUpstream::Graphite(graphite)) = &link.upstream
            {
                let first_choice = graphite
                    .spread
                    .preferred_endpoint_index(sent_name.as_bytes(), graphite.endpoints.len());
                hop.to.rotate_left(first_choice);
            }

            if sent_name != name {
                hop.new_name = Some(sent_name.into_owned());
            }
            next_hops.push(hop);
        }
        next_hops
    }

    /// Returns the hop with each agent that rejects the metric `name` replaced by its dead letters.
    fn divert_denied_to_dead_letters(&self, hop: &RouteHop<'m>, name: &str) -> RouteHop<'m> {
        let mut new_hop = hop.clone();
        for stop in &mut new_hop.to {
            let MetricRouteWaypoint::Queue { node, .. } = *stop else {
                continue;
            };
            let Some(user) = self.login_user(hop, stop) else {
                continue;
            };

            let is_allowed = user.prefixes.is_empty()
                || user.prefixes.iter().any(|prefix| name.starts_with(prefix))
                || self.is_self_metric(&hop.from, name);
            if !is_allowed {
                *stop = MetricRouteWaypoint::DeadLetters { node, user: Some(&user.login) };
            }
        }
        new_hop
    }

    /// Whether `name` is a self-metric of the agent at `from`, or of an agent that sends through it. The next agent
    /// accepts those names from any user.
    fn is_self_metric(&self, from: &MetricRouteWaypoint<'m>, name: &str) -> bool {
        let Some(suffix) = name.strip_prefix(SELF_METRICS_PREFIX) else {
            return false;
        };
        let Some((reporter, _)) = suffix.split_once('.') else {
            return false;
        };
        self.graph
            .origins_passing_through(&from.to_string())
            .iter()
            .any(|origin| origin == reporter)
    }
}

/// Builds the routes for the `hops` of one stop.
fn build_routes(hops: &[RouteHop<'_>]) -> MetricLinkRouter {
    let mut links = Vec::new();
    for (index, hop) in hops.iter().enumerate() {
        let ring = match hop.kind {
            HopKind::Link(link) => link.ring.clone(),
            HopKind::Fetch | HopKind::Write => None,
        };
        links.push(RoutableLink { index, filter: hop.link_filter(), ring });
    }
    MetricLinkRouter::new(&links)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Topology;
    use crate::route::RouteOutcome;

    fn format_hop(hop: &RouteHop<'_>) -> String {
        let kind = match hop.kind {
            HopKind::Link(link) => &link.name,
            HopKind::Fetch => "fetch",
            HopKind::Write => "write",
        };
        let next_stops: Vec<_> = hop.to.iter().map(ToString::to_string).collect();
        format!("{} {kind} {}", hop.from, next_stops.join("|"))
    }

    /// Traces the metric `name` from `agents`, and checks its hops, final destinations and outcome.
    #[track_caller]
    fn check(
        text: &str,
        agents: &[&str],
        name: &str,
        hops: &[&str],
        destinations: &[&str],
        outcome: RouteOutcome,
    ) {
        let mesh = Topology::parse(text).unwrap_or_else(|errors| panic!("{errors}"));
        let starts = agents.iter().map(|agent| MetricRouteWaypoint::Queue {
            node: &mesh.agent(agent).unwrap().name,
            queue: &mesh.queue,
        });

        let route = RouteTracer::new(&mesh).trace(starts, name);

        let actual_hops: Vec<_> = route.hops.iter().map(format_hop).collect();
        let actual_destinations: Vec<_> = route.destinations.iter().map(ToString::to_string).collect();
        assert_eq!(actual_hops, hops, "{name}");
        assert_eq!(actual_destinations, destinations, "{name}");
        assert_eq!(route.outcome(), outcome, "{name}");
    }

    const MESH: &str = "mesh: m
brokers: { us: { urls: [stomp://us] }, eu: { urls: [stomp://eu] } }
agents:
  hub: { host: hub, open: true, listen: { stomp: 0.0.0.0:1 }, collect: web, forward: [{ to: eu, match: world.** }, { to: us }] }
  web: { host: web, open: true, listen: { stomp: 0.0.0.0:1 } }
  edge: { host: edge, forward: { to: hub } }
consumers:
  a: { from: eu, host: a, graphite: ['127.0.0.1:2003'], shared_storage: true }
  b: { from: eu, host: b, graphite: [g1, g2], shared_storage: true }";

    #[test]
    fn both_spellings_of_a_broker_queue_reach_its_consumer() {
        for (sent, read) in [("/amq/queue/q", "/queue/q"), ("/queue/q", "/amq/queue/q")] {
            let text = format!(
                "mesh: m
brokers: {{ mq: {{ urls: [stomp://mq] }} }}
agents: {{ a: {{ forward: {{ to: mq, queue: {sent} }} }} }}
consumers: {{ c: {{ host: c, from: mq, queue: {read}, graphite: [g] }} }}"
            );

            let hops = ["a mq mq", "mq fetch c", "c write g:2003"];
            check(&text, &["a"], "cpu", &hops, &["g:2003"], RouteOutcome::Delivered);
        }
    }

    #[test]
    fn each_hop_is_shown_once_in_the_order_of_travel() {
        let to_hub = ["web fetch hub", "edge hub hub"];
        let from_hub = ["hub eu eu", "eu fetch a|b", "a write a:2003", "b write g1:2003|g2:2003"];
        let hops = [&to_hub[..], &from_hub].concat();
        let destinations = ["a:2003", "g1:2003", "g2:2003"];

        check(MESH, &["hub", "web", "edge"], "world.cpu", &hops, &destinations, RouteOutcome::Delivered);
        check(MESH, &["edge"], "world.cpu", &hops[1..], &destinations, RouteOutcome::Delivered);
    }

    #[test]
    fn a_metric_waits_where_no_node_consumes_it() {
        check(MESH, &["edge"], "cpu", &["edge hub hub", "hub us us"], &["us"], RouteOutcome::Queued);
        check("mesh: m\nagents: { a: {} }", &["a"], "cpu", &[], &["a"], RouteOutcome::Queued);

        let only_matches =
            "mesh: m\nagents: { a: { serve: true, forward: { name: g, to: graphite://g, match: x.* } } }";
        let fetch_hops = ["a fetch subscribers of a"];
        check(only_matches, &["a"], "cpu", &fetch_hops, &["subscribers of a"], RouteOutcome::Queued);

        let all_hops = ["a g g:2003", fetch_hops[0]];
        check(
            only_matches,
            &["a"],
            "x.cpu",
            &all_hops,
            &["g:2003", "subscribers of a"],
            RouteOutcome::Queued,
        );
    }

    #[test]
    fn an_agent_that_serves_keeps_a_copy_for_subscribers() {
        let text = "mesh: m\nagents: { a: { serve: true, forward: { name: g, to: graphite://g } } }";
        let hops = ["a g g:2003", "a fetch subscribers of a"];

        check(text, &["a"], "cpu", &hops, &["g:2003", "subscribers of a"], RouteOutcome::Queued);
    }

    #[test]
    fn a_metric_that_the_user_of_a_node_may_not_send_is_rejected() {
        let text = "mesh: m
agents:
  eu:
    host: eu
    listen: { stomp: 0.0.0.0:1 }
    users: { us: { passcode_hash_file: /h, send: /queue/graphite, prefixes: us., role: node } }
    forward: { name: g, to: graphite://g }
  us: { host: us, forward: { to: eu, login: us, passcode_file: /p } }";
        let to_graphite = ["us eu eu", "eu g g:2003"];

        check(text, &["us"], "us.cpu", &to_graphite, &["g:2003"], RouteOutcome::Delivered);
        check(
            text,
            &["us"],
            "carbon.packetboat.us.backlog",
            &to_graphite,
            &["g:2003"],
            RouteOutcome::Delivered,
        );
        check(text, &["us"], "cpu", &to_graphite[..1], &["eu"], RouteOutcome::Rejected);
        check(
            text,
            &["us"],
            "carbon.packetboat.eu.backlog",
            &to_graphite[..1],
            &["eu"],
            RouteOutcome::Rejected,
        );
    }

    #[test]
    fn a_graphite_may_be_the_listener_of_an_agent() {
        let text = "mesh: m
agents:
  us: { host: us, forward: { name: eu, to: 'graphite://eu' } }
  eu: { host: eu, open: true, listen: { graphite: 0.0.0.0:2003 }, forward: { name: g, to: 'graphite://127.0.0.1:2103' } }";

        check(text, &["us"], "cpu", &["us eu eu", "eu g eu:2103"], &["eu:2103"], RouteOutcome::Delivered);
    }
}
