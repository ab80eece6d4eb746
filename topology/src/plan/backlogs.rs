//! Determines which link inherits each of an agent's backlogs, which backlogs are orphaned, and which limits are
//! lowered.

use std::collections::{HashMap, HashSet};

use super::change::TopologyChangeEffect::{self, Drop, Orphan, Refuse, Reroute};
use super::change::{NodeChangeRecorder, SpoolLimitBound, TightenedLimit, tightened_limit};
use crate::check::quantities::{format_duration, format_size};
use crate::groups::group_by_key;
use crate::model::{
    Agent, DEFAULT_SPOOL_BYTES, Link, LinkFilter, Mesh, OverflowPolicy, QueueSettings, ShardLinkName,
    can_inherit_backlog, find_shard_successors,
};

/// Finds the backlogs of removed links. A link inherits a backlog if the queue has exactly one added and one removed
/// link, and the added link would receive the same metrics. Shards follow [separate rules](find_shard_successors).
pub(super) fn report_backlog_changes<'m>(
    effects: &mut NodeChangeRecorder<'_>,
    old_mesh: &'m Mesh,
    old_agent: &'m Agent,
    new_mesh: &'m Mesh,
    new_agent: &'m Agent,
) {
    let is_unchanged = old_agent.forward == new_agent.forward
        && old_agent.serve == new_agent.serve
        && old_mesh.queues == new_mesh.queues;
    if is_unchanged {
        return;
    }

    let old_backlogs = ConfiguredBacklog::list_for_agent(old_mesh, old_agent);
    let new_backlogs = ConfiguredBacklog::list_for_agent(new_mesh, new_agent);

    // If the default queue is renamed, its backlogs follow it.
    let is_default_queue_renamed = new_mesh.queues.iter().all(|queue| queue.name != old_mesh.queue);
    let key_after_change = |backlog: &ConfiguredBacklog<'m>| {
        let mut key = backlog.key();
        if is_default_queue_renamed && key.queue == old_mesh.queue {
            key.queue = &new_mesh.queue;
        }
        key
    };

    let new_backlogs_by_key: HashMap<_, _> =
        new_backlogs.iter().map(|backlog| (backlog.key(), backlog)).collect();
    let mut removed_backlogs = Vec::new();
    for backlog in &old_backlogs {
        match new_backlogs_by_key.get(&key_after_change(backlog)) {
            Some(new_backlog) => report_tighter_backlog_limits(effects, old_agent, backlog, new_backlog),
            None => removed_backlogs.push(backlog),
        }
    }

    let old_keys: HashSet<_> = old_backlogs.iter().map(key_after_change).collect();
    let added_backlogs: Vec<_> = new_backlogs
        .iter()
        .filter(|backlog| !old_keys.contains(&backlog.key()))
        .collect();
    let successors = find_successors(&removed_backlogs, &added_backlogs, &new_backlogs);

    for backlog in removed_backlogs {
        let name = &backlog.name;
        if let Some(successor) = successors.get(&backlog.key()) {
            effects.add(Reroute, format!("the backlog of `{name}` moves to `{}`", successor.name));
            report_tighter_backlog_limits(effects, old_agent, backlog, successor);
        } else {
            let queue = key_after_change(backlog).queue;
            effects.add(Orphan, describe_orphan(name, queue, new_agent, &new_backlogs));
        }
    }
}

/// Maps the key of each removed backlog to the added backlog that inherits it, if any.
fn find_successors<'b, 'm>(
    removed_backlogs: &[&'b ConfiguredBacklog<'m>],
    added_backlogs: &[&'b ConfiguredBacklog<'m>],
    new_backlogs: &[ConfiguredBacklog<'m>],
) -> HashMap<BacklogLinkAndQueue<'m>, &'b ConfiguredBacklog<'m>> {
    let group_by_queue = |backlogs: &[&'b ConfiguredBacklog<'m>]| {
        group_by_key(backlogs.iter().map(|&backlog| (&backlog.queue.name, backlog)))
    };
    let mut added_by_queue: HashMap<_, _> = group_by_queue(added_backlogs).into_iter().collect();

    let mut successors = HashMap::new();
    for (queue, removed_from_queue) in group_by_queue(removed_backlogs) {
        let added_to_queue = added_by_queue.remove(queue).unwrap_or_default();
        for (backlog, successor) in
            ConfiguredBacklog::pair_with_successors(removed_from_queue, added_to_queue, new_backlogs)
        {
            successors.insert(backlog.key(), successor);
        }
    }
    successors
}

