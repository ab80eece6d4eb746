//! Turns each break in the contact with a Graphite server into a replay, and decides how the break ends. No I/O.

mod holdback;
mod holders;
mod moves;
mod reported_losses;
mod requests;
mod uptime;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use files::state_file::UnreadableFile;
use forwarder::{TimeRange, WallTime};

use self::requests::{AgentClockSample, new_replay};
use super::ReportCoverage;
use super::contact::WatchedServer;
use super::plan::{LinkReplaySettings, NodeReplaySettings};
use super::state::{
    ContactBreakCause, DatabaseRecoveryHistory, GraphiteRestartRecord, Holder, ReplayRequestProgress,
    ReplaySourceState, RestartRecoveryState,
};
use crate::timeouts::{MAX_REPORT_WAIT, MAX_TIME_IN_CACHE, UNVERIFIED_DISPLAY_DURATION};

/// The range that is listed as unverified if automatic replays are off.
const UNVERIFIED_WINDOW: Duration = MAX_TIME_IN_CACHE;
/// Further breaks extend an unfinished replay to at most this many replay windows.
const MAX_WINDOWS_PER_REPLAY: u32 = 3;
/// The number of restarts, and of replays, beyond which finished ones are forgotten.
const MAX_HISTORY_ENTRIES: usize = 100;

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
        self.state.held_by_ms.retain(|holder, _| match holder {
            Holder::Nobody | Holder::OwnLinks => true,
            Holder::Node(node) => *node == plan.node || plan.has_manual_source(node),
        });
        self.durable_links.retain(|link| {
            plan.database_links
                .get(link)
                .is_some_and(LinkReplaySettings::is_remote_write)
        });
        self.plan = plan;
        self.follow_moves(now);
    }

    fn link_settings(&self, restart: &GraphiteRestartRecord) -> Option<&LinkReplaySettings> {
        self.plan.database_links.get(restart.link.as_ref()?)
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

    /// The history that replaces an unreadable `file`: a crash while every link was delivering. The breaks that were still
    /// unrepaired are unknown, and may be old, so the whole period that the status shows is unverified.
    fn assume_worst_history(&self, file: UnreadableFile, now: WallTime) -> DatabaseRecoveryHistory {
        let saved_at = file.modified_at.unwrap_or(now).min(now);
        let range = TimeRange { first: saved_at - UNVERIFIED_DISPLAY_DURATION, last: now };
        let mut history = DatabaseRecoveryHistory::default();

        for (link, settings) in &self.plan.database_links {
            if settings.window.is_none() {
                continue;
            }

            for server in settings.servers.iter().map(ToString::to_string) {
                let mut restart = GraphiteRestartRecord::new(
                    Some(link),
                    &server,
                    ContactBreakCause::HistoryUnreadable,
                    range,
                    now,
                );
                restart.expects_replay = true;
                restart.mark_unverified("any unfinished replay is forgotten".to_owned(), now);
                history.restarts.push(restart);
                history
                    .delivered_ms
                    .entry(link.clone())
                    .or_default()
                    .insert(server, saved_at);
            }
        }

        if self.plan.tracks_holders {
            let sources = self.plan.manual_sources.iter().filter(|source| source.can_replay);
            history.held_by_ms = sources
                .map(|source| (Holder::Node(source.agent.clone()), saved_at))
                .collect();
        }
        history
    }

    /// Continues from `saved_state`. The restart is a break for all servers but the `still_watched` ones.
    pub(super) fn restore(
        &mut self,
        saved_state: Result<DatabaseRecoveryHistory, UnreadableFile>,
        still_watched: &[WatchedServer],
        now: WallTime,
    ) {
        let (saved_state, cause) = match saved_state {
            Ok(state) if state.has_stopped_cleanly => (state, ContactBreakCause::WriterStopped),
            Ok(state) => (state, ContactBreakCause::WriterCrashed),
            Err(file) => (self.assume_worst_history(file, now), ContactBreakCause::HistoryUnreadable),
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
            ..GraphiteRestartRecord::new(Some(link), server, cause, range, now)
        };

        // The new break may also have undone an unfinished replay, so one request replaces both. The replay after a
        // long outage of carbon is too valuable to be replaced.
        let is_unfinished = |earlier: &GraphiteRestartRecord| {
            earlier.is_on(link)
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
        let database = self
            .link_settings(&self.state.restarts[index])
            .map(|link| link.database);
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
        replay.link = restart.link.clone();
        if self.plan.has_several_databases {
            replay.database = database;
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
            let coverage = restart.link.as_ref().and_then(|link| self.report_coverage.get(link));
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
        let Some(replay) = self.find_complete_manual_replay(range, restart.link.as_deref()) else {
            return;
        };

        let restart = &mut self.state.restarts[index];
        restart.state = RestartRecoveryState::Replayed;
        restart.replay = Some(replay);
        restart.ended_ms = Some(now);
        restart.reason = None;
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
