//! Decodes the batch in a SEND from another node. No I/O.

use bytes::Bytes;
use forwarder::wire::{self, Decoded, WireError};

use super::Settings;
use super::frame::Frame;
use super::refusal::Refusal;
use crate::ingest::transit::check_hops;

/// Returns the batch in `frame`, or `None` if the frame contains ordinary producer lines.
///
/// [`Refusal::Wire`] persists until this node is upgraded. [`Refusal::Batch`] is permanent, and the sender sets the
/// batch aside.
pub(super) fn read(frame: &Frame<'_>, settings: &Settings) -> Result<Option<Decoded>, Refusal> {
    if frame.header("packetboat-wire").is_none() {
        return Ok(None);
    }
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let headers: Vec<(String, String)> =
        frame.all_headers().map(|(name, value)| (text(&name), text(&value))).collect();
    let header =
        |name: &'static str| headers.iter().find(|(known, _)| known == name).map(|(_, value)| value.as_str());
    let body = Bytes::copy_from_slice(frame.body);
    let decoded = wire::decode(header, &body, &settings.mesh).map_err(|error| match error {
        WireError::Version(_) => Refusal::Wire(error.to_string()),
        error => Refusal::Batch(error.to_string()),
    })?;
    if let Some(label) = decoded.as_ref().and_then(|decoded| decoded.batch.label.as_ref()) {
        check_hops(label, &settings.node).map_err(|error| Refusal::Batch(error.to_string()))?;
    }
    Ok(decoded)
}
