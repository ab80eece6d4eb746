//! Syslog priorities for the systemd journal, which reads a prefix such as `<4>` on each line. See sd-daemon(3).

use std::fmt;
use std::io;
use std::os::fd::AsFd;

use tracing::{Event, Level, Subscriber};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::registry::LookupSpan;

/// An event format that puts the priority before the single line that `F` writes.
pub(super) struct PriorityPrefixFormat<F>(pub(super) F);

impl<S, N, F> FormatEvent<S, N> for PriorityPrefixFormat<F>
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
    F: FormatEvent<S, N>,
{
    fn format_event(
        &self,
        context: &FmtContext<'_, S, N>,
        mut writer: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        writer.write_str(priority_prefix(*event.metadata().level()))?;
        self.0.format_event(context, writer, event)
    }
}

pub(super) fn priority_prefix(level: Level) -> &'static str {
    match level {
        Level::ERROR => "<3>",
        Level::WARN => "<4>",
        Level::INFO => "<6>",
        _ => "<7>",
    }
}

/// Whether standard error is connected to the journal. A child of a service inherits `JOURNAL_STREAM` even if its
/// output is redirected, so the variable alone proves nothing.
pub(super) fn is_stderr_journal() -> bool {
    std::env::var("JOURNAL_STREAM").is_ok_and(|stream| has_device_and_inode(io::stderr(), &stream))
}

fn has_device_and_inode(file: impl AsFd, expected: &str) -> bool {
    rustix::fs::fstat(file).is_ok_and(|stat| format!("{}:{}", stat.st_dev, stat.st_ino) == expected)
}
