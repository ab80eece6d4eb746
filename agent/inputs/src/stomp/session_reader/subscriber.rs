//! Sends batches to a client that has subscribed, and confirms those that it acknowledges.

use spool::SubscriberDelivery;

use super::{SessionReaderStopReason, SessionWriteCommandSender, StompSessionReader};
use crate::stomp::dispatcher::{BatchOrWatermarks, SubscriptionItem};
use crate::stomp::reader::ConnectionReadHalf;
use crate::stomp::session::{ReceiptFrames, SubscriberDeliveryAction};
use crate::stomp::session_writer::SessionWriteCommand;

impl<R: ConnectionReadHalf> StompSessionReader<R> {
    /// Passes a batch or watermarks for a subscriber to the writer.
    pub(super) async fn deliver_to_subscriber(
        &mut self,
        item: SubscriptionItem,
        commands: &SessionWriteCommandSender,
    ) -> Result<(), SessionReaderStopReason> {
        let SubscriptionItem { subscription, content } = item;
        let action = match content {
            BatchOrWatermarks::Batch(delivery, batch) => {
                self.session.prepare_batch_delivery(subscription, delivery, batch)
            }
            BatchOrWatermarks::Watermarks(watermarks) => {
                self.session.queue_watermark_messages(subscription, &watermarks);
                return self.flush_lines_and_replies(commands).await;
            }
        };

        match action {
            SubscriberDeliveryAction::Message { frame, needs_encoded_frame, auto_ack, omitted_samples } => {
                self.backend.intake.metrics().record_omitted_data(omitted_samples);
                let bytes = frame.len();
                let auto_ack = auto_ack.map(SubscriberDelivery::release_prefetch_permit);
                let command = SessionWriteCommand::Message { frame, needs_encoded_frame, auto_ack };
                self.enqueue_command(command, bytes, commands).await
            }
            SubscriberDeliveryAction::Corrupt(delivery, reason) => {
                tracing::debug!(peer = %self.sender.peer, "setting aside a corrupt batch instead of sending it");
                delivery
                    .release_prefetch_permit()
                    .set_aside(&reason)
                    .map_err(|_| SessionReaderStopReason::WriterStopped)
            }
            SubscriberDeliveryAction::SubscriptionClosed => Ok(()),
        }
    }

    /// Confirms the leases that a subscriber has acknowledged. They are committed immediately if a receipt was
    /// requested, and with the next commit otherwise.
    pub(super) async fn confirm_deliveries(
        &mut self,
        deliveries: Vec<SubscriberDelivery>,
        receipts: ReceiptFrames,
        commands: &SessionWriteCommandSender,
    ) -> Result<(), SessionReaderStopReason> {
        let deliveries = deliveries
            .into_iter()
            .map(SubscriberDelivery::release_prefetch_permit);
        if receipts.frames.is_empty() {
            for delivery in deliveries {
                delivery
                    .confirm()
                    .map_err(|_| SessionReaderStopReason::WriterStopped)?;
            }
            return Ok(());
        }

        let commit = self.backend.intake.commit_acks(deliveries.collect()).await;
        self.enqueue_receipts(commit, receipts, commands).await
    }
}
