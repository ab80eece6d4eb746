//! Turns the steps of a relay into rules and links.
//!
//! Steps before the first destination become agent-level rules. Each target then gets a link, whose rules are the
//! remaining steps from that target's point of view: `keep` where a step sends to it, and `drop` where a step sends
//! elsewhere and stops. Redundant rules are removed, and an equivalent `match` replaces the rules where possible.

use std::collections::HashSet;

use super::condition::{Condition, Names};
use super::relay::{Relay, Step};
use super::target::Target;
use super::{Place, list, quoted};

/// The name prefix of an agent's self-metrics.
const SELF_METRICS: &str = "carbon.packetboat.";
/// Pattern lists longer than this are written one pattern per line.
const LIST_BYTES_MAX: usize = 100;
/// If routes stop and may overlap, each link needs the patterns of all the others. Above this many rules, additional
/// links are cheaper.
const RULES_MAX: usize = 50_000;
static ALWAYS: Condition = Condition { all: Vec::new(), none: Vec::new() };

#[derive(Clone, Copy)]
enum Rule<'r> {
    Change(&'r str),
    Keep(&'r Condition),
    Drop(&'r Condition),
}

struct Link<'r> {
    target: &'r Target,
    matches: Vec<&'r Condition>,
    is_copy: bool,
    rules: Vec<Rule<'r>>,
}

/// Generates the `rules` and `forward` keys.
pub(super) fn text(relay: &Relay) -> String {
    let (common, steps) =
        relay.steps.split_at(relay.steps.iter().take_while(|it| it.targets().is_empty()).count());
    let steps = Vec::from_iter(figures(relay, steps).into_iter().chain(steps.iter().cloned()));
    let common = Vec::from_iter(common.iter().filter_map(|step| rule(step, false)));
    let mut text = rules_text(&common, "    ") + "    forward:\n";
    let mut names = HashSet::from(["subscribers".to_owned()]);
    let mut all = links(&steps, true);
    if all.iter().map(|link| link.rules.len()).sum::<usize>() > RULES_MAX {
        all = links(&steps, false);
    }
    for Link { target, matches, is_copy, rules } in all {
        text += &format!("      - name: {}\n", quoted(&free_name(&target.name, &mut names)));
        text.extend(target.entries.iter().map(|entry| format!("        {entry}\n")));
        if !matches.is_empty() {
            text += &format!("        match: {}\n", patterns(&matches, "        "));
        }
        text.extend(is_copy.then_some("        copy: true\n"));
        text += &rules_text(&rules, "        ");
    }
    text
}

/// Returns a step that routes the agent's self-metrics, unless they already have a route. They go to the destination of
/// the relay's statistics, or else to the first destination.
fn figures(relay: &Relay, steps: &[Step]) -> Option<Step> {
    let own = Condition::from(Names::starting(SELF_METRICS));
    let takes_all =
        |step: &&Step| matches!(step, Step::Send { when, .. } if own.and(when).as_ref() == Some(&own));
    let served = Vec::from_iter(steps.iter().filter(takes_all).flat_map(Step::targets));
    if !served.is_empty() && relay.figures.iter().all(|target| served.contains(&target)) {
        return None;
    }
    let names_carbon =
        |step: &&Step| matches!(step, Step::Send { when, .. } if when.pattern().contains("carbon"));
    let found = steps.iter().filter(names_carbon).chain(steps).map(Step::targets);
    let targets = std::iter::once(&relay.figures[..]).chain(found).find(|it| !it.is_empty())?.to_vec();
    Some(Step::Send { at: Place::default(), when: own, targets, stops: true })
}

/// With `is_sparing`, a target gets as few links as possible.
fn links(steps: &[Step], is_sparing: bool) -> Vec<Link<'_>> {
    let (mut links, count) = first_matches(steps, is_sparing);
    let steps = &steps[count..];
    for (target, sends) in sends(steps) {
        let rules = rules(steps, &sends);
        // A `copy` link would also receive the names claimed by another link's `match`.
        links.push(match only_keeps(&rules).filter(|_| count == 0) {
            Some(matches) => Link { target, matches, is_copy: true, rules: Vec::new() },
            None => Link { target, matches: Vec::new(), is_copy: false, rules },
        });
    }
    // An agent needs one link without a `match`.
    if links.iter().all(|link| !link.matches.is_empty())
        && let Some(last) = links.last_mut()
    {
        last.rules = last.matches.drain(..).map(Rule::Keep).chain([Rule::Drop(&ALWAYS)]).collect();
        last.is_copy = false;
    }
    links
}

