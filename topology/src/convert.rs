//! Translates the configuration of a Graphite relay into a topology.
//!
//! One reader for each program (`c_relay`, `carbon`, `ng`) fills the model in `relay`: listeners, and the steps for a metric. A step
//! has a `condition`, which `expression` translates, and sends to a `target`. `routing` turns the steps into rules and links, and
//! `agents` writes the file. Each of them leaves a [`Note`] wherever the topology does something else than the relay. `verify`
//! compares the two for a list of names.

mod agents;
mod c_relay;
mod carbon;
mod condition;
mod expression;
mod ng;
mod relay;
mod routing;
mod target;
mod verify;

use std::collections::HashMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::{fmt, io};

use crate::Topology;
use crate::model::Agent;
use crate::text::{BYTE_ORDER_MARK, is_invisible};
use relay::Relay;
use target::Target;
pub use verify::Verified;

/// The machine of the relay.
pub trait Host {
    /// The text of a file.
    fn read(&self, file: &Path) -> io::Result<String>;
    /// The names in a folder. There are none if it cannot be read.
    fn list(&self, folder: &Path) -> Vec<String>;
    /// The addresses of a host name. There are none if it is unknown.
    fn addresses(&self, name: &str) -> Vec<IpAddr>;
}

/// The settings that a topology needs and the configuration of a relay lacks.
#[derive(Debug, Clone, Copy)]
pub struct Choices<'a> {
    /// The name of the mesh.
    pub mesh: &'a str,
    /// The name of the agent.
    pub agent: &'a str,
    /// The directory of its spool.
    pub spool_dir: &'a Path,
}

/// A translated configuration.
#[derive(Debug)]
pub struct Converted {
    /// The program whose configuration it was.
    pub relay: &'static str,
    /// The topology, which is valid. `None` if no destination could be translated.
    pub text: Option<String>,
    /// All differences, in the order of the files.
    pub notes: Vec<Note>,
    /// The names of the agents, each with the relay that it replaces.
    agents: Vec<(String, Relay)>,
    line_ports: HashMap<String, String>,
}

/// A difference between the relay and the topology.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Note {
    at: Place,
    /// Whether the topology lacks a part of the configuration. Otherwise it has the part, and the operator should check it.
    pub is_missing: bool,
    text: String,
}

impl fmt::Display for Note {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = if self.is_missing { "not translated" } else { "check" };
        write!(f, "{}: {kind}: {}", self.at, self.text.replace(is_invisible, " "))
    }
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Place {
    file: PathBuf,
    line: usize,
}

impl Place {
    fn new(file: &Path, line: usize) -> Self {
        Self { file: file.to_owned(), line }
    }
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.file.to_string_lossy().replace(is_invisible, " "), self.line)
    }
}

/// A conversion under way.
#[derive(Debug, Default)]
struct Draft {
    notes: Vec<Note>,
    /// By their entries, so that equal destinations are one target.
    targets: HashMap<String, Rc<Target>>,
    /// Each `HOST:PORT` that takes pickles, with the one that stands for it.
    line_ports: HashMap<String, String>,
    /// The ports that other programs of the host have.
    taken_ports: Vec<u16>,
}

/// Translates `file`. It finds out whose configuration that is.
///
/// # Errors
///
/// Says where the text is no configuration of a relay, or which file cannot be read.
pub fn convert(file: &Path, host: &dyn Host, choices: Choices<'_>) -> Result<Converted, String> {
    let text = host.read(file).map_err(|cause| format!("cannot read {}: {cause}", file.display()))?;
    let text = text.strip_prefix(BYTE_ORDER_MARK).unwrap_or(&text);
    let lines =
        || text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with(['#', ';']));
    let has = |starts: &[&str]| {
        lines().any(|line| starts.iter().any(|start| line.to_lowercase().starts_with(start)))
    };
    let first_word = lines().next().and_then(|line| line.split([' ', '\t', ';', '"', '#']).next());
    let mut draft = Draft::default();
    let (relay, relays) = if first_word.is_some_and(|word| c_relay::STATEMENTS.contains(&word)) {
        ("carbon-c-relay", c_relay::read(&mut draft, file, text, host)?)
    } else if has(&["[[route]]", "[init]", "listen_addr", "pickle_addr"]) {
        ("carbon-relay-ng", vec![ng::read(&mut draft, file, text, host)?])
    } else if has(&["[relay]", "[relay:", "destinations"]) {
        ("carbon-relay", carbon::read(&mut draft, file, text, host)?)
    } else {
        let fix = "name a carbon.conf with [relay], a relay-rules.conf, or the configuration of carbon-c-relay or carbon-relay-ng";
        return Err(format!("{} configures no relay; {fix}", file.display()));
    };
    let agents = agents::for_relays(&mut draft, relays, choices.agent);
    if agents.is_empty() && draft.notes.iter().all(|note| !note.is_missing) {
        draft
            .check(&Place::new(file, 1), "this relay sends no metric to any destination; name its main file");
    }
    draft.notes.sort();
    draft.notes.dedup();
    let text = (!agents.is_empty()).then(|| agents::text(&agents, relay, &draft.notes, choices));
    if let Some(Err(faults)) = text.as_deref().map(Topology::parse) {
        let reasons = faults.faults().iter().map(|it| format!("\n  {}: {}; {}", it.path, it.message, it.fix));
        return Err(format!("no agent can do what {} says:{}", file.display(), String::from_iter(reasons)));
    }
    Ok(Converted { relay, text, notes: draft.notes, agents, line_ports: draft.line_ports })
}

impl Draft {
    fn missing(&mut self, at: &Place, text: impl Into<String>) {
        self.notes.push(Note { at: at.clone(), is_missing: true, text: text.into() });
    }

    fn check(&mut self, at: &Place, text: impl Into<String>) {
        self.notes.push(Note { at: at.clone(), is_missing: false, text: text.into() });
    }

    /// An agent with these `keys`. If there can be none, a note has the faults.
    fn trial(&mut self, at: &Place, what: &str, keys: &str) -> Option<Agent> {
        let text = format!("mesh: m\nagents:\n  a: {{ listen: {{ unix: /a }}, {keys} }}");
        let mesh = Topology::parse(&text).map_err(|faults| {
            for fault in faults.faults() {
                let key = fault.path.rsplit('.').next().unwrap_or_default();
                self.missing(at, format!("{what}: {key} {}; {}", fault.message, fault.fix));
            }
        });
        mesh.ok()?.agents.pop()
    }

    /// Takes the first port that is free, in steps of 10.
    fn free_port(&mut self, first: u16) -> u16 {
        let port = (first..=u16::MAX).step_by(10).find(|port| !self.taken_ports.contains(port));
        self.taken_ports.extend(port);
        port.unwrap_or(first)
    }
}

/// A value that every YAML parser reads as this text.
fn quoted(text: &str) -> String {
    let is_flag = ["y", "n", "yes", "no", "on", "off"].iter().any(|word| word.eq_ignore_ascii_case(text));
    if is_flag || (text.contains('\\') && !text.contains(is_invisible)) {
        return format!("'{}'", text.replace('\'', "''"));
    }
    let visible = |char: char| match is_invisible(char) {
        true => format!("\\U{:08x}", u32::from(char)),
        false => char.to_string(),
    };
    crate::first::scalar(text).chars().map(visible).collect()
}

fn list(texts: impl IntoIterator<Item = impl AsRef<str>>) -> String {
    format!("[{}]", Vec::from_iter(texts.into_iter().map(|text| quoted(text.as_ref()))).join(", "))
}

#[cfg(test)]
mod tests;
