//! Reads the state of the demo's nodes from their `/status.json`, as an operator's tool does.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result};
use forwarder::http;
use forwarder::tls::TlsOnce;

use crate::status::Status;

/// How long a node may take to answer.
const TIMEOUT: Duration = Duration::from_secs(30);

/// The state of a node, as far as the demo shows it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct NodeSnapshot {
    /// Metrics that the node has accepted so far.
    pub(crate) accepted: u64,
    /// Metrics that the next hop has not confirmed yet.
    pub(crate) backlog: u64,
    /// The age of the oldest metric in the backlog.
    pub(crate) oldest: Duration,
    /// The size of the spool's used pages.
    pub(crate) spool_bytes: u64,
    /// The state of the link that the node dials, such as `up` or `down`. Empty if it dials no other node.
    pub(crate) link: String,
}

impl From<Status> for NodeSnapshot {
    fn from(Status { now_ms, links, spool, .. }: Status) -> Self {
        let count = |number: i64| number.max(0).unsigned_abs();
        Self {
            accepted: count(spool.accepted.lines),
            backlog: count(spool.waiting_lines()),
            oldest: Duration::from_millis(count(now_ms - spool.oldest_ms().unwrap_or(now_ms))),
            spool_bytes: spool.used_bytes,
            link: links.into_iter().next().map(|link| link.state.to_string()).unwrap_or_default(),
        }
    }
}

/// Reads the state of a node that dials at most one other node.
pub(super) async fn look(http: SocketAddr) -> Result<NodeSnapshot> {
    let url = format!("http://{http}/status.json").parse()?;
    let page = http::get(&url, TIMEOUT, &TlsOnce::default()).await;
    let page = page.with_context(|| format!("no answer from {http}"))?;
    Ok(serde_json::from_str::<Status>(&page).with_context(|| format!("{http} says {page}"))?.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backlogs_are_summed_and_a_node_without_links_has_no_link_state() {
        let backlogs = r#"[{"backlog":{"lines":3},"oldest_ms":900},{"backlog":{"lines":4},"oldest_ms":400},{"backlog":{"lines":0},"oldest_ms":null}]"#;
        let check = |links: &str, backlogs: &str, expected: (u64, u64, &str)| {
            let spool = format!(r#"{{"accepted":{{"lines":9}},"used_bytes":8,"links":{backlogs}}}"#);
            let status = format!(r#"{{"now_ms":1000,"links":{links},"spool":{spool}}}"#);
            let (backlog, oldest_ms, link) = expected;
            let (oldest, link) = (Duration::from_millis(oldest_ms), link.to_owned());
            let expected = NodeSnapshot { accepted: 9, backlog, oldest, spool_bytes: 8, link };
            assert_eq!(NodeSnapshot::from(serde_json::from_str::<Status>(&status).unwrap()), expected);
        };
        check(r#"[{"state":"down"}]"#, backlogs, (7, 600, "down"));
        check("[]", backlogs, (7, 600, ""));
        check("[]", "[]", (0, 0, ""));
    }
}
