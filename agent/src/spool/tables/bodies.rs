//! Reads the body of a batch wherever it is. A packed batch gets a new body with the same content. The next hop still knows
//! it for a duplicate, because it compares the content (I23).

use std::collections::{HashMap, VecDeque};

use bytes::Bytes;
use forwarder::batch::{Trust, decompress};
use forwarder::crc::crc32c;
use forwarder::{Encoding, Lane};
use rusqlite::{Connection, OptionalExtension, Row};

use crate::spool::block::BlockReader;
use crate::spool::seal::COMPRESSORS;
use crate::spool::tables::{schema, segments};

/// A reader keeps this many bytes of the bodies that it has passed. A link that gives back its latest leases then needs no
/// second pass through their block.
const PASSED_BYTES_MAX: usize = 256 * 1024;
/// A reader keeps so many bodies of batches that were given back. Full ones take about 10 kB.
const SERVED_MAX: usize = 512;
/// One call of [`BodyReader::approach`] decodes this many segments. Each takes a few milliseconds.
const SEGMENTS_OF_A_SLICE: usize = 1;
/// A block that nobody has read for this many ticks gives up its memory.
const IDLE_TICKS_MAX: u32 = 60;

/// The intact body of a batch.
pub(crate) struct Body {
    pub(crate) bytes: Bytes,
    pub(crate) encoding: Encoding,
    /// The length of its content.
    pub(crate) raw_bytes: u32,
}

impl Body {
    /// `None` if the body is damaged. Its encoding and length come from the bytes, because no checksum covers their columns.
    fn of(bytes: Bytes, encoding: i64) -> Option<Self> {
        let encoding = schema::encoding_of_row(encoding, &bytes)?;
        let raw_bytes = match encoding.frame(&bytes) {
            None => bytes.len() as u64,
            Some(frame) => match zstd::zstd_safe::get_frame_content_size(frame).ok()? {
                Some(stated) => stated,
                None => schema::decode(&bytes, encoding)?.len() as u64,
            },
        };
        Some(Self { bytes, encoding, raw_bytes: raw_bytes.try_into().ok()? })
    }

    /// Its content; `None` if that cannot be decoded.
    pub(crate) fn content(&self) -> Option<Vec<u8>> {
        let mut content = Vec::new();
        self.append_content(&mut content).map(|()| content)
    }

    /// Appends that content to `out`.
    pub(crate) fn append_content(&self, out: &mut Vec<u8>) -> Option<()> {
        out.reserve(schema::CONTENT_BYTES_MAX.min(self.raw_bytes as usize));
        match self.encoding.frame(&self.bytes) {
            None => out.extend_from_slice(&self.bytes),
            Some(frame) => _ = decompress(frame, Trust::Checked, out).ok()?,
        }
        Some(())
    }
}

/// The readers of a spool. Each lane has its own, because the links are at different places of a backlog.
#[derive(Default)]
pub(crate) struct BodyReaders {
    /// By the row of the link, and by whether the reader is that for leases that were given back.
    lanes: HashMap<(i64, Lane, bool), BodyReader>,
    /// For set-aside batches, replays and upkeep.
    pub(crate) other: BodyReader,
}

impl BodyReaders {
    /// The reader for a lane, or for the lease that it has `given_back` with this first batch. A batch that comes back again and
    /// again must not take the lane's reader away from its place.
    pub(crate) fn of_lane(&mut self, link: i64, lane: Lane, given_back: Option<i64>) -> &mut BodyReader {
        let ahead = self.lanes.get(&(link, lane, false));
        let is_behind = given_back.is_some_and(|id| !ahead.is_some_and(|reader| reader.has_decoded(id)));
        let reader = self.lanes.entry((link, lane, is_behind)).or_default();
        reader.keeps_served = is_behind;
        reader
    }

    /// The memory of their tables of series.
    pub(crate) fn table_bytes(&self) -> usize {
        let open = self.lanes.values().chain([&self.other]).flat_map(|reader| &reader.open);
        open.map(|open| open.reader.table_bytes()).sum()
    }

    /// Closes the blocks that nobody reads any more. Call it about once a second.
    pub(crate) fn tick(&mut self) {
        for reader in self.lanes.values_mut().chain([&mut self.other]) {
            reader.open.iter_mut().for_each(|open| open.idle_ticks += 1);
            reader.open.retain(|open| open.idle_ticks < IDLE_TICKS_MAX);
            reader.served.values_mut().for_each(|(_, idle_ticks)| *idle_ticks += 1);
            reader.served.retain(|_, (_, idle_ticks)| *idle_ticks < IDLE_TICKS_MAX);
        }
    }
}

