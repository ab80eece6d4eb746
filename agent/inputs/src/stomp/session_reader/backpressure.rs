//! Makes a session wait for its rate limit, and for the writing side.

use std::future::pending;
use std::sync::Arc;

use pipeline::ingest::CommitWaiter;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout_at};

use super::{SessionReaderStopReason, SessionWriteCommandSender, StompSessionReader};
use crate::stomp::ReloadableStompState;
use crate::stomp::reader::ConnectionReadHalf;
use crate::stomp::session::ReceiptFrames;
use crate::stomp::session_writer::{QueuedSessionWrite, SessionWriteCommand};

impl<R: ConnectionReadHalf> StompSessionReader<R> {
    /// Pauses reading if the client has exceeded its rate limit. Peer nodes are exempt, because their in-flight batches
    /// are already limited.
    pub(super) async fn pause_if_over_rate_limit(&mut self, line_count: u64) {
        if self.session.is_peer() {
            return;
        }
        let Some(permit) = &mut self.client.permit else { return };

        let started_at = Instant::now();
        let Some(resume_at) = permit.charge_rate_limit(line_count, started_at) else {
            return;
        };

        // A drain or a shutdown ends the pause early.
        let drain_start = wait_for_drain_start(self.backend_updates.clone());
        Box::pin(
            self.context
                .stop
                .run_until_cancelled(timeout_at(resume_at, drain_start)),
        )
        .await;
        self.session.extend_transaction_deadlines(started_at.elapsed());
    }

    /// Queues `receipts`, to be written once `commit` is on disk.
    pub(super) async fn enqueue_receipts(
        &self,
        commit: CommitWaiter,
        mut receipts: ReceiptFrames,
        commands: &SessionWriteCommandSender,
    ) -> Result<(), SessionReaderStopReason> {
        receipts.add_rejected_lines(self.session.version(), commit.rejections.total());
        let bytes = receipts.frames.len();
        self.enqueue_command(SessionWriteCommand::AfterCommit(commit, receipts), bytes, commands)
            .await
    }

    /// Passes a command to the writing side. Waits while too many bytes are outstanding.
    pub(super) async fn enqueue_command(
        &self,
        command: SessionWriteCommand,
        bytes: usize,
        commands: &SessionWriteCommandSender,
    ) -> Result<(), SessionReaderStopReason> {
        // Cap the charge at the limit, or an oversized command would wait forever.
        let charged_bytes =
            (bytes + size_of::<QueuedSessionWrite>()).min(self.context.limits.max_outstanding_bytes);
        let permits = u32::try_from(charged_bytes).unwrap_or(u32::MAX);
        let mut queued_command = Box::new(QueuedSessionWrite { command, permit: None });

        // Fast path: the writing side has capacity, so there is nothing to wait for.
        if let Ok(permit) = Arc::clone(&self.outstanding_bytes).try_acquire_many_owned(permits) {
            queued_command.permit = Some(permit);
            match commands.try_send(queued_command) {
                Ok(()) => return Ok(()),
                Err(TrySendError::Closed(_)) => return Err(SessionReaderStopReason::WriterStopped),
                Err(TrySendError::Full(unsent_command)) => queued_command = unsent_command,
            }
        }

        Box::pin(self.wait_and_enqueue(queued_command, permits, commands)).await
    }

    /// Waits for `permits` and a channel slot, then passes the command to the writing side.
    async fn wait_and_enqueue(
        &self,
        mut queued_command: Box<QueuedSessionWrite>,
        permits: u32,
        commands: &SessionWriteCommandSender,
    ) -> Result<(), SessionReaderStopReason> {
        let send_command = async {
            if queued_command.permit.is_none() {
                // The semaphore is never closed.
                queued_command.permit = Arc::clone(&self.outstanding_bytes)
                    .acquire_many_owned(permits)
                    .await
                    .ok();
            }
            commands.send(queued_command).await
        };

        // This session may delay a drain by at most the shutdown grace period.
        let grace_period = self.context.limits.shutdown_grace_period;
        let drain_start = wait_for_drain_start(self.backend_updates.clone());
        let drain_timeout = async {
            drain_start.await;
            sleep(grace_period).await;
        };

        tokio::select! {
            result = send_command => result.map_err(|_| SessionReaderStopReason::WriterStopped),
            () = drain_timeout, if !self.backend.settings.is_draining => Err(SessionReaderStopReason::WriterStopped),
        }
    }
}

/// Waits until the agent is being drained.
async fn wait_for_drain_start(mut backend_updates: watch::Receiver<Arc<ReloadableStompState>>) {
    if backend_updates
        .wait_for(|backend| backend.settings.is_draining)
        .await
        .is_err()
    {
        pending().await
    }
}
