//! Problems with samples that do not reach a database, because it rejects them or they cannot be written as lines.

use std::collections::BTreeMap;
use std::time::Duration;

use forwarder::sink::prometheus::SampleRejectionReason;
use spool::{DropReason, RejectedSamplesSummary, SpoolLinkReport};
use topology::humanize::{ShellWord, format_thousands};

use super::spool::SECONDS_PER_HOUR;
use super::{
    Component, ProblemKind, ProblemSubject, Severity, StatusProblem, format_metric_count, format_name_list,
};
use crate::losses::{drop_reason, format_date, format_time_range};
use crate::next_hop::NextHopKind;
use crate::{LinkStatusView, NodeStatus};

/// Skipped samples are reported as a problem for this long.
const SKIP_DISPLAY_DURATION: Duration = Duration::from_secs(10 * 60);
/// The margin of a suggested out-of-order window. The samples keep ageing until the operator acts.
const WINDOW_MARGIN_HOURS: u64 = 2;

pub(super) fn diagnose_unwritten_samples(status: &NodeStatus) -> Vec<StatusProblem> {
    let mut problems = Vec::new();
    for link in status.spool.links.iter().filter(|link| link.is_configured) {
        problems.extend(diagnose_rejected_samples(status, link));
    }
    for link in &status.links {
        problems.extend(diagnose_skipped_samples(status, link));
    }
    problems
}

/// One problem for each reason.
fn diagnose_rejected_samples(status: &NodeStatus, link: &SpoolLinkReport) -> Vec<StatusProblem> {
    let mut by_reason = BTreeMap::<_, Vec<&RejectedSamplesSummary>>::new();
    for rejection in &link.rejections {
        by_reason
            .entry(rejection.reason.as_str())
            .or_default()
            .push(rejection);
    }

    by_reason
        .into_iter()
        .filter_map(|(reason, rejections)| rejected_samples_problem(status, link, reason, &rejections))
        .collect()
}

/// `None` if this release does not recognize `reason`.
fn rejected_samples_problem(
    status: &NodeStatus,
    link: &SpoolLinkReport,
    reason: &str,
    rejections: &[&RejectedSamplesSummary],
) -> Option<StatusProblem> {
    let error = reason.parse().ok()?;
    let earliest = rejections.iter().map(|rejection| rejection.first_ms).min()?;
    let latest = rejections.iter().map(|rejection| rejection.last_ms).max()?;

    let count = format_metric_count(rejections.iter().map(|rejection| rejection.lines).sum());
    let sites = format_name_list(rejections.iter().map(|rejection| rejection.site.as_str()));
    let period = format_time_range(earliest, latest, &format_date(status.now_ms));

    let dir = ShellWord::from_path(&status.spool_dir);
    let name = ShellWord::new(&link.name);
    let mut advice = rejected_samples_advice(error, status.now_ms.since(earliest));
    if error == SampleRejectionReason::InFuture {
        advice += &format!("; `packetboat spool export --dir {dir} --set-aside` prints the samples");
    }
    let remedy = format!(
        "{advice}. The metrics are retried automatically; to delete them, run `packetboat spool discard --dir \
         {dir} --link {name}`"
    );
    let subject = ProblemSubject::Link(link.name.clone());

    if error == SampleRejectionReason::InFuture {
        let text = format!(
            "{count} from {sites} dated in the future ({period} UTC), reason {reason}; set aside until then"
        );
        let problem =
            StatusProblem::new(ProblemKind::SamplesInFuture, Severity::Warning, subject, text, remedy);
        return Some(problem.with_component(Component::client(&format!("at {sites}"))));
    }

    let text = format!(
        "the database rejected {count} from {sites} for {period} UTC, reason {reason}; they are set aside"
    );
    Some(StatusProblem::new(ProblemKind::SamplesRejected, Severity::Warning, subject, text, remedy))
}

/// The remedy for samples rejected with `error`. `age` is the age of the oldest sample.
fn rejected_samples_advice(error: SampleRejectionReason, age: Duration) -> String {
    let text = match error {
        SampleRejectionReason::TooOld => return out_of_order_window_advice(age),
        SampleRejectionReason::OutOfOrder => {
            let alternative =
                ". If two senders share a series, give each an `instance` or a `service.instance.id` instead";
            return out_of_order_window_advice(age) + alternative;
        }
        SampleRejectionReason::SeriesLimit => "raise the database's series limit",
        SampleRejectionReason::Histograms => "start Prometheus with `--enable-feature=native-histograms`",
        SampleRejectionReason::NoTenant => {
            "the database requires a tenant, but these metrics have none: set `headers: { X-Scope-OrgID: NAME }` \
             on the link, which applies to all its metrics"
        }
        SampleRejectionReason::Tenant => {
            "the database rejects the tenant: fix the tenant's permissions or limits (the response is in the log)"
        }
        SampleRejectionReason::Labels => "raise the database's label limits (the response is in the log)",
        SampleRejectionReason::TooLarge => "raise the request size limit of the database or its proxy",
        SampleRejectionReason::InFuture => {
            "fix the sender's clock (`timedatectl` on its host) or its timestamps"
        }
        SampleRejectionReason::Duplicate => {
            "the database already has different values for these timestamps: check for two senders writing \
             the same series"
        }
        SampleRejectionReason::Unknown => "check the log for the response from the database or its proxy",
    };

    match error {
        SampleRejectionReason::InFuture | SampleRejectionReason::Duplicate => text.to_owned(),
        _ => {
            format!(
                "{text}; the database also needs an `out_of_order_time_window`, because newer samples arrive first"
            )
        }
    }
}

/// Suggests an out-of-order window that admits samples of this `age`.
fn out_of_order_window_advice(age: Duration) -> String {
    let hours = age.as_secs() / SECONDS_PER_HOUR + WINDOW_MARGIN_HOURS;
    let days = hours / 24;
    let window = if days < 2 {
        format!("{hours}h")
    } else {
        format!("{}d", days + 1)
    };

    format!(
        "give the database an `out_of_order_time_window` of {window} or more, and reload it. In Prometheus \
         the key is under `storage.tsdb`"
    )
}

/// A link that has recently skipped samples because they cannot be written as lines.
fn diagnose_skipped_samples(status: &NodeStatus, link: &LinkStatusView) -> Option<StatusProblem> {
    let skipped_at = link.last_skipped_ms?;
    if status.now_ms.since(skipped_at) >= SKIP_DISPLAY_DURATION {
        return None;
    }

    // On a path that leads only to Graphite, text loses nothing that the database could store.
    let has_loss = status
        .losses
        .iter()
        .any(|loss| drop_reason(loss) == Some(DropReason::SentAsText));
    let (severity, remedy) = match link.next_hops.first()?.kind {
        NextHopKind::Broker if has_loss => (
            Severity::Warning,
            "add the readers of the queue to the topology, and remove `encoding` from the link",
        ),
        NextHopKind::Agent if has_loss => {
            (Severity::Warning, "upgrade the next hop, and remove `encoding: plain` from the link")
        }
        _ => (
            Severity::Info,
            "Graphite gets only the sum and count of a native histogram; for its buckets, configure the sender to \
             scrape classic histograms or export `explicit_bucket_histogram`",
        ),
    };

    let count = format_thousands(link.skipped_metrics);
    let subject = ProblemSubject::Link(link.name.clone());
    let text =
        format!("supports only lines; skipped {count} native histograms or samples with very long labels");
    Some(StatusProblem::new(ProblemKind::SamplesSkipped, severity, subject, text, remedy.to_owned()))
}
