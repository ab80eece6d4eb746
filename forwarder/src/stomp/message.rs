//! A received MESSAGE and its unescaped headers.

use bytes::Bytes;

use super::{StompVersion, head};

/// Unescaped header names and values, in the order received.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StompHeaders(Vec<(String, String)>);

impl StompHeaders {
    /// Reads the headers of `head`. Invalid UTF-8 is replaced.
    pub(super) fn parse(head: &[u8], version: StompVersion) -> Self {
        let decode = |raw_bytes| String::from_utf8_lossy(&version.unescape(raw_bytes)).into_owned();
        Self(
            head::parse_raw_headers(head)
                .map(|(name, value)| (decode(name), decode(value)))
                .collect(),
        )
    }

    #[cfg(test)]
    pub(crate) fn from_pairs(pairs: Vec<(&str, String)>) -> Self {
        Self(
            pairs
                .into_iter()
                .map(|(name, value)| (name.to_owned(), value))
                .collect(),
        )
    }

    /// The value of `name`. If a header is repeated, the first wins ("Repeated Header Entries" in the specification).
    pub fn get(&self, name: &str) -> Option<&str> {
        self.0
            .iter()
            .find(|(key, _)| key == name)
            .map(|(_, value)| value.as_str())
    }

    /// Like [`Self::get`], but removes the header.
    pub(super) fn remove(&mut self, name: &str) -> Option<String> {
        let index = self.0.iter().position(|(key, _)| key == name)?;
        let (_, value) = self.0.remove(index);
        Some(value)
    }
}

/// Identifies a message in its ACK.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AckToken {
    /// STOMP 1.2: the value of the MESSAGE's `ack` header.
    Ack(String),
    /// STOMP 1.0 and 1.1.
    MessageId {
        /// The MESSAGE's `message-id`.
        message_id: String,
        /// The MESSAGE's `subscription`.
        subscription: String,
    },
}

/// A MESSAGE of a subscription.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MessageFrame {
    /// Its `message-id`.
    pub id: String,
    /// The destination to which the message was sent.
    pub destination: String,
    /// The id of its subscription.
    pub subscription: String,
    /// All other headers.
    pub headers: StompHeaders,
    /// The token for its ACK.
    pub ack: AckToken,
    /// The body, up to [`super::StompClientSettings::max_body_bytes`].
    pub body: Bytes,
    /// Number of bytes beyond that limit, which were skipped.
    pub truncated_bytes: usize,
    /// The size of its frame.
    pub frame_bytes: usize,
}
