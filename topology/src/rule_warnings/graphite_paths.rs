//! Follows the tags that a rule adds through the mesh, to find out whether Graphite receives them.

use std::collections::{HashMap, HashSet};

use crate::model::{
    AgentOrConsumer, DatabaseUpstream, Link, Mesh, MeshGraph, NamePattern, NodeSettingsRef, Rule, RuleAction,
    canonical_queue_name,
};

/// The owner of a list of rules.
#[derive(Clone, Copy)]
pub(super) struct RuleLocation<'m> {
    pub(super) node: AgentOrConsumer<'m>,
    /// `None` for the rules of the node itself.
    pub(super) link: Option<&'m Link>,
}

/// The hops and the rules of a mesh.
pub(super) struct GraphitePathFinder<'m> {
    nodes: HashMap<&'m str, NodeSettingsRef<'m>>,
    graph: MeshGraph<'m>,
}

impl<'m> GraphitePathFinder<'m> {
    pub(super) fn new(mesh: &'m Mesh) -> Self {
        Self {
            nodes: mesh.nodes().map(|node| (node.name, node)).collect(),
            graph: MeshGraph::from_mesh(mesh),
        }
    }

    /// Whether the rules of one `entry` add tags to untagged series, and some path to Graphite keeps them.
    pub(super) fn do_new_tags_reach_graphite(
        &self,
        entry: &[Rule],
        later_rules: &'m [Rule],
        start: RuleLocation<'m>,
    ) -> bool {
        let new_tags = added_tag_names(&entry[0]);
        if new_tags.is_empty() || entry.iter().all(|rule| rule.pattern.example_name().contains(';')) {
            return false;
        }

        let mut visited = HashSet::new();
        let mut stack = vec![(start, later_rules, new_tags)];
        while let Some((location, rules, mut tags)) = stack.pop() {
            remove_discarded_tags(entry, rules, &mut tags);
            if tags.is_empty() {
                continue;
            }

            let mut next_nodes = Vec::new();
            let mut database = None;
            match (location.link, location.node) {
                (Some(link), _) => {
                    database = link.upstream.database();
                    next_nodes = self.receivers(link);
                }
                (None, AgentOrConsumer::Consumer(consumer)) => database = Some(&consumer.database),
                (None, AgentOrConsumer::Agent(agent)) => {
                    for subscription in self.graph.subscriptions_at(&agent.name) {
                        next_nodes.push(subscription.reader);
                    }
                    for link in possible_links(entry, &agent.forward) {
                        stack.push((
                            RuleLocation { link: Some(link), ..location },
                            &link.filter.rules,
                            tags.clone(),
                        ));
                    }
                }
            }
            if matches!(database, Some(DatabaseUpstream::Graphite(_))) {
                return true;
            }

            for node in next_nodes.into_iter().filter_map(|name| self.nodes.get(name)) {
                if visited.insert(node.name) {
                    stack.push((
                        RuleLocation { node: node.definition, link: None },
                        node.rules,
                        tags.clone(),
                    ));
                }
            }
        }
        false
    }

    /// The nodes that get the metrics of `link`, directly or through a broker.
    fn receivers(&self, link: &'m Link) -> Vec<&'m str> {
        if !link.upstream.is_broker() {
            return link.to.iter().map(String::as_str).collect();
        }

        let mut receivers = Vec::new();
        for subscription in link.to.iter().flat_map(|broker| self.graph.subscriptions_at(broker)) {
            // A topic or an exchange may deliver to any queue.
            let queue = canonical_queue_name(subscription.queue);
            let mut destinations = link
                .queues
                .iter()
                .map(|mapping| canonical_queue_name(&mapping.destination));
            if destinations.any(|destination| destination == queue || !destination.starts_with("/queue/")) {
                receivers.push(subscription.reader);
            }
        }
        receivers
    }
}

fn added_tag_names(rule: &Rule) -> Vec<&str> {
    let tags: Vec<&str> = match &rule.action {
        RuleAction::Tag(edits) => edits.new_tags().iter().map(String::as_str).collect(),
        RuleAction::Rename(template) => template.as_str().split(';').skip(1).collect(),
        _ => Vec::new(),
    };
    tags.into_iter().filter_map(|tag| tag.split('=').next()).collect()
}

/// Removes the `tags` that `rules` drop or untag for all series of `entry`.
fn remove_discarded_tags(entry: &[Rule], rules: &[Rule], tags: &mut Vec<&str>) {
    for rule in rules {
        let applies_to_all =
            || rule.unless.is_empty() && covers_entry(std::slice::from_ref(&rule.pattern), entry);
        match &rule.action {
            RuleAction::Keep => return,
            RuleAction::Drop if applies_to_all() => tags.clear(),
            RuleAction::Tag(edits) if edits.new_tags().is_empty() && applies_to_all() => {
                tags.retain(|tag| !edits.replaces_label(tag.as_bytes()));
            }
            _ => {}
        }
    }
}

/// The links that may receive series of `entry`. A `match` that takes them all leaves nothing for the default links.
fn possible_links<'m>(entry: &[Rule], links: &'m [Link]) -> impl Iterator<Item = &'m Link> + use<'m> {
    let are_all_taken = links
        .iter()
        .any(|link| !link.filter.is_copy && covers_entry(&link.filter.patterns, entry));
    links
        .iter()
        .filter(move |link| !are_all_taken || link.filter.is_copy || !link.filter.patterns.is_empty())
}

/// Whether `patterns` are known to match every name that `entry` produces.
fn covers_entry(patterns: &[NamePattern], entry: &[Rule]) -> bool {
    let is_listed =
        |rule: &Rule| matches!(rule.action, RuleAction::Tag(_)) && patterns.contains(&rule.pattern);
    patterns.iter().any(NamePattern::matches_all) || entry.iter().all(is_listed)
}
