//! Logging setup for the process.

use std::ffi::OsStr;
use std::io::{self, IsTerminal};

use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::MakeWriter;

use crate::cli::escape;

/// Formatting options for log lines.
#[derive(Debug, Default)]
pub(super) struct Style {
    has_colours: bool,
    has_time: bool,
}

/// Logs to standard error. Timestamps are omitted under journald, which adds its own.
pub(super) fn to_stderr(level: &str) {
    let has_time = std::env::var_os("JOURNAL_STREAM").is_none();
    start(level, io::stderr, Style { has_colours: io::stderr().is_terminal(), has_time });
}

/// Logs to `writer`. `level` applies unless `PACKETBOAT_LOG` contains a valid filter.
pub(super) fn start(level: &str, writer: impl for<'a> MakeWriter<'a> + Send + Sync + 'static, style: Style) {
    let asked = std::env::var_os("PACKETBOAT_LOG").filter(|asked| !asked.is_empty());
    let filter = asked.as_deref().and_then(OsStr::to_str).and_then(parse_log_filter);
    let invalid = asked.filter(|_| filter.is_none());
    let log = escape::subscriber_builder()
        .with_env_filter(filter.unwrap_or_else(|| EnvFilter::new(level)))
        .with_writer(writer)
        // The subscriber would report its own write errors to standard error, and panic if that is closed.
        .log_internal_errors(false)
        .with_target(false)
        .with_ansi(style.has_colours);
    if style.has_time {
        log.init()
    } else {
        log.without_time().init()
    }
    if let Some(asked) = invalid {
        tracing::warn!(
            PACKETBOAT_LOG = %asked.display(),
            "the log filter is not valid; use off, error, warn, info, debug or trace, or a list such \
             as info,forwarder=debug"
        );
    }
}

/// Parses a filter. A bare word must be a level: `EnvFilter` would treat any other word as a module name and suppress
/// all other output.
fn parse_log_filter(asked: &str) -> Option<EnvFilter> {
    const LEVELS: [&str; 6] = ["off", "error", "warn", "info", "debug", "trace"];
    let is_level = |part: &str| LEVELS.iter().any(|level| level.eq_ignore_ascii_case(part));
    let is_known = asked.split(',').map(str::trim).all(|part| part.contains('=') || is_level(part));
    let of_spool = asked.split(',').filter_map(|part| for_spool_crate(part.trim()));
    let directives = Vec::from_iter(of_spool.chain([asked.to_owned()])).join(",");
    is_known.then(|| EnvFilter::try_new(directives).ok()).flatten()
}

/// Translates a directive for `agent` or `agent::spool`, which covered the spool up to version 0.2.0.
fn for_spool_crate(directive: &str) -> Option<String> {
    let whole_agent = || directive.strip_prefix("agent").filter(|rest| rest.starts_with('='));
    directive.strip_prefix("agent::spool").or_else(whole_agent).map(|rest| format!("spool{rest}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn released_log_targets_still_cover_the_spool() {
        let translated =
            ["agent=warn", "agent::spool::file=debug", "agent::stomp=debug"].map(for_spool_crate);
        assert_eq!(translated.map(Option::unwrap_or_default), ["spool=warn", "spool::file=debug", ""]);
    }

    #[test]
    fn only_levels_and_directives_are_valid_log_filters() {
        for understood in ["info", "off", "DEBUG", "warn,forwarder=debug", "agent::ingest=trace"] {
            assert!(parse_log_filter(understood).is_some(), "{understood}");
        }
        for typo in ["", "inof", "5", "verbose", "info,forwarder", "forwarder=loud"] {
            assert!(parse_log_filter(typo).is_none(), "{typo}");
        }
    }
}
