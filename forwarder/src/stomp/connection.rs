//! A STOMP session over any stream. It sends and receives frames and heartbeats, and detects a dead peer.
//!
//! It reads and writes concurrently, because two ends that each wait for the other to read would deadlock. All waiting
//! happens in [`Connection::turn`]. That method and its callers are cancel-safe.

use std::fmt;
use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::pin;
use std::time::Duration;

use bytes::{Buf, Bytes};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadHalf, WriteHalf};
use tokio::time::{Instant, sleep_until, timeout};

use super::code::FrameCode;
use super::codec::{self, Connected, Frame, ReceiptFrame};
use super::heartbeat::{Beats, HeartbeatTimer};
use super::inbox::{FrameError, FrameLimits, Inbox};
use super::outbox::Outbox;
use super::{AckToken, Headers, Login, Message, Spelling, StompSettings, Version, refusal};
use crate::dial::path::{PathWatch, Progress, Traffic, VANISHED_AFTER};
use crate::duration::Rounded;
use crate::fault::{Fault, FaultKind, LinkFault};
use crate::wire;

/// The read buffer grows by this much once less than [`READ_BYTES_MIN`] is left. Bodies are slices of this
/// buffer. With a new buffer for each read, a small message would keep 64 KiB in memory.
const READ_BYTES: usize = 64 * 1024;
const READ_BYTES_MIN: usize = 4 * 1024;
/// After a failed write, the last frames of the peer are still read for this long.
const LAST_READ_MAX: Duration = Duration::from_secs(2);
/// The wake-up interval when no timer is running.
const NO_CLOCK: Duration = Duration::from_secs(3600);
/// The id of DISCONNECT's receipt. It differs from the ids of a sink, which are numbers.
const DISCONNECT_RECEIPT: &str = "disconnect";
/// The id of the last UNSUBSCRIBE's receipt.
const UNSUBSCRIBE_RECEIPT: &str = "unsubscribe";

/// A frame that an established session receives.
#[derive(Debug)]
pub enum Incoming {
    /// The upstream has processed a frame.
    Receipt(ReceiptFrame),
    /// A message of the subscription.
    Message(Message),
}

/// Why a session ended. The connection cannot be used any more.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum StompEnd {
    /// Nothing was received, or nothing could be written, for this long.
    #[error("silent for {}", Rounded(*.0))]
    Silent(Duration),
    /// The upstream responded with ERROR.
    #[error("the upstream reported: {0}")]
    Error(String),
    /// The upstream responded with an ERROR that rejects a specific batch, as agents of release `079fea6` do.
    #[error("the upstream reported: {text}")]
    Refused {
        /// The `receipt` header of the batch's SEND.
        receipt: String,
        /// The reason.
        text: String,
    },
    /// The connection was closed or broke.
    #[error("connection lost: {0}")]
    Closed(String),
    /// The upstream sent something that is not STOMP.
    #[error("the upstream sent invalid STOMP: {0}")]
    Malformed(String),
}

impl From<FrameError> for StompEnd {
    fn from(error: FrameError) -> Self {
        Self::Malformed(error.to_string())
    }
}

impl Fault for StompEnd {
    fn fault(&self) -> LinkFault {
        match self {
            Self::Silent(_) => FaultKind::Silent.into(),
            Self::Error(text) | Self::Refused { text, .. } => refusal::cause(text).unwrap_or_default().into(),
            Self::Closed(_) | Self::Malformed(_) => LinkFault::default(),
        }
    }
}

