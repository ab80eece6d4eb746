//! Parses carbon-relay-ng configurations. The relay drops, renames, aggregates and routes, in that order.

mod aggregation;
mod regex;
mod table;

use std::path::Path;

use regex_syntax::escape;
use topology::names::escape_for_message;
use topology::text::quote_yaml;

use super::condition::{NameCondition, format_regex_pattern, subtract_condition};
use super::expression::RegexDialect;
use super::relay::ParsedRelayConfig;
use super::target::{RelayDestinationParts, split_destination};
use super::{RelayConfigLocation, RelayConversionDraft, RelayHostEnvironment};
use regex::{split_variable, translate_regex_condition, translate_replacement};
use table::{NgRoutingTable, NgTableEntry};

const CONDITION_KEYS: [&str; 6] = ["prefix", "sub", "regex", "notprefix", "notsub", "notregex"];
const SUPPORTED_ROUTE_TYPES: [&str; 4] =
    ["sendAllMatch", "sendFirstMatch", "consistentHashing", "consistentHashing-v2"];
const TOO_MANY_COMBINATIONS_MESSAGE: &str = "these conditions produce too many combinations; split the route";
/// A rewriter with a higher `max` replaces all matches.
const MAX_REPLACEMENTS: u32 = 4096;

pub(super) fn read_ng_config(
    draft: &mut RelayConversionDraft,
    file: &Path,
    text: &str,
    host: &dyn RelayHostEnvironment,
) -> Result<ParsedRelayConfig, String> {
    let text = expand_host_variable(draft, file, text, host);
    let table = NgRoutingTable::parse(draft, file, &text)?;

    let mut relay = ParsedRelayConfig::default();
    add_listeners_and_setting_notes(draft, &mut relay, &table, file);

    for block in &table.blocklist {
        if CONDITION_KEYS.iter().all(|key| block.get(key).is_empty()) {
            draft.note_routing_difference(
                &block.location,
                "unknown blocklist entry; add a `drop` rule instead",
            );
        } else {
            for condition in translate_conditions(draft, block) {
                relay.add_drop_step(&block.location, condition);
            }
        }
    }

    for rewriter in &table.rewriters {
        if let Some(rule) = rewriter_to_rule_yaml(draft, rewriter) {
            relay.add_rename_step(draft, &rewriter.location, rule);
        }
    }

    for entry in &table.aggregations {
        if let Some(aggregate) = aggregation::translate_aggregation(draft, entry) {
            relay.add_aggregate_step(draft, aggregate);
        }
    }

    for entry in &table.routes {
        aggregation::note_end_anchor_for_results(draft, &relay, entry);
        add_route_steps(draft, &mut relay, entry);
    }
    Ok(relay)
}

/// Expands variables as the relay does: `${HOST}` becomes the host name, and other variables lose one pair of braces.
fn expand_host_variable(
    draft: &mut RelayConversionDraft,
    file: &Path,
    text: &str,
    host: &dyn RelayHostEnvironment,
) -> String {
    let full_name = host
        .read_file(Path::new("/proc/sys/kernel/hostname"))
        .unwrap_or_default();
    let host_name = full_name.trim().split('.').next().unwrap_or_default();

    let mut result = String::new();
    for (line, number) in text.split_inclusive('\n').zip(1..) {
        let mut parts = line.split('$');
        result.extend(parts.next());
        for part in parts {
            let (variable, rest) = split_variable(part);
            if variable != "HOST" {
                result.extend(["$", variable, rest]);
                continue;
            }

            result.extend([host_name, rest]);
            let is_irrelevant = ["#", "instance"]
                .iter()
                .any(|prefix| line.trim_start().starts_with(prefix));
            if !is_irrelevant {
                draft.note_for_review(
                    &RelayConfigLocation::new(file, number),
                    format!("HOST was expanded to `{host_name}`; run this on the relay's host"),
                );
            }
        }
    }
    result
}

