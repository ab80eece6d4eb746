//! Reads the limits on the clients of an agent, for one client and for all together.

use super::fault_list::Checked;
use super::section::Section;
use super::shape::{Key, Shape};
use super::value::Value;
use crate::model::Limits;

/// `LimitNOFILE` of the systemd unit has room for this many on each input.
const CONNECTIONS_MAX: usize = 60_000;
/// A node has one connection for fresh metrics, and one for its backlog.
const NODE_CONNECTIONS: usize = 2;
/// A higher limit would make no difference.
const RATE_MAX: usize = 100_000_000;

pub(crate) const KEYS: &[Key] = &[
    Key::new("connections", Shape::Count(CONNECTIONS_MAX), "Maximum number of connections to one listener."),
    Key::new(
        "connections_per_client",
        Shape::Count(CONNECTIONS_MAX),
        "Maximum number of connections per client address, by default a quarter of `connections`.",
    ),
    Key::new(
        "lines_per_second",
        Shape::Count(RATE_MAX),
        "Maximum number of metrics per second and client address. The agent reads more slowly from a client that sends more.",
    ),
];

impl Default for Limits {
    fn default() -> Limits {
        Limits { connections: 16_384, connections_per_client: None, lines_per_second: None }
    }
}

/// The `limits` of an agent.
pub(crate) fn read(at: &Value<'_>) -> Checked<Limits> {
    let section = Section::open(at.clone(), KEYS)?;
    let usual = Limits::default();
    let connections = section.read("connections", |at| at.count(CONNECTIONS_MAX));
    let per_client = section.read("connections_per_client", |at| at.count(CONNECTIONS_MAX));
    let rate = section.read("lines_per_second", |at| at.count(RATE_MAX))?;
    // `count` accepts at most `RATE_MAX`, which fits.
    let lines_per_second = rate.map(|lines| u32::try_from(lines).unwrap_or(u32::MAX));
    let connections = connections?.unwrap_or(usual.connections);
    let connections_per_client = per_client?;
    if connections_per_client.is_some_and(|per_client| per_client > connections) {
        let message = "is more than all clients together may have";
        let fix = format!("write at most {connections}, or raise `connections`");
        return Err(section.at().fault_at("connections_per_client", message, fix));
    }
    if connections_per_client.is_some_and(|per_client| per_client < NODE_CONNECTIONS) {
        let message = "keeps the backlogs of other nodes out: each queue of a node needs two connections";
        let fix = format!("write at least {NODE_CONNECTIONS}");
        return Err(section.at().fault_at("connections_per_client", message, fix));
    }
    Ok(Limits { connections, connections_per_client, lines_per_second })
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
