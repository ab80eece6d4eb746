//! Problems with `verify_senders`: publishers that exceed their permissions, and brokers that cannot verify them.

use access::clients::client_errors::{ClientErrorView, ForbiddenSender, SenderRejectionReason};
use topology::humanize::ShellWord;

use super::spool::LOSS_DISPLAY_DURATION;
use super::{Component, ProblemKind, ProblemSubject, Severity, StatusProblem, format_age, replace_backticks};
use crate::{LinkStatusView, NodeStatus};

pub(super) fn diagnose_senders(status: &NodeStatus) -> Vec<StatusProblem> {
    let reviewed_at = status
        .spool
        .forbidden_lines
        .as_ref()
        .and_then(|lines| lines.reviewed_at);

    let mut problems = Vec::new();
    for error in &status.client_errors {
        if let (Some(broker), Some(login)) = (&error.queue_at, &error.login)
            && reviewed_at.is_none_or(|reviewed_at| reviewed_at < error.last_ms)
        {
            let sender = ForbiddenSender { login, queue: &error.client, broker };
            problems.push(ongoing_violation_problem(status, sender, error));
        }
    }
    if problems.is_empty() {
        problems.extend(diagnose_forbidden_lines(status));
    }

    for link in &status.links {
        problems.extend(diagnose_unverified_broker(status, link));
    }
    problems
}

/// Keeps warning after the violations have stopped, until an operator has reviewed the lines, because no sender resends them.
fn diagnose_forbidden_lines(status: &NodeStatus) -> Option<StatusProblem> {
    let lines = status.spool.forbidden_lines.as_ref()?;
    let is_reviewed = lines
        .reviewed_at
        .is_some_and(|reviewed_at| reviewed_at >= lines.rejected_at);
    if is_reviewed || status.now_ms.since(lines.rejected_at) >= LOSS_DISPLAY_DURATION {
        return None;
    }

    let violation =
        format!("sent metrics that it may not send, last {} ago", format_age(status, lines.rejected_at));
    let dir = ShellWord::from_path(&status.spool_dir);
    let remedy = format!(
        "their only copy is in `packetboat spool dead-letters --dir {dir}` on {}. If they are legitimate, send them \
         again; see docs/reference/security.md. Then end this warning with `packetboat spool dead-letters --dir {dir} \
         --mark-reviewed`",
        status.name
    );
    let sender = ForbiddenSender::parse(&lines.sender)?;
    Some(violation_problem(status, sender, &violation, remedy).with_start_time(lines.rejected_at))
}

/// A problem that blames the agent which owns the login of `sender`, if there is one.
fn violation_problem(
    status: &NodeStatus,
    sender: ForbiddenSender<'_>,
    violation: &str,
    remedy: String,
) -> StatusProblem {
    let publisher = match sender.login {
        "" => format!("a publisher without a login at {}", sender.broker),
        login => format!("login {} at {}", replace_backticks(login), sender.broker),
    };
    let new_problem = |subject, text| {
        StatusProblem::new(ProblemKind::SenderRejected, Severity::Warning, subject, text, remedy)
    };

    match status.login_owners.get(sender.login) {
        Some(agent) => new_problem(ProblemSubject::Node(agent.clone()), format!("{publisher}: {violation}")),
        None => new_problem(ProblemSubject::Other(publisher.clone()), violation.to_owned())
            .with_component(Component::client(&publisher)),
    }
}

/// The remedy does not name this node, so that a survey merges the reports of all consumers.
fn ongoing_violation_problem(
    status: &NodeStatus,
    sender: ForbiddenSender<'_>,
    error: &ClientErrorView,
) -> StatusProblem {
    let violation = replace_backticks(error.hint.as_deref().unwrap_or(&error.reason));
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

    violation_problem(status, sender, &violation, remedy.to_owned()).with_start_time(error.first_ms)
}

/// A broker with `verify_senders` that lets any publisher claim any login.
fn diagnose_unverified_broker(status: &NodeStatus, link: &LinkStatusView) -> Option<StatusProblem> {
    let broker = link.next_hops.last().filter(|_| link.has_other_broker)?;
    if !broker.sends_login && !status.verifying_brokers.contains(&broker.name) {
        return None;
    }

    let subject = ProblemSubject::Other(format!("broker {}", broker.name));
    let text = "'verify_senders' has no effect, so a site can pass as another".to_owned();
    let remedy = "only RabbitMQ validates the login in a message. Remove the key, or use RabbitMQ".to_owned();
    Some(
        StatusProblem::new(ProblemKind::TopologyInvalid, Severity::Warning, subject, text, remedy)
            .with_component(Component::broker(&broker.name)),
    )
}
