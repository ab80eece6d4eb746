//! Ingests a batch from a peer, whether the peer sent it or this node collected it.
//!
//! The batch is forwarded unchanged if all its lines pass validation and the `rules` unmodified, all go to the same
//! links, and the topology routes its origin through that peer. Otherwise this node stores the valid lines under its
//! own sequence numbers, and keeps the invalid lines as dead letters. Lines for ring shards always get new sequence
//! numbers.

use forwarder::batch::{BATCH_RAW_BYTES_MAX, count_metrics};
use forwarder::crc::crc32c;
use forwarder::{Batch, Encoding, Label, LogThrottle, Part, Wall};
use line::{Checked, Input, Reason, Refused, Sender};
use memchr::memrchr;
use parking_lot::Mutex;
use spool::{Number, PeerBatch, RawBatch, Sealed, StoredAs};
use tokio::time::Instant;

use crate::ingest::requests::{RoutedPiece, Sorter};
use crate::ingest::route::Router;
use crate::ingest::taps::Taps;
use crate::users::TrustedPeer;

/// The log shows at most this much of a rejected line.
const MAX_LOGGED_LINE_BYTES: usize = 100;

/// The batch is in a routing loop.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("loop: it has passed `{0}` twice")]
pub(crate) struct Loop(String);

/// Rejects a batch that is in a routing loop.
pub(crate) fn check_hops(origin: &Label, node: &str) -> Result<(), Loop> {
    if origin.goes_round(node) { Err(Loop(node.to_owned())) } else { Ok(()) }
}

/// Logs rejected lines from peers, because the producers already have a receipt and never see the rejection. The first
/// rejection per node and reason is logged immediately, then at most one per minute.
#[derive(Debug, Default)]
pub(super) struct RefusedLines(Mutex<LogThrottle>);

impl RefusedLines {
    /// Records that lines from `node` were rejected, and logs it unless throttled.
    pub(super) fn came(&self, node: &str, lines: &Checked) {
        let Some(Refused { reason, line }) = lines.refused.first() else { return };
        let reason = reason.as_str();

        let mut throttle = self.0.lock();
        if let Some(failures) = throttle.failed(Instant::now(), &format!("{node} {reason}")) {
            let batches = failures.attempts;
            let line = String::from_utf8_lossy(&line[..line.len().min(MAX_LOGGED_LINE_BYTES)]);
            tracing::warn!(
                node,
                reason,
                ?line,
                batches,
                "lines from another node were rejected; see `packetboat spool dead-letters`; if \
                 the reason is not_allowed, add their names to the `prefixes` of the node's user"
            );
        }
    }
}

/// A peer batch and the context needed to route it.
pub(super) struct Transit<'a> {
    pub(super) router: &'a Router,
    pub(super) taps: &'a Taps,
    /// The origin of the batch.
    pub(super) from: &'a Sender,
    pub(super) queue: usize,
    pub(super) peer: &'a TrustedPeer,
    pub(super) batch: &'a Batch,
}

/// The accepted metrics from one part.
enum Sorted {
    /// All metrics are unchanged and go to the same links.
    Whole(Sealed),
    /// At least one batch per link set.
    Changed(Vec<Sealed>),
}

