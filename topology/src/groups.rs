//! Groups values by a key, and keeps the order of the file.

use std::collections::HashMap;
use std::hash::Hash;

/// The values of each key. No group is empty. Groups and values keep the order in which they come.
pub(crate) fn grouped<K: Hash + Eq + Clone, V>(items: impl IntoIterator<Item = (K, V)>) -> Vec<(K, Vec<V>)> {
    let mut groups: Vec<(K, Vec<V>)> = Vec::new();
    let mut places = HashMap::new();
    for (key, value) in items {
        let place = *places.entry(key.clone()).or_insert(groups.len());
        match groups.get_mut(place) {
            Some((_, values)) => values.push(value),
            None => groups.push((key, vec![value])),
        }
    }
    groups
}

/// Each value whose key came before, with the first value of that key.
pub(crate) fn repeats<K: Hash + Eq, V: Copy>(
    items: impl IntoIterator<Item = (K, V)>,
) -> impl Iterator<Item = (V, V)> {
    let mut firsts = HashMap::new();
    items.into_iter().enumerate().filter_map(move |(number, (key, value))| {
        let (first_number, first) = *firsts.entry(key).or_insert((number, value));
        (first_number != number).then_some((value, first))
    })
}
