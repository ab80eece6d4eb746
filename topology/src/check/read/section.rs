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
    /// Applies `test` to this shape or to its alternatives, and returns the first result.
    pub(crate) fn find<T>(self, test: &impl Fn(Shape) -> Option<T>) -> Option<T> {
        match self {
            Shape::AnyOf(shapes) => shapes.iter().find_map(|shape| shape.find(test)),
            shape => test(shape),
        }
    }

    /// The shape of a list item.
    pub(crate) fn item(self) -> Option<Shape> {
        self.find(&|shape| if let Shape::List(each) = shape { Some(*each) } else { None })
    }

    /// The shape of each value in a map whose keys the user chooses.
    pub(crate) fn named(self) -> Option<Shape> {
        self.find(&|shape| if let Shape::Names(each) = shape { Some(*each) } else { None })
    }

    /// The declaration of a key in a map.
    pub(crate) fn key(self, name: &str) -> Option<&'static Key> {
        self.find(&|shape| {
            if let Shape::Map(keys) = shape { keys.iter().find(|key| key.name == name) } else { None }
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

/// Declares the `KEYS` of a map, and the function `fill` that reads them into a model.
///
/// A row `KEY => field = reader` fully defines a key that does not interact with other values. A missing or invalid
/// value leaves the field unchanged. The calling module parses the keys without `=>` itself.
macro_rules! keys {
    ($model:ty: $($key:expr $(=> $($field:ident).+ = $reader:expr)?,)*) => {
        pub(crate) const KEYS: &[Key] = &[$($key),*];

        fn fill(model: &mut $model, section: &Section<'_>) -> Checked<()> {
            let mut checked = Ok(());
            $($(match section.read(const { $key.name }, $reader) {
                Ok(Some(value)) => model.$($field).+ = value.into(),
                other => checked = checked.and(other.map(drop)),
            })?)*
            checked
        }
    };
}
pub(crate) use keys;

impl Key {
    pub(crate) const fn new(name: &'static str, shape: Shape, about: &'static str) -> Key {
        Key { name, shape, about, is_required: false }
    }

    pub(crate) const fn required(name: &'static str, shape: Shape, about: &'static str) -> Key {
        Key { name, shape, about, is_required: true }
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
    /// Parses the map at `at`, allowing the keys in `known`.
    pub(crate) fn open(at: &Value<'c>, known: &[Key]) -> Checked<Section<'c>> {
        let known: Vec<&str> = known.iter().map(|key| key.name).collect();
        let mut entries = at.map(&format!("use a map with keys like `{}`", known.join("`, `")))?;
        for (key, value) in entries.extract_if(.., |(key, _)| !known.contains(key)) {
            if !value.is_extension() {
                unknown(key, &value, &known);
            }
        }
        Ok(Section { at: at.clone(), entries })
    }

    /// Like [`Section::open`], but also accepts a shorthand such as `collect: eu`, which sets the first of the `known`
    /// keys.
    pub(crate) fn open_or_short(at: &Value<'c>, known: &[Key]) -> Checked<Section<'c>> {
        match at.node() {
            Node::Map(_) => Section::open(at, known),
            _ => Ok(Section { at: at.clone(), entries: vec![(known[0].name, at.clone())] }),
        }
    }

    /// Parses the map under `key`. A missing map is treated as empty, and its errors are reported at the parent.
    pub(crate) fn inner(&self, key: &str, known: &[Key]) -> Checked<Section<'c>> {
        let inner = self.read(key, |at| Section::open(at, known))?;
        Ok(inner.unwrap_or_else(|| Section { at: self.at.clone(), entries: Vec::new() }))
    }

    pub(crate) fn has(&self, key: &str) -> bool {
        self.get(key).is_some()
    }

    /// Reports an error for a key, which need not be present.
    pub(crate) fn fault(&self, key: &str, message: impl Into<String>, fix: impl Into<String>) -> Reported {
        self.at.fault_at(key, message, fix)
    }

    /// Reports each of `keys` that is present as having no effect on `far_end`.
    pub(crate) fn refuse(&self, keys: &[&str], far_end: &str) {
        for at in keys.iter().filter_map(|key| self.get(key)) {
            at.fault(format!("has no effect on {far_end}"), "remove the key");
        }
    }

    /// The value of a key, or the first value of a duplicate key.
    pub(crate) fn get(&self, key: &str) -> Option<&Value<'c>> {
        self.all(key).next()
    }

    /// All values of a key.
    pub(crate) fn all(&self, key: &str) -> impl Iterator<Item = &Value<'c>> {
        self.entries.iter().filter(move |(entry, _)| *entry == key).map(|(_, value)| value)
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
        self.read(key, reader)?.ok_or_else(|| self.fault(key, "is missing", fix))
    }
}

fn unknown(key: &str, value: &Value<'_>, known: &[&str]) -> Reported {
    if SECRETS.contains(&key) {
        let fix = if known.contains(&"passcode_hash") {
            "create a hash with `packetboat passcode`, and set `passcode_hash` or `passcode_hash_file`"
        } else {
            "put the secret in a file that only packetboat can read, and set `passcode_file`"
        };
        return value.fault("secrets are not allowed in the topology", fix);
    }
    let fix = match closest(key, known.iter().copied()) {
        Some(meant) => format!("did you mean `{meant}`?"),
        None => format!("valid keys are `{}`", known.join("`, `")),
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
