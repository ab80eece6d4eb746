//! Plans the replacement of an invalid topology. The previous settings are unknown, so the new topology is compared with
//! the spools on this host.

use std::collections::BTreeSet;
use std::path::Path;

use ::topology::Mesh;
use ::topology::plan::{PlannedChange, TopologyChangeEffect};
use anyhow::Result;
use pipeline::links::AgentBacklogs;
use spool::ReadOnlySpool;
use topology::humanize::format_count;

use crate::cli::control::may_agent_be_running;
use crate::cli::escape::EscapedLine;
use crate::cli::local_node::{find_local_nodes, list_default_spool_dirs, node_dir};

const ALL_NODES: &str = "(all)";

pub(in crate::cli) fn plan_repair(mesh: &Mesh) -> Vec<PlannedChange> {
    let note = "the current file is invalid, so changes to routes, limits and access are unknown; only the backlogs on \
                this host were checked";
    let mut changes = vec![change(TopologyChangeEffect::Note, ALL_NODES, note.to_owned())];

    let local_dirs: BTreeSet<_> = find_local_nodes(mesh).into_iter().map(node_dir).collect();
    let mut dirs = local_dirs.clone();
    dirs.extend(list_default_spool_dirs());
    for dir in dirs {
        // A stopped node that the new file does not mention may have been retired long ago.
        let effect = if local_dirs.contains(&dir) || may_agent_be_running(&dir) {
            TopologyChangeEffect::Orphan
        } else {
            TopologyChangeEffect::Note
        };

        match find_backlogs_without_link(mesh, &dir, effect) {
            Ok(backlogs) => changes.extend(backlogs),
            Err(error) => {
                let note = format!("cannot check a backlog: {}", EscapedLine(format_args!("{error:#}")));
                changes.push(change(TopologyChangeEffect::Note, ALL_NODES, note));
            }
        }
    }

    for node in mesh.nodes() {
        let command = format!("systemctl restart {}", node.systemd_unit());
        changes.push(change(TopologyChangeEffect::Restart, node.name, command));
    }
    changes.sort_by_key(|change| change.effect);
    changes
}

fn find_backlogs_without_link(
    mesh: &Mesh,
    dir: &Path,
    effect: TopologyChangeEffect,
) -> Result<Vec<PlannedChange>> {
    let spool = ReadOnlySpool::open(dir)?;
    let owner = spool.owner()?;

    let mut declared_links = Vec::new();
    if let Ok(agent) = mesh.agent(&owner)
        && agent.spool.dir == dir
    {
        let backlogs = AgentBacklogs::from_topology(&mesh.context_for_node(&owner), agent);
        declared_links.extend(backlogs.all.into_iter().map(|backlog| backlog.config.name));
    }

    let mut changes = Vec::new();
    let open_points = spool.open_bucket_points()?;
    if open_points > 0 && declared_links.is_empty() {
        let description = format!(
            "the new file has no agent for {} in the open aggregation buckets in {}; keep the agent until it is drained",
            format_count(open_points.unsigned_abs(), "point", "points"),
            dir.display()
        );
        changes.push(change(effect, &owner, description));
    }

    for link in spool.link_reports()? {
        let lines = link.backlog.lines + link.set_aside.lines + link.unacknowledged_lines();
        if lines > 0 && !declared_links.contains(&link.name) {
            let description = format!(
                "the new file has no link `{}` for {} in {}; keep the link, or use `packetboat spool move`",
                link.name,
                format_count(lines.unsigned_abs(), "undelivered metric", "undelivered metrics"),
                dir.display()
            );
            changes.push(change(effect, &owner, description));
        }
    }
    Ok(changes)
}

fn change(effect: TopologyChangeEffect, node: &str, description: String) -> PlannedChange {
    PlannedChange { effect, node: node.to_owned(), description, limit: None }
}
