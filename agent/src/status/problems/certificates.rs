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
const EXPIRY_CRITICAL_SECONDS: i64 = 2 * DAY_SECONDS;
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
            if effects.len() > NAMED_MAX {
                let more = effects.len() - NAMED_MAX;
                problem.text += &format!("; {more} more affected");
            }

            problem.severity = Severity::Critical;
        }
        problems.push(problem);
    }

    for certificate in &status.next_hop_certificates {
        problems.extend(of_next_hop(certificate, status));
    }
}

/// Removes and returns the problems of links that present the certificate in `file`, and of nodes and clients that
/// reject it.
fn take_effects(file: &str, status: &Status, problems: &mut Vec<Problem>) -> Vec<Problem> {
    let is_rejected = status.troubled_clients.iter().any(|client| client.reason.contains(file));

    let is_effect = |problem: &mut Problem| match (&problem.subject, problem.tense) {
        (Subject::Link(name), Tense::Present) => status.links.iter().any(|link| {
            link.name == *name && link.state == LinkState::Down && presents_certificate(link, file)
        }),
        (Subject::Client(_), _) => problem.remedy.contains(file),
        // Peer silence is critical, whereas clock skew is a warning.
        (Subject::Node(_), _) => is_rejected && problem.severity == Severity::Critical,
        _ => false,
    };
    problems.extract_if(.., is_effect).collect()
}

fn presents_certificate(link: &LinkShown, file: &str) -> bool {
    link.next_hops.iter().any(|next_hop| next_hop.certificate.as_deref() == Some(Path::new(file)))
}

/// A certificate of this node that cannot be reloaded, expires soon, or has expired.
fn expiring(certificate: &CertificateShown, status: &Status) -> Option<Problem> {
    let subject = Subject::Other(format!("certificate {}", certificate.file));
    let phase = if certificate.has_expired() { Tense::Present } else { Tense::Future };

    if certificate.is_stale {
        let text = "changed on disk but cannot be loaded".to_owned();
        let remedy = format!("run `journalctl -u {} -g certificate` to see the error", status.unit);
        return Some(Problem::new(Severity::Warning, subject, text, remedy).with_phase(phase));
    }

    let seconds_left = certificate.expiry_seconds?;
    let severity = if seconds_left < EXPIRY_CRITICAL_SECONDS {
        Severity::Critical
    } else if seconds_left < WARNED_SECONDS {
        Severity::Warning
    } else {
        return None;
    };

    let remedy = "replace the certificate; no restart is needed".to_owned();
    Some(Problem::new(severity, subject, expiry(seconds_left), remedy).with_phase(phase))
}

fn of_next_hop(certificate: &NextHopCertificate, status: &Status) -> Option<Problem> {
    let address = &certificate.address;
    let seconds_left = certificate.expiry_seconds;
    if seconds_left >= WARNED_SECONDS {
        return None;
    }

    // A failing link already reports the expired certificate as its cause.
    let has_failing_link = status
        .links
        .iter()
        .filter(|link| link.state.is_failing())
        .flat_map(|link| &link.next_hops)
        .any(|next_hop| next_hop.addresses.contains(address));
    if seconds_left < 0 && has_failing_link {
        return None;
    }

    let subject = Subject::Other(format!("certificate of {address}"));
    let remedy =
        "renew it on that host. Open connections keep working after it expires, but new ones fail".to_owned();
    Some(Problem::new(Severity::Warning, subject, expiry(seconds_left), remedy).with_phase(Tense::Future))
}

fn expiry(seconds_left: i64) -> String {
    let time = Rounded(Duration::from_secs(seconds_left.unsigned_abs()));
    if seconds_left < 0 { format!("expired {time} ago") } else { format!("expires in {time}") }
}