/// Why the STOMP handshake failed.
#[derive(Debug, thiserror::Error)]
pub enum HandshakeError {
    /// The upstream responded with this ERROR.
    #[error("the login was rejected: {0} (check login, passcode_file and vhost)")]
    Refused(String),
    /// The upstream is an agent that is being drained.
    #[error("that agent is being drained and is not accepting new metrics")]
    Drained,
    /// Neither CONNECTED nor ERROR arrived in time.
    #[error("no response to CONNECT within {} (is this the STOMP port?)", Rounded(*.0))]
    Timeout(Duration),
    /// The connection was lost before the response arrived.
    #[error("no response to CONNECT: {0}")]
    Lost(StompEnd),
    /// The response is invalid.
    #[error("invalid response to CONNECT: {0}")]
    Answer(String),
    /// The login contains a value that CONNECT cannot carry.
    #[error("the {0} contains a newline or NUL, which is not allowed in CONNECT")]
    Value(&'static str),
}

impl Fault for HandshakeError {
    fn fault(&self) -> LinkFault {
        match self {
            Self::Refused(text) => refusal::cause(text).unwrap_or(FaultKind::Login).into(),
            Self::Drained => FaultKind::Drained.into(),
            Self::Answer(_) => FaultKind::WrongPort.into(),
            Self::Lost(StompEnd::Closed(_)) => FaultKind::HungUp.into(),
            Self::Lost(error) => error.fault(),
            Self::Timeout(_) | Self::Value(_) => LinkFault::default(),
        }
    }
}

/// A STOMP session. Dropping it closes the stream without DISCONNECT.
pub struct Connection<S> {
    reader: ReadHalf<S>,
    writer: WriteHalf<S>,
    inbox: Inbox,
    /// Frames and heartbeats that are waiting to be written.
    outbox: Outbox,
    /// `None` if the upstream does not support encoded frames.
    code: Option<Box<FrameCode>>,
    /// The ids of the open subscriptions.
    subscriptions: Vec<String>,
    /// Whether bytes were written since the last flush.
    unflushed: bool,
    /// Whether a write is blocked by backpressure from the peer.
    is_blocked: bool,
    peer: String,
    connected: Connected,
    timer: HeartbeatTimer,
    /// `None` if the stream is not a socket.
    path: Option<PathWatch>,
    /// When data was last seen in transit over a slow path.
    leaving_at: Option<Instant>,
    write_failed: Option<WriteFailure>,
}

/// The first write error of a connection.
struct WriteFailure {
    error: String,
    /// The deadline for reading the peer's last frames.
    read_deadline: Instant,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Connection<S> {
    /// Logs in over `stream`, and negotiates the version and heartbeats. `peer` identifies the upstream in logs.
    pub async fn open(
        stream: S,
        peer: &str,
        login: &Login,
        escaping: Spelling,
        settings: &StompSettings,
    ) -> Result<Self, HandshakeError> {
        let connect_frame = login.frame(escaping, settings.heart_beat).map_err(HandshakeError::Value)?;
        let mut connection = Self::raw(stream, peer, settings);
        connection.outbox.end().extend_from_slice(&connect_frame);

        let Ok(response) = timeout(settings.handshake_timeout, connection.frame()).await else {
            return Err(HandshakeError::Timeout(settings.handshake_timeout));
        };
        let connected = connected(response)?;

        // STOMP 1.0 has no heartbeats.
        let peer_offer =
            if connected.version == Version::V1_0 { None } else { connected.heart_beat.as_deref() };
        let Some(intervals) = Beats::agreed(settings.heart_beat, peer_offer) else {
            let reason = format!("heart-beat `{}` is not two numbers", peer_offer.unwrap_or_default());
            return Err(HandshakeError::Answer(reason));
        };
        connection.timer.beats = intervals;

        if connected.takes(wire::SERIES) {
            connection.code = Some(Box::default());
        }
        connection.connected = connected;
        Ok(connection)
    }

    /// Wraps a stream on which nothing was sent yet.
    fn raw(stream: S, peer: &str, settings: &StompSettings) -> Self {
        let (reader, writer) = tokio::io::split(stream);
        let limits =
            FrameLimits { head_bytes_max: settings.head_bytes_max, body_bytes_max: settings.body_bytes_max };
        let connected =
            Connected { version: Version::V1_2, server: None, heart_beat: None, headers: Headers::default() };

        Self {
            reader,
            writer,
            inbox: Inbox::new(limits),
            outbox: Outbox::default(),
            code: None,
            subscriptions: Vec::new(),
            unflushed: false,
            is_blocked: false,
            peer: peer.to_owned(),
            connected,
            timer: HeartbeatTimer::new(settings.stall_limit, Instant::now()),
            path: None,
            leaving_at: None,
            write_failed: None,
        }
    }

    /// Attaches a path watch, so that the timers account for TCP-level progress.
    pub(crate) fn over(self, path: PathWatch) -> Self {
        Self { path: Some(path), ..self }
    }

    pub(crate) fn report_to(&mut self, progress: Progress) {
        if let Some(path) = &mut self.path {
            path.progress = progress;
        }
    }

    /// When data was last seen in transit over a slow path.
    pub(crate) fn leaving_at(&self) -> Option<Instant> {
        self.leaving_at
    }

    /// The address of the peer, or of the proxy if there is one.
    pub fn address(&self) -> Option<SocketAddr> {
        self.path.as_ref().map(|path| path.address)
    }

    /// The upstream's response to CONNECT.
    pub fn connected(&self) -> &Connected {
        &self.connected
    }

    /// The peer, as the topology names it.
    pub fn peer(&self) -> &str {
        &self.peer
    }

    /// Number of bytes that are not written yet. The caller keeps this bounded by [`Self::flushed`].
    pub fn queued_bytes(&self) -> usize {
        self.outbox.remaining()
    }

    /// Queues a SEND.
    pub fn send<'a>(
        &mut self,
        destination: &str,
        headers: impl Iterator<Item = (&'a str, &'a str)>,
        body: &Bytes,
    ) {
        self.queue(|version, out| codec::put_send(destination, headers, body, version, out));
    }

