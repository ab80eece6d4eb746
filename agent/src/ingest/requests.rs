//! Validates the series in a remote write request, applies permissions and rules, and splits the series into chunks per
//! link set. Does no I/O.
//!
//! Every node does this, just as every node validates the lines in a batch. A chunk that needs no changes is reproduced
//! byte for byte.

use std::borrow::Cow;
use std::collections::BTreeMap;

use forwarder::remote_write::{
    Cutter, Item, Label, Message, MessageError, NAME, Piece, Point, Sender, Series, Version, labels_of,
};
use line::{Checked, INVALID_HISTOGRAM, REFUSED_KEPT_MAX, Reason, TIMESTAMP_MAX, TIMESTAMP_MIN};
use topology::exporter_label::sample::write_sample;
use topology::exporter_label::{TagEdits, for_graphite};
use topology::model::Ruling;

use crate::ingest::cardinality::CardinalityTracker;
use crate::ingest::route::Router;
use crate::users::Permissions;

/// The maximum total size of a series' labels.
const LABELS_BYTES_MAX: usize = 16 * 1024;
/// The number of bytes quoted per label name and value when a series is rejected for its labels.
const QUOTED_BYTES: usize = 100;
/// The maximum number of labels quoted, besides the metric name.
const MAX_QUOTED_LABELS: usize = 100;

/// Statistics for a request, counted before the rules are applied.
#[derive(Debug, Default)]
pub(crate) struct Taken {
    pub(crate) floats: u64,
    pub(crate) histograms: u64,
    pub(crate) exemplars: u64,
    /// The name of one of its series.
    pub(crate) example: String,
    /// The rejected samples.
    pub(crate) refused: Checked,
    /// How many of the rejected samples were made invalid by a rule.
    pub(crate) broken: u64,
}

/// A chunk for one link set.
pub(crate) struct RoutedPiece {
    pub(crate) link_set: usize,
    pub(crate) piece: Piece,
    /// The number of samples that are copies, already counted in another chunk.
    pub(crate) copies: u32,
}

/// The chunks that are being built for one link set.
struct LinkSetChunks {
    chunker: Cutter,
    /// The number of buffered samples that are copies, already counted for another link set.
    copies: u32,
}

/// Groups the series in one request by link set.
pub(crate) struct Sorter<'a> {
    router: &'a Router,
    queue: usize,
    permissions: &'a Permissions,
    sender: Sender,
    /// Set only on the ingesting agent, which attributes the series to their producer.
    cardinality: Option<(&'a CardinalityTracker, &'a line::Sender)>,
    /// The key of the last series that was counted.
    key: Vec<u8>,
    /// Keyed by link set index.
    cutters: BTreeMap<usize, LinkSetChunks>,
    pub(crate) taken: Taken,
}

impl<'a> Sorter<'a> {
    pub(crate) fn new(
        router: &'a Router,
        queue: usize,
        permissions: &'a Permissions,
        sender: Sender,
    ) -> Self {
        Self {
            router,
            queue,
            permissions,
            sender,
            cardinality: None,
            key: Vec::new(),
            cutters: BTreeMap::new(),
            taken: Taken::default(),
        }
    }

    /// Enables cardinality tracking for the producer `from`.
    pub(crate) fn counted_in(self, cardinality: &'a CardinalityTracker, from: &'a line::Sender) -> Self {
        Self { cardinality: Some((cardinality, from)), ..self }
    }

    /// Validates and routes a `chunk` that a node created.
    pub(crate) fn sort(
        router: &'a Router,
        queue: usize,
        permissions: &'a Permissions,
        chunk: &[u8],
    ) -> Result<(Vec<RoutedPiece>, Taken), MessageError> {
        let (sender, body) = Sender::of(chunk)?;
        let mut request_router = Self::new(router, queue, permissions, sender);

        let mut message = Message::new(body, Version::One)?;
        while let Some(item) = message.next_item()? {
            request_router.add(item);
            request_router.copy_from(&mut message);
        }

        let chunks = request_router.pieces(true);
        Ok((chunks, request_router.taken))
    }

    pub(crate) fn add(&mut self, item: Item<'_>) {
        match item {
            Item::Series(series) => self.add_series(series),
            Item::Family { name, bytes } => self.add_metadata(name, bytes),
        }
    }

    /// Routes the metadata of the metric family `name` like a series without samples.
    fn add_metadata(&mut self, name: &[u8], metadata: &[u8]) {
        if !self.permissions.allows_name(name) {
            return;
        }
        if self.router.rules().rule_on(name, 0) == Ruling::Dropped {
            return;
        }

        for (link_set, _) in self.router.sets_for(self.queue, name, 0) {
            self.cutter(link_set).chunker.add_family(metadata);
        }
    }

