//! Polls a munin-node.
//!
//! `munin-async` keeps several days of history. The agent fetches everything since the last response, so an outage
//! leaves no gap.

mod claimed_names;
pub mod connection;
pub(crate) mod parser;
mod positions;
mod rates;

use std::collections::HashSet;
use std::time::Duration;

use forwarder::RoundedDuration;
use spool::CommitError;
use tokio::time::{Instant, timeout, timeout_at};
use topology::model::{Endpoint, MetricNameTemplate};

pub use self::claimed_names::MuninMetricNameOwners;
pub use self::connection::MuninConnection;
pub(crate) use self::connection::MuninQueryError;
use self::parser::{LatestMuninReadings, MuninLimitError, MuninParser, entry_memory_bytes};
pub use self::positions::MuninHistoryPositions;
use self::rates::{MuninPluginSchedule, MuninUpdateRateParser};
use crate::poll::{PollIngestContext, PollOutcome, Pollable};

/// How much history is fetched on first contact.
const INITIAL_HISTORY_SECONDS: i64 = 24 * 3600;
/// Consecutive fetches overlap by this much, because `munin-async` writes the values of one run one at a time.
const FETCH_OVERLAP_SECONDS: i64 = 15 * 60;
/// The timeout for a history fetch while values keep arriving. One response may cover a whole day, and an interrupted
/// response must be fetched again from the start.
const HISTORY_FETCH_TIMEOUT: Duration = Duration::from_secs(30 * 60);

/// A history is committed in chunks of about this size.
const HISTORY_CHUNK_BYTES: usize = 256 * 1024;

/// The errors that a munin-node sends instead of a plugin's output.
const PLUGIN_ERROR_LINES: [&str; 3] = ["# Timed out", "# Bad exit", "# Unknown service"];

/// A munin-node and its polling state.
pub struct MuninNode {
    address: Endpoint,
    settings: MuninSettings,
    positions: MuninHistoryPositions,
    claimed_names: MuninMetricNameOwners,
    latest_readings: LatestMuninReadings,
    plugins: MuninPluginPollState,
}

/// Releases the node's metric names, because a reload may assign them to another node.
impl Drop for MuninNode {
    fn drop(&mut self) {
        self.claimed_names.release(&self.address.to_string());
    }
}

/// The state of a node's plugins.
#[derive(Debug, Default)]
struct MuninPluginPollState {
    /// The plugins that have timed out.
    slow_plugins: HashSet<String>,
    schedule: MuninPluginSchedule,
    /// The plugin that is currently being queried.
    current_plugin: String,
}

/// The poll settings for a munin-node.
#[derive(Debug, Clone)]
pub struct MuninSettings {
    /// Builds the metric name of each field.
    pub name_template: MetricNameTemplate,
    /// Whether counters become rates per second.
    pub converts_to_rates: bool,
    /// The host in the metric names if the node calls itself `localhost`.
    pub fallback_host: String,
    /// The timeout for all plugins together. In a history fetch, the timeout for the next value.
    pub timeout: Duration,
}

/// Why a poll failed or was incomplete.
#[derive(Debug, thiserror::Error)]
enum MuninPollError {
    #[error(transparent)]
    Query(#[from] MuninQueryError),
    #[error(transparent)]
    LimitExceeded(#[from] MuninLimitError),
    #[error("plugin `{0}` failed: {1}")]
    PluginFailed(String, String),
    #[error("plugin `{0}` and the plugins before it did not finish within {1}; increase `every`")]
    PluginTimeout(String, RoundedDuration),
    #[error("the history fetch did not finish within {}", RoundedDuration(HISTORY_FETCH_TIMEOUT))]
    HistoryTimeout,
    #[error("the history fetch returned no value for {0}")]
    HistoryStalled(RoundedDuration),
    #[error(
        "it reports the same host name `{host}` as {other}, so their metric names would collide; set `host_name` in its munin-node.conf"
    )]
    DuplicateHostName { host: String, other: String },
    #[error("its metrics were not committed: {0}")]
    NotCommitted(#[from] CommitError),
}

impl Pollable for MuninNode {
    async fn poll_metrics(&mut self, due_seconds: i64, context: &PollIngestContext) -> PollOutcome {
        let result = self.fetch_and_ingest_values(due_seconds, context).await;
        self.latest_readings.remove_expired(due_seconds);

        match result {
            Ok(()) => PollOutcome::Complete,
            Err(error @ (MuninPollError::PluginFailed(..) | MuninPollError::PluginTimeout(..)))
                if self.latest_readings.has_values_since(due_seconds) =>
            {
                PollOutcome::Partial(error.to_string())
            }
            Err(error) => PollOutcome::Failed(error.to_string()),
        }
    }

