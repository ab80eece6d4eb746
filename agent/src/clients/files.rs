//! Shares out the files that the process may open. Links, polls, the spool and the pages come first, and the inputs share
//! the rest. So no crowd of clients keeps a link from dialling.

use forwarder::sink::prometheus::CONNECTIONS_MAX;
use rustix::process::{Resource, getrlimit};
use topology::model::{Agent, Database, Link, Upstream};

use crate::line::{Input, Listener};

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

/// How many connections the pages may have. A listener for POST or remote write accepts this many more than its limit, to answer them
/// with 429.
pub(crate) fn for_pages() -> usize {
    for_pages_of(allowed())
}

fn for_pages_of(files: usize) -> usize {
    (files / 16).clamp(1, PAGES_MAX)
}

/// The files for the connections of the inputs.
#[derive(Debug, Clone, Copy)]
pub(crate) struct InputFiles {
    /// For each input that speaks HTTP. An idle connection makes room for a new one there, so a fixed part is enough.
    of_http: usize,
    /// For all other inputs together.
    shared: usize,
    /// The part of `shared` that each input keeps for itself.
    own: [usize; Input::ALL.len()],
}

impl InputFiles {
    pub(crate) const UNLIMITED: Self =
        Self { of_http: usize::MAX, shared: usize::MAX, own: [0; Input::ALL.len()] };

    /// The files that `agent` can spare. Logs if they are fewer than its `limits` allow.
    pub(crate) fn of(agent: &Agent, queues: usize) -> Self {
        let files = allowed();
        let (spared, inputs) = Self::out_of(files, agent, queues);
        let connections = spared.of_http * http_inputs(agent) + spared.shared;
        let wanted = inputs * agent.limits.connections;
        if connections < wanted {
            tracing::info!(
                files,
                connections,
                wanted,
                "the limit on open files allows all inputs together fewer connections than `limits.connections`; \
                 raise LimitNOFILE or `ulimit -Hn` if you need more"
            );
        }
        spared
    }

    /// Shares out `files` among the inputs of `agent`. Also returns the number of inputs.
    fn out_of(files: usize, agent: &Agent, queues: usize) -> (Self, usize) {
        let by_http = http_inputs(agent);
        let has_stream =
            |input: Input| matches!(input.listener(), Some(Listener::Stream(it)) if agent.listen.has(it));
        let inputs = Input::ALL.into_iter().filter(|input| has_stream(*input)).count() + by_http;
        let sources = agent.poll.len() + agent.collect.len();
        let pages = for_pages_of(files) * (1 + by_http);
        let of_link = |link: &Link| match link.upstream {
            // Each connection has a second file that watches its path.
            Upstream::Database(Database::Prometheus(_)) => 2 * CONNECTIONS_MAX,
            _ => OF_LINK,
        };
        let kept =
            OWN + pages + agent.forward.iter().map(of_link).sum::<usize>() * queues + OF_SOURCE * sources;
        // Links and polls seldom need all their files at once, so the inputs always get some.
        let all = files.saturating_sub(kept).max(files / 8);
        let of_http = if by_http > 0 { all / inputs } else { 0 };
        let shared = all - of_http * by_http;
        let own = Input::ALL.map(|input| if has_stream(input) { shared / 10 } else { 0 });
        (Self { of_http, shared, own }, inputs)
    }

    /// How many connections `input` may have, beside those that are `open` at the others.
    pub(super) fn left_for(&self, input: Input, open: impl Fn(Input) -> usize) -> usize {
        if let Some(Listener::Http(_)) = input.listener() {
            return self.of_http;
        }
        let is_other =
            |other: &Input| *other != input && matches!(other.listener(), Some(Listener::Stream(_)));
        let taken =
            Input::ALL.into_iter().filter(is_other).map(|other| open(other).max(self.own[other as usize]));
        self.shared.saturating_sub(taken.sum())
    }
}

/// How many inputs of `agent` speak HTTP.
fn http_inputs(agent: &Agent) -> usize {
    let listens =
        |input: &Input| matches!(input.listener(), Some(Listener::Http(it)) if agent.listen.has(it));
    Input::ALL.into_iter().filter(listens).count()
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
        let left = |listen, queues, of_stomp| {
            let open = |input| if input == Input::Stomp { of_stomp } else { 0 };
            InputFiles::out_of(1024, &agent(listen), queues).0.left_for(Input::Graphite, open)
        };
        let (one, two) = ("graphite: 127.0.0.1:1", "graphite: 127.0.0.1:1, stomp: 127.0.0.1:2");
        assert_eq!([left(one, 1, 0), left(one, 1000, 0)], [816, 128]);
        assert_eq!([left(two, 1, 0), left(two, 1, 500), left(two, 1, 735)], [735, 316, 81]);
    }

    #[test]
    fn the_unit_has_files_for_the_most_connections_on_each_input() {
        let unit = include_str!("../../../deploy/systemd/packetboat@.service");
        let files = unit.lines().find_map(|line| line.strip_prefix("LimitNOFILE=")).unwrap().parse().unwrap();
        let all = agent(
            "stomp: 127.0.0.1:1, graphite: 127.0.0.1:2, post: 127.0.0.1:3, pickle: 127.0.0.1:4, \
             remote_write: 127.0.0.1:5, unix: /run/a",
        );
        let (spared, _) = InputFiles::out_of(files, &all, 100);
        for input in [Input::Post, Input::RemoteWrite, Input::Stomp, Input::Pickle] {
            assert!(spared.left_for(input, |_| 60_000) >= 60_000, "{input:?}");
        }
    }
}
