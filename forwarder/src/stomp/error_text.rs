//! Classifies ERROR frames by their text, because STOMP has no error codes. Only this file matches on broker messages.

use crate::link_error::{BrokerErrorKind, LinkErrorKind};

/// An agent sends this when a client uses another protocol on its Graphite port. Released nodes match on this text.
pub const GRAPHITE_PORT_MESSAGE: &str = "this port takes Graphite lines";
/// An agent sends this while it is being drained. Released nodes match on this text.
pub const DRAINED_MESSAGE: &str = "this agent is being drained, and takes no new metrics";

/// A connection puts this before the errors of a broker whose `server` header names Artemis. The text alone does not tell it
/// from ActiveMQ Classic, which needs other remedies.
pub const ARTEMIS_ERROR_PREFIX: &str = "Artemis: ";

/// Case is ignored. RabbitMQ always has its error code in the `message` header, but only some releases repeat it in the body.
const ERROR_PHRASES: [(&str, LinkErrorKind); 11] = [
    ("does not have permission", LinkErrorKind::Broker(BrokerErrorKind::NoPermission)),
    ("is not authorized to", LinkErrorKind::Broker(BrokerErrorKind::NoPermission)),
    ("inequivalent arg", LinkErrorKind::Broker(BrokerErrorKind::QueueArgumentsMismatch)),
    ("access_refused", LinkErrorKind::Broker(BrokerErrorKind::AccessRefused)),
    ("max-disk-usage", LinkErrorKind::Broker(BrokerErrorKind::DiskFull)),
    ("AMQ339011", LinkErrorKind::Broker(BrokerErrorKind::SendFailed)),
    ("is down or inaccessible", LinkErrorKind::Broker(BrokerErrorKind::NodeDown)),
    ("Virtual host '", LinkErrorKind::Broker(BrokerErrorKind::VhostUnavailable)),
    ("no queue '", LinkErrorKind::QueueNotFound),
    (GRAPHITE_PORT_MESSAGE, LinkErrorKind::WrongPort),
    (DRAINED_MESSAGE, LinkErrorKind::Drained),
];

/// The cause that an upstream reports in the `text` of its ERROR.
pub(crate) fn classify_error_text(text: &str) -> Option<LinkErrorKind> {
    let text = text.to_ascii_lowercase();
    ERROR_PHRASES
        .iter()
        .find(|(phrase, _)| text.contains(&phrase.to_ascii_lowercase()))
        .map(|&(_, kind)| kind)
}

/// Whether RabbitMQ reports that a queue was not found. It also reports this while the queue's node is down.
pub(crate) fn is_queue_not_found(text: &str) -> bool {
    text.to_ascii_lowercase().contains("not_found")
}

/// Whether RabbitMQ reports that a queue is no stream.
pub(crate) fn is_stream_offset_rejected(text: &str) -> bool {
    text.contains("x-stream-offset")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_of_rabbitmq_are_classified_with_or_without_the_code_in_the_body() {
        for (code, body, kind) in [
            ("not_found", "no queue 'a' in vhost '/'", LinkErrorKind::QueueNotFound),
            (
                "not_found",
                "home node 'mq@a' of durable queue 'a' is down or inaccessible",
                LinkErrorKind::Broker(BrokerErrorKind::NodeDown),
            ),
            (
                "access_refused",
                "access to queue 'a' refused",
                LinkErrorKind::Broker(BrokerErrorKind::AccessRefused),
            ),
        ] {
            for text in [format!("{code}: {body}"), format!("{code}: {} - {body}", code.to_uppercase())] {
                assert_eq!(classify_error_text(&text), Some(kind), "{text}");
                assert_eq!(is_queue_not_found(&text), code == "not_found", "{text}");
            }
        }
    }
}
