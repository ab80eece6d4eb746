//! Ingests a batch from a peer, whether the peer sent it or this node collected it.
//!
//! The batch is forwarded unchanged if all its lines pass validation and the `rules` unmodified, all go to the same
//! links, and the topology routes its origin through that peer. Otherwise this node stores the valid lines under its
//! own sequence numbers, and keeps the invalid lines as dead letters. Lines for ring shards always get new sequence
//! numbers.

use access::users::TrustedPeer;
use forwarder::batch::{MAX_BATCH_RAW_BYTES, count_metrics};
use forwarder::crc::crc32c;
use forwarder::{Batch, BatchEncoding, BatchOrigin, BatchPart, LogThrottle, WallTime};
use line::{InputKind, LineSenderIdentity, RejectedLine, RejectionReason, ValidatedLines};
use memchr::memrchr;
use parking_lot::Mutex;
use spool::{GlobalBatchId, PeerBatch, PeerBatchStorage, RawBatch, SealedBatch};
use tokio::time::Instant;

use crate::ingest::requests::{RemoteWriteSeriesRouter, RoutedRemoteWriteChunk};
use crate::ingest::route::LineRouter;
use crate::ingest::taps::TapRegistry;

/// The log shows at most this much of a rejected line.
const MAX_LOGGED_LINE_BYTES: usize = 100;

/// The batch is in a routing loop.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("loop: it has passed `{0}` twice")]
pub struct RoutingLoopError(String);

/// Rejects a batch that is in a routing loop.
pub fn check_for_routing_loop(origin: &BatchOrigin, node: &str) -> Result<(), RoutingLoopError> {
    if origin.is_in_routing_loop(node) {
        Err(RoutingLoopError(node.to_owned()))
    } else {
        Ok(())
    }
}

/// Logs rejected lines from peers, because the producers already have a receipt and never see the rejection. The first
/// rejection per node and reason is logged immediately, then at most one per minute.
#[derive(Debug, Default)]
pub(super) struct PeerRejectedLineLog(Mutex<LogThrottle>);

