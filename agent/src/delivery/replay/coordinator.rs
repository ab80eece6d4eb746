//! Decides when a Graphite server has restarted and what to replay, and tracks each replay. No I/O.
//!
//! A server that has confirmed lines and then refuses a connection has restarted. Its replay starts once it has been up
//! again for a delay. That delay grows with each replay that is followed by another restart, so a crash loop soon gets
//! no more replays until it ends.

use std::collections::BTreeMap;
use std::time::Duration;

use forwarder::sink::graphite::GraphiteUpstreamEvent;
use forwarder::{TimeRange, WallTime};
use tokio::time::Instant;

use super::MAX_REPLAY_AGE;
use super::message::{ReplayRequest, ReplaySourceReport, ReportedReplayProgress, saturating_millis};
use super::plan::{LinkReplaySettings, NodeReplaySettings, UpstreamBacklogRef};
use super::state::{
    AgentSpoolTimes, DatabaseRecoveryHistory, DatabaseRestartEvidence, GraphiteRestartRecord,
    ReplayRequestProgress, ReplaySourceProgress, ReplaySourceState, RestartRecoveryState,
};

/// The first delay lets the receipts from before the restart reach the spools.
const FIRST_REPLAY_DELAY: Duration = Duration::from_secs(3);
const DELAY_FACTOR: u32 = 4;
const MAX_REPLAY_DELAY: Duration = Duration::from_secs(3600);
/// The range that is listed as unverified if automatic replays are off.
const UNVERIFIED_WINDOW: Duration = Duration::from_secs(600);
/// The number of restarts, and of replays, beyond which finished ones are forgotten.
const MAX_HISTORY_ENTRIES: usize = 100;
const MAX_MANUAL_REPLAYS: usize = 8;

/// The writer's side of all replays.
#[derive(Debug, Default)]
pub(super) struct ReplayCoordinator {
    pub(super) plan: NodeReplaySettings,
    pub(super) state: DatabaseRecoveryHistory,
    pub(super) needs_saving: bool,
    /// By link name.
    uptimes: BTreeMap<String, GraphiteServerUptime>,
    /// By agent name.
    clocks: BTreeMap<String, AgentClockSample>,
}

#[derive(Debug, Default)]
struct GraphiteServerUptime {
    /// The servers that have not refused a connection since they accepted one.
    up_since: BTreeMap<String, Instant>,
    /// When a server last went down.
    failed_at: Option<Instant>,
}

/// The clock of an agent, according to its latest watermark.
#[derive(Debug)]
struct AgentClockSample {
    time: WallTime,
    received_at: Instant,
}

impl GraphiteServerUptime {
    /// How long a server has been available without any server going down.
    fn stable_duration(&self) -> Option<Duration> {
        let up_since = *self.up_since.values().min()?;
        let stable_since = match self.failed_at {
            Some(failed_at) => failed_at.max(up_since),
            None => up_since,
        };
        Some(stable_since.elapsed())
    }
}

impl ReplayCoordinator {
    pub(super) fn reconfigure(&mut self, plan: NodeReplaySettings) {
        self.uptimes.retain(|link, _| plan.graphite_links.contains_key(link));
        self.state
            .delivered_ms
            .retain(|link, _| plan.graphite_links.contains_key(link));
        self.state
            .agent_spools
            .retain(|agent, _| plan.has_manual_source(agent));
        self.plan = plan;
    }

    /// Continues from `saved_state`. After a crash or reboot of the writer, its servers count as restarted too.
    pub(super) fn restore(
        &mut self,
        saved_state: DatabaseRecoveryHistory,
        boot_id: Option<String>,
        now: WallTime,
    ) {
        let has_rebooted = saved_state.boot_id != boot_id;
        let has_crashed = !saved_state.has_stopped_cleanly;
        self.state = DatabaseRecoveryHistory { boot_id, has_stopped_cleanly: false, ..saved_state };
        if !has_rebooted && !has_crashed {
            return;
        }

        let evidence = if has_rebooted {
            DatabaseRestartEvidence::WriterRebooted
        } else {
            DatabaseRestartEvidence::WriterCrashed
        };
        for (link, servers) in self.state.delivered_ms.clone() {
            for server in servers.keys() {
                self.record_restart(&link, server, evidence, now);
            }
        }
    }

