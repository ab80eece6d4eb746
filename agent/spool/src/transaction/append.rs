//! Appends batches, numbers them, and deduplicates those from other nodes.

use std::sync::Arc;

use forwarder::{Batch, BatchOrigin, BatchPart, DatabaseTag, Lane, TimeRange};

use super::{PeerBatchOutcome, SiteOrderedBatchRef, SpoolTransaction};
use crate::backlog::recent::RecentBatch;
use crate::ids::{BatchRowId, LinkIndex, LinkRowId};
use crate::sqlite::PAGE_BYTES;
use crate::tables::batches::{self, BatchIdentity};
use crate::tables::losses::InputLoss;
use crate::tables::names::{OriginEpoch, QueueAndOriginTables};
use crate::tables::seen::{DedupOutcome, SeqSetName};
use crate::tables::tally::TallyAccount;
use crate::{BatchTotals, DropReason, GlobalBatchId, PeerBatch, PeerBatchStorage, SealedBatch};

/// A body of a few lines gains little from compaction, and is stored inline however many batches are held.
const MAX_TINY_BODY_BYTES: usize = 256;
/// This many batches, counted from the oldest, may store a larger body inline.
const MAX_INLINE_BATCHES: i64 = 8;
/// An inline body takes at most half a page.
const MAX_INLINE_BYTES: usize = 1800;
/// The inline body of the oldest batch may take a whole page.
const MAX_OLDEST_INLINE_BYTES: usize = 2 * MAX_INLINE_BYTES;

