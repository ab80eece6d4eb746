//! Parses an agent's client limits, both per client and in total.

use super::section::{ConfigKeySpec, ConfigSection, ConfigValueType, keys};
use super::value::{ConfigCheckResult, ConfigValue};
use crate::model::ClientLimits;

const DEFAULT_CONNECTION_LIMIT: usize = 16_384;
/// `LimitNOFILE` in the systemd unit allows this many connections per input.
const MAX_CONNECTIONS: usize = 60_000;
/// A node has one connection for fresh metrics, and one for its backlog.
const CONNECTIONS_PER_NODE: usize = 2;
/// A higher limit would make no difference.
const MAX_LINES_PER_SECOND: usize = 100_000_000;
/// The highest valid `series_per_client`. An agent tracks at most 8,000,000 series across all clients, so this leaves a
/// quarter of them for other clients.
const MAX_SERIES_PER_CLIENT: usize = 6_000_000;

keys! { ClientLimits:
    ConfigKeySpec::new("connections", ConfigValueType::Count(MAX_CONNECTIONS), "Maximum number of connections per listener.")
        => connections = |value| value.read_positive_integer::<usize>(MAX_CONNECTIONS),
    ConfigKeySpec::new(
        "connections_per_client",
        ConfigValueType::Count(MAX_CONNECTIONS),
        "Maximum number of connections per client address. Default: a quarter of `connections`.",
    ) => connections_per_client = |value| value.read_positive_integer::<usize>(MAX_CONNECTIONS),
    ConfigKeySpec::new(
        "lines_per_second",
        ConfigValueType::Count(MAX_LINES_PER_SECOND),
        "Rate limit per client address, in metrics per second. Faster clients get backpressure.",
    ) => lines_per_second = |value| value.read_positive_integer::<u32>(MAX_LINES_PER_SECOND),
    ConfigKeySpec::new(
        "series_per_client",
        ConfigValueType::Count(MAX_SERIES_PER_CLIENT),
        "Cardinality limit per client address. New series above the limit become dead letters. Known series are \
         always accepted.",
    ) => series_per_client = |value| value.read_positive_integer::<u32>(MAX_SERIES_PER_CLIENT),
}

impl Default for ClientLimits {
    fn default() -> ClientLimits {
        ClientLimits {
            connections: DEFAULT_CONNECTION_LIMIT,
            connections_per_client: None,
            lines_per_second: None,
            series_per_client: None,
        }
    }
}

/// The `limits` of an agent.
pub(crate) fn read_client_limits(value: &ConfigValue<'_>) -> ConfigCheckResult<ClientLimits> {
    // The `keys!` table above generates `KEYS` and `read_independent_keys`, which parses each key into its field.
    let section = ConfigSection::parse(value, KEYS)?;
    let mut limits = ClientLimits::default();
    read_independent_keys(&mut limits, &section)?;

    if let Some(client_limit) = limits.connections_per_client {
        if client_limit > limits.connections {
            let message = "exceeds the total connection limit";
            let fix = format!("use at most {}, or raise `connections`", limits.connections);
            return Err(section.report_key_error("connections_per_client", message, fix));
        }

        if client_limit < CONNECTIONS_PER_NODE {
            let message = "would block backlogs from other nodes, which need two connections per queue";
            let fix = format!("use at least {CONNECTIONS_PER_NODE}");
            return Err(section.report_key_error("connections_per_client", message, fix));
        }
    }

    Ok(limits)
}

#[cfg(test)]
mod tests {
    use crate::model::ClientLimits;
    use crate::tests::{assert_agent_errors, parse_agent};

    #[test]
    fn limits_have_defaults() {
        assert_eq!(parse_agent("limits: {}").limits, ClientLimits::default());
        assert_eq!(parse_agent("").limits, ClientLimits::default());

        let limits = parse_agent("limits: { connections: 100, lines_per_second: 5000 }").limits;
        assert_eq!((limits.connections, limits.connections_per_client), (100, None));
        assert_eq!(limits.lines_per_second, Some(5000));
    }

    #[test]
    fn a_client_limit_above_the_total_is_an_error() {
        assert_agent_errors(
            "limits: { connections: 10, connections_per_client: 11 }",
            "line 4: agents.a.limits.connections_per_client: exceeds the total connection limit; use at most 10, or \
             raise `connections`",
        );
    }

    #[test]
    fn the_client_limit_must_allow_a_backlog_connection() {
        assert_agent_errors(
            "limits: { connections_per_client: 1 }",
            "line 4: agents.a.limits.connections_per_client: would block backlogs from other nodes, which need two \
             connections per queue; use at least 2",
        );
    }
}
