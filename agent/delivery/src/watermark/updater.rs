//! Advances the watermarks in [`WatermarkTracker`] as far as the spool allows.
//!
//! Correctness depends on the order of the steps. Each update first notes what has arrived, then reads the unsent
//! batches, and finally reads the send sequence numbers of the sent batches.

mod reconcile;

use std::collections::HashMap;

use forwarder::Clock;
use spool::{BacklogScan, ReadConsistency, SeqRangeSet, Spool, SpoolError, SpoolHandle, SpoolReadError};

use super::{
    Arrivals, ClockOffsets, NodeEgressRoute, OriginOutlooks, OutletNextHop, OutletUpdate, WatermarkTracker,
};
use crate::DeliveryTrackers;
use crate::acks::AckTracker;
use crate::peers::PeerTracker;
use crate::replay::ReplayManager;

/// The average number of backlog slices read per update. This uses less than 1% of a core.
const SLICES_PER_UPDATE: u32 = 16;
/// A backlog is long if scanning it takes more slices than this.
const MAX_SHORT_BACKLOG_SLICES: u32 = 2;
/// The maximum number of updates that skip a long backlog, so that its watermark does not look stalled.
const MAX_SKIPPED_UPDATES: u32 = 8;

/// Updates the watermarks of one node.
pub struct WatermarkUpdater {
    watermark_tracker: WatermarkTracker,
    acks: AckTracker,
    replays: ReplayManager,
    peers: PeerTracker,
    spool: SpoolHandle,
    clock: Clock,
    /// Whether the agent was drained at the last update.
    is_drained: bool,
    /// The backlogs that took several slices to read, by name.
    long_backlogs: HashMap<String, CachedBacklogScan>,
}

struct CachedBacklogScan {
    /// The number of updates to skip before the next scan.
    updates_to_skip: u32,
    /// The result of the last scan.
    last_scan: BacklogScan,
}

impl WatermarkUpdater {
    /// Creates the updater for the trackers in `delivery`.
    pub fn new(delivery: &DeliveryTrackers, peers: PeerTracker, spool: SpoolHandle, clock: Clock) -> Self {
        Self {
            watermark_tracker: delivery.watermarks.clone(),
            acks: delivery.acks.clone(),
            replays: delivery.replays.clone(),
            peers,
            spool,
            clock,
            is_drained: false,
            long_backlogs: HashMap::new(),
        }
    }

    /// Advances all watermarks, and returns what has arrived. An agent `is_drained` if it accepts no metrics and has
    /// delivered all that it had. `outlooks` returns what has yet to pass an outlet.
    pub async fn update(
        &mut self,
        is_drained: bool,
        outlooks: impl Fn(&NodeEgressRoute) -> OriginOutlooks + Sync,
    ) -> Arrivals {
        // All next hops must learn of a finished drain at once, so no backlog may be skipped.
        if is_drained != self.is_drained {
            self.is_drained = is_drained;
            self.long_backlogs.clear();
        }

        for lookup in self.watermark_tracker.missing_messages() {
            self.settle_missing_messages(lookup).await;
        }

        let plan = self.watermark_tracker.plan();
        self.long_backlogs.retain(|backlog, _| plan.has_outlet(backlog));

        // The status already reports spool errors, and the next update tries again.
        for outlet in &plan.outlets {
            self.advance_outlet_watermarks(outlet, &outlooks).await.ok();
        }

        self.load_evicted_metrics().await.ok();
        if !plan.spools_all_metrics
            && let Ok(report) = self.read_spool(|spool| spool.report()).await
        {
            self.watermark_tracker.set_has_backlog(report.unsent_lines() > 0);
        }

        self.watermark_tracker
            .finish_update(&self.sender_clocks(), self.clock.now())
    }

    fn sender_clocks(&self) -> ClockOffsets {
        self.peers.clocks().offsets(self.clock.read())
    }

    /// Reports to the tracker what the spool has evicted without an acknowledgement.
    async fn load_evicted_metrics(&self) -> Result<(), SpoolReadError> {
        let (abandoned_metrics, awaited_metrics) = self
            .read_spool(|spool| Ok((spool.unverified_metrics()?, spool.evicted_metrics()?)))
            .await?;
        self.watermark_tracker
            .set_evicted_metrics(abandoned_metrics, awaited_metrics);
        Ok(())
    }

