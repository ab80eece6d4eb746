//! Determines which link inherits each of an agent's backlogs, which backlogs are orphaned, and which limits are
//! lowered.

use std::collections::HashMap;

use super::change::TopologyChangeEffect::{self, Drop, Orphan, Refuse, Reroute};
use super::change::{NodeChangeRecorder, SpoolLimitBound, TightenedLimit, tightened_limit};
use crate::check::quantities::format_duration;
use crate::model::{
    Agent, BacklogId, BacklogSuccessor, DEFAULT_SPOOL_BYTES, Link, LinkFilter, Mesh, NewBacklog, OldBacklog,
    OverflowPolicy, QueueSettings, ShardLinkName, find_successors,
};
use crate::text::format_size;

/// Reports what becomes of each backlog, assuming that none is empty.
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

    let successors = match_backlogs(&old_backlogs, &new_backlogs, new_mesh);
    for (backlog, successor) in old_backlogs.iter().zip(successors) {
        match successor {
            BacklogSuccessor::SameLink(index) => {
                report_tighter_backlog_limits(effects, old_agent, backlog, &new_backlogs[index]);
            }
            BacklogSuccessor::NewLink(index) => {
                let successor = &new_backlogs[index];
                effects
                    .add(Reroute, format!("the backlog of `{}` moves to `{}`", backlog.name, successor.name));
                report_tighter_backlog_limits(effects, old_agent, backlog, successor);
            }
            BacklogSuccessor::Orphan(name) => {
                let mut queue = &backlog.queue.name;
                let is_removed = new_mesh.queues.iter().all(|other| other.name != *queue);
                if is_removed && *queue == old_mesh.queue {
                    queue = &new_mesh.queue;
                }
                effects.add(Orphan, describe_orphan(&name, queue, new_agent, &new_backlogs));
            }
        }
    }
}

fn match_backlogs(
    old_backlogs: &[ConfiguredBacklog<'_>],
    new_backlogs: &[ConfiguredBacklog<'_>],
    new_mesh: &Mesh,
) -> Vec<BacklogSuccessor> {
    let old_filters: Vec<_> = old_backlogs
        .iter()
        .map(|backlog| backlog.filter.stored_form())
        .collect();
    let mut old = Vec::new();
    for (backlog, filter) in old_backlogs.iter().zip(&old_filters) {
        old.push(OldBacklog {
            name: &backlog.name,
            queue: &backlog.queue.name,
            filter,
            is_declared: true,
            has_backlog: true,
            has_held_batches: false,
        });
    }

    let mut new = Vec::new();
    for ConfiguredBacklog { name, queue, filter, .. } in new_backlogs {
        new.push(NewBacklog { name, queue: &queue.name, filter });
    }

    let queues: Vec<_> = new_mesh.queues.iter().map(|queue| queue.name.as_str()).collect();
    find_successors(&old, &new, &queues)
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

/// A backlog in the spool of an agent.
struct ConfiguredBacklog<'m> {
    /// Its name in the spool.
    name: String,
    /// The link that sends it. `None`: subscribers fetch it.
    link: Option<&'m Link>,
    queue: &'m QueueSettings,
    filter: LinkFilter,
}

impl<'m> ConfiguredBacklog<'m> {
    fn new(mesh: &Mesh, link: Option<&'m Link>, queue: &'m QueueSettings) -> Self {
        let (id, filter) = match link {
            Some(link) => (BacklogId::for_link(&link.name, &queue.name, &mesh.queue), link.filter.clone()),
            None => (BacklogId::Subscribers(&queue.name), LinkFilter::default()),
        };
        Self { name: id.to_string(), link, queue, filter }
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
}
