//! Compares how a relay and a topology route and rename metrics.
//!
//! The installed relay is queried if possible. Otherwise its parsed steps are simulated, which verifies the generated
//! rules and links but not the parsing of the configuration.

mod coverage;
mod names;
mod program;

use std::collections::{BTreeSet, HashMap};
use std::net::SocketAddr;

use topology::model::{Agent, Database, Link, Pattern, QueueLink, Routes, Ruling, try_rules};
use topology::names::plain;
use topology::{Mesh, Topology};

use super::condition::Names;
use super::relay::{Relay, Step};
use super::target::address;
use super::{Converted, Place};

/// Number of names per query to the installed relay, to bound its output.
const NAMES_AT_ONCE: usize = 50_000;
const DIFFERENT: &str =
    "the topology handles some names differently from the relay; fix it, then verify it with --against FILE";
const WRONG_ROOT: &str = "no name matches a route, so the paths may start in the wrong directory; run \
    `find . -name '*.wsp'` in Graphite's data directory, or add a name for each route";
const ALL_DROPPED: &str =
    "nothing was verified because the relay drops all these names; list the names as the senders write them";

/// A metric's receivers, each with the name that it receives. This is a set because Graphite stores duplicates once.
type Places = BTreeSet<(String, String)>;

/// The result of a comparison.
#[derive(Debug, Default)]
pub struct Verified {
    /// A line for each name that the topology treats differently.
    pub differences: Vec<String>,
    /// One line per agent, with the number of names that agree and the source of the relay's results.
    pub summary: Vec<String>,
    /// A line about the names that were read, and a line for each rule that no name exercised.
    pub notes: Vec<String>,
    /// The reason why the topology is not verified, with a remedy. `None` on success.
    pub failure: Option<String>,
}

impl Converted {
    /// Compares the relay with `mesh`, for a list of names, metric lines or Whisper files.
    ///
    /// # Errors
    ///
    /// Fails if `names` is empty or in an unknown format, or if a converted agent is missing from `mesh`.
    pub fn verify(&self, mesh: &Mesh, names: &str) -> Result<Verified, String> {
        let has_paths = names.contains(".wsp");
        let names = names::read(names)?;
        let names = Vec::from_iter(names.iter().map(String::as_str));
        let generated = self.text.as_deref().and_then(|text| Topology::parse(text).ok());
        let (mut verified, mut is_any_routed) = (Verified::default(), false);
        verified.notes.push(format!("read {} names, such as `{}`", names.len(), plain(names[0])));
        for (name, relay) in &self.agents {
            let agent = mesh.agent(name).map_err(|error| error.to_string())?;
            let (earlier, mut sources) = (verified.differences.len(), BTreeSet::new());
            for names in names.chunks(NAMES_AT_ONCE) {
                let (wanted, source) = self.ask(relay, agent, names).unwrap_or_else(|why| {
                    verified.failure = self.misrouted.as_ref().map(|at| not_simulated(at, &why));
                    let mut patterns = HashMap::new();
                    let answers =
                        names.iter().map(|name| stepped(relay, name, &mut patterns, drop)).collect();
                    (answers, format!("Packetboat's simulation of the translated statements; {why}"))
                });
                is_any_routed |= wanted.iter().any(|places| !places.is_empty());
                sources.insert(source);
                for ((metric, wanted), found) in names.iter().zip(wanted).zip(routed(agent, names)) {
                    if wanted != found {
                        let [wanted, found] = [wanted, found].map(|places| shown(&places, metric));
                        verified.differences.push(format!("{metric}\trelay: {wanted}\t{name}: {found}"));
                    }
                }
            }
            let (all, source) = (names.len(), Vec::from_iter(sources).join(" and "));
            let same = all - (verified.differences.len() - earlier);
            verified.summary.push(format!(
                "{name}: {same} of {all} names have the same destinations and new names as with {source}"
            ));
            let unused = coverage::unused_steps(relay, &names);
            if has_paths && coverage::misses_all_routes(relay, &unused) {
                verified.failure.get_or_insert(WRONG_ROOT.to_owned());
            }
            verified.notes.extend(coverage::of_relay(relay, unused));
            if let Some(generated) = generated.as_ref().and_then(|mesh| mesh.agent(name).ok()) {
                verified.notes.extend(coverage::of_edits(agent, generated, &names));
            }
        }
        // Agents that replace the same relay have the same steps.
        let mut seen = BTreeSet::new();
        verified.notes.retain(|note| seen.insert(note.clone()));
        if !verified.differences.is_empty() {
            verified.failure.get_or_insert(DIFFERENT.to_owned());
        } else if !is_any_routed {
            verified.failure.get_or_insert(ALL_DROPPED.to_owned());
        }
        Ok(verified)
    }

