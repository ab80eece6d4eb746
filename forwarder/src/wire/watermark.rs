//! The headers that nodes use to prove that metrics have been delivered. This crate only transports them.
//!
//! - `packetboat-mark` is sent on a frame without a body. It contains a watermark: the time up to which a backlog has
//!   been confirmed.
//! - `packetboat-ticket: RUN:NUMBER` is the send sequence number on each batch for a broker. A watermark lists the
//!   numbers that the broker has confirmed, so its consumers know which messages to expect. Batch sequence numbers
//!   cannot be used for this, because a queue may receive any subset of them.

use std::fmt;
use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use bytes::Bytes;
use tokio::sync::watch;

use crate::batch::Epoch;
pub use crate::batch::SendSeq;

/// The name of the watermark header.
pub const WATERMARK_HEADER: &str = "packetboat-mark";
/// Marks a watermark whose body exists only for other programs. Nodes ignore that body.
pub const FILLER_HEADER: &str = "packetboat-filler";
/// The capability name for watermark support.
pub const WATERMARK_CAPABILITY: &str = "marks";
pub(crate) const SEND_SEQ_HEADER: &str = "packetboat-ticket";
/// The maximum watermark size. In base64 it fits in ActiveMQ's 10 KiB header limit.
pub const MAX_WATERMARK_BYTES: usize = 7 * 1024;
/// The highest valid send sequence number. No run reaches it, and it keeps sums from overflowing.
pub const MAX_SEND_SEQ: u64 = 1 << 48;

/// Encodes `watermark` as a [`WATERMARK_HEADER`] header value.
pub fn encode_watermark_header(watermark: &[u8]) -> String {
    BASE64_URL_SAFE_NO_PAD.encode(watermark)
}

/// Decodes a [`WATERMARK_HEADER`] header value. The result is empty if the value is invalid.
pub fn decode_watermark_header(header: &[u8]) -> Bytes {
    match BASE64_URL_SAFE_NO_PAD.decode(header) {
        Ok(watermark) if watermark.len() <= MAX_WATERMARK_BYTES => watermark.into(),
        _ => Bytes::new(),
    }
}

/// The latest watermark messages of a backlog. There are several if the origins do not fit in one message.
pub type WatermarkMessages = Arc<[Bytes]>;

/// Supplies the watermarks of one backlog to one connection. Each connection needs its own clone.
#[derive(Debug, Clone, Default)]
pub struct OutgoingWatermarkFeed(Option<watch::Receiver<WatermarkMessages>>);

impl OutgoingWatermarkFeed {
    /// A feed that starts with the current `watermarks`.
    pub fn subscribe(watermarks: &watch::Sender<WatermarkMessages>) -> Self {
        let mut receiver = watermarks.subscribe();
        receiver.mark_changed();
        Self(Some(receiver))
    }

    /// The current watermarks, even if they have been returned before.
    pub(crate) fn latest(&self) -> WatermarkMessages {
        match &self.0 {
            Some(receiver) => Arc::clone(&receiver.borrow()),
            None => WatermarkMessages::default(),
        }
    }

    /// Waits for watermarks that this feed has not returned yet. Cancel-safe.
    pub async fn next(&mut self) -> WatermarkMessages {
        let Some(receiver) = &mut self.0 else {
            return pending().await;
        };
        if receiver.changed().await.is_err() {
            // The publisher is gone, so no more watermarks will come.
            return pending().await;
        }

        Arc::clone(&receiver.borrow_and_update())
    }
}

impl fmt::Display for SendSeq {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.run, self.number)
    }
}

impl SendSeq {
    /// Parses the text that [`fmt::Display`] writes.
    pub fn parse(text: &str) -> Option<Self> {
        let (run, number) = text.split_once(':')?;
        let run = Epoch::parse(run)?;
        let number = number.parse().ok()?;
        if number > MAX_SEND_SEQ {
            return None;
        }

        Some(Self { run, number })
    }
}

/// Issues the send sequence numbers of one run. Clones share the counter.
#[derive(Debug, Clone)]
pub struct SendSeqCounter {
    run: Epoch,
    last: Arc<AtomicU64>,
}

impl SendSeqCounter {
    /// Begins a new run.
    pub fn new(run: Epoch) -> Self {
        Self { run, last: Arc::default() }
    }

    /// The number that the next message will get.
    pub fn peek(&self) -> SendSeq {
        SendSeq { run: self.run, number: self.last.load(Ordering::Relaxed) + 1 }
    }

    pub(crate) fn next(&self) -> SendSeq {
        let number = self.last.fetch_add(1, Ordering::Relaxed) + 1;
        SendSeq { run: self.run, number }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn send_seqs_follow_each_other_and_survive_their_header() {
        let send_seqs = SendSeqCounter::new(Epoch([7; 16]));
        let first = send_seqs.next();
        let second = send_seqs.clone().next();

        assert_eq!(first.number, 1);
        assert_eq!(second, SendSeq { number: 2, ..first });
        assert_eq!(SendSeq::parse(&second.to_string()), Some(second));

        for text in ["", "7", &format!("{}:-1", first.run), &format!("{}:{}", first.run, u64::MAX)] {
            assert_eq!(SendSeq::parse(text), None, "{text}");
        }
    }

    #[test]
    fn each_connection_gets_the_present_watermarks_once() {
        let watermarks = watch::Sender::new(WatermarkMessages::from([Bytes::from("a")]));
        let link = OutgoingWatermarkFeed::subscribe(&watermarks);

        for mut session in [link.clone(), link] {
            assert_eq!(session.next().now_or_never(), Some(watermarks.borrow().clone()));
            assert_eq!(session.next().now_or_never(), None);
        }
    }
}
