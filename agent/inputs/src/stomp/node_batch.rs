//! Decodes the batch in a SEND from another node. No I/O.

use bytes::Bytes;
use forwarder::wire::{self, DecodedWireBatch, WireDecodeError};
use pipeline::ingest::check_for_routing_loop;

use super::StompServerSettings;
use super::error::StompSessionRejection;
use super::frame::ClientFrame;

/// Returns the batch in `frame`, or `None` if the frame contains ordinary producer lines.
///
/// [`StompSessionRejection::UnsupportedWireVersion`] persists until this node is upgraded.
/// [`StompSessionRejection::BatchRejected`] is permanent, and the sender sets the batch aside.
pub(super) fn decode_batch(
    frame: &ClientFrame<'_>,
    settings: &StompServerSettings,
) -> Result<Option<DecodedWireBatch>, StompSessionRejection> {
    if frame.header("packetboat-wire").is_none() {
        return Ok(None);
    }

    let headers: Vec<(String, String)> = frame
        .all_headers()
        .map(|(name, value)| (to_lossy_string(&name), to_lossy_string(&value)))
        .collect();
    let find_header = |name: &'static str| {
        let (_, value) = headers.iter().find(|(header_name, _)| header_name == name)?;
        Some(value.as_str())
    };

    let body = Bytes::copy_from_slice(frame.body);
    let decoded = match wire::decode(find_header, &body, &settings.mesh) {
        Ok(Some(decoded)) => decoded,
        Ok(None) => return Ok(None),
        Err(error @ WireDecodeError::UnsupportedVersion(_)) => {
            return Err(StompSessionRejection::UnsupportedWireVersion(error.to_string()));
        }
        Err(error) => return Err(StompSessionRejection::BatchRejected(error.to_string())),
    };

    if let Some(origin) = &decoded.batch.origin {
        check_for_routing_loop(origin, &settings.node)
            .map_err(|error| StompSessionRejection::BatchRejected(error.to_string()))?;
    }
    Ok(Some(decoded))
}

fn to_lossy_string(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}
