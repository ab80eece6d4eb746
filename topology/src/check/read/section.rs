//! Declares the keys allowed in a map, and parses such maps. The parser rejects undeclared keys, and the JSON Schema is
//! generated from the same declarations.

use super::value::{ConfigCheckResult, ConfigValue, ReportedConfigError};
use crate::names::{closest_match, escape_for_message};
use crate::yaml::YamlNode;

/// A key allowed in a map.
#[derive(Clone, Copy)]
pub(crate) struct ConfigKeySpec {
    pub(crate) name: &'static str,
    pub(crate) shape: ConfigValueType,
    /// The schema description, which editors display.
    pub(crate) description: &'static str,
    pub(crate) is_required: bool,
}

/// The type of a value. A value of the right type may still be invalid.
#[derive(Clone, Copy)]
pub(crate) enum ConfigValueType {
    Text,
    /// A string, number or boolean, all treated as strings.
    Scalar,
    Flag,
    /// `on` or `off`.
    Switch,
    /// An integer from 1 to this maximum.
    Count(usize),
    /// One of these words.
    Choice(&'static dyn ConfigKeywordChoices),
    /// A map with these keys.
    Map(&'static [ConfigKeySpec]),
    /// A map from names to values.
    NameMap(&'static ConfigValueType),
    List(&'static ConfigValueType),
    AnyOf(&'static [ConfigValueType]),
}

impl ConfigValueType {
    /// Applies `select` to this shape or to its alternatives, and returns the first result.
    pub(crate) fn find_map<T>(self, select: &impl Fn(ConfigValueType) -> Option<T>) -> Option<T> {
        match self {
            ConfigValueType::AnyOf(shapes) => shapes.iter().find_map(|shape| shape.find_map(select)),
            shape => select(shape),
        }
    }

    /// The shape of a list item.
    pub(crate) fn item_shape(self) -> Option<ConfigValueType> {
        self.find_map(&|shape| match shape {
            ConfigValueType::List(item_shape) => Some(*item_shape),
            _ => None,
        })
    }

    /// The shape of each value in a map whose keys the user chooses.
    pub(crate) fn map_value_shape(self) -> Option<ConfigValueType> {
        self.find_map(&|shape| match shape {
            ConfigValueType::NameMap(value_shape) => Some(*value_shape),
            _ => None,
        })
    }

    /// The declaration of a key in a map.
    pub(crate) fn find_key(self, name: &str) -> Option<&'static ConfigKeySpec> {
        self.find_map(&|shape| match shape {
            ConfigValueType::Map(keys) => keys.iter().find(|key| key.name == name),
            _ => None,
        })
    }
}

/// A string or a list of strings.
pub(crate) const TEXT_OR_LIST: ConfigValueType =
    ConfigValueType::AnyOf(&[ConfigValueType::Text, ConfigValueType::List(&ConfigValueType::Text)]);

/// A table of keywords and their values, as passed to [`ConfigValue::read_choice`].
pub(crate) trait ConfigKeywordChoices {
    fn keywords(&self) -> Vec<&'static str>;
}

impl<T, const N: usize> ConfigKeywordChoices for [(&'static str, T); N] {
    fn keywords(&self) -> Vec<&'static str> {
        self.iter().map(|(word, _)| *word).collect()
    }
}

/// Declares the `KEYS` of a map, and the function `read_independent_keys` that reads them into a model.
///
/// A row `KEY => field = reader` fully defines a key that does not interact with other values. A missing or invalid
/// value leaves the field unchanged. The calling module parses the keys without `=>` itself.
macro_rules! keys {
    ($model:ty: $($key:expr $(=> $($field:ident).+ = $reader:expr)?,)*) => {
        pub(crate) const KEYS: &[ConfigKeySpec] = &[$($key),*];

        fn read_independent_keys(model: &mut $model, section: &ConfigSection<'_>) -> ConfigCheckResult<()> {
            let mut result = Ok(());
            $($(
                match section.read(const { $key.name }, $reader) {
                    Ok(Some(value)) => model.$($field).+ = value.into(),
                    Ok(None) => {}
                    Err(reported) => result = Err(reported),
                }
            )?)*
            result
        }
    };
}
pub(crate) use keys;

impl ConfigKeySpec {
    pub(crate) const fn new(
        name: &'static str,
        shape: ConfigValueType,
        description: &'static str,
    ) -> ConfigKeySpec {
        ConfigKeySpec { name, shape, description, is_required: false }
    }

    pub(crate) const fn required(
        name: &'static str,
        shape: ConfigValueType,
        description: &'static str,
    ) -> ConfigKeySpec {
        ConfigKeySpec { name, shape, description, is_required: true }
    }
}

/// Keys that users are likely to try for an inline secret.
const INLINE_SECRET_KEYS: [&str; 4] = ["passcode", "passwd", "password", "secret"];

/// The response to an unknown key that users know from other programs.
pub(crate) enum UnknownKeyAdvice {
    /// This valid key has the same meaning.
    Synonym(&'static str),
    Error {
        message: &'static str,
        fix: &'static str,
    },
}

/// A map with known keys. Unknown and duplicate keys have already been reported.
#[derive(Clone)]
pub(crate) struct ConfigSection<'c> {
    /// The map itself.
    pub(crate) value: ConfigValue<'c>,
    entries: Vec<(&'c str, ConfigValue<'c>)>,
}

impl<'c> ConfigSection<'c> {
    /// Parses the map in `value`, which may contain only `keys`.
    pub(crate) fn parse(
        value: &ConfigValue<'c>,
        keys: &[ConfigKeySpec],
    ) -> ConfigCheckResult<ConfigSection<'c>> {
        Self::parse_with_advice(value, keys, |_| None)
    }

    /// Like [`ConfigSection::parse`], but asks `advise` about each unknown key.
    pub(crate) fn parse_with_advice(
        value: &ConfigValue<'c>,
        keys: &[ConfigKeySpec],
        advise: fn(&str) -> Option<UnknownKeyAdvice>,
    ) -> ConfigCheckResult<ConfigSection<'c>> {
        let valid_keys: Vec<&str> = keys.iter().map(|key| key.name).collect();
        let fix = format!("use a map with keys like `{}`", valid_keys.join("`, `"));

        let mut entries = Vec::new();
        let mut corrected_entries = Vec::new();
        for (key, entry) in value.read_map(&fix)? {
            if valid_keys.contains(&key) {
                entries.push((key, entry));
            } else if !entry.is_under_extension_key() {
                let similar_key = match advise(key) {
                    Some(UnknownKeyAdvice::Error { message, fix }) => {
                        entry.report_at_key(message, fix);
                        continue;
                    }
                    Some(UnknownKeyAdvice::Synonym(valid_key)) => Some(valid_key),
                    None => closest_match(key, valid_keys.iter().copied()),
                };
                report_unknown_key(key, &entry, similar_key, &valid_keys);
                if let Some(similar_key) = similar_key {
                    corrected_entries.push((similar_key, entry));
                }
            }
        }

        if !corrected_entries.is_empty() {
            value.collector.has_misspelled_key.set(true);
        }
        // Corrected keys come last, so that they do not override keys that are spelled correctly.
        if value.collector.corrects_keys {
            entries.extend(corrected_entries);
        }

        Ok(ConfigSection { value: value.clone(), entries })
    }

    /// Like [`ConfigSection::parse`], but also accepts a shorthand such as `collect: eu`, which sets the first of the
    /// `keys`.
    pub(crate) fn parse_with_shorthand(
        value: &ConfigValue<'c>,
        keys: &[ConfigKeySpec],
    ) -> ConfigCheckResult<ConfigSection<'c>> {
        match value.node() {
            YamlNode::Map(_) => ConfigSection::parse(value, keys),
            _ => Ok(ConfigSection {
                value: value.clone(),
                entries: vec![(keys[0].name, value.clone())],
            }),
        }
    }

    /// Parses the map under `key`. A missing map is treated as empty, and its errors are reported at the parent.
    pub(crate) fn subsection(
        &self,
        key: &str,
        inner_keys: &[ConfigKeySpec],
    ) -> ConfigCheckResult<ConfigSection<'c>> {
        match self.get(key) {
            Some(value) => ConfigSection::parse(value, inner_keys),
            None => Ok(ConfigSection { value: self.value.clone(), entries: Vec::new() }),
        }
    }

