//! Sends the watermarks of a STOMP sink.
//!
//! Watermarks are sent between batches without a receipt, because the next watermark supersedes a lost one. With
//! end-to-end acknowledgements they also serve as heartbeats.

use std::time::Duration;

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::Instant;

use super::{
    ANYCAST_HEADER, MAX_QUEUED_BYTES, StompSink, StompSinkSettings, borrow_headers, priority_header,
};
use crate::batch::Lane;
use crate::wire::{self, BrokerMessageEnvelope};

/// How often a session checks whether heartbeats are due.
pub const HEARTBEAT_CHECK_INTERVAL: Duration = Duration::from_secs(5);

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

impl<S: AsyncRead + AsyncWrite + Unpin + Send> StompSink<S> {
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

        let mut watermarks: Vec<_> = settings
            .watermarks
            .latest()
            .iter()
            .map(|watermark| wire::encode_watermark_header(watermark))
            .collect();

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
                    ack_request: acks.ack_request(),
                };
                envelopes.push(WatermarkSendOptions {
                    lane,
                    headers: heartbeat.heartbeat_headers(&settings.mesh),
                });
            }

            // Heartbeats are needed even while the watermark is unknown.
            if watermarks.is_empty() {
                watermarks.push(wire::encode_watermark_header(b"{}"));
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

        for watermark in &watermarks {
            for envelope in &envelopes {
                self.send_watermark(watermark, envelope);
            }
        }
    }

    fn send_watermark(&mut self, watermark: &str, envelope: &WatermarkSendOptions) {
        let StompSinkSettings { queue, send_headers, is_agent, .. } = &self.settings;
        let default_headers: &[_] = if *is_agent {
            &[]
        } else {
            &[("persistent", "true"), priority_header(envelope.lane), ANYCAST_HEADER]
        };
        let headers = [(wire::WATERMARK_HEADER, watermark)]
            .into_iter()
            .chain(borrow_headers(&envelope.headers))
            .chain(borrow_headers(send_headers))
            .chain(default_headers.iter().copied());

        self.connection.queue_send_frame(queue, headers, &Bytes::new());
    }
}
