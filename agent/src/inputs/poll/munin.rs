//! Polls a munin-node.
//!
//! `munin-async` keeps several days of history. The agent fetches everything since the last response, so an outage
//! leaves no gap.

mod answers;
mod claimed_names;
pub(crate) mod conversation;
mod positions;
mod rates;

use std::collections::HashSet;
use std::time::Duration;

use forwarder::Rounded;
use spool::CommitError;
use tokio::time::{Instant, timeout, timeout_at};
use topology::model::{Endpoint, NameTemplate};

use self::answers::{Answers, Newest, TooMany, kept_bytes};
pub(crate) use self::claimed_names::ClaimedNames;
pub(crate) use self::conversation::{AskError, Conversation};
pub(crate) use self::positions::Positions;
use self::rates::{RateReader, UpdateRates};
use crate::ingest::intake::DEFAULT_QUEUE;
use crate::inputs::poll::{Answer, Ask, Feed, PIECE_BYTES};

/// How much history is fetched on first contact.
const FIRST_HISTORY_SECONDS: i64 = 24 * 3600;
/// Consecutive fetches overlap by this much, because `munin-async` writes the values of one run one at a time.
const OVERLAP_SECONDS: i64 = 15 * 60;
/// The timeout for a history fetch while values keep arriving. One response may cover a whole day, and an interrupted
/// response must be fetched again from the start.
const HISTORY_TIME: Duration = Duration::from_secs(30 * 60);

/// The errors that a munin-node sends instead of a plugin's output.
const PLUGIN_FAULTS: [&str; 3] = ["# Timed out", "# Bad exit", "# Unknown service"];

/// A munin-node and its polling state.
pub(crate) struct MuninNode {
    address: Endpoint,
    settings: MuninSettings,
    positions: Positions,
    claimed: ClaimedNames,
    newest: Newest,
    plugins: Plugins,
}

/// Releases the node's metric names, because a reload may assign them to another node.
impl Drop for MuninNode {
    fn drop(&mut self) {
        self.claimed.release(&self.address.to_string());
    }
}

/// The state of a node's plugins.
#[derive(Debug, Default)]
struct Plugins {
    /// The plugins that have timed out.
    slow: HashSet<String>,
    rates: UpdateRates,
    /// The plugin that is currently being queried.
    present: String,
}

/// The poll settings for a munin-node.
#[derive(Debug, Clone)]
pub(crate) struct MuninSettings {
    pub(crate) name: NameTemplate,
    /// Whether counters become rates per second.
    pub(crate) rate: bool,
    /// The timeout for all plugins together. In a history fetch, the timeout for the next value.
    pub(crate) limit: Duration,
}

/// Why a poll failed or was incomplete.
#[derive(Debug, thiserror::Error)]
enum MuninError {
    #[error(transparent)]
    Ask(#[from] AskError),
    #[error(transparent)]
    TooMany(#[from] TooMany),
    #[error("plugin `{0}` failed: {1}")]
    Plugin(String, String),
    #[error("plugin `{0}` and the plugins before it did not finish within {1}; increase `every`")]
    Slow(String, Rounded),
    #[error("the history fetch did not finish within {}", Rounded(HISTORY_TIME))]
    LongHistory,
    #[error("the spool became full during the poll")]
    SpoolFull,
    #[error("the history fetch returned no value for {0}")]
    NoValue(Rounded),
    #[error(
        "it reports the same host name `{host}` as {other}, so their metric names would collide; set `host_name` in its munin-node.conf"
    )]
    SameName { host: String, other: String },
    #[error("its metrics were not committed: {0}")]
    NotCommitted(#[from] CommitError),
}

impl Ask for MuninNode {
    async fn ask(&mut self, due_seconds: i64, context: &Feed) -> Answer {
        let result = self.fetch(due_seconds, context).await;
        if matches!(result, Err(MuninError::NotCommitted(_))) {
            // Reset deduplication, so that these values are accepted when they are fetched again.
            self.newest = Newest::default();
            self.plugins.rates = UpdateRates::default();
        }
        self.newest.forget_old(due_seconds);

        match result {
            Ok(()) => Answer::Complete,
            Err(error @ (MuninError::Plugin(..) | MuninError::Slow(..)))
                if self.newest.has_values_of(due_seconds) =>
            {
                Answer::Partial(error.to_string())
            }
            Err(error) => Answer::Failed(error.to_string()),
        }
    }
}

impl MuninNode {
    pub(crate) fn new(
        address: Endpoint,
        settings: MuninSettings,
        positions: Positions,
        claimed_names: ClaimedNames,
    ) -> Self {
        Self {
            address,
            settings,
            positions,
            claimed: claimed_names,
            newest: Newest::default(),
            plugins: Plugins::default(),
        }
    }

