//! Reads the `[relay]` of carbon.conf, and the files beside it: relay-rules.conf, blacklist.conf and whitelist.conf.

use std::io;
use std::path::{Path, PathBuf};

use super::{ALL, Draft, Files, Place, STOP, Step, Target, split_destination};
use crate::first::scalar;
use crate::names::plain;

#[derive(Debug, Clone)]
struct Section {
    name: String,
    at: Place,
    /// Each key in capitals, with its value and its place.
    keys: Vec<(String, String, Place)>,
}

impl Section {
    fn get(&self, key: &str) -> Option<(&str, &Place)> {
        self.keys.iter().rfind(|(other, ..)| other == key).map(|(_, value, at)| (&**value, at))
    }

    fn or<'s>(&'s self, key: &str, default: &'s str) -> (&'s str, &'s Place) {
        self.get(key).unwrap_or((default, &self.at))
    }

    fn flag(&self, key: &str) -> Option<bool> {
        self.get(key).map(|(value, _)| ["true", "yes", "on", "1"].contains(&&*value.to_lowercase()))
    }

    fn destinations(&self) -> (Vec<&str>, &Place) {
        let (text, at) = self.or("DESTINATIONS", "");
        (text.split(',').map(str::trim).filter(|it| !it.is_empty()).collect(), at)
    }
}

/// Reads a file as Python's `configparser` does.
fn sections(file: &Path, text: &str) -> Result<Vec<Section>, String> {
    let (mut all, mut key_indent) = (Vec::<Section>::new(), usize::MAX);
    for (whole, number) in text.lines().zip(1..) {
        let (line, at) = (whole.trim(), Place::new(file, number));
        let indent = whole.len() - whole.trim_start().len();
        if line.is_empty() || line.starts_with(['#', ';']) {
            continue;
        }
        if let Some((_, value, _)) =
            all.last_mut().and_then(|last| last.keys.last_mut()).filter(|_| indent > key_indent)
        {
            *value += &format!("\n{line}");
        } else if let Some((name, _)) = line.strip_prefix('[').and_then(|rest| rest.rsplit_once(']')) {
            all.push(Section { name: name.to_owned(), at, keys: Vec::new() });
        } else if let Some(((key, value), section)) = line.split_once(['=', ':']).zip(all.last_mut()) {
            section.keys.push((key.trim().to_uppercase(), value.trim().to_owned(), at));
            key_indent = indent;
        } else {
            return Err(format!("{at}: this is no [section], and no KEY = VALUE in one"));
        }
    }
    let defaults: Vec<_> =
        all.extract_if(.., |section| section.name == "DEFAULT").flat_map(|it| it.keys).collect();
    all.iter_mut().for_each(|section| drop(section.keys.splice(..0, defaults.clone())));
    Ok(all)
}

/// The settings of the relay: `[relay]`, overridden by carbon's default instance `a`. Without both, the first instance.
fn relay(settings: &[Section]) -> Option<Section> {
    let named = |name: &str| settings.iter().find(|section| section.name == name);
    let first_instance = || settings.iter().find(|section| section.name.starts_with("relay:"));
    let mut relay = named("relay:a").or(named("relay")).or_else(first_instance)?.clone();
    let is_inherited = |(key, ..): &&(String, String, Place)| relay.get(key).is_none();
    let inherited: Vec<_> =
        named("relay").iter().flat_map(|common| &common.keys).filter(is_inherited).cloned().collect();
    relay.keys.extend(inherited);
    Some(relay)
}

struct Reader<'a> {
    draft: &'a mut Draft,
    /// All sections of carbon.conf. There are none if it is missing.
    settings: &'a [Section],
    relay: &'a Section,
}

