//! Finds aggregates that write the same series to the same database.
//!
//! 1. A sample input for each pattern is aggregated and traced. This gives the *shape* of the names that are stored.
//! 2. Where two shapes overlap, a common name is turned back into an input for each aggregate.
//! 3. These inputs are aggregated and traced again. Only results that really meet are reported.
//!
//! A collision can be missed if it exists only on a route that the sample input does not take.

use std::collections::{BTreeSet, HashMap, HashSet};

use super::name_shape::NameShape;
use super::sample_input::SampleInput;
use crate::TopologyDiagnostic;
use crate::groups::group_by_key;
use crate::model::{Agent, Aggregate, AggregateFunction, Mesh, NamePattern};
use crate::names::escape_for_message;
use crate::route::{RouteTracer, StoredSeries};

/// Comparing different shapes is quadratic, so it stops after this many comparisons. Equal shapes are always checked.
const MAX_COMPARISONS: usize = 20_000_000;
/// A search for a common name, or a trace, takes about as long as this many comparisons.
const SEARCH_COST: usize = 200;
/// The number of agents that a warning names.
const MAX_LISTED_AGENTS: usize = 3;

/// One output of an aggregate.
#[derive(Clone, Copy)]
struct SeriesWriter<'m> {
    agent: &'m Agent,
    aggregate: &'m Aggregate,
    output_index: usize,
}

/// A writer, and the input for which its results have a certain shape.
struct ShapeSource<'m> {
    writer: SeriesWriter<'m>,
    input: &'m SampleInput,
    /// The placeholder in `input` for each wildcard of the shape.
    placeholder_indices: Vec<usize>,
}

/// Traces results to the series that they are stored in.
struct ResultTracer<'m> {
    mesh: &'m Mesh,
    routes: RouteTracer<'m>,
}

/// The writers of each series that was tried.
type WritersBySeries<'m> = Vec<(StoredSeries<'m>, Vec<SeriesWriter<'m>>)>;

pub(super) fn collision_warnings(mesh: &Mesh) -> Vec<TopologyDiagnostic> {
    let aggregates = clone_aggregates_with_shared_patterns(mesh);
    let mut inputs_by_pattern = HashMap::new();
    for pattern in aggregates.iter().flat_map(|(_, aggregate)| &aggregate.patterns) {
        inputs_by_pattern
            .entry(pattern.as_str())
            .or_insert_with(|| SampleInput::list_for_pattern(pattern));
    }

    let tracer = ResultTracer { mesh, routes: RouteTracer::new(mesh) };
    let mut sources = Vec::new();
    for (agent, aggregate) in &aggregates {
        for output_index in 0..aggregate.outputs.len() {
            let inputs = aggregate
                .patterns
                .iter()
                .flat_map(|pattern| &inputs_by_pattern[pattern.as_str()]);
            sources.extend(tracer.find_shapes(SeriesWriter { agent, aggregate, output_index }, inputs));
        }
    }

    let writers = tracer.trace_overlaps(group_by_key(sources));
    let mut warnings = warnings_between_agents(&writers);
    warnings.extend(warnings_within_agents(&writers));
    warnings
}

/// Returns all aggregates. Equal patterns are clones of one pattern, so that each regular expression is compiled once.
fn clone_aggregates_with_shared_patterns(mesh: &Mesh) -> Vec<(&Agent, Aggregate)> {
    let mut shared_patterns: HashMap<String, NamePattern> = HashMap::new();
    let mut aggregates = Vec::new();
    for agent in &mesh.agents {
        for mut aggregate in agent.aggregates.iter().cloned() {
            for pattern in aggregate.patterns.iter_mut().chain(&mut aggregate.unless) {
                let shared_pattern = shared_patterns
                    .entry(pattern.to_string())
                    .or_insert_with(|| pattern.clone());
                pattern.clone_from(shared_pattern);
            }
            aggregates.push((agent, aggregate));
        }
    }
    aggregates
}

impl SeriesWriter<'_> {
    fn function(&self) -> AggregateFunction {
        self.aggregate.outputs[self.output_index].function
    }

    /// Returns the setting that keeps two writers of one agent from contributing to one result.
    fn conflicting_setting(&self, other: &Self) -> Option<&'static str> {
        if self.function() != other.function() {
            Some("function")
        } else if self.aggregate.interval != other.aggregate.interval {
            Some("`every`")
        } else if self.aggregate.timestamp != other.aggregate.timestamp {
            Some("`timestamp`")
        } else if self.aggregate.queue != other.aggregate.queue {
            Some("`queue`")
        } else {
            None
        }
    }

    fn describe_output(&self) -> String {
        escape_for_message(&format!(
            "{}: {}",
            self.function(),
            self.aggregate.outputs[self.output_index].name
        ))
    }
}

impl<'m> ResultTracer<'m> {
    /// Returns the distinct shapes of the names that `writer` stores for `inputs`.
    fn find_shapes(
        &self,
        writer: SeriesWriter<'m>,
        inputs: impl Iterator<Item = &'m SampleInput>,
    ) -> Vec<(NameShape, ShapeSource<'m>)> {
        let mut shapes = Vec::new();
        let mut seen_names = HashSet::new();
        for input in inputs {
            for series in self.trace_input(writer, &input.name) {
                if seen_names.insert(series.name.clone()) {
                    let (shape, placeholder_indices) = NameShape::parse(&series.name, &input.placeholders);
                    shapes.push((shape, ShapeSource { writer, input, placeholder_indices }));
                }
            }
        }
        shapes
    }

