//! Writes RECEIPTs, replies, MESSAGEs and heartbeats to the client. RECEIPTs are sent in frame order, each once its
//! lines are on disk. Replies do not wait for the disk. Frames that are ready at the same time are coalesced into one
//! write.

use std::collections::VecDeque;
use std::future::pending;
use std::time::Duration;

use forwarder::stomp::Version;
use futures_util::FutureExt;
use spool::{CommitError, Delivery};
use tokio::io::AsyncWriteExt;
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio::time::{Instant, sleep_until, timeout};

use super::decode::SharedCode;
use super::encode;
use super::refusal::Refusal;
use super::session::Receipts;
use super::writer::{Writer, write_all};
use crate::ingest::intake::PendingCommit;

/// A command from the reading side.
#[derive(Debug)]
pub(super) enum WriteCommand {
    /// The session is open, with this version, maximum heartbeat interval and dictionary encoding state.
    Open { version: Version, beat: Option<Duration>, code: Option<SharedCode> },
    /// Write immediately.
    Now(Vec<u8>),
    /// Write immediately, then confirm the delivery, if any, so that the spool may delete the batch.
    Message { frame: Vec<u8>, is_for_code: bool, done: Option<Delivery> },
    /// Write once the pending commit is on disk.
    AfterCommit(PendingCommit, Receipts),
    /// Write after all earlier frames, then close.
    Last(Vec<u8>),
}

/// A command and the permit for its bytes, which is released once they are written. Commands are boxed, because each of
/// thousands of sessions has a channel with 32 slots.
#[derive(Debug)]
pub(super) struct QueuedCommand {
    pub(super) command: WriteCommand,
    pub(super) permit: Option<OwnedSemaphorePermit>,
}

/// The reason the writer stopped.
#[derive(Debug)]
pub(super) enum WriterEnd {
    /// All commands were executed. The client's lines are on disk even if it has disconnected.
    Done,
    /// A commit failed, and the client was sent an ERROR.
    NotCommitted(CommitError),
    /// The client stopped reading.
    NotRead,
}

/// The writing side of a session.
#[derive(Debug)]
pub(super) struct SessionWriter<W> {
    writer: W,
    write_time: Duration,
    version: Version,
    beat: Option<Duration>,
    /// `None` unless the client supports dictionary-encoded frames. Frames are encoded in send order.
    code: Option<SharedCode>,
    written_at: Instant,
    /// `false` once a write has failed. The client's lines are still committed.
    heard: bool,
    /// No more commands will come.
    closing: bool,
    waiting: VecDeque<WaitingFrames>,
    /// Frames to write now.
    out: Vec<u8>,
    /// The permit for the bytes of those frames.
    out_permit: Option<OwnedSemaphorePermit>,
    /// Deliveries to confirm once those frames are written.
    done: Vec<Delivery>,
}

/// Frames waiting for a commit. An entry without lines waits only for the entries before it.
#[derive(Debug)]
struct WaitingFrames {
    pending: PendingCommit,
    receipts: Receipts,
    permit: Option<OwnedSemaphorePermit>,
}

impl<W: Writer> SessionWriter<W> {
    /// Creates the writing side. `write_timeout` does not expire while the connection is making progress.
    pub(super) fn new(writer: W, write_timeout: Duration) -> Self {
        Self {
            writer,
            write_time: write_timeout,
            version: Version::V1_0,
            beat: None,
            code: None,
            written_at: Instant::now(),
            heard: true,
            closing: false,
            waiting: VecDeque::new(),
            out: Vec::new(),
            out_permit: None,
            done: Vec::new(),
        }
    }

    /// Executes commands until there are no more, then shuts down the stream.
    #[expect(clippy::manual_async_fn, reason = "the future of an `async fn` would hold `self` twice")]
    pub(super) fn run(
        mut self,
        mut commands: mpsc::Receiver<Box<QueuedCommand>>,
    ) -> impl Future<Output = WriterEnd> {
        async move {
            let mut commit_error = None;
            while commit_error.is_none() && !self.is_finished() {
                tokio::select! {
                    biased;
                    result = settled(self.waiting.front()) => commit_error = self.settle(result).err(),
                    command = commands.recv(), if !self.closing => self.take(command),
                    () = until(self.beat_due()) => self.out.push(b'\n'),
                }

                // Collect everything else that is ready, so that it is sent in the same write.
                while let Some(command) = commands.recv().now_or_never() {
                    if self.closing {
                        break;
                    }
                    self.take(command);
                }
                while commit_error.is_none() {
                    let Some(result) = settled(self.waiting.front()).now_or_never() else { break };
                    commit_error = self.settle(result).err();
                }

                if !self.flush().await {
                    return WriterEnd::NotRead;
                }
            }

            // An error only means that the client has already disconnected.
            drop(timeout(self.write_time, self.writer.stream().shutdown()).await);
            match commit_error {
                Some(error) => WriterEnd::NotCommitted(error),
                None => WriterEnd::Done,
            }
        }
    }

    /// Whether no more commands will come and no frame is waiting for a commit.
    fn is_finished(&self) -> bool {
        self.closing && self.waiting.is_empty()
    }

