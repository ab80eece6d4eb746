//! Problems with metrics that Graphite has confirmed: restarts, and carbon's own drops.

use std::time::Duration;

use delivery::{
    CarbonCounterGap, ContactBreakCause, GraphiteRestartRecord, MAX_REPORT_DELAY, MAX_TIME_IN_CACHE,
    RecentCarbonDrops, ReplayRequestProgress, ReplaySourceState, RestartRecoveryState, ShortReplayWindow,
};
use forwarder::pace::CatchUpLimit;
use forwarder::{RoundedDuration, WallTime};
use topology::humanize::ShellWord;

use super::catch_up::append_pace;
use super::spool::LOSS_DISPLAY_DURATION;
use super::suspects::receiving_end;
use super::{
    ProblemImpactTiming, ProblemKind, ProblemSubject, Severity, StatusProblem, format_age, format_name_list,
    replace_backticks,
};
use crate::losses::{format_date, format_date_time, format_time_range};
use crate::{LinkStatusView, NodeStatus};

/// A replay that makes no progress for this long needs attention.
const REPLAY_OVERDUE_THRESHOLD: Duration = Duration::from_secs(15 * 60);
/// A replay that has had to start over this often is not caused by a rolling restart.
const CRASH_LOOP_ATTEMPTS: u32 = 5;

const NOTHING_HELD: &str = "This node cannot resend those metrics: that needs a long enough 'hold' and, behind a broker, \
                            end-to-end acknowledgements";

pub(super) fn diagnose_graphite(status: &NodeStatus) -> Vec<StatusProblem> {
    let mut problems: Vec<StatusProblem> = Vec::new();
    for problem in status
        .database_restarts
        .iter()
        .filter_map(|entry| diagnose_restart(status, entry))
    {
        // `packetboat outages` lists the earlier restarts.
        let is_superseded = problems
            .iter()
            .any(|newer| newer.subject == problem.subject && newer.phase == problem.phase);
        if !is_superseded {
            problems.push(problem);
        }
    }

    for (link, window) in &status.short_replay_windows {
        problems.push(short_window_problem(link, window));
    }

    for counters in &status.carbon {
        let gap = counters.gap.filter(|gap| has_delivered_during(status, *gap));
        for entry in &counters.drops {
            // The counts of the earliest drops may be in the gap.
            let replay_from = match gap {
                Some(gap) => entry.first_ms.min(gap.first_ms - MAX_TIME_IN_CACHE),
                None => entry.first_ms,
            };
            problems.push(carbon_drops_problem(status, entry, replay_from));
        }

        if let Some(gap) = gap
            && counters.drops.is_empty()
        {
            problems.push(counter_gap_problem(status, &counters.address, gap));
        }

        if let Some(error) = &counters.error {
            problems.push(missing_counters_problem(status, &counters.address, error));
        }
    }
    problems
}