/// Describes the orphaned backlog `name` of `queue`, with the command that moves it to another link.
fn describe_orphan(name: &str, queue: &str, agent: &Agent, new_backlogs: &[ConfiguredBacklog<'_>]) -> String {
    let candidates = new_backlogs.iter().filter(|backlog| backlog.queue.name == queue);
    let targets = ShardLinkName::spool_move_targets(candidates.map(|backlog| backlog.name.as_str()));
    let target = match targets.as_slice() {
        [only_target] => only_target,
        _ => "LINK",
    };

    let dir = agent.spool.dir.display();
    format!(
        "no link will send the backlog of `{name}`; let it drain first, or move it afterwards: packetboat \
         spool move --dir {dir} --from {name} --to {target}"
    )
}

/// Compares the limits of one of `agent`'s backlogs with those of its successor.
fn report_tighter_backlog_limits(
    effects: &mut NodeChangeRecorder<'_>,
    agent: &Agent,
    old: &ConfiguredBacklog<'_>,
    new: &ConfiguredBacklog<'_>,
) {
    let mut report = |effect, text: &str, bound| {
        let limit = TightenedLimit {
            agent: agent.name.clone(),
            backlog: Some(old.name.clone()),
            bound,
        };
        effects.add_with_limit(effect, format!("`{}` {text}", new.name), limit);
    };

    for when_full in [OverflowPolicy::DropOldest, OverflowPolicy::Refuse] {
        if let Some(bytes) = tightened_limit(old.max_bytes(when_full), new.max_bytes(when_full)) {
            let (effect, action) = overflow_effect(when_full);
            report(effect, &format!("{action} beyond {}", format_size(bytes)), SpoolLimitBound::Size(bytes));
        }
    }

    let old_max_age = old.link.and_then(|link| link.max_age);
    let new_max_age = new.link.and_then(|link| link.max_age);
    if let Some(age) = tightened_limit(old_max_age, new_max_age) {
        let text = format!("drops metrics queued for more than {}", format_duration(age));
        report(Drop, &text, SpoolLimitBound::Age(age));
    }

    let Some(old_hold) = old.link.and_then(|link| link.hold) else {
        return;
    };
    let Some(new_hold) = new.link.and_then(|link| link.hold) else {
        // A link that inherits held metrics keeps the old link's retention time for them.
        if old.link_name() == new.link_name() {
            report(Drop, "deletes the metrics held for replay", SpoolLimitBound::HeldSize(0));
        }
        return;
    };

    if new_hold.time < old_hold.time {
        let text = format!("deletes held metrics after {}", format_duration(new_hold.time));
        report(Drop, &text, SpoolLimitBound::HoldTime(new_hold.time));
    }
    if let Some(bytes) = tightened_limit(old_hold.max_size_bytes, new_hold.max_size_bytes) {
        let text = format!("deletes held metrics beyond {}", format_size(bytes));
        report(Drop, &text, SpoolLimitBound::HeldSize(bytes));
    }
}

/// Compares the limits of the whole spool.
pub(super) fn report_spool_limit_changes(effects: &mut NodeChangeRecorder<'_>, old: &Agent, new: &Agent) {
    let old_bytes = old.spool.max_size_bytes.unwrap_or(DEFAULT_SPOOL_BYTES);
    let new_bytes = new.spool.max_size_bytes.unwrap_or(DEFAULT_SPOOL_BYTES);
    let is_smaller = new_bytes < old_bytes;
    if !is_smaller && new.spool.when_full == old.spool.when_full {
        return;
    }

    let (effect, action) = overflow_effect(new.spool.when_full);
    let size = format_size(new_bytes);
    if new.spool.max_size_bytes.is_none() {
        let limit = format!("{size}, half of the free space, or its current size");
        effects.add(effect, format!("its spool {action} beyond its default limit: {limit}"));
        return;
    }

    let limit = |bound| TightenedLimit { agent: old.name.clone(), backlog: None, bound };
    effects.add_with_limit(
        effect,
        format!("its spool {action} beyond {size}"),
        limit(SpoolLimitBound::Size(new_bytes)),
    );

    let has_hold = |agent: &Agent| agent.forward.iter().any(|link| link.hold.is_some());
    if has_hold(old) && has_hold(new) && is_smaller {
        let text = format!("its spool deletes the held metrics that do not fit into {size}");
        effects.add_with_limit(Drop, text, limit(SpoolLimitBound::HeldSize(new_bytes)));
    }
}

/// The effect of reaching a size limit, and its description.
fn overflow_effect(when_full: OverflowPolicy) -> (TopologyChangeEffect, &'static str) {
    match when_full {
        OverflowPolicy::DropOldest => (Drop, "drops its oldest metrics"),
        OverflowPolicy::Refuse => (Refuse, "applies backpressure"),
    }
}

/// Identifies a backlog within a spool.
#[derive(PartialEq, Eq, Hash)]
struct BacklogLinkAndQueue<'m> {
    link: Option<&'m str>,
    queue: &'m str,
}