    /// Executes a command. `None` means that the reading side has closed the channel.
    fn take(&mut self, queued_command: Option<Box<QueuedCommand>>) {
        let Some(queued_command) = queued_command else {
            self.close();
            return;
        };

        let QueuedCommand { command, permit } = *queued_command;
        match command {
            WriteCommand::Open { version, beat: heartbeat_interval, code: codec } => {
                self.version = version;
                self.beat = heartbeat_interval;
                self.code = codec;
            }
            WriteCommand::Now(frames) => self.write(frames, permit),
            WriteCommand::Message { frame, is_for_code: needs_encoded_frame, done: auto_ack } => {
                if needs_encoded_frame && let Some(codec) = &self.code {
                    codec.lock().put(&frame, &mut self.out);
                    merge(&mut self.out_permit, permit);
                } else {
                    self.write(frame, permit);
                }
                if let Some(delivery) = auto_ack {
                    self.done.push(delivery);
                }
            }
            WriteCommand::AfterCommit(commit, receipts) => self.wait_for(commit, receipts, permit),
            WriteCommand::Last(frames) => {
                self.close();
                let receipts = Receipts { frames, first: None, first_refused: 0 };
                self.waiting.push_back(WaitingFrames { pending: PendingCommit::default(), receipts, permit });
            }
        }
    }

    /// Queues receipts until their commit. Receipts for the same commit share an entry. Lines without a receipt are
    /// merged with the next entry, so only the last entry can lack receipts.
    fn wait_for(
        &mut self,
        commit: PendingCommit,
        receipts: Receipts,
        mut permit: Option<OwnedSemaphorePermit>,
    ) {
        let has_receipts = !receipts.frames.is_empty();
        if !has_receipts {
            // There is nothing to write, so release the permit now.
            permit = None;
        }

        match self.waiting.back_mut() {
            Some(last) if last.receipts.frames.is_empty() || last.pending.shares_commit_with(&commit) => {
                last.pending.add(commit);
                last.receipts.append(receipts);
                merge(&mut last.permit, permit);
            }
            _ => self.waiting.push_back(WaitingFrames { pending: commit, receipts, permit }),
        }

        if has_receipts {
            self.hurry();
        }
    }

    /// Requests that the last pending commit is made without delay.
    fn hurry(&self) {
        if let Some(last) = self.waiting.back() {
            last.pending.hurry();
        }
    }

    /// Stops accepting commands and expedites the last commit, because the client, a shutdown or a drain is waiting for
    /// the session to close.
    fn close(&mut self) {
        self.closing = true;
        self.hurry();
    }

    /// Handles the result of the oldest pending commit by writing its receipts or an ERROR.
    fn settle(&mut self, result: Result<(), CommitError>) -> Result<(), CommitError> {
        let Some(WaitingFrames { receipts, permit, .. }) = self.waiting.pop_front() else {
            return Ok(());
        };

        match &result {
            Ok(()) => self.write(self.coded(receipts.frames), permit),
            Err(error) => {
                let message = Refusal::NotCommitted(error.to_string()).to_string();
                encode::error(self.version, &message, receipts.first.as_deref(), &[], &mut self.out);
            }
        }
        result
    }

    /// Dictionary-encodes `frames` if the client has sent encoded frames itself. Each frame contains NUL only as its
    /// terminator.
    fn coded(&self, frames: Vec<u8>) -> Vec<u8> {
        let Some(codec) = &self.code else { return frames };
        let mut codec = codec.lock();
        if !codec.has_received() {
            return frames;
        }

        let mut encoded_frames = Vec::new();
        for frame in frames.trim_ascii_end().split_inclusive(|&byte| byte == 0) {
            codec.put(frame.trim_ascii_start(), &mut encoded_frames);
        }
        encoded_frames
    }

    /// Appends `frames` to the next write.
    fn write(&mut self, frames: Vec<u8>, permit: Option<OwnedSemaphorePermit>) {
        if self.out.is_empty() {
            self.out = frames;
        } else {
            self.out.extend_from_slice(&frames);
        }
        merge(&mut self.out_permit, permit);
    }

    /// Writes the frames that are ready. Returns `false` if the client has stopped reading.
    async fn flush(&mut self) -> bool {
        if self.heard && !self.out.is_empty() {
            let result = write_all(&mut self.writer, &self.out, self.write_time).await;
            match result {
                Some(Ok(())) => {
                    self.written_at = Instant::now();
                    self.confirm_written_deliveries();
                }
                // The reader will also see the failure, after it has read the remaining data.
                Some(Err(_)) => self.heard = false,
                None => return false,
            }
        }

        self.out = Vec::new();
        self.out_permit = None;
        // Batches that were not written are released.
        self.done.clear();
        true
    }

    fn confirm_written_deliveries(&mut self) {
        for delivery in self.done.drain(..) {
            if delivery.confirm().is_err() {
                // The spool is closed, and the process is about to exit.
                break;
            }
        }
    }

    /// Returns when the next heartbeat is due. It is sent after half the interval, to tolerate small delays.
    fn beat_due(&self) -> Option<Instant> {
        if !self.heard {
            return None;
        }

        let delay = self.beat? / 2;
        Some(self.written_at + delay)
    }
}

/// Waits until the commit of the oldest entry succeeds or fails, forever if there is no entry.
async fn settled(oldest: Option<&WaitingFrames>) -> Result<(), CommitError> {
    match oldest {
        Some(entry) => entry.pending.settled().await,
        None => pending().await,
    }
}

/// Waits for `deadline`, forever if there is none.
async fn until(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => sleep_until(deadline).await,
        None => pending().await,
    }
}

/// Adds `permit` to `total`, so that both are released together.
fn merge(total: &mut Option<OwnedSemaphorePermit>, permit: Option<OwnedSemaphorePermit>) {
    let Some(permit) = permit else { return };
    match total {
        Some(total) => total.merge(permit),
        None => *total = Some(permit),
    }
}
