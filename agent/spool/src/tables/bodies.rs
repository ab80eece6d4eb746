//! Reads a batch's body wherever it is stored. A compacted batch gets a new body with the same content. The next hop
//! can still deduplicate it, because it compares the content (I23).

use std::collections::{HashMap, VecDeque};

use bytes::Bytes;
use forwarder::batch::{ZstdFrameTrust, append_decompressed, compress_content};
use forwarder::crc::crc32c;
use forwarder::{BatchEncoding, Lane};
use rusqlite::{Connection, OptionalExtension, Row};

use crate::block::BlockReader;
use crate::ids::{BatchRowId, LinkRowId};
use crate::tables::{encoding, segments};

/// Bytes of already-read bodies that a reader caches, so that a link that releases its latest leases does not have to
/// decode their block again.
const MAX_LOOKBEHIND_BYTES: usize = 256 * 1024;
/// Maximum number of bodies that a reader caches for released batches. A full batch uses about 10 kB.
const MAX_CACHED_BODIES: usize = 512;
/// One call of [`BatchBodyReader::decode_slice_toward`] decodes this many segments. Each takes a few milliseconds.
const SEGMENTS_PER_SLICE: usize = 1;
/// An open block is closed to free its memory after this many ticks without a read.
const MAX_IDLE_TICKS: u32 = 60;

/// The intact body of a batch.
pub(crate) struct BatchBody {
    pub(crate) bytes: Bytes,
    pub(crate) encoding: BatchEncoding,
    /// The length of its content.
    pub(crate) raw_bytes: u32,
}

impl BatchBody {
    /// Returns `None` if the body is corrupt. The encoding and length are derived from the bytes, because no checksum
    /// covers their columns.
    fn from_stored(bytes: Bytes, encoding: i64) -> Option<Self> {
        let encoding = encoding::detect_encoding(encoding, &bytes)?;
        let raw_bytes = match encoding.zstd_frame(&bytes) {
            None => bytes.len() as u64,
            Some(frame) => match zstd::zstd_safe::get_frame_content_size(frame).ok()? {
                Some(content_size) => content_size,
                None => encoding::decode_body(&bytes, encoding)?.len() as u64,
            },
        };
        Some(Self { bytes, encoding, raw_bytes: raw_bytes.try_into().ok()? })
    }

    /// The decoded content, or `None` if decoding fails.
    pub(crate) fn decode_content(&self) -> Option<Vec<u8>> {
        let mut content = Vec::new();
        self.append_content(&mut content)?;
        Some(content)
    }

    /// Appends the decoded content to `out`. Returns `None` if decoding fails.
    pub(crate) fn append_content(&self, out: &mut Vec<u8>) -> Option<()> {
        out.reserve(encoding::MAX_CONTENT_BYTES.min(self.raw_bytes as usize));
        match self.encoding.zstd_frame(&self.bytes) {
            None => out.extend_from_slice(&self.bytes),
            Some(frame) => {
                append_decompressed(frame, ZstdFrameTrust::Verified, out).ok()?;
            }
        }
        Some(())
    }
}

/// Identifies one of the two readers of a lane.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct LaneBodyReaderKey {
    link: LinkRowId,
    lane: Lane,
    /// Whether the reader serves released leases.
    is_for_retries: bool,
}

/// A spool's readers. Each lane has its own, because links are at different positions in a backlog.
#[derive(Default)]
pub(crate) struct BatchBodyReadersByLane {
    lanes: HashMap<LaneBodyReaderKey, BatchBodyReader>,
    /// For set-aside batches, replays and maintenance.
    pub(crate) general: BatchBodyReader,
    /// For the block that is being expanded. It takes turns with a replay, and each would close the block of the other.
    pub(crate) expansion: BatchBodyReader,
}

