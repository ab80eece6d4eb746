//! The result of validating lines, and operations that rename, drop or reject lines afterwards.

use topology::exporter_label::omit_original_labels;

use super::{MAX_LINE_BYTES, RejectionReason, secrets};

/// The number of rejected lines that a [`ValidatedLines`] keeps. Further lines are only counted, so that garbage input
/// uses no memory.
pub const MAX_LISTED_REJECTIONS: usize = 100;
/// A low estimate of the average line length, used to size buffers.
const ESTIMATED_LINE_BYTES: usize = 32;

/// The valid lines in canonical form, and the rejected lines. Callers reuse it across reads.
#[derive(Debug, Default)]
pub struct ValidatedLines {
    /// LF-terminated `name value timestamp` lines. Callers may move the buffer out, but must modify it only through
    /// [`Self::apply_revisions`] or [`Self::rename_all`].
    pub text: Vec<u8>,
    /// One entry per valid line, which avoids scanning for the names again.
    lengths: Vec<NameAndLineLength>,
    /// The router's output buffers, one per link set.
    pub routed_lines: Vec<Vec<u8>>,
    /// The minimum and maximum timestamp of the valid lines, in whole seconds since the Unix epoch.
    pub timestamps: Option<(i64, i64)>,
    /// The latest timestamp that was given to a line without one.
    pub default_timestamp: Option<i64>,
    /// Whether this node generated the lines, which exempts them from the series limit.
    pub is_generated: bool,
    /// The first [`MAX_LISTED_REJECTIONS`] rejected lines.
    pub rejected: Vec<RejectedLine>,
    /// The number of further rejected lines per reason, in the order of [`RejectionReason::ALL`]. `nan` lines are
    /// counted only here.
    pub unlisted_rejection_counts: [u32; RejectionReason::ALL.len()],
    /// The name in the last `nan` line, if there is one.
    pub last_nan_name: Vec<u8>,
}

/// A rejected line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RejectedLine {
    /// Why the line was rejected.
    pub reason: RejectionReason,
    /// The line without its line ending, truncated to [`MAX_LINE_BYTES`].
    pub line: Vec<u8>,
}

/// The length of a line's name, and of the whole line including LF.
#[derive(Debug, Clone, Copy)]
struct NameAndLineLength {
    name: u16,
    line: u16,
}

impl NameAndLineLength {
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
pub enum LineRevisionAction<'n> {
    /// Rename the metric. The line is rejected if the new name makes it invalid.
    Rename(&'n [u8]),
    /// Drop the line without a dead letter.
    Drop,
    /// Reject the line for this reason.
    Reject(RejectionReason),
}

impl ValidatedLines {
    /// Preallocates space for `bytes` bytes of lines.
    pub fn with_capacity(bytes: usize) -> Self {
        let lengths = Vec::with_capacity(bytes / ESTIMATED_LINE_BYTES + 1);
        Self { text: Vec::with_capacity(bytes), lengths, ..Self::default() }
    }

    /// Shrinks the buffers to the capacity needed for `bytes` bytes of lines.
    pub fn shrink_to(&mut self, bytes: usize) {
        self.text.shrink_to(bytes);
        self.lengths.shrink_to(bytes / ESTIMATED_LINE_BYTES);

        let router_capacity: usize = self.routed_lines.iter().map(Vec::capacity).sum();
        if router_capacity > bytes {
            self.routed_lines.clear();
        }
    }

    /// Returns the number of valid lines.
    pub fn valid_count(&self) -> u32 {
        u32::try_from(self.lengths.len()).unwrap_or(u32::MAX)
    }

    /// Returns the names of the valid lines, including tags.
    pub fn names(&self) -> impl ExactSizeIterator<Item = &[u8]> + Clone {
        self.lines_split_at_name().map(|(name, _)| name)
    }

    /// Returns each valid line, split into the name and the rest.
    pub fn lines_split_at_name(&self) -> impl ExactSizeIterator<Item = (&[u8], &[u8])> + Clone {
        let mut unread_lines = &self.text[..];
        self.lengths.iter().map(move |lengths| {
            let (line, rest) = unread_lines.split_at(lengths.line.into());
            unread_lines = rest;
            line.split_at(lengths.name.into())
        })
    }

    /// Rejects the lines from `first_index` on, unless their name `is_allowed`.
    pub fn reject_forbidden_names(&mut self, first_index: u32, is_allowed: impl Fn(&[u8]) -> bool) {
        let mut revisions = Vec::new();
        for (index, name) in self.names().enumerate().skip(first_index as usize) {
            if !is_allowed(name) {
                revisions.push((index, LineRevisionAction::Reject(RejectionReason::NotAllowed)));
            }
        }
        self.apply_revisions(revisions);
    }

