//! The unfinished replays of each link. A file keeps the requests but not their progress, so a replay starts over after
//! a restart.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use files::durable_file::FileReplacement;
use files::state_file;
use forwarder::WallTime;

use super::ReplayCounters;
use super::late_data::Delay;
use super::pass::ReplayPass;
use super::request::{QueuedReplay, ReplaySelection};
use crate::ids::{BatchRowId, LinkRowId};
use crate::tables::deliveries::DeliveryToChange;
use crate::tables::held::{LinkReplayPin, ReplayPins};

/// The file in the spool directory. Its name has the number of its format.
const QUEUE_FILE: &str = "replays-1.json";

/// A pass gives way once the later losses that are waiting for it add up to this many replay windows.
const MAX_WAITING_WINDOWS: f64 = 3.0;
/// While the readers stay slow, a correction stops growing after this long, so that it can start.
const MAX_SLOW_PERIOD: Duration = Duration::from_secs(30);

/// The replays of one spool.
#[derive(Default)]
pub(crate) struct ReplayQueue {
    dir: PathBuf,
    links: BTreeMap<LinkRowId, LinkReplays>,
}

/// The replays of one link.
#[derive(Default)]
pub(super) struct LinkReplays {
    pub(super) pass: Option<ReplayPass>,
    /// The batches that the pass needs. They stay pinned while a step owns the pass and `pass` is `None`.
    pass_pin: Option<LinkReplayPin>,
    /// Likewise, the first batch that its correction reads.
    pass_start: Option<BatchRowId>,
    /// The requests for the next pass, oldest first.
    pub(super) waiting: Vec<QueuedReplay>,
    pub(super) counters: ReplayCounters,
    /// The copies of an interrupted pass, which must arrive before those of the next pass, end at this batch.
    pub(super) last_inherited_batch: BatchRowId,
    /// Whether a batch has gone missing since [`ReplayQueue::take_incomplete_commands`] was last called.
    has_lost_batch: bool,
    /// The time of the latest request that it has returned.
    last_reported_command: Option<WallTime>,
}

/// The lines that the replays of a link have not added to its backlog yet.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ReplayBacklog {
    pub(crate) lines: u64,
    /// The time of the oldest request.
    pub(crate) requested_at: WallTime,
}

impl LinkReplays {
    pub(super) fn put_pass(&mut self, pass: ReplayPass) {
        if pass.settled_until().is_some() {
            self.counters.finished = self.counters.finished.max(pass.last_request());
        }

        self.pass_start = pass.requests().map(|request| request.first_batch).min();
        let pin = pass.requests().filter_map(QueuedReplay::pin).reduce(merge_pins);
        self.pass_pin = pin.map(|pin| LinkReplayPin { first_batch: pass.first_needed_batch(), ..pin });
        self.pass = Some(pass);
    }

    /// Graphite may break more often than its losses can be replayed. Giving up the oldest keeps the replays bounded.
    fn end_pass_if_outrun(&mut self) {
        let waiting_windows: f64 = self.waiting.iter().map(QueuedReplay::windows).sum();
        if waiting_windows >= MAX_WAITING_WINDOWS
            && let Some(pass) = &mut self.pass
            && pass.requests().all(|request| request.selection.lost_ms.is_some())
        {
            pass.skip_remaining_batches();
            self.counters.incomplete = self.counters.incomplete.max(pass.last_request());
        }
    }

    fn requests(&self) -> impl Iterator<Item = &QueuedReplay> {
        self.pass.iter().flat_map(ReplayPass::requests).chain(&self.waiting)
    }

    /// The first batch that a correction will read.
    fn first_late_batch(&self) -> Option<BatchRowId> {
        self.waiting
            .iter()
            .map(|request| request.first_batch)
            .chain(self.pass_start)
            .min()
    }

    fn pin(&self) -> Option<LinkReplayPin> {
        self.waiting
            .iter()
            .filter_map(QueuedReplay::pin)
            .chain(self.pass_pin)
            .reduce(merge_pins)
    }
}

fn merge_pins(pin: LinkReplayPin, other: LinkReplayPin) -> LinkReplayPin {
    LinkReplayPin {
        first_batch: pin.first_batch.min(other.first_batch),
        last_selected_batch: pin.last_selected_batch.max(other.last_selected_batch),
        last_timestamp: pin.last_timestamp.max(other.last_timestamp),
    }
}

