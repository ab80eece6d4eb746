//! The data that moves over a link: a [`Batch`] of metric lines or of a piece of a request, and the [`Part`]s in it.

pub mod crc;
mod lease;

use std::cell::RefCell;
use std::fmt;
use std::io::{self, Cursor};
use std::ops::RangeInclusive;
use std::sync::Arc;

use bytes::Bytes;
use zstd::bulk::Decompressor;
use zstd::zstd_safe::DParameter;

use crate::clock::Period;
use crate::remote_write::{self, LeftOut, Malformed, Piece};

pub use crate::sizes::{BATCH_LINES_MAX, BATCH_PARTS_MAX, BATCH_RAW_BYTES_MAX, LINE_BYTES_MAX};
pub use lease::{Lease, LeaseKey, LeaseOwner, Receipt, SendSeq};

/// The bytes that a batch weighs besides its lines: about its memory, or the headers of its frame.
pub const BATCH_OVERHEAD_BYTES: usize = 512;
/// While fresh batches wait, the backlog has one turn after this many of theirs.
pub(crate) const FRESH_PER_BACKLOG: u32 = 9;

/// Identifies one series of numbers of an origin. It is drawn at random at each start.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Epoch(pub [u8; 16]);

impl fmt::Display for Epoch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", u128::from_be_bytes(self.0))
    }
}

impl Epoch {
    /// Parses the text that [`fmt::Display`] writes.
    pub fn parse(text: &str) -> Option<Self> {
        let is_hex = text.len() == 32 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
        let bits = u128::from_str_radix(text, 16).ok().filter(|_| is_hex)?;
        Some(Self(bits.to_be_bytes()))
    }

    /// Derives the epoch of `series` from this one, which is that of series 0.
    #[must_use]
    pub fn of_sequence(mut self, sequence: u8) -> Self {
        self.0[15] ^= sequence;
        self
    }
}

/// How the bytes of a part are stored and sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Encoding {
    /// Lines, each ended by LF.
    Plain,
    /// One zstd frame with content checksum over lines that each end in LF.
    Zstd,
    /// A zero byte, and such a frame over a [piece of a request](crate::remote_write). A batch has only one such part.
    Request,
}

impl Encoding {
    /// The encoding of `body`. No line begins as the others do.
    pub fn of(body: &[u8]) -> Self {
        match body {
            [0x28, 0xb5, 0x2f, 0xfd, ..] => Self::Zstd,
            [remote_write::MAGIC, ..] => Self::Request,
            _ => Self::Plain,
        }
    }

    /// The encoding and the body of `content`, which zstd has compressed to `frame`.
    pub fn pack(content: &[u8], frame: &[u8]) -> (Self, Bytes) {
        if remote_write::is_request(content) {
            (Self::Request, [&[remote_write::MAGIC], frame].concat().into())
        } else {
            (Self::Zstd, Bytes::copy_from_slice(frame))
        }
    }

    /// The zstd frame in `body`. `None` if it is plain.
    pub fn frame(self, body: &[u8]) -> Option<&[u8]> {
        match self {
            Self::Plain => None,
            Self::Zstd => Some(body),
            Self::Request => body.get(1..),
        }
    }
}

/// The metrics in the decoded `content` of a batch.
pub fn count_metrics(content: &[u8]) -> u32 {
    match Piece::read(content) {
        Ok(piece) => piece.metrics(),
        Err(Malformed) => u32::try_from(memchr::memchr_iter(b'\n', content).count()).unwrap_or(u32::MAX),
    }
}

/// The two ways over a link. A fresh batch does not wait behind a backlog.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub enum Lane {
    /// For batches that were committed within the last minute.
    #[default]
    Fresh,
    /// For batches that have waited longer.
    Backlog,
}

impl Lane {
    /// Both lanes, in the order of their numbers.
    pub const ALL: [Self; 2] = [Self::Fresh, Self::Backlog];
}

/// Identifies the origin of a batch. The sequence numbers are in the parts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Label {
    /// The node that accepted the lines and numbered the batch.
    pub origin: Arc<str>,
    /// The series in which that node numbered the batch.
    pub epoch: Epoch,
    /// Names of the nodes that the batch has passed, in order.
    pub hops: Vec<Arc<str>>,
    /// The lane in which the batch travels.
    pub lane: Lane,
    /// Whether no producer waited for its lines. Then the next node lets it wait for others, as its origin did. Only a batch
    /// that leaves from memory says so.
    pub is_unawaited: bool,
}

impl Label {
    /// The label of a fresh batch that has passed no node.
    pub fn new(origin: impl Into<Arc<str>>, epoch: Epoch) -> Self {
        Self { origin: origin.into(), epoch, hops: Vec::new(), lane: Lane::Fresh, is_unawaited: false }
    }

