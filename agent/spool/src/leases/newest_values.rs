//! Makes the newest value of a point win after a catch-up.
//!
//! Graphite keeps the last value that it reads for a point. A sender that updates a daily total, for example, has an
//! older value in the backlog, which arrives after the fresh one. A link therefore remembers the lines that overtake
//! its backlog, if the backlog may have their timestamps. Those that it does overwrite are sent again once it is delivered.
//!
//! Two kinds of value are missed: one that the link had sent before the backlog formed, as before a purge of the
//! broker's queue, and one that overtakes more than `MAX_RECENT_BYTES` of backlog at a broker or a consumer.

use std::collections::{HashMap, VecDeque};
use std::hash::BuildHasher as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use foldhash::quality::FixedState;
use forwarder::batch::{MAX_BATCH_RAW_BYTES, name_and_timestamp};
use forwarder::durable_file::FileReplacement;
use forwarder::{Batch, BatchEncoding, Lane};
use serde::{Deserialize, Serialize};

use crate::ids::{BatchRowId, LinkRowId};
use crate::tables::backlog_sample::SampledBatch;
use crate::tables::held::ReplayCopy;
use crate::{Spool, SpoolLink};

/// Bounds the memory and the file of a link.
const MAX_POINTS: usize = 20_000;
/// A line whose timestamp is this close to the present is rarely updated. Such lines may use only a part of the table.
const CURRENT_TIMESTAMP_SECONDS: i64 = 120;
const MAX_CURRENT_POINTS: usize = MAX_POINTS / 4;
/// About this much of a backlog can be on its way, where fresh lines may still overtake it.
const MAX_RECENT_BYTES: usize = 4 * 1024 * 1024;

/// The lines of one link that have overtaken its backlog.
#[derive(Debug, Default)]
pub(crate) struct OvertakingValues {
    /// The latest timestamp in the backlog, in seconds. `None` without a backlog.
    pub(crate) backlog_until: Option<i64>,
    /// The same for the part of it that has been postponed, and that the rest overtakes.
    postponed_until: Option<i64>,
    /// The time on most senders' clocks at the end of the backlog.
    senders_time: Option<i64>,
    /// By the hash of the name and the timestamp.
    points: HashMap<u64, NewestValue>,
    /// The latest batches of the backlog, which have yet to be compared with the lines that were sent after them.
    recent_batches: VecDeque<(BatchRowId, Batch)>,
    recent_bytes: usize,
    pub(crate) last_backlog_row: BatchRowId,
    /// Whether the backlog consists of the restored values.
    is_restoring: bool,
    needs_saving: bool,
}

#[derive(Debug, Serialize, Deserialize)]
struct NewestValue {
    line: String,
    hops: Option<String>,
    row: BatchRowId,
    is_overwritten: bool,
}

impl OvertakingValues {
    /// Continues from the file that an earlier process has left in `dir`.
    pub(crate) fn load(dir: &Path, link: LinkRowId) -> Self {
        let json = fs::read(file_path(dir, link)).unwrap_or_default();
        let values: Vec<NewestValue> = serde_json::from_slice(&json).unwrap_or_default();

        let mut loaded = Self::default();
        for value in values {
            loaded.last_backlog_row = loaded.last_backlog_row.max(value.row);
            let (_, timestamp) = name_and_timestamp(value.line.as_bytes());
            loaded.backlog_until = loaded.backlog_until.max(line::parse_whole_seconds(timestamp));
            loaded.points.insert(point_hash(value.line.as_bytes()), value);
        }
        loaded
    }

    /// Records the `newest` batches of the backlog.
    pub(crate) fn extend_backlog(&mut self, newest: &[SampledBatch]) {
        self.backlog_until = self.backlog_until.max(latest_timestamp(newest));
        self.is_restoring &= newest.is_empty();

        let mut timestamps: Vec<_> = newest.iter().map(|batch| batch.latest_timestamp).collect();
        timestamps.sort_unstable();
        self.senders_time = self.senders_time.max(timestamps.get(timestamps.len() / 2).copied());
    }

    /// Records the `newest` batches of the part that has been postponed.
    pub(super) fn extend_postponed_part(&mut self, newest: &[SampledBatch]) {
        self.postponed_until = self.postponed_until.max(latest_timestamp(newest));
        self.extend_backlog(newest);
    }

    /// Records that `batch`, which starts at `row`, is being sent.
    pub(super) fn on_sent(&mut self, row: BatchRowId, batch: &Batch) {
        if self.backlog_until.is_none() || batch.encoding == BatchEncoding::Request {
            return;
        }
        if batch.lane() == Lane::Fresh {
            return self.compare_and_remember(row, batch, self.backlog_until);
        }

        self.compare_and_remember(row, batch, self.postponed_until);
        self.last_backlog_row = self.last_backlog_row.max(row);

        // A sender that keeps updating a point would otherwise have it restored forever.
        if !self.is_restoring {
            self.recent_bytes += batch.raw_bytes();
            self.recent_batches.push_back((row, batch.clone()));
            self.compare_recent_batches(MAX_RECENT_BYTES);
        }
    }

