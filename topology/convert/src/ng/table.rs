//! Parses carbon-relay-ng's TOML and evaluates its `[init]` commands. This is the only module that imports `toml`.

use std::collections::BTreeMap;
use std::path::Path;

use toml::Spanned;
use toml::de::{DeTable, DeValue};

use crate::{Draft, Place};

type Value<'t> = Spanned<DeValue<'t>>;

/// Maps the byte offsets in a file to lines.
struct LineLocator<'f> {
    file: &'f Path,
    line_ends: Vec<usize>,
}

impl<'f> LineLocator<'f> {
    fn new(file: &'f Path, text: &str) -> Self {
        Self { file, line_ends: text.match_indices('\n').map(|(offset, _)| offset).collect() }
    }

    fn locate_offset(&self, offset: usize) -> Place {
        let preceding_lines = self.line_ends.partition_point(|&end| end < offset);
        Place::new(self.file, preceding_lines + 1)
    }

    fn locate(&self, value: &Value<'_>) -> Place {
        self.locate_offset(value.span().start)
    }
}

/// The settings of a route, destination, rewriter or blocklist entry, defined by a TOML table or by a command.
pub(super) struct Entry {
    pub(super) at: Place,
    /// The keys are lower case.
    keys: BTreeMap<String, String>,
    pub(super) destinations: Vec<Entry>,
}

impl Entry {
    fn new(location: &Place, keys: &[(&str, &str)], options: &[&str]) -> Self {
        let keys = keys.iter().map(|(key, value)| (key.to_lowercase(), (*value).to_owned())).collect();
        let mut entry = Self { at: location.clone(), keys, destinations: Vec::new() };
        entry.set(options);
        entry
    }

    fn from_toml(table: &Value<'_>, locator: &LineLocator<'_>) -> Self {
        Self {
            at: locator.locate(table),
            keys: keys(table).into_iter().map(|(key, value)| (key, scalar(value).to_owned())).collect(),
            destinations: items(table, "destinations")
                .iter()
                .filter_map(|item| Self::destination(&locator.locate(item), scalar(item)))
                .collect(),
        }
    }

    fn destination(location: &Place, text: &str) -> Option<Self> {
        let words: Vec<_> = text.split_whitespace().collect();
        let (address, options) = words.split_first()?;
        Some(Self::new(location, &[("addr", address)], options))
    }

    /// Applies options such as `prefix=web.`.
    fn set(&mut self, options: &[&str]) {
        for (key, value) in options.iter().filter_map(|option| option.split_once('=')) {
            self.keys.insert(key.to_lowercase(), value.to_owned());
        }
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
        let locator = LineLocator::new(file, text);
        let root = DeTable::parse(text).map_err(|error| {
            let offset = error.span().map_or(0, |span| span.start);
            format!("{}: invalid TOML: {}", locator.locate_offset(offset), error.message())
        })?;
        let root = Spanned::new(root.span(), DeValue::Table(root.into_inner()));

        let mut table = Self::default();
        table.add_settings(&root, &locator);
        if let Some(amqp) = get(&root, "amqp") {
            table.add_settings(amqp, &locator);
        }

        let commands = match get(&root, "init") {
            Some(init) if init.get_ref().is_table() => items(init, "cmds"),
            // In early versions, `init` is the command list itself instead of a table.
            _ => items(&root, "init"),
        };
        for command in commands {
            let location = locator.locate(command);
            if table.run(&location, scalar(command)).is_none() {
                draft.missing(&location, "unknown command; rewrite it as a [[route]] and convert again");
            }
        }

        for item in items(&root, "blocklist").iter().chain(items(&root, "blacklist")) {
            let condition = match get(item, "patt") {
                // Early versions use one table per entry.
                Some(substring) => Some(("sub", scalar(substring))),
                None => scalar(item).split_once(' '),
            };
            table.blocks.push(Entry::new(&locator.locate(item), condition.as_slice(), &[]));
        }

        for item in items(&root, "rewriter") {
            table.rewriters.push(Entry::from_toml(item, &locator));
        }
        for item in items(&root, "aggregation") {
            table.aggregations.push(locator.locate(item));
        }
        for item in items(&root, "route") {
            table.routes.push(Entry::from_toml(item, &locator));
        }
        Ok(table)
    }

    fn add_settings(&mut self, table: &Value<'_>, locator: &LineLocator<'_>) {
        for (key, value) in keys(table) {
            self.settings.insert(key, (locator.locate(value), scalar(value).to_owned()));
        }
    }

    /// Applies an `[init]` command. Returns `None` if it is unknown, or refers to an unknown route or destination.
    fn run(&mut self, location: &Place, command: &str) -> Option<()> {
        // Each destination is preceded by two spaces.
        let mut parts = command.trim().split("  ");
        let head = if command.trim().starts_with("addRoute") { parts.next()? } else { command };
        let words: Vec<_> = head.split_whitespace().collect();

        match words[..] {
            ["addBlock" | "addBlack", kind, value] => {
                self.blocks.push(Entry::new(location, &[(kind, value)], &[]))
            }
            ["addBlack", value] => self.blocks.push(Entry::new(location, &[("sub", value)], &[])),
            ["addRewriter", old, new, max] => {
                self.rewriters.push(Entry::new(location, &[("old", old), ("new", new), ("max", max)], &[]))
            }
            ["addAgg", ..] => self.aggregations.push(location.clone()),
            ["addRoute", kind, key, ref options @ ..] => self.routes.push(Entry {
                destinations: parts.filter_map(|part| Entry::destination(location, part)).collect(),
                ..Entry::new(location, &[("type", kind), ("key", key)], options)
            }),
            ["delRoute", key] => self.routes.retain(|route| route.get("key") != key),
            ["modRoute", key, ref options @ ..] => self.route(key)?.set(options),
            ["modDest", key, index, ref options @ ..] => {
                let index: usize = index.parse().ok()?;
                self.route(key)?.destinations.get_mut(index)?.set(options);
            }
            _ => return None,
        }
        Some(())
    }

    fn route(&mut self, key: &str) -> Option<&mut Entry> {
        self.routes.iter_mut().find(|route| route.get("key") == key)
    }
}

/// Returns the entries of `table` with lower-case keys, because the relay ignores their case.
fn keys<'v, 't>(table: &'v Value<'t>) -> Vec<(String, &'v Value<'t>)> {
    let Some(entries) = table.get_ref().as_table() else { return Vec::new() };
    entries.iter().map(|(key, value)| (key.get_ref().to_lowercase(), value)).collect()
}

fn get<'v, 't>(table: &'v Value<'t>, key: &str) -> Option<&'v Value<'t>> {
    keys(table).into_iter().find(|(other, _)| other == key).map(|(_, value)| value)
}

/// Returns the items of the array `key`. Empty if `table` has no such array.
fn items<'v, 't>(table: &'v Value<'t>, key: &str) -> &'v [Value<'t>] {
    match get(table, key).map(Spanned::get_ref) {
        Some(DeValue::Array(array)) => array,
        _ => &[],
    }
}

fn scalar<'v>(value: &'v Value<'_>) -> &'v str {
    match value.get_ref() {
        DeValue::String(text) => text,
        DeValue::Integer(number) => number.as_str(),
        DeValue::Boolean(true) => "true",
        _ => "",
    }
}
