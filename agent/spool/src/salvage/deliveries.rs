//! Finds the links that a batch in a corrupt file is queued for. If its deliveries are corrupt, its metric names are
//! routed again using the queue's [`Routes`].

use std::collections::BTreeSet;

use forwarder::exporter_label;
use rusqlite::{Connection, OptionalExtension, params};
use topology::model::{LinkFilter, QueueLink, RingPlace, Routes, Rule};

use super::body;
use crate::LinkConfig;
use crate::tables::schema::{self, ASIDE, WAITING};

/// The link, the state and the reason of a delivery.
type DeliveryRow = (i64, i64, Option<String>);

/// A link of the topology: its row, and its settings.
pub(super) type KnownLink<'c> = (i64, &'c LinkConfig);

/// Selects the links of a queue. A removed link is included while it has batches left to salvage, or if the queue has
/// no declared link.
const LINKS_OF_QUEUE: &str = "
    SELECT link.id, declared, link.name LIKE 'subscribers:%', coalesce(patterns, '')
    FROM link JOIN queue ON queue.name = link.queue
    WHERE queue.id = ?1 AND (declared
        OR EXISTS (SELECT 1 FROM tally WHERE link = link.id AND reason = 'salvage' AND batches > 0)
        OR NOT EXISTS (SELECT 1 FROM link AS other WHERE other.queue = link.queue AND other.declared))";

/// A link that may have had the batch.
struct Candidate<'c> {
    row: i64,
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
    id: i64,
    queue: Option<i64>,
    body: Option<&[u8]>,
) -> Result<Vec<DeliveryRow>, rusqlite::Error> {
    let (mut found, mut is_damaged) = (Vec::new(), false);
    for link in schema::link_rows(tx)? {
        match read(from, link, id) {
            Ok(delivery) => found.extend(delivery),
            Err(_) => is_damaged = true,
        }
    }
    // The spool deletes batches that no link needs, so finding no delivery also indicates corruption.
    if is_damaged || found.is_empty() {
        let mut routed = route(&candidates(tx, links, queue)?, body);
        if routed.is_empty() {
            routed.extend(links.iter().map(|(row, _)| row));
        }
        routed.retain(|link| found.iter().all(|(known, ..)| known != link));
        found.extend(routed.into_iter().map(|link| (link, WAITING, None)));
    }
    Ok(found)
}

fn read(from: &Connection, link: i64, id: i64) -> Result<Option<DeliveryRow>, rusqlite::Error> {
    let mut statement =
        from.prepare_cached("SELECT reason FROM delivery WHERE link = ?1 AND state = ?2 AND batch = ?3")?;
    for state in [WAITING, ASIDE] {
        if let Some(reason) = statement.query_row(params![link, state, id], |row| row.get(0)).optional()? {
            return Ok(Some((link, state, reason)));
        }
    }
    Ok(None)
}

/// The links of `queue`, in the order of `links`. Removed ones come last.
fn candidates<'c>(
    tx: &Connection,
    links: &[KnownLink<'c>],
    queue: Option<i64>,
) -> Result<Vec<Candidate<'c>>, rusqlite::Error> {
    let place = |row: i64| links.iter().position(|link| link.0 == row);
    let mut rows = tx.prepare_cached(LINKS_OF_QUEUE)?;
    let rows = rows.query_map([queue], |row| {
        let known = place(row.get(0)?).map(|place| links[place].1);
        let stored = LinkFilter::from_stored(row.get_ref(3)?.as_str()?);
        // A stored metric may already have been renamed. A link with rename rules or an unknown filter therefore gets
        // every batch.
        let takes =
            stored.or(known.map(|link| link.takes.clone())).filter(|it| !it.rules.iter().any(Rule::renames));
        let is_of_subscribers: bool = row.get(2)?;
        Ok(Candidate {
            row: row.get(0)?,
            is_declared: row.get(1)?,
            is_unclear: takes.is_none(),
            takes: takes.filter(|_| !is_of_subscribers).unwrap_or_else(LinkFilter::everything),
            ring: known.and_then(|link| link.ring.as_ref()),
        })
    })?;
    let mut all = rows.collect::<Result<Vec<_>, _>>()?;
    all.sort_by_key(|link| place(link.row).unwrap_or(usize::MAX));
    Ok(all)
}

/// The links that match at least one line of `body`, or all links if the lines are unreadable.
fn route(links: &[Candidate<'_>], body: Option<&[u8]>) -> BTreeSet<i64> {
    let has_declared = links.iter().any(|link| link.is_declared);
    let is_present = |link: &Candidate<'_>| link.is_declared || link.is_unclear || !has_declared;
    let names_matter = links.iter().any(|link| link.takes.reads_names() || link.ring.is_some());
    let Some(lines) = body.filter(|_| names_matter).and_then(body::lines) else {
        return links.iter().filter(|link| is_present(link)).map(|link| link.row).collect();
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
    let of_names = names.map(|name| routes.links_for(name, exporter_label::for_graphite));
    let of_names: Vec<Vec<usize>> =
        of_names.map(|links| links.iter().map(|(link, _)| *link).collect()).collect();
    let any: BTreeSet<usize> = of_names.iter().flatten().copied().collect();
    // Each shard has its own batches, so the owning shard matches every line unless the ring has changed.
    let may_own = |link: &usize| links[*link].ring.is_none() || of_names.iter().all(|of| of.contains(link));
    let has_owner = any.iter().any(may_own);
    any.iter().filter(|link| !has_owner || may_own(link)).map(|&link| links[link].row).collect()
}