impl ReplayQueue {
    /// Loads the requests that an earlier process has left in `dir`.
    pub(crate) fn load(dir: &Path) -> Self {
        let mut queue = Self { dir: dir.to_owned(), links: BTreeMap::new() };
        let consequence = "the unfinished replays are forgotten; repeat any `spool replay`";
        let requests: Vec<(LinkRowId, QueuedReplay)> =
            state_file::load_or_default(&dir.join(QUEUE_FILE), consequence);

        for (link, mut request) in requests {
            // Only sending the lines again shows which later lines they have overwritten.
            request.selection.only_once = false;
            queue.link_mut(link).waiting.push(request);
        }
        queue
    }

    /// Fits the loaded requests to a database whose newest batch is `last_batch`. It may have been replaced since.
    pub(crate) fn resume(&mut self, last_batch: BatchRowId) {
        for replays in self.links.values_mut() {
            replays.last_inherited_batch = last_batch;
            for request in &mut replays.waiting {
                request.first_batch = request.first_batch.min(last_batch);

                // The file does not follow the growth of a correction.
                if request.is_correction() || request.last_batch > last_batch {
                    request.last_batch = last_batch;
                }
            }
        }
    }

    pub(super) fn link_mut(&mut self, link: LinkRowId) -> &mut LinkReplays {
        self.links.entry(link).or_default()
    }

    /// Adds a request and makes it durable. On error, nothing changes.
    pub(crate) fn push(&mut self, link: LinkRowId, mut request: QueuedReplay) -> io::Result<()> {
        let replays = self.link_mut(link);
        let previous_requests = replays.waiting.clone();

        // The originals of the copies in flight do not show that delivery yet.
        if let Some(in_flight) = replays.pass_pin {
            request.first_batch = request.first_batch.min(in_flight.first_batch);
        }
        request.number = replays.counters.requested + 1;

        // Requests finish in order, so none may overtake a request for another database.
        let mut mergeable = replays
            .waiting
            .iter_mut()
            .rev()
            .take_while(|earlier| earlier.selection.database == request.selection.database);
        if !mergeable.any(|earlier| earlier.try_merge(&request)) {
            replays.waiting.push(request);
        }

        if let Err(error) = self.save() {
            self.link_mut(link).waiting = previous_requests;
            return Err(error);
        }
        self.link_mut(link).counters.requested += 1;
        self.link_mut(link).end_pass_if_outrun();
        Ok(())
    }

    /// Adds `late_batches`, which were accepted from `accepted_at` on, to a waiting correction.
    pub(super) fn push_correction(
        &mut self,
        link: LinkRowId,
        late_batches: &RangeInclusive<BatchRowId>,
        accepted_at: WallTime,
        delay: Delay,
    ) {
        let can_grow = |request: &&mut QueuedReplay| {
            request.is_correction()
                && (delay == Delay::Backlog || accepted_at.since(request.requested_ms) < MAX_SLOW_PERIOD)
        };

        let waiting = &mut self.link_mut(link).waiting;
        match waiting.iter_mut().rfind(can_grow) {
            None => waiting.push(QueuedReplay::correction(late_batches, accepted_at)),
            Some(request) => {
                // The watermark follows a catch-up, and waits at its end.
                if delay == Delay::Backlog {
                    request.requested_ms = request.requested_ms.max(accepted_at);
                }

                request.last_batch = request.last_batch.max(*late_batches.end());
                if request.first_batch <= *late_batches.start() {
                    return;
                }
                request.first_batch = *late_batches.start();
            }
        }

        // A full disk must not stop the delivery. The correction is then lost only if this process ends first.
        drop(self.save());
    }

    pub(super) fn finish_pass(&mut self, link: LinkRowId) {
        let replays = self.link_mut(link);
        replays.pass_pin = None;
        replays.pass_start = None;
        if let Some(pass) = replays.pass.take() {
            replays.counters.finished = replays.counters.finished.max(pass.last_request());
        }

        // An outdated file only causes duplicates after a restart.
        drop(self.save());
    }

    /// Records that the unfinished requests of `link` cannot be served in full.
    pub(crate) fn mark_incomplete(&mut self, link: LinkRowId) {
        let replays = self.link_mut(link);
        replays.counters.incomplete = replays.counters.requested;
        replays.has_lost_batch = true;
    }

    /// The requests of `spool replay` that have just become incomplete. No writer is following their progress.
    pub(super) fn take_incomplete_commands(&mut self, link: LinkRowId) -> Vec<QueuedReplay> {
        let replays = self.link_mut(link);
        if !std::mem::take(&mut replays.has_lost_batch) {
            return Vec::new();
        }

        let mut commands: Vec<_> = replays.requests().cloned().collect();
        commands.retain(|request| {
            request.selection.lost_ms.is_none()
                && replays
                    .last_reported_command
                    .is_none_or(|time| request.requested_ms > time)
        });
        if let Some(command) = commands.last() {
            replays.last_reported_command = Some(command.requested_ms);
        }
        commands
    }

