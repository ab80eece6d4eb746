//! A received MESSAGE and its unescaped headers.

use bytes::Bytes;

use super::{Version, head};

/// Unescaped header names and values, in the order received.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Headers(Vec<(String, String)>);

impl Headers {
    /// Reads the headers of `head`. Invalid UTF-8 is replaced.
    pub(super) fn read(head: &[u8], version: Version) -> Self {
        let decode = |raw_bytes| String::from_utf8_lossy(&version.unescape(raw_bytes)).into_owned();
        Self(head::headers(head).map(|(name, value)| (decode(name), decode(value))).collect())
    }

    /// The value of `name`. If a header is repeated, the first wins ("Repeated Header Entries" in the specification).
    pub fn get(&self, name: &str) -> Option<&str> {
        self.0.iter().find(|(key, _)| key == name).map(|(_, value)| value.as_str())
    }

    /// Like [`Self::get`], but removes the header.
    pub(super) fn take(&mut self, name: &str) -> Option<String> {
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
pub struct Message {
    /// Its `message-id`.
    pub id: String,
    /// The destination to which the message was sent.
    pub destination: String,
    /// The id of its subscription.
    pub subscription: String,
    /// All other headers.
    pub headers: Headers,
    /// The token for its ACK.
    pub ack: AckToken,
    /// The body, up to [`super::StompSettings::body_bytes_max`].
    pub body: Bytes,
    /// Number of bytes beyond that limit, which were skipped.
    pub cut_bytes: usize,
    /// The size of its frame.
    pub frame_bytes: usize,
}
