//! Identifies the series at the end of a route, so that checks can find writers that overwrite each other.

use std::collections::BTreeSet;

use super::{HopKind, MetricRoute, MetricRouteWaypoint, RouteHop, RouteTracer};
use crate::model::DatabaseUpstream;

/// A series at the end of its route.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(crate) struct StoredSeries<'m> {
    /// A database, or a queue whose readers are not in the topology.
    pub(crate) destination: MetricRouteWaypoint<'m>,
    tenant: Option<RemoteWriteTenant<'m>>,
    pub(crate) name: String,
}

/// The settings that select a tenant in a remote write database.
#[derive(Clone, PartialEq, Eq, Hash)]
struct RemoteWriteTenant<'m> {
    url_path: &'m str,
    headers: BTreeSet<&'m (String, String)>,
}

impl<'m> RouteTracer<'m> {
    /// The series in which `route` ends.
    pub(crate) fn stored_series(&self, route: MetricRoute<'m>) -> Vec<StoredSeries<'m>> {
        let mut series = Vec::new();
        for (destination, name) in route.stored_names {
            let last_hop = route.hops.iter().find(|hop| hop.to.contains(&destination));
            let tenant = last_hop.and_then(|hop| self.find_tenant(hop));
            series.push(StoredSeries { destination, tenant, name: with_sorted_tags(&name) });
        }
        series
    }

    fn find_tenant(&self, hop: &RouteHop<'m>) -> Option<RemoteWriteTenant<'m>> {
        let consumers = &self.graph.mesh().consumers;
        let database = match (hop.kind, &hop.from) {
            (HopKind::Link(link), _) => link.upstream.database()?,
            (_, MetricRouteWaypoint::Consumer(name)) => {
                &consumers.iter().find(|consumer| consumer.name == *name)?.database
            }
            _ => return None,
        };
        let DatabaseUpstream::Prometheus(prometheus) = database else {
            return None;
        };
        Some(RemoteWriteTenant {
            url_path: &prometheus.url.path,
            headers: prometheus.headers.iter().collect(),
        })
    }
}

/// Normalizes a name, because databases ignore the order of tags.
fn with_sorted_tags(name: &str) -> String {
    let mut parts: Vec<_> = name.split(';').collect();
    parts[1..].sort_unstable();
    parts.join(";")
}
