//! A session with a STOMP upstream as a sink. Each SEND is persistent, and only its own RECEIPT confirms it.
//! A broker pays for each message, so small batches with consecutive numbers share a SEND there.
//!
//! Marks leave between the batches, and get no receipt: the next one says all that a lost one has said.
//!
//! This sink does not retry. When the session has ended, dropping the sink releases the leases in it.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;
use topology::model;

use crate::batch::{BATCH_RAW_BYTES_MAX, Batch, Lane, Lease, Receipt};
use crate::dial::Progress;
use crate::fault::Fault as _;
use crate::sink::{Event, Sink, SinkEnd};
use crate::stomp::{Connection, Incoming, ReceiptFrame, StompEnd};
use crate::window::Answer;
use crate::wire::{self, Encoded, NewsFeed, SendSeq, SendSequence, WatermarkFeed, Watermarks};
use declarations::Declarations;
pub use window::LaneWindow;

mod declarations;
pub mod queue;
mod window;

/// How long closing the session may take.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// A SEND without an answer is sent again once a SEND that left this much later is answered. RabbitMQ 4.4
/// does not answer a SEND that its queue rejects.
const OVERTAKEN_BY: Duration = Duration::from_secs(60);
/// Artemis then makes a queue, which keeps metrics until a consumer comes. Without this header it drops them while
/// nobody subscribes. Other brokers ignore it.
const ANYCAST: (&str, &str) = ("destination-type", "ANYCAST");
/// `send` returns once no more than this many bytes wait to be written. So several full batches share one write.
const OUTBOX_LOW_BYTES: usize = 256 * 1024;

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
    /// Whether the upstream is an agent. An agent says itself which encodings it accepts.
    pub is_agent: bool,
    /// Extra headers for each SEND.
    pub send_headers: Vec<(String, String)>,
    /// Limits the weight of the batches in flight.
    pub window: LaneWindow,
    /// Limit of body bytes in flight. Once it is reached, there is no room for another batch.
    pub window_bytes: usize,
    /// The session counts as silent if batches are in flight and no receipt comes for this long. The time does not count while bytes
    /// are still leaving.
    pub receipt_deadline: Duration,
    /// The backlog and the time of this node.
    pub news: NewsFeed,
    /// Tells up to which time the backlog is confirmed.
    pub watermarks: WatermarkFeed,
    /// Numbers the SENDs to a broker.
    pub send_seqs: Option<SendSequence>,
    /// Is notified of each SEND of a batch.
    pub sends: Arc<Notify>,
}

/// The usual [`StompSinkSettings::window_bytes`]. It is enough for 40 MB/s at a round trip of 100 ms.
pub const WINDOW_BYTES: usize = 4 * 1024 * 1024;
/// The usual [`StompSinkSettings::receipt_deadline`].
pub const RECEIPT_DEADLINE: Duration = Duration::from_secs(60);

/// One SEND that has no answer yet.
struct InFlight {
    leases: Vec<Lease>,
    send_seq: Option<SendSeq>,
    body_bytes: usize,
    /// The weight of all batches in flight when it was sent.
    weight_then: usize,
    sent_at: Instant,
}

fn weight(leases: &[Lease]) -> usize {
    leases.iter().map(|lease| lease.batch().weight()).sum()
}

