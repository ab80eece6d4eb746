//! Classifies ERROR frames by their text, because STOMP has no error codes. Only this file matches on broker messages.

use crate::fault::{BrokerFault, FaultKind};

/// An agent sends this when a client uses another protocol on its Graphite port. Released nodes match on this text.
pub const GRAPHITE_PORT: &str = "this port takes Graphite lines";
/// An agent sends this while it is being drained. Released nodes match on this text.
pub const DRAINED: &str = "this agent is being drained, and takes no new metrics";

const CAUSES: [(&str, FaultKind); 9] = [
    ("does not have permission", FaultKind::Broker(BrokerFault::NoPermission)),
    ("inequivalent arg", FaultKind::Broker(BrokerFault::OtherArguments)),
    ("ACCESS_REFUSED", FaultKind::Broker(BrokerFault::AccessRefused)),
    ("max-disk-usage", FaultKind::Broker(BrokerFault::DiskFull)),
    ("is down or inaccessible", FaultKind::Broker(BrokerFault::NodeDown)),
    ("Virtual host", FaultKind::Broker(BrokerFault::NoVhost)),
    ("NOT_FOUND - no queue", FaultKind::NoQueue),
    (GRAPHITE_PORT, FaultKind::WrongPort),
    (DRAINED, FaultKind::Drained),
];

/// The cause that an upstream reports in the `text` of its ERROR.
pub(crate) fn cause(text: &str) -> Option<FaultKind> {
    CAUSES.iter().find(|(phrase, _)| text.contains(phrase)).map(|&(_, kind)| kind)
}

/// Whether RabbitMQ reports that a queue was not found. It also reports this while the queue's node is down.
pub(crate) fn is_not_found(text: &str) -> bool {
    text.contains("NOT_FOUND")
}
