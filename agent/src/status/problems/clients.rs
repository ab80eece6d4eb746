//! Problems with producers and other clients.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use forwarder::humanize::{ShellWord, grouped};
use line::{Input, Reason};

use super::{Problem, Severity, Subject, age, foreign, some_of};
use crate::clients::troubled_clients::{Trouble, TroubledClient};
use crate::status::Status;
use crate::status::inputs::InputShown;

/// The rejection reason for an invalid passcode. Do not change it: it appears in `/status.json`, and released nodes
/// give a survey no other way to identify this error.
const WRONG_LOGIN: &str = "wrong login or passcode";

/// The error by which clients are grouped. The groups are listed in the order of these fields.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct ClientErrorKey<'a> {
    reason: &'a str,
    kind: Trouble,
    hint: Option<&'a str>,
}

/// Clients that send invalid lines or whose sessions fail, grouped by error.
pub(super) fn troubled_clients(status: &Status) -> Vec<Problem> {
    let mut groups: BTreeMap<_, Vec<&TroubledClient>> = BTreeMap::new();
    for client in status.troubled_clients.iter().chain(&status.otlp_collisions) {
        // A client at its cardinality limit is reported separately.
        if client.reason == Reason::TooManySeries.as_str() {
            continue;
        }

        let error = ClientErrorKey {
            reason: fault(&client.reason),
            kind: client.trouble,
            hint: client.hint.as_deref(),
        };
        groups.entry(error).or_default().push(client);
    }

    groups.into_iter().map(|(error, clients)| client_group_problem(status, error, clients)).collect()
}

fn client_group_problem(
    status: &Status,
    error: ClientErrorKey<'_>,
    mut clients: Vec<&TroubledClient>,
) -> Problem {
    clients.sort_by_key(|client| Reverse(client.count));
    let names = some_of(clients.iter().map(|client| client.client.as_str()));
    let subject = match error.kind {
        Trouble::Polls => Subject::Other(format!("polled {names}")),
        Trouble::Samples => Subject::Link(names),
        Trouble::Lines | Trouble::Sessions | Trouble::Collisions => Subject::Client(names),
    };

    let mut count = grouped(clients.iter().map(|client| client.count).sum());
    if clients.len() > 1 {
        count = format!("a total of {count}");
    }
    let (text, remedy) = client_text_and_remedy(status, error, &count);

    let start = clients.iter().map(|client| client.first_ms).min();
    let mut problem = Problem::new(Severity::Warning, subject, text, remedy).since(start);

    // Listeners record their errors only as text. This text is our own, so no other version depends on it.
    problem.is_tls_failure = error.kind == Trouble::Sessions
        && error.reason.contains("certificate")
        && error.reason.contains("expired");
    problem
}

fn client_text_and_remedy(status: &Status, error: ClientErrorKey<'_>, count: &str) -> (String, String) {
    let ClientErrorKey { reason, kind, hint } = error;
    let dir = ShellWord::path(&status.spool_dir);

    match kind {
        Trouble::Lines => (
            format!("sending invalid lines: {count} rejected, reason {reason}"),
            format!(
                "inspect them with `packetboat spool dead-letters --dir {dir}`; {}",
                hint.map_or("fix the sender".to_owned(), |hint| format!("latest line: {hint}"))
            ),
        ),
        Trouble::Samples => (
            format!("carbon cannot store some metrics: {count}, reason {reason}"),
            format!(
                "inspect them with `packetboat spool dead-letters --dir {dir}`{}",
                hint.map(|hint| format!("; {hint}")).unwrap_or_default()
            ),
        ),
        Trouble::Sessions if reason == WRONG_LOGIN && !status.locked_out_users.is_empty() => (
            format!("cannot log in: {count} attempts"),
            format!(
                "it may be logging in as {}: fix that user's `passcode_hash_file` first",
                locked_out(status)
            ),
        ),
        Trouble::Sessions if reason == WRONG_LOGIN => (
            format!("cannot log in: {count} attempts"),
            format!(
                "{reason}: give the client the current passcode, or hash the one it uses with `packetboat passcode`"
            ),
        ),
        Trouble::Sessions => (format!("sessions failing: {count} rejected"), foreign(reason)),
        Trouble::Collisions => (
            format!("OTLP resources that differ in {} write the same series", foreign(reason)),
            format!(
                "add {} to `otlp_promote_resource_attributes`, or give each resource its own service.instance.id",
                foreign(reason)
            ),
        ),
        Trouble::Polls => (format!("metrics missing: {count} polls failed"), foreign(reason)),
    }
}

/// Users whose `passcode_hash_file` is unusable. Becomes critical once a login attempt fails.
pub(super) fn locked_out_users(status: &Status) -> Option<Problem> {
    let first_user = status.locked_out_users.first()?;

    let has_failed_login = status.troubled_clients.iter().any(|client| fault(&client.reason) == WRONG_LOGIN);
    let severity = if has_failed_login { Severity::Critical } else { Severity::Warning };

    let subject = Subject::Other(format!("user {}", locked_out(status)));
    let text = "cannot log in because its passcode_hash_file is unusable".to_owned();
    let remedy = format!("{} {}; no restart is needed", first_user.file, first_user.fault);
    Some(Problem::new(severity, subject, text, remedy))
}

fn locked_out(status: &Status) -> String {
    some_of(status.locked_out_users.iter().map(|user| &*user.login))
}

/// Maps a rejection reason to its root cause. Login throttling results from repeated failed logins.
fn fault(reason: &str) -> &str {
    if reason.starts_with("too many logins from this address") { WRONG_LOGIN } else { reason }
}

/// Inputs that received metrics steadily and have stopped. Not reported while the spool is full or the agent is
/// draining.
pub(super) fn quiet_inputs(status: &Status) -> Vec<Problem> {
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

fn quiet_input_problem(status: &Status, input: &InputShown) -> Option<Problem> {
    let kind = Input::ALL.into_iter().find(|kind| kind.as_str() == input.name)?;
    let mut remedy = match kind {
        Input::Stomp | Input::Graphite | Input::Post | Input::RemoteWrite | Input::Otlp | Input::Pickle => {
            format!(
                "check that the producers are running and can reach `listen.{}`; `ss -tn` lists connections",
                input.name
            )
        }
        Input::Unix => {
            "check that the producers are running and have permission to open the `listen.unix` socket"
                .to_owned()
        }
        Input::Udp => {
            "check that the producers are running; `tcpdump -n udp` shows incoming packets".to_owned()
        }
        Input::Queue => {
            "check the agents that send to the queue: run `packetboat status` on their hosts".to_owned()
        }
        // Link and peer problems cover the other inputs in more detail.
        _ => return None,
    };
    if kind != Input::Queue {
        remedy += ". If they stopped on purpose, list them in `expected_senders.stopped`";
    }

    let stopped_clients: Vec<_> = status
        .odd_producers
        .iter()
        .filter(|producer| producer.ahead_seconds.is_none() && producer.input == input.name)
        .map(|producer| producer.client.as_str())
        .collect();

    let mut text = format!("no metrics for {}", age(status, input.last_ms));
    if !stopped_clients.is_empty() {
        text += &format!("; {} stopped sending", some_of(stopped_clients.into_iter()));
    }

    let subject = Subject::Other(format!("input {}", input.name));
    Some(Problem::new(Severity::Warning, subject, text, remedy).since(input.last_ms))
}
