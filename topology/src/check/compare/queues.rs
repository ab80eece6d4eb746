//! Reports queue limits that can never be reached, and queues or metrics that an agent has no link for.

use crate::check::read::agents::AgentDraft;
use crate::check::read::drafts::Drafts;
use crate::check::read::queues::FIX;
use crate::check::read::section::Section;
use crate::model::{Queue, SPOOL_BYTES_DEFAULT};
use crate::names::plain;
use crate::yaml::Node;

/// Reports a queue limit that exceeds an agent's spool limit.
pub(crate) fn check_limits(top: &Section<'_>, queues: &[Queue], agents: &[AgentDraft<'_>]) {
    // Only the map form of `queues` has limits.
    let Some(declarations) = top.get("queues") else { return };
    if !matches!(declarations.node(), Node::Map(_)) {
        return;
    }
    let Ok(entries) = declarations.entries(FIX) else { return };

    for (name, value) in entries {
        let Some(queue) = queues.iter().find(|queue| queue.name == name) else { continue };
        let Some(queue_limit) = queue.max_size_bytes else { continue };

        if let Some(agent) = find_agent_with_smaller_spool(agents, queue_limit) {
            let agent = plain(agent.node.name);
            let message = format!("exceeds the spool limit of `{agent}` and can never be reached");
            let fix = format!("lower it, or raise `spool.max_size` on `{agent}`");
            value.fault_at("max_size", message, fix);
        }
    }
}

/// The first agent whose spool limit is below `queue_limit`. The default spool limit counts only if all agents use it.
fn find_agent_with_smaller_spool<'a, 'c>(
    agents: &'a [AgentDraft<'c>],
    queue_limit: u64,
) -> Option<&'a AgentDraft<'c>> {
    let mut fits_a_spool = queue_limit <= SPOOL_BYTES_DEFAULT;

    for agent in agents {
        let Ok(spool) = &agent.spool else { continue };
        let Some(spool_limit) = spool.settings.max_size_bytes else { continue };
        if queue_limit > spool_limit {
            return Some(agent);
        }

        // The limit applies to all agents, so one agent with a larger spool is enough to make it effective.
        fits_a_spool = true;
    }

    if fits_a_spool { None } else { agents.first() }
}

/// Reports a queue that no link carries, and metrics that no link matches.
pub(crate) fn check_carried(agent: &AgentDraft<'_>, drafts: &Drafts<'_>) {
    let Some(value) = &agent.forward_at else { return };

    // Subscribers receive all metrics.
    let may_have_subscribers = drafts.serves(agent).unwrap_or(true);
    if may_have_subscribers {
        return;
    }

    let has_default_route =
        agent.links.iter().any(|link| link.queue == Ok(None) && link.takes_what_is_left());
    if has_default_route {
        return;
    }

    let queues = drafts.queues;
    for queue in queues {
        let name = plain(&queue.name);
        let links: Vec<_> = agent.links.iter().filter(|link| link.carries(queue, queues)).collect();

        if links.is_empty() {
            let fix = "add a link without `queue`, or one with this queue, or `serve: true`";
            value.fault(format!("no link carries the queue `{name}`"), fix);
        } else if !links.iter().any(|link| link.takes_what_is_left()) {
            let subject = if queues.len() > 1 { &format!("link that carries `{name}`") } else { "link" };
            let message = format!("each {subject} has a `match`, so unmatched metrics have no route");
            value.fault(message, "add a link without `match`, or one with `match: \"**\"`");
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::Topology;
    use crate::tests::check;

    #[test]
    fn a_queue_limit_above_the_default_spool_limit_is_an_error() {
        let text = |max_size, hub| {
            format!(
                "mesh: m\nqueues: {{ /queue/b: {{ max_size: {max_size} }} }}\nagents: {{ a: {{ host: a }}, hub: {{ host: hub, {hub} }} }}"
            )
        };

        assert!(Topology::parse(&text("4GiB", "")).is_ok());
        assert!(
            Topology::parse(&text("10GiB", "spool: { max_size: 100GiB }")).is_ok(),
            "the limit applies at the hub"
        );
        check(
            &text("5GiB", ""),
            "line 2: queues./queue/b.max_size: exceeds the spool limit of `a` and can never be reached; lower it, or \
             raise `spool.max_size` on `a`",
        );
    }

    #[test]
    fn a_queue_limit_above_the_spool_limit_is_an_error() {
        let text = |max_size| {
            format!(
                "mesh: m\nqueues: {{ /queue/b: {{ max_size: {max_size} }} }}\nagents: {{ a: {{ spool: {{ max_size: 1GiB }} }} }}"
            )
        };

        assert!(Topology::parse(&text("1GiB")).is_ok());
        check(
            &text("2GiB"),
            "line 2: queues./queue/b.max_size: exceeds the spool limit of `a` and can never be reached; lower it, or \
             raise `spool.max_size` on `a`",
        );
    }
}