    /// Fetches the current values, or the history if the node keeps one.
    async fn fetch(&mut self, due_seconds: i64, context: &Feed) -> Result<(), MuninError> {
        let address = self.address.to_string();
        let time_limit = self.settings.limit;
        let deadline = Instant::now() + time_limit;

        let mut connection = match self.connect(deadline).await {
            Ok(connection) => connection,
            Err(error) => {
                self.claimed.release(&address);
                return Err(error.into());
            }
        };

        let host = name_of(&connection.host, &self.address).to_owned();
        if let Err(owner) = self.claimed.claim(&self.settings.name, &host, &address) {
            return Err(MuninError::SameName { host, other: owner });
        }

        let mut parser = Answers::new(&self.settings, &mut self.newest, due_seconds, &context.memory);
        let result = if connection.has_history {
            parser.begin(&host, "");
            let fetch =
                fetch_history(&mut connection, &mut parser, &self.positions, &address, time_limit, context);
            timeout(HISTORY_TIME, fetch).await.unwrap_or(Err(MuninError::LongHistory))
        } else {
            let query =
                self.plugins.ask_all(&mut connection, &mut parser, &self.address, due_seconds, context);
            match timeout_at(deadline, query).await {
                Ok(result) => result,
                Err(_) if context.intake.full().has(DEFAULT_QUEUE) => Err(MuninError::SpoolFull),
                Err(_) => Err(self.plugins.too_slow(time_limit)),
            }
        };

        // Store the values even after an error, because the next poll would skip them as duplicates.
        context.hand_over(parser.lines()).await.settled().await?;
        result
    }

    async fn connect(&self, deadline: Instant) -> Result<Conversation, AskError> {
        match timeout_at(deadline, Conversation::open(&self.address)).await {
            Ok(result) => result,
            Err(_) => Err(AskError::Silent(Rounded(self.settings.limit))),
        }
    }
}

/// Returns the host name to use in metric names. Falls back to the address if the node reports `localhost`.
fn name_of<'a>(host: &'a str, address: &'a Endpoint) -> &'a str {
    if host.starts_with("localhost") { &address.host } else { host }
}

impl Plugins {
    /// Queries all due plugins on all hosts, slow plugins last. A node may also report for hosts that it monitors over
    /// SNMP.
    async fn ask_all(
        &mut self,
        connection: &mut Conversation,
        parser: &mut Answers<'_>,
        address: &Endpoint,
        due_seconds: i64,
        context: &Feed,
    ) -> Result<(), MuninError> {
        self.present.clear();
        self.rates.forget_due(due_seconds);

        let mut plugins = Vec::new();
        for host in connection.hosts().await? {
            let plugin_list = connection.ask(&format!("list {host}")).await?;
            let host = name_of(&host, address);
            for plugin in plugin_list.split_whitespace().filter(|plugin| !self.rates.rests(host, plugin)) {
                parser.count(kept_bytes(host, plugin))?;
                plugins.push((host.to_owned(), plugin.to_owned()));
            }
        }
        plugins.sort_by_key(|(_, plugin)| self.slow.contains(plugin));

        let mut result = Ok(());
        for (host, plugin) in plugins {
            plugin.clone_into(&mut self.present);
            parser.begin(&host, &plugin);
            match ask_plugin(&plugin, connection, parser, context).await {
                Ok(0) => {}
                Ok(rate_seconds) => self.rates.ran(&host, &plugin, due_seconds, rate_seconds),
                // A failing plugin must not keep the others from running.
                Err(error @ MuninError::Plugin(..)) => result = Err(error),
                Err(error) => return Err(error),
            }
            parser.end()?;
        }
        result
    }

