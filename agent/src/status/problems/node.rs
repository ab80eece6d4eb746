//! The problems of a node as a whole, and of its neighbours.

use std::time::Duration;

use forwarder::Rounded;

use super::{Problem, Severity, Tense, age, metrics};
use crate::metrics::CertificateShown;
use crate::status::Status;

const DAY_SECONDS: i64 = 24 * 3600;

/// Agents that send nothing. If this node collects from such an agent and cannot reach it, the link tells.
pub(super) fn silent_neighbours(status: &Status) -> Vec<Problem> {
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
            tense: Tense::Present,
        });
    }
    problems
}

pub(super) fn expiring(certificate: &CertificateShown, status: &Status) -> Option<Problem> {
    let unit = if status.kind == "consumer" { "packetboat-consumer" } else { "packetboat" };
    let has_expired = certificate.expiry_seconds.is_some_and(|left| left < 0);
    let tense = if has_expired { Tense::Present } else { Tense::Future };
    let problem = |severity, text, remedy| {
        let subject = format!("certificate {}", certificate.file);
        Some(Problem { severity, subject, text, since_ms: None, remedy, tense })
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
