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
    match getrlimit(Resource::Nofile).current {
        Some(limit) => limit.try_into().unwrap_or(usize::MAX),
        None => usize::MAX,
    }
}

/// Returns the connection limit for the HTTP endpoints. A POST or remote write listener also accepts this many
/// connections beyond its own limit, in order to respond with 429.
pub(crate) fn for_pages() -> usize {
    for_pages_of(allowed())
}

fn for_pages_of(fd_limit: usize) -> usize {
    (fd_limit / 16).clamp(1, PAGES_MAX)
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
        let fd_limit = allowed();
        let (budget, input_count) = Self::out_of(fd_limit, agent, queues);

        let connections = budget.of_http * http_inputs(agent) + budget.shared;
        let wanted = input_count * agent.limits.connections;
        if connections < wanted {
            tracing::info!(
                files = fd_limit,
                connections,
                wanted,
                "the file descriptor limit is too low for all inputs to reach `limits.connections`; \
                 raise LimitNOFILE or `ulimit -Hn` if you need more"
            );
        }
        budget
    }

    /// Divides `fd_limit` descriptors among the inputs of `agent`. Also returns the number of inputs.
    fn out_of(fd_limit: usize, agent: &Agent, queues: usize) -> (Self, usize) {
        let http_count = http_inputs(agent);
        let stream_count = Input::ALL.into_iter().filter(|&input| has_stream_listener(agent, input)).count();
        let input_count = stream_count + http_count;

        let endpoint_fds = for_pages_of(fd_limit) * (1 + http_count);
        let link_fds = agent.forward.iter().map(reserved_fds_for_link).sum::<usize>() * queues;
        let source_fds = OF_SOURCE * (agent.poll.len() + agent.collect.len());
        let reserved_fds = OWN + endpoint_fds + link_fds + source_fds;

        // Links and polls rarely use their whole reservation at once, so the inputs always get a minimum.
        let min_input_fds = fd_limit / 8;
        let input_fds = fd_limit.saturating_sub(reserved_fds).max(min_input_fds);

        let per_http_input = if http_count > 0 { input_fds / input_count } else { 0 };
        let shared = input_fds - per_http_input * http_count;
        let min_per_stream = shared / 10;
        let reserved_by_input =
            Input::ALL.map(|input| if has_stream_listener(agent, input) { min_per_stream } else { 0 });

        (Self { of_http: per_http_input, shared, own: reserved_by_input }, input_count)
    }

    /// Returns the connection limit for `input`, given the `open_connections` on the other inputs.
    pub(super) fn left_for(&self, input: Input, open_connections: impl Fn(Input) -> usize) -> usize {
        if let Some(Listener::Http(_)) = input.listener() {
            return self.of_http;
        }

        let mut used_by_others = 0;
        for other in Input::ALL {
            let is_stream = matches!(other.listener(), Some(Listener::Stream(_)));
            if is_stream && other != input {
                // An idle input keeps its reservation.
                used_by_others += open_connections(other).max(self.own[other as usize]);
            }
        }
        self.shared.saturating_sub(used_by_others)
    }
}

/// Returns the descriptors that `link` needs per queue.
fn reserved_fds_for_link(link: &Link) -> usize {
    match link.upstream {
        // Each connection uses a second descriptor to monitor its network path.
        Upstream::Database(Database::Prometheus(_)) => 2 * CONNECTIONS_MAX,
        _ => OF_LINK,
    }
}

fn has_stream_listener(agent: &Agent, input: Input) -> bool {
    matches!(input.listener(), Some(Listener::Stream(kind)) if agent.listen.has(kind))
}

fn has_http_listener(agent: &Agent, input: Input) -> bool {
    matches!(input.listener(), Some(Listener::Http(kind)) if agent.listen.has(kind))
}

/// Returns the number of HTTP inputs of `agent`.
fn http_inputs(agent: &Agent) -> usize {
    Input::ALL.into_iter().filter(|&input| has_http_listener(agent, input)).count()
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
        let graphite_limit = |listen, queues, stomp_connections| {
            let open = |input| if input == Input::Stomp { stomp_connections } else { 0 };
            InputFiles::out_of(1024, &agent(listen), queues).0.left_for(Input::Graphite, open)
        };

        let one_input = "graphite: 127.0.0.1:1";
        assert_eq!(graphite_limit(one_input, 1, 0), 816);
        assert_eq!(graphite_limit(one_input, 1000, 0), 128);

        let two_inputs = "graphite: 127.0.0.1:1, stomp: 127.0.0.1:2";
        assert_eq!(graphite_limit(two_inputs, 1, 0), 735);
        assert_eq!(graphite_limit(two_inputs, 1, 500), 316);
        assert_eq!(graphite_limit(two_inputs, 1, 735), 81);
    }

    #[test]
    fn the_unit_has_descriptors_for_the_maximum_connections_on_each_input() {
        let unit = include_str!("../../../deploy/systemd/packetboat@.service");
        let fd_limit =
            unit.lines().find_map(|line| line.strip_prefix("LimitNOFILE=")).unwrap().parse().unwrap();
        let all_inputs = agent(
            "stomp: 127.0.0.1:1, graphite: 127.0.0.1:2, post: 127.0.0.1:3, pickle: 127.0.0.1:4, \
             remote_write: 127.0.0.1:5, unix: /run/a",
        );

        let (budget, _) = InputFiles::out_of(fd_limit, &all_inputs, 100);

        for input in [Input::Post, Input::RemoteWrite, Input::Stomp, Input::Pickle] {
            assert!(budget.left_for(input, |_| 60_000) >= 60_000, "{input:?}");
        }
    }
}
