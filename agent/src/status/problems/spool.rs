//! Spool problems: losses and low free space.

use std::time::Duration;

use forwarder::humanize::{ShellWord, size};
use forwarder::{LinkState, Rounded};
use spool::{DropReason, Loss};

use super::{Problem, Severity, Subject, Tense};
use crate::status::Status;
use crate::status::losses::{accepted, cause, count, day, reason, remedy};

const MIB: u64 = 1024 * 1024;
pub(super) const HOUR_SECONDS: u64 = 3600;

/// How long a loss is a problem. After that, only `packetboat outages` lists it.
pub(super) const LOSS_SHOWN: Duration = Duration::from_secs(24 * 3600);
/// A loss is critical if metrics were dropped within this time.
const LOSS_CRITICAL: Duration = Duration::from_secs(10 * 60);
/// A loss is ongoing if metrics were dropped within this time.
const LOSS_GOES_ON: Duration = Duration::from_secs(60);
const LOSSES_MAX: usize = 5;
/// The smallest `max_size` that a topology allows.
const LINK_BYTES_MIN: u64 = 16 * MIB;

/// The losses of the last day.
pub(super) fn losses(status: &Status) -> Vec<Problem> {
    let now = status.now_ms;
    let recent: Vec<_> = status.losses.iter().filter(|it| it.ended_ms > now - LOSS_SHOWN).collect();
    let problem = |loss: &&Loss| {
        let (cause, remedy) = (cause(loss), remedy(loss, &status.spool_dir));
        let severity = match () {
            () if reason(loss) == Some(DropReason::Discarded) => Severity::Info,
            () if loss.ended_ms > now - LOSS_CRITICAL => Severity::Critical,
            () => Severity::Warning,
        };
        Problem {
            severity,
            subject: if let Some(site) = &loss.site {
                Subject::Other(format!("agent {site}"))
            } else if loss.link.is_empty() {
                Subject::Other("spool".to_owned())
            } else {
                Subject::Link(loss.link.clone())
            },
            text: match loss.lines {
                0 => format!("may have lost metrics, count unknown ({cause})"),
                _ => format!("lost {} metrics from {} ({cause})", count(loss), accepted(loss, &day(now))),
            },
            since_ms: Some(loss.began_ms),
            remedy,
            tense: if loss.ended_ms > now - LOSS_GOES_ON { Tense::Losing } else { Tense::Past },
            is_tls_failure: false,
        }
    };
    let mut problems: Vec<Problem> = recent.iter().take(LOSSES_MAX).map(problem).collect();
    if let more @ 1.. = recent.len().saturating_sub(LOSSES_MAX) {
        problems.push(Problem {
            severity: Severity::Warning,
            subject: Subject::Other("spool".to_owned()),
            text: format!("lost metrics {more} more times in the last day"),
            since_ms: recent.last().map(|loss| loss.began_ms),
            remedy: "`packetboat outages` lists every loss".to_owned(),
            tense: Tense::Past,
            is_tls_failure: false,
        });
    }
    problems
}

/// A spool or queue that is full.
pub(super) fn full(status: &Status) -> Vec<Problem> {
    let (spool, dir) = (&status.spool, ShellWord::path(&status.spool_dir));
    let problem = |subject, text: &str, remedy| Problem {
        severity: Severity::Critical,
        subject,
        text: text.to_owned(),
        since_ms: status.forecast.full_since_ms,
        remedy,
        tense: Tense::Losing,
        is_tls_failure: false,
    };
    if !spool.is_full {
        let queue = |queue: &String| {
            let remedy = "fix the link that is behind, or raise the queue's `max_size`".to_owned();
            problem(Subject::Queue(queue.clone()), "full: producers are blocked", remedy)
        };
        return spool.full_queues.iter().map(queue).collect();
    }
    let limit = size(spool.limit_bytes);
    let remedy = match spool.disk_lacks_bytes {
        Some(0) => "the disk has free space again; if this persists, raise the disk quota of the agent's user (`quota -s`)"
            .to_owned(),
        Some(bytes) => format!(
            "the disk is full, not the spool: free up {} to resume ingestion (`df -h {dir}`)",
            size(bytes.next_multiple_of(MIB))
        ),
        None => when_starved(status).unwrap_or_else(|| {
            format!("fix the link that is behind, or raise the spool's `max_size` above {limit}")
        }),
    };
    vec![problem(
        Subject::Other("spool".to_owned()),
        "full: producers are blocked, UDP metrics are lost",
        remedy,
    )]
}

