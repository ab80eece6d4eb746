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

    let headers: Vec<(String, String)> =
        frame.all_headers().map(|(name, value)| (to_lossy_string(&name), to_lossy_string(&value))).collect();
    let find_header = |name: &'static str| {
        let (_, value) = headers.iter().find(|(header_name, _)| header_name == name)?;
        Some(value.as_str())
    };

    let body = Bytes::copy_from_slice(frame.body);
    let decoded = match wire::decode(find_header, &body, &settings.mesh) {
        Ok(Some(decoded)) => decoded,
        Ok(None) => return Ok(None),
        Err(error @ WireError::Version(_)) => return Err(Refusal::Wire(error.to_string())),
        Err(error) => return Err(Refusal::Batch(error.to_string())),
    };

    if let Some(origin) = &decoded.batch.label {
        check_hops(origin, &settings.node).map_err(|error| Refusal::Batch(error.to_string()))?;
    }
    Ok(Some(decoded))
}

fn to_lossy_string(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}
