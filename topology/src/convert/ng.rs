//! Reads the configuration of carbon-relay-ng. Only this module names `toml`.

use std::path::Path;

use toml::Spanned;
use toml::de::{DeTable, DeValue};

use super::expression::{Piece, escaped};
use super::{ALL, Draft, NO_AGGREGATION, Place, Step, split_destination};
use crate::names::plain;

const CONDITIONS: [&str; 7] = ["prefix", "sub", "substr", "regex", "notprefix", "notsub", "notregex"];

type Value<'t> = Spanned<DeValue<'t>>;
/// Keys in small letters, with their values.
type Options<'t> = Vec<(String, &'t str)>;

struct Route<'t> {
    at: Place,
    kind: &'t str,
    key: &'t str,
    options: Options<'t>,
    destinations: Vec<(Place, &'t str)>,
}

/// The relay ignores the case of keys.
fn get<'v, 't>(table: &'v Value<'t>, key: &str) -> Option<&'v Value<'t>> {
    let mut entries = table.get_ref().as_table()?.iter();
    entries.find(|(other, _)| other.get_ref().eq_ignore_ascii_case(key)).map(|(_, value)| value)
}

fn text_of<'v>(table: &'v Value<'_>, key: &str) -> &'v str {
    get(table, key).and_then(|value| value.get_ref().as_str()).unwrap_or_default()
}

fn items<'v, 't>(table: &'v Value<'t>, key: &str) -> impl Iterator<Item = &'v Value<'t>> + use<'v, 't> {
    get(table, key).and_then(|value| value.get_ref().as_array()).into_iter().flat_map(|array| array.iter())
}

fn string<'v>(value: &'v Value<'_>) -> &'v str {
    value.get_ref().as_str().unwrap_or_default()
}

/// The relay first drops, then renames, then routes. In each stage, the commands of `[init]` come first.
pub(super) fn read(draft: &mut Draft, file: &Path, text: &str) -> Result<(), String> {
    let place =
        |byte: usize| Place::new(file, 1 + text.bytes().take(byte).filter(|&byte| byte == b'\n').count());
    let at = |value: &Value<'_>| place(value.span().start);
    let top = DeTable::parse(text).map_err(|error| {
        format!("{}: this is no TOML: {}", place(error.span().map_or(0, |span| span.start)), error.message())
    })?;
    let top = Spanned::new(top.span(), DeValue::Table(top.into_inner()));
    for (key, name) in [("graphite", "listen_addr"), ("pickle", "pickle_addr")] {
        if let Some(value) = get(&top, name).filter(|value| !string(value).is_empty()) {
            let (host, port, _) = split_destination(string(value));
            draft.listen(&at(value), key, host, port);
        }
    }
    let is_on = |value: &&Value<'_>| value.get_ref().as_bool() == Some(true);
    if let Some(value) = get(&top, "validate_order").filter(is_on) {
        draft.missing(
            &at(value),
            "an agent also takes points that are older than the last one; make sure that the database does",
        );
    }
    if let Some(value) = get(&top, "amqp").and_then(|amqp| get(amqp, "amqp_enabled")).filter(is_on) {
        draft.missing(
            &at(value),
            "Packetboat speaks no AMQP; turn on STOMP in the broker, and `collect` from its queue",
        );
    }
    draft.check(&place(0), "carbon-relay-ng refuses names with unusual letters, and Packetboat passes them on; drop them with rules");
    items(&top, "aggregation").for_each(|value| draft.missing(&at(value), NO_AGGREGATION));

    let (mut blocks, mut rewriters, mut routes) = (Vec::new(), Vec::new(), Vec::new());
    // Early versions have the list of commands in place of the table.
    let commands = get(&top, "init").into_iter().flat_map(|init| items(init, "cmds"));
    for command in commands.chain(items(&top, "init")) {
        // Two blanks come before each destination.
        let mut parts = string(command).trim().split("  ").map(str::trim).filter(|part| !part.is_empty());
        match parts.next().unwrap_or_default().split(' ').collect::<Vec<_>>()[..] {
            ["addBlock" | "addBlack", kind, value] => blocks.push((at(command), kind, value)),
            ["addRewriter", old, new, _] => rewriters.push((at(command), old, new, "")),
            ["addRoute", kind, key, ref rest @ ..] => {
                let destinations = parts.map(|part| (at(command), part)).collect();
                routes.push(Route {
                    at: at(command),
                    kind,
                    key,
                    options: options(rest.iter().copied()),
                    destinations,
                });
            }
            ["addAgg", ..] => draft.missing(&at(command), NO_AGGREGATION),
            _ => draft.missing(
                &at(command),
                "this command is not known; write its effect as a [[route]], and convert again",
            ),
        }
    }
    for entry in items(&top, "blocklist").chain(items(&top, "blacklist")) {
        let (kind, value) = string(entry).split_once(' ').unwrap_or_default();
        blocks.push((at(entry), kind, value));
    }
    rewriters.extend(
        items(&top, "rewriter")
            .map(|it| (at(it), text_of(it, "old"), text_of(it, "new"), text_of(it, "not"))),
    );
    routes.extend(items(&top, "route").map(|route| Route {
        at: at(route),
        kind: text_of(route, "type"),
        key: text_of(route, "key"),
        options: CONDITIONS.iter().map(|key| ((*key).to_owned(), text_of(route, key))).collect(),
        destinations: items(route, "destinations").map(|it| (at(it), string(it))).collect(),
    }));

    for (at, kind, value) in blocks {
        match names(draft, &at, &[(kind.to_lowercase(), value)]) {
            Some(_) if value.is_empty() || !CONDITIONS.contains(&kind) => {
                draft.missing(&at, "this entry is not known; write a `drop` rule")
            }
            Some(names) => draft.step(&at, Step::Drop(names)),
            None => {}
        }
    }
    for (at, old, new, not) in rewriters {
        match old.strip_prefix('/').and_then(|old| old.strip_suffix('/')) {
            _ if !not.is_empty() => draft.missing(&at, "a rule has no `not`; write a `rename` whose pattern leaves these names out"),
            Some(expression) => draft.rename(&at, expression, replacement(new).as_deref(), true),
            None => draft.missing(&at, format!("`{}` may be at several places of a name; write `rename` rules for the names that you have", plain(old))),
        }
    }
    routes.iter().for_each(|it| route(draft, it));
    Ok(())
}

