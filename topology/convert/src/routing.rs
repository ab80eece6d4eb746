//! Turns the steps of a relay into rules and links.
//!
//! Steps before the first destination become agent-level rules. Each target then gets a link, whose rules are the
//! remaining steps from that target's point of view: `keep` where a step sends to it, and `drop` where a step sends
//! elsewhere and stops. Redundant rules are removed, and an equivalent `match` replaces the rules where possible.

use std::collections::HashSet;

use topology::text::quote_yaml;

use super::aggregation::{AgentStages, PrefixedResultRoute};
use super::condition::{NameCondition, NameConditionPattern};
use super::format_yaml_list;
use super::relay::{ParsedRelayConfig, RelayRoutingStep};
use super::target::RelayTarget;

/// The name prefix of an agent's self-metrics.
const SELF_METRICS_PREFIX: &str = "carbon.packetboat.";
/// Pattern lists longer than this are written one pattern per line.
const MAX_INLINE_LIST_BYTES: usize = 100;
/// If routes stop and may overlap, each link needs the patterns of all the others. Above this many rules, additional
/// links are cheaper.
const MAX_LINK_RULES: usize = 50_000;
/// Generated names are truncated to this length, before a number is appended.
const MAX_BASE_NAME_CHARS: usize = 56;

static ALWAYS_TRUE: NameCondition = NameCondition { required: Vec::new(), excluded: Vec::new() };

#[derive(Clone, Copy)]
enum GeneratedRule<'r> {
    Rename(&'r str),
    Keep(&'r NameCondition),
    Drop(&'r NameCondition),
}

impl<'r> GeneratedRule<'r> {
    fn condition(&self) -> Option<&'r NameCondition> {
        match *self {
            Self::Keep(condition) | Self::Drop(condition) => Some(condition),
            Self::Rename(_) => None,
        }
    }
}

struct GeneratedLink<'r> {
    target: &'r RelayTarget,
    matches: Vec<&'r NameCondition>,
    is_copy: bool,
    rules: Vec<GeneratedRule<'r>>,
}

/// The cost to minimize if several steps send to the same target.
#[derive(Clone, Copy, PartialEq)]
enum RelayConversionTradeoff {
    /// Give each target as few links as possible, even if they need long lists of rules.
    FewLinks,
    /// Use `match` where possible, even if a target then needs several links.
    FewRules,
}

/// The steps that one link implements.
struct RelayStepsForLink<'r> {
    target: &'r RelayTarget,
    /// The indices of the steps that send to the target, in ascending order.
    step_indices: Vec<usize>,
    /// Whether later steps may use this link too.
    is_reusable: bool,
}

/// Generates the `rules`, `aggregates` and `forward` keys.
pub(super) fn format_rules_and_links(relay: &ParsedRelayConfig, stages: &AgentStages) -> String {
    let agent_rules: Vec<_> = stages
        .agent_steps
        .iter()
        .filter_map(|step| rule_for_step(step, false))
        .collect();

    let mut link_steps = stages.link_steps.clone();
    if let Some(step) = agent_self_metrics_step(relay, &link_steps) {
        link_steps.insert(0, step);
    }

    let mut planned_links = build_links(&link_steps, RelayConversionTradeoff::FewLinks);
    let rule_count: usize = planned_links.iter().map(|link| link.rules.len()).sum();
    if rule_count > MAX_LINK_RULES {
        planned_links = build_links(&link_steps, RelayConversionTradeoff::FewRules);
    }

    add_result_links(&mut planned_links, &stages.result_routes);

    let mut text = format_rules(&agent_rules, "    ") + &stages.format_aggregates() + "    forward:\n";
    let mut used_names = HashSet::from(["subscribers".to_owned()]);
    for GeneratedLink { target, matches, is_copy, rules } in planned_links {
        let name = reserve_unique_name(&target.name, &mut used_names);
        text += &format!("      - name: {}\n", quote_yaml(&name));
        for entry in &target.yaml_entries {
            text += &format!("        {entry}\n");
        }
        if !matches.is_empty() {
            text += &format!("        match: {}\n", format_patterns(&matches, "        "));
        }
        if is_copy {
            text += "        copy: true\n";
        }
        text += &format_rules(&rules, "        ");
    }
    text
}

