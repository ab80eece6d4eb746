//! Finds out what is wrong with a node, and what helps. `packetboat status`, the page at `/` and systemd's status
//! line all show this list. Pure: everything follows from a [`Status`].
//!
//! A remedy is a sentence, often with a command between backticks that can be copied.

mod links;

use std::collections::BTreeMap;
use std::time::Duration;

use forwarder::Rounded;
use serde::{Deserialize, Serialize};

use crate::clients::troubled_clients::{Trouble, TroubledClient};
use crate::figures::{grouped, size};
use crate::metrics::CertificateShown;
use crate::spool::{DropReason, Loss};
use crate::status::Status;
use crate::status::inputs::InputShown;
use crate::status::losses::{accepted, cause_and_remedy, count, day};

const MIB: u64 = 1024 * 1024;
const MINUTE_MS: i64 = 60 * 1000;
const HOUR_SECONDS: u64 = 3600;
const DAY_SECONDS: i64 = 24 * 3600;

/// How long a loss is a problem. After that, only `packetboat outages` lists it.
const LOSS_SHOWN_MS: i64 = 24 * 60 * MINUTE_MS;
/// A loss goes on if metrics were dropped within this time.
const LOSS_GOES_ON_MS: i64 = 10 * MINUTE_MS;
const LOSSES_MAX: usize = 5;
/// Several clients with the same fault are one problem. At most this many of them are named.
const CLIENTS_NAMED_MAX: usize = 3;
/// The smallest `max_size` that a topology allows.
const LINK_BYTES_MIN: u64 = 16 * MIB;

/// The reason for which an agent refuses a wrong passcode.
const WRONG_LOGIN: &str = "wrong login or passcode";

/// Something that an operator should know.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Problem {
    pub(crate) severity: Severity,
    /// The part that has the problem, such as `link eu`.
    pub(crate) subject: String,
    /// The problem in a few words, such as `down for 2h; 3,100,000 metrics wait`.
    pub(crate) text: String,
    /// When it began, in ms since the Unix epoch, if that is known.
    pub(crate) since_ms: Option<i64>,
    /// The cause, and a sentence or a command that helps.
    pub(crate) remedy: String,
}

/// How bad a problem is, worst first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Severity {
    /// Metrics are lost, or do not arrive.
    Critical,
    /// Metrics may soon be lost or late.
    Warning,
    /// No action is needed.
    Info,
}

/// Returns all problems of a node, worst first.
pub(crate) fn find(status: &Status) -> Vec<Problem> {
    let mut problems = losses(status);
    problems.extend(full(status));
    problems.extend(links::links(status));
    problems.extend(silent_neighbours(status));
    problems.extend(filling(status));
    problems.extend(links::backlogs(status));
    problems.extend(status.certificates.iter().filter_map(|certificate| expiring(certificate, status)));
    problems.extend(troubled_clients(status));
    problems.extend(quiet_inputs(status));
    // Of the same severity, the order above stays.
    problems.sort_by_key(|problem| problem.severity);
    problems
}

/// The losses of the last day.
fn losses(status: &Status) -> Vec<Problem> {
    let now_ms = status.now_ms;
    let recent: Vec<_> = status.losses.iter().filter(|it| it.ended_ms > now_ms - LOSS_SHOWN_MS).collect();
    let problem = |loss: &&Loss| {
        let (cause, remedy) = cause_and_remedy(&loss.reason);
        let severity = match () {
            () if loss.reason == DropReason::Discarded.as_str() => Severity::Info,
            () if loss.ended_ms > now_ms - LOSS_GOES_ON_MS => Severity::Critical,
            () => Severity::Warning,
        };
        Problem {
            severity,
            subject: if loss.link.is_empty() { "spool".to_owned() } else { format!("link {}", loss.link) },
            text: match loss.lines {
                0 => format!("may have lost metrics, and cannot count them ({cause})"),
                _ => format!("lost {} metrics of {} ({cause})", count(loss), accepted(loss, &day(now_ms))),
            },
            since_ms: Some(loss.began_ms),
            remedy: remedy.replace("DIR", &status.spool_dir.display().to_string()),
        }
    };
    let mut problems: Vec<Problem> = recent.iter().take(LOSSES_MAX).map(problem).collect();
    if let more @ 1.. = recent.len().saturating_sub(LOSSES_MAX) {
        problems.push(Problem {
            severity: Severity::Warning,
            subject: "spool".to_owned(),
            text: format!("lost metrics {more} more times in the last day"),
            since_ms: recent.last().map(|loss| loss.began_ms),
            remedy: "`packetboat outages` lists every loss".to_owned(),
        });
    }
    problems
}

