//! Parses carbon-relay-ng configurations. The relay drops, renames, aggregates and routes, in that order.

mod table;

use std::path::Path;

use regex_syntax::escape;
use topology::names::plain;

use super::condition::{Condition, regex, without};
use super::expression::{Dialect, Expression};
use super::relay::Relay;
use super::target::split_destination;
use super::{Draft, Host, Place, quoted};
use table::{Entry, Table};

const CONDITIONS: [&str; 6] = ["prefix", "sub", "regex", "notprefix", "notsub", "notregex"];
const ROUTES: [&str; 4] = ["sendAllMatch", "sendFirstMatch", "consistentHashing", "consistentHashing-v2"];
const TOO_MANY: &str = "these conditions produce too many combinations; split the route";

pub(super) fn read(draft: &mut Draft, file: &Path, text: &str, host: &dyn Host) -> Result<Relay, String> {
    let text = expanded(draft, file, text, host);
    let (table, mut relay) = (Table::read(draft, file, &text)?, Relay::default());
    if let Some(at) = table.aggregations.first() {
        return Ok(behind_aggregator(draft, at, &table));
    }
    settings(draft, &mut relay, &table, file);
    for block in &table.blocks {
        if CONDITIONS.iter().all(|key| block.get(key).is_empty()) {
            draft.misrouted(&block.at, "unknown blocklist entry; add a `drop` rule instead");
        } else {
            alternatives(draft, block).into_iter().for_each(|when| relay.drop(&block.at, when));
        }
    }
    for rewriter in &table.rewriters {
        if let Some(rule) = rename(draft, rewriter) {
            relay.change(draft, &rewriter.at, rule);
        }
    }
    table.routes.iter().for_each(|it| route(draft, &mut relay, it));
    Ok(relay)
}

/// Expands variables as the relay does: `${HOST}` becomes the host name, and other variables lose one pair of braces.
fn expanded(draft: &mut Draft, file: &Path, text: &str, host: &dyn Host) -> String {
    let name = host.read(Path::new("/proc/sys/kernel/hostname")).unwrap_or_default();
    let (name, mut result) = (name.trim().split('.').next().unwrap_or_default(), String::new());
    for (line, number) in text.split_inclusive('\n').zip(1..) {
        let mut parts = line.split('$');
        result.extend(parts.next());
        for part in parts {
            let (variable, rest) = variable(part);
            if variable != "HOST" {
                result.extend(["$", variable, rest]);
                continue;
            }
            result.extend([name, rest]);
            if !["#", "instance"].iter().any(|start| line.trim_start().starts_with(start)) {
                draft.check(
                    &Place::new(file, number),
                    format!("HOST was expanded to `{name}`; run this on the relay's host"),
                );
            }
        }
    }
    result
}

/// Splits the text after a `$` into a variable name and the remainder.
fn variable(text: &str) -> (&str, &str) {
    let end = text.find(|char: char| !char.is_alphanumeric() && char != '_').unwrap_or(text.len());
    text.strip_prefix('{').and_then(|inner| inner.split_once('}')).unwrap_or(text.split_at(end))
}

/// Places an agent behind a relay that aggregates. The agent replaces only routing, which is the relay's last stage.
fn behind_aggregator(draft: &mut Draft, at: &Place, table: &Table) -> Relay {
    let (mut routed, mut keys) = (Relay::default(), Vec::new());
    for entry in table.routes.iter().filter(|it| ROUTES.contains(&it.get("type"))) {
        route(draft, &mut routed, entry);
        keys.push(format!("`{}`", plain(entry.get("key"))));
    }
    let ports = table.settings.values().filter_map(|(_, it)| split_destination(it).1.parse::<u16>().ok());
    draft.taken_ports.extend(ports);
    let (relay, address) = Relay::behind_aggregator(draft, at, "graphite");
    let spools = table.routes.iter().flat_map(|it| &it.destinations).any(|it| it.get("spool") == "true");
    let spool = if spools { " spool=true" } else { "" };
    let fix = match keys.is_empty() {
        true => "it has no route to Graphite, so leave it unchanged".to_owned(),
        false => format!(
            "remove the routes {}, and add a [[route]] with `key = 'packetboat'`, `type = 'sendAllMatch'` and `destinations = ['{address}{spool}']`",
            keys.join(", ")
        ),
    };
    draft.missing(
        at,
        format!("Packetboat does not aggregate, so the relay stays in front of the agent; {fix}"),
    );
    Relay { steps: routed.steps, ..relay }
}

