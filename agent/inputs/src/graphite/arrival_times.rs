//! Remembers when data arrived in a socket that is not being read, because the spool is full.
//!
//! A line without a timestamp gets its arrival time. With the time at which it is read, all the readings of a series that
//! have waited would overwrite each other.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::future::pending;
use std::os::fd::BorrowedFd;
use std::time::Duration;

use forwarder::Clock;
use line::ValidatedLines;
use line::partial_line::PartialLine;
use rustix::io::ioctl_fionread;
use tokio::time::sleep;

/// Twice per second, so that readings which are a second apart get different timestamps.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(500);

/// The unread data of one connection, oldest first. The size of the socket buffer bounds the list.
#[derive(Debug, Default)]
pub(super) struct ArrivalTimes {
    chunks: VecDeque<UnreadChunk>,
    total_bytes: usize,
}

#[derive(Debug)]
struct UnreadChunk {
    bytes: usize,
    /// The Unix time at which the data was first seen.
    seconds: i64,
}

impl ArrivalTimes {
    /// Watches the unread data in `socket` grow. Cancel-safe.
    pub(super) async fn watch(&mut self, socket: Option<BorrowedFd<'_>>, clock: &Clock) -> Infallible {
        let Some(socket) = socket else {
            pending::<Infallible>().await
        };
        loop {
            // Boxed to keep idle sessions small.
            Box::pin(sleep(SAMPLE_INTERVAL)).await;
            if let Ok(Ok(unread_bytes)) = ioctl_fionread(socket).map(usize::try_from) {
                self.record(unread_bytes, clock.now_seconds());
            }
        }
    }

    fn record(&mut self, unread_bytes: usize, seconds: i64) {
        if unread_bytes > self.total_bytes {
            self.chunks
                .push_back(UnreadChunk { bytes: unread_bytes - self.total_bytes, seconds });
            self.total_bytes = unread_bytes;
        }
    }

    /// Like [`PartialLine::validate_complete_lines`], with the arrival time of each line as its default timestamp. The data
    /// that was just read starts at `read_start`.
    pub(super) fn validate(
        &mut self,
        buffer: &[u8],
        read_start: usize,
        now_seconds: i64,
        partial_line: &mut PartialLine,
        lines: &mut ValidatedLines,
    ) {
        let mut line_start = 0;
        let mut chunk_end = read_start;
        while chunk_end < buffer.len()
            && let Some(chunk) = self.chunks.front_mut()
        {
            let bytes = chunk.bytes.min(buffer.len() - chunk_end);
            chunk_end += bytes;
            if let Some(lf) = memchr::memrchr(b'\n', &buffer[chunk_end - bytes..chunk_end]) {
                let line_end = chunk_end - bytes + lf + 1;
                partial_line.validate_complete_lines(&buffer[line_start..line_end], chunk.seconds, lines);
                line_start = line_end;
            }

            chunk.bytes -= bytes;
            self.total_bytes -= bytes;
            if chunk.bytes == 0 {
                self.chunks.pop_front();
            }
        }

        partial_line.validate_complete_lines(&buffer[line_start..], now_seconds, lines);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_gets_the_time_at_which_its_end_arrived_however_the_reads_are_split() {
        let stream = b"a 1\na 2 -1\na 3\na 4\n";
        for read_bytes in 1..=stream.len() {
            let mut arrivals = ArrivalTimes::default();
            for (unread_bytes, seconds) in
                [(6, 1_800_000_001), (6, 1_800_000_002), (11, 1_800_000_003), (15, 1_800_000_004)]
            {
                arrivals.record(unread_bytes, seconds);
            }

            let mut partial_line = PartialLine::default();
            let mut lines = ValidatedLines::default();
            for data in stream.chunks(read_bytes) {
                let mut buffer = Vec::new();
                partial_line.move_into(&mut buffer);
                let read_start = buffer.len();
                buffer.extend(data);
                arrivals.validate(&buffer, read_start, 1_800_000_009, &mut partial_line, &mut lines);
            }

            let expected = "a 1 1800000001\na 2 1800000003\na 3 1800000004\na 4 1800000009\n";
            assert_eq!(String::from_utf8(lines.text).unwrap(), expected, "{read_bytes}");
        }
    }
}
