//! Parses the relay sections of carbon.conf, and relay-rules.conf, blacklist.conf and whitelist.conf next to it.

mod sections;

use std::collections::HashSet;
use std::io;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use topology::model::is_loopback;
use topology::names::plain;

use super::condition::{Condition, without};
use super::expression::Dialect;
use super::relay::{Program, Relay};
use super::target::{Target, address, split_destination};
use super::{Draft, Host, Place, quoted};
use sections::{IniSetting, Section, instances, sections};

/// The plaintext port of the relay in the stock carbon.conf.
const STOCK_RELAY_PORT: u16 = 2013;
/// A daemon without a plaintext port is advised to open one this far above its pickle port.
const SUGGESTED_PORT_OFFSET: u16 = 10_000;

struct Reader<'a> {
    draft: &'a mut Draft,
    host: &'a dyn Host,
    /// The file given on the command line.
    file: &'a Path,
    /// Whether `file` contains relay rules. Otherwise it is carbon.conf.
    names_rules: bool,
    /// All daemons in carbon.conf. Empty if that file is missing.
    daemons: Vec<Section>,
}

/// Parses `text`, which is carbon.conf or a rules file. Returns the relays that agents can replace.
pub(super) fn read(
    draft: &mut Draft,
    file: &Path,
    text: &str,
    host: &dyn Host,
) -> Result<Vec<Relay>, String> {
    let file_sections = sections(file, text)?;
    let is_rules_file = file_sections
        .iter()
        .any(|section| section.get("PATTERN").is_some() || section.get("DEFAULT").is_some());
    let mut reader = Reader { draft, host, file, names_rules: is_rules_file, daemons: Vec::new() };
    let settings = if is_rules_file {
        reader.sections(&file.with_file_name("carbon.conf"))?.unwrap_or_default()
    } else {
        file_sections
    };

    for program in ["cache", "aggregator-cache", "relay", "aggregator"] {
        reader.daemons.extend(instances(&settings, program));
    }
    reader.reserve_daemon_ports();

    let all_relays = instances(&settings, "relay");
    if all_relays.is_empty() && is_rules_file {
        return Ok(vec![reader.rules_alone()?]);
    }

    // The stock carbon.conf has both [relay] and [aggregator], so only their rule files show which are in use.
    let mut aggregators = instances(&settings, "aggregator");
    if !all_relays.is_empty() {
        aggregators
            .retain(|aggregator| reader.aggregates(aggregator) || reader.has_rewrite_rules(aggregator));
    }
    let mut replaced_relays = all_relays.clone();
    if !aggregators.is_empty() {
        replaced_relays.retain(|relay| !reader.stays_for(relay, &aggregators));
    }

    // An aggregator that writes to a replaced relay already has an agent behind it.
    aggregators.retain(|aggregator| !replaced_relays.iter().any(|relay| feeds(aggregator, relay)));
    let replaces_all_relays = !all_relays.is_empty() && replaced_relays.len() == all_relays.len();
    if replaces_all_relays {
        for aggregator in aggregators.drain(..) {
            reader.draft.check(
                &aggregator.at,
                "this aggregator does not write to the relay, so it is left unchanged",
            );
        }
    }

    let mut relays = Vec::new();
    let is_only_relay = all_relays.len() == 1;
    for section in &replaced_relays {
        relays.push(reader.relay(section, is_only_relay)?);
    }
    for group in aggregators.chunk_by(|one, other| one.get("DESTINATIONS") == other.get("DESTINATIONS")) {
        relays.push(reader.behind_aggregators(group));
    }
    Ok(relays)
}

/// Whether one carbon daemon sends to another on the same host.
fn feeds(sender: &Section, receiver: &Section) -> bool {
    let (receiver_port, _) = receiver.port(if writes_lines(sender) { "LINE" } else { "PICKLE" });
    let (destinations, _) = sender.destinations();

    destinations
        .into_iter()
        .map(split_destination)
        .any(|(host, port, _)| is_loopback(host) && port == receiver_port)
}

fn writes_lines(settings: &Section) -> bool {
    settings.value_or("DESTINATION_PROTOCOL", "pickle") == "line"
}

