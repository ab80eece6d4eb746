//! The STOMP sink. Each SEND is persistent, and only its own RECEIPT confirms it. Brokers have a per-message cost, so
//! small batches with consecutive sequence numbers are combined into one SEND for them.
//!
//! Watermarks are sent between batches without a receipt, because the next watermark supersedes a lost one. With
//! end-to-end acknowledgements they also serve as heartbeats.
//!
//! This sink does not retry. Once the session has closed, dropping the sink releases its leases.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until, timeout_at};
use tokio_util::sync::CancellationToken;
use topology::model;

use crate::batch::{BATCH_RAW_BYTES_MAX, Batch, Lane, Lease, Receipt};
use crate::dial::Progress;
use crate::fault::Fault as _;
use crate::sink::{Event, Sink, SinkEnd};
use crate::stomp::{Connection, Incoming, ReceiptFrame, StompEnd};
use crate::window::Answer;
use crate::wire::{self, AckRequest, Encoded, Envelope, NewsFeed, SendSeq, SendSequence, WatermarkFeed};
use declarations::Declarations;
pub use window::LaneWindow;

mod declarations;
pub mod queue;
mod window;

/// How long closing the session may take.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// An unconfirmed SEND is resent once a SEND that was sent this much later gets a receipt. RabbitMQ 4.4 does not
/// respond to a SEND that its queue rejects.
const OVERTAKEN_BY: Duration = Duration::from_secs(60);
/// Makes Artemis create a queue that retains metrics until a consumer connects. Without this header, Artemis drops them
/// while there is no subscriber. Other brokers ignore it.
const ANYCAST: (&str, &str) = ("destination-type", "ANYCAST");
/// `send` returns once at most this many bytes are waiting to be written, so several full batches can share one write.
const OUTBOX_LOW_BYTES: usize = 256 * 1024;

/// How often a session checks whether heartbeats are due.
pub const HEARTBEAT_EVERY: Duration = Duration::from_secs(5);

/// Decides what a session requests from the nodes that read its broker queue.
pub trait RequestAcks: fmt::Debug + Send + Sync {
    /// The request for the next message, or `None` if acknowledgements cannot be received.
    fn request(&self) -> Option<AckRequest>;

    /// The lane of each heartbeat to send now. Called for each new watermark, and every [`HEARTBEAT_EVERY`] in between.
    fn heartbeats(&self, has_new_watermark: bool) -> Vec<Lane>;
}

/// The destination, the headers and the limits of a sink.
#[derive(Debug, Clone)]
pub struct StompSinkSettings {
    /// The destination of each SEND.
    pub queue: String,
    /// The name of the mesh.
    pub mesh: Arc<str>,
    /// The name of this node.
    pub node: Arc<str>,
    /// The encoding of bodies.
    pub encoding: model::Encoding,
    /// Whether the upstream is an agent. An agent advertises the encodings that it accepts.
    pub is_agent: bool,
    /// Extra headers for each SEND.
    pub send_headers: Vec<(String, String)>,
    /// Limits the weight of the batches in flight.
    pub window: LaneWindow,
    /// The limit on body bytes in flight. Once it is reached, the sink is full.
    pub window_bytes: usize,
    /// The session times out if batches are in flight and no receipt arrives for this long. The timeout is suspended
    /// while bytes are still being transmitted.
    pub receipt_deadline: Duration,
    /// This node's backlog and clock.
    pub news: NewsFeed,
    /// Provides the watermarks up to which the backlog is confirmed.
    pub watermarks: WatermarkFeed,
    /// Assigns send sequence numbers to SENDs to a broker.
    pub send_seqs: Option<SendSequence>,
    /// Set if the link uses end-to-end acknowledgements.
    pub acks: Option<Arc<dyn RequestAcks>>,
    /// Notified each time a batch is sent.
    pub sends: Arc<Notify>,
}

/// The default [`StompSinkSettings::window_bytes`]. It sustains 40 MB/s at a round-trip time of 100 ms.
pub const WINDOW_BYTES: usize = 4 * 1024 * 1024;
/// The default [`StompSinkSettings::receipt_deadline`].
pub const RECEIPT_DEADLINE: Duration = Duration::from_secs(60);