pub(super) fn read(draft: &mut Draft, file: &Path, text: &str, files: Files<'_>) -> Result<(), String> {
    let beside = |name: &str| match files(&file.with_file_name(name)) {
        Ok(mut found) => Ok(found.pop()),
        Err(cause) if cause.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(cause) => Err(format!("cannot read {}: {cause}", file.with_file_name(name).display())),
    };
    let parsed = |name: &str| beside(name)?.map(|(file, text)| sections(&file, &text)).transpose();
    let given = sections(file, text)?;
    let is_settings = given.iter().any(|section| {
        section.name.split(':').next() == Some("relay")
            && section.get("PATTERN").or(section.get("DEFAULT")).is_none()
    });
    let (settings, rules) =
        if is_settings { (given, None) } else { (parsed("carbon.conf")?.unwrap_or_default(), Some(given)) };
    let unknown = Section { name: String::new(), at: Place::new(file, 1), keys: Vec::new() };
    let relay = relay(&settings);
    let mut reader = Reader { draft, settings: &settings, relay: relay.as_ref().unwrap_or(&unknown) };
    match &relay {
        Some(_) => reader.settings(),
        None => {
            reader.draft.listen(&unknown.at, "graphite", "", "2013");
            reader.draft.listen(&unknown.at, "pickle", "", "2014");
            reader.draft.check(&unknown.at, "no carbon.conf with [relay] is beside this file, so the agent takes the ports 2013 and 2014; compare them");
        }
    }
    if reader.relay.flag("USE_WHITELIST") == Some(true) {
        reader.list(beside("blacklist.conf")?, Step::Drop);
        reader.list(beside("whitelist.conf")?, Step::Only);
    }
    match reader.relay.or("RELAY_METHOD", "rules") {
        ("rules", at) => {
            let (name, name_at) = reader.relay.or("RELAY_RULES", "relay-rules.conf");
            if rules.is_some() && reader.relay.get("RELAY_RULES").is_some() && !file.ends_with(name) {
                reader.draft.check(
                    name_at,
                    format!("the relay reads {}, and not this file of rules; compare them", plain(name)),
                );
            }
            let missing =
                || format!("{at}: the relay routes by rules; put its {} beside this file", plain(name));
            reader.rules(&rules.map_or_else(|| parsed(name)?.ok_or_else(missing), Ok)?)?;
        }
        ("consistent-hashing", _) => reader.ring(),
        (other, at) => reader.draft.missing(
            at,
            format!("Packetboat has no `{}`; keep the relay, and put an agent before it", plain(other)),
        ),
    }
    Ok(())
}

