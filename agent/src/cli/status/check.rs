//! `packetboat status --check`: a Nagios plugin that reports the most severe problem in its first line and exit code.

use std::fmt::Display;
use std::io::{self, Write};
use std::process::ExitCode;

use status::NodeKind;
use status::problems::{Severity, StatusProblem};
use status::survey::overview::{MeshNodeView, MeshOverview, format_name_list};

use super::node_page::format_seconds;
use crate::cli::escape::EscapedLine;
use crate::cli::wrap;

/// The Nagios plugin states and their exit codes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::Display)]
#[strum(serialize_all = "UPPERCASE")]
pub(in crate::cli) enum NagiosState {
    Ok = 0,
    Warning = 1,
    Critical = 2,
    /// The check itself failed, or the state of a site is unknown.
    Unknown = 3,
}

/// The output of a plugin.
#[derive(Debug)]
pub(in crate::cli) struct NagiosResult {
    state: NagiosState,
    text: String,
}

impl NagiosResult {
    /// Creates a result without performance data.
    pub(in crate::cli) fn new(state: NagiosState, text: impl Display) -> Self {
        Self {
            state,
            text: format!("PACKETBOAT {state} - {}\n", escape_plugin_output(text)),
        }
    }

    /// Creates the result for `target` from its `problems`, which must be sorted most severe first. The problems and
    /// their remedies are listed below the summary line.
    pub(super) fn from_problems<'a>(
        target: &str,
        problems: impl Iterator<Item = &'a StatusProblem>,
        backlog: Option<i64>,
    ) -> Self {
        let (consequences, urgent_problems): (Vec<_>, Vec<_>) = problems
            .filter(|problem| problem.severity != Severity::Info)
            .partition(|problem| problem.caused_by.is_some());
        let (state, summary) = match urgent_problems.first() {
            None => (NagiosState::Ok, "no problems".to_owned()),
            Some(StatusProblem { severity, headline, subject, text, .. }) => {
                let state = if *severity == Severity::Critical {
                    NagiosState::Critical
                } else {
                    NagiosState::Warning
                };
                match headline {
                    Some(headline) => (state, format!("{headline} ({subject}: {text})")),
                    None if subject.to_string() == target => (state, text.clone()),
                    None => (state, format!("{subject}: {text}")),
                }
            }
        };

        // `U` is how a plugin reports an unknown value.
        let backlog = backlog.map_or("U".to_owned(), |lines| lines.to_string());
        let performance_data = format!("problems={};;;0 waiting={backlog};;;0", urgent_problems.len());

        let mut text = format!(
            "PACKETBOAT {state} - {} | {performance_data}\n",
            escape_plugin_output(format_args!("{target}: {summary}"))
        );
        for StatusProblem { subject, text: description, remedy, .. } in urgent_problems {
            text += &escape_plugin_output(format_args!("{subject}: {description}; remedy: {remedy}"));
            text.push('\n');
        }
        for StatusProblem { subject, text: description, .. } in consequences {
            text += &escape_plugin_output(format_args!("consequence: {subject}: {description}"));
            text.push('\n');
        }
        Self { state, text }
    }

    /// Creates the result for a whole mesh. It is OK only if the state of every agent is known.
    pub(super) fn from_overview(
        MeshOverview { mesh, problems, consequences, nodes, .. }: &MeshOverview,
    ) -> Self {
        if problems.is_empty() && nodes.iter().all(|node| !node.has_responded) {
            return Self::new(NagiosState::Unknown, "no node is reachable from this host");
        }

        let agents = nodes.iter().filter(|node| node.kind == NodeKind::Agent);
        let unseen_agents: Vec<_> = agents
            .clone()
            .filter(|agent| agent.is_unobserved())
            .map(|agent| &agent.name)
            .collect();
        if problems.is_empty() && !unseen_agents.is_empty() {
            return Self::new(
                NagiosState::Unknown,
                format_args!(
                    "mesh {mesh}: there is no status, health report or watermark for {}",
                    format_name_list(&unseen_agents)
                ),
            );
        }

        // The total is unknown if the backlog of any agent is unknown.
        let backlog = agents
            .map(backlog_of_site)
            .try_fold(0_i64, |sum, lines| Some(sum.saturating_add(lines?)));
        Self::from_problems(
            &format!("mesh {mesh}"),
            problems.iter().chain(consequences).map(|entry| &entry.problem),
            backlog,
        )
    }

    /// Creates the result for one site. It is OK only if the site's metrics are known to arrive.
    pub(super) fn for_site(overview: &MeshOverview, name: &str) -> Self {
        let agents = overview.nodes.iter().filter(|node| node.kind == NodeKind::Agent);
        let Some(site) = agents.clone().find(|agent| agent.name == name) else {
            let mut names: Vec<_> = agents.map(|agent| agent.name.as_str()).collect();
            names.sort_unstable();
            let text = format!("--site {name}: the topology has no such agent; it has {}", names.join(", "));
            return Self::new(NagiosState::Unknown, text);
        };

        let problems = overview.problems_of_site(name);
        if problems.is_empty() {
            if site.is_unobserved() {
                let text = format!("site {name}: there is no status, health report or watermark");
                return Self::new(NagiosState::Unknown, text);
            }
            if let Some(watermark) = site
                .watermarks
                .first()
                .filter(|watermark| watermark.until_ms.is_none())
            {
                let reason = watermark.waits_for.as_deref().unwrap_or_default();
                return Self::new(
                    NagiosState::Unknown,
                    format!("site {name}: its watermark is unknown: {reason}"),
                );
            }
        }

        let mut result =
            Self::from_problems(&format!("site {name}"), problems.into_iter(), backlog_of_site(site));
        if let Some(seconds) = site.watermarks.first().and_then(|watermark| watermark.behind_seconds) {
            result.text += &format!("complete until {} ago\n", format_seconds(seconds));
        }
        result
    }

    pub(in crate::cli) fn print(&self) -> ExitCode {
        // Nagios reads only the first line for the state, and may run this on a pseudo-terminal.
        let (first_line, details) = self.text.split_once('\n').unwrap_or((&self.text, ""));

        // If standard output is closed, the exit status still reports the state.
        drop(writeln!(io::stdout(), "{first_line}"));
        drop(wrap::stdout().write_all(details.as_bytes()));
        ExitCode::from(self.state as u8)
    }
}

