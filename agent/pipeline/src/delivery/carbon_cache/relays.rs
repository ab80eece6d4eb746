//! The drop counters of the Graphite relays. Pure.

use super::render_api::RenderApiSeries;

/// The counter in which one relay program reports its drops.
#[derive(Debug)]
pub struct RelayDropCounter {
    /// A part of the series name that identifies it.
    pub name: &'static str,
    /// Its series, with `PREFIX` for carbon's prefix.
    target: &'static str,
    /// Whether the relay writes a running total in every interval. Otherwise it writes a count after drops.
    pub is_total: bool,
    /// What an operator can do about the drops.
    pub remedy: &'static str,
}

/// The counters of carbon-relay and carbon-aggregator, of carbon-c-relay, and of carbon-relay-ng.
pub const RELAY_DROP_COUNTERS: [RelayDropCounter; 3] = [
    RelayDropCounter {
        name: "fullQueueDrops",
        target: "PREFIX.*.*.destinations.*.fullQueueDrops",
        is_total: false,
        remedy: "raise the relay's MAX_QUEUE_SIZE, or write to the caches with a ring",
    },
    RelayDropCounter {
        name: "metricsDropped",
        target: "PREFIX.relays.*.metricsDropped",
        is_total: true,
        remedy: "check the destinations of carbon-c-relay, and raise its queue size with -q",
    },
    RelayDropCounter {
        name: "action_is_drop",
        target: "service_is_carbon-relay-ng.*.mtype_is_counter.*.unit_is_Metric.action_is_drop.*",
        is_total: true,
        remedy: "check the destinations of carbon-relay-ng, and give them spool=true",
    },
];

impl RelayDropCounter {
    /// The target to query.
    pub fn target(&self, prefix: &str) -> String {
        self.target.replace("PREFIX", prefix)
    }

    /// The counter that `series` belongs to.
    pub(super) fn of(series: &RenderApiSeries) -> Option<&'static Self> {
        RELAY_DROP_COUNTERS
            .iter()
            .find(|counter| series.has_name(counter.name))
    }
}

/// Turns a running total into the drops since the previous report. The first report has nothing to compare with.
pub(super) fn convert_total_to_counts(series: &mut RenderApiSeries) {
    let mut previous_total = None;
    for value in series.datapoints.iter_mut().filter_map(|(value, _)| value.as_mut()) {
        let total = *value;
        *value = match previous_total.replace(total) {
            Some(previous) if total >= previous => total - previous,
            // The relay has restarted, or it resets its counters in every interval.
            Some(_) => total,
            None => 0.0,
        };
    }
}
