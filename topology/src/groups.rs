//! Groups values by key, preserving file order.

use std::collections::HashMap;
use std::hash::Hash;

/// Groups values by key. No group is empty. Groups and values keep their input order.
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

/// Yields each value with a duplicate key, paired with the first value for that key.
pub(crate) fn repeats<K: Hash + Eq, V: Copy>(
    items: impl IntoIterator<Item = (K, V)>,
) -> impl Iterator<Item = (V, V)> {
    let mut firsts = HashMap::new();
    items.into_iter().enumerate().filter_map(move |(number, (key, value))| {
        let (first_number, first) = *firsts.entry(key).or_insert((number, value));
        (first_number != number).then_some((value, first))
    })
}
