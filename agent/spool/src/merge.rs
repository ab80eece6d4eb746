//! Merges the backlog of a spool file that was found in the place of the open one.
//!
//! That happens if the disk with the real spool is mounted after the agent has started. Both files have metrics then. The
//! open one stays in use, and the undelivered batches of the other are queued for the links that would have inherited them.
//! A batch is deleted from the other file once its copy is committed, so a crash causes at most a duplicate, and the next process
//! continues.

use std::fs;
use std::path::PathBuf;

use forwarder::{TimeRange, WallTime};
use rusqlite::Connection;

use crate::file::{REPLACED_PREFIX, UNMERGED_PREFIX};
use crate::ids::BatchDeliveryState::{self, Held, Queued, SetAside, Unacknowledged};
use crate::ids::{BatchRowId, LinkIndex, LinkRowId};
use crate::salvage::MAX_SLICE_BYTES;
use crate::space::SpaceGrant;
use crate::space::budget::SpoolWritePurpose;
use crate::space::reclaim::make_space;
use crate::sqlite::with_suffix;
use crate::store::Store;
use crate::tables::bodies::BatchBodyReader;
use crate::tables::held::{self, ReplayCopy};
use crate::tables::link_rows::LinkRowAssignments;
use crate::tables::losses::InputLoss;
use crate::tables::names::QueueAndOriginTables;
use crate::tables::tally::{self, TallyAccount};
use crate::tables::{deliveries, fragments, leased_batch, links, migration};
use crate::transaction::ReplaySeqAllocator;
use crate::{DropReason, SpoolConfig, SpoolError};

/// A spool file whose backlog is being merged.
pub(crate) struct SpoolMerge {
    path: PathBuf,
    /// `None` if the file cannot be read.
    reader: Option<BatchReader>,
    backlogs: Vec<UnmergedBacklog>,
    /// The lines that cannot be merged. 0 stands for an unknown number.
    losses: Vec<InputLoss>,
}

struct BatchReader {
    db: Connection,
    names: QueueAndOriginTables,
    bodies: BatchBodyReader,
}

/// The deliveries of one link in one state.
struct UnmergedBacklog {
    link_name: String,
    link: LinkRowId,
    state: BatchDeliveryState,
    next_batch: BatchRowId,
    lines: i64,
    accepted_at: TimeRange,
    /// Each backlog has its own epoch, so that no next hop sees gaps.
    sequence: Option<ReplaySeqAllocator>,
}

struct UnmergedBatch {
    id: BatchRowId,
    lines: i64,
    accepted_at: TimeRange,
    copy: ReplayCopy,
}

fn unmerged_loss(lines: i64, accepted_at: TimeRange) -> InputLoss {
    InputLoss {
        reason: DropReason::Unmerged,
        lines: lines.cast_unsigned(),
        arrived_at: accepted_at,
    }
}

impl SpoolMerge {
    /// Opens the files in the spool directory that wait to be merged.
    pub(crate) fn open_all(config: &SpoolConfig) -> Vec<Self> {
        // Only a running agent knows the links.
        if config.is_from_spool_file {
            return Vec::new();
        }

        let mut merges = Vec::new();
        for entry in fs::read_dir(&config.dir).into_iter().flatten().flatten() {
            let name = entry.file_name();
            let Some(Ok(found_ms)) = name
                .to_str()
                .and_then(|name| name.strip_prefix(UNMERGED_PREFIX))
                .map(str::parse)
            else {
                continue;
            };

            let found_at = TimeRange::from_instant(WallTime(found_ms));
            let mut merge = Self {
                path: entry.path(),
                reader: None,
                backlogs: Vec::new(),
                losses: Vec::new(),
            };
            if let Err(error) = merge.open(config, found_at) {
                tracing::error!(file = %merge.path.display(), %error, "cannot read the spool file that was found");
                merge.backlogs.clear();
                merge.losses = vec![unmerged_loss(0, found_at)];
            }
            merges.push(merge);
        }
        merges
    }

