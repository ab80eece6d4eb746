//! Converts a munin-node's `config`, `fetch` and `spoolfetch` responses to metric lines. Pure: the caller passes the
//! responses line by line.
//!
//! A field's type may follow its value, so values are buffered until their graph is complete.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::fmt::Write as _;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

use access::clients::budget::{ResourceBudget, ResourceBudgetShare};
use topology::model::{write_dotted_path, write_sanitized_segment};

use super::MuninSettings;
use crate::poll::PollMemoryQuotaGroup;

/// The default graph category.
const DEFAULT_CATEGORY: &str = "other";
/// The maximum number of metrics per munin-node.
const MAX_METRICS_PER_NODE: usize = 100_000;
/// An ordinary node buffers less than this much configuration and value data.
const ORDINARY_NODE_BYTES: usize = 1024 * 1024;
/// Reservations are rounded up to this size, so that most lines do not change them.
const RESERVATION_STEP_BYTES: usize = 16 * 1024;
/// The memory overhead per entry, excluding its strings.
const ENTRY_OVERHEAD_BYTES: usize = 128;
/// Timestamps further in the future than this are attributed to clock skew.
const MAX_FUTURE_SECONDS: i64 = 10 * 60;
/// A counter's last reading expires after this long. Some plugins run only once per day.
const READING_EXPIRY_SECONDS: i64 = 25 * 3600;
/// A 32-bit counter wraps at this value.
const COUNTER_32_RANGE: f64 = 4_294_967_296.0;

/// The latest value of each of a node's metrics. Keyed by name hash, so that long names cost no extra memory.
#[derive(Debug, Clone, Default)]
pub(crate) struct LatestMuninReadings {
    readings: HashMap<u64, MuninReading>,
    /// It has no random key, because the hashes are saved.
    hasher: BuildHasherDefault<DefaultHasher>,
}

#[derive(Debug, Clone, Copy)]
struct MuninReading {
    /// Since the Unix epoch.
    seconds: i64,
    value: f64,
}

/// Parses one node's responses.
#[derive(Debug)]
pub(crate) struct MuninParser<'a> {
    settings: &'a MuninSettings,
    latest_readings: &'a mut LatestMuninReadings,
    host: String,
    /// The default timestamp.
    now_seconds: i64,
    /// The current graph.
    graph: String,
    /// The current graph's fields and values.
    values: Vec<(String, String)>,
    /// The `graph_category` of each graph.
    categories: HashMap<String, String>,
    /// By graph and field.
    field_configs: HashMap<(String, String), MuninFieldConfig>,
    /// The latest timestamp of each graph that had new values.
    progress: HashMap<String, i64>,
    /// The total size of the collections above.
    buffered_bytes: usize,
    /// The reservation from the shared poll budget for the first [`ORDINARY_NODE_BYTES`].
    ordinary_memory: ResourceBudgetShare,
    /// The reservation for the rest.
    excess_memory: ResourceBudgetShare,
    lines: String,
}

/// The configuration of a field, which determines its rate.
#[derive(Debug, Clone, Copy, Default)]
struct MuninFieldConfig {
    kind: MuninFieldType,
    /// The limits of a gauge's value, or of the rate of another type.
    min: Option<f64>,
    max: Option<f64>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum MuninFieldType {
    #[default]
    Gauge,
    /// Increases monotonically, except on a restart or overflow.
    Counter,
    /// Moves away from 0 in either direction, and never wraps.
    FloatCounter,
    /// May also decrease, unless `min` rules that out.
    Derive,
    /// Resets to 0 after each reading.
    Absolute,
}

/// The responses exceed a memory limit.
#[derive(Debug, thiserror::Error)]
pub(crate) enum MuninLimitError {
    #[error("it has more than {MAX_METRICS_PER_NODE} metrics")]
    TooManyMetrics,
    #[error(
        "its responses exceed the memory limit shared by all polls; check for a plugin with endless output"
    )]
    OutOfMemory,
}

