//! The result of validating lines, and operations that rename, drop or reject lines afterwards.

use super::{LINE_BYTES_MAX, Reason, secrets};

/// The number of rejected lines that a [`Checked`] keeps. Further lines are only counted, so that garbage input uses no
/// memory.
pub const REFUSED_KEPT_MAX: usize = 100;
/// A low estimate of the average line length, used to size buffers.
const USUAL_LINE_BYTES_MIN: usize = 32;

/// The valid lines in canonical form, and the rejected lines. Callers reuse it across reads.
#[derive(Debug, Default)]
pub struct Checked {
    /// LF-terminated `name value timestamp` lines. Callers may move the buffer out, but must modify it only through
    /// `revise`.
    pub lines: Vec<u8>,
    /// One entry per valid line, which avoids scanning for the names again.
    lengths: Vec<Lengths>,
    /// The router's output buffers, one per link set.
    pub sorted: Vec<Vec<u8>>,
    /// The minimum and maximum timestamp of the valid lines, in whole seconds since the Unix epoch.
    pub timestamps: Option<(i64, i64)>,
    /// Whether any line had no timestamp and was given the current time.
    pub has_timeless: bool,
    /// The first [`REFUSED_KEPT_MAX`] rejected lines.
    pub refused: Vec<Refused>,
    /// The number of further rejected lines per reason, in the order of [`Reason::ALL`]. `nan` lines are counted only
    /// here.
    pub refused_only_counted: [u32; Reason::ALL.len()],
}

/// A rejected line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Refused {
    /// Why the line was rejected.
    pub reason: Reason,
    /// The line without its line ending, truncated to [`LINE_BYTES_MAX`].
    pub line: Vec<u8>,
}

/// The length of a line's name, and of the whole line including LF.
#[derive(Debug, Clone, Copy)]
struct Lengths {
    name: u16,
    line: u16,
}

/// A change to a line that has already passed validation.
#[derive(Debug)]
pub enum Revision<'n> {
    /// Rename the metric. The line is rejected if the new name makes it invalid.
    Named(&'n [u8]),
    /// Drop the line without a dead letter.
    Dropped,
    /// Reject the line for this reason.
    Refused(Reason),
}

impl Checked {
    /// Preallocates space for `bytes` bytes of lines.
    pub fn with_capacity(bytes: usize) -> Self {
        let lengths = Vec::with_capacity(bytes / USUAL_LINE_BYTES_MIN + 1);
        Self { lines: Vec::with_capacity(bytes), lengths, ..Self::default() }
    }

    /// Shrinks the buffers to the capacity needed for `bytes` bytes of lines.
    pub fn shrink_to(&mut self, bytes: usize) {
        self.lines.shrink_to(bytes);
        self.lengths.shrink_to(bytes / USUAL_LINE_BYTES_MIN);
        if self.sorted.iter().map(Vec::capacity).sum::<usize>() > bytes {
            self.sorted.clear();
        }
    }

    /// Returns the number of valid lines.
    pub fn count(&self) -> u32 {
        u32::try_from(self.lengths.len()).unwrap_or(u32::MAX)
    }

    /// Returns the names of the valid lines, including tags.
    pub fn names(&self) -> impl ExactSizeIterator<Item = &[u8]> + Clone {
        self.split_lines().map(|(name, _)| name)
    }

    /// Returns each valid line, split into the name and the rest.
    pub fn split_lines(&self) -> impl ExactSizeIterator<Item = (&[u8], &[u8])> + Clone {
        let mut rest = &self.lines[..];
        self.lengths.iter().map(move |lengths| {
            let line;
            (line, rest) = rest.split_at(lengths.line.into());
            line.split_at(lengths.name.into())
        })
    }

