//! Serves a subscriber: SUBSCRIBE, UNSUBSCRIBE, ACK, NACK and MESSAGE.

use bytes::Bytes;
use forwarder::wire::{self, OutgoingWatermarkFeed, WireEncodedBatch};
use forwarder::{Batch, Lane};
use spool::SubscriberDelivery;
use topology::model::BacklogId;

use super::receipts::BUFFERED_RECEIPT_HEADER;
use super::{StompServerSession, StompSessionAction, SubscriberDeliveryAction};
use crate::stomp::error::{StompSessionRejection, truncate_peer_rejection_reason};
use crate::stomp::frame::{ClientFrame, StompClientCommand};
use crate::stomp::message;
use crate::stomp::subscriptions::{AckMode, ClientSubscription};
use crate::stomp::transaction::TransactionAckOrNack;

impl StompServerSession {
    /// The node name that the client claims.
    pub(in crate::stomp) fn claimed_node(&self) -> Option<&[u8]> {
        self.claimed_node.as_deref()
    }

    pub(super) fn on_subscribe(
        &mut self,
        frame: &ClientFrame<'_>,
    ) -> Result<StompSessionAction, StompSessionRejection> {
        let queue = self.destination_index(frame)?;
        let destination = &self.settings.destinations[queue];
        if !self.permissions.may_subscribe(destination) {
            return Err(self.permission_error("SUBSCRIBE to", destination));
        }
        if !self.settings.accepts_subscribers {
            return Err(StompSessionRejection::SubscribersDisabled(destination.clone()));
        }
        if !self.subscriber_slot.try_resize(1) {
            return Err(StompSessionRejection::TooManySubscribers);
        }

        let subscription = self.subscriptions.subscribe(
            frame,
            self.version,
            queue,
            destination.as_bytes(),
            self.has_dictionary_encoding,
        )?;
        self.queue_plain_receipt(frame);
        Ok(StompSessionAction::Subscribe(subscription))
    }

    pub(super) fn on_unsubscribe(
        &mut self,
        frame: &ClientFrame<'_>,
    ) -> Result<StompSessionAction, StompSessionRejection> {
        let (number, unacked_deliveries) = self.subscriptions.unsubscribe(frame)?;
        // Dropping a delivery releases its lease.
        drop(unacked_deliveries);
        if !self.subscriptions.is_any_open() {
            self.subscriber_slot.try_resize(0);
        }

        self.queue_plain_receipt(frame);
        Ok(StompSessionAction::Unsubscribe(number))
    }

    /// Processes ACK and NACK.
    pub(super) fn on_ack_or_nack(
        &mut self,
        frame: &ClientFrame<'_>,
    ) -> Result<StompSessionAction, StompSessionRejection> {
        let messages = self.subscriptions.messages_covered_by(frame, self.version)?;
        let is_ack = frame.command == StompClientCommand::Ack;

        if let Some(name) = frame.header("transaction") {
            self.transactions
                .add_ack(&name, TransactionAckOrNack { messages, is_ack })?;
            self.queue_immediate_receipt(frame, Some(BUFFERED_RECEIPT_HEADER), 0);
            return Ok(StompSessionAction::Continue);
        }

        let deliveries = self.subscriptions.take_deliveries(&messages);
        if is_ack {
            return Ok(StompSessionAction::Confirm { deliveries, receipts: self.build_receipt(frame, 0) });
        }

        self.queue_plain_receipt(frame);
        // A NACK with a reason from a node is a permanent rejection.
        if self.is_node
            && let Some(header) = frame.header("packetboat-reason")
        {
            return Ok(StompSessionAction::SetAside {
                deliveries,
                reason: truncate_peer_rejection_reason(&header),
            });
        }
        for delivery in deliveries {
            delivery.back_off();
        }
        Ok(StompSessionAction::Continue)
    }

    /// Returns the watermark feed for `subscription`, if the subscriber is a node.
    pub(in crate::stomp) fn open_watermark_feed(
        &self,
        subscription: &ClientSubscription,
    ) -> Option<OutgoingWatermarkFeed> {
        let wants_watermarks = subscription.uses_wire_format && subscription.lane != Some(Lane::Backlog);
        if !wants_watermarks {
            return None;
        }

        let destination = &self.settings.destinations[subscription.queue];
        let backlog = BacklogId::Subscribers(destination).to_string();
        Some(self.settings.delivery.watermarks.subscribe(&backlog))
    }

    /// Appends one MESSAGE per watermark to the replies. The session ignores ACKs for these messages.
    pub(in crate::stomp) fn queue_watermark_messages(
        &mut self,
        subscription_number: u32,
        watermarks: &[Bytes],
    ) {
        let Some(subscription) = self.subscriptions.get(subscription_number).cloned() else {
            return;
        };
        for watermark in watermarks {
            let encoded = WireEncodedBatch {
                headers: vec![(wire::WATERMARK_HEADER, wire::encode_watermark_header(watermark))],
                ..WireEncodedBatch::default()
            };
            let message_number = self.subscriptions.allocate_message_number();
            let is_redelivered = false;
            let frame = message::build_message_frame(
                self.version,
                &subscription,
                message_number,
                is_redelivered,
                &encoded,
            );
            self.replies.extend(frame);
        }
    }

    /// Builds a MESSAGE from a batch (STOMP 1.2, "MESSAGE").
    pub(in crate::stomp) fn prepare_batch_delivery(
        &mut self,
        subscription_number: u32,
        mut delivery: SubscriberDelivery,
        batch: Batch,
    ) -> SubscriberDeliveryAction {
        let Some(subscription) = self.subscriptions.get(subscription_number).cloned() else {
            return SubscriberDeliveryAction::SubscriptionClosed;
        };
        let mut encoded = match message::encode_batch(batch, &subscription, &self.settings) {
            Ok(encoded) => encoded,
            Err(error) => return SubscriberDeliveryAction::Corrupt(delivery, error.to_string()),
        };

        let is_redelivered = delivery.is_redelivered();
        if subscription.uses_wire_format {
            encoded
                .headers
                .extend(self.sender_status.take_update().into_headers());
        } else {
            // If an ordinary subscriber does not acknowledge this batch, the batch enters retry backoff. This does not
            // apply to nodes, where a broken connection is not caused by the batch.
            delivery.mark_delivered();
        }

        let (message_number, auto_ack) = match subscription.ack_mode {
            AckMode::Auto => (self.subscriptions.allocate_message_number(), Some(delivery)),
            AckMode::Client | AckMode::ClientIndividual => (
                self.subscriptions
                    .number_and_track_delivery(subscription_number, delivery),
                None,
            ),
        };
        let frame = message::build_message_frame(
            self.version,
            &subscription,
            message_number,
            is_redelivered,
            &encoded,
        );
        SubscriberDeliveryAction::Message {
            frame,
            needs_encoded_frame: encoded.needs_encoded_frame,
            auto_ack,
            omitted_samples: encoded.omitted,
        }
    }
}