/// Escapes text for plugin output. Nagios treats anything after a `|` as performance data.
fn escape_plugin_output(text: impl Display) -> String {
    EscapedLine(text).to_string().replace('|', "¦")
}

/// The site's backlog figure, or else what waits in its spool.
fn backlog_of_site(site: &MeshNodeView) -> Option<i64> {
    match site.backlog {
        Some(backlog) => Some(backlog.metrics.try_into().unwrap_or(i64::MAX)),
        None => site.stats.waiting_metrics,
    }
}

#[cfg(test)]
mod tests {
    use status::problems::ProblemKind;

    use super::*;

    fn result_for_severities(severities: &[Severity]) -> NagiosResult {
        let problem = |&severity| {
            StatusProblem::new(
                ProblemKind::LinkDown,
                severity,
                "link eu".into(),
                "a|b".to_owned(),
                "fix\nit".to_owned(),
            )
        };
        let problems: Vec<_> = severities.iter().map(problem).collect();
        NagiosResult::from_problems("agent edge", problems.iter(), Some(7))
    }

    #[test]
    fn the_worst_problem_decides() {
        assert_eq!(
            result_for_severities(&[Severity::Info]).text,
            "PACKETBOAT OK - agent edge: no problems | problems=0;;;0 waiting=7;;;0\n"
        );
        assert_eq!(
            result_for_severities(&[Severity::Critical, Severity::Warning]).state,
            NagiosState::Critical
        );
        assert_eq!(
            result_for_severities(&[Severity::Warning, Severity::Info]).text,
            "PACKETBOAT WARNING - agent edge: link eu: a¦b | problems=1;;;0 waiting=7;;;0\nlink eu: a¦b; remedy: fix\\nit\n"
        );
    }
}
