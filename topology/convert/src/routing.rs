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
/// Generated names are truncated to this length, before a number is appended.
const MAX_BASE_NAME_CHARS: usize = 56;

static ALWAYS: Condition = Condition { all: Vec::new(), none: Vec::new() };

#[derive(Clone, Copy)]
enum Rule<'r> {
    Change(&'r str),
    Keep(&'r Condition),
    Drop(&'r Condition),
}

impl<'r> Rule<'r> {
    fn condition(&self) -> Option<&'r Condition> {
        match *self {
            Self::Keep(condition) | Self::Drop(condition) => Some(condition),
            Self::Change(_) => None,
        }
    }
}

struct Link<'r> {
    target: &'r Target,
    matches: Vec<&'r Condition>,
    is_copy: bool,
    rules: Vec<Rule<'r>>,
}

/// The steps that one link implements.
struct LinkSteps<'r> {
    target: &'r Target,
    /// The indices of the steps that send to the target, in ascending order.
    step_indices: Vec<usize>,
    /// Whether later steps may use this link too.
    is_reusable: bool,
}

/// Generates the `rules` and `forward` keys.
pub(super) fn text(relay: &Relay) -> String {
    let agent_step_count = relay.steps.iter().take_while(|step| step.targets().is_empty()).count();
    let (agent_steps, link_steps) = relay.steps.split_at(agent_step_count);
    let agent_rules: Vec<_> = agent_steps.iter().filter_map(|step| rule(step, false)).collect();

    let mut link_steps = link_steps.to_vec();
    if let Some(step) = figures(relay, &link_steps) {
        link_steps.insert(0, step);
    }

    let mut planned_links = links(&link_steps, true);
    let rule_count: usize = planned_links.iter().map(|link| link.rules.len()).sum();
    if rule_count > RULES_MAX {
        planned_links = links(&link_steps, false);
    }

    let mut text = rules_text(&agent_rules, "    ") + "    forward:\n";
    let mut used_names = HashSet::from(["subscribers".to_owned()]);
    for Link { target, matches, is_copy, rules } in planned_links {
        let name = free_name(&target.name, &mut used_names);
        text += &format!("      - name: {}\n", quoted(&name));
        for entry in &target.entries {
            text += &format!("        {entry}\n");
        }
        if !matches.is_empty() {
            text += &format!("        match: {}\n", patterns(&matches, "        "));
        }
        if is_copy {
            text += "        copy: true\n";
        }
        text += &rules_text(&rules, "        ");
    }
    text
}

/// Returns a step that routes the agent's self-metrics, unless they already have a route. They go to the destination of
/// the relay's statistics, or else to the first destination.
fn figures(relay: &Relay, steps: &[Step]) -> Option<Step> {
    let self_metrics = Condition::from(Names::starting(SELF_METRICS));

    let mut current_targets = Vec::new();
    for step in steps {
        let Step::Send { when: condition, targets, .. } = step else { continue };
        let matches_all_self_metrics = self_metrics.and(condition).as_ref() == Some(&self_metrics);
        if matches_all_self_metrics {
            current_targets.extend(targets);
        }
    }
    if !current_targets.is_empty() && relay.figures.iter().all(|target| current_targets.contains(&target)) {
        return None;
    }

    let targets = if relay.figures.is_empty() {
        // Prefer the route of carbon's own metrics.
        let carbon_steps = steps.iter().filter(|step| match step {
            Step::Send { when: condition, .. } => condition.pattern().contains("carbon"),
            Step::Change(..) => false,
        });
        carbon_steps.chain(steps).map(Step::targets).find(|targets| !targets.is_empty())?.to_vec()
    } else {
        relay.figures.clone()
    };
    Some(Step::Send { at: Place::default(), when: self_metrics, targets, stops: true })
}

/// Converts `steps` to links. With `minimize_links`, a target gets as few links as possible.
fn links(steps: &[Step], minimize_links: bool) -> Vec<Link<'_>> {
    let (mut links, converted_count) = first_matches(steps, minimize_links);
    let remaining_steps = &steps[converted_count..];

    // A `copy` link would also receive the names claimed by another link's `match`.
    let can_use_copy = converted_count == 0;
    for LinkSteps { target, step_indices, .. } in sends(remaining_steps) {
        let rules = rules(remaining_steps, &step_indices);
        if can_use_copy && let Some(matches) = only_keeps(&rules) {
            links.push(Link { target, matches, is_copy: true, rules: Vec::new() });
        } else {
            links.push(Link { target, matches: Vec::new(), is_copy: false, rules });
        }
    }

    // An agent needs one link without a `match`.
    if links.iter().all(|link| !link.matches.is_empty())
        && let Some(last) = links.last_mut()
    {
        last.rules = last.matches.drain(..).map(Rule::Keep).collect();
        last.rules.push(Rule::Drop(&ALWAYS));
        last.is_copy = false;
    }
    links
}