    pub(super) fn on_server_event(
        &mut self,
        link: &str,
        server: String,
        event: GraphiteUpstreamEvent,
        now: WallTime,
    ) {
        let uptime = self.uptimes.entry(link.to_owned()).or_default();
        match event {
            GraphiteUpstreamEvent::Connected => {
                uptime.up_since.entry(server).or_insert_with(Instant::now);
            }
            GraphiteUpstreamEvent::Delivered => {
                let servers = self.state.delivered_ms.entry(link.to_owned()).or_default();
                let is_first_delivery = servers.insert(server, now).is_none();
                if is_first_delivery {
                    self.needs_saving = true;
                }
            }
            // This alone may be an idle timeout or a network outage.
            GraphiteUpstreamEvent::Disconnected => {}
            GraphiteUpstreamEvent::Refused => {
                let was_up = uptime.up_since.remove(&server).is_some();
                if was_up {
                    uptime.failed_at = Some(Instant::now());
                }
                self.record_restart(link, &server, DatabaseRestartEvidence::Refused, now);
            }
        }
    }

    /// Does nothing if `server` has confirmed nothing since its last restart.
    fn record_restart(&mut self, link: &str, server: &str, evidence: DatabaseRestartEvidence, now: WallTime) {
        let Some(servers) = self.state.delivered_ms.get_mut(link) else {
            return;
        };
        let Some(delivered_at) = servers.remove(server) else {
            return;
        };
        let Some(settings) = self.plan.graphite_links.get(link) else {
            return;
        };
        self.needs_saving = true;

        // A replay that has not started yet can cover this restart too.
        let previous_restart = self
            .state
            .restarts
            .iter_mut()
            .find(|restart| restart.link == link && restart.server == server);
        if let Some(restart) = previous_restart
            && restart.state == RestartRecoveryState::Waiting
        {
            restart.last_ms = now.max(restart.last_ms);
            return;
        }

        // Count the window back from the last delivery rather than from `now`. A server that hangs for an hour before
        // it is killed loses the metrics that it confirmed just before the hang.
        let first_ms = delivered_at.min(now) - settings.window.unwrap_or(UNVERIFIED_WINDOW);
        let mut restart = GraphiteRestartRecord {
            link: link.to_owned(),
            server: server.to_owned(),
            evidence,
            detected_ms: now,
            first_ms,
            last_ms: now,
            state: RestartRecoveryState::Waiting,
            expects_replay: settings.replays_automatically(),
            replay: None,
            ended_ms: None,
            reason: None,
        };

        if let Some(obstacle) = obstacle_to_replay(Some(settings), &restart, now) {
            restart.mark_unverified(obstacle.to_owned(), now);
        }
        self.state.restarts.insert(0, restart);
    }

    /// Call this about once per second.
    pub(super) fn tick(&mut self, now: WallTime) {
        for replay in &mut self.state.replays {
            let age = if replay.is_manual() {
                now.since(replay.started_ms)
            } else {
                now.since(replay.first_ms)
            };
            if age > MAX_REPLAY_AGE {
                replay.expire_pending_sources();
            }
        }

        for index in 0..self.state.restarts.len() {
            let previous_state = self.state.restarts[index].state;
            match previous_state {
                RestartRecoveryState::Waiting => self.start_replay_if_due(index, now),
                RestartRecoveryState::Replaying => self.finish_recovery_if_done(index, now),
                RestartRecoveryState::Unverified => self.verify_if_replayed_manually(index, now),
                RestartRecoveryState::Replayed => {}
            }

            if self.state.restarts[index].state != previous_state {
                self.needs_saving = true;
            }
        }

        trim_history(&mut self.state.restarts, |restart| restart.state.is_pending());
        trim_history(&mut self.state.replays, ReplayRequestProgress::is_pending);
    }