/// Adds the links for results with a prefix, and keeps those results from the other `links`.
fn add_result_links<'r>(links: &mut Vec<GeneratedLink<'r>>, routes: &'r [PrefixedResultRoute]) {
    for link in links.iter_mut() {
        for route in routes.iter().rev() {
            if link.matches.is_empty() || link.matches.iter().any(|names| names.may_overlap(&route.condition))
            {
                link.rules.insert(0, GeneratedRule::Drop(&route.condition));
            }
        }
    }

    for route in routes {
        for RelayStepsForLink { target, step_indices, .. } in group_steps_by_link(&route.steps) {
            let mut rules = vec![GeneratedRule::Rename(&route.rename_keys)];
            rules.extend(build_link_rules(&route.steps, &step_indices));
            links.push(GeneratedLink {
                target,
                matches: vec![&route.condition],
                is_copy: true,
                rules,
            });
        }
    }
}

/// Returns a step that routes the agent's self-metrics, unless they already have a route. They go to the destination of
/// the relay's statistics, or else to the first destination.
fn agent_self_metrics_step(
    relay: &ParsedRelayConfig,
    steps: &[RelayRoutingStep],
) -> Option<RelayRoutingStep> {
    let self_metrics = NameCondition::from(NameConditionPattern::from_prefix(SELF_METRICS_PREFIX));

    let mut current_targets = Vec::new();
    for step in steps {
        let RelayRoutingStep::Send { condition, targets, .. } = step else {
            continue;
        };
        let matches_all_self_metrics = self_metrics.intersect(condition).as_ref() == Some(&self_metrics);
        if matches_all_self_metrics {
            current_targets.extend(targets);
        }
    }
    if !current_targets.is_empty()
        && relay
            .self_metrics_targets
            .iter()
            .all(|target| current_targets.contains(&target))
    {
        return None;
    }

    let targets = if relay.self_metrics_targets.is_empty() {
        // Prefer the route of carbon's own metrics.
        let carbon_steps = steps.iter().filter(|step| match step {
            RelayRoutingStep::Send { condition, .. } => condition.first_pattern().contains("carbon"),
            RelayRoutingStep::Rename(..) | RelayRoutingStep::Aggregate(..) => false,
        });
        carbon_steps
            .chain(steps)
            .chain(&relay.steps)
            .map(RelayRoutingStep::targets)
            .find(|targets| !targets.is_empty())?
            .to_vec()
    } else {
        relay.self_metrics_targets.clone()
    };
    Some(RelayRoutingStep::final_send(self_metrics, targets))
}

/// Converts `steps` to links.
fn build_links(steps: &[RelayRoutingStep], goal: RelayConversionTradeoff) -> Vec<GeneratedLink<'_>> {
    let (mut links, converted_count) = build_first_match_links(steps, goal);
    let remaining_steps = &steps[converted_count..];

    // A `copy` link would also receive the names claimed by another link's `match`.
    let can_use_copy = converted_count == 0;
    for RelayStepsForLink { target, step_indices, .. } in group_steps_by_link(remaining_steps) {
        let rules = build_link_rules(remaining_steps, &step_indices);
        if can_use_copy && let Some(matches) = equivalent_match_conditions(&rules) {
            links.push(GeneratedLink { target, matches, is_copy: true, rules: Vec::new() });
        } else {
            links.push(GeneratedLink { target, matches: Vec::new(), is_copy: false, rules });
        }
    }

    // An agent needs one link without a `match`.
    if links.iter().all(|link| !link.matches.is_empty())
        && let Some(last) = links.last_mut()
    {
        last.rules = last.matches.drain(..).map(GeneratedRule::Keep).collect();
        last.rules.push(GeneratedRule::Drop(&ALWAYS_TRUE));
        last.is_copy = false;
    }
    links
}