impl Transit<'_> {
    /// Returns one [`PeerBatch`] per part. `content` is the decoded content of all parts. The result is empty for a
    /// batch without an origin, which does not come from a node.
    pub(super) fn peer_batches(
        &self,
        mut content: &[u8],
        now_seconds: i64,
        seal_dead_letters: impl Fn(&mut Checked) -> Option<Sealed>,
    ) -> Vec<PeerBatch> {
        let Some(origin) = &self.batch.label else { return Vec::new() };
        let hops = origin.hops.join(",");
        let is_expected = self.peer.stands_before(&origin.origin);

        let mut lines = Checked::default();
        let mut peer_batches = Vec::with_capacity(self.batch.parts.len());
        for part in &self.batch.parts {
            let (part_content, rest) = content.split_at(content.len().min(part.raw_bytes as usize));
            content = rest;

            let mut lost_lines = 0;
            let stored_as = match self.sort(part, part_content, now_seconds, &mut lines) {
                Sorted::Whole(batch) if is_expected => StoredAs::Whole(batch),
                Sorted::Whole(batch) => StoredAs::Renumbered(vec![batch]),
                Sorted::Changed(mut batches) => {
                    if let Some(dead_letters) = seal_dead_letters(&mut lines) {
                        batches.push(dead_letters);
                    }
                    // The remaining rejected lines did not become dead letters.
                    lost_lines = lines.refused_count();
                    StoredAs::Renumbered(batches)
                }
            };

            peer_batches.push(PeerBatch {
                number: Number { origin: origin.origin.clone(), epoch: origin.epoch, seq: part.seq },
                content: crc32c(part_content),
                accepted_at: self.batch.accepted(),
                sent_by: self.peer.name().clone(),
                is_expected,
                lane: origin.lane,
                hops: hops.clone(),
                kept: stored_as,
                lost_lines,
                came_at: Wall(now_seconds * 1000),
            });
        }
        peer_batches
    }

    /// Validates the `content` of a part, and applies permissions, rules and routes. Leaves the rejected lines in
    /// `lines`.
    fn sort(&self, part: &Part, content: &[u8], now_seconds: i64, lines: &mut Checked) -> Sorted {
        lines.clear();
        if self.batch.encoding == Encoding::Request {
            return self.sort_request(part, content, lines);
        }

        line::check_accepted(content, now_seconds, lines);
        self.peer.permissions().refuse_names(lines, 0);
        self.router.rules().apply(lines);
        self.taps.copy(self.from, &lines.lines);

        let timestamps = lines.timestamps.unwrap_or_default();
        let (groups, invalidated_count) = self.router.sort(self.queue, lines);
        if let [group] = &groups[..]
            && invalidated_count == 0
            && group.lines == content
            && !self.router.is_shard(group.link_set)
        {
            return self.whole(part, group.link_set, timestamps);
        }

        let mut sealed_batches = Vec::new();
        for mut group in groups {
            for raw in batches(&group.lines) {
                let batch = RawBatch {
                    raw: raw.to_vec(),
                    lines: count_metrics(raw),
                    accepted_at: self.batch.accepted(),
                    timestamps,
                    ..RawBatch::default()
                };
                sealed_batches.push(self.seal(batch, group.link_set, &mut group.copies));
            }
        }
        Sorted::Changed(sealed_batches)
    }

    /// Like [`Self::sort`], for a chunk of a remote write request.
    fn sort_request(&self, part: &Part, content: &[u8], lines: &mut Checked) -> Sorted {
        let Ok((chunks, stats)) = Sorter::sort(self.router, self.queue, self.peer.permissions(), content)
        else {
            lines.refuse(Reason::Fields, content);
            return Sorted::Changed(Vec::new());
        };
        *lines = stats.refused;

        let is_unchanged =
            stats.broken == 0 && matches!(&chunks[..], [only] if only.piece.content == content);
        let mut sealed_batches = Vec::new();
        for RoutedPiece { link_set, piece, mut copies } in chunks {
            self.taps.copy(self.from, &piece.content);
            let batch = RawBatch::of_piece(piece, self.batch.accepted());
            if is_unchanged {
                return self.whole(part, link_set, batch.timestamps);
            }
            sealed_batches.push(self.seal(batch, link_set, &mut copies));
        }
        Sorted::Changed(sealed_batches)
    }

    /// Wraps a part that is forwarded unchanged.
    fn whole(&self, part: &Part, link_set: usize, timestamps: (i64, i64)) -> Sorted {
        let mut lines_by_input = [0; Input::ALL.len()];
        lines_by_input[self.from.input as usize] = part.lines;

        let times = (self.batch.accepted(), timestamps);
        let sealed = Sealed::passed(part, self.batch.encoding, link_set, times, lines_by_input);
        Sorted::Whole(self.marked(sealed))
    }

    fn seal(&self, mut batch: RawBatch, link_set: usize, copies: &mut u32) -> Sealed {
        batch.count(batch.lines, self.from.input, copies);

        let has_shard_lines = self.router.is_shard(link_set) && self.batch.encoding != Encoding::Request;
        let sealed =
            if has_shard_lines { Sealed::to_be_joined(batch, link_set) } else { batch.seal(link_set) };
        self.marked(sealed)
    }

    /// Copies from the peer's batch whether a producer waited for it.
    fn marked(&self, mut sealed: Sealed) -> Sealed {
        sealed.is_unawaited = self.batch.label.as_ref().is_some_and(|origin| origin.is_unawaited);
        sealed
    }
}

/// Splits `lines` into batches at line boundaries. Renaming may have made them too large for one batch.
fn batches(mut lines: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let end = memrchr(b'\n', &lines[..lines.len().min(BATCH_RAW_BYTES_MAX)])?;
        lines.split_off(..=end)
    })
}