fn add_listeners_and_setting_notes(
    draft: &mut RelayConversionDraft,
    relay: &mut ParsedRelayConfig,
    table: &NgRoutingTable,
    file: &Path,
) {
    let setting = |key: &str| table.settings.get(key).filter(|(_, value)| !value.is_empty());
    for (key, name) in [("graphite", "listen_addr"), ("udp", "listen_addr"), ("pickle", "pickle_addr")] {
        if let Some((location, address)) = setting(name) {
            let RelayDestinationParts { host, port, .. } = split_destination(address);
            relay.add_listener(draft, location, key, host, port);
        }
    }
    relay.note_ipv4_only_listener(draft);

    if relay.listeners.is_empty() {
        draft.note_untranslated(
            &RelayConfigLocation::new(file, 1),
            "the relay has no listener; set `listen_addr` and convert again",
        );
    }

    if let Some((location, _)) = setting("validate_order") {
        draft.note_untranslated(
            location,
            "agents accept out-of-order points; make sure that the database accepts them too",
        );
    }
    if let Some((location, _)) = setting("amqp_enabled") {
        draft.note_untranslated(
            location,
            "Packetboat does not support AMQP; enable STOMP on the broker and `collect` from its queue",
        );
    }
    if setting("validation_level_legacy").is_none_or(|(_, level)| level != "none") {
        draft.note_for_review(
            &RelayConfigLocation::new(file, 1),
            "carbon-relay-ng rejects names with unusual characters, but Packetboat forwards them; `{ drop: \
             'regex [^!-~]' }` drops non-ASCII names",
        );
    }
}

/// Returns the names that satisfy all conditions of `entry`. Empty if any condition cannot be translated.
fn translate_conditions(draft: &mut RelayConversionDraft, entry: &NgTableEntry) -> Vec<NameCondition> {
    let mut alternatives = vec![NameCondition::default()];
    for key in CONDITION_KEYS {
        let mut value = entry.get(key);
        if key == "sub" && value.is_empty() {
            value = entry.get("substr");
        }
        if value.is_empty() {
            continue;
        }

        let condition = match key.trim_start_matches("not") {
            "prefix" => {
                draft.translate_condition(&entry.location, &format!("^{}", escape(value)), RegexDialect::Go)
            }
            "sub" => draft.translate_condition(&entry.location, &escape(value), RegexDialect::Go),
            _ => translate_regex_condition(draft, &entry.location, value),
        };
        let Some(condition) = condition else { return Vec::new() };

        if key.starts_with("not") {
            let Some(difference) = subtract_condition(alternatives, &condition) else {
                return Vec::new();
            };
            alternatives = difference;
        } else {
            alternatives = intersect_alternatives(&alternatives, &[condition]);
        }
    }
    alternatives
}

/// Intersects two unions of conditions.
fn intersect_alternatives(alternatives: &[NameCondition], others: &[NameCondition]) -> Vec<NameCondition> {
    let mut intersection = Vec::new();
    for alternative in alternatives {
        intersection.extend(others.iter().filter_map(|other| alternative.intersect(other)));
    }
    intersection
}

