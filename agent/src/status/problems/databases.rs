//! The problems of samples that do not reach a database: those that it refuses, and those that no line can carry.

use std::collections::BTreeMap;
use std::time::Duration;

use forwarder::sink::prometheus::SampleFault;

use super::{Problem, Severity, Subject, metrics, some_of};
use crate::humanize::{ShellWord, grouped};
use crate::spool::{LinkReport, Refusal};
use crate::status::losses::{day, range};
use crate::status::next_hop::NextHopKind;
use crate::status::{LinkShown, Status};

/// Samples that a link has left out are a problem for this long.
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
            "its database refuses {count} of {sites} for {times} UTC, reason {reason}; they are set aside"
        );
        let remedy = format!(
            "{}. They are tried again by themselves; `packetboat spool discard --dir {dir} --link {name}` gives them up",
            advice(reason.parse().ok()?, status.now_ms.since(earliest))
        );
        Some(Problem::new(Severity::Warning, subject, text, remedy))
    };
    by_reason.into_iter().filter_map(problem).collect()
}

/// The remedy for samples with this `fault`. The oldest of them has this `age`.
fn advice(fault: SampleFault, age: Duration) -> String {
    let text = match fault {
        SampleFault::TooOld | SampleFault::OutOfOrder => {
            // The samples grow older until the operator has acted.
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
        SampleFault::SeriesLimit => "raise its limit of series",
        SampleFault::Histograms => "start Prometheus with `--enable-feature=native-histograms`",
        SampleFault::NoTenant => {
            "it wants a tenant, and these metrics have none: give the link `headers: { X-Scope-OrgID: NAME }`, which then holds \
             for all of its metrics"
        }
        SampleFault::Tenant => {
            "it refuses their tenant: correct its rights or its limits; the log quotes the answer"
        }
        SampleFault::Labels => "raise its limits for labels; the log quotes its answer",
        SampleFault::TooLarge => "raise the size of a request at the database, or at the proxy before it",
        SampleFault::InFuture => "their time has not come yet: correct the clock of their sender",
        SampleFault::Duplicate => "it has other values for these times: look for two senders of one series",
        SampleFault::Unknown => "the log quotes its answer, or that of a proxy before it",
    };
    match fault {
        SampleFault::InFuture | SampleFault::Duplicate => text.to_owned(),
        _ => {
            format!("{text}; it also needs an `out_of_order_time_window`, because later samples arrive first")
        }
    }
}

fn left_out(status: &Status, link: &LinkShown) -> Option<Problem> {
    link.left_out_ms.filter(|&at| status.now_ms.since(at) < LEFT_OUT_SHOWN)?;
    let (severity, remedy) = match link.next_hops.first()?.kind {
        NextHopKind::Broker => (
            Severity::Warning,
            "update all readers of the queue, then give the link `encoding: remote_write`",
        ),
        NextHopKind::Agent => {
            (Severity::Warning, "update the next hop, and remove `encoding: plain` from the link")
        }
        _ => (
            Severity::Info,
            "Graphite cannot store them; let the sender scrape classic histograms, or export `explicit_bucket_histogram`",
        ),
    };
    let count = grouped(link.left_out_metrics);
    let subject = Subject::Link(link.name.clone());
    let text = format!(
        "carries only lines, and has left out {count} native histograms or samples with very long labels"
    );
    Some(Problem::new(severity, subject, text, remedy.to_owned()))
}
