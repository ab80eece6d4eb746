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
/// A rewriter with a higher `max` replaces all matches.
const MAX_REPLACEMENTS: u32 = 4096;

pub(super) fn read(draft: &mut Draft, file: &Path, text: &str, host: &dyn Host) -> Result<Relay, String> {
    let text = expanded(draft, file, text, host);
    let table = Table::read(draft, file, &text)?;
    if let Some(location) = table.aggregations.first() {
        return Ok(behind_aggregator(draft, location, &table));
    }

    let mut relay = Relay::default();
    settings(draft, &mut relay, &table, file);

    for block in &table.blocks {
        if CONDITIONS.iter().all(|key| block.get(key).is_empty()) {
            draft.misrouted(&block.at, "unknown blocklist entry; add a `drop` rule instead");
        } else {
            for condition in alternatives(draft, block) {
                relay.drop(&block.at, condition);
            }
        }
    }

    for rewriter in &table.rewriters {
        if let Some(rule) = rename(draft, rewriter) {
            relay.change(draft, &rewriter.at, rule);
        }
    }

    for entry in &table.routes {
        route(draft, &mut relay, entry);
    }
    Ok(relay)
}

/// Expands variables as the relay does: `${HOST}` becomes the host name, and other variables lose one pair of braces.
fn expanded(draft: &mut Draft, file: &Path, text: &str, host: &dyn Host) -> String {
    let full_name = host.read(Path::new("/proc/sys/kernel/hostname")).unwrap_or_default();
    let host_name = full_name.trim().split('.').next().unwrap_or_default();

    let mut result = String::new();
    for (line, number) in text.split_inclusive('\n').zip(1..) {
        let mut parts = line.split('$');
        result.extend(parts.next());
        for part in parts {
            let (variable, rest) = variable(part);
            if variable != "HOST" {
                result.extend(["$", variable, rest]);
                continue;
            }

            result.extend([host_name, rest]);
            let is_irrelevant = ["#", "instance"].iter().any(|prefix| line.trim_start().starts_with(prefix));
            if !is_irrelevant {
                draft.check(
                    &Place::new(file, number),
                    format!("HOST was expanded to `{host_name}`; run this on the relay's host"),
                );
            }
        }
    }
    result
}

/// Splits the text after a `$` into a variable name and the remainder.
fn variable(text: &str) -> (&str, &str) {
    if let Some(after_brace) = text.strip_prefix('{')
        && let Some((name, rest)) = after_brace.split_once('}')
    {
        return (name, rest);
    }

    let end = text.find(|char: char| !char.is_alphanumeric() && char != '_').unwrap_or(text.len());
    text.split_at(end)
}

/// Places an agent behind a relay that aggregates. The agent replaces only routing, which is the relay's last stage.
fn behind_aggregator(draft: &mut Draft, location: &Place, table: &Table) -> Relay {
    let mut routing_stage = Relay::default();
    let mut route_keys = Vec::new();
    for entry in table.routes.iter().filter(|entry| ROUTES.contains(&entry.get("type"))) {
        route(draft, &mut routing_stage, entry);
        route_keys.push(format!("`{}`", plain(entry.get("key"))));
    }

    // The relay stays, and keeps its ports.
    for (_, value) in table.settings.values() {
        let (_, port, _) = split_destination(value);
        if let Ok(port) = port.parse() {
            draft.taken_ports.push(port);
        }
    }
    let (relay, address) = Relay::behind_aggregator(draft, location, "graphite");

    let mut destinations = table.routes.iter().flat_map(|route| &route.destinations);
    let uses_spool = destinations.any(|destination| destination.get("spool") == "true");
    let spool = if uses_spool { " spool=true" } else { "" };
    let fix = if route_keys.is_empty() {
        "it has no route to Graphite, so leave it unchanged".to_owned()
    } else {
        format!(
            "remove the routes {}, and add a [[route]] with `key = 'packetboat'`, `type = 'sendAllMatch'` \
             and `destinations = ['{address}{spool}']`",
            route_keys.join(", ")
        )
    };
    draft.missing(
        location,
        format!("Packetboat does not aggregate, so the relay stays in front of the agent; {fix}"),
    );

    Relay { steps: routing_stage.steps, ..relay }
}

