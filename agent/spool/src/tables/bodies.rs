//! Reads a batch's body wherever it is stored. A compacted batch gets a new body with the same content. The next hop
//! can still deduplicate it, because it compares the content (I23).

use std::collections::{HashMap, VecDeque};

use bytes::Bytes;
use forwarder::batch::{Trust, decompress};
use forwarder::crc::crc32c;
use forwarder::{Encoding, Lane};
use rusqlite::{Connection, OptionalExtension, Row};

use crate::block::BlockReader;
use crate::ids::{BatchId, LinkId};
use crate::seal::COMPRESSORS;
use crate::tables::{encoding, segments};

/// Bytes of already-read bodies that a reader caches, so that a link that releases its latest leases does not have to
/// decode their block again.
const PASSED_BYTES_MAX: usize = 256 * 1024;
/// Maximum number of bodies that a reader caches for released batches. A full batch uses about 10 kB.
const SERVED_MAX: usize = 512;
/// One call of [`BodyReader::approach`] decodes this many segments. Each takes a few milliseconds.
const SEGMENTS_OF_A_SLICE: usize = 1;
/// An open block is closed to free its memory after this many ticks without a read.
const IDLE_TICKS_MAX: u32 = 60;

/// The intact body of a batch.
pub(crate) struct Body {
    pub(crate) bytes: Bytes,
    pub(crate) encoding: Encoding,
    /// The length of its content.
    pub(crate) raw_bytes: u32,
}

impl Body {
    /// Returns `None` if the body is corrupt. The encoding and length are derived from the bytes, because no checksum
    /// covers their columns.
    fn of(bytes: Bytes, encoding: i64) -> Option<Self> {
        let encoding = encoding::of_row(encoding, &bytes)?;
        let raw_bytes = match encoding.frame(&bytes) {
            None => bytes.len() as u64,
            Some(frame) => match zstd::zstd_safe::get_frame_content_size(frame).ok()? {
                Some(stated) => stated,
                None => encoding::decode(&bytes, encoding)?.len() as u64,
            },
        };
        Some(Self { bytes, encoding, raw_bytes: raw_bytes.try_into().ok()? })
    }

    /// The decoded content, or `None` if decoding fails.
    pub(crate) fn content(&self) -> Option<Vec<u8>> {
        let mut content = Vec::new();
        self.append_content(&mut content).map(|()| content)
    }

    /// Appends the decoded content to `out`.
    pub(crate) fn append_content(&self, out: &mut Vec<u8>) -> Option<()> {
        out.reserve(encoding::CONTENT_BYTES_MAX.min(self.raw_bytes as usize));
        match self.encoding.frame(&self.bytes) {
            None => out.extend_from_slice(&self.bytes),
            Some(frame) => _ = decompress(frame, Trust::Checked, out).ok()?,
        }
        Some(())
    }
}

/// A spool's readers. Each lane has its own, because links are at different positions in a backlog.
#[derive(Default)]
pub(crate) struct BodyReaders {
    /// Keyed by link, lane, and whether the reader serves released leases.
    lanes: HashMap<(LinkId, Lane, bool), BodyReader>,
    /// For set-aside batches, replays and maintenance.
    pub(crate) other: BodyReader,
    /// For the block that is being expanded. It takes turns with a replay, and each would close the block of the other.
    pub(crate) expansion: BodyReader,
}

impl BodyReaders {
    /// The reader for a lane, or for the released lease that starts at batch `given_back`. They are separate so that a
    /// repeatedly retried batch does not rewind the lane's reader.
    pub(crate) fn of_lane(
        &mut self,
        link: LinkId,
        lane: Lane,
        given_back: Option<BatchId>,
    ) -> &mut BodyReader {
        let ahead = self.lanes.get(&(link, lane, false));
        let is_behind = given_back.is_some_and(|id| !ahead.is_some_and(|reader| reader.has_decoded(id)));
        let reader = self.lanes.entry((link, lane, is_behind)).or_default();
        reader.keeps_served = is_behind;
        reader
    }

    /// Memory used by the readers' series dictionaries.
    pub(crate) fn table_bytes(&self) -> usize {
        let open = self.lanes.values().chain([&self.other, &self.expansion]).flat_map(|reader| &reader.open);
        open.map(|open| open.reader.table_bytes()).sum()
    }