fn diagnose_restart(status: &NodeStatus, restart: &GraphiteRestartRecord) -> Option<StatusProblem> {
    let subject = ProblemSubject::Other(format!("{} {}", restart.cause.database(), restart.server));
    let cause = format!(
        "{} {} ago, because {}",
        restart.cause.describe_effect(),
        format_age(status, restart.last_ms),
        restart.cause.describe()
    );
    let deliveries = format!(
        "the deliveries of {} UTC",
        format_time_range(restart.first_ms, restart.last_ms, &format_date(status.now_ms))
    );

    let link = status.links.iter().find(|link| restart.is_on(&link.name));
    let problem = match restart.state {
        _ if restart.is_ongoing && restart.cause == ContactBreakCause::ReportsStopped => {
            let text = format!("has stopped reporting behind a relay or proxy, so {deliveries} may be lost");
            let remedy = "start carbon, and check its log. The replay starts after its second report. If this instance \
                          was retired or is in another cluster, list the others in 'instances' of 'graphite_web'";
            StatusProblem::new(
                ProblemKind::DatabaseDropping,
                Severity::Critical,
                subject,
                text,
                remedy.to_owned(),
            )
            .with_phase(ProblemImpactTiming::Losing)
        }
        _ if restart.is_ongoing => {
            let text = format!("{cause}; {deliveries} await a replay");
            let mut remedy = "the replay starts once carbon has room, and reports no further loss".to_owned();
            if restart.cause == ContactBreakCause::CreatesThrottled {
                remedy +=
                    ". To hasten that, raise MAX_CREATES_PER_MINUTE, or go-carbon's max-creates-per-second";
            }
            StatusProblem::new(ProblemKind::DatabaseRestarted, Severity::Info, subject, text, remedy)
        }
        _ if restart.awaits_next_report() => {
            let text = format!("{cause}; {deliveries} have been replayed");
            let remedy =
                "the watermark waits for the next report, which shows whether all were stored".to_owned();
            StatusProblem::new(ProblemKind::DatabaseRestarted, Severity::Info, subject, text, remedy)
        }
        RestartRecoveryState::Waiting | RestartRecoveryState::Replaying => {
            let replay = status
                .replays
                .iter()
                .find(|replay| Some(replay.id) == restart.replay)?;
            let pending_agents = replay
                .sources
                .iter()
                .filter(|source| source.state.is_pending())
                .map(|source| source.agent.as_str());
            let mut text =
                format!("{cause}; replaying {deliveries} from {}", format_name_list(pending_agents));
            if let Some(seconds) = replay_eta_seconds(status, replay) {
                text += &format!(", ETA {}", RoundedDuration(Duration::from_secs(seconds)));
            }

            let (severity, remedy) = rate_pending_replay(status, replay, link);
            StatusProblem::new(ProblemKind::DatabaseRestarted, severity, subject, text, remedy)
        }
        RestartRecoveryState::Unverified => {
            let is_recent = restart
                .ended_ms
                .is_some_and(|ended_at| status.now_ms.since(ended_at) < LOSS_DISPLAY_DURATION);
            if !restart.expects_replay || !is_recent {
                return None;
            }

            let text = format!("{cause}; {deliveries} are unverified");
            let reason = replace_backticks(restart.reason.as_deref().unwrap_or_default());
            let mut remedy = format!("{reason}. Check the graphs for that period");
            if !has_replayed_all_that_is_held(status, restart)
                && let Some(command) = replay_command(status, restart.first_ms, restart.last_ms)
            {
                remedy += &format!(". To resend what the spools still hold, run {command}");
            }
            StatusProblem::new(ProblemKind::DatabaseRestarted, Severity::Warning, subject, text, remedy)
                .with_phase(ProblemImpactTiming::Past)
        }
        RestartRecoveryState::Replayed => return None,
    };

    let database = link.and_then(receiving_end).unwrap_or_default();
    Some(problem.with_component(database).with_start_time(restart.detected_ms))
}

/// Whether the automatic replay after `restart` has left nothing that another one could add.
fn has_replayed_all_that_is_held(status: &NodeStatus, restart: &GraphiteRestartRecord) -> bool {
    let Some(replay) = status.replays.iter().find(|replay| Some(replay.id) == restart.replay) else {
        return false;
    };

    // A consumer leaves out its own copies unless it has evidence of the restart.
    let has_own_copies = status.spool.links.iter().any(|link| link.held.batches > 0);
    if has_own_copies && replay.sources.iter().all(|source| source.agent != status.name) {
        return false;
    }

    // A replay can also be cut short by a later one.
    let is_latest = status
        .replays
        .iter()
        .all(|other| other.started_ms <= replay.started_ms);
    replay.sources.iter().all(|source| match source.state {
        ReplaySourceState::Done | ReplaySourceState::Unsupported => true,
        ReplaySourceState::Partial => is_latest && source.rejected == 0,
        _ => false,
    })
}

