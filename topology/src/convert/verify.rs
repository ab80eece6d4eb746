//! Compares where a relay and a topology send names, and under which new names.
//!
//! The installed relay answers if it can. Otherwise its steps are taken one by one. That checks the rules and links, but not the
//! way in which the configuration was read.

mod program;

use std::collections::{BTreeSet, HashMap};
use std::net::SocketAddr;

use super::Converted;
use super::condition::Names;
use super::relay::{Relay, Step};
use super::target::address;
use crate::Mesh;
use crate::model::{Agent, Database, Link, Pattern, QueueLink, Routes, Ruling, try_rules, untagged};
pub(super) use program::Program;

/// A program answers for so many names at a time, which bounds its output.
const NAMES_AT_ONCE: usize = 50_000;

/// The receivers of a metric, each with the name that it gets. Graphite keeps a point once, however often it comes.
type Places = BTreeSet<(String, String)>;

/// The result of a comparison.
#[derive(Debug, Default)]
pub struct Verified {
    /// A line for each name that the topology treats differently.
    pub differences: Vec<String>,
    /// A line for each agent, which says how many names agree, and who has answered for the relay.
    pub summary: Vec<String>,
}

impl Converted {
    /// Compares the relay with `mesh`, for the first word of each line of `names`.
    ///
    /// # Errors
    ///
    /// There is no name, or `mesh` lacks an agent of the conversion.
    pub fn verify(&self, mesh: &Mesh, names: &str) -> Result<Verified, String> {
        let names = Vec::from_iter(names.lines().filter_map(|line| line.split_whitespace().next()));
        if names.is_empty() {
            return Err("there are no names to verify; write one on each line".to_owned());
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

    /// The places at the relay, and who says so.
    fn answers(&self, relay: &Relay, agent: &Agent, names: &[&str]) -> (Vec<Places>, String) {
        let why =
            match relay.program.as_ref().map(|it| (it.name(), it.ask(names, &agent.rules, &self.line_ports)))
            {
                Some((program, Ok(answers))) => return (answers, program.to_owned()),
                Some((program, Err(why))) => format!("{program} gave no answer: {why}"),
                None => "the relay itself was not asked".to_owned(),
            };
        let mut patterns = HashMap::new();
        let answers = names.iter().map(|name| stepped(relay, name, &mut patterns)).collect();
        (answers, format!("the translated statements, as Packetboat reads them; {why}"))
    }
}

/// Takes the steps of `relay`. It remembers the compiled `patterns`.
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

/// The places of each name at the `agent`.
fn routed(agent: &Agent, names: &[&str]) -> Vec<Places> {
    let links = agent.forward.iter().enumerate();
    let routes = Routes::new(&Vec::from_iter(links.map(|(link, it)| QueueLink {
        link,
        takes: it.takes.clone(),
        ring: it.ring.clone(),
    })));
    let places = |name: &&str| {
        let Ruling::Passed(name) = try_rules(&agent.rules, name.as_bytes()).0 else { return Places::new() };
        routes
            .links_for(&name, untagged)
            .iter()
            .map(|(link, name)| end_of(&agent.forward[*link], name))
            .collect()
    };
    names.iter().map(places).collect()
}

/// The place of a metric on this `link`, while all its receivers work.
fn end_of(link: &Link, name: &[u8]) -> (String, String) {
    let receiver = match link.upstream.database() {
        Some(Database::Graphite(it)) => {
            it.endpoints[it.spread.first_choice(name, it.endpoints.len())].to_string()
        }
        _ => link.name.clone(),
    };
    place(&receiver, &String::from_utf8_lossy(name))
}

/// Gives each address one spelling.
fn place(receiver: &str, name: &str) -> (String, String) {
    let receiver =
        if receiver.contains(':') { address(receiver).to_lowercase() } else { receiver.to_owned() };
    (receiver.parse::<SocketAddr>().map_or(receiver, |it| it.to_string()), name.to_owned())
}

fn shown(places: &Places, old: &str) -> String {
    let each = places.iter().map(|(to, new)| if new == old { to.clone() } else { format!("{to} as {new}") });
    if places.is_empty() { "dropped".to_owned() } else { Vec::from_iter(each).join(", ") }
}
