//! Reads the limits on the clients of an agent, for one client and for all together.

use super::section::{Key, Section, Shape, keys};
use super::value::{Checked, Value};
use crate::model::Limits;

/// `LimitNOFILE` of the systemd unit has room for this many on each input.
const CONNECTIONS_MAX: usize = 60_000;
/// A node has one connection for fresh metrics, and one for its backlog.
const NODE_CONNECTIONS: usize = 2;
/// A higher limit would make no difference.
const RATE_MAX: usize = 100_000_000;
/// An agent remembers 1,800,000 series of all clients.
const SERIES_MAX: usize = 1_000_000;

keys! { Limits:
    Key::new("connections", Shape::Count(CONNECTIONS_MAX), "Maximum number of connections to one listener.")
        => connections = |at| at.count::<usize>(CONNECTIONS_MAX),
    Key::new(
        "connections_per_client",
        Shape::Count(CONNECTIONS_MAX),
        "Maximum number of connections per client address, by default a quarter of `connections`.",
    ) => connections_per_client = |at| at.count::<usize>(CONNECTIONS_MAX),
    Key::new(
        "lines_per_second",
        Shape::Count(RATE_MAX),
        "Maximum number of metrics per second and client address. The agent reads more slowly from a client that sends more.",
    ) => lines_per_second = |at| at.count::<u32>(RATE_MAX),
    Key::new(
        "series_per_client",
        Shape::Count(SERIES_MAX),
        "Maximum number of series per client address. Its further new series become dead letters. Known series always pass.",
    ) => series_per_client = |at| at.count::<u32>(SERIES_MAX),
}

impl Default for Limits {
    fn default() -> Limits {
        Limits {
            connections: 16_384,
            connections_per_client: None,
            lines_per_second: None,
            series_per_client: None,
        }
    }
}

/// The `limits` of an agent.
pub(crate) fn read(at: &Value<'_>) -> Checked<Limits> {
    let mut limits = Limits::default();
    fill(&mut limits, &Section::open(at, KEYS)?)?;
    let fault = |message, fix| Err(at.fault_at("connections_per_client", message, fix));
    match limits.connections_per_client {
        Some(most) if most > limits.connections => {
            let fix = format!("write at most {}, or raise `connections`", limits.connections);
            fault("is more than all clients together may have", fix)
        }
        Some(..NODE_CONNECTIONS) => {
            let fix = format!("write at least {NODE_CONNECTIONS}");
            fault("keeps the backlogs of other nodes out: each queue of a node needs two connections", fix)
        }
        _ => Ok(limits),
    }
}

#[cfg(test)]
mod tests {
    use crate::model::Limits;
    use crate::tests::{agent, check_agent};

    #[test]
    fn limits_have_defaults() {
        assert_eq!(agent("limits: {}").limits, Limits::default());
        assert_eq!(agent("").limits, Limits::default());
        let limits = agent("limits: { connections: 100, lines_per_second: 5000 }").limits;
        assert_eq!((limits.connections, limits.connections_per_client), (100, None));
        assert_eq!(limits.lines_per_second, Some(5000));
    }

    #[test]
    fn a_client_limit_above_the_total_is_a_fault() {
        check_agent(
            "limits: { connections: 10, connections_per_client: 11 }",
            "line 4: agents.a.limits.connections_per_client: is more than all clients together may have; write at most \
             10, or raise `connections`",
        );
    }

    #[test]
    fn a_client_has_room_for_the_backlog_of_a_node() {
        check_agent(
            "limits: { connections_per_client: 1 }",
            "line 4: agents.a.limits.connections_per_client: keeps the backlogs of other nodes out: each queue of a node \
             needs two connections; write at least 2",
        );
    }
}
