//! The kinds of records, and the names that the table `seen` and `/numbers.json` have for them. Pure.

use std::fmt;

/// A set of batch numbers. No node has a space in its name, so no two kinds share a name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Record<'a> {
    /// The batches of this origin that were taken from other nodes.
    Origin(&'a str),
    /// The batches of unexpected origins that this node sent.
    Via(&'a str),
    /// The batches that came back to this node. They would otherwise be in the record of this name.
    Again(&'a str),
    /// The numbers that this node gave.
    Numbered(&'a str),
    /// The batches that one of these nodes has confirmed. Commas join their names.
    Confirmed(&'a str),
    /// The numbers up to which the record of this name has forgotten some. The empty name stands for all records.
    Forgotten(&'a str),
    /// The tickets that a broker has confirmed for this queue, which is the names of the brokers and the destination.
    Issued(&'a str),
    /// The tickets of this node whose messages are done here.
    Redeemed(&'a str),
    Dropped,
    /// The batches in the table `lost`.
    Lost,
    /// The batches that went on under other numbers.
    Renumbered,
    /// The batches that a spool of version 1 took. Their content is unknown, so their number alone counts.
    Unchecked,
    /// Another release has written a record of this name.
    Unknown(&'a str),
}

impl<'a> Record<'a> {
    /// The record of this `name`.
    pub(crate) fn of(name: &'a str) -> Self {
        let Some(words) = name.split_once(' ') else { return Self::Origin(name) };
        let kind = match words {
            ("via", node) => Some(Self::Via(node)),
            ("again", record) => Some(Self::Again(record)),
            ("numbered", rest) => rest.strip_prefix("by ").map(Self::Numbered),
            ("confirmed", rest) => rest.strip_prefix("by ").map(Self::Confirmed),
            ("forgotten", rest) => rest.strip_prefix("from ").map(Self::Forgotten),
            ("issued", rest) => rest.strip_prefix("for ").map(Self::Issued),
            ("redeemed", rest) => rest.strip_prefix("from ").map(Self::Redeemed),
            ("dropped", "here") => Some(Self::Dropped),
            ("lost", "here") => Some(Self::Lost),
            ("renumbered", "here") => Some(Self::Renumbered),
            ("content", "unknown") => Some(Self::Unchecked),
            _ => None,
        };
        kind.unwrap_or(Self::Unknown(name))
    }

    /// The name of the source of the batches in the record `name`: their origin, or `via NODE`. A record of tickets is its own source. `None` if the record does not
    /// tell where batches came from.
    pub(crate) fn source_of(name: &'a str) -> Option<&'a str> {
        let source =
            if let Self::Numbered(source) | Self::Again(source) = Self::of(name) { source } else { name };
        let record = Self::of(source);
        (matches!(record, Self::Origin(_) | Self::Via(_)) || record.has_send_seqs()).then_some(source)
    }

    /// Whether its numbers are tickets, and its epochs are their runs.
    pub(crate) fn has_send_seqs(self) -> bool {
        matches!(self, Self::Issued(_) | Self::Redeemed(_))
    }

    /// Whether the topology does not place the origin of its batches behind their sender.
    pub(crate) fn is_via(self) -> bool {
        matches!(self, Self::Via(_))
    }
}

impl fmt::Display for Record<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (kind, name) = match *self {
            Self::Origin(name) | Self::Unknown(name) => ("", name),
            Self::Via(node) => ("via ", node),
            Self::Again(record) => ("again ", record),
            Self::Numbered(node) => ("numbered by ", node),
            Self::Confirmed(nodes) => ("confirmed by ", nodes),
            Self::Forgotten(record) => ("forgotten from ", record),
            Self::Issued(queue) => ("issued for ", queue),
            Self::Redeemed(node) => ("redeemed from ", node),
            Self::Dropped => ("dropped here", ""),
            Self::Lost => ("lost here", ""),
            Self::Renumbered => ("renumbered here", ""),
            Self::Unchecked => ("content unknown", ""),
        };
        f.write_str(kind).and_then(|()| f.write_str(name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_record_has_its_released_name() {
        for (name, record, source) in [
            ("us", Record::Origin("us"), Some("us")),
            ("via eu", Record::Via("eu"), Some("via eu")),
            ("again us", Record::Again("us"), Some("us")),
            ("again via eu", Record::Again("via eu"), Some("via eu")),
            ("numbered by us", Record::Numbered("us"), Some("us")),
            ("confirmed by a,b", Record::Confirmed("a,b"), None),
            ("confirmed by ", Record::Confirmed(""), None),
            ("forgotten from confirmed by a", Record::Forgotten("confirmed by a"), None),
            ("forgotten from ", Record::Forgotten(""), None),
            ("issued for mq /queue/a", Record::Issued("mq /queue/a"), Some("issued for mq /queue/a")),
            ("redeemed from us", Record::Redeemed("us"), Some("redeemed from us")),
            ("dropped here", Record::Dropped, None),
            ("lost here", Record::Lost, None),
            ("renumbered here", Record::Renumbered, None),
            ("content unknown", Record::Unchecked, None),
            ("numbered anew", Record::Unknown("numbered anew"), None),
        ] {
            assert_eq!(
                (Record::of(name), &*record.to_string(), Record::source_of(name)),
                (record, name, source)
            );
        }
    }
}
