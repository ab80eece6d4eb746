//! Budgets the process's file descriptors. Links, polls, the spool and the HTTP endpoints have priority, and the inputs
//! share the rest, so a flood of clients cannot prevent a link from connecting.

use forwarder::sink::prometheus::MAX_CONCURRENT_REQUESTS;
use line::{InputConnectionStyle, InputKind};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use topology::model::{Agent, DatabaseUpstream, Link, Upstream};

/// Reserved for the spool, listeners, DNS lookups, certificates, and connections that are being rejected.
const BASE_RESERVED_FDS: usize = 128;
/// Reserved per link and queue, for the connections of both lanes and for connections that are closing.
const FDS_PER_LINK: usize = 16;
/// Reserved per poll or collect target: one connection, plus a DNS lookup or a second lane.
const FDS_PER_SOURCE: usize = 2;
/// Maximum number of connections to the HTTP endpoints.
const MAX_ENDPOINT_CONNECTIONS: usize = 1024;

/// Returns the process's file descriptor limit.
fn process_fd_limit() -> usize {
    match getrlimit(Resource::Nofile).current {
        Some(limit) => limit.try_into().unwrap_or(usize::MAX),
        None => usize::MAX,
    }
}

/// Returns the connection limit for the HTTP endpoints. A POST or remote write listener also accepts this many
/// connections beyond its own limit, in order to respond with 429.
pub fn max_http_endpoint_connections() -> usize {
    max_http_endpoint_connections_for(process_fd_limit())
}

/// Raises the soft file descriptor limit to the hard limit. The usual soft limit of 1,024 exists only for programs that
/// call `select`.
pub fn raise_open_file_limit() {
    let maximum = getrlimit(Resource::Nofile).maximum;
    // If a sandbox forbids this, continue with the current limit.
    _ = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum });
}

fn max_http_endpoint_connections_for(fd_limit: usize) -> usize {
    (fd_limit / 16).clamp(1, MAX_ENDPOINT_CONNECTIONS)
}

/// The file descriptor budget for input connections.
#[derive(Debug, Clone, Copy)]
pub struct InputFdBudget {
    /// Per HTTP input. A fixed quota is enough, because these inputs evict idle connections for new ones.
    per_http_input: usize,
    /// For all other inputs together.
    shared: usize,
    /// The part of `shared` that is reserved for each input.
    reserved_by_input: [usize; InputKind::ALL.len()],
}

impl InputFdBudget {
    /// No limit, for a node without inputs.
    pub const UNLIMITED: Self = Self {
        per_http_input: usize::MAX,
        shared: usize::MAX,
        reserved_by_input: [0; InputKind::ALL.len()],
    };

