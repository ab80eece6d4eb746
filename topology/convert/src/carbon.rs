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
use super::relay::Program;
use super::relay::Relay;
use super::target::{Target, address, split_destination};
use super::{Draft, Host, Place, quoted};
use sections::{Section, instances, sections};

struct Reader<'a> {
    draft: &'a mut Draft,
    host: &'a dyn Host,
    /// The file given on the command line.
    file: &'a Path,
    names_rules: bool,
    /// All daemons in carbon.conf. Empty if that file is missing.
    daemons: Vec<Section>,
}

pub(super) fn read(
    draft: &mut Draft,
    file: &Path,
    text: &str,
    host: &dyn Host,
) -> Result<Vec<Relay>, String> {
    let given = sections(file, text)?;
    let names_rules = given.iter().any(|section| section.get("PATTERN").or(section.get("DEFAULT")).is_some());
    let mut reader = Reader { draft, host, file, names_rules, daemons: Vec::new() };
    let settings = if names_rules {
        reader.sections(&file.with_file_name("carbon.conf"))?.unwrap_or_default()
    } else {
        given
    };
    let all =
        ["cache", "aggregator-cache", "relay", "aggregator"].map(|program| instances(&settings, program));
    reader.daemons = all.concat();
    let ports =
        reader.daemons.iter().flat_map(|it| ["LINE", "PICKLE"].map(|kind| it.port(kind).0.parse::<u16>()));
    reader.draft.taken_ports.extend(ports.flatten());

    let [.., mut relays, mut aggregators] = all;
    if relays.is_empty() && names_rules {
        return Ok(vec![reader.rules_alone()?]);
    }
    aggregators.retain(|it| {
        relays.is_empty()
            || reader.aggregates(it)
            || reader.has_entries(it.or("REWRITE_RULES", "rewrite-rules.conf").0)
    });
    // The stock carbon.conf has both [relay] and [aggregator], so only their rule files show which are in use.
    let count = relays.len();
    relays.retain(|relay| aggregators.is_empty() || !reader.stays_for(relay, &aggregators));
    let is_behind = relays.is_empty() || relays.len() < count;
    aggregators.retain(|aggregator| {
        let is_served = relays.iter().any(|relay| feeds(aggregator, relay));
        if !is_behind && !is_served {
            reader.draft.check(
                &aggregator.at,
                "this aggregator does not write to the relay, so it is left unchanged",
            );
        }
        is_behind && !is_served
    });
    let mut found = relays.iter().map(|it| reader.relay(it, count == 1)).collect::<Result<Vec<_>, _>>()?;
    let groups = aggregators.chunk_by(|one, other| one.get("DESTINATIONS") == other.get("DESTINATIONS"));
    found.extend(groups.map(|group| reader.behind_aggregators(group)));
    Ok(found)
}

/// Whether one carbon daemon sends to another on the same host.
fn feeds(sender: &Section, receiver: &Section) -> bool {
    let (own, _) = receiver.port(if writes_lines(sender) { "LINE" } else { "PICKLE" });
    sender
        .destinations()
        .0
        .into_iter()
        .map(split_destination)
        .any(|(host, port, _)| is_loopback(host) && port == own)
}

fn writes_lines(settings: &Section) -> bool {
    settings.or("DESTINATION_PROTOCOL", "pickle").0 == "line"
}

fn instance(settings: &Section) -> &str {
    settings.name.split_once(':').map_or("a", |(_, instance)| instance)
}

