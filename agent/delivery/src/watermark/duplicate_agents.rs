//! Detects several agents that run under one name, as after a host was cloned. The watermark of the faster one would
//! pass the backlog of the other.
//!
//! Each watermark carries the start time of its process. After a restart, a broker may still deliver watermarks of the
//! old process, but they were all sent before the new process started.

use std::collections::BTreeMap;
use std::time::Duration;

use forwarder::WallTime;

/// How long a duplicate is still reported after two processes were last seen running side by side. When the watermarks
/// of one stop arriving, it may have lost its connection rather than exited, so the report does not end at once.
const DUPLICATE_REPORT_DURATION: Duration = Duration::from_secs(15 * 60);
/// Two processes must have run side by side for this long, which allows for a clock correction at a restart.
const MIN_OVERLAP: Duration = Duration::from_secs(5);
/// Maximum number of processes that are tracked per name.
const MAX_PROCESSES_PER_NAME: usize = 8;

/// The processes that send watermarks, by agent name.
#[derive(Debug, Default)]
pub(super) struct DuplicateAgentDetector(BTreeMap<String, AgentProcessHistory>);

#[derive(Debug, Default)]
struct AgentProcessHistory {
    /// The process whose watermark arrived last comes first.
    recent: Vec<AgentProcessLifetime>,
    /// When two processes were last seen to run side by side.
    overlapped_at: Option<WallTime>,
}

/// The times are on the clock of the process.
#[derive(Debug, Clone, Copy)]
struct AgentProcessLifetime {
    started_at: WallTime,
    last_sent_at: WallTime,
}

impl AgentProcessLifetime {
    /// How long both processes are known to have been running at the same time.
    fn overlap_with(&self, other: &Self) -> Duration {
        let start = self.started_at.max(other.started_at);
        let end = self.last_sent_at.min(other.last_sent_at);
        end.since(start)
    }
}

impl DuplicateAgentDetector {
    /// Records a watermark that a process of `agent` has sent. The caller bounds the number of names.
    pub(super) fn record_watermark(
        &mut self,
        agent: &str,
        started_at: WallTime,
        sent_at: WallTime,
        now: WallTime,
    ) {
        let AgentProcessHistory { recent, overlapped_at } = self.0.entry(agent.to_owned()).or_default();
        let sender = AgentProcessLifetime { started_at, last_sent_at: sent_at };

        if let Some(index) = recent.iter().position(|process| process.started_at == started_at) {
            // A redelivered or reordered watermark is no new evidence.
            if sent_at <= recent[index].last_sent_at {
                return;
            }

            // `recent` is ordered by last arrival, so these processes were seen between this process's previous
            // watermark and this one. Two live processes keep alternating like that: A, B, A.
            let interleaved_processes = &recent[..index];
            if interleaved_processes
                .iter()
                .any(|other| sender.overlap_with(other) >= MIN_OVERLAP)
            {
                *overlapped_at = Some(now);
            }
            recent.remove(index);
        }

        recent.insert(0, sender);
        recent.truncate(MAX_PROCESSES_PER_NAME);
    }

    /// The names under which several processes have recently been running.
    pub(super) fn duplicate_names(&self, now: WallTime) -> Vec<String> {
        self.0
            .iter()
            .filter(|(_, processes)| {
                processes
                    .overlapped_at
                    .is_some_and(|time| now.since(time) < DUPLICATE_REPORT_DURATION)
            })
            .map(|(name, _)| name.clone())
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Records watermarks, each given as the start time and the send time in seconds.
    fn detector_after(watermarks: &[(i64, i64)]) -> DuplicateAgentDetector {
        let mut processes = DuplicateAgentDetector::default();
        for (started_at, sent_at) in watermarks {
            processes.record_watermark(
                "us",
                WallTime(started_at * 1000),
                WallTime(sent_at * 1000),
                WallTime(0),
            );
        }
        processes
    }

    #[test]
    fn processes_that_run_side_by_side_are_reported_for_a_while() {
        let processes = detector_after(&[(0, 100), (105, 105), (0, 110), (105, 115)]);

        assert_eq!(processes.duplicate_names(WallTime(0)), ["us"]);
        assert!(
            processes
                .duplicate_names(WallTime(0) + DUPLICATE_REPORT_DURATION)
                .is_empty()
        );
    }

    #[test]
    fn a_restart_is_not_a_duplicate() {
        let reordered = [(0, 80), (105, 115), (0, 90), (105, 125), (0, 100)];
        let clock_set_back = [(0, 500), (0, 510), (100, 100), (100, 110), (0, 510), (100, 120)];

        assert!(detector_after(&reordered).duplicate_names(WallTime(0)).is_empty());
        assert!(
            detector_after(&clock_set_back)
                .duplicate_names(WallTime(0))
                .is_empty()
        );
    }
}
