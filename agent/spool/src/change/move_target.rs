//! Finds and validates the link or ring to which a change moves batches.

use rusqlite::Connection;
use topology::model::ShardLinkName;

use super::SpoolChangeError;
use super::ring::BacklogToRingMove;
use crate::SpoolLinkConfig;
use crate::tables::links::StoredLink;

/// Finds the link to which batches move. An error suggests only links and rings that are in the topology.
fn find_target_link<'a>(
    stored_links: &'a [StoredLink],
    name: &str,
) -> Result<&'a StoredLink, SpoolChangeError> {
    stored_links.iter().find(|link| link.name == name).ok_or_else(|| {
        let declared_names = stored_links
            .iter()
            .filter(|link| link.is_declared)
            .map(|link| &*link.name);
        SpoolChangeError::NoSuchLink {
            name: name.to_owned(),
            known: ShardLinkName::spool_move_targets(declared_names),
        }
    })
}

/// Validates a move from `source`, or from all links, to `target`. Returns a [`BacklogToRingMove`] if the target is a
/// ring.
pub(super) fn prepare_move(
    db: &Connection,
    links: &[SpoolLinkConfig],
    stored_links: &[StoredLink],
    source: Option<&StoredLink>,
    target: &str,
) -> Result<Option<BacklogToRingMove>, SpoolChangeError> {
    let is_target_shard = |link: &StoredLink| {
        link.is_declared && ShardLinkName::ring_backlog_name(&link.name).as_deref() == Some(target)
    };
    if let Some(source) = source
        && is_target_shard(source)
    {
        return Err(SpoolChangeError::SourceInTargetRing(source.name.clone()));
    }

    // Look for a ring first, because a ring may have the same name as the link that it replaced.
    if let Some(shard) = stored_links.iter().find(|link| is_target_shard(link)) {
        let ring = BacklogToRingMove::begin(db, links, target)?;
        if let Some(source) = source {
            check_move(source, target, &shard.queue)?;
        }
        return Ok(Some(ring));
    }

    let target_link = find_target_link(stored_links, target)?;
    if let Some(source) = source {
        if source.name == target {
            return Err(SpoolChangeError::SameLink(target.to_owned()));
        }
        check_move(source, target, &target_link.queue)?;
    }
    Ok(None)
}

/// Checks that the link or ring `target`, which carries `target_queue`, can send the batches of `source`.
fn check_move(source: &StoredLink, target: &str, target_queue: &str) -> Result<(), SpoolChangeError> {
    // If the topology no longer has the link, its batches may move to any other link.
    if source.is_declared && source.queue != target_queue {
        return Err(SpoolChangeError::QueueMismatch {
            from: source.name.clone(),
            queue: source.queue.clone(),
            to: target.to_owned(),
            other: target_queue.to_owned(),
        });
    }

    let is_source_a_shard = ShardLinkName::parse(&source.name).is_some();
    if !is_source_a_shard && let Some(ring) = ShardLinkName::ring_backlog_name(target) {
        return Err(SpoolChangeError::TargetIsSingleShard {
            from: source.name.clone(),
            to: target.to_owned(),
            ring,
        });
    }
    Ok(())
}
