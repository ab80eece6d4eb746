//! Encodes client frames, and parses frames from the upstream.
//!
//! tokio-stomp encodes the frames that are the same in every STOMP version. This module adds the headers that
//! tokio-stomp 0.4.0 omits, and the bodies, which it would copy. Parsing is implemented here, because tokio-stomp
//! rejects some valid frames: frames after two heartbeats, frames with a CR in a header, and STOMP 1.0 frames.

use bytes::{BufMut, Bytes, BytesMut};
use tokio_stomp::client::ClientCodec;
use tokio_stomp::{AckMode, ToServer};
use tokio_util::codec::Encoder;

use super::head::{self, put_head};
use super::inbox::{FrameError, RawFrame};
use super::outbox::Outbox;
use super::{AckToken, Headers, Message, Version};
use crate::wire::WIRE_VERSION;

/// Initial buffer size for a head that tokio-stomp writes. Most heads are smaller.
const OWN_HEAD_BYTES: usize = 256;
/// The name of the only transaction that the client begins.
const TRANSACTION: &str = "declare";
/// Maximum length of an error text. An ERROR is often followed by a stack trace.
const TEXT_CHARS_MAX: usize = 300;

/// A frame from an upstream.
#[derive(Debug)]
pub(super) enum Frame {
    Connected(Connected),
    Message(Message),
    Receipt(ReceiptFrame),
    /// The error text of the upstream, on one line.
    Error(String),
    /// An ERROR in which an agent rejects the batch of the SEND with this `receipt`.
    Refused {
        receipt: String,
        text: String,
    },
}

/// A RECEIPT: the upstream has processed one frame.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReceiptFrame {
    /// The `receipt` header of that frame.
    pub id: String,
    /// Why the upstream rejected the whole frame. Only agents report this.
    pub refused: Option<String>,
    /// Number of lines in the frame that the upstream rejected. Only agents report this.
    pub refused_lines: u64,
}

/// The response to CONNECT.
#[derive(Debug, Clone)]
pub struct Connected {
    /// The negotiated version.
    pub version: Version,
    /// Name and version of the server, such as `RabbitMQ/3.10.8`.
    pub server: Option<String>,
    /// The upstream's `heart-beat` header.
    pub(super) heart_beat: Option<String>,
    /// All other headers.
    pub headers: Headers,
}

impl Connected {
    /// Whether the upstream is ActiveMQ Artemis.
    pub fn is_artemis(&self) -> bool {
        self.server.as_ref().is_some_and(|server| server.starts_with("ActiveMQ-Artemis/"))
    }

    /// Whether the upstream is a Packetboat node, of whatever version, and not a broker.
    pub fn is_node(&self) -> bool {
        self.headers.get("packetboat-wire").is_some()
    }

    /// Whether the upstream is a node that accepts `encoding` from this node.
    pub(crate) fn takes(&self, encoding: &str) -> bool {
        if self.headers.get("packetboat-wire") != Some(WIRE_VERSION) {
            return false;
        }

        let encodings = self.headers.get("packetboat-encodings").unwrap_or_default();
        encodings.split(',').any(|name| name.trim() == encoding)
    }

    /// Whether the upstream is RabbitMQ. An unidentified broker counts as RabbitMQ, which can hide its name.
    pub fn is_rabbitmq(&self) -> bool {
        self.server.as_deref().is_none_or(|server| server.starts_with("RabbitMQ"))
    }

    /// The major and minor version, if the upstream identifies itself as RabbitMQ.
    pub(crate) fn rabbitmq_version(&self) -> Option<(u32, u32)> {
        let mut numbers = self.server.as_deref()?.strip_prefix("RabbitMQ/")?.split('.');
        let major = numbers.next()?.parse().ok()?;
        let minor = numbers.next()?.parse().ok()?;
        Some((major, minor))
    }
}

/// Appends SEND with `headers` and a `content-length`.
pub(super) fn put_send<'a>(
    destination: &str,
    headers: impl Iterator<Item = (&'a str, &'a str)>,
    body: &Bytes,
    version: Version,
    out: &mut Outbox,
) {
    let send = ToServer::Send { destination: destination.to_owned(), transaction: None, body: None };
    put_frame(send, headers, Some(body), version, out);
}

