//! Ensures that a link's destination queue exists in RabbitMQ, and tests the permissions on a queue.
//!
//! RabbitMQ confirms and then drops a message for a queue that does not exist. It creates the queue for `/queue/NAME`
//! only on the first SEND of a session, and never creates one for `/amq/queue/NAME`. [`declare_queue`] and
//! [`check_queue_exists`] therefore each consume a dedicated session.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::timeout;

use super::{ANYCAST_HEADER, CLOSE_TIMEOUT, borrow_headers};
use crate::link_error::{BrokerErrorKind, ClassifyLinkError as _, LinkErrorKind};
use crate::stomp::{StompClientConnection, UpstreamSessionError, error_text};
use crate::wire;

/// How long to wait for an ERROR after a declaration. RabbitMQ does not respond on success.
const DECLARATION_ERROR_TIMEOUT: Duration = Duration::from_secs(1);
/// The timeout for a lookup or a permission test.
const QUEUE_LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);

/// Creates the queue if it does not exist, without publishing a message. `headers` are the link's SEND headers.
/// [`UpstreamSessionError::ErrorFrame`] means that the broker rejects SENDs with these headers.
pub async fn declare_queue(
    mut connection: StompClientConnection,
    destination: &str,
    headers: &[(String, String)],
) -> Result<(), UpstreamSessionError> {
    send_declaration(&mut connection, destination, headers);

    match timeout(DECLARATION_ERROR_TIMEOUT, connection.next_frame()).await {
        Ok(Err(error)) => Err(error),
        Ok(Ok(_)) | Err(_) => connection.close(CLOSE_TIMEOUT).await,
    }
}

/// Queues a SEND in an aborted transaction. RabbitMQ creates the queue when it reads the SEND.
pub(super) fn send_declaration(
    connection: &mut StompClientConnection,
    destination: &str,
    headers: &[(String, String)],
) {
    let headers = [("persistent", "true")].into_iter().chain(borrow_headers(headers));
    connection.send_in_aborted_transaction(destination, headers);
}

/// The result of looking up an `/amq/queue/` destination.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum QueueExistence {
    /// The queue exists.
    Exists,
    /// The queue does not exist, so RabbitMQ drops what is sent to it.
    Missing,
    /// The user lacks read permission, so it is unknown whether the queue exists.
    Forbidden,
}

/// Checks whether the queue exists, without consuming a message.
pub async fn check_queue_exists(
    mut connection: StompClientConnection,
    destination: &str,
) -> Result<QueueExistence, UpstreamSessionError> {
    // Only streams support this option, and they retain delivered messages. RabbitMQ rejects it for other queue types,
    // but checks first that the queue exists.
    let headers = [("x-stream-offset", "next"), ("prefetch-count", "1"), ("receipt", "found")];
    connection.subscribe(destination, "found", headers.into_iter());

    match connection.response(QUEUE_LOOKUP_TIMEOUT).await {
        Err(UpstreamSessionError::ErrorFrame(text)) if error_text::is_queue_not_found(&text) => {
            Ok(QueueExistence::Missing)
        }
        Err(error) if error.classify().kind == LinkErrorKind::Broker(BrokerErrorKind::AccessRefused) => {
            Ok(QueueExistence::Forbidden)
        }
        Ok(_) | Err(UpstreamSessionError::ErrorFrame(_)) => Ok(QueueExistence::Exists),
        Err(error) => Err(error),
    }
}

/// Checks that the broker confirms a message for `destination`. The message is an empty watermark, which nodes ignore.
pub async fn check_may_send(
    mut connection: StompClientConnection,
    destination: &str,
    headers: &[(String, String)],
) -> Result<(), UpstreamSessionError> {
    let watermark = wire::encode_watermark_header(b"{}");
    let probe_headers = [(wire::WATERMARK_HEADER, watermark.as_str()), ("receipt", "sent"), ANYCAST_HEADER];
    connection.queue_send_frame(destination, borrow_headers(headers).chain(probe_headers), &Bytes::new());

    connection.response(QUEUE_LOOKUP_TIMEOUT).await?;
    connection.close(CLOSE_TIMEOUT).await
}

/// Checks that the user may subscribe to `destination`, without consuming a message.
pub async fn check_may_read(
    mut connection: StompClientConnection,
    destination: &str,
    headers: &[(String, String)],
) -> Result<(), UpstreamSessionError> {
    // RabbitMQ rejects the offset once it has checked the permissions. The other brokers apply the selector.
    let probe_headers = [
        ("x-stream-offset", "next"),
        ("selector", "1 = 0"),
        ("subscription-type", "ANYCAST"),
        ("receipt", "found"),
    ];
    connection.subscribe(destination, "found", borrow_headers(headers).chain(probe_headers));

    match connection.response(QUEUE_LOOKUP_TIMEOUT).await {
        Ok(_) => connection.close(CLOSE_TIMEOUT).await,
        Err(UpstreamSessionError::ErrorFrame(text)) if error_text::is_stream_offset_rejected(&text) => Ok(()),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stomp::mock_peer::{CONNECTED, open_mock_session};

    /// Both responses match RabbitMQ 3.10 and 4.0.
    #[tokio::test]
    async fn a_queue_is_declared_by_a_send_that_is_never_committed() {
        let rejection =
            "ERROR\nmessage:precondition_failed\n\nPRECONDITION_FAILED - inequivalent arg 'x-queue-type'\0";
        for (response, is_rejected) in [("RECEIPT\nreceipt-id:disconnect\n\n\0", false), (rejection, true)] {
            let (connection, mut peer) = open_mock_session(CONNECTED).await;
            let headers = [("x-queue-type".to_owned(), "quorum".to_owned())];
            let broker = async {
                let begin = peer.read_frame().await.unwrap();
                let send = peer.read_frame().await.unwrap();
                assert_eq!(begin.command(), "BEGIN");
                assert_eq!(begin.header("transaction"), send.header("transaction"));
                assert_eq!(send.command(), "SEND");
                assert_eq!(send.header("destination"), Some("/queue/graphite"));
                assert_eq!(send.header("x-queue-type"), Some("quorum"));

                assert_eq!(peer.read_frame().await.unwrap().command(), "ABORT");
                if !is_rejected {
                    assert_eq!(peer.read_frame().await.unwrap().command(), "DISCONNECT");
                }
                peer.send_bytes(response).await;
            };

            let (result, ()) = tokio::join!(declare_queue(connection, "/queue/graphite", &headers), broker);
            assert_eq!(matches!(result, Err(UpstreamSessionError::ErrorFrame(_))), is_rejected, "{result:?}");
        }
    }

    #[tokio::test]
    async fn the_subscribe_response_shows_whether_a_queue_exists() {
        for (response, expected) in [
            ("ERROR\nmessage:not_found\n\nNOT_FOUND - no queue 'a' in vhost '/'\0", QueueExistence::Missing),
            (
                "ERROR\nmessage:precondition_failed\n\nPRECONDITION_FAILED - invalid arg 'x-stream-offset'\0",
                QueueExistence::Exists,
            ),
            ("RECEIPT\nreceipt-id:found\n\n\0", QueueExistence::Exists),
            (
                "ERROR\nmessage:access_refused\n\nACCESS_REFUSED - access to queue 'a' refused\0",
                QueueExistence::Forbidden,
            ),
        ] {
            let (connection, mut peer) = open_mock_session(CONNECTED).await;
            peer.send_bytes(response).await;
            assert_eq!(check_queue_exists(connection, "/amq/queue/a").await, Ok(expected));
        }
    }
}