/// Reads bodies. If the ids ascend, it decodes each block once.
#[derive(Default)]
pub(crate) struct BodyReader {
    /// The batches of several blocks interleave if they are for different sets of links.
    open: Vec<OpenBlock>,
    /// Whether it keeps the bodies that it was asked for, because they may be asked for again.
    keeps_served: bool,
    /// These bodies by their batch, with the ticks since their last use.
    served: HashMap<i64, (Bytes, u32)>,
}

/// A block that is read up to some segment.
struct OpenBlock {
    reader: BlockReader,
    /// The last batch that the block had when it was opened.
    end: i64,
    /// Whether the next segment is damaged or missing.
    is_damaged: bool,
    /// The latest batches that were decoded, in the order of their ids.
    bodies: VecDeque<(i64, Bytes)>,
    /// Batches before this one are not in `bodies` any more.
    kept_from: i64,
    idle_ticks: u32,
}

impl BodyReader {
    /// Reads the body for a row that begins with `id`, `encoding`, `checksum`, `block` and its own bytes. `None` if it is
    /// missing or damaged.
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

    /// Reads the body of batch `id`. `None` if it is missing or damaged.
    pub(crate) fn of_batch(&mut self, db: &Connection, id: i64) -> Result<Option<Body>, rusqlite::Error> {
        let sql = "SELECT id, encoding, checksum, block, coalesce(bytes, inline)
                   FROM batch LEFT JOIN body USING (id) WHERE id = ?1";
        Ok(db.prepare_cached(sql)?.query_row([id], |row| self.of_row(db, row)).optional()?.flatten())
    }

    /// The `own` body of batch `id` as it is, or else the one from its `block`. `None` if that is damaged.
    pub(crate) fn unchecked(
        &mut self,
        db: &Connection,
        id: i64,
        block: Option<i64>,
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

    fn has_decoded(&self, id: i64) -> bool {
        self.open.iter().any(|open| open.body(id).is_some())
    }

    /// Decodes a slice of `block` on the way to batch `id`. Returns whether the batch can be read at once now.
    pub(crate) fn approach(&mut self, db: &Connection, block: i64, id: i64) -> Result<bool, rusqlite::Error> {
        Ok(self.served.contains_key(&id) || !self.decode(db, block, id, SEGMENTS_OF_A_SLICE)?.is_before(id))
    }

    /// Decodes `block` up to the segment of batch `id`, but at most `segments_max` segments.
    fn decode(
        &mut self,
        db: &Connection,
        block: i64,
        id: i64,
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

    /// The place of an open `block` that has not forgotten batch `id`.
    fn open_for(&mut self, db: &Connection, block: i64, id: i64) -> Result<usize, rusqlite::Error> {
        if let Some(place) = self.open.iter().position(|it| it.reader.block == block && it.kept_from <= id) {
            return Ok(place);
        }
        let overlaps = |it: &OpenBlock| (it.reader.block..=it.end.max(it.reader.last)).contains(&id);
        self.open.retain(|it| it.reader.block != block && overlaps(it));
        self.open.push(OpenBlock {
            reader: BlockReader::new(block),
            end: segments::last_batch(db, block)?.unwrap_or(0),
            is_damaged: false,
            bodies: VecDeque::new(),
            kept_from: 0,
            idle_ticks: 0,
        });
        Ok(self.open.len() - 1)
    }
}

impl OpenBlock {
    fn body(&self, id: i64) -> Option<&Bytes> {
        self.bodies.binary_search_by_key(&id, |(id, _)| *id).ok().map(|place| &self.bodies[place].1)
    }

    /// Whether a further segment may have batch `id`.
    fn is_before(&self, id: i64) -> bool {
        self.reader.last < id && !self.is_damaged
    }

    /// Reads the next segment. Makes bodies of its batches, unless all of them are before `wanted`.
    fn read_segment(&mut self, db: &Connection, wanted: i64) -> Result<(), rusqlite::Error> {
        let segment = segments::read(db, self.reader.block, self.reader.segments)?;
        match segment.and_then(|segment| self.reader.read(&segment)) {
            None => self.is_damaged = true,
            Some(_) if self.reader.last < wanted => {
                self.bodies.clear();
                self.kept_from = self.reader.last + 1;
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

    /// Forgets the oldest bodies until the others take at most `bytes_max`.
    fn forget_beyond(&mut self, bytes_max: usize) {
        let mut bytes: usize = self.bodies.iter().map(|(_, body)| body.len()).sum();
        while bytes > bytes_max
            && let Some((id, body)) = self.bodies.pop_front()
        {
            (bytes, self.kept_from) = (bytes - body.len(), id + 1);
        }
    }
}
