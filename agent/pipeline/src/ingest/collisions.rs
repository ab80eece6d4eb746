//! Detects series that rules merge, so that they overwrite each other in the database. Does no I/O.
//!
//! Two input series collide if a list of rules gives them the same name, and the time ranges of their samples overlap.
//! A series that succeeds another, such as a replaced pod after `untag`, is therefore no collision.
//!
//! To bound its memory and CPU, a busy node checks only the output series with certain hashes. It moves on to other
//! hashes after each period without a collision. Finding one collision among a million series can thus take hours.
//!
//! It cannot see a collision with a series that passes through another node, or between lines and remote write data.

pub(super) mod requests;

use std::hash::BuildHasher as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use foldhash::quality::RandomState;
use forwarder::SteadyTime;
use forwarder::remote_write::{TARGET_INFO, series_name_from_labels};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use topology::exporter_label::to_graphite_name;
use topology::model::{Rule, apply_rules_uncompiled};
use topology::text::truncate;

/// Series are compared within one period. A collision is reported until the end of the next one.
const PERIOD: Duration = Duration::from_secs(10 * 60);
/// The checked share of the series is halved at this number of series, which take 3 MiB.
const MAX_TRACKED_SERIES: usize = 50_000;
/// The checked share is also halved after this number of samples.
const MAX_CHECKED_SAMPLES: usize = 500_000;
const MAX_EXAMPLE_CHARS: usize = 200;

/// A list of rules that can merge series.
#[derive(Debug, Clone)]
pub(super) struct MergingRules {
    stage: RuleStage,
    rules: Arc<[Rule]>,
    /// The index of the last rule with `merge: true`.
    last_intended_merge: Option<usize>,
}

/// The position of a list of rules in the pipeline.
#[derive(Debug, Clone, Copy, Hash)]
pub(super) enum RuleStage {
    /// The node's rules that need pattern matching.
    Patterns,
    /// The node's final rules, which tag every metric.
    FinalTags,
    /// The rules of the link with this index.
    Link(usize),
}

/// A series before and after a list of rules.
#[derive(Clone, Copy)]
pub(super) struct SeriesChange<'a> {
    /// Identifies the queue and the tenant. Series with different destinations never collide.
    pub(super) destination: u64,
    pub(super) format: SeriesKeyFormat,
    pub(super) input: &'a [u8],
    pub(super) output: &'a [u8],
}

/// How a [`SeriesChange`] identifies a series.
#[derive(Clone, Copy)]
pub(super) enum SeriesKeyFormat {
    Name,
    /// Encoded remote write labels. Only for rules that apply to every metric.
    Labels,
}

/// A series that rules have merged, in `/status.json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RuleCollisionView {
    /// The rules that changed one of the inputs. Empty if only the name of an unchanged input is known.
    pub rule: String,
    /// The merged series.
    pub example: String,
}

/// Detects the collisions of one node.
#[derive(Debug, Default)]
pub struct RuleCollisionDetector {
    hash_key: RandomState,
    /// A series is checked if these bits of its hash equal those of `selected_bits`.
    hash_mask: AtomicU64,
    selected_bits: AtomicU64,
    state: Mutex<DetectorState>,
}

#[derive(Debug, Default)]
struct DetectorState {
    /// For the hash of each output series, its first input and the latest other input.
    inputs_by_output: foldhash::HashMap<u64, [InputActivity; 2]>,
    checked_samples: usize,
    period_started_at: Option<SteadyTime>,
    collision: Option<RuleCollisionView>,
    previous_collision: Option<RuleCollisionView>,
}

/// The time range of an input series' samples.
#[derive(Debug, Clone, Copy)]
struct InputActivity {
    series_hash: u64,
    first_seconds: u32,
    last_seconds: u32,
}

