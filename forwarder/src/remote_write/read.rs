//! Encodes remote read requests for given series, and parses the responses.
//!
//! A query also matches series with more labels, and Prometheus adds its `external_labels` to every result. To tell the
//! two apart, a query can require that the additional labels are absent. Those that still appear are external.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use super::lines::plain_labels;
use super::protobuf::{Fields, put_bytes, put_nested, put_number};
use super::{Item, Malformed, Point, Series};

/// Prometheus would rewrite an equality matcher that equals an external label, and then read a different series.
const REGEX_MATCHER: u64 = 2;
/// The maximum number of labels that a query requires to be absent.
const ABSENT_MAX: usize = 64;

/// The names of the labels that a series must not have, unless its query has a value for them.
pub(crate) type AbsentLabels = BTreeSet<Vec<u8>>;

/// A query for the samples of one series.
pub(crate) struct Query {
    labels: Vec<(Vec<u8>, Vec<u8>)>,
    times_ms: RangeInclusive<i64>,
}

/// The samples that a query has found, in timestamp order.
pub(crate) struct Stored<'a>(Vec<Point<'a>>);

impl Query {
    /// A query for the series of `entry`, under the name that [`super::Writer`] gives it.
    pub(crate) fn new(
        entry: &[u8],
        has_plain_names: bool,
        times_ms: RangeInclusive<i64>,
    ) -> Result<Self, Malformed> {
        let Item::Series(series) = Item::of_entry(entry)? else { return Err(Malformed) };
        let labels = match plain_labels(&series.labels).filter(|_| has_plain_names) {
            Some(plain) => plain.into_iter().map(|(name, value)| (name.into(), value.into())).collect(),
            None => series.labels.iter().map(|&(name, value)| (name.into(), value.into())).collect(),
        };
        Ok(Self { labels, times_ms })
    }

    fn has(&self, label: &[u8]) -> bool {
        self.labels.iter().any(|(name, _)| name == label)
    }

    /// Appends the query to a `ReadRequest`.
    pub(crate) fn write(&self, absent: &AbsentLabels, request: &mut Vec<u8>) {
        put_nested(1, request, |out| {
            put_number(1, self.times_ms.start().cast_unsigned(), out);
            put_number(2, self.times_ms.end().cast_unsigned(), out);
            for (name, value) in &self.labels {
                put_nested(3, out, |matcher| {
                    put_number(1, REGEX_MATCHER, matcher);
                    put_bytes(2, name, matcher);
                    put_bytes(3, &regex_for(value), matcher);
                });
            }
            for name in absent.iter().filter(|name| !self.has(name)) {
                put_nested(3, out, |matcher| put_bytes(2, name, matcher));
            }
        });
    }

    /// Reads the next result of a `ReadResponse` to a request with these `absent` labels. If it has only series with
    /// further labels, their names are added to `doubtful`.
    pub(crate) fn read<'a>(
        &self,
        response: &mut Fields<'a>,
        absent: &AbsentLabels,
        doubtful: &mut AbsentLabels,
    ) -> Result<Stored<'a>, Malformed> {
        let mut result = Fields(response.next()?.ok_or(Malformed)?.1.bytes()?);
        let mut fewest = Vec::new();
        while let Some((_, series)) = result.next()? {
            let Series { labels, mut points, .. } =
                Series::read(series.bytes()?, None).map_err(|_| Malformed)?;
            let further = Vec::from_iter(
                labels.iter().map(|it| it.0).filter(|&it| !self.has(it) && !absent.contains(it)),
            );
            if further.is_empty() {
                points.sort_by_key(|it| it.time_ms);
                return Ok(Stored(points));
            }
            if fewest.is_empty() || further.len() < fewest.len() {
                fewest = further;
            }
        }
        if absent.len() + doubtful.len() + fewest.len() <= ABSENT_MAX {
            doubtful.extend(fewest.into_iter().map(Vec::from));
        }
        Ok(Stored(Vec::new()))
    }
}

/// A regular expression that matches only `value`.
fn regex_for(value: &[u8]) -> Vec<u8> {
    let escape = |&byte| br"\.+*?()|[]{}^$".contains(&byte).then_some(b'\\').into_iter().chain([byte]);
    value.iter().flat_map(escape).collect()
}

impl Stored<'_> {
    /// The timestamp of the last sample.
    pub(crate) fn latest_ms(&self) -> Option<i64> {
        self.0.last().map(|it| it.time_ms)
    }

    /// Whether there is a sample with the timestamp and value of `entry`.
    pub(crate) fn contains(&self, entry: &[u8]) -> bool {
        let is_stored = |point: &Point<'_>| {
            self.0
                .binary_search_by_key(&point.time_ms, |it| it.time_ms)
                .is_ok_and(|at| self.0[at].has_value_of(point))
        };
        matches!(Item::of_entry(entry), Ok(Item::Series(series)) if series.points.iter().any(is_stored))
    }
}
