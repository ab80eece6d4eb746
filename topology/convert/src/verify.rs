//! Compares how a relay and a topology route and rename metrics.
//!
//! The installed relay is queried if possible. Otherwise its parsed steps are simulated, which verifies the generated
//! rules and links but not the parsing of the configuration.

mod program;

use std::collections::{BTreeSet, HashMap};
use std::net::SocketAddr;

use topology::Mesh;
use topology::model::{Agent, Database, Link, Pattern, QueueLink, Routes, Ruling, try_rules};

use super::Converted;
use super::condition::Names;
use super::relay::{Relay, Step};
use super::target::address;

/// Number of names per query to the installed relay, to bound its output.
const NAMES_AT_ONCE: usize = 50_000;

/// A metric's receivers, each with the name that it receives. This is a set because Graphite stores duplicates once.
type Places = BTreeSet<(String, String)>;

/// The result of a comparison.
#[derive(Debug, Default)]
pub struct Verified {
    /// A line for each name that the topology treats differently.
    pub differences: Vec<String>,
    /// One line per agent, with the number of names that agree and the source of the relay's results.
    pub summary: Vec<String>,
}

impl Converted {
    /// Compares the relay with `mesh`, for the first word of each line of `names`.
    ///
    /// # Errors
    ///
    /// Fails if `names` is empty, or if a converted agent is missing from `mesh`.
    pub fn verify(&self, mesh: &Mesh, names: &str) -> Result<Verified, String> {
        let names = Vec::from_iter(names.lines().filter_map(|line| line.split_whitespace().next()));
        if names.is_empty() {
            return Err("no metric names to verify; provide one per line".to_owned());
        }
        let mut verified = Verified::default();
        for (name, relay) in &self.agents {
            let agent = mesh.agent(name).map_err(|error| error.to_string())?;
            let (earlier, mut sources) = (verified.differences.len(), BTreeSet::new());
            for names in names.chunks(NAMES_AT_ONCE) {
                let (wanted, source) = self.answers(relay, agent, names);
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
        }
        Ok(verified)
    }

    /// Returns the relay's destinations for each name, and a description of how they were determined.
    fn answers(&self, relay: &Relay, agent: &Agent, names: &[&str]) -> (Vec<Places>, String) {
        let why =
            match relay.program.as_ref().map(|it| (it.name(), it.ask(names, &agent.rules, &self.line_ports)))
            {
                Some((program, Ok(answers))) => return (answers, program.to_owned()),
                Some((program, Err(why))) => format!("{program} failed: {why}"),
                None => "the relay itself was not queried".to_owned(),
            };
        let mut patterns = HashMap::new();
        let answers = names.iter().map(|name| stepped(relay, name, &mut patterns)).collect();
        (answers, format!("Packetboat's simulation of the translated statements; {why}"))
    }
}

/// Simulates the steps of `relay`. `patterns` caches the compiled patterns.
fn stepped<'r>(relay: &'r Relay, name: &str, patterns: &mut HashMap<&'r str, Option<Pattern>>) -> Places {
    let (mut name, mut places) = (name.as_bytes().to_vec(), Places::new());
    for step in &relay.steps {
        let mut fits = |names: &'r Names| {
            let pattern = patterns.entry(names.as_ref()).or_insert_with_key(|text| Pattern::parse(text).ok());
            pattern.as_ref().is_some_and(|pattern| pattern.matches(&name))
        };
        match step {
            Step::Change(_, rules) => {
                if let Ruling::Passed(new) = try_rules(rules, &name).0 {
                    name = new.into_owned();
                }
            }
            Step::Send { when, .. } if !when.all.iter().all(&mut fits) || when.none.iter().any(&mut fits) => {
            }
            Step::Send { targets, stops, .. } => {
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

fn shown(places: &Places, old: &str) -> String {
    let each = places.iter().map(|(to, new)| if new == old { to.clone() } else { format!("{to} as {new}") });
    if places.is_empty() { "dropped".to_owned() } else { Vec::from_iter(each).join(", ") }
}
