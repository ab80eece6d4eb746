//! A STOMP session over any stream. It sends and receives frames and heartbeats, and detects a dead peer.
//!
//! It reads and writes concurrently, because two ends that each wait for the other to read would deadlock. All waiting
//! happens in [`StompClientConnection::drive_io_once`]. That method and its callers are cancel-safe.

use std::fmt;
use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::pin;
use std::time::Duration;

use bytes::{Buf, Bytes};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadHalf, WriteHalf};
use tokio::time::{Instant, sleep_until, timeout};

use super::codec::{self, ConnectedFrame, UpstreamFrame, UpstreamReceiptFrame};
use super::compression::DictionaryFrameCodec;
use super::error::{StompHandshakeError, UpstreamSessionError};
use super::heartbeat::{HeartbeatIntervals, HeartbeatTimer};
use super::inbox::{FrameLimits, StompFrameReadBuffer};
use super::outbox::StompFrameWriteQueue;
use super::{
    AckToken, BackslashEscaping, MessageFrame, StompClientSettings, StompHeaders, StompLogin, StompVersion,
    error_text,
};
use crate::connect::path::{SendProgressCallback, TcpPathActivity, TcpPathWatch};
use crate::connect::{PathMeter, TcpState};
use crate::link_error::{LinkErrorKind, NetworkFailure};
use crate::wire;

/// The read buffer grows by this much once less than [`MIN_READ_CAPACITY`] is left. Bodies are slices of this
/// buffer. With a new buffer for each read, a small message would keep 64 KiB in memory.
const READ_BUFFER_GROWTH_BYTES: usize = 64 * 1024;
const MIN_READ_CAPACITY: usize = 4 * 1024;
/// After a failed write, the last frames of the peer are still read for this long.
const FINAL_READ_TIMEOUT: Duration = Duration::from_secs(2);
/// The wake-up interval when no timer is running.
const IDLE_WAKE_INTERVAL: Duration = Duration::from_secs(3600);
/// The id of DISCONNECT's receipt. It differs from the ids of a sink, which are numbers.
const DISCONNECT_RECEIPT: &str = "disconnect";
/// The id of the last UNSUBSCRIBE's receipt.
const UNSUBSCRIBE_RECEIPT: &str = "unsubscribe";

/// A frame that an established session receives.
#[derive(Debug)]
pub enum ReceiptOrMessageFrame {
    /// The upstream has processed a frame.
    Receipt(UpstreamReceiptFrame),
    /// A message of the subscription.
    Message(MessageFrame),
}

/// The byte stream of a session: TCP, TLS, or a pipe in tests. It is boxed, so that the code above it is compiled once.
pub trait StompTransport: AsyncRead + AsyncWrite + Unpin + Send {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send> StompTransport for S {}

/// A STOMP session. Dropping it closes the stream without DISCONNECT.
pub struct StompClientConnection {
    reader: ReadHalf<Box<dyn StompTransport>>,
    writer: WriteHalf<Box<dyn StompTransport>>,
    inbox: StompFrameReadBuffer,
    /// Frames and heartbeats that are waiting to be written.
    outbox: StompFrameWriteQueue,
    /// `None` if the upstream does not support encoded frames.
    frame_codec: Option<Box<DictionaryFrameCodec>>,
    /// The ids of the open subscriptions.
    subscriptions: Vec<String>,
    /// Whether bytes were written since the last flush.
    needs_flush: bool,
    /// Whether a write is blocked by backpressure from the peer.
    is_write_blocked: bool,
    peer: String,
    connected: ConnectedFrame,
    timer: HeartbeatTimer,
    /// `None` if the stream is not a socket.
    path: Option<TcpPathWatch>,
    /// When data was last seen in transit over a slow path.
    last_in_transit_at: Option<Instant>,
    write_failure: Option<SocketWriteFailure>,
}

/// The first write error of a connection.
struct SocketWriteFailure {
    error: String,
    /// The deadline for reading the peer's last frames.
    read_deadline: Instant,
}

impl StompClientConnection {
    /// Logs in over `stream`, and negotiates the version and heartbeats. `peer` identifies the upstream in logs.
    pub async fn open(
        stream: impl StompTransport + 'static,
        peer: &str,
        login: &StompLogin,
        escaping: BackslashEscaping,
        settings: &StompClientSettings,
    ) -> Result<Self, StompHandshakeError> {
        let connect_frame = login
            .build_connect_frame(escaping, settings.heartbeat_interval)
            .map_err(StompHandshakeError::InvalidHeaderValue)?;
        let mut connection = Self::from_stream(Box::new(stream), peer, settings);
        connection.outbox.tail_mut().extend_from_slice(&connect_frame);

        let Ok(response) = timeout(settings.handshake_timeout, connection.read_frame()).await else {
            return Err(StompHandshakeError::Timeout(settings.handshake_timeout));
        };
        let connected = expect_connected_frame(response)?;
        if login.node.is_some() {
            check_release(&connected, peer)?;
        }

        // STOMP 1.0 has no heartbeats.
        let peer_offer = if connected.version == StompVersion::V1_0 {
            None
        } else {
            connected.heart_beat.as_deref()
        };
        let Some(intervals) = HeartbeatIntervals::negotiate(settings.heartbeat_interval, peer_offer) else {
            let reason = format!("heart-beat `{}` is not two numbers", peer_offer.unwrap_or_default());
            return Err(StompHandshakeError::InvalidResponse(reason));
        };
        connection.timer.intervals = intervals;

        if connected.accepts_encoding(wire::SERIES_ENCODING) {
            connection.frame_codec = Some(Box::default());
        }
        connection.connected = connected;
        Ok(connection)
    }

