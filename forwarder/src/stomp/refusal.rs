//! Reads the cause from the text of an ERROR. STOMP has no codes, so only this file knows the words of brokers.

use crate::fault::{BrokerFault, FaultKind};

/// An agent says this to a client of another protocol at its port for Graphite.
pub const GRAPHITE_PORT: &str = "this port takes Graphite lines";
/// An agent says this while it is drained.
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

/// The cause that an upstream names in the `text` of its ERROR.
pub(crate) fn cause(text: &str) -> Option<FaultKind> {
    CAUSES.iter().find(|(words, _)| text.contains(words)).map(|&(_, kind)| kind)
}

/// Whether RabbitMQ says that it cannot find a queue. It also says so while the node of the queue is down.
pub(crate) fn is_not_found(text: &str) -> bool {
    text.contains("NOT_FOUND")
}
