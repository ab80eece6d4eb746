//! The database restarts and replays of a writer, and the file that keeps them across its own restarts.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use files::state_file::{self, UnreadableFile};
use forwarder::{DatabaseTag, LogThrottle, TimeRange, WallTime};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

use super::ReplayManager;
use super::message::is_zero;
use crate::timeouts::SAVE_INTERVAL;

/// The file in the spool directory that contains the [`DatabaseRecoveryHistory`].
const STATE_FILE: &str = "restarts.json";
/// carbon's limit on new series is worth an alert only if it keeps the replay waiting for this long.
const MAX_UNREPORTED_THROTTLING: Duration = Duration::from_secs(15 * 60);

/// A writer's record of deliveries, restarts and replays. All times are on the writer's clock.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DatabaseRecoveryHistory {
    /// Whether `delivered_ms` is exact.
    pub(super) has_stopped_cleanly: bool,
    /// The latest delivery that is neither safe nor covered by a break, by link and server.
    pub(super) delivered_ms: BTreeMap<String, BTreeMap<String, WallTime>>,
    /// By remote write link, the time from which on its deliveries are not known to be safe.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) unsafe_since_ms: BTreeMap<String, WallTime>,
    /// For a consumer: when it last wrote a batch of each holder.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) held_by_ms: BTreeMap<Holder, WallTime>,
    /// By agent name.
    pub(super) agent_spools: BTreeMap<String, AgentSpoolTimes>,
    /// By link, the timestamp of the latest report of a loss that has a replay. This is on carbon's clock.
    #[serde(rename = "last_overflow_reports", skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) last_replayed_reports: BTreeMap<String, i64>,
    /// Newest first.
    pub restarts: Vec<GraphiteRestartRecord>,
    /// Newest first.
    pub replays: Vec<ReplayRequestProgress>,
}

/// The node that keeps a copy of a written metric, and can therefore replay it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Holder {
    /// The metric has no copy.
    #[serde(rename = "")]
    Nobody,
    /// Only the links of this consumer, which has several databases.
    #[serde(rename = ":links")]
    OwnLinks,
    /// A site, or this consumer with its own copies.
    #[serde(untagged)]
    Node(String),
}

/// The spool that an agent is using.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct AgentSpoolTimes {
    /// Identifies the spool. This time is on the agent's clock.
    pub(super) created_ms: Option<WallTime>,
    /// When it was seen to replace another spool. It holds none of the earlier deliveries.
    pub(super) replaced_ms: Option<WallTime>,
}

/// A break in the contact with a Graphite server, which may have restarted and lost its cache. Further breaks before the
/// replay has finished extend the entry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GraphiteRestartRecord {
    /// The link that writes to the server. `None` for drops that carbon has counted, whoever sent the metrics.
    #[serde(with = "empty_as_none")]
    pub link: Option<String>,
    /// The server's address.
    pub server: String,
    /// How the contact broke.
    #[serde(default)]
    pub cause: ContactBreakCause,
    /// When this node noticed the break.
    pub detected_ms: WallTime,
    /// The start of the deliveries that may be lost.
    pub first_ms: WallTime,
    /// Their end.
    pub last_ms: WallTime,
    /// How far the recovery has come.
    pub state: RestartRecoveryState,
    /// Whether the loss may still be going on, so that a replay would be lost too.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub is_ongoing: bool,
    /// Whether the topology provides for an automatic replay. If not, the restart is only listed.
    pub expects_replay: bool,
    /// The ID of its replay.
    pub replay: Option<u32>,
    /// When it became replayed or unverified.
    pub ended_ms: Option<WallTime>,
    /// Why it is unverified, or will be once its replay has finished.
    pub reason: Option<String>,
    /// When its sources finished their replay.
    #[serde(skip)]
    pub replay_delivered_ms: Option<WallTime>,
}

/// The JSON has an empty string for a missing link.
mod empty_as_none {
    use serde::{Deserialize as _, Deserializer, Serializer};

    pub(super) fn serialize<S: Serializer>(text: &Option<String>, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(text.as_deref().unwrap_or_default())
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Option<String>, D::Error> {
        Ok(Some(String::deserialize(deserializer)?).filter(|text| !text.is_empty()))
    }
}

impl GraphiteRestartRecord {
    /// Whether it concerns the deliveries of `link`.
    pub fn is_on(&self, link: &str) -> bool {
        self.link.as_deref() == Some(link)
    }

