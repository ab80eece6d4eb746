//! Parses carbon-c-relay configurations. In its source, `conffile.y` defines the grammar and `router.c` the semantics.

mod added_tags;
mod aggregate;
mod cluster;
mod replacement;
mod statements;

use std::collections::HashMap;
use std::path::{self, Path};
use std::rc::Rc;

use regex_automata::meta::Regex;
use topology::model::GRAPHITE_PORT;
use topology::names::escape_for_message;
use topology::text::quote_yaml;

use super::aggregate::ResultRoute;
use super::condition::format_regex_pattern;
use super::expression::RegexDialect;
use super::relay::{InstalledRelay, ParsedRelayConfig, RelayListener};
use super::target::{RelayDestinationParts, RelayTarget, split_destination};
use super::{RelayConfigLocation, RelayConversionDraft, RelayHostEnvironment};
use aggregate::CRelayAggregate;
use cluster::CRelayCluster;
use replacement::translate_replacement;
use statements::strip_opening_quote;

/// The words that begin a statement.
pub(super) const STATEMENT_KEYWORDS: [&str; 8] =
    ["cluster", "match", "rewrite", "aggregate", "send", "statistics", "listen", "include"];
/// A `validate` that accepts all these values is assumed to check only that the value is numeric.
const SAMPLE_VALUES: [&str; 6] = ["0", "1", "42", "1234567890", "0.25", "-3.5"];
const CLIENT_CA_PATH: &str = "/etc/packetboat/client-ca.pem";

/// A `match` or an `aggregate`.
#[derive(Default)]
struct CRelayRoute<'s> {
    expressions: &'s [&'s str],
    validate: Option<&'s str>,
    route_using: Option<&'s str>,
    clusters: Vec<CRelayCluster<'s>>,
    stops: bool,
}

enum CRelayAction<'s> {
    Match(CRelayRoute<'s>),
    /// The words after `aggregate`, and the destinations among them.
    Aggregate(&'s [&'s str], CRelayRoute<'s>),
    Rewrite(&'s str, &'s str),
}

struct CRelayConfigReader<'s> {
    draft: &'s mut RelayConversionDraft,
    host: &'s dyn RelayHostEnvironment,
    clusters: HashMap<&'s str, CRelayCluster<'s>>,
    /// Keyed by cluster name and `hash_as`.
    targets: HashMap<(&'s str, Option<String>), Vec<Rc<RelayTarget>>>,
    relay: ParsedRelayConfig,
}

/// Parses the configuration `text`.
pub(super) fn read_c_relay_config(
    draft: &mut RelayConversionDraft,
    file: &Path,
    text: &str,
    host: &dyn RelayHostEnvironment,
) -> Result<ParsedRelayConfig, String> {
    let statements = statements::read_with_includes(draft, file, text, host)?;
    let statements: Vec<(&RelayConfigLocation, Vec<&str>)> = statements
        .iter()
        .map(|(location, words)| (location, words.iter().map(String::as_str).collect()))
        .collect();
    let relay = ParsedRelayConfig {
        installed_relay: Some(InstalledRelay::CRelay(file.to_owned())),
        ..ParsedRelayConfig::default()
    };
    let mut reader = CRelayConfigReader {
        draft,
        host,
        clusters: HashMap::new(),
        targets: HashMap::new(),
        relay,
    };

    let mut actions = Vec::new();
    let mut listen_statements = Vec::new();
    let mut statistics = None;
    for &(location, ref words) in &statements {
        match words[..] {
            [] => {}
            ["cluster", name, kind, ref words @ ..] => {
                let name = strip_opening_quote(name);
                let previous = reader
                    .clusters
                    .insert(name, CRelayCluster { location, name, kind, words });
                if previous.is_some() {
                    return Err(format!("{location}: duplicate cluster name `{}`", escape_for_message(name)));
                }
            }
            ["match", ref rest @ ..] => {
                actions.push((location, CRelayAction::Match(reader.parse_match(location, rest)?)))
            }
            ["aggregate", ref rest @ ..] => actions
                .push((location, CRelayAction::Aggregate(rest, reader.parse_destinations(location, words)?))),
            ["rewrite", old, "into", new] => actions
                .push((location, CRelayAction::Rewrite(strip_opening_quote(old), strip_opening_quote(new)))),
            ["send", "statistics", ..] | ["statistics", ..] => {
                statistics = Some((location, reader.parse_destinations(location, words)?))
            }
            ["listen", ref rest @ ..] => listen_statements.push((location, rest)),
            [keyword, ..] => {
                return Err(format!(
                    "{location}: this `{}` statement is not valid in carbon-c-relay",
                    escape_for_message(keyword)
                ));
            }
        }
    }
    remove_dead_actions(&mut actions);

    let file_start = RelayConfigLocation::new(file, 1);
    reader.add_action_steps(&file_start, &actions)?;
    if let Some((location, route)) = &statistics {
        reader.set_self_metrics_targets(location, route);
    }
    reader.translate_listeners(&file_start, &listen_statements);
    Ok(reader.relay)
}

