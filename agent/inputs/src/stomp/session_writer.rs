//! Writes RECEIPTs, replies, MESSAGEs and heartbeats to the client. RECEIPTs are sent in frame order, each once its
//! lines are on disk. Replies do not wait for the disk. Frames that are ready at the same time are coalesced into one
//! write.

use std::collections::VecDeque;
use std::future::pending;
use std::time::Duration;

use forwarder::stomp::StompVersion;
use futures_util::FutureExt;
use pipeline::ingest::CommitWaiter;
use spool::{CommitError, SubscriberDelivery};
use tokio::io::AsyncWriteExt;
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio::time::{Instant, sleep_until, timeout};

use super::decode::SharedFrameCodec;
use super::encode;
use super::error::StompSessionRejection;
use super::session::ReceiptFrames;
use super::writer::{ConnectionWriteHalf, WriteTimeoutError, write_all_with_stall_timeout};

/// A command from the reading side.
#[derive(Debug)]
pub(super) enum SessionWriteCommand {
    /// The session is open, with this version, maximum heartbeat interval and dictionary encoding state.
    Open { version: StompVersion, heartbeat_interval: Option<Duration>, codec: Option<SharedFrameCodec> },
    /// Write immediately.
    Immediate(Vec<u8>),
    /// Write immediately, then confirm the delivery, if any, so that the spool may delete the batch.
    Message { frame: Vec<u8>, needs_encoded_frame: bool, auto_ack: Option<SubscriberDelivery> },
    /// Write once the pending commit is on disk.
    AfterCommit(CommitWaiter, ReceiptFrames),
    /// Write after all earlier frames, then close.
    Close(Vec<u8>),
}

/// A command and the permit for its bytes, which is released once they are written. Commands are boxed, because each of
/// thousands of sessions has a channel with 32 slots.
#[derive(Debug)]
pub(super) struct QueuedSessionWrite {
    pub(super) command: SessionWriteCommand,
    pub(super) permit: Option<OwnedSemaphorePermit>,
}

/// The reason the writer stopped.
#[derive(Debug)]
pub(super) enum SessionWriterStopReason {
    /// All commands were executed, and all lines are committed.
    Done,
    /// A commit failed, and the client was sent an ERROR.
    CommitFailed(CommitError),
    /// The client stopped reading.
    WriteTimeout,
}

/// The writing side of a session.
#[derive(Debug)]
pub(super) struct StompSessionWriter<W> {
    writer: W,
    write_timeout: Duration,
    version: StompVersion,
    heartbeat_interval: Option<Duration>,
    /// `None` unless the client supports dictionary-encoded frames. Frames are encoded in send order.
    codec: Option<SharedFrameCodec>,
    last_write_at: Instant,
    /// `false` once a write has failed. The client's lines are still committed.
    is_writable: bool,
    /// No more commands will come.
    is_closing: bool,
    awaiting_commit: VecDeque<FramesAwaitingCommit>,
    /// Frames to write now.
    output: Vec<u8>,
    /// The permit for the bytes of those frames.
    output_permit: Option<OwnedSemaphorePermit>,
    /// Deliveries to confirm once those frames are written.
    auto_acks: Vec<SubscriberDelivery>,
}

/// Frames waiting for a commit. An entry without lines waits only for the entries before it.
#[derive(Debug)]
struct FramesAwaitingCommit {
    commit: CommitWaiter,
    receipts: ReceiptFrames,
    permit: Option<OwnedSemaphorePermit>,
}

impl<W: ConnectionWriteHalf> StompSessionWriter<W> {
    /// Creates the writing side. `write_timeout` does not expire while the connection is making progress.
    pub(super) fn new(writer: W, write_timeout: Duration) -> Self {
        Self {
            writer,
            write_timeout,
            version: StompVersion::V1_0,
            heartbeat_interval: None,
            codec: None,
            last_write_at: Instant::now(),
            is_writable: true,
            is_closing: false,
            awaiting_commit: VecDeque::new(),
            output: Vec::new(),
            output_permit: None,
            auto_acks: Vec::new(),
        }
    }