/// A backlog in the spool of an agent.
struct ConfiguredBacklog<'m> {
    /// Its name in the spool.
    name: String,
    /// The link that sends it. `None`: subscribers fetch it.
    link: Option<&'m Link>,
    queue: &'m QueueSettings,
}

impl<'m> ConfiguredBacklog<'m> {
    fn new(mesh: &Mesh, link: Option<&'m Link>, queue: &'m QueueSettings) -> Self {
        let name = match link {
            Some(link) if queue.name == mesh.queue => link.name.clone(),
            Some(link) => format!("{}:{}", link.name, queue.name),
            None => format!("subscribers:{}", queue.name),
        };
        Self { name, link, queue }
    }

    fn list_for_agent(mesh: &'m Mesh, agent: &'m Agent) -> Vec<Self> {
        let queues: HashMap<_, _> = mesh.queues.iter().map(|queue| (&queue.name, queue)).collect();

        let mut backlogs = Vec::new();
        for link in &agent.forward {
            for link_queue in link.queues.iter() {
                backlogs.push(Self::new(mesh, Some(link), queues[&link_queue.queue]));
            }
        }

        if agent.serve {
            backlogs.extend(mesh.queues.iter().map(|queue| Self::new(mesh, None, queue)));
        }
        backlogs
    }

    fn link_name(&self) -> Option<&'m str> {
        self.link.map(|link| &*link.name)
    }

    fn key(&self) -> BacklogLinkAndQueue<'m> {
        BacklogLinkAndQueue { link: self.link_name(), queue: &self.queue.name }
    }

    fn link_filter(&self) -> LinkFilter {
        self.link.map(|link| link.filter.clone()).unwrap_or_default()
    }

    /// The size at which the `when_full` policy applies, from the link limit or the queue limit.
    fn max_bytes(&self, when_full: OverflowPolicy) -> Option<u64> {
        let queue_limit = if self.queue.when_full == when_full {
            self.queue.max_size_bytes
        } else {
            None
        };
        let link_limit = match self.link {
            Some(link) if link.when_full == when_full => link.max_size_bytes,
            _ => None,
        };

        match (queue_limit, link_limit) {
            (Some(queue_limit), Some(link_limit)) => Some(queue_limit.min(link_limit)),
            (limit, None) | (None, limit) => limit,
        }
    }

    /// Pairs one queue's `removed_backlogs` with the `added_backlogs` that inherit them. `added_backlogs` is a subset
    /// of `new_backlogs`.
    fn pair_with_successors<'b>(
        mut removed_backlogs: Vec<&'b Self>,
        mut added_backlogs: Vec<&'b Self>,
        new_backlogs: &[Self],
    ) -> Vec<(&'b Self, &'b Self)> {
        let with_link_name = |&backlog: &&'b Self| Some((backlog, backlog.link_name()?));
        let mut pairs = find_shard_successors(
            removed_backlogs.iter().filter_map(with_link_name),
            added_backlogs.iter().filter_map(with_link_name),
        );

        // Among the rest, a backlog is inherited only if there is no ambiguity.
        removed_backlogs.retain(|backlog| pairs.iter().all(|(old, _)| old.key() != backlog.key()));
        added_backlogs.retain(|backlog| pairs.iter().all(|(_, new)| new.key() != backlog.key()));
        if let [old] = removed_backlogs[..]
            && let [new] = added_backlogs[..]
            && new.would_receive_metrics_of(old, new_backlogs)
        {
            pairs.push((old, new));
        }
        pairs
    }

    /// Whether this backlog, which is in `new_backlogs`, would receive the metrics of `old_backlog`.
    fn would_receive_metrics_of(&self, old_backlog: &Self, new_backlogs: &[Self]) -> bool {
        if self.is_shard() || old_backlog.is_shard() {
            return false;
        }

        let queue_backlogs: Vec<_> = new_backlogs
            .iter()
            .filter(|backlog| backlog.queue.name == self.queue.name)
            .collect();
        let Some(index) = queue_backlogs.iter().position(|backlog| backlog.key() == self.key()) else {
            return false;
        };

        let filters: Vec<_> = queue_backlogs.into_iter().map(Self::link_filter).collect();
        can_inherit_backlog(&filters, index, &old_backlog.link_filter().stored_form())
    }

    fn is_shard(&self) -> bool {
        self.link_name().and_then(ShardLinkName::parse).is_some()
    }
}
