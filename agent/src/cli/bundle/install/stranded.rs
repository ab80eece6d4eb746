//! Reports the spools on this host that still contain metrics, but that no node delivers.

use std::collections::BTreeSet;
use std::path::Path;

use ::topology::Mesh;
use ::topology::model::{AgentOrConsumer, NodeSettingsRef, self_metric_prefix};
use spool::{ReadOnlySpool, SpoolOpenError, StoredBatchFilter};
use topology::humanize::format_count;

use super::output::report;
use crate::cli::control::may_agent_be_running;
use crate::cli::local_node::{list_default_spool_dirs, node_dir};

/// Prints a warning for each such spool, with the commands that deliver its metrics. Every installation repeats it.
pub(super) fn report_stranded_spools(old_mesh: Option<&Mesh>, nodes: &[NodeSettingsRef<'_>]) {
    let mut dirs = BTreeSet::from_iter(list_default_spool_dirs());
    if let Some(mesh) = old_mesh {
        dirs.extend(mesh.nodes().map(node_dir));
    }
    for &node in nodes {
        dirs.remove(&node_dir(node));
    }

    let has_agent = nodes
        .iter()
        .any(|node| matches!(node.definition, AgentOrConsumer::Agent(agent) if !agent.is_consumer));
    let emit = if has_agent {
        "packetboat emit"
    } else {
        "ssh AGENT_HOST packetboat emit"
    };

    for path in dirs {
        if !path.is_dir() || may_agent_be_running(&path) {
            continue;
        }

        let dir = path.display();
        if let Ok(points @ 1..) = ReadOnlySpool::open(&path).and_then(|spool| spool.open_bucket_points()) {
            let points = format_count(points.unsigned_abs(), "point", "points");
            report(format_args!(
                "warning: {dir} contains {points} in open aggregation buckets, and no node uses it. To get their results, restore its agent and drain it"
            ));
        }
        match count_undelivered_metrics(&path) {
            Ok(0) | Err(SpoolOpenError::Missing { .. }) => {}
            Ok(count) => {
                let metrics = format_count(count, "undelivered metric", "undelivered metrics");
                report(format_args!(
                    "warning: {dir} contains {metrics}, and no node uses it. Run this command, and then delete the directory:"
                ));
                report(format_args!("  packetboat spool export --dir {dir} | {emit} --timeout 60s -"));
            }
            Err(error) => report(format_args!(
                "warning: no node uses {dir}, which may contain undelivered metrics: {error}"
            )),
        }
    }
}

/// Ignores self-metrics, which even an unused agent accumulates. An unreadable batch counts as one metric.
fn count_undelivered_metrics(dir: &Path) -> Result<u64, SpoolOpenError> {
    let spool = ReadOnlySpool::open(dir)?;
    let own_prefix = self_metric_prefix(&spool.owner()?);
    let filter = StoredBatchFilter {
        queued: true,
        unacknowledged: true,
        set_aside: true,
        ..StoredBatchFilter::default()
    };

    let mut count = 0;
    spool.visit_batches(&filter, |batch| {
        let Ok(lines) = batch.lines else {
            count += 1;
            return Ok(());
        };
        for line in lines.split_inclusive(|&byte| byte == b'\n') {
            if !line.starts_with(own_prefix.as_bytes()) {
                count += 1;
            }
        }
        Ok(())
    })?;
    Ok(count)
}
