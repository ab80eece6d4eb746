//! Reads a map that may have certain keys only.

use std::collections::HashMap;
use std::collections::hash_map::Entry;

use super::fault_list::{Checked, Reported};
use super::shape::Key;
use super::value::Value;
use crate::names::{closest, plain};

/// Keys that people use to put a secret into the topology.
const SECRETS: [&str; 4] = ["passcode", "passwd", "password", "secret"];

/// A map with known keys. Its unknown and duplicate keys are reported already.
pub(crate) struct Section<'c> {
    at: Value<'c>,
    entries: Vec<(&'c str, Value<'c>)>,
}

impl<'c> Section<'c> {
    /// Reads the map at `at`, which may have the keys `known`.
    pub(crate) fn open(at: Value<'c>, known: &[Key]) -> Checked<Section<'c>> {
        let known: &[&str] = &known.iter().map(|key| key.name).collect::<Vec<_>>();
        let mut entries = at.entries(&format!("write a map with keys like `{}`", known.join("`, `")))?;
        check_repeats(&entries);
        for (key, value) in
            entries.iter().filter(|(key, value)| !known.contains(key) && !value.is_extension())
        {
            unknown(key, value, known);
        }
        entries.retain(|(key, _)| known.contains(key));
        Ok(Section { at, entries })
    }

    /// Reads a short form such as `forward: eu` as a map with only this `key`.
    pub(crate) fn short(key: &'c str, at: &Value<'c>) -> Section<'c> {
        Section { at: at.clone(), entries: vec![(key, at.clone())] }
    }

    /// A map that the file leaves out. Its faults stand `at` the map around it.
    pub(crate) fn empty(at: &Value<'c>) -> Section<'c> {
        Section { at: at.clone(), entries: Vec::new() }
    }

    /// The map itself.
    pub(crate) fn at(&self) -> &Value<'c> {
        &self.at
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
        match self.get(key) {
            Some(value) => reader(value),
            None => Err(self.at.fault_at(key, "is missing", fix)),
        }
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

/// Reports every key that occurs twice in a map.
pub(crate) fn check_repeats(entries: &[(&str, Value<'_>)]) {
    let mut first = HashMap::new();
    for (key, value) in entries {
        match first.entry(key) {
            Entry::Vacant(free) => {
                free.insert(value);
            }
            Entry::Occupied(earlier) => {
                repeated(value, earlier.get());
            }
        }
    }
}

/// Reports a key or name that occurs twice.
pub(crate) fn repeated(again: &Value<'_>, first: &Value<'_>) -> Reported {
    again.fault(format!("is given twice, before this{}", first.on_line()), "keep one of the two")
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
