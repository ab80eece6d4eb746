//! Decides when a Graphite server has restarted and what to replay, and tracks each replay. No I/O.
//!
//! A server that has confirmed lines and then refuses a connection has restarted. Its replay starts once it has been up
//! again for a delay. That delay grows with each replay that is followed by another restart, so a crash loop soon gets no
//! more replays until it ends.

use std::collections::BTreeMap;
use std::time::Duration;

use forwarder::sink::graphite::ServerEvent;
use forwarder::{Period, Wall};
use tokio::time::Instant;

use super::AGE_MAX;
use super::message::{ReplayProgress, ReplayRequest, SourceReport, milliseconds};
use super::plan::{GraphiteLink, ReplayPlan, ReplaySource};
use super::state::{
    AgentSpool, DatabaseRestart, Replay, ReplayState, RestartEvidence, RestartState, SourceProgress,
    SourceState,
};

/// The first delay lets the receipts from before the restart reach the spools.
const FIRST_DELAY: Duration = Duration::from_secs(3);
const DELAY_FACTOR: u32 = 4;
const DELAY_MAX: Duration = Duration::from_secs(3600);
/// The range that is listed as unverified if automatic replays are off.
const UNVERIFIED_WINDOW: Duration = Duration::from_secs(600);
/// The number of restarts, and of replays, beyond which finished ones are forgotten.
const HISTORY_MAX: usize = 100;
const MANUAL_REPLAYS_MAX: usize = 8;

#[derive(Debug, Default)]
pub(super) struct Coordinator {
    pub(super) plan: ReplayPlan,
    pub(super) state: ReplayState,
    pub(super) needs_saving: bool,
    /// By link name.
    uptimes: BTreeMap<String, LinkUptime>,
    /// By agent name.
    clocks: BTreeMap<String, AgentClock>,
}

#[derive(Debug, Default)]
struct LinkUptime {
    /// The servers that have not refused a connection since they accepted one.
    up_since: BTreeMap<String, Instant>,
    /// When a server last went down.
    failed_at: Option<Instant>,
}

/// The clock of an agent, according to its latest watermark.
#[derive(Debug)]
struct AgentClock {
    time: Wall,
    heard_at: Instant,
}

impl LinkUptime {
    /// How long a server has been available without any server going down.
    fn stable_for(&self) -> Option<Duration> {
        let up_since = *self.up_since.values().min()?;
        Some(self.failed_at.map_or(up_since, |failed_at| failed_at.max(up_since)).elapsed())
    }
}

impl Coordinator {
    pub(super) fn reconfigure(&mut self, plan: ReplayPlan) {
        self.uptimes.retain(|link, _| plan.graphite_links.contains_key(link));
        self.state.delivered_ms.retain(|link, _| plan.graphite_links.contains_key(link));
        self.state
            .agent_spools
            .retain(|agent, _| plan.manual_sources.iter().any(|source| source.agent == *agent));
        self.plan = plan;
    }

    pub(super) fn restore(&mut self, saved: ReplayState, boot_id: Option<String>, now: Wall) {
        let has_rebooted = saved.boot_id != boot_id;
        let has_crashed = !saved.has_stopped_cleanly;
        self.state = ReplayState { boot_id, has_stopped_cleanly: false, ..saved };
        if !has_rebooted && !has_crashed {
            return;
        }

        let evidence =
            if has_rebooted { RestartEvidence::WriterRebooted } else { RestartEvidence::WriterCrashed };
        for (link, servers) in self.state.delivered_ms.clone() {
            for server in servers.keys() {
                self.record_restart(&link, server, evidence, now);
            }
        }
    }

    pub(super) fn on_server_event(&mut self, link: &str, server: String, event: ServerEvent, now: Wall) {
        let uptime = self.uptimes.entry(link.to_owned()).or_default();
        match event {
            ServerEvent::Connected => {
                uptime.up_since.entry(server).or_insert_with(Instant::now);
            }
            ServerEvent::Delivered => {
                let previous =
                    self.state.delivered_ms.entry(link.to_owned()).or_default().insert(server, now);
                self.needs_saving |= previous.is_none();
            }
            // This alone may be an idle timeout or a network outage.
            ServerEvent::Disconnected => {}
            ServerEvent::Refused => {
                if uptime.up_since.remove(&server).is_some() {
                    uptime.failed_at = Some(Instant::now());
                }
                self.record_restart(link, &server, RestartEvidence::Refused, now);
            }
        }
    }