/// The severity and the remedy of a `replay` over `link`.
fn rate_pending_replay(
    status: &NodeStatus,
    replay: &ReplayRequestProgress,
    link: Option<&LinkStatusView>,
) -> (Severity, String) {
    if replay.failed_attempts >= CRASH_LOOP_ATTEMPTS {
        let remedy = "contact keeps breaking; check the network, /var/log/carbon and `journalctl -u carbon-cache` there, \
                      and that MAX_RECEIVER_CONNECTIONS allows five connections per link";
        return (Severity::Warning, remedy.to_owned());
    }

    // The replay has to wait for the end of an outage, which is reported by itself.
    let mut possible_since = replay.started_ms;
    for view in &status.outages {
        if replay.link.as_ref() == Some(&view.outage.link) {
            possible_since = possible_since.max(view.outage.ended_ms.unwrap_or(status.now_ms));
        }
    }

    let limit = link.and_then(|link| link.catch_up_limit);
    let is_overdue = replay.sources.iter().any(|source| {
        let progressed_at = source.progressed_ms.unwrap_or_default().max(possible_since);
        source.state.is_pending() && status.now_ms.since(progressed_at) >= REPLAY_OVERDUE_THRESHOLD
    });
    if is_overdue && limit != Some(CatchUpLimit::CacheFull) {
        return (Severity::Warning, "run `packetboat status` on these agents".to_owned());
    }

    let advice = "the graphs may have a gap until the replay has finished, which needs no action";
    if replay.failed_attempts > 0 {
        let reason = "Contact broke again during the replay, so it is slowed down to protect Graphite, whatever \
                      'graphite_web' and 'max_rate' allow";
        return (Severity::Info, format!("{advice}. {reason}"));
    }
    (Severity::Info, append_pace(advice, limit))
}

/// The time until the slowest source has finished. `None` if one of them has no forecast.
fn replay_eta_seconds(status: &NodeStatus, replay: &ReplayRequestProgress) -> Option<u64> {
    let mut eta_seconds = None;
    for source in replay.sources.iter().filter(|source| source.state.is_pending()) {
        let seconds = if source.agent == status.name {
            *status.forecast.drain_seconds.get(&source.backlog)?
        } else {
            status
                .peer_health
                .iter()
                .find(|report| report.name == source.agent)?
                .drain_seconds?
        };
        eta_seconds = eta_seconds.max(Some(seconds));
    }
    eta_seconds
}

fn short_window_problem(link: &str, window: &ShortReplayWindow) -> StatusProblem {
    let format_seconds = |seconds| RoundedDuration(Duration::from_secs(seconds));
    let text = format!(
        "a point can wait {} in the cache of carbon {}, but a crash is replayed only for {}",
        format_seconds(window.needed_seconds.next_multiple_of(60)),
        replace_backticks(&window.instance),
        format_seconds(window.window_seconds)
    );
    let remedy = format!(
        "set 'replay_window' to at least {}m, and keep the 'hold' of the agents longer than that. Or let carbon write \
         faster, with MAX_UPDATES_PER_SECOND or go-carbon's max-updates-per-second",
        window.needed_seconds.div_ceil(60)
    );
    let subject = ProblemSubject::Link(link.to_owned());
    StatusProblem::new(ProblemKind::ReplayWindowShort, Severity::Warning, subject, text, remedy)
}

