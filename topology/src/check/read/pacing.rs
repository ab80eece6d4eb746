//! Parses the rate limit and ordering of a link or a consumer.

use super::measures;
use super::section::{Key, Section, Shape};
use super::value::Value;
use crate::model::{Database, Pacing};

pub(crate) const FRESH_FIRST: Key = Key::new(
    "fresh_first",
    Shape::Flag,
    "Send fresh metrics ahead of the backlog. `false` preserves strict order. Default: true, except on paths to \
     Prometheus.",
);

pub(crate) const MAX_RATE: Key =
    Key::new("max_rate", Shape::Text, "Maximum number of metrics per second, such as 50000/s.");

/// Parses `fresh_first` and `max_rate`. Forces strict order if the target `database` requires it.
pub(crate) fn read(section: &Section<'_>, database: Option<&Database>) -> Pacing {
    let fresh_first = section.value("fresh_first", Value::flag);
    let pacing = Pacing {
        fresh_first: fresh_first.unwrap_or(true),
        is_order_given: fresh_first.is_some(),
        max_rate: section.value("max_rate", |value| value.parse(measures::rate)),
    };

    if database.is_some_and(Database::needs_order) { pacing.strict() } else { pacing }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use crate::model::Pacing;
    use crate::tests::{agent, check_agent};

    #[test]
    fn links_send_fresh_metrics_first_and_without_a_limit() {
        let pacing =
            |extra_keys| agent(&format!("forward: {{ to: eu{extra_keys} }}")).forward.remove(0).pacing;
        assert_eq!(pacing(""), Pacing { fresh_first: true, is_order_given: false, max_rate: None });
        assert_eq!(
            pacing(", fresh_first: false, max_rate: 50000/s"),
            Pacing { fresh_first: false, is_order_given: true, max_rate: Some(50_000) }
        );
        assert_eq!(agent("collect: { from: eu, max_rate: 100/s }").collect[0].pacing.max_rate, Some(100));
    }

    #[test]
    fn a_link_may_have_an_age_limit() {
        let link = agent("forward: { to: eu, max_age: 7d }").forward.remove(0);
        assert_eq!(link.max_age, Some(Duration::from_secs(7 * 24 * 3600)));

        check_agent(
            "forward: { to: eu, max_age: 10s }",
            "line 4: agents.a.forward.max_age: `10s` is out of range; use 1m to 3650d",
        );
    }

    #[test]
    fn a_rate_has_a_unit() {
        let fix = "specify metrics per second, such as 50000/s";
        check_agent(
            "forward: { to: eu, max_rate: 50000 }",
            &format!("line 4: agents.a.forward.max_rate: `50000` is not a valid rate; {fix}"),
        );
        check_agent(
            "forward: { to: eu, max_rate: 0/s }",
            &format!("line 4: agents.a.forward.max_rate: `0/s` is not a valid rate; {fix}"),
        );
        check_agent(
            "forward: { to: eu, max_rate: 5MB/s }",
            &format!("line 4: agents.a.forward.max_rate: `5MB/s` is not a valid rate; {fix}"),
        );
    }
}