    /// Applies `revisions`, which must be in ascending line order. Unchanged lines between them are copied in bulk.
    pub fn apply_revisions<'n>(
        &mut self,
        revisions: impl IntoIterator<Item = (usize, LineRevisionAction<'n>)>,
    ) {
        let old_lines = std::mem::take(&mut self.text);
        // The index and offset of the line after the last revised line.
        let mut next_index = 0;
        let mut next_offset = 0;
        // The bytes before this offset have been copied or discarded. It is 0 until the first revision.
        let mut copy_start = 0;
        let mut has_removed_lines = false;

        for (index, revision) in revisions {
            let unchanged_bytes: usize = self.lengths[next_index..index]
                .iter()
                .map(|lengths| usize::from(lengths.line))
                .sum();
            let line_start = next_offset + unchanged_bytes;
            let name_end = line_start + usize::from(self.lengths[index].name);
            let line_end = line_start + usize::from(self.lengths[index].line);

            if copy_start == 0 {
                self.text.reserve(old_lines.capacity());
            }
            self.text.extend_from_slice(&old_lines[copy_start..line_start]);

            let line = &old_lines[line_start..line_end];
            let new_lengths = self.apply_revision(revision, line, &old_lines[name_end..line_end]);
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
            self.text = old_lines;
        } else {
            self.text.extend_from_slice(&old_lines[copy_start..]);
        }
        if has_removed_lines {
            self.lengths.retain(|lengths| !lengths.is_removed());
        }
    }

    /// Renames every line. `write_name` gets the old name and the rest of the line, and appends the new name.
    /// Lines that become invalid are rejected.
    pub fn rename_all(&mut self, write_name: impl Fn(&[u8], &[u8], &mut Vec<u8>)) {
        let old_lines = std::mem::take(&mut self.text);
        let mut all_lengths = std::mem::take(&mut self.lengths);
        let expected_growth = old_lines.len() / 4;
        self.text.reserve(old_lines.len() + expected_growth);

        let mut unread_lines = &old_lines[..];
        all_lengths.retain_mut(|lengths| {
            let (line, later_lines) = unread_lines.split_at(lengths.line.into());
            unread_lines = later_lines;
            let (name, rest) = line.split_at(lengths.name.into());

            let start = self.text.len();
            write_name(name, rest, &mut self.text);
            if let Err(reason) = fit_new_name(&mut self.text, start, rest) {
                self.reject(reason, line.trim_ascii_end());
                return false;
            }

            let name_len = self.text.len() - start;
            *lengths = NameAndLineLength::new(name_len, name_len + rest.len());
            self.text.extend_from_slice(rest);
            true
        });

        self.lengths = all_lengths;
    }

    /// Applies a `revision` to `line`, appending the new name if there is one. Returns the line's new lengths. `rest`
    /// is the part after the name.
    #[inline]
    fn apply_revision(
        &mut self,
        revision: LineRevisionAction<'_>,
        line: &[u8],
        rest: &[u8],
    ) -> NameAndLineLength {
        let reason = match revision {
            LineRevisionAction::Rename(name) => {
                let start = self.text.len();
                self.text.extend_from_slice(name);
                match fit_new_name(&mut self.text, start, rest) {
                    Ok(()) => {
                        let name_len = self.text.len() - start;
                        return NameAndLineLength::new(name_len, name_len + rest.len());
                    }
                    Err(reason) => reason,
                }
            }
            LineRevisionAction::Drop => return NameAndLineLength::REMOVED,
            LineRevisionAction::Reject(reason) => reason,
        };

        self.reject(reason, line.trim_ascii_end());
        NameAndLineLength::REMOVED
    }

    /// Clears the results and keeps the allocated memory.
    pub fn clear(&mut self) {
        self.text.clear();
        self.lengths.clear();
        self.timestamps = None;
        self.default_timestamp = None;
        self.is_generated = false;
        self.rejected.clear();
        self.unlisted_rejection_counts = Default::default();
        self.last_nan_name.clear();
    }

    /// Whether there was no line at all.
    pub fn is_empty(&self) -> bool {
        self.total_line_count() == 0
    }

    /// Returns the total number of lines: valid, rejected and `nan`.
    pub fn total_line_count(&self) -> u64 {
        u64::from(self.valid_count()) + self.rejected_count() + self.nan_count()
    }

