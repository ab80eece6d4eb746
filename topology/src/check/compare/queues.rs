//! Reports queue limits that can never be reached, and queues or metrics that an agent has no link for.

use crate::check::read::agents::AgentConfigDraft;
use crate::check::read::drafts::MeshDraft;
use crate::check::read::queues::QUEUES_FIX;
use crate::check::read::section::ConfigSection;
use crate::model::{DEFAULT_SPOOL_BYTES, QueueSettings};
use crate::names::escape_for_message;
use crate::yaml::YamlNode;

/// Reports a queue limit that exceeds an agent's spool limit.
pub(crate) fn check_queue_limits(
    top: &ConfigSection<'_>,
    queues: &[QueueSettings],
    agents: &[AgentConfigDraft<'_>],
) {
    // Only the map form of `queues` has limits.
    let Some(declarations) = top.get("queues") else { return };
    if !matches!(declarations.node(), YamlNode::Map(_)) {
        return;
    }
    let Ok(entries) = declarations.read_map_allowing_duplicates(QUEUES_FIX) else {
        return;
    };

    for (name, value) in entries {
        let Some(queue) = queues.iter().find(|queue| queue.name == name) else {
            continue;
        };
        let Some(queue_limit) = queue.max_size_bytes else {
            continue;
        };

        if let Some(agent) = find_agent_with_smaller_spool(agents, queue_limit) {
            let agent = escape_for_message(agent.node.name);
            let message = format!("exceeds the spool limit of `{agent}` and can never be reached");
            let fix = format!("lower it, or raise `spool.max_size` on `{agent}`");
            value.report_key_error("max_size", message, fix);
        }
    }
}

/// The first agent whose spool limit is below `queue_limit`. The default spool limit counts only if all agents use it.
fn find_agent_with_smaller_spool<'a, 'c>(
    agents: &'a [AgentConfigDraft<'c>],
    queue_limit: u64,
) -> Option<&'a AgentConfigDraft<'c>> {
    let mut fits_a_spool = queue_limit <= DEFAULT_SPOOL_BYTES;

    for agent in agents {
        let Ok(spool) = &agent.spool else { continue };
        let Some(spool_limit) = spool.settings.max_size_bytes else {
            continue;
        };
        if queue_limit > spool_limit {
            return Some(agent);
        }

        // The limit applies to all agents, so one agent with a larger spool is enough to make it effective.
        fits_a_spool = true;
    }

    if fits_a_spool { None } else { agents.first() }
}

/// Reports a queue that no link carries, and metrics that no link matches.
pub(crate) fn check_route_coverage(agent: &AgentConfigDraft<'_>, drafts: &MeshDraft<'_>) {
    let Some(value) = &agent.forward_value else { return };

    // Subscribers receive all metrics.
    let may_have_subscribers = drafts.serves_subscribers(agent).unwrap_or(true);
    if may_have_subscribers {
        return;
    }

    let has_default_route = agent
        .links
        .iter()
        .any(|link| link.queue == Ok(None) && link.is_catch_all());
    if has_default_route {
        return;
    }

    let queues = drafts.queues;
    for queue in queues {
        let name = escape_for_message(&queue.name);
        let links: Vec<_> = agent
            .links
            .iter()
            .filter(|link| link.carries_queue(queue, queues))
            .collect();

        if links.is_empty() {
            let fix = "add a link without `queue`, or one with this queue, or `serve: true`";
            value.report_error(format!("no link carries the queue `{name}`"), fix);
        } else if !links.iter().any(|link| link.is_catch_all()) {
            let subject = if queues.len() > 1 {
                &format!("link that carries `{name}`")
            } else {
                "link"
            };
            let message = format!("each {subject} has a `match`, so unmatched metrics have no route");
            value.report_error(message, "add a link without `match`, or one with `match: \"**\"`");
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::Topology;
    use crate::tests::assert_errors;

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
        assert_errors(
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
        assert_errors(
            &text("2GiB"),
            "line 2: queues./queue/b.max_size: exceeds the spool limit of `a` and can never be reached; lower it, or \
             raise `spool.max_size` on `a`",
        );
    }
}
