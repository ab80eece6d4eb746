//! Polls all demo components, in data flow order.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use forwarder::http;
use forwarder::tls::LazyTlsCredentials;
use status::NodeStatus;
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};
use tokio_util::sync::CancellationToken;

use crate::demo::ledger::{DemoMetricCounts, DemoMetricLedger};
use crate::demo::link::SimulatedWan;
use crate::demo::sockets::DemoNodePorts;

/// Poll interval.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Poll interval during startup.
const STARTUP_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Startup timeout for the mesh.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(30);
/// Response timeout for a node.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// The part of a node's status that the demo displays.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct DemoNodeSnapshot {
    /// Metrics that the node has accepted so far.
    pub(crate) accepted: u64,
    /// Metrics that the next hop has not confirmed yet.
    pub(crate) backlog: u64,
    /// The age of the oldest metric in the backlog.
    pub(crate) oldest: Duration,
    /// The size of the spool's used pages.
    pub(crate) spool_bytes: u64,
    /// The state of the node's outbound link, such as `up` or `down`. Empty if it has none.
    pub(crate) link: String,
}

impl From<NodeStatus> for DemoNodeSnapshot {
    fn from(status: NodeStatus) -> Self {
        let NodeStatus { now_ms, links, spool, .. } = status;
        let link_state = match links.first() {
            Some(link) => link.state.to_string(),
            None => String::new(),
        };

        Self {
            accepted: u64::try_from(spool.accepted.lines).unwrap_or(0),
            backlog: u64::try_from(spool.backlog_lines()).unwrap_or(0),
            oldest: now_ms.since(spool.oldest_accepted_at().unwrap_or(now_ms)),
            spool_bytes: spool.used_bytes,
            link: link_state,
        }
    }
}

/// The state of the demo at one moment.
#[derive(Debug, Clone)]
pub(crate) struct DemoSnapshot {
    pub(crate) at: Instant,
    pub(crate) us: DemoNodeSnapshot,
    pub(crate) dmz: DemoNodeSnapshot,
    pub(crate) eu: DemoNodeSnapshot,
    pub(crate) consumer: DemoNodeSnapshot,
    /// Bytes transferred over the link so far.
    pub(crate) link_bytes: u64,
    pub(crate) graphite: DemoMetricCounts,
    /// Metrics that us-east and dmz-web have acknowledged.
    pub(crate) accepted: u64,
    /// Metrics that have not reached Graphite yet. `None` until the producers have stopped.
    pub(crate) outstanding: Option<u64>,
}

impl DemoSnapshot {
    /// The state before any metric was sent.
    #[cfg(test)]
    pub(crate) fn empty(at: Instant) -> Self {
        Self {
            at,
            us: DemoNodeSnapshot::default(),
            dmz: DemoNodeSnapshot::default(),
            eu: DemoNodeSnapshot::default(),
            consumer: DemoNodeSnapshot::default(),
            link_bytes: 0,
            graphite: DemoMetricCounts::default(),
            accepted: 0,
            outstanding: None,
        }
    }

    /// Whether every link is up.
    fn are_all_links_up(&self) -> bool {
        [&self.us, &self.eu, &self.consumer]
            .iter()
            .all(|node| node.link == "up")
    }

    /// Whether the demo can end: the producers have stopped, and every metric has arrived or no agent has a
    /// backlog.
    pub(crate) fn is_finished(&self) -> bool {
        let Some(outstanding) = self.outstanding else {
            return false;
        };

        let has_backlog = [&self.us, &self.dmz, &self.eu].iter().any(|agent| agent.backlog > 0);
        outstanding == 0 || !has_backlog
    }
}

/// Polls the nodes and the demo's own counters.
pub(super) struct DemoStatusPoller {
    pub(super) ports: DemoNodePorts,
    pub(super) link: SimulatedWan,
    /// The metrics that us-east and dmz-web have acknowledged.
    pub(super) accepted: DemoMetricLedger,
    /// The metrics that have reached Graphite.
    pub(super) arrived: DemoMetricLedger,
    /// Cancelled once the producers have stopped.
    pub(super) producers_stopped: CancellationToken,
}

