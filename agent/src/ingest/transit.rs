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

/// The batch is in a routing loop.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("loop: it has passed `{0}` twice")]
pub(crate) struct Loop(String);

/// Rejects a batch that is in a routing loop.
pub(crate) fn check_hops(label: &Label, node: &str) -> Result<(), Loop> {
    if label.goes_round(node) { Err(Loop(node.to_owned())) } else { Ok(()) }
}

/// Logs rejected lines from peers, because the producers already have a receipt and never see the rejection. The first
/// rejection per node and reason is logged immediately, then at most one per minute.
#[derive(Debug, Default)]
pub(super) struct RefusedLines(Mutex<LogThrottle>);

impl RefusedLines {
    /// Records that lines from `node` were rejected, and logs it unless throttled.
    pub(super) fn came(&self, node: &str, checked: &Checked) {
        let Some(Refused { reason, line }) = checked.refused.first() else { return };
        let reason = reason.as_str();
        let mut logged = self.0.lock();
        if let Some(since) = logged.failed(Instant::now(), &format!("{node} {reason}")) {
            let (batches, line) = (since.attempts, String::from_utf8_lossy(&line[..line.len().min(100)]));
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
    /// Returns one [`PeerBatch`] per part. `lines` is the decoded content of all parts, and `refuse` creates a batch of
    /// dead letters. The result is empty for a batch without a label, which does not come from a node.
    pub(super) fn peer_batches(
        &self,
        lines: &[u8],
        now_seconds: i64,
        refuse: impl Fn(&mut Checked) -> Option<Sealed>,
    ) -> Vec<PeerBatch> {
        let Some(label) = &self.batch.label else { return Vec::new() };
        let hops = label.hops.iter().map(AsRef::as_ref).collect::<Vec<&str>>().join(",");
        let is_expected = self.peer.stands_before(&label.origin);
        let (mut rest, mut checked) = (lines, Checked::default());
        let mut peer_batches = Vec::with_capacity(self.batch.parts.len());
        for part in &self.batch.parts {
            let (own, after) = rest.split_at(rest.len().min(part.raw_bytes as usize));
            rest = after;
            let (kept, lost_lines) = match self.sort(part, own, now_seconds, &mut checked) {
                Sorted::Whole(sealed) if is_expected => (StoredAs::Whole(sealed), 0),
                Sorted::Whole(sealed) => (StoredAs::Renumbered(vec![sealed]), 0),
                Sorted::Changed(mut sealed) => {
                    sealed.extend(refuse(&mut checked));
                    (StoredAs::Renumbered(sealed), checked.refused_count())
                }
            };
            let number = Number { origin: label.origin.clone(), epoch: label.epoch, seq: part.seq };
            let sent_by = self.peer.name().clone();
            let (hops, came_at) = (hops.clone(), Wall(now_seconds * 1000));
            peer_batches.push(PeerBatch {
                number,
                content: crc32c(own),
                accepted_at: self.batch.accepted(),
                sent_by,
                is_expected,
                lane: label.lane,
                hops,
                kept,
                lost_lines,
                came_at,
            });
        }
        peer_batches
    }

    /// Validates the `content` of a part, and applies permissions, rules and routes. Leaves the rejected lines in
    /// `checked`.
    fn sort(&self, part: &Part, content: &[u8], now_seconds: i64, checked: &mut Checked) -> Sorted {
        checked.clear();
        if self.batch.encoding == Encoding::Request {
            return self.sort_request(part, content, checked);
        }
        line::check_accepted(content, now_seconds, checked);
        self.peer.permissions().refuse_names(checked, 0);
        self.router.rules().apply(checked);
        self.taps.copy(self.from, &checked.lines);
        let timestamps = checked.timestamps.unwrap_or_default();
        let (pieces, broken) = self.router.sort(self.queue, checked);
        if let [piece] = &pieces[..]
            && broken == 0
            && piece.lines == content
            && !self.router.is_shard(piece.link_set)
        {
            return self.whole(part, piece.link_set, timestamps);
        }
        let mut sealed = Vec::new();
        for mut piece in pieces {
            for raw in batches(&piece.lines) {
                let (lines, accepted_at) = (count_metrics(raw), self.batch.accepted());
                let batch =
                    RawBatch { raw: raw.to_vec(), lines, accepted_at, timestamps, ..RawBatch::default() };
                sealed.push(self.seal(batch, piece.link_set, &mut piece.copies));
            }
        }
        Sorted::Changed(sealed)
    }

    fn sort_request(&self, part: &Part, content: &[u8], checked: &mut Checked) -> Sorted {
        let Ok((pieces, taken)) = Sorter::sort(self.router, self.queue, self.peer.permissions(), content)
        else {
            checked.refuse(Reason::Fields, content);
            return Sorted::Changed(Vec::new());
        };
        *checked = taken.refused;
        let is_whole = taken.broken == 0 && matches!(&pieces[..], [only] if only.piece.content == content);
        let mut sealed = Vec::new();
        for RoutedPiece { link_set, piece, mut copies } in pieces {
            self.taps.copy(self.from, &piece.content);
            let batch = RawBatch::of_piece(piece, self.batch.accepted());
            if is_whole {
                return self.whole(part, link_set, batch.timestamps);
            }
            sealed.push(self.seal(batch, link_set, &mut copies));
        }
        Sorted::Changed(sealed)
    }

    fn whole(&self, part: &Part, link_set: usize, timestamps: (i64, i64)) -> Sorted {
        let mut inputs = [0; Input::ALL.len()];
        inputs[self.from.input as usize] = part.lines;
        let times = (self.batch.accepted(), timestamps);
        Sorted::Whole(self.marked(Sealed::passed(part, self.batch.encoding, link_set, times, inputs)))
    }

    fn seal(&self, mut batch: RawBatch, link_set: usize, copies: &mut u32) -> Sealed {
        batch.count(batch.lines, self.from.input, copies);
        self.marked(if self.router.is_shard(link_set) && self.batch.encoding != Encoding::Request {
            Sealed::to_be_joined(batch, link_set)
        } else {
            batch.seal(link_set)
        })
    }

    fn marked(&self, mut sealed: Sealed) -> Sealed {
        sealed.is_unawaited = self.batch.label.as_ref().is_some_and(|label| label.is_unawaited);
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
