//! Describes the keys that a map may have, and reads such a map. The parser refuses every key that is not described, and the
//! JSON Schema is made from the same descriptions.

use super::value::{Checked, Reported, Value};
use crate::names::{closest, plain};
use crate::yaml::Node;

/// A key that a map may have.
#[derive(Clone, Copy)]
pub(crate) struct Key {
    pub(crate) name: &'static str,
    pub(crate) shape: Shape,
    /// An explanation for the editor of an operator.
    pub(crate) about: &'static str,
    pub(crate) is_required: bool,
}

/// The form of a value. A value of the right form may still be faulty.
#[derive(Clone, Copy)]
pub(crate) enum Shape {
    Text,
    /// A text, a number or a flag. All of them count as texts.
    Scalar,
    Flag,
    /// `on` or `off`.
    Switch,
    /// A whole number from 1 to this one.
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

/// One text or a list of texts.
pub(crate) const TEXTS: Shape = Shape::AnyOf(&[Shape::Text, Shape::List(&Shape::Text)]);

/// A table of words with their meanings, as [`Value::choice`] takes it.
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
/// A row `KEY => field = reader` is all that a key needs if no other value concerns it. A missing or faulty value leaves its
/// field as it is. The code beside the table reads the keys without `=>`.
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

/// Keys that people use to put a secret into the topology.
const SECRETS: [&str; 4] = ["passcode", "passwd", "password", "secret"];

/// A map with known keys. Its unknown and duplicate keys are reported already.
#[derive(Clone)]
pub(crate) struct Section<'c> {
    /// The map itself.
    pub(crate) at: Value<'c>,
    entries: Vec<(&'c str, Value<'c>)>,
}

impl<'c> Section<'c> {
    /// Reads the map at `at`, which may have the keys `known`.
    pub(crate) fn open(at: &Value<'c>, known: &[Key]) -> Checked<Section<'c>> {
        let known: Vec<&str> = known.iter().map(|key| key.name).collect();
        let mut entries = at.map(&format!("write a map with keys like `{}`", known.join("`, `")))?;
        for (key, value) in entries.extract_if(.., |(key, _)| !known.contains(key)) {
            if !value.is_extension() {
                unknown(key, &value, &known);
            }
        }
        Ok(Section { at: at.clone(), entries })
    }

    /// Also reads a short form such as `collect: eu`, as a map with only the first of the `known` keys.
    pub(crate) fn open_or_short(at: &Value<'c>, known: &[Key]) -> Checked<Section<'c>> {
        match at.node() {
            Node::Map(_) => Section::open(at, known),
            _ => Ok(Section { at: at.clone(), entries: vec![(known[0].name, at.clone())] }),
        }
    }

    /// Reads the map under `key`. If the file leaves it out, it is empty, and its faults stand at this map.
    pub(crate) fn inner(&self, key: &str, known: &[Key]) -> Checked<Section<'c>> {
        let inner = self.read(key, |at| Section::open(at, known))?;
        Ok(inner.unwrap_or_else(|| Section { at: self.at.clone(), entries: Vec::new() }))
    }

    pub(crate) fn has(&self, key: &str) -> bool {
        self.get(key).is_some()
    }

    /// Reports a fault of a key, which may be missing.
    pub(crate) fn fault(&self, key: &str, message: impl Into<String>, fix: impl Into<String>) -> Reported {
        self.at.fault_at(key, message, fix)
    }

    /// Reports each of these keys that the map has, because it has no effect on `far_end`.
    pub(crate) fn refuse(&self, keys: &[&str], far_end: &str) {
        for at in keys.iter().filter_map(|key| self.get(key)) {
            at.fault(format!("has no effect on {far_end}"), "remove the key");
        }
    }

    /// The value of a key; the first one if it is given twice.
    pub(crate) fn get(&self, key: &str) -> Option<&Value<'c>> {
        self.all(key).next()
    }

    /// All values of a key.
    pub(crate) fn all(&self, key: &str) -> impl Iterator<Item = &Value<'c>> {
        self.entries.iter().filter(move |(entry, _)| *entry == key).map(|(_, value)| value)
    }

    /// Reads the value of a key with `reader`, if the key is there.
    pub(crate) fn read<T>(
        &self,
        key: &str,
        reader: impl FnOnce(&Value<'c>) -> Checked<T>,
    ) -> Checked<Option<T>> {
        self.get(key).map(reader).transpose()
    }

    /// Like [`Section::read`], for a value on which no other check depends. A faulty value counts as missing. Its fault is in
    /// the list, so the default in its place never reaches a node.
    pub(crate) fn value<T>(&self, key: &str, reader: impl FnOnce(&Value<'c>) -> Checked<T>) -> Option<T> {
        reader(self.get(key)?).ok()
    }

    /// Like [`Section::read`], for a required key. `fix` says what to write if the key is missing.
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
            "write its hash as `passcode_hash`, or into a file that `passcode_hash_file` names; `packetboat passcode` makes \
             one"
        } else {
            "put it into a file that only packetboat may read, and name the file in `passcode_file`"
        };
        return value.fault("secrets do not belong into the topology", fix);
    }
    let fix = match closest(key, known.iter().copied()) {
        Some(meant) => format!("did you mean `{meant}`?"),
        None => format!("the keys here are `{}`", known.join("`, `")),
    };
    value.fault(format!("there is no key `{}` here", plain(key)), fix)
}

#[cfg(test)]
mod tests {
    use crate::tests::{check, check_agent};

    #[test]
    fn the_fault_for_an_unknown_key_suggests_a_similar_one() {
        check_agent(
            "forwrad: { to: eu }",
            "line 4: agents.a.forwrad: there is no key `forwrad` here; did you mean `forward`?",
        );
    }

    #[test]
    fn without_a_similar_key_the_fault_lists_all_keys() {
        check(
            "mesh: m\nxyz: 1\nagents: { a: {} }",
            "line 2: xyz: there is no key `xyz` here; the keys here are `mesh`, `queue`, `queues`, `self_metrics`, `brokers`, `agents`, \
             `consumers`",
        );
    }

    #[test]
    fn the_fault_for_a_repeated_key_names_both_lines() {
        check(
            "mesh: m\nagents:\n  a:\n    region: x\n    host: b\n    region: y\n",
            "line 6: agents.a.region: is given twice, before this on line 4; keep one of the two",
        );
    }

    #[test]
    fn a_secret_in_the_topology_is_a_fault() {
        check_agent(
            "forward: { to: eu, login: x, password: geheim }",
            "line 4: agents.a.forward.password: secrets do not belong into the topology; put it into a file that \
             only packetboat may read, and name the file in `passcode_file`",
        );
    }
}
