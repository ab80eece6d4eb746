//! Makes RabbitMQ declare the queue before each SEND of a session.
//!
//! Before 4.4, RabbitMQ confirms and then drops a message for a queue that does not exist. Its STOMP plugin declares
//! each name only once per session, but the broker strips CR and LF from the name when it declares the queue. A unique
//! suffix of line endings therefore makes the name new to the plugin while it still refers to the same queue. A SEND to
//! that name declares the queue, and aborting its transaction prevents the message from being published.
//!
//! The broker processes a session's frames in order, so either the queue exists for the next SEND or the session closes
//! with an ERROR. No extra round trip is needed.

use tokio_util::sync::CancellationToken;

use super::queue::send_declaration;
use crate::stomp::{ConnectedFrame, StompClientConnection, StompVersion};

/// The session is replaced after this many names, because the plugin retains them until the session closes and logs
/// them all if it crashes.
const MAX_DECLARATIONS_PER_SESSION: u64 = 2000;

/// The declarations of one session.
pub(super) struct QueueRedeclarer {
    count: u64,
    /// Cancelled after [`MAX_DECLARATIONS_PER_SESSION`] declarations.
    pub(super) limit_reached: CancellationToken,
}

impl QueueRedeclarer {
    /// Returns `None` unless the upstream is known to strip line endings. Other brokers might create one queue per
    /// name.
    pub(super) fn for_session(handshake: &ConnectedFrame, destination: &str) -> Option<Self> {
        let broker_version = handshake.rabbitmq_version()?;
        let strips_line_endings = ((3, 8)..(4, 4)).contains(&broker_version);
        let is_queue = destination.starts_with("/queue/") || !destination.contains('/');
        if !strips_line_endings || handshake.version != StompVersion::V1_2 || !is_queue {
            return None;
        }

        Some(Self { count: 0, limit_reached: CancellationToken::new() })
    }

    /// Queues the frames that redeclare the queue. `headers` are the link's SEND headers.
    pub(super) fn redeclare(
        &mut self,
        connection: &mut StompClientConnection,
        destination: &str,
        headers: &[(String, String)],
    ) {
        let name = self.next_queue_alias(destination);
        send_declaration(connection, &name, headers);
    }

    fn next_queue_alias(&mut self, destination: &str) -> String {
        self.count += 1;
        if self.count == MAX_DECLARATIONS_PER_SESSION {
            self.limit_reached.cancel();
        }

        // The suffix is the count in binary, with CR and LF as its digits.
        let line_ends = format!("{:b}", self.count).replace('0', "\r").replace('1', "\n");
        format!("{destination}{line_ends}")
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;
    use crate::stomp::mock_peer::open_mock_session;

    async fn redeclarer_for(server: &str, destination: &str) -> Option<QueueRedeclarer> {
        let (connection, _peer) = open_mock_session(&format!("CONNECTED\nversion:1.2\n{server}\n\n\0")).await;
        QueueRedeclarer::for_session(connection.connected_frame(), destination)
    }

    #[tokio::test]
    async fn only_a_broker_that_removes_line_ends_gets_them() {
        for (server, destination, expected) in [
            ("server:RabbitMQ/3.10.8", "/queue/graphite", true),
            ("server:RabbitMQ/4.0.5", "/queue/graphite", true),
            ("server:RabbitMQ/4.3.5", "graphite", true),
            ("server:RabbitMQ/4.3.5", "/amq/queue/graphite", false),
            ("server:RabbitMQ/4.3.5", "/exchange/graphite", false),
            ("server:RabbitMQ/4.4.0", "/queue/graphite", false),
            ("server:ActiveMQ/5.17.2", "/queue/graphite", false),
            ("session:nameless", "/queue/graphite", false),
        ] {
            assert_eq!(
                redeclarer_for(server, destination).await.is_some(),
                expected,
                "{server} {destination}"
            );
        }
    }

    #[tokio::test]
    async fn each_name_is_new_until_the_session_is_used_up() {
        let mut declarations = redeclarer_for("server:RabbitMQ/4.0.5", "a").await.unwrap();
        let mut names = HashSet::from(["a".to_owned()]);

        for _ in 0..MAX_DECLARATIONS_PER_SESSION {
            assert!(!declarations.limit_reached.is_cancelled());
            let name = declarations.next_queue_alias("a");
            assert_eq!(name.replace(['\r', '\n'], ""), "a");
            assert!(names.insert(name));
        }

        assert!(declarations.limit_reached.is_cancelled());
    }
}
