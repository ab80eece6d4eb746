//! Encodes client frames, and parses frames from the upstream.
//!
//! tokio-stomp encodes the frames that are the same in every STOMP version. This module adds the headers that
//! tokio-stomp 0.4.0 omits, and the bodies, which it would copy. Parsing is implemented here, because tokio-stomp
//! rejects some valid frames: frames after two heartbeats, frames with a CR in a header, and STOMP 1.0 frames.

use bytes::{BufMut, Bytes, BytesMut};
use tokio_stomp::client::ClientCodec;
use tokio_stomp::{AckMode, ToServer};
use tokio_util::codec::Encoder;
use topology::text::truncate;

use super::head::{self, write_frame_head};
use super::inbox::{FrameParseError, UnparsedStompFrame};
use super::outbox::StompFrameWriteQueue;
use super::{AckToken, MessageFrame, StompHeaders, StompVersion};
use crate::wire::{WIRE_VERSION, is_unsupported_release, major_and_minor};

/// Initial buffer size for a head that tokio-stomp writes. Most heads are smaller.
const INITIAL_HEAD_CAPACITY: usize = 256;
/// The name of the only transaction that the client begins.
const TRANSACTION_NAME: &str = "declare";
/// Maximum length of an error text. An ERROR is often followed by a stack trace.
const MAX_ERROR_TEXT_CHARS: usize = 300;

/// A frame from an upstream.
#[derive(Debug)]
pub(crate) enum UpstreamFrame {
    Connected(ConnectedFrame),
    Message(MessageFrame),
    Receipt(UpstreamReceiptFrame),
    /// The error text of the upstream, on one line.
    Error(String),
}

/// A RECEIPT: the upstream has processed one frame.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UpstreamReceiptFrame {
    /// The `receipt` header of that frame.
    pub id: String,
    /// Why the upstream rejected the whole frame. Only agents report this.
    pub rejection_reason: Option<String>,
    /// Number of lines in the frame that the upstream rejected. Only agents report this.
    pub rejected_lines: u64,
}

/// The response to CONNECT.
#[derive(Debug, Clone)]
pub struct ConnectedFrame {
    /// The negotiated version.
    pub version: StompVersion,
    /// Name and version of the server, such as `RabbitMQ/3.10.8`.
    pub server: Option<String>,
    /// The upstream's `heart-beat` header.
    pub(super) heart_beat: Option<String>,
    /// All other headers.
    pub headers: StompHeaders,
}

impl ConnectedFrame {
    /// Whether the upstream is ActiveMQ Artemis.
    pub fn is_artemis(&self) -> bool {
        self.server
            .as_ref()
            .is_some_and(|server| server.starts_with("ActiveMQ-Artemis/"))
    }

    /// Whether the upstream is a Packetboat node, of whatever version, and not a broker.
    pub fn is_packetboat_node(&self) -> bool {
        self.headers.get("packetboat-wire").is_some()
    }

    /// The upstream's version, if it is a node that is too old for this release.
    pub(crate) fn unsupported_release(&self) -> Option<&str> {
        let version = self.server.as_deref()?.strip_prefix("packetboat/")?;
        is_unsupported_release(version).then_some(version)
    }

    /// Whether the upstream is a node that accepts `encoding` from this node.
    pub(crate) fn accepts_encoding(&self, encoding: &str) -> bool {
        if self.headers.get("packetboat-wire") != Some(WIRE_VERSION) {
            return false;
        }

        let encodings = self.headers.get("packetboat-encodings").unwrap_or_default();
        encodings.split(',').any(|name| name.trim() == encoding)
    }

    /// Whether the upstream is RabbitMQ. An unidentified broker counts as RabbitMQ, which can hide its name.
    pub fn may_be_rabbitmq(&self) -> bool {
        self.server
            .as_deref()
            .is_none_or(|server| server.starts_with("RabbitMQ"))
    }

    /// The major and minor version, if the upstream identifies itself as RabbitMQ.
    pub(crate) fn rabbitmq_version(&self) -> Option<(u32, u32)> {
        major_and_minor(self.server.as_deref()?.strip_prefix("RabbitMQ/")?)
    }
}

/// Appends SEND with `headers` and a `content-length`.
pub(super) fn write_send_frame<'a>(
    destination: &str,
    headers: impl Iterator<Item = (&'a str, &'a str)>,
    body: &Bytes,
    version: StompVersion,
    out: &mut StompFrameWriteQueue,
) {
    let send = ToServer::Send {
        destination: destination.to_owned(),
        transaction: None,
        body: None,
    };
    write_client_frame(send, headers, Some(body), version, out);
}

