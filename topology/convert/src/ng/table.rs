//! Parses carbon-relay-ng's TOML and evaluates its `[init]` commands. This is the only module that imports `toml`.

use std::collections::BTreeMap;
use std::path::Path;

use toml::Spanned;
use toml::de::{DeTable, DeValue};

use crate::{RelayConfigLocation, RelayConversionDraft};

const AGGREGATION_OPTIONS: [&str; 8] =
    ["prefix", "notPrefix", "sub", "notSub", "regex", "notRegex", "cache", "dropRaw"];

type TomlValue<'t> = Spanned<DeValue<'t>>;

/// Maps the byte offsets in a file to lines.
struct OffsetToLineIndex<'f> {
    file: &'f Path,
    line_ends: Vec<usize>,
}

impl<'f> OffsetToLineIndex<'f> {
    fn new(file: &'f Path, text: &str) -> Self {
        Self {
            file,
            line_ends: text.match_indices('\n').map(|(offset, _)| offset).collect(),
        }
    }

    fn locate_offset(&self, offset: usize) -> RelayConfigLocation {
        let preceding_lines = self.line_ends.partition_point(|&end| end < offset);
        RelayConfigLocation::new(self.file, preceding_lines + 1)
    }

    fn locate(&self, value: &TomlValue<'_>) -> RelayConfigLocation {
        self.locate_offset(value.span().start)
    }
}

/// The settings of a route, destination, rewriter, aggregation or blocklist entry, from a TOML table or a command.
pub(super) struct NgTableEntry {
    pub(super) location: RelayConfigLocation,
    /// The keys are lower case.
    settings: BTreeMap<String, String>,
    pub(super) destinations: Vec<NgTableEntry>,
}

impl NgTableEntry {
    fn new(location: &RelayConfigLocation, settings: &[(&str, &str)], options: &[&str]) -> Self {
        let settings = settings
            .iter()
            .map(|(key, value)| (key.to_lowercase(), (*value).to_owned()))
            .collect();
        let mut entry = Self {
            location: location.clone(),
            settings,
            destinations: Vec::new(),
        };
        entry.set_options(options);
        entry
    }

    fn from_toml(table: &TomlValue<'_>, locator: &OffsetToLineIndex<'_>) -> Self {
        Self {
            location: locator.locate(table),
            settings: lowercase_entries(table)
                .into_iter()
                .map(|(key, value)| (key, scalar_text(value).to_owned()))
                .collect(),
            destinations: array_items(table, "destinations")
                .iter()
                .filter_map(|item| Self::parse_destination(&locator.locate(item), scalar_text(item)))
                .collect(),
        }
    }

    fn parse_destination(location: &RelayConfigLocation, text: &str) -> Option<Self> {
        let words: Vec<_> = text.split_whitespace().collect();
        let (address, options) = words.split_first()?;
        Some(Self::new(location, &[("addr", address)], options))
    }

    /// Parses the arguments of `addAgg`. In early versions, the regex has no `regex=`.
    fn parse_aggregation(location: &RelayConfigLocation, function: &str, arguments: &[&str]) -> Option<Self> {
        let (options, positional): (Vec<&str>, Vec<&str>) = arguments.iter().partition(|word| {
            word.split_once('=')
                .is_some_and(|(key, _)| AGGREGATION_OPTIONS.contains(&key))
        });
        let (regex, format, interval, wait) = match positional[..] {
            [regex, format, interval, wait] => (regex, format, interval, wait),
            [format, interval, wait] => ("", format, interval, wait),
            _ => return None,
        };

        let settings = [
            ("function", function),
            ("regex", regex),
            ("format", format),
            ("interval", interval),
            ("wait", wait),
        ];
        Some(Self::new(location, &settings, &options))
    }

    /// Applies options such as `prefix=web.`.
    fn set_options(&mut self, options: &[&str]) {
        for (key, value) in options.iter().filter_map(|option| option.split_once('=')) {
            self.settings.insert(key.to_lowercase(), value.to_owned());
        }
    }

    /// Returns an empty string if the key is missing.
    pub(super) fn get(&self, key: &str) -> &str {
        self.settings.get(key).map_or("", String::as_str)
    }
}

/// The relay's routing table. In each list, entries created by commands come first.
#[derive(Default)]
pub(super) struct NgRoutingTable {
    /// The top-level and `[amqp]` settings, with lower-case keys.
    pub(super) settings: BTreeMap<String, (RelayConfigLocation, String)>,
    pub(super) blocklist: Vec<NgTableEntry>,
    pub(super) rewriters: Vec<NgTableEntry>,
    pub(super) aggregations: Vec<NgTableEntry>,
    pub(super) routes: Vec<NgTableEntry>,
}

/// An `[init]` command is unknown, or refers to an unknown route or destination.
struct InvalidNgCommandError;

