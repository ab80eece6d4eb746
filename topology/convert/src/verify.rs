//! Compares how a relay and a topology route, rename and aggregate metrics.
//!
//! The installed relay is queried if possible. Otherwise its parsed steps are simulated, which verifies the generated
//! rules and links but not the parsing of the configuration.

mod coverage;
mod destination;
mod installed_relay;
mod names;
mod sanitizing;
mod simulation;

use std::collections::BTreeSet;

use topology::model::{Agent, MetricLinkRouter, RoutableLink, RuleOutcome, apply_rules_uncompiled};
use topology::names::escape_for_message;
use topology::text::pluralize;
use topology::{Mesh, Topology};

use super::relay::ParsedRelayConfig;
use super::{RelayConfigLocation, RelayConversion};
use destination::{MetricDestinations, ResultOrigin, destination_on_link, format_destinations};
use simulation::RelaySimulation;

/// Number of names per query to the installed relay, to bound its output.
const MAX_NAMES_PER_QUERY: usize = 50_000;
const MISMATCH_MESSAGE: &str =
    "the topology handles some names differently from the relay; fix it, then verify it with --against FILE";
const WRONG_ROOT_MESSAGE: &str = "no name matches a route, so the paths may start in the wrong directory; run `find \
    . -name '*.wsp'` in Graphite's data directory, or add a name for each route";
const ALL_DROPPED_MESSAGE: &str =
    "nothing was verified because the relay drops all these names; list the names as the senders write them";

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

        let allowed_chars = sanitizing::special_chars_in_stored_names(input, &names);
        let mut is_any_routed = false;
        for (agent_name, relay) in &self.agents {
            let relay = &sanitizing::with_allowed_chars(relay, &allowed_chars);
            if !allowed_chars.is_empty() && !relay.clean_rules().is_empty() {
                report.notes.push(sanitizing::describe_allowed_chars(&allowed_chars));
            }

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
            let (relay_results, source) = match self.query_installed_relay(relay, chunk) {
                Ok(response) => response,
                Err(reason) => {
                    if let Some(location) = &self.first_routing_difference {
                        report.failure = Some(cannot_simulate_message(location, &reason));
                    }
                    let mut simulation = RelaySimulation::new(relay);
                    let results = chunk.iter().map(|name| simulation.destinations(name)).collect();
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
        names: &[&str],
    ) -> Result<(Vec<MetricDestinations>, String), String> {
        let program = relay
            .installed_relay
            .as_ref()
            .ok_or("the relay itself was not queried")?;
        let mut results = program
            .query_destinations(names, relay.clean_rules(), &self.plaintext_addresses)
            .map_err(|reason| format!("{} failed: {reason}", program.name()))?;

        let mut simulation = RelaySimulation::new(relay);
        for (name, destinations) in names.iter().zip(&mut results) {
            simulation.route_reported_results(name, destinations);
        }
        Ok((results, program.name().to_owned()))
    }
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
            let mut send = |name: &[u8], origin: Option<&ResultOrigin>| {
                for (index, final_name) in routes.links_for_name(name) {
                    destinations.insert(destination_on_link(&agent.forward[index], &final_name, origin));
                }
            };

            let mut is_forwarded = true;
            for aggregate in &agent.aggregates {
                for (function, output_name) in aggregate.output_series(&new_name, &agent.rules) {
                    is_forwarded &= aggregate.forwards_input(&new_name, &output_name);
                    send(&output_name, Some(&ResultOrigin::new(function, aggregate)));
                }
            }
            if is_forwarded {
                send(&new_name, None);
            }
        }
        results.push(destinations);
    }
    results
}

fn cannot_simulate_message(location: &RelayConfigLocation, reason: &str) -> String {
    let fix = "rewrite that statement, or run this where the relay can be queried";
    format!("the topology is not verified because Packetboat cannot simulate {location}, and {reason}; {fix}")
}
