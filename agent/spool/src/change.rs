//! Operator changes to the batches in a spool: retry, move, discard and replay. A change is applied in slices, one
//! transaction each, so that it does not block producers and links for long.

pub(super) mod pin;
mod replay;
mod ring;

use std::fmt;
use std::ops::RangeInclusive;

use forwarder::Wall;
use forwarder::humanize::grouped;
use rusqlite::Connection;
use serde::{Deserialize, Serialize};
use topology::model::{PatternError, ShardLink};

use crate::block::SEGMENTS_MAX;
use crate::ids::DeliveryState::{self, Aside, Held, Unacknowledged, Waiting};
use crate::ids::{BatchId, LinkId};
use crate::space::Grant;
use crate::tables::bodies::BodyReader;
use crate::tables::deliveries::{self, FoundDelivery};
use crate::tables::links::{self, StoredLink};
use crate::tables::names::Names;
use crate::{DropReason, LinkConfig, Spool, SpoolClosed, SpoolError};
use replay::Replay;
use ring::RingMove;

/// Batches changed per slice.
const CHANGED_AT_ONCE: usize = 200;
/// Batches scanned per slice in a dry run.
const SCANNED_AT_ONCE: usize = 2000;
/// Maximum content length per slice when the lines must be read.
const READ_BYTES_MAX: u64 = 1024 * 1024;

/// A change requested by an operator.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Change {
    /// The batches to change.
    pub selection: Selection,
    /// The action.
    pub action: ChangeAction,
    /// Only report which batches the change would affect.
    pub is_dry_run: bool,
}

/// The action on the selected batches.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ChangeAction {
    /// Return set-aside batches to the backlog, to be sent again.
    Retry,
    /// Return the batches that await an end-to-end acknowledgement to the backlog. Affects no other batches.
    Requeue,
    /// Move the batches to the named link or ring.
    MoveTo(String),
    /// Drop them.
    Discard,
    /// Resend held and unacknowledged batches, which the next hop has confirmed. Affects no other batches.
    Replay {
        /// Only batches that the next hop confirmed in this time range.
        confirmed_ms: RangeInclusive<Wall>,
        /// Only metrics whose names match this pattern.
        pattern: Option<String>,
        /// Skip batches that an earlier run of the same replay has sent.
        #[serde(default)]
        only_once: bool,
        /// Whether the range extends to now, in which case it includes the confirmations of earlier replays.
        #[serde(default)]
        until_now: bool,
    },
    /// Like [`Self::Replay`], for a database that has lost metrics. Overlapping requests merge.
    Restore {
        /// Only batches that may have reached the database in this time range.
        delivered_ms: RangeInclusive<Wall>,
        /// When the database lost them. Batches that a replay has queued since then are skipped.
        lost_ms: Wall,
    },
}

impl fmt::Display for ChangeAction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Retry => f.write_str("retry"),
            Self::Requeue => f.write_str("requeue"),
            Self::MoveTo(link) => write!(f, "move to {link}"),
            Self::Discard => f.write_str("discard"),
            Self::Replay { .. } | Self::Restore { .. } => f.write_str("replay"),
        }
    }
}

/// Selects batches that the spool keeps. `Default` selects none.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Selection {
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
    pub accepted_before_ms: Option<Wall>,
}

/// The batches of one link that a change affects.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Touched {
    /// The link's name.
    pub link: String,
    /// Batches.
    pub batches: u64,
    /// Lines.
    pub lines: u64,
    /// When the first line was accepted.
    pub accepted_first_ms: Wall,
    /// When the last line was accepted.
    pub accepted_last_ms: Wall,
    /// Whether a move into a ring stopped early, because the spool has no free space until the shards drain.
    #[serde(default)]
    pub is_unfinished: bool,
}

/// The progress of a change.
#[derive(Debug, Clone)]
pub struct ChangeProgress {
    action: ChangeAction,
    replay: Option<Replay>,
    ring: Option<RingMove>,
    is_dry_run: bool,
    accepted_before: Wall,
    /// The remaining delivery lists, each as a link name and delivery states. The last entry is processed next.
    lists: Vec<(String, Vec<DeliveryState>)>,
    /// The last batch processed in the current list.
    after: BatchId,
    /// Slices spent on decoding toward a batch of the current list. The number is limited, because two concurrent changes
    /// share a reader and undo each other's progress.
    approach_slices: i64,
    /// The newest batch when the change started. Later batches are not affected.
    last: BatchId,
    touched: Vec<Touched>,
}

