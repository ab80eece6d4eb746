//! Logging setup for the process.

mod filter;
mod journal;

use std::backtrace::{Backtrace, BacktraceStatus};
use std::ffi::OsStr;
use std::io::{self, IsTerminal, Write};
use std::panic::{self, PanicHookInfo};

use tracing::Level;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::MakeWriter;

use self::filter::parse_log_filter;
use self::journal::{PriorityPrefixFormat, is_stderr_journal, priority_prefix};
use crate::cli::escape;

/// The format of log lines.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LogStyle {
    /// Timestamps and colours.
    Terminal,
    /// Timestamps.
    File,
    /// Syslog priorities. The journal adds its own timestamps.
    Journal,
    /// Only the level and the message.
    #[cfg(feature = "demo")]
    Compact,
}

/// Logs to standard error.
pub(super) fn init_stderr_logging(level: &str) {
    let style = if is_stderr_journal() {
        panic::set_hook(Box::new(print_panic));
        LogStyle::Journal
    } else if io::stderr().is_terminal() {
        LogStyle::Terminal
    } else {
        LogStyle::File
    };
    init_logging(level, io::stderr, style);
}

/// Prints an error regardless of the log filter. In the journal, each of its lines has the priority `err`.
pub(super) fn print_fatal_error(text: &str) {
    let prefix = if is_stderr_journal() {
        priority_prefix(Level::ERROR)
    } else {
        ""
    };

    let mut stderr = super::wrap::stderr();
    for line in text.split('\n') {
        // If standard error is closed, the exit code still reports the failure.
        drop(writeln!(stderr, "{prefix}{line}"));
    }
}

fn print_panic(panic: &PanicHookInfo<'_>) {
    print_fatal_error(&panic.to_string());

    let backtrace = Backtrace::capture();
    if backtrace.status() == BacktraceStatus::Captured {
        print_fatal_error(&backtrace.to_string());
    }
}

/// Logs to `writer`. `level` applies unless `PACKETBOAT_LOG` contains a valid filter.
pub(super) fn init_logging(
    level: &str,
    writer: impl for<'a> MakeWriter<'a> + Send + Sync + 'static,
    style: LogStyle,
) {
    let requested = std::env::var_os("PACKETBOAT_LOG").filter(|value| !value.is_empty());
    let filter = requested
        .as_deref()
        .and_then(OsStr::to_str)
        .and_then(parse_log_filter);
    let is_valid = filter.is_some();

    let subscriber = escape::subscriber_builder()
        .with_env_filter(filter.unwrap_or_else(|| EnvFilter::new(level)))
        .with_writer(writer)
        // The subscriber would report its own write errors to standard error, and panic if that is closed.
        .log_internal_errors(false)
        .with_target(false)
        .with_ansi(style == LogStyle::Terminal);
    match style {
        LogStyle::Terminal | LogStyle::File => subscriber.init(),
        LogStyle::Journal => subscriber
            .without_time()
            .map_event_format(PriorityPrefixFormat)
            .init(),
        #[cfg(feature = "demo")]
        LogStyle::Compact => subscriber.without_time().init(),
    }

    if !is_valid && let Some(requested) = requested {
        tracing::warn!(
            PACKETBOAT_LOG = %requested.display(),
            "the log filter is not valid; use off, error, warn, info, debug or trace, or a list such \
             as info,forwarder=debug"
        );
    }
}