fn settings(draft: &mut Draft, relay: &mut Relay, table: &Table, file: &Path) {
    let get = |key: &str| table.settings.get(key).filter(|(_, value)| !value.is_empty());
    for (key, name) in [("graphite", "listen_addr"), ("udp", "listen_addr"), ("pickle", "pickle_addr")] {
        if let Some((at, address)) = get(name) {
            let (host, port, _) = split_destination(address);
            relay.listen(draft, at, key, host, port);
        }
    }
    relay.note_ipv6(draft);
    if relay.listeners.is_empty() {
        draft.missing(&Place::new(file, 1), "the relay has no listener; set `listen_addr` and convert again");
    }
    if let Some((at, _)) = get("validate_order") {
        draft.missing(at, "agents accept out-of-order points; make sure that the database accepts them too");
    }
    if let Some((at, _)) = get("amqp_enabled") {
        draft.missing(
            at,
            "Packetboat does not support AMQP; enable STOMP on the broker and `collect` from its queue",
        );
    }
    if get("validation_level_legacy").is_none_or(|(_, level)| level != "none") {
        draft.check(&Place::new(file, 1), "carbon-relay-ng rejects names with unusual characters, but Packetboat forwards them; `{ drop: 'regex [^!-~]' }` drops non-ASCII names");
    }
}

/// Returns the names that satisfy all conditions of `entry`. Empty if any condition cannot be translated.
fn alternatives(draft: &mut Draft, entry: &Entry) -> Vec<Condition> {
    let all = CONDITIONS.iter().try_fold(vec![Condition::default()], |so_far, &key| {
        let value =
            if key == "sub" && entry.get(key).is_empty() { entry.get("substr") } else { entry.get(key) };
        let condition = match key.trim_start_matches("not") {
            _ if value.is_empty() => return Some(so_far),
            "prefix" => draft.condition(&entry.at, &format!("^{}", escape(value)), Dialect::Go)?,
            "sub" => draft.condition(&entry.at, &escape(value), Dialect::Go)?,
            _ => searched(draft, &entry.at, value)?,
        };
        if key.starts_with("not") { without(so_far, &condition) } else { Some(both(&so_far, &[condition])) }
    });
    all.unwrap_or_default()
}

fn both(some: &[Condition], others: &[Condition]) -> Vec<Condition> {
    some.iter().flat_map(|one| others.iter().filter_map(|other| one.and(other))).collect()
}

/// Returns the condition for a `regex`, excluding names that do not begin with its [`demanded_start`].
fn searched(draft: &mut Draft, at: &Place, source: &str) -> Option<Condition> {
    let mut condition = Condition::from(draft.names(at, source, Dialect::Go)?);
    let start = demanded_start(source);
    if !start.is_empty() && !condition.all.iter().any(|names| names.all_start_with(&start)) {
        draft.check(
            at,
            format!(
                "the relay applies `{}` only to names that begin with `{start}`; the topology does the same",
                plain(source)
            ),
        );
        let others = start.char_indices().map(|(at, char)| format!("^{}([^{char}]|$)", escape(&start[..at])));
        condition.none.push(draft.names(at, &Vec::from_iter(others).join("|"), Dialect::Go)?);
    }
    Some(condition)
}

/// Returns the literal prefix after a leading `^`. The relay requires it of every name, even if `?` or `|` follows.
fn demanded_start(expression: &str) -> String {
    let is_letter = |char: char| char.is_ascii_alphanumeric() || "_-".contains(char);
    let mut start = Vec::new();
    for segment in expression.strip_prefix('^').unwrap_or_default().split("\\.") {
        let letters = segment.split(|char| !is_letter(char)).next().unwrap_or_default();
        start.push(letters);
        if letters != segment {
            break;
        }
    }
    start.join(".")
}