    /// Computes the budget for `agent`. Logs a message if it allows fewer connections than the agent's `limits`.
    pub fn from_agent(agent: &Agent, queues: usize) -> Self {
        let fd_limit = process_fd_limit();
        let (budget, input_count) = Self::from_fd_limit(fd_limit, agent, queues);

        let connections = budget.per_http_input * http_input_count(agent) + budget.shared;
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
    fn from_fd_limit(fd_limit: usize, agent: &Agent, queues: usize) -> (Self, usize) {
        let http_count = http_input_count(agent);
        let stream_count = InputKind::ALL
            .into_iter()
            .filter(|&input| has_stream_listener(agent, input))
            .count();
        let input_count = stream_count + http_count;

        let endpoint_fds = max_http_endpoint_connections_for(fd_limit) * (1 + http_count);
        let link_fds = agent.forward.iter().map(link_fds_per_queue).sum::<usize>() * queues;
        let source_fds = FDS_PER_SOURCE * (agent.poll.len() + agent.collect.len());
        let reserved_fds = BASE_RESERVED_FDS + endpoint_fds + link_fds + source_fds;

        // Links and polls rarely use their whole reservation at once, so the inputs always get a minimum.
        let min_input_fds = fd_limit / 8;
        let input_fds = fd_limit.saturating_sub(reserved_fds).max(min_input_fds);

        let per_http_input = if http_count > 0 { input_fds / input_count } else { 0 };
        let shared = input_fds - per_http_input * http_count;
        let min_per_stream = shared / 10;
        let reserved_by_input = InputKind::ALL.map(|input| {
            if has_stream_listener(agent, input) {
                min_per_stream
            } else {
                0
            }
        });

        (Self { per_http_input, shared, reserved_by_input }, input_count)
    }

    /// Returns the connection limit for `input`, given the `open_connections` on the other inputs.
    pub(super) fn connection_limit(
        &self,
        input: InputKind,
        open_connections: impl Fn(InputKind) -> usize,
    ) -> usize {
        if let Some(InputConnectionStyle::Http(_)) = input.listener() {
            return self.per_http_input;
        }

        let mut used_by_others = 0;
        for other in InputKind::ALL {
            let is_stream = matches!(other.listener(), Some(InputConnectionStyle::Stream(_)));
            if is_stream && other != input {
                // An idle input keeps its reservation.
                used_by_others += open_connections(other).max(self.reserved_by_input[other as usize]);
            }
        }
        self.shared.saturating_sub(used_by_others)
    }
}

/// Returns the descriptors that `link` needs per queue.
fn link_fds_per_queue(link: &Link) -> usize {
    match &link.upstream {
        // Each connection uses a second descriptor to monitor its network path.
        Upstream::Database(DatabaseUpstream::Prometheus(_)) => 2 * MAX_CONCURRENT_REQUESTS,
        // Two more connections watch each server.
        Upstream::Database(DatabaseUpstream::Graphite(graphite)) => {
            FDS_PER_LINK + 2 * graphite.endpoints.len()
        }
        _ => FDS_PER_LINK,
    }
}

fn has_stream_listener(agent: &Agent, input: InputKind) -> bool {
    matches!(input.listener(), Some(InputConnectionStyle::Stream(kind)) if agent.listen.has_protocol(kind))
}

fn has_http_listener(agent: &Agent, input: InputKind) -> bool {
    matches!(input.listener(), Some(InputConnectionStyle::Http(kind)) if agent.listen.has_protocol(kind))
}

/// Returns the number of HTTP inputs of `agent`.
fn http_input_count(agent: &Agent) -> usize {
    InputKind::ALL
        .into_iter()
        .filter(|&input| has_http_listener(agent, input))
        .count()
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
            let open = |input| {
                if input == InputKind::Stomp {
                    stomp_connections
                } else {
                    0
                }
            };
            InputFdBudget::from_fd_limit(1024, &agent(listen), queues)
                .0
                .connection_limit(InputKind::Graphite, open)
        };

        let one_input = "graphite: 127.0.0.1:1";
        assert_eq!(graphite_limit(one_input, 1, 0), 814);
        assert_eq!(graphite_limit(one_input, 1000, 0), 128);

        let two_inputs = "graphite: 127.0.0.1:1, stomp: 127.0.0.1:2";
        assert_eq!(graphite_limit(two_inputs, 1, 0), 733);
        assert_eq!(graphite_limit(two_inputs, 1, 500), 314);
        assert_eq!(graphite_limit(two_inputs, 1, 733), 81);
    }

    #[test]
    fn the_unit_has_descriptors_for_the_maximum_connections_on_each_input() {
        let unit = include_str!("../../../../deploy/systemd/packetboat@.service");
        let fd_limit = unit
            .lines()
            .find_map(|line| line.strip_prefix("LimitNOFILE="))
            .unwrap()
            .parse()
            .unwrap();
        let all_inputs = agent(
            "stomp: 127.0.0.1:1, graphite: 127.0.0.1:2, post: 127.0.0.1:3, pickle: 127.0.0.1:4, \
             remote_write: 127.0.0.1:5, unix: /run/a",
        );

        let (budget, _) = InputFdBudget::from_fd_limit(fd_limit, &all_inputs, 100);

        for input in [InputKind::Post, InputKind::RemoteWrite, InputKind::Stomp, InputKind::Pickle] {
            assert!(budget.connection_limit(input, |_| 60_000) >= 60_000, "{input:?}");
        }
    }
}
