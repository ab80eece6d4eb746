//! Validates the series in a remote write request, applies permissions and rules, and splits the series into chunks per
//! link set. Does no I/O.
//!
//! Every node does this, just as every node validates the lines in a batch. A chunk that needs no changes is reproduced
//! byte for byte.

use std::borrow::Cow;
use std::collections::BTreeMap;

use access::users::Permissions;
use forwarder::remote_write::{
    LabelPair, NAME_LABEL, RemoteWriteChunk, RemoteWriteChunker, RemoteWriteItem, RemoteWriteParseError,
    RemoteWriteParser, RemoteWriteSample, RemoteWriteSenderInfo, RemoteWriteSeries, RemoteWriteVersion,
    labels_from_series_name,
};
use line::{
    INVALID_HISTOGRAM, MAX_LISTED_REJECTIONS, MAX_TIMESTAMP, MIN_TIMESTAMP, RejectionReason, ValidatedLines,
};
use parking_lot::Mutex;
use topology::exporter_label::sample::write_value_and_timestamp;
use topology::exporter_label::{TagEdits, to_graphite_name};
use topology::model::{NamePrefixes, RuleOutcome};

use crate::ingest::aggregation::{Aggregator, CollectedPoints};
use crate::ingest::cardinality::CardinalityTracker;
use crate::ingest::collisions::requests::RequestCollisionRecorder;
use crate::ingest::route::LineRouter;

/// The maximum total size of a series' labels.
const MAX_TOTAL_LABEL_BYTES: usize = 16 * 1024;
/// The number of bytes quoted per label name and value when a series is rejected for its labels.
const MAX_QUOTED_BYTES: usize = 100;
/// The maximum number of labels quoted, besides the metric name.
const MAX_QUOTED_LABELS: usize = 100;

/// Statistics for a request, counted before the rules are applied.
#[derive(Debug, Default)]
pub struct RemoteWriteRequestStats {
    /// The number of float samples.
    pub floats: u64,
    /// The number of native histogram samples.
    pub histograms: u64,
    /// The number of exemplars.
    pub exemplars: u64,
    /// The name of one of its series.
    pub example_name: String,
    /// The rejected samples.
    pub rejections: ValidatedLines,
    /// How many of the rejected samples were made invalid by a rule.
    pub(crate) invalidated_count: u64,
    /// The samples that aggregates have matched. `None` if no aggregates apply.
    pub(crate) aggregated_points: Option<CollectedPoints>,
}

/// A chunk for one link set.
pub struct RoutedRemoteWriteChunk {
    pub(crate) link_set: usize,
    /// The series, in the form in which they are stored.
    pub chunk: RemoteWriteChunk,
    /// The number of samples that are copies, already counted in another chunk.
    pub(crate) copies: u32,
}

/// The chunks that are being built for one link set.
struct LinkSetChunker {
    chunker: RemoteWriteChunker,
    /// The number of buffered samples that are copies, already counted for another link set.
    copies: u32,
}

/// Groups the series in one request by link set.
pub struct RemoteWriteSeriesRouter<'a> {
    router: &'a LineRouter,
    queue: usize,
    permissions: &'a Permissions,
    sender: RemoteWriteSenderInfo,
    /// Set only on the ingesting agent, which attributes the series to their producer.
    cardinality: Option<(&'a CardinalityTracker, &'a line::LineSenderIdentity)>,
    /// Set only on an ingesting agent with `prefixes`.
    site_prefixes: Option<&'a NamePrefixes>,
    collisions: RequestCollisionRecorder<'a>,
    /// Set only on an ingesting agent with aggregates.
    aggregator: Option<&'a Mutex<Aggregator>>,
    /// The key of the last series that was counted.
    series_key: Vec<u8>,
    /// Keyed by link set index.
    outputs: BTreeMap<usize, LinkSetChunker>,
    /// The statistics of the items added so far.
    pub stats: RemoteWriteRequestStats,
}

impl<'a> RemoteWriteSeriesRouter<'a> {
    pub(crate) fn new(
        router: &'a LineRouter,
        queue: usize,
        permissions: &'a Permissions,
        sender: RemoteWriteSenderInfo,
    ) -> Self {
        Self {
            router,
            queue,
            permissions,
            collisions: RequestCollisionRecorder::new(router.rules().collisions(), queue, &sender.tenant),
            sender,
            cardinality: None,
            site_prefixes: None,
            aggregator: None,
            series_key: Vec::new(),
            outputs: BTreeMap::new(),
            stats: RemoteWriteRequestStats::default(),
        }
    }

