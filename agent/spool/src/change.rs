//! Operator changes to the batches in a spool: retry, move, discard and replay. A change is applied in slices, one
//! transaction each, so that it does not block producers and links for long.

mod move_target;
mod replay;
mod ring;

use std::fmt;

use forwarder::WallTime;
use move_target::prepare_move;
use ring::BacklogToRingMove;
use rusqlite::Connection;
use serde::{Deserialize, Serialize};
use topology::model::{NamePattern, PatternError};

use crate::backlog::set_aside::{on_batches_requeued, requeue_set_aside};
use crate::block::MAX_SEGMENTS_PER_BLOCK;
use crate::change::replay::queue_replay;
use crate::change::ring::move_into_ring;
use crate::ids::BatchDeliveryState::{self, Held, Queued, SetAside, Unacknowledged};
use crate::ids::{BatchRowId, LinkRowId};
use crate::replay::abandon_replays;
use crate::replay::queue::ReplayQueue;
use crate::replay::request::ReplaySelection;
use crate::space::SpaceGrant;
use crate::store::Store;
use crate::tables::bodies::BatchBodyReader;
use crate::tables::deliveries::{self, DeliveryToChange};
use crate::tables::links::{self, StoredLink};
use crate::tables::names::QueueAndOriginTables;
use crate::{DropReason, Spool, SpoolClosedError, SpoolError, SpoolLinkConfig};

/// Batches changed per slice.
const MAX_CHANGED_PER_SLICE: usize = 200;
/// Batches scanned per slice in a dry run.
const MAX_SCANNED_PER_SLICE: usize = 2000;
/// Maximum content length per slice when the lines must be read.
const MAX_READ_BYTES_PER_SLICE: u64 = 1024 * 1024;

/// A change requested by an operator.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SpoolChange {
    /// The batches to change.
    pub selection: BatchSelection,
    /// The action.
    pub action: SpoolChangeAction,
    /// Only report which batches the change would affect.
    pub is_dry_run: bool,
}

/// The action on the selected batches.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SpoolChangeAction {
    /// Return set-aside batches to the backlog, to be sent again.
    #[serde(rename = "retry")]
    RetrySetAside,
    /// Return the batches that await an end-to-end acknowledgement to the backlog. Affects no other batches.
    #[serde(rename = "requeue")]
    RequeueUnacknowledged,
    /// Move the batches to the named link or ring.
    MoveTo(String),
    /// Drop them.
    Discard,
    /// Queue a replay of batches that the next hop has confirmed. Affects no other batches.
    Replay(ReplaySelection),
}

impl fmt::Display for SpoolChangeAction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::RetrySetAside => f.write_str("retry"),
            Self::RequeueUnacknowledged => f.write_str("requeue"),
            Self::MoveTo(link) => write!(f, "move to {link}"),
            Self::Discard => f.write_str("discard"),
            Self::Replay(_) => f.write_str("replay"),
        }
    }
}

/// Selects batches that the spool keeps. `Default` selects none.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BatchSelection {
    /// Only batches of the named link.
    pub link: Option<String>,
    /// Include batches that are waiting to be sent.
    pub waiting: bool,
    /// Include batches that are set aside.
    pub set_aside: bool,
    /// Include batches that are waiting for an end-to-end acknowledgement.
    #[serde(default)]
    pub unacknowledged: bool,
    /// Only batches whose last line was accepted before this time.
    pub accepted_before_ms: Option<WallTime>,
    /// Only batches that were committed no later than this one, such as the last batch of a dry run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_batch: Option<BatchRowId>,
}

/// The batches of one link that a change affects.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangedBatchTotals {
    /// The link's name.
    pub link: String,
    /// Batches.
    pub batches: u64,
    /// Lines.
    pub lines: u64,
    /// When the first line was accepted.
    pub accepted_first_ms: WallTime,
    /// When the last line was accepted.
    pub accepted_last_ms: WallTime,
    /// Whether a move into a ring stopped early, because the spool has no free space until the shards drain.
    #[serde(default)]
    pub is_unfinished: bool,
    /// The batch that was committed last.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_batch: Option<BatchRowId>,
}

