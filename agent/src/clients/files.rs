//! Shares out the files that the process may open. Links, polls, the spool and the pages come first, and the inputs get
//! the rest in equal parts. So no crowd of clients keeps a link from dialling.

use rustix::process::{Resource, getrlimit};
use topology::model::{Agent, Limits};

/// For the spool, listeners, lookups of names, certificates, and clients that are being turned away.
const OWN: usize = 128;
/// For each queue of a link: the connections of both lanes, and those that are closing.
const OF_LINK: usize = 16;
/// For each program that is polled or collected from: a connection, and a lookup or a second lane.
const OF_SOURCE: usize = 2;
/// The most connections to the pages.
const PAGES_MAX: usize = 1024;

/// How many files the process may open.
fn allowed() -> usize {
    getrlimit(Resource::Nofile).current.and_then(|files| files.try_into().ok()).unwrap_or(usize::MAX)
}

/// How many connections the pages may have. The listener for POST has as many beyond its limit, to tell them so.
pub(crate) fn for_pages() -> usize {
    for_pages_of(allowed())
}

fn for_pages_of(files: usize) -> usize {
    (files / 16).clamp(1, PAGES_MAX)
}

/// The limits of `agent`, with no more connections than it has files for. Logs if these are fewer than the topology says.
pub(crate) fn fit(agent: &Agent, queues: usize) -> Limits {
    let (files, wanted) = (allowed(), agent.limits.connections);
    let connections = for_each_input(files, agent, queues).min(wanted);
    if connections < wanted {
        tracing::warn!(
            files,
            connections,
            wanted,
            "the limit on open files allows fewer connections to each input than `limits.connections`; \
             raise LimitNOFILE or `ulimit -Hn` if you need more"
        );
    }
    Limits { connections, ..agent.limits }
}

fn for_each_input(files: usize, agent: &Agent, queues: usize) -> usize {
    let listen = &agent.listen;
    let inputs = [
        listen.stomp.or(listen.stomp_tls),
        listen.graphite.or(listen.graphite_tls),
        listen.post.or(listen.post_tls),
    ];
    let inputs = inputs.iter().flatten().count() + usize::from(listen.unix.is_some());
    let sources = agent.poll.len() + agent.collect.len();
    let kept = OWN + 2 * for_pages_of(files) + OF_LINK * agent.forward.len() * queues + OF_SOURCE * sources;
    // Links and polls seldom need all their files at once, so the inputs always get some.
    (files.saturating_sub(kept).max(files / 8) / inputs.max(1)).max(1)
}

#[cfg(test)]
mod tests {
    use topology::Topology;

    use super::*;

    fn agent(listen: &str) -> Agent {
        let text = format!(
            "mesh: m\nagents: {{ a: {{ listen: {{ {listen} }}, forward: {{ name: g, to: 'graphite://g' }} }} }}"
        );
        Topology::parse(&text).unwrap().agents.remove(0)
    }

    #[test]
    fn the_inputs_share_what_links_and_pages_leave() {
        assert_eq!(for_each_input(1024, &agent("graphite: 127.0.0.1:1"), 1), 752);
        assert_eq!(for_each_input(1024, &agent("graphite: 127.0.0.1:1, stomp: 127.0.0.1:2"), 1), 376);
        assert_eq!(for_each_input(1024, &agent("graphite: 127.0.0.1:1"), 1000), 128);
    }

    #[test]
    fn the_unit_has_files_for_the_most_connections_on_each_input() {
        let unit = include_str!("../../../deploy/systemd/packetboat@.service");
        let files = unit.lines().find_map(|line| line.strip_prefix("LimitNOFILE=")).unwrap().parse().unwrap();
        let all = agent("stomp: 127.0.0.1:1, graphite: 127.0.0.1:2, post: 127.0.0.1:3, unix: /run/a");
        assert!(for_each_input(files, &all, 100) >= 60_000);
    }
}