impl LatestMuninReadings {
    /// Whether the poll at this time returned any value.
    pub(super) fn has_values_since(&self, seconds: i64) -> bool {
        self.readings.values().any(|reading| reading.seconds >= seconds)
    }

    /// Writes the hash, the time and the value of each reading, as little-endian 64-bit numbers.
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        for (hash, reading) in &self.readings {
            bytes.extend(
                [hash.to_le_bytes(), reading.seconds.to_le_bytes(), reading.value.to_le_bytes()]
                    .as_flattened(),
            );
        }
        bytes
    }

    pub(super) fn decode(bytes: &[u8]) -> Self {
        let mut decoded = Self::default();
        let (numbers, _) = bytes.as_chunks();
        for &[hash, seconds, value] in numbers.as_chunks().0 {
            let reading = MuninReading {
                seconds: i64::from_le_bytes(seconds),
                value: f64::from_le_bytes(value),
            };
            decoded.readings.insert(u64::from_le_bytes(hash), reading);
        }
        decoded
    }

    /// Expires metrics that are no longer reported.
    pub(super) fn remove_expired(&mut self, now_seconds: i64) {
        // The clock may have been set back.
        let valid_times = now_seconds - READING_EXPIRY_SECONDS..=now_seconds + MAX_FUTURE_SECONDS;
        self.readings
            .retain(|_, reading| valid_times.contains(&reading.seconds));
    }
}

impl<'a> MuninParser<'a> {
    pub(crate) fn new(
        settings: &'a MuninSettings,
        latest_readings: &'a mut LatestMuninReadings,
        now_seconds: i64,
        memory: &ResourceBudget,
    ) -> Self {
        Self {
            settings,
            latest_readings,
            host: String::new(),
            now_seconds,
            graph: String::new(),
            values: Vec::new(),
            categories: HashMap::new(),
            field_configs: HashMap::new(),
            buffered_bytes: 0,
            ordinary_memory: memory.empty_share(None),
            excess_memory: PollMemoryQuotaGroup::LargeMuninNodes.new_reservation(memory),
            lines: String::new(),
            progress: HashMap::new(),
        }
    }

    /// Starts the responses for `plugin` on `host`.
    pub(crate) fn begin_plugin(&mut self, host: &str, plugin: &str) {
        for ((graph, field), _) in self.field_configs.drain() {
            self.buffered_bytes -= entry_memory_bytes(&graph, &field);
        }

        host.clone_into(&mut self.host);
        plugin.clone_into(&mut self.graph);
    }

    /// Parses one response line.
    pub(crate) fn parse_line(&mut self, line: &str) -> Result<(), MuninLimitError> {
        let (key, value) = line.trim_start().split_once([' ', '\t']).unwrap_or((line, ""));
        let value = value.trim();

        match key.rsplit_once('.') {
            None if key == "multigraph" => {
                self.finish_graph()?;
                value.clone_into(&mut self.graph);
            }
            None if key == "graph_category" => {
                self.buffered_bytes += entry_memory_bytes(&self.graph, value);
                if let Some(old_category) = self.categories.insert(self.graph.clone(), value.to_owned()) {
                    self.buffered_bytes -= entry_memory_bytes(&self.graph, &old_category);
                }
            }
            Some((field, "value")) => {
                self.values.push((field.to_owned(), value.to_owned()));
                self.buffered_bytes += entry_memory_bytes(field, value);
            }
            Some((field, "type")) => self.field_config_mut(field).kind = MuninFieldType::from_name(value),
            Some((field, "min")) => self.field_config_mut(field).min = value.parse().ok(),
            Some((field, "max")) => self.field_config_mut(field).max = value.parse().ok(),
            _ => {}
        }

        self.check_limit_and_reserve_memory()
    }

    /// Accounts for `bytes` more buffered bytes in this poll, and checks the limits.
    pub(super) fn reserve_memory(&mut self, bytes: usize) -> Result<(), MuninLimitError> {
        self.buffered_bytes += bytes;
        self.check_limit_and_reserve_memory()
    }