impl Reader<'_> {
    fn settings(&mut self) {
        let (draft, relay) = (&mut *self.draft, self.relay);
        let udp = (relay.flag("ENABLE_UDP_LISTENER") == Some(true)).then_some(("graphite", "UDP", "2003"));
        for (key, kind, usual) in
            [("graphite", "LINE", "2003"), ("pickle", "PICKLE", "2004")].into_iter().chain(udp)
        {
            let (port, at) = relay.or(&format!("{kind}_RECEIVER_PORT"), usual);
            draft.listen(at, key, relay.or(&format!("{kind}_RECEIVER_INTERFACE"), "").0, port);
        }
        for (key, value, at) in &relay.keys {
            let fix = match (&**key, &*value.to_lowercase()) {
                (_, "" | "false" | "0" | "none") | ("DESTINATION_PROTOCOL", "line" | "pickle") => continue,
                ("DESTINATION_PROTOCOL" | "DESTINATION_TRANSPORT", _) => {
                    "name a port for plain lines, or run an agent at the far end"
                }
                ("DYNAMIC_ROUTER", _) => "metrics wait for their store, so give the spool room",
                ("TAG_RELAY_NORMALIZED", _) => "let the senders sort their tags",
                ("DESTINATION_POOL_REPLICAS", _) => "set `connections` of the link",
                ("ENABLE_AMQP" | "PROTOBUF_RECEIVER_PORT", _) => {
                    "let these senders use lines, pickles or STOMP"
                }
                ("MIN_TIMESTAMP_RESOLUTION", _) => "set it in the caches",
                _ => continue,
            };
            draft.missing(at, format!("Packetboat has nothing like this {key}; {fix}"));
        }
        for other in self.settings.iter().filter(|section| section.name != relay.name) {
            let (udp_port, at) = other.or("UDP_RECEIVER_PORT", "2003");
            if other.name.starts_with("relay:") {
                draft.missing(
                    &other.at,
                    format!(
                        "only [{}] is read; convert a copy that has this instance as [relay:a]",
                        plain(&relay.name)
                    ),
                );
            } else if other.name != "relay"
                && other.flag("ENABLE_UDP_LISTENER") == Some(true)
                && udp_port == relay.or("LINE_RECEIVER_PORT", "2003").0
            {
                draft.missing(at, "the agent takes UDP on the line port of the relay, so it cannot start; turn ENABLE_UDP_LISTENER off here");
            }
        }
    }

    /// A list with an expression that has no patterns is left out as a whole, if it would drop too much otherwise.
    fn list(&mut self, file: Option<(PathBuf, String)>, step: fn(Vec<String>) -> Step) {
        let Some((file, text)) = file else { return };
        let lines =
            text.lines().zip(1..).filter(|(line, _)| !line.starts_with('#') && !line.trim().is_empty());
        let found: Vec<_> = lines
            .map(|(line, number)| self.draft.patterns(&Place::new(&file, number), line.trim(), true))
            .collect();
        let (at, is_whole) = (Place::new(&file, 1), found.iter().all(Option::is_some));
        match step(found.into_iter().flatten().flatten().collect()) {
            Step::Only(_) if !is_whole => self.draft.missing(
                &at,
                "a part of the list would drop too much, so all names pass; write it as `keep` rules",
            ),
            Step::Only(names) | Step::Drop(names) if names.is_empty() => {}
            Step::Only(names) if names.iter().any(|pattern| pattern == ALL) => {}
            step => self.draft.step(&at, step),
        }
    }

    /// The destination with its line port. The caches of this carbon.conf tell which one belongs to a pickle port.
    fn store(&mut self, at: &Place, destination: &str) -> String {
        if self.relay.or("DESTINATION_PROTOCOL", "pickle").0 == "line" {
            return destination.to_owned();
        }
        let known = |port: &str| {
            let has_port =
                |section: &&Section| section.get("PICKLE_RECEIVER_PORT").is_some_and(|(own, _)| own == port);
            Some(self.settings.iter().find(has_port)?.get("LINE_RECEIVER_PORT")?.0.to_owned())
        };
        self.draft.line_port(at, destination, known)
    }

    fn ring(&mut self) {
        let relay = self.relay;
        let (destinations, at) = relay.destinations();
        let stores: Vec<String> =
            destinations.iter().map(|destination| self.store(at, destination)).collect();
        let is_diverse = relay.flag("DIVERSE_REPLICAS").unwrap_or(true);
        let mut hosts: Vec<&str> = stores.iter().map(|store| split_destination(store).0).collect();
        hosts.sort_unstable();
        hosts.dedup();
        // carbon makes fewer replicas if it has too few places for them.
        let wanted = relay.or("REPLICATION_FACTOR", "1").0.parse().unwrap_or(0);
        let replicas = if is_diverse { hosts.len() } else { stores.len() }.min(wanted);
        let keys = [
            format!("hash: {}", scalar(relay.or("ROUTER_HASH_TYPE", "carbon_ch").0)),
            format!("replicas: {replicas}"),
            format!("diverse_replicas: {is_diverse}"),
        ];
        let targets = Vec::from_iter(self.draft.ring(at, "graphite", &stores, &keys));
        self.draft.step(at, Step::Send { names: vec![ALL.to_owned()], targets, skips: STOP });
    }

    /// The default rule is the last one, wherever it stands.
    fn rules(&mut self, rules: &[Section]) -> Result<(), String> {
        for rule in rules {
            let Some((expression, at)) = rule.get("PATTERN") else { continue };
            let Some(names) = self.draft.patterns(at, expression, true) else { continue };
            if names.iter().any(|pattern| pattern.contains(char::is_alphabetic)) {
                self.draft.check(at, "carbon ignores the case of letters here, and Packetboat does not; add a pattern for each other spelling in use");
            }
            let targets = self.targets(rule);
            self.draft.step(
                at,
                Step::Send {
                    names,
                    targets,
                    skips: if rule.flag("CONTINUE") == Some(true) { 0 } else { STOP },
                },
            );
        }
        let default = rules.iter().find(|rule| rule.flag("DEFAULT") == Some(true));
        let default = default.ok_or_else(|| {
            format!(
                "{}: no rule has `default = true`, which carbon needs",
                rules.first().unwrap_or(self.relay).at
            )
        })?;
        let targets = self.targets(default);
        self.draft.step(&default.at, Step::Send { names: vec![ALL.to_owned()], targets, skips: STOP });
        Ok(())
    }

    fn targets(&mut self, rule: &Section) -> Vec<Target> {
        let ((destinations, at), (known, _)) = (rule.destinations(), self.relay.destinations());
        let mut targets = Vec::new();
        for destination in &destinations {
            if !known.is_empty() && !known.contains(destination) {
                self.draft.check(at, format!("the relay skips {}, which its DESTINATIONS lack; add a link if it should get metrics", plain(destination)));
                continue;
            }
            let store = self.store(at, destination);
            let (host, port, _) = split_destination(&store);
            let name =
                if destinations.len() == 1 { rule.name.clone() } else { format!("{}-{store}", rule.name) };
            targets.extend(self.draft.graphite(at, &name, &format!("{host}:{port}")));
        }
        targets
    }
}