fn settings(draft: &mut Draft, relay: &mut Relay, table: &Table, file: &Path) {
    let setting = |key: &str| table.settings.get(key).filter(|(_, value)| !value.is_empty());
    for (key, name) in [("graphite", "listen_addr"), ("udp", "listen_addr"), ("pickle", "pickle_addr")] {
        if let Some((location, address)) = setting(name) {
            let (host, port, _) = split_destination(address);
            relay.listen(draft, location, key, host, port);
        }
    }
    relay.note_ipv6(draft);

    if relay.listeners.is_empty() {
        draft.missing(&Place::new(file, 1), "the relay has no listener; set `listen_addr` and convert again");
    }

    if let Some((location, _)) = setting("validate_order") {
        draft.missing(
            location,
            "agents accept out-of-order points; make sure that the database accepts them too",
        );
    }
    if let Some((location, _)) = setting("amqp_enabled") {
        draft.missing(
            location,
            "Packetboat does not support AMQP; enable STOMP on the broker and `collect` from its queue",
        );
    }
    if setting("validation_level_legacy").is_none_or(|(_, level)| level != "none") {
        draft.check(
            &Place::new(file, 1),
            "carbon-relay-ng rejects names with unusual characters, but Packetboat forwards them; `{ drop: \
             'regex [^!-~]' }` drops non-ASCII names",
        );
    }
}

/// Returns the names that satisfy all conditions of `entry`. Empty if any condition cannot be translated.
fn alternatives(draft: &mut Draft, entry: &Entry) -> Vec<Condition> {
    let mut alternatives = vec![Condition::default()];
    for key in CONDITIONS {
        let mut value = entry.get(key);
        if key == "sub" && value.is_empty() {
            value = entry.get("substr");
        }
        if value.is_empty() {
            continue;
        }

        let condition = match key.trim_start_matches("not") {
            "prefix" => draft.condition(&entry.at, &format!("^{}", escape(value)), Dialect::Go),
            "sub" => draft.condition(&entry.at, &escape(value), Dialect::Go),
            _ => searched(draft, &entry.at, value),
        };
        let Some(condition) = condition else { return Vec::new() };

        if key.starts_with("not") {
            let Some(difference) = without(alternatives, &condition) else { return Vec::new() };
            alternatives = difference;
        } else {
            alternatives = both(&alternatives, &[condition]);
        }
    }
    alternatives
}

/// Intersects two unions of conditions.
fn both(alternatives: &[Condition], others: &[Condition]) -> Vec<Condition> {
    let mut intersection = Vec::new();
    for alternative in alternatives {
        intersection.extend(others.iter().filter_map(|other| alternative.and(other)));
    }
    intersection
}

/// Returns the condition for a `regex`, excluding names that do not begin with its [`demanded_start`].
fn searched(draft: &mut Draft, location: &Place, source: &str) -> Option<Condition> {
    let mut condition = Condition::from(draft.names(location, source, Dialect::Go)?);
    let prefix = demanded_start(source);
    if prefix.is_empty() || condition.all.iter().any(|pattern| pattern.all_start_with(&prefix)) {
        return Some(condition);
    }

    draft.check(
        location,
        format!(
            "the relay applies `{}` only to names that begin with `{prefix}`; the topology does the same",
            plain(source)
        ),
    );

    // Exclude each name that deviates from the prefix or ends within it.
    let mismatches: Vec<_> = prefix
        .char_indices()
        .map(|(offset, char)| format!("^{}([^{char}]|$)", escape(&prefix[..offset])))
        .collect();
    condition.none.push(draft.names(location, &mismatches.join("|"), Dialect::Go)?);
    Some(condition)
}

/// Returns the literal prefix after a leading `^`. The relay requires it of every name, even if `?` or `|` follows.
fn demanded_start(expression: &str) -> String {
    let is_literal = |char: char| char.is_ascii_alphanumeric() || "_-".contains(char);

    let mut literals = Vec::new();
    for segment in expression.strip_prefix('^').unwrap_or_default().split("\\.") {
        let literal = segment.split(|char| !is_literal(char)).next().unwrap_or_default();
        literals.push(literal);
        if literal != segment {
            break;
        }
    }
    literals.join(".")
}

/// Returns the rule keys for a rewriter. Text between slashes is a regex.
fn rename(draft: &mut Draft, rewriter: &Entry) -> Option<String> {
    let location = &rewriter.at;
    let old = rewriter.get("old");
    let new = rewriter.get("new");

    // A regex always replaces all its matches.
    let is_regex = strip_slashes(old).is_some();
    let max = if is_regex { "-1" } else { rewriter.get("max") };
    if old.is_empty() || matches!(max, "" | "0") {
        draft.check(
            location,
            "this rewriter replaces nothing and is omitted; if that is unintended, set `old` and `max = \
             -1` and convert again",
        );
        return None;
    }

    let expression = draft.expression(location, &rewriter_regex(old), Dialect::Go)?;
    let pattern = regex(&expression.text, true);
    let template =
        if is_regex { replacement(draft, location, new, &expression) } else { new.replace('$', "$$") };
    let times = match max.parse::<u32>() {
        Ok(count) if count <= MAX_REPLACEMENTS => count.to_string(),
        _ => "all".to_owned(),
    };
    let mut keys = format!("rename: {}, to: {}, times: {times}", quoted(&pattern), quoted(&template));

    let exclusion = rewriter.get("not");
    if !exclusion.is_empty() {
        let excluded_names = draft.names(location, &rewriter_regex(exclusion), Dialect::Go)?;
        keys += &format!(", unless: {}", quoted(excluded_names.as_ref()));
    }
    Some(keys)
}

