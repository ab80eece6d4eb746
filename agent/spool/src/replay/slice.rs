//! Collects the lines that a replay has in flight together, and packs them into batches. Pure.

use std::collections::VecDeque;
use std::ops::Range;

use foldhash::HashMap;
use forwarder::batch::{MAX_BATCH_RAW_BYTES, SLOT_SECONDS, name_and_timestamp};

use super::collisions::{PointKey, WrittenPoints};
use crate::tables::held::{Hops, ReplayCopy};

/// The lines of a slot reach Graphite in one piece, which delays fresh lines. Beyond this size, a slot keeps only the last
/// of several consecutive values for one timestamp.
const CROWDED_SLOT_BYTES: usize = MAX_BATCH_RAW_BYTES / 16;

/// Why a line is in a slice.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LineRole {
    /// A request selects it.
    Selected,
    /// An earlier slice may have overwritten it.
    Overwritten,
    /// It was accepted after all earlier slices were delivered, so only this slice could overwrite it.
    Newer,
}

/// The lines of one slice, in their original order.
#[derive(Default)]
pub(super) struct SliceBuilder {
    text: Vec<u8>,
    lines: Vec<SliceLine>,
    /// The hops of each series, in the order of their first lines.
    series_hops: Vec<Hops>,
    /// By series hash.
    series_indexes: HashMap<u64, usize>,
    slots: HashMap<SlotKey, SliceSlot>,
    chunks: Vec<ReplayCopy>,
    chunk_bytes: usize,
}

struct SliceLine {
    text: Range<usize>,
    point: PointKey,
    slot: SlotKey,
    role: LineRole,
}

/// One minute of one series. Only lines in the same slot can overwrite each other.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct SlotKey {
    series_index: usize,
    minute: i64,
}

#[derive(Default)]
struct SliceSlot {
    bytes: usize,
    last_line_index: Option<usize>,
}

impl SliceBuilder {
    pub(super) fn bytes(&self) -> usize {
        self.text.len() + self.chunk_bytes
    }

    /// Adds a chunk of a remote write request, which is sent as it is.
    pub(super) fn add_chunk(&mut self, chunk: ReplayCopy) {
        self.chunk_bytes += chunk.content.len();
        self.chunks.push(chunk);
    }

    /// Adds a line. Returns false instead if its slot has to continue in the next slice.
    pub(super) fn try_add_line(&mut self, line: &[u8], point: PointKey, role: LineRole, hops: &Hops) -> bool {
        let series_index = *self
            .series_indexes
            .entry(point.series_hash)
            .or_insert(self.series_hops.len());
        if series_index == self.series_hops.len() {
            self.series_hops.push(hops.clone());
        }

        let key = SlotKey { series_index, minute: point.seconds / SLOT_SECONDS };
        let slot = self.slots.entry(key).or_default();
        if slot.bytes > 0 && slot.bytes + line.len() > MAX_BATCH_RAW_BYTES {
            return false;
        }

        let text = self.text.len()..self.text.len() + line.len();
        let new_line = SliceLine { text, point, slot: key, role };
        self.text.extend_from_slice(line);
        slot.bytes += line.len();

        // Outside the selection, only the last value of a point matters.
        if let Some(previous) = slot.last_line_index.map(|index| &mut self.lines[index])
            && (previous.role != LineRole::Selected || slot.bytes > CROWDED_SLOT_BYTES)
            && name_and_timestamp(&self.text[previous.text.clone()]) == name_and_timestamp(line)
        {
            slot.bytes -= previous.text.len();
            *previous = new_line;
        } else {
            slot.last_line_index = Some(self.lines.len());
            self.lines.push(new_line);
        }
        true
    }

    /// Returns the batches to send, and their points. Unless the link `keeps_order`, each slot is in a single batch.
    /// A batch ends with the slot that takes it to `max_lines`.
    pub(super) fn finish(
        mut self,
        keeps_order: bool,
        max_lines: u64,
    ) -> (VecDeque<ReplayCopy>, WrittenPoints) {
        // A series with only newer lines already has the right values.
        let mut is_series_needed = vec![false; self.series_hops.len()];
        for line in self.lines.iter().filter(|line| line.role != LineRole::Newer) {
            is_series_needed[line.slot.series_index] = true;
        }
        self.lines.retain(|line| is_series_needed[line.slot.series_index]);

        if !keeps_order {
            self.lines
                .sort_by_key(|line| (&self.series_hops[line.slot.series_index], line.slot));
        }

        let mut copies = VecDeque::<ReplayCopy>::new();
        let mut lines_in_last_copy = 0;
        let mut points = WrittenPoints::default();
        for run in self.lines.chunk_by(|line, next| line.slot == next.slot) {
            let mut content = Vec::new();
            for line in run {
                content.extend_from_slice(&self.text[line.text.clone()]);
                points.insert(line.point);
            }

            let hops = &self.series_hops[run[0].slot.series_index];
            match copies.back_mut() {
                Some(copy)
                    if copy.hops == *hops
                        && lines_in_last_copy < max_lines
                        && copy.content.len() + content.len() <= MAX_BATCH_RAW_BYTES =>
                {
                    copy.content.append(&mut content);
                }
                _ => {
                    copies.push_back(ReplayCopy { hops: hops.clone(), content });
                    lines_in_last_copy = 0;
                }
            }
            lines_in_last_copy += run.len() as u64;
        }

        copies.extend(self.chunks);
        (copies, points)
    }
}