/// The progress of a change.
#[derive(Debug, Clone)]
pub struct SpoolChangeProgress {
    action: SpoolChangeAction,
    /// The pattern of a replay.
    pattern: Option<NamePattern>,
    /// Why a replay could not be saved.
    replay_error: Option<String>,
    /// The links whose replays the change has yet to cancel.
    links_with_discarded_replays: Vec<LinkRowId>,
    ring: Option<BacklogToRingMove>,
    is_dry_run: bool,
    accepted_before: WallTime,
    /// The remaining delivery lists. The last entry is processed next.
    lists: Vec<LinkStatesToScan>,
    /// The last batch processed in the current list.
    cursor: BatchRowId,
    /// Slices spent on decoding toward a batch of the current list. The number is limited, because two concurrent
    /// changes share a reader and undo each other's progress.
    decode_slices: i64,
    /// The newest batch when the change started. Later batches are not affected.
    last_batch: BatchRowId,
    affected: Vec<ChangedBatchTotals>,
}

/// The deliveries that a change reads in one pass: those of the named link in one of the `states`.
#[derive(Debug, Clone)]
struct LinkStatesToScan {
    link: String,
    states: Vec<BatchDeliveryState>,
}

/// Why a change cannot be made.
#[derive(Debug, thiserror::Error)]
pub enum SpoolChangeError {
    /// The agent's links were reconfigured during the change.
    #[error("the agent reloaded its topology, so the change may be incomplete: run the command again")]
    Reloaded,
    /// The spool has no such link.
    #[error("the spool has no link `{name}`; its links are {}", known.join(", "))]
    NoSuchLink {
        /// The requested name.
        name: String,
        /// The links and rings that the command could name instead.
        known: Vec<String>,
    },
    /// The batches would end up in a different queue.
    #[error(
        "`{from}` has batches for {queue}, but `{to}` carries {other}: specify a link that carries {queue}"
    )]
    QueueMismatch {
        /// The source link.
        from: String,
        /// The queue of `from`.
        queue: String,
        /// The target link.
        to: String,
        /// The queue of `to`.
        other: String,
    },
    /// One shard would receive the metrics of a whole ring.
    #[error(
        "`{to}` is a single shard, but `{from}` also has metrics for other shards: specify the whole ring with `--to {ring}`"
    )]
    TargetIsSingleShard {
        /// The source link.
        from: String,
        /// The shard.
        to: String,
        /// Its ring.
        ring: String,
    },
    /// The file does not record which metrics belong to which shard.
    #[error("moving to the ring `{0}` requires a running agent: start the agent and run the command again")]
    UnknownRing(String),
    /// Source and target are the same.
    #[error("`--from` and `--to` are both `{0}`: specify two different links")]
    SameLink(String),
    /// The ring would route the shard's metrics back to it, and the move would never finish.
    #[error(
        "`{0}` is a shard of the ring in `--to`, so its metrics would be routed back to it: let its backlog drain"
    )]
    SourceInTargetRing(String),
    /// The replay pattern is invalid.
    #[error("`--match` {0}")]
    Pattern(#[from] PatternError),
    /// The spool could not be read.
    #[error(transparent)]
    Spool(#[from] SpoolError),
    /// The replay is not queued, because it would not survive a restart.
    #[error("cannot save the replay in the spool directory: {0}. Check the disk, then run the command again")]
    ReplayNotSaved(String),
    /// A slice failed twice.
    #[error(
        "the change is incomplete because the spool cannot be written: check the agent log, then run \
         the command again"
    )]
    Failed,
    /// The agent is shutting down.
    #[error("the agent stopped: run the command again")]
    Closed(#[from] SpoolClosedError),
}

/// The deliveries that one step of a change affects.
#[derive(Default)]
struct SpoolChangeSlice {
    deliveries: Vec<DeliveryToChange>,
    /// The batch after which the next slice starts, or `None` at the end of the list.
    next_cursor: Option<BatchRowId>,
}

impl SpoolChangeSlice {
    /// Ends the slice at the batch with which its content reaches `max_bytes`.
    fn truncate_to_bytes(&mut self, max_bytes: u64) {
        let mut remaining_bytes = max_bytes;
        for (index, delivery) in self.deliveries.iter().enumerate() {
            remaining_bytes = remaining_bytes.saturating_sub(delivery.raw_bytes);
            if remaining_bytes == 0 {
                self.next_cursor = Some(delivery.batch);
                self.deliveries.truncate(index + 1);
                return;
            }
        }
    }
}

/// Reports which batches `change` would affect, without writing to the file.
pub(super) fn dry_run_change(
    db: &Connection,
    replays: &ReplayQueue,
    change: SpoolChange,
) -> Result<Vec<ChangedBatchTotals>, SpoolChangeError> {
    let mut progress =
        SpoolChangeProgress::begin(db, &[], SpoolChange { is_dry_run: true, ..change }, BatchRowId::MAX)?;
    progress.include_discarded_replays(db, replays)?;
    let mut names = QueueAndOriginTables::default();
    let mut bodies = BatchBodyReader::default();

    loop {
        let mut slice = progress.select_next_slice(db, replays, u64::MAX)?;
        progress.count_matching_lines(db, &mut names, &mut bodies, &mut slice.deliveries)?;

        let has_more = progress.advance_past(&slice);
        if !has_more {
            return progress.into_affected_batches();
        }
    }
}

