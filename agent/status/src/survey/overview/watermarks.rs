//! Computes each site's low watermark in each database: the minimum over all nodes that write the site's metrics there.
//! The consumers in a group count as one node with the latest of their watermarks.

use std::collections::{BTreeMap, HashMap};

use forwarder::WallTime;
use serde::Serialize;

use super::MeshNodeView;
use crate::survey::results::{SurveyResults, SurveyedNode};

/// A site's watermark in one database.
#[derive(Debug, Clone, Serialize)]
pub struct DatabaseWatermark {
    pub(crate) database: String,
    /// `None` if a writer has no watermark or does not respond.
    pub until_ms: Option<WallTime>,
    /// The age of the watermark.
    pub behind_seconds: Option<u64>,
    /// The reason why the watermark is late or unknown.
    pub waits_for: Option<String>,
    /// Whether the database only gets a best-effort copy.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    is_copy: bool,
}

impl DatabaseWatermark {
    /// Whether this watermark is later than `other`. Any known watermark is later than an unknown one.
    fn is_later_than(&self, other: &Self) -> bool {
        match (self.until_ms, other.until_ms) {
            (None, _) => false,
            (Some(_), None) => true,
            (Some(until), Some(other_until)) => until > other_until,
        }
    }
}

/// Sets each site's watermarks, earliest first. Those of best-effort copies come last.
pub(super) fn set_site_watermarks(results: &SurveyResults<'_>, nodes: &mut [MeshNodeView], now: WallTime) {
    // By origin, database and writer.
    let mut sites = HashMap::<&str, BTreeMap<&str, BTreeMap<&str, DatabaseWatermark>>>::new();

    for writer in &results.roster.members {
        let node = &results.nodes[&*writer.name];
        let group = writer.consumer_group.as_ref().unwrap_or(&writer.name);

        for ((origin, database), report) in &node.watermarks {
            let mut waits_for = report.waits_for.clone();
            if waits_for.is_none() && report.until_ms.is_none() {
                waits_for = Some(explain_missing_watermark(&writer.name, node));
            }
            let watermark = DatabaseWatermark {
                database: database.clone(),
                until_ms: report.until_ms,
                behind_seconds: report.until_ms.map(|until| now.since(until).as_secs()),
                waits_for,
                is_copy: writer.copy_databases.contains(database),
            };

            let writers = sites.entry(origin).or_default().entry(database).or_default();
            if writers
                .get(group.as_str())
                .is_none_or(|latest| watermark.is_later_than(latest))
            {
                writers.insert(group, watermark);
            }
        }
    }

    for node in nodes {
        let databases = sites.remove(&*node.name).unwrap_or_default().into_values();

        // An unknown watermark sorts first, so one writer without a watermark makes the minimum unknown.
        node.watermarks = databases
            .filter_map(|writers| writers.into_values().min_by_key(|watermark| watermark.until_ms))
            .collect();
        node.watermarks
            .sort_by_key(|watermark| (watermark.is_copy, watermark.until_ms));
    }
}

fn explain_missing_watermark(writer: &str, node: &SurveyedNode) -> String {
    match node.response {
        Ok(_) => format!("{writer} reports no watermark; it runs a different topology"),
        Err(_) => format!("{writer} writes its metrics but cannot be queried"),
    }
}
