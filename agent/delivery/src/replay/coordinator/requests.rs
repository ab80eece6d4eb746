//! Creates the replay requests that go to the sources, and follows their progress.

use std::time::Duration;

use forwarder::{TimeRange, WallTime};
use tokio::time::Instant;

use super::ReplayCoordinator;
use crate::replay::message::{ReplayRequest, ReportedReplayProgress, saturating_millis};
use crate::replay::plan::UpstreamBacklogRef;
use crate::replay::state::{
    AgentSpoolTimes, ContactBreakCause, ReplayRequestProgress, ReplaySourceProgress, ReplaySourceState,
};
use crate::timeouts::UNVERIFIED_DISPLAY_DURATION;
use crate::watermark::WatermarkMessage;

const MAX_MANUAL_REPLAYS: usize = 8;
/// A site that was cut off for long may have more requests. The oldest go first.
const MAX_REQUESTS_PER_REPLY: usize = 256;

/// The clock of an agent, according to its latest watermark.
#[derive(Debug)]
pub(super) struct AgentClockSample {
    time: WallTime,
    received_at: Instant,
}

impl ReplayCoordinator {
    /// The ID of an operator's replay in which every source has delivered all of `range` again, to the database of `link`
    /// or else to Graphite.
    pub(in crate::replay) fn find_complete_manual_replay(
        &self,
        range: TimeRange,
        link: Option<&str>,
    ) -> Option<u32> {
        let settings = link.and_then(|link| self.plan.database_links.get(link));
        for replay in self.state.replays.iter().filter(|replay| replay.is_manual()) {
            let covers_range =
                replay.first_ms <= range.first && range.last <= replay.last_ms.min(replay.started_ms);
            let covers_all_sites =
                replay.is_for_all_sites || replay.sources.len() >= self.plan.manual_sources.len();
            let covers_database = replay
                .database
                .is_none_or(|tag| settings.map_or(tag.is_graphite(), |settings| settings.database == tag));
            if covers_range
                && covers_database
                && covers_all_sites
                && self.describe_unheld_deliveries(range.first).is_none()
                && replay
                    .sources
                    .iter()
                    .all(|source| source.state == ReplaySourceState::Done)
            {
                return Some(replay.id);
            }
        }
        None
    }

    pub(in crate::replay) fn start_manual(
        &mut self,
        range: TimeRange,
        site: Option<&str>,
        link: Option<&str>,
        now: WallTime,
    ) -> Result<u32, String> {
        let node = &self.plan.node;
        let (database, manual_sources) = match link.map(|link| self.plan.manual_sources_for(link)) {
            Some(Some((database, sources))) => (Some(database), sources),
            Some(None) => return Err(format!("{node} has no such link to a database")),
            None => (None, self.plan.manual_sources.clone()),
        };
        if manual_sources.is_empty() {
            return Err(format!(
                "{node} has no Graphite link and no agents to ask: run this command on a consumer, or use `packetboat spool replay`"
            ));
        }

        let mut sources = manual_sources.clone();
        if let Some(site) = site {
            sources.retain(|source| source.agent == site);
        }
        if sources.is_empty() {
            let mut agents: Vec<_> = manual_sources.iter().map(|source| source.agent.as_str()).collect();
            agents.dedup();
            return Err(format!("{node} cannot ask that site: set `--site` to one of {}", agents.join(", ")));
        }

        // A site that is cut off keeps its replays pending, and must not prevent new ones.
        let pending_replays = self
            .state
            .replays
            .iter_mut()
            .filter(|replay| replay.is_manual() && replay.is_pending());
        for replay in pending_replays.skip(MAX_MANUAL_REPLAYS - 1) {
            replay.expire_pending_sources();
        }

        let replay = ReplayRequestProgress {
            is_for_all_sites: site.is_none(),
            // A consumer with one database has nothing to leave out.
            database: database.filter(|_| !self.plan.tracks_holders),
            ..new_replay(range, &sources, now)
        };
        let id = replay.id;
        self.state.replays.insert(0, replay);
        if site.is_none() {
            self.omit_needless_sources(0);
        }
        self.needs_saving = true;
        Ok(id)
    }

    /// Empty until a watermark has shown the clock of `agent`.
    pub(in crate::replay) fn requests_for(&self, agent: &str, now: WallTime) -> Vec<ReplayRequest> {
        let clock_ms = if agent == self.plan.node {
            now
        } else {
            let Some(clock) = self.clocks.get(agent) else {
                return Vec::new();
            };
            clock.time + clock.received_at.elapsed()
        };

        let mut requests = Vec::new();
        for replay in self.state.replays.iter().rev() {
            if replay.awaits_evidence && agent == self.plan.node && self.plan.has_competitors {
                continue;
            }

            let window = replay.link.as_deref().and_then(|link| self.window_of(link));
            for source in &replay.sources {
                if source.agent != agent || !source.state.is_pending() {
                    continue;
                }
                requests.push(ReplayRequest {
                    id: replay.id,
                    backlog: source.backlog.clone(),
                    clock_ms,
                    first_ago_ms: saturating_millis(now.since(replay.first_ms)),
                    last_ago_ms: saturating_millis(now.since(replay.last_ms)),
                    lost_ago_ms: saturating_millis(now.since(replay.started_ms)),
                    window_ms: window.map_or(0, saturating_millis),
                    database: replay.database.filter(|_| agent != self.plan.node),
                    is_precaution: replay.is_precaution,
                });
            }
        }
        requests.truncate(MAX_REQUESTS_PER_REPLY);
        requests
    }