/// Converts the leading steps that first-match routing can express. Returns the links and the number of steps
/// converted.
fn first_matches(steps: &[Step], minimize_links: bool) -> (Vec<Link<'_>>, usize) {
    let mut links: Vec<Link<'_>> = Vec::new();
    // The link index of each converted step.
    let mut step_links = Vec::new();

    for step in steps {
        let Step::Send { when: condition, targets, stops: true, .. } = step else { break };
        let [target] = targets.as_slice() else { break };
        if !condition.is_simple() {
            break;
        }

        // Adding the pattern to an existing link gives it priority over the patterns of all later links.
        let existing_link = links.iter().rposition(|link| *link.target == **target);
        let overlaps_later_link = existing_link.is_some_and(|index| {
            links[index + 1..].iter().flat_map(|link| &link.matches).any(|other| other.may_meet(condition))
        });
        let link_index = match existing_link {
            Some(index) if !overlaps_later_link => index,
            Some(_) if minimize_links => break,
            _ => {
                links.push(Link { target, matches: Vec::new(), is_copy: false, rules: Vec::new() });
                links.len() - 1
            }
        };

        links[link_index].matches.push(condition);
        step_links.push(link_index);
    }

    if minimize_links {
        // Backtrack where the target of a later step would need a second link.
        for (step_index, step) in steps.iter().enumerate().rev() {
            let has_target = |link: &Link<'_>| step.targets().iter().any(|target| **target == *link.target);
            while step_index >= step_links.len() && links.iter().any(has_target) {
                let Some(link_index) = step_links.pop() else { break };
                links[link_index].matches.pop();
                links.pop_if(|link| link.matches.is_empty());
            }
        }
    }

    (links, step_links.len())
}

/// Returns each link's target and the indices of the steps that send to it. A link accepts a metric only once, so a
/// target gets a second link if a metric can reach it under two names, or after a condition that only the final rules
/// of a link can express.
fn sends(steps: &[Step]) -> Vec<LinkSteps<'_>> {
    let step_stops = |&index: &usize| matches!(steps[index], Step::Send { stops: true, .. });

    let mut links: Vec<LinkSteps<'_>> = Vec::new();
    for (step_index, step) in steps.iter().enumerate() {
        let Step::Send { when: condition, targets, .. } = step else {
            // After this rename, a metric that was sent without stopping can return under another name.
            for link in &mut links {
                link.is_reusable = link.is_reusable && link.step_indices.iter().all(step_stops);
            }
            continue;
        };

        let is_reusable = condition.all.len() <= 1;
        for target in targets {
            match links.iter_mut().find(|link| link.is_reusable && *link.target == **target) {
                Some(link) => {
                    link.step_indices.push(step_index);
                    link.is_reusable = is_reusable;
                }
                None => links.push(LinkSteps { target, step_indices: vec![step_index], is_reusable }),
            }
        }
    }
    links
}

/// Returns the rule that represents `step` in a link, or `None` if the step does not affect that link.
fn rule(step: &Step, sends_to_link: bool) -> Option<Rule<'_>> {
    match step {
        Step::Change(_, keys, _) => Some(Rule::Change(keys)),
        Step::Send { when: condition, .. } if sends_to_link => Some(Rule::Keep(condition)),
        Step::Send { when: condition, stops: true, .. } => Some(Rule::Drop(condition)),
        Step::Send { stops: false, .. } => None,
    }
}

