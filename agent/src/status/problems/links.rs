//! The problems of links and of their backlogs.

use forwarder::dial::ProxyError;

use super::{MINUTE_MS, Problem, Severity, Tense, age, foreign, metrics};
use crate::figures::ShellWord;
use crate::spool::LinkReport;
use crate::status::next_hop::{NextHop, NextHopKind};
use crate::status::{LinkShown, Status};

/// A link that is down for less than this is no problem yet. It may just connect again.
const BLIP_MS: i64 = 10 * 1000;
/// A link that carries nothing for this long is critical. Its backlog may still be catching up for as long after it
/// came up.
const CRITICAL_AFTER_MS: i64 = 2 * MINUTE_MS;
/// A link is behind if its oldest metric waits for this long.
const BEHIND_AFTER_MS: i64 = MINUTE_MS;
/// A batch that is in flight for longer than this shows that the next hop is slow.
const SLOW_AFTER_MS: i64 = 10 * 1000;

/// Stands for the error of a link that has had none.
const NOT_DIALLED: &str = "its first dial has no answer yet";

/// Links that carry nothing, or too little.
pub(super) fn links(status: &Status) -> Vec<Problem> {
    status.links.iter().filter_map(|link| link_problem(status, link)).collect()
}

fn link_problem(status: &Status, link: &LinkShown) -> Option<Problem> {
    if link.state == "up" {
        return behind(status, link);
    }
    let lasted_ms = status.now_ms - link.since_ms;
    if lasted_ms < BLIP_MS || link.state == "paused" {
        return None;
    }
    let lasted = age(status, link.since_ms);
    let error = &foreign(link.last_error.as_deref().unwrap_or(NOT_DIALLED));
    let (next_hop, address) = far_end(link, error);
    let probe = &probe(status, next_hop, address);
    let (text, remedy) = match &*link.state {
        "stalled" if link.trickles => (
            format!("moves less than comes in for {lasted}"),
            when_trickling(error, next_hop, address, probe),
        ),
        "stalled" => (format!("confirms nothing for {lasted}"), when_stalled(next_hop, address, probe)),
        "refused" => (
            format!("refuses everything for {lasted}"),
            format!("{error}. {}", when_refused(error, next_hop, address)),
        ),
        _ => {
            (format!("down for {lasted}"), format!("{error}. {}", when_down(error, next_hop, address, probe)))
        }
    };
    Some(Problem {
        severity: if lasted_ms < CRITICAL_AFTER_MS { Severity::Warning } else { Severity::Critical },
        subject: format!("link {}", link.name),
        text: text + &waits(status, link),
        since_ms: Some(link.since_ms),
        remedy,
        tense: Tense::Present,
    })
}

/// The end of a problem's text, with the metrics that wait for `link`.
pub(super) fn waits(status: &Status, link: &LinkShown) -> String {
    match waiting(status, link) {
        0 => String::new(),
        1 => "; 1 metric waits".to_owned(),
        lines => format!("; {} wait", metrics(lines)),
    }
}

/// The metrics that wait for a link: here, or at the agent that it collects from.
pub(super) fn waiting(status: &Status, link: &LinkShown) -> i64 {
    let is_far_end = |name: &str| link.next_hops.iter().any(|next_hop| next_hop.name == name);
    let there = status.neighbours.iter().find(|node| is_far_end(&node.name));
    match report(status, &link.name) {
        Some(report) => report.backlog.lines,
        None => there.and_then(|node| node.backlog_metrics).unwrap_or(0),
    }
}

fn report<'a>(status: &'a Status, link: &str) -> Option<&'a LinkReport> {
    status.spool.links.iter().find(|report| report.name == link)
}

