//! Writes to the client: RECEIPTs, replies, MESSAGEs and heart-beats. Each RECEIPT leaves once the lines of
//! its frame are on disk, in the order of the frames. Replies need not wait for the disk. Frames that are
//! ready together are written together.

use std::collections::VecDeque;
use std::future::pending;
use std::time::Duration;

use forwarder::stomp::Version;
use futures_util::FutureExt;
use tokio::io::AsyncWriteExt;
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio::time::{Instant, sleep_until, timeout};

use crate::ingest::intake::PendingCommit;
use crate::spool::{CommitError, Delivery};

use super::decode::SharedCode;
use super::encode;
use super::refusal::Refusal;
use super::session::Receipts;
use super::writer::{Writer, write_all};

/// A command from the reading side.
#[derive(Debug)]
pub(super) enum WriteCommand {
    /// The session is open and speaks `version`. Send a heart-beat at least every `beat`.
    Open { version: Version, beat: Option<Duration>, code: Option<SharedCode> },
    /// Write at once.
    Now(Vec<u8>),
    /// Write at once, and then confirm `done`: the subscriber has the batch, and the spool may delete it.
    Message { frame: Vec<u8>, is_for_code: bool, done: Option<Delivery> },
    /// Write once the lines of the pending are on disk.
    AfterCommit(PendingCommit, Receipts),
    /// Write once everything before it has been written, and then nothing more.
    Last(Vec<u8>),
}

/// A command, and the permit for the bytes that it holds. The permit is released once they are written.
/// Commands are boxed, because each of thousands of sessions has a channel with room for 32.
#[derive(Debug)]
pub(super) struct QueuedCommand {
    pub(super) command: WriteCommand,
    pub(super) permit: Option<OwnedSemaphorePermit>,
}

/// How the writing side ended.
#[derive(Debug)]
pub(super) enum WriterEnd {
    /// Every command was carried out. If the client is gone, its lines are on disk all the same.
    Done,
    /// Some lines are not on disk. The client was sent an ERROR that says so.
    NotCommitted(CommitError),
    /// The client does not read.
    NotRead,
}

/// The writing side of a session.
#[derive(Debug)]
pub(super) struct SessionWriter<W> {
    writer: W,
    write_time: Duration,
    version: Version,
    beat: Option<Duration>,
    /// `None` unless the client takes coded frames. Frames are coded in the order in which they leave.
    code: Option<SharedCode>,
    written_at: Instant,
    /// `false` once a write has failed. The lines of the client are committed all the same.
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

/// Frames that wait for a commit. Without a pending, they wait only for the frames before them.
#[derive(Debug)]
struct WaitingFrames {
    pending: Option<PendingCommit>,
    receipts: Receipts,
    permit: Option<OwnedSemaphorePermit>,
}

impl<W: Writer> SessionWriter<W> {
    /// Writes to `writer`, and gives the client `write_time` to read it. The time does not count while bytes leave.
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

    /// Carries out the commands until there are no more, then ends the stream.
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
            // An error means that the client is gone, and there is nobody to tell.
            drop(timeout(self.write_time, self.writer.stream().shutdown()).await);
            failed.map_or(WriterEnd::Done, WriterEnd::NotCommitted)
        }
    }

    fn take(&mut self, queued: Option<Box<QueuedCommand>>) {
        let Some(queued) = queued else {
            self.closing = true;
            return;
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
                let receipts = Receipts { frames, first: None };
                self.waiting.push_back(WaitingFrames { pending: None, receipts, permit });
                self.closing = true;
            }
        }
    }

    /// Adds receipts that wait for a commit. Receipts for the same commit wait together.
    fn wait_for(&mut self, pending: PendingCommit, receipts: Receipts, permit: Option<OwnedSemaphorePermit>) {
        match self.waiting.back_mut() {
            Some(WaitingFrames { pending: Some(last), receipts: before, permit: before_permit })
                if last.shares_commit_with(&pending) =>
            {
                before.append(receipts);
                merge(before_permit, permit);
            }
            _ => self.waiting.push_back(WaitingFrames { pending: Some(pending), receipts, permit }),
        }
    }

    /// Takes the result of the first commit that is waited for, and writes its receipts or an ERROR.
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

    /// Codes `frames` if the client has sent coded ones. None of them has a NUL before its end.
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

    /// Writes the frames that are ready. Returns `false` if the client does not read.
    async fn flush(&mut self) -> bool {
        if self.heard && !self.out.is_empty() {
            let written = write_all(&mut self.writer, &self.out, self.write_time).await;
            match written {
                Some(Ok(())) => {
                    self.written_at = Instant::now();
                    for delivery in self.done.drain(..) {
                        if delivery.confirm().is_err() {
                            // The spool is closed, and the process is about to end.
                            break;
                        }
                    }
                }
                // The reading side will notice it too, after the data that came before.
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

    /// When the next heart-beat is due: after half the interval, so that a small delay does no harm.
    fn beat_due(&self) -> Option<Instant> {
        self.beat.filter(|_| self.heard).map(|interval| self.written_at + interval / 2)
    }
}

/// Waits until the first waiting frames may leave, or their commit has failed; for ever if there are none.
async fn settled(foremost: Option<&WaitingFrames>) -> Result<(), CommitError> {
    match foremost {
        Some(WaitingFrames { pending: Some(pending), .. }) => pending.committed().await,
        Some(WaitingFrames { pending: None, .. }) => Ok(()),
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
