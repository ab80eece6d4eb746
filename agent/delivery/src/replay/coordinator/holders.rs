//! Tracks who holds the metrics that a consumer has written, so that a replay asks the right nodes and admits what it
//! cannot restore.
//!
//! A site holds what it has sent with a request for an acknowledgement. The consumer holds the rest itself, unless its
//! `hold` is off or its disk fails. Once a consumer has a spool, its links hold all that they write. With several databases,
//! it still asks the sites too, because they also have what a retired competitor has written.

use forwarder::WallTime;

use super::ReplayCoordinator;
use crate::replay::evidence::EvidenceRequest;
use crate::replay::plan::UpstreamBacklogRef;
use crate::replay::state::{ContactBreakCause, GraphiteRestartRecord, Holder, ReplaySourceState};
use crate::timeouts::SAVE_INTERVAL;

impl ReplayCoordinator {
    /// Records the holder of a batch that `link` is about to write. Returns whether that is this node.
    pub(in crate::replay) fn assign_holder(&mut self, link: &str, site: Option<&str>, now: WallTime) -> bool {
        let Some(settings) = self.plan.database_links.get(link) else {
            return false;
        };
        if self.durable_links.contains(link) {
            return false;
        }

        let can_replay = |agent: &str| {
            let mut sources = settings
                .sources
                .iter()
                .filter(|source| source.agent == agent)
                .peekable();
            sources.peek().is_some() && sources.all(|source| source.can_replay)
        };
        let holder = match site {
            Some(site) if can_replay(site) => Holder::Node(site.to_owned()),
            _ if can_replay(&self.plan.node) => self.this_node(),
            _ => Holder::Nobody,
        };

        let is_own_copy = matches!(&holder, Holder::Node(node) if *node == self.plan.node);
        self.record_holder(holder, now);
        is_own_copy
    }

    pub(in crate::replay) fn record_unheld_delivery(&mut self, now: WallTime) {
        self.record_holder(Holder::Nobody, now);
    }

    /// Records that the sites cannot replay something in this node's spool: it is not theirs, or it has waited here for so long
    /// that they would not select it.
    pub(in crate::replay) fn record_sole_copy_in_spool(&mut self, now: WallTime) {
        if self.plan.has_several_databases {
            self.record_holder(Holder::OwnLinks, now);
        }
    }

    /// Records that the backlog of `link` is old, which matters if Graphite is receiving it.
    pub(in crate::replay) fn record_late_deliveries(&mut self, link: &str, now: WallTime) {
        let is_delivering = self
            .state
            .delivered_ms
            .get(link)
            .is_some_and(|servers| !servers.is_empty());
        if is_delivering && !self.is_remote_write_link(link) {
            self.record_sole_copy_in_spool(now);
        }
    }

    /// Gives up the copies that only the links have, because the spool cannot tell which new link should inherit them.
    pub(super) fn abandon_sole_copies(&mut self) {
        if let Some(time) = self.state.held_by_ms.remove(&Holder::OwnLinks) {
            self.state.held_by_ms.insert(self.this_node(), time);
        }
    }

    fn this_node(&self) -> Holder {
        Holder::Node(self.plan.node.clone())
    }

    fn record_holder(&mut self, holder: Holder, now: WallTime) {
        let previous_time = self.state.held_by_ms.insert(holder, now);
        if previous_time.is_none_or(|time| now.since(time) >= SAVE_INTERVAL) {
            self.needs_saving = true;
        }
    }

    /// Completes the holders in a state that was saved earlier.
    pub(super) fn restore_holders(&mut self, has_stopped_cleanly: bool) {
        let deliveries = self.state.delivered_ms.values().flat_map(|servers| servers.values());
        let Some(&delivered_at) = deliveries.max() else {
            return;
        };

        // In a file from 0.6.0, only the sites hold anything.
        if self.plan.tracks_holders && self.state.held_by_ms.is_empty() {
            let sites = self
                .plan
                .manual_sources
                .iter()
                .map(|source| Holder::Node(source.agent.clone()));
            self.state.held_by_ms = sites.map(|site| (site, delivered_at)).collect();
            self.state.held_by_ms.remove(&self.this_node());
        }

        // A holder may have been used again between the last save and the crash.
        if !has_stopped_cleanly {
            for time in self.state.held_by_ms.values_mut() {
                if delivered_at.since(*time) < SAVE_INTERVAL {
                    *time = delivered_at.max(*time);
                }
            }
        }
    }

    /// The sources for the replay after `restart`, or why there are none.
    pub(super) fn sources_for(
        &self,
        restart: &GraphiteRestartRecord,
    ) -> Result<Vec<UpstreamBacklogRef>, &'static str> {
        let mut sources = self
            .plan
            .automatic_sources(restart.link.as_deref().ok_or("no link is known")?)?
            .to_vec();

