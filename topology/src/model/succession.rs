//! Decides which link gets each backlog after a change of the topology. The spool applies the result, and `plan` prints
//! it.
//!
//! A link that is removed from the topology may leave an orphaned backlog. A new link on the same queue takes it over
//! if there is exactly one such link and one such backlog, and if its `match` covers those metrics. Backlogs orphaned
//! by an earlier change are considered only if there is no newer one. If there is no orphaned backlog, the same rule
//! applies to a removed link's held batches.
//!
//! Ring shards have [their own rules](find_shard_successors).
//!
//! A link that existed before the change never takes over a backlog. Otherwise removing an archive link would send days
//! of metrics twice.

use super::link_filter::can_inherit_backlog;
use super::shard_link::find_shard_successors;
use super::{BacklogId, LinkFilter, ShardLinkName};

/// A backlog that the spool has before the change.
#[derive(Debug)]
pub struct OldBacklog<'a> {
    /// See [`BacklogId`].
    pub name: &'a str,
    /// The queue whose metrics it has.
    pub queue: &'a str,
    /// The [stored form](LinkFilter::stored_form) of its link's filter.
    pub filter: &'a str,
    /// Whether its link was in the previous topology.
    pub is_declared: bool,
    /// Whether it has undelivered batches.
    pub has_backlog: bool,
    /// Whether it holds batches that the next hop has confirmed.
    pub has_held_batches: bool,
}

/// A backlog that the new topology declares.
#[derive(Debug)]
pub struct NewBacklog<'a> {
    /// See [`BacklogId`].
    pub name: &'a str,
    /// The queue whose metrics it gets.
    pub queue: &'a str,
    /// The filter of its link.
    pub filter: &'a LinkFilter,
}

/// What becomes of an old backlog. The indices refer to the new backlogs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BacklogSuccessor {
    /// Its link remains, although the backlog may have a new name.
    SameLink(usize),
    /// A new link takes it over.
    NewLink(usize),
    /// No link sends it. It stays in the spool under this name.
    Orphan(String),
}

/// Returns the successor of each `old` backlog. `queues` are those of the new topology.
pub fn find_successors(
    old: &[OldBacklog<'_>],
    new: &[NewBacklog<'_>],
    queues: &[&str],
) -> Vec<BacklogSuccessor> {
    let mut matcher = BacklogMatcher {
        old,
        new,
        successors: vec![None; old.len()],
        is_taken: vec![false; new.len()],
    };
    let is_same = |old: &OldBacklog<'_>, new: &NewBacklog<'_>| old.queue == new.queue && old.name == new.name;

    // A re-added link counts as new if its old backlog is empty, so that reverting a rename moves the backlog back.
    matcher.keep_links(|old, new| {
        is_same(old, new) && (old.is_declared || old.has_backlog || old.has_held_batches)
    });

    // A name includes its queue, except for the default queue, which may have changed.
    matcher.keep_links(|old, new| {
        old.queue == new.queue
            && (old.name == name_with_queue(new.name, new.queue)
                || new.name == name_with_queue(old.name, old.queue))
    });

    // The topology no longer has the backlog's queue, so the queue was renamed.
    matcher.keep_links(|old, new| old.name == new.name && !queues.contains(&old.queue));

    // New links take over the batches of the links that they replace.
    for queue in queues {
        matcher.replace_shards(queue);
        matcher.adopt_orphan(queue, |old| old.has_backlog);
        matcher.adopt_orphan(queue, |old| old.has_held_batches && !old.has_backlog);
    }
    matcher.keep_links(is_same);

    let mut successors = Vec::new();
    for (backlog, successor) in old.iter().zip(&matcher.successors) {
        successors.push(match successor {
            Some(successor) => successor.clone(),
            None => BacklogSuccessor::Orphan(matcher.orphan_name(backlog)),
        });
    }
    successors
}

fn name_with_queue(link: &str, queue: &str) -> String {
    BacklogId::Link { link, queue: Some(queue) }.to_string()
}

/// The pairs that have been found so far.
struct BacklogMatcher<'a> {
    old: &'a [OldBacklog<'a>],
    new: &'a [NewBacklog<'a>],
    /// By old backlog.
    successors: Vec<Option<BacklogSuccessor>>,
    /// By new backlog.
    is_taken: Vec<bool>,
}