impl PeerRejectedLineLog {
    /// Records that lines from `node` were rejected, and logs it unless throttled.
    pub(super) fn log_rejections(&self, node: &str, lines: &ValidatedLines) {
        let Some(RejectedLine { reason, line }) = lines.rejected.first() else {
            return;
        };
        let reason = reason.as_str();

        let mut throttle = self.0.lock();
        if let Some(failures) = throttle.record_failure(Instant::now(), &format!("{node} {reason}")) {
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
pub(super) struct PeerBatchRouter<'a> {
    pub(super) router: &'a LineRouter,
    pub(super) taps: &'a TapRegistry,
    /// The origin of the batch.
    pub(super) origin: &'a LineSenderIdentity,
    pub(super) queue: usize,
    pub(super) peer: &'a TrustedPeer,
    pub(super) batch: &'a Batch,
}

/// The accepted metrics from one part.
#[expect(clippy::large_enum_variant, reason = "the large variant is the common one")]
enum RoutedBatchPart {
    /// All metrics are unchanged and go to the same links.
    Unchanged(SealedBatch),
    /// At least one batch per link set.
    Changed(Vec<SealedBatch>),
}

impl PeerBatchRouter<'_> {
    /// Returns one [`PeerBatch`] per part. `content` is the decoded content of all parts. The result is empty for a
    /// batch without an origin, which does not come from a node.
    pub(super) fn route_parts(
        &self,
        mut content: &[u8],
        now_seconds: i64,
        seal_dead_letters: impl Fn(&mut ValidatedLines) -> Option<SealedBatch>,
    ) -> Vec<PeerBatch> {
        let Some(origin) = &self.batch.origin else {
            return Vec::new();
        };
        let hops = origin.hops.join(",");
        let is_on_expected_route = self.peer.may_relay_origin(&origin.node);

        let mut lines = ValidatedLines::default();
        let mut peer_batches = Vec::with_capacity(self.batch.parts.len());
        for part in &self.batch.parts {
            let (part_content, rest) = content.split_at(content.len().min(part.raw_bytes as usize));
            content = rest;

            let mut lost_lines = 0;
            let stored_as = match self.route_part(part, part_content, now_seconds, &mut lines) {
                RoutedBatchPart::Unchanged(batch) if is_on_expected_route => {
                    PeerBatchStorage::Unchanged(batch)
                }
                RoutedBatchPart::Unchanged(batch) => PeerBatchStorage::Renumbered(vec![batch]),
                RoutedBatchPart::Changed(mut batches) => {
                    if let Some(dead_letters) = seal_dead_letters(&mut lines) {
                        batches.push(dead_letters);
                    }
                    // The remaining rejected lines did not become dead letters.
                    lost_lines = lines.rejected_count();
                    PeerBatchStorage::Renumbered(batches)
                }
            };

            peer_batches.push(PeerBatch {
                id: GlobalBatchId {
                    origin: origin.node.clone(),
                    epoch: origin.epoch,
                    seq: part.seq,
                },
                checksum: crc32c(part_content),
                accepted_at: self.batch.accepted_time_range(),
                sent_by: self.peer.name().clone(),
                is_on_expected_route,
                lane: origin.onward_lane(),
                hops: hops.clone(),
                stored_as,
                lost_lines,
                arrived_at: WallTime(now_seconds * 1000),
            });
        }
        peer_batches
    }

    /// Validates the `content` of a part, and applies permissions, rules and routes. Leaves the rejected lines in
    /// `lines`.
    fn route_part(
        &self,
        part: &BatchPart,
        content: &[u8],
        now_seconds: i64,
        lines: &mut ValidatedLines,
    ) -> RoutedBatchPart {
        lines.clear();
        if self.batch.encoding == BatchEncoding::Request {
            return self.route_remote_write_part(part, content, lines);
        }

        line::validate_accepted_lines(content, now_seconds, lines);
        self.peer.permissions().reject_forbidden_names(lines, 0);
        self.router.rules().apply_and_count_invalidated(self.queue, lines);
        self.taps.copy_to_all(self.origin, &lines.text);

        let timestamps = lines.timestamps.unwrap_or_default();
        let (groups, invalidated_count) = self.router.route_lines(self.queue, lines);
        if let [group] = &groups[..]
            && invalidated_count == 0
            && group.lines == content
            && !self.router.is_shard_link_set(group.link_set)
        {
            return self.wrap_unchanged_part(part, group.link_set, timestamps);
        }

        let mut sealed_batches = Vec::new();
        for mut group in groups {
            for raw in split_into_batches(&group.lines) {
                let batch = RawBatch {
                    raw: raw.to_vec(),
                    lines: count_metrics(raw),
                    accepted_at: self.batch.accepted_time_range(),
                    timestamps,
                    ..RawBatch::default()
                };
                sealed_batches.push(self.seal_batch(batch, group.link_set, &mut group.copies));
            }
        }
        RoutedBatchPart::Changed(sealed_batches)
    }

    /// Like [`Self::route_part`], for a chunk of a remote write request.
    fn route_remote_write_part(
        &self,
        part: &BatchPart,
        content: &[u8],
        lines: &mut ValidatedLines,
    ) -> RoutedBatchPart {
        let Ok((chunks, stats)) =
            RemoteWriteSeriesRouter::route_chunk(self.router, self.queue, self.peer.permissions(), content)
        else {
            lines.reject(RejectionReason::Fields, content);
            return RoutedBatchPart::Changed(Vec::new());
        };
        *lines = stats.rejections;

        let is_unchanged =
            stats.invalidated_count == 0 && matches!(&chunks[..], [only] if only.chunk.content == content);
        let mut sealed_batches = Vec::new();
        for RoutedRemoteWriteChunk { link_set, chunk, mut copies } in chunks {
            self.taps.copy_to_all(self.origin, &chunk.content);
            let batch = RawBatch::from_chunk(chunk, self.batch.accepted_time_range());
            if is_unchanged {
                return self.wrap_unchanged_part(part, link_set, batch.timestamps);
            }
            sealed_batches.push(self.seal_batch(batch, link_set, &mut copies));
        }
        RoutedBatchPart::Changed(sealed_batches)
    }

    /// Wraps a part that is forwarded unchanged.
    fn wrap_unchanged_part(
        &self,
        part: &BatchPart,
        link_set: usize,
        timestamps: (i64, i64),
    ) -> RoutedBatchPart {
        let mut lines_by_input = [0; InputKind::ALL.len()];
        lines_by_input[self.origin.input as usize] = part.lines;

        let times = (self.batch.accepted_time_range(), timestamps);
        let sealed = SealedBatch::from_peer_part(part, self.batch.encoding, link_set, times, lines_by_input);
        RoutedBatchPart::Unchanged(self.copy_unawaited_flag(sealed.compress_if_plain()))
    }

    fn seal_batch(&self, mut batch: RawBatch, link_set: usize, copies: &mut u32) -> SealedBatch {
        batch.count_lines_for_input(batch.lines, self.origin.input, copies);

        let has_shard_lines =
            self.router.is_shard_link_set(link_set) && self.batch.encoding != BatchEncoding::Request;
        let sealed = if has_shard_lines {
            SealedBatch::from_shard_lines(batch, link_set)
        } else {
            batch.seal(link_set)
        };
        self.copy_unawaited_flag(sealed)
    }

    /// Copies from the peer's batch whether a producer waited for it.
    fn copy_unawaited_flag(&self, mut sealed: SealedBatch) -> SealedBatch {
        sealed.is_unawaited = self.batch.origin.as_ref().is_some_and(|origin| origin.is_unawaited);
        sealed
    }
}

/// Splits `lines` into batches at line boundaries. Renaming may have made them too large for one batch.
fn split_into_batches(mut lines: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let end = memrchr(b'\n', &lines[..lines.len().min(MAX_BATCH_RAW_BYTES)])?;
        lines.split_off(..=end)
    })
}