    /// Whether its replay has been delivered, and no report has confirmed yet that it was stored.
    pub fn awaits_next_report(&self) -> bool {
        self.state == RestartRecoveryState::Replaying && self.replay_delivered_ms.is_some()
    }

    pub(super) fn new(
        link: Option<&str>,
        server: &str,
        cause: ContactBreakCause,
        range: TimeRange,
        now: WallTime,
    ) -> Self {
        Self {
            link: link.map(str::to_owned),
            server: server.to_owned(),
            cause,
            detected_ms: now,
            first_ms: range.first,
            last_ms: range.last,
            state: RestartRecoveryState::Waiting,
            is_ongoing: false,
            expects_replay: false,
            replay: None,
            ended_ms: None,
            reason: None,
            replay_delivered_ms: None,
        }
    }

    pub(super) fn mark_unverified(&mut self, reason: String, now: WallTime) {
        tracing::info!(
            link = self.link,
            server = self.server,
            reason,
            "{} {}, because {}; the latest deliveries are unverified",
            self.cause.database(),
            self.cause.describe_effect(),
            self.cause.describe()
        );

        self.state = RestartRecoveryState::Unverified;
        self.reason = Some(reason);
        self.ended_ms = Some(now);
    }
}

/// Why a writer has lost contact with a Graphite server.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ContactBreakCause {
    /// A connection to the server failed.
    ConnectionLost,
    /// This node was stopped, and could not watch the server.
    WriterStopped,
    /// This node crashed, and could not watch the server.
    WriterCrashed,
    /// A reload replaced the link.
    LinkReplaced,
    /// The database has a new address, at which it may lack the latest deliveries.
    Moved,
    /// carbon has reported that its cache overflowed, which is repaired like a break.
    CacheOverflow,
    /// A carbon behind a relay has stopped reporting.
    ReportsStopped,
    /// A carbon behind a relay has skipped a report, as after a restart.
    ReportMissing,
    /// A relay has counted drops.
    RelayDrops,
    /// carbon has dropped the points of series whose files it may not create yet.
    CreatesThrottled,
    /// carbon has counted write errors, and would drop a replay too until its files or its disk are fixed.
    CarbonDrops,
    /// go-carbon has discarded points that are too old for a compressed file. No replay can repair that.
    LatePointsDiscarded,
    /// VictoriaMetrics has started since the last delivery.
    Restarted,
    /// This node has lost its record of the earlier breaks.
    HistoryUnreadable,
    /// The record is from another release.
    #[default]
    #[serde(other)]
    Unknown,
}

impl ContactBreakCause {
    /// The cause, as a clause for a message.
    pub fn describe(self) -> &'static str {
        match self {
            Self::ConnectionLost => "a connection failed",
            Self::WriterStopped => "this node was stopped and could not watch it",
            Self::WriterCrashed => "this node crashed and could not watch it",
            Self::LinkReplaced => "the link that watched it was replaced",
            Self::Moved => "the link now leads to another address",
            Self::CacheOverflow => "its cache was full",
            Self::CreatesThrottled => "it limits the creation of files",
            Self::ReportsStopped => "its own reports stopped, while a relay kept accepting metrics",
            Self::ReportMissing => "its own reports have a gap",
            Self::RelayDrops => "the relay could not forward them",
            Self::CarbonDrops | Self::LatePointsDiscarded => "it has counted drops",
            Self::Restarted => "it has restarted",
            Self::HistoryUnreadable => "this node could not read its record of earlier breaks",
            Self::Unknown => "contact was lost",
        }
    }

    /// The effect on the metrics, as a phrase that follows the name of the server.
    pub fn describe_effect(self) -> &'static str {
        match self {
            Self::CacheOverflow
            | Self::CreatesThrottled
            | Self::RelayDrops
            | Self::CarbonDrops
            | Self::LatePointsDiscarded => "dropped metrics",
            Self::Moved => "was replaced",
            Self::ReportsStopped | Self::ReportMissing | Self::HistoryUnreadable => "may have lost metrics",
            _ => "may have lost its cache",
        }
    }

    /// The kind of database that is affected.
    pub fn database(self) -> &'static str {
        match self {
            Self::Restarted => "VictoriaMetrics",
            Self::Moved | Self::HistoryUnreadable => "database",
            _ => "Graphite",
        }
    }

    /// Whether the reports of carbon or a relay show the loss, which gets a replay once it has ended.
    pub fn is_reported(self) -> bool {
        matches!(self, Self::CacheOverflow | Self::CreatesThrottled | Self::RelayDrops)
            || self.is_gap_in_reports()
    }

    pub(super) fn is_gap_in_reports(self) -> bool {
        matches!(self, Self::ReportsStopped | Self::ReportMissing)
    }

    /// Whether it is certain that the database lacks metrics, or has another process.
    pub(super) fn proves_loss(self) -> bool {
        self.is_reported() || matches!(self, Self::Restarted | Self::Moved)
    }
}

