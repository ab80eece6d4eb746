//! Compares how a relay and a topology route and rename metrics.
//!
//! The installed relay is queried if possible. Otherwise its parsed steps are simulated, which verifies the generated
//! rules and links but not the parsing of the configuration.

mod coverage;
mod installed_relay;
mod names;

use std::collections::{BTreeSet, HashMap};
use std::net::SocketAddr;

use topology::model::{
    Agent, DatabaseUpstream, Link, MetricLinkRouter, NamePattern, RoutableLink, RuleOutcome,
    apply_rules_uncompiled,
};
use topology::names::escape_for_message;
use topology::text::pluralize;
use topology::{Mesh, Topology};

use super::condition::{NameCondition, NameConditionPattern};
use super::relay::{ParsedRelayConfig, RelayRoutingStep};
use super::target::shard_address;
use super::{RelayConfigLocation, RelayConversion};

/// Number of names per query to the installed relay, to bound its output.
const MAX_NAMES_PER_QUERY: usize = 50_000;
const MISMATCH_MESSAGE: &str =
    "the topology handles some names differently from the relay; fix it, then verify it with --against FILE";
const WRONG_ROOT_MESSAGE: &str = "no name matches a route, so the paths may start in the wrong directory; run `find \
    . -name '*.wsp'` in Graphite's data directory, or add a name for each route";
const ALL_DROPPED_MESSAGE: &str =
    "nothing was verified because the relay drops all these names; list the names as the senders write them";

/// All destinations of a metric. This is a set because Graphite stores duplicates once.
type MetricDestinations = BTreeSet<MetricDestination>;

/// A server that receives a metric, and the name under which it arrives there.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct MetricDestination {
    receiver: String,
    new_name: String,
}

/// The result of a comparison.
#[derive(Debug, Default)]
pub struct RelayComparisonReport {
    /// A line for each name that the topology treats differently.
    pub differences: Vec<String>,
    /// One line per agent, with the number of names that agree and the source of the relay's results.
    pub summary: Vec<String>,
    /// A line about the names that were read, and a line for each rule that no name exercised.
    pub notes: Vec<String>,
    /// The reason why the topology is not verified, with a remedy. `None` on success.
    pub failure: Option<String>,
}

impl RelayConversion {
    /// Compares the relay with `mesh`, for a list of names, metric lines or Whisper files.
    ///
    /// # Errors
    ///
    /// Fails if `input` is empty or in an unknown format, or if a converted agent is missing from `mesh`.
    pub fn compare_with_mesh(&self, mesh: &Mesh, input: &str) -> Result<RelayComparisonReport, String> {
        let has_paths = input.contains(".wsp");
        let names = names::parse_name_list(input)?;
        let names: Vec<&str> = names.iter().map(String::as_str).collect();
        let generated_mesh = self
            .topology_yaml
            .as_deref()
            .and_then(|text| Topology::parse(text).ok());

        let mut report = RelayComparisonReport::default();
        report.notes.push(format!(
            "read {} {}, such as `{}`",
            names.len(),
            pluralize(names.len(), "name", "names"),
            escape_for_message(names[0])
        ));

        let mut is_any_routed = false;
        for (agent_name, relay) in &self.agents {
            let agent = mesh.agent(agent_name).map_err(|error| error.to_string())?;
            is_any_routed |= self.add_comparison_to_report(relay, agent, &names, &mut report);

            let unused_steps = coverage::find_unused_steps(relay, &names);
            if has_paths && coverage::misses_all_routes(relay, &unused_steps) {
                report.failure.get_or_insert(WRONG_ROOT_MESSAGE.to_owned());
            }
            report
                .notes
                .extend(coverage::describe_unused_steps(relay, unused_steps));

            if let Some(generated_mesh) = &generated_mesh
                && let Ok(generated_agent) = generated_mesh.agent(agent_name)
            {
                report
                    .notes
                    .extend(coverage::describe_unused_added_patterns(agent, generated_agent, &names));
            }
        }

        // Agents that replace the same relay have the same steps.
        let mut unique_notes = BTreeSet::new();
        report.notes.retain(|note| unique_notes.insert(note.clone()));

        if !report.differences.is_empty() {
            report.failure.get_or_insert(MISMATCH_MESSAGE.to_owned());
        } else if !is_any_routed {
            report.failure.get_or_insert(ALL_DROPPED_MESSAGE.to_owned());
        }
        Ok(report)
    }

