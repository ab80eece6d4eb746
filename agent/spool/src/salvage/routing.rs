//! Finds the links that a batch in a corrupt file is queued for. If its deliveries are corrupt, its metric names are
//! routed again using the queue's [`Routes`].

use std::collections::BTreeSet;

use rusqlite::Connection;
use topology::model::{LinkFilter, QueueLink, RingPlace, Routes, Rule};

use super::body;
use crate::LinkConfig;
use crate::ids::DeliveryState::Waiting;
use crate::ids::{BatchId, LinkId};
use crate::tables::links::{self, StoredRoute};
use crate::tables::salvage::damaged::{self, DeliveryRow};

/// A link of the topology: its id, and its settings.
pub(super) type KnownLink<'c> = (LinkId, &'c LinkConfig);

/// A link that may have had the batch.
struct Candidate<'c> {
    id: LinkId,
    is_declared: bool,
    /// Whether the metric names are not enough to determine if the link had the batch.
    is_unclear: bool,
    takes: LinkFilter,
    ring: Option<&'c RingPlace>,
}

/// The deliveries of batch `id` in `from`. `links` are in the order of the topology.
pub(super) fn find(
    from: &Connection,
    tx: &Connection,
    links: &[KnownLink<'_>],
    id: BatchId,
    queue: Option<i64>,
    body: Option<&[u8]>,
) -> Result<Vec<DeliveryRow>, rusqlite::Error> {
    let (mut found, mut is_damaged) = (Vec::new(), false);
    for link in links::ids(tx)? {
        match damaged::read_delivery(from, link, id) {
            Ok(delivery) => found.extend(delivery),
            Err(_) => is_damaged = true,
        }
    }
    // The spool deletes batches that no link needs, so finding no delivery also indicates corruption.
    if is_damaged || found.is_empty() {
        let mut routed = route(&candidates(tx, links, queue)?, body);
        if routed.is_empty() {
            routed.extend(links.iter().map(|(link, _)| link));
        }
        routed.retain(|link| found.iter().all(|(known, ..)| known != link));
        found.extend(routed.into_iter().map(|link| (link, Waiting, None)));
    }
    Ok(found)
}

/// The links of `queue`, in the order of `links`. Removed ones come last.
fn candidates<'c>(
    tx: &Connection,
    links: &[KnownLink<'c>],
    queue: Option<i64>,
) -> Result<Vec<Candidate<'c>>, rusqlite::Error> {
    let place = |id: LinkId| links.iter().position(|link| link.0 == id);
    let candidate = |StoredRoute { id, is_declared, is_of_subscribers, patterns }| {
        let known = place(id).map(|place| links[place].1);
        let stored = LinkFilter::from_stored(&patterns);
        // A stored metric may already have been renamed. A link with rename rules or an unknown filter therefore gets
        // every batch.
        let takes =
            stored.or(known.map(|link| link.takes.clone())).filter(|it| !it.rules.iter().any(Rule::renames));
        Candidate {
            id,
            is_declared,
            is_unclear: takes.is_none(),
            takes: takes.filter(|_| !is_of_subscribers).unwrap_or_else(LinkFilter::everything),
            ring: known.and_then(|link| link.ring.as_ref()),
        }
    };
    let mut all = Vec::from_iter(links::of_queue(tx, queue)?.into_iter().map(candidate));
    all.sort_by_key(|link| place(link.id).unwrap_or(usize::MAX));
    Ok(all)
}

/// The links that match at least one line of `body`, or all links if the lines are unreadable.
fn route(links: &[Candidate<'_>], body: Option<&[u8]>) -> BTreeSet<LinkId> {
    let has_declared = links.iter().any(|link| link.is_declared);
    let is_present = |link: &Candidate<'_>| link.is_declared || link.is_unclear || !has_declared;
    let names_matter = links.iter().any(|link| link.takes.reads_names() || link.ring.is_some());
    let Some(lines) = body.filter(|_| names_matter).and_then(body::lines) else {
        return links.iter().filter(|link| is_present(link)).map(|link| link.id).collect();
    };
    // A removed link gets only the metrics that its own `match` selects.
    let routed = links.iter().enumerate().filter(|(_, link)| is_present(link) || link.takes.reads_names());
    let routed = routed.map(|(number, link)| QueueLink {
        link: number,
        takes: link.takes.clone(),
        ring: link.ring.cloned(),
    });
    let routes = Routes::new(&routed.collect::<Vec<_>>());
    let names = lines
        .split_inclusive(|&byte| byte == b'\n')
        .filter_map(|line| line.split(|&byte| byte == b' ').next());
    let of_names = names.map(|name| routes.links_for(name));
    let of_names: Vec<Vec<usize>> =
        of_names.map(|links| links.iter().map(|(link, _)| *link).collect()).collect();
    let any: BTreeSet<usize> = of_names.iter().flatten().copied().collect();
    // Each shard has its own batches, so the owning shard matches every line unless the ring has changed.
    let may_own = |link: &usize| links[*link].ring.is_none() || of_names.iter().all(|of| of.contains(link));
    let has_owner = any.iter().any(may_own);
    any.iter().filter(|link| !has_owner || may_own(link)).map(|&link| links[link].id).collect()
}