/// Removes the actions that no metric reaches, and the final actions that have no effect.
fn remove_dead_actions(actions: &mut Vec<(&RelayConfigLocation, CRelayAction<'_>)>) {
    let catch_all = actions
        .iter()
        .position(|(_, action)| matches!(action, CRelayAction::Match(route) if route.stops_all_metrics()));
    if let Some(index) = catch_all {
        actions.truncate(index + 1);
    }

    while actions.last().is_some_and(|(_, action)| action.has_no_output()) {
        actions.pop();
    }
}

impl CRelayRoute<'_> {
    fn stops_all_metrics(&self) -> bool {
        self.stops
            && self
                .expressions
                .iter()
                .any(|word| matches!(strip_opening_quote(word), "*" | ".*" | "^.*" | "^.*$"))
    }
}

impl CRelayAction<'_> {
    /// Whether the action has no effect if it comes last.
    fn has_no_output(&self) -> bool {
        match self {
            Self::Match(route) => route.clusters.is_empty(),
            Self::Aggregate(..) => false,
            Self::Rewrite(..) => true,
        }
    }
}

impl<'s> CRelayConfigReader<'s> {
    /// Reads the `send to CLUSTER… [stop]` at the end of a statement.
    fn parse_destinations(
        &self,
        location: &RelayConfigLocation,
        words: &[&str],
    ) -> Result<CRelayRoute<'s>, String> {
        let mut route = CRelayRoute::default();
        let Some(start) = words
            .windows(2)
            .position(|pair| matches!(pair, ["send" | "statistics", "to"]))
        else {
            return Ok(route);
        };

