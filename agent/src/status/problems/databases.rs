//! Problems with samples that do not reach a database, because it rejects them or they cannot be written as lines.

use std::collections::BTreeMap;
use std::time::Duration;

use forwarder::humanize::{ShellWord, grouped};
use forwarder::sink::prometheus::SampleFault;
use spool::{LinkReport, Refusal};

use super::spool::HOUR_SECONDS;
use super::{Problem, Severity, Subject, metrics, some_of};
use crate::status::losses::{day, range};
use crate::status::next_hop::NextHopKind;
use crate::status::{LinkShown, Status};

/// Skipped samples are reported as a problem for this long.
const LEFT_OUT_SHOWN: Duration = Duration::from_secs(10 * 60);
/// The margin of a suggested out-of-order window. The samples keep ageing until the operator acts.
const WINDOW_MARGIN_HOURS: u64 = 2;

pub(super) fn databases(status: &Status) -> Vec<Problem> {
    let mut problems = Vec::new();
    for link in status.spool.links.iter().filter(|link| link.is_configured) {
        problems.extend(refused(status, link));
    }
    for link in &status.links {
        problems.extend(left_out(status, link));
    }
    problems
}

/// One problem for each reason.
fn refused(status: &Status, link: &LinkReport) -> Vec<Problem> {
    let mut by_reason = BTreeMap::<_, Vec<&Refusal>>::new();
    for rejection in &link.refused {
        by_reason.entry(rejection.reason.as_str()).or_default().push(rejection);
    }

    by_reason
        .into_iter()
        .filter_map(|(reason, rejections)| rejected_samples_problem(status, link, reason, &rejections))
        .collect()
}

/// `None` if this release does not recognize `reason`.
fn rejected_samples_problem(
    status: &Status,
    link: &LinkReport,
    reason: &str,
    rejections: &[&Refusal],
) -> Option<Problem> {
    let error = reason.parse().ok()?;
    let earliest = rejections.iter().map(|rejection| rejection.first_ms).min()?;
    let latest = rejections.iter().map(|rejection| rejection.last_ms).max()?;

    let count = metrics(rejections.iter().map(|rejection| rejection.lines).sum());
    let sites = some_of(rejections.iter().map(|rejection| rejection.site.as_str()));
    let period = range(earliest, latest, &day(status.now_ms));
    let text = format!(
        "the database rejected {count} from {sites} for {period} UTC, reason {reason}; they are set aside"
    );

    let dir = ShellWord::path(&status.spool_dir);
    let name = ShellWord::of(&link.name);
    let remedy = format!(
        "{}. The metrics are retried automatically; to delete them, run `packetboat spool discard --dir \
         {dir} --link {name}`",
        advice(error, status.now_ms.since(earliest))
    );

    Some(Problem::new(Severity::Warning, Subject::Link(link.name.clone()), text, remedy))
}

/// The remedy for samples rejected with `error`. `age` is the age of the oldest sample.
fn advice(error: SampleFault, age: Duration) -> String {
    let text = match error {
        SampleFault::TooOld => return out_of_order_window_advice(age),
        SampleFault::OutOfOrder => {
            let alternative =
                ". If two senders share a series, give each an `instance` or a `service.instance.id` instead";
            return out_of_order_window_advice(age) + alternative;
        }
        SampleFault::SeriesLimit => "raise the database's series limit",
        SampleFault::Histograms => "start Prometheus with `--enable-feature=native-histograms`",
        SampleFault::NoTenant => {
            "the database requires a tenant, but these metrics have none: set `headers: { X-Scope-OrgID: NAME }` \
             on the link, which applies to all its metrics"
        }
        SampleFault::Tenant => {
            "the database rejects the tenant: fix the tenant's permissions or limits (the response is in the log)"
        }
        SampleFault::Labels => "raise the database's label limits (the response is in the log)",
        SampleFault::TooLarge => "raise the request size limit of the database or its proxy",
        SampleFault::InFuture => "the timestamps are in the future: fix the sender's clock",
        SampleFault::Duplicate => {
            "the database already has different values for these timestamps: check for two senders writing \
             the same series"
        }
        SampleFault::Unknown => "check the log for the response from the database or its proxy",
    };

    match error {
        SampleFault::InFuture | SampleFault::Duplicate => text.to_owned(),
        _ => {
            format!(
                "{text}; the database also needs an `out_of_order_time_window`, because newer samples arrive first"
            )
        }
    }
}

/// Suggests an out-of-order window that admits samples of this `age`.
fn out_of_order_window_advice(age: Duration) -> String {
    let hours = age.as_secs() / HOUR_SECONDS + WINDOW_MARGIN_HOURS;
    let days = hours / 24;
    let window = if days < 2 { format!("{hours}h") } else { format!("{}d", days + 1) };

    format!(
        "give the database an `out_of_order_time_window` of {window} or more, and reload it. In Prometheus \
         the key is under `storage.tsdb`"
    )
}

/// A link that has recently skipped samples because they cannot be written as lines.
fn left_out(status: &Status, link: &LinkShown) -> Option<Problem> {
    let skipped_at = link.left_out_ms?;
    if status.now_ms.since(skipped_at) >= LEFT_OUT_SHOWN {
        return None;
    }

    let (severity, remedy) = match link.next_hops.first()?.kind {
        NextHopKind::Broker => (
            Severity::Warning,
            "upgrade all consumers of the queue, then set `encoding: remote_write` on the link",
        ),
        NextHopKind::Agent => {
            (Severity::Warning, "upgrade the next hop, and remove `encoding: plain` from the link")
        }
        _ => (
            Severity::Info,
            "Graphite cannot store them; configure the sender to scrape classic histograms or export \
             `explicit_bucket_histogram`",
        ),
    };

    let count = grouped(link.left_out_metrics);
    let subject = Subject::Link(link.name.clone());
    let text =
        format!("supports only lines; skipped {count} native histograms or samples with very long labels");
    Some(Problem::new(severity, subject, text, remedy.to_owned()))
}
