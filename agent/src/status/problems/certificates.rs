//! Certificate problems. An expired certificate replaces the problems that it causes.

use std::path::Path;
use std::time::Duration;

use forwarder::connect::EXPIRY_WARNING_PERIOD;
use forwarder::{LinkState, RoundedDuration};

use super::suspects::component_at;
use super::{MAX_LISTED_NAMES, ProblemImpactTiming, ProblemKind, ProblemSubject, Severity, StatusProblem};
use crate::metrics::CertificateView;
use crate::status::next_hop::NextHopCertificate;
use crate::status::{LinkStatusView, NodeStatus};

const SECONDS_PER_DAY: i64 = 24 * 3600;
const EXPIRY_CRITICAL_SECONDS: i64 = 2 * SECONDS_PER_DAY;
const EXPIRY_WARNING_SECONDS: i64 = EXPIRY_WARNING_PERIOD.as_secs().cast_signed();

/// Adds the certificate problems to `problems`.
pub(super) fn merge_in_certificate_problems(status: &NodeStatus, problems: &mut Vec<StatusProblem>) {
    for certificate in &status.certificates {
        let Some(mut problem) = diagnose_local_certificate(certificate, status) else {
            continue;
        };

        if certificate.has_expired() {
            let effects = take_problems_caused_by(&certificate.file, status, problems);
            for StatusProblem { subject, text, .. } in effects.iter().take(MAX_LISTED_NAMES) {
                problem.text += &format!("; {subject}: {text}");
            }
            if effects.len() > MAX_LISTED_NAMES {
                let more = effects.len() - MAX_LISTED_NAMES;
                problem.text += &format!("; {more} more affected");
            }

            problem.severity = Severity::Critical;
        }
        problems.push(problem);
    }

    for certificate in &status.next_hop_certificates {
        problems.extend(diagnose_next_hop_certificate(certificate, status));
    }
}

/// Removes and returns the problems of links that present the certificate in `file`, and of nodes and clients that
/// reject it.
fn take_problems_caused_by(
    file: &str,
    status: &NodeStatus,
    problems: &mut Vec<StatusProblem>,
) -> Vec<StatusProblem> {
    let is_rejected = status.client_errors.iter().any(|client| client.reason.contains(file));

    let is_effect = |problem: &mut StatusProblem| match (&problem.subject, problem.phase) {
        (ProblemSubject::Link(name), ProblemImpactTiming::Present) => status.links.iter().any(|link| {
            link.name == *name && link.state == LinkState::Down && presents_certificate(link, file)
        }),
        (ProblemSubject::Client(_), _) => problem.remedy.contains(file),
        // Peer silence is critical, whereas clock skew is a warning.
        (ProblemSubject::Node(_), _) => is_rejected && problem.severity == Severity::Critical,
        _ => false,
    };
    problems.extract_if(.., is_effect).collect()
}

pub(super) fn presents_certificate(link: &LinkStatusView, file: &str) -> bool {
    link.next_hops
        .iter()
        .any(|next_hop| next_hop.client_certificate_file.as_deref() == Some(Path::new(file)))
}

/// A certificate of this node that cannot be reloaded, expires soon, or has expired.
fn diagnose_local_certificate(certificate: &CertificateView, status: &NodeStatus) -> Option<StatusProblem> {
    let subject = ProblemSubject::Other(format!("certificate {}", certificate.file));
    let phase = if certificate.has_expired() {
        ProblemImpactTiming::Present
    } else {
        ProblemImpactTiming::Future
    };

    let kind = if certificate.has_expired() {
        ProblemKind::CertificateExpired
    } else if certificate.is_stale {
        ProblemKind::CertificateUnusable
    } else {
        ProblemKind::CertificateExpiring
    };

    if certificate.is_stale {
        let text = "changed on disk but cannot be loaded".to_owned();
        let remedy = format!("run `journalctl -u {} -g certificate` to see the error", status.systemd_unit);
        return Some(StatusProblem::new(kind, Severity::Warning, subject, text, remedy).with_phase(phase));
    }

    let seconds_left = certificate.expiry_seconds?;
    let severity = if seconds_left < EXPIRY_CRITICAL_SECONDS {
        Severity::Critical
    } else if seconds_left < EXPIRY_WARNING_SECONDS {
        Severity::Warning
    } else {
        return None;
    };

    let remedy = "replace the certificate; no restart is needed".to_owned();
    Some(StatusProblem::new(kind, severity, subject, format_expiry(seconds_left), remedy).with_phase(phase))
}

fn diagnose_next_hop_certificate(
    certificate: &NextHopCertificate,
    status: &NodeStatus,
) -> Option<StatusProblem> {
    let address = &certificate.address;
    let seconds_left = certificate.expiry_seconds;
    if seconds_left >= EXPIRY_WARNING_SECONDS {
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

    let kind = if seconds_left < 0 {
        ProblemKind::NextHopCertificateExpired
    } else {
        ProblemKind::NextHopCertificateExpiring
    };
    let subject = ProblemSubject::Other(format!("certificate of {address}"));
    let remedy =
        "renew it on that host. Open connections keep working after it expires, but new ones fail".to_owned();
    Some(
        StatusProblem::new(kind, Severity::Warning, subject, format_expiry(seconds_left), remedy)
            .with_component(component_at(status, address).unwrap_or_default())
            .with_phase(ProblemImpactTiming::Future),
    )
}

fn format_expiry(seconds_left: i64) -> String {
    let time = RoundedDuration(Duration::from_secs(seconds_left.unsigned_abs()));
    if seconds_left < 0 {
        format!("expired {time} ago")
    } else {
        format!("expires in {time}")
    }
}
