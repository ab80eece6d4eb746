//! Parses `expected_senders`.

use std::net::IpAddr;

use super::section::{Key, Section, TEXTS};
use super::value::{Checked, Parsed, Value, every, wrong};
use crate::model::{ClientSelector, ClientSet, ExpectedSenders};

pub(super) const KEYS: &[Key] = &[
    Key::new("stopped", TEXTS, "The clients that may stop sending, such as a retired host or a nightly job."),
    Key::new("old_timestamps", TEXTS, "The clients that report earlier periods, such as the previous hour."),
    Key::new("future_timestamps", TEXTS, "The clients that report forecasts. Whisper does not store them."),
    Key::new(
        "new_series",
        TEXTS,
        "The clients that may create many series at once. Their series limit still applies.",
    ),
];

/// `fetched` names the agent's poll targets and `collect` entries. Only their new series can be expected, because their
/// silence is an outage.
pub(super) fn read(at: &Value<'_>, fetched: &[String]) -> Checked<ExpectedSenders> {
    let section = Section::open(at, KEYS)?;
    let clients = |key, fetched: &[String]| {
        let items = section.get(key).map(Value::zero_or_more).unwrap_or_default();
        every(items.iter().map(|at| at.parse(|text| selector(text, fetched))))
            .map(ClientSet)
            .unwrap_or_default()
    };
    Ok(ExpectedSenders {
        stopped: clients("stopped", &[]),
        old_timestamps: clients("old_timestamps", &[]),
        future_timestamps: clients("future_timestamps", &[]),
        new_series: clients("new_series", fetched),
    })
}

fn selector(text: &str, fetched: &[String]) -> Parsed<ClientSelector> {
    if let Some(Ok(uid)) = text.strip_prefix("uid ").map(str::parse::<u32>) {
        return Ok(ClientSelector::Name(format!("uid {uid}")));
    }
    if fetched.iter().any(|name| name == text) {
        return Ok(ClientSelector::Name(text.to_owned()));
    }
    let (address, bits) = text.split_once('/').map_or((text, None), |(address, bits)| (address, Some(bits)));
    let Ok(address) = address.parse().map(|it: IpAddr| it.to_canonical()) else {
        let fix = "name the client as `packetboat status` does, such as 192.0.2.7 or `uid 998`, or use a network such as 192.0.2.0/24";
        return wrong(text, "is not a client address", fix);
    };
    let bits_max = if address.is_ipv4() { 32 } else { 128 };
    match bits.map_or(Ok(bits_max), str::parse) {
        Ok(bits) if bits <= bits_max => Ok(ClientSelector::Network(address, bits)),
        _ => wrong(text, "has an invalid prefix length", format!("use 0 to {bits_max}")),
    }
}

#[cfg(test)]
mod tests {
    use crate::tests::{agent, check_agent};

    #[test]
    fn a_client_is_an_address_a_network_or_a_local_user() {
        let expected =
            agent("expected_senders: { stopped: [192.0.2.7, 10.8.0.0/15, '2001:DB8::/32', uid 998] }")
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
        check_agent(
            "expected_senders: { stopped: web1 }",
            "line 4: agents.a.expected_senders.stopped: `web1` is not a client address; name the client as `packetboat \
             status` does, such as 192.0.2.7 or `uid 998`, or use a network such as 192.0.2.0/24",
        );
        check_agent(
            "expected_senders: { stopped: 10.0.0.0/33 }",
            "line 4: agents.a.expected_senders.stopped: `10.0.0.0/33` has an invalid prefix length; use 0 to 32",
        );
    }
}