    /// Executes commands until there are no more, then shuts down the stream.
    #[expect(clippy::manual_async_fn, reason = "the future of an `async fn` would hold `self` twice")]
    pub(super) fn run(
        mut self,
        mut commands: mpsc::Receiver<Box<QueuedSessionWrite>>,
    ) -> impl Future<Output = SessionWriterStopReason> {
        async move {
            let mut commit_error = None;
            while commit_error.is_none() && !self.is_finished() {
                tokio::select! {
                    biased;
                    result = wait_for_commit(self.awaiting_commit.front()) => commit_error = self.buffer_receipts_or_error(result).err(),
                    command = commands.recv(), if !self.is_closing => self.on_command(command),
                    () = wait_for_deadline(self.next_heartbeat_at()) => self.output.push(b'\n'),
                }

                // Collect everything else that is ready, so that it is sent in the same write.
                while let Some(command) = commands.recv().now_or_never() {
                    if self.is_closing {
                        break;
                    }
                    self.on_command(command);
                }
                while commit_error.is_none() {
                    let Some(result) = wait_for_commit(self.awaiting_commit.front()).now_or_never() else {
                        break;
                    };
                    commit_error = self.buffer_receipts_or_error(result).err();
                }

                if let Err(WriteTimeoutError) = self.flush_and_confirm_auto_acks().await {
                    return SessionWriterStopReason::WriteTimeout;
                }
            }

            // An error only means that the client has already disconnected.
            drop(timeout(self.write_timeout, self.writer.stream().shutdown()).await);
            match commit_error {
                Some(error) => SessionWriterStopReason::CommitFailed(error),
                None => SessionWriterStopReason::Done,
            }
        }
    }

    /// Whether no more commands will come and no frame is waiting for a commit.
    fn is_finished(&self) -> bool {
        self.is_closing && self.awaiting_commit.is_empty()
    }

    /// Executes a command. `None` means that the reading side has closed the channel.
    fn on_command(&mut self, queued_command: Option<Box<QueuedSessionWrite>>) {
        let Some(queued_command) = queued_command else {
            self.close_without_frames();
            return;
        };

        let QueuedSessionWrite { command, permit } = *queued_command;
        match command {
            SessionWriteCommand::Open { version, heartbeat_interval, codec } => {
                self.version = version;
                self.heartbeat_interval = heartbeat_interval;
                self.codec = codec;
            }
            SessionWriteCommand::Immediate(frames) => self.buffer_frames(frames, permit),
            SessionWriteCommand::Message { frame, needs_encoded_frame, auto_ack } => {
                if needs_encoded_frame && let Some(codec) = &self.codec {
                    codec.lock().encode_frame(&frame, &mut self.output);
                    merge_permits(&mut self.output_permit, permit);
                } else {
                    self.buffer_frames(frame, permit);
                }
                if let Some(delivery) = auto_ack {
                    self.auto_acks.push(delivery);
                }
            }
            SessionWriteCommand::AfterCommit(commit, receipts) => {
                self.queue_until_commit(commit, receipts, permit)
            }
            SessionWriteCommand::Close(frames) if frames.is_empty() => self.close_without_frames(),
            SessionWriteCommand::Close(frames) => {
                // The last frames are a RECEIPT or an ERROR, which must follow the commit of all earlier lines.
                self.is_closing = true;
                self.expedite_last_commit();
                let receipts = ReceiptFrames { frames, first_id: None, first_rejected_lines: 0 };
                self.awaiting_commit.push_back(FramesAwaitingCommit {
                    commit: CommitWaiter::default(),
                    receipts,
                    permit,
                });
            }
        }
    }

    /// Queues receipts until their commit. Receipts for the same commit share an entry. Lines without a receipt are
    /// merged with the next entry, so only the last entry can lack receipts.
    fn queue_until_commit(
        &mut self,
        commit: CommitWaiter,
        receipts: ReceiptFrames,
        mut permit: Option<OwnedSemaphorePermit>,
    ) {
        let has_receipts = !receipts.frames.is_empty();
        if !has_receipts {
            // There is nothing to write, so release the permit now.
            permit = None;
        }

        match self.awaiting_commit.back_mut() {
            Some(last) if last.receipts.frames.is_empty() || last.commit.shares_commit_with(&commit) => {
                last.commit.merge(commit);
                last.receipts.append(receipts);
                merge_permits(&mut last.permit, permit);
            }
            _ => self
                .awaiting_commit
                .push_back(FramesAwaitingCommit { commit, receipts, permit }),
        }

        if has_receipts {
            self.expedite_last_commit();
        }
    }

