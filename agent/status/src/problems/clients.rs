//! Problems with producers and other clients.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use access::clients::client_errors::{ClientErrorKind, ClientErrorView, MAX_ERROR_HISTORIES};
use line::{InputKind, RejectionReason};
use topology::humanize::{ShellWord, format_thousands};

use super::links::has_just_reconnected;
use super::{
    Component, ProblemKind, ProblemSubject, Severity, StatusProblem, format_age, format_name_list,
    replace_backticks,
};
use crate::NodeStatus;
use crate::inputs::InputActivityView;
use crate::next_hop::NextHopKind;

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
    let mut problems = Vec::new();
    let mut groups: BTreeMap<_, Vec<&ClientErrorView>> = BTreeMap::new();
    for client in status
        .client_errors
        .iter()
        .chain(&status.otlp_collisions)
        .chain(&status.input_anomalies)
    {
        // A client at its cardinality limit is reported separately.
        if client.reason == RejectionReason::TooManySeries.as_str() {
            continue;
        }

        if let Some(node) = &client.queue_at {
            // `senders` reports the errors of a login.
            if client.login.is_none() {
                problems.push(invalid_messages_problem(status, client, node));
            }
            continue;
        }

        let error = ClientErrorKey {
            reason: normalize_rejection_reason(&client.reason),
            kind: client.kind,
            hint: client.hint.as_deref(),
        };
        groups.entry(error).or_default().push(client);
    }

    for (error, clients) in groups {
        problems.push(client_group_problem(status, error, clients));
    }
    problems
}

/// Invalid messages in a `queue` at `node`. They do not identify their producer, so the problem belongs to the queue.
fn invalid_messages_problem(status: &NodeStatus, queue: &ClientErrorView, node: &str) -> StatusProblem {
    let is_broker = status
        .links
        .iter()
        .flat_map(|link| &link.next_hops)
        .any(|next_hop| next_hop.kind == NextHopKind::Broker && next_hop.name == node);
    let component = if is_broker {
        Component::broker(node)
    } else {
        Component::node(node)
    };

    let subject = ProblemSubject::Queue(format!("{} at {node}", queue.client));
    let remedy = format!(
        "fix the producer that publishes them to this queue; latest reason: {}. Inspect them on {} with `packetboat \
         spool dead-letters --dir {}`",
        queue.hint.as_ref().unwrap_or(&queue.reason),
        status.name,
        ShellWord::from_path(&status.spool_dir)
    );

    let mut problem = StatusProblem::new(
        ProblemKind::InvalidMessages,
        Severity::Warning,
        subject,
        invalid_messages_text(queue.count),
        remedy,
    );
    problem.count = Some(queue.count);
    problem.with_component(component).with_start_time(queue.first_ms)
}

fn invalid_messages_text(count: u64) -> String {
    format!("contains invalid lines or messages: {} rejected", format_thousands(count))
}

impl StatusProblem {
    /// Adds the count of `other` if both are about invalid messages in the same queue, of which each competing consumer
    /// sees only its share.
    pub(crate) fn add_invalid_messages(&mut self, other: &Self) {
        let is_same_queue = self.kind == ProblemKind::InvalidMessages
            && other.kind == self.kind
            && other.subject == self.subject;
        if !is_same_queue {
            return;
        }

        let total = self.count.unwrap_or(0).saturating_add(other.count.unwrap_or(0));
        self.count = Some(total);
        self.text = invalid_messages_text(total);
    }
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
        ClientErrorKind::Loop => ProblemSubject::Other(format!("forwarding loop through {names}")),
        ClientErrorKind::Lines
        | ClientErrorKind::Sessions
        | ClientErrorKind::Collisions
        | ClientErrorKind::Repetitions
        | ClientErrorKind::Timestamps => ProblemSubject::Client(names),
    };

    let total = clients.iter().map(|client| client.count).sum();
    let mut count = format_thousands(total);
    let may_have_evicted_clients =
        status.client_errors.len() + status.otlp_collisions.len() >= MAX_ERROR_HISTORIES;
    if may_have_evicted_clients {
        count = format!("at least {count}");
    } else if clients.len() > 1 {
        count = format!("a total of {count}");
    }
    let (text, remedy) =
        client_text_and_remedy(status, error, &count, &describe_reasons(&clients), total == 1);

    let kind = client_problem_kind(status, error);
    let start = clients.iter().map(|client| client.first_ms).min();
    let severity = if error.kind == ClientErrorKind::Loop {
        Severity::Critical
    } else {
        Severity::Warning
    };
    StatusProblem::new(kind, severity, subject, text, remedy).with_start_time(start)
}

/// `reason value`, or `reasons value (5), fields (2)`. All `clients` have the same latest reason.
fn describe_reasons(clients: &[&ClientErrorView]) -> String {
    let mut totals = BTreeMap::<_, u64>::new();
    for (reason, count) in clients.iter().flat_map(|client| &client.counts_by_reason) {
        *totals.entry(reason).or_default() += count;
    }
    if totals.len() <= 1 {
        return format!("reason {}", clients[0].reason);
    }

    let mut totals = Vec::from_iter(totals);
    totals.sort_by_key(|&(_, count)| Reverse(count));
    let reasons: Vec<_> = totals
        .iter()
        .map(|(reason, count)| format!("{reason} ({})", format_thousands(*count)))
        .collect();
    format!("reasons {}", reasons.join(", "))
}

