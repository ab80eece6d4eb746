//! Turns each break in the contact with a Graphite server into a replay request, and tracks the requests. No I/O.

mod holders;
mod moves;
mod reported_losses;
mod uptime;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use forwarder::{TimeRange, WallTime};
use tokio::time::Instant;

use super::ReportCoverage;
use super::contact::WatchedServer;
use super::message::{ReplayRequest, ReportedReplayProgress, saturating_millis};
use super::plan::{LinkReplaySettings, NodeReplaySettings, UpstreamBacklogRef};
use super::state::{
    AgentSpoolTimes, ContactBreakCause, DatabaseRecoveryHistory, GraphiteRestartRecord,
    ReplayRequestProgress, ReplaySourceProgress, ReplaySourceState, RestartRecoveryState,
};
use crate::watermark::WatermarkMessage;

/// The range that is listed as unverified if automatic replays are off.
const UNVERIFIED_WINDOW: Duration = Duration::from_secs(600);
/// Further breaks extend an unfinished replay to at most this many replay windows.
const MAX_WINDOWS_PER_REPLAY: u32 = 3;
/// The number of restarts, and of replays, beyond which finished ones are forgotten.
const MAX_HISTORY_ENTRIES: usize = 100;
const MAX_MANUAL_REPLAYS: usize = 8;
/// A site that was cut off for long may have more requests. The oldest go first.
const MAX_REQUESTS_PER_REPLY: usize = 256;
/// A replay that the counters should confirm counts as delivered after this long without them.
const MAX_REPORT_WAIT: Duration = Duration::from_secs(5 * 60);
/// The spool selects deliveries from a little before the start of a replay.
const CONFIRMATION_MARGIN: Duration = Duration::from_secs(5);

/// The writer's side of all replays.
#[derive(Debug, Default)]
pub(super) struct ReplayCoordinator {
    pub(super) plan: NodeReplaySettings,
    pub(super) state: DatabaseRecoveryHistory,
    pub(super) needs_saving: bool,
    /// By agent name.
    clocks: BTreeMap<String, AgentClockSample>,
    /// When the unbroken contact with each server began.
    contact_since: BTreeMap<String, WallTime>,
    /// The links whose remote write database stores samples before it confirms them.
    durable_links: BTreeSet<String>,
    /// By link, for those with `graphite_web`.
    pub(super) report_coverage: BTreeMap<String, ReportCoverage>,
}

/// The clock of an agent, according to its latest watermark.
#[derive(Debug)]
struct AgentClockSample {
    time: WallTime,
    received_at: Instant,
}

impl ReplayCoordinator {
    pub(super) fn reconfigure(&mut self, plan: NodeReplaySettings, now: WallTime) {
        self.state
            .agent_spools
            .retain(|agent, _| plan.has_manual_source(agent));

        for source in self.state.replays.iter_mut().flat_map(|replay| &mut replay.sources) {
            if source.state.is_pending() && plan.find_source(&source.agent, &source.backlog).is_none() {
                source.state = ReplaySourceState::Expired;
            }
        }
        self.state.held_by_ms.retain(|holder, _| {
            holder.is_empty()
                || holder == holders::OWN_LINKS
                || *holder == plan.node
                || plan.has_manual_source(holder)
        });
        self.durable_links.retain(|link| {
            plan.database_links
                .get(link)
                .is_some_and(LinkReplaySettings::is_remote_write)
        });
        self.plan = plan;
        self.follow_moves(now);
    }

    fn window_of(&self, link: &str) -> Option<Duration> {
        self.plan.database_links.get(link)?.window
    }

    fn is_remote_write_link(&self, link: &str) -> bool {
        self.plan
            .database_links
            .get(link)
            .is_some_and(LinkReplaySettings::is_remote_write)
    }