impl MergingRules {
    /// Returns `None` if `rules` cannot merge series by accident.
    pub(super) fn new(stage: RuleStage, rules: Arc<[Rule]>) -> Option<Self> {
        let can_merge = rules
            .iter()
            .any(|rule| rule.can_merge_series() && !rule.is_merge_intended);
        if !can_merge {
            return None;
        }

        let last_intended_merge = rules.iter().rposition(|rule| rule.is_merge_intended);
        Some(Self { stage, rules, last_intended_merge })
    }

    /// Whether a rule with `merge: true` is part of the `change`.
    fn is_merge_intended(&self, change: SeriesChange<'_>) -> bool {
        let Some(last_index) = self.last_intended_merge else {
            return false;
        };
        let name = change.format.decode_name(change.input).unwrap_or_default();
        let (_, applied_rules) = apply_rules_uncompiled(&self.rules[..=last_index], name.as_bytes());
        applied_rules.iter().any(|&index| self.rules[index].is_merge_intended)
    }

    /// Returns `None` for `target_info`, whose value is always 1.
    #[cold]
    fn describe_collision(&self, change: SeriesChange<'_>) -> Option<RuleCollisionView> {
        let output = change.format.decode_name(change.output)?;
        if output.split(';').next() == Some(TARGET_INFO) {
            return None;
        }

        let input = change.format.decode_name(change.input)?;
        let (_, applied_rules) = apply_rules_uncompiled(&self.rules, input.as_bytes());
        let mut rule_texts = Vec::new();
        for index in applied_rules {
            if self.rules[index].can_merge_series() {
                rule_texts.push(self.rules[index].to_string());
            }
        }

        Some(RuleCollisionView {
            rule: truncate(&rule_texts.join(", "), MAX_EXAMPLE_CHARS),
            example: truncate(
                &String::from_utf8_lossy(&to_graphite_name(output.as_bytes())),
                MAX_EXAMPLE_CHARS,
            ),
        })
    }
}

impl SeriesKeyFormat {
    fn decode_name(self, key: &[u8]) -> Option<String> {
        match self {
            Self::Name => Some(String::from_utf8_lossy(key).into()),
            Self::Labels => series_name_from_labels(key),
        }
    }
}

impl RuleCollisionDetector {
    /// Records a line that has passed `rules`. `fields` is its part after the name.
    #[inline]
    pub(super) fn record_line(
        &self,
        rules: &MergingRules,
        queue: usize,
        input: &[u8],
        output: &[u8],
        fields: &[u8],
    ) {
        let change = SeriesChange {
            destination: queue as u64,
            format: SeriesKeyFormat::Name,
            input,
            output,
        };
        if let Some(output_hash) = self.hash_if_selected(rules, change)
            && let Some(seconds) = parse_timestamp_seconds(fields)
        {
            self.check_sample(rules, change, output_hash, seconds);
        }
    }

    /// Records a remote write sample that has passed each of the `rule_lists`.
    #[inline]
    pub(super) fn record_sample(&self, rule_lists: &[MergingRules], change: SeriesChange<'_>, time_ms: i64) {
        for rules in rule_lists {
            if let Some(output_hash) = self.hash_if_selected(rules, change)
                && let Ok(seconds) = u32::try_from(time_ms / 1000)
            {
                self.check_sample(rules, change, output_hash, seconds);
            }
        }
    }

    /// Returns the [`SeriesChange::destination`] of a remote write request.
    pub(super) fn destination_id(&self, queue: usize, tenant: &[Vec<u8>]) -> u64 {
        self.hash_key.hash_one((queue, tenant))
    }

    #[inline]
    fn hash_if_selected(&self, rules: &MergingRules, change: SeriesChange<'_>) -> Option<u64> {
        let hash = self.hash_key.hash_one(change.output);
        if !self.is_selected(hash) {
            return None;
        }

        // The low bits stay the same, because they select the series.
        let scope_hash = self.hash_key.hash_one((rules.stage, change.destination));
        Some(hash ^ (scope_hash << u32::BITS))
    }