    /// Closes `block` in all readers.
    pub(crate) fn forget(&mut self, block: BatchId) {
        for reader in self.lanes.values_mut().chain([&mut self.other, &mut self.expansion]) {
            reader.open.retain(|open| open.reader.block != block);
        }
    }

    /// Closes idle blocks. Call this about once per second.
    pub(crate) fn tick(&mut self) {
        for reader in self.lanes.values_mut().chain([&mut self.other, &mut self.expansion]) {
            reader.open.iter_mut().for_each(|open| open.idle_ticks += 1);
            reader.open.retain(|open| open.idle_ticks < IDLE_TICKS_MAX);
            reader.served.values_mut().for_each(|(_, idle_ticks)| *idle_ticks += 1);
            reader.served.retain(|_, (_, idle_ticks)| *idle_ticks < IDLE_TICKS_MAX);
        }
    }
}

/// Reads bodies. Each block is decoded only once if the ids are read in ascending order.
#[derive(Default)]
pub(crate) struct BodyReader {
    /// The batches of several blocks interleave if they are for different sets of links.
    open: Vec<OpenBlock>,
    /// Whether to cache requested bodies, because they may be requested again.
    keeps_served: bool,
    /// The cached bodies by batch id, with the number of ticks since their last use.
    served: HashMap<BatchId, (Bytes, u32)>,
}

/// A partly decoded block.
struct OpenBlock {
    reader: BlockReader,
    /// The last batch that the block had when it was opened.
    end: BatchId,
    /// Whether the next segment is corrupt or missing.
    is_damaged: bool,
    /// The most recently decoded batches, in id order.
    bodies: VecDeque<(BatchId, Bytes)>,
    /// Batches before this one are not in `bodies` any more.
    kept_from: BatchId,
    idle_ticks: u32,
}

impl BodyReader {
    /// Reads the body for a row whose leading columns are `id`, `encoding`, `checksum`, `block` and the stored bytes.
    /// `None` if it is missing or corrupt.
    pub(crate) fn of_row(&mut self, db: &Connection, row: &Row<'_>) -> Result<Option<Body>, rusqlite::Error> {
        let own = row.get_ref(4)?.as_blob_or_null()?;
        if let Some(own) = own
            && crc32c(own) != row.get::<_, u32>(2)?
        {
            return Ok(None);
        }
        let (bytes, encoding) = (self.unchecked(db, row.get(0)?, row.get(3)?, own)?, row.get(1)?);
        Ok(bytes.and_then(|bytes| Body::of(bytes, encoding)))
    }

    /// Reads the body of batch `id`. `None` if it is missing or corrupt.
    pub(crate) fn of_batch(&mut self, db: &Connection, id: BatchId) -> Result<Option<Body>, rusqlite::Error> {
        let sql = "SELECT id, encoding, checksum, block, coalesce(bytes, inline)
                   FROM batch LEFT JOIN body USING (id) WHERE id = ?1";
        Ok(db.prepare_cached(sql)?.query_row([id], |row| self.of_row(db, row)).optional()?.flatten())
    }

    /// Returns the `own` body of batch `id` unverified, or else decodes it from its `block`. `None` if the block is
    /// corrupt.
    pub(crate) fn unchecked(
        &mut self,
        db: &Connection,
        id: BatchId,
        block: Option<BatchId>,
        own: Option<&[u8]>,
    ) -> Result<Option<Bytes>, rusqlite::Error> {
        let (None, Some(block)) = (own, block) else { return Ok(own.map(Bytes::copy_from_slice)) };
        let body = match self.served.remove(&id) {
            Some((body, _)) => Some(body),
            None => self.decode(db, block, id, usize::MAX)?.body(id).cloned(),
        };
        if let Some(body) = body.clone().filter(|_| self.keeps_served && self.served.len() < SERVED_MAX) {
            self.served.insert(id, (body, 0));
        }
        Ok(body)
    }

    pub(crate) fn has_decoded(&self, id: BatchId) -> bool {
        self.open.iter().any(|open| open.body(id).is_some())
    }

    /// Decodes one slice of `block` toward batch `id`. Returns whether the batch can now be read without further
    /// decoding.
    pub(crate) fn approach(
        &mut self,
        db: &Connection,
        block: BatchId,
        id: BatchId,
    ) -> Result<bool, rusqlite::Error> {
        Ok(self.served.contains_key(&id) || !self.decode(db, block, id, SEGMENTS_OF_A_SLICE)?.is_before(id))
    }

