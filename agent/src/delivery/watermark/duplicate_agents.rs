//! Detects several agents that run under one name, as after a host was cloned. The watermark of the faster one would
//! pass the backlog of the other.
//!
//! Each watermark carries the start time of its process. After a restart, a broker may still deliver watermarks of the
//! old process, but they were all sent before the new process started.

use std::collections::BTreeMap;
use std::time::Duration;

use forwarder::Wall;

/// How long a duplicate is reported after the last evidence. The clone may only be cut off.
const REPORTED_FOR: Duration = Duration::from_secs(15 * 60);
/// Two processes must have run side by side for this long, which allows for a clock correction at a restart.
const OVERLAP_MIN: Duration = Duration::from_secs(5);
/// Maximum number of processes that are tracked per name.
const PROCESSES_MAX: usize = 8;

/// The processes that send watermarks, by agent name.
#[derive(Debug, Default)]
pub(super) struct AgentProcesses(BTreeMap<String, Processes>);

#[derive(Debug, Default)]
struct Processes {
    /// The process whose watermark arrived last comes first.
    recent: Vec<Process>,
    /// When two processes were last seen to run side by side.
    overlapped_at: Option<Wall>,
}

/// The times are on the clock of the process.
#[derive(Debug, Clone, Copy)]
struct Process {
    started_at: Wall,
    sent_at: Wall,
}

impl Process {
    /// How long both processes are known to have been running at the same time.
    fn overlap_with(&self, other: &Self) -> Duration {
        let start = self.started_at.max(other.started_at);
        let end = self.sent_at.min(other.sent_at);
        end.since(start)
    }
}

impl AgentProcesses {
    /// Records a watermark that a process of `agent` has sent. The caller bounds the number of names.
    pub(super) fn record(&mut self, agent: &str, started_at: Wall, sent_at: Wall, now: Wall) {
        let Processes { recent, overlapped_at } = self.0.entry(agent.to_owned()).or_default();
        let sender = Process { started_at, sent_at };

        if let Some(index) = recent.iter().position(|process| process.started_at == started_at) {
            // A redelivered or reordered watermark is no new evidence.
            if sent_at <= recent[index].sent_at {
                return;
            }

            let interleaved_processes = &recent[..index];
            if interleaved_processes.iter().any(|other| sender.overlap_with(other) >= OVERLAP_MIN) {
                *overlapped_at = Some(now);
            }
            recent.remove(index);
        }

        recent.insert(0, sender);
        recent.truncate(PROCESSES_MAX);
    }

    /// The names under which several processes have recently been running.
    pub(super) fn duplicates(&self, now: Wall) -> Vec<String> {
        self.0
            .iter()
            .filter(|(_, processes)| {
                processes.overlapped_at.is_some_and(|time| now.since(time) < REPORTED_FOR)
            })
            .map(|(name, _)| name.clone())
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Records watermarks, each given as the start time and the send time in seconds.
    fn after(watermarks: &[(i64, i64)]) -> AgentProcesses {
        let mut processes = AgentProcesses::default();
        for (started_at, sent_at) in watermarks {
            processes.record("us", Wall(started_at * 1000), Wall(sent_at * 1000), Wall(0));
        }
        processes
    }

    #[test]
    fn processes_that_run_side_by_side_are_reported_for_a_while() {
        let processes = after(&[(0, 100), (105, 105), (0, 110), (105, 115)]);

        assert_eq!(processes.duplicates(Wall(0)), ["us"]);
        assert!(processes.duplicates(Wall(0) + REPORTED_FOR).is_empty());
    }

    #[test]
    fn a_restart_is_not_a_duplicate() {
        let reordered = [(0, 80), (105, 115), (0, 90), (105, 125), (0, 100)];
        let clock_set_back = [(0, 500), (0, 510), (100, 100), (100, 110), (0, 510), (100, 120)];

        assert!(after(&reordered).duplicates(Wall(0)).is_empty());
        assert!(after(&clock_set_back).duplicates(Wall(0)).is_empty());
    }
}
