//! Streams lines from standard input. Each line is validated before it is sent, so an invalid line is reported locally
//! and does not affect the others.

use std::fmt;
use std::io::{self, Read};

use anyhow::{Result, anyhow, ensure};
use forwarder::Clock;
use line::partial_line::PartialLine;
use line::{RejectedLine, RejectionReason, ValidatedLines};
use tokio::sync::mpsc;
use topology::text::EscapedBytes;

use crate::cli::emit::producer::EmitStompSession;

/// Read buffer size.
const READ_BUFFER_BYTES: usize = 64 * 1024;
/// Maximum number of reads queued for sending.
const MAX_QUEUED_READS: usize = 4;
/// Maximum length of a rejected line quoted in an error.
const MAX_QUOTED_BYTES: usize = 80;
/// The name, the value and the timestamp.
const FIELDS_WITH_TIMESTAMP: usize = 3;

/// Counts of the lines read, accepted and rejected.
#[derive(Debug, Default)]
pub(super) struct EmitCommandSummary {
    read: u64,
    accepted: u64,
    /// Lines that passed local validation but were rejected by the agent.
    rejected_by_agent: u64,
    /// Lines that failed local validation, in the order of [`RejectionReason::ALL`].
    rejected_locally: [u64; RejectionReason::ALL.len()],
    first_rejection: Option<RejectedLine>,
}

/// Sends all lines of `input`, prepending `prefix` to each name. Returns `Ok` if all were accepted, ignoring lines with
/// the value `nan`. If the session closes early, unacknowledged lines may still have been accepted.
pub(super) async fn stream_lines(
    mut producer: EmitStompSession,
    prefix: Option<&str>,
    clock: &Clock,
    input: impl Read + Send + 'static,
) -> Result<EmitCommandSummary> {
    let (chunk_sender, mut chunks) = mpsc::channel(MAX_QUEUED_READS);
    // Use a detached thread: a runtime may join its own threads at shutdown, and this one can block on input.
    std::thread::spawn(move || read_chunks(input, &chunk_sender));

    let mut sender = StdinLineSender { prefix, ..StdinLineSender::default() };
    let result = sender.send_all(&mut chunks, &mut producer, clock).await;
    let counts = EmitCommandSummary {
        accepted: producer.accepted_lines(),
        rejected_by_agent: producer.rejected_lines,
        ..sender.counts
    };
    result.map_err(|cause| anyhow!("{counts}: {cause}"))?;

    producer.close().await;
    ensure!(counts.accepted + counts.nan_lines() >= counts.read, "{counts}");
    Ok(counts)
}

fn read_chunks(mut input: impl Read, chunks: &mpsc::Sender<io::Result<Vec<u8>>>) {
    let mut buffer = vec![0; READ_BUFFER_BYTES];
    loop {
        let chunk = match input.read(&mut buffer) {
            Ok(0) => return,
            Ok(length) => Ok(buffer[..length].to_vec()),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            Err(error) => Err(error),
        };

        let is_error = chunk.is_err();
        let is_closed = chunks.blocking_send(chunk).is_err();
        if is_closed || is_error {
            return;
        }
    }
}

/// Splits the input into lines, validates them and sends them.
#[derive(Default)]
struct StdinLineSender<'a> {
    prefix: Option<&'a str>,
    partial_line: PartialLine,
    /// Whether the last whole line had a timestamp.
    has_timestamps: bool,
    counts: EmitCommandSummary,
}

