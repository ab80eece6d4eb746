//! Explains changes to the aggregates of an agent. A reload applies all of them.

use humantime::format_duration;

use super::change::NodeChangeRecorder;
use super::change::TopologyChangeEffect::{Filter, Note, Orphan};
use crate::dead_rules::is_proven_superset;
use crate::model::{
    Agent, Aggregate, DEFAULT_AGGREGATE_MEMORY_BYTES, NamePattern, aggregation_delay, longest_waits,
};
use crate::text::format_size;

pub(super) fn report_aggregate_changes(effects: &mut NodeChangeRecorder<'_>, old: &Agent, new: &Agent) {
    if old.aggregates != new.aggregates {
        report_output_changes(effects, &old.aggregates, &new.aggregates);
        report_input_changes(effects, &old.aggregates, &new.aggregates);
        report_wait_changes(effects, &old.aggregates, &new.aggregates);
    }

    let old_bytes = old.aggregate_memory_bytes.unwrap_or(DEFAULT_AGGREGATE_MEMORY_BYTES);
    let new_bytes = new.aggregate_memory_bytes.unwrap_or(DEFAULT_AGGREGATE_MEMORY_BYTES);
    if old_bytes != new_bytes && !new.aggregates.is_empty() {
        effects.add(Note, format!(
            "its aggregates may use {} of memory instead of {}; beyond that, they skip the points of new output series",
            format_size(new_bytes),
            format_size(old_bytes)
        ));
    }
}

/// Reports the open buckets of an agent that is removed. They remain even if its backlog is empty.
pub(super) fn report_orphaned_buckets(effects: &mut NodeChangeRecorder<'_>, agent: &Agent) {
    if !agent.aggregates.is_empty() {
        let delay = format_duration(aggregation_delay(&agent.aggregates));
        effects.add(Orphan, format!("the open buckets of its aggregates get no results; run `packetboat drain` first, which waits about {delay} for them"));
    }
}

fn report_output_changes(effects: &mut NodeChangeRecorder<'_>, old: &[Aggregate], new: &[Aggregate]) {
    let mut removed: Vec<_> = old.iter().filter(|aggregate| !new.contains(aggregate)).collect();

    for aggregate in new.iter().filter(|aggregate| !old.contains(aggregate)) {
        // Aggregates have no names, so a shared output identifies the previous version.
        let previous_index = removed.iter().position(|previous| {
            previous
                .outputs
                .iter()
                .any(|output| aggregate.outputs.contains(output))
        });
        match previous_index {
            Some(index) => report_edited_aggregate(effects, removed.remove(index), aggregate),
            None => {
                effects.add(Note, format!("has the new aggregate `{aggregate}`; its first bucket is partial"))
            }
        }
    }

    for aggregate in removed {
        effects.add(Note, format!("no longer has the aggregate `{aggregate}`; its last bucket is partial"));
    }
}

fn report_edited_aggregate(effects: &mut NodeChangeRecorder<'_>, old: &Aggregate, new: &Aggregate) {
    let mut consequences = Vec::new();
    if old.interval != new.interval {
        consequences.push("the last old and the first new bucket are partial and may overwrite a result, and the database's resolution must suit the new `every`");
    } else if old.patterns != new.patterns || old.unless != new.unless {
        consequences.push("its open buckets mix the old and the new inputs");
    }
    if old.queue != new.queue {
        consequences.push("it moves to another queue, with a partial bucket in each");
    }
    if old.outputs != new.outputs {
        consequences.push("added outputs start and removed outputs end with a partial bucket");
    }
    if !consequences.is_empty() {
        effects.add(Note, format!("changes the aggregate `{old}` to `{new}`; {}", consequences.join("; ")));
    }

    if old.timestamp != new.timestamp {
        effects.add(Note, format!(
            "the results of `{new}` move from the {} to the {} of their bucket; those around the reload may be partial or overwritten",
            old.timestamp, new.timestamp
        ));
    }
}

fn report_input_changes(effects: &mut NodeChangeRecorder<'_>, old: &[Aggregate], new: &[Aggregate]) {
    for pattern in patterns_replaced_only_by(new, old) {
        effects.add(
            Filter,
            format!("stops forwarding inputs that match `{pattern}`, and sends only their aggregates"),
        );
    }
    for pattern in patterns_replaced_only_by(old, new) {
        effects.add(
            Note,
            format!("resumes forwarding inputs that match `{pattern}`, so the database may get more series"),
        );
    }
}

