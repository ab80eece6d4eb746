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
    let (reads, mut waiting) = mpsc::channel(READS_WAITING);
    // Use a detached thread: a runtime may join its own threads at shutdown, and this one can block on input.
    std::thread::spawn(move || read_all(input, &reads));
    let mut sender = LineSender { prefix, ..LineSender::default() };
    let sent = sender.send_all(&mut waiting, &mut producer, clock).await;
    let counts = LineCounts { taken: producer.taken, refused_there: producer.refused, ..sender.counts };
    sent.map_err(|cause| anyhow!("{counts}: {cause}"))?;
    producer.leave().await;
    ensure!(counts.taken + counts.nan() >= counts.read, "{counts}");
    Ok(counts)
}

fn read_all(mut input: impl Read, reads: &mpsc::Sender<io::Result<Vec<u8>>>) {
    let mut buffer = vec![0; READ_BYTES];
    loop {
        let read = match input.read(&mut buffer) {
            Ok(0) => return,
            Ok(bytes) => Ok(buffer[..bytes].to_vec()),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            Err(error) => Err(error),
        };
        let end = read.is_err();
        if reads.blocking_send(read).is_err() || end {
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
    /// Sends the lines from `reads`. If the input fails, the lines before the error still get their receipts.
    async fn send_all(
        &mut self,
        reads: &mut mpsc::Receiver<io::Result<Vec<u8>>>,
        producer: &mut Producer,
        clock: &Clock,
    ) -> Result<()> {
        let end = loop {
            tokio::select! {
                read = reads.recv(), if producer.has_room() => match read {
                    Some(Ok(bytes)) => self.send(Some(bytes), producer, clock),
                    Some(Err(error)) => break Err(anyhow!("cannot read standard input: {error}")),
                    None => break Ok(()),
                },
                receipt = producer.receipt() => receipt?,
            }
        };
        self.send(None, producer, clock);
        producer.all_answered().await?;
        end
    }

    /// Sends the complete lines in `read`. `None` means that the input has ended.
    fn send(&mut self, read: Option<Vec<u8>>, producer: &mut Producer, clock: &Clock) {
        let now_seconds = clock.now_seconds();
        let mut checked = Checked::default();
        match read {
            Some(read) => {
                let mut bytes = Vec::new();
                self.unfinished.continue_in(&mut bytes);
                bytes.extend_from_slice(&read);
                self.unfinished.check(&bytes, now_seconds, &mut checked);
                let mut whole_lines = bytes.rsplit(|byte| *byte == b'\n').skip(1).map(line::field_count);
                self.has_timestamps =
                    whole_lines.find(|fields| *fields > 0).map_or(self.has_timestamps, |it| it == 3);
            }
            // The last line needs no LF, but counts as truncated if it has no timestamp and the previous line had one.
            None if self.has_timestamps => {
                line::check_last(&self.unfinished.finish(), now_seconds, &mut checked)
            }
            None => line::check(&self.unfinished.finish(), now_seconds, &mut checked),
        }
        self.counts.read += checked.line_count();
        self.counts.add_refused(&checked);
        if let Some(prefix) = self.prefix {
            checked = prefixed(prefix, &checked.lines, now_seconds);
            self.counts.add_refused(&checked);
        }
        producer.send(&checked.lines);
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
    let mut checked = Checked::default();
    line::check(&body, now_seconds, &mut checked);
    checked
}

impl LineCounts {
    /// The number of lines with the value `nan`, which do not count as an error.
    fn nan(&self) -> u64 {
        self.refused[Reason::Nan as usize]
    }

    fn add_refused(&mut self, checked: &Checked) {
        for refused in &checked.refused {
            self.refused[refused.reason as usize] += 1;
            self.first_refused.get_or_insert_with(|| refused.clone());
        }
        for (count, more) in self.refused.iter_mut().zip(checked.refused_only_counted) {
            *count += u64::from(more);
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
        let is_refused = |(reason, count): &(&Reason, u64)| *count > 0 && **reason != Reason::Nan;
        let by_reason = Reason::ALL.iter().zip(self.refused).filter(is_refused);
        for (place, (reason, count)) in by_reason.enumerate() {
            write!(f, "{}{} {count}", if place == 0 { " (" } else { ", " }, reason.as_str())?;
        }
        write!(f, "), first \"{}\"", Visible(&first.line[..first.line.len().min(QUOTED_BYTES_MAX)]))?;
        line::hint(first.reason.as_str(), &first.line).map_or(Ok(()), |hint| write!(f, ": {hint}"))
    }
}