/// Appends BEGIN, a SEND without a body in that transaction, and ABORT.
pub(super) fn write_aborted_send<'a>(
    destination: &str,
    headers: impl Iterator<Item = (&'a str, &'a str)>,
    version: StompVersion,
    out: &mut StompFrameWriteQueue,
) {
    write_client_frame(ToServer::Begin { transaction: TRANSACTION_NAME.to_owned() }, [], None, version, out);
    let headers = [("transaction", TRANSACTION_NAME)].into_iter().chain(headers);
    write_send_frame(destination, headers, &Bytes::new(), version, out);
    write_client_frame(ToServer::Abort { transaction: TRANSACTION_NAME.to_owned() }, [], None, version, out);
}

/// Appends SUBSCRIBE with `ack:client-individual`.
pub(super) fn write_subscribe_frame<'a>(
    destination: &str,
    id: &str,
    headers: impl Iterator<Item = (&'a str, &'a str)>,
    version: StompVersion,
    out: &mut StompFrameWriteQueue,
) {
    let ack = Some(AckMode::ClientIndividual);
    let subscribe = ToServer::Subscribe { destination: destination.to_owned(), id: id.to_owned(), ack };
    write_client_frame(subscribe, headers, None, version, out);
}

/// Appends UNSUBSCRIBE with `receipt`.
pub(super) fn write_unsubscribe_frame(
    id: &str,
    receipt: &str,
    version: StompVersion,
    out: &mut StompFrameWriteQueue,
) {
    write_client_frame(
        ToServer::Unsubscribe { id: id.to_owned() },
        [("receipt", receipt)],
        None,
        version,
        out,
    );
}

/// Appends the ACK of one message.
pub(super) fn write_ack_frame(token: &AckToken, version: StompVersion, out: &mut BytesMut) {
    write_ack_or_nack("ACK", token, &[], version, out);
}

/// Appends the NACK of one message from a node, with the reason why the message can never be accepted.
pub(super) fn write_nack_frame(token: &AckToken, reason: &str, version: StompVersion, out: &mut BytesMut) {
    write_ack_or_nack(
        "NACK",
        token,
        &[("packetboat-reason", single_line_excerpt(reason).as_bytes())],
        version,
        out,
    );
}

fn write_ack_or_nack(
    command: &str,
    token: &AckToken,
    extra_headers: &[(&str, &[u8])],
    version: StompVersion,
    out: &mut BytesMut,
) {
    let mut headers = extra_headers.to_vec();
    match token {
        AckToken::Ack(id) => headers.push(("id", id.as_bytes())),
        AckToken::MessageId { message_id, subscription } => {
            headers.push(("message-id", message_id.as_bytes()));
            headers.push(("subscription", subscription.as_bytes()));
        }
    }

    write_frame_head(version, command, &headers, out);
    out.put_u8(0);
}

/// Appends DISCONNECT.
pub(super) fn write_disconnect_frame(receipt: &str, version: StompVersion, out: &mut StompFrameWriteQueue) {
    write_client_frame(ToServer::Disconnect { receipt: Some(receipt.to_owned()) }, [], None, version, out);
}

/// Appends the frame that tokio-stomp writes for `content`, with more `headers` after the command line, and a `body`.
fn write_client_frame<'a>(
    content: ToServer,
    headers: impl IntoIterator<Item = (&'a str, &'a str)>,
    body: Option<&Bytes>,
    version: StompVersion,
    out: &mut StompFrameWriteQueue,
) {
    let mut frame = BytesMut::with_capacity(INITIAL_HEAD_CAPACITY);
    let result = ClientCodec.encode(content.into(), &mut frame);
    debug_assert!(result.is_ok(), "tokio-stomp's encoder has no way to fail");

    let command_end = memchr::memchr(b'\n', &frame).map_or(0, |line_end| line_end + 1);
    let (command_line, rest) = frame.split_at(command_end);
    let rest_of_head = rest.strip_suffix(b"\0").unwrap_or(rest);

    out.tail_mut().put_slice(command_line);
    for (name, value) in headers {
        version.write_header(name, value.as_bytes(), out.tail_mut());
    }
    if let Some(body) = body {
        version.write_header("content-length", body.len().to_string().as_bytes(), out.tail_mut());
    }
    out.tail_mut().put_slice(rest_of_head);

    if let Some(body) = body {
        out.append_body(body);
    }
    out.tail_mut().put_u8(0);
}