impl DemoStatusPoller {
    /// Polls every component once, in data flow order, so that a metric that has left one component is counted in a
    /// later one.
    async fn poll(&self) -> Result<DemoSnapshot> {
        let producers_have_stopped = self.producers_stopped.is_cancelled();
        Ok(DemoSnapshot {
            accepted: self.accepted.counts().metrics,
            us: poll_node(self.ports.us.http.address).await?,
            dmz: poll_node(self.ports.dmz.http.address).await?,
            eu: poll_node(self.ports.eu.http.address).await?,
            consumer: poll_node(self.ports.consumer_http.address).await?,
            at: Instant::now(),
            link_bytes: self.link.forwarded_bytes(),
            graphite: self.arrived.counts(),
            outstanding: if producers_have_stopped {
                Some(self.count_undelivered())
            } else {
                None
            },
        })
    }

    /// Returns how many metrics have not reached Graphite yet. Comparing the totals gives a cheap lower bound. Only if
    /// that is zero are the ledgers compared in full, which is slow and locks them.
    fn count_undelivered(&self) -> u64 {
        let lower_bound = self
            .accepted
            .counts()
            .metrics
            .saturating_sub(self.arrived.counts().metrics);
        if lower_bound > 0 {
            return lower_bound;
        }
        self.accepted.count_missing_in(&self.arrived)
    }

    /// Waits until every node responds and every link is up.
    pub(super) async fn wait_for_startup(&self) -> Result<DemoSnapshot> {
        let started_at = Instant::now();
        loop {
            let result = self.poll().await;
            if result.as_ref().is_ok_and(DemoSnapshot::are_all_links_up) {
                return result;
            }

            ensure!(started_at.elapsed() < STARTUP_TIMEOUT, "the mesh did not start in time: {result:?}");
            sleep(STARTUP_POLL_INTERVAL).await;
        }
    }

    /// Polls at a fixed interval and publishes the snapshots. Returns only on error.
    pub(super) async fn publish_snapshots(&self, snapshots: watch::Sender<DemoSnapshot>) -> Result<()> {
        let mut ticker = interval(POLL_INTERVAL);
        ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);

        loop {
            ticker.tick().await;
            snapshots.send_replace(self.poll().await?);
        }
    }
}

/// Summarizes the status of a node that has at most one outbound link.
async fn poll_node(address: SocketAddr) -> Result<DemoNodeSnapshot> {
    Ok(fetch_status(address).await?.into())
}

/// Queries `/status.json`, as a monitoring tool would.
pub(super) async fn fetch_status(address: SocketAddr) -> Result<NodeStatus> {
    let url = format!("http://{address}/status.json").parse()?;
    let body = http::get_text(&url, RESPONSE_TIMEOUT, &LazyTlsCredentials::default())
        .await
        .with_context(|| format!("no response from {address}"))?;
    serde_json::from_str(&body).with_context(|| format!("invalid response from {address}: {body}"))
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
            let oldest = Duration::from_millis(oldest_ms);
            let link = link.to_owned();
            let expected = DemoNodeSnapshot { accepted: 9, backlog, oldest, spool_bytes: 8, link };
            assert_eq!(
                DemoNodeSnapshot::from(serde_json::from_str::<NodeStatus>(&status).unwrap()),
                expected
            );
        };

        check(r#"[{"state":"down"}]"#, backlogs, (7, 600, "down"));
        check("[]", backlogs, (7, 600, ""));
        check("[]", "[]", (0, 0, ""));
    }

    fn assert_finished(outstanding: Option<u64>, [us, dmz, eu]: [u64; 3], is_settled: bool) {
        let agent = |backlog| DemoNodeSnapshot { backlog, ..DemoNodeSnapshot::default() };
        let snapshot = DemoSnapshot::empty(Instant::now());
        let snapshot = DemoSnapshot {
            us: agent(us),
            dmz: agent(dmz),
            eu: agent(eu),
            outstanding,
            ..snapshot
        };
        assert_eq!(snapshot.is_finished(), is_settled, "{snapshot:?}");
    }

    #[test]
    fn the_demo_is_settled_once_all_metrics_arrived_or_no_more_can() {
        assert_finished(None, [0, 0, 0], false);
        assert_finished(Some(1), [1, 0, 0], false);
        assert_finished(Some(1), [0, 1, 0], false);
        assert_finished(Some(1), [0, 0, 1], false);
        assert_finished(Some(1), [0, 0, 0], true);
        // Everything has arrived. Only confirmations are outstanding.
        assert_finished(Some(0), [1, 1, 1], true);
    }
}