/// Why a change cannot be made.
#[derive(Debug, thiserror::Error)]
pub enum ChangeError {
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
    OtherQueue {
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
    IntoRing {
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
    OwnRing(String),
    /// The replay pattern is invalid.
    #[error("`--match` {0}")]
    Pattern(#[from] PatternError),
    /// The spool could not be read.
    #[error(transparent)]
    Spool(#[from] SpoolError),
    /// A replay has run out of space, and its link is not freeing any.
    #[error(
        "the replay stopped after {} metrics, because the spool or the link is near its `max_size` and the link is not \
         delivering: run the command again once the agent is running and the link is up, or choose another `--link`", grouped(*lines)
    )]
    NoRoom {
        /// Number of metrics replayed so far.
        lines: u64,
    },
    /// A slice failed twice.
    #[error(
        "the change is incomplete because the spool cannot be written: check the agent log, then run \
         the command again"
    )]
    Failed,
    /// The agent is shutting down.
    #[error("the agent stopped: run the command again")]
    Closed(#[from] SpoolClosed),
}

/// The deliveries that one step of a change affects.
#[derive(Default)]
struct Slice {
    selected: Vec<FoundDelivery>,
    /// The batch after which the next slice starts, or `None` at the end of the list.
    next: Option<BatchId>,
}

/// Reports which batches `change` would affect, without writing to the file.
pub(super) fn dry_run(db: &Connection, change: Change) -> Result<Vec<Touched>, ChangeError> {
    let mut progress = ChangeProgress::begin(db, &[], Change { is_dry_run: true, ..change }, BatchId::MAX)?;
    let (mut names, mut bodies) = (Names::default(), BodyReader::default());
    loop {
        let mut slice = progress.select(db, u64::MAX)?;
        if let Some(replay) = &progress.replay {
            replay.count_lines(db, &mut names, &mut bodies, &mut slice.selected).map_err(SpoolError::from)?;
        }
        if !progress.pass(&slice) {
            return progress.into_touched();
        }
    }
}

/// Checks that the link or ring `to`, which carries the queue `other`, can send the batches of `from`.
fn check_move(from: &StoredLink, to: &str, other: &str) -> Result<(), ChangeError> {
    let (is_declared, queue, from) = (from.is_declared, from.queue.clone(), from.name.clone());
    let (to, other) = (to.to_owned(), other.to_owned());
    if is_declared && queue != other {
        // If the topology no longer has the link, its batches may move to any other link.
        Err(ChangeError::OtherQueue { from, queue, to, other })
    } else if let (None, Some(ring)) = (ShardLink::parse(&from), ShardLink::ring_of(&to)) {
        Err(ChangeError::IntoRing { from, to, ring })
    } else {
        Ok(())
    }
}

/// The states that a change reads. The states of a group are read in one pass, because a running link moves batches
/// from one to the next, and separate passes would miss a batch or find it twice.
fn state_groups(selection: &Selection, action: &ChangeAction) -> Vec<Vec<DeliveryState>> {
    match action {
        ChangeAction::Replay { .. } | ChangeAction::Restore { .. } => {
            return vec![vec![Unacknowledged, Held]];
        }
        ChangeAction::Requeue => return vec![vec![Unacknowledged]],
        _ => {}
    }

    let mut on_their_way = Vec::new();
    if selection.waiting {
        on_their_way.push(Waiting);
    }
    if selection.unacknowledged {
        on_their_way.push(Unacknowledged);
    }

    if selection.set_aside { vec![vec![Aside], on_their_way] } else { vec![on_their_way] }
}

impl ChangeProgress {
    fn begin(
        db: &Connection,
        links: &[LinkConfig],
        change: Change,
        last: BatchId,
    ) -> Result<Self, ChangeError> {
        let Change { selection, action, is_dry_run } = change;
        let known = links::all(db).map_err(SpoolError::from)?;
        let find = |name: &String, offered| {
            known
                .iter()
                .find(|link| link.name == *name)
                .ok_or_else(|| ChangeError::NoSuchLink { name: name.clone(), known: offered })
        };
        let names = known.iter().map(|link| link.name.clone());
        let only = selection.link.as_ref().map(|name| find(name, names.collect())).transpose()?;
        let mut ring = None;
        if let ChangeAction::MoveTo(target) = &action {
            // Look for a ring first, because a ring may have the same name as the link that it replaced.
            let is_shard =
                |it: &&StoredLink| it.is_declared && ShardLink::ring_of(&it.name).as_ref() == Some(target);
            if let Some(from) = only.filter(is_shard) {
                return Err(ChangeError::OwnRing(from.name.clone()));
            }
            let to = match known.iter().find(is_shard) {
                Some(shard) => {
                    ring = Some(RingMove::begin(db, links, target)?);
                    shard
                }
                None if selection.link.as_ref() == Some(target) => {
                    return Err(ChangeError::SameLink(target.clone()));
                }
                None => {
                    let declared = known.iter().filter(|link| link.is_declared);
                    find(target, ShardLink::targets(declared.map(|link| &*link.name)))?
                }
            };
            only.map_or(Ok(()), |from| check_move(from, target, &to.queue))?;
        }
        let replay = Replay::of(&action)?;
        let state_groups = state_groups(&selection, &action);
        let links = known.iter().rev().filter(|link| only.is_none_or(|only| only.id == link.id));
        // A replay skips links that are not in the topology, because their batches would never be sent.
        let links = links.filter(|link| link.is_declared || replay.is_none());
        let lists = links
            .flat_map(|link| state_groups.iter().map(|states| (link.name.clone(), states.clone())))
            .collect();
        Ok(Self {
            action,
            replay,
            ring,
            is_dry_run,
            accepted_before: selection.accepted_before_ms.unwrap_or(Wall::MAX),
            lists,
            after: BatchId::NONE,
            approach_slices: 0,
            last,
            touched: Vec::new(),
        })
    }

