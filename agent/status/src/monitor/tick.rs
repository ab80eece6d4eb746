//! The monitor's periodic work: updates the forecasts and the history, logs losses and problems, and records outages.

use delivery::NodeRecord;
use forwarder::{ClockReading, WallTime};
use line::InputKind;
use pipeline::ingest::DEFAULT_QUEUE;
use spool::{ReadConsistency, Spool, SpoolClosedError, SpoolReadError, SpoolReport};

use super::{MonitoredComponents, MonitoredLink, NodeMonitor};
use crate::forecast::LinkProgress;
use crate::outages::OutageTracker;
use crate::{MAX_IN_FLIGHT_AGE, NodeKind, NodeStatus, incidents, losses};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum MonitorTickKind {
    Periodic,
    /// Logs losses without a rate limit, and records no outages.
    BeforeShutdown,
}

impl NodeMonitor {
    /// Updates the forecasts, reports the backlog downstream, and logs losses and stalled links. Called about once per
    /// second.
    pub async fn tick(&self) -> Result<(), SpoolClosedError> {
        let now = self.0.clock.read();
        self.0.intake.producers().tick(now);
        self.0.intake.cardinality().tick(now);
        self.0.intake.rules().collisions().tick(now.steady());

        if self.is_rejecting_producers() {
            self.lock_state().last_rejected_at = Some(now.steady());
        }

        self.update_peers(now);
        let clocks = self.0.peers.clocks().prune_and_list_clocks(now);
        self.lock_state().sender_clock_lag.update(&clocks, now.steady());

        self.update_from_spool_report(MonitorTickKind::Periodic).await
    }

    pub(super) fn update_peers(&self, now: ClockReading) {
        let records = self.0.peers.records();
        let outages = self.local_outages();
        let node = &self.components().node.name;
        self.lock_state().peers.update(node, records, &outages, now);
    }

    pub(super) fn is_rejecting_producers(&self) -> bool {
        self.is_draining() || self.0.intake.full_queues().is_queue_full(DEFAULT_QUEUE)
    }

    /// Updates the forecasts one last time before shutdown, and logs every loss that has not been logged yet.
    pub async fn tick_before_shutdown(&self) -> Result<(), SpoolClosedError> {
        self.update_from_spool_report(MonitorTickKind::BeforeShutdown).await
    }

    /// Reads a spool report, and updates everything that is derived from it.
    async fn update_from_spool_report(&self, tick: MonitorTickKind) -> Result<(), SpoolClosedError> {
        let since = self.0.clock.now() - losses::WARNING_LOOKBACK;
        let read =
            move |spool: &mut Spool| Ok((spool.report()?, spool.losses(since)?, spool.dir().to_owned()));
        // Read errors are not logged here, because the HTTP endpoints return them.
        let (mut report, losses, dir) = match self
            .0
            .spool
            .read_with_consistency(ReadConsistency::Recent, read)
            .await
        {
            Ok(state) => state,
            Err(SpoolReadError::Failed(_)) => return Ok(()),
            Err(SpoolReadError::Closed(closed)) => return Err(closed),
        };

        let now = self.read_clock_and_adjust_report(&mut report);
        self.0
            .peers
            .publish_backlog(report.sender_backlog(now.wall), now.wall);
        self.tick_links(&report, now.wall);
        self.update_forecast_and_history(&report, now);
        self.lock_state().latest_report = Some(report.clone());

        let is_last = tick == MonitorTickKind::BeforeShutdown;
        for loss in self
            .lock_state()
            .loss_warnings
            .take_losses_to_log(&losses, now.steady(), is_last)
        {
            losses::log_loss(loss, &dir);
        }

        // The links stop first during shutdown, which is not an outage.
        if is_last {
            return Ok(());
        }
        self.track_and_persist_outages(&report, now).await
    }

    fn tick_links(&self, report: &SpoolReport, now: WallTime) {
        let paced_links = self.0.delivery.acks().paced_links;
        for MonitoredLink { watch, .. } in &self.components().links {
            let mut waiting_lines = 0;
            if let Some(link) = report.links.iter().find(|link| link.name == watch.name()) {
                let is_waiting = link
                    .oldest_ms
                    .is_some_and(|oldest| now.since(oldest) >= MAX_IN_FLIGHT_AGE);
                // A link that waits for the consumers is idle, so only its probes show the state of its next hop.
                if paced_links.contains(&link.name) {
                    watch.expect_probes();
                } else if is_waiting {
                    waiting_lines = link.queued_lines();
                }
            }

            watch.update_stall_state(waiting_lines);
        }
    }

    /// Updates the forecasts and the history, and records which inputs received metrics.
    fn update_forecast_and_history(&self, report: &SpoolReport, now: ClockReading) {
        let MonitoredComponents { node, links, .. } = &*self.components();
        let progress: Vec<_> = links
            .iter()
            .map(|link| LinkProgress::from_watch(&link.watch))
            .collect();
        let mut accepted_by_input = self.0.intake.metrics().accepted_by_input();
        let mut sent_lines = report.links.iter().map(|link| link.delivered.lines).sum();

        // A consumer's metrics bypass its spool.
        if node.kind == NodeKind::Consumer {
            let lines: u64 = progress.iter().map(|link| link.confirmed_lines).sum();
            accepted_by_input[InputKind::Queue as usize] += lines;
            sent_lines = lines.cast_signed();
        }

        let is_draining = self.is_draining();
        let mut state = self.lock_state();
        state.forecast.is_draining = is_draining;
        state.inputs.record_counters(accepted_by_input, now.steady());
        state.forecast.update(report, &progress, now);
        state
            .history
            .record_sample(report, report.accepted.lines, sent_lines, now.steady());
    }

    /// Records in the spool the outages that have started, changed or ended.
    async fn track_and_persist_outages(
        &self,
        report: &SpoolReport,
        now: ClockReading,
    ) -> Result<(), SpoolClosedError> {
        if self.lock_state().outages.is_none() {
            let stored_outages = match self.0.spool.read(|spool| spool.outages()).await {
                Ok(outages) => outages,
                Err(SpoolReadError::Failed(_)) => return Ok(()),
                Err(SpoolReadError::Closed(closed)) => return Err(closed),
            };
            self.lock_state().outages = Some(OutageTracker::new(&stored_outages, now));
        }

        let links = self.link_views(now.wall);
        let is_draining = self.is_draining();
        let due_outages = match &mut self.lock_state().outages {
            Some(tracker) => tracker.update_and_list_unsaved(&links, report, is_draining, now),
            None => Vec::new(),
        };
        if due_outages.is_empty() {
            return Ok(());
        }

        let is_persisted = self.0.spool.write_outages(due_outages).await?;
        if is_persisted && let Some(tracker) = &mut self.lock_state().outages {
            tracker.mark_persisted(now);
        }
        Ok(())
    }

    /// This node's record of its outages and losses, if it was read again since the last call.
    pub fn take_own_record(&self) -> Option<NodeRecord> {
        self.lock_state().own_record.take()
    }

    /// Logs the problems that have started or ended, and prepares the health report and the record for the next hops.
    pub fn log_problems_and_send_health(&self, status: &NodeStatus) {
        let mut state = self.lock_state();
        let now = self.0.clock.steady();
        state.problem_log.log_changes(status, now);
        state.own_record = Some(incidents::own_record(status));

        if let Some(report) = state.health_reporter.take_report_json_if_due(status, now) {
            self.0.peers.set_own_health(report);
        }
    }
}
