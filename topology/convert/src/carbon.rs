//! Parses the relay and aggregator sections of carbon.conf, and the rule files next to it.

mod aggregator;
mod sections;

use std::collections::HashSet;
use std::io;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use topology::model::is_loopback;
use topology::names::escape_for_message;
use topology::text::quote_yaml;

use super::condition::{NameCondition, subtract_condition};
use super::expression::RegexDialect;
use super::relay::{InstalledRelay, ParsedRelayConfig};
use super::target::{RelayTarget, shard_address, split_destination};
use super::{RelayConfigLocation, RelayConversionDraft, RelayHostEnvironment};
use sections::{IniSection, IniSetting, daemon_instances, parse_ini_sections};

/// The plaintext port of the relay in the stock carbon.conf.
const STOCK_RELAY_PORT: u16 = 2013;
/// A daemon without a plaintext port is advised to open one this far above its pickle port.
const SUGGESTED_PORT_OFFSET: u16 = 10_000;

struct CarbonConfigReader<'a> {
    draft: &'a mut RelayConversionDraft,
    host: &'a dyn RelayHostEnvironment,
    /// The file given on the command line.
    file: &'a Path,
    /// Whether `file` contains relay rules. Otherwise it is carbon.conf.
    is_rules_file: bool,
    /// All daemons in carbon.conf. Empty if that file is missing.
    daemons: Vec<IniSection>,
}

/// Parses `text`, which is carbon.conf or a rules file. Returns the relays that agents can replace.
pub(super) fn read_carbon_config(
    draft: &mut RelayConversionDraft,
    file: &Path,
    text: &str,
    host: &dyn RelayHostEnvironment,
) -> Result<Vec<ParsedRelayConfig>, String> {
    let file_sections = parse_ini_sections(file, text)?;
    let is_rules_file = file_sections
        .iter()
        .any(|section| section.get("PATTERN").is_some() || section.get("DEFAULT").is_some());
    let mut reader = CarbonConfigReader { draft, host, file, is_rules_file, daemons: Vec::new() };
    let settings = if is_rules_file {
        reader
            .read_sections(&file.with_file_name("carbon.conf"))?
            .unwrap_or_default()
    } else {
        file_sections
    };

    for program in ["cache", "aggregator-cache", "relay", "aggregator"] {
        reader.daemons.extend(daemon_instances(&settings, program));
    }
    reader.reserve_daemon_ports();
    for program in ["aggregator-cache", "aggregator"] {
        for daemon in daemon_instances(&settings, program) {
            reader.record_aggregator_behind(&daemon);
        }
    }

    let all_relays = daemon_instances(&settings, "relay");
    for relay in all_relays.iter().filter(|relay| hashes_for_aggregators(relay)) {
        reader.record_aggregator_behind(relay);
    }
    if all_relays.is_empty() && is_rules_file {
        return Ok(vec![reader.translate_standalone_rules()?]);
    }

    // The stock carbon.conf has both [relay] and [aggregator], so only their rule files show which are in use.
    let mut aggregators = daemon_instances(&settings, "aggregator");
    if !all_relays.is_empty() {
        aggregators.retain(|aggregator| {
            reader.has_aggregation_rules(aggregator) || reader.has_rewrite_rules(aggregator)
        });
    }
    let mut replaced_relays = all_relays.clone();
    if !aggregators.is_empty() {
        replaced_relays.retain(|relay| !reader.note_if_left_unconverted(relay, &aggregators));
    }

    let mut relays = Vec::new();
    let is_only_relay = all_relays.len() == 1;
    for section in &replaced_relays {
        relays.push(reader.translate_relay(section, is_only_relay)?);
    }
    for section in &aggregators {
        relays.push(reader.translate_aggregator(section)?);
    }
    Ok(relays)
}

