//! Copies ingested metrics for `packetboat tap`.
//!
//! The agent only copies bytes; the command filters the lines. A slow reader misses metrics and never causes
//! backpressure. The stream is a sequence of records: a [`TapRecordHeader`] as one line of JSON, then the batch content.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use forwarder::batch::count_metrics;
use line::LineSenderIdentity;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

/// The maximum number of concurrent taps.
pub const MAX_TAPS: usize = 8;
/// A tap misses metrics while this many bytes are queued for its reader.
const MAX_BUFFERED_BYTES: usize = 2 << 20;

/// The taps of an agent.
#[derive(Debug, Default)]
pub struct TapRegistry {
    /// Avoids locking while no tap is open.
    has_open_taps: AtomicBool,
    taps: Mutex<Vec<Weak<TapStream>>>,
}

/// The buffer for one `tap` command. Dropping it closes the tap.
#[derive(Debug, Default)]
pub struct TapStream {
    buffer: Mutex<TapBuffer>,
    record_added: Notify,
}

/// The records that a tap's reader has not read yet.
#[derive(Debug, Default)]
struct TapBuffer {
    stream: Vec<u8>,
    missed_metrics: u64,
}

/// The header of each record.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct TapRecordHeader {
    /// The client that has sent the lines.
    pub sender: String,
    /// The input that has received them.
    pub input: String,
    /// The length of the content.
    pub bytes: u64,
    /// The number of metrics missed at this point in the stream.
    pub missed_metrics: u64,
}

impl TapRegistry {
    /// Opens a tap, unless there are too many.
    pub fn open_tap(&self) -> Option<Arc<TapStream>> {
        let mut taps = self.taps.lock();
        taps.retain(|tap| tap.strong_count() > 0);
        if taps.len() >= MAX_TAPS {
            return None;
        }

        let tap = Arc::default();
        taps.push(Arc::downgrade(&tap));
        self.has_open_taps.store(true, Ordering::Relaxed);
        Some(tap)
    }

    /// Gives all taps a copy of `content`: whole lines, or a chunk of a request.
    pub fn copy_to_all(&self, from: &LineSenderIdentity, content: &[u8]) {
        if !self.has_open_taps.load(Ordering::Relaxed) || content.is_empty() {
            return;
        }

        let mut taps = self.taps.lock();
        taps.retain(|tap| tap.strong_count() > 0);
        for tap in taps.iter().filter_map(Weak::upgrade) {
            tap.add_record(from, content);
        }
        self.has_open_taps.store(!taps.is_empty(), Ordering::Relaxed);
    }
}

impl TapStream {
    fn add_record(&self, from: &LineSenderIdentity, content: &[u8]) {
        let mut buffer = self.buffer.lock();
        if buffer.stream.len() >= MAX_BUFFERED_BYTES {
            buffer.missed_metrics += u64::from(count_metrics(content));
            return;
        }

        let header = TapRecordHeader {
            sender: from.peer.to_string(),
            input: from.input.as_str().to_owned(),
            bytes: content.len() as u64,
            missed_metrics: 0,
        };
        header.write_to(&mut buffer.stream);
        buffer.stream.extend_from_slice(content);
        self.record_added.notify_one();
    }

    /// Waits for the next part of the stream. Cancel-safe.
    pub async fn wait_for_records(&self) -> Vec<u8> {
        self.record_added.notified().await;

        let TapBuffer { mut stream, missed_metrics } = std::mem::take(&mut *self.buffer.lock());
        if missed_metrics > 0 {
            TapRecordHeader { missed_metrics, ..TapRecordHeader::default() }.write_to(&mut stream);
        }
        stream
    }
}

impl TapRecordHeader {
    fn write_to(&self, stream: &mut Vec<u8>) {
        // Serializing strings and numbers cannot fail.
        drop(serde_json::to_writer(&mut *stream, self));
        stream.push(b'\n');
    }
}

#[cfg(test)]
mod tests {
    use line::InputKind;

    use super::*;

    fn web_sender() -> LineSenderIdentity {
        LineSenderIdentity { input: InputKind::Graphite, peer: "web".into() }
    }

    #[tokio::test]
    async fn a_tap_that_nobody_reads_counts_what_it_misses() {
        let taps = TapRegistry::default();
        let lines = "a 1 1\n".repeat(MAX_BUFFERED_BYTES / 6 + 1);
        let tap = taps.open_tap().unwrap();

        taps.copy_to_all(&web_sender(), lines.as_bytes());
        taps.copy_to_all(&web_sender(), b"b 1 1\nc 1 1\n");
        let stream = String::from_utf8(tap.wait_for_records().await).unwrap();
        assert!(stream.contains(&lines));
        assert!(stream.ends_with("\"missed_metrics\":2}\n"));

        taps.copy_to_all(&web_sender(), b"d 1 1\n");
        assert!(
            tap.wait_for_records()
                .await
                .ends_with(b"\"missed_metrics\":0}\nd 1 1\n")
        );
    }

    #[test]
    fn closed_taps_free_their_slots_and_cost_nothing() {
        let taps = TapRegistry::default();
        let mut open_taps: Vec<_> = std::iter::from_fn(|| taps.open_tap()).collect();
        assert_eq!(open_taps.len(), MAX_TAPS);

        open_taps.clear();
        taps.copy_to_all(&web_sender(), b"a 1 1\n");

        assert!(!taps.has_open_taps.load(Ordering::Relaxed));
        assert!(taps.open_tap().is_some());
    }
}
