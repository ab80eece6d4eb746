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
pub const WATERMARK: &str = "packetboat-mark";
/// The capability name for watermark support.
pub const WATERMARKS: &str = "marks";
pub(crate) const SEND_SEQ: &str = "packetboat-ticket";
/// The maximum watermark size. In base64 it fits in ActiveMQ's 10 KiB header limit.
pub const WATERMARK_BYTES_MAX: usize = 7 * 1024;
/// The highest valid send sequence number. No run reaches it, and it keeps sums from overflowing.
pub const SEND_SEQ_MAX: u64 = 1 << 48;

/// Encodes `watermark` as a [`WATERMARK`] header value.
pub fn watermark_header(watermark: &[u8]) -> String {
    BASE64_URL_SAFE_NO_PAD.encode(watermark)
}

/// Decodes a [`WATERMARK`] header value. The result is empty if the value is invalid.
pub fn read_watermark(header: &[u8]) -> Bytes {
    let watermark =
        BASE64_URL_SAFE_NO_PAD.decode(header).ok().filter(|watermark| watermark.len() <= WATERMARK_BYTES_MAX);
    watermark.unwrap_or_default().into()
}

/// The latest watermark messages of a backlog. There are several if the origins do not fit in one message.
pub type Watermarks = Arc<[Bytes]>;

/// Supplies the watermarks of one backlog to one connection. Each connection needs its own clone.
#[derive(Debug, Clone, Default)]
pub struct WatermarkFeed(Option<watch::Receiver<Watermarks>>);

impl WatermarkFeed {
    /// A feed that starts with the current `watermarks`.
    pub fn of(watermarks: &watch::Sender<Watermarks>) -> Self {
        let mut watermarks = watermarks.subscribe();
        watermarks.mark_changed();
        Self(Some(watermarks))
    }

    /// The current watermarks, even if they have been returned before.
    pub(crate) fn latest(&self) -> Watermarks {
        self.0.as_ref().map(|watermarks| Arc::clone(&watermarks.borrow())).unwrap_or_default()
    }

    /// Waits for watermarks that this feed has not returned yet. Cancel-safe.
    pub async fn next(&mut self) -> Watermarks {
        if let Some(watermarks) = &mut self.0
            && watermarks.changed().await.is_ok()
        {
            return Arc::clone(&watermarks.borrow_and_update());
        }
        pending().await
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
        Some(Self { run: Epoch::parse(run)?, number: number.parse().ok().filter(|it| *it <= SEND_SEQ_MAX)? })
    }
}

/// Issues the send sequence numbers of one run. Clones share the counter.
#[derive(Debug, Clone)]
pub struct SendSequence {
    run: Epoch,
    last: Arc<AtomicU64>,
}

impl SendSequence {
    /// Begins a new run.
    pub fn new(run: Epoch) -> Self {
        Self { run, last: Arc::default() }
    }

    /// The number that the next message will get.
    pub fn peek(&self) -> SendSeq {
        SendSeq { run: self.run, number: self.last.load(Ordering::Relaxed) + 1 }
    }

    pub(crate) fn next(&self) -> SendSeq {
        SendSeq { run: self.run, number: self.last.fetch_add(1, Ordering::Relaxed) + 1 }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn send_seqs_follow_each_other_and_survive_their_header() {
        let send_seqs = SendSequence::new(Epoch([7; 16]));
        let [first, second] = [send_seqs.next(), send_seqs.clone().next()];
        assert_eq!((first.number, second), (1, SendSeq { number: 2, ..first }));
        assert_eq!(SendSeq::parse(&second.to_string()), Some(second));
        for text in ["", "7", &format!("{}:-1", first.run), &format!("{}:{}", first.run, u64::MAX)] {
            assert_eq!(SendSeq::parse(text), None, "{text}");
        }
    }

    #[test]
    fn each_connection_gets_the_present_watermarks_once() {
        let watermarks = watch::Sender::new(Watermarks::from([Bytes::from("a")]));
        let link = WatermarkFeed::of(&watermarks);
        for mut session in [link.clone(), link] {
            assert_eq!(session.next().now_or_never(), Some(watermarks.borrow().clone()));
            assert_eq!(session.next().now_or_never(), None);
        }
    }
}