    fn open(&mut self, config: &SpoolConfig, found_at: TimeRange) -> Result<(), rusqlite::Error> {
        let mut db = Connection::open(&self.path)?;
        migration::migrate(&mut db)?;

        // A renamed link inherits its backlog, as it does at startup.
        let tx = db.transaction()?;
        LinkRowAssignments::sync_with_config(&tx, config)?;
        tx.commit()?;

        for (link, link_name) in links::link_names(&db)? {
            let mut first_batches = vec![
                (SetAside, BatchRowId::MIN),
                (Unacknowledged, BatchRowId::MIN),
                (Queued, BatchRowId::MIN),
            ];

            // A Graphite that has restarted with the host may have lost the last deliveries. Behind a broker, the
            // consumers notice the new spool.
            let link_config = config.links.iter().find(|link| link.name == link_name);
            if let Some(window) = link_config.and_then(|link| link.replay_window)
                && let Some(first) = held::first_of_last_deliveries(&db, link, window)?
            {
                first_batches.insert(0, (Held, first));
            }

            for (state, next_batch) in first_batches {
                if let Some((lines, accepted_at)) =
                    deliveries::count_lines_in_state(&db, link, state, next_batch)?
                {
                    let link_name = link_name.clone();
                    self.backlogs.push(UnmergedBacklog {
                        link_name,
                        link,
                        state,
                        next_batch,
                        lines,
                        accepted_at,
                        sequence: None,
                    });
                }
            }
        }

        let open_points = fragments::count_open_points(&db)?;
        if open_points > 0 {
            self.losses.push(unmerged_loss(open_points, found_at));
        }

        self.reader = Some(BatchReader {
            db,
            names: QueueAndOriginTables::default(),
            bodies: BatchBodyReader::default(),
        });
        Ok(())
    }

    /// Closes the file, and renames it so that it is not merged again. Returns its new path.
    fn finish(self) -> PathBuf {
        let name = self.path.file_name().unwrap_or_default().to_string_lossy();
        let new_path = self
            .path
            .with_file_name(name.replace(UNMERGED_PREFIX, REPLACED_PREFIX));

        drop(self.reader);
        for suffix in ["", "-wal", "-shm"] {
            drop(fs::rename(with_suffix(&self.path, suffix), with_suffix(&new_path, suffix)));
        }
        new_path
    }
}

impl BatchReader {
    /// Reads the next batches of `backlog`, and skips the corrupt ones. Empty at its end.
    fn read_slice(&mut self, backlog: &UnmergedBacklog) -> Result<Vec<UnmergedBatch>, rusqlite::Error> {
        let Self { db, names, bodies } = self;
        let UnmergedBacklog { link, state, mut next_batch, .. } = *backlog;

        let mut slice = Vec::new();
        let mut bytes = 0;
        while bytes < MAX_SLICE_BYTES
            && let Some(id) =
                deliveries::first_batch_in_state(db, link, state, &(next_batch..=BatchRowId::MAX))?
        {
            next_batch = id.next();
            let Ok(Some(batch)) = leased_batch::read_single_batch(db, names, bodies, link, state, id) else {
                continue;
            };

            let (lines, accepted_at) = (batch.line_count().cast_signed(), batch.accepted_time_range());
            if let Some(copy) = ReplayCopy::from_batch(batch) {
                bytes += copy.content.len() as u64;
                slice.push(UnmergedBatch { id, lines, accepted_at, copy });
            }
        }
        Ok(slice)
    }

    fn delete_slice(
        &mut self,
        backlog: &UnmergedBacklog,
        slice: &[UnmergedBatch],
    ) -> Result<(), rusqlite::Error> {
        let tx = self.db.transaction()?;
        for batch in slice {
            deliveries::delete_delivery(&tx, backlog.link, backlog.state, batch.id)?;
        }
        tx.commit()
    }
}

/// The other spool files whose backlogs are being merged into this one.
pub(crate) struct SpoolMerges(Vec<SpoolMerge>);

