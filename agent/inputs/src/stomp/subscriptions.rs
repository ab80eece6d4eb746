//! Tracks a session's subscriptions and unacknowledged messages, without I/O or clock access. Deliveries are opaque
//! here: they are only stored and returned to the caller.
//!
//! The `message-id` and `ack` headers have the form `SUBSCRIPTION-MESSAGE`, where both parts are per-session counters.
//! The ID needs no escaping, so clients of every version return it unchanged.

use std::collections::BTreeMap;
use std::ops::RangeBounds;

use forwarder::stomp::StompVersion;
use forwarder::{Lane, wire};
use spool::PrefetchLimit;

use super::error::{StompSessionRejection, required_header};
use super::frame::{ClientFrame, StompClientCommand, redacted_excerpt};

/// Maximum number of open subscriptions per session.
const MAX_SUBSCRIPTIONS: usize = 64;
/// Default limit on unacknowledged batches per subscription.
const DEFAULT_PREFETCH_COUNT: usize = 16;
/// Maximum prefetch that a subscription may request, in batches.
pub(super) const MAX_PREFETCH_COUNT: usize = 256;
/// Maximum prefetch that a node may request, in bytes.
const MAX_PREFETCH_BYTES: usize = 16 * 1024 * 1024;

/// Which messages an ACK acknowledges (STOMP 1.2, "SUBSCRIBE ack Header").
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AckMode {
    /// No ACK is needed. A message counts as delivered once it is written.
    Auto,
    /// The named message, and all messages before it in the subscription.
    Client,
    /// The named message only.
    ClientIndividual,
}

/// A subscription with the options from its SUBSCRIBE frame.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ClientSubscription {
    /// Identifies the subscription within its session. Numbers are never reused.
    pub(super) number: u32,
    /// The client's name for the subscription. STOMP 1.0 allows it to be absent.
    pub(super) id: Option<Vec<u8>>,
    /// The number of the queue. `destination` is the client's name for it.
    pub(super) queue: usize,
    pub(super) destination: Vec<u8>,
    pub(super) ack_mode: AckMode,
    /// The limit on unacknowledged batches or bytes.
    pub(super) prefetch: PrefetchLimit,
    /// Whether batches are delivered in the inter-node wire format instead of as plain lines.
    pub(super) uses_wire_format: bool,
    /// The lane requested by a node. `None` means all batches, in order.
    pub(super) lane: Option<Lane>,
}

/// The message numbers that an ACK or NACK covers.
pub(super) type AckedMessageNumbers = Vec<u64>;

/// A session's open subscriptions and unacknowledged deliveries (`D`).
#[derive(Debug)]
pub(super) struct SessionSubscriptions<D> {
    open: Vec<ClientSubscription>,
    /// Keyed by message number.
    unacked: BTreeMap<u64, UnackedDelivery<D>>,
    next_subscription: u32,
    next_message: u64,
}

/// A delivery that was sent as a MESSAGE and awaits its ACK or NACK.
#[derive(Debug)]
struct UnackedDelivery<D> {
    subscription: u32,
    delivery: D,
}

impl<D> SessionSubscriptions<D> {
    pub(super) fn new() -> Self {
        Self {
            open: Vec::new(),
            unacked: BTreeMap::new(),
            next_subscription: 0,
            next_message: 0,
        }
    }

    pub(super) fn is_any_open(&self) -> bool {
        !self.open.is_empty()
    }

    /// The subscription of that number, unless it is closed.
    pub(super) fn get(&self, number: u32) -> Option<&ClientSubscription> {
        self.open.iter().find(|subscription| subscription.number == number)
    }