    /// Selects the next slice. If its lines will be read, their copies need at most `bytes_max`.
    fn select(&self, db: &Connection, bytes_max: u64) -> Result<Slice, SpoolError> {
        let Some((link, states)) = self.lists.last() else { return Ok(Slice::default()) };
        // The link is looked up by name each time, because the file may have been replaced since the last slice.
        let Some(link) = links::id_of(db, link)? else { return Ok(Slice::default()) };
        let at_once = if self.is_dry_run && !self.reads_lines() { SCANNED_AT_ONCE } else { CHANGED_AT_ONCE };
        let mut selected = deliveries::find(db, link, states, &(self.after.next()..=self.last), at_once)?;
        let mut next = selected.get(at_once - 1).map(|last| last.batch);
        selected.retain(|found| found.accepted_at.last < self.accepted_before);
        if let Some(replay) = &self.replay {
            selected = replay.select(db, selected)?;
        }
        let mut bytes_left =
            READ_BYTES_MAX.min(bytes_max / self.ring.as_ref().map_or(1, |ring| ring.replicas));
        let is_last = |found: &FoundDelivery| {
            bytes_left = bytes_left.saturating_sub(found.raw_bytes);
            bytes_left == 0
        };
        if let Some(last) = selected.iter().position(is_last).filter(|_| self.reads_lines()) {
            next = Some(selected[last].batch);
            selected.truncate(last + 1);
        }
        Ok(Slice { selected, next })
    }

    fn reads_lines(&self) -> bool {
        match self.is_dry_run {
            true => self.replay.as_ref().is_some_and(Replay::reads_lines),
            false => self.replay.is_some() || self.ring.is_some(),
        }
    }

    /// Advances past `slice`. Returns whether there is more to do.
    fn pass(&mut self, slice: &Slice) -> bool {
        let Some((link, _)) = self.lists.last().cloned() else { return false };
        slice.selected.iter().filter(|found| found.lines > 0).for_each(|found| self.touch(&link, found));
        self.after = slice.next.unwrap_or(BatchId::NONE);
        if slice.next.is_none() {
            self.lists.pop();
            self.approach_slices = 0;
            self.replay.iter_mut().for_each(Replay::begin_list);
        }
        !self.lists.is_empty()
    }

    /// The number of lines that the link has delivered so far, if a replay is blocked waiting for space.
    pub(super) fn blocked_at_delivered(&self) -> Option<i64> {
        self.replay.as_ref()?.blocked_at_delivered
    }

    /// The affected batches per link. Fails if a replay stopped early.
    pub(crate) fn into_touched(mut self) -> Result<Vec<Touched>, ChangeError> {
        let Some((link, _)) = self.lists.pop() else { return Ok(self.touched) };
        if self.ring.is_none() {
            return Err(ChangeError::NoRoom {
                lines: self.touched.iter().map(|touched| touched.lines).sum(),
            });
        }
        self.touched_of(&link).is_unfinished = true;
        Ok(self.touched)
    }

    fn touch(&mut self, link: &str, found: &FoundDelivery) {
        let touched = self.touched_of(link);
        touched.batches += 1;
        touched.lines += found.lines;
        touched.accepted_first_ms = touched.accepted_first_ms.min(found.accepted_at.first);
        touched.accepted_last_ms = touched.accepted_last_ms.max(found.accepted_at.last);
    }

