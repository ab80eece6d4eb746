//! Determines which link inherits each of an agent's backlogs, which backlogs are orphaned, and which limits are
//! lowered.

use std::collections::{HashMap, HashSet};

use super::change::Effect::{self, Drop, Orphan, Refuse, Reroute};
use super::change::{Bound, Effects, Limit, tighter};
use crate::check::measures::{write_duration, write_size};
use crate::model::{
    Agent, Hold, Link, LinkFilter, Mesh, Queue, SPOOL_BYTES_DEFAULT, ShardLink, WhenFull, heirs_of_shards,
    takes_metrics_of,
};

/// Finds the backlogs of removed links. A link inherits a backlog if the queue has exactly one added and one removed
/// link, and the added link would receive the same metrics. Shards follow [separate rules](heirs_of_shards).
pub(super) fn compare<'m>(
    effects: &mut Effects<'_>,
    before: (&'m Mesh, &'m Agent),
    now: (&'m Mesh, &'m Agent),
) {
    let [links_before, links_now] =
        [before, now].map(|(mesh, agent)| (&agent.forward, agent.serve, &mesh.queues));
    if links_before == links_now {
        return;
    }
    let [old, new] = [before, now].map(Backlog::all);
    // The default queue may have been renamed.
    let is_renamed = now.0.queues.iter().all(|declared| declared.name != before.0.queue);
    let key_now = |backlog: &Backlog<'m>| match backlog.key() {
        (link, queue) if is_renamed && queue == before.0.queue => (link, &*now.0.queue),
        key => key,
    };
    let staying: HashMap<_, _> = new.iter().map(|backlog| (backlog.key(), backlog)).collect();
    let mut gone = Vec::new();
    for backlog in &old {
        match staying.get(&key_now(backlog)) {
            Some(same) => limits(effects, before.1, backlog, same),
            None => gone.push(backlog),
        }
    }
    let known: HashSet<_> = old.iter().map(key_now).collect();
    // The removed and the added backlogs of each queue.
    let mut rivals: HashMap<&str, [Vec<_>; 2]> = HashMap::new();
    gone.iter().for_each(|&backlog| rivals.entry(&backlog.queue.name).or_default()[0].push(backlog));
    for backlog in new.iter().filter(|backlog| !known.contains(&backlog.key())) {
        rivals.entry(&backlog.queue.name).or_default()[1].push(backlog);
    }
    let pairs = rivals.into_values().flat_map(|[gone, added]| Backlog::heirs(gone, added, &new));
    let heirs: HashMap<_, _> = pairs.map(|(old, heir)| (old.key(), heir)).collect();
    for backlog @ Backlog { name, .. } in gone {
        if let Some(heir) = heirs.get(&backlog.key()) {
            effects.add(Reroute, format!("the backlog of `{name}` moves to `{}`", heir.name));
            limits(effects, before.1, backlog, heir);
        } else {
            let (dir, queue) = (now.1.spool.dir.display(), key_now(backlog).1);
            let targets =
                ShardLink::targets(new.iter().filter(|it| it.queue.name == queue).map(|it| &*it.name));
            let to = if let [only] = &*targets { only } else { "LINK" };
            let text = format!(
                "no link will send the backlog of `{name}`; let it drain first, or move it afterwards: packetboat \
                 spool move --dir {dir} --from {name} --to {to}"
            );
            effects.add(Orphan, text);
        }
    }
}

/// Compares the limits of one of `agent`'s backlogs with those of its successor.
fn limits(effects: &mut Effects<'_>, agent: &Agent, before: &Backlog<'_>, now: &Backlog<'_>) {
    let mut add = |effect, text: &str, bound| {
        let limit = Limit { agent: agent.name.clone(), backlog: Some(before.name.clone()), bound };
        effects.limit(effect, format!("`{}` {text}", now.name), limit);
    };
    for when_full in [WhenFull::DropOldest, WhenFull::Refuse] {
        if let Some(bytes) = tighter(before.max_bytes(when_full), now.max_bytes(when_full)) {
            let (effect, action) = at_limit(when_full);
            add(effect, &format!("{action} beyond {}", write_size(bytes)), Bound::Size(bytes));
        }
    }
    let [old_age, age] = [before, now].map(|backlog| backlog.link?.max_age);
    if let Some(age) = tighter(old_age, age) {
        add(Drop, &format!("drops metrics queued for more than {}", write_duration(age)), Bound::Age(age));
    }
    match [before, now].map(|backlog| backlog.link?.hold) {
        // A link that inherits held metrics keeps the old link's retention time for them.
        [Some(_), None] if before.link_name() == now.link_name() => {
            add(Drop, "deletes the metrics held for replay", Bound::HeldSize(0));
        }
        [Some(old_hold), Some(Hold { time, max_size_bytes })] => {
            if time < old_hold.time {
                add(
                    Drop,
                    &format!("deletes held metrics after {}", write_duration(time)),
                    Bound::HeldFor(time),
                );
            }
            if let Some(bytes) = tighter(old_hold.max_size_bytes, max_size_bytes) {
                add(
                    Drop,
                    &format!("deletes held metrics beyond {}", write_size(bytes)),
                    Bound::HeldSize(bytes),
                );
            }
        }
        _ => {}
    }
}