    /// Adds the differences between `relay` and `agent`, and a summary, to `report`. Returns whether the relay routes
    /// any of the `names`.
    fn add_comparison_to_report(
        &self,
        relay: &ParsedRelayConfig,
        agent: &Agent,
        names: &[&str],
        report: &mut RelayComparisonReport,
    ) -> bool {
        let agent_name = &agent.name;
        let mut is_any_routed = false;
        let mut equal_count = 0_usize;
        let mut sources = BTreeSet::new();

        for chunk in names.chunks(MAX_NAMES_PER_QUERY) {
            let (relay_results, source) = match self.query_installed_relay(relay, agent, chunk) {
                Ok(response) => response,
                Err(reason) => {
                    if let Some(location) = &self.first_routing_difference {
                        report.failure = Some(cannot_simulate_message(location, &reason));
                    }
                    let mut patterns = PatternCache::default();
                    let results = chunk
                        .iter()
                        .map(|name| simulate_relay(relay, name, &mut patterns, |_| {}))
                        .collect();
                    (results, format!("Packetboat's simulation of the translated statements; {reason}"))
                }
            };
            is_any_routed |= relay_results.iter().any(|destinations| !destinations.is_empty());
            sources.insert(source);

            let agent_results = destinations_per_name(agent, chunk);
            for ((name, expected), actual) in chunk.iter().zip(relay_results).zip(agent_results) {
                if expected == actual {
                    equal_count += 1;
                } else {
                    let expected = format_destinations(&expected, name);
                    let actual = format_destinations(&actual, name);
                    report
                        .differences
                        .push(format!("{name}\trelay: {expected}\t{agent_name}: {actual}"));
                }
            }
        }

        let total = names.len();
        let sources = sources.into_iter().collect::<Vec<_>>().join(" and ");
        report.summary.push(format!(
            "{agent_name}: {equal_count} of {total} names have the same destinations and new names as with \
             {sources}"
        ));
        is_any_routed
    }

    /// Returns the installed relay's destinations for each name and the relay's name, or the reason why it cannot.
    fn query_installed_relay(
        &self,
        relay: &ParsedRelayConfig,
        agent: &Agent,
        names: &[&str],
    ) -> Result<(Vec<MetricDestinations>, String), String> {
        let program = relay
            .installed_relay
            .as_ref()
            .ok_or("the relay itself was not queried")?;
        match program.query_destinations(names, &agent.rules, &self.plaintext_addresses) {
            Ok(results) => Ok((results, program.name().to_owned())),
            Err(reason) => Err(format!("{} failed: {reason}", program.name())),
        }
    }
}

/// The compiled patterns of a relay, keyed by their text. An invalid pattern is `None`, and matches nothing.
#[derive(Default)]
struct PatternCache<'r>(HashMap<&'r str, Option<NamePattern>>);

impl<'r> PatternCache<'r> {
    fn matches_condition(&mut self, condition: &'r NameCondition, name: &[u8]) -> bool {
        condition
            .required
            .iter()
            .all(|pattern| self.matches_pattern(pattern, name))
            && !condition
                .excluded
                .iter()
                .any(|pattern| self.matches_pattern(pattern, name))
    }

    fn matches_pattern(&mut self, pattern: &'r NameConditionPattern, name: &[u8]) -> bool {
        let matcher = self
            .0
            .entry(pattern.as_ref())
            .or_insert_with_key(|text| NamePattern::parse(text).ok());
        matcher.as_ref().is_some_and(|matcher| matcher.matches(name))
    }
}

