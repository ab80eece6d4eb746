//! Finds the output series of each input name. Names repeat, so the patterns run only for new names.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::BuildHasher as _;
use std::time::Duration;

use foldhash::quality::RandomState;
use spool::DEFAULT_QUEUE;
use topology::model::{
    Agent, Aggregate, DEFAULT_AGGREGATE_MEMORY_BYTES, PatternPrefilter, QueueSettings, Rule, RuleAction,
    longest_waits,
};

use super::admission::SeriesId;
use super::record::{MAX_OUTPUT_NAME_BYTES, SeriesKey};
use crate::ingest::decisions::{NameDecisionCache, NameDecisions};
use crate::ingest::rules::RuleMatchCountView;

/// Stands for a series that an earlier output of the same input already feeds.
const DUPLICATE_SERIES: SeriesId = SeriesId(0);

/// Whether an input's points are also forwarded. If its outputs disagree, the most restrictive variant applies.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, strum::FromRepr)]
#[repr(u8)]
pub(super) enum InputHandling {
    Forwarded,
    ForwardedIfSkipped,
    /// The input has the name of an output, so it would overwrite the result.
    NeverForwarded,
}

/// The part of the topology that aggregation depends on.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct AggregationSettings {
    pub(crate) aggregates: Vec<Aggregate>,
    pub(super) memory_limit_bytes: u64,
    /// The wait of the buckets of each interval.
    pub(super) waits: BTreeMap<Duration, Duration>,
    /// The queues that have aggregates.
    pub(super) input_queues: BTreeSet<String>,
    tag_rules: Vec<Rule>,
    /// The queue names by index. The first is [`DEFAULT_QUEUE`], so that renaming it does not split a series.
    queues: Vec<String>,
}

/// Matches input names against the aggregates.
#[derive(Debug, Default)]
pub(super) struct AggregateMatcher {
    namer: SeriesNamer,
    /// A choice lists the matching aggregates. Its text has the [`SeriesId`] of each of their outputs, followed by the
    /// [`InputHandling`] as one byte.
    cache: NameDecisionCache,
}

/// Derives series keys and IDs.
#[derive(Debug, Default)]
struct SeriesNamer {
    settings: AggregationSettings,
    /// Finds the aggregates that a name may match.
    prefilter: PatternPrefilter,
    /// It is random, so that senders cannot craft ID collisions.
    hash_key: RandomState,
}

/// The result of [`AggregateMatcher::match_names`].
pub(super) struct MatchedNames<'m> {
    namer: &'m SeriesNamer,
    queue: usize,
    decisions: NameDecisions<'m>,
}

/// An input series that at least one aggregate matches.
pub(super) struct MatchedInput<'m> {
    pub(super) name: &'m [u8],
    namer: &'m SeriesNamer,
    queue: usize,
    aggregate_indexes: &'m [usize],
    cached_text: &'m [u8],
}

/// An output series that an input feeds.
pub(super) struct MatchedOutput<'m> {
    pub(super) aggregate: &'m Aggregate,
    pub(super) series: SeriesId,
    /// The position in the aggregate's outputs.
    index: usize,
}

impl AggregationSettings {
    /// The settings that the topology implies for `agent`.
    pub fn new(agent: &Agent, queues: &[QueueSettings]) -> Self {
        if agent.aggregates.is_empty() {
            return Self::default();
        }

        let mut queue_names = vec![DEFAULT_QUEUE.to_owned()];
        queue_names.extend(queues.iter().skip(1).map(|queue| queue.name.clone()));
        let tag_rules = agent
            .rules
            .iter()
            .filter(|rule| matches!(rule.action, RuleAction::Tag(_)));

        let input_queues = agent
            .aggregates
            .iter()
            .map(|aggregate| aggregate.queue.as_deref().unwrap_or(DEFAULT_QUEUE).to_owned());

        Self {
            aggregates: agent.aggregates.clone(),
            waits: longest_waits(&agent.aggregates),
            input_queues: input_queues.collect(),
            memory_limit_bytes: agent.aggregate_memory_bytes.unwrap_or(DEFAULT_AGGREGATE_MEMORY_BYTES),
            tag_rules: tag_rules.cloned().collect(),
            queues: queue_names,
        }
    }
}

impl AggregateMatcher {
    pub(super) fn settings(&self) -> &AggregationSettings {
        &self.namer.settings
    }

    /// Switches to `settings`. Series keep their IDs.
    pub(super) fn reconfigure(&mut self, settings: AggregationSettings) {
        self.namer.prefilter =
            PatternPrefilter::new(settings.aggregates.iter().map(|aggregate| &aggregate.patterns[..]));
        self.namer.settings = settings;
        self.cache = NameDecisionCache::default();
    }

    pub(super) fn series_id(&self, key: &[u8]) -> SeriesId {
        self.namer.series_id(key)
    }