    /// Applies `revisions`, which must be in ascending line order. Unchanged lines between them are copied in bulk.
    pub fn revise<'n>(&mut self, revisions: impl IntoIterator<Item = (usize, Revision<'n>)>) {
        let old = std::mem::take(&mut self.lines);
        // The line `next` begins at `end`. The bytes before `copied` are done.
        let (mut next, mut end, mut copied) = (0, 0, 0);
        let mut has_gaps = false;
        for (number, revision) in revisions {
            let start = end + self.lengths[next..number].iter().map(|it| usize::from(it.line)).sum::<usize>();
            (next, end) = (number + 1, start + usize::from(self.lengths[number].line));
            let rest = &old[start + usize::from(self.lengths[number].name)..end];
            if copied == 0 {
                self.lines.reserve(old.capacity());
            }
            self.lines.extend_from_slice(&old[copied..start]);
            let lengths = self.follow(revision, &old[start..end], rest);
            self.lengths[number] = lengths;
            let is_gone = lengths.line == 0;
            copied = if is_gone { end } else { end - rest.len() };
            has_gaps |= is_gone;
        }
        if copied == 0 {
            self.lines = old;
        } else {
            self.lines.extend_from_slice(&old[copied..]);
        }
        if has_gaps {
            self.lengths.retain(|lengths| lengths.line > 0);
        }
    }

    /// Renames every line. `write` appends the new name for an old one. Lines that become invalid are rejected.
    pub fn rename_all(&mut self, write: impl Fn(&[u8], &mut Vec<u8>)) {
        let (old, mut lengths) = (std::mem::take(&mut self.lines), std::mem::take(&mut self.lengths));
        self.lines.reserve(old.len() + old.len() / 4);
        let mut unread = &old[..];
        lengths.retain_mut(|lengths| {
            let (line, start);
            ((line, unread), start) = (unread.split_at(lengths.line.into()), self.lines.len());
            let (name, rest) = line.split_at(lengths.name.into());
            write(name, &mut self.lines);
            if let Some(reason) = fault_of_new_name(&self.lines[start..], rest) {
                self.lines.truncate(start);
                self.refuse(reason, line.trim_ascii_end());
                return false;
            }
            *lengths = Lengths::new(self.lines.len() - start, self.lines.len() - start + rest.len());
            self.lines.extend_from_slice(rest);
            true
        });
        self.lengths = lengths;
    }

    /// Applies a `revision` to `line`, appending the new name if there is one. Returns the line's new lengths. `rest`
    /// is the part after the name.
    #[inline]
    fn follow(&mut self, revision: Revision<'_>, line: &[u8], rest: &[u8]) -> Lengths {
        let reason = match revision {
            Revision::Named(name) => match fault_of_new_name(name, rest) {
                Some(reason) => reason,
                None => {
                    self.lines.extend_from_slice(name);
                    return Lengths::new(name.len(), name.len() + rest.len());
                }
            },
            Revision::Dropped => return Lengths::new(0, 0),
            Revision::Refused(reason) => reason,
        };
        self.refuse(reason, line.trim_ascii_end());
        Lengths::new(0, 0)
    }

    /// Clears the results and keeps the allocated memory.
    pub fn clear(&mut self) {
        self.lines.clear();
        self.lengths.clear();
        self.timestamps = None;
        self.has_timeless = false;
        self.refused.clear();
        self.refused_only_counted = Default::default();
    }

    /// Whether there was no line at all.
    pub fn is_empty(&self) -> bool {
        self.line_count() == 0
    }

    /// Returns the total number of lines: valid, rejected and `nan`.
    pub fn line_count(&self) -> u64 {
        u64::from(self.count()) + self.refused_count() + self.nan_count()
    }

    /// Returns the number of rejected lines, whether kept or only counted.
    pub fn refused_count(&self) -> u64 {
        let only_counted: u64 = self.refused_only_counted.iter().copied().map(u64::from).sum();
        self.refused.len() as u64 + only_counted - self.nan_count()
    }

    /// How many lines had the value `nan`.
    pub fn nan_count(&self) -> u64 {
        u64::from(self.refused_only_counted[Reason::Nan as usize])
    }

    /// Adds a rejected line.
    pub fn refuse(&mut self, reason: Reason, line: &[u8]) {
        if self.refused.len() < REFUSED_KEPT_MAX && reason != Reason::Nan {
            let line = line[..line.len().min(LINE_BYTES_MAX)].to_vec();
            self.refused.push(Refused { reason, line });
        } else {
            self.refused_only_counted[reason as usize] += 1;
        }
    }

    /// Adds a rejected line that is not a metric. It may be arbitrary text, so secrets in it are redacted.
    pub(super) fn refuse_text(&mut self, reason: Reason, line: &[u8]) {
        let kept = self.refused.len();
        self.refuse(reason, line);
        if let Some(refused) = self.refused.get_mut(kept) {
            secrets::hide(&mut refused.line);
        }
    }

    /// Keeps the first `kept` rejected lines and only counts the others.
    pub fn keep_refused(&mut self, kept: usize) {
        for refused in self.refused.drain(kept.min(self.refused.len())..) {
            self.refused_only_counted[refused.reason as usize] += 1;
        }
    }

    /// Records a valid line.
    pub(super) fn note(&mut self, name_bytes: usize, line_bytes: usize, timestamp: i64) {
        self.lengths.push(Lengths::new(name_bytes, line_bytes));
        let (earliest, latest) = self.timestamps.unwrap_or((timestamp, timestamp));
        self.timestamps = Some((earliest.min(timestamp), latest.max(timestamp)));
    }
}

/// Returns why a rule's new `name` makes a line invalid, if it does. `rest` is the part of the line after the name.
#[inline]
pub fn fault_of_new_name(name: &[u8], rest: &[u8]) -> Option<Reason> {
    match name.first() {
        None | Some(b';') => Some(Reason::Name),
        Some(_) => (name.len() + rest.len() > LINE_BYTES_MAX + 1).then_some(Reason::TooLong),
    }
}

impl Lengths {
    #[expect(clippy::cast_possible_truncation, reason = "no valid line is longer than `LINE_BYTES_MAX`")]
    fn new(name: usize, line: usize) -> Self {
        Self { name: name as u16, line: line as u16 }
    }
}
