//! Parses carbon-relay-ng's TOML and evaluates its `[init]` commands. This is the only module that imports `toml`.

use std::collections::BTreeMap;
use std::path::Path;

use toml::Spanned;
use toml::de::{DeTable, DeValue};

use crate::{Draft, Place};

type Value<'t> = Spanned<DeValue<'t>>;

/// The settings of a route, destination, rewriter or blocklist entry, defined by a TOML table or by a command.
pub(super) struct Entry {
    pub(super) at: Place,
    /// The keys are lower case.
    keys: BTreeMap<String, String>,
    pub(super) destinations: Vec<Entry>,
}

impl Entry {
    fn new(at: &Place, keys: &[(&str, &str)], options: &[&str]) -> Self {
        let keys = keys.iter().map(|(key, value)| (key.to_lowercase(), (*value).to_owned())).collect();
        let mut entry = Self { at: at.clone(), keys, destinations: Vec::new() };
        entry.set(options);
        entry
    }

    fn destination(at: &Place, text: &str) -> Option<Self> {
        let words = Vec::from_iter(text.split_whitespace());
        Some(Self::new(at, &[("addr", words.first()?)], &words[1..]))
    }

    /// Applies options such as `prefix=web.`.
    fn set(&mut self, options: &[&str]) {
        let pairs = options.iter().filter_map(|word| word.split_once('='));
        self.keys.extend(pairs.map(|(key, value)| (key.to_lowercase(), value.to_owned())));
    }

    /// Returns an empty string if the key is missing.
    pub(super) fn get(&self, key: &str) -> &str {
        self.keys.get(key).map_or("", String::as_str)
    }
}

/// The relay's routing table. In each list, entries created by commands come first.
#[derive(Default)]
pub(super) struct Table {
    /// The top-level and `[amqp]` settings, with lower-case keys.
    pub(super) settings: BTreeMap<String, (Place, String)>,
    pub(super) blocks: Vec<Entry>,
    pub(super) rewriters: Vec<Entry>,
    pub(super) aggregations: Vec<Place>,
    pub(super) routes: Vec<Entry>,
}

impl Table {
    pub(super) fn read(draft: &mut Draft, file: &Path, text: &str) -> Result<Self, String> {
        let line_ends = Vec::from_iter(text.match_indices('\n').map(|(byte, _)| byte));
        let place = |byte: usize| Place::new(file, 1 + line_ends.partition_point(|&end| end < byte));
        let at = |value: &Value<'_>| place(value.span().start);
        let top = DeTable::parse(text).map_err(|error| {
            format!("{}: invalid TOML: {}", place(error.span().map_or(0, |span| span.start)), error.message())
        })?;
        let top = Spanned::new(top.span(), DeValue::Table(top.into_inner()));
        let settings = keys(&top).chain(get(&top, "amqp").into_iter().flat_map(keys));
        let settings = settings.map(|(key, value)| (key, (at(value), scalar(value).to_owned()))).collect();
        let mut table = Self { settings, ..Self::default() };
        // In early versions, `init` is the command list itself instead of a table.
        for command in
            get(&top, "init").into_iter().flat_map(|init| items(init, "cmds")).chain(items(&top, "init"))
        {
            if table.run(&at(command), scalar(command)).is_none() {
                draft.missing(&at(command), "unknown command; rewrite it as a [[route]] and convert again");
            }
        }
        let entry = |value: &Value<'_>| Entry {
            at: at(value),
            keys: keys(value).map(|(key, value)| (key, scalar(value).to_owned())).collect(),
            destinations: items(value, "destinations")
                .filter_map(|it| Entry::destination(&at(it), scalar(it)))
                .collect(),
        };
        let blocks = items(&top, "blocklist").chain(items(&top, "blacklist"));
        table.blocks.extend(blocks.map(|it| {
            // Early versions use one table per entry.
            let pattern = get(it, "patt").map(|part| ("sub", scalar(part))).or(scalar(it).split_once(' '));
            Entry::new(&at(it), pattern.as_slice(), &[])
        }));
        table.rewriters.extend(items(&top, "rewriter").map(entry));
        table.aggregations.extend(items(&top, "aggregation").map(at));
        table.routes.extend(items(&top, "route").map(entry));
        Ok(table)
    }

    fn run(&mut self, at: &Place, command: &str) -> Option<()> {
        // Each destination is preceded by two spaces.
        let mut parts = command.trim().split("  ");
        let head = if command.trim().starts_with("addRoute") { parts.next()? } else { command };
        match Vec::from_iter(head.split_whitespace())[..] {
            ["addBlock" | "addBlack", kind, value] => self.blocks.push(Entry::new(at, &[(kind, value)], &[])),
            ["addBlack", value] => self.blocks.push(Entry::new(at, &[("sub", value)], &[])),
            ["addRewriter", old, new, max] => {
                self.rewriters.push(Entry::new(at, &[("old", old), ("new", new), ("max", max)], &[]))
            }
            ["addAgg", ..] => self.aggregations.push(at.clone()),
            ["addRoute", kind, key, ref options @ ..] => self.routes.push(Entry {
                destinations: parts.filter_map(|part| Entry::destination(at, part)).collect(),
                ..Entry::new(at, &[("type", kind), ("key", key)], options)
            }),
            ["delRoute", key] => self.routes.retain(|route| route.get("key") != key),
            ["modRoute", key, ref options @ ..] => self.route(key)?.set(options),
            ["modDest", key, number, ref options @ ..] => {
                self.route(key)?.destinations.get_mut(number.parse::<usize>().ok()?)?.set(options);
            }
            _ => return None,
        }
        Some(())
    }

    fn route(&mut self, key: &str) -> Option<&mut Entry> {
        self.routes.iter_mut().find(|route| route.get("key") == key)
    }
}

/// The relay ignores the case of keys.
fn keys<'v, 't>(table: &'v Value<'t>) -> impl Iterator<Item = (String, &'v Value<'t>)> {
    table.get_ref().as_table().into_iter().flatten().map(|(key, value)| (key.get_ref().to_lowercase(), value))
}

fn get<'v, 't>(table: &'v Value<'t>, key: &str) -> Option<&'v Value<'t>> {
    keys(table).find(|(other, _)| other == key).map(|(_, value)| value)
}

fn items<'v, 't>(table: &'v Value<'t>, key: &str) -> impl Iterator<Item = &'v Value<'t>> + use<'v, 't> {
    get(table, key).and_then(|value| value.get_ref().as_array()).into_iter().flat_map(|array| array.iter())
}

fn scalar<'v>(value: &'v Value<'_>) -> &'v str {
    match value.get_ref() {
        DeValue::String(text) => text,
        DeValue::Integer(number) => number.as_str(),
        DeValue::Boolean(true) => "true",
        _ => "",
    }
}