    fn touched_of(&mut self, link: &str) -> &mut Touched {
        let known = self.touched.iter().position(|touched| touched.link == link);
        let number = known.unwrap_or(self.touched.len());
        if known.is_none() {
            self.touched.push(Touched {
                link: link.to_owned(),
                batches: 0,
                lines: 0,
                accepted_first_ms: Wall::MAX,
                accepted_last_ms: Wall::MIN,
                is_unfinished: false,
            });
        }
        &mut self.touched[number]
    }
}

impl Spool {
    /// Prepares a change. [`Self::change_slice`] then applies it slice by slice.
    pub fn begin_change(&mut self, change: Change) -> Result<ChangeProgress, ChangeError> {
        let progress =
            ChangeProgress::begin(&self.db, &self.config.links, change, self.records.next_id.previous())?;
        if let Some(replay) = progress.replay.as_ref().filter(|_| !progress.is_dry_run) {
            self.pin(*replay.confirmed.start())?;
        }
        Ok(progress)
    }

    /// Applies the next slice of a change. Returns false if the change is done or has run out of space.
    pub fn change_slice(&mut self, progress: &mut ChangeProgress, now: Wall) -> Result<bool, SpoolError> {
        let mut slice = progress.select(&self.db, self.budget.limits.slice_bytes())?;
        // The slice may start deep inside a block, and commits must not wait while all of that is decoded.
        if let Some(&FoundDelivery { batch, block: Some(block), .. }) = slice.selected.first()
            && progress.reads_lines()
            && progress.approach_slices < SEGMENTS_MAX
            && !self.records.readers.other.approach(&self.db, block, batch)?
        {
            progress.approach_slices += 1;
            return Ok(true);
        }

        if progress.replay.is_none() && !progress.is_dry_run {
            self.requeue_unacknowledged(&mut slice.selected)?;
        }
        let grant = match (&mut progress.replay, &mut progress.ring) {
            (Some(replay), _) => self.replay(replay, &mut slice.selected, progress.is_dry_run, now)?,
            _ if progress.is_dry_run => Grant::Now,
            (_, Some(ring)) => self.move_into_ring(ring, &slice.selected, now)?,
            _ => self.change(&progress.action, &slice.selected, now).map(|()| Grant::Now)?,
        };
        if grant != Grant::Now {
            return Ok(grant == Grant::Soon);
        }
        let has_more = progress.pass(&slice);
        if !has_more && progress.replay.is_some() && !progress.is_dry_run {
            self.unpin();
        }
        Ok(has_more)
    }

    /// Returns the unacknowledged batches in `found` to the backlog, from where they can be moved or discarded.
    fn requeue_unacknowledged(&mut self, found: &mut [FoundDelivery]) -> Result<(), SpoolError> {
        if found.iter().all(|delivery| delivery.state != Unacknowledged) {
            return Ok(());
        }

        self.transact(|transaction| {
            for delivery in found.iter_mut().filter(|delivery| delivery.state == Unacknowledged) {
                transaction.requeue_unacknowledged(delivery.link, delivery.batch)?;
                delivery.state = Waiting;
            }
            Ok(())
        })
    }

    fn change(
        &mut self,
        action: &ChangeAction,
        found: &[FoundDelivery],
        now: Wall,
    ) -> Result<(), SpoolError> {
        match action {
            ChangeAction::Discard => self.transact(|transaction| {
                found
                    .iter()
                    .try_for_each(|it| transaction.drop_batch(it.link, it.batch, DropReason::Discarded, now))
            }),
            ChangeAction::Retry => {
                // Batches that are not set aside are already queued.
                let set_aside: Vec<&FoundDelivery> =
                    found.iter().filter(|found| found.state == Aside).collect();
                let Some(first) = set_aside.first() else { return Ok(()) };
                self.wait_again(
                    first.link,
                    &set_aside.iter().map(|found| found.batch).collect::<Vec<BatchId>>(),
                )
            }
            ChangeAction::MoveTo(target) => match links::id_of(&self.db, target)? {
                Some(target) => self.move_to(target, found),
                None => Ok(()),
            },
            // `change_slice` handles these itself.
            ChangeAction::Requeue | ChangeAction::Replay { .. } | ChangeAction::Restore { .. } => Ok(()),
        }
    }

    /// Moves batches to the backlog of `target`.
    fn move_to(&mut self, target: LinkId, found: &[FoundDelivery]) -> Result<(), SpoolError> {
        let (Some(first), Some(last)) = (found.first(), found.last()) else { return Ok(()) };
        self.transact(|transaction| {
            let mut found = found.iter();
            found
                .try_for_each(|found| transaction.move_delivery(found.link, target, found.state, found.batch))
        })?;
        self.note_requeued(Some(first.batch).filter(|_| first.state == Aside));
        if let Some(link) = self.links.iter().find(|link| link.id == target) {
            link.leases.added(first.batch, last.batch);
        }
        Ok(())
    }
}
