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
    let declared = top.get("queues").filter(|at| matches!(at.node(), Node::Map(_)));
    let Some(Ok(entries)) = declared.map(|at| at.entries(FIX)) else { return };
    for (name, at) in entries {
        let Some(bytes) = queues.iter().find(|queue| queue.name == name).and_then(|it| it.max_size_bytes)
        else {
            continue;
        };
        let said = |agent: &AgentDraft<'_>| agent.spool.as_ref().ok()?.settings.max_size_bytes;
        let too_small = agents.iter().find(|agent| said(agent).is_some_and(|spool| bytes > spool));
        // The limit applies to all agents, so one agent with a larger spool is enough to make it effective.
        let counts = bytes <= SPOOL_BYTES_DEFAULT || agents.iter().any(|agent| said(agent).is_some());
        if let Some(agent) = too_small.or(agents.first().filter(|_| !counts)) {
            let agent = plain(agent.node.name);
            let message = format!("exceeds the spool limit of `{agent}` and can never be reached");
            let fix = format!("lower it, or raise `spool.max_size` on `{agent}`");
            at.fault_at("max_size", message, fix);
        }
    }
}

/// Reports a queue that no link carries, and metrics that no link matches.
pub(crate) fn check_carried(agent: &AgentDraft<'_>, drafts @ Drafts { queues, .. }: &Drafts<'_>) {
    // Subscribers receive all metrics.
    let (Some(at), Ok(false)) = (&agent.forward_at, drafts.serves(agent)) else { return };
    if agent.links.iter().any(|link| link.queue == Ok(None) && link.takes_what_is_left()) {
        return;
    }
    for queue in *queues {
        let name = plain(&queue.name);
        let carrying: Vec<_> = agent.links.iter().filter(|link| link.carries(queue, queues)).collect();
        if carrying.is_empty() {
            let fix = "add a link without `queue`, or one with this queue, or `serve: true`";
            at.fault(format!("no link carries the queue `{name}`"), fix);
        } else if !carrying.iter().any(|link| link.takes_what_is_left()) {
            let link = if queues.len() > 1 { &format!("link that carries `{name}`") } else { "link" };
            let message = format!("each {link} has a `match`, so unmatched metrics have no route");
            at.fault(message, "add a link without `match`, or one with `match: \"**\"`");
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
