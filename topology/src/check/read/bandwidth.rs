//! Parses a link's `max_bandwidth`.

use super::section::{ConfigKeySpec, ConfigSection, ConfigValueType};
use super::value::{ConfigParseResult, invalid_text_error};
use crate::model::LinkPacing;

pub(crate) const KEY: ConfigKeySpec = ConfigKeySpec::new(
    "max_bandwidth",
    ConfigValueType::Text,
    "The link's share of the network, such as 600kbit/s. A catch-up gets what fresh metrics leave of it. Fresh \
     metrics are never limited.",
);

/// The factors of the prefixes, which may have any case. A prefix comes before those that it starts with.
const PREFIXES: [(&str, f64); 6] =
    [("ki", 1024.0), ("mi", 1_048_576.0), ("gi", 1_073_741_824.0), ("k", 1e3), ("m", 1e6), ("g", 1e9)];
/// Below this, a single batch would take minutes.
const MIN_BITS_PER_SECOND: f64 = 8e3;
const MAX_BITS_PER_SECOND: f64 = 1e12;

const FIX: &str = "specify bits or bytes per second, such as 600kbit/s, 2Mbit/s or 75kB/s";

/// Parses the key of a link with this `pacing`, in bits per second.
pub(crate) fn read_max_bandwidth(section: &ConfigSection<'_>, pacing: LinkPacing) -> Option<u64> {
    let bits_per_second = section.read_if_valid("max_bandwidth", |value| value.parse(parse_bandwidth))??;
    if !pacing.fresh_first {
        let message =
            "cannot limit the catch-up of a link that preserves order, because fresh metrics wait behind it";
        section.report_key_error("max_bandwidth", message, "use `max_rate` instead");
    }
    Some(bits_per_second)
}

/// Returns bits per second, or `None` for `unlimited`.
fn parse_bandwidth(text: &str) -> ConfigParseResult<Option<u64>> {
    if text.eq_ignore_ascii_case("unlimited") {
        return Ok(None);
    }

    let unit = text.trim_start_matches(|character: char| character.is_ascii_digit() || character == '.');
    let number_text = &text[..text.len() - unit.len()];
    let Ok(number) = number_text.parse::<f64>() else {
        return invalid_text_error(text, "is not a valid bandwidth", FIX);
    };

    let (prefix, factor, base_unit) = split_prefix(unit.trim_start());
    let Some(bits_per_unit) = bits_per_unit(base_unit) else {
        if !is_ambiguous(base_unit) {
            return invalid_text_error(text, "is not a valid bandwidth", FIX);
        }
        let fix = format!("write {number_text}{prefix}bit/s or {number_text}{prefix}B/s");
        return invalid_text_error(text, "could mean bits or bytes", fix);
    };

    let bits_per_second = number * factor * bits_per_unit;
    if !(MIN_BITS_PER_SECOND..=MAX_BITS_PER_SECOND).contains(&bits_per_second) {
        return invalid_text_error(text, "is out of range", "use 8kbit/s to 1000Gbit/s, or `unlimited`");
    }
    #[expect(clippy::cast_possible_truncation, reason = "the range was checked")]
    Ok(Some(bits_per_second.round() as u64))
}

/// Returns the prefix of `unit` as it is written, its factor, and the rest.
fn split_prefix(unit: &str) -> (&str, f64, &str) {
    for (name, factor) in PREFIXES {
        if let Some((prefix, rest)) = unit.split_at_checked(name.len())
            && prefix.eq_ignore_ascii_case(name)
        {
            return (prefix, factor, rest);
        }
    }
    ("", 1.0, unit)
}

fn bits_per_unit(unit: &str) -> Option<f64> {
    // Network teams write `bps` for bits, although `tc` reads it as bytes. Bits are the safe reading for a limit.
    match unit {
        "bps" => return Some(1.0),
        "B/s" | "B/sec" => return Some(8.0),
        _ => {}
    }

    // `tc` leaves out the time, as in 600kbit.
    match strip_per_second(&unit.to_ascii_lowercase()) {
        "bit" | "bits" => Some(1.0),
        "byte" | "bytes" => Some(8.0),
        _ => None,
    }
}

/// Whether `unit` is missing, or a `b` whose case people do not agree on.
fn is_ambiguous(unit: &str) -> bool {
    matches!(strip_per_second(&unit.to_ascii_lowercase()), "" | "b" | "bps")
}

fn strip_per_second(unit: &str) -> &str {
    match unit.split_once('/') {
        Some((amount, "s" | "sec" | "second")) => amount,
        _ => unit,
    }
}

#[cfg(test)]
mod tests {
    use crate::tests::{assert_agent_errors, parse_agent};

    fn bits_per_second(link: &str) -> Vec<Option<u64>> {
        let agent = parse_agent(&format!("forward: {{ {link} }}"));
        agent
            .forward
            .iter()
            .map(|link| link.catch_up_bits_per_second())
            .collect()
    }

    #[test]
    fn the_usual_spellings_are_read() {
        for (text, expected) in [
            ("600kbit/s", 600_000),
            ("600 Kbit/s", 600_000),
            ("600kbit", 600_000),
            ("600kbps", 600_000),
            ("1.5 Mbps", 1_500_000),
            ("2MBit/s", 2_000_000),
            ("2 Mbits/sec", 2_000_000),
            ("1gbit", 1_000_000_000),
            ("64000bit/s", 64_000),
            ("75kB/s", 600_000),
            ("1MiB/s", 8_388_608),
            ("2 Mbyte/s", 16_000_000),
        ] {
            assert_eq!(
                bits_per_second(&format!("to: eu, max_bandwidth: {text}")),
                [Some(expected)],
                "{text}"
            );
        }
        assert_eq!(bits_per_second("to: eu, max_bandwidth: unlimited"), [None]);
    }

    #[test]
    fn the_shards_of_a_ring_share_the_budget() {
        let ring = "graphite: { ring: [a:2003, b:2003] }, max_bandwidth: 1Mbit/s";
        assert_eq!(bits_per_second(ring), [Some(500_000); 2]);
    }

    #[test]
    fn a_unit_that_could_mean_bits_or_bytes_is_refused() {
        for unit in ["", "/s", "b", "B", "b/s", "Bps", "BPS"] {
            assert_agent_errors(
                &format!("forward: {{ to: eu, max_bandwidth: 600k{unit} }}"),
                &format!(
                    "line 4: agents.a.forward.max_bandwidth: `600k{unit}` could mean bits or bytes; write 600kbit/s \
                     or 600kB/s"
                ),
            );
        }
    }

    #[test]
    fn other_mistakes_are_explained() {
        let invalid = format!("is not a valid bandwidth; {}", super::FIX);
        let out_of_range = "is out of range; use 8kbit/s to 1000Gbit/s, or `unlimited`";
        for (text, error) in [
            ("fast", invalid.as_str()),
            ("1.2.3Mbit/s", &invalid),
            ("1Mbit/min", &invalid),
            ("600µbit/s", &invalid),
            ("0kbit/s", out_of_range),
            ("600bit/s", out_of_range),
        ] {
            assert_agent_errors(
                &format!("forward: {{ to: eu, max_bandwidth: {text} }}"),
                &format!("line 4: agents.a.forward.max_bandwidth: `{text}` {error}"),
            );
        }

        assert_agent_errors(
            "forward: { to: eu, fresh_first: false, max_bandwidth: 1Mbit/s }",
            "line 4: agents.a.forward.max_bandwidth: cannot limit the catch-up of a link that preserves order, because \
             fresh metrics wait behind it; use `max_rate` instead",
        );
    }
}
