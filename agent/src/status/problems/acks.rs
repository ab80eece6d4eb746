//! Problems with end-to-end acknowledgements.

use std::time::Duration;

use forwarder::LinkState;
use spool::LinkReport;

use super::{Problem, Severity, Subject, Tense, age, foreign, metrics, some_of};
use crate::delivery::acks::{AckRefusal, Direction, reply};
use crate::status::Status;

/// An acknowledgement is overdue after this long.
const OVERDUE_AFTER: Duration = Duration::from_secs(60);
/// How long a resend is shown.
const RESEND_SHOWN: Duration = Duration::from_secs(3600);
/// Metrics keep going missing if a resend was lost within this time.
const REPEATED_WITHIN: Duration = Duration::from_secs(5 * 60);

pub(super) fn all(status: &Status) -> Vec<Problem> {
    let mut problems: Vec<_> = status.acks.refusals.iter().map(refused).collect();
    for link in &status.spool.links {
        problems.extend(overdue(status, link));
        problems.extend(resends(status, link));
    }
    problems
}

fn refused(rejection: &AckRefusal) -> Problem {
    let AckRefusal { broker, direction, error } = rejection;
    let text = match direction {
        Direction::Send => "cannot send acknowledgements; metrics are still delivered",
        Direction::Receive => {
            "cannot receive acknowledgements; metrics are still sent, but not resent if lost"
        }
    };

    let remedy = format!("{}. {}", foreign(error), reply::remedy(error));
    Problem::new(Severity::Warning, Subject::Other(format!("broker {broker}")), text.to_owned(), remedy)
}

/// Names the readers of `link` that send no replies, with the possible causes.
fn silent_readers(status: &Status, link: &LinkReport) -> Option<String> {
    let readers = status.acks.silent_readers.get(&link.name)?;
    if readers.is_empty() {
        return None;
    }

    Some(format!(
        "no acknowledgements are arriving from {}. Run `packetboat status` there: a consumer must be running, use the \
         same broker cluster, have version 0.3.0 or later, and have this agent in its topology",
        some_of(readers.iter().map(String::as_str))
    ))
}

pub(super) fn overdue(status: &Status, report: &LinkReport) -> Option<Problem> {
    let link = status.links.iter().find(|link| link.name == report.name && link.state == LinkState::Up)?;
    let since = report.unacknowledged_since_ms?;

    // Only the time since the link came up counts.
    let waiting_since = since.max(link.since_ms);
    if status.now_ms.since(waiting_since) < OVERDUE_AFTER {
        return None;
    }

    // A broker that does not let this node receive acknowledgements is reported separately.
    let is_explained = status
        .acks
        .refusals
        .iter()
        .filter(|rejection| rejection.direction == Direction::Receive)
        .any(|rejection| link.next_hops.iter().any(|next_hop| next_hop.name == rejection.broker));
    if is_explained {
        return None;
    }

    let count = metrics(report.unacknowledged_lines());
    let mut text = format!("{count} at the broker unacknowledged, oldest {}", age(status, since));
    if report.backlog.lines != 0 {
        text += &format!("; {} waiting", metrics(report.backlog.lines));
    }

    let remedy = silent_readers(status, report).unwrap_or_else(|| {
        "the consumers are running, but have not written them yet. Run `packetboat status` there".to_owned()
    });
    Some(Problem::new(Severity::Warning, subject(report), text, remedy).since(since))
}

fn resends(status: &Status, link: &LinkReport) -> Option<Problem> {
    let resent_at = link.resent.last_ms?;
    if status.now_ms.since(resent_at) >= RESEND_SHOWN {
        return None;
    }

    let count = metrics(link.resent.lines);
    let is_recurring =
        link.resent.lost_again_ms.is_some_and(|lost_at| status.now_ms.since(lost_at) < REPEATED_WITHIN);
    if is_recurring {
        let text = format!("messages keep leaving the broker unacknowledged; {count} resent");
        let remedy = silent_readers(status, link).unwrap_or_else(|| {
            "check the queue for a TTL, a length limit, or a subscriber that is not Packetboat 0.3.0 or \
             later. If other programs must read it, set 'acks: broker'"
                .to_owned()
        });
        return Some(Problem::new(Severity::Warning, subject(link), text, remedy));
    }

    let text =
        format!("resent {count} that left the broker unacknowledged, last {} ago", age(status, resent_at));
    let remedy =
        "no action is needed if the queue was purged, or if the broker or a consumer failed".to_owned();
    Some(Problem::new(Severity::Info, subject(link), text, remedy).with_phase(Tense::Past))
}

fn subject(link: &LinkReport) -> Subject {
    Subject::Link(link.name.clone())
}
