//! Parses the rate limit and ordering of a link or a consumer.

use super::quantities;
use super::section::{ConfigKeySpec, ConfigSection, ConfigValueType};
use super::value::ConfigValue;
use crate::model::{DatabaseUpstream, LinkPacing};

pub(crate) const FRESH_FIRST: ConfigKeySpec = ConfigKeySpec::new(
    "fresh_first",
    ConfigValueType::Flag,
    "Send fresh metrics ahead of the backlog. `false` preserves strict order. Default: true, except on paths to \
     Prometheus.",
);

pub(crate) const MAX_RATE: ConfigKeySpec = ConfigKeySpec::new(
    "max_rate",
    ConfigValueType::Text,
    "Maximum number of metrics per second, such as 50000/s, or `unlimited`. It replaces the default pace at which a \
     backlog is sent to Graphite.",
);

/// Parses `fresh_first` and `max_rate`. Forces strict order if the target `database` requires it.
pub(crate) fn read_pacing(section: &ConfigSection<'_>, database: Option<&DatabaseUpstream>) -> LinkPacing {
    let fresh_first = section.read_if_valid("fresh_first", ConfigValue::read_bool);
    let max_rate = section.read_if_valid("max_rate", |value| value.parse(quantities::parse_max_rate));
    let pacing = LinkPacing {
        fresh_first: fresh_first.unwrap_or(true),
        is_order_explicit: fresh_first.is_some(),
        max_rate: max_rate.flatten(),
        is_rate_explicit: max_rate.is_some(),
    };

    database.map_or(pacing, |database| pacing.for_database(database))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use crate::model::LinkPacing;
    use crate::tests::{assert_agent_errors, parse_agent};

    #[test]
    fn links_send_fresh_metrics_first_and_without_a_limit() {
        let pacing = |extra_keys| {
            parse_agent(&format!("forward: {{ to: eu{extra_keys} }}"))
                .forward
                .remove(0)
                .pacing
        };
        assert_eq!(pacing(""), LinkPacing { fresh_first: true, ..LinkPacing::default() });
        assert_eq!(
            pacing(", max_rate: unlimited"),
            LinkPacing {
                fresh_first: true,
                is_rate_explicit: true,
                ..LinkPacing::default()
            }
        );
        assert_eq!(
            pacing(", fresh_first: false, max_rate: 50000/s"),
            LinkPacing {
                fresh_first: false,
                is_order_explicit: true,
                max_rate: Some(50_000),
                is_rate_explicit: true
            }
        );
        assert_eq!(
            parse_agent("collect: { from: eu, max_rate: 100/s }").collect[0]
                .pacing
                .max_rate,
            Some(100)
        );
    }

    #[test]
    fn a_link_may_have_an_age_limit() {
        let link = parse_agent("forward: { to: eu, max_age: 7d }").forward.remove(0);
        assert_eq!(link.max_age, Some(Duration::from_secs(7 * 24 * 3600)));

        assert_agent_errors(
            "forward: { to: eu, max_age: 10s }",
            "line 4: agents.a.forward.max_age: `10s` is out of range; use 1m to 3650d",
        );
    }

    #[test]
    fn a_rate_has_a_unit() {
        let fix = "specify metrics per second, such as 50000/s, or `unlimited`";
        assert_agent_errors(
            "forward: { to: eu, max_rate: 50000 }",
            &format!("line 4: agents.a.forward.max_rate: `50000` is not a valid rate; {fix}"),
        );
        assert_agent_errors(
            "forward: { to: eu, max_rate: 0/s }",
            &format!("line 4: agents.a.forward.max_rate: `0/s` is not a valid rate; {fix}"),
        );
        assert_agent_errors(
            "forward: { to: eu, max_rate: 5MB/s }",
            &format!("line 4: agents.a.forward.max_rate: `5MB/s` is not a valid rate; {fix}"),
        );
    }
}