/// A link that is up, and whose metrics wait all the same.
fn behind(status: &Status, link: &LinkShown) -> Option<Problem> {
    let (next_hop, address) = far_end(link, "");
    let slow = link.slow_metrics_per_second.map(|rate| match rate {
        0 => "slow".to_owned(),
        rate => format!("slow, {} a second", metrics(rate.cast_signed())),
    });
    let problem = |severity, text: String, since_ms, remedy| {
        Some(Problem {
            severity,
            subject: format!("link {}", link.name),
            text: slow.iter().cloned().chain([text]).collect::<Vec<_>>().join("; "),
            since_ms: Some(since_ms),
            remedy,
            tense: Tense::Present,
        })
    };
    let Some(report) = report(status, &link.name) else {
        // A clock that is behind makes metrics look late, and has a problem of its own.
        let is_clock = status.clocks.iter().any(|clock| clock.ahead_ms < 0 && clock.differs());
        if let Some(seconds) = link.late_seconds.filter(|_| !is_clock) {
            let text = format!("is behind: its metrics arrive {} late", rounded_seconds(seconds));
            let since_ms = status.now_ms.saturating_sub_unsigned(seconds.saturating_mul(1000));
            return problem(Severity::Warning, text, since_ms, when_slow(next_hop, address));
        }
        let sent_ms = link.oldest_in_flight_ms?;
        if status.now_ms - sent_ms < SLOW_AFTER_MS {
            let text = format!("takes them as fast as it can{}", waits(status, link));
            return problem(Severity::Info, text, sent_ms, when_slow(next_hop, address))
                .filter(|_| slow.is_some());
        }
        let rate = link.slow_metrics_per_second.filter(|&rate| rate > 0);
        let rate =
            rate.map(|rate| format!("; {} a second leave", metrics(rate.cast_signed()))).unwrap_or_default();
        let text = format!("slow: a batch has waited {} for its receipt{rate}", age(status, sent_ms));
        let warning = problem(Severity::Warning, String::new(), sent_ms, when_slow(next_hop, address))?;
        return Some(Problem { text, ..warning });
    };
    let behind_after_ms = if slow.is_some() { 0 } else { BEHIND_AFTER_MS };
    let oldest_ms = report.oldest_ms.filter(|oldest_ms| status.now_ms - oldest_ms >= behind_after_ms)?;
    let waits = metrics(report.backlog.lines);
    let resting = u64::try_from(report.backlog.batches).unwrap_or(0) <= report.resting_batches as u64;
    if resting {
        let text = format!("{waits} rest, because the next hop closed the connection when it got them");
        let remedy = "they are sent again by themselves; the log of the next hop may tell what it dislikes";
        return problem(Severity::Warning, text, oldest_ms, remedy.to_owned());
    }
    let drained = status.forecast.drain_seconds.get(&link.name);
    let is_old = status.now_ms - oldest_ms >= BEHIND_AFTER_MS;
    if drained.is_none() && is_old && status.now_ms - link.since_ms >= CRITICAL_AFTER_MS {
        let text =
            format!("slower than the metrics come: {waits} wait, the oldest {}", age(status, oldest_ms));
        return problem(Severity::Warning, text, oldest_ms, when_slow(next_hop, address));
    }
    let done = drained.map(|&seconds| format!(", done in {}", rounded_seconds(seconds)));
    let text = format!("catches up: {waits} wait{}", done.unwrap_or_default());
    let order = match report.keeps_order {
        true => format!("it keeps the order, so its metrics arrive up to {} late", age(status, oldest_ms)),
        false => "new metrics go first".to_owned(),
    };
    problem(Severity::Info, text, oldest_ms, format!("nothing to do; {order}"))
}

fn rounded_seconds(seconds: u64) -> forwarder::Rounded {
    forwarder::Rounded(std::time::Duration::from_secs(seconds))
}

/// Backlogs that no link takes care of, and batches that the next hop refused.
pub(super) fn backlogs(status: &Status) -> Vec<Problem> {
    let reports = &status.spool.links;
    reports
        .iter()
        .flat_map(|report| [of_subscribers(status, report), orphaned(report), aside(status, report)])
        .flatten()
        .collect()
}

/// The problem of a backlog that other nodes or clients should fetch.
fn of_subscribers(status: &Status, report: &LinkReport) -> Option<Problem> {
    if !report.is_configured
        || status.kind == "consumer"
        || status.links.iter().any(|link| link.name == report.name)
    {
        return None;
    }
    unfetched(status, report).or_else(|| fetched_slowly(status, report))
}

