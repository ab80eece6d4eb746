//! Builds the MESSAGE frame that delivers a batch to a subscriber (STOMP 1.2, "MESSAGE"). No I/O.

use forwarder::Batch;
use forwarder::batch::DecodeError;
use forwarder::stomp::Version;
use forwarder::wire::{self, Encoded, Knows};
use topology::model::Encoding;

use super::subscriptions::{AckMode, Subscription, message_id};
use super::{Settings, encode};

/// The number of headers to preallocate for a MESSAGE.
const EXPECTED_HEADER_COUNT: usize = 16;
/// The space to preallocate for the command and headers of a MESSAGE.
const EXPECTED_HEAD_BYTES: usize = 256;

/// Encodes a batch for `subscription`, either in the inter-node wire format or as plain lines.
pub(super) fn encode(
    mut batch: Batch,
    subscription: &Subscription,
    capabilities: Knows,
    settings: &Settings,
) -> Result<Encoded, DecodeError> {
    if !subscription.takes_frames {
        batch.label = None;
        return wire::encode(&batch, &settings.mesh, &settings.node, Encoding::Plain);
    }
    if capabilities.series {
        return wire::encode_for_code(&batch, &settings.mesh, &settings.node);
    }

    let encoding = if capabilities.remote_write { Encoding::RemoteWrite } else { Encoding::Zstd };
    wire::encode(&batch, &settings.mesh, &settings.node, encoding)
}

/// Builds the whole frame. `message_number` is the number of the message in its session.
pub(super) fn frame(
    version: Version,
    subscription: &Subscription,
    message_number: u64,
    is_redelivered: bool,
    encoded: &Encoded,
) -> Vec<u8> {
    let id = message_id(subscription.number, message_number);
    let length = encoded.body.len().to_string();

    let mut headers: Vec<(&str, &[u8])> = Vec::with_capacity(EXPECTED_HEADER_COUNT);
    if let Some(subscription_id) = &subscription.id {
        headers.push(("subscription", subscription_id));
    }
    headers.push(("message-id", id.as_bytes()));
    headers.push(("destination", &subscription.destination));
    if version == Version::V1_2 && subscription.ack != AckMode::Auto {
        headers.push(("ack", id.as_bytes()));
    }
    headers.push(("content-type", b"text/plain"));
    headers.push(("content-length", length.as_bytes()));
    if is_redelivered {
        headers.push(("redelivered", b"true"));
    }
    headers.extend(encoded.headers.iter().map(|(name, value)| (*name, value.as_bytes())));

    let mut frame = Vec::with_capacity(encoded.body.len() + EXPECTED_HEAD_BYTES);
    encode::frame(version, "MESSAGE", &headers, &encoded.body, &mut frame);
    frame
}