    /// Fast path: copies the next series in `message` without decoding them, unless permissions, rules, routes or
    /// cardinality tracking need their names.
    pub(crate) fn copy_from(&mut self, message: &mut Message<'_>) {
        let rules = self.router.rules();
        let needs_names = rules.reads_names() || self.permissions.prefixes().is_some();
        if needs_names {
            return;
        }
        let Some(routes) = self.router.sets_for_all(self.queue) else { return };

        let mut counter = self.cardinality.map(|(cardinality, from)| cardinality.of(from));
        let mut node_buffer = Vec::new();
        let mut link_buffer = Vec::new();
        let mut has_full_chunk = false;
        let copied_samples = message.copy_while(|series, remaining_bytes| {
            let series = series.retagged(rules.edits(), &mut node_buffer);
            if has_full_chunk || !has_time(series.time_ms) {
                return false;
            }
            // Counting a series requires its name.
            if let Some(counter) = &mut counter
                && !counter.has_counted(series.key)
            {
                return false;
            }

            for (index, (link_set, edits)) in routes.iter().enumerate() {
                let output = self.cutter(*link_set);
                output.chunker.add_verbatim(series.retagged(edits, &mut link_buffer), remaining_bytes);
                if index > 0 {
                    output.copies += 1;
                }
                has_full_chunk |= output.chunker.has_full();
            }
            true
        });

        rules.count_tagged(copied_samples);
        self.taken.floats += copied_samples;
    }

    /// Validates and counts a series, applies the node's rules, and routes it.
    fn add_series(&mut self, mut series: Series<'_>) {
        if !has_room(&series.labels) {
            return self.refuse(Reason::TooLong, &quote(&series.labels), &series.points);
        }
        let Some(name) = series.name() else {
            return self.refuse(Reason::Name, &quote(&series.labels), &series.points);
        };
        if !self.permissions.allows_name(name.as_bytes()) {
            return self.refuse(Reason::NotAllowed, &name, &series.points);
        }
        self.reject_invalid_points(&mut series, &name);

        let samples = series.points.len() as u64;
        let floats = count_floats(&series.points);
        self.taken.floats += floats;
        self.taken.histograms += samples - floats;
        self.taken.exemplars += series.exemplars() as u64;
        if self.taken.example.is_empty() {
            self.taken.example = String::from_utf8_lossy(&for_graphite(name.as_bytes())).into();
        }

        match self.router.rules().rule_on(name.as_bytes(), samples) {
            Ruling::Dropped => {}
            Ruling::Passed(Cow::Borrowed(new_name)) if new_name == name.as_bytes() => {
                self.tag_and_route(&series, &name)
            }
            Ruling::Passed(new_name) => self.rename(series, &name, &new_name, Self::tag_and_route),
        }
    }

    /// Removes and rejects the points whose timestamp is out of range or whose histogram is invalid.
    fn reject_invalid_points(&mut self, series: &mut Series<'_>, name: &str) {
        let out_of_range: Vec<_> = series.points.extract_if(.., |point| !has_time(point.time_ms)).collect();
        self.refuse(Reason::Timestamp, name, &out_of_range);

        for point in series.points.extract_if(.., |point| !point.is_valid()) {
            let value_and_time = format!(" {INVALID_HISTOGRAM} {}", point.time_ms / 1000);
            let line = [&for_graphite(name.as_bytes()), value_and_time.as_bytes()].concat();
            self.taken.refused.refuse(Reason::Value, &line);
        }
    }

    /// Applies the node's rules that tag every metric, and routes the series.
    fn tag_and_route(&mut self, series: &Series<'_>, name: &str) {
        let rules = self.router.rules();
        rules.count_tagged(series.points.len() as u64);
        self.retag(series, name, rules.edits(), Self::keep);
    }