/// Appends BEGIN, a SEND without a body in that transaction, and ABORT.
pub(super) fn put_aborted_send<'a>(
    destination: &str,
    headers: impl Iterator<Item = (&'a str, &'a str)>,
    version: Version,
    out: &mut Outbox,
) {
    put_frame(ToServer::Begin { transaction: TRANSACTION.to_owned() }, [], None, version, out);
    let headers = [("transaction", TRANSACTION)].into_iter().chain(headers);
    put_send(destination, headers, &Bytes::new(), version, out);
    put_frame(ToServer::Abort { transaction: TRANSACTION.to_owned() }, [], None, version, out);
}

/// Appends SUBSCRIBE with `ack:client-individual`.
pub(super) fn put_subscribe<'a>(
    destination: &str,
    id: &str,
    headers: impl Iterator<Item = (&'a str, &'a str)>,
    version: Version,
    out: &mut Outbox,
) {
    let ack = Some(AckMode::ClientIndividual);
    let subscribe = ToServer::Subscribe { destination: destination.to_owned(), id: id.to_owned(), ack };
    put_frame(subscribe, headers, None, version, out);
}

/// Appends UNSUBSCRIBE with `receipt`.
pub(super) fn put_unsubscribe(id: &str, receipt: &str, version: Version, out: &mut Outbox) {
    put_frame(ToServer::Unsubscribe { id: id.to_owned() }, [("receipt", receipt)], None, version, out);
}

/// Appends the ACK of one message.
pub(super) fn put_ack(token: &AckToken, version: Version, out: &mut BytesMut) {
    put_answer("ACK", token, &[], version, out);
}

/// Appends the NACK of one message from a node, with the reason why the message can never be accepted.
pub(super) fn put_nack(token: &AckToken, reason: &str, version: Version, out: &mut BytesMut) {
    put_answer("NACK", token, &[("packetboat-reason", one_line(reason).as_bytes())], version, out);
}

fn put_answer(
    command: &str,
    token: &AckToken,
    extra_headers: &[(&str, &[u8])],
    version: Version,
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

    put_head(version, command, &headers, out);
    out.put_u8(0);
}

/// Appends DISCONNECT.
pub(super) fn put_disconnect(receipt: &str, version: Version, out: &mut Outbox) {
    put_frame(ToServer::Disconnect { receipt: Some(receipt.to_owned()) }, [], None, version, out);
}

/// Appends the frame that tokio-stomp writes for `content`, with more `headers` after the command line, and a `body`.
fn put_frame<'a>(
    content: ToServer,
    headers: impl IntoIterator<Item = (&'a str, &'a str)>,
    body: Option<&Bytes>,
    version: Version,
    out: &mut Outbox,
) {
    let mut frame = BytesMut::with_capacity(OWN_HEAD_BYTES);
    let result = ClientCodec.encode(content.into(), &mut frame);
    debug_assert!(result.is_ok(), "tokio-stomp's encoder has no way to fail");

    let command_end = memchr::memchr(b'\n', &frame).map_or(0, |line_end| line_end + 1);
    let (command_line, rest) = frame.split_at(command_end);
    let rest_of_head = rest.strip_suffix(b"\0").unwrap_or(rest);

    out.end().put_slice(command_line);
    for (name, value) in headers {
        version.put_header(name, value.as_bytes(), out.end());
    }
    if let Some(body) = body {
        version.put_header("content-length", body.len().to_string().as_bytes(), out.end());
    }
    out.end().put_slice(rest_of_head);

    if let Some(body) = body {
        out.put_body(body);
    }
    out.end().put_u8(0);
}

