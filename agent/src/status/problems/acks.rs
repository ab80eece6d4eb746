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
    let links = status.spool.links.iter().flat_map(|link| [overdue(status, link), resends(status, link)]);
    status.acks.refusals.iter().map(refused).chain(links.flatten()).collect()
}

fn refused(AckRefusal { broker, direction, error }: &AckRefusal) -> Problem {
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
    let silent = status.acks.silent_readers.get(&link.name).filter(|it| !it.is_empty())?;
    Some(format!(
        "no acknowledgements are arriving from {}. Run `packetboat status` there: a consumer must be running, use the \
         same broker cluster, have version 0.3.0 or later, and have this agent in its topology",
        some_of(silent.iter().map(String::as_str))
    ))
}

pub(super) fn overdue(status: &Status, link: &LinkReport) -> Option<Problem> {
    let up = status.links.iter().find(|it| it.name == link.name && it.state == LinkState::Up)?;
    let since = link
        .unacknowledged_since_ms
        .filter(|since| status.now_ms.since(up.since_ms.max(*since)) >= OVERDUE_AFTER)?;
    let is_explained = |it: &AckRefusal| {
        it.direction == Direction::Receive && up.next_hops.iter().any(|hop| hop.name == it.broker)
    };
    if status.acks.refusals.iter().any(is_explained) {
        return None;
    }
    let waiting = match link.backlog.lines {
        0 => String::new(),
        lines => format!("; {} waiting", metrics(lines)),
    };
    let text = format!(
        "{} at the broker unacknowledged, oldest {}{}",
        metrics(link.unacknowledged_lines()),
        age(status, since),
        waiting
    );
    let remedy = silent_readers(status, link).unwrap_or_else(|| {
        "the consumers are running, but have not written them yet. Run `packetboat status` there".to_owned()
    });
    Some(Problem::new(Severity::Warning, subject(link), text, remedy).since(since))
}

fn resends(status: &Status, link: &LinkReport) -> Option<Problem> {
    let last = link.resent.last_ms.filter(|last| status.now_ms.since(*last) < RESEND_SHOWN)?;
    let resent = metrics(link.resent.lines);
    if link.resent.lost_again_ms.is_some_and(|at| status.now_ms.since(at) < REPEATED_WITHIN) {
        let text = format!("messages keep leaving the broker unacknowledged; {resent} resent");
        let remedy = silent_readers(status, link).unwrap_or_else(|| {
            "check the queue for a TTL, a length limit, or a subscriber that is not Packetboat 0.3.0 or later. If other \
             programs must read it, set 'acks: broker'".to_owned()
        });
        return Some(Problem::new(Severity::Warning, subject(link), text, remedy));
    }
    let text = format!("resent {resent} that left the broker unacknowledged, last {} ago", age(status, last));
    let remedy =
        "no action is needed if the queue was purged, or if the broker or a consumer failed".to_owned();
    Some(Problem { tense: Tense::Past, ..Problem::new(Severity::Info, subject(link), text, remedy) })
}

fn subject(link: &LinkReport) -> Subject {
    Subject::Link(link.name.clone())
}