/// Returns the patterns whose inputs `aggregates` do not forward, unless the same is proven for `others`.
fn patterns_replaced_only_by<'a>(aggregates: &'a [Aggregate], others: &[Aggregate]) -> Vec<&'a NamePattern> {
    let other_patterns = replaced_patterns(others);

    let mut patterns = Vec::new();
    for (aggregate, pattern) in replaced_patterns(aggregates) {
        let is_replaced_by_others = other_patterns.iter().any(|(other, other_pattern)| {
            other.queue == aggregate.queue
                && covers(other_pattern, pattern)
                && other
                    .unless
                    .iter()
                    .all(|exclusion| aggregate.unless.contains(exclusion))
        });
        if !is_replaced_by_others && !patterns.contains(&pattern) {
            patterns.push(pattern);
        }
    }
    patterns
}

/// Returns the patterns whose inputs are not forwarded, each with its aggregate.
fn replaced_patterns(aggregates: &[Aggregate]) -> Vec<(&Aggregate, &NamePattern)> {
    let mut patterns = Vec::new();
    for aggregate in aggregates {
        for pattern in &aggregate.patterns {
            if !aggregate.keeps_inputs || has_output_named_like_input(aggregate, pattern) {
                patterns.push((aggregate, pattern));
            }
        }
    }
    patterns
}

fn has_output_named_like_input(aggregate: &Aggregate, pattern: &NamePattern) -> bool {
    let input = pattern.example_name().into_bytes();
    aggregate
        .output_series(&input, &[])
        .iter()
        .any(|(_, name)| *name == input)
}

fn covers(wide: &NamePattern, narrow: &NamePattern) -> bool {
    // A proof is expensive, so try a counterexample first.
    wide == narrow || (wide.matches(narrow.example_name()) && is_proven_superset(wide, narrow))
}

fn report_wait_changes(effects: &mut NodeChangeRecorder<'_>, old: &[Aggregate], new: &[Aggregate]) {
    let old_waits = longest_waits(old);
    for (interval, new_wait) in longest_waits(new) {
        if let Some(&old_wait) = old_waits.get(&interval)
            && old_wait != new_wait
        {
            effects.add(
                Note,
                format!(
                    "writes its {} buckets {} after their end instead of {}, and skips later points",
                    format_duration(interval),
                    format_duration(new_wait),
                    format_duration(old_wait)
                ),
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::plan::plan_changes;
    use crate::{Mesh, Topology};

    const SUM: &str = "{ match: w.*, every: 1m, outputs: { sum: all }, keep_inputs: false }";

    fn mesh(agent: &str, aggregates: &str) -> Mesh {
        Topology::parse(&format!("mesh: m\nagents: {{ {agent}: {{ aggregates: [{aggregates}] }} }}")).unwrap()
    }

    /// Checks that the plan consists of lines that contain the `expected` texts, and of a reload.
    #[track_caller]
    fn check(old: &str, new: &str, expected: &[&str]) {
        let changes = plan_changes(&mesh("a", old), &mesh("a", new));
        let mut lines: Vec<_> = changes
            .iter()
            .map(|change| format!("{} {}", change.effect, change.description))
            .collect();

        assert_eq!(lines.pop().unwrap(), "reload systemctl reload packetboat@a");
        assert_eq!(lines.len(), expected.len(), "{lines:?}");
        for (line, text) in lines.iter().zip(expected) {
            assert!(line.contains(text), "{lines:?}");
        }
    }

    #[test]
    fn added_and_removed_aggregates_have_a_partial_bucket() {
        check("", SUM, &["filter stops forwarding inputs that match `w.*`", "first bucket is partial"]);
        check(SUM, "", &["last bucket is partial", "resumes forwarding"]);

        let slow = "{ match: v.*, every: 1m, wait: 5m, outputs: { max: top } }";
        let both = format!("{SUM}, {slow}");
        check(SUM, &both, &["new aggregate", "1m buckets 5m after their end instead of 1m 30s"]);
        check(&both, slow, &["last bucket is partial", "resumes forwarding"]);
        check(&both, &format!("{slow}, {SUM}"), &[]);
    }

    #[test]
    fn an_edit_is_a_filter_only_if_fewer_inputs_are_forwarded() {
        let kept = SUM.replace("false", "true");

        check(&kept, SUM, &["filter"]);
        check(&kept, &kept.replace("all", "[all, $0]"), &["filter", "added outputs"]);
        check(SUM, &SUM.replace("w.*", "w.**"), &["filter", "mix"]);
        check(&SUM.replace("w.*", "w.*, unless: '*.a'"), SUM, &["filter", "mix"]);
        check(SUM, &SUM.replace("w.*", "w.a*"), &["mix", "resumes forwarding"]);
        check(SUM, &SUM.replace("1m", "5m"), &["resolution"]);
    }

    #[test]
    fn a_removed_agent_must_drain_its_open_buckets() {
        let changes = plan_changes(&mesh("a", SUM), &mesh("b", SUM));
        assert!(
            changes
                .iter()
                .any(|change| change.description.contains("waits about 2m 30s")),
            "{changes:?}"
        );
    }
}
