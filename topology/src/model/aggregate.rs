//! Aggregates combine many input series into few output series, one bucket of time after another.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use super::pattern::strip_tags;
use super::rule::edit_stored_name;
use super::{NamePattern, RenameTemplate, Rule, RuleAction};

/// The default of `aggregate_memory`.
pub const DEFAULT_AGGREGATE_MEMORY_BYTES: u64 = 64 << 20;

/// The longest sending interval that the default `wait` covers. It is the interval of munin.
const MAX_SENDER_INTERVAL: Duration = Duration::from_secs(5 * 60);
/// The part of the default `wait` that covers transmission and clock differences.
const WAIT_MARGIN: Duration = Duration::from_secs(30);

/// The name suffixes of Prometheus counters, histograms and summaries.
const CUMULATIVE_SUFFIXES: [&str; 4] = ["_total", "_bucket", "_count", "_sum"];

/// One entry in an agent's `aggregates`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Aggregate {
    /// The names of the inputs. The first matching pattern provides the captures.
    pub patterns: Vec<NamePattern>,
    /// The names to exclude.
    pub unless: Vec<NamePattern>,
    /// The queue of the inputs and the results, unless that is the default queue.
    pub queue: Option<String>,
    /// The length of a bucket, in whole seconds.
    pub interval: Duration,
    /// How long a bucket accepts points after its end, in whole seconds.
    pub wait: Duration,
    /// The series that each input contributes to.
    pub outputs: Vec<AggregateOutput>,
    /// The timestamp of a result.
    pub timestamp: ResultTimestamp,
    /// Whether the inputs are also forwarded.
    pub keeps_inputs: bool,
}

/// A function, and the name of its results.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AggregateOutput {
    /// Combines the points of one bucket.
    pub function: AggregateFunction,
    /// The whole name. Inputs for which it has the same expansion are combined.
    pub name: RenameTemplate,
}

/// A function of the points in a bucket. The spool stores the discriminants.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::Display, strum::FromRepr, strum::VariantArray)]
#[strum(serialize_all = "lowercase")]
#[repr(u8)]
pub enum AggregateFunction {
    /// The sum of the values.
    Sum = 0,
    /// The number of points.
    Count = 1,
    /// The lowest value.
    Min = 2,
    /// The highest value.
    Max = 3,
    /// The arithmetic mean.
    Avg = 4,
    /// The highest minus the lowest value.
    Range = 5,
    /// The population standard deviation.
    Stddev = 6,
    /// The population variance.
    Variance = 7,
    /// The value that was accepted last.
    Last = 8,
}

/// The position of a result's timestamp in its bucket. The spool stores the discriminants.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, strum::Display, strum::FromRepr)]
#[strum(serialize_all = "lowercase")]
#[repr(u8)]
pub enum ResultTimestamp {
    /// The first second of the bucket.
    #[default]
    Start = 0,
    /// Half an interval later, rounded down.
    Middle = 1,
    /// The first second of the next bucket.
    End = 2,
}

impl Aggregate {
    /// Whether an input that feeds the series `output_name` may also be forwarded. An input with that same name would
    /// overwrite the result.
    pub fn forwards_input(&self, input_name: &[u8], output_name: &[u8]) -> bool {
        self.keeps_inputs && input_name != output_name
    }

    /// Returns the series that the input `name` contributes to, or nothing if it does not match. `rules` are the agent's
    /// rules, of which only `tag` applies to results.
    pub fn output_series(&self, name: &[u8], rules: &[Rule]) -> Vec<(AggregateFunction, Vec<u8>)> {
        let Some(pattern) = self.patterns.iter().find(|pattern| pattern.matches(name)) else {
            return Vec::new();
        };
        if self.unless.iter().any(|pattern| pattern.matches(name)) {
            return Vec::new();
        }

        let mut series = Vec::with_capacity(self.outputs.len());
        for output in &self.outputs {
            let output_name = edit_stored_name(
                name,
                |encoded_name| pattern.matching_view(encoded_name),
                |input_name| output.name.expand_first_match(input_name, pattern),
            );
            series.push((output.function, apply_tag_rules(rules, output_name)));
        }
        series
    }
}

fn apply_tag_rules(rules: &[Rule], mut name: Vec<u8>) -> Vec<u8> {
    for rule in rules {
        if let RuleAction::Tag(edits) = &rule.action
            && !edits.new_tags().is_empty()
            && rule.applies_to(&name)
        {
            name = edits.apply(&name);
        }
    }
    name
}

