//! Packs lines into the batches that a pass sends. Pure.

use std::collections::VecDeque;

use forwarder::batch::{MAX_BATCH_RAW_BYTES, count_metrics, name_and_timestamp};
use forwarder::remote_write::is_remote_write_chunk;

use crate::tables::held::{Hops, ReplayCopy};

/// Batches that have yet to enter the backlog, in order.
#[derive(Default)]
pub(super) struct UnsentCopies {
    /// Each batch, with its number of metrics.
    pub(super) batches: VecDeque<(ReplayCopy, u64)>,
}

impl UnsentCopies {
    /// Appends `content`, which stays in one batch. A batch ends with the content that takes it to `max_lines`.
    pub(super) fn push(&mut self, hops: &Hops, content: &[u8], max_lines: u64) {
        let new_lines = u64::from(count_metrics(content));
        if let Some((last, lines)) = self.batches.back_mut()
            && *lines < max_lines
            && last.hops == *hops
            && last.content.len() + content.len() <= MAX_BATCH_RAW_BYTES
            && !is_remote_write_chunk(&last.content)
            && !is_remote_write_chunk(content)
        {
            last.content.extend_from_slice(content);
            *lines += new_lines;
        } else if new_lines > 0 {
            let copy = ReplayCopy { hops: hops.clone(), content: content.to_vec() };
            self.batches.push_back((copy, new_lines));
        }
    }

    /// Puts the lines of each series together, in their order. carbon then needs fewer writes to empty its cache.
    pub(super) fn grouped_by_series(&self, max_lines: u64) -> Self {
        let mut parts = Vec::new();
        for (ReplayCopy { hops, content }, _) in &self.batches {
            if is_remote_write_chunk(content) {
                parts.push((hops, None, content.as_slice()));
            } else {
                let lines = content.split_inclusive(|&byte| byte == b'\n');
                parts.extend(lines.map(|line| (hops, Some(name_and_timestamp(line).0), line)));
            }
        }
        parts.sort_by_key(|&(hops, name, _)| (hops, name));

        let mut grouped = Self::default();
        for (hops, _, content) in parts {
            grouped.push(hops, content, max_lines);
        }
        grouped
    }

    pub(super) fn lines(&self) -> u64 {
        self.batches.iter().map(|(_, lines)| lines).sum()
    }
}
