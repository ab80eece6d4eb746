//! Converts a Graphite relay configuration to a topology.
//!
//! One parser per relay (`c_relay`, `carbon`, `ng`) builds the intermediate model in `relay`: the listeners, and the
//! steps applied to each metric. A step has a `condition`, translated by `expression`, and sends to a `target`.
//! `aggregation` separates the aggregates from the other steps, using `name_template` to predict their output names.
//! `routing` turns the steps into rules and links, and `agents` generates the file. Each stage adds a
//! [`RelayConversionNote`] wherever the topology behaves differently from the relay. `verify` compares the two on a
//! list of metric names.

mod agents;
mod aggregate;
mod aggregation;
mod c_relay;
mod carbon;
mod condition;
mod expression;
mod name_template;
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

use topology::Topology;
use topology::model::Agent;
use topology::text::is_invisible;
use topology::text::quote_yaml;

use relay::ParsedRelayConfig;
use target::RelayTarget;
pub use verify::RelayComparisonReport;

/// The distance between the ports that are tried for a listener.
const PORT_SEARCH_STEP: usize = 10;

/// File system and DNS access on the relay's host.
pub trait RelayHostEnvironment {
    /// Reads a text file.
    fn read_file(&self, file: &Path) -> io::Result<String>;
    /// Lists the entries of a directory. Returns an empty list if it cannot be read.
    fn list_directory(&self, directory: &Path) -> Vec<String>;
    /// Resolves a host name. Returns an empty list if it is unknown.
    fn resolve_host(&self, name: &str) -> Vec<IpAddr>;
}

/// Settings that a topology requires but a relay configuration does not provide.
#[derive(Debug, Clone, Copy)]
pub struct RelayConversionOptions<'a> {
    /// The name of the mesh.
    pub mesh: &'a str,
    /// The name of the agent.
    pub agent: &'a str,
    /// The agent's spool directory.
    pub spool_dir: &'a Path,
}

/// A translated configuration.
#[derive(Debug)]
pub struct RelayConversion {
    /// The detected relay implementation.
    pub relay_name: &'static str,
    /// The topology, which is valid. `None` if no destination could be translated.
    pub topology_yaml: Option<String>,
    /// All differences, sorted by file and line.
    pub notes: Vec<RelayConversionNote>,
    /// The names of the agents, each with the relay that it replaces.
    agents: Vec<(String, ParsedRelayConfig)>,
    plaintext_addresses: HashMap<String, String>,
    first_routing_difference: Option<RelayConfigLocation>,
}

/// A difference between the relay and the topology.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct RelayConversionNote {
    location: RelayConfigLocation,
    /// Whether part of the configuration was not translated. If false, it was translated but needs review.
    pub is_untranslated: bool,
    text: String,
}

impl fmt::Display for RelayConversionNote {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = if self.is_untranslated {
            "not translated"
        } else {
            "check"
        };
        write!(f, "{}: {kind}: {}", self.location, self.text.replace(is_invisible, " "))
    }
}

/// A line in a configuration file.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
struct RelayConfigLocation {
    file: PathBuf,
    line: usize,
}

impl RelayConfigLocation {
    fn new(file: &Path, line: usize) -> Self {
        Self { file: file.to_owned(), line }
    }
}

impl fmt::Display for RelayConfigLocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.file.to_string_lossy().replace(is_invisible, " "), self.line)
    }
}

/// The state of a conversion in progress.
#[derive(Debug, Default)]
struct RelayConversionDraft {
    notes: Vec<RelayConversionNote>,
    /// Targets keyed by their YAML entries, so that identical destinations share one target.
    targets: HashMap<String, Rc<RelayTarget>>,
    /// Maps each pickle `HOST:PORT` to the plaintext address that replaces it.
    plaintext_addresses: HashMap<String, String>,
    /// Ports already in use on the host.
    used_ports: Vec<u16>,
    /// The plaintext ports on this host behind which there is an aggregator.
    aggregator_ports: Vec<u16>,
    /// The hosts among which a relay distributes metrics for aggregation.
    aggregator_hosts: Vec<String>,
    /// The first statement that the steps do not reproduce.
    first_routing_difference: Option<RelayConfigLocation>,
}

/// Converts `file`, detecting which relay it configures.
///
/// # Errors
///
/// Fails with the location of invalid relay configuration, or the name of a file that cannot be read.
pub fn convert_relay_config(
    file: &Path,
    host: &dyn RelayHostEnvironment,
    options: RelayConversionOptions<'_>,
) -> Result<RelayConversion, String> {
    let text = host
        .read_file(file)
        .map_err(|cause| format!("cannot read {}: {cause}", file.display()))?;

    let mut draft = RelayConversionDraft::default();
    let (relay_name, relays) = detect_and_parse_relays(&mut draft, file, &text, host)?;
    let agents = agents::split_relays_into_agents(&mut draft, relays, options.agent);
    if agents.is_empty() && draft.notes.iter().all(|note| !note.is_untranslated) {
        draft.note_for_review(
            &RelayConfigLocation::new(file, 1),
            "this relay does not route metrics to any destination; pass its main configuration file",
        );
    }

    let agents_yaml = agents::format_agents(&mut draft, &agents, options);
    draft.notes.sort();
    draft.notes.dedup();

    let mut topology = None;
    if !agents.is_empty() {
        let yaml = agents::format_header(relay_name, &draft.notes, options) + &agents_yaml;
        validate_topology(file, &yaml)?;
        topology = Some(yaml);
    }

    Ok(RelayConversion {
        relay_name,
        topology_yaml: topology,
        notes: draft.notes,
        agents,
        plaintext_addresses: draft.plaintext_addresses,
        first_routing_difference: draft.first_routing_difference,
    })
}

