//! Rates the databases, and finds those that receive no metrics at all. No single node can detect this, because others
//! may still be writing.

use std::collections::BTreeMap;

use forwarder::{LinkState, WallTime};
use serde::Serialize;
use topology::model::RosterDatabase;

use super::ratings::{Rating, Ratings};
use super::{HealthLevel, MeshNodeView, format_name_list};
use crate::problems::{Component, Finding, ProblemKind, ProblemSubject, Severity, StatusProblem};

/// A database of the mesh.
#[derive(Debug, Serialize)]
pub struct MeshDatabaseView {
    #[serde(flatten)]
    pub database: RosterDatabase,
    #[serde(flatten)]
    pub rating: Rating,
}

fn writers_by_database(nodes: &[MeshNodeView]) -> BTreeMap<&RosterDatabase, Vec<&MeshNodeView>> {
    let mut writers = BTreeMap::<_, Vec<_>>::new();
    for node in nodes {
        for database in &node.writes_to {
            writers.entry(database).or_default().push(node);
        }
    }
    writers
}

/// A finding for each database whose writers are all down or failing.
pub(super) fn find_unreached_databases(nodes: &[MeshNodeView], now: WallTime) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (RosterDatabase { kind, name }, writers) in writers_by_database(nodes) {
        if !writers
            .iter()
            .all(|node| node.is_down() || node.stats.unreachable_databases.contains(name))
        {
            continue;
        }

        let names: Vec<_> = writers.iter().map(|node| &node.name).collect();
        let subject = ProblemSubject::Other(format!("no metric reaches {kind} {name}"));
        let text = format!("{} cannot deliver", format_name_list(&names));
        let remedy = "Run `packetboat status` there".to_owned();

        let database = Component::database(name);
        let problem =
            StatusProblem::new(ProblemKind::DatabaseUnreached, Severity::Critical, subject, text, remedy)
                .with_component(database.clone());
        findings.push(Finding::new(database, problem, now));
    }
    findings
}

/// All databases of the topology, worst first.
pub(super) fn database_views(nodes: &[MeshNodeView], ratings: &Ratings) -> Vec<MeshDatabaseView> {
    let mut views = Vec::new();
    for (database, writers) in writers_by_database(nodes) {
        let has_working_link = writers
            .iter()
            .flat_map(|node| &node.stats.links)
            .any(|link| link.state == LinkState::Up && link.database_name.as_ref() == Some(&database.name));

        let rating = match ratings.rate(&Component::database(&database.name)) {
            Some(rating) => rating,
            None if has_working_link => Rating::new(HealthLevel::Ok, ""),
            None => Rating::new(HealthLevel::Unknown, "no responding node has a working link to it"),
        };
        views.push(MeshDatabaseView { database: database.clone(), rating });
    }

    views.sort_by_key(|view| (view.rating.level, view.rating.impact.is_affected));
    views
}