impl BatchBodyReadersByLane {
    /// The reader for a lane, or for the released lease that starts at batch `retry_id`. They are separate so that a
    /// repeatedly retried batch does not rewind the lane's reader.
    pub(crate) fn lane_reader(
        &mut self,
        link: LinkRowId,
        lane: Lane,
        retry_id: Option<BatchRowId>,
    ) -> &mut BatchBodyReader {
        let mut key = LaneBodyReaderKey { link, lane, is_for_retries: false };
        if let Some(id) = retry_id {
            let is_in_lane_reader = self.lanes.get(&key).is_some_and(|reader| reader.has_decoded(id));
            key.is_for_retries = !is_in_lane_reader;
        }

        let reader = self.lanes.entry(key).or_default();
        reader.is_caching = key.is_for_retries;
        reader
    }

    /// Memory used by the readers' series dictionaries.
    pub(crate) fn dictionary_bytes(&self) -> usize {
        let readers = self.lanes.values().chain([&self.general, &self.expansion]);
        readers
            .flat_map(|reader| &reader.open_blocks)
            .map(|block| block.reader.dictionary_bytes())
            .sum()
    }

    /// Closes `block` in all readers.
    pub(crate) fn close_block(&mut self, block: BatchRowId) {
        for reader in self.iter_mut() {
            reader
                .open_blocks
                .retain(|open_block| open_block.reader.block != block);
        }
    }

    /// Closes idle blocks. Call this about once per second.
    pub(crate) fn evict_idle_entries(&mut self) {
        for reader in self.iter_mut() {
            for block in &mut reader.open_blocks {
                block.idle_ticks += 1;
            }
            reader.open_blocks.retain(|block| block.idle_ticks < MAX_IDLE_TICKS);

            for body in reader.cache.values_mut() {
                body.idle_ticks += 1;
            }
            reader.cache.retain(|_, body| body.idle_ticks < MAX_IDLE_TICKS);
        }
    }

    fn iter_mut(&mut self) -> impl Iterator<Item = &mut BatchBodyReader> {
        self.lanes
            .values_mut()
            .chain([&mut self.general, &mut self.expansion])
    }
}

/// Reads bodies. Each block is decoded only once if the ids are read in ascending order.
#[derive(Default)]
pub(crate) struct BatchBodyReader {
    /// The batches of several blocks interleave if they are for different sets of links.
    open_blocks: Vec<PartlyDecodedBlock>,
    /// Whether to cache requested bodies, because they may be requested again.
    is_caching: bool,
    /// Whether the body of a compacted batch of lines is its plain content.
    skips_compression: bool,
    cache: HashMap<BatchRowId, CachedBatchBody>,
}

/// A decoded body that may be requested again.
struct CachedBatchBody {
    bytes: Bytes,
    /// The number of ticks since its last use.
    idle_ticks: u32,
}

/// A partly decoded block.
struct PartlyDecodedBlock {
    reader: BlockReader,
    /// The last batch that the block had when it was opened.
    last_batch: BatchRowId,
    /// Whether the next segment is corrupt or missing.
    is_corrupt: bool,
    /// The most recently decoded batches, in id order.
    bodies: VecDeque<(BatchRowId, Bytes)>,
    /// Batches before this one are not in `bodies` any more.
    first_retained_id: BatchRowId,
    idle_ticks: u32,
}

impl BatchBodyReader {
    /// A reader for bodies that are decoded at once, instead of being sent.
    pub(crate) fn without_compression() -> Self {
        Self { skips_compression: true, ..Self::default() }
    }

    /// Reads the body for a row whose leading columns are `id`, `encoding`, `checksum`, `block` and the stored bytes.
    /// `None` if it is missing or corrupt.
    pub(crate) fn read_from_row(
        &mut self,
        db: &Connection,
        row: &Row<'_>,
    ) -> Result<Option<BatchBody>, rusqlite::Error> {
        let stored_body = row.get_ref(4)?.as_blob_or_null()?;
        if let Some(stored_body) = stored_body
            && crc32c(stored_body) != row.get::<_, u32>(2)?
        {
            return Ok(None);
        }

        let id = row.get(0)?;
        let block = row.get(3)?;
        let bytes = self.read_unverified(db, id, block, stored_body)?;
        let encoding = row.get(1)?;
        Ok(bytes.and_then(|bytes| BatchBody::from_stored(bytes, encoding)))
    }

