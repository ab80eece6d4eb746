//! The spool I/O for feeds with `acks: broker`: reads which messages this node has processed, and records those that the
//! broker has lost. `watermark::reconcile` has the overview.

use spool::SpoolReadError;

use super::WatermarkUpdater;
use crate::watermark::{InboundFeedKey, OverdueLossVerdict, OverdueMessages, ProcessedMessageQuery};

impl WatermarkUpdater {
    /// Looks up the missing messages of a feed in the spool, and gives up on those that are overdue.
    pub(super) async fn settle_missing_messages(&self, lookup: ProcessedMessageQuery) {
        let feed = lookup.feed.clone();

        // Without this node's own records, messages that it has processed would look overdue.
        if self.load_processed_seqs(lookup).await.is_err() {
            return;
        }
        let Some(overdue) = self
            .watermark_tracker
            .give_up_on_overdue_messages(&feed, self.clock.now())
        else {
            return;
        };

        // I30: the watermark may pass lost messages only once they are listed.
        if overdue.outcome == OverdueLossVerdict::Lost {
            let is_recorded = self.try_record_broker_loss(&feed.sender, &overdue).await;
            if !is_recorded {
                return;
            }
        }

        let outcome = match overdue.outcome {
            OverdueLossVerdict::Lost => "lost",
            OverdueLossVerdict::Unverified => "unverified",
        };
        tracing::debug!(
            sender = feed.sender,
            lines = overdue.lines,
            outcome,
            "giving up on overdue messages"
        );
        self.watermark_tracker
            .mark_processed(&feed, &overdue.send_seqs, self.clock.now());
    }

    /// Loads the records of the messages that no watermark has listed yet, so that the competing consumers can continue
    /// without this node. Returns whether they need them.
    pub async fn load_records_for_departure(&self) -> bool {
        let plan = self.watermark_tracker.plan();
        let shared_feeds: Vec<_> = plan
            .feeds
            .iter()
            .filter(|feed| {
                !feed.competing_consumers.is_empty() && self.watermark_tracker.lists_messages(feed)
            })
            .collect();

        for feed in &shared_feeds {
            let sender = feed.sender.clone();
            let runs = self
                .read_spool(move |spool| Ok(spool.processed_runs(&sender)))
                .await
                .unwrap_or_default();

            let key = InboundFeedKey::new(&feed.sender, &feed.backlog);
            if let Some(lookup) = self.watermark_tracker.unreconciled_messages(&key, &runs) {
                // After a spool error, offer the records that are already in memory.
                self.load_processed_seqs(lookup).await.ok();
            }
        }
        !shared_feeds.is_empty()
    }

    /// Reports to the tracker which messages of the `lookup` this node has processed.
    async fn load_processed_seqs(&self, lookup: ProcessedMessageQuery) -> Result<(), SpoolReadError> {
        let ProcessedMessageQuery { feed, send_seqs, max_ranges } = lookup;
        let sender = feed.sender.clone();
        let processed_seqs = self
            .read_spool(move |spool| spool.processed_send_seqs(&sender, &send_seqs, max_ranges))
            .await?;

        self.watermark_tracker
            .mark_processed(&feed, &processed_seqs, self.clock.now());
        Ok(())
    }

    /// Records `overdue` messages from `sender` as lost. Returns false if this must be retried.
    async fn try_record_broker_loss(&self, sender: &str, overdue: &OverdueMessages) -> bool {
        let now = self.clock.now();
        let result = self
            .spool
            .record_broker_loss(sender.into(), overdue.lines, overdue.accepted_at, now)
            .await;
        result.unwrap_or(false)
    }
}