/// Finds the link whose batches a change selects.
fn find_source_link<'a>(
    stored_links: &'a [StoredLink],
    name: &str,
) -> Result<&'a StoredLink, SpoolChangeError> {
    stored_links
        .iter()
        .find(|link| link.name == name)
        .ok_or_else(|| SpoolChangeError::NoSuchLink {
            name: name.to_owned(),
            known: stored_links.iter().map(|link| link.name.clone()).collect(),
        })
}

/// The states that a change reads. The states of a group are read in one pass, because a running link moves batches
/// from one to the next, and separate passes would miss a batch or find it twice.
fn delivery_states_to_scan(
    selection: &BatchSelection,
    action: &SpoolChangeAction,
) -> Vec<Vec<BatchDeliveryState>> {
    match action {
        SpoolChangeAction::Replay(_) => {
            return vec![vec![Unacknowledged, Held]];
        }
        SpoolChangeAction::RequeueUnacknowledged => return vec![vec![Unacknowledged]],
        _ => {}
    }

    let mut active_states = Vec::new();
    if selection.waiting {
        active_states.push(Queued);
    }
    if selection.unacknowledged {
        active_states.push(Unacknowledged);
    }

    if selection.set_aside {
        vec![vec![SetAside], active_states]
    } else {
        vec![active_states]
    }
}

impl SpoolChangeProgress {
    fn begin(
        db: &Connection,
        links: &[SpoolLinkConfig],
        change: SpoolChange,
        last_batch: BatchRowId,
    ) -> Result<Self, SpoolChangeError> {
        let SpoolChange { selection, action, is_dry_run } = change;

        let stored_links = links::read_all(db).map_err(SpoolError::from)?;
        let source = match &selection.link {
            Some(name) => Some(find_source_link(&stored_links, name)?),
            None => None,
        };
        let ring = match &action {
            SpoolChangeAction::MoveTo(target) => prepare_move(db, links, &stored_links, source, target)?,
            _ => None,
        };
        let pattern = match &action {
            SpoolChangeAction::Replay(replay) => replay.parse_pattern()?,
            _ => None,
        };

        let state_groups = delivery_states_to_scan(&selection, &action);
        let mut lists = Vec::new();
        for link in stored_links.iter().rev() {
            if source.is_some_and(|source| source.id != link.id) {
                continue;
            }
            // A replay skips links that are not in the topology, because their batches would never be sent.
            if matches!(action, SpoolChangeAction::Replay(_)) && !link.is_declared {
                continue;
            }

            for states in &state_groups {
                lists.push(LinkStatesToScan { link: link.name.clone(), states: states.clone() });
            }
        }

        Ok(Self {
            action,
            pattern,
            replay_error: None,
            links_with_discarded_replays: Vec::new(),
            ring,
            is_dry_run,
            accepted_before: selection.accepted_before_ms.unwrap_or(WallTime::MAX),
            lists,
            cursor: BatchRowId::NONE,
            decode_slices: 0,
            last_batch: last_batch.min(selection.last_batch.unwrap_or(BatchRowId::MAX)),
            affected: Vec::new(),
        })
    }

    /// Selects the next slice. If its lines will be read, their copies need at most `max_bytes`.
    fn select_next_slice(
        &self,
        db: &Connection,
        replays: &ReplayQueue,
        max_bytes: u64,
    ) -> Result<SpoolChangeSlice, SpoolError> {
        let Some(list) = self.lists.last() else {
            return Ok(SpoolChangeSlice::default());
        };
        // The file may have been replaced since the last slice, and a link's id is valid only within one file. The link
        // is therefore looked up by name each time.
        let Some(link) = links::find_id_by_name(db, &list.link)? else {
            return Ok(SpoolChangeSlice::default());
        };

        let only_counts = self.is_dry_run || matches!(self.action, SpoolChangeAction::Replay(_));
        let max_batches = if only_counts && !self.reads_lines() {
            MAX_SCANNED_PER_SLICE
        } else {
            MAX_CHANGED_PER_SLICE
        };
        let rows = self.cursor.next()..=self.last_batch;
        let mut deliveries = deliveries::find_in_states(db, link, &list.states, &rows, max_batches)?;
        // A short result is the end of the list.
        let next_cursor = deliveries.get(max_batches - 1).map(|delivery| delivery.batch);

        deliveries.retain(|delivery| delivery.accepted_at.last < self.accepted_before);
        if let SpoolChangeAction::Replay(selection) = &self.action {
            deliveries.retain(|delivery| selection.includes(delivery));
            if selection.only_once {
                deliveries.retain(|delivery| !replays.contains(delivery, selection));
            }
        }

        let mut slice = SpoolChangeSlice { deliveries, next_cursor };
        if self.reads_lines() {
            let copies = self.ring.as_ref().map_or(1, |ring| ring.replicas);
            slice.truncate_to_bytes(MAX_READ_BYTES_PER_SLICE.min(max_bytes / copies));
        }
        Ok(slice)
    }