fn client_problem_kind(status: &NodeStatus, error: ClientErrorKey<'_>) -> ProblemKind {
    match error.kind {
        ClientErrorKind::Lines => ProblemKind::InvalidLines,
        ClientErrorKind::Samples => ProblemKind::SamplesRejected,
        ClientErrorKind::Collisions => ProblemKind::SeriesCollision,
        ClientErrorKind::Timestamps => ProblemKind::TimestampsRepeated,
        ClientErrorKind::Loop | ClientErrorKind::Repetitions => ProblemKind::ForwardingLoop,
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

fn client_text_and_remedy(
    status: &NodeStatus,
    error: ClientErrorKey<'_>,
    count: &str,
    reasons: &str,
    is_single: bool,
) -> (String, String) {
    let ClientErrorKey { reason, kind, hint } = error;
    let dir = ShellWord::from_path(&status.spool_dir);
    let attempts = if is_single { "attempt" } else { "attempts" };
    let polls = if is_single { "poll" } else { "polls" };

    match kind {
        ClientErrorKind::Lines if reason == RejectionReason::NotAllowed.as_str() => (
            format!("sending invalid lines: {count} rejected, {reasons}"),
            format!(
                "inspect them with `packetboat spool dead-letters --dir {dir}`; add their names to the `prefixes` of this agent or of the sender's user, or fix the sender"
            ),
        ),
        ClientErrorKind::Lines => (
            format!("sending invalid lines: {count} rejected, {reasons}"),
            format!(
                "inspect them with `packetboat spool dead-letters --dir {dir}`; {}",
                hint.map_or("fix the sender".to_owned(), |hint| format!("latest line: {hint}"))
            ),
        ),
        ClientErrorKind::Samples => (
            format!("carbon cannot store some metrics: {count}, {reasons}"),
            format!(
                "inspect them with `packetboat spool dead-letters --dir {dir}`{}",
                hint.map(|hint| format!("; {hint}")).unwrap_or_default()
            ),
        ),
        ClientErrorKind::Sessions if reason == WRONG_LOGIN_REASON && !status.locked_out_users.is_empty() => (
            format!("cannot log in: {count} {attempts}"),
            format!(
                "it may be logging in as {}: fix that user's `passcode_hash_file` first",
                format_locked_out_users(status)
            ),
        ),
        ClientErrorKind::Sessions if reason == WRONG_LOGIN_REASON => (
            format!("cannot log in: {count} {attempts}"),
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
        ClientErrorKind::Timestamps => (
            format!(
                "lines without a timestamp had to wait, and {count} got the same one as an earlier value; Graphite keeps only the last"
            ),
            "add a timestamp to each line at the sender".to_owned(),
        ),
        ClientErrorKind::Repetitions => (
            "has been sending the same line, with the same timestamp, for over a minute; this may be a forwarding loop".to_owned(),
            "check whether a next hop routes metrics back to this agent; `packetboat tap` shows the lines".to_owned(),
        ),
        ClientErrorKind::Loop => (
            format!("{reason}, so metrics circulate and are counted as delivered"),
            "correct the link's address, or the route that leads from its next hop back to this agent"
                .to_owned(),
        ),
        ClientErrorKind::Polls => {
            (format!("metrics missing: {count} {polls} failed"), replace_backticks(reason))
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
        // A reader that was disconnected could not have received anything.
        InputKind::Queue if status.links.iter().any(|link| has_just_reconnected(status, link)) => {
            return None;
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

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use access::clients::client_errors::{ClientErrorTracker, UpstreamQueue};
    use forwarder::Clock;

    use super::*;

    /// The only problem after `count` errors, each of which `record` adds.
    fn problem_after(count: u32, record: impl Fn(&ClientErrorTracker, u32)) -> StatusProblem {
        let tracker = ClientErrorTracker::new(Clock::system());
        for number in 0..count {
            record(&tracker, number);
        }

        let mut problems = diagnose_client_errors(&NodeStatus {
            client_errors: tracker.current_errors(),
            ..NodeStatus::default()
        });
        assert_eq!(problems.len(), 1, "{problems:?}");
        problems.remove(0)
    }

    #[test]
    fn the_invalid_messages_of_all_consumers_are_one_problem_of_their_queue() {
        let queue = UpstreamQueue { name: "/queue/graphite".to_owned(), node: "eu".to_owned() };
        let [mut first, second] = [300, 374].map(|count| {
            problem_after(count, |tracker, _| tracker.on_queue_rejection(&queue, 1, "fields", None))
        });

        first.add_invalid_messages(&second);
        assert_eq!(first.subject.to_string(), "queue /queue/graphite at eu");
        assert_eq!(first.text, "contains invalid lines or messages: 674 rejected");
    }

    #[test]
    fn a_total_is_exact_or_marked_as_a_lower_bound() {
        let text = |count| {
            problem_after(count, |tracker, number| {
                tracker.on_session_error(IpAddr::V4(number.into()), WRONG_LOGIN_REASON)
            })
            .text
        };

        assert_eq!(text(674), "cannot log in: a total of 674 attempts");
        assert_eq!(text(2100), "cannot log in: at least 2,048 attempts");
    }
}