    /// Checks the number of metrics, and reserves memory for everything that is buffered.
    fn check_limit_and_reserve_memory(&mut self) -> Result<(), MuninLimitError> {
        if self.latest_readings.readings.len() > MAX_METRICS_PER_NODE {
            return Err(MuninLimitError::TooManyMetrics);
        }

        let needed_bytes = (self.buffered_bytes + self.lines.len()).next_multiple_of(RESERVATION_STEP_BYTES);
        if !self.ordinary_memory.try_resize(needed_bytes.min(ORDINARY_NODE_BYTES)) {
            return Err(MuninLimitError::OutOfMemory);
        }
        if !self
            .excess_memory
            .try_resize(needed_bytes.saturating_sub(ORDINARY_NODE_BYTES))
        {
            return Err(MuninLimitError::OutOfMemory);
        }
        Ok(())
    }

    /// Whether the current graph has values.
    pub(super) fn current_graph_has_values(&self) -> bool {
        !self.values.is_empty()
    }

    /// Finishes the current graph.
    pub(super) fn finish_graph(&mut self) -> Result<(), MuninLimitError> {
        for (field, value) in std::mem::take(&mut self.values) {
            self.buffered_bytes -= entry_memory_bytes(&field, &value);
            self.write_value(&field, &value);
            self.check_limit_and_reserve_memory()?;
        }
        Ok(())
    }

    /// The finished lines.
    pub(crate) fn lines_mut(&mut self) -> &mut String {
        &mut self.lines
    }

    /// The scheduled time of the poll.
    pub(super) fn due_seconds(&self) -> i64 {
        self.now_seconds
    }

    /// Encodes the readings up to the finished lines.
    pub(super) fn encode_readings(&self) -> Vec<u8> {
        self.latest_readings.encode()
    }

    /// Returns the latest timestamps of the least and the most advanced graph with new values. Returns `None` if there
    /// was no new value since the last call.
    pub(super) fn take_latest_timestamp_range(&mut self) -> Option<(i64, i64)> {
        let times = std::mem::take(&mut self.progress);
        self.buffered_bytes -= times.keys().map(|graph| entry_memory_bytes(graph, "")).sum::<usize>();

        let earliest = *times.values().min()?;
        let latest = *times.values().max()?;
        Some((earliest, latest))
    }

    fn field_config_mut(&mut self, field: &str) -> &mut MuninFieldConfig {
        match self.field_configs.entry((self.graph.clone(), field.to_owned())) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => {
                self.buffered_bytes += entry_memory_bytes(&self.graph, field);
                entry.insert(MuninFieldConfig::default())
            }
        }
    }

    /// Writes the line for one value of the current graph. `text` is `VALUE` or `TIMESTAMP:VALUE`.
    fn write_value(&mut self, field: &str, text: &str) {
        let (seconds, value) = match text.split_once(':') {
            Some((time, value)) => (time.parse().unwrap_or(self.now_seconds), value),
            None => (self.now_seconds, text),
        };

        // `U` means unknown. Some plugins write an empty value instead.
        if matches!(value, "U" | "") {
            return;
        }
        let valid_times = 0..=self.now_seconds + MAX_FUTURE_SECONDS;
        if !valid_times.contains(&seconds) {
            return;
        }

        let name = self.metric_name(field);
        let name_hash = self.latest_readings.hasher.hash_one(&name);
        let current = MuninReading { seconds, value: value.parse().unwrap_or(f64::NAN) };
        let previous = self.latest_readings.readings.get(&name_hash).copied();

        // Deduplicate: a node repeats the values from its recent runs.
        if previous.is_some_and(|previous| previous.seconds >= seconds) {
            return;
        }
        self.record_graph_progress(seconds);

        let config = self
            .field_configs
            .get(&(self.graph.clone(), field.to_owned()))
            .copied()
            .unwrap_or_default();
        let is_rate = self.settings.converts_to_rates
            && config.kind != MuninFieldType::Gauge
            && current.value.is_finite();
        // Writing into a String cannot fail.
        if !is_rate {
            if config.kind != MuninFieldType::Gauge || !config.is_out_of_range(current.value) {
                _ = writeln!(self.lines, "{name} {value} {seconds}");
            }
        } else if let Some(previous) = previous
            && let Some(rate) = config.rate_per_second(previous, current)
        {
            _ = writeln!(self.lines, "{name} {rate} {seconds}");
        }

        self.latest_readings.readings.insert(name_hash, current);
    }

    fn metric_name(&self, field: &str) -> String {
        let mut name = String::new();
        self.settings.name_template.write_name(
            &self.host,
            &mut name,
            |placeholder, name| match placeholder {
                "category" => write_sanitized_segment(self.category(), name),
                "plugin" => write_dotted_path(self.graph.split('.'), name),
                _ => write_sanitized_segment(field, name),
            },
        );
        name
    }

    /// Records that the current graph has a new value with the timestamp `seconds`.
    fn record_graph_progress(&mut self, seconds: i64) {
        if let Some(latest) = self.progress.get_mut(&self.graph) {
            *latest = seconds.max(*latest);
        } else {
            self.buffered_bytes += entry_memory_bytes(&self.graph, "");
            self.progress.insert(self.graph.clone(), seconds);
        }
    }

    /// Returns the current graph's category. A nested graph may inherit it from its parent.
    fn category(&self) -> &str {
        let mut graph = self.graph.as_str();
        loop {
            if let Some(category) = self.categories.get(graph) {
                return category;
            }
            let Some((parent, _)) = graph.rsplit_once('.') else {
                return DEFAULT_CATEGORY;
            };
            graph = parent;
        }
    }
}

