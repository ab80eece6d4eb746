//! Problems with producers and other clients.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use forwarder::humanize::{ShellWord, format_thousands};
use line::{InputKind, RejectionReason};

use super::{
    ProblemKind, ProblemSubject, Severity, StatusProblem, format_age, format_name_list, replace_backticks,
};
use crate::clients::client_errors::{ClientErrorKind, ClientErrorView};
use crate::status::NodeStatus;
use crate::status::inputs::InputActivityView;

/// The rejection reason for an invalid passcode. Do not change it: it appears in `/status.json`, and released nodes
/// give a survey no other way to identify this error.
const WRONG_LOGIN_REASON: &str = "wrong login or passcode";

/// The error by which clients are grouped. The groups are listed in the order of these fields.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct ClientErrorKey<'a> {
    reason: &'a str,
    kind: ClientErrorKind,
    hint: Option<&'a str>,
}

/// Clients that send invalid lines or whose sessions fail, grouped by error.
pub(super) fn diagnose_client_errors(status: &NodeStatus) -> Vec<StatusProblem> {
    let mut groups: BTreeMap<_, Vec<&ClientErrorView>> = BTreeMap::new();
    for client in status.client_errors.iter().chain(&status.otlp_collisions) {
        // A client at its cardinality limit is reported separately.
        if client.reason == RejectionReason::TooManySeries.as_str() {
            continue;
        }

        let error = ClientErrorKey {
            reason: normalize_rejection_reason(&client.reason),
            kind: client.kind,
            hint: client.hint.as_deref(),
        };
        groups.entry(error).or_default().push(client);
    }

    groups
        .into_iter()
        .map(|(error, clients)| client_group_problem(status, error, clients))
        .collect()
}

fn client_group_problem(
    status: &NodeStatus,
    error: ClientErrorKey<'_>,
    mut clients: Vec<&ClientErrorView>,
) -> StatusProblem {
    clients.sort_by_key(|client| Reverse(client.count));
    let names = format_name_list(clients.iter().map(|client| client.client.as_str()));
    let subject = match error.kind {
        ClientErrorKind::Polls => ProblemSubject::Other(format!("polled {names}")),
        ClientErrorKind::Samples => ProblemSubject::Link(names),
        ClientErrorKind::Lines | ClientErrorKind::Sessions | ClientErrorKind::Collisions => {
            ProblemSubject::Client(names)
        }
    };

    let mut count = format_thousands(clients.iter().map(|client| client.count).sum());
    if clients.len() > 1 {
        count = format!("a total of {count}");
    }
    let (text, remedy) = client_text_and_remedy(status, error, &count);

    let kind = client_problem_kind(status, error);
    let start = clients.iter().map(|client| client.first_ms).min();
    let mut problem =
        StatusProblem::new(kind, Severity::Warning, subject, text, remedy).with_start_time(start);
    problem.is_tls_failure = kind == ProblemKind::ClientTlsFailed;
    problem
}

fn client_problem_kind(status: &NodeStatus, error: ClientErrorKey<'_>) -> ProblemKind {
    match error.kind {
        ClientErrorKind::Lines => ProblemKind::InvalidLines,
        ClientErrorKind::Samples => ProblemKind::SamplesRejected,
        ClientErrorKind::Collisions => ProblemKind::SeriesCollision,
        ClientErrorKind::Polls => ProblemKind::PollFailed,
        ClientErrorKind::Sessions if error.reason == WRONG_LOGIN_REASON => ProblemKind::ClientLoginRejected,
        ClientErrorKind::Sessions if names_expired_certificate(status, error.reason) => {
            ProblemKind::ClientTlsFailed
        }
        ClientErrorKind::Sessions => ProblemKind::ClientSessionsFailing,
    }
}

/// Whether a listener's error is about an expired certificate. Listeners record their errors only as text.
fn names_expired_certificate(status: &NodeStatus, reason: &str) -> bool {
    let names_own_certificate = status
        .certificates
        .iter()
        .any(|certificate| certificate.has_expired() && reason.contains(&certificate.file));
    names_own_certificate || (reason.contains("certificate") && reason.contains("expired"))
}

