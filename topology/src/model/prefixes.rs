//! Limits metric names to a set of prefixes.

/// The prefixes that a site's metric names must start with. The default allows every name.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NamePrefixes(
    /// Sorted. No prefix starts with another, so a binary search finds the only candidate for a name.
    Vec<String>,
);

/// The prefix of a node's self-metrics, which it may always send.
pub fn self_metric_prefix(node: &str) -> String {
    format!("carbon.packetboat.{node}.")
}

impl From<Vec<String>> for NamePrefixes {
    fn from(mut prefixes: Vec<String>) -> Self {
        prefixes.sort();
        prefixes.dedup_by(|prefix, previous| prefix.starts_with(previous.as_str()));
        Self(prefixes)
    }
}

impl NamePrefixes {
    /// Whether every name is allowed.
    pub fn is_unrestricted(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether `name` is allowed. Prefixes are compared byte by byte.
    pub fn allows(&self, name: &[u8]) -> bool {
        let end = self.0.partition_point(|prefix| prefix.as_bytes() <= name);
        match self.0[..end].last() {
            Some(prefix) => name.starts_with(prefix.as_bytes()),
            None => self.is_unrestricted(),
        }
    }

    /// Whether this allows every name that `other` allows.
    pub(crate) fn includes(&self, other: &Self) -> bool {
        if other.is_unrestricted() {
            return self.is_unrestricted();
        }
        other.0.iter().all(|prefix| self.allows(prefix.as_bytes()))
    }

    /// The prefixes, sorted.
    pub fn as_slice(&self) -> &[String] {
        &self.0
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn the_search_agrees_with_trying_each_prefix(
            prefixes in prop::collection::vec("[ab.]{1,3}", 0..6),
            name in "[ab.]{0,5}",
        ) {
            let expected = prefixes.is_empty() || prefixes.iter().any(|prefix| name.starts_with(prefix));
            prop_assert_eq!(NamePrefixes::from(prefixes).allows(name.as_bytes()), expected);
        }
    }
}
