//! Parses a request's headers and URL for the body encoding and the sender's identity.

use axum::http::request::Parts;
use axum::http::{HeaderMap, header};
use forwarder::remote_write::{LabelPair, RemoteWriteVersion};
use percent_encoding::percent_decode_str;

use super::RemoteWriteInputError;

/// The compression of a body.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RemoteWriteCompression {
    Snappy,
    /// vmagent prefers it.
    Zstd,
}

/// The options in the headers and URL of a remote write request.
#[derive(Debug)]
pub(super) struct IncomingWriteOptions {
    pub(super) version: RemoteWriteVersion,
    pub(super) compression: RemoteWriteCompression,
    /// See [`forwarder::remote_write::RemoteWriteSenderInfo::tenant`].
    pub(super) tenant: Vec<Vec<u8>>,
    /// Labels to add to every series, from `extra_label=NAME=VALUE` query parameters, as in VictoriaMetrics.
    pub(super) extra_labels: Vec<(Vec<u8>, Vec<u8>)>,
}

impl IncomingWriteOptions {
    pub(super) fn parse(head: &Parts) -> Result<Self, RemoteWriteInputError> {
        let Parts { headers, uri, .. } = head;

        let encoding = headers
            .get(header::CONTENT_ENCODING)
            .map(|value| value.as_bytes().to_ascii_lowercase());
        let compression = match encoding.as_deref() {
            None | Some(b"snappy") => RemoteWriteCompression::Snappy,
            Some(b"zstd") => RemoteWriteCompression::Zstd,
            Some(_) => return Err(RemoteWriteInputError::UnsupportedEncoding),
        };
        let tenant = super::pipeline::parse_tenant(headers)?;

        let mut extra_labels = Vec::new();
        for parameter in uri.query().unwrap_or_default().split('&') {
            if let Some(text) = parameter.strip_prefix("extra_label=") {
                extra_labels.push(parse_extra_label(text).ok_or(RemoteWriteInputError::InvalidExtraLabel)?);
            }
        }

        Ok(Self {
            version: parse_protocol_version(headers)?,
            compression,
            tenant,
            extra_labels,
        })
    }

    /// Adds the extra labels to the sorted `labels` of a series, replacing labels with the same name.
    pub(super) fn add_extra_labels<'a>(&'a self, labels: &mut Vec<LabelPair<'a>>) {
        for (name, value) in &self.extra_labels {
            labels.retain(|(other_name, _)| other_name != name);
            if !value.is_empty() {
                let index = labels.partition_point(|(other_name, _)| *other_name < &name[..]);
                labels.insert(index, (name, value));
            }
        }
    }
}

/// Parses a URL-encoded `NAME=VALUE`.
fn parse_extra_label(text: &str) -> Option<(Vec<u8>, Vec<u8>)> {
    let text = text.replace('+', " ");
    let text = percent_decode_str(&text).decode_utf8().ok()?;

    let (name, value) = text.split_once('=')?;
    if name.is_empty() {
        return None;
    }
    Some((name.into(), value.into()))
}

/// Returns the protocol version from `Content-Type`. Version 1 senders may omit the header.
fn parse_protocol_version(headers: &HeaderMap) -> Result<RemoteWriteVersion, RemoteWriteInputError> {
    let Some(content_type) = headers.get(header::CONTENT_TYPE) else {
        return Ok(RemoteWriteVersion::V1);
    };
    let mut parts = content_type.to_str().unwrap_or_default().split(';').map(str::trim);

    let media_type = parts.next().unwrap_or_default();
    if !media_type.eq_ignore_ascii_case("application/x-protobuf") {
        return Err(RemoteWriteInputError::UnsupportedContentType);
    }

    let mut parameters = parts.filter_map(|part| part.split_once('='));
    let proto = parameters.find(|(key, _)| key.eq_ignore_ascii_case("proto"));
    match proto.map(|(_, name)| name.trim_matches('"')) {
        None | Some("prometheus.WriteRequest") => Ok(RemoteWriteVersion::V1),
        Some("io.prometheus.write.v2.Request") => Ok(RemoteWriteVersion::V2),
        Some(_) => Err(RemoteWriteInputError::UnsupportedContentType),
    }
}

/// Returns the labels that identify a replica in a high-availability pair. Mimir reads them from the first series and
/// applies them to the whole request.
pub(super) fn replica_labels<'a>(labels: &[LabelPair<'a>]) -> Vec<LabelPair<'a>> {
    if !labels.iter().any(|(name, _)| is_replica_label(name)) {
        return Vec::new();
    }
    labels
        .iter()
        .copied()
        .filter(|&(name, _)| is_replica_label(name) || name == b"cluster")
        .collect()
}

/// Matches names such as `__replica__` and `prometheus_replica`.
fn is_replica_label(name: &[u8]) -> bool {
    name.strip_suffix(b"__").unwrap_or(name).ends_with(b"replica")
}
