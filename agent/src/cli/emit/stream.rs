//! Streams lines from standard input. Each line is validated before it is sent, so an invalid line is reported locally
//! and does not affect the others.

use std::fmt;
use std::io::{self, Read};

use anyhow::{Result, anyhow, ensure};
use forwarder::Clock;
use line::unfinished::Unfinished;
use line::{Checked, Reason, Refused};
use tokio::sync::mpsc;
use topology::text::Visible;

use crate::cli::emit::producer::Producer;

/// Read buffer size.
const READ_BYTES: usize = 64 * 1024;
/// Maximum number of reads queued for sending.
const READS_WAITING: usize = 4;
/// Maximum length of a rejected line quoted in an error.
const QUOTED_BYTES_MAX: usize = 80;
/// The name, the value and the timestamp.
const FIELDS_WITH_TIMESTAMP: usize = 3;

/// Counts of the lines read, accepted and rejected.
#[derive(Debug, Default)]
pub(super) struct LineCounts {
    read: u64,
    taken: u64,
    /// Lines that passed local validation but were rejected by the agent.
    refused_there: u64,
    /// Lines that failed local validation, in the order of [`Reason::ALL`].
    refused: [u64; Reason::ALL.len()],
    first_refused: Option<Refused>,
}

/// Sends all lines of `input`, prepending `prefix` to each name. Returns `Ok` if all were accepted, ignoring lines with
/// the value `nan`. If the session closes early, unacknowledged lines may still have been accepted.
pub(super) async fn stream(
    mut producer: Producer,
    prefix: Option<&str>,
    clock: &Clock,
    input: impl Read + Send + 'static,
) -> Result<LineCounts> {
    let (chunk_sender, mut chunks) = mpsc::channel(READS_WAITING);
    // Use a detached thread: a runtime may join its own threads at shutdown, and this one can block on input.
    std::thread::spawn(move || read_all(input, &chunk_sender));

    let mut sender = LineSender { prefix, ..LineSender::default() };
    let result = sender.send_all(&mut chunks, &mut producer, clock).await;
    let counts = LineCounts { taken: producer.taken, refused_there: producer.refused, ..sender.counts };
    result.map_err(|cause| anyhow!("{counts}: {cause}"))?;

    producer.leave().await;
    ensure!(counts.taken + counts.nan() >= counts.read, "{counts}");
    Ok(counts)
}

fn read_all(mut input: impl Read, chunks: &mpsc::Sender<io::Result<Vec<u8>>>) {
    let mut buffer = vec![0; READ_BYTES];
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
struct LineSender<'a> {
    prefix: Option<&'a str>,
    unfinished: Unfinished,
    /// Whether the last whole line had a timestamp.
    has_timestamps: bool,
    counts: LineCounts,
}

impl LineSender<'_> {
    /// Sends the lines from `chunks`. If the input fails, the lines before the error still get their receipts.
    async fn send_all(
        &mut self,
        chunks: &mut mpsc::Receiver<io::Result<Vec<u8>>>,
        producer: &mut Producer,
        clock: &Clock,
    ) -> Result<()> {
        let input_result = loop {
            tokio::select! {
                chunk = chunks.recv(), if producer.has_room() => match chunk {
                    Some(Ok(bytes)) => self.send_chunk(&bytes, producer, clock),
                    Some(Err(error)) => break Err(anyhow!("cannot read standard input: {error}")),
                    None => break Ok(()),
                },
                receipt = producer.receipt() => receipt?,
            }
        };

        self.send_last_line(producer, clock);
        producer.all_answered().await?;
        input_result
    }

    /// Sends the lines that `chunk` completes.
    fn send_chunk(&mut self, chunk: &[u8], producer: &mut Producer, clock: &Clock) {
        let now_seconds = clock.now_seconds();
        let mut bytes = Vec::new();
        self.unfinished.continue_in(&mut bytes);
        bytes.extend_from_slice(chunk);

        let mut validated = Checked::default();
        self.unfinished.check(&bytes, now_seconds, &mut validated);

        // Find the last whole line that is not blank.
        let whole_lines = bytes.rsplit(|byte| *byte == b'\n').skip(1);
        if let Some(field_count) = whole_lines.map(line::field_count).find(|count| *count > 0) {
            self.has_timestamps = field_count == FIELDS_WITH_TIMESTAMP;
        }

        self.send_validated(validated, producer, now_seconds);
    }

    /// Sends the partial line that remains at the end of the input.
    fn send_last_line(&mut self, producer: &mut Producer, clock: &Clock) {
        let now_seconds = clock.now_seconds();
        let last_line = self.unfinished.finish();

        // The last line needs no LF, but counts as truncated if it has no timestamp and the previous line had one.
        let mut validated = Checked::default();
        if self.has_timestamps {
            line::check_last(&last_line, now_seconds, &mut validated);
        } else {
            line::check(&last_line, now_seconds, &mut validated);
        }

        self.send_validated(validated, producer, now_seconds);
    }

    fn send_validated(&mut self, mut validated: Checked, producer: &mut Producer, now_seconds: i64) {
        self.counts.read += validated.line_count();
        self.counts.add_refused(&validated);

        if let Some(prefix) = self.prefix {
            validated = prefixed(prefix, &validated.lines, now_seconds);
            self.counts.add_refused(&validated);
        }

        producer.send(&validated.lines);
    }
}

/// Prepends `prefix` to each of the validated `lines` and revalidates them, because a line may now be too long.
fn prefixed(prefix: &str, lines: &[u8], now_seconds: i64) -> Checked {
    let mut body = Vec::with_capacity(lines.len() * 2);
    for line in lines.split_inclusive(|byte| *byte == b'\n') {
        body.extend_from_slice(prefix.as_bytes());
        body.push(b'.');
        body.extend_from_slice(line);
    }

    let mut validated = Checked::default();
    line::check(&body, now_seconds, &mut validated);
    validated
}

impl LineCounts {
    /// The number of lines with the value `nan`, which do not count as an error.
    fn nan(&self) -> u64 {
        self.refused[Reason::Nan as usize]
    }

    fn add_refused(&mut self, validated: &Checked) {
        for rejection in &validated.refused {
            self.refused[rejection.reason as usize] += 1;
            self.first_refused.get_or_insert_with(|| rejection.clone());
        }
        for (count, increment) in self.refused.iter_mut().zip(validated.refused_only_counted) {
            *count += u64::from(increment);
        }
    }
}

impl fmt::Display for LineCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "accepted {} of {}", self.taken, self.read)?;
        if self.nan() > 0 {
            write!(f, ", skipped {} nan", self.nan())?;
        }
        if self.refused_there > 0 {
            write!(
                f,
                ", {} rejected by the agent (see `packetboat spool dead-letters` on its host)",
                self.refused_there
            )?;
        }

        let Some(first) = &self.first_refused else {
            return Ok(());
        };
        write!(f, ", rejected {}", self.refused.iter().sum::<u64>() - self.nan())?;

        let mut separator = " (";
        for (reason, count) in Reason::ALL.iter().zip(self.refused) {
            if count > 0 && *reason != Reason::Nan {
                write!(f, "{separator}{} {count}", reason.as_str())?;
                separator = ", ";
            }
        }

        let excerpt = &first.line[..first.line.len().min(QUOTED_BYTES_MAX)];
        write!(f, "), first \"{}\"", Visible(excerpt))?;
        if let Some(hint) = line::hint(first.reason.as_str(), &first.line) {
            write!(f, ": {hint}")?;
        }
        Ok(())
    }
}
