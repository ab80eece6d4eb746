//! The routes that metrics take through the mesh.
//!
//! A route consists of [stops](MetricRouteWaypoint), such as queues and databases, and of the [hops](RouteHop) between
//! them. `hops` lists every hop of a mesh. [`RouteTracer`] selects those that one metric takes.

mod aggregation;
mod hops;
mod stored_series;
mod tracer;

use std::fmt;

use crate::model::{Endpoint, Link, LinkFilter, NamePattern, Rule};
pub use aggregation::{AggregateResultSeries, NodeAggregation};
pub(crate) use stored_series::StoredSeries;
pub use tracer::RouteTracer;

/// A location on a metric's route.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum MetricRouteWaypoint<'m> {
    /// A queue of an agent or a broker.
    Queue {
        /// The name of the agent or broker.
        node: &'m str,
        /// The queue name on that node.
        queue: &'m str,
    },
    /// A consumer.
    Consumer(&'m str),
    /// The external subscribers of an agent with `serve: true`.
    Subscribers(&'m str),
    /// A Graphite or Prometheus database. A loopback address is replaced with the writing node's `host`.
    Database(&'static str, Endpoint),
    /// An agent's dead letters, because `prefixes` do not allow this metric name.
    DeadLetters {
        /// The agent that rejects the metric.
        node: &'m str,
        /// The user that has the prefixes, or `None` for the agent's own.
        user: Option<&'m str>,
    },
    /// A rule of this agent or consumer drops the metric.
    Dropped(&'m str),
    /// This agent forwards the results of its aggregates instead of the metric.
    Aggregated(&'m str),
}

/// A hop from one stop to the next.
#[derive(Debug, Clone, PartialEq)]
pub struct RouteHop<'m> {
    /// The starting stop.
    pub from: MetricRouteWaypoint<'m>,
    /// How the metric travels.
    pub kind: HopKind<'m>,
    /// The possible next stops. A metric goes to one of them, chosen by failover.
    pub to: Vec<MetricRouteWaypoint<'m>>,
    /// The new metric name, if the link's rules change it.
    pub new_name: Option<String>,
}

/// How a metric travels from one stop to the next.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum HopKind<'m> {
    /// The agent sends it over this link.
    Link(&'m Link),
    /// The next node fetches it.
    Fetch,
    /// The consumer writes it into a database.
    Write,
}

/// The outcome for a metric, from best to worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum RouteOutcome {
    /// Every copy reaches a database.
    Delivered,
    /// The results of an aggregate replace a copy.
    Aggregated,
    /// A rule drops a copy.
    Dropped,
    /// A copy stays in a queue that no node in the topology consumes.
    Queued,
    /// An agent on the route rejects a copy.
    Rejected,
}

/// The route of one metric.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct MetricRoute<'m> {
    /// Each hop once, in the order of travel.
    pub hops: Vec<RouteHop<'m>>,
    /// The distinct final destinations.
    pub destinations: Vec<MetricRouteWaypoint<'m>>,
    /// The nodes on the route whose rules match.
    pub rule_effects: Vec<NodeRuleEffect<'m>>,
    /// The agents on the route whose aggregates match. [`RouteTracer::trace_result`] follows their results.
    pub aggregations: Vec<NodeAggregation<'m>>,
    /// The databases and queues among the destinations, with each name that they store the metric under.
    pub(crate) stored_names: Vec<(MetricRouteWaypoint<'m>, String)>,
}

/// The effect of the rules of one node on a metric.
#[derive(Debug, Clone, PartialEq)]
pub struct NodeRuleEffect<'m> {
    /// The name of the agent or consumer.
    pub node: &'m str,
    /// The rules that match, in order.
    pub rules: Vec<&'m Rule>,
    /// The name of the metric afterwards. `None` if it is dropped.
    pub new_name: Option<String>,
}

impl<'m> RouteHop<'m> {
    /// The `match` of its link.
    pub(crate) fn match_patterns(&self) -> &'m [NamePattern] {
        match self.kind {
            HopKind::Link(link) => &link.filter.patterns,
            HopKind::Fetch | HopKind::Write => &[],
        }
    }

    /// Whether it uses a database protocol, so that a receiving agent cannot tell the sender from a producer.
    pub(crate) fn acts_as_producer(&self) -> bool {
        match self.kind {
            HopKind::Link(link) => link.upstream.database().is_some(),
            HopKind::Write => true,
            HopKind::Fetch => false,
        }
    }

    /// The filter for this hop. Subscribers receive all metrics.
    fn link_filter(&self) -> LinkFilter {
        match self.kind {
            HopKind::Link(link) => link.filter.clone(),
            HopKind::Fetch | HopKind::Write => LinkFilter::copy_all(),
        }
    }
}

impl MetricRoute<'_> {
    /// The worst outcome among all copies of the metric.
    pub fn outcome(&self) -> RouteOutcome {
        let outcome = |end: &MetricRouteWaypoint<'_>| match end {
            MetricRouteWaypoint::Database(..) => RouteOutcome::Delivered,
            MetricRouteWaypoint::Queue { .. }
            | MetricRouteWaypoint::Consumer(_)
            | MetricRouteWaypoint::Subscribers(_) => RouteOutcome::Queued,
            MetricRouteWaypoint::DeadLetters { .. } => RouteOutcome::Rejected,
            MetricRouteWaypoint::Dropped(_) => RouteOutcome::Dropped,
            MetricRouteWaypoint::Aggregated(_) => RouteOutcome::Aggregated,
        };
        self.destinations
            .iter()
            .map(outcome)
            .max()
            .unwrap_or(RouteOutcome::Delivered)
    }
}

impl fmt::Display for MetricRouteWaypoint<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            MetricRouteWaypoint::Queue { node, .. }
            | MetricRouteWaypoint::Consumer(node)
            | MetricRouteWaypoint::Dropped(node)
            | MetricRouteWaypoint::Aggregated(node)
            | MetricRouteWaypoint::DeadLetters { node, .. } => f.write_str(node),
            MetricRouteWaypoint::Subscribers(node) => write!(f, "subscribers of {node}"),
            MetricRouteWaypoint::Database(_, endpoint) => endpoint.fmt(f),
        }
    }
}