/// A spool or a queue that takes nothing more.
fn full(status: &Status) -> Vec<Problem> {
    let (spool, dir) = (&status.spool, status.spool_dir.display());
    let problem = |subject, text: &str, remedy| Problem {
        severity: Severity::Critical,
        subject,
        text: text.to_owned(),
        since_ms: status.forecast.full_since_ms,
        remedy,
    };
    if !spool.is_full {
        let queue = |queue: &String| {
            let remedy = "repair the link that is behind, or raise the queue's `max_size`".to_owned();
            problem(format!("queue {queue}"), "full: its producers have to wait", remedy)
        };
        return spool.full_queues.iter().map(queue).collect();
    }
    let limit = size(spool.limit_bytes);
    let remedy = match spool.disk_lacks_bytes {
        Some(0) => "the disk has room again; if this lasts, raise the quota of the agent's user, `quota -s`"
            .to_owned(),
        Some(bytes) => format!(
            "the disk is full, not the spool: it takes metrics again once {} more are free, `df -h {dir}`",
            size(bytes.next_multiple_of(MIB))
        ),
        None => when_starved(status).unwrap_or_else(|| {
            format!("repair the link that is behind, or raise the spool's `max_size` above {limit}")
        }),
    };
    vec![problem("spool".to_owned(), "full: producers have to wait, and UDP is lost", remedy)]
}

/// The remedy if dead or slow links fill the spool, while another link is up and gets nothing.
fn when_starved(status: &Status) -> Option<String> {
    let (mut behind, idle) = status.spool.behind_and_idle();
    let link = |name: &str| status.links.iter().find(|link| link.name == name);
    let starved = idle.iter().find(|it| link(&it.name).is_some_and(|link| link.state == "up"))?;
    // The backlog of subscribers has no entry under `forward`.
    behind.retain(|it| link(&it.name).is_some());
    let count = behind.len() as u64;
    let share = status.spool.used_bytes.checked_div(2 * count)?.max(LINK_BYTES_MIN);
    let larger = match 2 * count * LINK_BYTES_MIN {
        least if least > status.spool.limit_bytes => {
            format!(", give the spool `max_size: {}MiB`,", least / MIB)
        }
        _ => String::new(),
    };
    let names: Vec<&str> = behind.iter().map(|it| &*it.name).collect();
    Some(format!(
        "link {} gets nothing, because the backlog of {1} takes the room: repair {1}, or give {2} `max_size: {3}MiB`{larger} \
         and reload; it then drops its own oldest metrics",
        starved.name,
        names.join(" and "),
        if count == 1 { "that link" } else { "each of them" },
        share / MIB
    ))
}

/// Whether the disk has less room than the spool's limit allows.
fn is_disk_short(status: &Status) -> bool {
    let spool = &status.spool;
    let allowed = spool.limit_bytes.saturating_sub(spool.used_bytes + spool.wal_bytes);
    spool.disk_room_bytes.is_some_and(|room| room < allowed)
}

/// A spool that will be full soon, and a disk that cannot hold the whole spool.
fn filling(status: &Status) -> Option<Problem> {
    let (spool, dir) = (&status.spool, status.spool_dir.display());
    if spool.is_full {
        return None;
    }
    let room = spool.disk_room_bytes.unwrap_or(u64::MAX);
    let is_short = is_disk_short(status);
    let full_seconds = status.forecast.full_seconds;
    let severity = match full_seconds {
        Some(seconds) if seconds < 4 * HOUR_SECONDS => Severity::Critical,
        Some(seconds) if seconds < 12 * HOUR_SECONDS => Severity::Warning,
        _ if is_short && room < spool.limit_bytes / 20 => Severity::Critical,
        _ if is_short => Severity::Warning,
        _ => return None,
    };
    let left = match is_short {
        true => format!("the disk has only {} left", size(room)),
        false => format!("{} of {} used", size(spool.used_bytes), size(spool.limit_bytes)),
    };
    let text = match full_seconds {
        Some(seconds) => format!("full in {}; {left}", Rounded(Duration::from_secs(seconds))),
        None => format!("{left}, and the spool may take {}", size(spool.limit_bytes)),
    };
    let remedy = match is_short {
        true => format!("free some space, `df -h {dir}`, or lower the spool's `max_size`"),
        false => "repair the link that is behind, or raise the spool's `max_size`".to_owned(),
    };
    Some(Problem { severity, subject: "spool".to_owned(), text, since_ms: None, remedy })
}

/// Agents that send nothing. If this node collects from such an agent and cannot reach it, the link tells.
fn silent_neighbours(status: &Status) -> Vec<Problem> {
    let is_unreached = |name: &str| {
        let mut links = status.links.iter().filter(|link| link.state != "up");
        links.any(|link| link.next_hops.iter().any(|next_hop| next_hop.name == name))
    };
    let mut problems = Vec::new();
    for node in &status.neighbours {
        let Some(since_ms) = node.silent_since_ms.filter(|_| !is_unreached(&node.name)) else { continue };
        let waited = node.backlog_metrics.map(|lines| format!("; {} waited there", metrics(lines)));
        problems.push(Problem {
            severity: Severity::Critical,
            subject: format!("node {}", node.name),
            text: format!("has sent nothing for {}{}", age(status, since_ms), waited.unwrap_or_default()),
            since_ms: Some(since_ms),
            remedy: format!(
                "on its host, run `systemctl status packetboat@{}` and `packetboat status`",
                node.name
            ),
        });
    }
    problems
}

