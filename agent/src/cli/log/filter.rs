//! Parses `PACKETBOAT_LOG`. Its targets are module paths.

use tracing_subscriber::EnvFilter;

const LEVELS: [&str; 6] = ["off", "error", "warn", "info", "debug", "trace"];

/// Parses a filter. A bare word must be a level: `EnvFilter` would treat any other word as a module name and suppress
/// all other output.
pub(super) fn parse_log_filter(text: &str) -> Option<EnvFilter> {
    for directive in text.split(',').map(str::trim) {
        let is_level = LEVELS.iter().any(|level| level.eq_ignore_ascii_case(directive));
        if !is_level && !directive.contains('=') {
            return None;
        }
    }

    EnvFilter::try_new(text).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_levels_and_directives_are_valid_log_filters() {
        for valid in ["info", "off", "DEBUG", "warn,forwarder=debug", "pipeline::ingest=trace"] {
            assert!(parse_log_filter(valid).is_some(), "{valid}");
        }
        for typo in ["", "inof", "5", "verbose", "info,forwarder", "forwarder=loud"] {
            assert!(parse_log_filter(typo).is_none(), "{typo}");
        }
    }
}
