//! Validates the lines in the messages of a subscription, and stores what cannot be forwarded.

use std::sync::Arc;

use bytes::Bytes;
use forwarder::source::subscription::{BadLines, InspectError, Inspected, LineValidator};
use forwarder::{Batch, Clock, remote_write};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use line::{Checked, Input, Sender};
use spool::{DropReason, NewDeadLetter};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::ingest::intake::Intake;

/// The maximum number of messages with invalid lines that may wait for free disk space. The upstream limits
/// unacknowledged messages, so more would block the valid lines. Beyond this limit, invalid lines are only counted.
const WAITING_MAX: usize = 256;

/// Validates lines, and stores rejected lines as dead letters. In a collecting agent it skips batches from nodes,
/// because [`Intake::accept_peer_batch`] validates them.
pub(crate) struct IntakeLineValidator {
    intake: Intake,
    input: Input,
    clock: Clock,
    waiting: Arc<Semaphore>,
    /// The agent or the broker that sends the messages.
    upstream: String,
}

impl IntakeLineValidator {
    /// Creates a validator for messages from the node `upstream_name`. It stores dead letters through `intake`, and
    /// attributes them to `input`.
    pub(crate) fn new(upstream_name: &str, intake: Intake, input: Input, clock: Clock) -> Self {
        let waiting = Arc::new(Semaphore::new(WAITING_MAX));
        Self { intake, input, clock, waiting, upstream: upstream_name.to_owned() }
    }

    fn from(&self, sender: &str) -> Sender {
        Sender { input: self.input, peer: sender.into() }
    }

    /// Counts the rejected lines, and stores as many as the limits allow.
    fn keep_refused(&self, sender: &str, checked: &mut Checked) -> Option<BadLines> {
        if checked.line_count() == u64::from(checked.count()) {
            return None;
        }
        let waiting = Arc::clone(&self.waiting).try_acquire_owned().ok();
        if waiting.is_none() && self.intake.full().all() {
            checked.keep_refused(0);
        }
        let dead_letters = self.intake.dead_letters(&self.from(sender), checked);
        (!dead_letters.is_empty()).then(|| self.keep(dead_letters, waiting))
    }

    fn keep(&self, dead_letters: Vec<NewDeadLetter>, waiting: Option<OwnedSemaphorePermit>) -> BadLines {
        let intake = self.intake.clone();
        let bytes = dead_letters.iter().map(|dead_letter| dead_letter.line.len()).sum();
        let saved = async move {
            let _waiting = waiting;
            intake.keep(dead_letters).await.map_err(|error| InspectError(error.to_string()))
        };
        BadLines { bytes, saved: saved.boxed() }
    }
}

impl LineValidator for IntakeLineValidator {
    fn validate(&self, body: &[u8], sender: &str, of_node: bool) -> Inspected {
        if of_node && let Ok((pieces, mut taken)) = self.intake.sort(body) {
            let bad_lines = self.keep_refused(sender, &mut taken.refused);
            self.intake.lose_broken(taken.broken, &taken.refused);
            return Inspected {
                lines: remote_write::join(pieces.into_iter().map(|routed| routed.piece)).into(),
                bad_lines,
            };
        }
        // Most bodies pass unchanged except for a trailing LF. The exact capacity matters, because a consumer buffers
        // thousands of bodies.
        let mut checked = Checked::with_capacity(body.len() + 1);
        let check = if of_node { line::check_accepted } else { line::check };
        check(body, self.clock.now_seconds(), &mut checked);
        // A consumer's lines bypass the intake, so the rules are applied here.
        let broken = if self.sink_validates_batches() { 0 } else { self.intake.rules().apply(&mut checked) };
        let mut lines = std::mem::take(&mut checked.lines);
        lines.shrink_to_fit();
        let bad_lines = self.keep_refused(sender, &mut checked);
        self.intake.lose_broken(broken, &checked);
        Inspected { lines: Bytes::from(lines), bad_lines }
    }

    fn sink_validates_batches(&self) -> bool {
        self.input == Input::Collect
    }

    fn store_for_retry(&self, batch: &Batch) -> Option<BoxFuture<'static, Result<(), InspectError>>> {
        let (intake, batch, upstream) = (self.intake.clone(), batch.clone(), self.upstream.clone());
        let kept = async move { intake.keep_for_later(&batch, &upstream).await };
        Some(kept.map(|kept| kept.map_err(|error| InspectError(error.to_string()))).boxed())
    }

    fn store_dead_letter(&self, body: &[u8], reason: &str, sender: &str) -> BadLines {
        let waiting = Arc::clone(&self.waiting).try_acquire_owned().ok();
        if waiting.is_none() && self.intake.full().all() {
            let lines = body.split(|&byte| byte == b'\n').filter(|line| !line.is_empty()).count();
            self.intake.lose(DropReason::Refused, u32::try_from(lines).unwrap_or(u32::MAX));
            return BadLines { bytes: 0, saved: async { Ok(()) }.boxed() };
        }
        let dead_letter = NewDeadLetter {
            at: self.clock.now(),
            from: self.from(sender),
            reason: reason.to_owned().into(),
            line: body.to_vec(),
        };
        self.keep(vec![dead_letter], waiting)
    }
}