    /// Returns the number of rejected lines, whether kept or only counted.
    pub fn rejected_count(&self) -> u64 {
        let unlisted_count: u64 = self.unlisted_rejection_counts.iter().copied().map(u64::from).sum();
        self.rejected.len() as u64 + unlisted_count - self.nan_count()
    }

    /// The number of rejected lines for each reason that has any.
    pub fn rejection_counts(&self) -> impl Iterator<Item = (RejectionReason, u64)> {
        let counts =
            RejectionReason::ALL
                .iter()
                .zip(self.unlisted_rejection_counts)
                .map(|(&reason, unlisted)| {
                    let listed = self.rejected.iter().filter(|line| line.reason == reason).count();
                    (reason, listed as u64 + u64::from(unlisted))
                });
        counts.filter(|&(reason, count)| count > 0 && reason != RejectionReason::Nan)
    }

    /// How many lines had the value `nan`.
    pub fn nan_count(&self) -> u64 {
        u64::from(self.unlisted_rejection_counts[RejectionReason::Nan as usize])
    }

    /// Adds a rejected line.
    pub fn reject(&mut self, reason: RejectionReason, line: &[u8]) {
        if reason == RejectionReason::Nan {
            let name = line.trim_ascii_start().split(u8::is_ascii_whitespace).next();
            name.unwrap_or_default().clone_into(&mut self.last_nan_name);
        }

        if self.rejected.len() < MAX_LISTED_REJECTIONS && reason != RejectionReason::Nan {
            let line = line[..line.len().min(MAX_LINE_BYTES)].to_vec();
            self.rejected.push(RejectedLine { reason, line });
        } else {
            self.unlisted_rejection_counts[reason as usize] += 1;
        }
    }

    /// Adds a rejected line that is not a metric. It may be arbitrary text, so secrets in it are redacted.
    pub(super) fn reject_and_redact(&mut self, reason: RejectionReason, line: &[u8]) {
        let index = self.rejected.len();
        self.reject(reason, line);

        // There is no new entry if the line was only counted.
        if let Some(rejection) = self.rejected.get_mut(index) {
            secrets::truncate_at_secret(&mut rejection.line);
        }
    }

    /// Keeps the first `max_count` rejected lines and only counts the others.
    pub fn truncate_rejected(&mut self, max_count: usize) {
        let keep_count = max_count.min(self.rejected.len());
        for rejection in self.rejected.drain(keep_count..) {
            self.unlisted_rejection_counts[rejection.reason as usize] += 1;
        }
    }

    /// Records a valid line.
    pub(super) fn record_valid_line(&mut self, name_bytes: usize, line_bytes: usize, timestamp: i64) {
        self.lengths.push(NameAndLineLength::new(name_bytes, line_bytes));

        let (earliest, latest) = self.timestamps.unwrap_or((timestamp, timestamp));
        self.timestamps = Some((earliest.min(timestamp), latest.max(timestamp)));
    }
}

/// Checks the name that a rule has appended to `text` at `start`, and removes it if it makes the line invalid. `rest`
/// is the part of the line after the name.
#[inline]
pub fn fit_new_name(text: &mut Vec<u8>, start: usize, rest: &[u8]) -> Result<(), RejectionReason> {
    match rename_rejection_reason(&text[start..], rest) {
        None => Ok(()),
        Some(_) => shorten_or_remove_name(text, start, rest),
    }
}

/// The encoded copies of labels do not count against the length limit, so a name that fits without them is kept.
#[cold]
fn shorten_or_remove_name(text: &mut Vec<u8>, start: usize, rest: &[u8]) -> Result<(), RejectionReason> {
    let short_name = omit_original_labels(&String::from_utf8_lossy(&text[start..]));
    text.truncate(start);

    if let Some(reason) = rename_rejection_reason(short_name.as_bytes(), rest) {
        return Err(reason);
    }
    text.extend_from_slice(short_name.as_bytes());
    Ok(())
}

/// Returns why a rule's new `name` makes a line invalid, if it does. `rest` is the part of the line after the name.
#[inline]
pub fn rename_rejection_reason(name: &[u8], rest: &[u8]) -> Option<RejectionReason> {
    // A name that starts with `;` consists only of tags.
    if matches!(name.first(), None | Some(b';')) {
        return Some(RejectionReason::Name);
    }

    // `rest` includes the LF, which does not count against the limit.
    if name.len() + rest.len() > MAX_LINE_BYTES + 1 {
        return Some(RejectionReason::TooLong);
    }
    None
}
