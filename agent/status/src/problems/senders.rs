//! Publishers that exceed their permissions at a broker with `verify_senders`.

use access::clients::client_errors::{ClientErrorView, SenderRejectionReason};
use forwarder::humanize::ShellWord;

use super::spool::LOSS_DISPLAY_DURATION;
use super::{Component, ProblemKind, ProblemSubject, Severity, StatusProblem, format_age, replace_backticks};
use crate::NodeStatus;

/// Keeps warning after the violations have stopped, for as long as about a loss, because no sender resends those lines.
pub(super) fn diagnose_forbidden_lines(
    status: &NodeStatus,
    problems: &[StatusProblem],
) -> Option<StatusProblem> {
    let rejected_at = status.spool.last_forbidden_at?;
    let is_reported = problems
        .iter()
        .any(|problem| problem.kind == ProblemKind::SenderRejected);
    if is_reported || status.now_ms.since(rejected_at) >= LOSS_DISPLAY_DURATION {
        return None;
    }

    let text = format!(
        "rejected metrics that their login may not send, last {} ago",
        format_age(status, rejected_at)
    );
    let remedy = format!(
        "their only copy is in `packetboat spool dead-letters --dir {}`. If they are legitimate, send them again; see \
         docs/reference/security.md. This warning ends after a day",
        ShellWord::from_path(&status.spool_dir)
    );
    let subject = ProblemSubject::Other("dead letters".to_owned());
    Some(
        StatusProblem::new(ProblemKind::SenderRejected, Severity::Warning, subject, text, remedy)
            .with_start_time(rejected_at),
    )
}

/// The problem does not name this node, so that a survey merges the reports of all consumers.
pub(super) fn sender_rejected_problem(error: &ClientErrorView, broker: &str, login: &str) -> StatusProblem {
    let subject = if login.is_empty() {
        format!("a publisher without a login at {broker}")
    } else {
        format!("login {} at {broker}", replace_backticks(login))
    };
    let text = replace_backticks(error.hint.as_deref().unwrap_or(&error.reason));

    let remedy = match error.reason.parse() {
        Ok(SenderRejectionReason::WrongLogin) | Err(_) => {
            "install the same topology and release on that agent and its consumers; it then resends its metrics. If they \
             already match, a host is compromised: revoke it. Run `packetboat spool dead-letters` on a consumer to see the lines"
        }
        Ok(SenderRejectionReason::MissingLogin) => {
            "make that program send its login in the header, because a site has `prefixes`. Its lines are in \
             `packetboat spool dead-letters` on the consumers"
        }
        Ok(SenderRejectionReason::ForbiddenNames) => {
            "add the names to the site's `prefixes`, or revoke the host if it is compromised. The lines are in \
             `packetboat spool dead-letters` on the consumers"
        }
        Ok(SenderRejectionReason::UnroutedOrigin) => {
            "the metrics count as its own. This is normal while a former relay delivers its backlog; otherwise revoke the host"
        }
    };

    StatusProblem::new(
        ProblemKind::SenderRejected,
        Severity::Warning,
        ProblemSubject::Other(subject),
        text,
        remedy.to_owned(),
    )
    .with_component(Component::broker(broker))
    .with_start_time(error.first_ms)
}
