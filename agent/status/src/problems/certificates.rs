//! Certificate problems.

use std::path::Path;
use std::time::Duration;

use forwarder::RoundedDuration;
use forwarder::connect::EXPIRY_WARNING_PERIOD;
use metrics::CertificateView;

use super::suspects::component_at;
use super::{ProblemImpactTiming, ProblemKind, ProblemSubject, Severity, StatusProblem};
use crate::next_hop::NextHopCertificate;
use crate::{LinkStatusView, NodeStatus};

const SECONDS_PER_DAY: i64 = 24 * 3600;
const EXPIRY_CRITICAL_SECONDS: i64 = 2 * SECONDS_PER_DAY;
const EXPIRY_WARNING_SECONDS: i64 = EXPIRY_WARNING_PERIOD.as_secs().cast_signed();

pub(super) fn diagnose_certificates(status: &NodeStatus) -> Vec<StatusProblem> {
    let mut problems = Vec::new();
    for certificate in &status.certificates {
        problems.extend(diagnose_local_certificate(certificate, status));
    }
    for certificate in &status.next_hop_certificates {
        problems.extend(diagnose_next_hop_certificate(certificate, status));
    }
    problems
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
        let severity = if certificate.has_expired() {
            Severity::Critical
        } else {
            Severity::Warning
        };
        return Some(StatusProblem::new(kind, severity, subject, text, remedy).with_phase(phase));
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
