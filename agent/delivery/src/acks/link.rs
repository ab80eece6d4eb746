//! Starts the runs of a link that asks for acknowledgements, and decides when it moves to its other queue.

use std::convert::Infallible;
use std::fmt;
use std::time::Duration;

use forwarder::Epoch;
use forwarder::endpoints::EndpointHealth;
use forwarder::pace::CatchUpPacer;
use forwarder::stomp::UpstreamSessionError;
use forwarder::wire::SendSeqCounter;
use spool::{LinkIndex, LinkMode, SpoolHandle};
use tokio::time::{Instant, sleep};
use topology::model::Link;

use super::queue_choice::QueueChoice;
use super::session::RefusalBackoff;
use super::{AckTracker, LinkAckState, ReplyQueueDirection, is_within_silence_timeout};
use crate::timeouts::MAX_RECONNECT_DELAY;

/// The response to a probe of the private queue. `None` if there was no session.
type ProbeResult = Option<Result<(), UpstreamSessionError>>;

/// A link to a broker that expects end-to-end acknowledgements for one of its queues.
#[derive(Clone)]
pub struct EndToEndAckLink {
    /// Reports whether replies are arriving.
    pub acks: AckTracker,
    /// The name of the backlog.
    pub name: String,
    /// The broker's name in the topology.
    pub broker: String,
    /// Identifies the broker and the named queue.
    pub broker_queue: String,
    /// The destination of the private queue.
    pub private_queue: String,
    /// The link's settings from the topology.
    pub settings: Link,
    /// Retains the unacknowledged batches.
    pub spool: SpoolHandle,
    /// The backlog's index in `spool`.
    pub link_index: LinkIndex,
    /// The backlog's pacer, which follows the readers if they set the pace.
    pub pacer: CatchUpPacer,
    /// The link's record of its outages.
    pub endpoint_health: EndpointHealth,
}

impl fmt::Debug for EndToEndAckLink {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("EndToEndAckLink").field(&self.name).finish()
    }
}

impl EndToEndAckLink {
    /// Call this before the first message of `run` is sent. Returns whether the run uses the private queue.
    pub async fn start_run(&self, run: Epoch, send_seqs: &SendSeqCounter) -> bool {
        let is_private = self.acks.private_queues.contains(&self.broker_queue).await;
        self.spool.record_link_run_start(self.link_index, run);
        self.pacer.set_feedback(None);

        self.with_state(|state| {
            // Watermarks publish a run whose receipts count, so it must not authenticate replies any longer.
            if let Some(previous_run) = state.run.filter(|_| state.choice.mode() != LinkMode::EndToEnd) {
                self.spool.forget_link_run(previous_run);
            }

            // Only what is known about the readers and the broker carries over from the previous run.
            let previous = std::mem::take(state);
            *state = LinkAckState {
                readers: previous.readers,
                has_isolated_readers: previous.has_isolated_readers,
                choice: QueueChoice {
                    is_private,
                    counts_receipts: self.settings.negotiates_acks,
                    ..previous.choice
                },
                named_acks: previous.named_acks,
                broker: self.broker.clone(),
                private_queue: self.private_queue.clone(),
                run: Some(run),
                send_seqs: Some(send_seqs.clone()),
                pacer: self.pacer.clone(),
                endpoint_health: self.endpoint_health.clone(),
                ..LinkAckState::default()
            };
            if state.choice.mode() != LinkMode::EndToEnd {
                state.named_acks.watch_run(run);
            }
        });
        self.update_mode();
        is_private
    }

    /// Completes when the current run has to end, because the link moves. `probe` tests the private queue.
    pub async fn wait_for_move<P: Future<Output = ProbeResult>>(
        &self,
        is_private: bool,
        probe: impl Fn() -> P,
    ) {
        let is_due = async {
            if is_private {
                self.wait_until(|state| state.choice.must_leave_private_queue()).await;
            } else {
                self.wait_for_access(probe).await;

                let is_ordered = !self.settings.pacing.fresh_first;
                self.wait_until(|state| {
                    state.choice.is_offered() && state.has_named_queue_drained(is_ordered)
                })
                .await;
            }
        };
        tokio::select! {
            biased;
            never = self.follow_mode() => match never {},
            () = is_due => {}
        }
    }

    /// Unless all readers read the private queue, returns how many heartbeats on the named queue reach all of them, and
    /// whether a running reader depends on them for its watermarks.
    pub fn due_side_heartbeats(&self) -> Option<(usize, bool)> {
        self.with_state(|state| {
            let running = state
                .readers
                .iter()
                .filter(|&(_, &time)| is_within_silence_timeout(time));
            let offers: Vec<_> = running.map(|(name, _)| state.choice.readers[name]).collect();
            let is_due = offers != vec![Some(true); state.readers.len()];
            is_due.then(|| (offers.len() + 1, offers.contains(&Some(false))))
        })?
    }

    /// Waits until a reader offers the private queue, and the broker accepts messages for it.
    async fn wait_for_access<P: Future<Output = ProbeResult>>(&self, probe: impl Fn() -> P) {
        let mut backoff = RefusalBackoff::default();
        loop {
            self.wait_until(|state| state.choice.is_offered()).await;
            match probe().await {
                Some(Ok(())) => return self.set_refusal(None),
                Some(Err(UpstreamSessionError::ErrorFrame(error))) => {
                    self.set_refusal(Some(error));
                    sleep(backoff.next_delay()).await;
                }
                // The link itself reports an unreachable broker.
                Some(Err(_)) | None => sleep(MAX_RECONNECT_DELAY).await,
            }
        }
    }

    /// Records or clears the `error` with which the broker refuses messages for the private queue.
    pub(super) fn set_refusal(&self, error: Option<String>) {
        self.with_state(|state| state.choice.refusal = error);
        self.acks.changed.notify_waiters();
    }

    async fn wait_until(&self, condition: impl Fn(&LinkAckState) -> bool) {
        loop {
            // Subscribe before polling, so that a change in between is not missed.
            let next_change = self.acks.changed.notified();
            if self.with_state(|state| condition(state)) == Some(true) {
                return;
            }
            next_change.await;
        }
    }

    async fn follow_mode(&self) -> Infallible {
        loop {
            let next_change = self.acks.changed.notified();
            self.update_mode();
            next_change.await;
        }
    }

    /// Tells the spool what counts as delivery.
    fn update_mode(&self) {
        let is_reply_queue_refused = self.is_reply_queue_rejected();
        self.with_state(|state| {
            state.choice.is_reply_queue_refused = is_reply_queue_refused;
            self.spool.set_link_mode(self.link_index, state.choice.mode());
        });
    }

    /// For how long the link has been waiting for its readers without any acknowledgement.
    pub fn reader_silence(&self) -> Duration {
        let silence = self.with_state(|state| {
            state.discount_outages();
            (state.choice.mode() == LinkMode::EndToEnd).then(|| state.window.silence(Instant::now()))
        });
        silence.flatten().unwrap_or_default()
    }

    /// Runs `action` on the link's state under the lock. Returns `None` if a reload has removed the link.
    pub(super) fn with_state<T>(&self, action: impl FnOnce(&mut LinkAckState) -> T) -> Option<T> {
        let mut node_state = self.acks.state.lock();
        let link_state = node_state.links.get_mut(&self.name)?;
        Some(action(link_state))
    }

    /// Whether the broker does not let this agent read its reply queue.
    pub(super) fn is_reply_queue_rejected(&self) -> bool {
        self.acks
            .is_reply_queue_rejected(&self.broker, ReplyQueueDirection::Receive)
    }
}