    /// Advances the watermarks of `outlet` and publishes them. Does nothing if its backlog is not scanned in this
    /// update.
    async fn advance_outlet_watermarks(
        &mut self,
        outlet: &NodeEgressRoute,
        outlooks: impl Fn(&NodeEgressRoute) -> OriginOutlooks,
    ) -> Result<(), SpoolReadError> {
        // I30: read the input watermarks first. Every batch that they cover is then in the backlog or has been sent.
        let mut watermarks = self
            .watermark_tracker
            .input_watermarks(&outlet.queue, self.clock.now());
        self.replays.cap_watermarks(&outlet.name, &mut watermarks);

        let mut scan = BacklogScan::default();
        if outlet.has_backlog {
            scan = match self.scan_backlog(&outlet.name).await? {
                Some(scan) => scan,
                None => return Ok(()),
            };
            self.watermark_tracker
                .cap_at_backlog(&mut watermarks, &scan.accept_times, self.clock.now());
        }

        self.watermark_tracker.advance_sendable_watermarks(
            outlet,
            &scan.accept_times,
            &scan.sendable_accept_times,
            self.clock.now(),
        );

        // A watermark that passes evicted batches must also report them.
        if matches!(outlet.destination, OutletNextHop::Broker { .. }) {
            self.load_evicted_metrics().await?;
        }

        // Read the sent messages last, so that they include every batch that left the backlog before the scan.
        let sent_messages = self.read_messages_to_verify(outlet).await?;
        let send_seqs = sent_messages.as_ref().map(|(send_seqs, _)| send_seqs.clone());
        let acknowledged = self
            .acks
            .named_queue_acks(&outlet.name, &send_seqs.unwrap_or_default());

        let accepts_replay_requests = self.acks.is_queue_read(&outlet.name).is_some();
        let update = OutletUpdate {
            watermarks,
            sent_messages,
            acknowledged,
            is_drained: self.is_drained,
            outlooks: outlooks(outlet),
            replays: accepts_replay_requests.then(|| self.replays.progress(&outlet.name)),
        };
        self.watermark_tracker
            .advance_and_publish(outlet, update, &self.sender_clocks(), self.clock.now());
        Ok(())
    }

    /// The messages that the readers must verify, and the number of lines that `outlet` has delivered.
    async fn read_messages_to_verify(
        &self,
        outlet: &NodeEgressRoute,
    ) -> Result<Option<(SeqRangeSet, u64)>, SpoolReadError> {
        if self.acks.may_forget_named_messages(&outlet.name)
            && let Some(queue) = outlet.destination.broker_queue().map(str::to_owned)
        {
            self.watermark_tracker.stop_verifying_inherited_queues(outlet);
            // On a full disk, the next update tries again.
            self.read_spool(move |spool| spool.forget_send_seqs(&queue))
                .await
                .ok();
            return Ok(None);
        }

        let queues = self.watermark_tracker.queues_listed_in_watermarks(outlet);
        if queues.is_empty() {
            return Ok(None);
        }

        let backlog = outlet.name.clone();
        let read = move |spool: &mut Spool| spool.send_seqs_and_delivered_lines(&backlog, &queues).map(Some);
        self.read_spool(read).await
    }

    /// Scans the unsent batches of `backlog`.
    ///
    /// Returns `None` if the spool cannot complete the scan, or if the backlog is long and not worth scanning: it was
    /// scanned recently, or it has only grown since the last scan.
    async fn scan_backlog(&mut self, backlog: &str) -> Result<Option<BacklogScan>, SpoolReadError> {
        if let Some(long_backlog) = self.long_backlogs.get_mut(backlog)
            && long_backlog.updates_to_skip > 0
        {
            long_backlog.updates_to_skip -= 1;
            return Ok(None);
        }

        let name = backlog.to_owned();
        let Some(mut scan) = self.read_spool(move |spool| spool.begin_backlog_scan(&name)).await? else {
            return Ok(None);
        };

        // If the backlog is unchanged, reuse the last scan. If it has only grown, the watermarks cannot advance.
        if let Some(CachedBacklogScan { last_scan, .. }) = self.long_backlogs.get(backlog)
            && scan.finished_lines == last_scan.finished_lines
        {
            if scan.accepted_lines == last_scan.accepted_lines {
                return Ok(Some(last_scan.clone()));
            }
            if scan.accepted_lines > last_scan.accepted_lines {
                return Ok(None);
            }
        }
        self.long_backlogs.remove(backlog);

        let mut slices = 0;
        while !scan.is_complete() {
            let next_slice = self.read_spool(move |spool| spool.continue_backlog_scan(scan.clone()));
            scan = match next_slice.await? {
                Some(scan) => scan,
                None => return Ok(None),
            };
            slices += 1;
        }

        if slices > MAX_SHORT_BACKLOG_SLICES {
            let updates_to_skip = MAX_SKIPPED_UPDATES.min(slices / SLICES_PER_UPDATE);
            let long_backlog = CachedBacklogScan { updates_to_skip, last_scan: scan.clone() };
            self.long_backlogs.insert(backlog.to_owned(), long_backlog);
        }
        Ok(Some(scan))
    }

    async fn read_spool<T: Send + 'static>(
        &self,
        query: impl Fn(&mut Spool) -> Result<T, SpoolError> + Clone + Send + 'static,
    ) -> Result<T, SpoolReadError> {
        self.spool.read_with_consistency(ReadConsistency::Recent, query).await
    }
}