    /// Wraps a stream on which nothing was sent yet.
    fn from_stream(stream: Box<dyn StompTransport>, peer: &str, settings: &StompClientSettings) -> Self {
        let (reader, writer) = tokio::io::split(stream);
        let limits = FrameLimits {
            max_head_bytes: settings.max_head_bytes,
            max_body_bytes: settings.max_body_bytes,
        };
        let connected = ConnectedFrame {
            version: StompVersion::V1_2,
            server: None,
            heart_beat: None,
            headers: StompHeaders::default(),
        };

        Self {
            reader,
            writer,
            inbox: StompFrameReadBuffer::new(limits),
            outbox: StompFrameWriteQueue::default(),
            frame_codec: None,
            subscriptions: Vec::new(),
            needs_flush: false,
            is_write_blocked: false,
            peer: peer.to_owned(),
            connected,
            timer: HeartbeatTimer::new(settings.write_timeout, Instant::now()),
            path: None,
            last_in_transit_at: None,
            write_failure: None,
        }
    }

    /// Attaches a path watch, so that the timers account for TCP-level progress.
    pub(crate) fn with_path_watch(self, path: TcpPathWatch) -> Self {
        Self { path: Some(path), ..self }
    }

    pub(crate) fn set_progress_callback(&mut self, progress: SendProgressCallback) {
        if let Some(path) = &mut self.path {
            path.progress = progress;
        }
    }

    /// Shares the measurements of the network path with the other connections that report to `meter`.
    pub fn report_path_to(&mut self, meter: PathMeter) {
        if let Some(path) = &mut self.path {
            path.meter = meter;
        }
    }

    /// The kernel's current state of the connection. `None` if the stream is not a socket.
    pub(crate) fn tcp_state(&self) -> Option<TcpState> {
        self.path.as_ref()?.current_state()
    }

    /// Replaces an `error` that the network has caused. A broker that hears nothing from us closes the connection, and
    /// some brokers send an ERROR first.
    pub(crate) fn attribute_to_network(&self, error: UpstreamSessionError) -> UpstreamSessionError {
        let is_unexplained = match &error {
            UpstreamSessionError::Timeout(_) | UpstreamSessionError::Closed(_) => true,
            UpstreamSessionError::ErrorFrame(text) => error_text::classify_error_text(text).is_none(),
            _ => false,
        };
        match self.path.as_ref().and_then(TcpPathWatch::network_failure) {
            Some(failure) if is_unexplained => UpstreamSessionError::Network(failure),
            _ => error,
        }
    }

    /// When data was last seen in transit over a slow path.
    pub(crate) fn last_in_transit_at(&self) -> Option<Instant> {
        self.last_in_transit_at
    }