    fn restore_state(&mut self, state: &[u8]) {
        self.latest_readings = LatestMuninReadings::decode(state);
    }
}

impl MuninNode {
    /// Creates a client for the munin-node at `address`. It connects at each poll.
    pub fn new(
        address: Endpoint,
        settings: MuninSettings,
        positions: MuninHistoryPositions,
        claimed_names: MuninMetricNameOwners,
    ) -> Self {
        Self {
            address,
            settings,
            positions,
            claimed_names,
            latest_readings: LatestMuninReadings::default(),
            plugins: MuninPluginPollState::default(),
        }
    }

    /// Fetches the current values, or the history if the node keeps one.
    async fn fetch_and_ingest_values(
        &mut self,
        due_seconds: i64,
        context: &PollIngestContext,
    ) -> Result<(), MuninPollError> {
        let address = self.address.to_string();
        let time_limit = self.settings.timeout;
        let deadline = Instant::now() + time_limit;

        let mut connection = match self.connect(deadline).await {
            Ok(connection) => connection,
            Err(error) => {
                self.claimed_names.release(&address);
                return Err(error.into());
            }
        };

        let host = self.settings.metric_host_name(&connection.host).to_owned();
        if let Err(owner) = self
            .claimed_names
            .claim(&self.settings.name_template, &host, &address)
        {
            return Err(MuninPollError::DuplicateHostName { host, other: owner });
        }

        let earlier_state = (self.latest_readings.clone(), self.plugins.schedule.clone());
        let mut parser =
            MuninParser::new(&self.settings, &mut self.latest_readings, due_seconds, &context.memory);
        let mut result = if connection.has_history {
            parser.begin_plugin(&host, "");
            let fetch = fetch_and_ingest_history(
                &mut connection,
                &mut parser,
                &self.positions,
                &address,
                time_limit,
                context,
            );
            timeout(HISTORY_FETCH_TIMEOUT, fetch)
                .await
                .unwrap_or(Err(MuninPollError::HistoryTimeout))
        } else {
            let query = self
                .plugins
                .query_all(&mut connection, &mut parser, &self.settings, due_seconds);
            match timeout_at(deadline, query).await {
                Ok(result) => result,
                Err(_) => Err(self.plugins.blame_timeout_on_plugin(time_limit)),
            }
        };

        // A faulty plugin must not silence the others for good, and the next fetch of a history supplies its rest.
        let mut is_stored = match result {
            Ok(()) | Err(MuninPollError::PluginFailed(..) | MuninPollError::PluginTimeout(..)) => true,
            Err(MuninPollError::NotCommitted(_)) => false,
            Err(_) => connection.has_history,
        };
        if is_stored && let Err(error) = commit_finished_lines(&mut parser, context).await {
            is_stored = false;
            result = Err(error.into());
        }

        // Otherwise the next poll would skip these values as duplicates.
        if !is_stored {
            (self.latest_readings, self.plugins.schedule) = earlier_state;
        }
        result
    }

    async fn connect(&self, deadline: Instant) -> Result<MuninConnection, MuninQueryError> {
        match timeout_at(deadline, MuninConnection::open(&self.address)).await {
            Ok(result) => result,
            Err(_) => Err(MuninQueryError::Timeout(RoundedDuration(self.settings.timeout))),
        }
    }
}

impl MuninSettings {
    /// The host in the metric names of a node that reports `host`.
    fn metric_host_name<'a>(&'a self, host: &'a str) -> &'a str {
        if host.starts_with("localhost") {
            &self.fallback_host
        } else {
            host
        }
    }
}

impl MuninPluginPollState {
    /// Queries all due plugins on all hosts, slow plugins last. A node may also report for hosts that it monitors over
    /// SNMP.
    async fn query_all(
        &mut self,
        connection: &mut MuninConnection,
        parser: &mut MuninParser<'_>,
        settings: &MuninSettings,
        due_seconds: i64,
    ) -> Result<(), MuninPollError> {
        self.current_plugin.clear();
        self.schedule.forget_expired_runs(due_seconds);

        let mut plugins = Vec::new();
        for host in connection.query_hosts().await? {
            let plugin_list = connection.query(&format!("list {host}")).await?;
            let host = settings.metric_host_name(&host);
            for plugin in plugin_list
                .split_whitespace()
                .filter(|plugin| !self.schedule.has_run_recently(host, plugin))
            {
                parser.reserve_memory(entry_memory_bytes(host, plugin))?;
                plugins.push((host.to_owned(), plugin.to_owned()));
            }
        }
        plugins.sort_by_key(|(_, plugin)| self.slow_plugins.contains(plugin));

        let mut result = Ok(());
        for (host, plugin) in plugins {
            plugin.clone_into(&mut self.current_plugin);
            parser.begin_plugin(&host, &plugin);
            match query_values_and_update_rate(&plugin, connection, parser).await {
                Ok(0) => {}
                Ok(rate_seconds) => self.schedule.record_run(&host, &plugin, due_seconds, rate_seconds),
                // A failing plugin must not keep the others from running.
                Err(error @ MuninPollError::PluginFailed(..)) => result = Err(error),
                Err(error) => return Err(error),
            }
            parser.finish_graph()?;
        }
        result
    }