    /// Passes the renamed series to `next_step`, or rejects it if `new_name` is invalid.
    fn rename(
        &mut self,
        series: Series<'_>,
        old_name: &str,
        new_name: &[u8],
        next_step: impl FnOnce(&mut Self, &Series<'_>, &str),
    ) {
        let new_name = String::from_utf8_lossy(new_name);
        let labels = labels_of(&new_name, &[]);
        let series = series.with_labels(&labels);

        let has_path = !new_name.is_empty() && !new_name.starts_with(';');
        match series.name() {
            Some(name) if has_path && has_room(&series.labels) => next_step(self, &series, &name),
            _ => {
                self.taken.broken += series.points.len() as u64;
                self.refuse(Reason::Name, old_name, &series.points);
            }
        }
    }

    /// Passes the series to `next_step` with `edits` applied, or rejects it if its labels become too long.
    fn retag(
        &mut self,
        series: &Series<'_>,
        name: &str,
        edits: &TagEdits,
        next_step: impl FnOnce(&mut Self, &Series<'_>, &str),
    ) {
        if edits.is_empty() {
            return next_step(self, series, name);
        }

        let mut series = series.clone();
        series.retag(edits);

        match String::from_utf8(edits.of(name.as_bytes())) {
            Ok(name) if has_room(&series.labels) => next_step(self, &series, &name),
            _ => {
                self.taken.broken += series.points.len() as u64;
                self.refuse(Reason::TooLong, name, &series.points);
            }
        }
    }

    /// Applies the series limit, and adds the series to the chunks of its link sets.
    fn keep(&mut self, series: &Series<'_>, name: &str) {
        if let Some((cardinality, from)) = self.cardinality {
            self.key.clear();
            series.write_key(&mut self.key);
            if !cardinality.of(from).admits(&self.key, name.as_bytes()) {
                // The response counts only the samples that are written.
                let floats = count_floats(&series.points);
                self.taken.floats -= floats;
                self.taken.histograms -= series.points.len() as u64 - floats;
                return self.refuse(Reason::TooManySeries, name, &series.points);
            }
        }

        // The first link set that gets the series counts its samples. All others get copies.
        let mut is_copy = false;
        if let Some(routes) = self.router.sets_for_all(self.queue) {
            for (link_set, edits) in routes {
                self.retag(series, name, edits, |this, series, name| {
                    this.add_to_link_set(*link_set, series, name, is_copy);
                    is_copy = true;
                });
            }
            return;
        }

        let samples = series.points.len() as u64;
        for (link_set, new_name) in self.router.sets_for(self.queue, name.as_bytes(), samples) {
            let mut add = |this: &mut Self, series: &Series<'_>, name: &str| {
                this.add_to_link_set(link_set, series, name, is_copy);
                is_copy = true;
            };
            match new_name {
                None => add(self, series, name),
                Some(new_name) => self.rename(series.clone(), name, &new_name, add),
            }
        }
    }

    /// Adds a series to one link set. Points that fit into no chunk are rejected, unless they are copies.
    fn add_to_link_set(&mut self, link_set: usize, series: &Series<'_>, name: &str, is_copy: bool) {
        let output = self.cutter(link_set);
        let oversized_points = output.chunker.add(series, name.len());
        if is_copy {
            let added_points = series.points.len() - oversized_points.len();
            output.copies += u32::try_from(added_points).unwrap_or(0);
        } else {
            self.refuse(Reason::TooLong, name, &oversized_points);
        }
    }

    fn cutter(&mut self, link_set: usize) -> &mut LinkSetChunks {
        self.cutters
            .entry(link_set)
            .or_insert_with(|| LinkSetChunks { chunker: Cutter::new(&self.sender), copies: 0 })
    }

    fn refuse(&mut self, reason: Reason, name: &str, points: &[Point<'_>]) {
        for point in points {
            // Beyond the limit, rejections are only counted and need no text.
            let mut line = String::new();
            if self.taken.refused.refused.len() < REFUSED_KEPT_MAX {
                line.push_str(name);
                write_sample(point.float.map_or(f64::NAN, f64::from_bits), point.time_ms, &mut line);
            }
            self.taken.refused.refuse(reason, line.trim_end().as_bytes());
        }
    }

    /// Removes and returns the full chunks, or all chunks at the end of the request.
    pub(crate) fn pieces(&mut self, is_end: bool) -> Vec<RoutedPiece> {
        let mut chunks = Vec::new();
        for (&link_set, output) in &mut self.cutters {
            if is_end {
                output.chunker.close();
            }

            for chunk in output.chunker.take() {
                let copies = chunk.metrics().min(output.copies);
                output.copies -= copies;
                chunks.push(RoutedPiece { link_set, piece: chunk, copies });
            }
        }
        chunks
    }
}

fn count_floats(points: &[Point<'_>]) -> u64 {
    points.iter().filter(|point| point.float.is_some()).count() as u64
}

fn has_room(labels: &[Label<'_>]) -> bool {
    let total_bytes: usize = labels.iter().map(|(name, value)| name.len() + value.len()).sum();
    total_bytes <= LABELS_BYTES_MAX
}

fn has_time(time_ms: i64) -> bool {
    (TIMESTAMP_MIN..=TIMESTAMP_MAX).contains(&time_ms.div_euclid(1000))
}

/// Formats the labels of a rejected series, so that its sender can identify it.
fn quote(labels: &[Label<'_>]) -> String {
    let mut text = match labels.iter().find(|(name, _)| *name == NAME) {
        Some((_, metric_name)) => truncate_and_escape(metric_name),
        None => String::new(),
    };

    let other_labels = labels.iter().filter(|(name, _)| *name != NAME);
    for (name, value) in other_labels.take(MAX_QUOTED_LABELS) {
        text += &format!(";{}={}", truncate_and_escape(name), truncate_and_escape(value));
    }
    text
}

fn truncate_and_escape(bytes: &[u8]) -> String {
    let prefix = bytes[..bytes.len().min(QUOTED_BYTES)].escape_ascii();
    let ellipsis = if bytes.len() > QUOTED_BYTES { "..." } else { "" };
    format!("{prefix}{ellipsis}")
}

#[cfg(test)]
mod tests {
    use forwarder::remote_write::protobuf::{put_nested, put_number};
    use proptest::prelude::*;
    use topology::Topology;

    use super::*;
    use crate::ingest::route::{LinkFilter, QueueLink};
    use crate::ingest::rules::Rules;

    /// A chunk with two samples of a series. The second one can take the fast path.
    fn piece(labels: &BTreeMap<String, String>) -> Vec<u8> {
        let labels: Vec<_> = labels.clone().into_iter().collect();
        let mut chunk = vec![0, 0];
        for time_ms in [1_700_000_000_000, 1_700_000_000_001] {
            put_nested(1, &mut chunk, |out| {
                Series::default().with_labels(&labels).write_key(out);
                put_nested(2, out, |out| put_number(2, time_ms, out));
            });
        }
        chunk
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(crate::cases::scaled(2000)))]
        #[test]
        fn a_rule_changes_only_the_labels_that_it_names(
            name in "up|up|[a.%/; é|=]{1,4}",
            mut labels in prop::collection::btree_map(
                "dc|dc2|name|exported_name|pod|[a-z]|[aZ.%; é=]{1,3}",
                "[a-z]{1,70}|([a;~| =é\n]|%3B|%){1,4}",
                0..5,
            ),
            pattern in prop::sample::select(&["'**'", "regex ^"][..]),
            is_on_link: bool,
        ) {
            let rules = format!("{{ untag: {pattern}, names: [name, pod] }}, {{ tag: {pattern}, with: {{ dc: eu, Z: é }} }}");
            let rules = Topology::parse(&format!("mesh: m\nagents: {{ a: {{ rules: [{rules}] }} }}")).unwrap().agents.remove(0).rules;
            let router = if is_on_link {
                let filter = LinkFilter { rules: rules.into(), ..LinkFilter::default() };
                Router::new(&[vec![QueueLink { link: 0, takes: filter, ring: None }]])
            } else {
                Router::to_one_link().with_rules(Rules::new(&rules))
            };
            labels.insert("__name__".into(), name);

            let (chunks, _) = Sorter::sort(&router, 0, &Permissions::of_everybody(), &piece(&labels)).unwrap();

            labels.retain(|label, _| label != "name" && label != "pod");
            labels.extend([("dc".into(), "eu".into()), ("Z".into(), "é".into())]);
            prop_assert_eq!(&chunks[0].piece.content, &piece(&labels));
        }
    }

    /// Processes one series with a sample at this timestamp, and returns the rejection reasons.
    fn refused(labels: &[Label<'_>], time_ms: i64) -> Vec<Reason> {
        let mut message = vec![0x0a, 13, 0x12, 11, 0x10];
        // The timestamp is a varint of ten bytes.
        for index in 0..10 {
            let bits = (time_ms.cast_unsigned() >> (7 * index) & 0x7f).to_le_bytes()[0];
            let continuation = if index < 9 { 0x80 } else { 0 };
            message.push(bits | continuation);
        }
        let Ok(Some(Item::Series(mut series))) = Message::new(&message, Version::One).unwrap().next_item()
        else {
            panic!()
        };
        series.labels = labels.into();

        let router = Router::to_one_link();
        let permissions = Permissions::of_everybody();
        let mut request_router = Sorter::new(&router, 0, &permissions, Sender::default());
        request_router.add(Item::Series(series));

        assert_eq!(request_router.pieces(true).len() + request_router.taken.refused.refused.len(), 1);
        request_router.taken.refused.refused.iter().map(|rejection| rejection.reason).collect()
    }

    #[test]
    fn a_sample_that_no_database_accepts_is_rejected() {
        const TIME_MS: i64 = 1_700_000_000_001;
        assert_eq!(refused(&[(NAME, b"a"), (b"b", &[b' '; 16_000])], TIME_MS), []);
        assert_eq!(refused(&[(NAME, b"a"), (b"b", &[b'x'; 17_000])], TIME_MS), [Reason::TooLong]);
        assert_eq!(refused(&[(b"a", b"b")], TIME_MS), [Reason::Name]);
        for time_ms in [i64::MIN, -1000, 0, 1_700_000_000, i64::MAX] {
            assert_eq!(refused(&[(NAME, b"a")], time_ms), [Reason::Timestamp]);
        }
    }
}