    /// Matches the `names` in `queue`, each of which has this many `points`.
    pub(super) fn match_names<'n>(
        &mut self,
        queue: usize,
        names: impl Iterator<Item = &'n [u8]> + Clone,
        points: u64,
    ) -> MatchedNames<'_> {
        let namer = &self.namer;
        let decisions = self
            .cache
            .decide_and_count(queue, names, points, |name, text| namer.match_name(queue, name, text));
        MatchedNames { namer, queue, decisions }
    }

    pub(super) fn match_counts(&self) -> Vec<RuleMatchCountView> {
        let counts = self.cache.metric_counts_by_index();

        let mut views = Vec::new();
        for (index, aggregate) in self.settings().aggregates.iter().enumerate() {
            views.push(RuleMatchCountView {
                rule: aggregate.to_string(),
                action: "aggregate".to_owned(),
                metrics: counts.get(&index).copied().unwrap_or(0),
            });
        }
        views
    }
}

impl SeriesNamer {
    fn series_id(&self, key: &[u8]) -> SeriesId {
        SeriesId(self.hash_key.hash_one(key))
    }

    /// Returns the indexes of the aggregates that match `name`, and appends the `text` to cache.
    fn match_name(&self, queue: usize, name: &[u8], text: &mut Vec<u8>) -> Vec<usize> {
        let queue = &self.settings.queues[queue];
        let mut aggregate_indexes = Vec::new();
        let mut fed_series = Vec::new();
        let mut handling = InputHandling::Forwarded;

        for index in self.prefilter.candidates(name) {
            let aggregate = &self.settings.aggregates[index];
            if aggregate.queue.as_deref().unwrap_or(DEFAULT_QUEUE) != queue {
                continue;
            }

            let outputs = aggregate.output_series(name, &self.settings.tag_rules);
            if !outputs.is_empty() {
                aggregate_indexes.push(index);
            }

            for (function, output_name) in outputs {
                if output_name == name {
                    handling = InputHandling::NeverForwarded;
                } else if !aggregate.keeps_inputs {
                    handling = handling.max(InputHandling::ForwardedIfSkipped);
                }

                let key = SeriesKey {
                    function,
                    timestamp: aggregate.timestamp,
                    queue,
                    name: &output_name,
                };
                let mut series = self.series_id(&key.encode());
                if fed_series.contains(&(series, aggregate.interval)) {
                    series = DUPLICATE_SERIES;
                }
                fed_series.push((series, aggregate.interval));
                text.extend_from_slice(&series.0.to_ne_bytes());
            }
        }

        if !aggregate_indexes.is_empty() {
            text.push(handling as u8);
        }
        aggregate_indexes
    }
}

impl MatchedNames<'_> {
    /// Returns the input at `index`, which has this `name`, unless no aggregate matches it.
    pub(super) fn get<'a>(&'a self, index: usize, name: &'a [u8]) -> Option<MatchedInput<'a>> {
        let decision = self.decisions.get(index);
        if decision.indexes.is_empty() {
            return None;
        }

        Some(MatchedInput {
            name,
            namer: self.namer,
            queue: self.queue,
            aggregate_indexes: decision.indexes,
            cached_text: decision.text,
        })
    }
}

impl MatchedInput<'_> {
    pub(super) fn handling(&self) -> InputHandling {
        let stored_handling = self.cached_text.last().copied().and_then(InputHandling::from_repr);
        stored_handling.unwrap_or(InputHandling::Forwarded)
    }

    /// Each series that the input feeds, once.
    pub(super) fn outputs(&self) -> impl Iterator<Item = MatchedOutput<'_>> {
        let aggregates = self
            .aggregate_indexes
            .iter()
            .map(|&index| &self.namer.settings.aggregates[index]);
        let positions = aggregates
            .flat_map(|aggregate| (0..aggregate.outputs.len()).map(move |index| (aggregate, index)));
        let (ids, _handling) = self.cached_text.as_chunks();

        positions
            .zip(ids)
            .map(|((aggregate, index), &id)| MatchedOutput {
                aggregate,
                series: SeriesId(u64::from_ne_bytes(id)),
                index,
            })
            .filter(|output| output.series != DUPLICATE_SERIES)
    }

    /// Runs the pattern again to get the encoded key of `output`. Returns `None` if its name is invalid.
    pub(super) fn build_series_key(&self, output: &MatchedOutput<'_>) -> Option<Vec<u8>> {
        let AggregationSettings { tag_rules, queues, .. } = &self.namer.settings;
        let (function, name) = output
            .aggregate
            .output_series(self.name, tag_rules)
            .into_iter()
            .nth(output.index)?;
        if name.is_empty() || name.starts_with(b";") || name.len() > MAX_OUTPUT_NAME_BYTES {
            return None;
        }

        let key = SeriesKey {
            function,
            timestamp: output.aggregate.timestamp,
            queue: &queues[self.queue],
            name: &name,
        };
        Some(key.encode())
    }
}