/// Reads a raw frame and unescapes its headers.
pub(crate) fn parse_frame(
    frame: UnparsedStompFrame,
    version: StompVersion,
) -> Result<UpstreamFrame, FrameParseError> {
    let command = head::parse_command(&frame.head);
    // CONNECTED is not escaped in any version, so it is read like STOMP 1.0.
    let escape_version = if command == b"CONNECTED" {
        StompVersion::V1_0
    } else {
        version
    };
    let mut headers = StompHeaders::parse(&frame.head, escape_version);

    match command {
        b"CONNECTED" => parse_connected_frame(headers).map(UpstreamFrame::Connected),
        b"MESSAGE" => parse_message_frame(frame, headers, version).map(UpstreamFrame::Message),
        b"RECEIPT" => parse_receipt_frame(headers).map(UpstreamFrame::Receipt),
        b"ERROR" => Ok(UpstreamFrame::Error(format_error_text(headers.remove("message"), &frame.body))),
        _ => Err(FrameParseError::UnknownCommand(command.escape_ascii().to_string())),
    }
}

fn parse_connected_frame(mut headers: StompHeaders) -> Result<ConnectedFrame, FrameParseError> {
    let version = parse_negotiated_version(headers.remove("version"))?;
    let server = headers.remove("server");
    let heart_beat = headers.remove("heart-beat");
    Ok(ConnectedFrame { version, server, heart_beat, headers })
}

fn parse_message_frame(
    frame: UnparsedStompFrame,
    mut headers: StompHeaders,
    version: StompVersion,
) -> Result<MessageFrame, FrameParseError> {
    let id = take_required_header(&mut headers, "message-id")?;
    let destination = take_required_header(&mut headers, "destination")?;
    // STOMP 1.0 may leave it out.
    let subscription = headers.remove("subscription").unwrap_or_default();

    let ack = if version == StompVersion::V1_2 {
        AckToken::Ack(headers.get("ack").unwrap_or(&id).to_owned())
    } else {
        AckToken::MessageId { message_id: id.clone(), subscription: subscription.clone() }
    };

    // The size includes the final NUL.
    let frame_bytes = frame.head.len() + frame.body.len() + frame.truncated_bytes + 1;
    Ok(MessageFrame {
        id,
        destination,
        subscription,
        headers,
        ack,
        body: frame.body,
        truncated_bytes: frame.truncated_bytes,
        frame_bytes,
    })
}

fn parse_receipt_frame(mut headers: StompHeaders) -> Result<UpstreamReceiptFrame, FrameParseError> {
    let id = take_required_header(&mut headers, "receipt-id")?;
    let reason = headers.get("packetboat-refused").map(single_line_excerpt);
    let line_count = headers
        .get("packetboat-refused-lines")
        .and_then(|count| count.parse().ok());
    Ok(UpstreamReceiptFrame {
        id,
        rejection_reason: reason,
        rejected_lines: line_count.unwrap_or(0),
    })
}

/// Parses the version in CONNECTED. STOMP 1.0 servers omit it.
fn parse_negotiated_version(name: Option<String>) -> Result<StompVersion, FrameParseError> {
    let Some(name) = name else {
        return Ok(StompVersion::V1_0);
    };
    StompVersion::ALL
        .into_iter()
        .find(|version| version.as_str() == name.trim())
        .ok_or(FrameParseError::UnsupportedVersion(name))
}

fn take_required_header(headers: &mut StompHeaders, name: &'static str) -> Result<String, FrameParseError> {
    headers.remove(name).ok_or(FrameParseError::HeaderMissing(name))
}

/// Combines an ERROR's message and the first line of its body into one line.
fn format_error_text(message: Option<String>, body: &Bytes) -> String {
    let body = String::from_utf8_lossy(body);
    let detail = body.lines().find(|line| !line.trim().is_empty()).unwrap_or_default();
    let text = match message {
        Some(message) if detail.contains(&message) => detail.to_owned(),
        Some(message) if detail.is_empty() => message,
        Some(message) => format!("{message}: {detail}"),
        None => detail.to_owned(),
    };

    let line = single_line_excerpt(&text);
    if line.is_empty() {
        return "ERROR without a message".to_owned();
    }
    line
}

/// Puts the text on one line, with at most [`MAX_ERROR_TEXT_CHARS`] characters.
fn single_line_excerpt(text: &str) -> String {
    let words = text
        .split(|c: char| c.is_whitespace() || c.is_control())
        .filter(|word| !word.is_empty());
    let line = words.collect::<Vec<_>>().join(" ");
    truncate(&line, MAX_ERROR_TEXT_CHARS)
}

#[cfg(test)]
mod tests;