    /// Continues from `saved_state`. The restart is a break for all servers but the `still_watched` ones.
    pub(super) fn restore(
        &mut self,
        saved_state: DatabaseRecoveryHistory,
        still_watched: &[WatchedServer],
        now: WallTime,
    ) {
        let cause = if saved_state.has_stopped_cleanly {
            ContactBreakCause::WriterStopped
        } else {
            ContactBreakCause::WriterCrashed
        };
        self.state = DatabaseRecoveryHistory { has_stopped_cleanly: false, ..saved_state };
        self.restore_holders(cause == ContactBreakCause::WriterStopped);

        self.follow_moves(now);

        for (link, servers) in self.state.delivered_ms.clone() {
            // The uptime will tell whether the database has restarted. There may be later deliveries than the saved one.
            if self.is_remote_write_link(&link) {
                for (server, &delivered_at) in &servers {
                    self.record_remote_write_delivery(&link, server, delivered_at);
                    self.record_delivery(&link, server, now);
                }
                continue;
            }

            for server in servers.keys() {
                if !still_watched.iter().any(|watched| watched.is(&link, server)) {
                    self.record_break(&link, server, cause, now);
                }
            }
        }
    }

    pub(super) fn record_delivery(&mut self, link: &str, server: &str, now: WallTime) {
        let servers = self.state.delivered_ms.entry(link.to_owned()).or_default();
        let is_first_delivery = servers.insert(server.to_owned(), now).is_none();
        if is_first_delivery {
            self.needs_saving = true;
        }
        if !self.contact_since.contains_key(server) {
            self.contact_since.insert(server.to_owned(), now);
        }
    }

    /// Forgets the deliveries to `server`, and returns the time of the last one.
    pub(super) fn take_last_delivery(&mut self, link: &str, server: &str) -> Option<WallTime> {
        self.contact_since.remove(server);
        let delivered_at = self.state.delivered_ms.get_mut(link)?.remove(server)?;
        self.needs_saving = true;
        Some(delivered_at)
    }

    /// Requests a replay of the deliveries to `server` that are not safe yet, if there are any.
    pub(super) fn record_break(&mut self, link: &str, server: &str, cause: ContactBreakCause, now: WallTime) {
        let Some(settings) = self.plan.database_links.get(link).cloned() else {
            return;
        };
        let Some(delivered_at) = self.take_last_delivery(link, server) else {
            return;
        };

        // A server that hangs before the break is detected loses the metrics that it confirmed just before the hang. After a
        // crash of this node, there may be later deliveries than the saved one.
        let delivered_at = delivered_at.min(now);
        let window = settings.window.unwrap_or(UNVERIFIED_WINDOW);
        let first_ms = delivered_at - window;

        // Competing consumers deliver for a while longer when all are stopped in turn, and may not return.
        let last_ms = if cause == ContactBreakCause::WriterStopped {
            now.min(delivered_at + window)
        } else {
            now
        };

        self.record_loss(link, server, cause, TimeRange { first: first_ms, last: last_ms }, now);
    }

    /// Requests a replay of the deliveries to `server` in `range`.
    fn record_loss(
        &mut self,
        link: &str,
        server: &str,
        cause: ContactBreakCause,
        range: TimeRange,
        now: WallTime,
    ) {
        let first_ms = range.first;
        let mut restart = GraphiteRestartRecord {
            is_ongoing: cause.is_reported(),
            expects_replay: self.plan.automatic_sources(link).is_ok(),
            ..GraphiteRestartRecord::new(link, server, cause, range, now)
        };

        // The new break may also have undone an unfinished replay, so one request replaces both. The replay after a
        // long outage of carbon is too valuable to be replaced.
        let is_unfinished = |earlier: &GraphiteRestartRecord| {
            earlier.link == link
                && earlier.server == server
                && earlier.state.is_pending()
                && earlier.cause != ContactBreakCause::ReportsStopped
                && (earlier.last_ms >= first_ms || cause.is_reported())
        };
        if let Some(index) = self.state.restarts.iter().position(is_unfinished) {
            let max_length = self.window_of(link).unwrap_or(UNVERIFIED_WINDOW) * MAX_WINDOWS_PER_REPLAY;
            let earlier = &self.state.restarts[index];
            if earlier.last_ms.since(earlier.first_ms) > max_length && first_ms > earlier.first_ms {
                self.give_up_on_restart(index, now);
            } else {
                let earlier = self.state.restarts.remove(index);
                restart.detected_ms = earlier.detected_ms;
                restart.first_ms = first_ms.min(earlier.first_ms);
                restart.replay = earlier.replay;
            }
        }

        self.state.restarts.insert(0, restart);
        self.needs_saving = true;
        self.request_replay(0, now);
    }

