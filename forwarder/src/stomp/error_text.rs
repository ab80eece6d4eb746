//! Classifies ERROR frames by their text, because STOMP has no error codes. Only this file matches on broker messages.

use crate::link_error::{BrokerErrorKind, LinkErrorKind};

/// An agent sends this when a client uses another protocol on its Graphite port. Released nodes match on this text.
pub const GRAPHITE_PORT_MESSAGE: &str = "this port takes Graphite lines";
/// An agent sends this while it is being drained. Released nodes match on this text.
pub const DRAINED_MESSAGE: &str = "this agent is being drained, and takes no new metrics";

const ERROR_PHRASES: [(&str, LinkErrorKind); 9] = [
    ("does not have permission", LinkErrorKind::Broker(BrokerErrorKind::NoPermission)),
    ("inequivalent arg", LinkErrorKind::Broker(BrokerErrorKind::QueueArgumentsMismatch)),
    ("ACCESS_REFUSED", LinkErrorKind::Broker(BrokerErrorKind::AccessRefused)),
    ("max-disk-usage", LinkErrorKind::Broker(BrokerErrorKind::DiskFull)),
    ("is down or inaccessible", LinkErrorKind::Broker(BrokerErrorKind::NodeDown)),
    ("Virtual host", LinkErrorKind::Broker(BrokerErrorKind::VhostUnavailable)),
    ("NOT_FOUND - no queue", LinkErrorKind::QueueNotFound),
    (GRAPHITE_PORT_MESSAGE, LinkErrorKind::WrongPort),
    (DRAINED_MESSAGE, LinkErrorKind::Drained),
];

/// The cause that an upstream reports in the `text` of its ERROR.
pub(crate) fn classify_error_text(text: &str) -> Option<LinkErrorKind> {
    ERROR_PHRASES
        .iter()
        .find(|(phrase, _)| text.contains(phrase))
        .map(|&(_, kind)| kind)
}

/// Whether RabbitMQ reports that a queue was not found. It also reports this while the queue's node is down.
pub(crate) fn is_queue_not_found(text: &str) -> bool {
    text.contains("NOT_FOUND")
}
