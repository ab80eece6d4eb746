//! Holds the lines of a poll until it is complete.

use std::borrow::Cow;

use access::clients::budget::{ResourceBudget, ResourceBudgetShare};

use super::{MEMORY_BUDGET_BYTES, PollMemoryQuotaGroup};

/// A large page is compressed in chunks of about this size. An ordinary one is smaller.
const CHUNK_BYTES: usize = 256 * 1024;
const ZSTD_LEVEL: i32 = 1;

/// The lines of a page do not fit into the memory budget.
#[derive(Debug, thiserror::Error)]
#[error(
    "the pages that are being scraped need more than {} MiB even when compressed; expose fewer series, or divide the targets among agents",
    MEMORY_BUDGET_BYTES / 4 / (1024 * 1024)
)]
pub struct PageMemoryError;

/// The lines of one poll.
#[derive(Debug, Default)]
pub(super) struct PolledLines {
    /// The earlier lines of a large page, each chunk with its uncompressed size.
    compressed_chunks: Vec<(Vec<u8>, usize)>,
    compressed_memory: Option<ResourceBudgetShare>,
    pub(super) text: String,
    /// The metrics about the poll itself, which are exempt from the series limit.
    pub(super) generated_text: String,
}

impl PolledLines {
    /// Moves the lines from `text` here if they fill a chunk. They must precede [`Self::text`].
    pub(super) fn compress_if_full(
        &mut self,
        text: &mut String,
        budget: &ResourceBudget,
    ) -> Result<(), PageMemoryError> {
        if text.len() < CHUNK_BYTES {
            return Ok(());
        }

        let mut chunk = zstd::bulk::compress(text.as_bytes(), ZSTD_LEVEL).map_err(|_| PageMemoryError)?;
        chunk.shrink_to_fit();
        let memory = self
            .compressed_memory
            .get_or_insert_with(|| PollMemoryQuotaGroup::LargePages.new_reservation(budget));
        if !memory.try_resize(memory.amount() + chunk.len()) {
            return Err(PageMemoryError);
        }

        self.compressed_chunks.push((chunk, text.len()));
        text.clear();
        Ok(())
    }

    /// Returns the lines in chunks, each with whether the agent has generated it.
    pub(super) fn chunks(&self) -> impl Iterator<Item = (Cow<'_, [u8]>, bool)> {
        let earlier_chunks = self.compressed_chunks.iter().map(|(chunk, bytes)| {
            // The chunk was compressed in memory, so this cannot fail.
            (zstd::bulk::decompress(chunk, *bytes).unwrap_or_default().into(), false)
        });
        earlier_chunks
            .chain([(self.text.as_bytes().into(), false), (self.generated_text.as_bytes().into(), true)])
    }
}

impl From<String> for PolledLines {
    fn from(text: String) -> Self {
        Self { text, ..Self::default() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_page_keeps_its_lines_until_the_budget_is_used_up() {
        let budget = ResourceBudget::new(CHUNK_BYTES);
        let mut lines = PolledLines::default();
        let mut text = String::new();
        let mut expected = String::new();

        for number in 0.. {
            let line = format!("a.long.and.repetitive.name.{number} 1 1700000000\n");
            expected += &line;
            text += &line;
            if lines.compress_if_full(&mut text, &budget).is_err() {
                break;
            }
        }
        lines.text = text;

        assert!(expected.len() > 2 * CHUNK_BYTES, "the page is larger than the budget");
        assert!(
            lines
                .chunks()
                .flat_map(|(chunk, _)| chunk.into_owned())
                .eq(expected.bytes())
        );
        drop(lines);
        assert!(budget.empty_share(None).try_resize(CHUNK_BYTES), "the memory is released");
    }
}
