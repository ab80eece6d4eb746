//! Asks a munin-node.
//!
//! `munin-async` keeps the values of the last days. The agent asks it for everything since the last answer, so an outage
//! leaves no gap.

mod answers;
mod claimed_names;
mod conversation;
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
use crate::ingest::poll::{Answer, Ask, Feed, PIECE_BYTES};
use crate::spool::CommitError;

/// At the first contact, the agent fetches the history of this time.
const FIRST_HISTORY_SECONDS: i64 = 24 * 3600;
/// `munin-async` writes the values of one round one after the other. So the agent asks again for this much.
const OVERLAP_SECONDS: i64 = 15 * 60;
/// A history may take this long while values come. One answer may hold a whole day, and the agent fetches a cut answer
/// again from its start.
const HISTORY_TIME: Duration = Duration::from_secs(30 * 60);

/// A munin-node says this in place of a plugin's answer.
const PLUGIN_FAULTS: [&str; 3] = ["# Timed out", "# Bad exit", "# Unknown service"];

/// A munin-node, and what the agent knows of it.
pub(crate) struct MuninNode {
    address: Endpoint,
    settings: MuninSettings,
    positions: Positions,
    claimed: ClaimedNames,
    newest: Newest,
    plugins: Plugins,
}

/// A reload may give the names of this node to another one.
impl Drop for MuninNode {
    fn drop(&mut self) {
        self.claimed.release(&self.address.to_string());
    }
}

/// The plugins of a node, as far as the agent knows them.
#[derive(Debug, Default)]
struct Plugins {
    /// The plugins that took too long.
    slow: HashSet<String>,
    rates: UpdateRates,
    /// The one that is being asked.
    present: String,
}

/// How the agent treats the values of a munin-node.
#[derive(Debug, Clone)]
pub(crate) struct MuninSettings {
    pub(crate) name: NameTemplate,
    /// Whether counters become rates per second.
    pub(crate) rate: bool,
    /// The time for all plugins together. In a history, the longest wait for the next value.
    pub(crate) limit: Duration,
}

/// Why a question brought no metrics, or not all.
#[derive(Debug, thiserror::Error)]
enum MuninError {
    #[error(transparent)]
    Ask(#[from] AskError),
    #[error(transparent)]
    TooMany(#[from] TooMany),
    #[error("its plugin `{0}` fails: {1}")]
    Plugin(String, String),
    #[error(
        "its plugin `{0}` did not answer within {1}, together with those before it; ask less often with `every`"
    )]
    Slow(String, Rounded),
    #[error("its history did not end within {}", Rounded(HISTORY_TIME))]
    LongHistory,
    #[error("the spool became full during the poll")]
    SpoolFull,
    #[error("its history goes on without a value for {0}")]
    NoValue(Rounded),
    #[error(
        "it calls itself `{host}`, and so does {other}, so their metrics would have the same names; set `host_name` in its munin-node.conf"
    )]
    SameName { host: String, other: String },
    #[error("its metrics were not committed: {0}")]
    NotCommitted(#[from] CommitError),
}

impl Ask for MuninNode {
    async fn ask(&mut self, due_seconds: i64, feed: &Feed) -> Answer {
        let asked = self.fetch(due_seconds, feed).await;
        if matches!(asked, Err(MuninError::NotCommitted(_))) {
            // The agent has to take these values when they come again.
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

    /// Fetches the present values, or the history if the node keeps one.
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
        // After an error, too: the agent leaves these values out when they come again.
        feed.hand_over(answers.lines()).await.settled().await?;
        asked
    }
}

/// The host's name for its metrics. A host that nobody has named calls itself `localhost`.
fn name_of<'a>(host: &'a str, address: &'a Endpoint) -> &'a str {
    if host.starts_with("localhost") { &address.host } else { host }
}

impl Plugins {
    /// Asks every plugin of every host that is due, the slow ones last. A node may also speak for hosts that it watches over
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

    /// Blames the present plugin for the end of the `limit`.
    fn too_slow(&mut self, limit: Duration) -> MuninError {
        if self.present.is_empty() {
            return AskError::Silent(Rounded(limit)).into();
        }
        self.slow.insert(self.present.clone());
        MuninError::Slow(self.present.clone(), Rounded(limit))
    }
}

/// Asks one plugin for its settings and values. Returns its `update_rate` in seconds, or 0.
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
        // Without its settings, its values would get wrong names.
        if let Some(fault) = fault {
            return Err(MuninError::Plugin(plugin.to_owned(), fault));
        }
        // With `dirtyconfig`, the answer to `config` may have the values.
        if answers.has_values() {
            break;
        }
    }
    Ok(rate.seconds())
}

/// Reads a line of an answer, and commits the finished metrics once there are enough.
async fn take(line: &str, answers: &mut Answers<'_>, feed: &Feed) -> Result<(), MuninError> {
    answers.read(line)?;
    if answers.lines().len() >= PIECE_BYTES {
        feed.commit(answers.lines()).await?;
    }
    Ok(())
}

/// Fetches everything since the last answer. A long history takes several answers.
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
            // The line behind the values of a graph may have to wait for the spool.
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
            // The graphs that are behind have ended, and the others go on.
            None if since < newest => newest,
            None => return Ok(()),
        };
        positions.set(address, since).await;
    }
}