/// Converts the leading steps that first-match routing can express. Returns the links and the number of steps
/// converted.
fn build_first_match_links(
    steps: &[RelayRoutingStep],
    goal: RelayConversionTradeoff,
) -> (Vec<GeneratedLink<'_>>, usize) {
    let mut links: Vec<GeneratedLink<'_>> = Vec::new();
    // The link index of each converted step.
    let mut step_links = Vec::new();

    for step in steps {
        let RelayRoutingStep::Send { condition, targets, stops: true, .. } = step else {
            break;
        };
        let [target] = targets.as_slice() else { break };
        if !condition.is_single_pattern() {
            break;
        }

        // Adding the pattern to an existing link gives it priority over the patterns of all later links.
        let existing_link = links.iter().rposition(|link| *link.target == **target);
        let overlaps_later_link = existing_link.is_some_and(|index| {
            links[index + 1..]
                .iter()
                .flat_map(|link| &link.matches)
                .any(|other| other.may_overlap(condition))
        });
        let link_index = match existing_link {
            Some(index) if !overlaps_later_link => index,
            Some(_) if goal == RelayConversionTradeoff::FewLinks => break,
            _ => {
                links.push(GeneratedLink {
                    target,
                    matches: Vec::new(),
                    is_copy: false,
                    rules: Vec::new(),
                });
                links.len() - 1
            }
        };

        links[link_index].matches.push(condition);
        step_links.push(link_index);
    }

    if goal == RelayConversionTradeoff::FewLinks {
        // Backtrack where the target of a later step would need a second link.
        for (step_index, step) in steps.iter().enumerate().rev() {
            let has_target =
                |link: &GeneratedLink<'_>| step.targets().iter().any(|target| **target == *link.target);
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
fn group_steps_by_link(steps: &[RelayRoutingStep]) -> Vec<RelayStepsForLink<'_>> {
    let step_stops = |&index: &usize| matches!(steps[index], RelayRoutingStep::Send { stops: true, .. });

    let mut links: Vec<RelayStepsForLink<'_>> = Vec::new();
    for (step_index, step) in steps.iter().enumerate() {
        let RelayRoutingStep::Send { condition, targets, .. } = step else {
            // After this rename, a metric that was sent without stopping can return under another name.
            for link in &mut links {
                link.is_reusable = link.is_reusable && link.step_indices.iter().all(step_stops);
            }
            continue;
        };

        let is_reusable = condition.required.len() <= 1;
        for target in targets {
            match links
                .iter_mut()
                .find(|link| link.is_reusable && *link.target == **target)
            {
                Some(link) => {
                    link.step_indices.push(step_index);
                    link.is_reusable = is_reusable;
                }
                None => links.push(RelayStepsForLink { target, step_indices: vec![step_index], is_reusable }),
            }
        }
    }
    links
}

/// Returns the rule that represents `step` in a link, or `None` if the step does not affect that link.
fn rule_for_step(step: &RelayRoutingStep, sends_to_link: bool) -> Option<GeneratedRule<'_>> {
    match step {
        RelayRoutingStep::Rename(_, keys, _) => Some(GeneratedRule::Rename(keys)),
        RelayRoutingStep::Send { condition, .. } if sends_to_link => Some(GeneratedRule::Keep(condition)),
        RelayRoutingStep::Send { condition, stops: true, .. } => Some(GeneratedRule::Drop(condition)),
        RelayRoutingStep::Send { stops: false, .. } | RelayRoutingStep::Aggregate(..) => None,
    }
}

/// Returns the rules of the link that the steps at `step_indices` send to. The last step sets the default for all
/// remaining names. A rule with the same outcome as the default is kept only if a later rule could treat one of its
/// names differently.
fn build_link_rules<'r>(steps: &'r [RelayRoutingStep], step_indices: &[usize]) -> Vec<GeneratedRule<'r>> {
    let catch_all = step_indices.iter().find(
        |&&index| matches!(&steps[index], RelayRoutingStep::Send { condition, .. } if condition.is_always_true()),
    );
    let keeps_by_default = catch_all.is_some();
    let end = match catch_all {
        Some(&index) => index,
        None => step_indices.last().map_or(0, |last| last + 1),
    };

    // The rules are built from last to first.
    let mut rules = Vec::new();
    if !keeps_by_default {
        rules.push(GeneratedRule::Drop(&ALWAYS_TRUE));
    }

    // The names that a later rule treats differently from the default.
    let mut exceptions: Vec<&NameCondition> = Vec::new();
    for (index, step) in steps[..end].iter().enumerate().rev() {
        let sends_to_link = step_indices.binary_search(&index).is_ok();
        let Some(rule) = rule_for_step(step, sends_to_link) else {
            continue;
        };

        match rule {
            GeneratedRule::Rename(_) => exceptions = vec![&ALWAYS_TRUE],
            GeneratedRule::Keep(condition) if !keeps_by_default => exceptions.push(condition),
            GeneratedRule::Drop(condition) if keeps_by_default => exceptions.push(condition),
            GeneratedRule::Keep(condition) | GeneratedRule::Drop(condition) => {
                let is_redundant = !exceptions.iter().any(|exception| exception.may_overlap(condition));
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
fn equivalent_match_conditions<'r>(rules: &[GeneratedRule<'r>]) -> Option<Vec<&'r NameCondition>> {
    let [earlier_rules @ .., GeneratedRule::Drop(last_condition)] = rules else {
        return None;
    };
    if !last_condition.is_always_true() {
        return None;
    }

    let mut conditions = Vec::new();
    for rule in earlier_rules {
        match *rule {
            GeneratedRule::Keep(condition) if condition.is_single_pattern() => conditions.push(condition),
            _ => return None,
        }
    }
    Some(conditions)
}