    /// Opens the subscription that `frame` requests (STOMP 1.2, "SUBSCRIBE") on the queue with index `queue`. Only
    /// nodes can receive the inter-node wire format.
    pub(super) fn subscribe(
        &mut self,
        frame: &ClientFrame<'_>,
        version: StompVersion,
        queue: usize,
        destination: &[u8],
        is_node: bool,
    ) -> Result<ClientSubscription, StompSessionRejection> {
        if frame.header("selector").is_some() {
            return Err(StompSessionRejection::UnsupportedSelector);
        }
        let id = frame.header("id").map(|id| id.into_owned());
        if id.is_none() && version > StompVersion::V1_0 {
            return Err(StompSessionRejection::MissingHeader { command: "SUBSCRIBE", header: "id" });
        }

        let is_duplicate = |subscription: &ClientSubscription| match &id {
            Some(id) => subscription.id.as_ref() == Some(id),
            None => subscription.id.is_none() && subscription.destination == destination,
        };
        if self.open.iter().any(is_duplicate) {
            return Err(StompSessionRejection::DuplicateSubscription(redacted_excerpt(
                id.as_deref().unwrap_or(destination),
            )));
        }
        if self.open.len() == MAX_SUBSCRIPTIONS {
            return Err(StompSessionRejection::TooManySubscriptions(MAX_SUBSCRIPTIONS));
        }

        let ack_mode = parse_ack_mode(frame)?;
        let prefetch = match frame.header(wire::PREFETCH_BYTES_HEADER) {
            Some(value) if is_node => PrefetchLimit::Bytes(parse_prefetch_bytes(&value)?),
            _ => PrefetchLimit::Count(parse_prefetch_count(frame)?),
        };

        let subscription = ClientSubscription {
            number: self.next_subscription,
            id,
            queue,
            destination: destination.to_vec(),
            ack_mode,
            prefetch,
            uses_wire_format: is_node && frame.header("packetboat-wire").as_deref() == Some(b"1"),
            lane: if is_node { parse_lane(frame) } else { None },
        };
        self.next_subscription += 1;
        self.open.push(subscription.clone());
        Ok(subscription)
    }

    /// Closes the subscription that `frame` names (STOMP 1.2, "UNSUBSCRIBE"). Returns its number and its
    /// unacknowledged deliveries.
    pub(super) fn unsubscribe(
        &mut self,
        frame: &ClientFrame<'_>,
    ) -> Result<(u32, Vec<D>), StompSessionRejection> {
        let id = frame.header("id");
        let destination = frame.header("destination");
        let is_target = |subscription: &ClientSubscription| match (&id, &destination) {
            (Some(id), _) => subscription.id.as_deref() == Some(&**id),
            // STOMP 1.0, "UNSUBSCRIBE": a subscription without an id is named by its destination.
            (None, Some(destination)) => {
                subscription.id.is_none() && subscription.destination == **destination
            }
            (None, None) => false,
        };

        let Some(index) = self.open.iter().position(is_target) else {
            return Err(match id.or(destination) {
                Some(name) => StompSessionRejection::UnknownSubscription(redacted_excerpt(&name)),
                None => StompSessionRejection::MissingHeader { command: "UNSUBSCRIBE", header: "id" },
            });
        };

        let number = self.open.remove(index).number;
        let unacked_messages = self.unacked_messages(number, ..);
        Ok((number, self.take_deliveries(&unacked_messages)))
    }

    /// Assigns a number to the next message of a subscription, and keeps `delivery` until it is acknowledged.
    pub(super) fn number_and_track_delivery(&mut self, subscription: u32, delivery: D) -> u64 {
        let number = self.allocate_message_number();
        self.unacked
            .insert(number, UnackedDelivery { subscription, delivery });
        number
    }

    /// Assigns a number to a message that needs no acknowledgement.
    pub(super) fn allocate_message_number(&mut self) -> u64 {
        let number = self.next_message;
        self.next_message += 1;
        number
    }

    /// Returns the messages that an ACK or NACK covers, omitting any that are already settled or need no
    /// acknowledgement (STOMP 1.2, "ACK" and "NACK"; 1.1 and 1.0 identify the message by `message-id`).
    pub(super) fn messages_covered_by(
        &self,
        frame: &ClientFrame<'_>,
        version: StompVersion,
    ) -> Result<AckedMessageNumbers, StompSessionRejection> {
        let command = frame.command.as_str();
        if frame.command == StompClientCommand::Nack && version == StompVersion::V1_0 {
            return Err(StompSessionRejection::UnsupportedNack);
        }

        let id_header = if version == StompVersion::V1_2 {
            "id"
        } else {
            "message-id"
        };
        let id = required_header(frame, id_header)?;
        let unknown_message = || StompSessionRejection::UnknownMessage { command, id: redacted_excerpt(&id) };
        let (subscription, message) = parse_message_id(&id).ok_or_else(unknown_message)?;
        if subscription >= self.next_subscription || message >= self.next_message {
            return Err(unknown_message());
        }

        // STOMP 1.1, "ACK": the `subscription` header must match. In 1.0 some clients send `undefined`.
        if version == StompVersion::V1_1 {
            let subscription_id = required_header(frame, "subscription")?;
            if self
                .get(subscription)
                .is_some_and(|open| open.id.as_deref() != Some(&*subscription_id))
            {
                return Err(unknown_message());
            }
        }

        let Some(open_subscription) = self.get(subscription) else {
            return Ok(AckedMessageNumbers::new());
        };
        Ok(match open_subscription.ack_mode {
            AckMode::Auto => AckedMessageNumbers::new(),
            AckMode::Client => self.unacked_messages(subscription, ..=message),
            AckMode::ClientIndividual => self.unacked_messages(subscription, message..=message),
        })
    }

