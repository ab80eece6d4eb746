//! Copies ingested metrics for `packetboat tap`.
//!
//! The agent only copies bytes; the command filters the lines. A slow reader misses metrics and never causes
//! backpressure. The stream is a sequence of records: a [`CopyHead`] as one line of JSON, then the batch content.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use forwarder::batch::count_metrics;
use line::Sender;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

/// The maximum number of concurrent taps.
pub(crate) const TAPS_MAX: usize = 8;
/// A tap misses metrics while this many bytes are queued for its reader.
const WAITING_BYTES_MAX: usize = 2 << 20;

/// The taps of an agent.
#[derive(Debug, Default)]
pub(crate) struct Taps {
    /// Avoids locking while no tap is open.
    has_any: AtomicBool,
    open: Mutex<Vec<Weak<Tap>>>,
}

/// The buffer for one `tap` command. Dropping it closes the tap.
#[derive(Debug, Default)]
pub(crate) struct Tap {
    waiting: Mutex<Waiting>,
    filled: Notify,
}

/// The records that a tap's reader has not read yet.
#[derive(Debug, Default)]
struct Waiting {
    stream: Vec<u8>,
    missed_metrics: u64,
}

/// The header of each record.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct CopyHead {
    pub(crate) sender: String,
    pub(crate) input: String,
    /// The length of the content.
    pub(crate) bytes: u64,
    /// The number of metrics missed at this point in the stream.
    pub(crate) missed_metrics: u64,
}

impl Taps {
    /// Opens a tap, unless there are too many.
    pub(crate) fn open(&self) -> Option<Arc<Tap>> {
        let mut taps = self.open.lock();
        taps.retain(|tap| tap.strong_count() > 0);
        if taps.len() >= TAPS_MAX {
            return None;
        }

        let tap = Arc::default();
        taps.push(Arc::downgrade(&tap));
        self.has_any.store(true, Ordering::Relaxed);
        Some(tap)
    }

    /// Gives all taps a copy of `content`: whole lines, or a chunk of a request.
    pub(crate) fn copy(&self, from: &Sender, content: &[u8]) {
        if !self.has_any.load(Ordering::Relaxed) || content.is_empty() {
            return;
        }

        let mut taps = self.open.lock();
        taps.retain(|tap| tap.strong_count() > 0);
        for tap in taps.iter().filter_map(Weak::upgrade) {
            tap.add(from, content);
        }
        self.has_any.store(!taps.is_empty(), Ordering::Relaxed);
    }
}

impl Tap {
    fn add(&self, from: &Sender, content: &[u8]) {
        let mut buffer = self.waiting.lock();
        if buffer.stream.len() >= WAITING_BYTES_MAX {
            buffer.missed_metrics += u64::from(count_metrics(content));
            return;
        }

        let header = CopyHead {
            sender: from.peer.to_string(),
            input: from.input.as_str().to_owned(),
            bytes: content.len() as u64,
            missed_metrics: 0,
        };
        header.write(&mut buffer.stream);
        buffer.stream.extend_from_slice(content);
        self.filled.notify_one();
    }

    /// Waits for the next part of the stream. Cancel-safe.
    pub(crate) async fn next(&self) -> Vec<u8> {
        self.filled.notified().await;

        let Waiting { mut stream, missed_metrics } = std::mem::take(&mut *self.waiting.lock());
        if missed_metrics > 0 {
            CopyHead { missed_metrics, ..CopyHead::default() }.write(&mut stream);
        }
        stream
    }
}

impl CopyHead {
    fn write(&self, stream: &mut Vec<u8>) {
        // Serializing strings and numbers cannot fail.
        drop(serde_json::to_writer(&mut *stream, self));
        stream.push(b'\n');
    }
}

#[cfg(test)]
mod tests {
    use line::Input;

    use super::*;

    fn web() -> Sender {
        Sender { input: Input::Graphite, peer: "web".into() }
    }

    #[tokio::test]
    async fn a_tap_that_nobody_reads_counts_what_it_misses() {
        let taps = Taps::default();
        let lines = "a 1 1\n".repeat(WAITING_BYTES_MAX / 6 + 1);
        let tap = taps.open().unwrap();

        taps.copy(&web(), lines.as_bytes());
        taps.copy(&web(), b"b 1 1\nc 1 1\n");
        let stream = String::from_utf8(tap.next().await).unwrap();
        assert!(stream.contains(&lines));
        assert!(stream.ends_with("\"missed_metrics\":2}\n"));

        taps.copy(&web(), b"d 1 1\n");
        assert!(tap.next().await.ends_with(b"\"missed_metrics\":0}\nd 1 1\n"));
    }

    #[test]
    fn closed_taps_free_their_slots_and_cost_nothing() {
        let taps = Taps::default();
        let mut open_taps: Vec<_> = std::iter::from_fn(|| taps.open()).collect();
        assert_eq!(open_taps.len(), TAPS_MAX);

        open_taps.clear();
        taps.copy(&web(), b"a 1 1\n");

        assert!(!taps.has_any.load(Ordering::Relaxed));
        assert!(taps.open().is_some());
    }
}