/// Returns the regex for a rewriter's `old` or `not`, which is either a literal or a regex between slashes.
fn rewriter_regex(value: &str) -> String {
    match strip_slashes(value) {
        Some(source) => source.to_owned(),
        None => escape(value),
    }
}

fn strip_slashes(value: &str) -> Option<&str> {
    value.strip_prefix('/')?.strip_suffix('/')
}

/// Translates the group references in `text` as Go's `Regexp.Expand` interprets them.
fn replacement(draft: &mut Draft, location: &Place, mut text: &str, expression: &Expression) -> String {
    let mut template = String::new();
    while let Some((literal, after_dollar)) = text.split_once('$') {
        let (name, rest) = match after_dollar.strip_prefix('$') {
            Some(rest) => ("", rest),
            None => variable(after_dollar),
        };
        text = rest;

        template += literal;
        match expression.group(name) {
            Some(_) => template += &format!("${{{name}}}"),
            None if name.is_empty() => template += "$$",
            None => draft.missing(
                location,
                format!(
                    "the unknown group `{}` expands to nothing in both the relay and the topology; if the \
                     names in Graphite differ, write a group as `${{{{1}}}}`, and convert again",
                    plain(name)
                ),
            ),
        }
    }
    template + text
}

/// Translates a route. Each route receives all metrics that match its conditions, regardless of other routes.
fn route(draft: &mut Draft, relay: &mut Relay, route: &Entry) {
    let location = &route.at;
    let kind = route.get("type");
    let key = route.get("key");

    if !ROUTES.contains(&kind) {
        draft.missing(
            location,
            format!(
                "Packetboat does not support `{}`; keep a relay with only this route, and add a link with \
                 `copy: true` to it",
                plain(kind)
            ),
        );
        return;
    }
    if route.destinations.is_empty() {
        draft.missing(
            location,
            "this route has no destination; in a command, put two spaces before each destination",
        );
        return;
    }

    let mut route_conditions = alternatives(draft, route);
    if let Some(version) = kind.strip_prefix("consistentHashing") {
        let mut shards = Vec::new();
        for destination in &route.destinations {
            shards.push(shard(draft, destination));
        }

        let ring = draft.ring(location, key, &shards, &format!("relay: carbon-relay-ng{version}"));
        for condition in route_conditions {
            relay.send(location, condition, ring.as_slice().to_vec(), false);
        }
        return;
    }

    for destination in &route.destinations {
        if route_conditions.is_empty() {
            break;
        }

        let location = &destination.at;
        let destination_conditions = alternatives(draft, destination);
        note_whole_line_matching(draft, destination);

        let shard = shard(draft, destination);
        let target = draft.graphite(location, key, &shard, route.destinations.len());
        for condition in both(&route_conditions, &destination_conditions) {
            relay.send(location, condition, target.as_slice().to_vec(), false);
        }

        if kind == "sendFirstMatch" {
            // Later destinations receive only the names that this destination does not match.
            let Some(remainder) = destination_conditions.iter().try_fold(route_conditions, without) else {
                draft.misrouted(location, TOO_MANY);
                return;
            };
            route_conditions = remainder;
        }
    }
}

/// Adds a note if it matters that the relay matches the conditions of a destination against the whole line.
fn note_whole_line_matching(draft: &mut Draft, destination: &Entry) {
    let has_end_anchor = ["regex", "notregex"].iter().any(|key| destination.get(key).contains('$'));
    let can_match_numbers =
        CONDITIONS.iter().any(|key| !key.ends_with("prefix") && !destination.get(key).is_empty());

    if has_end_anchor {
        draft.misrouted(
            &destination.at,
            "the relay matches the whole line here, so `$` is the end of the timestamp, but in the \
             topology it is the end of the name; move the condition to a route",
        );
    } else if can_match_numbers {
        draft.check(
            &destination.at,
            "the relay also matches this condition against the value and timestamp, but Packetboat only \
             matches the name; make sure that no number matches it",
        );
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
