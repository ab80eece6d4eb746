//! Declares the keys allowed in a map, and parses such maps. The parser rejects undeclared keys, and the JSON Schema is
//! generated from the same declarations.

use super::value::{Checked, Reported, Value};
use crate::names::{closest, plain};
use crate::yaml::Node;

/// A key allowed in a map.
#[derive(Clone, Copy)]
pub(crate) struct Key {
    pub(crate) name: &'static str,
    pub(crate) shape: Shape,
    /// The schema description, which editors display.
    pub(crate) about: &'static str,
    pub(crate) is_required: bool,
}

/// The type of a value. A value of the right type may still be invalid.
#[derive(Clone, Copy)]
pub(crate) enum Shape {
    Text,
    /// A string, number or boolean, all treated as strings.
    Scalar,
    Flag,
    /// `on` or `off`.
    Switch,
    /// An integer from 1 to this maximum.
    Count(usize),
    /// One of these words.
    Choice(&'static dyn Words),
    /// A map with these keys.
    Map(&'static [Key]),
    /// A map from names to values.
    Names(&'static Shape),
    List(&'static Shape),
    AnyOf(&'static [Shape]),
}

impl Shape {
    /// Applies `select` to this shape or to its alternatives, and returns the first result.
    pub(crate) fn find<T>(self, select: &impl Fn(Shape) -> Option<T>) -> Option<T> {
        match self {
            Shape::AnyOf(shapes) => shapes.iter().find_map(|shape| shape.find(select)),
            shape => select(shape),
        }
    }

    /// The shape of a list item.
    pub(crate) fn item(self) -> Option<Shape> {
        self.find(&|shape| match shape {
            Shape::List(item_shape) => Some(*item_shape),
            _ => None,
        })
    }

    /// The shape of each value in a map whose keys the user chooses.
    pub(crate) fn named(self) -> Option<Shape> {
        self.find(&|shape| match shape {
            Shape::Names(value_shape) => Some(*value_shape),
            _ => None,
        })
    }

    /// The declaration of a key in a map.
    pub(crate) fn key(self, name: &str) -> Option<&'static Key> {
        self.find(&|shape| match shape {
            Shape::Map(keys) => keys.iter().find(|key| key.name == name),
            _ => None,
        })
    }
}

/// A string or a list of strings.
pub(crate) const TEXTS: Shape = Shape::AnyOf(&[Shape::Text, Shape::List(&Shape::Text)]);

/// A table of keywords and their values, as passed to [`Value::choice`].
pub(crate) trait Words {
    fn words(&self) -> Vec<&'static str>;
}

impl<T, const N: usize> Words for [(&'static str, T); N] {
    fn words(&self) -> Vec<&'static str> {
        self.iter().map(|(word, _)| *word).collect()
    }
}

/// Declares the `KEYS` of a map, and the function `read_independent_keys` that reads them into a model.
///
/// A row `KEY => field = reader` fully defines a key that does not interact with other values. A missing or invalid
/// value leaves the field unchanged. The calling module parses the keys without `=>` itself.
macro_rules! keys {
    ($model:ty: $($key:expr $(=> $($field:ident).+ = $reader:expr)?,)*) => {
        pub(crate) const KEYS: &[Key] = &[$($key),*];

        fn read_independent_keys(model: &mut $model, section: &Section<'_>) -> Checked<()> {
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

impl Key {
    pub(crate) const fn new(name: &'static str, shape: Shape, description: &'static str) -> Key {
        Key { name, shape, about: description, is_required: false }
    }

    pub(crate) const fn required(name: &'static str, shape: Shape, description: &'static str) -> Key {
        Key { name, shape, about: description, is_required: true }
    }
}

/// Keys that users are likely to try for an inline secret.
const SECRETS: [&str; 4] = ["passcode", "passwd", "password", "secret"];

/// A map with known keys. Unknown and duplicate keys have already been reported.
#[derive(Clone)]
pub(crate) struct Section<'c> {
    /// The map itself.
    pub(crate) at: Value<'c>,
    entries: Vec<(&'c str, Value<'c>)>,
}

impl<'c> Section<'c> {
    /// Parses the map in `value`, which may contain only `keys`.
    pub(crate) fn open(value: &Value<'c>, keys: &[Key]) -> Checked<Section<'c>> {
        let valid_keys: Vec<&str> = keys.iter().map(|key| key.name).collect();
        let fix = format!("use a map with keys like `{}`", valid_keys.join("`, `"));

        let mut entries = Vec::new();
        for (key, entry) in value.map(&fix)? {
            if valid_keys.contains(&key) {
                entries.push((key, entry));
            } else if !entry.is_extension() {
                unknown(key, &entry, &valid_keys);
            }
        }

        Ok(Section { at: value.clone(), entries })
    }

    /// Like [`Section::open`], but also accepts a shorthand such as `collect: eu`, which sets the first of the `keys`.
    pub(crate) fn open_or_short(value: &Value<'c>, keys: &[Key]) -> Checked<Section<'c>> {
        match value.node() {
            Node::Map(_) => Section::open(value, keys),
            _ => Ok(Section { at: value.clone(), entries: vec![(keys[0].name, value.clone())] }),
        }
    }

    /// Parses the map under `key`. A missing map is treated as empty, and its errors are reported at the parent.
    pub(crate) fn inner(&self, key: &str, inner_keys: &[Key]) -> Checked<Section<'c>> {
        match self.get(key) {
            Some(value) => Section::open(value, inner_keys),
            None => Ok(Section { at: self.at.clone(), entries: Vec::new() }),
        }
    }

    pub(crate) fn has(&self, key: &str) -> bool {
        self.get(key).is_some()
    }

    /// Reports an error for a key, which need not be present.
    pub(crate) fn fault(&self, key: &str, message: impl Into<String>, fix: impl Into<String>) -> Reported {
        self.at.fault_at(key, message, fix)
    }

    /// Reports each of `keys` that is present as having no effect on `target`.
    pub(crate) fn refuse(&self, keys: &[&str], target: &str) {
        for value in keys.iter().filter_map(|key| self.get(key)) {
            value.fault(format!("has no effect on {target}"), "remove the key");
        }
    }

    /// The value of a key, or the first value of a duplicate key.
    pub(crate) fn get(&self, key: &str) -> Option<&Value<'c>> {
        self.all(key).next()
    }

    /// All values of a key.
    pub(crate) fn all(&self, key: &str) -> impl Iterator<Item = &Value<'c>> {
        self.entries.iter().filter(move |(entry_key, _)| *entry_key == key).map(|(_, value)| value)
    }

    /// The items of the list under `key`. A single value counts as one item, and a missing key as none.
    pub(crate) fn list_items(&self, key: &str) -> Vec<Value<'c>> {
        self.get(key).map(Value::zero_or_more).unwrap_or_default()
    }

    /// Parses the value of a key with `reader`, if the key is present.
    pub(crate) fn read<T>(
        &self,
        key: &str,
        reader: impl FnOnce(&Value<'c>) -> Checked<T>,
    ) -> Checked<Option<T>> {
        self.get(key).map(reader).transpose()
    }

    /// Like [`Section::read`], for a value that no other check depends on. An invalid value is treated as missing. Its
    /// error has been recorded, so the substituted default never reaches a running node.
    pub(crate) fn value<T>(&self, key: &str, reader: impl FnOnce(&Value<'c>) -> Checked<T>) -> Option<T> {
        reader(self.get(key)?).ok()
    }

    /// Like [`Section::read`], for a required key. `fix` is the remedy for a missing key.
    pub(crate) fn need<T>(
        &self,
        key: &str,
        fix: &str,
        reader: impl FnOnce(&Value<'c>) -> Checked<T>,
    ) -> Checked<T> {
        match self.get(key) {
            Some(value) => reader(value),
            None => Err(self.fault(key, "is missing", fix)),
        }
    }
}

fn unknown(key: &str, value: &Value<'_>, valid_keys: &[&str]) -> Reported {
    if SECRETS.contains(&key) {
        let fix = if valid_keys.contains(&"passcode_hash") {
            "create a hash with `packetboat passcode`, and set `passcode_hash` or `passcode_hash_file`"
        } else {
            "put the secret in a file that only packetboat can read, and set `passcode_file`"
        };
        return value.fault("secrets are not allowed in the topology", fix);
    }

    let fix = match closest(key, valid_keys.iter().copied()) {
        Some(suggestion) => format!("did you mean `{suggestion}`?"),
        None => format!("valid keys are `{}`", valid_keys.join("`, `")),
    };
    value.fault(format!("unknown key `{}`", plain(key)), fix)
}

#[cfg(test)]
mod tests {
    use crate::tests::{check, check_agent};

    #[test]
    fn the_error_for_an_unknown_key_suggests_a_similar_one() {
        check_agent(
            "forwrad: { to: eu }",
            "line 4: agents.a.forwrad: unknown key `forwrad`; did you mean `forward`?",
        );
    }

    #[test]
    fn without_a_similar_key_the_error_lists_all_keys() {
        check(
            "mesh: m\nxyz: 1\nagents: { a: {} }",
            "line 2: xyz: unknown key `xyz`; valid keys are `mesh`, `queue`, `queues`, `self_metrics`, `brokers`, \
             `agents`, `consumers`",
        );
    }

    #[test]
    fn the_error_for_a_repeated_key_names_both_lines() {
        check(
            "mesh: m\nagents:\n  a:\n    region: x\n    host: b\n    region: y\n",
            "line 6: agents.a.region: is already defined on line 4; remove the duplicate",
        );
    }

    #[test]
    fn a_secret_in_the_topology_is_an_error() {
        check_agent(
            "forward: { to: eu, login: x, password: geheim }",
            "line 4: agents.a.forward.password: secrets are not allowed in the topology; put the secret in a file \
             that only packetboat can read, and set `passcode_file`",
        );
    }
}
