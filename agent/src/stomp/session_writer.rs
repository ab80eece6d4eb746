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
    /// The session is open and uses `version`. Send a heartbeat at least every `beat`.
    Open { version: Version, beat: Option<Duration>, code: Option<SharedCode> },
    /// Write immediately.
    Now(Vec<u8>),
    /// Write immediately, then confirm `done` so that the spool may delete the batch.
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
    /// Frames to write now. `out_permit` is the permit for their bytes.
    out: Vec<u8>,
    out_permit: Option<OwnedSemaphorePermit>,
    /// Deliveries to confirm once `out` is written.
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
    /// `write_time` is the write timeout. It does not expire while the connection is making progress.
    pub(super) fn new(writer: W, write_time: Duration) -> Self {
        Self {
            writer,
            write_time,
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
            let mut failed = None;
            while failed.is_none() && !(self.closing && self.waiting.is_empty()) {
                tokio::select! {
                    biased;
                    settled = settled(self.waiting.front()) => failed = self.settle(settled).err(),
                    queued = commands.recv(), if !self.closing => self.take(queued),
                    () = until(self.beat_due()) => self.out.push(b'\n'),
                }
                while let Some(queued) = commands.recv().now_or_never().filter(|_| !self.closing) {
                    self.take(queued);
                }
                while failed.is_none()
                    && let Some(settled) = settled(self.waiting.front()).now_or_never()
                {
                    failed = self.settle(settled).err();
                }
                if !self.flush().await {
                    return WriterEnd::NotRead;
                }
            }
            // An error only means that the client has already disconnected.
            drop(timeout(self.write_time, self.writer.stream().shutdown()).await);
            failed.map_or(WriterEnd::Done, WriterEnd::NotCommitted)
        }
    }

    fn take(&mut self, queued: Option<Box<QueuedCommand>>) {
        let Some(queued) = queued else {
            return self.close();
        };
        let QueuedCommand { command, permit } = *queued;
        match command {
            WriteCommand::Open { version, beat, code } => {
                (self.version, self.beat, self.code) = (version, beat, code)
            }
            WriteCommand::Now(frames) => self.write(frames, permit),
            WriteCommand::Message { frame, is_for_code, done } => {
                match self.code.as_ref().filter(|_| is_for_code) {
                    Some(code) => {
                        code.lock().put(&frame, &mut self.out);
                        merge(&mut self.out_permit, permit);
                    }
                    None => self.write(frame, permit),
                }
                self.done.extend(done);
            }
            WriteCommand::AfterCommit(pending, receipts) => self.wait_for(pending, receipts, permit),
            WriteCommand::Last(frames) => {
                self.close();
                let receipts = Receipts { frames, first: None, first_refused: 0 };
                self.waiting.push_back(WaitingFrames { pending: PendingCommit::default(), receipts, permit });
            }
        }
    }

    /// Queues receipts until their commit. Receipts for the same commit share an entry. Lines without a receipt are
    /// merged with the next entry, so only the last entry can lack receipts.
    fn wait_for(&mut self, pending: PendingCommit, receipts: Receipts, permit: Option<OwnedSemaphorePermit>) {
        let is_awaited = !receipts.frames.is_empty();
        let permit = permit.filter(|_| is_awaited);
        match self.waiting.back_mut() {
            Some(last) if last.receipts.frames.is_empty() || last.pending.shares_commit_with(&pending) => {
                last.pending.add(pending);
                last.receipts.append(receipts);
                merge(&mut last.permit, permit);
            }
            _ => self.waiting.push_back(WaitingFrames { pending, receipts, permit }),
        }
        if is_awaited {
            self.hurry();
        }
    }

    fn hurry(&self) {
        self.waiting.back().inspect(|last| last.pending.hurry());
    }

    /// Stops accepting commands and expedites the last commit, because the client, a shutdown or a drain is waiting for
    /// the session to close.
    fn close(&mut self) {
        self.closing = true;
        self.hurry();
    }

    /// Handles the result of the oldest pending commit by writing its receipts or an ERROR.
    fn settle(&mut self, settled: Result<(), CommitError>) -> Result<(), CommitError> {
        let Some(WaitingFrames { receipts, permit, .. }) = self.waiting.pop_front() else {
            return Ok(());
        };
        match &settled {
            Ok(()) => self.write(self.coded(receipts.frames), permit),
            Err(error) => {
                let refusal = Refusal::NotCommitted(error.to_string()).to_string();
                encode::error(self.version, &refusal, receipts.first.as_deref(), &[], &mut self.out);
            }
        }
        settled
    }

    /// Dictionary-encodes `frames` if the client has sent encoded frames itself. Each frame contains NUL only as its
    /// terminator.
    fn coded(&self, frames: Vec<u8>) -> Vec<u8> {
        let Some(mut code) = self.code.as_ref().map(|code| code.lock()).filter(|code| code.has_received())
        else {
            return frames;
        };
        let mut coded = Vec::new();
        for frame in frames.trim_ascii_end().split_inclusive(|&byte| byte == 0) {
            code.put(frame.trim_ascii_start(), &mut coded);
        }
        coded
    }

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
            let written = write_all(&mut self.writer, &self.out, self.write_time).await;
            match written {
                Some(Ok(())) => {
                    self.written_at = Instant::now();
                    for delivery in self.done.drain(..) {
                        if delivery.confirm().is_err() {
                            // The spool is closed, and the process is about to exit.
                            break;
                        }
                    }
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

    /// Returns when the next heartbeat is due. It is sent after half the interval, to tolerate small delays.
    fn beat_due(&self) -> Option<Instant> {
        self.beat.filter(|_| self.heard).map(|interval| self.written_at + interval / 2)
    }
}

/// Waits until the commit of the oldest entry succeeds or fails, forever if there is no entry.
async fn settled(foremost: Option<&WaitingFrames>) -> Result<(), CommitError> {
    match foremost {
        Some(waiting) => waiting.pending.settled().await,
        None => pending().await,
    }
}

async fn until(due: Option<Instant>) {
    match due {
        Some(due) => sleep_until(due).await,
        None => pending().await,
    }
}

fn merge(permit: &mut Option<OwnedSemaphorePermit>, more: Option<OwnedSemaphorePermit>) {
    match (permit.as_mut(), more) {
        (Some(permit), Some(more)) => permit.merge(more),
        (None, more) => *permit = more,
        (Some(_), None) => {}
    }
}