    /// Requests that the last pending commit is made without delay.
    fn expedite_last_commit(&self) {
        if let Some(last) = self.awaiting_commit.back() {
            last.commit.expedite();
        }
    }

    /// Stops accepting commands. A script may take our close for a receipt, so the session waits for the commit of its
    /// lines. That is the next group commit, or a script that connects for each metric would cause one fsync per metric.
    fn close_without_frames(&mut self) {
        self.is_closing = true;
        if let Some(last) = self.awaiting_commit.back()
            && last.receipts.frames.is_empty()
        {
            last.commit.abandon();
        }
    }

    /// Handles the result of the oldest pending commit by writing its receipts or an ERROR.
    fn buffer_receipts_or_error(&mut self, result: Result<(), CommitError>) -> Result<(), CommitError> {
        let Some(FramesAwaitingCommit { receipts, permit, .. }) = self.awaiting_commit.pop_front() else {
            return Ok(());
        };

        match &result {
            Ok(()) => self.buffer_frames(self.dictionary_encode(receipts.frames), permit),
            Err(error) => {
                let message = StompSessionRejection::CommitFailed(error.to_string()).to_string();
                encode::append_error_frame(
                    self.version,
                    &message,
                    receipts.first_id.as_deref(),
                    &[],
                    &mut self.output,
                );
            }
        }
        result
    }

    /// Dictionary-encodes `frames` if the client has sent encoded frames itself. Each frame contains NUL only as its
    /// terminator.
    fn dictionary_encode(&self, frames: Vec<u8>) -> Vec<u8> {
        let Some(codec) = &self.codec else { return frames };
        let mut codec = codec.lock();
        if !codec.has_received_encoded_frame() {
            return frames;
        }

        let mut encoded_frames = Vec::new();
        for frame in frames.trim_ascii_end().split_inclusive(|&byte| byte == 0) {
            codec.encode_frame(frame.trim_ascii_start(), &mut encoded_frames);
        }
        encoded_frames
    }

    /// Appends `frames` to the next write.
    fn buffer_frames(&mut self, frames: Vec<u8>, permit: Option<OwnedSemaphorePermit>) {
        if self.output.is_empty() {
            self.output = frames;
        } else {
            self.output.extend_from_slice(&frames);
        }
        merge_permits(&mut self.output_permit, permit);
    }

    /// Writes the frames that are ready. If the connection is broken, discards them and still succeeds.
    async fn flush_and_confirm_auto_acks(&mut self) -> Result<(), WriteTimeoutError> {
        if self.is_writable && !self.output.is_empty() {
            let result =
                write_all_with_stall_timeout(&mut self.writer, &self.output, self.write_timeout).await?;
            match result {
                Ok(()) => {
                    self.last_write_at = Instant::now();
                    self.confirm_written_deliveries();
                }
                // The reader will also see the failure, after it has read the remaining data.
                Err(_) => self.is_writable = false,
            }
        }

        self.output = Vec::new();
        self.output_permit = None;
        // Batches that were not written are released.
        self.auto_acks.clear();
        Ok(())
    }

    fn confirm_written_deliveries(&mut self) {
        for delivery in self.auto_acks.drain(..) {
            if delivery.confirm().is_err() {
                // The spool is closed, and the process is about to exit.
                break;
            }
        }
    }

    /// Returns when the next heartbeat is due. It is sent after half the interval, to tolerate small delays.
    fn next_heartbeat_at(&self) -> Option<Instant> {
        if !self.is_writable {
            return None;
        }

        let delay = self.heartbeat_interval? / 2;
        Some(self.last_write_at + delay)
    }
}

/// Waits until the commit of the oldest entry succeeds or fails, forever if there is no entry.
async fn wait_for_commit(oldest: Option<&FramesAwaitingCommit>) -> Result<(), CommitError> {
    match oldest {
        Some(entry) => entry.commit.wait_for_result().await,
        None => pending().await,
    }
}

/// Waits for `deadline`, forever if there is none.
async fn wait_for_deadline(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => sleep_until(deadline).await,
        None => pending().await,
    }
}

/// Adds `permit` to `total`, so that both are released together.
fn merge_permits(total: &mut Option<OwnedSemaphorePermit>, permit: Option<OwnedSemaphorePermit>) {
    let Some(permit) = permit else { return };
    match total {
        Some(total) => total.merge(permit),
        None => *total = Some(permit),
    }
}