impl SpoolTransaction<'_> {
    /// Stores tiny bodies inline, and small ones while the spool is nearly empty. A low-volume commit then writes only
    /// four pages, one each for `batch`, `delivery`, `tally` and `seen`. Backlog rows stay narrow.
    pub(crate) fn enable_inline_bodies(&mut self) -> Result<(), rusqlite::Error> {
        let oldest = batches::next_batch_id(self.tx, BatchRowId::NONE)?.unwrap_or(self.effects.next_id);
        self.inline_from = Some(oldest);
        Ok(())
    }

    /// Appends a sealed batch for its link set with this node's next sequence number, and stores its points and dead letters.
    pub fn append(&mut self, sealed: &SealedBatch) -> Result<(), rusqlite::Error> {
        let hops = None;
        let original_id = None;
        self.append_with_own_seq(sealed, hops, original_id, Lane::Fresh)
    }

    /// Appends a batch from another node, unless it is a duplicate. If only its sequence number was seen before, it is
    /// renumbered so that no later hop mistakes it for a duplicate.
    pub(crate) fn append_peer_batch(
        &mut self,
        peer_batch: &PeerBatch,
    ) -> Result<PeerBatchOutcome, rusqlite::Error> {
        let PeerBatch { id: global_id, hops, checksum, accepted_at, .. } = peer_batch;

        let (record, alternate_record) = peer_batch.dedup_record_names(&self.config.node);
        let arrival = self.table_cache.seq_records.record_unless_duplicate(
            self.tx,
            [&record, &alternate_record],
            global_id,
            *checksum,
            *accepted_at,
        )?;
        if arrival == DedupOutcome::Duplicate {
            tracing::debug!(
                number = global_id.to_public_string(),
                from = &*peer_batch.sent_by,
                "duplicate batch ignored"
            );
            return Ok(PeerBatchOutcome::Duplicate);
        }

        self.switch_shard_lines_lane(peer_batch.lane)?;

        let first_row = self.effects.next_id;
        match &peer_batch.stored_as {
            _ if let Some(database) = DatabaseTag::from_epoch(global_id.epoch)
                && self.config.links.iter().any(|link| link.database.is_some()) =>
            {
                self.append_replay_for_database(peer_batch, database)?;
            }
            PeerBatchStorage::Unchanged(sealed) if arrival == DedupOutcome::New => {
                let identity = BatchIdentity {
                    identity_id: QueueAndOriginTables::find_or_insert_identity(
                        self.tx,
                        &global_id.origin,
                        global_id.epoch,
                    )?,
                    origin: Arc::clone(&global_id.origin),
                    epoch: global_id.epoch,
                    seq: global_id.seq,
                    hops: Some(hops.as_str()),
                    original_id: None,
                    lane: peer_batch.lane,
                };
                self.append_batch(sealed, identity)?;
            }
            _ => self.append_renumbered(peer_batch)?,
        }

        self.record_arrival_lane(first_row, peer_batch.lane);
        Ok(PeerBatchOutcome::New)
    }

    /// Like [`Self::append_renumbered`], only for the links to `database`. Invalid lines became dead letters when they
    /// first arrived.
    fn append_replay_for_database(
        &mut self,
        peer_batch: &PeerBatch,
        database: DatabaseTag,
    ) -> Result<(), rusqlite::Error> {
        let PeerBatch { id, hops, lane, .. } = peer_batch;
        self.seq_records.add(SeqSetName::Renumbered, id.epoch, [id.seq]);
        let original_id = id.to_string();

        // The cache would offer a batch to all links of its link set.
        self.effects.batches_to_cache = None;
        for sealed in peer_batch.sealed_batches().iter().filter(|sealed| sealed.lines > 0) {
            let links = self.config.links_for_replay(sealed.link_set, database);
            if links.is_empty() {
                continue;
            }

            if sealed.is_to_be_joined {
                self.pending_shard_lines.append_batch_lines(sealed);
                continue;
            }
            let identity = BatchIdentity {
                hops: Some(hops),
                original_id: Some(&original_id),
                lane: *lane,
                ..self.allocate_own_seq(sealed.link_set)?
            };
            self.append_and_count(&links, sealed, identity)?;
        }
        Ok(())
    }

    /// Appends the lines of `peer_batch` under this node's sequence numbers.
    fn append_renumbered(&mut self, peer_batch: &PeerBatch) -> Result<(), rusqlite::Error> {
        let PeerBatch { id: global_id, hops, .. } = peer_batch;
        self.seq_records
            .add(SeqSetName::Renumbered, global_id.epoch, [global_id.seq]);
        tracing::debug!(
            number = global_id.to_public_string(),
            from = &*peer_batch.sent_by,
            "batch renumbered"
        );

        let original_id = global_id.to_string();
        for sealed in peer_batch.sealed_batches() {
            if sealed.is_to_be_joined {
                self.pending_shard_lines.append_batch_lines(sealed);
            } else {
                self.append_with_own_seq(sealed, Some(hops.as_str()), Some(&original_id), peer_batch.lane)?;
            }
        }

        if peer_batch.lost_lines > 0 {
            self.record_loss(&InputLoss {
                reason: DropReason::Refused,
                lines: peer_batch.lost_lines,
                arrived_at: TimeRange::from_instant(peer_batch.arrived_at),
            })?;
        }
        Ok(())
    }

    /// Records that the rows from `first` onward arrived from other nodes in `lane`.
    pub(super) fn record_arrival_lane(&mut self, first: BatchRowId, lane: Lane) {
        if lane == Lane::Backlog && first < self.effects.next_id {
            self.effects
                .backlog_lane_rows
                .push(first..=self.effects.next_id.previous());
        }
    }

    /// Appends a batch with this node's next sequence number, and stores its points and dead letters.
    pub(super) fn append_with_own_seq(
        &mut self,
        sealed: &SealedBatch,
        hops: Option<&str>,
        original_id: Option<&str>,
        lane: Lane,
    ) -> Result<(), rusqlite::Error> {
        if sealed.lines > 0 {
            let identity = self.allocate_own_seq(sealed.link_set)?;
            self.append_batch(sealed, BatchIdentity { hops, original_id, lane, ..identity })?;
        }

        for fragment in &sealed.fragments {
            self.insert_fragment(None, fragment)?;
        }
        for dead_letter in &sealed.dead_letters {
            self.effects.appended_bytes += dead_letter.line.len() as u64;
        }

        if let Some(loss) = self.effects.dead_letters.insert(self.tx, &sealed.dead_letters)?
            && let Some(newest) = sealed.dead_letters.last()
        {
            self.record_loss_at(&loss, newest.rejected_at)?;
        }
        Ok(())
    }

    /// Allocates this node's next sequence number for a batch of `link_set`.
    pub(super) fn allocate_own_seq(
        &mut self,
        link_set: usize,
    ) -> Result<BatchIdentity<'static>, rusqlite::Error> {
        let sequence = match self.config.link_sets[link_set].links.first() {
            Some(&link) => usize::from(self.config.links[link].sequence),
            None => 0,
        };
        let identity_id = self.table_cache.names.own_identity_ids[sequence];
        let OriginEpoch { origin, epoch } = self.table_cache.names.look_up_identity(self.tx, identity_id)?;

        let seq = self.effects.next_seqs[sequence];
        self.effects.next_seqs[sequence] += 1;
        Ok(BatchIdentity {
            identity_id,
            origin,
            epoch,
            seq,
            hops: None,
            original_id: None,
            lane: Lane::Fresh,
        })
    }

    /// Appends a batch for its link set, and counts its lines as accepted by the node.
    fn append_batch(
        &mut self,
        sealed: &SealedBatch,
        identity: BatchIdentity<'_>,
    ) -> Result<(), rusqlite::Error> {
        self.append_and_count(&self.config.link_sets[sealed.link_set].links, sealed, identity)
    }

    /// Like [`Self::append_batch`], for these `links`.
    fn append_and_count(
        &mut self,
        links: &[LinkIndex],
        sealed: &SealedBatch,
        identity: BatchIdentity<'_>,
    ) -> Result<(), rusqlite::Error> {
        let accepted = BatchTotals { lines: sealed.original_lines.into(), ..sealed.totals() };
        self.tallies
            .add(LinkRowId::NODE, &identity.origin, TallyAccount::Accepted, accepted);

        for &link in links {
            *self.effects.ingested_bytes.entry(link).or_default() += accepted.estimated_file_bytes();
        }

        self.append_for_links(links, sealed, identity)
    }

    /// Appends a batch and queues it for `links`.
    pub(super) fn append_for_links(
        &mut self,
        links: &[LinkIndex],
        sealed: &SealedBatch,
        identity: BatchIdentity<'_>,
    ) -> Result<(), rusqlite::Error> {
        let id = self.effects.next_id;
        let is_inline = self.fits_inline(id, sealed.body.len());
        let queue = self.table_cache.names.queue_ids[self.config.link_sets[sealed.link_set].queue];
        batches::insert_batch(self.tx, id, queue, &identity, sealed, is_inline)?;

        tracing::debug!(
            batch = %id,
            number = GlobalBatchId { origin: Arc::clone(&identity.origin), epoch: identity.epoch, seq: identity.seq }.to_public_string(),
            lines = sealed.lines,
            links = ?links.iter().map(|&link| &self.config.links[link].name).collect::<Vec<_>>(),
            "batch appended"
        );

        let amount = sealed.totals();
        self.effects.appended_bytes += (sealed.body.len() as u64).next_multiple_of(PAGE_BYTES);
        for &link in links {
            self.add_to_backlog(self.links[link].id, id, &identity.origin, amount)?;
            self.effects.last_appended[link] = id;
            self.effects.appended_lines.push((link, id, sealed.lines));

            if self.config.links[link].is_ordered_per_site {
                let site = identity
                    .hops
                    .and_then(|hops| hops.split(',').next())
                    .unwrap_or_default();
                self.effects.site_ordered_rows.push(SiteOrderedBatchRef {
                    link,
                    row: id,
                    site: site.to_owned(),
                });
            }
        }

        if let Some(recent) = &mut self.effects.batches_to_cache {
            recent.push(RecentBatch {
                id,
                link_set: sealed.link_set,
                batch: build_outgoing_batch(sealed, identity),
            });
        }

        self.effects.next_id = id.next();
        Ok(())
    }

    /// Whether the body of the new batch `id` is stored in its row. See [`Self::enable_inline_bodies`].
    fn fits_inline(&self, id: BatchRowId, body_bytes: usize) -> bool {
        let Some(oldest) = self.inline_from else { return false };
        match id - oldest {
            0 => body_bytes <= MAX_OLDEST_INLINE_BYTES,
            1..MAX_INLINE_BATCHES => body_bytes <= MAX_INLINE_BYTES,
            _ => body_bytes <= MAX_TINY_BODY_BYTES,
        }
    }
}

/// The batch to send for a row.
fn build_outgoing_batch(sealed: &SealedBatch, identity: BatchIdentity<'_>) -> Batch {
    let origin = BatchOrigin {
        node: identity.origin,
        epoch: identity.epoch,
        hops: batches::parse_hops(identity.hops),
        lane: identity.lane,
        is_unawaited: sealed.is_unawaited,
        pace: None,
    };
    let part = BatchPart {
        seq: identity.seq,
        lines: sealed.lines,
        raw_bytes: sealed.raw_bytes,
        body: sealed.body.clone(),
        plain: sealed.plain.clone(),
    };

    Batch {
        origin: Some(origin),
        encoding: sealed.encoding,
        parts: vec![part],
        accepted_ms: sealed.accepted_at.first.0..=sealed.accepted_at.last.0,
    }
}
