//! Reports the node's state to systemd, if it runs as a service. Only this module uses the sd-notify crate.
//!
//! There is no watchdog, because a slow disk would cause a restart loop.

use forwarder::humanize::grouped;
use sd_notify::NotifyState;

use crate::status::Status;

/// Reports that the node is ready, after startup or a reload.
pub(crate) fn ready() {
    tell(&[NotifyState::Ready]);
}

/// Reports that a reload has started.
pub(crate) fn reloading() {
    let mut states = vec![NotifyState::Reloading];
    // Newer systemd versions also require the monotonic timestamp.
    if let Ok(timestamp) = NotifyState::monotonic_usec_now() {
        states.push(timestamp);
    }
    tell(&states);
}

/// Reports that the node is shutting down.
pub(crate) fn stopping() {
    tell(&[NotifyState::Stopping]);
}

/// The status line of `systemctl status`.
#[derive(Debug, Default)]
pub(crate) struct StatusLine(String);

impl StatusLine {
    /// Updates the line if it has changed.
    pub(crate) fn show(&mut self, status: &Status) {
        let line = status_line(status);
        if line != self.0 {
            tell(&[NotifyState::Status(&line)]);
            self.0 = line;
        }
    }
}

/// The most severe problem, or the number of queued and unacknowledged metrics if there are no problems.
fn status_line(status: &Status) -> String {
    if let Some(worst_problem) = status.problems.first() {
        return format!("{}: {}", worst_problem.subject, worst_problem.text);
    }

    let undelivered_lines = status.spool.waiting_lines() + status.spool.unacknowledged_lines();
    format!("no problems; {} metrics waiting", grouped(u64::try_from(undelivered_lines).unwrap_or(0)))
}

fn tell(state: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(state) {
        tracing::debug!(%error, "cannot notify systemd");
    }
}

#[cfg(test)]
mod tests {
    use spool::{Amount, LinkReport, Report};

    use super::*;
    use crate::status::problems::{Problem, Severity, Tense};

    #[test]
    fn the_status_line_names_the_worst_problem_or_the_backlog() {
        let backlog = Amount { lines: 3_100_000, ..Amount::default() };
        let links = vec![LinkReport { backlog, ..LinkReport::default() }];
        let mut status = Status { spool: Report { links, ..Report::default() }, ..Status::default() };
        assert_eq!(status_line(&status), "no problems; 3,100,000 metrics waiting");

        status.problems.push(Problem {
            severity: Severity::Critical,
            subject: "link eu".into(),
            text: "down for 2h; 3,100,000 metrics waiting".to_owned(),
            since_ms: None,
            remedy: String::new(),
            tense: Tense::Present,
            is_tls_failure: false,
        });
        assert_eq!(status_line(&status), "link eu: down for 2h; 3,100,000 metrics waiting");
    }
}
