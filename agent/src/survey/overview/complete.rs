//! Computes each site's low watermark in each database: the minimum over all nodes that write the site's metrics there.
//! The consumers in a group count as one node with the latest of their watermarks.

use std::collections::{BTreeMap, HashMap};

use forwarder::Wall;
use serde::Serialize;

use super::NodeShown;
use crate::delivery::watermark::CompleteShown;
use crate::survey::seen::Seen;

/// A site's watermark in one database.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct CompleteIn {
    pub(crate) database: String,
    /// `None` if a writer has no watermark or does not respond.
    pub(crate) until_ms: Option<Wall>,
    behind_seconds: Option<u64>,
    /// The reason why the watermark is late or unknown.
    pub(crate) waits_for: Option<String>,
}

/// Sets each site's watermarks, earliest first.
pub(super) fn judge(seen: &Seen<'_>, nodes: &mut [NodeShown], now: Wall) {
    // By origin, database and writer.
    let mut sites = HashMap::<&str, BTreeMap<&str, BTreeMap<&str, CompleteIn>>>::new();
    for writer in &seen.roster.members {
        let node = &seen.nodes[&*writer.name];
        for ((origin, database), CompleteShown { until_ms: until, waits_for, .. }) in &node.complete {
            let untold = || match node.answer {
                Ok(_) => {
                    format!(
                        "{} reports no watermark; it runs an older release or a different topology",
                        writer.name
                    )
                }
                Err(_) => format!("{} writes its metrics but cannot be queried", writer.name),
            };
            let waits_for = waits_for.clone().or_else(|| until.is_none().then(untold));
            let behind_seconds = until.map(|until| now.since(until).as_secs());
            let time = CompleteIn { database: database.clone(), until_ms: *until, behind_seconds, waits_for };
            let writers = sites.entry(origin).or_default().entry(database).or_default();
            let latest = writers
                .entry(writer.consumer_group.as_ref().unwrap_or(&writer.name))
                .or_insert_with(|| time.clone());
            if time.until_ms > latest.until_ms {
                *latest = time;
            }
        }
    }
    for node in nodes {
        let databases = sites.remove(&*node.name).unwrap_or_default().into_values();
        node.complete =
            databases.filter_map(|writers| writers.into_values().min_by_key(|time| time.until_ms)).collect();
        node.complete.sort_by_key(|time| time.until_ms);
    }
}
