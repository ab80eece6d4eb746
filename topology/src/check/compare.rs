//! Checks cross-node constraints.

mod cycles;
mod ports;
mod queues;
mod spool_dirs;

use super::read::drafts::MeshDraft;
use super::read::section::ConfigSection;

/// Reports port and spool directory conflicts, routing loops, metrics without a route, and limits that can never be
/// reached.
pub(super) fn check_cross_node_constraints(top: &ConfigSection<'_>, drafts: &MeshDraft<'_>) {
    ports::check_listener_conflicts(drafts);
    spool_dirs::check_spool_dir_conflicts(&drafts.agents.valid_nodes);
    spool_dirs::check_consumer_spool_dirs(drafts);
    cycles::check_routing_loops(drafts);

    for agent in &drafts.agents.valid_nodes {
        queues::check_route_coverage(agent, drafts);
    }
    queues::check_queue_limits(top, drafts.queues, &drafts.agents.valid_nodes);
}