/// An old backlog that does not shrink, although subscribers fetch metrics.
fn fetched_slowly(status: &Status, report: &LinkReport) -> Option<Problem> {
    let oldest_ms = report.oldest_ms.filter(|oldest_ms| status.now_ms - oldest_ms >= CRITICAL_AFTER_MS)?;
    let (waits, oldest) = (metrics(report.backlog.lines), age(status, oldest_ms));
    (!status.forecast.drain_seconds.contains_key(&report.name)).then(|| Problem {
        severity: Severity::Warning,
        subject: format!("queue {}", report.name.trim_start_matches("subscribers:")),
        text: format!("its subscribers do not keep up: {waits} wait, the oldest {oldest}"),
        since_ms: Some(oldest_ms),
        remedy: "run `packetboat status` on the node that collects them, and look at its `max_rate`"
            .to_owned(),
        tense: Tense::Present,
    })
}

/// A backlog that nobody fetches.
fn unfetched(status: &Status, report: &LinkReport) -> Option<Problem> {
    let since_ms = report.confirmed_ms.max(report.oldest_ms)?;
    let oldest_ms = report.oldest_ms.filter(|_| status.now_ms - since_ms >= CRITICAL_AFTER_MS)?;
    let waits = metrics(report.backlog.lines);
    Some(Problem {
        severity: if report.confirmed_ms.is_some() { Severity::Critical } else { Severity::Warning },
        subject: format!("queue {}", report.name.trim_start_matches("subscribers:")),
        text: format!("nobody fetches its metrics: {waits} wait, the oldest {}", age(status, oldest_ms)),
        since_ms: Some(since_ms),
        remedy: "start the node that collects them, or give this agent a `forward` link".to_owned(),
        tense: Tense::Present,
    })
}

fn orphaned(report: &LinkReport) -> Option<Problem> {
    Some(Problem {
        severity: Severity::Warning,
        subject: format!("link {}", report.name),
        text: format!("{} wait for it, but the topology no longer has it", metrics(report.orphaned_lines())),
        since_ms: report.oldest_ms,
        remedy: format!("to send them over another link, run `{}`", report.remedy.as_ref()?),
        tense: Tense::Present,
    })
}

fn aside(status: &Status, report: &LinkReport) -> Option<Problem> {
    // The refusals of a database are problems of their own.
    let lines = report.aside.lines - report.refused.iter().map(|it| it.lines).sum::<i64>();
    (report.is_configured && lines > 0).then(|| Problem {
        severity: Severity::Warning,
        subject: format!("link {}", report.name),
        text: format!(
            "{} are set aside, because the next hop did not take the whole of their batches",
            metrics(lines)
        ),
        since_ms: None,
        remedy: format!(
            "the log tells why; once that is corrected, run `packetboat spool retry --dir {} --link {}`",
            ShellWord::path(&status.spool_dir),
            ShellWord::of(&report.name)
        ),
        tense: Tense::Present,
    })
}

/// The node at the far end that `error` speaks of, with its address.
fn far_end<'a>(link: &'a LinkShown, error: &str) -> (Option<&'a NextHop>, &'a str) {
    let ends =
        || link.next_hops.iter().flat_map(|end| end.addresses.iter().map(move |address| (end, address)));
    let named = ends().find(|(_, address)| error.contains(address.as_str()));
    // A consumer has a database, and a source that it drains.
    let is_source = |end: &NextHop| matches!(end.kind, NextHopKind::Broker | NextHopKind::Agent);
    let source = || ends().find(|(end, _)| error.contains("the source was lost") && is_source(end));
    match named.or_else(source).or_else(|| ends().next()) {
        Some((end, address)) => (Some(end), address),
        None => (link.next_hops.first(), ""),
    }
}

/// The name of the agent at `address`. The agents of a failover list have one address each.
fn name_at<'a>(next_hop: &'a NextHop, address: &str) -> &'a str {
    let place = next_hop.addresses.iter().position(|known| known == address);
    place.and_then(|place| next_hop.name.split(',').nth(place)).unwrap_or(&next_hop.name)
}

/// Splits `HOST:PORT`.
fn host_and_port(address: &str) -> (&str, &str) {
    let (host, port) = address.rsplit_once(':').unwrap_or((address, ""));
    (host.trim_matches(['[', ']']), port)
}