/// Returns the rule keys for a rewriter. Text between slashes is a regex.
fn rename(draft: &mut Draft, rewriter: &Entry) -> Option<String> {
    let (at, new) = (&rewriter.at, rewriter.get("new"));
    let in_slashes = |key| rewriter.get(key).strip_prefix('/')?.strip_suffix('/');
    let source = |key| in_slashes(key).map_or_else(|| escape(rewriter.get(key)), str::to_owned);
    let times = match rewriter.get("max") {
        _ if rewriter.get("old").is_empty() => "0",
        max if max == "-1" || in_slashes("old").is_some() => "all",
        max => max,
    };
    if ["", "0"].contains(&times) {
        draft.check(at, "this rewriter replaces nothing and is omitted; if that is unintended, set `old` and `max = -1` and convert again");
        return None;
    }
    let old = draft.expression(at, &source("old"), Dialect::Go)?;
    let to =
        if in_slashes("old").is_some() { replacement(draft, at, new, &old) } else { new.replace('$', "$$") };
    let times = times
        .parse::<u32>()
        .ok()
        .filter(|times| *times <= 4096)
        .map_or("all".to_owned(), |it| it.to_string());
    let mut keys =
        format!("rename: {}, to: {}, times: {times}", quoted(&regex(&old.text, true)), quoted(&to));
    if !rewriter.get("not").is_empty() {
        keys += &format!(", unless: {}", quoted(draft.names(at, &source("not"), Dialect::Go)?.as_ref()));
    }
    Some(keys)
}

/// Translates the group references in `text` as Go's `Regexp.Expand` interprets them.
fn replacement(draft: &mut Draft, at: &Place, mut text: &str, old: &Expression) -> String {
    let mut to = String::new();
    while let Some((before, after)) = text.split_once('$') {
        let name;
        (name, text) = after.strip_prefix('$').map_or_else(|| variable(after), |rest| ("", rest));
        to += before;
        match old.group(name) {
            Some(_) => to += &format!("${{{name}}}"),
            None if name.is_empty() => to += "$$",
            None => draft.missing(at, format!("the unknown group `{}` expands to nothing in both the relay and the topology; if the names in Graphite differ, write a group as `${{{{1}}}}`, and convert again", plain(name))),
        }
    }
    to + text
}

/// Translates a route. Each route receives all metrics that match its conditions, regardless of other routes.
fn route(draft: &mut Draft, relay: &mut Relay, route: &Entry) {
    let (at, kind, key) = (&route.at, route.get("type"), route.get("key"));
    if !ROUTES.contains(&kind) {
        return draft.missing(at, format!("Packetboat does not support `{}`; keep a relay with only this route, and add a link with `copy: true` to it", plain(kind)));
    }
    if route.destinations.is_empty() {
        return draft.missing(
            at,
            "this route has no destination; in a command, put two spaces before each destination",
        );
    }
    let mut left = alternatives(draft, route);
    if let Some(version) = kind.strip_prefix("consistentHashing") {
        let shards = Vec::from_iter(route.destinations.iter().map(|it| shard(draft, it)));
        let ring = Vec::from_iter(draft.ring(at, key, &shards, &format!("relay: carbon-relay-ng{version}")));
        return left.into_iter().for_each(|when| relay.send(at, when, ring.clone(), false));
    }
    for destination in &route.destinations {
        if left.is_empty() {
            break;
        }
        let (at, own) = (&destination.at, alternatives(draft, destination));
        if ["regex", "notregex"].iter().any(|key| destination.get(key).contains('$')) {
            draft.misrouted(at, "the relay matches the whole line here, so `$` is the end of the timestamp, but in the topology it is the end of the name; move the condition to a route");
        } else if CONDITIONS.iter().any(|key| !key.ends_with("prefix") && !destination.get(key).is_empty()) {
            draft.check(at, "the relay also matches this condition against the value and timestamp, but Packetboat only matches the name; make sure that no number matches it");
        }
        let shard = shard(draft, destination);
        let target = Vec::from_iter(draft.graphite(at, key, &shard, route.destinations.len()));
        both(&left, &own).into_iter().for_each(|when| relay.send(at, when, target.clone(), false));
        if kind == "sendFirstMatch" {
            let Some(rest) = own.iter().try_fold(left, without) else { return draft.misrouted(at, TOO_MANY) };
            left = rest;
        }
    }
}

fn shard(draft: &mut Draft, destination: &Entry) -> String {
    let address = destination.get("addr");
    if destination.get("pickle") == "true" {
        draft.line_port(&destination.at, address, None)
    } else {
        address.to_owned()
    }
}
