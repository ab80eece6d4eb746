//! Parses an agent's client limits, both per client and in total.

use super::section::{Key, Section, Shape, keys};
use super::value::{Checked, Value};
use crate::model::Limits;

const DEFAULT_CONNECTION_LIMIT: usize = 16_384;
/// `LimitNOFILE` in the systemd unit allows this many connections per input.
const CONNECTIONS_MAX: usize = 60_000;
/// A node has one connection for fresh metrics, and one for its backlog.
const NODE_CONNECTIONS: usize = 2;
/// A higher limit would make no difference.
const RATE_MAX: usize = 100_000_000;
/// An agent tracks 8,000,000 series across all clients.
const SERIES_MAX: usize = 6_000_000;

keys! { Limits:
    Key::new("connections", Shape::Count(CONNECTIONS_MAX), "Maximum number of connections per listener.")
        => connections = |value| value.count::<usize>(CONNECTIONS_MAX),
    Key::new(
        "connections_per_client",
        Shape::Count(CONNECTIONS_MAX),
        "Maximum number of connections per client address. Default: a quarter of `connections`.",
    ) => connections_per_client = |value| value.count::<usize>(CONNECTIONS_MAX),
    Key::new(
        "lines_per_second",
        Shape::Count(RATE_MAX),
        "Rate limit per client address, in metrics per second. Faster clients get backpressure.",
    ) => lines_per_second = |value| value.count::<u32>(RATE_MAX),
    Key::new(
        "series_per_client",
        Shape::Count(SERIES_MAX),
        "Cardinality limit per client address. New series above the limit become dead letters. Known series are \
         always accepted.",
    ) => series_per_client = |value| value.count::<u32>(SERIES_MAX),
}

impl Default for Limits {
    fn default() -> Limits {
        Limits {
            connections: DEFAULT_CONNECTION_LIMIT,
            connections_per_client: None,
            lines_per_second: None,
            series_per_client: None,
        }
    }
}

/// The `limits` of an agent.
pub(crate) fn read(value: &Value<'_>) -> Checked<Limits> {
    let section = Section::open(value, KEYS)?;
    let mut limits = Limits::default();
    read_independent_keys(&mut limits, &section)?;

    if let Some(client_limit) = limits.connections_per_client {
        if client_limit > limits.connections {
            let message = "exceeds the total connection limit";
            let fix = format!("use at most {}, or raise `connections`", limits.connections);
            return Err(section.fault("connections_per_client", message, fix));
        }

        if client_limit < NODE_CONNECTIONS {
            let message = "would block backlogs from other nodes, which need two connections per queue";
            let fix = format!("use at least {NODE_CONNECTIONS}");
            return Err(section.fault("connections_per_client", message, fix));
        }
    }

    Ok(limits)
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
    fn a_client_limit_above_the_total_is_an_error() {
        check_agent(
            "limits: { connections: 10, connections_per_client: 11 }",
            "line 4: agents.a.limits.connections_per_client: exceeds the total connection limit; use at most 10, or \
             raise `connections`",
        );
    }

    #[test]
    fn the_client_limit_must_allow_a_backlog_connection() {
        check_agent(
            "limits: { connections_per_client: 1 }",
            "line 4: agents.a.limits.connections_per_client: would block backlogs from other nodes, which need two \
             connections per queue; use at least 2",
        );
    }
}
