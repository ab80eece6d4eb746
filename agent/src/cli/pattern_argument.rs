//! Parses a metric name pattern on the command line.

use anyhow::Result;
use topology::mistyped::check_glob;
use topology::model::NamePattern;

pub(super) fn parse_pattern_argument(text: &str) -> Result<NamePattern> {
    let pattern = NamePattern::parse(text)?;
    if !pattern.is_regex() {
        check_glob(text)?;
    }
    Ok(pattern)
}