/// A SEND that is awaiting its receipt.
struct InFlight {
    leases: Vec<Lease>,
    send_seq: Option<SendSeq>,
    body_bytes: usize,
    /// The weight of all batches in flight when it was sent.
    weight_then: usize,
    sent_at: Instant,
}

fn priority(lane: Lane) -> (&'static str, &'static str) {
    ("priority", if lane == Lane::Backlog { "0" } else { "5" })
}

fn weight(leases: &[Lease]) -> usize {
    leases.iter().map(|lease| lease.batch().weight()).sum()
}

/// Sends batches over one STOMP session.
pub struct StompSink<S> {
    connection: Connection<S>,
    settings: StompSinkSettings,
    /// Whether frames to the upstream use dictionary and delta encoding.
    codes: bool,
    declarations: Option<Declarations>,
    /// The next SEND and its leases. [`Sink::event`] flushes it, so it is delayed only while the pump has more batches
    /// ready.
    next: Option<(Batch, Vec<Lease>)>,
    /// Keyed by the number in the `receipt` header.
    in_flight: BTreeMap<u64, InFlight>,
    in_flight_bytes: usize,
    in_flight_weight: usize,
    next_receipt: u64,
    /// Events that were not reported yet.
    heard: VecDeque<Event>,
    /// Why the session closed. Reported only once `heard` is empty, so that earlier receipts still confirm their
    /// batches.
    ended: Option<SinkEnd>,
    /// When the last receipt arrived, or when the first SEND after an idle period was sent.
    progress_at: Instant,
    /// When to check for heartbeats next. `None` until the first watermark, and if the session sends no heartbeats.
    heartbeat_at: Option<Instant>,
}