    /// Queues a SEND as an encoded frame, if the upstream supports that.
    pub(crate) fn send_coded<'a>(
        &mut self,
        destination: &str,
        headers: impl Iterator<Item = (&'a str, &'a str)>,
        body: &Bytes,
    ) {
        self.queue_coded(|version, out| codec::put_send(destination, headers, body, version, out));
    }

    /// Queues an empty SEND in a transaction, and aborts the transaction. The upstream parses the SEND and discards it.
    pub(crate) fn send_aborted<'a>(
        &mut self,
        destination: &str,
        headers: impl Iterator<Item = (&'a str, &'a str)>,
    ) {
        self.queue(|version, out| codec::put_aborted_send(destination, headers, version, out));
    }

    /// Queues a SUBSCRIBE with `ack:client-individual`.
    pub fn subscribe<'a>(
        &mut self,
        destination: &str,
        id: &str,
        headers: impl Iterator<Item = (&'a str, &'a str)>,
    ) {
        self.subscriptions.push(id.to_owned());
        self.queue(|version, out| codec::put_subscribe(destination, id, headers, version, out));
    }

    /// Queues an ACK.
    pub fn ack(&mut self, token: &AckToken) {
        let write_frame = |version, out: &mut Outbox| codec::put_ack(token, version, out.end());

        // Only encoded frames carry the memory grants that the peer's encoder needs.
        let is_peer_encoding = self.code.as_deref().is_some_and(FrameCode::has_received);
        if is_peer_encoding {
            self.queue_coded(write_frame);
        } else {
            self.queue(write_frame);
        }
    }

    /// Queues a NACK with the reason why the node must never resend the message.
    pub fn nack(&mut self, token: &AckToken, reason: &str) {
        self.queue(|version, out| codec::put_nack(token, reason, version, out.end()));
    }

    fn queue(&mut self, write_frame: impl FnOnce(Version, &mut Outbox)) {
        // The write timeout starts when there is something to write.
        if self.outbox.is_empty() {
            self.timer.has_written(Instant::now());
        }
        write_frame(self.connected.version, &mut self.outbox);
    }

    fn queue_coded(&mut self, write_frame: impl FnOnce(Version, &mut Outbox)) {
        let Some(frame_codec) = &mut self.code else {
            self.queue(write_frame);
            return;
        };

        let mut scratch = Outbox::default();
        write_frame(self.connected.version, &mut scratch);
        let frame = scratch.copy_to_bytes(scratch.remaining());

        let mut encoded_frame = Vec::new();
        frame_codec.put(&frame, &mut encoded_frame);
        self.queue(|_, out| out.end().extend_from_slice(&encoded_frame));
    }

    /// Waits for the next frame, and writes queued frames meanwhile. Cancel-safe.
    pub async fn next(&mut self) -> Result<Incoming, StompEnd> {
        let frame = self.frame().await?;
        incoming(frame)
    }

    /// As [`Self::next`], but returns `None` once at most `max_queued_bytes` are queued. Cancel-safe.
    pub async fn flushed(&mut self, max_queued_bytes: usize) -> Result<Option<Incoming>, StompEnd> {
        self.timer.listen(Instant::now());

        loop {
            if let Some(frame) = self.take_frame()? {
                return incoming(frame).map(Some);
            }
            if self.queued_bytes() <= max_queued_bytes {
                return Ok(None);
            }
            self.turn().await?;
        }
    }

    /// Writes queued frames and heartbeats without reading, to apply backpressure. Returns only when the session has
    /// ended. Cancel-safe.
    pub async fn hold(&mut self) -> StompEnd {
        self.timer.stop_listening();

        loop {
            if let Err(error) = self.turn().await {
                return error;
            }
            if let Some(failure) = &self.write_failed {
                return StompEnd::Closed(failure.error.clone());
            }
        }
    }

    /// Unsubscribes, sends DISCONNECT, waits for its receipt and closes the stream, all within `limit`. Wait for the
    /// receipts of earlier frames first, because RabbitMQ discards them.
    pub async fn close(mut self, limit: Duration) -> Result<(), StompEnd> {
        match timeout(limit, self.take_leave()).await {
            Ok(result) => result,
            Err(_) => Err(StompEnd::Silent(limit)),
        }
    }

    async fn take_leave(&mut self) -> Result<(), StompEnd> {
        // After a DISCONNECT without UNSUBSCRIBE, Artemis counts a failed delivery for the oldest message, and may
        // withhold a message until it restarts.
        let subscriptions = std::mem::take(&mut self.subscriptions);
        for id in &subscriptions {
            self.queue(|version, out| codec::put_unsubscribe(id, UNSUBSCRIBE_RECEIPT, version, out));
        }
        for _ in &subscriptions {
            self.receipt(UNSUBSCRIBE_RECEIPT).await?;
        }

        self.queue(|version, out| codec::put_disconnect(DISCONNECT_RECEIPT, version, out));
        self.receipt(DISCONNECT_RECEIPT).await?;

        self.writer.shutdown().await.map_err(|error| StompEnd::Closed(error.to_string()))
    }

    /// Waits for this receipt, and ignores all other frames.
    async fn receipt(&mut self, id: &str) -> Result<(), StompEnd> {
        loop {
            match self.next().await {
                Ok(Incoming::Receipt(receipt)) if receipt.id == id => return Ok(()),
                // RabbitMQ responds to UNSUBSCRIBE with an ERROR per in-flight message, but continues the session.
                Ok(_) | Err(StompEnd::Error(_)) => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Waits for the next frame of any kind. Cancel-safe.
    async fn frame(&mut self) -> Result<Frame, StompEnd> {
        self.timer.listen(Instant::now());

        loop {
            if let Some(frame) = self.take_frame()? {
                return Ok(frame);
            }
            self.turn().await?;
        }
    }

    fn take_frame(&mut self) -> Result<Option<Frame>, StompEnd> {
        let raw_frame = match &mut self.code {
            Some(frame_codec) => self.inbox.next_with(frame_codec)?,
            None => self.inbox.next()?,
        };
        let Some(raw_frame) = raw_frame else { return Ok(None) };

        let frame = codec::read(raw_frame, self.connected.version)?;
        Ok(Some(frame))
    }

    /// Does the first of these that is possible: write, read, or check the timers. Cancel-safe.
    async fn turn(&mut self) -> Result<(), StompEnd> {
        self.poll_path()?;
        self.beat_if_due();

        let deadline = self.wake_at();
        let has_pending_output = self.unflushed || !self.outbox.is_empty();
        let may_write = has_pending_output && self.write_failed.is_none();
        self.make_room();

        tokio::select! {
            // The timer comes last, so a process that was suspended polls for data before it declares the peer dead.
            biased;
            result = write_some(&mut self.writer, &mut self.outbox, &mut self.is_blocked), if may_write => {
                self.wrote(result);
            }
            result = self.reader.read_buf(self.inbox.buffer()), if self.timer.is_reading() => {
                self.has_read(result)?;
            }
            () = sleep_until(deadline) => self.check_clocks()?,
        }
        Ok(())
    }

    fn poll_path(&mut self) -> Result<(), StompEnd> {
        let Some(path) = &mut self.path else { return Ok(()) };

        let now = Instant::now();
        match path.poll(now) {
            Traffic::Vanished => return Err(StompEnd::Silent(VANISHED_AFTER)),
            Traffic::Leaving => {
                self.leaving_at = Some(now);
                self.timer.has_written(now);
                self.timer.has_shown_life(now);
            }
            // TLS yields no data until a whole record has arrived.
            Traffic::Arriving => self.timer.has_shown_life(now),
            Traffic::Still => {}
        }
        Ok(())
    }

    fn make_room(&mut self) {
        let buffer = self.inbox.buffer();
        let spare_capacity = buffer.capacity() - buffer.len();
        if spare_capacity < READ_BYTES_MIN {
            buffer.reserve(READ_BYTES);
        }
    }

    fn wrote(&mut self, result: std::io::Result<usize>) {
        let was_blocked = std::mem::take(&mut self.is_blocked);
        match result {
            Ok(bytes) => {
                // A flush reports zero bytes.
                self.unflushed = bytes > 0;
                self.timer.has_written(Instant::now());
                if was_blocked {
                    self.timer.has_shown_life(Instant::now());
                }
            }
            Err(error) => {
                // Keep reading for a while, because the peer may have sent an ERROR with the reason.
                let read_deadline = Instant::now() + LAST_READ_MAX;
                self.write_failed = Some(WriteFailure { error: error.to_string(), read_deadline });
            }
        }
    }

    fn has_read(&mut self, result: std::io::Result<usize>) -> Result<(), StompEnd> {
        let bytes_read = result.map_err(|error| StompEnd::Closed(error.to_string()))?;
        if bytes_read == 0 {
            // If a write hit a connection reset, it consumed the error, and the read only sees EOF.
            let reason = match &self.write_failed {
                Some(WriteFailure { error, .. }) => {
                    format!("the upstream closed it, and writing failed: {error}")
                }
                None => "the upstream closed it".to_owned(),
            };
            return Err(StompEnd::Closed(reason));
        }

        self.timer.has_shown_life(Instant::now());
        Ok(())
    }

    fn beat_if_due(&mut self) {
        let now = Instant::now();
        let is_due = self.timer.beat_at().is_some_and(|due_at| due_at <= now);
        if is_due && self.outbox.is_empty() {
            self.outbox.end().extend_from_slice(b"\n");
            self.timer.has_written(now);
        }
    }

    fn wake_at(&self) -> Instant {
        if let Some(failure) = &self.write_failed {
            return failure.read_deadline;
        }

        let is_writing = !self.outbox.is_empty();
        let timer_deadline = self.timer.wake_at(is_writing);
        let next_path_poll = self.path.as_ref().map(PathWatch::poll_at);
        match (timer_deadline, next_path_poll) {
            (Some(deadline), Some(poll_at)) => deadline.min(poll_at),
            (Some(deadline), None) | (None, Some(deadline)) => deadline,
            (None, None) => Instant::now() + NO_CLOCK,
        }
    }

    fn check_clocks(&self) -> Result<(), StompEnd> {
        let now = Instant::now();
        if let Some(failure) = &self.write_failed {
            if failure.read_deadline <= now {
                return Err(StompEnd::Closed(failure.error.clone()));
            }
            return Ok(());
        }

        let is_writing = !self.outbox.is_empty();
        match self.timer.silence(is_writing, now) {
            Some(silence) => Err(StompEnd::Silent(silence)),
            None => Ok(()),
        }
    }
}

/// Does not show the queued bytes, because CONNECT contains the passcode.
impl<S> fmt::Debug for Connection<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Connection")
            .field("peer", &self.peer)
            .field("connected", &self.connected)
            .field("queued_bytes", &self.outbox.remaining())
            .finish_non_exhaustive()
    }
}

