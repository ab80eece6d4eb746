//! Logging setup for the process.

mod filter;

use std::ffi::OsStr;
use std::io::{self, IsTerminal};

use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::MakeWriter;

use self::filter::parse_log_filter;
use crate::cli::escape;

/// Formatting options for log lines.
#[derive(Debug, Default)]
pub(super) struct LogStyle {
    has_colours: bool,
    has_time: bool,
}

/// Logs to standard error. Timestamps are omitted under journald, which adds its own.
pub(super) fn init_stderr_logging(level: &str) {
    let has_time = std::env::var_os("JOURNAL_STREAM").is_none();
    init_logging(level, io::stderr, LogStyle { has_colours: io::stderr().is_terminal(), has_time });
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
        .with_ansi(style.has_colours);
    if style.has_time {
        subscriber.init()
    } else {
        subscriber.without_time().init()
    }

    if !is_valid && let Some(requested) = requested {
        tracing::warn!(
            PACKETBOAT_LOG = %requested.display(),
            "the log filter is not valid; use off, error, warn, info, debug or trace, or a list such \
             as info,forwarder=debug"
        );
    }
}
