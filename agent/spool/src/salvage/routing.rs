//! Finds the links that a batch in a corrupt file is queued for. If its deliveries are corrupt, its metric names are
//! routed again using the queue's [`MetricLinkRouter`].

use std::collections::BTreeSet;

use rusqlite::Connection;
use topology::model::{LinkFilter, MetricLinkRouter, RingShard, RoutableLink, Rule};

use super::body;
use super::context::{LinkWithConfig, SalvageContext};
use crate::SpoolLinkConfig;
use crate::ids::BatchDeliveryState::Queued;
use crate::ids::{BatchRowId, LinkRowId};
use crate::tables::links::{self, StoredLinkFilter};
use crate::tables::salvage::corrupt_file::{self, SalvagedDelivery};

/// A link that may have had the batch.
struct SalvageTargetLink<'c> {
    id: LinkRowId,
    is_declared: bool,
    /// Whether the metric names are not enough to determine if the link had the batch.
    is_ambiguous: bool,
    filter: LinkFilter,
    ring: Option<&'c RingShard>,
}

impl<'c> SalvageTargetLink<'c> {
    /// `config` is `None` if the link is not in the topology.
    fn new(route: &StoredLinkFilter, config: Option<&'c SpoolLinkConfig>) -> Self {
        let filter =
            LinkFilter::from_stored_form(&route.patterns).or_else(|| config.map(|link| link.filter.clone()));

        // A stored metric may already have been renamed. A link with rename rules or an unknown filter therefore gets
        // every batch.
        let is_ambiguous = filter
            .as_ref()
            .is_none_or(|filter| filter.rules.iter().any(Rule::can_rename));
        let filter = match filter {
            Some(filter) if !is_ambiguous && !route.is_subscriber_link => filter,
            _ => LinkFilter::copy_all(),
        };

        Self {
            id: route.id,
            is_declared: route.is_declared,
            is_ambiguous,
            filter,
            ring: config.and_then(|link| link.ring.as_ref()),
        }
    }
}

/// The unfinished deliveries of batch `id` in the corrupt file. If some may be missing, the batch is also queued for
/// the links that its `queue` and `body` are routed to. Either is `None` if it is unreadable.
pub(super) fn recover_deliveries(
    context: SalvageContext<'_>,
    id: BatchRowId,
    queue: Option<i64>,
    body: Option<&[u8]>,
) -> Result<Vec<SalvagedDelivery>, rusqlite::Error> {
    let SalvageContext { corrupt_db, new_db, links, .. } = context;

    let mut deliveries = Vec::new();
    let mut is_corrupt = false;
    for link in links::all_ids(new_db)? {
        match corrupt_file::read_unfinished_delivery(corrupt_db, link, id) {
            Ok(Some(delivery)) => deliveries.push(delivery),
            Ok(None) => {}
            Err(_) => is_corrupt = true,
        }
    }

    // The spool deletes batches that no link needs, so finding no delivery also indicates corruption.
    if !is_corrupt && !deliveries.is_empty() {
        return Ok(deliveries);
    }

    let mut routed_links = route_batch(&candidate_links(new_db, links, queue)?, body);
    if routed_links.is_empty() {
        routed_links.extend(links.iter().map(|(link, _)| link));
    }
    for link in routed_links {
        if deliveries.iter().all(|delivery| delivery.link != link) {
            deliveries.push(SalvagedDelivery { link, state: Queued, reason: None });
        }
    }
    Ok(deliveries)
}

/// The links of `queue`, in the order of `links`. Removed ones come last.
fn candidate_links<'c>(
    tx: &Connection,
    links: &[LinkWithConfig<'c>],
    queue: Option<i64>,
) -> Result<Vec<SalvageTargetLink<'c>>, rusqlite::Error> {
    let mut candidates = Vec::new();
    for route in links::routes_for_queue(tx, queue)? {
        let config = links
            .iter()
            .find(|(id, _)| *id == route.id)
            .map(|&(_, config)| config);
        candidates.push(SalvageTargetLink::new(&route, config));
    }

    candidates.sort_by_key(|candidate| {
        links
            .iter()
            .position(|(id, _)| *id == candidate.id)
            .unwrap_or(usize::MAX)
    });
    Ok(candidates)
}

/// The links that match at least one line of `body`, or all links if the lines are unreadable.
fn route_batch(links: &[SalvageTargetLink<'_>], body: Option<&[u8]>) -> BTreeSet<LinkRowId> {
    let has_declared_link = links.iter().any(|link| link.is_declared);
    let is_eligible =
        |link: &SalvageTargetLink<'_>| link.is_declared || link.is_ambiguous || !has_declared_link;

    let needs_names = links
        .iter()
        .any(|link| link.filter.depends_on_names() || link.ring.is_some());
    let lines = if needs_names {
        body.and_then(body::decode_lines)
    } else {
        None
    };
    let Some(lines) = lines else {
        return links
            .iter()
            .filter(|link| is_eligible(link))
            .map(|link| link.id)
            .collect();
    };

    // A removed link gets only the metrics that its own `match` selects.
    let queue_links: Vec<_> = links
        .iter()
        .enumerate()
        .filter(|(_, link)| is_eligible(link) || link.filter.depends_on_names())
        .map(|(index, link)| RoutableLink { index, filter: link.filter.clone(), ring: link.ring.cloned() })
        .collect();
    let links_per_line = route_lines(&MetricLinkRouter::new(&queue_links), &lines);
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
fn route_lines(routes: &MetricLinkRouter, lines: &[u8]) -> Vec<Vec<usize>> {
    let mut links_per_line = Vec::new();
    for line in lines.split_inclusive(|&byte| byte == b'\n') {
        let name = line.split(|&byte| byte == b' ').next().unwrap_or_default();
        links_per_line.push(routes.links_for_name(name).iter().map(|(link, _)| *link).collect());
    }
    links_per_line
}
