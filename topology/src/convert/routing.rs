//! Turns the steps of a relay into rules and links.
//!
//! A relay may send a metric at each of its steps. An agent applies all rules first. Then one link with a `match` gets the metric, or
//! all links without one do. So some steps have no translation.

use super::expression::{overlap, results};
use super::{ALL, Draft, Place, STOP, Step, Target, list};
use crate::first::scalar;

const SECOND_AGENT: &str = "add a second agent that gets all metrics, and whose rules keep only these";

#[derive(Default)]
struct Routing {
    rules: Vec<String>,
    matching: Vec<(Vec<String>, Target)>,
    /// So many of the matching links have a `keep`, which saves their metrics from later rules.
    kept: usize,
    rest: Vec<Target>,
}

/// The keys `rules` and `forward`. `None` if there is no link.
pub(super) fn write(draft: &mut Draft) -> Option<String> {
    let mut steps = std::mem::take(&mut draft.steps);
    let is_last = |(_, step): &(Place, Step)| matches!(step, Step::Drop(names) | Step::Send { names, skips: STOP, .. } if is_all(names));
    steps.truncate(steps.iter().position(is_last).map_or(usize::MAX, |last| last + 1));
    // The steps after the last link change nothing.
    steps.truncate(steps.iter().rposition(|(_, step)| matches!(step, Step::Send { .. }))? + 1);
    let mut routing = Routing::default();
    for (number, (at, step)) in steps.iter().enumerate() {
        match step {
            Step::Send { names, targets, .. } if is_all(names) => routing.send_all(draft, at, targets),
            Step::Send { names, targets, skips } => {
                routing.send(draft, at, names, targets, steps[number + 1..].get(*skips..).unwrap_or_default());
            }
            _ if !routing.rest.is_empty() => draft.missing(
                at,
                "this applies to only some destinations, and rules apply to all links; give the later destinations to a second agent with this rule",
            ),
            Step::Drop(names) => routing.rule(format!("drop: {}", list(names))),
            Step::Only(names) => {
                routing.rule(format!("keep: {}", list(names)));
                routing.rule(format!("drop: {}", scalar(ALL)));
            }
            Step::Rename(renames) => routing.rename(draft, at, renames),
        }
    }
    if routing.rest.is_empty() {
        // The relay drops what no step sends. After such a rule, the last link needs no `match`.
        routing.rule(format!("drop: {}", scalar(ALL)));
        routing.rest.push(routing.matching.pop()?.1);
    }
    Some(routing.text())
}

fn is_all(names: &[String]) -> bool {
    names.iter().any(|pattern| pattern == ALL)
}

impl Routing {
    fn rule(&mut self, rule: String) {
        let unsaved = self.matching[self.kept..].iter();
        self.rules.extend(unsaved.map(|(names, _)| format!("keep: {}", list(names))));
        self.kept = self.matching.len();
        self.rules.push(rule);
    }

    fn rename(&mut self, draft: &mut Draft, at: &Place, renames: &[(String, String)]) {
        let taken = || self.matching.iter().flat_map(|(names, _)| names);
        if renames.iter().any(|(names, to)| taken().any(|taken| overlap(taken, &results(names, to)))) {
            let text = "a new name may fit an earlier match, and links see only new names; write the `rename` yourself, and check each `match`";
            return draft.missing(at, text);
        }
        for (names, to) in renames {
            let rule = format!("rename: {}, to: {}", scalar(names), scalar(to));
            if draft.allows(at, "the new name", &format!("rules: [{{ {rule} }}]")) {
                self.rule(rule);
            }
        }
    }

    fn send_all(&mut self, draft: &mut Draft, at: &Place, targets: &[Target]) {
        for target in targets {
            if self.rest.iter().any(|other| other.entry == target.entry) {
                continue;
            }
            if target.is_ring && self.rest.iter().any(|other| other.is_ring) {
                let name = &target.name;
                draft.missing(at, format!("`{name}` is a second ring for the same metrics; add a second agent that gets all metrics, and writes to it"));
            } else {
                self.rest.push(target.clone());
            }
        }
    }

    /// The `later` steps get these metrics too.
    fn send(
        &mut self,
        draft: &mut Draft,
        at: &Place,
        names: &[String],
        targets: &[Target],
        later: &[(Place, Step)],
    ) {
        let Some((first, others)) = targets.split_first() else {
            return draft.missing(at, "no destination is left for these names, so they go where all others go; add a link or a `drop` for them");
        };
        let fits = |other: &String| names.iter().any(|names| overlap(names, other));
        let again = || {
            later.iter().filter(|(_, step)| match step {
                Step::Send { names, .. } => names.iter().any(fits),
                Step::Rename(renames) => renames.iter().any(|(names, _)| fits(names)),
                Step::Drop(_) | Step::Only(_) => false,
            })
        };
        let is_copy = !self.rest.is_empty()
            || again().any(|(_, step)| matches!(step, Step::Send { names, .. } if is_all(names)));
        for target in if is_copy { targets } else { others } {
            let name = &target.name;
            draft.missing(
                at,
                format!(
                    "`{name}` gets a copy of {}, and a `match` makes no copies; {SECOND_AGENT}",
                    list(names)
                ),
            );
        }
        if is_copy {
            return;
        }
        for (other, _) in again() {
            draft.missing(other, format!("this does not get the names that also fit {at}, because the first `match` wins; if there are any, {SECOND_AGENT}"));
        }
        self.matching.push((names.to_vec(), first.clone()));
    }

    fn text(&self) -> String {
        let mut text = if self.rules.is_empty() { String::new() } else { "    rules:\n".to_owned() };
        text.extend(self.rules.iter().map(|rule| format!("      - {{ {rule} }}\n")));
        text += "    forward:\n";
        let matching = self.matching.iter().map(|(names, target)| (Some(names), target));
        let mut taken = vec!["subscribers".to_owned()];
        for (names, target) in matching.chain(self.rest.iter().map(|target| (None, target))) {
            text += &format!("      - name: {}\n", scalar(&link_name(&target.name, &mut taken)));
            text.extend(names.map(|names| format!("        match: {}\n", list(names))));
            text += &format!("        {}\n", target.entry);
        }
        text
    }
}

/// A valid name that is not `taken` yet.
fn link_name(proposal: &str, taken: &mut Vec<String>) -> String {
    let fit = proposal.replace(|char: char| !char.is_ascii_alphanumeric() && char != '_', "-");
    let fit: String = fit.trim_matches(['-', '_']).chars().take(56).collect();
    let fit = if fit.is_empty() { "graphite".to_owned() } else { fit };
    let name = (2..).map(|number| format!("{fit}-{number}"));
    let name =
        std::iter::once(fit.clone()).chain(name).find(|name| !taken.contains(name)).unwrap_or_default();
    taken.push(name.clone());
    name
}