        let predates_spool = !self.plan.tracks_holders
            && self
                .state
                .held_by_ms
                .iter()
                .any(|(holder, &time)| *holder != Holder::OwnLinks && time >= restart.first_ms);
        if predates_spool && restart.cause == ContactBreakCause::LinkReplaced {
            sources.clear();
        }
        if predates_spool || self.plan.has_several_databases {
            sources.extend(self.plan.site_sources().cloned());
        }
        Ok(sources)
    }

    /// Whether `holder` was recorded for some metrics that were written at `since` or later.
    fn has_held_since(&self, holder: &Holder, since: WallTime) -> bool {
        self.state.held_by_ms.get(holder).is_some_and(|&time| time >= since)
    }

    /// Whether `node` has the only copy of some metrics that were written at `since` or later.
    fn relies_on(&self, node: &str, since: WallTime) -> bool {
        !self.plan.tracks_holders || self.has_held_since(&Holder::Node(node.to_owned()), since)
    }

    /// Why the deliveries from `since` on cannot all be replayed, if nobody holds some of them.
    pub(super) fn describe_unheld_deliveries(&self, since: WallTime) -> Option<String> {
        if self.has_held_since(&Holder::Nobody, since) {
            return Some(
                "some metrics had no copy, because 'hold' was off or the disk was full or slow".to_owned(),
            );
        }

        let has_left_own_copies = !self.plan.tracks_holders && self.has_held_since(&self.this_node(), since);
        has_left_own_copies
            .then(|| "this consumer cannot replay the copies that it kept for an earlier link".to_owned())
    }

    /// Removes the sources that a replay can do without: this node if it holds nothing of the range, and each site that
    /// cannot be asked and holds nothing of it either. The other sites also restore what the competitors have written.
    pub(super) fn omit_needless_sources(&mut self, index: usize) {
        let first_ms = self.state.replays[index].first_ms;
        let mut sources = std::mem::take(&mut self.state.replays[index].sources);
        sources.retain(|source| {
            let is_optional =
                source.agent == self.plan.node || source.state == ReplaySourceState::Unsupported;
            !is_optional || self.relies_on(&source.agent, first_ms)
        });
        self.state.replays[index].sources = sources;
    }

    /// Stops requesting replays from `agent`, which cannot receive the requests.
    pub(in crate::replay) fn give_up_on_source(&mut self, agent: &str) {
        for index in 0..self.state.replays.len() {
            let sources = self.state.replays[index].sources.iter_mut();
            let mut has_changed = false;
            for source in sources.filter(|source| source.agent == agent && source.state.is_pending()) {
                source.state = ReplaySourceState::Unsupported;
                has_changed = true;
            }

            if has_changed {
                self.omit_needless_sources(index);
            }
        }
    }

    /// The replays that are waiting for evidence of a restart.
    pub(in crate::replay) fn evidence_requests(&self) -> Vec<EvidenceRequest> {
        let mut requests = Vec::new();
        for replay in self.state.replays.iter().filter(|replay| replay.awaits_evidence) {
            if let Some(restart) = self
                .state
                .restarts
                .iter()
                .find(|restart| restart.replay == Some(replay.id))
                && let Some(link) = self.link_settings(restart)
            {
                // If the server was replaced, the link's present server shows at once that there is no evidence.
                let server = link
                    .servers
                    .iter()
                    .find(|server| server.to_string() == restart.server);
                requests.extend(server.or(link.servers.first()).map(|server| EvidenceRequest {
                    replay: replay.id,
                    server: server.clone(),
                    is_only_server: link.servers.len() == 1,
                    delivered_at: restart.first_ms + link.window.unwrap_or_default(),
                }));
            }
        }
        requests
    }

    /// Unless the server `has_restarted`, replay `id` stays a precaution, and does without a competing consumer's own copies.
    pub(in crate::replay) fn on_evidence(&mut self, id: u32, has_restarted: bool) {
        let Some(replay) = self.state.replays.iter_mut().find(|replay| replay.id == id) else {
            return;
        };
        replay.awaits_evidence = false;
        replay.is_precaution = !has_restarted;
        self.needs_saving = true;
        if has_restarted || !self.plan.has_competitors || !replay.has_source(&self.plan.node) {
            return;
        }

        replay.sources.retain(|source| source.agent != self.plan.node);
        let first_ms = replay.first_ms;
        if self.plan.has_several_databases && !self.has_held_since(&Holder::OwnLinks, first_ms) {
            return;
        }

        for restart in self
            .state
            .restarts
            .iter_mut()
            .filter(|restart| restart.replay == Some(id))
        {
            let reason = "nothing shows that it restarted, and this node's copies could overwrite newer values from \
                          a competing consumer";
            restart.reason = Some(reason.to_owned());
        }
    }
}