    /// Attributes the timeout to the current plugin.
    fn too_slow(&mut self, time_limit: Duration) -> MuninError {
        if self.present.is_empty() {
            return AskError::Silent(Rounded(time_limit)).into();
        }

        self.slow.insert(self.present.clone());
        MuninError::Slow(self.present.clone(), Rounded(time_limit))
    }
}

/// Queries one plugin for its configuration and values. Returns its `update_rate` in seconds, or 0.
async fn ask_plugin(
    plugin: &str,
    connection: &mut Conversation,
    parser: &mut Answers<'_>,
    context: &Feed,
) -> Result<i64, MuninError> {
    let mut rate_parser = RateReader::default();
    for command in ["config", "fetch"] {
        connection.send(&format!("{command} {plugin}")).await?;

        let mut plugin_error = None;
        while let Some(line) = connection.next().await? {
            if PLUGIN_FAULTS.contains(&line.as_str()) {
                plugin_error = Some(line.trim_start_matches("# ").to_owned());
            }
            if command == "config" {
                rate_parser.read(&line);
            }
            take(&line, parser, context).await?;
        }

        // Without the plugin's configuration, its values would get incorrect names.
        if let Some(reason) = plugin_error {
            return Err(MuninError::Plugin(plugin.to_owned(), reason));
        }

        // With `dirtyconfig`, the `config` response may already contain the values.
        if parser.has_values() {
            break;
        }
    }
    Ok(rate_parser.seconds())
}

/// Processes one response line, and commits the finished metrics once they fill a chunk.
async fn take(line: &str, parser: &mut Answers<'_>, context: &Feed) -> Result<(), MuninError> {
    parser.read(line)?;
    if parser.lines().len() >= PIECE_BYTES {
        context.commit(parser.lines()).await?;
    }
    Ok(())
}

/// Fetches everything since the saved position. A long history needs several requests.
async fn fetch_history(
    connection: &mut Conversation,
    parser: &mut Answers<'_>,
    positions: &Positions,
    address: &str,
    time_limit: Duration,
    context: &Feed,
) -> Result<(), MuninError> {
    let now = context.clock.now_seconds();
    let mut position = match positions.get(address).await {
        Some(saved_position) => saved_position.min(now) - OVERLAP_SECONDS,
        None => now - FIRST_HISTORY_SECONDS,
    };
    let mut newest_timestamp = position;

    loop {
        connection.send(&format!("spoolfetch {}", position.max(0))).await?;
        read_history_response(connection, parser, time_limit, context).await?;
        parser.end()?;
        context.commit(parser.lines()).await?;

        position = match parser.take_progress() {
            Some((earliest, latest)) => {
                newest_timestamp = newest_timestamp.max(latest);
                earliest
            }
            // The lagging graphs have no more data. Continue with the others.
            None if position < newest_timestamp => newest_timestamp,
            None => return Ok(()),
        };
        positions.set(address, position).await;
    }
}

/// Processes the response to one `spoolfetch`. Fails if no value arrives for `time_limit`.
async fn read_history_response(
    connection: &mut Conversation,
    parser: &mut Answers<'_>,
    time_limit: Duration,
    context: &Feed,
) -> Result<(), MuninError> {
    let mut deadline = Instant::now() + time_limit;
    loop {
        let Ok(result) = timeout_at(deadline, connection.next()).await else {
            return Err(MuninError::NoValue(Rounded(time_limit)));
        };
        let Some(line) = result? else { return Ok(()) };

        // The line after a graph's values may block on the spool, so it also resets the deadline.
        let had_values = parser.has_values();
        take(&line, parser, context).await?;
        if had_values != parser.has_values() || line.contains(".value") {
            deadline = Instant::now() + time_limit;
        }
    }
}