    /// Traces one name for each shape with several sources, and for each pair of overlapping shapes.
    fn trace_overlaps(&self, mut shapes: Vec<(NameShape, Vec<ShapeSource<'m>>)>) -> WritersBySeries<'m> {
        let mut writes = Vec::new();
        let mut trace_sources = |sources: &[ShapeSource<'m>], values: &[String]| {
            for source in sources {
                let input = source.input.fill_placeholders(&source.placeholder_indices, values);
                for series in self.trace_input(source.writer, &input) {
                    writes.push((series, source.writer));
                }
            }
        };

        for (shape, sources) in &shapes {
            if sources.len() > 1
                && let Some([values, _]) = shape.find_common_name(shape)
            {
                trace_sources(sources, &values);
            }
        }

        // Sorting puts the shapes with a compatible prefix next to each other.
        shapes.sort_by(|(left, _), (right, _)| left.cmp(right));
        let mut comparisons = 0;
        for (index, (shape, sources)) in shapes.iter().enumerate() {
            for (other_shape, other_sources) in &shapes[index + 1..] {
                comparisons += 1;
                if comparisons > MAX_COMPARISONS || !shape.has_compatible_prefix(other_shape) {
                    break;
                }
                if !shape.has_compatible_suffix(other_shape) {
                    continue;
                }

                comparisons += SEARCH_COST;
                if let Some([values, other_values]) = shape.find_common_name(other_shape) {
                    comparisons += SEARCH_COST * (sources.len() + other_sources.len());
                    trace_sources(sources, &values);
                    trace_sources(other_sources, &other_values);
                }
            }
        }
        group_by_key(writes)
    }

    /// Returns the series in which `writer` stores its result for `input`.
    fn trace_input(&self, writer: SeriesWriter<'m>, input: &str) -> Vec<StoredSeries<'m>> {
        let results = writer.aggregate.output_series(input.as_bytes(), &writer.agent.rules);
        let Some((_, result_name)) = results.get(writer.output_index) else {
            return Vec::new();
        };
        let result_name = String::from_utf8_lossy(result_name);

        let queue = writer.aggregate.queue.as_ref().unwrap_or(&self.mesh.queue);
        let route = self.routes.trace_result(&writer.agent.name, queue, &result_name);

        self.routes.stored_series(route)
    }
}

/// Returns one warning for each group of agents that are connected by collisions.
fn warnings_between_agents(writers_by_series: &WritersBySeries<'_>) -> Vec<TopologyDiagnostic> {
    let mut groups: Vec<(BTreeSet<&str>, &StoredSeries<'_>)> = Vec::new();
    for (series, writers) in writers_by_series {
        let mut agents: BTreeSet<_> = writers.iter().map(|writer| &*writer.agent.name).collect();
        if agents.len() < 2 || groups.iter().any(|(group, _)| group.is_superset(&agents)) {
            continue;
        }

        for (group, _) in &mut groups {
            if !group.is_disjoint(&agents) {
                agents.append(group);
            }
        }
        groups.retain(|(group, _)| !group.is_empty());
        groups.push((agents, series));
    }

    let mut warnings = Vec::new();
    for (agents, series) in groups {
        let names: Vec<_> = agents.iter().copied().take(MAX_LISTED_AGENTS).collect();
        let mut list = format!("`{}`", names.join("`, `"));
        if agents.len() > names.len() {
            list += &format!(" and {} more", agents.len() - names.len());
        }

        let message = format!(
            "the agents {list} can write the same series, such as `{}` to {}, and would overwrite each other's results",
            escape_for_message(&series.name),
            series.destination
        );
        let fix = "make sure that the output names differ by site, and add up the results in the query";
        warnings.push(TopologyDiagnostic::for_key(format!("agents.{}.aggregates", names[0]), message, fix));
    }
    warnings
}

/// Returns one warning for each pair of conflicting outputs. Agents that share the pair also share the warning.
fn warnings_within_agents(writers_by_series: &WritersBySeries<'_>) -> Vec<TopologyDiagnostic> {
    let mut warnings = Vec::new();
    let mut reported_pairs = HashSet::new();

    for (series, writers) in writers_by_series {
        let mut first_writers = HashMap::new();
        for writer in writers {
            let first_writer = *first_writers.entry(&writer.agent.name).or_insert(writer);
            let Some(setting) = first_writer.conflicting_setting(writer) else {
                continue;
            };

            let outputs = format!("`{}` and `{}`", first_writer.describe_output(), writer.describe_output());
            if !reported_pairs.insert(outputs.clone()) {
                continue;
            }

            let message = format!(
                "{outputs} can both write `{}` with a different {setting}, and would overwrite each other's results",
                escape_for_message(&series.name)
            );
            let path = format!("agents.{}.aggregates", writer.agent.name);
            warnings.push(TopologyDiagnostic::for_key(path, message, "give each output its own name"));
        }
    }
    warnings
}
