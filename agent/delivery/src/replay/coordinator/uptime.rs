//! Decides from the uptime of a remote write database which deliveries are safe, and replays the others after a restart.

use std::time::Duration;

use forwarder::sink::prometheus::DurabilityEvent;
use forwarder::{TimeRange, WallTime};

use super::ReplayCoordinator;
use crate::replay::state::ContactBreakCause;

/// A consumer records its copy of a batch up to this long before the database confirms the batch.
const MAX_REQUEST_TIME: Duration = Duration::from_secs(30);
/// Two readings of the same start differ by less than this. No process restarts that fast.
const CLOCK_ROUNDING: Duration = Duration::from_millis(5);

impl ReplayCoordinator {
    pub(in crate::replay) fn on_durability_event(
        &mut self,
        link: &str,
        server: &str,
        event: DurabilityEvent,
        now: WallTime,
    ) {
        match event {
            DurabilityEvent::Delivered if self.durable_links.contains(link) => {}
            DurabilityEvent::Delivered => self.record_remote_write_delivery(link, server, now),
            DurabilityEvent::Durable => {
                self.durable_links.insert(link.to_owned());
                self.forget_deliveries_before(link, WallTime::MAX);
            }
            DurabilityEvent::UptimeHidden => {
                self.durable_links.remove(link);
                self.forget_deliveries_before(link, now - self.window_of(link).unwrap_or_default());
            }
            DurabilityEvent::Running { uptime, write_delay } => {
                self.durable_links.remove(link);
                self.replay_deliveries_to_other_processes(link, server, now - uptime, now);
                self.forget_deliveries_before(link, now - uptime.min(write_delay));
            }
        }
    }

    pub(super) fn record_remote_write_delivery(&mut self, link: &str, server: &str, time: WallTime) {
        // After a step back of the clock, the latest delivery has the earliest time.
        let unsafe_since = self.state.unsafe_since_ms.entry(link.to_owned()).or_insert(time);
        *unsafe_since = time.min(*unsafe_since);
        self.record_delivery(link, server, time);
    }

    /// The start of the deliveries that a restart would make `link` replay. `None` if all are safe.
    pub(super) fn replay_start(&self, link: &str) -> Option<WallTime> {
        // A file from 0.7.0 has only the latest delivery.
        let latest = self.state.delivered_ms.get(link)?.values().min()?;
        Some(*self.state.unsafe_since_ms.get(link).unwrap_or(latest) - MAX_REQUEST_TIME)
    }

    /// Replays the unsafe deliveries that were made at another address than `server`, or before its process `started`.
    fn replay_deliveries_to_other_processes(
        &mut self,
        link: &str,
        server: &str,
        started: WallTime,
        now: WallTime,
    ) {
        let Some(first) = self.replay_start(link) else { return };

        let mut old_servers: Vec<_> = self.state.delivered_ms[link].keys().cloned().collect();
        old_servers.retain(|old_server| old_server != server);
        for old_server in &old_servers {
            self.record_loss(link, old_server, ContactBreakCause::Moved, TimeRange { first, last: now }, now);
        }

        if !old_servers.is_empty() {
            self.forget_deliveries_before(link, WallTime::MAX);
        } else if first + MAX_REQUEST_TIME + CLOCK_ROUNDING < started {
            let range = TimeRange { first, last: started };
            self.record_loss(link, server, ContactBreakCause::Restarted, range, now);
        }
    }

    fn forget_deliveries_before(&mut self, link: &str, time: WallTime) {
        let Some(servers) = self.state.delivered_ms.get_mut(link) else {
            return;
        };
        servers.retain(|_, delivered_at| *delivered_at >= time);

        if servers.is_empty() {
            self.needs_saving |= self.state.unsafe_since_ms.remove(link).is_some();
        } else if let Some(unsafe_since) = self.state.unsafe_since_ms.get_mut(link) {
            *unsafe_since = time.max(*unsafe_since);
        }
    }
}
