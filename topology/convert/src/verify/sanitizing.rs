//! Infers how carbon-c-relay sanitizes names. Its -c option is not in its configuration file, and must not be taken from
//! the topology under test. A special character in a stored name shows that the relay allows it.

use std::collections::BTreeSet;

use topology::model::RuleAction;
use topology::names::escape_for_message;

use super::names::names_in_metric_lines;
use crate::name_template::is_special_char;
use crate::relay::{ParsedRelayConfig, RelayRoutingStep};

/// Returns the special characters in the stored `names` of `input`. A metric line has the sender's name instead.
pub(super) fn special_chars_in_stored_names(input: &str, names: &[&str]) -> String {
    let sent_names = names_in_metric_lines(input);

    let mut chars = BTreeSet::new();
    for name in names.iter().filter(|name| !sent_names.contains(**name)) {
        chars.extend(
            name.chars()
                .take_while(|char| *char != ';')
                .filter(|char| is_special_char(*char)),
        );
    }
    chars.into_iter().collect()
}

/// Returns `relay` as it behaves if it allows `chars`.
pub(super) fn with_allowed_chars(relay: &ParsedRelayConfig, chars: &str) -> ParsedRelayConfig {
    let mut relay = relay.clone();
    for step in relay.steps.iter_mut().filter(|step| step.is_clean_rule()) {
        if let RelayRoutingStep::Rename(_, _, rules) = step {
            for rule in rules {
                rule.action = RuleAction::Clean(chars.into());
            }
        }
    }
    relay
}

pub(super) fn describe_allowed_chars(chars: &str) -> String {
    format!(
        "the names contain `{}`, so the relay is assumed to allow these characters with -c, and the `clean` rules need \
         them in `allow`; to test a name as it was sent, add a value and a timestamp",
        escape_for_message(chars)
    )
}
