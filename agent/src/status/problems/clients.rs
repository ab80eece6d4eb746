//! The problems of producers and other clients.

use std::collections::BTreeMap;

use super::{Problem, Severity, Subject, age, foreign, some_of};
use crate::clients::troubled_clients::{Trouble, TroubledClient};
use crate::humanize::{ShellWord, grouped};
use crate::line::{Input, Reason};
use crate::status::Status;
use crate::status::inputs::InputShown;

/// The reason for which an agent refuses a wrong passcode. The text is a part of `/status.json`, and a survey learns nothing
/// else from a released node.
const WRONG_LOGIN: &str = "wrong login or passcode";

/// Clients that send lines that are no metrics, or whose sessions fail. Those with the same fault are one problem.
pub(super) fn troubled_clients(status: &Status) -> Vec<Problem> {
    let mut faults: BTreeMap<(&str, Trouble), Vec<&TroubledClient>> = BTreeMap::new();
    // A client at its limit of series is a problem of its own.
    for client in status.troubled_clients.iter().filter(|it| it.reason != Reason::TooManySeries.as_str()) {
        faults.entry((fault(&client.reason), client.trouble)).or_default().push(client);
    }
    let dir = ShellWord::path(&status.spool_dir);
    let problem = |((reason, trouble), mut clients): ((&str, Trouble), Vec<&TroubledClient>)| {
        clients.sort_by_key(|client| std::cmp::Reverse(client.count));
        let named = some_of(clients.iter().map(|client| &*client.client));
        let count = grouped(clients.iter().map(|client| client.count).sum());
        let hint = clients.iter().find_map(|client| client.hint.as_deref());
        let (text, remedy) = match trouble {
            Trouble::Lines => (
                format!("sends lines that are no metrics: {count} refused, reason {reason}"),
                format!(
                    "`packetboat spool dead-letters --dir {dir}` shows them; {}",
                    hint.map_or("correct the sender".to_owned(), |hint| format!("about the latest: {hint}"))
                ),
            ),
            Trouble::Samples => (
                format!("carbon cannot store some metrics: {count}, reason {reason}"),
                format!(
                    "`packetboat spool dead-letters --dir {dir}` shows them{}",
                    hint.map(|it| format!("; {it}")).unwrap_or_default()
                ),
            ),
            Trouble::Sessions if reason == WRONG_LOGIN && !status.locked_out_users.is_empty() => (
                format!("cannot log in: {count} attempts"),
                format!("it may be the user {}: mend the `passcode_hash_file` first", locked_out(status)),
            ),
            Trouble::Sessions if reason == WRONG_LOGIN => (
                format!("cannot log in: {count} attempts"),
                format!("{reason}: give it the present passcode, or hash its own with `packetboat passcode`"),
            ),
            Trouble::Sessions => (format!("cannot hold a session: {count} refused"), foreign(reason)),
            Trouble::Polls => {
                (format!("does not tell all its metrics: {count} polls failed"), foreign(reason))
            }
        };
        let subject = match trouble {
            Trouble::Polls => Subject::Other(format!("polled {named}")),
            Trouble::Samples => Subject::Link(named),
            Trouble::Lines | Trouble::Sessions => Subject::Client(named),
        };
        let began = clients.iter().map(|client| client.first_ms).min();
        Problem::new(Severity::Warning, subject, text, remedy).since(began)
    };
    faults.into_iter().map(problem).collect()
}

/// Users whose `passcode_hash_file` cannot be used. It is critical once somebody tries to log in in vain.
pub(super) fn locked_out_users(status: &Status) -> Option<Problem> {
    let first = status.locked_out_users.first()?;
    let is_tried = status.troubled_clients.iter().any(|client| fault(&client.reason) == WRONG_LOGIN);
    let severity = if is_tried { Severity::Critical } else { Severity::Warning };
    let subject = Subject::Other(format!("user {}", locked_out(status)));
    let text = "cannot log in, because the agent cannot use its passcode_hash_file".to_owned();
    let remedy = format!("{} {}; no restart is needed", first.file, first.fault);
    Some(Problem::new(severity, subject, text, remedy))
}

fn locked_out(status: &Status) -> String {
    some_of(status.locked_out_users.iter().map(|user| &*user.login))
}

/// The fault behind a reason. A client that keeps failing to log in is told to wait.
fn fault(reason: &str) -> &str {
    if reason.starts_with("too many logins from this address") { WRONG_LOGIN } else { reason }
}

/// Inputs that got metrics steadily, and now get none. A full spool or a drain is reason enough.
pub(super) fn quiet_inputs(status: &Status) -> Vec<Problem> {
    let takes_metrics = !status.spool.is_full && status.draining_since_ms.is_none();
    let quiet = status.inputs.iter().filter(|input| input.is_quiet && takes_metrics);
    let problem = |input: &InputShown| {
        let remedy = match Input::ALL.into_iter().find(|known| known.as_str() == input.name)? {
            Input::Stomp
            | Input::Graphite
            | Input::Post
            | Input::RemoteWrite
            | Input::Otlp
            | Input::Pickle => {
                format!(
                    "do its producers run, and do they reach `listen.{}`? `ss -tn` lists them",
                    input.name
                )
            }
            Input::Unix => "do its producers run, and may they open the socket of `listen.unix`?".to_owned(),
            Input::Udp => "do its producers run? `tcpdump -n udp` shows whether anything comes".to_owned(),
            Input::Queue => {
                "do the agents that fill the queue run? Run `packetboat status` on their hosts".to_owned()
            }
            // The links and the neighbours tell more.
            _ => return None,
        };
        let subject = Subject::Other(format!("input {}", input.name));
        let text = format!("no metrics for {}", age(status, input.last_ms));
        Some(Problem::new(Severity::Warning, subject, text, remedy).since(input.last_ms))
    };
    quiet.filter_map(problem).collect()
}
