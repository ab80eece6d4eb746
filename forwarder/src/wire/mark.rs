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
pub use crate::batch::Ticket;

/// The name of the header with a mark.
pub const MARK: &str = "packetboat-mark";
/// A node that takes marks says so with this name.
pub const MARKS: &str = "marks";
pub(crate) const TICKET: &str = "packetboat-ticket";
/// The longest mark. In base64 it fits into the 10 KiB that ActiveMQ allows a header.
pub const MARK_BYTES_MAX: usize = 7 * 1024;
/// No run gives so many tickets, and no sum of them overflows.
pub const TICKET_MAX: u64 = 1 << 48;

/// The value of [`MARK`] for `mark`.
pub fn mark_header(mark: &[u8]) -> String {
    BASE64_URL_SAFE_NO_PAD.encode(mark)
}

/// The mark in a value of [`MARK`]. It is empty if the value is not valid.
pub fn read_mark(header: &[u8]) -> Bytes {
    let mark = BASE64_URL_SAFE_NO_PAD.decode(header).ok().filter(|mark| mark.len() <= MARK_BYTES_MAX);
    mark.unwrap_or_default().into()
}

/// The latest marks of a backlog. It has several if one cannot name all origins.
pub type Marks = Arc<[Bytes]>;

/// Brings the marks of one backlog to one connection. Each connection needs a clone.
#[derive(Debug, Clone, Default)]
pub struct MarkFeed(Option<watch::Receiver<Marks>>);

impl MarkFeed {
    /// A feed that begins with the present `marks`.
    pub fn of(marks: &watch::Sender<Marks>) -> Self {
        let mut marks = marks.subscribe();
        marks.mark_changed();
        Self(Some(marks))
    }

    /// Waits for marks that this feed has not brought yet. Cancel-safe.
    pub async fn next(&mut self) -> Marks {
        if let Some(marks) = &mut self.0
            && marks.changed().await.is_ok()
        {
            return Arc::clone(&marks.borrow_and_update());
        }
        pending().await
    }
}

impl fmt::Display for Ticket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.run, self.number)
    }
}

impl Ticket {
    /// Parses the text that [`fmt::Display`] writes.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (run, number) = text.split_once(':')?;
        Some(Self { run: Epoch::parse(run)?, number: number.parse().ok().filter(|it| *it <= TICKET_MAX)? })
    }
}

/// Gives the tickets of one run. Clones share it.
#[derive(Debug, Clone)]
pub struct Tickets {
    run: Epoch,
    last: Arc<AtomicU64>,
}

impl Tickets {
    /// Begins a new run.
    pub fn draw() -> Self {
        Self { run: Epoch(fastrand::u128(..).to_be_bytes()), last: Arc::default() }
    }

    pub(crate) fn next(&self) -> Ticket {
        Ticket { run: self.run, number: self.last.fetch_add(1, Ordering::Relaxed) + 1 }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn tickets_follow_each_other_and_survive_their_header() {
        let tickets = Tickets::draw();
        let [first, second] = [tickets.next(), tickets.clone().next()];
        assert_eq!((first.number, second), (1, Ticket { number: 2, ..first }));
        assert_eq!(Ticket::parse(&second.to_string()), Some(second));
        for text in ["", "7", &format!("{}:-1", first.run), &format!("{}:{}", first.run, u64::MAX)] {
            assert_eq!(Ticket::parse(text), None, "{text}");
        }
    }

    #[test]
    fn each_connection_gets_the_present_marks_once() {
        let marks = watch::Sender::new(Marks::from([Bytes::from("a")]));
        let link = MarkFeed::of(&marks);
        for mut session in [link.clone(), link] {
            assert_eq!(session.next().now_or_never(), Some(marks.borrow().clone()));
            assert_eq!(session.next().now_or_never(), None);
        }
    }
}
