//! Gauges for each link: its backlog, state, acknowledgements and next hops.

use forwarder::LinkState;
use metrics::{MetricRegistry, MetricsError};
use spool::SpoolLinkReport;

use super::{LabeledGaugeSpec, NodeGauges};
use crate::LinkStatusView;
use crate::network::NetworkPathView;
use crate::next_hop::NextHopDetails;
use crate::problems::find_failed_endpoint;

/// Each has the label `to`.
const BACKLOG_GAUGES: [LabeledGaugeSpec<SpoolLinkReport>; 12] = [
    LabeledGaugeSpec {
        name: "packetboat_backlog_metrics",
        help: "Metrics waiting for the next hop's receipt.",
        value: |link, _| link.backlog.lines as f64,
    },
    LabeledGaugeSpec {
        name: "packetboat_backlog_batches",
        help: "Batches waiting for the next hop's receipt.",
        value: |link, _| link.backlog.batches as f64,
    },
    LabeledGaugeSpec {
        name: "packetboat_backlog_bytes",
        help: "Stored bytes waiting for the next hop's receipt.",
        value: |link, _| link.backlog.bytes as f64,
    },
    LabeledGaugeSpec {
        name: "packetboat_backlog_oldest_age_seconds",
        help: "Time since the oldest unconfirmed metric was accepted; 0 without a backlog.",
        value: |link, gauges| gauges.age_seconds(link.oldest_ms),
    },
    LabeledGaugeSpec {
        name: "packetboat_fresh_oldest_age_seconds",
        help: "Time since the oldest unconfirmed metric in the fresh lane was accepted; after a minute \
               there it counts as backlog.",
        value: |link, gauges| gauges.age_seconds(link.fresh_oldest_ms),
    },
    LabeledGaugeSpec {
        name: "packetboat_set_aside_metrics",
        help: "Metrics that the next hop rejected and that remain in the spool.",
        value: |link, _| link.set_aside.lines as f64,
    },
    LabeledGaugeSpec {
        name: "packetboat_held_metrics",
        help: "Confirmed metrics retained for replay by the link's `hold` setting.",
        value: |link, _| link.held.lines as f64,
    },
    LabeledGaugeSpec {
        name: "packetboat_unacknowledged_metrics",
        help: "Metrics that a broker has confirmed and that are waiting for an end-to-end \
               acknowledgement.",
        value: |link, _| link.unacknowledged.lines as f64,
    },
    LabeledGaugeSpec {
        name: "packetboat_unacknowledged_oldest_age_seconds",
        help: "Time since the broker confirmed the oldest unacknowledged metric; 0 if there is none.",
        value: |link, gauges| gauges.age_seconds(link.unacknowledged_since_ms),
    },
    LabeledGaugeSpec {
        name: "packetboat_orphaned_metrics",
        help: "Metrics queued for a link that is no longer in the topology.",
        value: |link, _| link.orphaned_lines() as f64,
    },
    LabeledGaugeSpec {
        name: "packetboat_resting_batches",
        help: "Batches in retry backoff because the next hop closed the connection on receiving them.",
        value: |link, _| link.batches_in_backoff as f64,
    },
    LabeledGaugeSpec {
        name: "packetboat_drain_seconds",
        help: "Time to drain the backlog at the current rate; +Inf if it is not shrinking.",
        value: |link, gauges| gauges.forecast.drain_seconds(&link.name),
    },
];

/// Each has the label `to`.
const LINK_GAUGES: [LabeledGaugeSpec<LinkStatusView>; 6] = [
    LabeledGaugeSpec {
        name: "packetboat_link_stalled",
        help: "Whether the next hop receives batches but has confirmed none for 30 s, or the backlog grows \
               with each session; stays 1 until throughput matches the ingest rate.",
        value: |link, _| f64::from(link.state == LinkState::Stalled),
    },
    LabeledGaugeSpec {
        name: "packetboat_link_slow",
        help: "Whether the link is limited by a next hop that accepts fewer than 50,000 metrics per \
               second.",
        value: |link, _| f64::from(link.slow_metrics_per_second.is_some()),
    },
    LabeledGaugeSpec {
        name: "packetboat_link_paced",
        help: "Whether the link is holding back a backlog or a replay, to protect Graphite or to stay within \
               `max_bandwidth`.",
        value: |link, _| f64::from(link.is_paced),
    },
    LabeledGaugeSpec {
        name: "packetboat_link_paused",
        help: "Whether an operator has paused the link.",
        value: |link, _| f64::from(link.state == LinkState::Paused),
    },
    LabeledGaugeSpec {
        name: "packetboat_in_flight_batches",
        help: "Batches sent but not yet confirmed.",
        value: |link, _| link.in_flight_batches as f64,
    },
    LabeledGaugeSpec {
        name: "packetboat_oldest_in_flight_seconds",
        help: "Time since the oldest in-flight batch was sent; 0 if none is in flight.",
        value: |link, gauges| gauges.age_seconds(link.oldest_in_flight_ms),
    },
];

/// Each has the label `to`, and is absent unless the link's path has been measured recently.
const PATH_GAUGES: [LabeledGaugeSpec<NetworkPathView>; 2] = [
    LabeledGaugeSpec {
        name: "packetboat_link_round_trip_seconds",
        help: "The TCP round-trip time to the next hop, as the kernel measures it.",
        value: |path, _| path.round_trip_ms / 1000.0,
    },
    LabeledGaugeSpec {
        name: "packetboat_link_retransmission_ratio",
        help: "The fraction of the recent TCP segments to the next hop that were retransmissions.",
        value: |path, _| path.retransmission_ratio,
    },
];

