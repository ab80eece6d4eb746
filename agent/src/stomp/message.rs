//! Builds the MESSAGE frame that delivers a batch to a subscriber (STOMP 1.2, "MESSAGE"). No I/O.

use forwarder::Batch;
use forwarder::batch::DecodeError;
use forwarder::stomp::Version;
use forwarder::wire::{self, Encoded, Knows};
use topology::model::Encoding;

use super::subscriptions::{AckMode, Subscription, message_id};
use super::{Settings, encode};

/// Encodes a batch for `subscription`, either in the inter-node wire format or as plain lines.
pub(super) fn encode(
    mut batch: Batch,
    subscription: &Subscription,
    knows: Knows,
    settings: &Settings,
) -> Result<Encoded, DecodeError> {
    if subscription.takes_frames && knows.series {
        return wire::encode_for_code(&batch, &settings.mesh, &settings.node);
    }
    let form = match (subscription.takes_frames, knows.remote_write) {
        (true, true) => Encoding::RemoteWrite,
        (true, false) => Encoding::Zstd,
        (false, _) => Encoding::Plain,
    };
    if !subscription.takes_frames {
        batch.label = None;
    }
    wire::encode(&batch, &settings.mesh, &settings.node, form)
}

/// Builds the whole frame. `number` is the number of the message in its session.
pub(super) fn frame(
    version: Version,
    subscription: &Subscription,
    number: u64,
    redelivered: bool,
    encoded: &Encoded,
) -> Vec<u8> {
    let id = message_id(subscription.number, number);
    let length = encoded.body.len().to_string();
    let mut headers: Vec<(&str, &[u8])> = Vec::with_capacity(16);
    headers.extend(subscription.id.as_deref().map(|id| ("subscription", id)));
    headers.push(("message-id", id.as_bytes()));
    headers.push(("destination", &subscription.destination));
    if version == Version::V1_2 && subscription.ack != AckMode::Auto {
        headers.push(("ack", id.as_bytes()));
    }
    headers.push(("content-type", b"text/plain"));
    headers.push(("content-length", length.as_bytes()));
    if redelivered {
        headers.push(("redelivered", b"true"));
    }
    headers.extend(encoded.headers.iter().map(|(name, value)| (*name, value.as_bytes())));
    let mut frame = Vec::with_capacity(encoded.body.len() + 256);
    encode::frame(version, "MESSAGE", &headers, &encoded.body, &mut frame);
    frame
}
