//! The kinds of records, and their names in the `seen` table and `/numbers.json`. No I/O.

use std::fmt;

/// A set of sequence numbers. Node names contain no spaces, so the names of different kinds never collide.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SeqSetName<'a> {
    /// Batches from this origin that were received from other nodes.
    Origin(&'a str),
    /// Batches with an unexpected origin that the named node sent.
    Via(&'a str),
    /// Batches that returned to this node, and would otherwise be in the named record.
    Returned(&'a str),
    /// Sequence numbers that the named node assigned.
    NumberedBy(&'a str),
    /// Batches that one of these comma-separated nodes confirmed.
    ConfirmedBy(&'a str),
    /// The range in which entries may have been evicted from the named record. The empty name means all records.
    EvictedFrom(&'a str),
    /// Send sequence numbers that a broker confirmed for this queue, identified by the broker names and the
    /// destination.
    SentTo(&'a str),
    /// The named node's send sequence numbers whose messages have been processed here.
    ProcessedFrom(&'a str),
    /// Batches that this node dropped.
    Dropped,
    /// The batches in the table `lost`.
    Lost,
    /// Batches that were forwarded under new sequence numbers.
    Renumbered,
    /// Batches that a version 1 spool accepted. They have no checksum, so they are deduplicated by sequence number
    /// alone.
    NoChecksum,
    /// A record written by another release.
    Unknown(&'a str),
}

impl<'a> SeqSetName<'a> {
    /// Parses a record name.
    pub fn parse(name: &'a str) -> Self {
        let Some(words) = name.split_once(' ') else {
            return Self::Origin(name);
        };

        let kind = match words {
            ("via", node) => Some(Self::Via(node)),
            ("again", record) => Some(Self::Returned(record)),
            ("numbered", rest) => rest.strip_prefix("by ").map(Self::NumberedBy),
            ("confirmed", rest) => rest.strip_prefix("by ").map(Self::ConfirmedBy),
            ("forgotten", rest) => rest.strip_prefix("from ").map(Self::EvictedFrom),
            ("issued", rest) => rest.strip_prefix("for ").map(Self::SentTo),
            ("redeemed", rest) => rest.strip_prefix("from ").map(Self::ProcessedFrom),
            ("dropped", "here") => Some(Self::Dropped),
            ("lost", "here") => Some(Self::Lost),
            ("renumbered", "here") => Some(Self::Renumbered),
            ("content", "unknown") => Some(Self::NoChecksum),
            _ => None,
        };
        kind.unwrap_or(Self::Unknown(name))
    }

    /// The source of the batches in the record `name`: their origin, or `via NODE`. A record of send sequence numbers
    /// is its own source. `None` if the record does not identify a source.
    pub fn source_name(name: &'a str) -> Option<&'a str> {
        let source = match Self::parse(name) {
            Self::NumberedBy(source) | Self::Returned(source) => source,
            _ => name,
        };

        match Self::parse(source) {
            Self::Origin(_) | Self::Via(_) => Some(source),
            record if record.has_send_seqs() => Some(source),
            _ => None,
        }
    }

    /// Whether the record contains send sequence numbers, with their runs in place of epochs.
    pub(crate) fn has_send_seqs(self) -> bool {
        matches!(self, Self::SentTo(_) | Self::ProcessedFrom(_))
    }

    /// Whether its batches came from a sender that the topology does not route their origin through.
    pub(crate) fn has_unexpected_origin(self) -> bool {
        matches!(self, Self::Via(_))
    }
}

impl fmt::Display for SeqSetName<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (kind, name) = match *self {
            Self::Origin(name) | Self::Unknown(name) => ("", name),
            Self::Via(node) => ("via ", node),
            Self::Returned(record) => ("again ", record),
            Self::NumberedBy(node) => ("numbered by ", node),
            Self::ConfirmedBy(nodes) => ("confirmed by ", nodes),
            Self::EvictedFrom(record) => ("forgotten from ", record),
            Self::SentTo(queue) => ("issued for ", queue),
            Self::ProcessedFrom(node) => ("redeemed from ", node),
            Self::Dropped => ("dropped here", ""),
            Self::Lost => ("lost here", ""),
            Self::Renumbered => ("renumbered here", ""),
            Self::NoChecksum => ("content unknown", ""),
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
            ("us", SeqSetName::Origin("us"), Some("us")),
            ("via eu", SeqSetName::Via("eu"), Some("via eu")),
            ("again us", SeqSetName::Returned("us"), Some("us")),
            ("again via eu", SeqSetName::Returned("via eu"), Some("via eu")),
            ("numbered by us", SeqSetName::NumberedBy("us"), Some("us")),
            ("confirmed by a,b", SeqSetName::ConfirmedBy("a,b"), None),
            ("confirmed by ", SeqSetName::ConfirmedBy(""), None),
            ("forgotten from confirmed by a", SeqSetName::EvictedFrom("confirmed by a"), None),
            ("forgotten from ", SeqSetName::EvictedFrom(""), None),
            ("issued for mq /queue/a", SeqSetName::SentTo("mq /queue/a"), Some("issued for mq /queue/a")),
            ("redeemed from us", SeqSetName::ProcessedFrom("us"), Some("redeemed from us")),
            ("dropped here", SeqSetName::Dropped, None),
            ("lost here", SeqSetName::Lost, None),
            ("renumbered here", SeqSetName::Renumbered, None),
            ("content unknown", SeqSetName::NoChecksum, None),
            ("numbered anew", SeqSetName::Unknown("numbered anew"), None),
        ] {
            assert_eq!(SeqSetName::parse(name), record);
            assert_eq!(record.to_string(), name);
            assert_eq!(SeqSetName::source_name(name), source, "{name}");
        }
    }
}