        for &word in &words[start + 2..] {
            if matches!(word, "stop" | "blackhole" | "\"blackhole") {
                route.stops = true;
                continue;
            }

            let name = strip_opening_quote(word);
            let Some(cluster) = self.clusters.get(name) else {
                return Err(format!(
                    "{location}: cluster `{}` is not defined before this statement",
                    escape_for_message(name)
                ));
            };
            route.clusters.push(*cluster);
        }
        Ok(route)
    }

    fn parse_match(
        &self,
        location: &RelayConfigLocation,
        words: &'s [&'s str],
    ) -> Result<CRelayRoute<'s>, String> {
        let expression_count = words
            .iter()
            .take_while(|word| !["validate", "route", "send"].contains(word))
            .count();
        let (expressions, mut rest) = words.split_at(expression_count);
        let mut route = CRelayRoute { expressions, ..self.parse_destinations(location, rest)? };

        if let ["validate", expression, "else", _, tail @ ..] = rest {
            route.validate = Some(strip_opening_quote(expression));
            rest = tail;
        }
        if let ["route", "using", name, tail @ ..] = rest {
            route.route_using = Some(strip_opening_quote(name));
            rest = tail;
        }

        match rest {
            [] | ["stop"] | ["send", "to", _, ..] if expression_count > 0 => Ok(route),
            _ => Err(format!("{location}: expected `match EXPRESSION send to CLUSTER`")),
        }
    }

    fn add_action_steps(
        &mut self,
        file_start: &RelayConfigLocation,
        actions: &[(&RelayConfigLocation, CRelayAction<'s>)],
    ) -> Result<(), String> {
        self.relay
            .add_rename_step(self.draft, file_start, "clean: \"**\"".to_owned());
        self.draft.note_for_review(
            file_start,
            "the `clean` rule sanitizes names as the relay does; if the relay runs with -c, add those \
             characters to `allow`",
        );

        let mut tag_source = None;
        for (location, action) in actions {
            match action {
                CRelayAction::Match(route) => self.add_match_steps(location, route, tag_source),
                CRelayAction::Rewrite(old, new) => {
                    if let Some(tag_source) = tag_source
                        && added_tags::tag_may_affect_rewrite(old)
                    {
                        added_tags::note_matched_tag(self.draft, location, tag_source);
                    }
                    if tag_source.is_none() && new.contains(';') {
                        tag_source = Some(*location);
                    }
                    if let Some(rule) = self.rewrite_to_rule_yaml(location, old, new) {
                        self.relay.add_rename_step(self.draft, location, rule);
                    }
                }
                CRelayAction::Aggregate(words, route) => {
                    if let Some(tag_source) = tag_source {
                        added_tags::note_aggregated_tag(self.draft, location, tag_source);
                    }
                    self.add_aggregate_steps(location, words, &route.clusters)?;
                }
            }
        }
        Ok(())
    }

    fn add_aggregate_steps(
        &mut self,
        location: &RelayConfigLocation,
        words: &[&str],
        clusters: &[CRelayCluster<'s>],
    ) -> Result<(), String> {
        let Some(statement) = CRelayAggregate::parse(words) else {
            return Err(format!(
                "{location}: expected `aggregate EXPRESSION every N seconds expire after N seconds compute \
                 FUNCTION write to NAME`"
            ));
        };

        let mut targets = Vec::new();
        for cluster in clusters {
            targets.extend(self.translate_cluster(cluster, None));
        }
        let route = if statement.has_send_clause {
            ResultRoute::Targets(targets)
        } else {
            ResultRoute::AllSteps
        };

        for aggregate in statement.translate(self.draft, location, &route) {
            self.relay.add_aggregate_step(self.draft, aggregate);
        }
        Ok(())
    }

    /// Translates a `match`. `tag_source` is the first earlier `rewrite` that adds a tag.
    fn add_match_steps(
        &mut self,
        location: &RelayConfigLocation,
        route: &CRelayRoute<'s>,
        tag_source: Option<&RelayConfigLocation>,
    ) {
        let can_pass_validation = match route.validate {
            Some(expression) => self.check_validate_can_pass(location, expression),
            None => true,
        };
        let stops = route.stops || (!can_pass_validation && route.clusters.is_empty());

        // `route using` can also add a tag, which affects only the hash.
        let mut hashed_tag_source = tag_source;
        if tag_source.is_none() && route.route_using.is_some_and(|name| name.contains(';')) {
            hashed_tag_source = Some(location);
        }

        for expression in route.expressions.iter().map(|word| strip_opening_quote(word)) {
            if let Some(tag_source) = tag_source
                && added_tags::tag_may_affect_match(expression)
            {
                added_tags::note_matched_tag(self.draft, location, tag_source);
            } else if expression.contains(';') {
                self.draft.note_for_review(
                    location,
                    "the relay matches tags only if its -c option includes `;`; if so, replace `regex` \
                     with `regex+tags`",
                );
            }

            let source = if expression == "*" { "" } else { expression };
            let Some(condition) = self.draft.translate_condition(location, source, RegexDialect::Posix)
            else {
                continue;
            };
            let hash_as = match route.route_using {
                Some(name) => self.rewrite_to_rule_yaml(location, expression, name),
                None => None,
            };

            let mut targets = Vec::new();
            if can_pass_validation {
                for cluster in &route.clusters {
                    targets.extend(self.translate_cluster(cluster, hash_as.clone()));
                }
            }
            if let Some(tag_source) = hashed_tag_source
                && targets.iter().any(|target| target.hashes_names())
            {
                added_tags::note_hashed_tag(self.draft, location, tag_source);
            }

            self.relay.add_send_step(location, condition, targets, stops);
        }
    }

    fn translate_cluster(
        &mut self,
        cluster: &CRelayCluster<'s>,
        hash_as: Option<String>,
    ) -> Vec<Rc<RelayTarget>> {
        self.targets
            .entry((cluster.name, hash_as))
            .or_insert_with_key(|(_, hash_as)| {
                cluster.build_targets(self.draft, self.host, hash_as.as_deref())
            })
            .clone()
    }

    /// Whether any metric can pass this check of its value and timestamp. An agent has no equivalent, but accepts only
    /// numbers anyway.
    fn check_validate_can_pass(&mut self, location: &RelayConfigLocation, source: &str) -> bool {
        let Some(expression) = self.draft.translate_regex(location, source, RegexDialect::Posix) else {
            return true;
        };
        let Ok(regex) = Regex::new(&expression.text) else {
            return true;
        };

        let rejected_values: Vec<_> = SAMPLE_VALUES
            .into_iter()
            .filter(|value| !regex.is_match(&format!("{value} 1789012345")))
            .collect();
        let lacks_outer_brackets = source.replace("[[:", "").contains("[:space:]");
        if rejected_values == SAMPLE_VALUES && lacks_outer_brackets {
            self.draft.note_for_review(
                location,
                "no metric passes this `validate`, so the route sends nothing; if that is unintended, use \
                 `[[:space:]]` and convert again",
            );
            return false;
        }

        match rejected_values.first() {
            None => self.draft.note_for_review(
                location,
                "`validate` is omitted because an agent only accepts numbers; it may accept more than the \
                 relay, such as exponents and tagged names",
            ),
            Some(value) => self.draft.note_untranslated(
                location,
                format!(
                    "this `validate` rejects values such as {value}, but an agent accepts any number; \
                     remove it if that is acceptable"
                ),
            ),
        }
        true
    }

    /// Returns the keys of a rule that replaces the first match of `old`.
    fn rewrite_to_rule_yaml(
        &mut self,
        location: &RelayConfigLocation,
        old: &str,
        new: &str,
    ) -> Option<String> {
        let has_metacharacters = old.replace("\\.", "").contains(['[', '.', '?', '|', '*', '+']);
        if has_metacharacters && !old.contains('(') {
            self.draft.note_for_review(
                location,
                "without a capture group, the relay may replace a part of the name other than the match; \
                 compare the names in Graphite",
            );
        }

        let expression = self
            .draft
            .translate_longest_match_regex(location, if old == "*" { "^" } else { old })?;
        let template = translate_replacement(new, &expression);
        Some(format!(
            "rename: {}, to: {}",
            quote_yaml(&format_regex_pattern(&expression.text, false)),
            quote_yaml(&template)
        ))
    }

    fn set_self_metrics_targets(&mut self, location: &RelayConfigLocation, route: &CRelayRoute<'s>) {
        self.draft.note_for_review(
            location,
            "an agent's self-metrics differ from the relay's statistics; see docs/reference/status.md to update \
             your dashboards",
        );

        let mut targets = Vec::new();
        for cluster in route
            .clusters
            .iter()
            .filter(|cluster| cluster.unsupported_output_keyword().is_none())
        {
            targets.extend(self.translate_cluster(cluster, None));
        }
        self.relay.self_metrics_targets = targets;
    }

    fn translate_listeners(
        &mut self,
        file_start: &RelayConfigLocation,
        statements: &[(&RelayConfigLocation, &[&str])],
    ) {
        for (location, words) in statements {
            for clause in words.split(|word| *word == "type") {
                self.translate_listen_clause(location, clause);
            }
        }

        if statements.is_empty() {
            let port = self.draft.reserve_free_port(GRAPHITE_PORT).to_string();
            self.translate_listen_clause(file_start, &[&port, "proto", "tcp", &port, "proto", "udp"]);
            self.draft.note_for_review(
                file_start,
                format!(
                    "there is no `listen`, so the agent listens on port {port}; check this against the \
                     relay's -p option"
                ),
            );
        }

        self.relay.note_ipv4_only_listener(self.draft);
    }

    fn translate_listen_clause(&mut self, location: &RelayConfigLocation, words: &[&str]) {
        let Self { draft, relay, .. } = self;
        if let Some(word) = words
            .iter()
            .find(|word| ["gzip", "bzip2", "lzo", "lz4", "snappy"].contains(word))
        {
            draft.note_untranslated(
                location,
                format!(
                    "agents do not accept `{word}`; replace the sending relays with agents, which also \
                     compress"
                ),
            );
            return;
        }

        let tls = listener_tls_to_yaml(draft, location, words);
        let first_new_listener = relay.listeners.len();
        for window in words.windows(3) {
            let &[address, "proto", protocol] = window else {
                continue;
            };
            let RelayDestinationParts { host, port, .. } = split_destination(strip_opening_quote(address));
            let (host, port) = match port {
                // A bare number is a port on all addresses.
                "" if host.parse::<u16>().is_ok() => ("", host),
                "" => (host, "2003"),
                _ => (host, port),
            };

            match (protocol, &tls) {
                ("unix", None) => {
                    relay
                        .listeners
                        .push(RelayListener::new(location, "unix", absolute_path(address)))
                }
                ("unix", Some(_)) => draft.note_untranslated(
                    location,
                    "agents do not support TLS on a Unix socket; add `listen.unix` for plaintext",
                ),
                ("udp", _) => relay.add_listener(draft, location, "udp", host, port),
                (_, None) => relay.add_listener(draft, location, "graphite", host, port),
                (_, Some(_)) => relay.add_listener(draft, location, "graphite+tls", host, port),
            }
        }

        for listener in &mut relay.listeners[first_new_listener..] {
            listener.tls_keys.clone_from(&tls);
        }
    }
}

/// Returns the `tls` keys for the `words` of a listener, or `None` if it does not use TLS.
fn listener_tls_to_yaml(
    draft: &mut RelayConversionDraft,
    location: &RelayConfigLocation,
    words: &[&str],
) -> Option<String> {
    let keyword_index = words.iter().position(|&word| matches!(word, "ssl" | "mtls"))?;
    let file = quote_yaml(&absolute_path(words.get(keyword_index + 1)?));
    draft.note_for_review(
        location,
        format!("the agent accepts TLS 1.2 and 1.3; give its user read access to {file}"),
    );

    let mut keys = format!("cert: {file}, key: {file}");
    if words[keyword_index] == "mtls" {
        draft.note_for_review(
            location,
            format!("copy the CA certificates from the relay's -C option to {CLIENT_CA_PATH}"),
        );
        keys += &format!(", client_ca: {CLIENT_CA_PATH}");
    }
    Some(keys)
}

fn absolute_path(word: &str) -> String {
    path::absolute(strip_opening_quote(word))
        .unwrap_or_default()
        .display()
        .to_string()
}