    /// Does nothing if `server` has confirmed nothing since its last restart.
    fn record_restart(&mut self, link: &str, server: &str, evidence: RestartEvidence, now: Wall) {
        let Some(delivered_at) =
            self.state.delivered_ms.get_mut(link).and_then(|servers| servers.remove(server))
        else {
            return;
        };
        let Some(settings) = self.plan.graphite_links.get(link) else { return };
        self.needs_saving = true;

        let is_same = |restart: &&mut DatabaseRestart| restart.link == link && restart.server == server;
        if let Some(restart) = self.state.restarts.iter_mut().find(is_same)
            && restart.state == RestartState::Waiting
        {
            restart.last_ms = now.max(restart.last_ms);
            return;
        }

        // A server that hangs before it is killed loses what it confirmed before the hang.
        let first_ms = delivered_at.min(now) - settings.window.unwrap_or(UNVERIFIED_WINDOW);
        let mut restart = DatabaseRestart {
            link: link.to_owned(),
            server: server.to_owned(),
            evidence,
            detected_ms: now,
            first_ms,
            last_ms: now,
            state: RestartState::Waiting,
            expects_replay: settings.replays_automatically(),
            replay: None,
            ended_ms: None,
            reason: None,
        };
        if let Some(obstacle) = obstacle_to_replay(Some(settings), &restart, now) {
            restart.give_up(obstacle.to_owned(), now);
        }
        self.state.restarts.insert(0, restart);
    }

    /// Call this about once per second.
    pub(super) fn tick(&mut self, now: Wall) {
        for replay in &mut self.state.replays {
            let since = if replay.link.is_some() { replay.first_ms } else { replay.started_ms };
            for source in &mut replay.sources {
                if source.state.is_pending() && now.since(since) > AGE_MAX {
                    source.state = SourceState::Expired;
                }
            }
        }

        for index in 0..self.state.restarts.len() {
            let before = self.state.restarts[index].state;
            match before {
                RestartState::Waiting => self.start_if_due(index, now),
                RestartState::Replaying => self.finish_if_done(index, now),
                RestartState::Replayed | RestartState::Unverified => {}
            }
            self.needs_saving |= self.state.restarts[index].state != before;
        }

        trim(&mut self.state.restarts, |restart| restart.state.is_pending());
        trim(&mut self.state.replays, Replay::is_pending);
    }

    fn start_if_due(&mut self, index: usize, now: Wall) {
        let restart = &mut self.state.restarts[index];
        let settings = self.plan.graphite_links.get(&restart.link);
        if let Some(obstacle) = obstacle_to_replay(settings, restart, now) {
            return restart.give_up(obstacle.to_owned(), now);
        }
        let Some(GraphiteLink { window: Some(window), sources }) = settings else { return };

        // If the previous replay may have been delivered within the range, the server has lost it again.
        let previous = self.state.replays.iter().find(|replay| replay.link.as_ref() == Some(&restart.link));
        let failed_attempts = match previous {
            Some(previous)
                if (restart.first_ms - *window..=restart.last_ms).contains(&previous.started_ms) =>
            {
                previous.failed_attempts + 1
            }
            _ => 0,
        };
        let delay = DELAY_MAX.min(FIRST_DELAY * DELAY_FACTOR.saturating_pow(failed_attempts));
        if self
            .uptimes
            .get(&restart.link)
            .and_then(LinkUptime::stable_for)
            .is_none_or(|uptime| uptime < delay)
        {
            return;
        }

        let replay = Replay {
            link: Some(restart.link.clone()),
            failed_attempts,
            ..new_replay(Period { first: restart.first_ms, last: restart.last_ms }, sources, now)
        };
        tracing::info!(
            link = restart.link,
            server = restart.server,
            "Graphite may have lost its cache, because {}; replaying the latest deliveries",
            restart.evidence.describe()
        );
        restart.state = RestartState::Replaying;
        restart.replay = Some(replay.id);
        self.state.replays.insert(0, replay);
    }

