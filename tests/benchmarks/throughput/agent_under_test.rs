//! The agent under test, running as a new process in a temporary directory.

use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use tests::deployment::node::NodeFixture;
use tests::packetboat::PacketboatProcess;
use tests::scratch::ScratchDir;
use tests::wait::{ok_if, poll_until};

use crate::lines::{BenchPayload, QUEUE};
use crate::process_under_test::ProcessUnderTest;
use crate::producer::{self, TransferStats};
use crate::usage::peak_rss_mib;

const STOP_TIMEOUT: Duration = Duration::from_secs(60);
const LINK_TIMEOUT: Duration = Duration::from_secs(60);
const DRAIN_TIMEOUT: Duration = Duration::from_secs(600);
/// The time between two scrapes. Each scrape costs the agent some CPU time.
const SCRAPE_INTERVAL: Duration = Duration::from_millis(25);
/// The size of a block in `st_blocks` (stat(2)).
const BLOCK_BYTES: u64 = 512;
const EDGE: &str = "edge";
const HUB: &str = "hub";

/// A running agent. Fields are dropped in order, so the process exits before its ports and directory are released.
pub(crate) struct AgentUnderTest {
    agent: PacketboatProcess,
    node: NodeFixture,
    topology: PathBuf,
    /// The spool directory.
    spool_dir: PathBuf,
    _scratch: ScratchDir,
}

impl AgentUnderTest {
    /// Starts an agent that forwards to a STOMP upstream.
    pub(crate) fn with_upstream(upstream: SocketAddr) -> Self {
        Self::with_broker(upstream, QUEUE)
    }

    /// Starts an agent without links. Producers must authenticate as `login`, with the passcode that matches `hash`.
    pub(crate) fn with_user(login: &str, hash: &str) -> Self {
        let user = format!("users: {{ {login}: {{ passcode_hash: \"{hash}\", send: {QUEUE} }} }}");
        Self::start(EDGE, QUEUE, "", &[&user], "")
    }

    /// Starts an agent that forwards to a queue of a broker, without a login.
    pub(crate) fn with_broker(broker: SocketAddr, queue: &str) -> Self {
        let brokers = format!("brokers:\n  up: {{ urls: [\"stomp://{broker}\"], vhost: / }}\n");
        Self::with_forward_config(queue, &brokers, "forward: { to: up, max_rate: unlimited }")
    }

    /// Starts an agent whose topology has these brokers and this `forward`.
    pub(crate) fn with_forward_config(queue: &str, brokers: &str, forward: &str) -> Self {
        Self::start(EDGE, queue, brokers, &[forward], "")
    }

    /// Starts an agent that forwards to a [`AgentUnderTest::start_hub`], which it reaches at this address.
    pub(crate) fn start_edge(address: SocketAddr) -> Self {
        let hub =
            format!("  {HUB}:\n    listen: {{ stomp: \"{address}\" }}\n    spool: {{ dir: /nowhere }}\n");
        Self::start(EDGE, QUEUE, "", &[&format!("forward: {{ to: {HUB}, max_rate: unlimited }}")], &hub)
    }

    /// Starts an agent that accepts batches from a [`AgentUnderTest::start_edge`] and keeps them.
    pub(crate) fn start_hub() -> Self {
        let edge = format!("  {EDGE}:\n    spool: {{ dir: /nowhere }}\n    forward: {{ to: {HUB} }}\n");
        Self::start(HUB, QUEUE, "", &[], &edge)
    }

    /// Starts a [`AgentUnderTest::start_hub`] that forwards to a STOMP upstream.
    pub(crate) fn start_hub_with_upstream(upstream: SocketAddr) -> Self {
        let edge = format!("  {EDGE}:\n    spool: {{ dir: /nowhere }}\n    forward: {{ to: {HUB} }}\n");
        let brokers = format!("brokers:\n  up: {{ urls: [\"stomp://{upstream}\"], vhost: / }}\n");
        Self::start(HUB, QUEUE, &brokers, &["forward: { to: up, max_rate: unlimited }"], &edge)
    }

    fn start(
        name: &'static str,
        queue: &str,
        brokers: &str,
        extra_settings: &[&str],
        other_agents: &str,
    ) -> Self {
        let scratch = ScratchDir::new("bench");
        let node = NodeFixture::new(name);

        // The largest backlogs exceed the default size.
        let entry = node
            .topology_entry(&scratch, extra_settings)
            .replace("spool: { ", "spool: { max_size: 16GiB, ");
        let topology = format!(
            "mesh: bench\nself_metrics: off\nqueue: {queue}\n{brokers}agents:\n{entry}{other_agents}"
        );
        let topology = scratch.write("topology.yaml", &topology);

        let agent = node.start(&topology, &scratch);
        let spool_dir = scratch.path().join(name);
        Self { agent, node, topology, spool_dir, _scratch: scratch }
    }