/// The command that tries the way to `address`. `nc` would not go through a proxy.
fn probe(status: &Status, next_hop: Option<&NextHop>, address: &str) -> String {
    if next_hop.is_some_and(|next_hop| next_hop.is_behind_proxy) {
        return format!("`packetboat topology check --node {}`", status.name);
    }
    let (host, port) = host_and_port(address);
    format!("`nc -vz {host} {port}`")
}

/// Advice for a link without a session. Most errors of the links say themselves what is wrong.
fn when_down(error: &str, next_hop: Option<&NextHop>, address: &str, probe: &str) -> String {
    let (host, port) = host_and_port(address);
    if let Some(advice) = when_broker_refuses(error, host) {
        return advice;
    }
    let says = |texts: &[&str]| texts.iter().any(|text| error.contains(text));
    let passcode_file = next_hop.and_then(|next_hop| next_hop.passcode_file.as_ref());
    match passcode_file {
        _ if says(&["the database answers "]) => when_database_answers(error).to_owned(),
        Some(file) if says(&["login was refused"]) => {
            let file = file.display();
            let there = match next_hop.map(|next_hop| next_hop.kind) {
                Some(NextHopKind::Agent) => format!(". If it is right, run `packetboat status` on {host}"),
                _ => String::new(),
            };
            format!("Write the passcode that {host} expects now into {file}; no restart is needed{there}")
        }
        _ if says(&["is being drained"]) => {
            format!("Give this link another next hop, or run `packetboat drain --cancel` on {host}")
        }
        _ if ProxyError::is_in(error) => "The link tries again by itself".to_owned(),
        _ if says(&["passcode file", "certificate", "TLS"]) => {
            "The link reads its files again at each attempt; no restart is needed".to_owned()
        }
        // Only a node that collects says so, of its own spool.
        _ if says(&["the spool is full"]) => {
            "The metrics wait there until the spool of this node has room. Nothing is wrong with the other end".to_owned()
        }
        _ if says(&["takes no remote write"]) => "Correct the address in the topology".to_owned(),
        _ if says(&["has no queue"]) => {
            "Make it on the broker. Or write `/queue/` in place of `/amq/queue/` in the topology, then RabbitMQ makes it"
                .to_owned()
        }
        _ if says(&["a wrong answer to CONNECT"]) => {
            format!("Is {port} its port for STOMP? By default that is 61613")
        }
        _ if says(&["looking up the name"]) => format!("Does `getent hosts {host}` print the right address?"),
        _ if says(&["no answer within", "silent for", "no route to host", "unreachable", "timed out"]) => {
            format!("The network or a firewall drops the packets: try {probe}")
        }
        _ => match next_hop.map_or(NextHopKind::Agent, |next_hop| next_hop.kind) {
            NextHopKind::Agent => {
                let name = next_hop.map_or("", |next_hop| name_at(next_hop, address));
                format!("Does the agent run? On {host}: `systemctl status packetboat@{name}`")
            }
            NextHopKind::Broker => format!("Does the broker run on {host}? Try {probe}"),
            NextHopKind::Graphite => format!("Does carbon run? On {host}: `systemctl status carbon-cache`"),
            NextHopKind::Prometheus => format!("Does the database run on {host}? Try {probe}"),
        },
    }
}

/// Advice for a next hop that takes batches and confirms none. If there are several, any of them may be meant.
fn when_stalled(next_hop: Option<&NextHop>, address: &str, probe: &str) -> String {
    let all = next_hop.map_or(&[][..], |next_hop| &next_hop.addresses);
    let (which, host, network) = match all {
        [_, _, ..] => {
            (format!("one of {}", all.join(", ")), "its host", "the network drops the packets".to_owned())
        }
        _ => {
            (address.to_owned(), host_and_port(address).0, format!("the network drops the packets: {probe}"))
        }
    };
    let what = match next_hop.map_or(NextHopKind::Agent, |next_hop| next_hop.kind) {
        NextHopKind::Agent => format!("its spool is full, or it hangs: on {host}, run `packetboat status`"),
        NextHopKind::Broker => format!(
            "it has a memory or disk alarm, or it hangs: on {host}, run `rabbitmq-diagnostics alarms` and `df -h`"
        ),
        NextHopKind::Graphite => format!(
            "carbon-cache reads nothing while its cache is full, and a restart would lose that cache; or it hangs: on {host}, look \
             for \"MetricCache is full\" in its log, at `iostat -x 5`, and at its MAX_RECEIVER_CONNECTIONS"
        ),
        NextHopKind::Prometheus => format!("the database on {host} hangs: look at its log and its disk"),
    };
    format!("{which} takes metrics and confirms none. Either {what}; or {network}")
}

