//! Problems with samples that do not reach a database, because it rejects them or they cannot be written as lines.

use std::collections::BTreeMap;
use std::time::Duration;

use forwarder::humanize::{ShellWord, grouped};
use forwarder::sink::prometheus::SampleFault;
use spool::{LinkReport, Refusal};

use super::{Problem, Severity, Subject, metrics, some_of};
use crate::status::losses::{day, range};
use crate::status::next_hop::NextHopKind;
use crate::status::{LinkShown, Status};

/// Skipped samples are reported as a problem for this long.
const LEFT_OUT_SHOWN: Duration = Duration::from_secs(10 * 60);

pub(super) fn databases(status: &Status) -> Vec<Problem> {
    let refused =
        status.spool.links.iter().filter(|link| link.is_configured).flat_map(|link| refused(status, link));
    refused.chain(status.links.iter().filter_map(|link| left_out(status, link))).collect()
}

/// One problem for each reason.
fn refused(status: &Status, link: &LinkReport) -> Vec<Problem> {
    let mut by_reason = BTreeMap::<_, Vec<&Refusal>>::new();
    link.refused.iter().for_each(|it| by_reason.entry(&*it.reason).or_default().push(it));
    let problem = |(reason, sums): (&str, Vec<&Refusal>)| {
        let (earliest, latest) =
            (sums.iter().map(|it| it.first_ms).min()?, sums.iter().map(|it| it.last_ms).max()?);
        let (count, sites) =
            (metrics(sums.iter().map(|it| it.lines).sum()), some_of(sums.iter().map(|it| &*it.site)));
        let times = range(earliest, latest, &day(status.now_ms));
        let (dir, name) = (ShellWord::path(&status.spool_dir), ShellWord::of(&link.name));
        let subject = Subject::Link(link.name.clone());
        let text = format!(
            "the database rejected {count} from {sites} for {times} UTC, reason {reason}; they are set aside"
        );
        let remedy = format!(
            "{}. The metrics are retried automatically; to delete them, run `packetboat spool discard --dir {dir} \
             --link {name}`",
            advice(reason.parse().ok()?, status.now_ms.since(earliest))
        );
        Some(Problem::new(Severity::Warning, subject, text, remedy))
    };
    by_reason.into_iter().filter_map(problem).collect()
}

/// The remedy for samples rejected with `fault`. `age` is the age of the oldest sample.
fn advice(fault: SampleFault, age: Duration) -> String {
    let text = match fault {
        SampleFault::TooOld | SampleFault::OutOfOrder => {
            // Add a margin, because the samples keep ageing until the operator acts.
            let window = match age.as_secs() / 3600 + 2 {
                hours @ ..48 => format!("{hours}h"),
                hours => format!("{}d", hours / 24 + 1),
            };
            let shared = match fault {
                SampleFault::OutOfOrder => {
                    ". If two senders share a series, give each an `instance` or a `service.instance.id` instead"
                }
                _ => "",
            };
            return format!(
                "give the database an `out_of_order_time_window` of {window} or more, and reload it. In Prometheus the \
                 key is under `storage.tsdb`{shared}"
            );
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
            "the database already has different values for these timestamps: check for two senders writing the same \
         series"
        }
        SampleFault::Unknown => "check the log for the response from the database or its proxy",
    };
    match fault {
        SampleFault::InFuture | SampleFault::Duplicate => text.to_owned(),
        _ => {
            format!(
                "{text}; the database also needs an `out_of_order_time_window`, because newer samples arrive first"
            )
        }
    }
}

fn left_out(status: &Status, link: &LinkShown) -> Option<Problem> {
    link.left_out_ms.filter(|&at| status.now_ms.since(at) < LEFT_OUT_SHOWN)?;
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