    /// The address of the peer, or of the proxy if there is one.
    pub fn remote_address(&self) -> Option<SocketAddr> {
        self.path.as_ref().map(|path| path.address)
    }

    /// The upstream's response to CONNECT.
    pub fn connected_frame(&self) -> &ConnectedFrame {
        &self.connected
    }

    /// The peer, as the topology names it.
    pub fn peer(&self) -> &str {
        &self.peer
    }

    /// Number of bytes that are not written yet. The caller keeps this bounded by [`Self::wait_for_flush_or_frame`].
    pub fn queued_bytes(&self) -> usize {
        self.outbox.remaining()
    }

    /// Queues a SEND.
    pub fn queue_send_frame<'a>(
        &mut self,
        destination: &str,
        headers: impl Iterator<Item = (&'a str, &'a str)>,
        body: &Bytes,
    ) {
        self.queue_frame(|version, out| codec::write_send_frame(destination, headers, body, version, out));
    }

    /// Queues a SEND as an encoded frame, if the upstream supports that.
    pub(crate) fn send_encoded<'a>(
        &mut self,
        destination: &str,
        headers: impl Iterator<Item = (&'a str, &'a str)>,
        body: &Bytes,
    ) {
        self.queue_encoded_frame(|version, out| {
            codec::write_send_frame(destination, headers, body, version, out)
        });
    }

    /// Queues an empty SEND in a transaction, and aborts the transaction. The upstream parses the SEND and discards it.
    pub(crate) fn send_in_aborted_transaction<'a>(
        &mut self,
        destination: &str,
        headers: impl Iterator<Item = (&'a str, &'a str)>,
    ) {
        self.queue_frame(|version, out| codec::write_aborted_send(destination, headers, version, out));
    }

    /// Queues a SUBSCRIBE with `ack:client-individual`.
    pub fn subscribe<'a>(
        &mut self,
        destination: &str,
        id: &str,
        headers: impl Iterator<Item = (&'a str, &'a str)>,
    ) {
        self.subscriptions.push(id.to_owned());
        self.queue_frame(|version, out| codec::write_subscribe_frame(destination, id, headers, version, out));
    }

    /// Queues an ACK.
    pub fn ack(&mut self, token: &AckToken) {
        let write_frame =
            |version, out: &mut StompFrameWriteQueue| codec::write_ack_frame(token, version, out.tail_mut());

        // Only encoded frames carry the memory grants that the peer's encoder needs.
        let is_peer_encoding = self
            .frame_codec
            .as_deref()
            .is_some_and(DictionaryFrameCodec::has_received_encoded_frame);
        if is_peer_encoding {
            self.queue_encoded_frame(write_frame);
        } else {
            self.queue_frame(write_frame);
        }
    }

    /// Queues a NACK with the reason why the node must never resend the message.
    pub fn nack(&mut self, token: &AckToken, reason: &str) {
        self.queue_frame(|version, out| codec::write_nack_frame(token, reason, version, out.tail_mut()));
    }

    fn queue_frame(&mut self, write_frame: impl FnOnce(StompVersion, &mut StompFrameWriteQueue)) {
        // The write timeout starts when there is something to write.
        if self.outbox.is_empty() {
            self.timer.reset_write_timer(Instant::now());
        }
        write_frame(self.connected.version, &mut self.outbox);
    }

    fn queue_encoded_frame(&mut self, write_frame: impl FnOnce(StompVersion, &mut StompFrameWriteQueue)) {
        let Some(frame_codec) = &mut self.frame_codec else {
            self.queue_frame(write_frame);
            return;
        };

        let mut scratch = StompFrameWriteQueue::default();
        write_frame(self.connected.version, &mut scratch);
        let frame = scratch.copy_to_bytes(scratch.remaining());

        let mut encoded_frame = Vec::new();
        frame_codec.encode_frame(&frame, &mut encoded_frame);
        self.queue_frame(|_, out| out.tail_mut().extend_from_slice(&encoded_frame));
    }

    /// Waits for the next frame, and writes queued frames meanwhile. Cancel-safe.
    pub async fn next_frame(&mut self) -> Result<ReceiptOrMessageFrame, UpstreamSessionError> {
        let frame = self.read_frame().await?;
        expect_session_frame(frame).map_err(|error| self.attribute_to_network(error))
    }

    /// As [`Self::next_frame`], but fails if the response to a request takes longer than `limit`.
    pub async fn response(&mut self, limit: Duration) -> Result<ReceiptOrMessageFrame, UpstreamSessionError> {
        let response = timeout(limit, self.next_frame()).await;
        response.map_err(|_| UpstreamSessionError::Timeout(limit))?
    }

    /// As [`Self::next_frame`], but returns `None` once at most `max_queued_bytes` are queued. Cancel-safe.
    pub async fn wait_for_flush_or_frame(
        &mut self,
        max_queued_bytes: usize,
    ) -> Result<Option<ReceiptOrMessageFrame>, UpstreamSessionError> {
        self.timer.resume_reading(Instant::now());

        loop {
            if let Some(frame) = self.take_buffered_frame()? {
                let frame = expect_session_frame(frame).map_err(|error| self.attribute_to_network(error))?;
                return Ok(Some(frame));
            }
            if self.queued_bytes() <= max_queued_bytes {
                return Ok(None);
            }
            self.drive_io_once().await?;
        }
    }

    /// Writes queued frames and heartbeats without reading, to apply backpressure. Returns only when the session has
    /// ended. Cancel-safe.
    pub async fn run_without_reading(&mut self) -> UpstreamSessionError {
        self.timer.pause_reading();

        loop {
            if let Err(error) = self.drive_io_once().await {
                return error;
            }
            if let Some(failure) = &self.write_failure {
                return self.attribute_to_network(UpstreamSessionError::Closed(failure.error.clone()));
            }
        }
    }

    /// Unsubscribes, sends DISCONNECT, waits for its receipt and closes the stream, all within `limit`. Wait for the
    /// receipts of earlier frames first, because RabbitMQ discards them.
    pub async fn close(mut self, limit: Duration) -> Result<(), UpstreamSessionError> {
        match timeout(limit, self.disconnect()).await {
            Ok(result) => result,
            Err(_) => Err(UpstreamSessionError::Timeout(limit)),
        }
    }

    async fn disconnect(&mut self) -> Result<(), UpstreamSessionError> {
        // After a DISCONNECT without UNSUBSCRIBE, Artemis counts a failed delivery for the oldest message, and may
        // withhold a message until it restarts.
        let subscriptions = std::mem::take(&mut self.subscriptions);
        for id in &subscriptions {
            self.queue_frame(|version, out| {
                codec::write_unsubscribe_frame(id, UNSUBSCRIBE_RECEIPT, version, out)
            });
        }
        for _ in &subscriptions {
            self.wait_for_receipt(UNSUBSCRIBE_RECEIPT).await?;
        }

        self.queue_frame(|version, out| codec::write_disconnect_frame(DISCONNECT_RECEIPT, version, out));
        self.wait_for_receipt(DISCONNECT_RECEIPT).await?;

        self.writer
            .shutdown()
            .await
            .map_err(|error| UpstreamSessionError::Closed(error.to_string()))
    }

    /// Waits for this receipt, and ignores all other frames.
    async fn wait_for_receipt(&mut self, id: &str) -> Result<(), UpstreamSessionError> {
        loop {
            match self.next_frame().await {
                Ok(ReceiptOrMessageFrame::Receipt(receipt)) if receipt.id == id => return Ok(()),
                // RabbitMQ responds to UNSUBSCRIBE with an ERROR per in-flight message, but continues the session.
                Ok(_) | Err(UpstreamSessionError::ErrorFrame(_)) => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Waits for the next frame of any kind. Cancel-safe.
    async fn read_frame(&mut self) -> Result<UpstreamFrame, UpstreamSessionError> {
        self.timer.resume_reading(Instant::now());

        loop {
            if let Some(frame) = self.take_buffered_frame()? {
                return Ok(frame);
            }
            self.drive_io_once().await?;
        }
    }

    fn take_buffered_frame(&mut self) -> Result<Option<UpstreamFrame>, UpstreamSessionError> {
        let raw_frame = match &mut self.frame_codec {
            Some(frame_codec) => self.inbox.next_frame_with_codec(frame_codec)?,
            None => self.inbox.next_frame()?,
        };
        let Some(raw_frame) = raw_frame else { return Ok(None) };

        let mut frame = codec::parse_frame(raw_frame, self.connected.version)?;
        if let UpstreamFrame::Error(text) = &mut frame
            && self.connected.is_artemis()
        {
            text.insert_str(0, error_text::ARTEMIS_ERROR_PREFIX);
        }
        Ok(Some(frame))
    }

    /// Does the first of these that is possible: write, read, or check the timers. Cancel-safe.
    async fn drive_io_once(&mut self) -> Result<(), UpstreamSessionError> {
        self.track_tcp_liveness()?;
        self.queue_heartbeat_if_due();

        let deadline = self.next_deadline();
        let has_pending_output = self.needs_flush || !self.outbox.is_empty();
        let may_write = has_pending_output && self.write_failure.is_none();
        self.reserve_read_capacity();

        let result = tokio::select! {
            // The timer comes last, so a process that was suspended polls for data before it declares the peer dead.
            biased;
            result = write_or_flush(&mut self.writer, &mut self.outbox, &mut self.is_write_blocked), if may_write => {
                self.on_write(result);
                Ok(())
            }
            result = self.reader.read_buf(self.inbox.buffer_mut()), if self.timer.is_reading() => self.on_read(result),
            () = sleep_until(deadline) => self.check_timeouts(),
        };
        result.map_err(|error| self.attribute_to_network(error))
    }

    fn track_tcp_liveness(&mut self) -> Result<(), UpstreamSessionError> {
        let Some(path) = &mut self.path else { return Ok(()) };

        let now = Instant::now();
        match path.poll_activity(now) {
            TcpPathActivity::Dead => {
                return Err(UpstreamSessionError::Network(NetworkFailure::Unacknowledged));
            }
            TcpPathActivity::Sending => {
                self.last_in_transit_at = Some(now);
                self.timer.reset_write_timer(now);
                self.timer.on_peer_activity(now);
            }
            // TLS yields no data until a whole record has arrived.
            TcpPathActivity::Receiving => self.timer.on_peer_activity(now),
            TcpPathActivity::Idle => {}
        }
        Ok(())
    }

    fn reserve_read_capacity(&mut self) {
        let buffer = self.inbox.buffer_mut();
        let spare_capacity = buffer.capacity() - buffer.len();
        if spare_capacity < MIN_READ_CAPACITY {
            buffer.reserve(READ_BUFFER_GROWTH_BYTES);
        }
    }

    fn on_write(&mut self, result: std::io::Result<usize>) {
        let was_blocked = std::mem::take(&mut self.is_write_blocked);
        match result {
            Ok(bytes) => {
                // A flush reports zero bytes.
                self.needs_flush = bytes > 0;
                self.timer.reset_write_timer(Instant::now());
                if was_blocked {
                    self.timer.on_peer_activity(Instant::now());
                }
            }
            Err(error) => {
                // Keep reading for a while, because the peer may have sent an ERROR with the reason.
                let read_deadline = Instant::now() + FINAL_READ_TIMEOUT;
                self.write_failure = Some(SocketWriteFailure { error: error.to_string(), read_deadline });
            }
        }
    }

    fn on_read(&mut self, result: std::io::Result<usize>) -> Result<(), UpstreamSessionError> {
        let bytes_read = result.map_err(|error| UpstreamSessionError::Closed(error.to_string()))?;
        if bytes_read == 0 {
            // If a write hit a connection reset, it consumed the error, and the read only sees EOF.
            let reason = match &self.write_failure {
                Some(SocketWriteFailure { error, .. }) => {
                    format!("the upstream closed it, and writing failed: {error}")
                }
                None => "the upstream closed it".to_owned(),
            };
            return Err(UpstreamSessionError::Closed(reason));
        }

        self.timer.on_peer_activity(Instant::now());
        Ok(())
    }

    fn queue_heartbeat_if_due(&mut self) {
        let now = Instant::now();
        let is_due = self.timer.next_heartbeat_at().is_some_and(|due_at| due_at <= now);
        if is_due && self.outbox.is_empty() {
            self.outbox.tail_mut().extend_from_slice(b"\n");
            self.timer.reset_write_timer(now);
        }
    }

    fn next_deadline(&self) -> Instant {
        if let Some(failure) = &self.write_failure {
            return failure.read_deadline;
        }

        let is_writing = !self.outbox.is_empty();
        let timer_deadline = self.timer.next_deadline(is_writing);
        let next_path_poll = self.path.as_ref().map(TcpPathWatch::next_poll_at);
        match (timer_deadline, next_path_poll) {
            (Some(deadline), Some(poll_at)) => deadline.min(poll_at),
            (Some(deadline), None) | (None, Some(deadline)) => deadline,
            (None, None) => Instant::now() + IDLE_WAKE_INTERVAL,
        }
    }

    fn check_timeouts(&self) -> Result<(), UpstreamSessionError> {
        let now = Instant::now();
        if let Some(failure) = &self.write_failure {
            if failure.read_deadline <= now {
                return Err(UpstreamSessionError::Closed(failure.error.clone()));
            }
            return Ok(());
        }

        let is_writing = !self.outbox.is_empty();
        match self.timer.idle_time_if_expired(is_writing, now) {
            Some(silence) => Err(UpstreamSessionError::Timeout(silence)),
            None => Ok(()),
        }
    }
}

/// Does not show the queued bytes, because CONNECT contains the passcode.
impl fmt::Debug for StompClientConnection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StompClientConnection")
            .field("peer", &self.peer)
            .field("connected", &self.connected)
            .field("queued_bytes", &self.outbox.remaining())
            .finish_non_exhaustive()
    }
}

