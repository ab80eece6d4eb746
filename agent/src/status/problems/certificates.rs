//! Certificate problems. An expired certificate replaces the problems that it causes.

use std::path::Path;
use std::time::Duration;

use forwarder::dial::EXPIRY_WARNED;
use forwarder::{LinkState, Rounded};

use super::{NAMED_MAX, Problem, Severity, Subject, Tense};
use crate::metrics::CertificateShown;
use crate::status::next_hop::NextHopCertificate;
use crate::status::{LinkShown, Status};

const DAY_SECONDS: i64 = 24 * 3600;
const WARNED_SECONDS: i64 = EXPIRY_WARNED.as_secs().cast_signed();

/// Adds the certificate problems to `problems`.
pub(super) fn add(status: &Status, problems: &mut Vec<Problem>) {
    for certificate in &status.certificates {
        let Some(mut problem) = expiring(certificate, status) else { continue };
        if certificate.has_expired() {
            let effects = take_effects(&certificate.file, status, problems);
            for Problem { subject, text, .. } in effects.iter().take(NAMED_MAX) {
                problem.text += &format!("; {subject}: {text}");
            }
            if let more @ 1.. = effects.len().saturating_sub(NAMED_MAX) {
                problem.text += &format!("; {more} more affected");
            }
            problem.severity = Severity::Critical;
        }
        problems.push(problem);
    }
    problems.extend(status.next_hop_certificates.iter().filter_map(|it| of_next_hop(it, status)));
}

/// Removes and returns the problems of links that present the certificate in `file`, and of nodes and clients that
/// reject it.
fn take_effects(file: &str, status: &Status, problems: &mut Vec<Problem>) -> Vec<Problem> {
    let is_rejected = status.troubled_clients.iter().any(|client| client.reason.contains(file));
    let shows_it =
        |link: &LinkShown| link.next_hops.iter().any(|it| it.certificate.as_deref() == Some(Path::new(file)));
    let is_effect = |problem: &mut Problem| match (&problem.subject, problem.tense) {
        (Subject::Link(name), Tense::Present) => status
            .links
            .iter()
            .any(|link| link.name == *name && link.state == LinkState::Down && shows_it(link)),
        (Subject::Client(_), _) => problem.remedy.contains(file),
        // Peer silence is critical, whereas clock skew is a warning.
        (Subject::Node(_), _) => is_rejected && problem.severity == Severity::Critical,
        _ => false,
    };
    problems.extract_if(.., is_effect).collect()
}

fn expiring(certificate: &CertificateShown, status: &Status) -> Option<Problem> {
    let tense = if certificate.has_expired() { Tense::Present } else { Tense::Future };
    let problem = |severity, text, remedy| {
        let subject = Subject::Other(format!("certificate {}", certificate.file));
        Some(Problem { tense, ..Problem::new(severity, subject, text, remedy) })
    };
    if certificate.is_stale {
        let remedy = format!("run `journalctl -u {} -g certificate` to see the error", status.unit);
        return problem(Severity::Warning, "changed on disk but cannot be loaded".to_owned(), remedy);
    }
    let left = certificate.expiry_seconds?;
    let severity = match () {
        () if left < 2 * DAY_SECONDS => Severity::Critical,
        () if left < WARNED_SECONDS => Severity::Warning,
        () => return None,
    };
    problem(severity, expiry(left), "replace the certificate; no restart is needed".to_owned())
}

fn of_next_hop(
    NextHopCertificate { address, expiry_seconds }: &NextHopCertificate,
    status: &Status,
) -> Option<Problem> {
    // A failing link already reports the expired certificate as its cause.
    let fails = |link: &LinkShown| {
        link.state.is_failing() && link.next_hops.iter().any(|it| it.addresses.contains(address))
    };
    if *expiry_seconds >= WARNED_SECONDS || *expiry_seconds < 0 && status.links.iter().any(fails) {
        return None;
    }
    let subject = Subject::Other(format!("certificate of {address}"));
    let remedy =
        "renew it on that host. Open connections keep working after it expires, but new ones fail".to_owned();
    Some(Problem {
        tense: Tense::Future,
        ..Problem::new(Severity::Warning, subject, expiry(*expiry_seconds), remedy)
    })
}

fn expiry(seconds_left: i64) -> String {
    let time = Rounded(Duration::from_secs(seconds_left.unsigned_abs()));
    if seconds_left < 0 { format!("expired {time} ago") } else { format!("expires in {time}") }
}
