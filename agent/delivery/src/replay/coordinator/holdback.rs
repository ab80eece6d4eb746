//! Stops the watermarks, and the expiry of this node's held batches, until a replay has finished.

use std::collections::BTreeMap;

use forwarder::WallTime;

use super::ReplayCoordinator;
use crate::replay::plan::UpstreamBacklogRef;
use crate::replay::state::GraphiteRestartRecord;
use crate::timeouts::MAX_RECEIPT_DELAY;

impl ReplayCoordinator {
    /// By backlog of this node, the start of the deliveries that a replay needs, or may need soon.
    pub(in crate::replay) fn own_copies_needed_since(&self) -> BTreeMap<String, WallTime> {
        let mut needed_since = BTreeMap::new();
        for (link, settings) in &self.plan.database_links {
            let since = match self.replay_start(link) {
                _ if self.find_ongoing_loss(link).is_some() => WallTime::MIN,
                Some(start) if settings.is_remote_write() => start - MAX_RECEIPT_DELAY,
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
    pub(in crate::replay) fn cap_watermarks(&self, link: &str, watermarks: &mut BTreeMap<String, WallTime>) {
        // A consumer has only one link.
        let is_affected = |name: &str| name == link || self.plan.tracks_holders;

        let open_losses = self.state.restarts.iter().filter(|restart| {
            restart.link.as_deref().is_some_and(is_affected)
                && (restart.is_ongoing || restart.awaits_next_report())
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
}