    /// Attributes the timeout to the current plugin.
    fn blame_timeout_on_plugin(&mut self, time_limit: Duration) -> MuninPollError {
        if self.current_plugin.is_empty() {
            return MuninQueryError::Timeout(RoundedDuration(time_limit)).into();
        }

        self.slow_plugins.insert(self.current_plugin.clone());
        MuninPollError::PluginTimeout(self.current_plugin.clone(), RoundedDuration(time_limit))
    }
}

/// Queries one plugin for its configuration and values. Returns its `update_rate` in seconds, or 0.
async fn query_values_and_update_rate(
    plugin: &str,
    connection: &mut MuninConnection,
    parser: &mut MuninParser<'_>,
) -> Result<i64, MuninPollError> {
    let mut rate_parser = MuninUpdateRateParser::default();
    for command in ["config", "fetch"] {
        connection.send_command(&format!("{command} {plugin}")).await?;

        let mut plugin_error = None;
        while let Some(line) = connection.next_response_line().await? {
            if PLUGIN_ERROR_LINES.contains(&line.as_str()) {
                plugin_error = Some(line.trim_start_matches("# ").to_owned());
            }
            if command == "config" {
                rate_parser.parse_line(&line);
            }
            parser.parse_line(&line)?;
        }

        // Without the plugin's configuration, its values would get incorrect names.
        if let Some(reason) = plugin_error {
            return Err(MuninPollError::PluginFailed(plugin.to_owned(), reason));
        }

        // With `dirtyconfig`, the `config` response may already contain the values.
        if parser.current_graph_has_values() {
            break;
        }
    }
    Ok(rate_parser.interval_seconds())
}

/// Commits the finished lines in one transaction.
async fn commit_finished_lines(
    parser: &mut MuninParser<'_>,
    context: &PollIngestContext,
) -> Result<(), CommitError> {
    if parser.lines_mut().is_empty() {
        return Ok(());
    }

    // The parser keeps the lines until the end, so that a timeout does not lose them.
    let lines = parser.lines_mut().clone().into();
    context
        .commit(parser.due_seconds(), lines, || parser.encode_readings())
        .await?;
    parser.lines_mut().clear();
    Ok(())
}

/// Fetches everything since the saved position. A long history needs several requests.
///
/// A response may advance the graphs unevenly. If `cpu` reaches 10:00 and `load` 11:00, the next request starts at
/// 10:00, so that `cpu` has no gap, and the parser skips the repeated values of `load`. If that brings nothing new,
/// the position jumps to 11:00. The fetch ends when a request from the newest timestamp brings nothing new.
async fn fetch_and_ingest_history(
    connection: &mut MuninConnection,
    parser: &mut MuninParser<'_>,
    positions: &MuninHistoryPositions,
    address: &str,
    time_limit: Duration,
    context: &PollIngestContext,
) -> Result<(), MuninPollError> {
    let now = context.clock.now_seconds();
    let mut position = match positions.get(address).await {
        Some(saved_position) => saved_position.min(now) - FETCH_OVERLAP_SECONDS,
        None => now - INITIAL_HISTORY_SECONDS,
    };
    let mut newest_timestamp = position;

    loop {
        connection
            .send_command(&format!("spoolfetch {}", position.max(0)))
            .await?;
        read_history_response(connection, parser, time_limit, context).await?;
        parser.finish_graph()?;
        commit_finished_lines(parser, context).await?;

        position = match parser.take_latest_timestamp_range() {
            Some((earliest, latest)) => {
                newest_timestamp = newest_timestamp.max(latest);
                earliest
            }
            // The lagging graphs have no more data. Continue with the others.
            None if position < newest_timestamp => newest_timestamp,
            None => return Ok(()),
        };
        positions.set_and_save(address, position).await;
    }
}

/// Processes the response to one `spoolfetch`. Fails if no value arrives for `time_limit`.
async fn read_history_response(
    connection: &mut MuninConnection,
    parser: &mut MuninParser<'_>,
    time_limit: Duration,
    context: &PollIngestContext,
) -> Result<(), MuninPollError> {
    let mut deadline = Instant::now() + time_limit;
    loop {
        let Ok(result) = timeout_at(deadline, connection.next_response_line()).await else {
            return Err(MuninPollError::HistoryStalled(RoundedDuration(time_limit)));
        };
        let Some(line) = result? else { return Ok(()) };

        // The line after a graph's values may block on the spool, so it also resets the deadline.
        let had_values = parser.current_graph_has_values();
        parser.parse_line(&line)?;
        if parser.lines_mut().len() >= HISTORY_CHUNK_BYTES {
            commit_finished_lines(parser, context).await?;
        }
        if had_values != parser.current_graph_has_values() || line.contains(".value") {
            deadline = Instant::now() + time_limit;
        }
    }
}