/// Sends batches over one STOMP session.
pub struct StompSink<S> {
    connection: Connection<S>,
    settings: StompSinkSettings,
    /// Whether the upstream gets coded frames.
    codes: bool,
    declarations: Option<Declarations>,
    /// The next SEND and its leases. [`Sink::event`] sends it, so it waits only while the pump has more batches ready.
    next: Option<(Batch, Vec<Lease>)>,
    /// By the number in the `receipt` header.
    in_flight: BTreeMap<u64, InFlight>,
    in_flight_bytes: usize,
    in_flight_weight: usize,
    next_receipt: u64,
    /// Events that were not reported yet.
    heard: VecDeque<Event>,
    /// The end of the session. It is reported once `heard` is empty, so that batches with an
    /// earlier receipt are still confirmed.
    ended: Option<SinkEnd>,
    /// When the last receipt came, or when the first SEND left after nothing was in flight.
    progress_at: Instant,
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
        }
    }

    /// Returns a token if this session declares the queue before each SEND. Once the token is cancelled, the caller should
    /// go on in a new session.
    pub fn declares_until(&self) -> Option<CancellationToken> {
        self.declarations.as_ref().map(|declarations| declarations.used_up.clone())
    }

    /// Returns a reason if the batch must not be sent because it would loop. An upstream that does not know
    /// this node accepts plain lines, and would not notice the loop.
    fn would_loop(&self, lease: &Lease) -> Option<String> {
        let connected = self.connection.connected();
        let upstream = connected.headers.get("packetboat-node")?;
        let label = lease.batch().label.as_ref()?;
        // An upstream that takes zstd knows this node, and uses the headers of its batches.
        if connected.takes(wire::ZSTD) {
            return label.goes_round(upstream).then(|| format!("loop: it has passed `{upstream}` twice"));
        }
        let has_passed = *label.origin == *upstream || label.hops.iter().any(|hop| **hop == *upstream);
        has_passed.then(|| format!("loop: it has passed `{upstream}` before"))
    }

    /// Adds a lease to the next SEND, or sends that and begins another. A SEND that is half full leaves at once.
    /// An agent gets each lease alone, because it takes or refuses a SEND only as a whole.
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

    /// Sends `batch`, which has the parts of `leases`.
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
                self.put_in_flight(batch, leases, &encoded, send_seq);
            }
            Err(error) => self.refused(leases, error.to_string()),
        }
    }

    /// A refusal counts only for a lease that went alone. Several are sent again, each alone.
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
        let is_backlog = batch.label.as_ref().is_some_and(|label| label.lane == Lane::Backlog);
        let usual = [("priority", if is_backlog { "0" } else { "5" }), ANYCAST];
        let usual = usual.into_iter().filter(|_| !self.settings.is_agent);
        // The first of repeated headers counts. So no configured header replaces one of ours, except the usual ones.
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

    /// Sends `marks`, unless the connection is behind. At a broker they have the priority of the backlog, so they overtake nothing.
    fn send_watermarks(&mut self, watermarks: &Watermarks) {
        let StompSinkSettings { queue, send_headers, is_agent, news, .. } = &self.settings;
        if self.connection.queued_bytes() > OUTBOX_LOW_BYTES {
            return;
        }
        let news = if *is_agent { Vec::new() } else { news.latest().headers().collect() };
        for watermark in watermarks.iter().map(|watermark| wire::watermark_header(watermark)) {
            let broker = send_headers.iter().map(|(name, value)| (name.as_str(), value.as_str()));
            let usual =
                [("persistent", "true"), ("priority", "0"), ANYCAST].into_iter().filter(|_| !is_agent);
            let news = news.iter().map(|(name, value)| (*name, value.as_str()));
            let headers =
                [(wire::WATERMARK, watermark.as_str())].into_iter().chain(news).chain(broker).chain(usual);
            self.connection.send(queue, headers, &Bytes::new());
        }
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

    /// Reports SENDs as lost that left long before `answered` and have no answer yet. `answered` is when a
    /// SEND left that now has its answer.
    fn lose_overtaken(&mut self, answered: Instant) {
        while let Some((&number, oldest)) = self.in_flight.first_key_value()
            && oldest.sent_at + OVERTAKEN_BY <= answered
            && let Some(InFlight { leases, .. }) = self.remove(number)
        {
            self.heard.push_back(Event::Lost { leases, may_be_at_fault: false });
        }
    }

    /// A receipt confirms its own SEND, unless an agent says in it that it refused the batch. An unknown or
    /// repeated receipt confirms nothing.
    fn on_receipt(&mut self, receipt: ReceiptFrame) {
        let Some(InFlight { leases, send_seq, sent_at, weight_then, .. }) = self.take_in_flight(&receipt.id)
        else {
            tracing::debug!(receipt.id, peer = self.connection.peer(), "a receipt for nothing in flight");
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

    /// Keeps the session going until there is an event, the session has ended, or no more than `low_bytes`
    /// wait to be written. Cancel-safe.
    async fn carry_on(&mut self, low_bytes: Option<usize>) {
        let (connection, feed, mut watermarks) = (&mut self.connection, &mut self.settings.watermarks, None);
        let step = async {
            match low_bytes {
                Some(low_bytes) => connection.flushed(low_bytes).await,
                None => tokio::select! {
                    biased;
                    new = feed.next() => {
                        watermarks = Some(new);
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
        watermarks.iter().for_each(|watermarks| self.send_watermarks(watermarks));
        match result {
            Ok(Some(Incoming::Receipt(receipt))) => self.on_receipt(receipt),
            Ok(Some(Incoming::Message(_)) | None) => {}
            Err(end) => self.end(end),
        }
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin + Send> Sink for StompSink<S> {
    /// Returns `Ok` even if the session ends meanwhile. [`Sink::event`] reports the
    /// end, after all earlier events.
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

    /// Sends DISCONNECT and waits for its receipt, so that the upstream knows that the session ended in
    /// order. Skips this while receipts are outstanding, because RabbitMQ would forget them.
    async fn close(self) {
        if self.ended.is_some() || !self.in_flight.is_empty() || !self.heard.is_empty() {
            return;
        }
        if let Err(end) = self.connection.close(CLOSE_TIMEOUT).await {
            tracing::debug!(%end, "the upstream did not answer DISCONNECT");
        }
    }
}

#[cfg(test)]
mod tests;
