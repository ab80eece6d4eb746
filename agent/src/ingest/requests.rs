//! Validates the series in a remote write request, applies permissions and rules, and splits the series into pieces per
//! link set. Does no I/O.
//!
//! Every node does this, just as every node validates the lines in a batch. A piece that needs no changes is reproduced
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

/// A piece for one link set.
pub(crate) struct RoutedPiece {
    pub(crate) link_set: usize,
    pub(crate) piece: Piece,
    /// The number of samples that are copies, already counted in another piece.
    pub(crate) copies: u32,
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
    /// The cutter and its number of copied samples, keyed by link set index.
    cutters: BTreeMap<usize, (Cutter, u32)>,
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

    /// Validates and routes a `piece` that a node created.
    pub(crate) fn sort(
        router: &'a Router,
        queue: usize,
        permissions: &'a Permissions,
        piece: &[u8],
    ) -> Result<(Vec<RoutedPiece>, Taken), MessageError> {
        let (sender, message) = Sender::of(piece)?;
        let (mut sorter, mut message) =
            (Self::new(router, queue, permissions, sender), Message::new(message, Version::One)?);
        while let Some(item) = message.next_item()? {
            sorter.add(item);
            sorter.copy_from(&mut message);
        }
        Ok((sorter.pieces(true), sorter.taken))
    }

    pub(crate) fn add(&mut self, item: Item<'_>) {
        match item {
            Item::Series(series) => self.add_series(series),
            Item::Family { name, bytes } => {
                if self.permissions.allows_name(name)
                    && self.router.rules().rule_on(name, 0) != Ruling::Dropped
                {
                    self.router
                        .sets_for(self.queue, name, 0)
                        .into_iter()
                        .for_each(|(set, _)| self.cutter(set).0.add_family(bytes));
                }
            }
        }
    }