    /// Applies the agent's `prefixes`, which limit its producers but not the batches that it relays.
    pub(crate) fn with_site_prefixes(mut self) -> Self {
        if !self.router.prefixes().is_unrestricted() {
            self.site_prefixes = Some(self.router.prefixes());
        }
        self
    }

    /// Enables cardinality tracking for the producer `from`.
    pub fn with_cardinality_tracking(
        self,
        cardinality: &'a CardinalityTracker,
        from: &'a line::LineSenderIdentity,
    ) -> Self {
        Self { cardinality: Some((cardinality, from)), ..self }
    }

    /// Collects the samples that match an aggregate in `points`.
    pub(super) fn enable_aggregates(&mut self, aggregator: &'a Mutex<Aggregator>, points: CollectedPoints) {
        self.aggregator = Some(aggregator);
        self.stats.aggregated_points = Some(points);
    }

    /// Validates and routes a `chunk` that a node created.
    pub(crate) fn route_chunk(
        router: &'a LineRouter,
        queue: usize,
        permissions: &'a Permissions,
        chunk: &[u8],
    ) -> Result<(Vec<RoutedRemoteWriteChunk>, RemoteWriteRequestStats), RemoteWriteParseError> {
        let (sender, body) = RemoteWriteSenderInfo::split_from_chunk(chunk)?;
        let mut request_router = Self::new(router, queue, permissions, sender);

        let mut message = RemoteWriteParser::new(body, RemoteWriteVersion::V1)?;
        while let Some(item) = message.next_item()? {
            request_router.add_item(item);
            request_router.copy_undecoded_series(&mut message);
        }

        request_router.complete_partial_chunks();
        let chunks = request_router.take_completed_chunks();
        Ok((chunks, request_router.stats))
    }

    /// Adds a series or a metadata record of the request.
    pub fn add_item(&mut self, item: RemoteWriteItem<'_>) {
        match item {
            RemoteWriteItem::Series(series) => self.add_series(series),
            RemoteWriteItem::FamilyMetadata { name, bytes } => self.add_metadata(name, bytes),
        }
    }

    /// Adds an item that this node generated, which is exempt from the series limit.
    pub fn add_generated_item(&mut self, item: RemoteWriteItem<'_>) {
        let cardinality = self.cardinality.take();
        self.add_item(item);
        self.cardinality = cardinality;
    }

    /// Routes the metadata of the metric family `name` like a series without samples.
    fn add_metadata(&mut self, name: &[u8], metadata: &[u8]) {
        if !self.permissions.allows_name(name) || self.lacks_site_prefix(name) {
            return;
        }
        if self.router.rules().apply_to_name(name, 0) == RuleOutcome::Dropped {
            return;
        }

        for (link_set, _) in self.router.route_series(self.queue, name, 0) {
            self.chunker_for_link_set(link_set)
                .chunker
                .add_family_metadata(metadata);
        }
    }

    /// Fast path: copies the next series in `message` without decoding them, unless permissions, rules, routes or
    /// cardinality tracking need their names.
    pub fn copy_undecoded_series(&mut self, message: &mut RemoteWriteParser<'_>) {
        let rules = self.router.rules();
        let needs_names = rules.depends_on_names() || self.permissions.allowed_prefixes().is_some();
        if needs_names || self.site_prefixes.is_some() || self.aggregator.is_some() {
            return;
        }
        let Some(routes) = self.router.unconditional_routes(self.queue) else {
            return;
        };

        let mut counter = self
            .cardinality
            .map(|(cardinality, from)| cardinality.lock_for_sender(from));
        let mut node_buffer = Vec::new();
        let mut link_buffer = Vec::new();
        let mut has_full_chunk = false;
        let copied_samples = message.copy_verbatim_while(|sent_series, remaining_bytes| {
            let series = sent_series.with_tag_edits(rules.tag_edits(), &mut node_buffer);
            if has_full_chunk || !is_valid_timestamp(series.time_ms) {
                return false;
            }
            // Counting a series requires its name.
            if let Some(counter) = &mut counter
                && !counter.is_counted_today(series.key)
            {
                return false;
            }

            self.collisions
                .record_undecoded(rules.merging_tag_rules.as_slice(), &sent_series, &series);
            for (index, (link_set, edits)) in routes.iter().enumerate() {
                let link_series = series.with_tag_edits(edits, &mut link_buffer);
                self.collisions
                    .record_undecoded(self.router.merging_rules(*link_set), &series, &link_series);

                let output = self.chunker_for_link_set(*link_set);
                output.chunker.add_verbatim(link_series, remaining_bytes);
                if index > 0 {
                    output.copies += 1;
                }
                has_full_chunk |= output.chunker.has_completed_chunk();
            }
            true
        });

        rules.record_tagged_metrics(copied_samples);
        self.stats.floats += copied_samples;
    }