    fn start_replay_if_due(&mut self, index: usize, now: WallTime) {
        let restart = &mut self.state.restarts[index];
        let settings = self.plan.graphite_links.get(&restart.link);
        if let Some(obstacle) = obstacle_to_replay(settings, restart, now) {
            restart.mark_unverified(obstacle.to_owned(), now);
            return;
        }
        let Some(LinkReplaySettings { window: Some(window), sources }) = settings else {
            return;
        };

        // If the previous replay may have been delivered within the range, the server has lost it again.
        let affected_starts = restart.first_ms - *window..=restart.last_ms;
        let previous_replay = self
            .state
            .replays
            .iter()
            .find(|replay| replay.link.as_ref() == Some(&restart.link));
        let failed_attempts = match previous_replay {
            Some(replay) if affected_starts.contains(&replay.started_ms) => replay.failed_attempts + 1,
            _ => 0,
        };

        let required_uptime =
            MAX_REPLAY_DELAY.min(FIRST_REPLAY_DELAY * DELAY_FACTOR.saturating_pow(failed_attempts));
        let uptime = self
            .uptimes
            .get(&restart.link)
            .and_then(GraphiteServerUptime::stable_duration);
        if uptime.is_none_or(|uptime| uptime < required_uptime) {
            return;
        }

        let replay = ReplayRequestProgress {
            link: Some(restart.link.clone()),
            failed_attempts,
            ..new_replay(TimeRange { first: restart.first_ms, last: restart.last_ms }, sources, now)
        };
        tracing::info!(
            link = restart.link,
            server = restart.server,
            "Graphite may have lost its cache, because {}; replaying the latest deliveries",
            restart.evidence.describe()
        );

        restart.state = RestartRecoveryState::Replaying;
        restart.replay = Some(replay.id);
        self.state.replays.insert(0, replay);
    }

    fn finish_recovery_if_done(&mut self, index: usize, now: WallTime) {
        let restart = &mut self.state.restarts[index];
        let Some(replay) = self
            .state
            .replays
            .iter()
            .find(|replay| Some(replay.id) == restart.replay)
        else {
            return;
        };
        if replay.is_pending() {
            return;
        }

        let mut failed_sources = replay
            .sources
            .iter()
            .filter(|source| source.state != ReplaySourceState::Done);
        let Some(first_failure) = failed_sources.next() else {
            tracing::info!(link = restart.link, server = restart.server, "the replay is delivered");
            restart.state = RestartRecoveryState::Replayed;
            restart.ended_ms = Some(now);
            return;
        };

        let mut reason = format!("{} {}", first_failure.agent, first_failure.state.describe());
        let other_failures = failed_sources.count();
        if other_failures > 0 {
            reason += &format!(", and {other_failures} more failed");
        }
        restart.mark_unverified(reason, now);
    }

    fn verify_if_replayed_manually(&mut self, index: usize, now: WallTime) {
        let restart = &self.state.restarts[index];
        let range = TimeRange { first: restart.first_ms, last: restart.last_ms };
        let Some(replay) = self.find_complete_manual_replay(range) else {
            return;
        };

        let restart = &mut self.state.restarts[index];
        restart.state = RestartRecoveryState::Replayed;
        restart.replay = Some(replay);
        restart.ended_ms = Some(now);
        restart.reason = None;
    }