impl NgRoutingTable {
    pub(super) fn parse(draft: &mut RelayConversionDraft, file: &Path, text: &str) -> Result<Self, String> {
        let locator = OffsetToLineIndex::new(file, text);
        let root = DeTable::parse(text).map_err(|error| {
            let offset = error.span().map_or(0, |span| span.start);
            format!("{}: invalid TOML: {}", locator.locate_offset(offset), error.message())
        })?;
        let root = Spanned::new(root.span(), DeValue::Table(root.into_inner()));

        let mut table = Self::default();
        table.add_settings(&root, &locator);
        if let Some(amqp) = get_ignoring_case(&root, "amqp") {
            table.add_settings(amqp, &locator);
        }

        let commands = match get_ignoring_case(&root, "init") {
            Some(init) if init.get_ref().is_table() => array_items(init, "cmds"),
            // In early versions, `init` is the command list itself instead of a table.
            _ => array_items(&root, "init"),
        };
        for command in commands {
            let location = locator.locate(command);
            if table.apply_command(&location, scalar_text(command)).is_err() {
                draft.note_untranslated(
                    &location,
                    "unknown command; rewrite it as a [[route]] or [[aggregation]] and convert again",
                );
            }
        }

        for item in array_items(&root, "blocklist")
            .iter()
            .chain(array_items(&root, "blacklist"))
        {
            let condition = match get_ignoring_case(item, "patt") {
                // Early versions use one table per entry.
                Some(substring) => Some(("sub", scalar_text(substring))),
                None => scalar_text(item).split_once(' '),
            };
            table
                .blocklist
                .push(NgTableEntry::new(&locator.locate(item), condition.as_slice(), &[]));
        }

        for item in array_items(&root, "rewriter") {
            table.rewriters.push(NgTableEntry::from_toml(item, &locator));
        }
        for item in array_items(&root, "aggregation") {
            table.aggregations.push(NgTableEntry::from_toml(item, &locator));
        }
        for item in array_items(&root, "route") {
            table.routes.push(NgTableEntry::from_toml(item, &locator));
        }
        Ok(table)
    }

    fn add_settings(&mut self, table: &TomlValue<'_>, locator: &OffsetToLineIndex<'_>) {
        for (key, value) in lowercase_entries(table) {
            self.settings
                .insert(key, (locator.locate(value), scalar_text(value).to_owned()));
        }
    }

    /// Applies an `[init]` command.
    fn apply_command(
        &mut self,
        location: &RelayConfigLocation,
        command: &str,
    ) -> Result<(), InvalidNgCommandError> {
        // Each destination is preceded by two spaces.
        let mut parts = command.trim().split("  ");
        let head = if command.trim().starts_with("addRoute") {
            parts.next().ok_or(InvalidNgCommandError)?
        } else {
            command
        };
        let words: Vec<_> = head.split_whitespace().collect();

        match words[..] {
            ["addBlock" | "addBlack", kind, value] => {
                self.blocklist
                    .push(NgTableEntry::new(location, &[(kind, value)], &[]))
            }
            ["addBlack", value] => self
                .blocklist
                .push(NgTableEntry::new(location, &[("sub", value)], &[])),
            ["addRewriter", old, new, max] => self.rewriters.push(NgTableEntry::new(
                location,
                &[("old", old), ("new", new), ("max", max)],
                &[],
            )),
            ["addAgg", function, ref arguments @ ..] => {
                let entry = NgTableEntry::parse_aggregation(location, function, arguments);
                self.aggregations.push(entry.ok_or(InvalidNgCommandError)?);
            }
            ["addRoute", kind, key, ref options @ ..] => self.routes.push(NgTableEntry {
                destinations: parts
                    .filter_map(|part| NgTableEntry::parse_destination(location, part))
                    .collect(),
                ..NgTableEntry::new(location, &[("type", kind), ("key", key)], options)
            }),
            ["delRoute", key] => self.routes.retain(|route| route.get("key") != key),
            ["modRoute", key, ref options @ ..] => {
                let route = self.route_mut(key).ok_or(InvalidNgCommandError)?;
                route.set_options(options);
            }
            ["modDest", key, index, ref options @ ..] => {
                let index: usize = index.parse().map_err(|_| InvalidNgCommandError)?;
                let route = self.route_mut(key).ok_or(InvalidNgCommandError)?;
                let destination = route.destinations.get_mut(index).ok_or(InvalidNgCommandError)?;
                destination.set_options(options);
            }
            _ => return Err(InvalidNgCommandError),
        }
        Ok(())
    }

    fn route_mut(&mut self, key: &str) -> Option<&mut NgTableEntry> {
        self.routes.iter_mut().find(|route| route.get("key") == key)
    }
}

/// Returns the entries of `table` with lower-case keys, because the relay ignores their case.
fn lowercase_entries<'v, 't>(table: &'v TomlValue<'t>) -> Vec<(String, &'v TomlValue<'t>)> {
    let Some(entries) = table.get_ref().as_table() else {
        return Vec::new();
    };
    entries
        .iter()
        .map(|(key, value)| (key.get_ref().to_lowercase(), value))
        .collect()
}

fn get_ignoring_case<'v, 't>(table: &'v TomlValue<'t>, key: &str) -> Option<&'v TomlValue<'t>> {
    lowercase_entries(table)
        .into_iter()
        .find(|(other, _)| other == key)
        .map(|(_, value)| value)
}

/// Returns the items of the array `key`. Empty if `table` has no such array.
fn array_items<'v, 't>(table: &'v TomlValue<'t>, key: &str) -> &'v [TomlValue<'t>] {
    match get_ignoring_case(table, key).map(Spanned::get_ref) {
        Some(DeValue::Array(array)) => array,
        _ => &[],
    }
}

fn scalar_text<'v>(value: &'v TomlValue<'_>) -> &'v str {
    match value.get_ref() {
        DeValue::String(text) => text,
        DeValue::Integer(number) => number.as_str(),
        DeValue::Boolean(true) => "true",
        _ => "",
    }
}