/// Detects the relay implementation and runs its parser. Returns the implementation's name and its instances.
fn detect_and_parse_relays(
    draft: &mut RelayConversionDraft,
    file: &Path,
    text: &str,
    host: &dyn RelayHostEnvironment,
) -> Result<(&'static str, Vec<ParsedRelayConfig>), String> {
    let lines: Vec<&str> = text
        .lines()
        .map(str::trim)
        .filter(|line| !line.is_empty() && !line.starts_with(['#', ';']))
        .collect();
    let first_word = lines
        .first()
        .and_then(|line| line.split([' ', '\t', ';', '"', '#']).next());
    let any_line_starts_with = |prefixes: &[&str]| {
        lines
            .iter()
            .any(|line| prefixes.iter().any(|prefix| line.to_lowercase().starts_with(prefix)))
    };

    if first_word.is_some_and(|word| c_relay::STATEMENT_KEYWORDS.contains(&word)) {
        Ok(("carbon-c-relay", vec![c_relay::read_c_relay_config(draft, file, text, host)?]))
    } else if any_line_starts_with(&["[[route]]", "[init]", "listen_addr", "pickle_addr"]) {
        Ok(("carbon-relay-ng", vec![ng::read_ng_config(draft, file, text, host)?]))
    } else if any_line_starts_with(&["[relay]", "[relay:", "destinations"]) {
        Ok(("carbon-relay", carbon::read_carbon_config(draft, file, text, host)?))
    } else {
        let fix = "pass a carbon.conf with [relay] or [aggregator], a relay-rules.conf, or a carbon-c-relay or \
            carbon-relay-ng configuration";
        Err(format!("{} is not a relay configuration; {fix}", file.display()))
    }
}

/// Validates the `yaml` that was generated from `file`.
fn validate_topology(file: &Path, yaml: &str) -> Result<(), String> {
    let Err(errors) = Topology::parse(yaml) else {
        return Ok(());
    };

    let mut reasons = String::new();
    for error in errors.errors() {
        reasons += &format!("\n  {}: {}; {}", error.path, error.message, error.fix);
    }
    Err(format!("cannot convert {} to a valid topology:{reasons}", file.display()))
}

impl RelayConversionDraft {
    /// Notes a part of the configuration that was not translated.
    fn note_untranslated(&mut self, location: &RelayConfigLocation, text: impl Into<String>) {
        self.notes.push(RelayConversionNote {
            location: location.clone(),
            is_untranslated: true,
            text: text.into(),
        });
    }

    /// Notes an untranslated statement that affects routing, so that only the real relay can verify a topology.
    fn note_routing_difference(&mut self, location: &RelayConfigLocation, text: impl Into<String>) {
        self.first_routing_difference.get_or_insert_with(|| location.clone());
        self.note_untranslated(location, text);
    }

    /// Notes a translation that the user should review.
    fn note_for_review(&mut self, location: &RelayConfigLocation, text: impl Into<String>) {
        self.notes.push(RelayConversionNote {
            location: location.clone(),
            is_untranslated: false,
            text: text.into(),
        });
    }

    /// Parses a trial agent with these `keys`. If it is invalid, adds a note per error and returns `None`.
    fn parse_trial_agent(
        &mut self,
        location: &RelayConfigLocation,
        subject: &str,
        keys: &str,
    ) -> Option<Agent> {
        let text = format!("mesh: m\nagents:\n  a: {{ listen: {{ unix: /a }}, {keys} }}");
        match Topology::parse(&text) {
            Ok(mut mesh) => mesh.agents.pop(),
            Err(errors) => {
                for error in errors.errors() {
                    let key = error.path.rsplit('.').next().unwrap_or_default();
                    self.note_routing_difference(
                        location,
                        format!("{subject}: {key} {}; {}", error.message, error.fix),
                    );
                }
                None
            }
        }
    }

    /// Reserves the first free port from `first`, in steps of [`PORT_SEARCH_STEP`].
    fn reserve_free_port(&mut self, first: u16) -> u16 {
        for port in (first..=u16::MAX).step_by(PORT_SEARCH_STEP) {
            if !self.used_ports.contains(&port) {
                self.used_ports.push(port);
                return port;
            }
        }
        first
    }
}

fn format_yaml_list(texts: impl IntoIterator<Item = impl AsRef<str>>) -> String {
    let items: Vec<_> = texts.into_iter().map(|text| quote_yaml(text.as_ref())).collect();
    format!("[{}]", items.join(", "))
}

#[cfg(test)]
mod tests;