impl From<StompEnd> for SinkEnd {
    fn from(end: StompEnd) -> Self {
        let kind = end.fault().kind;
        match end {
            StompEnd::Silent(duration) => Self::Silent(duration),
            StompEnd::Error(text) | StompEnd::Refused { text, .. } => Self::Error(text, kind),
            StompEnd::Closed(cause) => Self::Closed(cause),
            malformed @ StompEnd::Malformed(_) => Self::Closed(malformed.to_string()),
        }
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin + Send> StompSink<S> {
    /// Takes over an established session.
    pub fn new(connection: Connection<S>, mut settings: StompSinkSettings) -> Self {
        if settings.is_agent && settings.encoding != model::Encoding::Plain {
            settings.encoding =
                match [wire::ZSTD, wire::REMOTE_WRITE].map(|it| connection.connected().takes(it)) {
                    [true, true] => model::Encoding::RemoteWrite,
                    [true, false] => model::Encoding::Zstd,
                    [false, _] => model::Encoding::Plain,
                };
        }
        if settings.is_agent && !connection.connected().takes(wire::WATERMARKS) {
            settings.watermarks = WatermarkFeed::default();
        }
        Self {
            codes: settings.encoding == model::Encoding::RemoteWrite
                && connection.connected().takes(wire::SERIES),
            declarations: Declarations::of(connection.connected(), &settings.queue),
            connection,
            settings,
            next: None,
            in_flight: BTreeMap::new(),
            in_flight_bytes: 0,
            in_flight_weight: 0,
            next_receipt: 1,
            heard: VecDeque::new(),
            ended: None,
            progress_at: Instant::now(),
            heartbeat_at: None,
        }
    }

    /// Returns a token if this session declares the queue before each SEND. Once the token is cancelled, the caller
    /// should continue in a new session.
    pub fn declares_until(&self) -> Option<CancellationToken> {
        self.declarations.as_ref().map(|declarations| declarations.used_up.clone())
    }

    /// Returns a reason if the batch must not be sent because it would loop. An upstream that does not know
    /// this node accepts plain lines, and would not notice the loop.
    fn would_loop(&self, lease: &Lease) -> Option<String> {
        let connected = self.connection.connected();
        let upstream = connected.headers.get("packetboat-node")?;
        let label = lease.batch().label.as_ref()?;
        // An upstream that accepts zstd recognizes this node and uses its batch headers.
        if connected.takes(wire::ZSTD) {
            return label.goes_round(upstream).then(|| format!("loop: it has passed `{upstream}` twice"));
        }
        let has_passed = *label.origin == *upstream || label.hops.iter().any(|hop| **hop == *upstream);
        has_passed.then(|| format!("loop: it has passed `{upstream}` before"))
    }

    /// Adds a lease to the next SEND, or flushes that SEND and starts another. A SEND is flushed once it is half full.
    /// An agent gets one lease per SEND, because it accepts or rejects a SEND as a whole.
    fn gather(&mut self, lease: Lease) {
        if let Some((batch, leases)) = &mut self.next
            && batch.join(lease.batch())
        {
            leases.push(lease);
        } else {
            self.send_next();
            self.next = Some((lease.batch().clone(), vec![lease]));
        }
        let is_half_full = |(batch, _): &(Batch, _)| batch.raw_bytes() > BATCH_RAW_BYTES_MAX / 2;
        if self.settings.is_agent || self.next.as_ref().is_some_and(is_half_full) {
            self.send_next();
        }
    }

    fn send_next(&mut self) {
        if let Some((batch, leases)) = self.next.take() {
            self.send_together(&batch, leases);
        }
    }

    /// Sends `batch`, which contains the parts of `leases`.
    fn send_together(&mut self, batch: &Batch, leases: Vec<Lease>) {
        let StompSinkSettings { mesh, node, encoding, .. } = &self.settings;
        let encoded = if self.codes {
            wire::encode_for_code(batch, mesh, node)
        } else {
            wire::encode(batch, mesh, node, *encoding)
        };
        match encoded {
            Ok(mut encoded) => {
                encoded.headers.extend(self.settings.news.take().headers());
                let send_seq = self.settings.send_seqs.as_ref().map(SendSequence::next);
                encoded.headers.extend(send_seq.map(|send_seq| (wire::SEND_SEQ, send_seq.to_string())));
                let request = self.settings.acks.as_ref().and_then(|acks| acks.request());
                encoded.headers.extend(request.map(|request| (wire::ACK, request.to_string())));
                self.put_in_flight(batch, leases, &encoded, send_seq);
            }
            Err(error) => self.refused(leases, error.to_string()),
        }
    }

    /// Handles a rejection. It counts only if the lease was sent alone; combined leases are resent individually.
    fn refused(&mut self, leases: Vec<Lease>, reason: String) {
        match <[Lease; 1]>::try_from(leases) {
            Ok([lease]) => self.heard.push_back(Event::Refused(lease, reason)),
            Err(leases) => {
                leases.into_iter().for_each(|it| self.send_together(&it.batch().clone(), vec![it]))
            }
        }
    }

    fn put_in_flight(
        &mut self,
        batch: &Batch,
        mut leases: Vec<Lease>,
        encoded: &Encoded,
        send_seq: Option<SendSeq>,
    ) {
        if self.in_flight.is_empty() {
            self.progress_at = Instant::now();
        }
        let number = self.next_receipt;
        self.next_receipt += 1;
        let receipt = number.to_string();
        let own = [("persistent", "true"), ("content-type", "text/plain"), ("receipt", receipt.as_str())];
        let wire = encoded.headers.iter().map(|(name, value)| (*name, value.as_str()));
        let broker = self.settings.send_headers.iter().map(|(name, value)| (name.as_str(), value.as_str()));
        let usual = [priority(batch.lane()), ANYCAST];
        let usual = usual.into_iter().filter(|_| !self.settings.is_agent);
        // The first occurrence of a header wins, so configured headers can override only the `usual` defaults.
        let headers = own.into_iter().chain(wire).chain(broker).chain(usual);
        if let Some(declarations) = &mut self.declarations {
            declarations.put(&mut self.connection, &self.settings.queue, &self.settings.send_headers);
        }
        let body_bytes = if encoded.is_for_code {
            let before = self.connection.queued_bytes();
            self.connection.send_coded(&self.settings.queue, headers, &encoded.body);
            self.connection.queued_bytes() - before
        } else {
            self.connection.send(&self.settings.queue, headers, &encoded.body);
            encoded.body.len()
        };
        self.settings.sends.notify_one();
        self.in_flight_bytes += body_bytes;
        self.in_flight_weight += weight(&leases);
        for lease in &mut leases {
            lease.forget_plain();
            lease.left_out = encoded.left_out;
        }
        let weight_then = self.in_flight_weight;
        self.in_flight
            .insert(number, InFlight { leases, send_seq, body_bytes, weight_then, sent_at: Instant::now() });
    }

    /// Sends the latest watermarks unless the connection is congested. Unless they are heartbeats, they have backlog
    /// priority at a broker, so that they never overtake a batch.
    fn send_watermarks(&mut self, is_new: bool) {
        let StompSinkSettings { mesh, node, is_agent, news, watermarks, send_seqs, acks, .. } =
            &self.settings;
        self.heartbeat_at = acks.as_ref().map(|_| Instant::now() + HEARTBEAT_EVERY);
        if self.connection.queued_bytes() > OUTBOX_LOW_BYTES {
            return;
        }
        let mut watermarks = Vec::from_iter(watermarks.latest().iter().map(|it| wire::watermark_header(it)));
        let mut messages = vec![(Lane::Backlog, Vec::new())];
        if let (Some(acks), Some(send_seq)) = (acks, send_seqs.as_ref().map(SendSequence::peek)) {
            let envelope =
                |lane| Envelope { sender: node, send_seq, lane, is_heartbeat: true, request: acks.request() };
            messages = acks
                .heartbeats(is_new)
                .into_iter()
                .map(|lane| (lane, envelope(lane).headers(mesh)))
                .collect();
            // Heartbeats are needed even while the watermark is unknown.
            watermarks.extend(watermarks.is_empty().then(|| wire::watermark_header(b"{}")));
        }
        if let Some((_, headers)) = messages.first_mut().filter(|_| is_new && !is_agent) {
            headers.extend(news.latest().headers());
        }
        for watermark in &watermarks {
            messages.iter().for_each(|(lane, headers)| self.send_watermark(watermark, *lane, headers));
        }
    }

    fn send_watermark(&mut self, watermark: &str, lane: Lane, headers: &[(&'static str, String)]) {
        let StompSinkSettings { queue, send_headers, is_agent, .. } = &self.settings;
        let own = headers.iter().map(|(name, value)| (*name, value.as_str()));
        let broker = send_headers.iter().map(|(name, value)| (name.as_str(), value.as_str()));
        let usual = [("persistent", "true"), priority(lane), ANYCAST].into_iter().filter(|_| !is_agent);
        let headers = [(wire::WATERMARK, watermark)].into_iter().chain(own).chain(broker).chain(usual);
        self.connection.send(queue, headers, &Bytes::new());
    }

    fn end(&mut self, end: StompEnd) {
        if let StompEnd::Refused { receipt, text } = &end
            && let Some(InFlight { leases, .. }) = self.take_in_flight(receipt)
        {
            self.refused(leases, text.clone());
        }
        if matches!(end, StompEnd::Silent(_)) {
            self.settings.window.restart();
        }
        self.ended = Some(end.into());
    }

    fn take_in_flight(&mut self, receipt: &str) -> Option<InFlight> {
        self.remove(receipt.parse().ok()?)
    }

    fn remove(&mut self, number: u64) -> Option<InFlight> {
        let removed = self.in_flight.remove(&number)?;
        self.in_flight_bytes -= removed.body_bytes;
        self.in_flight_weight -= weight(&removed.leases);
        Some(removed)
    }

    /// Reports unconfirmed SENDs as lost if they were sent long before `answered`, the send time of the SEND whose
    /// receipt just arrived.
    fn lose_overtaken(&mut self, answered: Instant) {
        while let Some((&number, oldest)) = self.in_flight.first_key_value()
            && oldest.sent_at + OVERTAKEN_BY <= answered
            && let Some(InFlight { leases, .. }) = self.remove(number)
        {
            self.heard.push_back(Event::Lost { leases, may_be_at_fault: false });
        }
    }

    /// Confirms the matching SEND, unless the receipt reports that an agent rejected the batch. Unknown and duplicate
    /// receipts are ignored.
    fn on_receipt(&mut self, receipt: ReceiptFrame) {
        let Some(InFlight { leases, send_seq, sent_at, weight_then, .. }) = self.take_in_flight(&receipt.id)
        else {
            tracing::debug!(receipt.id, peer = self.connection.peer(), "ignoring an unknown receipt");
            return;
        };
        self.progress_at = Instant::now();
        let took = self.progress_at - sent_at;
        self.settings.window.answered(Answer { bytes: weight(&leases), in_flight: weight_then, took });
        match receipt.refused {
            Some(reason) => self.refused(leases, reason),
            None => self.heard.extend(leases.into_iter().map(|lease| {
                let mut receipt = Receipt::of(&lease);
                receipt.send_seq = send_seq;
                Event::Confirmed(lease, receipt)
            })),
        }
        self.lose_overtaken(sent_at);
    }

    /// Drives the session until there is an event, the session closes, or at most `low_bytes` are waiting to be
    /// written. Cancel-safe.
    async fn carry_on(&mut self, low_bytes: Option<usize>) {
        let (connection, feed, heartbeat_at) =
            (&mut self.connection, &mut self.settings.watermarks, self.heartbeat_at);
        let (mut has_new_watermark, mut is_heartbeat_due) = (false, false);
        let step = async {
            match low_bytes {
                Some(low_bytes) => connection.flushed(low_bytes).await,
                None => tokio::select! {
                    biased;
                    _ = feed.next() => {
                        has_new_watermark = true;
                        Ok(None)
                    }
                    () = sleep_until(heartbeat_at.unwrap_or_else(Instant::now)), if heartbeat_at.is_some() => {
                        is_heartbeat_due = true;
                        Ok(None)
                    }
                    incoming = connection.next() => incoming.map(Some),
                },
            }
        };
        let result = if self.in_flight.is_empty() {
            step.await
        } else {
            let deadline = self.progress_at + self.settings.receipt_deadline;
            match timeout_at(deadline, step).await {
                Ok(result) => result,
                Err(_) => match self.connection.leaving_at().filter(|at| *at > self.progress_at) {
                    Some(at) => {
                        self.progress_at = at;
                        Ok(None)
                    }
                    None => Err(StompEnd::Silent(self.progress_at.elapsed())),
                },
            }
        };
        if has_new_watermark || is_heartbeat_due {
            self.send_watermarks(has_new_watermark);
        }
        match result {
            Ok(Some(Incoming::Receipt(receipt))) => self.on_receipt(receipt),
            Ok(Some(Incoming::Message(_)) | None) => {}
            Err(end) => self.end(end),
        }
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin + Send> Sink for StompSink<S> {
    /// Returns `Ok` even if the session closes during the call. [`Sink::event`] reports that after all earlier events.
    async fn send(&mut self, lease: Lease) -> Result<(), SinkEnd> {
        if let Some(end) = &self.ended {
            return Err(end.clone());
        }
        if let Some(loop_) = self.would_loop(&lease) {
            self.heard.push_back(Event::Refused(lease, loop_));
            return Ok(());
        }
        self.gather(lease);
        while self.ended.is_none() && self.connection.queued_bytes() > OUTBOX_LOW_BYTES {
            self.carry_on(Some(OUTBOX_LOW_BYTES)).await;
        }
        Ok(())
    }

    async fn event(&mut self) -> Result<Event, SinkEnd> {
        self.send_next();
        loop {
            if let Some(event) = self.heard.pop_front() {
                return Ok(event);
            }
            if let Some(end) = &self.ended {
                return Err(end.clone());
            }
            self.carry_on(None).await;
        }
    }

    fn report_to(&mut self, progress: Progress) {
        self.connection.report_to(progress);
    }

    fn waits_since(&self) -> Option<Instant> {
        self.in_flight.first_key_value().map(|(_, in_flight)| in_flight.sent_at)
    }

    fn take_unconfirmed(&mut self) -> Vec<Lease> {
        std::mem::take(&mut self.in_flight).into_values().flat_map(|sent| sent.leases).collect()
    }

    fn has_room(&self) -> bool {
        let next_weight = self.next.as_ref().map_or(0, |(_, leases)| weight(leases));
        self.ended.is_none()
            && self.heard.is_empty()
            && self.in_flight_weight + next_weight < self.settings.window.bytes()
            && self.in_flight_bytes < self.settings.window_bytes
    }

    /// Closes the session gracefully by sending DISCONNECT and waiting for its receipt. Skips this while receipts are
    /// outstanding, because RabbitMQ would discard them.
    async fn close(self) {
        if self.ended.is_some() || !self.in_flight.is_empty() || !self.heard.is_empty() {
            return;
        }
        if let Err(end) = self.connection.close(CLOSE_TIMEOUT).await {
            tracing::debug!(%end, "the upstream did not acknowledge DISCONNECT");
        }
    }
}

#[cfg(test)]
mod tests;
