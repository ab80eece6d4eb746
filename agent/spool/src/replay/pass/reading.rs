//! Reads the next slice of a pass: the selected lines, and the later lines for the same points.

use forwarder::batch::{MAX_BATCH_RAW_BYTES, count_metrics, name_and_timestamp};
use forwarder::{WallTime, remote_write};
use topology::model::NamePattern;

use super::ReplayPass;
use crate::block::MAX_SEGMENTS_PER_BLOCK;
use crate::ids::BatchDeliveryState::{Held, Queued, Unacknowledged};
use crate::ids::{BatchRowId, LinkIndex};
use crate::replay::collisions::PointKey;
use crate::replay::slice::LineRole;
use crate::tables::deliveries::{self, DeliveryToChange};
use crate::tables::held::{self, ReplayCopy, ReplayedBatch};
use crate::{CachedTableState, Spool, SpoolError};

/// The slices of all links together have at most about this much text. Each slice costs a round trip to the database.
const MAX_SLICE_BYTES: u64 = 8 * 1024 * 1024;
/// A slice in a small spool is at most this fraction of the limit.
const SLICES_PER_SPOOL: u64 = 32;
/// The limits of one step, during which commits have to wait.
const MAX_BATCHES_PER_STEP: usize = 200;
const MAX_READ_BYTES_PER_STEP: u64 = 16 * MAX_BATCH_RAW_BYTES as u64;

impl ReplayPass {
    /// Moves the cursor over a few batches, and completes the slice if it is full or has reached the newest batch.
    pub(super) fn read_batches(
        &mut self,
        spool: &mut Spool,
        link: LinkIndex,
        now: WallTime,
    ) -> Result<(), SpoolError> {
        // Fresh batches that are still in flight can overtake the slice, so they count too.
        let states = [Queued, Unacknowledged, Held];
        let rows = self.next_batch..=BatchRowId::MAX;
        let batches = deliveries::find_in_states(
            &spool.db,
            spool.links[link].id,
            &states,
            &rows,
            MAX_BATCHES_PER_STEP,
        )?;

        let max_slice_bytes = max_slice_bytes(spool, link);
        let mut read_bytes = 0;
        for delivery in &batches {
            if delivery.batch != self.next_batch {
                self.move_cursor_to(delivery.batch);
            }

            if self.needs_lines_of(delivery) {
                if read_bytes >= MAX_READ_BYTES_PER_STEP || !self.decode_toward(spool, delivery)? {
                    return Ok(());
                }
                read_bytes += delivery.raw_bytes;

                let is_full = self.slice.builder.bytes() as u64 > max_slice_bytes;
                if is_full || !self.read_batch(spool, delivery, now)? {
                    self.complete_slice(spool, link, now);
                    return Ok(());
                }
            }
            self.move_cursor_to(delivery.batch.next());
        }

        if batches.len() < MAX_BATCHES_PER_STEP {
            self.slice.has_caught_up = true;
            self.complete_slice(spool, link, now);
        }
        Ok(())
    }

    fn move_cursor_to(&mut self, batch: BatchRowId) {
        self.next_batch = batch;
        self.next_byte = 0;
    }

    fn needs_lines_of(&self, delivery: &DeliveryToChange) -> bool {
        let may_collide = delivery.copy_of.is_none() && self.written_points.overlaps(delivery.timestamps);
        may_collide || self.requests().any(|request| request.includes(delivery))
    }

    /// Decodes a part of the block that contains `delivery`. Returns whether the batch can now be read quickly.
    fn decode_toward(&mut self, spool: &mut Spool, delivery: &DeliveryToChange) -> Result<bool, SpoolError> {
        let Some(block) = delivery.block else { return Ok(true) };
        let reader = &mut spool.table_cache.body_readers.general;
        if self.slice.decode_steps >= MAX_SEGMENTS_PER_BLOCK
            || reader.decode_slice_toward(&spool.db, block, delivery.batch)?
        {
            return Ok(true);
        }

        self.slice.decode_steps += 1;
        Ok(false)
    }

