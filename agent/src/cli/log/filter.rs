//! Parses `PACKETBOAT_LOG`. Its targets are module paths, so it also accepts the paths of released versions.

use tracing_subscriber::EnvFilter;

const LEVELS: [&str; 6] = ["off", "error", "warn", "info", "debug", "trace"];

/// The released and the current path of each moved module that logs. A row also applies to the results of earlier rows.
const MOVED_TARGETS: &[(&str, &str)] = &[
    ("agent::spool", "spool"),
    ("agent::acks", "agent::delivery::acks"),
    ("agent::clients::files", "agent::clients::fd_budget"),
    ("agent::ingest::graphite", "agent::inputs::graphite"),
    ("agent::ingest::poll", "agent::inputs::poll"),
    ("agent::ingest::refused_samples", "agent::ingest::database_rejections"),
    ("agent::clients", "access::clients"),
    ("agent::delivery", "pipeline::delivery"),
    ("agent::ingest", "pipeline::ingest"),
    ("agent::inputs::graphite", "inputs::graphite"),
    ("agent::inputs::poll", "inputs::poll"),
    ("agent::inputs::remote_write", "inputs::remote_write"),
    ("agent::links", "pipeline::links"),
    ("agent::state_file", "pipeline::state_file"),
    ("agent::status", "status"),
    ("agent::stomp", "inputs::stomp"),
    ("agent::tls", "access::tls"),
    ("agent::users", "access::users"),
    ("forwarder::dial::names", "forwarder::connect::dns"),
    ("forwarder::sink::graphite::receiver", "forwarder::sink::graphite::endpoint"),
    ("forwarder::sink::prometheus::memory", "forwarder::sink::prometheus::database_state"),
    ("spool::opened", "spool::startup"),
    ("spool::transaction::release", "spool::transaction::deletion"),
    ("spool::transaction::verdicts", "spool::transaction::outcomes"),
];

/// Parses a filter. A bare word must be a level: `EnvFilter` would treat any other word as a module name and suppress
/// all other output.
pub(super) fn parse_log_filter(text: &str) -> Option<EnvFilter> {
    for directive in text.split(',').map(str::trim) {
        let is_level = LEVELS.iter().any(|level| level.eq_ignore_ascii_case(directive));
        if !is_level && !directive.contains('=') {
            return None;
        }
    }

    // Of two directives for one target, the later wins, so the user's own go last.
    let mut filter = text.to_owned();
    for (released, current) in MOVED_TARGETS {
        filter = directives_for_moved_module(&filter, released, current) + &filter;
    }
    EnvFilter::try_new(filter).ok()
}

/// Returns the directives that make `filter` treat the module `current` like `released`. Each ends with a comma.
fn directives_for_moved_module(filter: &str, released: &str, current: &str) -> String {
    let mut directives: Vec<(&str, &str)> = filter
        .split(',')
        .filter_map(|directive| directive.trim().split_once('='))
        .collect();
    // A module's directive must follow its parent's, because both can translate to `current`.
    directives.sort_by_key(|(target, _)| target.len());

    let mut translated = String::new();
    for (target, level) in directives {
        let is_former_parent = released.starts_with(target) && !current.starts_with(target);
        if let Some(submodule) = target.strip_prefix(released) {
            translated += &format!("{current}{submodule}={level},");
        } else if is_former_parent {
            translated += &format!("{current}={level},");
        }
    }
    translated
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    #[test]
    fn released_log_targets_cover_the_moved_modules() {
        for (text, expected) in [
            ("agent=warn", "spool=warn"),
            ("agent::spool::file=debug", "spool::file=debug"),
            ("agent::spool::opened=debug", "spool::startup=debug"),
            ("spool=debug,agent=warn", "spool=debug"),
            ("info,agent::acks::session=trace", "pipeline::delivery::acks::session=trace"),
            ("agent::ingest::poll=off,agent::ingest=debug", "inputs::poll=off"),
            ("agent::ingest::poll=off,agent::ingest=debug", "inputs::graphite=debug"),
            ("agent=warn,agent::inputs=debug", "inputs::graphite=debug"),
            ("agent=warn,agent::inputs=debug", "inputs::stomp=warn"),
            ("agent::stomp::session=trace", "inputs::stomp::session=trace"),
            ("agent=debug", "status=debug"),
            ("forwarder::dial=debug", "forwarder::connect::dns=debug"),
        ] {
            let filter = parse_log_filter(text).unwrap().to_string();
            assert!(filter.split(',').any(|directive| directive == expected), "{text} became {filter}");
        }

        assert_eq!(parse_log_filter("agent::node=debug").unwrap().to_string(), "agent::node=debug");
    }

    #[test]
    fn every_moved_target_is_a_current_module() {
        for (row, (_, current)) in MOVED_TARGETS.iter().enumerate() {
            let later_rows = &MOVED_TARGETS[row + 1..];
            if later_rows.iter().any(|(released, _)| current.starts_with(released)) {
                continue;
            }

            let (name, module) = current.split_once("::").unwrap_or((current, "lib"));
            let crate_dir = if name == "forwarder" {
                name.to_owned()
            } else {
                format!("agent/{name}")
            };

            let file = format!("../{crate_dir}/src/{}.rs", module.replace("::", "/"));
            assert!(Path::new(env!("CARGO_MANIFEST_DIR")).join(file).exists(), "{current}");
        }
    }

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