/// Generates the `rules` key. Adjacent rules with the same action are merged into one entry.
fn format_rules(rules: &[GeneratedRule<'_>], indent: &str) -> String {
    if rules.is_empty() {
        return String::new();
    }

    let mut entries = Vec::new();
    for run in rules.chunk_by(can_merge_rules) {
        let (action, first) = match run[0] {
            GeneratedRule::Keep(condition) => ("keep", condition),
            GeneratedRule::Drop(condition) => ("drop", condition),
            GeneratedRule::Rename(keys) => {
                entries.push(keys.to_owned());
                continue;
            }
        };

        // A rule can require only one pattern, so first drop the names that miss any other required pattern.
        for pattern in first.required.iter().skip(1) {
            entries.push(format!("drop: \"**\", unless: {}", format_yaml_list([pattern])));
        }

        let conditions: Vec<_> = run.iter().filter_map(GeneratedRule::condition).collect();
        let patterns = format_patterns(&conditions, &format!("{indent}    "));
        entries.push(format!("{action}: {patterns}{}", first.format_unless_key()));
    }

    let mut text = format!("{indent}rules:\n");
    for entry in entries {
        text += &format!("{indent}  - {{ {entry} }}\n");
    }
    text
}

fn can_merge_rules(one: &GeneratedRule<'_>, other: &GeneratedRule<'_>) -> bool {
    match (one, other) {
        (GeneratedRule::Keep(one), GeneratedRule::Keep(other))
        | (GeneratedRule::Drop(one), GeneratedRule::Drop(other)) => {
            one.is_single_pattern() && other.is_single_pattern()
        }
        _ => false,
    }
}

fn format_patterns(conditions: &[&NameCondition], indent: &str) -> String {
    let patterns: Vec<_> = conditions
        .iter()
        .map(|condition| quote_yaml(condition.first_pattern()))
        .collect();

    if let [pattern] = patterns.as_slice() {
        pattern.clone()
    } else if patterns.concat().len() <= MAX_INLINE_LIST_BYTES {
        format!("[{}]", patterns.join(", "))
    } else {
        format!("[\n{indent}  {}]", patterns.join(&format!(",\n{indent}  ")))
    }
}

/// Derives a valid, unique name from `proposal` and adds it to `used_names`.
pub(super) fn reserve_unique_name(proposal: &str, used_names: &mut HashSet<String>) -> String {
    let valid_chars = proposal.replace(|char: char| !char.is_ascii_alphanumeric() && char != '_', "-");
    let mut base: String = valid_chars
        .trim_matches(['-', '_'])
        .chars()
        .take(MAX_BASE_NAME_CHARS)
        .collect();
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