fn instance(settings: &Section) -> &str {
    settings.name.split_once(':').map_or("a", |(_, instance)| instance)
}

/// Returns the conditions for the names that a whitelist drops. Returns `None` if an entry was not translated, or if
/// `drop` rules cannot express the result.
fn invert_whitelist(entries: Vec<Option<(Place, Condition)>>) -> Option<Vec<Condition>> {
    let mut simple_patterns = Vec::new();
    let mut complex_conditions = Vec::new();
    for entry in entries {
        let (_, condition) = entry?;
        if condition.is_simple() {
            simple_patterns.extend(condition.all);
        } else {
            complex_conditions.push(condition);
        }
    }

    let mut complement = vec![Condition { all: Vec::new(), none: simple_patterns }];
    for condition in &complex_conditions {
        complement = without(complement, condition)?;
    }

    // A step that stops can require at most one pattern.
    if complement.iter().any(|condition| condition.all.len() > 1) {
        return None;
    }
    Some(complement)
}

impl Reader<'_> {
    fn reserve_daemon_ports(&mut self) {
        for daemon in &self.daemons {
            for kind in ["LINE", "PICKLE"] {
                let (port, _) = daemon.port(kind);
                if let Ok(port) = port.parse() {
                    self.draft.taken_ports.push(port);
                }
            }
        }
    }

    fn text(&self, file: &Path) -> Result<Option<String>, String> {
        match self.host.read(file) {
            Ok(text) => Ok(Some(text)),
            Err(cause) if cause.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(cause) => Err(format!("cannot read {}: {cause}", file.display())),
        }
    }

    fn sections(&self, file: &Path) -> Result<Option<Vec<Section>>, String> {
        self.text(file)?.map(|text| sections(file, &text)).transpose()
    }

    /// Whether the file `name` contains more than comments and section headers. An unreadable file is assumed to.
    fn has_entries(&self, name: &str) -> bool {
        let is_entry = |line: &str| line.contains('=') && !line.trim_start().starts_with('#');
        match self.text(&self.file.with_file_name(name)) {
            Ok(Some(text)) => text.lines().any(is_entry),
            Ok(None) => false,
            Err(_) => true,
        }
    }

    fn aggregates(&self, settings: &Section) -> bool {
        self.has_entries(settings.value_or("AGGREGATION_RULES", "aggregation-rules.conf"))
    }

    fn has_rewrite_rules(&self, settings: &Section) -> bool {
        self.has_entries(settings.value_or("REWRITE_RULES", "rewrite-rules.conf"))
    }

    /// Whether `relay` is left unconverted, because it sends to one of the `aggregators` or cannot run.
    fn stays_for(&mut self, relay: &Section, aggregators: &[Section]) -> bool {
        let method = relay.value_or("RELAY_METHOD", "rules");
        let rules_file = relay.value_or("RELAY_RULES", "relay-rules.conf");
        if method == "rules" && !self.names_rules && !self.has_entries(rules_file) {
            self.draft
                .check(&relay.at, "this relay has no rules file and cannot run, so it is not converted");
            return true;
        }

        let sends_to_aggregator =
            method.contains("aggregated") || aggregators.iter().any(|aggregator| feeds(relay, aggregator));
        if sends_to_aggregator {
            self.draft.check(
                &relay.at,
                "this relay sends to an aggregator, where a backlog would distort the aggregates; leave it \
                 unchanged",
            );
        }
        sends_to_aggregator
    }

    /// Places an agent behind aggregators that share their destinations. Aggregators always use consistent hashing.
    fn behind_aggregators(&mut self, group: &[Section]) -> Relay {
        let first = &group[0];
        let targets = self.ring(first);
        let key = if writes_lines(first) { "graphite" } else { "pickle" };
        let (mut relay, address) = Relay::behind_aggregator(self.draft, &first.at, key);

        for Section { at: location, name, .. } in group {
            self.draft.missing(
                location,
                format!(
                    "Packetboat does not aggregate, so the aggregator stays in front of the agent; in \
                     [{}], set `DESTINATIONS = {address}` and `REPLICATION_FACTOR = 1`",
                    plain(name)
                ),
            );
        }

        relay.send(&first.at, Condition::default(), targets, true);
        Relay { instance: first.name.clone(), ..relay }
    }

    /// Translates a rules file that has no carbon.conf with a relay next to it.
    fn rules_alone(&mut self) -> Result<Relay, String> {
        let mut relay = Relay::default();
        let location = Place::new(self.file, 1);
        let empty_settings = Section { name: String::new(), at: location.clone(), keys: Vec::new() };
        self.rules(&mut relay, &empty_settings, self.file)?;

        let plaintext_port = self.draft.free_port(STOCK_RELAY_PORT);
        let pickle_port = self.draft.free_port(plaintext_port + 1);
        relay.listen(self.draft, &location, "graphite", "", &plaintext_port.to_string());
        relay.listen(self.draft, &location, "pickle", "", &pickle_port.to_string());
        self.draft.check(
            &location,
            format!(
                "there is no carbon.conf with [relay] next to this file, so the agent listens on ports \
                 {plaintext_port} and {pickle_port}; check them against the relay"
            ),
        );
        Ok(relay)
    }

    fn relay(&mut self, settings: &Section, is_only_relay: bool) -> Result<Relay, String> {
        let rules_file = self.rules_file(settings, is_only_relay);
        let instance = instance(settings).to_owned();
        let file =
            if self.names_rules { self.file.with_file_name("carbon.conf") } else { self.file.to_owned() };
        let program = Some(Program::Carbon { file, instance: instance.clone(), rules: rules_file.clone() });
        let mut relay = Relay { instance, program, ..Relay::default() };

        let mut receivers = vec![("graphite", "LINE"), ("pickle", "PICKLE")];
        if settings.is_enabled("ENABLE_UDP_LISTENER") {
            receivers.push(("udp", "UDP"));
        }
        for (key, kind) in receivers {
            let (port, location) = settings.port(kind);
            let interface = settings.value_or(&format!("{kind}_RECEIVER_INTERFACE"), "");
            relay.listen(self.draft, location, key, interface, port);
        }

        self.other_keys(settings);
        if settings.is_enabled("USE_WHITELIST") {
            self.lists(&mut relay)?;
        }
        if settings.is_enabled("TAG_RELAY_NORMALIZED") {
            relay.change(self.draft, &settings.at, "sort_tags: \"**\"".to_owned());
        }

        match settings.or("RELAY_METHOD", "rules") {
            ("rules" | "relay-rules", _) => self.rules(&mut relay, settings, &rules_file)?,
            ("constant", _) => {
                relay.send(&settings.at, Condition::default(), self.targets(settings, settings), true)
            }
            ("consistent-hashing", _) => {
                relay.send(&settings.at, Condition::default(), self.ring(settings), true)
            }
            ("aggregated-consistent-hashing", location) if !self.aggregates(settings) => {
                self.draft.check(
                    location,
                    "there are no aggregation rules next to this file, so the ring hashes names unchanged; \
                     make sure that the relay has none",
                );
                relay.send(&settings.at, Condition::default(), self.ring(settings), true);
            }
            (method, location) if method.contains("aggregated") => self.draft.missing(
                location,
                "this relay sends to aggregators, where a backlog would distort the aggregates; keep it, \
                 and convert the aggregators' carbon.conf",
            ),
            (method, location) => self.draft.missing(
                location,
                format!(
                    "Packetboat does not support `{}`; keep the relay, and put an agent in front of it",
                    plain(method)
                ),
            ),
        }
        Ok(relay)
    }

    /// Returns the relay's rules file. A file given on the command line wins, unless several relays configure their
    /// own.
    fn rules_file(&mut self, settings: &Section, is_only_relay: bool) -> PathBuf {
        match settings.get("RELAY_RULES") {
            Some((name, location)) if self.names_rules && is_only_relay => {
                if !self.file.ends_with(name) {
                    self.draft.check(
                        location,
                        format!("the relay reads {}, not this rules file; compare the two", plain(name)),
                    );
                }
                self.file.to_owned()
            }
            Some((name, _)) => self.file.with_file_name(name),
            None if self.names_rules => self.file.to_owned(),
            None => self.file.with_file_name("relay-rules.conf"),
        }
    }

    fn other_keys(&mut self, settings: &Section) {
        for IniSetting { key, .. } in &settings.keys {
            let (value, location) = settings.or(key, "");
            let (is_untranslated, fix) = match (key.as_str(), value.to_lowercase().as_str()) {
                (_, "" | "false" | "no" | "off" | "0" | "none")
                | ("DESTINATION_PROTOCOL", "line" | "pickle") => continue,
                ("DESTINATION_PROTOCOL", _) | ("DESTINATION_TRANSPORT", "ssl") => {
                    (true, "use a plaintext port, or run an agent at the destination")
                }
                ("DYNAMIC_ROUTER", _) => {
                    (false, "metrics for an unreachable shard are queued, so size the spool accordingly")
                }
                ("DESTINATION_POOL_REPLICAS", _) => (false, "set `connections` on the link"),
                ("ENABLE_AMQP" | "PROTOBUF_RECEIVER_PORT", _) => {
                    (true, "switch these senders to plaintext, pickle or STOMP")
                }
                ("MIN_TIMESTAMP_RESOLUTION", seconds) => (seconds != "1", "set it in the caches"),
                _ => continue,
            };

            let message = format!("Packetboat does not support this {key} setting; {fix}");
            if is_untranslated {
                self.draft.missing(location, message);
            } else {
                self.draft.check(location, message);
            }
        }
    }

    /// Parses a whitelist or blacklist. `None` represents a line that could not be translated.
    fn list(&mut self, file: &Path) -> Result<Vec<Option<(Place, Condition)>>, String> {
        let text = self.text(file)?.unwrap_or_default();

        let mut entries = Vec::new();
        for (line, number) in text.lines().zip(1..).filter(|(line, _)| !line.starts_with('#')) {
            let location = Place::new(file, number);
            match line.trim() {
                "" => {}
                line if line.starts_with(['*', '+', '?']) => self.draft.check(
                    &location,
                    "carbon skips this line because it is not a valid regex, and the topology omits it",
                ),
                line => {
                    let condition = self.draft.condition(&location, line, Dialect::Python);
                    entries.push(condition.map(|condition| (location, condition)));
                }
            }
        }
        Ok(entries)
    }

    /// Translates the blacklist and the whitelist. An empty whitelist lets all names pass.
    fn lists(&mut self, relay: &mut Relay) -> Result<(), String> {
        let blacklist = self.list(&self.file.with_file_name("blacklist.conf"))?;
        for entry in blacklist {
            let Some((location, condition)) = entry else { continue };
            relay.drop(&location, condition);
        }

        let whitelist_file = self.file.with_file_name("whitelist.conf");
        let whitelist = self.list(&whitelist_file)?;
        if whitelist.is_empty() {
            return Ok(());
        }

        let location = Place::new(&whitelist_file, 1);
        match invert_whitelist(whitelist) {
            Some(conditions) => {
                for condition in conditions {
                    relay.drop(&location, condition);
                }
            }
            None => self.draft.misrouted(
                &location,
                "the list cannot be fully translated and a partial list would drop too much, so all names \
                 pass; rewrite it as `keep` rules",
            ),
        }
        Ok(())
    }

    /// Returns the destination with its plaintext port, using the daemons in carbon.conf to map a pickle port to it.
    fn shard(&mut self, settings: &Section, location: &Place, destination: &str) -> String {
        if writes_lines(settings) {
            return destination.to_owned();
        }

        let (_, port, _) = split_destination(destination);
        let is_receiver = |daemon: &&Section| daemon.name != settings.name && daemon.port("PICKLE").0 == port;
        let Some(receiver) = self.daemons.iter().find(is_receiver) else {
            return self.draft.line_port(location, destination, None);
        };

        let mut known_port = receiver.value_or("LINE_RECEIVER_PORT", "").parse().ok();
        let is_plaintext_disabled = known_port == Some(0);
        if is_plaintext_disabled && let Ok(pickle_port) = port.parse::<u16>() {
            let suggested_port = pickle_port.wrapping_add(SUGGESTED_PORT_OFFSET);
            known_port = Some(suggested_port);

            let (_, port_location) = receiver.port("LINE");
            self.draft.missing(
                port_location,
                format!(
                    "[{}] only accepts pickle, but Packetboat sends plaintext; set `LINE_RECEIVER_PORT = \
                     {suggested_port}` there on each host, and restart it",
                    plain(&receiver.name)
                ),
            );
        }
        self.draft.line_port(location, destination, known_port)
    }

    fn ring(&mut self, settings: &Section) -> Vec<Rc<Target>> {
        let (destinations, location) = settings.destinations();
        let mut shards = Vec::new();
        for destination in destinations {
            shards.push(self.shard(settings, location, destination));
        }

        // Instances at the same address are one server, which needs no ring.
        if shards.len() > 1 && shards.iter().all(|shard| address(shard) == address(&shards[0])) {
            return self.draft.graphite(location, "graphite", &shards[0], 1).into_iter().collect();
        }

        let is_diverse = settings.flag("DIVERSE_REPLICAS").unwrap_or(true);
        let hosts: HashSet<&str> = shards.iter().map(|shard| split_destination(shard).0).collect();
        // carbon uses fewer replicas if there are too few destinations.
        let max_replicas =
            settings.value_or("REPLICATION_FACTOR", "1").parse().unwrap_or(0).min(shards.len());
        let replicas = if is_diverse { max_replicas.min(hosts.len()) } else { max_replicas };

        let hash = settings.get("ROUTER_HASH_TYPE").map(|(hash, _)| hash).filter(|hash| !hash.is_empty());
        if hash.is_none() && replicas < shards.len() {
            let depends_on_default_diversity =
                max_replicas > 1 && hosts.len() < shards.len() && settings.get("DIVERSE_REPLICAS").is_none();
            let extra_fix = if depends_on_default_diversity {
                format!(", and set `diverse_replicas: false` and `replicas: {max_replicas}`")
            } else {
                String::new()
            };
            self.draft.check(
                location,
                format!(
                    "carbon 0.9 assigns some names to different shards than this ring; if it wrote the \
                     existing data, add `relay: carbon-relay-0.9`{extra_fix}"
                ),
            );
        }

        let keys = format!(
            "hash: {}, replicas: {replicas}, diverse_replicas: {is_diverse}",
            quoted(hash.unwrap_or("carbon_ch"))
        );
        self.draft.ring(location, "graphite", &shards, &keys).into_iter().collect()
    }

    /// Translates relay-rules.conf. The default rule applies last, regardless of its position in the file.
    fn rules(&mut self, relay: &mut Relay, settings: &Section, file: &Path) -> Result<(), String> {
        let (_, location) = settings.or("RELAY_METHOD", "");
        let Some(rules) = self.sections(file)? else {
            return Err(format!("{location}: the relay routes by rules, but {} is missing", file.display()));
        };

        let Some(default_rule) = rules.iter().find(|rule| rule.is_enabled("DEFAULT")) else {
            return Err(format!(
                "{}: no rule has `default = true`, which carbon requires",
                Place::new(file, 1)
            ));
        };

        for rule in rules.iter().filter(|rule| rule.get("PATTERN").is_some()).chain([default_rule]) {
            if relay.has_ended() {
                break;
            }

            let (expression, location) = rule.or("PATTERN", "");
            if let Some(condition) = self.draft.condition(location, expression, Dialect::PythonAnyCase) {
                let targets = self.targets(settings, rule);
                let stops = !rule.is_enabled("CONTINUE");
                relay.send(location, condition, targets, stops);
            }
        }
        Ok(())
    }

    fn targets(&mut self, settings: &Section, rule: &Section) -> Vec<Rc<Target>> {
        let (destinations, location) = rule.destinations();
        let (relay_destinations, _) = settings.destinations();

        let mut targets = Vec::new();
        for destination in &destinations {
            if relay_destinations.is_empty() || relay_destinations.contains(destination) {
                let shard = self.shard(settings, location, destination);
                targets.extend(self.draft.graphite(location, &rule.name, &shard, destinations.len()));
            } else {
                self.draft.check(
                    location,
                    format!(
                        "the relay skips {} because it is not in DESTINATIONS; if it should receive \
                         metrics, add it there and convert again",
                        plain(destination)
                    ),
                );
            }
        }
        targets
    }
}
