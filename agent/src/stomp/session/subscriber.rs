//! Serves a subscriber: SUBSCRIBE, UNSUBSCRIBE, ACK, NACK and MESSAGE.

use bytes::Bytes;
use forwarder::wire::{self, Encoded, WatermarkFeed};
use forwarder::{Batch, Lane};
use spool::{BacklogName, Delivery};

use super::{Action, BUFFERED, Outgoing, Session};
use crate::stomp::frame::{Command, Frame};
use crate::stomp::message;
use crate::stomp::refusal::{Refusal, reason};
use crate::stomp::subscriptions::{AckMode, Subscription};
use crate::stomp::transaction::BufferedAck;

impl Session {
    /// The node name that the client claims.
    pub(in crate::stomp) fn node(&self) -> Option<&[u8]> {
        self.node.as_deref()
    }

    pub(super) fn subscribe(&mut self, frame: &Frame<'_>) -> Result<Action, Refusal> {
        let queue = self.queue(frame)?;
        let destination = &self.settings.destinations[queue];
        if !self.permissions.may_subscribe(destination) {
            return Err(self.not_allowed("SUBSCRIBE to", destination));
        }
        if !self.settings.serves {
            return Err(Refusal::NotServed(destination.clone()));
        }
        if !self.subscriber_place.resize(1) {
            return Err(Refusal::Subscribers);
        }

        let subscription =
            self.subscriptions.subscribe(frame, self.version, queue, destination.as_bytes(), self.is_node)?;
        self.reply(frame, None, 0);
        Ok(Action::Subscribe(subscription))
    }

    pub(super) fn unsubscribe(&mut self, frame: &Frame<'_>) -> Result<Action, Refusal> {
        let (number, unacked_deliveries) = self.subscriptions.unsubscribe(frame)?;
        // Dropping a delivery releases its lease.
        drop(unacked_deliveries);
        if !self.subscriptions.any_open() {
            self.subscriber_place.resize(0);
        }

        self.reply(frame, None, 0);
        Ok(Action::Unsubscribe(number))
    }

    /// Processes ACK and NACK.
    pub(super) fn answer(&mut self, frame: &Frame<'_>) -> Result<Action, Refusal> {
        let messages = self.subscriptions.named(frame, self.version)?;
        let is_ack = frame.command == Command::Ack;

        if let Some(name) = frame.header("transaction") {
            self.transactions.answer(&name, BufferedAck { named: messages, is_ack })?;
            self.reply(frame, Some(BUFFERED), 0);
            return Ok(Action::GoOn);
        }

        let deliveries = self.subscriptions.take(&messages);
        if is_ack {
            return Ok(Action::Acked { deliveries, receipts: self.receipts(frame, 0) });
        }

        self.reply(frame, None, 0);
        // A NACK with a reason from a node is a permanent rejection.
        if self.is_node
            && let Some(header) = frame.header("packetboat-reason")
        {
            return Ok(Action::SetAside { deliveries, reason: reason(&header) });
        }
        for delivery in deliveries {
            delivery.refused();
        }
        Ok(Action::GoOn)
    }

    /// Returns the watermark feed for `subscription`, if the subscriber is a node that supports watermarks.
    pub(in crate::stomp) fn watermarks_for(&self, subscription: &Subscription) -> Option<WatermarkFeed> {
        let wants_watermarks =
            subscription.takes_frames && self.knows.watermarks && subscription.lane != Some(Lane::Backlog);
        if !wants_watermarks {
            return None;
        }

        let destination = &self.settings.destinations[subscription.queue];
        let backlog = BacklogName::Subscribers(destination).to_string();
        Some(self.settings.delivery.watermarks.watermarks_of(&backlog))
    }

    /// Builds one MESSAGE per watermark. The session ignores ACKs for these messages.
    pub(in crate::stomp) fn deliver_watermarks(&mut self, subscription_number: u32, watermarks: &[Bytes]) {
        let Some(subscription) = self.subscriptions.get(subscription_number).cloned() else { return };
        for watermark in watermarks {
            let encoded = Encoded {
                headers: vec![(wire::WATERMARK, wire::watermark_header(watermark))],
                ..Encoded::default()
            };
            let message_number = self.subscriptions.next_message();
            let frame = message::frame(self.version, &subscription, message_number, false, &encoded);
            self.replies.extend(frame);
        }
    }

    /// Builds a MESSAGE from a batch (STOMP 1.2, "MESSAGE").
    pub(in crate::stomp) fn deliver(
        &mut self,
        subscription_number: u32,
        mut delivery: Delivery,
        batch: Batch,
    ) -> Outgoing {
        let Some(subscription) = self.subscriptions.get(subscription_number).cloned() else {
            return Outgoing::Nobody;
        };
        let mut encoded = match message::encode(batch, &subscription, self.knows, &self.settings) {
            Ok(encoded) => encoded,
            Err(error) => return Outgoing::Damaged(delivery, error.to_string()),
        };

        let is_redelivered = delivery.is_redelivered();
        if subscription.takes_frames {
            encoded.headers.extend(self.news.take().headers());
        } else {
            // If an ordinary subscriber does not acknowledge this batch, the batch enters retry backoff. This does not
            // apply to nodes, where a broken connection is not caused by the batch.
            delivery.delivered();
        }

        let (message_number, auto_ack) = match subscription.ack {
            AckMode::Auto => (self.subscriptions.next_message(), Some(delivery)),
            AckMode::Client | AckMode::ClientIndividual => {
                (self.subscriptions.send(subscription_number, delivery), None)
            }
        };
        let frame = message::frame(self.version, &subscription, message_number, is_redelivered, &encoded);
        Outgoing::Message {
            frame,
            is_for_code: encoded.is_for_code,
            done: auto_ack,
            left_out: encoded.left_out,
        }
    }
}