impl BacklogMatcher<'_> {
    /// Gives each free new backlog the first unmatched old one for which `is_match` holds.
    fn keep_links(&mut self, is_match: impl Fn(&OldBacklog<'_>, &NewBacklog<'_>) -> bool) {
        for (new_index, new) in self.new.iter().enumerate() {
            if self.is_taken[new_index] {
                continue;
            }

            let old_index = (0..self.old.len())
                .find(|&index| self.successors[index].is_none() && is_match(&self.old[index], new));
            if let Some(old_index) = old_index {
                self.successors[old_index] = Some(BacklogSuccessor::SameLink(new_index));
                self.is_taken[new_index] = true;
            }
        }
    }

    /// Gives each new shard on `queue` the backlog of the shard that it replaces.
    fn replace_shards(&mut self, queue: &str) {
        let mut removed = self.unmatched_old(queue);
        removed.retain(|&index| self.old[index].is_declared);

        let removed_links = removed.into_iter().map(|index| (index, self.old[index].name));
        let new_links = self
            .free_new(queue)
            .into_iter()
            .map(|index| (index, self.new[index].name));
        for (old_index, new_index) in find_shard_successors(removed_links, new_links) {
            self.take_over(old_index, new_index);
        }
    }

    /// Gives a removed link's backlog to a new link on `queue`, if there is exactly one new link and one backlog that
    /// `has_batches`.
    fn adopt_orphan(&mut self, queue: &str, has_batches: impl Fn(&OldBacklog<'_>) -> bool) {
        let [new_index] = self.free_new(queue)[..] else { return };

        // If this change removes links, the new link replaces one of them, never an older link.
        let mut orphans = self.unmatched_old(queue);
        if orphans.iter().any(|&index| self.old[index].is_declared) {
            orphans.retain(|&index| self.old[index].is_declared);
        }
        orphans.retain(|&index| has_batches(&self.old[index]));

        if let [old_index] = orphans[..]
            && self.would_get_metrics_of(new_index, &self.old[old_index])
        {
            self.take_over(old_index, new_index);
        }
    }

    fn would_get_metrics_of(&self, new_index: usize, old: &OldBacklog<'_>) -> bool {
        // Shards have their own rules.
        if ShardLinkName::parse(old.name).is_some()
            || ShardLinkName::parse(self.new[new_index].name).is_some()
        {
            return false;
        }

        let mut filters = vec![LinkFilter::default(); self.new.len()];
        for (index, new) in self.new.iter().enumerate() {
            if new.queue == old.queue {
                filters[index] = new.filter.clone();
            }
        }
        can_inherit_backlog(&filters, new_index, old.filter)
    }

    /// Names are unique, so an orphan gives up its name if another backlog now has it.
    fn orphan_name(&self, orphan: &OldBacklog<'_>) -> String {
        // It swaps names with the backlog that a re-added link has taken over.
        let mut name = orphan.name;
        for (old, successor) in self.old.iter().zip(&self.successors) {
            if let Some(BacklogSuccessor::NewLink(index)) = *successor
                && self.new[index].name == orphan.name
                && self.new[index].queue == orphan.queue
            {
                name = old.name;
            }
        }

        if self.new.iter().any(|new| new.name == name) {
            return name_with_queue(name, orphan.queue);
        }
        name.to_owned()
    }

    fn take_over(&mut self, old_index: usize, new_index: usize) {
        self.successors[old_index] = Some(BacklogSuccessor::NewLink(new_index));
        self.is_taken[new_index] = true;
    }

    /// The indices of the old backlogs of `queue` that have no successor yet.
    fn unmatched_old(&self, queue: &str) -> Vec<usize> {
        (0..self.old.len())
            .filter(|&index| self.successors[index].is_none() && self.old[index].queue == queue)
            .collect()
    }

    /// The indices of the new backlogs of `queue` that have no predecessor yet.
    fn free_new(&self, queue: &str) -> Vec<usize> {
        (0..self.new.len())
            .filter(|&index| !self.is_taken[index] && self.new[index].queue == queue)
            .collect()
    }
}