    /// Whether the change has to decode the content of its batches.
    fn reads_lines(&self) -> bool {
        self.pattern.is_some() || (self.ring.is_some() && !self.is_dry_run)
    }

    /// Advances past `slice`. Returns whether there is more to do.
    fn advance_past(&mut self, slice: &SpoolChangeSlice) -> bool {
        let Some(list) = self.lists.last() else { return false };
        let link = list.link.clone();
        for delivery in slice.deliveries.iter().filter(|delivery| delivery.lines > 0) {
            self.record_affected(&link, delivery);
        }

        self.cursor = slice.next_cursor.unwrap_or(BatchRowId::NONE);
        if slice.next_cursor.is_none() {
            self.lists.pop();
            self.decode_slices = 0;
        }
        !self.lists.is_empty()
    }

    /// The affected batches per link. Fails if a replay could not be queued.
    pub(crate) fn into_affected_batches(mut self) -> Result<Vec<ChangedBatchTotals>, SpoolChangeError> {
        if let Some(error) = self.replay_error {
            return Err(SpoolChangeError::ReplayNotSaved(error));
        }

        if let Some(unfinished_list) = self.lists.pop() {
            self.summary_for_link(&unfinished_list.link).is_unfinished = true;
        }
        Ok(self.affected)
    }

    fn record_affected(&mut self, link: &str, delivery: &DeliveryToChange) {
        let summary = self.summary_for_link(link);
        summary.batches += 1;
        summary.last_batch = summary.last_batch.max(Some(delivery.batch));
        summary.lines += delivery.lines;
        summary.accepted_first_ms = summary.accepted_first_ms.min(delivery.accepted_at.first);
        summary.accepted_last_ms = summary.accepted_last_ms.max(delivery.accepted_at.last);
    }

    /// The summary for `link`, which is created on first use.
    fn summary_for_link(&mut self, link: &str) -> &mut ChangedBatchTotals {
        if let Some(index) = self.affected.iter().position(|summary| summary.link == link) {
            return &mut self.affected[index];
        }

        let index = self.affected.len();
        self.affected.push(ChangedBatchTotals {
            link: link.to_owned(),
            batches: 0,
            lines: 0,
            accepted_first_ms: WallTime::MAX,
            accepted_last_ms: WallTime::MIN,
            is_unfinished: false,
            last_batch: None,
        });
        &mut self.affected[index]
    }
}

impl Spool {
    /// Prepares a change. [`Self::apply_change_slice`] then applies it slice by slice.
    pub fn begin_change(&mut self, change: SpoolChange) -> Result<SpoolChangeProgress, SpoolChangeError> {
        let mut progress = SpoolChangeProgress::begin(
            &self.store.db,
            &self.store.config.links,
            change,
            self.store.table_cache.next_id.previous(),
        )?;

        progress.include_discarded_replays(&self.store.db, &self.store.replays)?;
        Ok(progress)
    }

    /// Applies the next slice of a change. Returns false if the change is done or has run out of space.
    pub fn apply_change_slice(
        &mut self,
        progress: &mut SpoolChangeProgress,
        now: WallTime,
    ) -> Result<bool, SpoolError> {
        while let Some(link) = progress.links_with_discarded_replays.pop() {
            abandon_replays(&mut self.store, link, now)?;
        }

        let mut slice = progress.select_next_slice(
            &self.store.db,
            &self.store.replays,
            self.store.space.budget.limits.max_slice_bytes(),
        )?;

        // The slice may start deep inside a block, and commits must not wait while all of that is decoded.
        if let Some(&DeliveryToChange { batch, block: Some(block), .. }) = slice.deliveries.first()
            && progress.reads_lines()
            && progress.decode_slices < MAX_SEGMENTS_PER_BLOCK
        {
            let has_reached_batch = self.store.table_cache.body_readers.general.decode_slice_toward(
                &self.store.db,
                block,
                batch,
            )?;
            if !has_reached_batch {
                progress.decode_slices += 1;
                return Ok(true);
            }
        }

        match apply_change_if_space_allows(&mut self.store, progress, &mut slice.deliveries, now)? {
            SpaceGrant::Now => {}
            SpaceGrant::Soon => return Ok(true),
            SpaceGrant::AfterDelivery => return Ok(false),
        }

        let list = progress.lists.last().cloned();
        let has_more = progress.advance_past(&slice);

        if let (SpoolChangeAction::Replay(selection), Some(list)) = (progress.action.clone(), list)
            && slice.next_cursor.is_none()
            && !progress.is_dry_run
        {
            queue_replay(&mut self.store, progress, &list.link, selection, now)?;
        }
        Ok(has_more)
    }
}