/// Returns the memory used by an entry with these strings.
pub(super) fn entry_memory_bytes(name: &str, text: &str) -> usize {
    name.len() + text.len() + ENTRY_OVERHEAD_BYTES
}

impl MuninFieldType {
    fn from_name(word: &str) -> MuninFieldType {
        match &*word.to_ascii_uppercase() {
            "COUNTER" => MuninFieldType::Counter,
            "DCOUNTER" => MuninFieldType::FloatCounter,
            "DERIVE" | "DDERIVE" => MuninFieldType::Derive,
            "ABSOLUTE" => MuninFieldType::Absolute,
            _ => MuninFieldType::Gauge,
        }
    }
}

impl MuninFieldConfig {
    /// Returns the change per second, or `None` where Munin would store an unknown value.
    fn rate_per_second(self, previous: MuninReading, current: MuninReading) -> Option<f64> {
        #[expect(clippy::cast_precision_loss, reason = "the readings are at most a few days apart")]
        let seconds = (current.seconds - previous.seconds) as f64;
        let growth = match self.kind {
            MuninFieldType::Absolute => current.value,
            MuninFieldType::Counter if current.value < previous.value => {
                self.wrapped_growth(previous.value, current.value)?
            }
            MuninFieldType::FloatCounter if current.value.abs() < previous.value.abs() => return None,
            _ => current.value - previous.value,
        };

        let rate = growth / seconds;
        if rate.is_finite() && !self.is_out_of_range(rate) {
            Some(rate)
        } else {
            None
        }
    }

    /// The growth of a counter that has decreased, or `None` if it was reset. RRDtool assumes a wrap, and leaves it to `max`
    /// to discard the spike after a reset. Without `max`, only a growth of less than half the range is plausible.
    fn wrapped_growth(self, previous: f64, current: f64) -> Option<f64> {
        let range = if previous < COUNTER_32_RANGE {
            COUNTER_32_RANGE
        } else {
            COUNTER_32_RANGE * COUNTER_32_RANGE
        };
        let growth = range - previous + current;
        if self.max.is_some() || growth < range / 2.0 {
            Some(growth)
        } else {
            None
        }
    }

    fn is_out_of_range(self, value: f64) -> bool {
        self.min.is_some_and(|min| value < min) || self.max.is_some_and(|max| value > max)
    }
}

#[cfg(test)]
mod tests;