fn expiring(certificate: &CertificateShown, status: &Status) -> Option<Problem> {
    let unit = if status.kind == "consumer" { "packetboat-consumer" } else { "packetboat" };
    let problem = |severity, text, remedy| {
        let subject = format!("certificate {}", certificate.file);
        Some(Problem { severity, subject, text, since_ms: None, remedy })
    };
    if certificate.is_stale {
        let remedy =
            format!("`journalctl -u {unit}@{} -g certificate` tells what is wrong with it", status.name);
        return problem(Severity::Warning, "has changed, and cannot be used".to_owned(), remedy);
    }
    let left = certificate.expiry_seconds?;
    let severity = match () {
        () if left < 2 * DAY_SECONDS => Severity::Critical,
        () if left < 14 * DAY_SECONDS => Severity::Warning,
        () => return None,
    };
    let text = match u64::try_from(left) {
        Ok(left) => format!("expires in {}", Rounded(Duration::from_secs(left))),
        Err(_) => format!("expired {} ago", Rounded(Duration::from_secs(left.unsigned_abs()))),
    };
    problem(severity, text, "put a new certificate in its place; no restart is needed".to_owned())
}

/// Clients that send lines that are no metrics, or whose sessions fail. Those with the same fault are one problem.
fn troubled_clients(status: &Status) -> Vec<Problem> {
    let mut faults: BTreeMap<(&str, Trouble), Vec<&TroubledClient>> = BTreeMap::new();
    for client in &status.troubled_clients {
        faults.entry((fault(&client.reason), client.trouble)).or_default().push(client);
    }
    let problem = |((reason, trouble), mut clients): ((&str, Trouble), Vec<&TroubledClient>)| {
        clients.sort_by_key(|client| std::cmp::Reverse(client.count));
        let named: Vec<&str> = clients.iter().map(|client| &*client.client).take(CLIENTS_NAMED_MAX).collect();
        let more = match clients.len() - named.len() {
            0 => String::new(),
            more => format!(" and {more} more"),
        };
        let count = grouped(clients.iter().map(|client| client.count).sum());
        let hint = clients.iter().find_map(|client| client.hint.as_deref());
        let (text, remedy) = match trouble {
            Trouble::Lines => (
                format!("sends lines that are no metrics: {count} refused, reason {reason}"),
                format!(
                    "`packetboat spool dead-letters --dir {}` shows them; {}",
                    status.spool_dir.display(),
                    hint.map_or("correct the sender".to_owned(), |hint| format!("about the latest: {hint}"))
                ),
            ),
            Trouble::Samples => (
                format!("its database refuses metrics: {count}, reason {reason}"),
                format!("`packetboat spool dead-letters --dir {}` shows them", status.spool_dir.display()),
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
        let kind = match trouble {
            Trouble::Polls => "polled",
            Trouble::Samples => "link",
            Trouble::Lines | Trouble::Sessions => "client",
        };
        Problem {
            severity: Severity::Warning,
            subject: format!("{kind} {}{more}", named.join(", ")),
            text,
            since_ms: clients.iter().map(|client| client.first_ms).min(),
            remedy,
        }
    };
    faults.into_iter().map(problem).collect()
}

/// A text that a stranger may have written. Only our own commands are between backticks.
fn foreign(text: &str) -> String {
    text.replace('`', "'")
}

/// The fault behind a reason. A client that keeps failing to log in is told to wait.
fn fault(reason: &str) -> &str {
    if reason.starts_with("too many logins from this address") { WRONG_LOGIN } else { reason }
}

/// Inputs that got metrics steadily, and now get none. If the spool is full, that is the reason.
fn quiet_inputs(status: &Status) -> Vec<Problem> {
    let quiet = status.inputs.iter().filter(|input| input.is_quiet && !status.spool.is_full);
    let problem = |input: &InputShown| {
        let remedy = match &*input.name {
            "stomp" | "graphite" | "post" => {
                format!(
                    "do its producers run, and do they reach `listen.{}`? `ss -tn` lists them",
                    input.name
                )
            }
            "unix" => "do its producers run, and may they open the socket of `listen.unix`?".to_owned(),
            "udp" => "do its producers run? `tcpdump -n udp` shows whether anything comes".to_owned(),
            "queue" => {
                "do the agents that fill the queue run? Run `packetboat status` on their hosts".to_owned()
            }
            // The links and the neighbours tell more.
            _ => return None,
        };
        Some(Problem {
            severity: Severity::Warning,
            subject: format!("input {}", input.name),
            text: format!("no metrics for {}", age(status, input.last_ms)),
            since_ms: Some(input.last_ms),
            remedy,
        })
    };
    quiet.filter_map(problem).collect()
}

/// The time since `since_ms`.
fn age(status: &Status, since_ms: i64) -> Rounded {
    Rounded(Duration::from_millis((status.now_ms - since_ms).max(0).unsigned_abs()))
}

/// A number of metrics, in words.
fn metrics(lines: i64) -> String {
    match lines {
        1 => "1 metric".to_owned(),
        lines => format!("{} metrics", grouped(lines.max(0).unsigned_abs())),
    }
}

#[cfg(test)]
mod tests;