/// Returns the default `wait`, which covers a sender that is one round behind. collectd, for example, sends the end of each
/// round together with the next.
pub fn default_aggregate_wait(interval: Duration) -> Duration {
    interval.min(MAX_SENDER_INTERVAL) + WAIT_MARGIN
}

/// Returns, for each interval, how long after their end its buckets are closed.
///
/// Aggregates with the same interval share their buckets, so that no edit of an aggregate can split a result in two.
pub fn longest_waits(aggregates: &[Aggregate]) -> BTreeMap<Duration, Duration> {
    let mut waits = BTreeMap::<Duration, Duration>::new();
    for aggregate in aggregates {
        let longest = waits.entry(aggregate.interval).or_default();
        *longest = aggregate.wait.max(*longest);
    }
    waits
}

/// Returns the longest time from the start of a bucket to its results, while the agent accepts metrics.
pub fn aggregation_delay(aggregates: &[Aggregate]) -> Duration {
    let delays = aggregates.iter().map(|aggregate| aggregate.interval + aggregate.wait);
    delays.max().unwrap_or_default()
}

/// Whether a Prometheus series with this `name` is, by convention, part of a counter, histogram or summary.
pub fn is_cumulative_series_name(name: &[u8]) -> bool {
    let has_quantile = name
        .split(|&byte| byte == b';')
        .any(|tag| tag.starts_with(b"quantile="));
    let has_suffix = |segment: &[u8]| {
        CUMULATIVE_SUFFIXES
            .iter()
            .any(|suffix| segment.ends_with(suffix.as_bytes()))
    };

    // A name template can put the metric name into any segment.
    has_quantile || strip_tags(name).split(|&byte| byte == b'.').any(has_suffix)
}

/// Formats the aggregate as shown in metrics, status and routes, such as `sum web.all.$2 of web.*.** every 1m`.
impl fmt::Display for Aggregate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let outputs: Vec<_> = self
            .outputs
            .iter()
            .map(|output| format!("{} {}", output.function, output.name))
            .collect();
        let patterns: Vec<_> = self.patterns.iter().map(NamePattern::as_str).collect();
        write!(f, "{} of {}", outputs.join(", "), patterns.join(", "))?;

        for exclusion in &self.unless {
            write!(f, " unless {exclusion}")?;
        }
        write!(f, " every {}", humantime::format_duration(self.interval))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::parse_agent;

    #[test]
    fn the_output_is_the_whole_name_and_gets_only_tag_rules() {
        let agent = parse_agent(
            "rules: [{ drop: all.* }, { tag: all.db, with: { dc: eu } }, { untag: '**', names: dc }], aggregates: [{ \
             match: [web.*, '*.load', 'regex+tags ;role=([^;]+)'], unless: web.test, every: 1m, outputs: { max: all.$1 } }]",
        );
        let outputs = |name: &str| agent.aggregates[0].output_series(name.as_bytes(), &agent.rules);

        for (input, output) in
            [("web.load;a=b", "all.load"), ("mq.load", "all.mq"), ("up;role=db;z=1", "all.db;dc=eu")]
        {
            assert_eq!(outputs(input), [(AggregateFunction::Max, output.into())], "{input}");
        }
        assert_eq!(outputs("web.test"), []);
        assert_eq!(outputs("other"), []);
    }

    #[test]
    fn aggregates_with_one_interval_share_the_longest_wait() {
        let entries = ["1m, wait: 5s", "60s, wait: 2m", "2m"]
            .map(|timing| format!("{{ match: a, outputs: {{ sum: b }}, every: {timing} }}"));
        let aggregates = parse_agent(&format!("aggregates: [{}]", entries.join(", "))).aggregates;

        let waits = longest_waits(&aggregates).into_iter();
        assert_eq!(
            Vec::from_iter(waits.map(|(interval, wait)| (interval.as_secs(), wait.as_secs()))),
            [(60, 120), (120, 150)]
        );
        assert_eq!(aggregation_delay(&aggregates), Duration::from_secs(270));
    }

    #[test]
    fn tags_do_not_make_a_series_cumulative() {
        assert!(is_cumulative_series_name(b"latency_bucket;le=1"));
        assert!(!is_cumulative_series_name(b"memory;kind=swap_total"));
    }
}