    /// The first agent that the batch has passed. Unlike the origin, it stays the same if a later one renumbers the batch.
    pub fn site(&self) -> &str {
        self.hops.first().unwrap_or(&self.origin)
    }

    /// Whether the batch runs in a loop, because it has passed `node` twice. One earlier pass may be correct,
    /// because the route can be reversed while the batch waits.
    pub fn goes_round(&self, node: &str) -> bool {
        self.hops.iter().filter(|hop| ***hop == *node).count() > 1
    }
}

/// One batch as its origin created it. Every hop keeps its number and its lines.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Part {
    /// Its number within `(origin, epoch)`.
    pub seq: u64,
    /// Number of lines.
    pub lines: u32,
    /// Size of the decoded lines in bytes.
    pub raw_bytes: u32,
    /// The lines, encoded as [`Batch::encoding`] says.
    pub body: Bytes,
    /// The decoded lines, each ended by LF, if they are still in memory. Then `body` need not be decoded.
    pub plain: Option<Bytes>,
}

/// One or more consecutive parts that are sent together and confirmed together.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Batch {
    /// `None` if the lines come from a producer that is not a node. Such a batch has no identity.
    pub label: Option<Label>,
    /// How every part is encoded.
    pub encoding: Encoding,
    /// Never empty. All parts have the same label and consecutive `seq`. There are at most
    /// [`BATCH_PARTS_MAX`] parts, with at most [`BATCH_RAW_BYTES_MAX`] raw bytes together.
    pub parts: Vec<Part>,
    /// When the first and the last line were accepted, in ms since the Unix epoch.
    pub accepted_ms: RangeInclusive<i64>,
}

/// Why the body of a part could not be decoded.
#[derive(Debug, thiserror::Error)]
pub enum DecodeError {
    /// zstd could not decode the body: it is cut off, corrupt, or larger than announced.
    #[error("the zstd body of part {seq} does not decode to {raw_bytes} bytes: {cause}")]
    Zstd {
        /// The number of the part.
        seq: u64,
        /// The decoded size that the sender announced.
        raw_bytes: u32,
        /// The error from zstd.
        cause: io::Error,
    },
    /// The body decoded to another size than announced.
    #[error("part {seq} holds {found} bytes, but {raw_bytes} were announced")]
    Size {
        /// The number of the part.
        seq: u64,
        /// The decoded size that the sender announced.
        raw_bytes: u32,
        /// The size of the decoded body.
        found: usize,
    },
    /// A piece of a request cannot be read.
    #[error(transparent)]
    Request(#[from] Malformed),
}

impl Batch {
    /// When the first and the last line were accepted.
    pub fn accepted(&self) -> Period {
        Period::from_ms(*self.accepted_ms.start(), *self.accepted_ms.end())
    }

    /// Lines in all parts.
    pub fn lines(&self) -> u64 {
        self.parts.iter().map(|part| u64::from(part.lines)).sum()
    }

    /// Decoded bytes of all parts.
    pub fn raw_bytes(&self) -> usize {
        self.parts.iter().map(|part| part.raw_bytes as usize).sum()
    }

    /// The bytes that it takes in a window. Windows never count batches, because most have only a few lines.
    pub fn weight(&self) -> usize {
        self.raw_bytes() + BATCH_OVERHEAD_BYTES
    }

    /// Appends the parts of `next` if their numbers follow and both fit into one SEND. Returns whether it did.
    pub fn join(&mut self, next: &Self) -> bool {
        let ends = self.parts.last().zip(next.parts.first());
        let follows = ends.is_some_and(|(last, first)| last.seq.checked_add(1) == Some(first.seq));
        let is_alike = self.label.is_some() && self.label == next.label && self.encoding == next.encoding;
        let is_alike = is_alike && self.encoding != Encoding::Request;
        let fits = self.parts.len() + next.parts.len() <= BATCH_PARTS_MAX
            && self.raw_bytes() + next.raw_bytes() <= BATCH_RAW_BYTES_MAX;
        if !(follows && is_alike && fits) {
            return false;
        }
        let first_ms = *self.accepted_ms.start().min(next.accepted_ms.start());
        let last_ms = *self.accepted_ms.end().max(next.accepted_ms.end());
        self.accepted_ms = first_ms..=last_ms;
        self.parts.extend_from_slice(&next.parts);
        true
    }

    /// Appends the content of all parts to `out`, and decodes it where needed: lines that each end in LF, or a piece of a
    /// request. Fails if a part does not decode to its announced size. Never decodes more than `out` has room for.
    pub fn append_content(&self, out: &mut Vec<u8>) -> Result<(), DecodeError> {
        self.append_content_with(Trust::Checked, out)
    }