    /// Its STOMP address.
    pub(crate) fn stomp_address(&self) -> SocketAddr {
        self.node.stomp_address()
    }

    /// Waits until its link is up.
    pub(crate) fn wait_for_link(&self) {
        poll_until(LINK_TIMEOUT, "the link", || ok_if(self.metric("packetboat_link_up") == 1.0, "down"));
    }

    /// The number of spool rows queued for the link.
    pub(crate) fn backlog_rows(&self) -> f64 {
        self.metric("packetboat_backlog_batches")
    }

    /// Lines that it has accepted.
    pub(crate) fn accepted_lines(&self) -> f64 {
        self.metric("packetboat_accepted_metrics_total")
    }

    /// Transactions since its start.
    pub(crate) fn commits(&self) -> f64 {
        self.metric("packetboat_commit_seconds_count")
    }

    /// Waits until its backlog of `lines` lines has drained. The result covers the time since the first
    /// scrape that showed fewer lines.
    pub(crate) fn wait_for_drain(&self, lines: u64) -> Result<TransferStats> {
        let deadline = Instant::now() + DRAIN_TIMEOUT;
        let mut first_progress = None;

        loop {
            let backlog = self.metric("packetboat_backlog_metrics");
            if backlog < lines as f64 && first_progress.is_none() {
                first_progress = Some((backlog, Instant::now()));
            }

            if backlog == 0.0
                && let Some((initial_backlog, start)) = first_progress
            {
                #[expect(
                    clippy::cast_possible_truncation,
                    clippy::cast_sign_loss,
                    reason = "a count of lines"
                )]
                return Ok(TransferStats {
                    lines: initial_backlog as u64,
                    elapsed: start.elapsed(),
                    cpu_seconds: 0.0,
                });
            }

            ensure!(Instant::now() < deadline, "{backlog} of {lines} lines are left");
            thread::sleep(SCRAPE_INTERVAL);
        }
    }

    /// Sends `lines` lines while the link is down, then restarts the agent so that none of them counts as fresh.
    /// Returns the number of lines sent.
    pub(crate) fn fill_backlog(&mut self, payload: &BenchPayload, lines: usize) -> Result<u64> {
        let sent = producer::send_plaintext(self.graphite_address(), payload, lines)?;
        self.stop()?;
        self.restart();
        self.wait_until_ready();
        Ok(sent.lines)
    }

    /// Replaces an address in the topology, which the agent reads at its next start.
    pub(crate) fn replace_address(&self, from: SocketAddr, to: SocketAddr) -> Result<()> {
        let text = fs::read_to_string(&self.topology)?.replace(&from.to_string(), &to.to_string());
        fs::write(&self.topology, text).context("the topology cannot be written")
    }

    /// Sends SIGTERM and waits for the agent to exit.
    pub(crate) fn stop(&mut self) -> Result<()> {
        let status = self.agent.terminate(STOP_TIMEOUT);
        ensure!(status.success(), "the agent ended with {status}");
        Ok(())
    }

    /// Starts it again without waiting until it is ready.
    pub(crate) fn restart(&mut self) {
        self.agent.restart();
    }

    /// Waits until it accepts lines.
    pub(crate) fn wait_until_ready(&mut self) {
        self.agent.wait_until_ready();
    }

    /// Bytes of the spool's database.
    pub(crate) fn database_bytes(&self) -> Result<f64> {
        let path = self.spool_dir.join("spool.db");
        let file = path.metadata().with_context(|| path.display().to_string())?;
        Ok(file.len() as f64)
    }

    /// The disk space of all files of the spool in bytes, including the reserve.
    pub(crate) fn spool_dir_bytes(&self) -> Result<f64> {
        let mut blocks = 0;
        for entry in self
            .spool_dir
            .read_dir()
            .with_context(|| self.spool_dir.display().to_string())?
        {
            blocks += entry?.metadata()?.blocks();
        }
        Ok((blocks * BLOCK_BYTES) as f64)
    }

    /// Its peak resident memory.
    pub(crate) fn peak_rss_mib(&self) -> Result<f64> {
        peak_rss_mib(self.process_id())
    }

    fn metric(&self, name: &str) -> f64 {
        self.agent.metrics().sum(name).unwrap_or_default()
    }
}

impl ProcessUnderTest for AgentUnderTest {
    fn graphite_address(&self) -> SocketAddr {
        self.node.graphite_address()
    }

    fn process_id(&self) -> u32 {
        self.agent.pid()
    }
}
