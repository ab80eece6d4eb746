//! Parses `expected_senders`.

use std::net::IpAddr;

use super::section::{ConfigKeySpec, ConfigSection, TEXT_OR_LIST};
use super::value::{
    ConfigCheckResult, ConfigParseResult, ConfigValue, collect_all_results, invalid_text_error,
};
use crate::model::{ClientSelector, ClientSelectorList, SenderWarningExemptions};

pub(super) const KEYS: &[ConfigKeySpec] = &[
    ConfigKeySpec::new(
        "stopped",
        TEXT_OR_LIST,
        "The clients that may stop sending, such as a retired host or a nightly job.",
    ),
    ConfigKeySpec::new(
        "old_timestamps",
        TEXT_OR_LIST,
        "The clients that report earlier periods, such as the previous hour.",
    ),
    ConfigKeySpec::new(
        "future_timestamps",
        TEXT_OR_LIST,
        "The clients that report forecasts. Whisper does not store them.",
    ),
    ConfigKeySpec::new(
        "new_series",
        TEXT_OR_LIST,
        "The clients that may create many series at once. Their series limit still applies.",
    ),
];

/// `source_names` lists the agent's poll targets and `collect` entries. Only their new series can be expected, because
/// their silence is an outage.
pub(super) fn read_expected_senders(
    value: &ConfigValue<'_>,
    source_names: &[String],
) -> ConfigCheckResult<SenderWarningExemptions> {
    let section = ConfigSection::parse(value, KEYS)?;

    Ok(SenderWarningExemptions {
        stopped: read_client_set(&section, "stopped", &[]),
        old_timestamps: read_client_set(&section, "old_timestamps", &[]),
        future_timestamps: read_client_set(&section, "future_timestamps", &[]),
        new_series: read_client_set(&section, "new_series", source_names),
    })
}

/// The clients under `key`. Empty if any of them is invalid.
fn read_client_set(section: &ConfigSection<'_>, key: &str, source_names: &[String]) -> ClientSelectorList {
    let items = section.list_items(key);
    let selectors = collect_all_results(
        items
            .iter()
            .map(|item| item.parse(|text| parse_client_selector(text, source_names))),
    );
    selectors.map(ClientSelectorList).unwrap_or_default()
}

fn parse_client_selector(text: &str, source_names: &[String]) -> ConfigParseResult<ClientSelector> {
    if let Some(digits) = text.strip_prefix("uid ")
        && let Ok(uid) = digits.parse::<u32>()
    {
        return Ok(ClientSelector::Name(format!("uid {uid}")));
    }
    if source_names.iter().any(|name| name == text) {
        return Ok(ClientSelector::Name(text.to_owned()));
    }

    let (address, prefix_length) = match text.split_once('/') {
        Some((address, prefix_length)) => (address, Some(prefix_length)),
        None => (text, None),
    };
    let Ok(address) = address.parse::<IpAddr>() else {
        let fix = "name the client as `packetboat status` does, such as 192.0.2.7 or `uid 998`, or use a network such as 192.0.2.0/24";
        return invalid_text_error(text, "is not a client address", fix);
    };
    let address = address.to_canonical();

    let max_bits = if address.is_ipv4() { 32 } else { 128 };
    match prefix_length.map(str::parse) {
        None => Ok(ClientSelector::Network(address, max_bits)),
        Some(Ok(bits)) if bits <= max_bits => Ok(ClientSelector::Network(address, bits)),
        Some(_) => invalid_text_error(text, "has an invalid prefix length", format!("use 0 to {max_bits}")),
    }
}

#[cfg(test)]
mod tests {
    use crate::tests::{assert_agent_errors, parse_agent};

    #[test]
    fn a_client_is_an_address_a_network_or_a_local_user() {
        let expected =
            parse_agent("expected_senders: { stopped: [192.0.2.7, 10.8.0.0/15, '2001:DB8::/32', uid 998] }")
                .expected_senders;

        for client in ["192.0.2.7", "::ffff:192.0.2.7", "10.9.255.1", "2001:db8::1", "uid 998"] {
            assert!(expected.stopped.contains(client) && !expected.new_series.contains(client), "{client}");
        }
        for client in ["192.0.2.6", "10.10.0.1", "2001:db9::1", "uid 99", "us"] {
            assert!(!expected.stopped.contains(client), "{client}");
        }
    }

    #[test]
    fn a_selector_that_could_never_match_is_an_error() {
        assert_agent_errors(
            "expected_senders: { stopped: web1 }",
            "line 4: agents.a.expected_senders.stopped: `web1` is not a client address; name the client as `packetboat \
             status` does, such as 192.0.2.7 or `uid 998`, or use a network such as 192.0.2.0/24",
        );
        assert_agent_errors(
            "expected_senders: { stopped: 10.0.0.0/33 }",
            "line 4: agents.a.expected_senders.stopped: `10.0.0.0/33` has an invalid prefix length; use 0 to 32",
        );
    }
}
