//! Sends the watermarks of a STOMP sink.
//!
//! Watermarks are sent between batches, and are never resent, because the next watermark supersedes a lost one. With
//! end-to-end acknowledgements they also serve as heartbeats. While a link to a broker is idle, they request receipts,
//! which show whether the broker still accepts messages.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;
use topology::model::self_metric_prefix;

use super::{
    ANYCAST_HEADER, CLOSE_TIMEOUT, MAX_QUEUED_BYTES, StompSink, StompSinkSettings, borrow_headers,
    priority_header,
};
use crate::Clock;
use crate::batch::{Epoch, Lane};
use crate::sink::SinkEvent;
use crate::stomp::{StompClientConnection, UpstreamSessionError};
use crate::wire::{self, BrokerMessageEnvelope, EndToEndAckRequest, SendSeq};

/// How often a session checks whether heartbeats are due.
pub const HEARTBEAT_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The number of messages in a probe. During a resource alarm, RabbitMQ confirms one or two in each session.
pub const PROBE_MESSAGES: usize = 4;
/// The receipt that the watermarks of an idle link request.
pub(super) const PROBE_RECEIPT: &str = "probe";
const PROBE_RECEIPT_TIMEOUT: Duration = Duration::from_secs(10);

/// Why watermarks are sent.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum WatermarkTrigger {
    NewWatermark,
    HeartbeatTimer,
}

/// The lane and the extra headers with which each watermark is sent.
struct WatermarkSendOptions {
    lane: Lane,
    headers: Vec<(&'static str, String)>,
}

impl StompSink {
    /// Sends the latest watermarks unless the connection is congested. Unless they are heartbeats, they have backlog
    /// priority at a broker, so that they never overtake a batch.
    pub(super) fn send_watermarks(&mut self, trigger: WatermarkTrigger) {
        let is_new = trigger == WatermarkTrigger::NewWatermark;
        let settings = &self.settings;
        if settings.acks.is_some() {
            self.heartbeat_at = Some(Instant::now() + HEARTBEAT_CHECK_INTERVAL);
        }
        if self.connection.queued_bytes() > MAX_QUEUED_BYTES {
            return;
        }

        let watermarks = encode_latest_watermarks(settings);
        let mut envelopes = Vec::new();
        if let Some(acks) = &settings.acks
            && let Some(send_seqs) = &settings.send_seqs
        {
            let send_seq = send_seqs.peek();
            for lane in acks.take_due_heartbeat_lanes(is_new) {
                let heartbeat = BrokerMessageEnvelope {
                    sender: &settings.node,
                    send_seq,
                    lane,
                    is_heartbeat: true,
                    ack_request: acks.heartbeat_request(),
                };
                envelopes.push(WatermarkSendOptions {
                    lane,
                    headers: heartbeat.heartbeat_headers(&settings.mesh),
                });
            }
        } else {
            envelopes.push(WatermarkSendOptions { lane: Lane::Backlog, headers: Vec::new() });
        }

        let includes_sender_status = is_new && !settings.is_agent;
        if includes_sender_status && let Some(envelope) = envelopes.first_mut() {
            envelope
                .headers
                .extend(settings.sender_status.latest().into_headers());
        }

        let is_idle = self.in_flight.is_empty() && self.progress_at.elapsed() >= HEARTBEAT_CHECK_INTERVAL;
        if is_idle
            && !settings.is_agent
            && !watermarks.is_empty()
            && let Some(envelope) = envelopes.first_mut()
        {
            envelope.headers.push(("receipt", PROBE_RECEIPT.to_owned()));
            self.events.push_back(SinkEvent::ProbeSent);

            let request = settings.acks.as_ref().and_then(|acks| acks.heartbeat_request());
            if !self.awaits_probe && request.is_some_and(|request| !request.oldest_unacked.is_empty()) {
                self.awaits_probe = true;
                self.progress_at = Instant::now();
            }
        }

        for watermark in &watermarks {
            for envelope in &envelopes {
                queue_watermark(&mut self.connection, settings, watermark, envelope);
            }
        }
    }
}

/// Checks that a broker confirms messages for the link's queue, without sending it any metrics.
pub async fn probe_with_empty_watermarks(
    mut connection: StompClientConnection,
    settings: &StompSinkSettings,
) -> Result<(), UpstreamSessionError> {
    // An agent does not store watermarks, and the readers of a link that sends none may not expect them.
    let sends_watermarks = settings.acks.is_some() || !settings.watermarks.latest().is_empty();
    if settings.is_agent || !sends_watermarks {
        return Ok(());
    }

    let watermark = wire::encode_watermark_header(b"{}");
    for number in 0..PROBE_MESSAGES {
        let options = WatermarkSendOptions {
            lane: Lane::Backlog,
            headers: vec![("receipt", number.to_string())],
        };
        queue_watermark(&mut connection, settings, &watermark, &options);
        connection.response(PROBE_RECEIPT_TIMEOUT).await?;
    }
    connection.close(CLOSE_TIMEOUT).await
}

/// Sends `copies` of a heartbeat of `run` to a queue that the run does not use. Their number is 0, which overtakes nothing.
pub async fn send_side_heartbeats(
    mut connection: StompClientConnection,
    settings: &StompSinkSettings,
    run: Epoch,
    copies: usize,
) -> Result<(), UpstreamSessionError> {
    let heartbeat = BrokerMessageEnvelope {
        sender: &settings.node,
        send_seq: SendSeq { run, number: 0 },
        lane: Lane::Fresh,
        is_heartbeat: true,
        ack_request: Some(EndToEndAckRequest::default()),
    };
    let mut headers = heartbeat.heartbeat_headers(&settings.mesh);
    headers.extend(settings.sender_status.latest().into_headers());
    let options = WatermarkSendOptions { lane: Lane::Fresh, headers };

    for watermark in encode_latest_watermarks(settings) {
        for _ in 0..copies {
            queue_watermark(&mut connection, settings, &watermark, &options);
        }
    }
    connection.close(CLOSE_TIMEOUT).await
}

/// The headers of the latest watermarks. Heartbeats are needed even while the watermark is unknown.
fn encode_latest_watermarks(settings: &StompSinkSettings) -> Vec<String> {
    let watermarks = settings.watermarks.latest();
    if watermarks.is_empty() && settings.acks.is_some() {
        return vec![wire::encode_watermark_header(b"{}")];
    }
    watermarks
        .iter()
        .map(|json| wire::encode_watermark_header(json))
        .collect()
}

fn queue_watermark(
    connection: &mut StompClientConnection,
    settings: &StompSinkSettings,
    watermark: &str,
    envelope: &WatermarkSendOptions,
) {
    let StompSinkSettings { queue, send_headers, is_agent, .. } = settings;
    let default_headers: &[_] = if *is_agent {
        &[]
    } else {
        &[("persistent", "true"), priority_header(envelope.lane), ANYCAST_HEADER]
    };

    let mut body = Bytes::new();
    let mut filler_header = None;
    if settings.avoids_empty_messages {
        let prefix = self_metric_prefix(&settings.node);
        body = format!("{prefix}heartbeat 1 {}\n", Clock::system().now_seconds()).into();
        filler_header = Some((wire::FILLER_HEADER, "true"));
    }

    let headers = [(wire::WATERMARK_HEADER, watermark)]
        .into_iter()
        .chain(filler_header)
        .chain(borrow_headers(&envelope.headers))
        .chain(borrow_headers(send_headers))
        .chain(default_headers.iter().copied());

    connection.queue_send_frame(queue, headers, &body);
}
