//! Checks cross-node constraints.

mod cycles;
mod ports;
mod queues;
mod spool_dirs;

use super::read::drafts::Drafts;
use super::read::section::Section;

/// Reports port and spool directory conflicts, routing loops, metrics without a route, and limits that can never be
/// reached.
pub(super) fn check(top: &Section<'_>, drafts: &Drafts<'_>) {
    ports::check(drafts);
    spool_dirs::check(&drafts.agents.all);
    cycles::check(drafts);

    for agent in &drafts.agents.all {
        queues::check_carried(agent, drafts);
    }
    queues::check_limits(top, drafts.queues, &drafts.agents.all);
}