impl StdinLineSender<'_> {
    /// Sends the lines from `chunks`. If the input fails, the lines before the error still get their receipts.
    async fn send_all(
        &mut self,
        chunks: &mut mpsc::Receiver<io::Result<Vec<u8>>>,
        producer: &mut EmitStompSession,
        clock: &Clock,
    ) -> Result<()> {
        let input_result = loop {
            tokio::select! {
                chunk = chunks.recv(), if producer.has_capacity() => match chunk {
                    Some(Ok(bytes)) => self.send_chunk(&bytes, producer, clock),
                    Some(Err(error)) => break Err(anyhow!("cannot read standard input: {error}")),
                    None => break Ok(()),
                },
                receipt = producer.wait_for_receipt() => receipt?,
            }
        };

        self.send_last_line(producer, clock);
        producer.wait_for_all_receipts().await?;
        input_result
    }

    /// Sends the lines that `chunk` completes.
    fn send_chunk(&mut self, chunk: &[u8], producer: &mut EmitStompSession, clock: &Clock) {
        let now_seconds = clock.now_seconds();
        let mut bytes = Vec::new();
        self.partial_line.move_into(&mut bytes);
        bytes.extend_from_slice(chunk);

        let mut validated = ValidatedLines::default();
        self.partial_line
            .validate_complete_lines(&bytes, now_seconds, &mut validated);

        // Find the last whole line that is not blank.
        let whole_lines = bytes.rsplit(|byte| *byte == b'\n').skip(1);
        if let Some(field_count) = whole_lines.map(line::field_count).find(|count| *count > 0) {
            self.has_timestamps = field_count == FIELDS_WITH_TIMESTAMP;
        }

        self.send_validated(validated, producer, now_seconds);
    }

    /// Sends the partial line that remains at the end of the input.
    fn send_last_line(&mut self, producer: &mut EmitStompSession, clock: &Clock) {
        let now_seconds = clock.now_seconds();
        let last_line = self.partial_line.take_unterminated_line();

        // The last line needs no LF, but counts as truncated if it has no timestamp and the previous line had one.
        let mut validated = ValidatedLines::default();
        if self.has_timestamps {
            line::validate_unterminated_line(&last_line, now_seconds, &mut validated);
        } else {
            line::validate_lines(&last_line, now_seconds, &mut validated);
        }

        self.send_validated(validated, producer, now_seconds);
    }

    fn send_validated(
        &mut self,
        mut validated: ValidatedLines,
        producer: &mut EmitStompSession,
        now_seconds: i64,
    ) {
        self.counts.read += validated.total_line_count();
        self.counts.record_rejections(&validated);

        if let Some(prefix) = self.prefix {
            validated = prefix_lines(prefix, &validated.text, now_seconds);
            self.counts.record_rejections(&validated);
        }

        producer.queue_lines(&validated.text);
    }
}

/// Prepends `prefix` to each of the validated `lines` and revalidates them, because a line may now be too long.
fn prefix_lines(prefix: &str, lines: &[u8], now_seconds: i64) -> ValidatedLines {
    let mut body = Vec::with_capacity(lines.len() * 2);
    for line in lines.split_inclusive(|byte| *byte == b'\n') {
        body.extend_from_slice(prefix.as_bytes());
        body.push(b'.');
        body.extend_from_slice(line);
    }

    let mut validated = ValidatedLines::default();
    line::validate_lines(&body, now_seconds, &mut validated);
    validated
}

impl EmitCommandSummary {
    /// The number of lines with the value `nan`, which do not count as an error.
    fn nan_lines(&self) -> u64 {
        self.rejected_locally[RejectionReason::Nan as usize]
    }

    fn record_rejections(&mut self, validated: &ValidatedLines) {
        for rejection in &validated.rejected {
            self.rejected_locally[rejection.reason as usize] += 1;
            self.first_rejection.get_or_insert_with(|| rejection.clone());
        }
        for (count, increment) in self
            .rejected_locally
            .iter_mut()
            .zip(validated.unlisted_rejection_counts)
        {
            *count += u64::from(increment);
        }
    }
}

impl fmt::Display for EmitCommandSummary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "accepted {} of {}", self.accepted, self.read)?;
        if self.nan_lines() > 0 {
            write!(f, ", skipped {} nan", self.nan_lines())?;
        }
        if self.rejected_by_agent > 0 {
            write!(
                f,
                ", {} rejected by the agent (see `packetboat spool dead-letters` on its host)",
                self.rejected_by_agent
            )?;
        }

        let Some(first) = &self.first_rejection else {
            return Ok(());
        };
        write!(f, ", rejected {}", self.rejected_locally.iter().sum::<u64>() - self.nan_lines())?;

        let mut separator = " (";
        for (reason, count) in RejectionReason::ALL.iter().zip(self.rejected_locally) {
            if count > 0 && *reason != RejectionReason::Nan {
                write!(f, "{separator}{} {count}", reason.as_str())?;
                separator = ", ";
            }
        }

        let excerpt = &first.line[..first.line.len().min(MAX_QUOTED_BYTES)];
        write!(f, "), first \"{}\"", EscapedBytes(excerpt))?;
        if let Some(hint) = line::rejection_hint(first.reason.as_str(), &first.line) {
            write!(f, ": {hint}")?;
        }
        Ok(())
    }
}