/// Reads a raw frame and unescapes its headers.
pub(super) fn read(frame: RawFrame, version: Version) -> Result<Frame, FrameError> {
    let command = head::command(&frame.head);
    // CONNECTED is not escaped in any version, so it is read like STOMP 1.0.
    let escape_version = if command == b"CONNECTED" { Version::V1_0 } else { version };
    let headers = Headers::read(&frame.head, escape_version);

    match command {
        b"CONNECTED" => parse_connected_frame(headers).map(Frame::Connected),
        b"MESSAGE" => parse_message_frame(frame, headers, version).map(Frame::Message),
        b"RECEIPT" => parse_receipt_frame(headers).map(Frame::Receipt),
        b"ERROR" => Ok(parse_error_frame(headers, &frame.body)),
        _ => Err(FrameError::Command(command.escape_ascii().to_string())),
    }
}

fn parse_connected_frame(mut headers: Headers) -> Result<Connected, FrameError> {
    let version = chosen_version(headers.take("version"))?;
    let server = headers.take("server");
    let heart_beat = headers.take("heart-beat");
    Ok(Connected { version, server, heart_beat, headers })
}

fn parse_message_frame(
    frame: RawFrame,
    mut headers: Headers,
    version: Version,
) -> Result<Message, FrameError> {
    let id = needed(&mut headers, "message-id")?;
    let destination = needed(&mut headers, "destination")?;
    // STOMP 1.0 may leave it out.
    let subscription = headers.take("subscription").unwrap_or_default();

    let ack = if version == Version::V1_2 {
        AckToken::Ack(headers.get("ack").unwrap_or(&id).to_owned())
    } else {
        AckToken::MessageId { message_id: id.clone(), subscription: subscription.clone() }
    };

    // The size includes the final NUL.
    let frame_bytes = frame.head.len() + frame.body.len() + frame.cut_bytes + 1;
    Ok(Message {
        id,
        destination,
        subscription,
        headers,
        ack,
        body: frame.body,
        cut_bytes: frame.cut_bytes,
        frame_bytes,
    })
}

fn parse_receipt_frame(mut headers: Headers) -> Result<ReceiptFrame, FrameError> {
    let id = needed(&mut headers, "receipt-id")?;
    let reason = headers.get("packetboat-refused").map(one_line);
    let line_count = headers.get("packetboat-refused-lines").and_then(|count| count.parse().ok());
    Ok(ReceiptFrame { id, refused: reason, refused_lines: line_count.unwrap_or(0) })
}

fn parse_error_frame(mut headers: Headers, body: &Bytes) -> Frame {
    let text = error_text(headers.take("message"), body);
    let is_batch_rejection = headers.get("packetboat-refused").is_some();

    match headers.take("receipt-id") {
        Some(receipt) if is_batch_rejection => Frame::Refused { receipt, text },
        _ => Frame::Error(text),
    }
}

/// Parses the version in CONNECTED. STOMP 1.0 servers omit it.
fn chosen_version(name: Option<String>) -> Result<Version, FrameError> {
    let Some(name) = name else { return Ok(Version::V1_0) };
    Version::ALL.into_iter().find(|version| version.as_str() == name.trim()).ok_or(FrameError::Version(name))
}

fn needed(headers: &mut Headers, name: &'static str) -> Result<String, FrameError> {
    headers.take(name).ok_or(FrameError::HeaderMissing(name))
}

/// Combines an ERROR's message and the first line of its body into one line.
fn error_text(message: Option<String>, body: &Bytes) -> String {
    let body = String::from_utf8_lossy(body);
    let detail = body.lines().find(|line| !line.trim().is_empty()).unwrap_or_default();
    let text = match message {
        Some(message) if detail.contains(&message) => detail.to_owned(),
        Some(message) if detail.is_empty() => message,
        Some(message) => format!("{message}: {detail}"),
        None => detail.to_owned(),
    };

    let line = one_line(&text);
    if line.is_empty() {
        return "ERROR without a message".to_owned();
    }
    line
}

/// Puts the text on one line, with at most [`TEXT_CHARS_MAX`] characters.
fn one_line(text: &str) -> String {
    let words = text.split(|c: char| c.is_whitespace() || c.is_control()).filter(|word| !word.is_empty());
    let line = words.collect::<Vec<_>>().join(" ");

    match line.char_indices().nth(TEXT_CHARS_MAX) {
        Some((end, _)) => format!("{}...", &line[..end]),
        None => line,
    }
}

#[cfg(test)]
mod tests;
