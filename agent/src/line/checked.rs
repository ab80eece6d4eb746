//! The result of checking lines, and later changes to it.

use super::{LINE_BYTES_MAX, Reason, secrets};

/// How many refused lines a [`Checked`] keeps. Further ones are only counted, so
/// that garbage costs no memory.
pub const REFUSED_KEPT_MAX: usize = 100;
/// Few senders have shorter lines on average.
const USUAL_LINE_BYTES_MIN: usize = 32;

/// The lines that passed, in the form in which they are stored, and the lines that did not pass. Callers
/// reuse it from read to read.
#[derive(Debug, Default)]
pub struct Checked {
    /// `name value timestamp`, each ended by LF. A caller may take them away, but changes them only through `revise`.
    pub lines: Vec<u8>,
    /// One for each line that passed, so that nobody has to search for the names again.
    lengths: Vec<Lengths>,
    /// The buffers into which a router sorts these lines, one for each set of links.
    pub(crate) sorted: Vec<Vec<u8>>,
    /// Smallest and largest timestamp of the lines that passed, in whole seconds since the Unix epoch.
    pub timestamps: Option<(i64, i64)>,
    /// Whether one of them has got the present time, because it had none.
    pub(crate) has_timeless: bool,
    /// The first [`REFUSED_KEPT_MAX`] lines that did not pass.
    pub refused: Vec<Refused>,
    /// How many more lines did not pass, by reason, in the order of [`Reason::ALL`]. `nan`
    /// lines are counted only here.
    pub refused_only_counted: [u32; Reason::ALL.len()],
}

/// A line that did not pass.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Refused {
    /// Why it did not pass.
    pub reason: Reason,
    /// The line without its line end, cut at [`LINE_BYTES_MAX`].
    pub line: Vec<u8>,
}

/// The bytes of a line's name, and of the whole line with its LF.
#[derive(Debug, Clone, Copy)]
struct Lengths {
    name: u16,
    line: u16,
}

/// A later decision about a line that has passed.
#[derive(Debug)]
pub(crate) enum Revision<'n> {
    /// The line stays, with this name. It is refused if it is no metric with it.
    Named(&'n [u8]),
    /// The line goes without a trace.
    Dropped,
    Refused(Reason),
}

impl Checked {
    /// Has room for lines of so many `bytes`.
    pub(crate) fn with_capacity(bytes: usize) -> Self {
        let lengths = Vec::with_capacity(bytes / USUAL_LINE_BYTES_MIN + 1);
        Self { lines: Vec::with_capacity(bytes), lengths, ..Self::default() }
    }

    /// Frees the memory beyond lines of so many `bytes`.
    pub(crate) fn shrink_to(&mut self, bytes: usize) {
        self.lines.shrink_to(bytes);
        self.lengths.shrink_to(bytes / USUAL_LINE_BYTES_MIN);
        if self.sorted.iter().map(Vec::capacity).sum::<usize>() > bytes {
            self.sorted.clear();
        }
    }

    /// How many lines passed.
    pub fn count(&self) -> u32 {
        u32::try_from(self.lengths.len()).unwrap_or(u32::MAX)
    }

    /// The names of the lines that passed, with their tags.
    pub(crate) fn names(&self) -> impl ExactSizeIterator<Item = &[u8]> + Clone {
        self.split_lines().map(|(name, _)| name)
    }

    /// The same, each with the rest of its line.
    pub(crate) fn split_lines(&self) -> impl ExactSizeIterator<Item = (&[u8], &[u8])> + Clone {
        let mut rest = &self.lines[..];
        self.lengths.iter().map(move |lengths| {
            let line;
            (line, rest) = rest.split_at(lengths.line.into());
            line.split_at(lengths.name.into())
        })
    }

    /// Revises the lines with these rising numbers. The lines between them are copied in one piece.
    pub(crate) fn revise<'n>(&mut self, revisions: impl IntoIterator<Item = (usize, Revision<'n>)>) {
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

    /// Adds the name that the `revision` gives `line`, and returns what the line takes in `lines`. `rest` is its part behind the name.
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

    /// Empties it and keeps its memory.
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

    /// How many lines there were: passed, refused and `nan`.
    pub fn line_count(&self) -> u64 {
        u64::from(self.count()) + self.refused_count() + self.nan_count()
    }

    /// How many lines were refused, kept or only counted.
    pub fn refused_count(&self) -> u64 {
        let only_counted: u64 = self.refused_only_counted.iter().copied().map(u64::from).sum();
        self.refused.len() as u64 + only_counted - self.nan_count()
    }

    /// How many lines had the value `nan`.
    pub fn nan_count(&self) -> u64 {
        u64::from(self.refused_only_counted[Reason::Nan as usize])
    }

    /// Adds a line that did not pass.
    pub fn refuse(&mut self, reason: Reason, line: &[u8]) {
        if self.refused.len() < REFUSED_KEPT_MAX && reason != Reason::Nan {
            let line = line[..line.len().min(LINE_BYTES_MAX)].to_vec();
            self.refused.push(Refused { reason, line });
        } else {
            self.refused_only_counted[reason as usize] += 1;
        }
    }

    /// Adds a line that is no metric. It may be any text, so a secret in it is hidden.
    pub(super) fn refuse_text(&mut self, reason: Reason, line: &[u8]) {
        let kept = self.refused.len();
        self.refuse(reason, line);
        if let Some(refused) = self.refused.get_mut(kept) {
            secrets::hide(&mut refused.line);
        }
    }

    /// Keeps the first `kept` of the refused lines and only counts the others.
    pub fn keep_refused(&mut self, kept: usize) {
        for refused in self.refused.drain(kept.min(self.refused.len())..) {
            self.refused_only_counted[refused.reason as usize] += 1;
        }
    }

    /// Counts a line that passed.
    pub(super) fn note(&mut self, name_bytes: usize, line_bytes: usize, timestamp: i64) {
        self.lengths.push(Lengths::new(name_bytes, line_bytes));
        let (earliest, latest) = self.timestamps.unwrap_or((timestamp, timestamp));
        self.timestamps = Some((earliest.min(timestamp), latest.max(timestamp)));
    }
}

/// Why a line is no metric with a `name` that rules have made. `rest` is its part behind the name.
#[inline]
pub(crate) fn fault_of_new_name(name: &[u8], rest: &[u8]) -> Option<Reason> {
    match name.first() {
        None | Some(b';') => Some(Reason::Name),
        Some(_) => (name.len() + rest.len() > LINE_BYTES_MAX + 1).then_some(Reason::TooLong),
    }
}

impl Lengths {
    #[expect(
        clippy::cast_possible_truncation,
        reason = "no line that passes is longer than `LINE_BYTES_MAX`"
    )]
    fn new(name: usize, line: usize) -> Self {
        Self { name: name as u16, line: line as u16 }
    }
}