    /// Ends the unfinished requests of `link` as incomplete.
    pub(crate) fn cancel(&mut self, link: LinkRowId) {
        let requested = self.counters(link).requested;
        let counters = ReplayCounters { requested, finished: requested, incomplete: requested };
        self.links
            .insert(link, LinkReplays { counters, ..LinkReplays::default() });
        drop(self.save());
    }

    pub(super) fn counters(&self, link: LinkRowId) -> ReplayCounters {
        self.links
            .get(&link)
            .map(|replays| replays.counters)
            .unwrap_or_default()
    }

    pub(crate) fn unfinished_links(&self) -> Vec<LinkRowId> {
        let unfinished = self
            .links
            .iter()
            .filter(|(_, replays)| replays.first_late_batch().is_some());
        unfinished.map(|(&link, _)| link).collect()
    }

    /// `None` if `link` has no unfinished replay. A correction counts as one while it has lines to send.
    pub(crate) fn backlog(&self, link: LinkRowId) -> Option<ReplayBacklog> {
        let replays = self.links.get(&link)?;
        let waiting_lines: u64 = replays.waiting.iter().map(|request| request.lines).sum();
        let lines = waiting_lines + replays.pass.as_ref().map_or(0, ReplayPass::unsent_lines);

        let has_replay = replays.requests().any(|request| !request.is_correction());
        let requests = replays
            .requests()
            .filter(|request| !request.is_correction() || (!has_replay && lines > 0));
        Some(ReplayBacklog {
            lines,
            requested_at: requests.map(|request| request.requested_ms).min()?,
        })
    }

    /// The time from which on the values of `link` may be missing or overwritten. `None` if it has no unfinished request.
    pub(crate) fn unsettled_since(&self, link: LinkRowId) -> Option<WallTime> {
        let LinkReplays { waiting, pass, .. } = self.links.get(&link)?;
        let waiting_since = waiting.iter().map(|request| request.requested_ms);
        waiting_since
            .chain(pass.as_ref().and_then(ReplayPass::unsettled_since))
            .min()
    }

    /// The copies of `link` that may be undelivered, in ascending order.
    pub(super) fn sent_copies(&self, link: LinkRowId) -> &[BatchRowId] {
        let pass = self.links.get(&link).and_then(|replays| replays.pass.as_ref());
        pass.map_or(&[], ReplayPass::sent_copies)
    }

    /// The range of batches that contains those copies.
    pub(crate) fn copies_in_flight(&self, link: LinkRowId) -> Option<RangeInclusive<BatchRowId>> {
        self.links.get(&link)?.pass.as_ref()?.sent_range()
    }

    /// Whether a request is already about to send the lines that `selection` wants from `delivery`.
    pub(crate) fn contains(&self, delivery: &DeliveryToChange, selection: &ReplaySelection) -> bool {
        let Some(replays) = self.links.get(&delivery.link) else {
            return false;
        };
        let covers = |request: &QueuedReplay| {
            let pattern = &request.selection.pattern;
            request.includes(delivery)
                && (pattern.is_none() || *pattern == selection.pattern)
                && request.selection.database == selection.database
        };

        // After a loss, the copies that are already in flight may be gone too.
        let is_in_pass = replays.pass.as_ref().is_some_and(|pass| {
            let first_batch = if selection.lost_ms.is_some() {
                pass.cursor.next_batch
            } else {
                pass.first_needed_batch()
            };
            delivery.batch >= first_batch && pass.requests().any(covers)
        });
        is_in_pass || replays.waiting.iter().any(covers)
    }

    pub(crate) fn pins(&self, is_enforced: bool) -> ReplayPins {
        let mut pins = ReplayPins { is_enforced, ..ReplayPins::default() };
        for (&link, replays) in &self.links {
            pins.links.extend(replays.pin().map(|pin| (link, pin)));
            pins.first_late_batches
                .extend(replays.first_late_batch().map(|batch| (link, batch)));
        }
        pins
    }

    fn save(&self) -> io::Result<()> {
        let mut requests = Vec::new();
        for (link, replays) in &self.links {
            requests.extend(replays.requests().map(|request| (link, request)));
        }

        let path = self.dir.join(QUEUE_FILE);
        if requests.is_empty() {
            return fs::remove_file(path);
        }

        let mut replacement = FileReplacement::new(&path)?;
        replacement.write(&serde_json::to_vec(&requests)?)?;
        replacement.commit()
    }
}