    /// Removes these messages and returns their deliveries. Messages that are already gone are left out.
    pub(super) fn take_deliveries(&mut self, messages: &[u64]) -> Vec<D> {
        let mut deliveries = Vec::new();
        for number in messages {
            if let Some(message) = self.unacked.remove(number) {
                deliveries.push(message.delivery);
            }
        }
        deliveries
    }

    /// The unacknowledged messages of a subscription that have these `numbers`.
    fn unacked_messages(&self, subscription: u32, numbers: impl RangeBounds<u64>) -> AckedMessageNumbers {
        self.unacked
            .range(numbers)
            .filter(|(_, message)| message.subscription == subscription)
            .map(|(&number, _)| number)
            .collect()
    }
}

/// The value of `message-id` and `ack` for a message.
pub(super) fn format_message_id(subscription: u32, message: u64) -> String {
    format!("{subscription}-{message}")
}

/// Splits a message ID into its subscription number and message number.
fn parse_message_id(id: &[u8]) -> Option<(u32, u64)> {
    let (subscription, message) = std::str::from_utf8(id).ok()?.split_once('-')?;
    Some((subscription.parse().ok()?, message.parse().ok()?))
}

fn parse_lane(frame: &ClientFrame<'_>) -> Option<Lane> {
    let name = frame.header(wire::LANE_HEADER)?;
    if *name == *wire::FRESH_LANE.as_bytes() {
        Some(Lane::Fresh)
    } else if *name == *wire::BACKLOG_LANE.as_bytes() {
        Some(Lane::Backlog)
    } else {
        None
    }
}

fn parse_ack_mode(frame: &ClientFrame<'_>) -> Result<AckMode, StompSessionRejection> {
    match frame.header("ack").as_deref() {
        None | Some(b"auto") => Ok(AckMode::Auto),
        Some(b"client") => Ok(AckMode::Client),
        Some(b"client-individual") => Ok(AckMode::ClientIndividual),
        Some(other) => Err(StompSessionRejection::UnsupportedAckMode(redacted_excerpt(other))),
    }
}

/// Returns the prefetch count that a SUBSCRIBE requests. RabbitMQ's header takes precedence over ActiveMQ's. Zero and
/// negative numbers mean "no limit", as in RabbitMQ, and yield the maximum.
fn parse_prefetch_count(frame: &ClientFrame<'_>) -> Result<usize, StompSessionRejection> {
    for name in ["prefetch-count", "activemq.prefetchSize"] {
        let Some(value) = frame.header(name) else { continue };

        let count = std::str::from_utf8(&value)
            .ok()
            .and_then(|text| text.trim().parse::<i64>().ok());
        return match count {
            Some(..=0) => Ok(MAX_PREFETCH_COUNT),
            Some(count) => Ok(usize::try_from(count).unwrap_or(usize::MAX).min(MAX_PREFETCH_COUNT)),
            None => {
                Err(StompSessionRejection::InvalidPrefetchCount { name, value: redacted_excerpt(&value) })
            }
        };
    }
    Ok(DEFAULT_PREFETCH_COUNT)
}

/// Parses the prefetch size that a node requests with [`wire::PREFETCH_BYTES_HEADER`].
fn parse_prefetch_bytes(value: &[u8]) -> Result<usize, StompSessionRejection> {
    let bytes = std::str::from_utf8(value)
        .ok()
        .and_then(|text| text.parse::<u64>().ok());
    let bytes = bytes.ok_or_else(|| StompSessionRejection::InvalidPrefetchBytes(redacted_excerpt(value)))?;
    Ok(usize::try_from(bytes)
        .unwrap_or(usize::MAX)
        .clamp(1, MAX_PREFETCH_BYTES))
}

#[cfg(test)]
mod tests;