/// How far the recovery from a break in contact has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, strum::Display)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum RestartRecoveryState {
    /// The replay has yet to be requested.
    Waiting,
    /// The sources are sending the range again.
    Replaying,
    /// Every source has delivered the whole range.
    Replayed,
    /// Part of the range could not be replayed, so Graphite may have a gap.
    Unverified,
}

impl RestartRecoveryState {
    /// Whether the recovery is still in progress.
    pub fn is_pending(self) -> bool {
        matches!(self, Self::Waiting | Self::Replaying)
    }
}

/// A replay of the deliveries from `first_ms` to `last_ms`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplayRequestProgress {
    /// Identifies the request in replies and progress reports.
    pub id: u32,
    /// The link whose server has restarted. `None` if an operator started the replay.
    pub link: Option<String>,
    /// When the replay was requested.
    pub started_ms: WallTime,
    pub(crate) first_ms: WallTime,
    pub(crate) last_ms: WallTime,
    /// The number of unfinished replays that this replay has replaced after another break.
    pub failed_attempts: u32,
    /// Whether nothing has shown that the server has lost anything.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub(super) is_precaution: bool,
    /// Whether the server is being probed for such evidence. The own copies of a competing consumer wait for it.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub(super) awaits_evidence: bool,
    /// Whether an operator has requested it from all sites. `sources` omits those that hold nothing of the range.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub(super) is_for_all_sites: bool,
    /// The only database that gets the replay, if an operator has selected one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) database: Option<DatabaseTag>,
    /// The progress of each backlog that must take part.
    pub sources: Vec<ReplaySourceProgress>,
}

impl ReplayRequestProgress {
    /// Whether any source has yet to finish.
    pub fn is_pending(&self) -> bool {
        self.sources.iter().any(|source| source.state.is_pending())
    }
}

/// One backlog's part of a replay.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplaySourceProgress {
    /// The agent that holds the batches.
    pub agent: String,
    /// The name of its backlog.
    pub backlog: String,
    /// How far the agent has come.
    pub state: ReplaySourceState,
    /// The number of metrics that it replays.
    pub metrics: u64,
    /// The number of metrics that it has yet to deliver.
    pub remaining: u64,
    /// The number of metrics that the readers have rejected.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub rejected: u64,
    /// Set if the source covers only the deliveries after this time.
    pub covered_since_ms: Option<WallTime>,
    /// When `remaining` last fell.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub progressed_ms: Option<WallTime>,
}

/// How far one source of a replay has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ReplaySourceState {
    /// The source has not reported on the request yet.
    Requested,
    /// The source is sending the range.
    Sending,
    /// The source has delivered the whole range.
    Done,
    /// Done, but the spool did not cover the whole range, or the readers rejected some metrics.
    Partial,
    /// The source cannot replay.
    Unsupported,
    /// The request expired before the source had finished.
    Expired,
}

impl ReplaySourceState {
    /// Whether the source has yet to finish.
    pub fn is_pending(self) -> bool {
        matches!(self, Self::Requested | Self::Sending)
    }
}

impl ReplaySourceProgress {
    /// The state, as a phrase that follows the agent's name.
    pub fn describe(&self) -> &'static str {
        match self.state {
            ReplaySourceState::Requested => "has not responded yet",
            ReplaySourceState::Sending => "is replaying",
            ReplaySourceState::Done => "has replayed the whole range",
            ReplaySourceState::Partial if self.covered_since_ms.is_none() => {
                "has replayed metrics that the consumers rejected"
            }
            ReplaySourceState::Partial => {
                "no longer held the whole range, or gave way to the replays of later breaks"
            }
            ReplaySourceState::Unsupported => {
                "cannot replay: that needs 'hold' and, behind a broker, end-to-end acknowledgements"
            }
            ReplaySourceState::Expired => "was removed, or did not finish before newer requests",
        }
    }
}

impl DatabaseRecoveryHistory {
    /// Loads the file in `dir` at startup.
    pub fn load(dir: &Path) -> Result<Self, UnreadableFile> {
        state_file::load(&dir.join(STATE_FILE), "the latest deliveries are replayed, and count as unverified")
    }