/// The remedy when failed or slow links fill the spool and starve a healthy link.
fn when_starved(status: &Status) -> Option<String> {
    let (mut behind, idle) = status.spool.behind_and_idle();
    let link = |name: &str| status.links.iter().find(|link| link.name == name);
    let starved = idle.iter().find(|it| link(&it.name).is_some_and(|link| link.state == LinkState::Up))?;
    // A subscriber backlog has no entry under `forward`.
    behind.retain(|it| link(&it.name).is_some());
    let count = behind.len() as u64;
    let share = status.spool.used_bytes.checked_div(2 * count)?.max(LINK_BYTES_MIN);
    let larger = match 2 * count * LINK_BYTES_MIN {
        least if least > status.spool.limit_bytes => {
            format!(", give the spool `max_size: {}MiB`,", least / MIB)
        }
        _ => String::new(),
    };
    let names: Vec<&str> = behind.iter().map(|it| &*it.name).collect();
    Some(format!(
        "link {} is starved because the backlog of {1} fills the spool: fix {1}, or give {2} `max_size: \
         {3}MiB`{larger} and reload; a link at its limit drops its own oldest metrics",
        starved.name,
        names.join(" and "),
        if count == 1 { "that link" } else { "each of them" },
        share / MIB
    ))
}

/// Whether the disk would fill up before the spool reaches its limit.
fn is_disk_short(status: &Status) -> bool {
    let spool = &status.spool;
    let allowed = spool.limit_bytes.saturating_sub(spool.used_bytes + spool.wal_bytes);
    spool.disk_room_bytes.is_some_and(|room| room < allowed)
}

/// A spool that will be full soon, and a disk that cannot hold the whole spool.
pub(super) fn filling(status: &Status) -> Option<Problem> {
    let (spool, dir) = (&status.spool, ShellWord::path(&status.spool_dir));
    if spool.is_full {
        return None;
    }
    let room = spool.disk_room_bytes.unwrap_or(u64::MAX).saturating_add(spool.evictable_bytes());
    let is_short = is_disk_short(status);
    let full_seconds = status.forecast.full_seconds;
    let severity = match full_seconds {
        Some(seconds) if seconds < 4 * HOUR_SECONDS => Severity::Critical,
        Some(seconds) if seconds < 12 * HOUR_SECONDS => Severity::Warning,
        _ if is_short && room < spool.limit_bytes / 20 => Severity::Critical,
        _ if is_short => Severity::Warning,
        _ => return None,
    };
    let left = match is_short {
        true => format!("the disk has only {} left", size(room)),
        false => format!(
            "{} of {} used",
            size(spool.used_bytes.saturating_sub(spool.evictable_bytes())),
            size(spool.limit_bytes)
        ),
    };
    let text = match full_seconds {
        Some(seconds) => format!("full in {}; {left}", Rounded(Duration::from_secs(seconds))),
        None => format!("{left}, but the spool limit is {}", size(spool.limit_bytes)),
    };
    let remedy = match is_short {
        true => format!("free up disk space (`df -h {dir}`), or lower the spool's `max_size`"),
        false => "fix the link that is behind, or raise the spool's `max_size`".to_owned(),
    };
    Some(Problem {
        severity,
        subject: Subject::Other("spool".to_owned()),
        text,
        since_ms: None,
        remedy,
        tense: Tense::Future,
        is_tls_failure: false,
    })
}