fn options<'t>(words: impl Iterator<Item = &'t str>) -> Options<'t> {
    words.filter_map(|word| word.split_once('=')).map(|(key, value)| (key.to_lowercase(), value)).collect()
}

fn conditions<'o, 't>(options: &'o [(String, &'t str)]) -> impl Iterator<Item = &'o (String, &'t str)> {
    options.iter().filter(|(key, value)| CONDITIONS.contains(&&**key) && !value.is_empty())
}

/// The patterns for the names that meet all conditions among the `options`.
fn names(draft: &mut Draft, at: &Place, options: &[(String, &str)]) -> Option<Vec<String>> {
    let expression = match conditions(options).map(|(key, value)| (&**key, *value)).collect::<Vec<_>>()[..] {
        [] => return Some(vec![ALL.to_owned()]),
        [("prefix", text)] => format!("^{}", escaped(text)),
        [("sub" | "substr", text)] => escaped(text),
        [("regex", text)] => text.to_owned(),
        _ => {
            let fix =
                "write patterns for it, or let an earlier link or `keep` take the names that it leaves out";
            draft.missing(
                at,
                format!("a pattern has no `not` and no second condition, so this is left out; {fix}"),
            );
            return None;
        }
    };
    let names = draft.patterns(at, &expression, true)?;
    let start = demanded_start(&expression);
    if !names.iter().all(|pattern| pattern.starts_with(&start)) {
        draft.missing(at, format!("the relay applies `{}` only to names that begin with `{start}`; remove the other patterns, unless you want them", plain(&expression)));
    }
    Some(names)
}

/// The relay demands the letters behind a leading `^` of every name, even if a `?` or a `|` follows them.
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

/// Every route gets the metrics that meet its conditions.
fn route(draft: &mut Draft, route: &Route<'_>) {
    let Route { at, kind, key, .. } = route;
    if !["sendAllMatch", "sendFirstMatch", "consistentHashing", "consistentHashing-v2"].contains(kind) {
        return draft.missing(
            at,
            format!("Packetboat has no `{}`; write a link to a Graphite or to remote write", plain(kind)),
        );
    }
    if route.destinations.is_empty() {
        return draft.missing(at, "this route has no destination; in a command, put two blanks before each");
    }
    let mut stores = Vec::new();
    for (at, text) in &route.destinations {
        let mut words = text.split_whitespace();
        let (address, options) = (words.next().unwrap_or_default(), options(words));
        let is_pickle = options.contains(&("pickle".to_owned(), "true"));
        stores.push((
            at,
            if is_pickle { draft.line_port(at, address, |_| None) } else { address.to_owned() },
            options,
        ));
    }
    if let Some(version) = kind.strip_prefix("consistentHashing") {
        let stores: Vec<String> = stores.into_iter().map(|(_, store, _)| store).collect();
        let targets =
            Vec::from_iter(draft.ring(at, key, &stores, &[format!("relay: carbon-relay-ng{version}")]));
        if let Some(names) = names(draft, at, &route.options) {
            draft.step(at, Step::Send { names, targets, skips: 0 });
        }
        return;
    }
    let first_step = draft.steps.len();
    for (own_at, store, own) in &stores {
        let at = if conditions(own).next().is_some() { *own_at } else { at };
        if conditions(own).any(|(key, _)| key != "prefix") {
            draft.check(at, "the relay also searches the value and the time for this condition, and Packetboat only the name; try your names");
        }
        let Some(names) = names(draft, at, &[&route.options[..], own].concat()) else { continue };
        let (host, port, _) = split_destination(store);
        let name = if stores.len() == 1 { (*key).to_owned() } else { format!("{key}-{store}") };
        let targets = Vec::from_iter(draft.graphite(own_at, &name, &format!("{host}:{port}")));
        draft.step(at, Step::Send { names, targets, skips: 0 });
        if *kind == "sendFirstMatch" && conditions(own).next().is_none() {
            break;
        }
    }
    if *kind == "sendFirstMatch" {
        for (later, (_, step)) in draft.steps[first_step..].iter_mut().rev().enumerate() {
            if let Step::Send { skips, .. } = step {
                *skips = later;
            }
        }
    }
}

/// Reads `$1` and `${1}` where no letter follows. The relay removes the braces when it reads its file, and then takes
/// `${1}x` for an unknown group.
fn replacement(text: &str) -> Option<Vec<Piece>> {
    let mut parts = text.split('$');
    let mut pieces: Vec<Piece> = parts.next()?.chars().map(Piece::Letter).collect();
    for part in parts {
        let part = part.strip_prefix('{').map_or(part.to_owned(), |rest| rest.replacen('}', "", 1));
        let (number, letters) = part
            .split_at(part.find(|char: char| !char.is_alphanumeric() && char != '_').unwrap_or(part.len()));
        pieces.push(Piece::Group(number.parse().ok().filter(|number| *number > 0)?));
        pieces.extend(letters.chars().map(Piece::Letter));
    }
    Some(pieces)
}