    /// Decodes `block` up to the segment of batch `id`, but at most `segments_max` segments.
    fn decode(
        &mut self,
        db: &Connection,
        block: BatchId,
        id: BatchId,
        segments_max: usize,
    ) -> Result<&OpenBlock, rusqlite::Error> {
        let place = self.open_for(db, block, id)?;
        let passed_bytes_max = PASSED_BYTES_MAX / self.open.len();
        let open = &mut self.open[place];
        open.idle_ticks = 0;
        for _ in 0..segments_max {
            if !open.is_before(id) {
                break;
            }
            open.forget_beyond(passed_bytes_max);
            open.read_segment(db, id)?;
        }
        Ok(open)
    }

    /// The index of an open `block` that has not evicted batch `id`. Reopens the block if necessary.
    fn open_for(&mut self, db: &Connection, block: BatchId, id: BatchId) -> Result<usize, rusqlite::Error> {
        if let Some(place) = self.open.iter().position(|it| it.reader.block == block && it.kept_from <= id) {
            return Ok(place);
        }
        let overlaps = |it: &OpenBlock| (it.reader.block..=it.end.max(it.reader.last)).contains(&id);
        self.open.retain(|it| it.reader.block != block && overlaps(it));
        self.open.push(OpenBlock {
            reader: BlockReader::new(block),
            end: segments::last_batch(db, block)?.unwrap_or(BatchId::NONE),
            is_damaged: false,
            bodies: VecDeque::new(),
            kept_from: BatchId::NONE,
            idle_ticks: 0,
        });
        Ok(self.open.len() - 1)
    }
}

impl OpenBlock {
    fn body(&self, id: BatchId) -> Option<&Bytes> {
        self.bodies.binary_search_by_key(&id, |(id, _)| *id).ok().map(|place| &self.bodies[place].1)
    }

    /// Whether a later segment may contain batch `id`.
    fn is_before(&self, id: BatchId) -> bool {
        self.reader.last < id && !self.is_damaged
    }

    /// Decodes the next segment and creates bodies for its batches, unless they all precede `wanted`.
    fn read_segment(&mut self, db: &Connection, wanted: BatchId) -> Result<(), rusqlite::Error> {
        let segment = segments::read(db, self.reader.block, self.reader.segments)?;
        match segment.and_then(|segment| self.reader.read(&segment)) {
            None => self.is_damaged = true,
            Some(_) if self.reader.last < wanted => {
                self.bodies.clear();
                self.kept_from = self.reader.last.next();
            }
            Some(contents) => {
                // zstd fails only if memory runs out.
                let body = |content| {
                    COMPRESSORS.compress(content).map_or_else(|_| Bytes::copy_from_slice(content), |it| it.1)
                };
                self.bodies.extend(contents.iter().map(|(id, content)| (id, body(content))));
            }
        }
        Ok(())
    }

    /// Evicts the oldest bodies until the rest fit in `bytes_max`.
    fn forget_beyond(&mut self, bytes_max: usize) {
        let mut bytes: usize = self.bodies.iter().map(|(_, body)| body.len()).sum();
        while bytes > bytes_max
            && let Some((id, body)) = self.bodies.pop_front()
        {
            (bytes, self.kept_from) = (bytes - body.len(), id.next());
        }
    }
}

pub(crate) fn insert(tx: &Connection, id: BatchId, bytes: &[u8]) -> Result<(), rusqlite::Error> {
    tx.prepare_cached("INSERT INTO body (id, bytes) VALUES (?1, ?2)")?.execute((id, bytes)).map(drop)
}

pub(crate) fn delete(tx: &Connection, id: BatchId) -> Result<(), rusqlite::Error> {
    tx.prepare_cached("DELETE FROM body WHERE id = ?1")?.execute([id]).map(drop)
}

/// The first batch after `after` that has a row in `body`.
pub(crate) fn next(db: &Connection, after: BatchId) -> Result<Option<BatchId>, rusqlite::Error> {
    db.prepare_cached("SELECT min(id) FROM body WHERE id > ?1")?.query_row([after], |row| row.get(0))
}
