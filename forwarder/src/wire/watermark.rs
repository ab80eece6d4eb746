//! The headers with which nodes prove that metrics have arrived. This crate only carries them.
//!
//! - `packetboat-mark` stands on a frame without a body. It tells up to which time a backlog has been confirmed.
//! - `packetboat-ticket: RUN:NUMBER` stands on each batch for a broker. A mark lists the tickets that the broker has confirmed,
//!   so the nodes behind it know which messages they must have. Batch numbers cannot tell that, because a queue may get any
//!   part of them.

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

/// The name of the header with a mark.
pub const WATERMARK: &str = "packetboat-mark";
/// A node that takes marks says so with this name.
pub const WATERMARKS: &str = "marks";
pub(crate) const SEND_SEQ: &str = "packetboat-ticket";
/// The longest mark. In base64 it fits into the 10 KiB that ActiveMQ allows a header.
pub const WATERMARK_BYTES_MAX: usize = 7 * 1024;
/// No run gives so many tickets, and no sum of them overflows.
pub const SEND_SEQ_MAX: u64 = 1 << 48;

/// The value of [`WATERMARK`] for `mark`.
pub fn watermark_header(watermark: &[u8]) -> String {
    BASE64_URL_SAFE_NO_PAD.encode(watermark)
}

/// The mark in a value of [`WATERMARK`]. It is empty if the value is not valid.
pub fn read_watermark(header: &[u8]) -> Bytes {
    let watermark =
        BASE64_URL_SAFE_NO_PAD.decode(header).ok().filter(|watermark| watermark.len() <= WATERMARK_BYTES_MAX);
    watermark.unwrap_or_default().into()
}

/// The latest marks of a backlog. It has several if one cannot name all origins.
pub type Watermarks = Arc<[Bytes]>;

/// Brings the marks of one backlog to one connection. Each connection needs a clone.
#[derive(Debug, Clone, Default)]
pub struct WatermarkFeed(Option<watch::Receiver<Watermarks>>);

impl WatermarkFeed {
    /// A feed that begins with the present `marks`.
    pub fn of(watermarks: &watch::Sender<Watermarks>) -> Self {
        let mut watermarks = watermarks.subscribe();
        watermarks.mark_changed();
        Self(Some(watermarks))
    }

    /// Waits for marks that this feed has not brought yet. Cancel-safe.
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
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (run, number) = text.split_once(':')?;
        Some(Self { run: Epoch::parse(run)?, number: number.parse().ok().filter(|it| *it <= SEND_SEQ_MAX)? })
    }
}

/// Gives the tickets of one run. Clones share it.
#[derive(Debug, Clone)]
pub struct SendSequence {
    run: Epoch,
    last: Arc<AtomicU64>,
}

impl SendSequence {
    /// Begins a new run.
    pub fn draw() -> Self {
        Self { run: Epoch(fastrand::u128(..).to_be_bytes()), last: Arc::default() }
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
        let send_seqs = SendSequence::draw();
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