fn carbon_drops_problem(
    status: &NodeStatus,
    drops: &RecentCarbonDrops,
    replay_from: WallTime,
) -> StatusProblem {
    let instances = format_name_list(drops.instances.iter().map(String::as_str));
    let subject = ProblemSubject::Other(format!("carbon {}", replace_backticks(&instances)));
    let mut remedy = drops.remedy.clone();
    remedy += &match (drops.unreplayed_cause(), replay_command(status, replay_from, drops.last_ms)) {
        (Some(ContactBreakCause::LatePointsDiscarded), _) => String::new(),
        (_, None) => format!(". {NOTHING_HELD}"),
        (None, Some(command)) => {
            format!(". If no automatic replay starts once the drops have ended, run {command}")
        }
        (Some(_), Some(command)) => format!(". Then run {command}"),
    };
    if drops.unreplayed_cause().is_none() {
        remedy += ". If it gets none of these metrics, list the others in 'instances' of 'graphite_web'";
    }

    if drops.may_be_duplicates {
        let text = format!(
            "has discarded points that may be the duplicates of a replay, according to {}",
            drops.counter
        );
        return StatusProblem::new(ProblemKind::DatabaseDropping, Severity::Warning, subject, text, remedy)
            .with_phase(ProblemImpactTiming::Past);
    }
    if status.now_ms.since(drops.last_ms) < MAX_REPORT_DELAY {
        let text = format!("is dropping delivered metrics: {} is rising", drops.counter);
        return StatusProblem::new(ProblemKind::DatabaseDropping, Severity::Critical, subject, text, remedy)
            .with_phase(ProblemImpactTiming::Losing);
    }

    let text = format!(
        "dropped delivered metrics until {} ago, according to {}",
        format_age(status, drops.last_ms),
        drops.counter
    );
    StatusProblem::new(ProblemKind::DatabaseDropping, Severity::Warning, subject, text, remedy)
        .with_phase(ProblemImpactTiming::Past)
}

fn missing_counters_problem(status: &NodeStatus, address: &str, error: &str) -> StatusProblem {
    let text = "carbon's counters are not arriving, so it may be dropping metrics".to_owned();
    let mut remedy = format!(
        "{}. Check 'graphite_web' in the topology, its CARBONLINK_HOSTS, that carbon can write to \
         LOCAL_DATA_DIR, and carbon's MAX_CREATES_PER_MINUTE and CARBON_METRIC_INTERVAL",
        replace_backticks(error),
    );
    if !status.replay_reach.is_zero() {
        let dir = ShellWord::from_path(&status.spool_dir);
        remedy += &format!(". If the graphs have a gap, run `packetboat replay --dir {dir} --from 3h`");
    }
    StatusProblem::new(
        ProblemKind::DatabaseCountersMissing,
        Severity::Warning,
        ProblemSubject::Other(format!("graphite-web {address}")),
        text,
        remedy,
    )
}

/// Whether `gap` is too long to be explained by the outages of the links.
fn has_delivered_during(status: &NodeStatus, gap: CarbonCounterGap) -> bool {
    let mut downtime = Duration::ZERO;
    for outage in status
        .outages
        .iter()
        .map(|view| &view.outage)
        .filter(|outage| outage.state == "down")
    {
        let start = outage.began_ms.max(gap.first_ms);
        let end = outage.ended_ms.unwrap_or(status.now_ms).min(gap.last_ms);
        downtime += end.since(start);
    }

    gap.last_ms.since(gap.first_ms) >= downtime + MAX_REPORT_DELAY
}

fn counter_gap_problem(status: &NodeStatus, address: &str, gap: CarbonCounterGap) -> StatusProblem {
    let text = format!(
        "carbon wrote no counters from {} UTC, so it may have dropped metrics",
        format_time_range(gap.first_ms, gap.last_ms, &format_date(status.now_ms))
    );
    let remedy = match replay_command(status, gap.first_ms - MAX_TIME_IN_CACHE, gap.last_ms) {
        Some(command) => format!("if the graphs have a gap, run {command}"),
        None => format!("check the graphs for that period. {NOTHING_HELD}"),
    };
    let subject = ProblemSubject::Other(format!("graphite-web {address}"));
    StatusProblem::new(ProblemKind::DatabaseCountersMissing, Severity::Warning, subject, text, remedy)
        .with_phase(ProblemImpactTiming::Past)
}

/// The command that resends the deliveries from `first` to `last`. `None` if nothing holds any of them.
fn replay_command(status: &NodeStatus, first: WallTime, last: WallTime) -> Option<String> {
    if status.now_ms.since(last) >= status.replay_reach {
        return None;
    }

    Some(format!(
        "`packetboat replay --dir {} --from {}`",
        ShellWord::from_path(&status.spool_dir),
        format_date_time(first).replace(' ', "T")
    ))
}