    /// Reads the body of batch `id`. `None` if it is missing or corrupt.
    pub(crate) fn read_by_id(
        &mut self,
        db: &Connection,
        id: BatchRowId,
    ) -> Result<Option<BatchBody>, rusqlite::Error> {
        let sql = "SELECT id, encoding, checksum, block, coalesce(bytes, inline)
                   FROM batch LEFT JOIN body USING (id) WHERE id = ?1";
        let body = db
            .prepare_cached(sql)?
            .query_row([id], |row| self.read_from_row(db, row))
            .optional()?;
        Ok(body.flatten())
    }

    /// Returns the `stored_body` of batch `id` unverified, or else decodes it from its `block`. `None` if the block is
    /// corrupt.
    pub(crate) fn read_unverified(
        &mut self,
        db: &Connection,
        id: BatchRowId,
        block: Option<BatchRowId>,
        stored_body: Option<&[u8]>,
    ) -> Result<Option<Bytes>, rusqlite::Error> {
        if let Some(bytes) = stored_body {
            return Ok(Some(Bytes::copy_from_slice(bytes)));
        }
        let Some(block) = block else { return Ok(None) };
        self.read_from_block(db, id, block)
    }

    /// Decodes the body of the compacted batch `id`. `None` if `block` is corrupt or does not contain it.
    pub(crate) fn read_from_block(
        &mut self,
        db: &Connection,
        id: BatchRowId,
        block: BatchRowId,
    ) -> Result<Option<Bytes>, rusqlite::Error> {
        let body = match self.cache.remove(&id) {
            Some(cached_body) => Some(cached_body.bytes),
            None => self.decode_up_to(db, block, id, usize::MAX)?.body(id).cloned(),
        };

        let should_cache = self.is_caching && self.cache.len() < MAX_CACHED_BODIES;
        if should_cache && let Some(bytes) = &body {
            self.cache
                .insert(id, CachedBatchBody { bytes: bytes.clone(), idle_ticks: 0 });
        }
        Ok(body)
    }

    pub(crate) fn has_decoded(&self, id: BatchRowId) -> bool {
        self.open_blocks.iter().any(|block| block.body(id).is_some())
    }

    /// Decodes one slice of `block` toward batch `id`. Returns whether the batch can now be read without further
    /// decoding.
    pub(crate) fn decode_slice_toward(
        &mut self,
        db: &Connection,
        block: BatchRowId,
        id: BatchRowId,
    ) -> Result<bool, rusqlite::Error> {
        if self.cache.contains_key(&id) {
            return Ok(true);
        }

        let open_block = self.decode_up_to(db, block, id, SEGMENTS_PER_SLICE)?;
        Ok(!open_block.has_yet_to_decode(id))
    }

    /// Decodes `block` up to the segment of batch `id`, but at most `max_segments` segments.
    fn decode_up_to(
        &mut self,
        db: &Connection,
        block: BatchRowId,
        id: BatchRowId,
        max_segments: usize,
    ) -> Result<&PartlyDecodedBlock, rusqlite::Error> {
        let index = self.find_or_open_block(db, block, id)?;
        let max_bytes_per_block = MAX_LOOKBEHIND_BYTES / self.open_blocks.len();
        let open_block = &mut self.open_blocks[index];
        open_block.idle_ticks = 0;

        for _ in 0..max_segments {
            if !open_block.has_yet_to_decode(id) {
                break;
            }
            open_block.evict_oldest_bodies(max_bytes_per_block);
            open_block.decode_next_segment(db, id, self.skips_compression)?;
        }
        Ok(open_block)
    }