    /// Reads the file in `dir` for a command.
    pub fn read(dir: &Path) -> anyhow::Result<Self> {
        let path = dir.join(STATE_FILE);
        state_file::read_json(&path).with_context(|| format!("cannot read {}", path.display()))
    }

    /// Whether new series are being dropped or replayed, and that has not lasted for long.
    pub fn is_repairing_new_series(&self, now: WallTime) -> bool {
        self.restarts.iter().any(|restart| {
            restart.cause == ContactBreakCause::CreatesThrottled
                && restart.state.is_pending()
                && !(restart.is_ongoing && now.since(restart.detected_ms) >= MAX_UNREPORTED_THROTTLING)
        })
    }

    /// Whether the reported losses that cover both ends of `range`, and all in between, need no further attention. That
    /// is the case once they are replayed, and from the start for a gap in carbon's reports, which is their cause.
    pub fn accounts_for_drops(&self, range: TimeRange) -> bool {
        let mut covers_start = false;
        let mut covers_end = false;
        for restart in &self.restarts {
            if !restart.cause.is_reported() || restart.last_ms < range.first.min(range.last) {
                continue;
            }

            let is_being_repaired = restart.cause.is_gap_in_reports() && restart.state.is_pending();
            if !is_being_repaired && !self.is_replayed_since(restart, range.first) {
                return false;
            }
            covers_start |= restart.first_ms <= range.first;
            covers_end |= restart.last_ms >= range.last;
        }
        covers_start && covers_end
    }

    /// Whether the deliveries of `restart` were replayed, at least those since `time`. A replay also reaches back for what
    /// was in carbon's cache, and the sites may not have held that much.
    fn is_replayed_since(&self, restart: &GraphiteRestartRecord, time: WallTime) -> bool {
        if restart.state == RestartRecoveryState::Replayed {
            return true;
        }
        let Some(replay) = self.replays.iter().find(|replay| Some(replay.id) == restart.replay) else {
            return false;
        };

        let lacks_only_earlier = |source: &ReplaySourceProgress| {
            source.state == ReplaySourceState::Partial
                && source.rejected == 0
                && source.covered_since_ms.is_some_and(|since| since <= time)
        };
        let mut incomplete_sources = replay
            .sources
            .iter()
            .filter(|source| source.state != ReplaySourceState::Done)
            .peekable();
        incomplete_sources.peek().is_some() && incomplete_sources.all(lacks_only_earlier)
    }

    /// The metrics of the replays that may have been sending during `range`.
    pub fn metrics_replayed_during(&self, range: TimeRange) -> u64 {
        let replays = self.replays.iter().filter(|replay| {
            let progress_times = replay.sources.iter().filter_map(|source| source.progressed_ms);
            let last_active_at = progress_times.max().unwrap_or(replay.started_ms);
            replay.started_ms <= range.last && (replay.is_pending() || last_active_at >= range.first)
        });
        replays
            .flat_map(|replay| &replay.sources)
            .map(|source| source.metrics)
            .sum()
    }

    async fn save(&self, dir: &Path) -> io::Result<()> {
        state_file::replace_atomically(&dir.join(STATE_FILE), serde_json::to_vec(self)?).await
    }

    fn is_empty(&self) -> bool {
        self.delivered_ms.is_empty()
            && self.agent_spools.is_empty()
            && self.restarts.is_empty()
            && self.replays.is_empty()
    }
}

impl ReplayManager {
    /// Saves the state to `dir` until `stop`, and then records a clean stop.
    pub async fn save_until_stopped(self, dir: PathBuf, stop: CancellationToken) {
        let mut saved_state = None;
        let mut warnings = LogThrottle::default();

        loop {
            let state = DatabaseRecoveryHistory { has_stopped_cleanly: stop.is_cancelled(), ..self.state() };
            let needs_file = !state.is_empty() || dir.join(STATE_FILE).exists();
            if needs_file && saved_state.as_ref() != Some(&state) {
                match state.save(&dir).await {
                    Ok(()) => saved_state = Some(state.clone()),
                    Err(error) => {
                        let should_warn = warnings.record_failure(Instant::now(), STATE_FILE).is_some();
                        if should_warn {
                            tracing::warn!(
                                dir = %dir.display(),
                                %error,
                                "cannot save {STATE_FILE}, so a crash of this node could cancel a replay"
                            );
                        }
                    }
                }
            }

            if state.has_stopped_cleanly {
                return;
            }
            stop.run_until_cancelled(timeout(SAVE_INTERVAL, self.save_requested.notified()))
                .await;
        }
    }
}
