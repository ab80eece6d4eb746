//! Connects one run of a link to its acknowledgements: it paces the link's source, and supplies its sink's requests.

use forwarder::sink::stomp::EndToEndAckRequester;
use forwarder::wire::EndToEndAckRequest;
use forwarder::{Batch, Lane, Lease, Receipt, Source, SourceError};
use spool::LinkMode;
use tokio::time::{Instant, timeout};

use super::link::EndToEndAckLink;
use crate::timeouts::URGENT_REPLY_INTERVAL;

/// A window holds at least this many columnar messages per reader, so that all readers stay busy and acknowledge often.
const MESSAGES_PER_READER: usize = 4;

impl EndToEndAckLink {
    /// Waits until `lane` may send more. Cancel-safe.
    async fn wait_for_window(&self, lane: Lane) {
        loop {
            // Subscribe before polling, so that a reply in between is not missed.
            let next_reply = self.acks.changed.notified();

            let is_open = self.with_state(|state| state.poll_may_send(lane));
            if is_open.unwrap_or(true) {
                return;
            }

            // No reply can arrive, so only the default pace limits the link.
            if self.is_reply_queue_rejected() {
                self.pacer.set_feedback(None);
                return;
            }

            // The broker buffers what the spool cannot keep, and what an intermittent link cannot send later.
            let is_bursting = lane == Lane::Backlog && self.pacer.is_bursting();
            if is_bursting || self.spool.unacked_summary(self.link_index).is_overflowing {
                return;
            }

            timeout(URGENT_REPLY_INTERVAL, next_reply).await.ok();
        }
    }
}

/// Supplies the requests for the session that carries one lane of a link.
#[derive(Debug)]
pub struct LaneAckRequester {
    /// The link.
    pub link: EndToEndAckLink,
    /// The lane of the session.
    pub lane: Lane,
}

impl EndToEndAckRequester for LaneAckRequester {
    /// Without a request, the reader keeps the copy for a replay.
    fn ack_request(&self) -> Option<EndToEndAckRequest> {
        if self.link.acks.mode(&self.link.name)? != LinkMode::EndToEnd {
            return None;
        }
        self.heartbeat_request()
    }

    /// Requests nothing while the reply queue cannot be read, because it would only fill up.
    fn heartbeat_request(&self) -> Option<EndToEndAckRequest> {
        let is_urgent = self.link.with_state(|state| state.window.is_over_half_full())?;
        if self.link.is_reply_queue_rejected() {
            return None;
        }

        Some(EndToEndAckRequest {
            is_urgent,
            oldest_unacked: self.link.spool.unacked_summary(self.link.link_index).oldest,
        })
    }

    fn on_missing_permission(&self, error: &str) {
        if self.link.with_state(|state| state.choice.is_private) == Some(true) {
            self.link.set_refusal(Some(error.to_owned()));
        }
    }

    fn take_due_heartbeat_lanes(&self, has_new_watermark: bool) -> Vec<Lane> {
        let EndToEndAckLink { spool, link_index, .. } = &self.link;
        let has_silent_reader = self.link.with_state(|state| state.silent_readers().next().is_some());
        spool.set_silent_reader(*link_index, has_silent_reader.unwrap_or(true));

        let unacked_lanes = spool.unacked_summary(*link_index).lanes;
        self.link
            .with_state(|state| state.take_due_heartbeats(has_new_watermark, unacked_lanes))
            .unwrap_or_default()
    }

    fn columnar_message_bytes(&self) -> Option<usize> {
        self.link.with_state(|state| {
            let messages_per_window = MESSAGES_PER_READER * state.readers.len().max(1);
            state.window.limit_bytes(self.lane) / messages_per_window
        })
    }

    fn must_not_be_text(&self, batch: &Batch) -> bool {
        let settings = &self.link.settings;
        !settings.is_encoding_explicit && settings.leads_to_remote_write && batch.loses_data_as_lines()
    }
}

/// A source that is paced by the acknowledgements of `link`, if there is one.
pub struct AckPacedSource<'a, S> {
    source: S,
    lane: Lane,
    link: Option<&'a EndToEndAckLink>,
    /// Whether the last attempt to lease found the window closed.
    is_window_closed: bool,
}

impl<'a, S> AckPacedSource<'a, S> {
    /// Wraps the `source` of one `lane`.
    pub fn new(source: S, lane: Lane, link: Option<&'a EndToEndAckLink>) -> Self {
        Self { source, lane, link, is_window_closed: false }
    }
}

impl<S: Source> Source for AckPacedSource<'_, S> {
    async fn lease(&mut self) -> Result<Lease, SourceError> {
        let Some(link) = self.link else {
            return self.source.lease().await;
        };
        self.is_window_closed = true;
        link.wait_for_window(self.lane).await;
        self.is_window_closed = false;

        let lease = self.source.lease().await?;
        link.with_state(|state| state.window.on_leased(self.lane, lease.batch().weight()));
        Ok(lease)
    }

    async fn confirm(&mut self, lease: Lease, receipt: Receipt) -> Result<(), SourceError> {
        if let Some(link) = self.link
            && let Some(send_seq) = receipt.send_seq
        {
            // The batch's own lane sets its priority at the broker. In strict order it can differ from `self.lane`.
            let batch_lane = lease.batch().lane();
            let bytes = lease.batch().weight();
            link.with_state(|state| {
                state
                    .window
                    .on_broker_receipt(self.lane, send_seq.number, batch_lane, bytes, Instant::now())
            });
        }

        self.source.confirm(lease, receipt).await
    }

    fn set_waiting_since(&mut self, since: Option<Instant>) {
        let is_idle = since.is_none();
        if is_idle && let Some(link) = self.link {
            link.with_state(|state| state.window.clear_unconfirmed_bytes(self.lane));
        }

        self.source.set_waiting_since(since);
    }

    fn is_blocked_on_receipts(&self) -> bool {
        self.is_window_closed || self.source.is_blocked_on_receipts()
    }

    fn back_off(&mut self, lease: Lease) {
        self.source.back_off(lease);
    }

    async fn set_aside(&mut self, lease: Lease, reason: &str) -> Result<(), SourceError> {
        self.source.set_aside(lease, reason).await
    }

    async fn defer_remainder(&mut self, lease: Lease, reason: &str) -> Result<(), SourceError> {
        self.source.defer_remainder(lease, reason).await
    }
}