/// Returns the rules of the link that the steps at `step_indices` send to. The last step sets the default for all
/// remaining names. A rule with the same outcome as the default is kept only if a later rule could treat one of its
/// names differently.
fn rules<'r>(steps: &'r [Step], step_indices: &[usize]) -> Vec<Rule<'r>> {
    let catch_all = step_indices
        .iter()
        .find(|&&index| matches!(&steps[index], Step::Send { when: condition, .. } if condition.is_always()));
    let keeps_by_default = catch_all.is_some();
    let end = match catch_all {
        Some(&index) => index,
        None => step_indices.last().map_or(0, |last| last + 1),
    };

    // The rules are built from last to first.
    let mut rules = Vec::new();
    if !keeps_by_default {
        rules.push(Rule::Drop(&ALWAYS));
    }

    // The names that a later rule treats differently from the default.
    let mut exceptions: Vec<&Condition> = Vec::new();
    for (index, step) in steps[..end].iter().enumerate().rev() {
        let sends_to_link = step_indices.binary_search(&index).is_ok();
        let Some(rule) = rule(step, sends_to_link) else { continue };

        match rule {
            Rule::Change(_) => exceptions = vec![&ALWAYS],
            Rule::Keep(condition) if !keeps_by_default => exceptions.push(condition),
            Rule::Drop(condition) if keeps_by_default => exceptions.push(condition),
            Rule::Keep(condition) | Rule::Drop(condition) => {
                let is_redundant = !exceptions.iter().any(|exception| exception.may_meet(condition));
                if is_redundant {
                    continue;
                }
            }
        }
        rules.push(rule);
    }

    rules.reverse();
    rules
}

/// Returns the kept conditions if `rules` only keep simple patterns and drop everything else.
fn only_keeps<'r>(rules: &[Rule<'r>]) -> Option<Vec<&'r Condition>> {
    let [earlier_rules @ .., Rule::Drop(last_condition)] = rules else { return None };
    if !last_condition.is_always() {
        return None;
    }

    let mut conditions = Vec::new();
    for rule in earlier_rules {
        match *rule {
            Rule::Keep(condition) if condition.is_simple() => conditions.push(condition),
            _ => return None,
        }
    }
    Some(conditions)
}

/// Generates the `rules` key. Adjacent rules with the same action are merged into one entry.
fn rules_text(rules: &[Rule<'_>], indent: &str) -> String {
    if rules.is_empty() {
        return String::new();
    }

    let mut entries = Vec::new();
    for run in rules.chunk_by(can_merge_rules) {
        let (action, first) = match run[0] {
            Rule::Keep(condition) => ("keep", condition),
            Rule::Drop(condition) => ("drop", condition),
            Rule::Change(keys) => {
                entries.push(keys.to_owned());
                continue;
            }
        };

        // A rule can require only one pattern, so first drop the names that miss any other required pattern.
        for pattern in first.all.iter().skip(1) {
            entries.push(format!("drop: \"**\", unless: {}", list([pattern])));
        }

        let conditions: Vec<_> = run.iter().filter_map(Rule::condition).collect();
        let patterns = patterns(&conditions, &format!("{indent}    "));
        entries.push(format!("{action}: {patterns}{}", first.unless()));
    }

    let mut text = format!("{indent}rules:\n");
    for entry in entries {
        text += &format!("{indent}  - {{ {entry} }}\n");
    }
    text
}

fn can_merge_rules(one: &Rule<'_>, other: &Rule<'_>) -> bool {
    match (one, other) {
        (Rule::Keep(one), Rule::Keep(other)) | (Rule::Drop(one), Rule::Drop(other)) => {
            one.is_simple() && other.is_simple()
        }
        _ => false,
    }
}

fn patterns(conditions: &[&Condition], indent: &str) -> String {
    let patterns: Vec<_> = conditions.iter().map(|condition| quoted(condition.pattern())).collect();

    if let [pattern] = patterns.as_slice() {
        pattern.clone()
    } else if patterns.concat().len() <= LIST_BYTES_MAX {
        format!("[{}]", patterns.join(", "))
    } else {
        format!("[\n{indent}  {}]", patterns.join(&format!(",\n{indent}  ")))
    }
}

/// Derives a valid, unique name from `proposal` and adds it to `used_names`.
pub(super) fn free_name(proposal: &str, used_names: &mut HashSet<String>) -> String {
    let valid_chars = proposal.replace(|char: char| !char.is_ascii_alphanumeric() && char != '_', "-");
    let mut base: String = valid_chars.trim_matches(['-', '_']).chars().take(MAX_BASE_NAME_CHARS).collect();
    if base.is_empty() {
        base = "graphite".to_owned();
    }

    let mut name = base.clone();
    let mut number = 2;
    while used_names.contains(&name) {
        name = format!("{base}-{number}");
        number += 1;
    }

    used_names.insert(name.clone());
    name
}