/// Interprets the response to CONNECT.
fn expect_connected_frame(
    response: Result<UpstreamFrame, UpstreamSessionError>,
) -> Result<ConnectedFrame, StompHandshakeError> {
    let frame = match response {
        Ok(frame) => frame,
        Err(UpstreamSessionError::Malformed(reason)) => {
            return Err(StompHandshakeError::InvalidResponse(reason));
        }
        Err(error) => return Err(StompHandshakeError::ConnectionLost(error)),
    };

    match frame {
        UpstreamFrame::Connected(connected) => Ok(connected),
        UpstreamFrame::Error(text) => match error_text::classify_error_text(&text) {
            Some(LinkErrorKind::WrongPort) => Err(StompHandshakeError::InvalidResponse(text)),
            Some(LinkErrorKind::Drained) => Err(StompHandshakeError::Drained),
            _ => Err(StompHandshakeError::LoginRejected(text)),
        },
        UpstreamFrame::Receipt(_) | UpstreamFrame::Message(_) => {
            Err(StompHandshakeError::InvalidResponse("neither CONNECTED nor ERROR".to_owned()))
        }
    }
}

/// Reports an upstream agent that is too old for this release, and fails if it lacks the capabilities too.
fn check_release(connected: &ConnectedFrame, peer: &str) -> Result<(), StompHandshakeError> {
    let Some(version) = connected.unsupported_release() else {
        return Ok(());
    };
    if !connected.accepts_encoding(wire::WATERMARK_CAPABILITY) {
        return Err(StompHandshakeError::UnsupportedRelease(version.escape_debug().to_string()));
    }

    tracing::warn!(
        endpoint = peer,
        ?version,
        "that agent runs an unsupported release: {}",
        wire::UPGRADE_REMEDY
    );
    Ok(())
}

fn expect_session_frame(frame: UpstreamFrame) -> Result<ReceiptOrMessageFrame, UpstreamSessionError> {
    match frame {
        UpstreamFrame::Receipt(receipt) => Ok(ReceiptOrMessageFrame::Receipt(receipt)),
        UpstreamFrame::Message(message) => Ok(ReceiptOrMessageFrame::Message(message)),
        UpstreamFrame::Error(text) => Err(UpstreamSessionError::ErrorFrame(text)),
        UpstreamFrame::Connected(_) => Err(UpstreamSessionError::Malformed("a second CONNECTED".to_owned())),
    }
}

/// Writes a part of `outbox`, or flushes if nothing is left. Returns the number
/// of bytes written. Cancel-safe.
async fn write_or_flush(
    writer: &mut (impl AsyncWrite + Unpin),
    outbox: &mut StompFrameWriteQueue,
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
