//! Checks the rules that concern several nodes.

mod cycles;
mod ports;
mod queues;
mod spool_dirs;

use super::read::drafts::Drafts;
use super::read::section::Section;

/// Reports two nodes of one machine with the same port or spool directory, metrics that go in a circle, metrics that have
/// nowhere to go, and limits that never count.
pub(super) fn check(top: &Section<'_>, drafts: &Drafts<'_>) {
    ports::check(drafts);
    spool_dirs::check(&drafts.agents.all);
    cycles::check(drafts);
    drafts.agents.all.iter().for_each(|agent| queues::check_carried(agent, drafts));
    queues::check_limits(top, drafts.queues, &drafts.agents.all);
}
