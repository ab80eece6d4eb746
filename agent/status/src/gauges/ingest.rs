//! Gauges for ingestion: connections, rules, aggregates, cardinality and producers.

use line::InputKind;
use metrics::{MetricRegistry, MetricsError};

use super::NodeGauges;

impl NodeGauges<'_> {
    pub(super) fn register_ingest_metrics(&self, registry: &MetricRegistry) -> Result<(), MetricsError> {
        let connections = InputKind::ALL
            .into_iter()
            .filter(|input| input.listener().is_some())
            .map(|input| (input.as_str(), self.clients.connection_count(input) as f64));
        registry.export_labeled_gauge(
            "packetboat_connections",
            "Open client connections, by input.",
            "input",
            connections,
        )?;

        let help =
            "Metrics dropped or renamed by a rule, or matched by an aggregate. They do not count as lost.";
        let rule_metrics =
            registry.register_counter_vec("packetboat_rule_metrics_total", help, &["action", "rule"])?;
        for rule in &self.status.rules {
            rule_metrics
                .with_label_values(&[&rule.action, &rule.rule])
                .inc_by(rule.metrics);
        }
        Ok(())
    }

    pub(super) fn register_aggregation_metrics(&self, registry: &MetricRegistry) -> Result<(), MetricsError> {
        let Some(aggregation) = &self.status.aggregation else {
            return Ok(());
        };

        let help = "Points that matched an aggregate, but are missing from its results.";
        let skipped_points =
            registry.register_counter_vec("packetboat_aggregate_skipped_points_total", help, &["reason"])?;
        for points in &aggregation.skipped {
            skipped_points
                .with_label_values(&[&points.reason.to_string()])
                .inc_by(points.total);
        }

        registry.export_gauge(
            "packetboat_aggregate_open_points",
            "Points whose results are not written yet. A point counts once per output.",
            self.status.spool.open_bucket_points as f64,
        )?;
        registry.export_gauge(
            "packetboat_aggregate_series",
            "Active output series of all aggregates.",
            aggregation.output_series as f64,
        )?;
        registry.export_gauge(
            "packetboat_aggregate_memory_bytes",
            "Memory reserved for the output series of aggregates.",
            aggregation.memory_bytes as f64,
        )?;
        registry.export_gauge(
            "packetboat_aggregate_memory_limit_bytes",
            "The agent's `aggregate_memory`.",
            aggregation.memory_limit_bytes as f64,
        )
    }

    pub(super) fn register_cardinality_metrics(&self, registry: &MetricRegistry) -> Result<(), MetricsError> {
        for (label, counts) in
            [("client", &self.status.series.clients), ("prefix", &self.status.series.prefixes)]
        {
            let help = format!(
                "Series count by {label}, for today or yesterday, whichever is larger; only the ten \
                 fastest-growing or largest."
            );
            let series = counts.iter().map(|count| (&*count.name, count.series.into()));
            registry.export_labeled_gauge(&format!("packetboat_{label}_series"), &help, label, series)?;

            let help = "New series in the last five to ten minutes. During a cardinality spike, `growing` \
                        is the most common name prefix.";
            let new_series = registry.register_gauge_vec(
                &format!("packetboat_{label}_new_series"),
                help,
                &[label, "growing"],
            )?;
            for count in counts.iter().filter(|count| !count.is_expected) {
                let prefix = count.growing.as_deref().unwrap_or_default();
                new_series
                    .with_label_values(&[&count.name, prefix])
                    .set(count.new_series.into());
            }
        }

        registry.export_labeled_gauge(
            "packetboat_fleet_new_series",
            "New series in the last five to ten minutes; only during a cardinality spike that is spread \
             across clients.",
            "growing",
            self.status
                .series
                .fleet_spike
                .iter()
                .map(|spike| (spike.growing.as_deref().unwrap_or_default(), spike.new_series.into())),
        )
    }

    pub(super) fn register_producer_metrics(&self, registry: &MetricRegistry) -> Result<(), MetricsError> {
        registry.export_labeled_gauge(
            "packetboat_input_silence_expected",
            "1 if all recent clients of the input are listed in `expected_senders.stopped`.",
            "input",
            self.inputs_with_expected_silence.iter().map(|&input| (input, 1.0)),
        )?;

        let stopped_producers = self
            .status
            .anomalous_producers
            .iter()
            .filter(|producer| producer.has_stopped());
        registry.export_labeled_gauge(
            "packetboat_client_stopped_seconds",
            "Time since the last metric from a regular client that has stopped sending.",
            "client",
            stopped_producers.map(|producer| (&*producer.client, self.age_seconds(Some(producer.since_ms)))),
        )?;

        registry.export_labeled_gauge(
            "packetboat_client_timestamps_ahead_seconds",
            "Offset of a client's timestamps, positive if ahead of this host's clock; only for a persistent skew \
             of about an hour or more.",
            "client",
            self.status.anomalous_producers.iter().filter_map(|producer| Some((&*producer.client, producer.ahead_seconds? as f64))),
        )
    }
}
