//! The outcome for one metric, in a form in which a relay and a topology can be compared.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use topology::model::{Aggregate, AggregateFunction, DatabaseUpstream, Link};

use crate::target::shard_address;

/// All destinations of a metric. This is a set because Graphite stores duplicates once.
pub(super) type MetricDestinations = BTreeSet<MetricDestination>;

/// A server that receives a metric or one of its results, and the name under which it arrives there.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct MetricDestination {
    /// `None` for the metric itself.
    pub(super) origin: Option<ResultOrigin>,
    pub(super) receiver: String,
    pub(super) new_name: String,
}

/// How a result is computed.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ResultOrigin {
    pub(super) function: String,
    /// The interval and the timestamp, as they are printed after the function. Empty if they are unknown.
    pub(super) buckets: String,
}

impl ResultOrigin {
    pub(super) fn new(function: AggregateFunction, aggregate: &Aggregate) -> Self {
        Self {
            function: function.to_string(),
            buckets: format!(" at the {} of {}s", aggregate.timestamp, aggregate.interval.as_secs()),
        }
    }
}

/// Returns a metric's destination on `link`, assuming that all receivers are up.
pub(super) fn destination_on_link(
    link: &Link,
    name: &[u8],
    origin: Option<&ResultOrigin>,
) -> MetricDestination {
    let receiver = match link.upstream.database() {
        Some(DatabaseUpstream::Graphite(graphite)) => {
            let index = graphite
                .spread
                .preferred_endpoint_index(name, graphite.endpoints.len());
            graphite.endpoints[index].to_string()
        }
        _ => link.name.clone(),
    };
    MetricDestination {
        origin: origin.cloned(),
        ..normalize_destination(&receiver, &String::from_utf8_lossy(name))
    }
}

/// Normalizes the receiver address for comparison.
pub(super) fn normalize_destination(receiver: &str, name: &str) -> MetricDestination {
    let mut receiver = if receiver.contains(':') {
        shard_address(receiver).to_lowercase()
    } else {
        receiver.to_owned()
    };
    if let Ok(socket) = receiver.parse::<SocketAddr>() {
        receiver = socket.to_string();
    }
    MetricDestination { origin: None, receiver, new_name: name.to_owned() }
}

pub(super) fn format_destinations(destinations: &MetricDestinations, old_name: &str) -> String {
    if destinations.is_empty() {
        return "dropped".to_owned();
    }

    let mut entries = Vec::new();
    for MetricDestination { origin, receiver, new_name } in destinations {
        if let Some(ResultOrigin { function, buckets }) = origin {
            entries.push(format!("{receiver} as {new_name} ({function}{buckets})"));
        } else if new_name == old_name {
            entries.push(receiver.clone());
        } else {
            entries.push(format!("{receiver} as {new_name}"));
        }
    }
    entries.join(", ")
}