impl NodeGauges<'_> {
    pub(super) fn register_link_metrics(&self, registry: &MetricRegistry) -> Result<(), MetricsError> {
        for LabeledGaugeSpec { name, help, value } in BACKLOG_GAUGES {
            let series = self
                .status
                .spool
                .links
                .iter()
                .map(|link| (link.name.as_str(), value(link, self)));
            registry.export_labeled_gauge(name, help, "to", series)?;
        }

        for LabeledGaugeSpec { name, help, value } in LINK_GAUGES {
            let series = self
                .status
                .links
                .iter()
                .map(|link| (link.name.as_str(), value(link, self)));
            registry.export_labeled_gauge(name, help, "to", series)?;
        }

        for LabeledGaugeSpec { name, help, value } in PATH_GAUGES {
            let mut series = Vec::new();
            for link in &self.status.links {
                if let Some(path) = &link.network {
                    series.push((link.name.as_str(), value(path, self)));
                }
            }
            registry.export_labeled_gauge(name, help, "to", series.into_iter())?;
        }

        let help = "Bytes exchanged with the link's next hops, including TCP/IP headers and retransmissions.";
        let bytes =
            registry.register_counter_vec("packetboat_link_bytes_total", help, &["to", "direction"])?;
        for link in &self.status.links {
            let traffic = link.traffic.unwrap_or_default();
            bytes
                .with_label_values(&[&*link.name, "sent"])
                .inc_by(traffic.sent_bytes);
            bytes
                .with_label_values(&[&*link.name, "received"])
                .inc_by(traffic.received_bytes);
        }

        let help = "Always 1. The label `database` names the database that the link writes to.";
        let database_info =
            registry.register_gauge_vec("packetboat_link_database_info", help, &["to", "database"])?;
        let help = "1 for each link that only keeps a best-effort copy in a database.";
        let copy_info =
            registry.register_gauge_vec("packetboat_link_copy_info", help, &["to", "database"])?;
        let help = "1 for each link with which an agent or a consumer with a spool reads from a broker.";
        let source_info = registry.register_gauge_vec("packetboat_link_source_info", help, &["to"])?;
        for link in &self.status.links {
            if matches!(&link.next_hops[..], [next_hop] if next_hop.is_source && next_hop.is_broker()) {
                source_info.with_label_values(&[&link.name]).set(1.0);
            }
            if let Some(database) = link.next_hops.iter().find_map(|next_hop| next_hop.database.as_ref()) {
                database_info.with_label_values(&[&link.name, database]).set(1.0);
                if link.is_copy() {
                    copy_info.with_label_values(&[&link.name, database]).set(1.0);
                }
            }
        }
        Ok(())
    }

    pub(super) fn register_ack_metrics(&self, registry: &MetricRegistry) -> Result<(), MetricsError> {
        let help = "Metrics sent again because they left the broker without an end-to-end acknowledgement.";
        let resent_metrics =
            registry.register_counter_vec("packetboat_resent_metrics_total", help, &["to"])?;
        for link in &self.status.spool.links {
            resent_metrics
                .with_label_values(&[&link.name])
                .inc_by(link.resent.lines.unsigned_abs());
        }

        let help = "1 for each broker with `acks: end-to-end` that does not let this node use a reply queue.";
        let rejections =
            registry.register_gauge_vec("packetboat_acks_refused", help, &["broker", "direction"])?;
        for rejection in &self.status.acks.refusals {
            if !self.status.acks.negotiating_brokers.contains(&rejection.broker) {
                rejections
                    .with_label_values(&[&*rejection.broker, rejection.direction.into()])
                    .set(1.0);
            }
        }

        let help = "1 for the mode of each link that asks for end-to-end acknowledgements.";
        let modes = registry.register_gauge_vec("packetboat_link_mode", help, &["to", "mode"])?;
        for (link, mode) in &self.status.acks.modes {
            modes.with_label_values(&[link, &mode.to_string()]).set(1.0);
        }
        Ok(())
    }

    pub(super) fn register_next_hop_metrics(&self, registry: &MetricRegistry) -> Result<(), MetricsError> {
        let help =
            "Whether the link is failing at this broker, agent or database. A consumer has two next hops.";
        let failing =
            registry.register_gauge_vec("packetboat_next_hop_failing", help, &["to", "next_hop"])?;
        for link in &self.status.links {
            for next_hop in &link.next_hops {
                let name = next_hop.database.as_ref().unwrap_or(&next_hop.name);
                let is_failing = failing_next_hop(link) == Some(next_hop)
                    || self.status.acks.blocking_brokers.contains_key(&next_hop.name);
                failing.with_label_values(&[&link.name, name]).set(is_failing.into());
            }
        }

        let help = "1 for each of a link's Graphite endpoints that is down.";
        let endpoint_down =
            registry.register_gauge_vec("packetboat_link_endpoint_down", help, &["to", "address"])?;
        for link in &self.status.links {
            for endpoint in &link.failed_endpoints {
                endpoint_down
                    .with_label_values(&[&link.name, &endpoint.address])
                    .set(1.0);
            }
        }

        registry.export_labeled_gauge(
            "packetboat_next_hop_certificate_expiry_seconds",
            "Time until a next hop's TLS certificate expires; negative once expired.",
            "address",
            self.status
                .next_hop_certificates
                .iter()
                .map(|certificate| (&*certificate.address, certificate.expiry_seconds as f64)),
        )
    }
}

/// The next hop that keeps the link from delivering.
fn failing_next_hop(link: &LinkStatusView) -> Option<&NextHopDetails> {
    if !link.state.is_failing() {
        return None;
    }

    match find_failed_endpoint(link) {
        Some((next_hop, _)) => Some(next_hop),
        None => link.next_hops.first(),
    }
}
