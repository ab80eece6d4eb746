//! Parses the `aggregates` of an agent.

use std::time::Duration;

use strum::VariantArray as _;

use super::quantities::{format_duration, parse_aggregate_interval, parse_aggregate_wait};
use super::queues::read_declared_queue_name;
use super::rules::{
    PATTERNS, check_group_count, parse_rename_template, read_capturing_patterns, read_patterns,
    reject_regex_like_globs,
};
use super::section::{ConfigKeySpec, ConfigSection, ConfigValueType, TEXT_OR_LIST, UnknownKeyAdvice};
use super::value::{
    ConfigCheckResult, ConfigParseResult, ConfigValue, collect_all_results, invalid_text_error,
};
use crate::model::{
    Aggregate, AggregateFunction, AggregateOutput, NamePattern, QueueSettings, RenameTemplate,
    ResultTimestamp, default_aggregate_wait,
};
use crate::yaml::YamlNode;

pub(super) const AGGREGATES: ConfigKeySpec = ConfigKeySpec::new(
    "aggregates",
    ConfigValueType::List(&ConfigValueType::Map(KEYS)),
    "Combines the series that producers send to this agent, after `rules`.",
);

const KEYS: &[ConfigKeySpec] = &[
    ConfigKeySpec::required("match", PATTERNS, "The input series, such as web.*.requests."),
    ConfigKeySpec::new("unless", PATTERNS, "The aggregate does not apply to these names."),
    ConfigKeySpec::new(
        "queue",
        ConfigValueType::Text,
        "The queue of the inputs and the results. Default: the mesh's `queue`.",
    ),
    ConfigKeySpec::required("every", ConfigValueType::Text, "The length of a bucket, such as 1m."),
    ConfigKeySpec::new(
        "wait",
        ConfigValueType::Text,
        "How long a bucket accepts points after its end. Default: 30s more than `every`, up to 5m30s.",
    ),
    ConfigKeySpec::required(
        "outputs",
        ConfigValueType::Map(FUNCTION_KEYS),
        "The output name for each function. $1 to $9 refer to the wildcards or capture groups in `match`.",
    ),
    ConfigKeySpec::new(
        "timestamp",
        ConfigValueType::Choice(&TIMESTAMPS),
        "The timestamp of a result within its bucket. Default: `start`.",
    ),
    ConfigKeySpec::new("keep_inputs", ConfigValueType::Flag, "Also forward the input series. Default: true."),
];

const FUNCTION_KEYS: &[ConfigKeySpec] = &[
    ConfigKeySpec::new("sum", TEXT_OR_LIST, "The sum of the values."),
    ConfigKeySpec::new("count", TEXT_OR_LIST, "The number of points."),
    ConfigKeySpec::new("min", TEXT_OR_LIST, "The lowest value."),
    ConfigKeySpec::new("max", TEXT_OR_LIST, "The highest value."),
    ConfigKeySpec::new("avg", TEXT_OR_LIST, "The arithmetic mean."),
    ConfigKeySpec::new("range", TEXT_OR_LIST, "The highest minus the lowest value."),
    ConfigKeySpec::new("stddev", TEXT_OR_LIST, "The population standard deviation."),
    ConfigKeySpec::new("variance", TEXT_OR_LIST, "The population variance."),
    ConfigKeySpec::new("last", TEXT_OR_LIST, "The value that was accepted last."),
];

const TIMESTAMPS: [(&str, ResultTimestamp); 3] =
    [("start", ResultTimestamp::Start), ("middle", ResultTimestamp::Middle), ("end", ResultTimestamp::End)];

/// Bounds the number of buckets that are open at a time.
const MAX_WAIT_INTERVALS: u32 = 600;
/// Bounds the memory of the compiled patterns.
const MAX_PATTERNS: usize = 10_000;
/// Each output stores its own copy of a point.
const MAX_OUTPUTS: usize = 100;

const OUTPUTS_FIX: &str = "name the result of each function, such as { sum: web.all.requests }";

pub(super) fn read_aggregates(
    value: &ConfigValue<'_>,
    queues: &[QueueSettings],
) -> ConfigCheckResult<Vec<Aggregate>> {
    let items = match value.node() {
        YamlNode::List(list) if list.is_empty() => Vec::new(),
        _ => value.read_non_empty_list("use a list in which each item has `match`, `every` and `outputs`")?,
    };
    let aggregates = collect_all_results(items.iter().map(|item| read_aggregate(item, queues)))?;

    let pattern_count: usize = aggregates.iter().map(|aggregate| aggregate.patterns.len()).sum();
    if pattern_count > MAX_PATTERNS {
        return Err(value.report_error(
            format!("has more than {MAX_PATTERNS} patterns"),
            "combine them with `*` or `**`",
        ));
    }
    Ok(aggregates)
}

fn read_aggregate(value: &ConfigValue<'_>, queues: &[QueueSettings]) -> ConfigCheckResult<Aggregate> {
    let section = ConfigSection::parse_with_advice(value, KEYS, advise_on_aggregate_key)?;

    let unless = section.read_if_valid("unless", read_patterns).unwrap_or_default();
    let timestamp = section
        .read_if_valid("timestamp", |value| value.read_choice(&TIMESTAMPS))
        .unwrap_or_default();
    let keeps_inputs = section
        .read_if_valid("keep_inputs", ConfigValue::read_bool)
        .unwrap_or(true);
    let queue = section
        .read_if_valid("queue", |value| read_declared_queue_name(value, queues))
        .filter(|name| {
            queues
                .first()
                .is_some_and(|default_queue| default_queue.name != *name)
        });
    let timing = read_interval_and_wait(&section);

    let patterns = section.read_required("match", "select the inputs, such as web.*.requests", |value| {
        let patterns = read_capturing_patterns(value)?;
        reject_regex_like_globs(value, &patterns)?;
        Ok(patterns)
    })?;
    let outputs = section.read_required("outputs", OUTPUTS_FIX, |value| read_outputs(value, &patterns))?;

    let (interval, wait) = timing?;
    Ok(Aggregate {
        patterns,
        unless,
        queue,
        interval,
        wait,
        outputs,
        timestamp,
        keeps_inputs,
    })
}

