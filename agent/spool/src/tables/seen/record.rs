//! The kinds of records, and their names in the `seen` table and `/numbers.json`. No I/O.

use std::fmt;

/// A set of sequence numbers. Node names contain no spaces, so the names of different kinds never collide.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Record<'a> {
    /// Batches from this origin that were received from other nodes.
    Origin(&'a str),
    /// Batches with an unexpected origin that the named node sent.
    Via(&'a str),
    /// Batches that returned to this node, and would otherwise be in the named record.
    Again(&'a str),
    /// Sequence numbers that the named node assigned.
    Numbered(&'a str),
    /// Batches that one of these comma-separated nodes confirmed.
    Confirmed(&'a str),
    /// The range in which entries may have been evicted from the named record. The empty name means all records.
    Forgotten(&'a str),
    /// Send sequence numbers that a broker confirmed for this queue, identified by the broker names and the
    /// destination.
    Issued(&'a str),
    /// The named node's send sequence numbers whose messages have been processed here.
    Redeemed(&'a str),
    /// Batches that this node dropped.
    Dropped,
    /// The batches in the table `lost`.
    Lost,
    /// Batches that were forwarded under new sequence numbers.
    Renumbered,
    /// Batches that a version 1 spool accepted. They have no checksum, so they are deduplicated by sequence number
    /// alone.
    Unchecked,
    /// A record written by another release.
    Unknown(&'a str),
}

impl<'a> Record<'a> {
    /// Parses a record name.
    pub fn of(name: &'a str) -> Self {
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

    /// The source of the batches in the record `name`: their origin, or `via NODE`. A record of send sequence numbers
    /// is its own source. `None` if the record does not identify a source.
    pub fn source_of(name: &'a str) -> Option<&'a str> {
        let source = match Self::of(name) {
            Self::Numbered(source) | Self::Again(source) => source,
            _ => name,
        };

        match Self::of(source) {
            Self::Origin(_) | Self::Via(_) => Some(source),
            record if record.has_send_seqs() => Some(source),
            _ => None,
        }
    }

    /// Whether the record contains send sequence numbers, with their runs in place of epochs.
    pub(crate) fn has_send_seqs(self) -> bool {
        matches!(self, Self::Issued(_) | Self::Redeemed(_))
    }

    /// Whether its batches came from a sender that the topology does not route their origin through.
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
        f.write_str(kind)?;
        f.write_str(name)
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
            assert_eq!(Record::of(name), record);
            assert_eq!(record.to_string(), name);
            assert_eq!(Record::source_of(name), source, "{name}");
        }
    }
}