    #[inline]
    fn is_selected(&self, hash: u64) -> bool {
        (hash ^ self.selected_bits.load(Ordering::Relaxed)) & self.hash_mask.load(Ordering::Relaxed) == 0
    }

    fn check_sample(&self, rules: &MergingRules, change: SeriesChange<'_>, output_hash: u64, seconds: u32) {
        let mut state = self.state.lock();
        state.checked_samples += 1;
        if state.checked_samples > MAX_CHECKED_SAMPLES || state.inputs_by_output.len() >= MAX_TRACKED_SERIES {
            self.halve_selection(&mut state);
        }

        // One example per period is enough.
        if state
            .collision
            .as_ref()
            .is_some_and(|collision| !collision.rule.is_empty())
        {
            return;
        }
        if rules.is_merge_intended(change) {
            return;
        }

        let sample = InputActivity {
            series_hash: self.hash_key.hash_one(change.input),
            first_seconds: seconds,
            last_seconds: seconds,
        };
        let inputs = state.inputs_by_output.entry(output_hash).or_insert([sample; 2]);
        if record_and_find_overlap(inputs, sample)
            && let Some(collision) = rules.describe_collision(change)
        {
            state.collision = Some(collision);
            // Keep this series selected, so that the problem lasts as long as the collision.
            self.selected_bits.store(output_hash, Ordering::Relaxed);
        }
    }

    #[cold]
    fn halve_selection(&self, state: &mut DetectorState) {
        let mask = self.hash_mask.load(Ordering::Relaxed);
        self.hash_mask
            .store((mask << 1 | 1) & u64::from(u32::MAX), Ordering::Relaxed);

        state.inputs_by_output.retain(|&hash, _| self.is_selected(hash));
        state.checked_samples = 0;
    }

    /// Starts the next period when it is due. Call this about once per second.
    pub fn tick(&self, now: SteadyTime) {
        let mut state = self.state.lock();
        if now.since(*state.period_started_at.get_or_insert(now)) < PERIOD {
            return;
        }

        if state.collision.is_none() {
            self.selected_bits.fetch_add(1, Ordering::Relaxed);
        }
        self.hash_mask.store(0, Ordering::Relaxed);
        *state = DetectorState {
            period_started_at: Some(now),
            previous_collision: state.collision.take(),
            ..DetectorState::default()
        };
    }

    /// Forgets all series and collisions.
    pub(super) fn reset(&self) {
        *self.state.lock() = DetectorState::default();
        self.hash_mask.store(0, Ordering::Relaxed);
    }

    /// A recent collision, if there is any.
    pub fn recent_collision(&self) -> Option<RuleCollisionView> {
        let state = self.state.lock();
        state
            .collision
            .as_ref()
            .or(state.previous_collision.as_ref())
            .cloned()
    }
}

/// Adds `activity` to the `inputs` of an output series. Returns whether its input overlaps in time with another.
fn record_and_find_overlap(inputs: &mut [InputActivity; 2], mut activity: InputActivity) -> bool {
    let slot = if inputs[0].series_hash == activity.series_hash {
        0
    } else {
        1
    };
    if inputs[slot].series_hash == activity.series_hash {
        activity.first_seconds = activity.first_seconds.min(inputs[slot].first_seconds);
        activity.last_seconds = activity.last_seconds.max(inputs[slot].last_seconds);
    }

    let has_overlap = inputs.iter().any(|other| {
        other.series_hash != activity.series_hash
            && other.first_seconds <= activity.last_seconds
            && activity.first_seconds <= other.last_seconds
    });
    inputs[slot] = activity;
    has_overlap
}

/// Reads the whole seconds from the ` value timestamp` of a valid line.
fn parse_timestamp_seconds(fields: &[u8]) -> Option<u32> {
    let timestamp = fields.rsplit(|&byte| byte == b' ').next()?;
    line::parse_whole_seconds(timestamp.trim_ascii_end())?.try_into().ok()
}

#[cfg(test)]
mod tests;