impl SpoolMerges {
    /// Opens the files that are waiting in the spool's directory.
    pub(crate) fn open(config: &SpoolConfig) -> Self {
        Self(SpoolMerge::open_all(config))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The lines for the link `name` that are still in other files.
    pub(crate) fn unmerged_lines(&self, name: &str) -> i64 {
        let backlogs = self.0.iter().flat_map(|merge| &merge.backlogs);
        backlogs
            .filter(|backlog| backlog.link_name == name)
            .map(|backlog| backlog.lines)
            .sum()
    }

    /// Copies one slice, if the spool has space for it. Returns whether more work is ready.
    pub(crate) fn run_merge_step(&mut self, store: &mut Store, now: WallTime) -> Result<bool, SpoolError> {
        if self.0.is_empty() {
            return Ok(false);
        }
        match make_space(store, SpoolWritePurpose::Replay, now)? {
            SpaceGrant::Now => {}
            SpaceGrant::Soon => return Ok(true),
            SpaceGrant::AfterDelivery => return Ok(false),
        }

        // The files take turns.
        let mut merge = self.0.remove(0);
        if merge.backlogs.is_empty() {
            end_merge(store, merge)?;
            return Ok(true);
        }

        let result = copy_next_slice(store, &mut merge);
        self.0.push(merge);
        result
    }
}

fn copy_next_slice(store: &mut Store, merge: &mut SpoolMerge) -> Result<bool, SpoolError> {
    let SpoolMerge { reader: Some(reader), backlogs, losses, .. } = merge else {
        return Ok(false);
    };

    for (index, backlog) in backlogs.iter_mut().enumerate() {
        let link = store
            .config
            .links
            .iter()
            .position(|link| link.name == backlog.link_name)
            .map(LinkIndex);
        if let Some(link) = link
            && !may_merge_into(store, link)?
        {
            continue;
        }

        // An error in the other file must not count as corruption of this one.
        let slice = reader.read_slice(backlog).unwrap_or_default();
        let Some(link) = link.filter(|_| !slice.is_empty()) else {
            if backlog.lines > 0 {
                losses.push(unmerged_loss(backlog.lines, backlog.accepted_at));
            }
            backlogs.remove(index);
            return Ok(true);
        };

        append_slice(store, link, backlog, &slice)?;
        if let Err(error) = reader.delete_slice(backlog, &slice) {
            tracing::debug!(%error, "merged batches will be sent again if the agent restarts during the merge");
        }
        return Ok(true);
    }
    Ok(false)
}

/// A large merge proceeds at the pace of each link, so that a link that is down leaves space for the others.
fn may_merge_into(store: &Store, link: LinkIndex) -> Result<bool, SpoolError> {
    let has_ample_space =
        store.space.budget.usage.backlog_bytes < store.space.budget.limits.max_size_bytes / 4;
    let backlog = tally::link_total(&store.db, store.backlog.links[link].id, TallyAccount::Backlog)?;
    Ok(has_ample_space || backlog.estimated_file_bytes() < MAX_SLICE_BYTES)
}

fn append_slice(
    store: &mut Store,
    link: LinkIndex,
    backlog: &mut UnmergedBacklog,
    slice: &[UnmergedBatch],
) -> Result<(), SpoolError> {
    let mut sequence = match backlog.sequence {
        Some(sequence) => sequence,
        None => ReplaySeqAllocator::for_database(&store.db, None)?,
    };
    store.transact(|transaction| {
        for batch in slice {
            transaction.append_copy(link, &batch.copy, batch.accepted_at, &mut sequence)?;
        }
        Ok(())
    })?;

    backlog.sequence = Some(sequence);
    for batch in slice {
        backlog.next_batch = batch.id.next();
        backlog.lines -= batch.lines;
    }
    Ok(())
}

fn end_merge(store: &mut Store, merge: SpoolMerge) -> Result<(), SpoolError> {
    store.transact(|transaction| merge.losses.iter().try_for_each(|loss| transaction.record_loss(loss)))?;

    let is_complete = merge.losses.is_empty();
    let file = merge.finish();
    if is_complete {
        tracing::warn!(
            file = %file.display(),
            "the backlog of the spool file that was found has been merged; delete the file, unless you need its dead letters or its history"
        );
    } else {
        tracing::error!(
            file = %file.display(),
            "the spool file that was found has open aggregates, unreadable batches, or a backlog without a link; to export them, \
             move it to another directory as spool.db"
        );
    }
    Ok(())
}
