//! Groups values by key, preserving file order.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::hash::Hash;

/// Groups values by key. No group is empty. Groups and values keep their input order.
pub(crate) fn group_by_key<K: Hash + Eq + Clone, V>(
    items: impl IntoIterator<Item = (K, V)>,
) -> Vec<(K, Vec<V>)> {
    let mut groups: Vec<(K, Vec<V>)> = Vec::new();
    let mut index_by_key = HashMap::new();
    for (key, value) in items {
        let index = *index_by_key.entry(key.clone()).or_insert(groups.len());
        match groups.get_mut(index) {
            Some((_, values)) => values.push(value),
            None => groups.push((key, vec![value])),
        }
    }
    groups
}

/// Yields each value with a duplicate key, paired with the first value for that key.
pub(crate) fn find_duplicates<K: Hash + Eq, V: Copy>(
    items: impl IntoIterator<Item = (K, V)>,
) -> impl Iterator<Item = (V, V)> {
    let mut first_values = HashMap::new();
    items
        .into_iter()
        .filter_map(move |(key, value)| match first_values.entry(key) {
            Entry::Occupied(entry) => Some((value, *entry.get())),
            Entry::Vacant(entry) => {
                entry.insert(value);
                None
            }
        })
}