    /// Adds the lines of `delivery` to the slice. Returns false if some have to wait for the next slice.
    fn read_batch(
        &mut self,
        spool: &mut Spool,
        delivery: &DeliveryToChange,
        now: WallTime,
    ) -> Result<bool, SpoolError> {
        let mut original = ReplayedBatch { batch: delivery.batch, ..ReplayedBatch::default() };
        for (request, pattern) in self.requests.iter().filter(|(request, _)| request.includes(delivery)) {
            match pattern {
                Some(pattern) => original.patterns.push(pattern.clone()),
                None => {
                    original.is_whole = true;
                    original.is_by_command |= request.selection.lost_ms.is_none();
                }
            }
        }

        let CachedTableState { names, body_readers, .. } = &mut spool.table_cache;
        let Some(batch) = held::read_content(&spool.db, names, &mut body_readers.general, delivery)? else {
            if original.is_whole || !original.patterns.is_empty() {
                spool.transact(|transaction| transaction.drop_corrupt_replay_batch(delivery, now))?;
            }
            spool.in_memory.replays.mark_incomplete(delivery.link);
            return Ok(true);
        };

        let bytes_before = self.slice.builder.bytes();
        if remote_write::is_remote_write_chunk(&batch.content) {
            self.add_chunk(batch, &original);
        } else if !self.add_lines(&batch, &original) {
            // Only the slice with the last lines marks the batch as replayed.
            self.slice
                .originals
                .push(ReplayedBatch { batch: delivery.batch, ..ReplayedBatch::default() });
            return Ok(false);
        }

        if self.slice.builder.bytes() > bytes_before {
            self.slice.originals.push(original);
        }
        Ok(true)
    }

    fn add_chunk(&mut self, mut chunk: ReplayCopy, original: &ReplayedBatch) {
        if !original.is_whole {
            let is_selected = |name: &[u8]| matches_any(&original.patterns, name);
            chunk.content =
                remote_write::select_entries_by_name(&chunk.content, is_selected).unwrap_or_default();
        }

        let lines = count_metrics(&chunk.content);
        if lines > 0 {
            self.count_selected_lines(lines.into());
            self.slice.builder.add_chunk(chunk);
        }
    }

    /// Returns false if the cursor has stopped at a line that does not fit.
    fn add_lines(&mut self, batch: &ReplayCopy, original: &ReplayedBatch) -> bool {
        let unread_text = batch.content.get(self.next_byte..).unwrap_or_default();
        for line in unread_text.split_inclusive(|&byte| byte == b'\n') {
            let (name, _) = name_and_timestamp(line);
            let point = PointKey::from_line(line);
            let role = if original.is_whole || matches_any(&original.patterns, name) {
                LineRole::Selected
            } else if original.batch <= self.last_overwritable_batch {
                LineRole::Overwritten
            } else {
                LineRole::Newer
            };

            let is_needed = role == LineRole::Selected || self.written_points.may_contain(point);
            if is_needed && !self.slice.builder.try_add_line(line, point, role, &batch.hops) {
                return false;
            }

            if role == LineRole::Selected {
                self.written_points.insert(point);
                self.count_selected_lines(1);
            }
            self.next_byte += line.len();
        }
        true
    }

    fn count_selected_lines(&mut self, lines: u64) {
        self.unread_lines = self.unread_lines.saturating_sub(lines);
        self.slice.unsent_lines += lines;
    }

    fn complete_slice(&mut self, spool: &Spool, link: LinkIndex, now: WallTime) {
        // Prometheus needs all series to advance together. Behind a broker, strict order ends at the consumers.
        let config = &spool.config.links[link];
        let keeps_order = config.is_ordered_per_site || (!config.fresh_first && !config.awaits_acks);
        let max_lines = spool.links[link].leases.pacer.lock().max_backlog_batch_lines();
        let (copies, points) = std::mem::take(&mut self.slice.builder).finish(keeps_order, max_lines);

        self.slice.unsent_lines = copies
            .iter()
            .map(|copy| u64::from(count_metrics(&copy.content)))
            .sum();
        self.slice.unsent_copies = copies;
        self.slice.read_at = Some(now);

        // Future lines cannot overtake the earlier slices, which are delivered.
        if self.slice.has_caught_up {
            self.written_points = points;
            self.unread_lines = 0;
        }
    }
}

fn matches_any(patterns: &[NamePattern], name: &[u8]) -> bool {
    patterns.iter().any(|pattern| pattern.matches(name))
}

fn max_slice_bytes(spool: &Spool, link: LinkIndex) -> u64 {
    let limit = spool
        .limit_bytes()
        .min(spool.max_link_bytes(link).unwrap_or(u64::MAX));
    let replaying_links = spool.in_memory.replays.unfinished_links().len().max(1);
    MAX_SLICE_BYTES.min(limit / SLICES_PER_SPOOL) / replaying_links as u64
}