/// Converts the leading steps that first-match routing can express. Returns the links and the number of steps
/// converted.
fn first_matches(steps: &[Step], is_sparing: bool) -> (Vec<Link<'_>>, usize) {
    let (mut links, mut places) = (Vec::<Link<'_>>::new(), Vec::new());
    for step in steps {
        let (Step::Send { when, stops: true, .. }, [target]) = (step, step.targets()) else { break };
        let mut place = links.iter().rposition(|link| *link.target == **target).unwrap_or(links.len());
        let mut overtaken = links.iter().skip(place + 1).flat_map(|link| &link.matches);
        let is_too_early = overtaken.any(|other| other.may_meet(when));
        if !when.is_simple() || (is_too_early && is_sparing) {
            break;
        }
        if is_too_early || place == links.len() {
            place = links.len();
            links.push(Link { target, matches: Vec::new(), is_copy: false, rules: Vec::new() });
        }
        links[place].matches.push(when);
        places.push(place);
    }
    // Backtrack where the target of a later step would need a second link.
    for (number, step) in steps.iter().enumerate().rev().filter(|_| is_sparing) {
        let has_target = |link: &Link<'_>| step.targets().iter().any(|target| **target == *link.target);
        while number >= places.len()
            && links.iter().any(has_target)
            && let Some(place) = places.pop()
        {
            links[place].matches.pop();
            links.pop_if(|link| link.matches.is_empty());
        }
    }
    (links, places.len())
}

/// Returns each link's target and the indices of the steps that send to it. A link accepts a metric only once, so a
/// target gets a second link if a metric can reach it under two names, or after a condition that only the final rules
/// of a link can express.
fn sends(steps: &[Step]) -> Vec<(&Target, Vec<usize>)> {
    let (mut links, mut open) = (Vec::<(&Target, Vec<usize>)>::new(), Vec::<usize>::new());
    for (number, step) in steps.iter().enumerate() {
        let Step::Send { when, targets, .. } = step else {
            open.retain(|&link| {
                links[link].1.iter().all(|&it| matches!(steps[it], Step::Send { stops: true, .. }))
            });
            continue;
        };
        for target in targets {
            let link = open.iter().copied().find(|&link| *links[link].0 == **target).unwrap_or(links.len());
            if link == links.len() {
                links.push((target, Vec::new()));
                open.push(link);
            }
            links[link].1.push(number);
            if when.all.len() > 1 {
                open.retain(|&other| other != link);
            }
        }
    }
    links
}

fn rule(step: &Step, is_own: bool) -> Option<Rule<'_>> {
    match step {
        Step::Change(_, keys, _) => Some(Rule::Change(keys)),
        Step::Send { when, .. } if is_own => Some(Rule::Keep(when)),
        Step::Send { when, stops, .. } => stops.then_some(Rule::Drop(when)),
    }
}

