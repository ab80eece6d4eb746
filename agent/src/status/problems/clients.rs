//! Problems with producers and other clients.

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

/// Clients that send invalid lines or whose sessions fail, grouped by error.
pub(super) fn troubled_clients(status: &Status) -> Vec<Problem> {
    let mut faults: BTreeMap<_, Vec<&TroubledClient>> = BTreeMap::new();
    // A client at its cardinality limit is reported separately.
    let clients = status.troubled_clients.iter().chain(&status.otlp_collisions);
    for client in clients.filter(|it| it.reason != Reason::TooManySeries.as_str()) {
        faults
            .entry((fault(&client.reason), client.trouble, client.hint.as_deref()))
            .or_default()
            .push(client);
    }
    let dir = ShellWord::path(&status.spool_dir);
    let problem = |((reason, trouble, hint), mut clients): (
        (&str, Trouble, Option<&str>),
        Vec<&TroubledClient>,
    )| {
        clients.sort_by_key(|client| std::cmp::Reverse(client.count));
        let named = some_of(clients.iter().map(|client| &*client.client));
        let count = grouped(clients.iter().map(|client| client.count).sum());
        let count = if clients.len() > 1 { format!("a total of {count}") } else { count };
        let (text, remedy) = match trouble {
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
                    hint.map(|it| format!("; {it}")).unwrap_or_default()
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
        };
        let subject = match trouble {
            Trouble::Polls => Subject::Other(format!("polled {named}")),
            Trouble::Samples => Subject::Link(named),
            Trouble::Lines | Trouble::Sessions | Trouble::Collisions => Subject::Client(named),
        };
        let began = clients.iter().map(|client| client.first_ms).min();
        // Listeners record their errors only as text. This text is our own, so no other version depends on it.
        let is_tls_failure =
            trouble == Trouble::Sessions && reason.contains("certificate") && reason.contains("expired");
        Problem { is_tls_failure, ..Problem::new(Severity::Warning, subject, text, remedy).since(began) }
    };
    faults.into_iter().map(problem).collect()
}

/// Users whose `passcode_hash_file` is unusable. Becomes critical once a login attempt fails.
pub(super) fn locked_out_users(status: &Status) -> Option<Problem> {
    let first = status.locked_out_users.first()?;
    let is_tried = status.troubled_clients.iter().any(|client| fault(&client.reason) == WRONG_LOGIN);
    let severity = if is_tried { Severity::Critical } else { Severity::Warning };
    let subject = Subject::Other(format!("user {}", locked_out(status)));
    let text = "cannot log in because its passcode_hash_file is unusable".to_owned();
    let remedy = format!("{} {}; no restart is needed", first.file, first.fault);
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
    let takes_metrics = !status.spool.is_full && status.draining_since_ms.is_none();
    let quiet = status.inputs.iter().filter(|input| input.is_quiet && takes_metrics);
    let problem = |input: &InputShown| {
        let kind = Input::ALL.into_iter().find(|known| known.as_str() == input.name)?;
        let mut remedy = match kind {
            Input::Stomp
            | Input::Graphite
            | Input::Post
            | Input::RemoteWrite
            | Input::Otlp
            | Input::Pickle => {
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
        let subject = Subject::Other(format!("input {}", input.name));
        let mut text = format!("no metrics for {}", age(status, input.last_ms));
        let stopped =
            status.odd_producers.iter().filter(|it| it.ahead_seconds.is_none() && it.input == input.name);
        if stopped.clone().next().is_some() {
            text += &format!("; {} stopped sending", some_of(stopped.map(|it| &*it.client)));
        }
        if kind != Input::Queue {
            remedy += ". If they stopped on purpose, list them in `expected_senders.stopped`";
        }
        Some(Problem::new(Severity::Warning, subject, text, remedy).since(input.last_ms))
    };
    quiet.filter_map(problem).collect()
}