fn read_interval_and_wait(section: &ConfigSection<'_>) -> ConfigCheckResult<(Duration, Duration)> {
    let wait = section.read_if_valid("wait", |value| value.parse(parse_aggregate_wait));
    let interval = section.read_required("every", "specify the length of a bucket, such as 1m", |value| {
        value.parse(parse_aggregate_interval)
    })?;

    let wait = wait.unwrap_or(default_aggregate_wait(interval));

    let max_wait = interval * MAX_WAIT_INTERVALS;
    if wait > max_wait {
        let message = format!("would keep more than {MAX_WAIT_INTERVALS} buckets open");
        let fix = format!("use at most {}, or raise `every`", format_duration(max_wait));
        return Err(section.report_key_error("wait", message, fix));
    }
    Ok((interval, wait))
}

fn read_outputs(
    value: &ConfigValue<'_>,
    patterns: &[NamePattern],
) -> ConfigCheckResult<Vec<AggregateOutput>> {
    if value.read_map(OUTPUTS_FIX)?.is_empty() {
        return Err(value.report_error("is empty", OUTPUTS_FIX));
    }
    let section = ConfigSection::parse_with_advice(value, FUNCTION_KEYS, advise_on_function_key)?;

    let mut outputs: Vec<AggregateOutput> = Vec::new();
    for &function in AggregateFunction::VARIANTS {
        let Some(names) = section.get(&function.to_string()) else {
            continue;
        };
        for item in names.one_or_more_items(OUTPUTS_FIX)? {
            let name = item.parse(|text| parse_output_name(text, patterns))?;
            if let Some(other) = outputs.iter().find(|output| output.name == name) {
                let message = format!("would overwrite the result of `{}`", other.function);
                return Err(item.report_error(message, "give each output its own name"));
            }
            if outputs.len() == MAX_OUTPUTS {
                return Err(
                    value.report_error(format!("has more than {MAX_OUTPUTS} names"), "remove some of them")
                );
            }
            outputs.push(AggregateOutput { function, name });
        }
    }
    Ok(outputs)
}

/// Parses a name that all `patterns` share. There is at least one pattern.
fn parse_output_name(text: &str, patterns: &[NamePattern]) -> ConfigParseResult<RenameTemplate> {
    if text.starts_with(';') {
        return invalid_text_error(text, "consists only of tags", "start with a metric name");
    }
    if text.split(';').skip(1).any(|tag| !tag.contains(['=', '$'])) {
        return invalid_text_error(text, "has a tag without a value", "write each tag as ;name=value");
    }
    if text.contains('<') && text.contains('>') {
        return invalid_text_error(
            text,
            "uses the syntax of carbon-aggregator",
            "use $1 for the first wildcard or group",
        );
    }

    let template = parse_rename_template(text, &patterns[0], 1)?;
    check_group_count(&template)?;
    for pattern in &patterns[1..] {
        if parse_rename_template(text, pattern, 1)? != template {
            let message = "refers to a named group whose position differs between the patterns";
            return invalid_text_error(text, message, "use a separate aggregate for each pattern");
        }
    }
    Ok(template)
}

/// Recognizes the settings of other aggregators.
fn advise_on_aggregate_key(key: &str) -> Option<UnknownKeyAdvice> {
    if matches!(key, "function" | "functions" | "compute")
        || FUNCTION_KEYS.iter().any(|function| function.name == key)
    {
        return Some(UnknownKeyAdvice::Error {
            message: "a function belongs in `outputs`",
            fix: OUTPUTS_FIX,
        });
    }

    match key {
        "interval" | "frequency" | "period" => Some(UnknownKeyAdvice::Synonym("every")),
        "expire" | "expire_after" => Some(UnknownKeyAdvice::Error {
            message: "is a setting of carbon-c-relay",
            fix: "use `wait`, which counts from the end of a bucket instead of its start",
        }),
        _ => None,
    }
}

/// Recognizes the functions of other aggregators.
fn advise_on_function_key(key: &str) -> Option<UnknownKeyAdvice> {
    let key_without_number = key.trim_end_matches(|char: char| char.is_ascii_digit() || "._".contains(char));

    match key_without_number {
        "average" | "mean" => Some(UnknownKeyAdvice::Synonym("avg")),
        "stdev" | "std" => Some(UnknownKeyAdvice::Synonym("stddev")),
        "minimum" => Some(UnknownKeyAdvice::Synonym("min")),
        "maximum" => Some(UnknownKeyAdvice::Synonym("max")),
        "delta" | "derive" | "rate" | "increase" => Some(UnknownKeyAdvice::Error {
            message: "is not a supported function",
            fix: "use `range` for the highest minus the lowest value, or compute changes over time in the query",
        }),
        "median" | "p" | "percentile" | "percentiles" | "quantile" | "quantiles" => {
            Some(UnknownKeyAdvice::Error {
                message: "medians and percentiles are not supported, because they need every value of a bucket",
                fix: "use `avg` or `max`, or keep the inputs and compute the percentile in the query",
            })
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests;