/// Returns the rules of the link for these `sends`. The last step sets the default for all remaining names. A rule with
/// the same outcome as the default is kept only if a later rule could treat one of its names differently.
fn rules<'r>(steps: &'r [Step], sends: &[usize]) -> Vec<Rule<'r>> {
    let takes_all = |number: &&usize| matches!(&steps[**number], Step::Send { when, .. } if when.is_always());
    let keeps_rest = sends.iter().find(takes_all).copied();
    let end = keeps_rest.or(sends.last().map(|last| last + 1)).unwrap_or(0);
    let mut rules = Vec::from_iter(keeps_rest.is_none().then_some(Rule::Drop(&ALWAYS)));
    let mut exceptions: Vec<&Condition> = Vec::new();
    for rule in (0..end).rev().filter_map(|it| rule(&steps[it], sends.binary_search(&it).is_ok())) {
        match (rule, keeps_rest) {
            (Rule::Change(_), _) => exceptions = vec![&ALWAYS],
            (Rule::Keep(when), None) | (Rule::Drop(when), Some(_)) => exceptions.push(when),
            (Rule::Keep(when) | Rule::Drop(when), _) if exceptions.iter().any(|it| it.may_meet(when)) => {}
            _ => continue,
        }
        rules.push(rule);
    }
    rules.reverse();
    rules
}

/// Returns the kept conditions if `rules` only keep simple patterns and drop everything else.
fn only_keeps<'r>(rules: &[Rule<'r>]) -> Option<Vec<&'r Condition>> {
    let (_, keeps) =
        rules.split_last().filter(|(last, _)| matches!(last, Rule::Drop(it) if it.is_always()))?;
    keeps
        .iter()
        .map(|rule| if let Rule::Keep(when) = *rule { when.is_simple().then_some(when) } else { None })
        .collect()
}

/// Generates the `rules` key. Adjacent rules with the same action are merged into one entry.
fn rules_text(rules: &[Rule<'_>], indent: &str) -> String {
    let are_alike = |one: &Rule<'_>, other: &Rule<'_>| match (one, other) {
        (Rule::Keep(one), Rule::Keep(other)) | (Rule::Drop(one), Rule::Drop(other)) => {
            one.is_simple() && other.is_simple()
        }
        _ => false,
    };
    let mut entries = Vec::new();
    for run in rules.chunk_by(are_alike) {
        let (action, first) = match run[0] {
            Rule::Keep(when) => ("keep", when),
            Rule::Drop(when) => ("drop", when),
            Rule::Change(keys) => {
                entries.push(keys.to_owned());
                continue;
            }
        };
        entries
            .extend(first.all.iter().skip(1).map(|names| format!("drop: \"**\", unless: {}", list([names]))));
        let all = run.iter().filter_map(|rule| {
            if let Rule::Keep(when) | Rule::Drop(when) = *rule { Some(when) } else { None }
        });
        let patterns = patterns(&Vec::from_iter(all), &format!("{indent}    "));
        entries.push(format!("{action}: {patterns}{}", first.unless()));
    }
    let head = (!rules.is_empty()).then(|| format!("{indent}rules:\n"));
    head.into_iter().chain(entries.iter().map(|entry| format!("{indent}  - {{ {entry} }}\n"))).collect()
}

fn patterns(conditions: &[&Condition], indent: &str) -> String {
    match &Vec::from_iter(conditions.iter().map(|it| quoted(it.pattern())))[..] {
        [only] => only.clone(),
        all if all.concat().len() <= LIST_BYTES_MAX => format!("[{}]", all.join(", ")),
        all => format!("[\n{indent}  {}]", all.join(&format!(",\n{indent}  "))),
    }
}

/// Derives a valid, unique name from `proposal` and adds it to `taken`.
pub(super) fn free_name(proposal: &str, taken: &mut HashSet<String>) -> String {
    let fit = proposal.replace(|char: char| !char.is_ascii_alphanumeric() && char != '_', "-");
    let fit: String = fit.trim_matches(['-', '_']).chars().take(56).collect();
    let fit = if fit.is_empty() { "graphite".to_owned() } else { fit };
    let numbered = (2..).map(|number| format!("{fit}-{number}"));
    std::iter::once(fit.clone()).chain(numbered).find(|name| taken.insert(name.clone())).unwrap_or_default()
}