    /// The index of an open `block` that has not evicted batch `id`. Reopens the block if necessary.
    fn find_or_open_block(
        &mut self,
        db: &Connection,
        block: BatchRowId,
        id: BatchRowId,
    ) -> Result<usize, rusqlite::Error> {
        let usable_index = self
            .open_blocks
            .iter()
            .position(|open_block| open_block.reader.block == block && open_block.first_retained_id <= id);
        if let Some(index) = usable_index {
            return Ok(index);
        }

        // Keep only the blocks whose batches interleave with this block's batches.
        self.open_blocks
            .retain(|open_block| open_block.reader.block != block && open_block.spans_batch(id));
        self.open_blocks.push(PartlyDecodedBlock {
            reader: BlockReader::new(block),
            last_batch: segments::last_batch_in_block(db, block)?.unwrap_or(BatchRowId::NONE),
            is_corrupt: false,
            bodies: VecDeque::new(),
            first_retained_id: BatchRowId::NONE,
            idle_ticks: 0,
        });
        Ok(self.open_blocks.len() - 1)
    }
}

impl PartlyDecodedBlock {
    fn body(&self, id: BatchRowId) -> Option<&Bytes> {
        let index = self.bodies.binary_search_by_key(&id, |(id, _)| *id).ok()?;
        let (_, body) = &self.bodies[index];
        Some(body)
    }

    /// Whether `id` lies between the first and the last batch of the block.
    fn spans_batch(&self, id: BatchRowId) -> bool {
        let last = self.last_batch.max(self.reader.last);
        (self.reader.block..=last).contains(&id)
    }

    /// Whether a later segment may contain batch `id`.
    fn has_yet_to_decode(&self, id: BatchRowId) -> bool {
        self.reader.last < id && !self.is_corrupt
    }

    /// Decodes the next segment and creates bodies for its batches, unless they all precede `target_id`.
    fn decode_next_segment(
        &mut self,
        db: &Connection,
        target_id: BatchRowId,
        skips_compression: bool,
    ) -> Result<(), rusqlite::Error> {
        let contents = match segments::read(db, self.reader.block, self.reader.segment_count)? {
            Some(segment) => self.reader.decode_segment(&segment),
            None => None,
        };
        let Some(contents) = contents else {
            self.is_corrupt = true;
            return Ok(());
        };

        if self.reader.last < target_id {
            self.bodies.clear();
            self.first_retained_id = self.reader.last.next();
            return Ok(());
        }

        for (id, content) in contents.iter() {
            if skips_compression && BatchEncoding::detect(content) == BatchEncoding::Plain {
                self.bodies.push_back((id, Bytes::copy_from_slice(content)));
                continue;
            }

            let body = match compress_content(content) {
                Ok((_, body)) => body,
                // zstd fails only if memory runs out.
                Err(_) => Bytes::copy_from_slice(content),
            };
            self.bodies.push_back((id, body));
        }
        Ok(())
    }

    /// Evicts the oldest bodies until the rest fit in `max_bytes`.
    fn evict_oldest_bodies(&mut self, max_bytes: usize) {
        let mut bytes: usize = self.bodies.iter().map(|(_, body)| body.len()).sum();
        while bytes > max_bytes {
            let Some((id, body)) = self.bodies.pop_front() else {
                break;
            };
            bytes -= body.len();
            self.first_retained_id = id.next();
        }
    }
}

pub(crate) fn insert_body(tx: &Connection, id: BatchRowId, bytes: &[u8]) -> Result<(), rusqlite::Error> {
    tx.prepare_cached("INSERT INTO body (id, bytes) VALUES (?1, ?2)")?
        .execute((id, bytes))?;
    Ok(())
}

pub(crate) fn delete_body(tx: &Connection, id: BatchRowId) -> Result<(), rusqlite::Error> {
    tx.prepare_cached("DELETE FROM body WHERE id = ?1")?.execute([id])?;
    Ok(())
}

/// The first batch after `after` that has a row in `body`.
pub(crate) fn next_batch_with_body(
    db: &Connection,
    after: BatchRowId,
) -> Result<Option<BatchRowId>, rusqlite::Error> {
    db.prepare_cached("SELECT min(id) FROM body WHERE id > ?1")?
        .query_row([after], |row| row.get(0))
}