    /// Does the same with so much `trust` in the bodies.
    pub(crate) fn append_content_with(&self, trust: Trust, out: &mut Vec<u8>) -> Result<(), DecodeError> {
        out.reserve(self.raw_bytes());
        for part in &self.parts {
            match part.plain_content(self.encoding) {
                Some(content) => out.extend_from_slice(content),
                None => decode_zstd(part, self.encoding, trust, out)?,
            }
        }
        Ok(())
    }

    /// Does the same, and makes lines of a request. Returns the parts of it that have no line.
    pub fn append_lines(&self, out: &mut Vec<u8>) -> Result<LeftOut, DecodeError> {
        if self.encoding != Encoding::Request {
            return self.append_content(out).map(|()| LeftOut::default());
        }
        let mut piece = Vec::new();
        self.append_content(&mut piece)?;
        let (lines, left_out) = remote_write::to_lines(&piece)?;
        out.extend(lines);
        Ok(left_out)
    }

    /// Replaces all parts by one with this `content`, under the first number. Lines are compressed only if `compresses`.
    pub(crate) fn replace(&mut self, content: Vec<u8>, compresses: bool) {
        let compress = || {
            let mut compressor = zstd::bulk::Compressor::new(1)?;
            compressor.include_checksum(true)?;
            compressor.compress(&content)
        };
        // zstd fails only if memory runs out.
        let frame = (compresses || remote_write::is_request(&content)).then(compress).and_then(Result::ok);
        let content = Bytes::from(content);
        let (encoding, body) =
            frame.map_or((Encoding::Plain, content.clone()), |it| Encoding::pack(&content, &it));
        let (seq, lines) = (self.parts.first().map_or(0, |part| part.seq), count_metrics(&content));
        let raw_bytes = u32::try_from(content.len()).unwrap_or(u32::MAX);
        self.encoding = encoding;
        self.parts = vec![Part { seq, lines, raw_bytes, body, plain: Some(content) }];
    }

    /// Decodes its parts now, so that the sink need not. The sink reports a part that does not decode.
    pub fn keep_plain(&mut self) {
        for part in self.parts.iter_mut().filter(|part| part.plain_content(self.encoding).is_none()) {
            let mut content = Vec::with_capacity(part.raw_bytes as usize);
            part.plain =
                decode_zstd(part, self.encoding, Trust::Checked, &mut content).ok().map(|()| content.into());
        }
    }

    /// Frees the decoded lines. They only save decoding.
    pub(crate) fn forget_plain(&mut self) {
        self.parts.iter_mut().for_each(|part| part.plain = None);
    }
}

impl Part {
    /// Its content; `None` if that must be decoded first.
    pub(crate) fn plain_content(&self, encoding: Encoding) -> Option<&Bytes> {
        match encoding {
            Encoding::Plain => Some(&self.body),
            Encoding::Zstd | Encoding::Request => self.plain.as_ref(),
        }
    }
}

/// Decodes `part` and appends its lines to `out`, which must have room for them.
/// Leaves `out` unchanged on failure.
fn decode_zstd(part: &Part, encoding: Encoding, trust: Trust, out: &mut Vec<u8>) -> Result<(), DecodeError> {
    let seq = part.seq;
    let raw_bytes = part.raw_bytes;
    let start = out.len();
    let wanted = raw_bytes as usize;
    match decompress(encoding.frame(&part.body).unwrap_or_default(), trust, out) {
        Ok(found) if found == wanted => Ok(()),
        Ok(found) => {
            out.truncate(start);
            Err(DecodeError::Size { seq, raw_bytes, found })
        }
        Err(cause) => Err(DecodeError::Zstd { seq, raw_bytes, cause }),
    }
}

/// Tells whether the checksum inside a zstd frame must be verified. That takes a tenth of the time of decoding.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Trust {
    /// The frame comes from another node or from a damaged file.
    Unchecked,
    /// This node has made or verified the frame, and a CRC32C has guarded it on the disk.
    Checked,
}

/// Decodes `body`, appends the result to `out`, and returns its size. Fails if `out` has too little room.
pub fn decompress(body: &[u8], trust: Trust, out: &mut Vec<u8>) -> io::Result<usize> {
    thread_local! {
        /// Kept for the next part, because allocating a decompressor takes a fifth
        /// of the time that decoding takes.
        static KEPT: RefCell<Option<Decompressor<'static>>> = const { RefCell::new(None) };
    }
    KEPT.with_borrow_mut(|kept| {
        let decompressor = match kept {
            Some(decompressor) => decompressor,
            None => kept.insert(Decompressor::new()?),
        };
        decompressor.set_parameter(DParameter::ForceIgnoreChecksum(trust == Trust::Checked))?;
        let mut end = Cursor::new(&mut *out);
        end.set_position(end.get_ref().len() as u64);
        decompressor.decompress_to_buffer(body, &mut end)
    })
}
