//! The part of a session that serves a subscriber: SUBSCRIBE, UNSUBSCRIBE, ACK, NACK and MESSAGE.

use forwarder::remote_write::LeftOut;

use super::super::dispatcher::Dispatched;
use super::super::encode;
use super::super::frame::{Command, Frame};
use super::super::message;
use super::super::refusal::{Refusal, reason};
use super::super::subscriptions::AckMode;
use super::super::transaction::BufferedAck;
use super::{Action, Receipts, Session};
use crate::spool::Delivery;

/// The caller's next step for a batch that came for a subscription.
#[derive(Debug)]
pub(in crate::stomp) enum Outgoing {
    /// Write this frame. If no acknowledgement is needed, confirm `done` once the frame is written.
    Message { frame: Vec<u8>, done: Option<Delivery>, left_out: LeftOut },
    /// The batch is damaged. Set it aside with this reason.
    Damaged(Delivery, String),
    /// The subscription was closed meanwhile.
    Nobody,
}

impl Session {
    /// The name that the client has given itself as a node.
    pub(in crate::stomp) fn node(&self) -> Option<&[u8]> {
        self.node.as_deref()
    }

    pub(super) fn subscribe(&mut self, frame: &Frame<'_>) -> Result<Action, Refusal> {
        let queue = self.queue(frame)?;
        let destination = &self.settings.destinations[queue];
        if !self.rights.may_subscribe(destination) {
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
        let receipt = self.receipt(frame);
        self.replies.extend(receipt);
        Ok(Action::Subscribe(subscription))
    }

    pub(super) fn unsubscribe(&mut self, frame: &Frame<'_>) -> Result<Action, Refusal> {
        let (number, given_back) = self.subscriptions.unsubscribe(frame)?;
        drop(given_back);
        if !self.subscriptions.any_open() {
            self.subscriber_place.resize(0);
        }
        let receipt = self.receipt(frame);
        self.replies.extend(receipt);
        Ok(Action::Unsubscribe(number))
    }

    /// Processes ACK and NACK.
    pub(super) fn answer(&mut self, frame: &Frame<'_>) -> Result<Action, Refusal> {
        let named = self.subscriptions.named(frame, self.version)?;
        let is_ack = frame.command == Command::Ack;
        if let Some(name) = frame.header("transaction") {
            self.transactions.answer(&name, BufferedAck { named, is_ack })?;
            if let Some(id) = frame.header("receipt") {
                encode::buffered_receipt(self.version, &id, 0, &mut self.replies);
            }
            return Ok(Action::GoOn);
        }
        let deliveries = self.subscriptions.take(&named);
        if is_ack {
            let mut receipts = Receipts::default();
            if let Some(id) = frame.header("receipt") {
                receipts.add(self.version, &id, 0);
            }
            return Ok(Action::Acked { deliveries, receipts });
        }
        let receipt = self.receipt(frame);
        self.replies.extend(receipt);
        // A node says why it can never take a batch.
        if let Some(said) = frame.header("packetboat-reason").filter(|_| self.is_node) {
            return Ok(Action::SetAside { deliveries, reason: reason(&said) });
        }
        deliveries.into_iter().for_each(Delivery::refused);
        Ok(Action::GoOn)
    }

    /// Makes a MESSAGE from a batch (STOMP 1.2, "MESSAGE").
    pub(in crate::stomp) fn deliver(&mut self, dispatched: Dispatched) -> Outgoing {
        let (subscription, mut delivery, batch) = dispatched;
        let Some(open) = self.subscriptions.get(subscription).cloned() else { return Outgoing::Nobody };
        let mut encoded = match message::encode(batch, &open, self.knows, &self.settings) {
            Ok(encoded) => encoded,
            Err(error) => return Outgoing::Damaged(delivery, error.to_string()),
        };
        let redelivered = delivery.is_redelivered();
        if open.takes_frames {
            encoded.headers.extend(self.news.take().headers());
        } else {
            // If a subscriber does not acknowledge this batch, the batch rests. For a node it does not rest,
            // because a broken connection is not the fault of the batch.
            delivery.delivered();
        }
        let (number, done) = match open.ack {
            AckMode::Auto => (self.subscriptions.next_message(), Some(delivery)),
            AckMode::Client | AckMode::ClientIndividual => {
                (self.subscriptions.send(subscription, delivery), None)
            }
        };
        let frame = message::frame(self.version, &open, number, redelivered, &encoded);
        Outgoing::Message { frame, done, left_out: encoded.left_out }
    }
}
