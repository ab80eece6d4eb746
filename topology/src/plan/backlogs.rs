//! Finds out which link takes over each backlog of an agent, and which backlogs stay behind.

use std::collections::{HashMap, HashSet};

use super::{Changes, Effect};
use crate::model::{Agent, Link, Mesh, Pattern, Queue, StoreLink, heirs_of_stores, takes_metrics_of};

impl Changes {
    /// Finds the backlogs whose link is gone. A new link takes over the backlog if it is the only new one of the queue,
    /// there is only one such backlog, and the link would get its metrics. The stores of rings have [rules of their own](heirs_of_stores).
    pub(super) fn backlogs(&mut self, before: (&Mesh, &Agent), now: (&Mesh, &Agent)) {
        let [links_before, links_now] =
            [before, now].map(|(mesh, agent)| (&agent.forward, agent.serve, &mesh.queues));
        if links_before == links_now {
            return;
        }
        let (old, new) = (Backlog::all(before), Backlog::all(now));
        // The default queue may have a new name.
        let is_renamed = now.0.queues.iter().all(|declared| declared.name != before.0.queue);
        let mut keys_now = Vec::new();
        for backlog in &old {
            let queue =
                if is_renamed && backlog.queue == before.0.queue { &*now.0.queue } else { backlog.queue };
            keys_now.push((backlog.link, queue));
        }
        let known: HashSet<_> = keys_now.iter().collect();
        let mut added: HashMap<&str, Vec<_>> = HashMap::new();
        for backlog in new.iter().filter(|new| !known.contains(&(new.link, new.queue))) {
            added.entry(backlog.queue).or_default().push(backlog);
        }
        let staying: HashMap<_, _> = new.iter().map(|new| ((new.link, new.queue), new)).collect();
        for (old, new) in old.iter().zip(&keys_now).filter_map(|(old, key)| Some((old, staying.get(key)?))) {
            self.backlog_limits((before.0, before.1, old), (now.0, now.1, new));
        }
        let gone: Vec<_> = old
            .iter()
            .zip(&keys_now)
            .filter(|(_, key)| !staying.contains_key(key))
            .map(|(old, _)| old)
            .collect();
        let mut rivals: HashMap<&str, Vec<_>> = HashMap::new();
        gone.iter().for_each(|&backlog| rivals.entry(backlog.queue).or_default().push(backlog));
        let of_queue = |(queue, gone): (&str, Vec<_>)| {
            Backlog::heirs(gone, added.remove(queue).unwrap_or_default(), &new)
        };
        let heirs: HashMap<_, _> =
            rivals.into_iter().flat_map(of_queue).map(|(old, heir)| ((old.link, old.queue), heir)).collect();
        let name = &now.1.name;
        for backlog in gone {
            let old_name = backlog.name(before.0);
            match heirs.get(&(backlog.link, backlog.queue)) {
                Some(heir) => {
                    let text = format!("the backlog of `{old_name}` goes over to `{}`", heir.name(now.0));
                    self.add(Effect::Reroute, name, text);
                    self.backlog_limits((before.0, before.1, backlog), (now.0, now.1, heir));
                }
                None => {
                    let dir = now.1.spool.dir.display();
                    let text = format!(
                        "nothing sends the backlog of `{old_name}` any more; let it drain first, or move it afterwards: packetboat \
                         spool move --dir {dir} --from {old_name} --to LINK"
                    );
                    self.add(Effect::Orphan, name, text);
                }
            }
        }
    }
}

/// A backlog in the spool of an agent.
pub(super) struct Backlog<'m> {
    /// The link that sends it. `None`: subscribers fetch it.
    pub(super) link: Option<&'m str>,
    pub(super) queue: &'m str,
    pub(super) patterns: &'m [Pattern],
    /// The settings of its link, and those of its queue.
    pub(super) settings: Option<&'m Link>,
    pub(super) declared: &'m Queue,
}

impl<'m> Backlog<'m> {
    fn all((mesh, agent): (&'m Mesh, &'m Agent)) -> Vec<Backlog<'m>> {
        let queues: HashMap<&str, &Queue> = mesh.queues.iter().map(|queue| (&*queue.name, queue)).collect();
        let of_links = agent.forward.iter().flat_map(|link| {
            link.queues
                .iter()
                .filter_map(|carried| queues.get(&*carried.queue))
                .map(move |&queue| (Some(link), queue))
        });
        let of_subscribers = mesh.queues.iter().filter(|_| agent.serve).map(|queue| (None, queue));
        let backlog = |(settings, declared): (Option<&'m Link>, &'m Queue)| Backlog {
            link: settings.map(|link| &*link.name),
            queue: &declared.name,
            patterns: settings.map_or(&[], |link| &link.patterns),
            settings,
            declared,
        };
        of_links.chain(of_subscribers).map(backlog).collect()
    }

    /// Pairs the backlogs of one queue that are `gone` with the `added` ones that take them over. These are among `all`.
    fn heirs<'b>(gone: Vec<&'b Self>, added: Vec<&'b Self>, all: &[Self]) -> Vec<(&'b Self, &'b Self)> {
        let named = |&backlog: &&'b Self| Some((backlog, backlog.link?));
        let mut pairs = heirs_of_stores(gone.iter().filter_map(named), added.iter().filter_map(named));
        let is_unpaired =
            |it: &&Self| pairs.iter().all(|(old, heir)| old.link != it.link && heir.link != it.link);
        let [gone, added]: [Vec<_>; 2] =
            [gone, added].map(|list| list.into_iter().filter(is_unpaired).collect());
        if let (&[old], &[heir]) = (&*gone, &*added)
            && heir.takes_metrics_of(old, all)
        {
            pairs.push((old, heir));
        }
        pairs
    }

    /// Whether this one of `all` backlogs would get the metrics of `gone`.
    fn takes_metrics_of(&self, gone: &Self, all: &[Self]) -> bool {
        if [self, gone].iter().any(|backlog| backlog.link.and_then(StoreLink::parse).is_some()) {
            return false;
        }
        let of_queue = || all.iter().filter(|other| other.queue == self.queue);
        let links: Vec<_> = of_queue().map(|other| other.patterns).collect();
        let gone: Vec<_> = gone.patterns.iter().map(Pattern::as_str).collect();
        of_queue()
            .position(|other| other.link == self.link)
            .is_some_and(|heir| takes_metrics_of(&links, heir, &gone))
    }

    /// Its name in the spool.
    pub(super) fn name(&self, mesh: &Mesh) -> String {
        match self.link {
            Some(link) if self.queue == mesh.queue => link.to_owned(),
            link => format!("{}:{}", link.unwrap_or("subscribers"), self.queue),
        }
    }
}