    /// Returns the installed relay's destinations for each name and the relay's name, or the reason why it cannot.
    fn ask(&self, relay: &Relay, agent: &Agent, names: &[&str]) -> Result<(Vec<Places>, String), String> {
        let program = relay.program.as_ref().ok_or("the relay itself was not queried")?;
        match program.ask(names, &agent.rules, &self.line_ports) {
            Ok(answers) => Ok((answers, program.name().to_owned())),
            Err(why) => Err(format!("{} failed: {why}", program.name())),
        }
    }
}

/// Simulates the steps of `relay`, and calls `applied` with the index of each step that applies. `patterns` caches the
/// compiled patterns.
fn stepped<'r>(
    relay: &'r Relay,
    name: &str,
    patterns: &mut HashMap<&'r str, Option<Pattern>>,
    mut applied: impl FnMut(usize),
) -> Places {
    let (mut name, mut places) = (name.as_bytes().to_vec(), Places::new());
    for (number, step) in relay.steps.iter().enumerate() {
        let mut fits = |names: &'r Names| {
            let pattern = patterns.entry(names.as_ref()).or_insert_with_key(|text| Pattern::parse(text).ok());
            pattern.as_ref().is_some_and(|pattern| pattern.matches(&name))
        };
        match step {
            Step::Change(_, _, rules) => {
                if rules.iter().any(|rule| rule.takes(&name)) {
                    applied(number);
                }
                if let Ruling::Passed(new) = try_rules(rules, &name).0 {
                    name = new.into_owned();
                }
            }
            Step::Send { when, .. } if !when.all.iter().all(&mut fits) || when.none.iter().any(&mut fits) => {
            }
            Step::Send { targets, stops, .. } => {
                applied(number);
                let keeps = |link: &&Link| {
                    link.ring.as_ref().is_none_or(|it| it.ring.shards_of(&name) >> it.shard & 1 == 1)
                };
                places.extend(
                    targets.iter().flat_map(|it| &it.links).filter(keeps).map(|link| end_of(link, &name)),
                );
                if *stops {
                    break;
                }
            }
        }
    }
    places
}

/// Returns the destinations to which `agent` routes each name.
fn routed(agent: &Agent, names: &[&str]) -> Vec<Places> {
    let links = agent.forward.iter().enumerate();
    let routes = Routes::new(&Vec::from_iter(links.map(|(link, it)| QueueLink {
        link,
        takes: it.takes.clone(),
        ring: it.ring.clone(),
    })));
    let places = |name: &&str| {
        let Ruling::Passed(name) = try_rules(&agent.rules, name.as_bytes()).0 else { return Places::new() };
        routes.links_for(&name).iter().map(|(link, name)| end_of(&agent.forward[*link], name)).collect()
    };
    names.iter().map(places).collect()
}

/// Returns a metric's destination on `link`, assuming that all receivers are up.
fn end_of(link: &Link, name: &[u8]) -> (String, String) {
    let receiver = match link.upstream.database() {
        Some(Database::Graphite(it)) => {
            it.endpoints[it.spread.first_choice(name, it.endpoints.len())].to_string()
        }
        _ => link.name.clone(),
    };
    place(&receiver, &String::from_utf8_lossy(name))
}

/// Normalizes the receiver address for comparison.
fn place(receiver: &str, name: &str) -> (String, String) {
    let receiver =
        if receiver.contains(':') { address(receiver).to_lowercase() } else { receiver.to_owned() };
    (receiver.parse::<SocketAddr>().map_or(receiver, |it| it.to_string()), name.to_owned())
}

fn not_simulated(at: &Place, why: &str) -> String {
    let fix = "rewrite that statement, or run this where the relay can be queried";
    format!("the topology is not verified because Packetboat cannot simulate {at}, and {why}; {fix}")
}

fn shown(places: &Places, old: &str) -> String {
    let each = places.iter().map(|(to, new)| if new == old { to.clone() } else { format!("{to} as {new}") });
    if places.is_empty() { "dropped".to_owned() } else { Vec::from_iter(each).join(", ") }
}