/// Advice for a next hop that takes a few batches on each connection. `error` tells how the last one ended.
fn when_trickling(error: &str, next_hop: Option<&NextHop>, address: &str, probe: &str) -> String {
    let (host, _) = host_and_port(address);
    match next_hop.map(|next_hop| next_hop.kind) {
        Some(NextHopKind::Broker) if error.contains("silent for") => format!(
            "{address} takes a few batches on each connection, and then blocks it. RabbitMQ does so during a memory or disk \
             alarm: on {host}, run `rabbitmq-diagnostics alarms`, then free memory or disk, or start the consumers"
        ),
        _ if error != NOT_DIALLED && !error.contains("silent for") => format!(
            "each connection passes only a few batches, and ends: {error}. {}",
            when_slow(next_hop, address)
        ),
        _ => when_stalled(next_hop, address, probe),
    }
}

/// Advice for a next hop that answers each batch with an error.
fn when_refused(error: &str, next_hop: Option<&NextHop>, address: &str) -> String {
    let (host, _) = host_and_port(address);
    match next_hop.map_or(NextHopKind::Agent, |next_hop| next_hop.kind) {
        NextHopKind::Agent => format!("On {host}, run `packetboat status`"),
        NextHopKind::Broker => when_broker_refuses(error, host).unwrap_or_else(|| {
            format!(
                "The queue may be full because nobody drains it: on {host}, run `rabbitmqctl list_queues name messages consumers`"
            )
        }),
        NextHopKind::Graphite => {
            format!("Is {address} Graphite's port for lines? That of carbon is 2003 by default, and 2004 takes only pickles")
        }
        NextHopKind::Prometheus => when_database_answers(error).to_owned(),
    }
}

/// Advice for a database that answers with an error. A proxy may answer in its place.
fn when_database_answers(error: &str) -> &'static str {
    let (_, status) = error.split_once("the database answers ").unwrap_or_default();
    match status.get(..3).unwrap_or_default() {
        "301" | "302" | "307" | "308" => {
            "The address has moved: correct it in the topology. It may have to begin with `prometheus+https://`"
        }
        "401" | "403" => "Correct the login, the passcode or the `headers` of the link",
        "429" | "503" => {
            "It starts, has too much to do, or limits requests: look at its limits, and at those of a proxy before it"
        }
        _ => "Look at the log of the database, and at that of a proxy before it",
    }
}

/// Advice for the errors with which brokers refuse metrics or a subscription.
fn when_broker_refuses(error: &str, host: &str) -> Option<String> {
    let says = |text| error.contains(text);
    if says("does not have permission") {
        Some(format!(
            "On {host}, give the user of the link this right in the `security-setting` of broker.xml"
        ))
    } else if says("inequivalent arg") {
        let advice = "The queue was made with other headers: correct the `headers` of the broker in the topology. Or drain and \
                      delete the queue, then the link makes a new one";
        Some(advice.to_owned())
    } else if says("ACCESS_REFUSED") {
        Some(format!(
            "The user lacks a right: on {host}, run `rabbitmqctl list_permissions`. It needs all three rights for the queue, and \
             `write` for `amq.default`"
        ))
    } else if says("max-disk-usage") {
        Some(format!("Make room on the disk of {host}"))
    } else if says("is down or inaccessible") {
        let advice =
            "Start that node. A quorum queue works without it: `packetboat topology check` shows its headers";
        Some(advice.to_owned())
    } else {
        None
    }
}

/// Advice for a next hop that is slower than the metrics come.
fn when_slow(next_hop: Option<&NextHop>, address: &str) -> String {
    let (host, _) = host_and_port(address);
    match next_hop.map_or(NextHopKind::Agent, |next_hop| next_hop.kind) {
        NextHopKind::Graphite => {
            format!(
                "carbon is the limit, or the `max_rate` of the link: on {host}, look at `top` and `iostat -x 5`"
            )
        }
        _ => format!("the limit is {host}, the network, or the `max_rate` of the link"),
    }
}
