//! Records the losses that carbon and the relays report.
//!
//! Such a loss lasts for a while, and the connection keeps working meanwhile. Each link has at most one ongoing loss. It
//! grows with every further report and holds the watermarks back, and its replay starts once it has ended.

use std::collections::BTreeSet;

use forwarder::{TimeRange, WallTime};

use super::{ReplayCoordinator, UNVERIFIED_WINDOW};
use crate::replay::ReportedLoss;
use crate::replay::state::{ContactBreakCause, GraphiteRestartRecord, RestartRecoveryState};
use crate::timeouts::REPORT_TIME_JITTER;

impl ReplayCoordinator {
    pub(in crate::replay) fn contact_times<'a>(
        &self,
        links: impl Iterator<Item = &'a str>,
    ) -> Vec<Option<WallTime>> {
        let settings = links.filter_map(|link| self.plan.database_links.get(link));
        let servers: BTreeSet<_> = settings
            .flat_map(|link| &link.servers)
            .map(ToString::to_string)
            .collect();
        servers
            .iter()
            .map(|server| self.contact_since.get(server).copied())
            .collect()
    }

    pub(in crate::replay) fn find_ongoing_loss(&self, link: &str) -> Option<usize> {
        self.state
            .restarts
            .iter()
            .position(|restart| restart.is_ongoing && restart.is_on(link))
    }

    pub(in crate::replay) fn record_reported_loss(&mut self, link: &str, loss: &ReportedLoss, now: WallTime) {
        // A full cache drops only new points. A crash or a relay's full queue also loses earlier ones.
        let mut range = TimeRange { first: loss.range.first, last: loss.range.last.min(now) };
        if loss.cause != ContactBreakCause::CacheOverflow {
            range.first = range.first - self.window_of(link).unwrap_or(UNVERIFIED_WINDOW);
        }

        self.needs_saving = true;

        // The new loss includes any drops from the previous replay.
        for restart in &mut self.state.restarts {
            if restart.is_on(link) && restart.awaits_next_report() {
                restart.state = RestartRecoveryState::Replayed;
                restart.ended_ms = Some(now);
            }
        }

        let Some(index) = self.find_ongoing_loss(link) else {
            return self.record_loss(link, &loss.instance, loss.cause, range, now);
        };

        let ongoing = &mut self.state.restarts[index];
        ongoing.first_ms = ongoing.first_ms.min(range.first);
        ongoing.last_ms = ongoing.last_ms.max(range.last);

        // A carbon that is down explains the drops of its relay.
        if loss.cause.is_gap_in_reports() && ongoing.cause != ContactBreakCause::ReportsStopped {
            ongoing.cause = loss.cause;
            ongoing.server.clone_from(&loss.instance);
        }
    }

    pub(in crate::replay) fn end_reported_loss(&mut self, link: &str, last_report: i64, now: WallTime) {
        let Some(index) = self.find_ongoing_loss(link) else {
            return;
        };
        let replayed_until = self.state.last_replayed_reports.entry(link.to_owned()).or_default();
        *replayed_until = last_report.max(*replayed_until);

        self.state.restarts[index].is_ongoing = false;
        self.request_replay(index, now);
        self.needs_saving = true;
    }

    /// Extends each silence of carbon until `now`. A loss ends if a reload has removed the source of its reports.
    pub(super) fn follow_ongoing_losses(&mut self, now: WallTime) {
        for restart in self.state.restarts.iter_mut().filter(|restart| restart.is_ongoing) {
            if restart.cause == ContactBreakCause::ReportsStopped {
                restart.last_ms = now;
            }
            let link = restart
                .link
                .as_ref()
                .and_then(|link| self.plan.database_links.get(link));
            restart.is_ongoing = link.is_some_and(|link| link.has_graphite_web);
        }
    }

    /// Every poll repeats the recent drops, so one entry grows for as long as they go on.
    pub(in crate::replay) fn list_carbon_drops(
        &mut self,
        instances: &str,
        cause: ContactBreakCause,
        reason: &str,
        range: TimeRange,
        now: WallTime,
    ) {
        let mut first_ms = range.first;
        let is_same_counter =
            |entry: &GraphiteRestartRecord| entry.cause == cause && entry.last_ms >= range.first;
        if let Some(index) = self.state.restarts.iter().position(is_same_counter) {
            let entry = &self.state.restarts[index];
            if range.last < entry.last_ms + REPORT_TIME_JITTER {
                return;
            }

            first_ms = match entry.state {
                RestartRecoveryState::Replayed => entry.last_ms,
                _ => self.state.restarts.remove(index).first_ms,
            };
        }

        let entry = GraphiteRestartRecord {
            state: RestartRecoveryState::Unverified,
            ended_ms: Some(now),
            reason: Some(reason.to_owned()),
            ..GraphiteRestartRecord::new(
                None,
                instances,
                cause,
                TimeRange { first: first_ms, last: range.last },
                now,
            )
        };
        self.state.restarts.insert(0, entry);
        self.needs_saving = true;
    }
}
