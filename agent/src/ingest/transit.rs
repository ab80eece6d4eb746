//! Takes the batch of another node, whether that node sent it or this one collected it.
//!
//! The batch goes on unchanged under three conditions: all its lines pass the line rule and the `rules` unchanged, all go to the same
//! links, and the topology places its origin behind the node that sent it. Otherwise this node gives the good
//! lines numbers of its own, and keeps the bad lines as dead letters.

use forwarder::batch::BATCH_RAW_BYTES_MAX;
use forwarder::crc::crc32c;
use forwarder::{Batch, Label, LogThrottle, Part};
use memchr::{memchr_iter, memrchr};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::ingest::route::{Piece, Router};
use crate::line;
use crate::line::Input;
use crate::line::{Checked, Refused};
use crate::spool::{NewDeadLetter, Number, PeerBatch, RawBatch, Sealed, SpoolHandle, StoredAs};
use crate::users::TrustedPeer;

/// The batch travels in a circle.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("loop: it has passed `{0}` twice")]
pub(crate) struct Loop(String);

/// Refuses a batch that travels in a circle.
pub(crate) fn check_hops(label: &Label, node: &str) -> Result<(), Loop> {
    if label.goes_round(node) { Err(Loop(node.to_owned())) } else { Ok(()) }
}

/// Logs the refused lines of other nodes, because their senders got a receipt and do not learn of the
/// refusal. The first refusal of each node and reason is logged at once, and then one a minute.
#[derive(Debug, Default)]
pub(super) struct RefusedLines(Mutex<LogThrottle>);

impl RefusedLines {
    /// Notes that lines of `node` were refused, and logs it when a log line is due.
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
                "lines from another node were refused; `packetboat spool dead-letters` shows them; for \
                 the reason not_allowed, add their names to the `prefixes` of the node's user"
            );
        }
    }
}

/// A batch of another node, and everything that decides where it goes.
pub(super) struct Transit<'a> {
    pub(super) router: &'a Router,
    pub(super) spool: &'a SpoolHandle,
    pub(super) input: Input,
    pub(super) queue: usize,
    pub(super) peer: &'a TrustedPeer,
    pub(super) batch: &'a Batch,
}

impl Transit<'_> {
    /// Returns one [`PeerBatch`] for each part of the batch. `lines` are the decoded lines of all parts.
    /// `refuse` returns the refused lines to keep as dead letters. A batch without a label comes from no
    /// node, and the result is empty.
    pub(super) fn peer_batches(
        &self,
        lines: &[u8],
        now_seconds: i64,
        refuse: impl Fn(&mut Checked) -> Vec<NewDeadLetter>,
    ) -> Vec<PeerBatch> {
        let Some(label) = &self.batch.label else { return Vec::new() };
        let hops = label.hops.iter().map(AsRef::as_ref).collect::<Vec<&str>>().join(",");
        let is_expected = self.peer.stands_before(&label.origin);
        let (mut rest, mut checked) = (lines, Checked::default());
        let mut peer_batches = Vec::with_capacity(self.batch.parts.len());
        for part in &self.batch.parts {
            let (own, after) = rest.split_at(rest.len().min(part.raw_bytes as usize));
            rest = after;
            checked.clear();
            line::check_accepted(own, now_seconds, &mut checked);
            self.peer.rights().refuse_names(&mut checked, 0);
            self.router.rules().apply(&mut checked);
            let good = std::mem::take(&mut checked.lines);
            let (pieces, mut lost_lines) = (self.router.pieces(self.queue, &good), 0);
            let kept = match self.whole(part, own, &pieces, &checked) {
                Some(sealed) if is_expected => StoredAs::Whole(sealed),
                Some(sealed) => StoredAs::Renumbered(vec![sealed]),
                None => {
                    let dead_letters = refuse(&mut checked);
                    lost_lines = checked.refused_count();
                    StoredAs::Renumbered(self.sealed(&pieces, &checked, dead_letters))
                }
            };
            checked.lines = good;
            let number = Number { origin: label.origin.clone(), epoch: label.epoch, seq: part.seq };
            let sent_by = self.peer.name().clone();
            let (hops, came_ms) = (hops.clone(), now_seconds * 1000);
            peer_batches.push(PeerBatch {
                number,
                content: crc32c(own),
                accepted_ms: self.accepted_ms(),
                sent_by,
                is_expected,
                lane: label.lane,
                hops,
                kept,
                lost_lines,
                came_ms,
            });
        }
        peer_batches
    }

    /// The part as it came, if all its `lines` passed unchanged and go to the same links.
    fn whole(&self, part: &Part, lines: &[u8], pieces: &[Piece<'_>], checked: &Checked) -> Option<Sealed> {
        let [piece] = pieces else { return None };
        let times = (self.accepted_ms(), checked.timestamps.unwrap_or_default());
        let inputs = self.inputs(part.lines);
        (piece.lines == lines)
            .then(|| Sealed::passed(part, self.batch.encoding, piece.link_set, times, inputs))
    }

    /// Seals the lines that passed, one batch for each set of links, and the dead letters.
    fn sealed(
        &self,
        pieces: &[Piece<'_>],
        checked: &Checked,
        dead_letters: Vec<NewDeadLetter>,
    ) -> Vec<Sealed> {
        let seal = |(link_set, raw): (usize, &[u8])| {
            let lines = u32::try_from(memchr_iter(b'\n', raw).count()).unwrap_or(u32::MAX);
            let batch = RawBatch {
                lines,
                accepted_ms: self.accepted_ms(),
                timestamps: checked.timestamps.unwrap_or_default(),
                inputs: self.inputs(lines),
                raw: raw.to_vec(),
                dead_letters: Vec::new(),
            };
            self.spool.seal(batch, link_set)
        };
        let batches = pieces.iter().flat_map(|piece| batches(&piece.lines).map(|raw| (piece.link_set, raw)));
        let mut sealed: Vec<Sealed> = batches.map(seal).collect();
        if !dead_letters.is_empty() {
            sealed.push(self.spool.seal(RawBatch { dead_letters, ..RawBatch::default() }, 0));
        }
        sealed
    }

    fn accepted_ms(&self) -> (i64, i64) {
        (*self.batch.accepted_ms.start(), *self.batch.accepted_ms.end())
    }

    fn inputs(&self, lines: u32) -> [u32; Input::ALL.len()] {
        let mut inputs = [0; Input::ALL.len()];
        inputs[self.input as usize] = lines;
        inputs
    }
}

/// Cuts whole `lines` into batches. New names may have made them too long for one.
fn batches(mut lines: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let end = memrchr(b'\n', &lines[..lines.len().min(BATCH_RAW_BYTES_MAX)])?;
        lines.split_off(..=end)
    })
}