    pub(in crate::replay) fn on_source_report(&mut self, report: &WatermarkMessage, now: WallTime) {
        if !self.plan.has_manual_source(&report.sender) {
            return;
        }

        let clock = AgentClockSample { time: report.sent_at, received_at: Instant::now() };
        self.clocks.insert(report.sender.clone(), clock);

        let previous_spool = self.state.agent_spools.get(&report.sender);
        let is_new_spool = previous_spool.is_none_or(|spool| spool.created_ms != report.spool_created_ms);
        if is_new_spool {
            let replaced_ms = if previous_spool.is_some() {
                Some(now)
            } else if self.has_lost_history(now) {
                // The agent may have had another spool before this one.
                report
                    .spool_created_ms
                    .map(|created_at| now - report.sent_at.since(created_at))
            } else {
                None
            };
            let spool = AgentSpoolTimes { created_ms: report.spool_created_ms, replaced_ms };
            self.state.agent_spools.insert(report.sender.clone(), spool);
            self.needs_saving = true;
        }

        if let Some(progress) = &report.replays {
            self.on_progress(&report.sender, &report.backlog, progress, now);
            return;
        }

        // An agent that reports no progress at all cannot replay on request.
        self.give_up_on_source(&report.sender);
    }

    fn has_lost_history(&self, now: WallTime) -> bool {
        self.state.restarts.iter().any(|restart| {
            restart.cause == ContactBreakCause::HistoryUnreadable
                && now.since(restart.detected_ms) < UNVERIFIED_DISPLAY_DURATION
        })
    }

    pub(in crate::replay) fn on_progress(
        &mut self,
        agent: &str,
        backlog: &str,
        reports: &[ReportedReplayProgress],
        now: WallTime,
    ) {
        let spool_replaced_at = self.state.agent_spools.get(agent).and_then(|spool| spool.replaced_ms);

        for replay in &mut self.state.replays {
            let Some(progress) = reports.iter().find(|progress| progress.id == replay.id) else {
                continue;
            };
            let source = replay
                .sources
                .iter_mut()
                .find(|source| source.agent == agent && source.backlog == backlog);
            let Some(source) = source else { continue };
            if !source.state.is_pending() {
                continue;
            }

            // An agent that restarts during a replay counts from zero.
            source.metrics = source.metrics.max(progress.metrics);
            if progress.remaining < source.remaining {
                source.progressed_ms = Some(now);
            }
            source.remaining = progress.remaining;

            // The source lacks what it has purged, and everything from before its spool was replaced.
            let purged_until = progress
                .uncovered_ms
                .map(|ms| replay.first_ms + Duration::from_millis(ms));
            let missing_until = match (purged_until, spool_replaced_at) {
                (Some(purged_until), Some(replaced_at)) => Some(purged_until.max(replaced_at)),
                (time, None) | (None, time) => time,
            };
            source.covered_since_ms = missing_until.filter(|time| *time >= replay.first_ms);

            source.rejected = source.rejected.max(progress.rejected.min(source.metrics));
            source.state = if !progress.is_done {
                ReplaySourceState::Sending
            } else if source.covered_since_ms.is_some() || source.rejected > 0 {
                ReplaySourceState::Partial
            } else {
                ReplaySourceState::Done
            };
        }
    }
}

impl ReplayRequestProgress {
    /// Whether an operator started the replay.
    fn is_manual(&self) -> bool {
        self.link.is_none()
    }

    pub(super) fn has_source(&self, agent: &str) -> bool {
        self.sources.iter().any(|source| source.agent == agent)
    }

    /// Stops requesting the replay from the sources that have not finished it.
    pub(super) fn expire_pending_sources(&mut self) {
        for source in &mut self.sources {
            if source.state.is_pending() {
                tracing::debug!(agent = source.agent, link = source.backlog, "a replay request has expired");
                source.state = ReplaySourceState::Expired;
            }
        }
    }
}

pub(super) fn new_replay(
    range: TimeRange,
    sources: &[UpstreamBacklogRef],
    now: WallTime,
) -> ReplayRequestProgress {
    let initial_progress = |source: &UpstreamBacklogRef| ReplaySourceProgress {
        agent: source.agent.clone(),
        backlog: source.backlog.clone(),
        state: if source.can_replay {
            ReplaySourceState::Requested
        } else {
            ReplaySourceState::Unsupported
        },
        metrics: 0,
        remaining: 0,
        rejected: 0,
        covered_since_ms: None,
        progressed_ms: None,
    };

    ReplayRequestProgress {
        id: fastrand::u32(..),
        link: None,
        started_ms: now,
        first_ms: range.first,
        last_ms: range.last,
        failed_attempts: 0,
        is_precaution: false,
        awaits_evidence: false,
        is_for_all_sites: false,
        database: None,
        sources: sources.iter().map(initial_progress).collect(),
    }
}
