//! Hands the lines, batches and watermarks of a client to the node.

use access::clients::budget::ResourceBudgetShare;
use access::users::TrustedPeer;
use delivery::WatermarkMessage;
use forwarder::wire;
use line::{InputKind, LineSenderIdentity, ValidatedLines};
use pipeline::ingest::CommitWaiter;
use spool::SubscriberDelivery;

use super::{FLUSH_THRESHOLD_BYTES, SessionReaderStopReason, SessionWriteCommandSender, StompSessionReader};
use crate::stomp::ReloadableStompState;
use crate::stomp::reader::ConnectionReadHalf;
use crate::stomp::session::{PendingLinesAndReceipts, ReceiptFrames, TransactionToCommit};
use crate::stomp::session_writer::SessionWriteCommand;

/// The capacity that a queue's line buffer may retain after a flush.
const MAX_LINE_BUFFER_CAPACITY: usize = 2 * FLUSH_THRESHOLD_BYTES;

impl<R: ConnectionReadHalf> StompSessionReader<R> {
    /// Hands the buffered lines to the intake, and the replies to the writer.
    pub(super) async fn flush_lines_and_replies(
        &mut self,
        commands: &SessionWriteCommandSender,
    ) -> Result<(), SessionReaderStopReason> {
        let replies = std::mem::take(&mut self.session.replies);
        if !replies.is_empty() {
            let bytes = replies.len();
            self.enqueue_command(SessionWriteCommand::Immediate(replies), bytes, commands)
                .await?;
        }
        if let Some(mesh) = self.session.other_mesh.take() {
            self.backend
                .settings
                .other_meshes
                .on_batch_received(&mesh, &self.sender.peer);
        }

        let PendingLinesAndReceipts { lines_by_queue, receipts } = &mut self.session.buffered_lines;
        let line_count = lines_by_queue.iter().map(ValidatedLines::total_line_count).sum();
        // Receipts for empty frames must still follow the receipts for earlier frames.
        if lines_by_queue.iter().all(ValidatedLines::is_empty) && receipts.frames.is_empty() {
            return Ok(());
        }

        let mut commit = CommitWaiter::default();
        for (destination, lines) in self.backend.settings.destinations.iter().zip(lines_by_queue) {
            if lines.is_empty() {
                continue;
            }
            commit.merge(
                self.backend
                    .intake
                    .accept_without_backpressure(&self.sender, destination, lines)
                    .await,
            );
            lines.shrink_to(MAX_LINE_BUFFER_CAPACITY);
        }

        let receipts = std::mem::take(receipts);
        self.enqueue_receipts(commit, receipts, commands).await?;
        self.pause_if_over_rate_limit(line_count).await;
        Ok(())
    }

    /// Commits the lines and acknowledgements of a transaction atomically. `memory_share` accounts for its lines.
    pub(super) async fn commit_transaction(
        &mut self,
        transaction: TransactionToCommit,
        memory_share: ResourceBudgetShare,
        commands: &SessionWriteCommandSender,
    ) -> Result<(), SessionReaderStopReason> {
        let TransactionToCommit { mut lines, acked_deliveries } = transaction;

        // The transaction must not overtake earlier SENDs.
        self.flush_lines_and_replies(commands).await?;

        let acks = acked_deliveries
            .into_iter()
            .map(SubscriberDelivery::release_prefetch_permit)
            .collect();
        let line_count = lines
            .lines_by_queue
            .iter()
            .map(ValidatedLines::total_line_count)
            .sum();
        let ReloadableStompState { settings, intake, .. } = &*self.backend;
        let commit = intake
            .accept_transaction(&self.sender, &settings.destinations, &mut lines.lines_by_queue, acks)
            .await;
        self.enqueue_receipts(commit, lines.receipts, commands).await?;

        // Return the memory before the client is throttled.
        drop(lines.lines_by_queue);
        drop(memory_share);
        self.pause_if_over_rate_limit(line_count).await;
        Ok(())
    }

    /// Hands another node's batch to the intake, and queues its receipt.
    pub(super) async fn store_peer_batch(
        &mut self,
        queue: usize,
        peer: &TrustedPeer,
        decoded: &wire::DecodedWireBatch,
        receipts: ReceiptFrames,
        commands: &SessionWriteCommandSender,
    ) -> Result<(), SessionReaderStopReason> {
        self.flush_lines_and_replies(commands).await?;

        let ReloadableStompState { settings, intake, .. } = &*self.backend;
        let now = self.context.clock.read();
        settings
            .peer_tracker
            .on_direct_batch(peer.name(), decoded.sender_status.clone(), now);
        if let Some(origin) = &decoded.batch.origin {
            let watermarks = &settings.delivery.watermarks;
            let site_clock = settings.peer_tracker.clocks().offset_of(origin.site(), now);
            watermarks.on_batch_received(origin);
            watermarks.on_batch_processed(origin, decoded.batch.accepted_time_range(), site_clock, now.wall);
        }

        let sender = LineSenderIdentity { input: InputKind::Node, ..self.sender.clone() };
        let chain = self.commit_chain.get_or_insert_default();
        let destination = &settings.destinations[queue];
        let accept_batch =
            intake.accept_peer_batch(chain, &sender, destination, peer, &decoded.batch, &decoded.content);
        // Without the box, each idle session would hold the memory of this future.
        let commit = Box::pin(accept_batch).await;

        self.enqueue_receipts(commit, receipts, commands).await
    }

    pub(super) fn apply_watermark(&self, peer: &str, json: &[u8]) {
        let Some(watermark) = WatermarkMessage::decode(json) else {
            return;
        };

        let settings = &self.backend.settings;
        let now = self.context.clock.read();
        let sender_clock = settings.peer_tracker.clocks().offset_of(peer, now);
        settings
            .delivery
            .watermarks
            .process_watermark(Some(peer), watermark, sender_clock, now.wall);
    }
}