    /// Fast path: copies the next series in `message` without decoding them, unless permissions, rules, routes or
    /// cardinality tracking need their names.
    pub(crate) fn copy_from(&mut self, message: &mut Message<'_>) {
        let rules = self.router.rules();
        let needs_names = rules.reads_names() || self.permissions.prefixes().is_some();
        let Some(sets) = self.router.sets_for_all(self.queue).filter(|_| !needs_names) else { return };
        let mut counter = self.cardinality.map(|(cardinality, from)| cardinality.of(from));
        let (mut of_node, mut of_link, mut has_full) = (Vec::new(), Vec::new(), false);
        let copied = message.copy_while(|series, bytes_left| {
            let series = series.retagged(rules.edits(), &mut of_node);
            if has_full
                || !has_time(series.time_ms)
                || counter.as_mut().is_some_and(|it| !it.has_counted(series.key))
            {
                return false;
            }
            for (place, (link_set, edits)) in sets.iter().enumerate() {
                let (cutter, copies) = self.cutter(*link_set);
                cutter.add_verbatim(series.retagged(edits, &mut of_link), bytes_left);
                *copies += u32::from(place > 0);
                has_full |= cutter.has_full();
            }
            true
        });
        rules.count_tagged(copied);
        self.taken.floats += copied;
    }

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
        let timeless = Vec::from_iter(series.points.extract_if(.., |it| !has_time(it.time_ms)));
        self.refuse(Reason::Timestamp, &name, &timeless);
        for Point { time_ms, .. } in series.points.extract_if(.., |it| !it.is_valid()) {
            let rest = format!(" {INVALID_HISTOGRAM} {}", time_ms / 1000);
            self.taken
                .refused
                .refuse(Reason::Value, &[&for_graphite(name.as_bytes()), rest.as_bytes()].concat());
        }
        let floats = series.points.iter().filter(|it| it.float.is_some()).count() as u64;
        self.taken.floats += floats;
        self.taken.histograms += series.points.len() as u64 - floats;
        self.taken.exemplars += series.exemplars() as u64;
        if self.taken.example.is_empty() {
            self.taken.example = String::from_utf8_lossy(&for_graphite(name.as_bytes())).into();
        }
        let rules = self.router.rules();
        let pass = |sorter: &mut Self, series: &Series<'_>, name: &str| {
            rules.count_tagged(series.points.len() as u64);
            sorter.retag(series, name, rules.edits(), Self::keep);
        };
        match rules.rule_on(name.as_bytes(), series.points.len() as u64) {
            Ruling::Dropped => {}
            Ruling::Passed(Cow::Borrowed(same)) if same == name.as_bytes() => pass(self, &series, &name),
            Ruling::Passed(new) => self.rename(series, &name, &new, pass),
        }
    }

    /// Passes the renamed series to `then`, or rejects it if the `new` name is invalid.
    fn rename(
        &mut self,
        series: Series<'_>,
        old: &str,
        new: &[u8],
        then: impl FnOnce(&mut Self, &Series<'_>, &str),
    ) {
        let new = String::from_utf8_lossy(new);
        let labels = labels_of(&new, &[]);
        let series = series.with_labels(&labels);
        match series.name().filter(|_| !new.is_empty() && !new.starts_with(';') && has_room(&series.labels)) {
            Some(name) => then(self, &series, &name),
            None => {
                self.taken.broken += series.points.len() as u64;
                self.refuse(Reason::Name, old, &series.points);
            }
        }
    }

    /// Passes the series to `then` with `edits` applied, or rejects it if its labels become too long.
    fn retag(
        &mut self,
        series: &Series<'_>,
        name: &str,
        edits: &TagEdits,
        then: impl FnOnce(&mut Self, &Series<'_>, &str),
    ) {
        if edits.is_empty() {
            return then(self, series, name);
        }
        let mut series = series.clone();
        series.retag(edits);
        match String::from_utf8(edits.of(name.as_bytes())) {
            Ok(name) if has_room(&series.labels) => then(self, &series, &name),
            _ => {
                self.taken.broken += series.points.len() as u64;
                self.refuse(Reason::TooLong, name, &series.points);
            }
        }
    }

    fn keep(&mut self, series: &Series<'_>, name: &str) {
        if let Some((cardinality, from)) = self.cardinality {
            self.key.clear();
            series.write_key(&mut self.key);
            if !cardinality.of(from).admits(&self.key, name.as_bytes()) {
                // The response counts only the samples that are written.
                let floats = series.points.iter().filter(|it| it.float.is_some()).count() as u64;
                self.taken.floats -= floats;
                self.taken.histograms -= series.points.len() as u64 - floats;
                return self.refuse(Reason::TooManySeries, name, &series.points);
            }
        }
        let mut is_copy = false;
        let mut cut = |sorter: &mut Self, link_set, series: &Series<'_>, name: &str| {
            let (cutter, copies) = sorter.cutter(link_set);
            let too_large = cutter.add(series, name.len());
            match std::mem::replace(&mut is_copy, true) {
                false => sorter.refuse(Reason::TooLong, name, &too_large),
                true => *copies += u32::try_from(series.points.len() - too_large.len()).unwrap_or(0),
            }
        };
        if let Some(sets) = self.router.sets_for_all(self.queue) {
            for (set, edits) in sets {
                self.retag(series, name, edits, |sorter, series, name| cut(sorter, *set, series, name));
            }
            return;
        }
        for (set, new) in self.router.sets_for(self.queue, name.as_bytes(), series.points.len() as u64) {
            match new {
                None => cut(self, set, series, name),
                Some(new) => self.rename(series.clone(), name, &new, |sorter, series, name| {
                    cut(sorter, set, series, name)
                }),
            }
        }
    }

    fn cutter(&mut self, link_set: usize) -> &mut (Cutter, u32) {
        self.cutters.entry(link_set).or_insert_with(|| (Cutter::new(&self.sender), 0))
    }

    fn refuse(&mut self, reason: Reason, name: &str, points: &[Point<'_>]) {
        for point in points {
            let mut line = String::new();
            if self.taken.refused.refused.len() < REFUSED_KEPT_MAX {
                line.push_str(name);
                write_sample(point.float.map_or(f64::NAN, f64::from_bits), point.time_ms, &mut line);
            }
            self.taken.refused.refuse(reason, line.trim_end().as_bytes());
        }
    }

    /// Removes and returns the full pieces, or all pieces at the end of the request.
    pub(crate) fn pieces(&mut self, is_end: bool) -> Vec<RoutedPiece> {
        let mut pieces = Vec::new();
        for (&link_set, (cutter, copies_left)) in &mut self.cutters {
            if is_end {
                cutter.close();
            }
            for piece in cutter.take() {
                let copies = piece.metrics().min(*copies_left);
                *copies_left -= copies;
                pieces.push(RoutedPiece { link_set, piece, copies });
            }
        }
        pieces
    }
}

fn has_room(labels: &[Label<'_>]) -> bool {
    labels.iter().map(|(name, value)| name.len() + value.len()).sum::<usize>() <= LABELS_BYTES_MAX
}

fn has_time(time_ms: i64) -> bool {
    (TIMESTAMP_MIN..=TIMESTAMP_MAX).contains(&time_ms.div_euclid(1000))
}

/// Formats the labels of a rejected series, so that its sender can identify it.
fn quote(labels: &[Label<'_>]) -> String {
    let short = |bytes: &[u8]| {
        let shown = bytes[..bytes.len().min(QUOTED_BYTES)].escape_ascii();
        format!("{shown}{}", if bytes.len() > QUOTED_BYTES { "..." } else { "" })
    };
    let name = labels.iter().filter(|(name, _)| *name == NAME).map(|(_, value)| short(value));
    let others = labels.iter().filter(|(name, _)| *name != NAME).take(QUOTED_BYTES);
    name.take(1).chain(others.map(|(name, value)| format!(";{}={}", short(name), short(value)))).collect()
}

#[cfg(test)]
mod tests {
    use forwarder::remote_write::protobuf::{put_nested, put_number};
    use proptest::prelude::*;
    use topology::Topology;

    use super::*;
    use crate::ingest::route::{LinkFilter, QueueLink};
    use crate::ingest::rules::Rules;

    /// A piece with two samples of a series. The second one can take the fast path.
    fn piece(labels: &BTreeMap<String, String>) -> Vec<u8> {
        let (labels, mut piece) = (Vec::from_iter(labels.clone()), vec![0, 0]);
        for time_ms in [1_700_000_000_000, 1_700_000_000_001] {
            put_nested(1, &mut piece, |out| {
                Series::default().with_labels(&labels).write_key(out);
                put_nested(2, out, |out| put_number(2, time_ms, out));
            });
        }
        piece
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
            let router = match is_on_link {
                true => Router::new(&[vec![QueueLink { link: 0, takes: LinkFilter { rules: rules.into(), ..LinkFilter::default() }, ring: None }]]),
                false => Router::to_one_link().with_rules(Rules::new(&rules)),
            };
            labels.insert("__name__".into(), name);
            let found = Sorter::sort(&router, 0, &Permissions::of_everybody(), &piece(&labels)).unwrap().0;
            labels.retain(|label, _| label != "name" && label != "pod");
            labels.extend([("dc".into(), "eu".into()), ("Z".into(), "é".into())]);
            prop_assert_eq!(&found[0].piece.content, &piece(&labels));
        }
    }

    /// Processes one series with a sample at this timestamp, and returns the rejection reasons.
    fn refused(labels: &[Label<'_>], time_ms: i64) -> Vec<Reason> {
        let mut message = vec![0x0a, 13, 0x12, 11, 0x10];
        message.extend(
            (0..10).map(|at| {
                (time_ms.cast_unsigned() >> (7 * at) & 0x7f).to_le_bytes()[0] | u8::from(at < 9) << 7
            }),
        );
        let Ok(Some(Item::Series(mut series))) = Message::new(&message, Version::One).unwrap().next_item()
        else {
            panic!()
        };
        series.labels = labels.into();
        let (router, permissions) = (Router::to_one_link(), Permissions::of_everybody());
        let mut sorter = Sorter::new(&router, 0, &permissions, Sender::default());
        sorter.add(Item::Series(series));
        assert_eq!(sorter.pieces(true).len() + sorter.taken.refused.refused.len(), 1);
        sorter.taken.refused.refused.iter().map(|it| it.reason).collect()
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