    fn finish_if_done(&mut self, index: usize, now: Wall) {
        let restart = &mut self.state.restarts[index];
        let replay = self.state.replays.iter().find(|replay| Some(replay.id) == restart.replay);
        let Some(replay) = replay.filter(|replay| !replay.is_pending()) else { return };

        let mut failed = replay.sources.iter().filter(|source| source.state != SourceState::Done);
        let Some(first) = failed.next() else {
            tracing::info!(link = restart.link, server = restart.server, "the replay is delivered");
            restart.state = RestartState::Replayed;
            restart.ended_ms = Some(now);
            return;
        };

        let mut reason = format!("{} {}", first.agent, first.state.describe());
        if let more @ 1.. = failed.count() {
            reason += &format!(", and {more} more failed");
        }
        restart.give_up(reason, now);
    }

    pub(super) fn start_manual(
        &mut self,
        range: Period,
        site: Option<&str>,
        now: Wall,
    ) -> Result<u32, String> {
        let ReplayPlan { node, manual_sources, .. } = &self.plan;
        if manual_sources.is_empty() {
            return Err(format!(
                "{node} has no Graphite link and no agents to ask: run this command on a consumer, or use `packetboat spool replay`"
            ));
        }

        let mut sources = manual_sources.clone();
        sources.retain(|source| site.is_none_or(|site| source.agent == site));
        if sources.is_empty() {
            let mut agents = Vec::from_iter(manual_sources.iter().map(|source| &*source.agent));
            agents.dedup();
            return Err(format!("{node} cannot ask that site: set `--site` to one of {}", agents.join(", ")));
        }

        // A site that is cut off keeps its replays pending, and must not prevent new ones.
        let pending =
            self.state.replays.iter_mut().filter(|replay| replay.link.is_none() && replay.is_pending());
        for source in pending.skip(MANUAL_REPLAYS_MAX - 1).flat_map(|replay| &mut replay.sources) {
            if source.state.is_pending() {
                source.state = SourceState::Expired;
            }
        }

        let replay = new_replay(range, &sources, now);
        let id = replay.id;
        self.state.replays.insert(0, replay);
        self.needs_saving = true;
        Ok(id)
    }

    /// Empty until a watermark has shown the clock of `agent`.
    pub(super) fn requests_for(&self, agent: &str, now: Wall) -> Vec<ReplayRequest> {
        let clock_ms = match self.clocks.get(agent) {
            _ if agent == self.plan.node => now,
            Some(clock) => clock.time + clock.heard_at.elapsed(),
            None => return Vec::new(),
        };

        let mut requests = Vec::new();
        for replay in &self.state.replays {
            // An operator wants the range again even if it was replayed before.
            let lost_at = if replay.link.is_some() { replay.last_ms } else { replay.started_ms };
            for source in
                replay.sources.iter().filter(|source| source.agent == agent && source.state.is_pending())
            {
                requests.push(ReplayRequest {
                    id: replay.id,
                    backlog: source.backlog.clone(),
                    clock_ms,
                    first_ago_ms: milliseconds(now.since(replay.first_ms)),
                    last_ago_ms: milliseconds(now.since(replay.last_ms)),
                    lost_ago_ms: milliseconds(now.since(lost_at)),
                });
            }
        }
        requests
    }