    /// A server that keeps breaking would otherwise be sent an ever longer range.
    fn give_up_on_restart(&mut self, index: usize, now: WallTime) {
        let restart = &mut self.state.restarts[index];
        if let Some(replay) = self
            .state
            .replays
            .iter_mut()
            .find(|replay| Some(replay.id) == restart.replay)
        {
            replay.expire_pending_sources();
        }
        restart.mark_unverified(
            "the contact broke again and again before the replay could finish".to_owned(),
            now,
        );
    }

    /// Call this about once per second.
    pub(super) fn tick(&mut self, now: WallTime) {
        self.follow_ongoing_losses(now);

        for index in 0..self.state.restarts.len() {
            let previous_state = self.state.restarts[index].state;
            match previous_state {
                RestartRecoveryState::Waiting => self.request_replay(index, now),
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

    fn request_replay(&mut self, index: usize, now: WallTime) {
        if self.state.restarts[index].is_ongoing {
            return;
        }

        let sources = self.sources_for(&self.state.restarts[index]);
        let restart = &mut self.state.restarts[index];
        let sources = match sources {
            Ok(sources) => sources,
            Err(obstacle) => return restart.mark_unverified(obstacle.to_owned(), now),
        };
        tracing::info!(
            link = restart.link,
            server = restart.server,
            "{} {}, because {}; replaying the latest deliveries",
            restart.cause.database(),
            restart.cause.describe_effect(),
            restart.cause.describe()
        );

        let mut replay =
            new_replay(TimeRange { first: restart.first_ms, last: restart.last_ms }, &sources, now);
        replay.link = Some(restart.link.clone());
        if self.plan.has_several_databases {
            replay.database = self.plan.database_links.get(&restart.link).map(|link| link.database);
        }
        replay.is_precaution = !restart.cause.proves_loss();
        for replaced in self
            .state
            .replays
            .extract_if(.., |earlier| Some(earlier.id) == restart.replay)
        {
            replay.failed_attempts = replaced.failed_attempts.saturating_add(1);
            replay.is_precaution &= replaced.is_precaution || replaced.awaits_evidence;
        }
        replay.awaits_evidence = replay.is_precaution;

        restart.state = RestartRecoveryState::Replaying;
        restart.replay = Some(replay.id);
        restart.replay_delivered_ms = None;
        self.state.restarts[index].reason = self.describe_unheld_deliveries(replay.first_ms);

        self.state.replays.insert(0, replay);
        self.omit_needless_sources(0);
    }

    /// By backlog of this node, the start of the deliveries that a replay needs, or may need soon.
    pub(super) fn own_copies_needed_since(&self) -> BTreeMap<String, WallTime> {
        let mut needed_since = BTreeMap::new();
        for (link, settings) in &self.plan.database_links {
            let since = match self.replay_start(link) {
                _ if self.find_ongoing_loss(link).is_some() => WallTime::MIN,
                Some(start) if settings.is_remote_write() => start - CONFIRMATION_MARGIN,
                _ => continue,
            };
            let own_sources = settings
                .sources
                .iter()
                .filter(|source| source.agent == self.plan.node);
            needed_since.extend(own_sources.map(|source| (source.backlog.clone(), since)));
        }

        for source in self.state.replays.iter().flat_map(|replay| &replay.sources) {
            if source.agent == self.plan.node && source.state.is_pending() {
                needed_since.insert(source.backlog.clone(), WallTime::MIN);
            }
        }
        needed_since
    }

    /// A source holds back its own watermark too, but only once the request has reached it.
    pub(super) fn cap_watermarks(&self, link: &str, watermarks: &mut BTreeMap<String, WallTime>) {
        // A consumer has only one link.
        let is_affected = |name: &str| name == link || self.plan.tracks_holders;

        let open_losses = self.state.restarts.iter().filter(|restart| {
            is_affected(&restart.link) && (restart.is_ongoing || restart.awaits_next_report())
        });
        let silences = self.report_coverage.iter().filter(|(name, _)| is_affected(name));
        let silence_starts = silences.filter_map(|(_, coverage)| coverage.silent_since);
        if let Some(limit) = open_losses.map(|loss| loss.first_ms).chain(silence_starts).min() {
            for watermark in watermarks.values_mut() {
                *watermark = limit.min(*watermark);
            }
        }

        for replay in self
            .state
            .replays
            .iter()
            .filter(|replay| replay.link.as_deref().is_some_and(is_affected))
        {
            // The deliveries went on during a reported loss, so its end is far beyond the watermarks.
            let is_reported = |restart: &GraphiteRestartRecord| {
                restart.replay == Some(replay.id) && restart.cause.is_reported()
            };
            let limit = if self.state.restarts.iter().any(is_reported) {
                replay.first_ms
            } else {
                replay.last_ms
            };

            for source in replay.sources.iter().filter(|source| source.state.is_pending()) {
                let Some(UpstreamBacklogRef { origins, .. }) =
                    self.plan.find_source(&source.agent, &source.backlog)
                else {
                    continue;
                };

                for (origin, watermark) in watermarks.iter_mut() {
                    if origins.is_empty() || origins.contains(origin) {
                        *watermark = limit.min(*watermark);
                    }
                }
            }
        }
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
            if let Some(reason) = restart.reason.take() {
                return restart.mark_unverified(reason, now);
            }

            // The same limit or relay may drop the replay too, so wait for a later report.
            let delivered_at = *restart.replay_delivered_ms.get_or_insert(now);
            let coverage = self.report_coverage.get(&restart.link);
            if matches!(restart.cause, ContactBreakCause::CreatesThrottled | ContactBreakCause::RelayDrops)
                && coverage.is_some_and(|coverage| coverage.counted_until < delivered_at)
                && now.since(delivered_at) < MAX_REPORT_WAIT
            {
                return;
            }

            tracing::info!(link = restart.link, server = restart.server, "the replay is delivered");
            restart.state = RestartRecoveryState::Replayed;
            restart.ended_ms = Some(now);
            return;
        };

        let mut reason = format!("{} {}", first_failure.agent, first_failure.describe());
        let other_failures = failed_sources.count();
        if other_failures > 0 {
            reason += &format!(", and {other_failures} more failed");
        }
        restart.mark_unverified(reason, now);
    }

    fn verify_if_replayed_manually(&mut self, index: usize, now: WallTime) {
        let restart = &self.state.restarts[index];
        if restart.cause == ContactBreakCause::LatePointsDiscarded {
            return;
        }

        let range = TimeRange { first: restart.first_ms, last: restart.last_ms };
        let Some(replay) = self.find_complete_manual_replay(range, Some(&restart.link)) else {
            return;
        };

        let restart = &mut self.state.restarts[index];
        restart.state = RestartRecoveryState::Replayed;
        restart.replay = Some(replay);
        restart.ended_ms = Some(now);
        restart.reason = None;
    }

    /// The ID of an operator's replay in which every source has delivered all of `range` again, to the database of `link`
    /// or else to Graphite.
    pub(super) fn find_complete_manual_replay(&self, range: TimeRange, link: Option<&str>) -> Option<u32> {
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

    pub(super) fn start_manual(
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

    pub(super) fn on_source_report(&mut self, report: &WatermarkMessage, now: WallTime) {
        if !self.plan.has_manual_source(&report.sender) {
            return;
        }

        let clock = AgentClockSample { time: report.sent_at, received_at: Instant::now() };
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
            self.on_progress(&report.sender, &report.backlog, progress, now);
            return;
        }

        // An agent that reports no progress at all cannot replay on request.
        self.give_up_on_source(&report.sender);
    }

    pub(super) fn on_progress(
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

    fn has_source(&self, agent: &str) -> bool {
        self.sources.iter().any(|source| source.agent == agent)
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
