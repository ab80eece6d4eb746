//! Budgets the process's file descriptors. Links, polls, the spool and the HTTP endpoints have priority, and the inputs
//! share the rest, so a flood of clients cannot prevent a link from connecting.

use forwarder::sink::prometheus::CONNECTIONS_MAX;
use line::{Input, Listener};
use rustix::process::{Resource, getrlimit};
use topology::model::{Agent, Database, Link, Upstream};

/// Reserved for the spool, listeners, DNS lookups, certificates, and connections that are being rejected.
const OWN: usize = 128;
/// Reserved per link and queue, for the connections of both lanes and for connections that are closing.
const OF_LINK: usize = 16;
/// Reserved per poll or collect target: one connection, plus a DNS lookup or a second lane.
const OF_SOURCE: usize = 2;
/// Maximum number of connections to the HTTP endpoints.
const PAGES_MAX: usize = 1024;

/// Returns the process's file descriptor limit.
fn allowed() -> usize {
    getrlimit(Resource::Nofile).current.and_then(|files| files.try_into().ok()).unwrap_or(usize::MAX)
}

/// Returns the connection limit for the HTTP endpoints. A POST or remote write listener also accepts this many
/// connections beyond its own limit, in order to respond with 429.
pub(crate) fn for_pages() -> usize {
    for_pages_of(allowed())
}

fn for_pages_of(files: usize) -> usize {
    (files / 16).clamp(1, PAGES_MAX)
}

/// The file descriptor budget for input connections.
#[derive(Debug, Clone, Copy)]
pub(crate) struct InputFiles {
    /// Per HTTP input. A fixed quota is enough, because these inputs evict idle connections for new ones.
    of_http: usize,
    /// For all other inputs together.
    shared: usize,
    /// The part of `shared` that is reserved for each input.
    own: [usize; Input::ALL.len()],
}

impl InputFiles {
    pub(crate) const UNLIMITED: Self =
        Self { of_http: usize::MAX, shared: usize::MAX, own: [0; Input::ALL.len()] };

    /// Computes the budget for `agent`. Logs a message if it allows fewer connections than the agent's `limits`.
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
                "the file descriptor limit is too low for all inputs to reach `limits.connections`; \
                 raise LimitNOFILE or `ulimit -Hn` if you need more"
            );
        }
        spared
    }

    /// Divides `files` descriptors among the inputs of `agent`. Also returns the number of inputs.
    fn out_of(files: usize, agent: &Agent, queues: usize) -> (Self, usize) {
        let by_http = http_inputs(agent);
        let has_stream =
            |input: Input| matches!(input.listener(), Some(Listener::Stream(it)) if agent.listen.has(it));
        let inputs = Input::ALL.into_iter().filter(|input| has_stream(*input)).count() + by_http;
        let sources = agent.poll.len() + agent.collect.len();
        let pages = for_pages_of(files) * (1 + by_http);
        let of_link = |link: &Link| match link.upstream {
            // Each connection uses a second descriptor to monitor its network path.
            Upstream::Database(Database::Prometheus(_)) => 2 * CONNECTIONS_MAX,
            _ => OF_LINK,
        };
        let kept =
            OWN + pages + agent.forward.iter().map(of_link).sum::<usize>() * queues + OF_SOURCE * sources;
        // Links and polls rarely use their whole reservation at once, so the inputs always get a minimum.
        let all = files.saturating_sub(kept).max(files / 8);
        let of_http = if by_http > 0 { all / inputs } else { 0 };
        let shared = all - of_http * by_http;
        let own = Input::ALL.map(|input| if has_stream(input) { shared / 10 } else { 0 });
        (Self { of_http, shared, own }, inputs)
    }

    /// Returns the connection limit for `input`, given the connections that are `open` on the other inputs.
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

/// Returns the number of HTTP inputs of `agent`.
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
    fn the_inputs_share_what_links_and_endpoints_leave() {
        let left = |listen, queues, of_stomp| {
            let open = |input| if input == Input::Stomp { of_stomp } else { 0 };
            InputFiles::out_of(1024, &agent(listen), queues).0.left_for(Input::Graphite, open)
        };
        let (one, two) = ("graphite: 127.0.0.1:1", "graphite: 127.0.0.1:1, stomp: 127.0.0.1:2");
        assert_eq!([left(one, 1, 0), left(one, 1000, 0)], [816, 128]);
        assert_eq!([left(two, 1, 0), left(two, 1, 500), left(two, 1, 735)], [735, 316, 81]);
    }

    #[test]
    fn the_unit_has_descriptors_for_the_maximum_connections_on_each_input() {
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
