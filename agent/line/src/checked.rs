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

impl Lengths {
    /// Marks a line that was dropped or rejected.
    const REMOVED: Self = Self { name: 0, line: 0 };

    #[expect(clippy::cast_possible_truncation, reason = "no valid line exceeds the line length limit")]
    fn new(name: usize, line: usize) -> Self {
        Self { name: name as u16, line: line as u16 }
    }

    fn is_removed(self) -> bool {
        self.line == 0
    }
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

        let router_capacity: usize = self.sorted.iter().map(Vec::capacity).sum();
        if router_capacity > bytes {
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
        let mut unread_lines = &self.lines[..];
        self.lengths.iter().map(move |lengths| {
            let (line, rest) = unread_lines.split_at(lengths.line.into());
            unread_lines = rest;
            line.split_at(lengths.name.into())
        })
    }

    /// Applies `revisions`, which must be in ascending line order. Unchanged lines between them are copied in bulk.
    pub fn revise<'n>(&mut self, revisions: impl IntoIterator<Item = (usize, Revision<'n>)>) {
        let old_lines = std::mem::take(&mut self.lines);
        // The index and offset of the line after the last revised line.
        let mut next_index = 0;
        let mut next_offset = 0;
        // The bytes before this offset have been copied or discarded. It is 0 until the first revision.
        let mut copy_start = 0;
        let mut has_removed_lines = false;

        for (index, revision) in revisions {
            let unchanged_bytes: usize =
                self.lengths[next_index..index].iter().map(|lengths| usize::from(lengths.line)).sum();
            let line_start = next_offset + unchanged_bytes;
            let name_end = line_start + usize::from(self.lengths[index].name);
            let line_end = line_start + usize::from(self.lengths[index].line);

            if copy_start == 0 {
                self.lines.reserve(old_lines.capacity());
            }
            self.lines.extend_from_slice(&old_lines[copy_start..line_start]);

            let line = &old_lines[line_start..line_end];
            let new_lengths = self.follow(revision, line, &old_lines[name_end..line_end]);
            self.lengths[index] = new_lengths;
            if new_lengths.is_removed() {
                has_removed_lines = true;
                copy_start = line_end;
            } else {
                // The value and the timestamp are part of the next bulk copy.
                copy_start = name_end;
            }

            next_index = index + 1;
            next_offset = line_end;
        }

        if copy_start == 0 {
            self.lines = old_lines;
        } else {
            self.lines.extend_from_slice(&old_lines[copy_start..]);
        }
        if has_removed_lines {
            self.lengths.retain(|lengths| !lengths.is_removed());
        }
    }

    /// Renames every line. `write_name` appends the new name for an old one. Lines that become invalid are rejected.
    pub fn rename_all(&mut self, write_name: impl Fn(&[u8], &mut Vec<u8>)) {
        let old_lines = std::mem::take(&mut self.lines);
        let mut all_lengths = std::mem::take(&mut self.lengths);
        let expected_growth = old_lines.len() / 4;
        self.lines.reserve(old_lines.len() + expected_growth);

        let mut unread_lines = &old_lines[..];
        all_lengths.retain_mut(|lengths| {
            let (line, later_lines) = unread_lines.split_at(lengths.line.into());
            unread_lines = later_lines;
            let (name, rest) = line.split_at(lengths.name.into());

            let start = self.lines.len();
            write_name(name, &mut self.lines);
            if let Some(reason) = fault_of_new_name(&self.lines[start..], rest) {
                self.lines.truncate(start);
                self.refuse(reason, line.trim_ascii_end());
                return false;
            }

            let name_len = self.lines.len() - start;
            *lengths = Lengths::new(name_len, name_len + rest.len());
            self.lines.extend_from_slice(rest);
            true
        });

        self.lengths = all_lengths;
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
            Revision::Dropped => return Lengths::REMOVED,
            Revision::Refused(reason) => reason,
        };

        self.refuse(reason, line.trim_ascii_end());
        Lengths::REMOVED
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
        let unlisted_count: u64 = self.refused_only_counted.iter().copied().map(u64::from).sum();
        self.refused.len() as u64 + unlisted_count - self.nan_count()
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
        let index = self.refused.len();
        self.refuse(reason, line);

        // There is no new entry if the line was only counted.
        if let Some(rejection) = self.refused.get_mut(index) {
            secrets::hide_secret(&mut rejection.line);
        }
    }

    /// Keeps the first `max_count` rejected lines and only counts the others.
    pub fn keep_refused(&mut self, max_count: usize) {
        let keep_count = max_count.min(self.refused.len());
        for rejection in self.refused.drain(keep_count..) {
            self.refused_only_counted[rejection.reason as usize] += 1;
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
    // A name that starts with `;` consists only of tags.
    if matches!(name.first(), None | Some(b';')) {
        return Some(Reason::Name);
    }

    // `rest` includes the LF, which does not count against the limit.
    if name.len() + rest.len() > LINE_BYTES_MAX + 1 {
        return Some(Reason::TooLong);
    }
    None
}