    /// Validates and counts a series, applies the node's rules, and routes it.
    fn add_series(&mut self, mut series: RemoteWriteSeries<'_>) {
        if !is_within_label_size_limit(&series.labels) {
            return self.reject_points(
                RejectionReason::TooLong,
                &format_rejected_labels(&series.labels),
                &series.points,
            );
        }
        let Some(name) = series.tagged_name() else {
            return self.reject_points(
                RejectionReason::Name,
                &format_rejected_labels(&series.labels),
                &series.points,
            );
        };
        if !self.permissions.allows_name(name.as_bytes()) {
            return self.reject_points(RejectionReason::NotAllowed, &name, &series.points);
        }
        self.reject_invalid_points(&mut series, &name);

        let samples = series.points.len() as u64;
        let floats = count_floats(&series.points);
        self.stats.floats += floats;
        self.stats.histograms += samples - floats;
        self.stats.exemplars += series.exemplar_count() as u64;
        if self.stats.example_name.is_empty() {
            self.stats.example_name = String::from_utf8_lossy(&to_graphite_name(name.as_bytes())).into();
        }

        let merging_rules = self.router.rules().merging_pattern_rules.as_slice();
        let route = |this: &mut Self, series: &RemoteWriteSeries<'_>, new_name: &str| {
            this.collisions.record_renamed(merging_rules, &name, new_name, series);
            this.tag_and_route(series, new_name);
        };
        match self.router.rules().apply_to_name(name.as_bytes(), samples) {
            RuleOutcome::Dropped => {}
            RuleOutcome::Passed(Cow::Borrowed(new_name)) if new_name == name.as_bytes() => {
                route(self, &series, &name)
            }
            RuleOutcome::Passed(new_name) => self.with_renamed_series(series, &name, &new_name, route),
        }
    }

    /// Removes and rejects the points whose timestamp is out of range or whose histogram is invalid.
    fn reject_invalid_points(&mut self, series: &mut RemoteWriteSeries<'_>, name: &str) {
        let out_of_range: Vec<_> = series
            .points
            .extract_if(.., |point| !is_valid_timestamp(point.time_ms))
            .collect();
        self.reject_points(RejectionReason::Timestamp, name, &out_of_range);

        for point in series.points.extract_if(.., |point| !point.is_storable()) {
            let value_and_time = format!(" {INVALID_HISTOGRAM} {}", point.time_ms / 1000);
            let line = [&to_graphite_name(name.as_bytes()), value_and_time.as_bytes()].concat();
            self.stats.rejections.reject(RejectionReason::Value, &line);
        }
    }

    /// Applies the node's rules that tag every metric, and routes the series.
    fn tag_and_route(&mut self, series: &RemoteWriteSeries<'_>, name: &str) {
        let rules = self.router.rules();
        rules.record_tagged_metrics(series.points.len() as u64);
        self.with_retagged_series(series, name, rules.tag_edits(), |this, new_series, name| {
            this.collisions
                .record_retagged(rules.merging_tag_rules.as_slice(), series, new_series);
            this.admit_and_route(new_series, name);
        });
    }

    /// Passes the renamed series to `next_step`, or rejects it if `new_name` is invalid.
    fn with_renamed_series(
        &mut self,
        series: RemoteWriteSeries<'_>,
        old_name: &str,
        new_name: &[u8],
        next_step: impl FnOnce(&mut Self, &RemoteWriteSeries<'_>, &str),
    ) {
        let new_name = String::from_utf8_lossy(new_name);
        let labels = labels_from_series_name(&new_name, &[]);
        let series = series.with_labels(&labels);

        let has_path = !new_name.is_empty() && !new_name.starts_with(';');
        match series.tagged_name() {
            Some(name) if has_path && is_within_label_size_limit(&series.labels) => {
                next_step(self, &series, &name)
            }
            _ => {
                self.stats.invalidated_count += series.points.len() as u64;
                self.reject_points(RejectionReason::Name, old_name, &series.points);
            }
        }
    }

    /// Passes the series to `next_step` with `edits` applied, or rejects it if its labels become too long.
    fn with_retagged_series(
        &mut self,
        series: &RemoteWriteSeries<'_>,
        name: &str,
        edits: &TagEdits,
        next_step: impl FnOnce(&mut Self, &RemoteWriteSeries<'_>, &str),
    ) {
        if edits.is_empty() {
            return next_step(self, series, name);
        }

        let mut series = series.clone();
        series.apply_tag_edits(edits);

        match String::from_utf8(edits.apply(name.as_bytes())) {
            Ok(name) if is_within_label_size_limit(&series.labels) => next_step(self, &series, &name),
            _ => {
                self.stats.invalidated_count += series.points.len() as u64;
                self.reject_points(RejectionReason::TooLong, name, &series.points);
            }
        }
    }

    fn lacks_site_prefix(&self, name: &[u8]) -> bool {
        self.site_prefixes.is_some_and(|prefixes| !prefixes.allows(name))
    }

    /// Rejects a series that is already in the statistics. The response counts only the samples that are written.
    fn reject_counted_series(&mut self, reason: RejectionReason, name: &str, series: &RemoteWriteSeries<'_>) {
        let floats = count_floats(&series.points);
        self.stats.floats -= floats;
        self.stats.histograms -= series.points.len() as u64 - floats;
        self.reject_points(reason, name, &series.points);
    }

    /// Applies the agent's prefixes, the series limit and the aggregates, and routes the remaining samples.
    fn admit_and_route(&mut self, series: &RemoteWriteSeries<'_>, name: &str) {
        if self.lacks_site_prefix(name.as_bytes()) {
            self.stats.invalidated_count += series.points.len() as u64;
            return self.reject_counted_series(RejectionReason::NotAllowed, name, series);
        }

        if let Some((cardinality, from)) = self.cardinality {
            self.series_key.clear();
            series.append_encoded_labels(&mut self.series_key);
            if !cardinality
                .lock_for_sender(from)
                .try_admit(&self.series_key, name.as_bytes())
            {
                return self.reject_counted_series(RejectionReason::TooManySeries, name, series);
            }
        }

        let (Some(aggregator), Some(points)) = (self.aggregator, &mut self.stats.aggregated_points) else {
            return self.route_to_link_sets(series, name);
        };
        let mut remaining = series.clone();
        let has_tenant = !self.sender.tenant.is_empty();
        aggregator
            .lock()
            .collect_samples(name, &mut remaining, has_tenant, points);

        // A series without samples carries exemplars.
        if !remaining.points.is_empty() || series.points.is_empty() {
            self.route_to_link_sets(&remaining, name);
        }
    }

    /// Adds the series to the chunks of its link sets.
    fn route_to_link_sets(&mut self, series: &RemoteWriteSeries<'_>, name: &str) {
        // The first link set that gets the series counts its samples. All others get copies.
        let mut is_copy = false;
        if let Some(routes) = self.router.unconditional_routes(self.queue) {
            for (link_set, edits) in routes {
                self.with_retagged_series(series, name, edits, |this, new_series, name| {
                    this.collisions
                        .record_retagged(this.router.merging_rules(*link_set), series, new_series);
                    this.add_to_link_set(*link_set, new_series, name, is_copy);
                    is_copy = true;
                });
            }
            return;
        }

        let samples = series.points.len() as u64;
        for (link_set, new_name) in self.router.route_series(self.queue, name.as_bytes(), samples) {
            let mut add = |this: &mut Self, series: &RemoteWriteSeries<'_>, final_name: &str| {
                this.collisions
                    .record_renamed(this.router.merging_rules(link_set), name, final_name, series);
                this.add_to_link_set(link_set, series, final_name, is_copy);
                is_copy = true;
            };
            match new_name {
                None => add(self, series, name),
                Some(new_name) => self.with_renamed_series(series.clone(), name, &new_name, add),
            }
        }
    }

    /// Adds a series to one link set. Points that fit into no chunk are rejected, unless they are copies.
    fn add_to_link_set(
        &mut self,
        link_set: usize,
        series: &RemoteWriteSeries<'_>,
        name: &str,
        is_copy: bool,
    ) {
        let output = self.chunker_for_link_set(link_set);
        let oversized_points = output.chunker.add_series_returning_oversized(series, name.len());
        if is_copy {
            let added_points = series.points.len() - oversized_points.len();
            output.copies += u32::try_from(added_points).unwrap_or(0);
        } else {
            self.reject_points(RejectionReason::TooLong, name, &oversized_points);
        }
    }

    fn chunker_for_link_set(&mut self, link_set: usize) -> &mut LinkSetChunker {
        self.outputs
            .entry(link_set)
            .or_insert_with(|| LinkSetChunker { chunker: RemoteWriteChunker::new(&self.sender), copies: 0 })
    }

    fn reject_points(&mut self, reason: RejectionReason, name: &str, points: &[RemoteWriteSample<'_>]) {
        for point in points {
            // Beyond the limit, rejections are only counted and need no text.
            let mut line = String::new();
            if self.stats.rejections.rejected.len() < MAX_LISTED_REJECTIONS {
                line.push_str(name);
                write_value_and_timestamp(
                    point.float_bits.map_or(f64::NAN, f64::from_bits),
                    point.time_ms,
                    &mut line,
                );
            }
            self.stats.rejections.reject(reason, line.trim_end().as_bytes());
        }
    }

    /// Completes the partly filled chunk of each link set, at the end of the request.
    pub fn complete_partial_chunks(&mut self) {
        for output in self.outputs.values_mut() {
            output.chunker.complete_chunk();
        }
    }

    /// Removes and returns the completed chunks. A full chunk is completed automatically.
    pub fn take_completed_chunks(&mut self) -> Vec<RoutedRemoteWriteChunk> {
        let mut chunks = Vec::new();
        for (&link_set, output) in &mut self.outputs {
            for chunk in output.chunker.take_completed_chunks() {
                let copies = chunk.metric_count().min(output.copies);
                output.copies -= copies;
                chunks.push(RoutedRemoteWriteChunk { link_set, chunk, copies });
            }
        }
        chunks
    }
}

fn count_floats(points: &[RemoteWriteSample<'_>]) -> u64 {
    points.iter().filter(|point| point.float_bits.is_some()).count() as u64
}

fn is_within_label_size_limit(labels: &[LabelPair<'_>]) -> bool {
    let total_bytes: usize = labels.iter().map(|(name, value)| name.len() + value.len()).sum();
    total_bytes <= MAX_TOTAL_LABEL_BYTES
}

fn is_valid_timestamp(time_ms: i64) -> bool {
    (MIN_TIMESTAMP..=MAX_TIMESTAMP).contains(&time_ms.div_euclid(1000))
}

/// Formats the labels of a rejected series, so that its sender can identify it.
fn format_rejected_labels(labels: &[LabelPair<'_>]) -> String {
    let mut text = match labels.iter().find(|(name, _)| *name == NAME_LABEL) {
        Some((_, metric_name)) => truncate_and_escape(metric_name),
        None => String::new(),
    };

    let other_labels = labels.iter().filter(|(name, _)| *name != NAME_LABEL);
    for (name, value) in other_labels.take(MAX_QUOTED_LABELS) {
        text += &format!(";{}={}", truncate_and_escape(name), truncate_and_escape(value));
    }
    text
}

fn truncate_and_escape(bytes: &[u8]) -> String {
    let prefix = bytes[..bytes.len().min(MAX_QUOTED_BYTES)].escape_ascii();
    let ellipsis = if bytes.len() > MAX_QUOTED_BYTES { "..." } else { "" };
    format!("{prefix}{ellipsis}")
}

#[cfg(test)]
mod tests {
    use forwarder::remote_write::protobuf::{put_message_field, put_nonzero_varint_field};
    use proptest::prelude::*;
    use topology::Topology;

    use super::*;
    use crate::ingest::route::{LinkFilter, RoutableLink};
    use crate::ingest::rules::NodeMetricRules;

    /// A chunk with two samples of a series. The second one can take the fast path.
    fn encode_chunk(labels: &BTreeMap<String, String>) -> Vec<u8> {
        let labels: Vec<_> = labels.clone().into_iter().collect();
        let mut chunk = vec![0, 0];
        for time_ms in [1_700_000_000_000, 1_700_000_000_001] {
            put_message_field(1, &mut chunk, |out| {
                RemoteWriteSeries::default()
                    .with_labels(&labels)
                    .append_encoded_labels(out);
                put_message_field(2, out, |out| put_nonzero_varint_field(2, time_ms, out));
            });
        }
        chunk
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(test_support::scaled_cases(2000)))]
        #[test]
        fn a_rule_changes_only_the_labels_that_it_names(
            name in "up|up|[a.%/; é|=]{1,4}",
            mut labels in prop::collection::btree_map(
                "dc|dc2|name|exported_name|pod|[a-z]|[aZ.%; é=]{1,3}",
                "[a-z]{1,70}|([a;~| =é\n]|%3B|%){1,4}",
                0..5,
            ),
            pattern in prop::sample::select(&["'**'", "regex ."][..]),
            is_on_link: bool,
        ) {
            let rules = format!("{{ untag: {pattern}, names: [name, pod] }}, {{ tag: {pattern}, with: {{ dc: eu, Z: é }} }}");
            let rules = Topology::parse(&format!("mesh: m\nagents: {{ a: {{ rules: [{rules}] }} }}")).unwrap().agents.remove(0).rules;
            let router = if is_on_link {
                let filter = LinkFilter { rules: rules.into(), ..LinkFilter::default() };
                LineRouter::new(&[vec![RoutableLink { index: 0, filter, ring: None }]])
            } else {
                LineRouter::with_one_link().with_rules(NodeMetricRules::new(&rules))
            };
            labels.insert("__name__".into(), name);

            let (chunks, _) = RemoteWriteSeriesRouter::route_chunk(&router, 0, &Permissions::unrestricted(), &encode_chunk(&labels)).unwrap();

            labels.retain(|label, _| label != "name" && label != "pod");
            labels.extend([("dc".into(), "eu".into()), ("Z".into(), "é".into())]);
            prop_assert_eq!(&chunks[0].chunk.content, &encode_chunk(&labels));
        }
    }

    /// Processes one series with a sample at this timestamp, and returns the rejection reasons.
    fn rejection_reasons(labels: &[LabelPair<'_>], time_ms: i64) -> Vec<RejectionReason> {
        let mut message = vec![0x0a, 13, 0x12, 11, 0x10];
        // The timestamp is a varint of ten bytes.
        for index in 0..10 {
            let bits = (time_ms.cast_unsigned() >> (7 * index) & 0x7f).to_le_bytes()[0];
            let continuation = if index < 9 { 0x80 } else { 0 };
            message.push(bits | continuation);
        }
        let Ok(Some(RemoteWriteItem::Series(mut series))) =
            RemoteWriteParser::new(&message, RemoteWriteVersion::V1)
                .unwrap()
                .next_item()
        else {
            panic!()
        };
        series.labels = labels.into();

        let router = LineRouter::with_one_link();
        let permissions = Permissions::unrestricted();
        let mut request_router =
            RemoteWriteSeriesRouter::new(&router, 0, &permissions, RemoteWriteSenderInfo::default());
        request_router.add_item(RemoteWriteItem::Series(series));

        request_router.complete_partial_chunks();
        assert_eq!(
            request_router.take_completed_chunks().len() + request_router.stats.rejections.rejected.len(),
            1
        );
        request_router
            .stats
            .rejections
            .rejected
            .iter()
            .map(|rejection| rejection.reason)
            .collect()
    }

    #[test]
    fn a_sample_that_no_database_accepts_is_rejected() {
        const TIME_MS: i64 = 1_700_000_000_001;
        assert_eq!(rejection_reasons(&[(NAME_LABEL, b"a"), (b"b", &[b' '; 16_000])], TIME_MS), []);
        assert_eq!(
            rejection_reasons(&[(NAME_LABEL, b"a"), (b"b", &[b'x'; 17_000])], TIME_MS),
            [RejectionReason::TooLong]
        );
        assert_eq!(rejection_reasons(&[(b"a", b"b")], TIME_MS), [RejectionReason::Name]);
        for time_ms in [i64::MIN, -1000, 0, 1_700_000_000, i64::MAX] {
            assert_eq!(rejection_reasons(&[(NAME_LABEL, b"a")], time_ms), [RejectionReason::Timestamp]);
        }
    }
}
