//! Reports the node's state to systemd, and passes it file descriptors, if the node runs as a service. Only this module
//! uses the sd-notify crate.
//!
//! There is no watchdog, because a slow disk would cause a restart loop.

use std::os::fd::BorrowedFd;

use sd_notify::NotifyState;
use status::NodeStatus;
use topology::humanize::format_count;

/// The name of every stored descriptor. `packetboat@.service` also removes them by this name.
const DESCRIPTOR_NAME: &str = "packetboat";

/// Whether systemd has started this process.
pub(super) fn is_service() -> bool {
    std::env::var_os("NOTIFY_SOCKET").is_some()
}

/// Adds `descriptors` to the unit's file descriptor store, which passes them to the next process.
pub(super) fn store_descriptors(descriptors: &[BorrowedFd<'_>]) {
    let state = [NotifyState::FdStore, NotifyState::FdName(DESCRIPTOR_NAME)];
    if let Err(error) = sd_notify::notify_with_fds(&state, descriptors) {
        tracing::warn!(%error, "cannot pass sockets to systemd; a restart will close them");
    }
}

/// Empties the file descriptor store. systemd closes its copies a moment later.
pub(super) fn clear_descriptor_store() {
    notify_systemd(&[NotifyState::FdStoreRemove, NotifyState::FdName(DESCRIPTOR_NAME)]);
}

/// Reports that the node is ready, after startup or a reload.
pub(crate) fn notify_ready() {
    notify_systemd(&[NotifyState::Ready]);
}

/// Reports that a reload has started.
pub(crate) fn notify_reloading() {
    let mut states = vec![NotifyState::Reloading];
    // Newer systemd versions also require the monotonic timestamp.
    if let Ok(timestamp) = NotifyState::monotonic_usec_now() {
        states.push(timestamp);
    }
    notify_systemd(&states);
}

/// Reports that the node is shutting down.
pub(crate) fn notify_stopping() {
    notify_systemd(&[NotifyState::Stopping]);
}

/// The status line of `systemctl status`.
#[derive(Debug, Default)]
pub(crate) struct SystemdStatusLine(String);

impl SystemdStatusLine {
    /// Updates the line if it has changed.
    pub(crate) fn update(&mut self, status: &NodeStatus) {
        let line = format_systemd_status(status);
        if line != self.0 {
            notify_systemd(&[NotifyState::Status(&line)]);
            self.0 = line;
        }
    }
}

/// The most severe problem, or the number of undelivered metrics if there are no problems.
fn format_systemd_status(status: &NodeStatus) -> String {
    if let Some(worst_problem) = status.problems.first() {
        return format!("{}: {}", worst_problem.subject, worst_problem.text);
    }

    let waiting_lines = status
        .spool
        .waiting_lines()
        .saturating_add_signed(status.spool.open_bucket_points);
    format!("no problems; {} waiting", format_count(waiting_lines, "metric", "metrics"))
}

fn notify_systemd(state: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(state) {
        tracing::debug!(%error, "cannot notify systemd");
    }
}

#[cfg(test)]
mod tests {
    use spool::{BatchTotals, SpoolLinkReport, SpoolReport};
    use status::problems::{ProblemKind, Severity, StatusProblem};

    use super::*;

    #[test]
    fn the_status_line_names_the_worst_problem_or_the_backlog() {
        let backlog = BatchTotals { lines: 3_100_000, ..BatchTotals::default() };
        let links = vec![SpoolLinkReport { backlog, ..SpoolLinkReport::default() }];
        let mut status = NodeStatus {
            spool: SpoolReport { links, ..SpoolReport::default() },
            ..NodeStatus::default()
        };
        assert_eq!(format_systemd_status(&status), "no problems; 3,100,000 metrics waiting");

        let text = "down for 2h; 3,100,000 metrics waiting".to_owned();
        status.problems.push(StatusProblem::new(
            ProblemKind::LinkDown,
            Severity::Critical,
            "link eu".into(),
            text,
            String::new(),
        ));
        assert_eq!(format_systemd_status(&status), "link eu: down for 2h; 3,100,000 metrics waiting");
    }
}