    pub(crate) fn has_key(&self, key: &str) -> bool {
        self.get(key).is_some()
    }

    /// Reports an error for a key, which need not be present.
    pub(crate) fn report_key_error(
        &self,
        key: &str,
        message: impl Into<String>,
        fix: impl Into<String>,
    ) -> ReportedConfigError {
        self.value.report_key_error(key, message, fix)
    }

    /// Reports each of `keys` that is present as having no effect on `target`.
    pub(crate) fn report_inapplicable_keys(&self, keys: &[&str], target: &str) {
        for value in keys.iter().filter_map(|key| self.get(key)) {
            value.report_at_key(format!("has no effect on {target}"), "remove the key");
        }
    }

    /// The value of a key, or the first value of a duplicate key.
    pub(crate) fn get(&self, key: &str) -> Option<&ConfigValue<'c>> {
        self.get_all(key).next()
    }

    /// All values of a key.
    pub(crate) fn get_all(&self, key: &str) -> impl Iterator<Item = &ConfigValue<'c>> {
        self.entries
            .iter()
            .filter(move |(entry_key, _)| *entry_key == key)
            .map(|(_, value)| value)
    }

    /// The items of the list under `key`. A single value counts as one item, and a missing key as none.
    pub(crate) fn list_items(&self, key: &str) -> Vec<ConfigValue<'c>> {
        self.get(key).map(ConfigValue::zero_or_more_items).unwrap_or_default()
    }

    /// Parses the value of a key with `reader`, if the key is present.
    pub(crate) fn read<T>(
        &self,
        key: &str,
        reader: impl FnOnce(&ConfigValue<'c>) -> ConfigCheckResult<T>,
    ) -> ConfigCheckResult<Option<T>> {
        self.get(key).map(reader).transpose()
    }

    /// Like [`ConfigSection::read`], for a value that no other check depends on. An invalid value is treated as
    /// missing. Its error has been recorded, so the substituted default never reaches a running node.
    pub(crate) fn read_if_valid<T>(
        &self,
        key: &str,
        reader: impl FnOnce(&ConfigValue<'c>) -> ConfigCheckResult<T>,
    ) -> Option<T> {
        reader(self.get(key)?).ok()
    }

    /// Like [`ConfigSection::read`], for a required key. `fix` is the remedy for a missing key.
    pub(crate) fn read_required<T>(
        &self,
        key: &str,
        fix: &str,
        reader: impl FnOnce(&ConfigValue<'c>) -> ConfigCheckResult<T>,
    ) -> ConfigCheckResult<T> {
        match self.get(key) {
            Some(value) => reader(value),
            None => Err(self.report_key_error(key, "is missing", fix)),
        }
    }
}

fn report_unknown_key(
    key: &str,
    value: &ConfigValue<'_>,
    similar_key: Option<&str>,
    valid_keys: &[&str],
) -> ReportedConfigError {
    if INLINE_SECRET_KEYS.contains(&key) {
        let fix = if valid_keys.contains(&"passcode_hash") {
            "create a hash with `packetboat passcode`, and set `passcode_hash` or `passcode_hash_file`"
        } else {
            "put the secret in a file that only packetboat can read, and set `passcode_file`"
        };
        return value.report_at_key("secrets are not allowed in the topology", fix);
    }

    if key.starts_with("aggregat") && !valid_keys.contains(&"aggregates") {
        let fix = "list it in the `aggregates` of the agent that the producers send to; see docs/reference/aggregation.md";
        return value.report_at_key("aggregation is not supported here", fix);
    }

    let fix = match similar_key {
        Some(suggestion) => format!("did you mean `{suggestion}`?"),
        None => format!("valid keys are `{}`", valid_keys.join("`, `")),
    };
    value.report_at_key(format!("unknown key `{}`", escape_for_message(key)), fix)
}

#[cfg(test)]
mod tests {
    use crate::tests::{assert_agent_errors, assert_errors};

    #[test]
    fn the_error_for_an_unknown_key_suggests_a_similar_one() {
        assert_agent_errors(
            "forwrad: { to: eu }",
            "line 4: agents.a.forwrad: unknown key `forwrad`; did you mean `forward`?",
        );
    }

    #[test]
    fn without_a_similar_key_the_error_lists_all_keys() {
        assert_errors(
            "mesh: m\nxyz: 1\nagents: { a: {} }",
            "line 2: xyz: unknown key `xyz`; valid keys are `mesh`, `queue`, `queues`, `self_metrics`, `brokers`, \
             `agents`, `consumers`",
        );
    }

    #[test]
    fn the_error_for_a_repeated_key_names_both_lines() {
        assert_errors(
            "mesh: m\nagents:\n  a:\n    region: x\n    host: b\n    region: y\n",
            "line 6: agents.a.region: is already defined on line 4; remove the duplicate",
        );
    }

    #[test]
    fn a_secret_in_the_topology_is_an_error() {
        assert_agent_errors(
            "forward: { to: eu, login: x, password: geheim }",
            "line 4: agents.a.forward.password: secrets are not allowed in the topology; put the secret in a file \
             that only packetboat can read, and set `passcode_file`",
        );
    }
}