/// Whether one carbon daemon sends to another on the same host.
fn sends_to_local_daemon(sender: &IniSection, receiver: &IniSection) -> bool {
    let (receiver_port, _) = receiver.receiver_port(if sends_plaintext(sender) { "LINE" } else { "PICKLE" });
    let (destinations, _) = sender.destinations();

    destinations
        .into_iter()
        .map(split_destination)
        .any(|destination| is_loopback(destination.host) && destination.port == receiver_port)
}

fn hashes_for_aggregators(relay: &IniSection) -> bool {
    relay.value_or("RELAY_METHOD", "rules").contains("aggregated")
}

fn sends_plaintext(settings: &IniSection) -> bool {
    settings.value_or("DESTINATION_PROTOCOL", "pickle") == "line"
}

fn instance_name(settings: &IniSection) -> &str {
    settings.name.split_once(':').map_or("a", |(_, instance)| instance)
}

/// Returns the conditions for the names that a whitelist drops. Returns `None` if an entry was not translated, or if
/// `drop` rules cannot express the result.
fn invert_whitelist(
    entries: Vec<Option<(RelayConfigLocation, NameCondition)>>,
) -> Option<Vec<NameCondition>> {
    let mut simple_patterns = Vec::new();
    let mut complex_conditions = Vec::new();
    for entry in entries {
        let (_, condition) = entry?;
        if condition.is_single_pattern() {
            simple_patterns.extend(condition.required);
        } else {
            complex_conditions.push(condition);
        }
    }

    let mut complement = vec![NameCondition { required: Vec::new(), excluded: simple_patterns }];
    for condition in &complex_conditions {
        complement = subtract_condition(complement, condition)?;
    }

    // A step that stops can require at most one pattern.
    if complement.iter().any(|condition| condition.required.len() > 1) {
        return None;
    }
    Some(complement)
}