    /// The ID of an operator's replay in which every source has delivered all of `range` again.
    pub(super) fn find_complete_manual_replay(&self, range: TimeRange) -> Option<u32> {
        for replay in self.state.replays.iter().filter(|replay| replay.is_manual()) {
            let covers_range =
                replay.first_ms <= range.first && range.last <= replay.last_ms.min(replay.started_ms);
            let covers_all_sites = replay.sources.len() >= self.plan.manual_sources.len();
            if covers_range
                && covers_all_sites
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

    pub(super) fn start_manual(
        &mut self,
        range: TimeRange,
        site: Option<&str>,
        now: WallTime,
    ) -> Result<u32, String> {
        let NodeReplaySettings { node, manual_sources, .. } = &self.plan;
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

        let replay = new_replay(range, &sources, now);
        let id = replay.id;
        self.state.replays.insert(0, replay);
        self.needs_saving = true;
        Ok(id)
    }

    /// Empty until a watermark has shown the clock of `agent`.
    pub(super) fn requests_for(&self, agent: &str, now: WallTime) -> Vec<ReplayRequest> {
        let clock_ms = if agent == self.plan.node {
            now
        } else {
            let Some(clock) = self.clocks.get(agent) else {
                return Vec::new();
            };
            clock.time + clock.received_at.elapsed()
        };

        let mut requests = Vec::new();
        for replay in &self.state.replays {
            // An operator wants the range again even if it was replayed before.
            let lost_at = if replay.is_manual() {
                replay.started_ms
            } else {
                replay.last_ms
            };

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
                    lost_ago_ms: saturating_millis(now.since(lost_at)),
                });
            }
        }
        requests
    }

    pub(super) fn on_source_report(&mut self, report: &ReplaySourceReport, now: WallTime) {
        if report.mesh != self.plan.mesh || !self.plan.has_manual_source(&report.sender) {
            return;
        }

        let clock = AgentClockSample { time: report.sent_ms, received_at: Instant::now() };
        self.clocks.insert(report.sender.clone(), clock);

        let previous_spool = self.state.agent_spools.get(&report.sender);
        let is_new_spool = previous_spool.is_none_or(|spool| spool.created_ms != report.spool_created_ms);
        if is_new_spool {
            let replaced_ms = if previous_spool.is_some() { Some(now) } else { None };
            let spool = AgentSpoolTimes { created_ms: report.spool_created_ms, replaced_ms };
            self.state.agent_spools.insert(report.sender.clone(), spool);
            self.needs_saving = true;
        }

        if let Some(progress) = &report.replays {
            self.on_progress(&report.sender, &report.backlog, progress);
            return;
        }

        // An agent that reports no progress at all cannot replay on request.
        for source in self.state.replays.iter_mut().flat_map(|replay| &mut replay.sources) {
            if source.agent == report.sender && source.state == ReplaySourceState::Requested {
                source.state = ReplaySourceState::Unsupported;
            }
        }
    }

    pub(super) fn on_progress(&mut self, agent: &str, backlog: &str, reports: &[ReportedReplayProgress]) {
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

            source.state = match (progress.is_done, source.covered_since_ms) {
                (false, _) => ReplaySourceState::Sending,
                (true, None) => ReplaySourceState::Done,
                (true, Some(_)) => ReplaySourceState::Partial,
            };
        }
    }
}

impl ReplayRequestProgress {
    /// Whether an operator started the replay.
    fn is_manual(&self) -> bool {
        self.link.is_none()
    }

    /// Stops requesting the replay from the sources that have not finished it.
    fn expire_pending_sources(&mut self) {
        for source in &mut self.sources {
            if source.state.is_pending() {
                tracing::debug!(agent = source.agent, link = source.backlog, "a replay request has expired");
                source.state = ReplaySourceState::Expired;
            }
        }
    }
}

impl GraphiteRestartRecord {
    fn mark_unverified(&mut self, reason: String, now: WallTime) {
        tracing::info!(
            link = self.link,
            server = self.server,
            reason,
            "Graphite may have lost its cache, because {}; the latest deliveries are unverified",
            self.evidence.describe()
        );

        self.state = RestartRecoveryState::Unverified;
        self.reason = Some(reason);
        self.ended_ms = Some(now);
    }
}

/// Why `restart` cannot be replayed automatically over its `link`.
fn obstacle_to_replay(
    link: Option<&LinkReplaySettings>,
    restart: &GraphiteRestartRecord,
    now: WallTime,
) -> Option<&'static str> {
    let Some(link) = link else {
        return Some("the link is no longer in the topology");
    };

    if link.window.is_none() {
        Some("'replay_window' is off")
    } else if !link.replays_automatically() {
        Some("a replay needs 'hold' on a direct link, or 'acks: end-to-end' on a broker")
    } else if now.since(restart.first_ms) > MAX_REPLAY_AGE {
        Some("the deliveries are too old for an automatic replay")
    } else {
        None
    }
}

fn new_replay(range: TimeRange, sources: &[UpstreamBacklogRef], now: WallTime) -> ReplayRequestProgress {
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
        covered_since_ms: None,
    };

    ReplayRequestProgress {
        id: fastrand::u32(..),
        link: None,
        started_ms: now,
        first_ms: range.first,
        last_ms: range.last,
        failed_attempts: 0,
        sources: sources.iter().map(initial_progress).collect(),
    }
}

/// Removes the oldest entries that are not pending.
fn trim_history<T>(newest_first: &mut Vec<T>, is_pending: impl Fn(&T) -> bool) {
    while newest_first.len() > MAX_HISTORY_ENTRIES
        && let Some(index) = newest_first.iter().rposition(|entry| !is_pending(entry))
    {
        newest_first.remove(index);
    }
}

#[cfg(test)]
mod tests;
