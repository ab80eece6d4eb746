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

impl<'c> Candidate<'c> {
    /// `config` is `None` if the link is not in the topology.
    fn new(route: &StoredRoute, config: Option<&'c LinkConfig>) -> Self {
        let filter =
            LinkFilter::from_stored(&route.patterns).or_else(|| config.map(|link| link.takes.clone()));

        // A stored metric may already have been renamed. A link with rename rules or an unknown filter therefore gets
        // every batch.
        let is_unclear = filter.as_ref().is_none_or(|filter| filter.rules.iter().any(Rule::renames));
        let filter = match filter {
            Some(filter) if !is_unclear && !route.is_of_subscribers => filter,
            _ => LinkFilter::everything(),
        };

        Self {
            id: route.id,
            is_declared: route.is_declared,
            is_unclear,
            takes: filter,
            ring: config.and_then(|link| link.ring.as_ref()),
        }
    }
}

/// The deliveries of batch `id` in `corrupt_db`. `links` are in the order of the topology.
pub(super) fn find(
    corrupt_db: &Connection,
    tx: &Connection,
    links: &[KnownLink<'_>],
    id: BatchId,
    queue: Option<i64>,
    body: Option<&[u8]>,
) -> Result<Vec<DeliveryRow>, rusqlite::Error> {
    let mut deliveries = Vec::new();
    let mut is_corrupt = false;
    for link in links::ids(tx)? {
        match damaged::read_delivery(corrupt_db, link, id) {
            Ok(Some(delivery)) => deliveries.push(delivery),
            Ok(None) => {}
            Err(_) => is_corrupt = true,
        }
    }

    // The spool deletes batches that no link needs, so finding no delivery also indicates corruption.
    if !is_corrupt && !deliveries.is_empty() {
        return Ok(deliveries);
    }

    let mut routed_links = route(&candidates(tx, links, queue)?, body);
    if routed_links.is_empty() {
        routed_links.extend(links.iter().map(|(link, _)| link));
    }
    for link in routed_links {
        if deliveries.iter().all(|delivery| delivery.link != link) {
            deliveries.push(DeliveryRow { link, state: Waiting, reason: None });
        }
    }
    Ok(deliveries)
}

/// The links of `queue`, in the order of `links`. Removed ones come last.
fn candidates<'c>(
    tx: &Connection,
    links: &[KnownLink<'c>],
    queue: Option<i64>,
) -> Result<Vec<Candidate<'c>>, rusqlite::Error> {
    let mut candidates = Vec::new();
    for route in links::of_queue(tx, queue)? {
        let config = links.iter().find(|(id, _)| *id == route.id).map(|&(_, config)| config);
        candidates.push(Candidate::new(&route, config));
    }

    candidates
        .sort_by_key(|candidate| links.iter().position(|(id, _)| *id == candidate.id).unwrap_or(usize::MAX));
    Ok(candidates)
}

/// The links that match at least one line of `body`, or all links if the lines are unreadable.
fn route(links: &[Candidate<'_>], body: Option<&[u8]>) -> BTreeSet<LinkId> {
    let has_declared_link = links.iter().any(|link| link.is_declared);
    let is_eligible = |link: &Candidate<'_>| link.is_declared || link.is_unclear || !has_declared_link;

    let needs_names = links.iter().any(|link| link.takes.reads_names() || link.ring.is_some());
    let lines = if needs_names { body.and_then(body::lines) } else { None };
    let Some(lines) = lines else {
        return links.iter().filter(|link| is_eligible(link)).map(|link| link.id).collect();
    };

    // A removed link gets only the metrics that its own `match` selects.
    let queue_links: Vec<_> = links
        .iter()
        .enumerate()
        .filter(|(_, link)| is_eligible(link) || link.takes.reads_names())
        .map(|(index, link)| QueueLink { link: index, takes: link.takes.clone(), ring: link.ring.cloned() })
        .collect();
    let links_per_line = route_lines(&Routes::new(&queue_links), &lines);
    let mut matching_links: BTreeSet<usize> = links_per_line.iter().flatten().copied().collect();

    // Each shard has its own batches, so the owning shard matches every line unless the ring has changed.
    let may_own_batch = |index: &usize| {
        links[*index].ring.is_none() || links_per_line.iter().all(|line_links| line_links.contains(index))
    };
    if matching_links.iter().any(may_own_batch) {
        matching_links.retain(may_own_batch);
    }

    matching_links.into_iter().map(|index| links[index].id).collect()
}

/// The indices of the links that each line is routed to.
fn route_lines(routes: &Routes, lines: &[u8]) -> Vec<Vec<usize>> {
    let mut links_per_line = Vec::new();
    for line in lines.split_inclusive(|&byte| byte == b'\n') {
        let name = line.split(|&byte| byte == b' ').next().unwrap_or_default();
        links_per_line.push(routes.links_for(name).iter().map(|(link, _)| *link).collect());
    }
    links_per_line
}
