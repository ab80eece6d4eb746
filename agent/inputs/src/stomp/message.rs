//! Builds the MESSAGE frame that delivers a batch to a subscriber (STOMP 1.2, "MESSAGE"). No I/O.

use forwarder::Batch;
use forwarder::batch::BatchDecodeError;
use forwarder::stomp::StompVersion;
use forwarder::wire::{self, WireEncodedBatch};
use topology::model::LinkEncoding;

use super::subscriptions::{AckMode, ClientSubscription, format_message_id};
use super::{StompServerSettings, encode};

/// The number of headers to preallocate for a MESSAGE.
const EXPECTED_HEADER_COUNT: usize = 16;
/// The space to preallocate for the command and headers of a MESSAGE.
const EXPECTED_HEAD_BYTES: usize = 256;

/// Encodes a batch for `subscription`, either in the inter-node wire format or as plain lines.
pub(super) fn encode_batch(
    mut batch: Batch,
    subscription: &ClientSubscription,
    settings: &StompServerSettings,
) -> Result<WireEncodedBatch, BatchDecodeError> {
    if !subscription.uses_wire_format {
        batch.origin = None;
        return wire::encode(&batch, &settings.mesh, &settings.node, LinkEncoding::Plain);
    }
    wire::encode_for_series_codec(&batch, &settings.mesh, &settings.node)
}

/// Builds the whole frame. `message_number` is the number of the message in its session.
pub(super) fn build_message_frame(
    version: StompVersion,
    subscription: &ClientSubscription,
    message_number: u64,
    is_redelivered: bool,
    encoded: &WireEncodedBatch,
) -> Vec<u8> {
    let id = format_message_id(subscription.number, message_number);
    let length = encoded.body.len().to_string();

    let mut headers: Vec<(&str, &[u8])> = Vec::with_capacity(EXPECTED_HEADER_COUNT);
    if let Some(subscription_id) = &subscription.id {
        headers.push(("subscription", subscription_id));
    }
    headers.push(("message-id", id.as_bytes()));
    headers.push(("destination", &subscription.destination));
    if version == StompVersion::V1_2 && subscription.ack_mode != AckMode::Auto {
        headers.push(("ack", id.as_bytes()));
    }
    headers.push(("content-type", b"text/plain"));
    headers.push(("content-length", length.as_bytes()));
    if is_redelivered {
        headers.push(("redelivered", b"true"));
    }
    headers.extend(encoded.headers.iter().map(|(name, value)| (*name, value.as_bytes())));

    let mut frame = Vec::with_capacity(encoded.body.len() + EXPECTED_HEAD_BYTES);
    encode::append_frame(version, "MESSAGE", &headers, &encoded.body, &mut frame);
    frame
}