impl CarbonConfigReader<'_> {
    fn reserve_daemon_ports(&mut self) {
        for daemon in &self.daemons {
            for kind in ["LINE", "PICKLE"] {
                let (port, _) = daemon.receiver_port(kind);
                if let Ok(port) = port.parse() {
                    self.draft.used_ports.push(port);
                }
            }
        }
    }

    fn record_aggregator_behind(&mut self, daemon: &IniSection) {
        let (port, _) = daemon.receiver_port("LINE");
        self.draft.aggregator_ports.extend(port.parse::<u16>());
    }

    fn read_optional_file(&self, file: &Path) -> Result<Option<String>, String> {
        match self.host.read_file(file) {
            Ok(text) => Ok(Some(text)),
            Err(cause) if cause.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(cause) => Err(format!("cannot read {}: {cause}", file.display())),
        }
    }

    fn read_sections(&self, file: &Path) -> Result<Option<Vec<IniSection>>, String> {
        self.read_optional_file(file)?
            .map(|text| parse_ini_sections(file, &text))
            .transpose()
    }

    /// Whether the file `name` contains more than comments and section headers. An unreadable file is assumed to.
    fn file_has_entries(&self, name: &str) -> bool {
        let is_entry = |line: &str| line.contains('=') && !line.trim_start().starts_with('#');
        match self.read_optional_file(&self.file.with_file_name(name)) {
            Ok(Some(text)) => text.lines().any(is_entry),
            Ok(None) => false,
            Err(_) => true,
        }
    }

    fn has_aggregation_rules(&self, settings: &IniSection) -> bool {
        self.file_has_entries(settings.value_or("AGGREGATION_RULES", "aggregation-rules.conf"))
    }

    fn has_rewrite_rules(&self, settings: &IniSection) -> bool {
        self.file_has_entries(settings.value_or("REWRITE_RULES", "rewrite-rules.conf"))
    }

    /// Whether `relay` is left unconverted, because it sends to one of the `aggregators` or cannot run.
    fn note_if_left_unconverted(&mut self, relay: &IniSection, aggregators: &[IniSection]) -> bool {
        let method = relay.value_or("RELAY_METHOD", "rules");
        let rules_file = relay.value_or("RELAY_RULES", "relay-rules.conf");
        if method == "rules" && !self.is_rules_file && !self.file_has_entries(rules_file) {
            self.draft.note_for_review(
                &relay.location,
                "this relay has no rules file and cannot run, so it is not converted",
            );
            return true;
        }

        let sends_to_aggregator = hashes_for_aggregators(relay)
            || aggregators
                .iter()
                .any(|aggregator| sends_to_local_daemon(relay, aggregator));
        if sends_to_aggregator {
            self.record_aggregator_behind(relay);
            self.draft.note_for_review(
                &relay.location,
                "this relay sends to an aggregator, where a backlog would distort the aggregates; leave it \
                 unchanged",
            );
        }
        sends_to_aggregator
    }

    /// Translates a rules file that has no carbon.conf with a relay next to it.
    fn translate_standalone_rules(&mut self) -> Result<ParsedRelayConfig, String> {
        let mut relay = ParsedRelayConfig::default();
        let location = RelayConfigLocation::new(self.file, 1);
        let empty_settings = IniSection {
            name: String::new(),
            location: location.clone(),
            settings: Vec::new(),
        };
        self.translate_rules(&mut relay, &empty_settings, self.file)?;

        let plaintext_port = self.draft.reserve_free_port(STOCK_RELAY_PORT);
        let pickle_port = self.draft.reserve_free_port(plaintext_port + 1);
        relay.add_listener(self.draft, &location, "graphite", "", &plaintext_port.to_string());
        relay.add_listener(self.draft, &location, "pickle", "", &pickle_port.to_string());
        self.draft.note_for_review(
            &location,
            format!(
                "there is no carbon.conf with [relay] next to this file, so the agent listens on ports \
                 {plaintext_port} and {pickle_port}; check them against the relay"
            ),
        );
        Ok(relay)
    }

    fn translate_relay(
        &mut self,
        settings: &IniSection,
        is_only_relay: bool,
    ) -> Result<ParsedRelayConfig, String> {
        let rules_file = self.choose_rules_file(settings, is_only_relay);
        let instance = instance_name(settings).to_owned();
        let file = if self.is_rules_file {
            self.file.with_file_name("carbon.conf")
        } else {
            self.file.to_owned()
        };
        let program = Some(InstalledRelay::Carbon {
            file,
            instance: instance.clone(),
            rules_file: rules_file.clone(),
        });
        let mut relay = ParsedRelayConfig {
            instance,
            installed_relay: program,
            ..ParsedRelayConfig::default()
        };

        self.translate_receivers(&mut relay, settings)?;
        if settings.is_enabled("TAG_RELAY_NORMALIZED") {
            relay.add_rename_step(self.draft, &settings.location, "sort_tags: \"**\"".to_owned());
        }

        match settings.get_or("RELAY_METHOD", "rules") {
            ("rules" | "relay-rules", _) => self.translate_rules(&mut relay, settings, &rules_file)?,
            ("constant", _) => relay
                .add_catch_all_step(&settings.location, self.translate_rule_destinations(settings, settings)),
            ("consistent-hashing", _) => {
                relay.add_catch_all_step(&settings.location, self.translate_ring(settings))
            }
            ("aggregated-consistent-hashing", location) if !self.has_aggregation_rules(settings) => {
                self.draft.note_for_review(
                    location,
                    "there are no aggregation rules next to this file, so the ring hashes names unchanged; \
                     make sure that the relay has none",
                );

                for destination in settings.destinations().0 {
                    self.draft
                        .aggregator_hosts
                        .push(split_destination(destination).host.to_owned());
                }
                relay.add_catch_all_step(&settings.location, self.translate_ring(settings));
            }
            (method, location) if method.contains("aggregated") => self.draft.note_untranslated(
                location,
                "this relay sends to aggregators, where a backlog would distort the aggregates; keep it, \
                 and convert the aggregators' carbon.conf",
            ),
            (method, location) => self.draft.note_untranslated(
                location,
                format!(
                    "Packetboat does not support `{}`; keep the relay, and put an agent in front of it",
                    escape_for_message(method)
                ),
            ),
        }
        Ok(relay)
    }

    /// Translates the listeners and filter lists, which all daemons have.
    fn translate_receivers(
        &mut self,
        relay: &mut ParsedRelayConfig,
        settings: &IniSection,
    ) -> Result<(), String> {
        let mut receivers = vec![("graphite", "LINE"), ("pickle", "PICKLE")];
        if settings.is_enabled("ENABLE_UDP_LISTENER") {
            receivers.push(("udp", "UDP"));
        }
        for (key, kind) in receivers {
            let (port, location) = settings.receiver_port(kind);
            let interface = settings.value_or(&format!("{kind}_RECEIVER_INTERFACE"), "");
            relay.add_listener(self.draft, location, key, interface, port);
        }

        self.note_unsupported_settings(settings);
        if settings.is_enabled("USE_WHITELIST") {
            self.add_filter_list_drop_steps(relay)?;
        }
        Ok(())
    }

    fn translate_aggregator(&mut self, settings: &IniSection) -> Result<ParsedRelayConfig, String> {
        let mut relay = ParsedRelayConfig {
            instance: settings.name.clone(),
            ..ParsedRelayConfig::default()
        };
        self.translate_receivers(&mut relay, settings)?;

        let rewrite_file = self
            .file
            .with_file_name(settings.value_or("REWRITE_RULES", "rewrite-rules.conf"));
        let rewrite_text = self.read_optional_file(&rewrite_file)?.unwrap_or_default();
        let rules_file = self
            .file
            .with_file_name(settings.value_or("AGGREGATION_RULES", "aggregation-rules.conf"));
        let rules_text = self.read_optional_file(&rules_file)?;
        if rules_text.is_none() {
            self.draft.note_routing_difference(
                &settings.location,
                format!(
                    "{} is missing, so nothing is aggregated; copy it there and convert again",
                    rules_file.display()
                ),
            );
        }

        let rules = aggregator::significant_lines(&rules_file, rules_text.as_deref().unwrap_or_default());
        let rewrites = aggregator::significant_lines(&rewrite_file, &rewrite_text);
        aggregator::add_aggregator_steps(self.draft, &mut relay, settings, &rules, &rewrites)?;

        // An aggregator always uses consistent hashing.
        relay.add_catch_all_step(&settings.location, self.translate_ring(settings));
        Ok(relay)
    }

    /// Returns the relay's rules file. A file given on the command line wins, unless several relays configure their
    /// own.
    fn choose_rules_file(&mut self, settings: &IniSection, is_only_relay: bool) -> PathBuf {
        match settings.get("RELAY_RULES") {
            Some((name, location)) if self.is_rules_file && is_only_relay => {
                if !self.file.ends_with(name) {
                    self.draft.note_for_review(
                        location,
                        format!(
                            "the relay reads {}, not this rules file; compare the two",
                            escape_for_message(name)
                        ),
                    );
                }
                self.file.to_owned()
            }
            Some((name, _)) => self.file.with_file_name(name),
            None if self.is_rules_file => self.file.to_owned(),
            None => self.file.with_file_name("relay-rules.conf"),
        }
    }

    fn note_unsupported_settings(&mut self, section: &IniSection) {
        for IniSetting { key, .. } in &section.settings {
            let (value, location) = section.get_or(key, "");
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
                self.draft.note_untranslated(location, message);
            } else {
                self.draft.note_for_review(location, message);
            }
        }
    }

    /// Parses a whitelist or blacklist. `None` represents a line that could not be translated.
    fn read_filter_list(
        &mut self,
        file: &Path,
    ) -> Result<Vec<Option<(RelayConfigLocation, NameCondition)>>, String> {
        let text = self.read_optional_file(file)?.unwrap_or_default();

        let mut entries = Vec::new();
        for (line, number) in text.lines().zip(1..).filter(|(line, _)| !line.starts_with('#')) {
            let location = RelayConfigLocation::new(file, number);
            match line.trim() {
                "" => {}
                line if line.starts_with(['*', '+', '?']) => self.draft.note_for_review(
                    &location,
                    "carbon skips this line because it is not a valid regex, and the topology omits it",
                ),
                line => {
                    let condition = self.draft.translate_condition(&location, line, RegexDialect::Python);
                    entries.push(condition.map(|condition| (location, condition)));
                }
            }
        }
        Ok(entries)
    }

    /// Translates the blacklist and the whitelist. An empty whitelist lets all names pass.
    fn add_filter_list_drop_steps(&mut self, relay: &mut ParsedRelayConfig) -> Result<(), String> {
        let blacklist = self.read_filter_list(&self.file.with_file_name("blacklist.conf"))?;
        for entry in blacklist {
            let Some((location, condition)) = entry else { continue };
            relay.add_drop_step(&location, condition);
        }

        let whitelist_file = self.file.with_file_name("whitelist.conf");
        let whitelist = self.read_filter_list(&whitelist_file)?;
        if whitelist.is_empty() {
            return Ok(());
        }

        let location = RelayConfigLocation::new(&whitelist_file, 1);
        match invert_whitelist(whitelist) {
            Some(conditions) => {
                for condition in conditions {
                    relay.add_drop_step(&location, condition);
                }
            }
            None => self.draft.note_routing_difference(
                &location,
                "the list cannot be fully translated and a partial list would drop too much, so all names \
                 pass; rewrite it as `keep` rules",
            ),
        }
        Ok(())
    }

    /// Returns the destination with its plaintext port, using the daemons in carbon.conf to map a pickle port to it.
    fn build_plaintext_destination(
        &mut self,
        settings: &IniSection,
        location: &RelayConfigLocation,
        destination: &str,
    ) -> String {
        if sends_plaintext(settings) {
            return destination.to_owned();
        }

        let port = split_destination(destination).port;
        let is_receiver =
            |daemon: &&IniSection| daemon.name != settings.name && daemon.receiver_port("PICKLE").0 == port;
        let Some(receiver) = self.daemons.iter().find(is_receiver) else {
            return self.draft.replace_pickle_port(location, destination, None);
        };

        let mut known_port = receiver.value_or("LINE_RECEIVER_PORT", "").parse().ok();
        let is_plaintext_disabled = known_port == Some(0);
        if is_plaintext_disabled && let Ok(pickle_port) = port.parse::<u16>() {
            let suggested_port = pickle_port.wrapping_add(SUGGESTED_PORT_OFFSET);
            known_port = Some(suggested_port);

            let (_, port_location) = receiver.receiver_port("LINE");
            self.draft.note_untranslated(
                port_location,
                format!(
                    "[{}] only accepts pickle, but Packetboat sends plaintext; set `LINE_RECEIVER_PORT = \
                     {suggested_port}` there on each host, and restart it",
                    escape_for_message(&receiver.name)
                ),
            );
        }
        self.draft.replace_pickle_port(location, destination, known_port)
    }

    fn translate_ring(&mut self, settings: &IniSection) -> Vec<Rc<RelayTarget>> {
        let (destinations, location) = settings.destinations();
        let mut shards = Vec::new();
        for destination in destinations {
            shards.push(self.build_plaintext_destination(settings, location, destination));
        }

        // Instances at the same address are one server, which needs no ring.
        if shards.len() > 1
            && shards
                .iter()
                .all(|shard| shard_address(shard) == shard_address(&shards[0]))
        {
            return self
                .draft
                .intern_graphite_target(location, "graphite", &shards[0], 1)
                .into_iter()
                .collect();
        }

        let is_diverse = settings.get_bool("DIVERSE_REPLICAS").unwrap_or(true);
        let hosts: HashSet<&str> = shards.iter().map(|shard| split_destination(shard).host).collect();
        // carbon uses fewer replicas if there are too few destinations.
        let max_replicas = settings
            .value_or("REPLICATION_FACTOR", "1")
            .parse()
            .unwrap_or(0)
            .min(shards.len());
        let replicas = if is_diverse {
            max_replicas.min(hosts.len())
        } else {
            max_replicas
        };

        let hash = settings
            .get("ROUTER_HASH_TYPE")
            .map(|(hash, _)| hash)
            .filter(|hash| !hash.is_empty());
        if hash.is_none() && replicas < shards.len() {
            let depends_on_default_diversity =
                max_replicas > 1 && hosts.len() < shards.len() && settings.get("DIVERSE_REPLICAS").is_none();
            let extra_fix = if depends_on_default_diversity {
                format!(", and set `diverse_replicas: false` and `replicas: {max_replicas}`")
            } else {
                String::new()
            };
            self.draft.note_for_review(
                location,
                format!(
                    "carbon 0.9 assigns some names to different shards than this ring; if it wrote the \
                     existing data, add `relay: carbon-relay-0.9`{extra_fix}"
                ),
            );
        }

        let keys = format!(
            "hash: {}, replicas: {replicas}, diverse_replicas: {is_diverse}",
            quote_yaml(hash.unwrap_or("carbon_ch"))
        );
        self.draft
            .add_ring_target(location, "graphite", &shards, &keys)
            .into_iter()
            .collect()
    }

    /// Translates relay-rules.conf. The default rule applies last, regardless of its position in the file.
    fn translate_rules(
        &mut self,
        relay: &mut ParsedRelayConfig,
        settings: &IniSection,
        file: &Path,
    ) -> Result<(), String> {
        let (_, location) = settings.get_or("RELAY_METHOD", "");
        let Some(rules) = self.read_sections(file)? else {
            return Err(format!("{location}: the relay routes by rules, but {} is missing", file.display()));
        };

        let Some(default_rule) = rules.iter().find(|rule| rule.is_enabled("DEFAULT")) else {
            return Err(format!(
                "{}: no rule has `default = true`, which carbon requires",
                RelayConfigLocation::new(file, 1)
            ));
        };

        for rule in rules
            .iter()
            .filter(|rule| rule.get("PATTERN").is_some())
            .chain([default_rule])
        {
            if relay.ends_with_catch_all() {
                break;
            }

            let (expression, location) = rule.get_or("PATTERN", "");
            if let Some(condition) =
                self.draft
                    .translate_condition(location, expression, RegexDialect::PythonIgnoreCase)
            {
                let targets = self.translate_rule_destinations(settings, rule);
                let stops = !rule.is_enabled("CONTINUE");
                relay.add_send_step(location, condition, targets, stops);
            }
        }
        Ok(())
    }

    fn translate_rule_destinations(
        &mut self,
        settings: &IniSection,
        rule: &IniSection,
    ) -> Vec<Rc<RelayTarget>> {
        let (destinations, location) = rule.destinations();
        let (relay_destinations, _) = settings.destinations();

        let mut targets = Vec::new();
        for destination in &destinations {
            if relay_destinations.is_empty() || relay_destinations.contains(destination) {
                let shard = self.build_plaintext_destination(settings, location, destination);
                targets.extend(self.draft.intern_graphite_target(
                    location,
                    &rule.name,
                    &shard,
                    destinations.len(),
                ));
            } else {
                self.draft.note_for_review(
                    location,
                    format!(
                        "the relay skips {} because it is not in DESTINATIONS; if it should receive \
                         metrics, add it there and convert again",
                        escape_for_message(destination)
                    ),
                );
            }
        }
        targets
    }
}
