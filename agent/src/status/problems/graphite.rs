//! Problems with metrics that Graphite has confirmed: restarts, and carbon's own drops.

use std::time::Duration;

use forwarder::Wall;
use forwarder::humanize::ShellWord;

use super::spool::LOSS_SHOWN;
use super::{Problem, Severity, Subject, Tense, age, foreign, some_of};
use crate::delivery::replay::state::{DatabaseRestart, RestartState};
use crate::status::Status;
use crate::status::carbon::{CACHED_FOR, CarbonDrops, CounterGap, STALE_AFTER};
use crate::status::losses::{day, minute, range};

/// A replay that is pending for this long needs attention.
const REPLAY_OVERDUE: Duration = Duration::from_secs(15 * 60);
/// Restarts that span this long without a replay are a crash loop, rather than one slow shutdown.
const CRASH_LOOP_AFTER: Duration = Duration::from_secs(120);

pub(super) fn all(status: &Status) -> Vec<Problem> {
    let mut problems: Vec<Problem> = Vec::new();
    for problem in status.database_restarts.iter().filter_map(|entry| restart(status, entry)) {
        // `packetboat outages` lists the earlier restarts.
        if !problems.iter().any(|newer| newer.subject == problem.subject && newer.tense == problem.tense) {
            problems.push(problem);
        }
    }

    // A carbon that is down writes no counters, and the link already reports it.
    let is_down = status.links.iter().all(|link| link.state.is_failing());
    for counters in &status.carbon {
        // The counts of the earliest drops may be in the gap.
        let gap = counters.gap.filter(|gap| has_delivered_during(status, *gap));
        let gap_from = gap.map_or(Wall::MAX, |gap| gap.first_ms - CACHED_FOR);
        for entry in &counters.drops {
            problems.push(drops(status, entry, entry.first_ms.min(gap_from)));
        }
        if let Some(gap) = gap
            && counters.drops.is_empty()
        {
            problems.push(past_gap(status, &counters.address, gap));
        }

        if let Some(error) = &counters.error
            && !is_down
        {
            problems.push(missing_counters(status, &counters.address, error));
        }
    }
    problems
}

fn restart(status: &Status, restart: &DatabaseRestart) -> Option<Problem> {
    let subject = Subject::Other(format!("Graphite {}", restart.server));
    let cause = format!(
        "may have lost its cache {} ago, because {}",
        age(status, restart.last_ms),
        restart.evidence.describe()
    );
    let deliveries =
        format!("the deliveries of {} UTC", range(restart.first_ms, restart.last_ms, &day(status.now_ms)));
    let replay = status.replays.iter().find(|replay| Some(replay.id) == restart.replay);

    match restart.state {
        RestartState::Waiting => {
            let is_down =
                status.links.iter().any(|link| link.name == restart.link && link.state.is_failing());
            let is_looping = restart.last_ms > restart.detected_ms + CRASH_LOOP_AFTER;
            let (severity, remedy) = if is_looping {
                (
                    Severity::Warning,
                    "it keeps restarting; check /var/log/carbon and `journalctl -u carbon-cache` there",
                )
            } else {
                (Severity::Info, "no action is needed")
            };
            let text = format!("{cause}; {deliveries} are replayed once it stays up");
            (!is_down)
                .then(|| Problem::new(severity, subject, text, remedy.to_owned()).since(restart.detected_ms))
        }
        RestartState::Replaying => {
            let pending = replay?.sources.iter().filter(|source| source.state.is_pending());
            let text = format!(
                "{cause}; replaying {deliveries} from {}",
                some_of(pending.map(|source| &*source.agent))
            );
            let (severity, remedy) = if status.now_ms.since(replay?.started_ms) >= REPLAY_OVERDUE {
                (Severity::Warning, "run `packetboat status` on these agents")
            } else {
                (Severity::Info, "no action is needed")
            };
            Some(Problem::new(severity, subject, text, remedy.to_owned()).since(restart.detected_ms))
        }
        RestartState::Unverified
            if restart.expects_replay && status.now_ms.since(restart.ended_ms?) < LOSS_SHOWN =>
        {
            let text = format!("{cause}; {deliveries} are unverified");
            let reason = foreign(restart.reason.as_deref().unwrap_or_default());
            let command = replay_command(status, restart.first_ms);
            let remedy = format!(
                "{reason}. Check the graphs for that period. To resend what the spools still hold, run {command}"
            );
            Some(Problem {
                tense: Tense::Past,
                ..Problem::new(Severity::Warning, subject, text, remedy).since(restart.detected_ms)
            })
        }
        RestartState::Unverified | RestartState::Replayed => None,
    }
}

fn drops(status: &Status, drops: &CarbonDrops, replay_from: Wall) -> Problem {
    let subject =
        Subject::Other(format!("carbon {}", foreign(&some_of(drops.instances.iter().map(String::as_str)))));
    let remedy = format!("{}. Then run {}", drops.remedy, replay_command(status, replay_from));

    if status.now_ms.since(drops.last_ms) < STALE_AFTER {
        let text = format!("is dropping delivered metrics: {} is rising", drops.counter);
        return Problem { tense: Tense::Losing, ..Problem::new(Severity::Critical, subject, text, remedy) };
    }
    let text = format!(
        "dropped delivered metrics until {} ago, according to {}",
        age(status, drops.last_ms),
        drops.counter
    );
    Problem { tense: Tense::Past, ..Problem::new(Severity::Warning, subject, text, remedy) }
}

fn missing_counters(status: &Status, address: &str, error: &str) -> Problem {
    let text = "carbon's counters are not arriving, so it may be dropping metrics".to_owned();
    let remedy = format!(
        "{}. Check 'graphite_web' in the topology, its CARBONLINK_HOSTS, that carbon can write to LOCAL_DATA_DIR, and carbon's \
         MAX_CREATES_PER_MINUTE and CARBON_METRIC_INTERVAL. If the graphs have a gap, run `packetboat replay --dir {} --from 3h`",
        foreign(error),
        ShellWord::path(&status.spool_dir)
    );
    Problem::new(Severity::Warning, Subject::Other(format!("graphite-web {address}")), text, remedy)
}

/// Whether `gap` is too long to be explained by the outages of the links.
fn has_delivered_during(status: &Status, gap: CounterGap) -> bool {
    let mut down_for = Duration::ZERO;
    for outage in status.outages.iter().map(|shown| &shown.outage).filter(|outage| outage.state == "down") {
        let end = outage.ended_ms.unwrap_or(status.now_ms).min(gap.last_ms);
        down_for += end.since(outage.began_ms.max(gap.first_ms));
    }
    gap.last_ms.since(gap.first_ms) >= down_for + STALE_AFTER
}

fn past_gap(status: &Status, address: &str, gap: CounterGap) -> Problem {
    let text = format!(
        "carbon wrote no counters from {} UTC, so it may have dropped metrics",
        range(gap.first_ms, gap.last_ms, &day(status.now_ms))
    );
    let remedy =
        format!("if the graphs have a gap, run {}", replay_command(status, gap.first_ms - CACHED_FOR));
    let subject = Subject::Other(format!("graphite-web {address}"));
    Problem { tense: Tense::Past, ..Problem::new(Severity::Warning, subject, text, remedy) }
}

fn replay_command(status: &Status, from: Wall) -> String {
    format!(
        "`packetboat replay --dir {} --from {}`",
        ShellWord::path(&status.spool_dir),
        minute(from).replace(' ', "T")
    )
}