    pub(super) fn on_report(&mut self, report: &SourceReport, now: Wall) {
        let is_known = self.plan.manual_sources.iter().any(|source| source.agent == report.sender);
        if report.mesh != self.plan.mesh || !is_known {
            return;
        }

        self.clocks
            .insert(report.sender.clone(), AgentClock { time: report.sent_ms, heard_at: Instant::now() });

        let previous = self.state.agent_spools.get(&report.sender);
        if previous.is_none_or(|spool| spool.created_ms != report.spool_created_ms) {
            let spool = AgentSpool {
                created_ms: report.spool_created_ms,
                replaced_ms: previous.is_some().then_some(now),
            };
            self.state.agent_spools.insert(report.sender.clone(), spool);
            self.needs_saving = true;
        }

        if let Some(progress) = &report.replays {
            return self.on_progress(&report.sender, &report.backlog, progress);
        }
        for source in self.state.replays.iter_mut().flat_map(|replay| &mut replay.sources) {
            if source.agent == report.sender && source.state == SourceState::Requested {
                source.state = SourceState::Unsupported;
            }
        }
    }

    pub(super) fn on_progress(&mut self, agent: &str, backlog: &str, progress: &[ReplayProgress]) {
        let spool_replaced_at = self.state.agent_spools.get(agent).and_then(|spool| spool.replaced_ms);
        for replay in &mut self.state.replays {
            let Some(progress) = progress.iter().find(|progress| progress.id == replay.id) else { continue };
            let source =
                replay.sources.iter_mut().find(|source| source.agent == agent && source.backlog == backlog);
            let Some(source) = source.filter(|source| source.state.is_pending()) else { continue };

            // An agent that restarts during a replay counts from zero.
            source.metrics = source.metrics.max(progress.metrics);
            source.remaining = progress.remaining;

            let purged_until = progress.uncovered_ms.map(|ms| replay.first_ms + Duration::from_millis(ms));
            let missing_until = [purged_until, spool_replaced_at].into_iter().flatten().max();
            source.covered_since_ms = missing_until.filter(|time| *time >= replay.first_ms);

            source.state = match (progress.is_done, source.covered_since_ms) {
                (false, _) => SourceState::Sending,
                (true, None) => SourceState::Done,
                (true, Some(_)) => SourceState::Partial,
            };
        }
    }
}

impl DatabaseRestart {
    fn give_up(&mut self, reason: String, now: Wall) {
        tracing::info!(
            link = self.link,
            server = self.server,
            reason,
            "Graphite may have lost its cache, because {}; the latest deliveries are unverified",
            self.evidence.describe()
        );
        self.state = RestartState::Unverified;
        self.reason = Some(reason);
        self.ended_ms = Some(now);
    }
}

/// Why `restart` cannot be replayed automatically over its `link`.
fn obstacle_to_replay(
    link: Option<&GraphiteLink>,
    restart: &DatabaseRestart,
    now: Wall,
) -> Option<&'static str> {
    match link {
        None => Some("the link is no longer in the topology"),
        Some(link) if link.window.is_none() => Some("'replay_window' is off"),
        Some(link) if !link.replays_automatically() => {
            Some("a replay needs 'hold' on a direct link, or 'acks: end-to-end' on a broker")
        }
        Some(_) if now.since(restart.first_ms) > AGE_MAX => {
            Some("the deliveries are too old for an automatic replay")
        }
        Some(_) => None,
    }
}

fn new_replay(range: Period, sources: &[ReplaySource], now: Wall) -> Replay {
    let not_started = |source: &ReplaySource| SourceProgress {
        agent: source.agent.clone(),
        backlog: source.backlog.clone(),
        state: if source.can_replay { SourceState::Requested } else { SourceState::Unsupported },
        metrics: 0,
        remaining: 0,
        covered_since_ms: None,
    };
    Replay {
        id: fastrand::u32(..),
        link: None,
        started_ms: now,
        first_ms: range.first,
        last_ms: range.last,
        failed_attempts: 0,
        sources: sources.iter().map(not_started).collect(),
    }
}

/// Removes the oldest entries that are not pending.
fn trim<T>(newest_first: &mut Vec<T>, is_pending: impl Fn(&T) -> bool) {
    while newest_first.len() > HISTORY_MAX
        && let Some(index) = newest_first.iter().rposition(|entry| !is_pending(entry))
    {
        newest_first.remove(index);
    }
}

#[cfg(test)]
mod tests;