/// Compares the limits of the whole spool.
pub(super) fn spool_limit(effects: &mut Effects<'_>, before: &Agent, now: &Agent) {
    let [old_bytes, bytes] = [before, now].map(|it| it.spool.max_size_bytes.unwrap_or(SPOOL_BYTES_DEFAULT));
    if bytes >= old_bytes && now.spool.when_full == before.spool.when_full {
        return;
    }
    let (effect, action) = at_limit(now.spool.when_full);
    let size = write_size(bytes);
    if now.spool.max_size_bytes.is_none() {
        let limit = format!("{size}, half of the free space, or its current size");
        return effects.add(effect, format!("its spool {action} beyond its default limit: {limit}"));
    }
    let limit = |bound| Limit { agent: before.name.clone(), backlog: None, bound };
    effects.limit(effect, format!("its spool {action} beyond {size}"), limit(Bound::Size(bytes)));
    let holds = |agent: &Agent| agent.forward.iter().any(|link| link.hold.is_some());
    if holds(before) && holds(now) && bytes < old_bytes {
        let text = format!("its spool deletes the held metrics that do not fit into {size}");
        effects.limit(Drop, text, limit(Bound::HeldSize(bytes)));
    }
}

fn at_limit(when_full: WhenFull) -> (Effect, &'static str) {
    match when_full {
        WhenFull::DropOldest => (Drop, "drops its oldest metrics"),
        WhenFull::Refuse => (Refuse, "applies backpressure"),
    }
}

/// A backlog in the spool of an agent.
struct Backlog<'m> {
    /// Its name in the spool.
    name: String,
    /// The link that sends it. `None`: subscribers fetch it.
    link: Option<&'m Link>,
    queue: &'m Queue,
}

impl<'m> Backlog<'m> {
    fn all((mesh, agent): (&'m Mesh, &'m Agent)) -> Vec<Self> {
        let backlog = |link: Option<&'m Link>, queue: &'m Queue| {
            let name = match link {
                Some(link) if queue.name == mesh.queue => link.name.clone(),
                _ => format!("{}:{}", link.map_or("subscribers", |link| &link.name), queue.name),
            };
            Backlog { name, link, queue }
        };
        let queues: HashMap<&str, &Queue> = mesh.queues.iter().map(|queue| (&*queue.name, queue)).collect();
        let mut all = Vec::new();
        for link in &agent.forward {
            all.extend(link.queues.iter().map(|carried| backlog(Some(link), queues[&*carried.queue])));
        }
        all.extend(mesh.queues.iter().filter(|_| agent.serve).map(|queue| backlog(None, queue)));
        all
    }

    fn link_name(&self) -> Option<&'m str> {
        self.link.map(|link| &*link.name)
    }

    fn key(&self) -> (Option<&'m str>, &'m str) {
        (self.link_name(), &self.queue.name)
    }

    fn takes(&self) -> LinkFilter {
        self.link.map(|link| link.takes.clone()).unwrap_or_default()
    }

    /// The size at which the `when_full` policy applies, from the link limit or the queue limit.
    fn max_bytes(&self, when_full: WhenFull) -> Option<u64> {
        let of_queue = self.queue.max_size_bytes.filter(|_| self.queue.when_full == when_full);
        let of_link =
            self.link.filter(|link| link.when_full == when_full).and_then(|link| link.max_size_bytes);
        of_queue.into_iter().chain(of_link).min()
    }

    /// Pairs one queue's removed (`gone`) backlogs with the `added` backlogs that inherit them. `added` is a subset of
    /// `all`.
    fn heirs<'b>(
        mut gone: Vec<&'b Self>,
        mut added: Vec<&'b Self>,
        all: &[Self],
    ) -> Vec<(&'b Self, &'b Self)> {
        let named = |&backlog: &&'b Self| Some((backlog, backlog.link_name()?));
        let mut pairs = heirs_of_shards(gone.iter().filter_map(named), added.iter().filter_map(named));
        gone.retain(|it| pairs.iter().all(|(old, _)| old.key() != it.key()));
        added.retain(|it| pairs.iter().all(|(_, heir)| heir.key() != it.key()));
        if let (&[old], &[heir]) = (&*gone, &*added)
            && heir.takes_metrics_of(old, all)
        {
            pairs.push((old, heir));
        }
        pairs
    }

    /// Whether this backlog, which is in `all`, would receive the metrics of `gone`.
    fn takes_metrics_of(&self, gone: &Self, all: &[Self]) -> bool {
        if [self, gone].iter().any(|backlog| backlog.link_name().and_then(ShardLink::parse).is_some()) {
            return false;
        }
        let of_queue = || all.iter().filter(|other| other.queue.name == self.queue.name);
        let links: Vec<_> = of_queue().map(Self::takes).collect();
        let heir = of_queue().position(|other| other.key() == self.key());
        heir.is_some_and(|heir| takes_metrics_of(&links, heir, &gone.takes().stored()))
    }
}