/// Simulates the steps of `relay`, and calls `on_applied` with the index of each step that applies.
fn simulate_relay<'r>(
    relay: &'r ParsedRelayConfig,
    name: &str,
    patterns: &mut PatternCache<'r>,
    mut on_applied: impl FnMut(usize),
) -> MetricDestinations {
    let mut name = name.as_bytes().to_vec();
    let mut destinations = MetricDestinations::new();

    for (index, step) in relay.steps.iter().enumerate() {
        match step {
            RelayRoutingStep::Rename(_, _, rules) => {
                if rules.iter().any(|rule| rule.applies_to(&name)) {
                    on_applied(index);
                }
                if let (RuleOutcome::Passed(new_name), _) = apply_rules_uncompiled(rules, &name) {
                    name = new_name.into_owned();
                }
            }
            RelayRoutingStep::Send { condition, targets, stops, .. } => {
                if !patterns.matches_condition(condition, &name) {
                    continue;
                }

                on_applied(index);
                for link in targets.iter().flat_map(|target| &target.links) {
                    if hashes_to_link(&name, link) {
                        destinations.insert(destination_on_link(link, &name));
                    }
                }
                if *stops {
                    break;
                }
            }
        }
    }
    destinations
}

/// Whether `name` belongs to the shard of `link`. A link without a ring receives every name.
fn hashes_to_link(name: &[u8], link: &Link) -> bool {
    let Some(ring_shard) = &link.ring else { return true };
    ring_shard.ring.shards_for_name(name) & (1 << ring_shard.shard) != 0
}

/// Returns the destinations to which `agent` routes each name.
fn destinations_per_name(agent: &Agent, names: &[&str]) -> Vec<MetricDestinations> {
    let mut links = Vec::new();
    for (index, link) in agent.forward.iter().enumerate() {
        links.push(RoutableLink { index, filter: link.filter.clone(), ring: link.ring.clone() });
    }
    let routes = MetricLinkRouter::new(&links);

    let mut results = Vec::new();
    for name in names {
        let mut destinations = MetricDestinations::new();
        if let (RuleOutcome::Passed(new_name), _) = apply_rules_uncompiled(&agent.rules, name.as_bytes()) {
            for (index, final_name) in routes.links_for_name(&new_name) {
                destinations.insert(destination_on_link(&agent.forward[index], &final_name));
            }
        }
        results.push(destinations);
    }
    results
}

/// Returns a metric's destination on `link`, assuming that all receivers are up.
fn destination_on_link(link: &Link, name: &[u8]) -> MetricDestination {
    let receiver = match link.upstream.database() {
        Some(DatabaseUpstream::Graphite(graphite)) => {
            let index = graphite
                .spread
                .preferred_endpoint_index(name, graphite.endpoints.len());
            graphite.endpoints[index].to_string()
        }
        _ => link.name.clone(),
    };
    normalize_destination(&receiver, &String::from_utf8_lossy(name))
}

/// Normalizes the receiver address for comparison.
fn normalize_destination(receiver: &str, name: &str) -> MetricDestination {
    let mut receiver = if receiver.contains(':') {
        shard_address(receiver).to_lowercase()
    } else {
        receiver.to_owned()
    };
    if let Ok(socket) = receiver.parse::<SocketAddr>() {
        receiver = socket.to_string();
    }
    MetricDestination { receiver, new_name: name.to_owned() }
}

fn cannot_simulate_message(location: &RelayConfigLocation, reason: &str) -> String {
    let fix = "rewrite that statement, or run this where the relay can be queried";
    format!("the topology is not verified because Packetboat cannot simulate {location}, and {reason}; {fix}")
}

fn format_destinations(destinations: &MetricDestinations, old_name: &str) -> String {
    if destinations.is_empty() {
        return "dropped".to_owned();
    }

    let mut entries = Vec::new();
    for MetricDestination { receiver, new_name } in destinations {
        if new_name == old_name {
            entries.push(receiver.clone());
        } else {
            entries.push(format!("{receiver} as {new_name}"));
        }
    }
    entries.join(", ")
}