/// Returns the rule keys for a rewriter. Text between slashes is a regex.
fn rewriter_to_rule_yaml(draft: &mut RelayConversionDraft, rewriter: &NgTableEntry) -> Option<String> {
    let location = &rewriter.location;
    let old = rewriter.get("old");
    let new = rewriter.get("new");

    // A regex always replaces all its matches.
    let is_regex = strip_slashes(old).is_some();
    let max = if is_regex { "-1" } else { rewriter.get("max") };
    if old.is_empty() || matches!(max, "" | "0") {
        draft.note_for_review(
            location,
            "this rewriter replaces nothing and is omitted; if that is unintended, set `old` and `max = \
             -1` and convert again",
        );
        return None;
    }

    let expression = draft.translate_regex(location, &rewriter_regex(old), RegexDialect::Go)?;
    let pattern = format_regex_pattern(&expression.text, true);
    let template = if is_regex {
        translate_replacement(draft, location, new, &expression)
    } else {
        new.replace('$', "$$")
    };
    let times = match max.parse::<u32>() {
        Ok(count) if count <= MAX_REPLACEMENTS => count.to_string(),
        _ => "all".to_owned(),
    };
    let mut keys = format!("rename: {}, to: {}, times: {times}", quote_yaml(&pattern), quote_yaml(&template));

    let exclusion = rewriter.get("not");
    if !exclusion.is_empty() {
        let excluded_names =
            draft.translate_pattern(location, &rewriter_regex(exclusion), RegexDialect::Go)?;
        keys += &format!(", unless: {}", quote_yaml(excluded_names.as_ref()));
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

/// Translates a route. Each route receives all metrics that match its conditions, regardless of other routes.
fn add_route_steps(draft: &mut RelayConversionDraft, relay: &mut ParsedRelayConfig, route: &NgTableEntry) {
    let location = &route.location;
    let kind = route.get("type");
    let key = route.get("key");

    if !SUPPORTED_ROUTE_TYPES.contains(&kind) {
        draft.note_untranslated(
            location,
            format!(
                "Packetboat does not support `{}`; keep a relay with only this route, and add a link with \
                 `copy: true` to it",
                escape_for_message(kind)
            ),
        );
        return;
    }
    if route.destinations.is_empty() {
        draft.note_untranslated(
            location,
            "this route has no destination; in a command, put two spaces before each destination",
        );
        return;
    }

    // Later routes also see the metrics that this route sends.
    let stops = false;
    let mut route_conditions = translate_conditions(draft, route);
    if let Some(version) = kind.strip_prefix("consistentHashing") {
        let mut shards = Vec::new();
        for destination in &route.destinations {
            shards.push(to_plaintext_destination(draft, destination));
        }

        let ring = draft.add_ring_target(location, key, &shards, &format!("relay: carbon-relay-ng{version}"));
        for condition in route_conditions {
            relay.add_send_step(location, condition, ring.as_slice().to_vec(), stops);
        }
        return;
    }

    for destination in &route.destinations {
        if route_conditions.is_empty() {
            break;
        }

        let location = &destination.location;
        let destination_conditions = translate_conditions(draft, destination);
        note_whole_line_matching(draft, destination);

        let shard = to_plaintext_destination(draft, destination);
        let target = draft.intern_graphite_target(location, key, &shard, route.destinations.len());
        for condition in intersect_alternatives(&route_conditions, &destination_conditions) {
            relay.add_send_step(location, condition, target.as_slice().to_vec(), stops);
        }

        if kind == "sendFirstMatch" {
            // Later destinations receive only the names that this destination does not match.
            let Some(remainder) = destination_conditions
                .iter()
                .try_fold(route_conditions, subtract_condition)
            else {
                draft.note_routing_difference(location, TOO_MANY_COMBINATIONS_MESSAGE);
                return;
            };
            route_conditions = remainder;
        }
    }
}

/// Adds a note if it matters that the relay matches the conditions of a destination against the whole line.
fn note_whole_line_matching(draft: &mut RelayConversionDraft, destination: &NgTableEntry) {
    let has_end_anchor = ["regex", "notregex"]
        .iter()
        .any(|key| destination.get(key).contains('$'));
    let can_match_numbers = CONDITION_KEYS
        .iter()
        .any(|key| !key.ends_with("prefix") && !destination.get(key).is_empty());

    if has_end_anchor {
        draft.note_routing_difference(
            &destination.location,
            "the relay matches the whole line here, so `$` is the end of the timestamp, but in the \
             topology it is the end of the name; move the condition to a route",
        );
    } else if can_match_numbers {
        draft.note_for_review(
            &destination.location,
            "the relay also matches this condition against the value and timestamp, but Packetboat only \
             matches the name; make sure that no number matches it",
        );
    }
}

fn to_plaintext_destination(draft: &mut RelayConversionDraft, destination: &NgTableEntry) -> String {
    let address = destination.get("addr");
    if destination.get("pickle") == "true" {
        draft.replace_pickle_port(&destination.location, address, None)
    } else {
        address.to_owned()
    }
}
