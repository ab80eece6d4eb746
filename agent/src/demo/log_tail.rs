//! A ring buffer of recent log lines for the demo screen.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use parking_lot::Mutex;

/// Maximum number of lines to keep.
const MAX_LOG_LINES: usize = 100;

/// A log writer that keeps the last lines. Clones share them.
#[derive(Debug, Clone, Default)]
pub(crate) struct LogTail(Arc<Mutex<VecDeque<String>>>);

impl LogTail {
    /// Returns the lines, oldest first.
    pub(crate) fn lines(&self) -> Vec<String> {
        self.0.lock().iter().cloned().collect()
    }
}

/// The log subscriber writes each event with a single call.
impl io::Write for LogTail {
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        let mut lines = self.0.lock();
        lines.extend(String::from_utf8_lossy(event).lines().map(str::to_owned));

        let surplus = lines.len().saturating_sub(MAX_LOG_LINES);
        lines.drain(..surplus);
        Ok(event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    #[test]
    fn only_the_last_lines_are_kept() {
        let log = LogTail::default();
        for line in 0..MAX_LOG_LINES + 2 {
            log.clone().write_all(format!("{line}\n").as_bytes()).unwrap();
        }

        let lines = log.lines();
        assert_eq!((lines.len(), lines[0].as_str()), (MAX_LOG_LINES, "2"));
    }

    #[test]
    fn log_records_arrive_line_by_line() {
        let log = LogTail::default();
        let writer = log.clone();
        let subscriber = tracing_subscriber::fmt()
            .with_writer(move || writer.clone())
            .without_time()
            .finish();

        tracing::subscriber::with_default(subscriber, || tracing::warn!(link = "eu", "the link is down"));

        assert_eq!(log.lines().len(), 1);
        assert!(log.lines()[0].contains("the link is down"));
    }
}