    /// Compares the recent batches again, until at most `max_bytes` of them are left.
    pub(crate) fn compare_recent_batches(&mut self, max_bytes: usize) {
        while self.recent_bytes > max_bytes
            && let Some((row, batch)) = self.recent_batches.pop_front()
        {
            self.recent_bytes -= batch.raw_bytes();
            self.compare_and_remember(row, &batch, None);
        }
    }

    /// Updates the known points from `batch`, and adds its points with timestamps up to `overtaken_until`.
    fn compare_and_remember(&mut self, row: BatchRowId, batch: &Batch, overtaken_until: Option<i64>) {
        if self.points.is_empty() && overtaken_until.is_none() {
            return;
        }

        // The sink reports a batch that cannot be decoded.
        let mut text = Vec::new();
        batch.append_content(&mut text).ok();

        // The senders' clocks may be behind the agent's.
        let accepted_at = batch.accepted_time_range().last.seconds();
        let earliest_clock = self.senders_time.map_or(accepted_at, |time| time.min(accepted_at));
        let present =
            earliest_clock.saturating_sub(CURRENT_TIMESTAMP_SECONDS)..accepted_at + CURRENT_TIMESTAMP_SECONDS;

        for line in text.split_inclusive(|&byte| byte == b'\n') {
            let hash = point_hash(line);
            if let Some(newest) = self.points.get_mut(&hash) {
                self.needs_saving |= newest.compare_with(line, row);
                continue;
            }

            let Some(overtaken_until) = overtaken_until else {
                continue;
            };
            let (_, timestamp) = name_and_timestamp(line);
            let seconds = line::parse_whole_seconds(timestamp).unwrap_or_default();
            let max_points = if present.contains(&seconds) {
                MAX_CURRENT_POINTS
            } else {
                MAX_POINTS
            };
            if seconds <= overtaken_until && self.points.len() < max_points {
                self.points.insert(hash, NewestValue::new(line, row, batch));
                self.needs_saving = true;
            }
        }
    }

    /// Whether the backlog has overwritten a value that has not been restored yet.
    pub(crate) fn has_overwritten_values(&self) -> bool {
        self.points.values().any(|value| value.is_overwritten)
    }

    pub(crate) fn batches_to_restore(&self) -> Vec<ReplayCopy> {
        let mut values: Vec<_> = self.points.values().filter(|value| value.is_overwritten).collect();
        values.sort_by_key(|value| (&value.hops, value.row, &value.line));

        let mut copies = Vec::<ReplayCopy>::new();
        for NewestValue { line, hops, .. } in values {
            let hops = hops.as_deref().map(Arc::from);
            match copies.last_mut() {
                Some(copy) if copy.hops == hops && copy.content.len() + line.len() <= MAX_BATCH_RAW_BYTES => {
                    copy.content.extend_from_slice(line.as_bytes());
                }
                _ => copies.push(ReplayCopy { hops, content: line.clone().into_bytes() }),
            }
        }
        copies
    }

    pub(crate) fn forget_points(&mut self) {
        *self = Self { needs_saving: !self.points.is_empty(), ..Self::default() };
    }

    pub(crate) fn mark_as_restored(&mut self) {
        for value in self.points.values_mut() {
            value.is_overwritten = false;
        }
        self.is_restoring = true;
        self.needs_saving = true;
    }
}

impl NewestValue {
    fn new(line: &[u8], row: BatchRowId, batch: &Batch) -> Self {
        let hops = batch.origin.as_ref().map(|origin| origin.hops.join(","));
        Self {
            line: String::from_utf8_lossy(line).into_owned(),
            hops: hops.filter(|hops| !hops.is_empty()),
            row,
            is_overwritten: false,
        }
    }

    /// Records that `line` in `row` has been sent for the same point. Returns whether that has changed anything.
    fn compare_with(&mut self, line: &[u8], row: BatchRowId) -> bool {
        let is_different = self.line.as_bytes() != line;
        if row < self.row {
            self.is_overwritten |= is_different;
        } else {
            self.line = String::from_utf8_lossy(line).into_owned();
            self.row = row;
        }
        is_different
    }
}

fn latest_timestamp(batches: &[SampledBatch]) -> Option<i64> {
    batches.iter().map(|batch| batch.latest_timestamp).max()
}

fn point_hash(line: &[u8]) -> u64 {
    FixedState::default().hash_one(name_and_timestamp(line))
}

/// The name has the number of the file's format.
fn file_path(dir: &Path, link: LinkRowId) -> PathBuf {
    dir.join(format!("newest-values-1.{}.json", link.0))
}

impl Spool {
    /// Errors are ignored, because the files matter only if a link restarts before the end of its catch-up.
    pub(crate) fn save_overtaking_values(&self) {
        for link in &self.links {
            drop(self.save_values_of(link));
        }
    }

    fn save_values_of(&self, SpoolLink { id, leases, .. }: &SpoolLink) -> io::Result<()> {
        let mut values = leases.overtaking_values.lock();
        if !std::mem::take(&mut values.needs_saving) {
            return Ok(());
        }

        let is_empty = values.points.is_empty();
        let json = serde_json::to_vec(&Vec::from_iter(values.points.values()))?;
        drop(values);

        let path = file_path(&self.config.dir, *id);
        if is_empty {
            return fs::remove_file(path);
        }
        let mut replacement = FileReplacement::new(&path)?;
        replacement.write(&json)?;
        replacement.commit()
    }
}