fn client_text_and_remedy(status: &NodeStatus, error: ClientErrorKey<'_>, count: &str) -> (String, String) {
    let ClientErrorKey { reason, kind, hint } = error;
    let dir = ShellWord::from_path(&status.spool_dir);

    match kind {
        ClientErrorKind::Lines => (
            format!("sending invalid lines: {count} rejected, reason {reason}"),
            format!(
                "inspect them with `packetboat spool dead-letters --dir {dir}`; {}",
                hint.map_or("fix the sender".to_owned(), |hint| format!("latest line: {hint}"))
            ),
        ),
        ClientErrorKind::Samples => (
            format!("carbon cannot store some metrics: {count}, reason {reason}"),
            format!(
                "inspect them with `packetboat spool dead-letters --dir {dir}`{}",
                hint.map(|hint| format!("; {hint}")).unwrap_or_default()
            ),
        ),
        ClientErrorKind::Sessions if reason == WRONG_LOGIN_REASON && !status.locked_out_users.is_empty() => (
            format!("cannot log in: {count} attempts"),
            format!(
                "it may be logging in as {}: fix that user's `passcode_hash_file` first",
                format_locked_out_users(status)
            ),
        ),
        ClientErrorKind::Sessions if reason == WRONG_LOGIN_REASON => (
            format!("cannot log in: {count} attempts"),
            format!(
                "{reason}: give the client the current passcode, or hash the one it uses with `packetboat passcode`"
            ),
        ),
        ClientErrorKind::Sessions => {
            (format!("sessions failing: {count} rejected"), replace_backticks(reason))
        }
        ClientErrorKind::Collisions => (
            format!("OTLP resources that differ in {} write the same series", replace_backticks(reason)),
            format!(
                "add {} to `otlp_promote_resource_attributes`, or give each resource its own service.instance.id",
                replace_backticks(reason)
            ),
        ),
        ClientErrorKind::Polls => {
            (format!("metrics missing: {count} polls failed"), replace_backticks(reason))
        }
    }
}

/// Users whose `passcode_hash_file` is unusable. Becomes critical once a login attempt fails.
pub(super) fn diagnose_unusable_passcode_files(status: &NodeStatus) -> Option<StatusProblem> {
    let first_user = status.locked_out_users.first()?;

    let has_failed_login = status
        .client_errors
        .iter()
        .any(|client| normalize_rejection_reason(&client.reason) == WRONG_LOGIN_REASON);
    let severity = if has_failed_login {
        Severity::Critical
    } else {
        Severity::Warning
    };

    let subject = ProblemSubject::Other(format!("user {}", format_locked_out_users(status)));
    let text = "cannot log in because its passcode_hash_file is unusable".to_owned();
    let remedy = format!("{} {}; no restart is needed", first_user.file, first_user.fault);
    Some(StatusProblem::new(ProblemKind::UserLockedOut, severity, subject, text, remedy))
}

fn format_locked_out_users(status: &NodeStatus) -> String {
    format_name_list(status.locked_out_users.iter().map(|user| &*user.login))
}

/// Maps a rejection reason to its root cause. Login throttling results from repeated failed logins.
fn normalize_rejection_reason(reason: &str) -> &str {
    if reason.starts_with("too many logins from this address") {
        WRONG_LOGIN_REASON
    } else {
        reason
    }
}

/// Inputs that received metrics steadily and have stopped. Not reported while the spool is full or the agent is
/// draining.
pub(super) fn diagnose_quiet_inputs(status: &NodeStatus) -> Vec<StatusProblem> {
    if status.spool.is_full || status.draining_since_ms.is_some() {
        return Vec::new();
    }

    status
        .inputs
        .iter()
        .filter(|input| input.is_quiet)
        .filter_map(|input| quiet_input_problem(status, input))
        .collect()
}

fn quiet_input_problem(status: &NodeStatus, input: &InputActivityView) -> Option<StatusProblem> {
    let kind = InputKind::ALL.into_iter().find(|kind| kind.as_str() == input.name)?;
    let mut remedy = match kind {
        InputKind::Stomp
        | InputKind::Graphite
        | InputKind::Post
        | InputKind::RemoteWrite
        | InputKind::Otlp
        | InputKind::Pickle => {
            format!(
                "check that the producers are running and can reach `listen.{}`; `ss -tn` lists connections",
                input.name
            )
        }
        InputKind::Unix => {
            "check that the producers are running and have permission to open the `listen.unix` socket"
                .to_owned()
        }
        InputKind::Udp => {
            "check that the producers are running; `tcpdump -n udp` shows incoming packets".to_owned()
        }
        InputKind::Queue => {
            "check the agents that send to the queue: run `packetboat status` on their hosts".to_owned()
        }
        // Link and peer problems cover the other inputs in more detail.
        _ => return None,
    };
    if kind != InputKind::Queue {
        remedy += ". If they stopped on purpose, list them in `expected_senders.stopped`";
    }

    let stopped_clients: Vec<_> = status
        .anomalous_producers
        .iter()
        .filter(|producer| producer.has_stopped() && producer.input == input.name)
        .map(|producer| producer.client.as_str())
        .collect();

    let mut text = format!("no metrics for {}", format_age(status, input.last_ms));
    if !stopped_clients.is_empty() {
        text += &format!("; {} stopped sending", format_name_list(stopped_clients.into_iter()));
    }

    let problem_kind = if kind == InputKind::Queue {
        ProblemKind::QueueQuiet
    } else {
        ProblemKind::InputQuiet
    };
    let subject = ProblemSubject::Other(format!("input {}", input.name));
    Some(
        StatusProblem::new(problem_kind, Severity::Warning, subject, text, remedy)
            .with_start_time(input.last_ms),
    )
}