impl Reader<'_> {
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
        self.text(&self.file.with_file_name(name))
            .map_or(true, |text| text.unwrap_or_default().lines().any(is_entry))
    }

    fn aggregates(&self, settings: &Section) -> bool {
        self.has_entries(settings.or("AGGREGATION_RULES", "aggregation-rules.conf").0)
    }

    /// Whether `relay` is left unconverted, because it sends to one of the `aggregators` or cannot run.
    fn stays_for(&mut self, relay: &Section, aggregators: &[Section]) -> bool {
        let method = relay.or("RELAY_METHOD", "rules").0;
        if method == "rules"
            && !self.names_rules
            && !self.has_entries(relay.or("RELAY_RULES", "relay-rules.conf").0)
        {
            self.draft
                .check(&relay.at, "this relay has no rules file and cannot run, so it is not converted");
            return true;
        }
        let stays = method.contains("aggregated") || aggregators.iter().any(|it| feeds(relay, it));
        if stays {
            self.draft.check(
                &relay.at,
                "this relay sends to an aggregator, where a backlog would distort the aggregates; leave it unchanged",
            );
        }
        stays
    }

    /// Places an agent behind aggregators that share their destinations. Aggregators always use consistent hashing.
    fn behind_aggregators(&mut self, group: &[Section]) -> Relay {
        let first = &group[0];
        let targets = self.ring(first);
        let key = if writes_lines(first) { "graphite" } else { "pickle" };
        let (mut relay, address) = Relay::behind_aggregator(self.draft, &first.at, key);
        for Section { at, name, .. } in group {
            self.draft.missing(at, format!("Packetboat does not aggregate, so the aggregator stays in front of the agent; in [{}], set `DESTINATIONS = {address}` and `REPLICATION_FACTOR = 1`", plain(name)));
        }
        relay.send(&first.at, Condition::default(), targets, true);
        Relay { instance: first.name.clone(), ..relay }
    }

    fn rules_alone(&mut self) -> Result<Relay, String> {
        let (mut relay, at) = (Relay::default(), Place::new(self.file, 1));
        self.rules(
            &mut relay,
            &Section { name: String::new(), at: at.clone(), keys: Vec::new() },
            self.file,
        )?;
        let lines = self.draft.free_port(2013);
        let pickles = self.draft.free_port(lines + 1);
        relay.listen(self.draft, &at, "graphite", "", &lines.to_string());
        relay.listen(self.draft, &at, "pickle", "", &pickles.to_string());
        self.draft.check(&at, format!("there is no carbon.conf with [relay] next to this file, so the agent listens on ports {lines} and {pickles}; check them against the relay"));
        Ok(relay)
    }

    fn relay(&mut self, settings: &Section, is_only: bool) -> Result<Relay, String> {
        let (rules, instance) = (self.rules_file(settings, is_only), instance(settings).to_owned());
        let file =
            if self.names_rules { self.file.with_file_name("carbon.conf") } else { self.file.to_owned() };
        let program = Some(Program::Carbon { file, instance: instance.clone(), rules: rules.clone() });
        let mut relay = Relay { instance, program, ..Relay::default() };
        let udp = (settings.flag("ENABLE_UDP_LISTENER") == Some(true)).then_some(("udp", "UDP"));
        for (key, kind) in [("graphite", "LINE"), ("pickle", "PICKLE")].into_iter().chain(udp) {
            let (port, at) = settings.port(kind);
            relay.listen(self.draft, at, key, settings.or(&format!("{kind}_RECEIVER_INTERFACE"), "").0, port);
        }
        self.other_keys(settings);
        if settings.flag("USE_WHITELIST") == Some(true) {
            self.lists(&mut relay)?;
        }
        if settings.flag("TAG_RELAY_NORMALIZED") == Some(true) {
            relay.change(self.draft, &settings.at, "sort_tags: \"**\"".to_owned());
        }
        match settings.or("RELAY_METHOD", "rules") {
            ("rules" | "relay-rules", _) => self.rules(&mut relay, settings, &rules)?,
            ("constant", _) => relay.send(&settings.at, Condition::default(), self.targets(settings, settings), true),
            ("consistent-hashing", _) => relay.send(&settings.at, Condition::default(), self.ring(settings), true),
            ("aggregated-consistent-hashing", at) if !self.aggregates(settings) => {
                self.draft.check(at, "there are no aggregation rules next to this file, so the ring hashes names unchanged; make sure that the relay has none");
                relay.send(&settings.at, Condition::default(), self.ring(settings), true);
            }
            (other, at) if other.contains("aggregated") => self.draft.missing(at, "this relay sends to aggregators, where a backlog would distort the aggregates; keep it, and convert the aggregators' carbon.conf"),
            (other, at) => self.draft.missing(at, format!("Packetboat does not support `{}`; keep the relay, and put an agent in front of it", plain(other))),
        }
        Ok(relay)
    }

    /// Returns the relay's rules file. A file given on the command line wins, unless several relays configure their
    /// own.
    fn rules_file(&mut self, settings: &Section, is_only: bool) -> PathBuf {
        match settings.get("RELAY_RULES") {
            Some((name, at)) if self.names_rules && is_only => {
                if !self.file.ends_with(name) {
                    self.draft.check(
                        at,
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
        for (key, ..) in &settings.keys {
            let (value, at) = settings.or(key, "");
            let (is_missing, fix) = match (&**key, &*value.to_lowercase()) {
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
            let note = if is_missing { Draft::missing } else { Draft::check };
            note(self.draft, at, format!("Packetboat does not support this {key} setting; {fix}"));
        }
    }

    /// Parses a whitelist or blacklist. `None` represents a line that could not be translated.
    fn list(&mut self, file: &Path) -> Result<Vec<Option<(Place, Condition)>>, String> {
        let (text, mut found) = (self.text(file)?.unwrap_or_default(), Vec::new());
        for (line, number) in text.lines().zip(1..).filter(|(line, _)| !line.starts_with('#')) {
            let at = Place::new(file, number);
            match line.trim() {
                "" => {}
                line if line.starts_with(['*', '+', '?']) => self.draft.check(
                    &at,
                    "carbon skips this line because it is not a valid regex, and the topology omits it",
                ),
                line => found.push(self.draft.condition(&at, line, Dialect::Python).map(|when| (at, when))),
            }
        }
        Ok(found)
    }

    /// An empty whitelist lets all names pass.
    fn lists(&mut self, relay: &mut Relay) -> Result<(), String> {
        let [black, white] = ["blacklist.conf", "whitelist.conf"].map(|name| self.file.with_file_name(name));
        self.list(&black)?.into_iter().flatten().for_each(|(at, when)| relay.drop(&at, when));
        let allowed = Vec::from_iter(self.list(&white)?.into_iter().map(|entry| Some(entry?.1)));
        let (simple, further): (Vec<_>, Vec<_>) =
            allowed.iter().partition(|it| it.as_ref().is_some_and(Condition::is_simple));
        let none = simple.into_iter().flatten().flat_map(|it| it.all.clone()).collect();
        let others = further
            .iter()
            .try_fold(vec![Condition { all: Vec::new(), none }], |left, it| without(left, it.as_ref()?));
        match others.filter(|others| others.iter().all(|it| it.all.len() <= 1)) {
            _ if allowed.is_empty() => {}
            Some(others) => others.into_iter().for_each(|when| relay.drop(&Place::new(&white, 1), when)),
            None => self.draft.misrouted(
                &Place::new(&white, 1),
                "the list cannot be fully translated and a partial list would drop too much, so all names pass; \
                 rewrite it as `keep` rules",
            ),
        }
        Ok(())
    }

    /// Returns the destination with its plaintext port, using the daemons in carbon.conf to map a pickle port to it.
    fn shard(&mut self, settings: &Section, at: &Place, destination: &str) -> String {
        if writes_lines(settings) {
            return destination.to_owned();
        }
        let port = split_destination(destination).1;
        let is_receiver = |it: &&Section| it.name != settings.name && it.port("PICKLE").0 == port;
        let Some(receiver) = self.daemons.iter().find(is_receiver) else {
            return self.draft.line_port(at, destination, None);
        };
        let mut known = receiver.get("LINE_RECEIVER_PORT").and_then(|(line, _)| line.parse().ok());
        if known == Some(0)
            && let Ok(pickle) = port.parse::<u16>()
        {
            let line = *known.insert(pickle.wrapping_add(10_000));
            self.draft.missing(receiver.port("LINE").1, format!("[{}] only accepts pickle, but Packetboat sends plaintext; set `LINE_RECEIVER_PORT = {line}` there on each host, and restart it", plain(&receiver.name)));
        }
        self.draft.line_port(at, destination, known)
    }

    fn ring(&mut self, settings: &Section) -> Vec<Rc<Target>> {
        let (destinations, at) = settings.destinations();
        let shards = Vec::from_iter(destinations.iter().map(|it| self.shard(settings, at, it)));
        if shards.len() > 1 && shards.iter().all(|shard| address(shard) == address(&shards[0])) {
            return Vec::from_iter(self.draft.graphite(at, "graphite", &shards[0], 1));
        }
        let is_diverse = settings.flag("DIVERSE_REPLICAS").unwrap_or(true);
        let hosts: HashSet<&str> = shards.iter().map(|shard| split_destination(shard).0).collect();
        // carbon uses fewer replicas if there are too few destinations.
        let wanted = settings.or("REPLICATION_FACTOR", "1").0.parse().unwrap_or(0).min(shards.len());
        let replicas = if is_diverse { wanted.min(hosts.len()) } else { wanted };
        let hash = settings.get("ROUTER_HASH_TYPE").map(|(hash, _)| hash).filter(|hash| !hash.is_empty());
        if hash.is_none() && replicas < shards.len() {
            let differs =
                wanted > 1 && hosts.len() < shards.len() && settings.get("DIVERSE_REPLICAS").is_none();
            let more = String::from_iter(
                differs.then(|| format!(", and set `diverse_replicas: false` and `replicas: {wanted}`")),
            );
            self.draft.check(at, format!("carbon 0.9 assigns some names to different shards than this ring; if it wrote the existing data, add `relay: carbon-relay-0.9`{more}"));
        }
        let keys = format!(
            "hash: {}, replicas: {replicas}, diverse_replicas: {is_diverse}",
            quoted(hash.unwrap_or("carbon_ch"))
        );
        Vec::from_iter(self.draft.ring(at, "graphite", &shards, &keys))
    }

    /// Translates relay-rules.conf. The default rule applies last, regardless of its position in the file.
    fn rules(&mut self, relay: &mut Relay, settings: &Section, file: &Path) -> Result<(), String> {
        let (_, at) = settings.or("RELAY_METHOD", "");
        let rules = self
            .sections(file)?
            .ok_or_else(|| format!("{at}: the relay routes by rules, but {} is missing", file.display()))?;
        let default = rules.iter().find(|rule| rule.flag("DEFAULT") == Some(true));
        let default = default.ok_or_else(|| {
            format!("{}: no rule has `default = true`, which carbon requires", Place::new(file, 1))
        })?;
        for rule in rules.iter().filter(|rule| rule.get("PATTERN").is_some()).chain([default]) {
            let (expression, at) = rule.or("PATTERN", "");
            if !relay.has_ended()
                && let Some(when) = self.draft.condition(at, expression, Dialect::PythonAnyCase)
            {
                relay.send(at, when, self.targets(settings, rule), rule.flag("CONTINUE") != Some(true));
            }
        }
        Ok(())
    }

    fn targets(&mut self, settings: &Section, rule: &Section) -> Vec<Rc<Target>> {
        let ((destinations, at), (known, _)) = (rule.destinations(), settings.destinations());
        let mut targets = Vec::new();
        for destination in &destinations {
            if known.is_empty() || known.contains(destination) {
                let shard = self.shard(settings, at, destination);
                targets.extend(self.draft.graphite(at, &rule.name, &shard, destinations.len()));
            } else {
                self.draft.check(at, format!("the relay skips {} because it is not in DESTINATIONS; if it should receive metrics, add it there and convert again", plain(destination)));
            }
        }
        targets
    }
}
