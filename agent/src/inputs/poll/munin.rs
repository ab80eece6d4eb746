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
use tokio::time::{Instant, timeout, timeout_at};
use topology::model::{Endpoint, NameTemplate};

use self::answers::{Answers, Newest, TooMany, kept_bytes};
pub(crate) use self::claimed_names::ClaimedNames;
pub(crate) use self::conversation::{AskError, Conversation};
pub(crate) use self::positions::Positions;
use self::rates::{RateReader, UpdateRates};
use crate::ingest::intake::DEFAULT_QUEUE;
use crate::inputs::poll::{Answer, Ask, Feed, PIECE_BYTES};
use spool::CommitError;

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
    async fn ask(&mut self, due_seconds: i64, feed: &Feed) -> Answer {
        let asked = self.fetch(due_seconds, feed).await;
        if matches!(asked, Err(MuninError::NotCommitted(_))) {
            // Reset deduplication, so that these values are accepted when they are fetched again.
            self.newest = Newest::default();
            self.plugins.rates = UpdateRates::default();
        }
        self.newest.forget_old(due_seconds);
        match asked {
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
        claimed: ClaimedNames,
    ) -> Self {
        Self { address, settings, positions, claimed, newest: Newest::default(), plugins: Plugins::default() }
    }

    /// Fetches the current values, or the history if the node keeps one.
    async fn fetch(&mut self, due_seconds: i64, feed: &Feed) -> Result<(), MuninError> {
        let (address, limit) = (self.address.to_string(), self.settings.limit);
        let (deadline, silent) = (Instant::now() + limit, AskError::Silent(Rounded(limit)));
        let opened = timeout_at(deadline, Conversation::open(&self.address)).await;
        let mut node = opened.unwrap_or(Err(silent)).inspect_err(|_| self.claimed.release(&address))?;
        let host = name_of(&node.host, &self.address).to_owned();
        if let Err(other) = self.claimed.claim(&self.settings.name, &host, &address) {
            return Err(MuninError::SameName { host, other });
        }
        let mut answers = Answers::new(&self.settings, &mut self.newest, due_seconds, &feed.memory);
        let asked = if node.has_history {
            answers.begin(&host, "");
            let fetched = fetch_history(&mut node, &mut answers, (&self.positions, &address), limit, feed);
            timeout(HISTORY_TIME, fetched).await.unwrap_or(Err(MuninError::LongHistory))
        } else {
            let asked = self.plugins.ask_all(&mut node, &mut answers, (&self.address, due_seconds), feed);
            match timeout_at(deadline, asked).await {
                Ok(asked) => asked,
                Err(_) if feed.intake.full().has(DEFAULT_QUEUE) => Err(MuninError::SpoolFull),
                Err(_) => Err(self.plugins.too_slow(limit)),
            }
        };
        // Store the values even after an error, because the next poll would skip them as duplicates.
        feed.hand_over(answers.lines()).await.settled().await?;
        asked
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
        node: &mut Conversation,
        answers: &mut Answers<'_>,
        (address, due_seconds): (&Endpoint, i64),
        feed: &Feed,
    ) -> Result<(), MuninError> {
        self.present.clear();
        self.rates.forget_due(due_seconds);
        let (mut plugins, mut failed) = (Vec::new(), Ok(()));
        for host in node.hosts().await? {
            let listed = node.ask(&format!("list {host}")).await?;
            let host = name_of(&host, address);
            for plugin in listed.split_whitespace().filter(|plugin| !self.rates.rests(host, plugin)) {
                answers.count(kept_bytes(host, plugin))?;
                plugins.push((host.to_owned(), plugin.to_owned()));
            }
        }
        plugins.sort_by_key(|(_, plugin)| self.slow.contains(plugin));
        for (host, plugin) in plugins {
            plugin.clone_into(&mut self.present);
            answers.begin(&host, &plugin);
            match ask_plugin(&plugin, node, answers, feed).await {
                Ok(0) => {}
                Ok(rate_seconds) => self.rates.ran(&host, &plugin, due_seconds, rate_seconds),
                Err(fault @ MuninError::Plugin(..)) => failed = Err(fault),
                Err(error) => return Err(error),
            }
            answers.end()?;
        }
        failed
    }

    /// Attributes the timeout to the current plugin.
    fn too_slow(&mut self, limit: Duration) -> MuninError {
        if self.present.is_empty() {
            return AskError::Silent(Rounded(limit)).into();
        }
        self.slow.insert(self.present.clone());
        MuninError::Slow(self.present.clone(), Rounded(limit))
    }
}

/// Queries one plugin for its configuration and values. Returns its `update_rate` in seconds, or 0.
async fn ask_plugin(
    plugin: &str,
    node: &mut Conversation,
    answers: &mut Answers<'_>,
    feed: &Feed,
) -> Result<i64, MuninError> {
    let mut rate = RateReader::default();
    for command in ["config", "fetch"] {
        node.send(&format!("{command} {plugin}")).await?;
        let mut fault = None;
        while let Some(line) = node.next().await? {
            if PLUGIN_FAULTS.contains(&&*line) {
                fault = Some(line[2..].to_owned());
            }
            if command == "config" {
                rate.read(&line);
            }
            take(&line, answers, feed).await?;
        }
        // Without the plugin's configuration, its values would get incorrect names.
        if let Some(fault) = fault {
            return Err(MuninError::Plugin(plugin.to_owned(), fault));
        }
        // With `dirtyconfig`, the `config` response may already contain the values.
        if answers.has_values() {
            break;
        }
    }
    Ok(rate.seconds())
}

/// Processes one response line, and commits the finished metrics once they fill a chunk.
async fn take(line: &str, answers: &mut Answers<'_>, feed: &Feed) -> Result<(), MuninError> {
    answers.read(line)?;
    if answers.lines().len() >= PIECE_BYTES {
        feed.commit(answers.lines()).await?;
    }
    Ok(())
}

/// Fetches everything since the saved position. A long history needs several requests.
async fn fetch_history(
    node: &mut Conversation,
    answers: &mut Answers<'_>,
    (positions, address): (&Positions, &str),
    limit: Duration,
    feed: &Feed,
) -> Result<(), MuninError> {
    let now = feed.clock.now_seconds();
    let known = positions.get(address).await;
    let mut since = known.map_or(now - FIRST_HISTORY_SECONDS, |known| known.min(now) - OVERLAP_SECONDS);
    let mut newest = since;
    loop {
        node.send(&format!("spoolfetch {}", since.max(0))).await?;
        let mut deadline = Instant::now() + limit;
        let no_value = |_| MuninError::NoValue(Rounded(limit));
        while let Some(line) = timeout_at(deadline, node.next()).await.map_err(no_value)?? {
            // The line after a graph's values may block on the spool, so it also resets the deadline.
            let had_values = answers.has_values();
            take(&line, answers, feed).await?;
            if had_values != answers.has_values() || line.contains(".value") {
                deadline = Instant::now() + limit;
            }
        }
        answers.end()?;
        feed.commit(answers.lines()).await?;
        since = match answers.take_progress() {
            Some((earliest, latest)) => {
                newest = newest.max(latest);
                earliest
            }
            // The lagging graphs have no more data. Continue with the others.
            None if since < newest => newest,
            None => return Ok(()),
        };
        positions.set(address, since).await;
    }
}