/// Applies the change to `deliveries`, if the budget grants the space that it needs.
fn apply_change_if_space_allows(
    store: &mut Store,
    progress: &mut SpoolChangeProgress,
    deliveries: &mut [DeliveryToChange],
    now: WallTime,
) -> Result<SpaceGrant, SpoolError> {
    if progress.is_dry_run || matches!(progress.action, SpoolChangeAction::Replay(_)) {
        let cache = &mut store.table_cache;
        progress.count_matching_lines(
            &store.db,
            &mut cache.names,
            &mut cache.body_readers.general,
            deliveries,
        )?;
        return Ok(SpaceGrant::Now);
    }

    requeue_unacknowledged(store, deliveries)?;
    if let Some(ring) = &mut progress.ring {
        return move_into_ring(store, ring, deliveries, now);
    }

    apply_action(store, &progress.action, deliveries, now)?;
    Ok(SpaceGrant::Now)
}

/// Returns the unacknowledged batches in `deliveries` to the backlog, from where they can be moved or discarded.
fn requeue_unacknowledged(store: &mut Store, deliveries: &mut [DeliveryToChange]) -> Result<(), SpoolError> {
    if deliveries.iter().all(|delivery| delivery.state != Unacknowledged) {
        return Ok(());
    }

    store.transact(|transaction| {
        for delivery in deliveries
            .iter_mut()
            .filter(|delivery| delivery.state == Unacknowledged)
        {
            transaction.requeue_sent_batch(delivery.link, delivery.batch)?;
            delivery.state = Queued;
        }
        Ok(())
    })
}

/// Applies an `action` that needs no space.
fn apply_action(
    store: &mut Store,
    action: &SpoolChangeAction,
    deliveries: &[DeliveryToChange],
    now: WallTime,
) -> Result<(), SpoolError> {
    match action {
        SpoolChangeAction::Discard => store.transact(|transaction| {
            for delivery in deliveries {
                transaction.drop_batch(delivery.link, delivery.batch, DropReason::Discarded, now)?;
            }
            Ok(())
        }),
        SpoolChangeAction::RetrySetAside => {
            // Batches that are not set aside are already queued.
            let set_aside: Vec<_> = deliveries
                .iter()
                .filter(|delivery| delivery.state == SetAside)
                .collect();
            let Some(first) = set_aside.first() else { return Ok(()) };

            let ids: Vec<_> = set_aside.iter().map(|delivery| delivery.batch).collect();
            requeue_set_aside(store, first.link, &ids)
        }
        SpoolChangeAction::MoveTo(target) => match links::find_id_by_name(&store.db, target)? {
            Some(target) => move_to_link(store, target, deliveries),
            None => Ok(()),
        },
        // `apply_change_if_space_allows` handles these itself.
        SpoolChangeAction::RequeueUnacknowledged | SpoolChangeAction::Replay(_) => Ok(()),
    }
}

/// Moves batches to the backlog of `target`.
fn move_to_link(
    store: &mut Store,
    target: LinkRowId,
    deliveries: &[DeliveryToChange],
) -> Result<(), SpoolError> {
    let (Some(first), Some(last)) = (deliveries.first(), deliveries.last()) else {
        return Ok(());
    };

    store.transact(|transaction| {
        for delivery in deliveries {
            transaction.move_delivery(delivery.link, target, delivery.state, delivery.batch)?;
        }
        Ok(())
    })?;

    let first_set_aside = if first.state == SetAside {
        Some(first.batch)
    } else {
        None
    };
    on_batches_requeued(store, first_set_aside);

    if let Some(link) = store.backlog.links.iter().find(|link| link.id == target) {
        link.leases.rewind_for_requeued_rows(first.batch, last.batch);
    }
    Ok(())
}