/// Interprets the response to CONNECT.
fn connected(response: Result<Frame, StompEnd>) -> Result<Connected, HandshakeError> {
    let frame = match response {
        Ok(frame) => frame,
        Err(StompEnd::Malformed(reason)) => return Err(HandshakeError::Answer(reason)),
        Err(error) => return Err(HandshakeError::Lost(error)),
    };

    match frame {
        Frame::Connected(connected) => Ok(connected),
        Frame::Error(text) | Frame::Refused { text, .. } => match refusal::cause(&text) {
            Some(FaultKind::WrongPort) => Err(HandshakeError::Answer(text)),
            Some(FaultKind::Drained) => Err(HandshakeError::Drained),
            _ => Err(HandshakeError::Refused(text)),
        },
        Frame::Receipt(_) | Frame::Message(_) => {
            Err(HandshakeError::Answer("neither CONNECTED nor ERROR".to_owned()))
        }
    }
}

fn incoming(frame: Frame) -> Result<Incoming, StompEnd> {
    match frame {
        Frame::Receipt(receipt) => Ok(Incoming::Receipt(receipt)),
        Frame::Message(message) => Ok(Incoming::Message(message)),
        Frame::Error(text) => Err(StompEnd::Error(text)),
        Frame::Refused { receipt, text } => Err(StompEnd::Refused { receipt, text }),
        Frame::Connected(_) => Err(StompEnd::Malformed("a second CONNECTED".to_owned())),
    }
}

/// Writes a part of `outbox`, or flushes if nothing is left. Returns the number
/// of bytes written. Cancel-safe.
async fn write_some(
    writer: &mut (impl AsyncWrite + Unpin),
    outbox: &mut Outbox,
    is_blocked: &mut bool,
) -> std::io::Result<usize> {
    let mut write = pin!(async {
        if outbox.is_empty() {
            writer.flush().await?;
            return Ok(0);
        }
        match writer.write_buf(outbox).await? {
            0 => Err(std::io::ErrorKind::WriteZero.into()),
            bytes_written => Ok(bytes_written),
        }
    });

    poll_fn(|context| {
        let poll = write.as_mut().poll(context);
        if poll.is_pending() {
            *is_blocked = true;
        }
        poll
    })
    .await
}

#[cfg(test)]
mod tests;
