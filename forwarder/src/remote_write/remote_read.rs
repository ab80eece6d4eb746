//! Encodes remote read requests for given series, and parses the responses.
//!
//! A query also matches series with more labels, and Prometheus adds its `external_labels` to every result. To tell the
//! two apart, a query can require that the additional labels are absent. Those that still appear are external.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use super::labels::sanitize_labels_if_needed;
use super::protobuf::{ProtobufReader, put_bytes_field, put_message_field, put_nonzero_varint_field};
use super::{MalformedProtobufError, RemoteWriteItem, RemoteWriteSample, RemoteWriteSeries};

// The field numbers of `ReadRequest`, `Query` and `LabelMatcher`.
const REQUEST_QUERIES: u8 = 1;
const QUERY_START_TIMESTAMP: u8 = 1;
const QUERY_END_TIMESTAMP: u8 = 2;
const QUERY_MATCHERS: u8 = 3;
const MATCHER_TYPE: u8 = 1;
const MATCHER_NAME: u8 = 2;
const MATCHER_VALUE: u8 = 3;

/// Prometheus would rewrite an equality matcher that equals an external label, and then read a different series.
const REGEX_MATCHER: u64 = 2;
/// The maximum number of labels that a query requires to be absent.
const MAX_ABSENT_LABELS: usize = 64;

/// The names of the labels that a series must not have, unless its query has a value for them.
pub(crate) type RequiredAbsentLabels = BTreeSet<Vec<u8>>;

/// A query for the samples of one series.
pub(crate) struct RemoteReadQuery {
    labels: Vec<(Vec<u8>, Vec<u8>)>,
    time_range_ms: RangeInclusive<i64>,
}

/// The samples that a query has found, in timestamp order.
pub(crate) struct RemoteReadSamples<'a>(Vec<RemoteWriteSample<'a>>);

impl RemoteReadQuery {
    /// A query for the series of `entry`, under the name that [`super::RemoteWriteEncoder`] gives it.
    pub(crate) fn new(
        entry: &[u8],
        has_plain_names: bool,
        time_range_ms: RangeInclusive<i64>,
    ) -> Result<Self, MalformedProtobufError> {
        let RemoteWriteItem::Series(series) = RemoteWriteItem::from_entry(entry)? else {
            return Err(MalformedProtobufError);
        };

        let sanitized_labels = if has_plain_names {
            sanitize_labels_if_needed(&series.labels)
        } else {
            None
        };
        let labels = match sanitized_labels {
            Some(labels) => labels
                .iter()
                .map(|(name, value)| (name.as_bytes().into(), value.as_bytes().into()))
                .collect(),
            None => series
                .labels
                .iter()
                .map(|&(name, value)| (name.into(), value.into()))
                .collect(),
        };
        Ok(Self { labels, time_range_ms })
    }

    fn has_label(&self, label: &[u8]) -> bool {
        self.labels.iter().any(|(name, _)| name == label)
    }

    /// Appends the query to a `ReadRequest`.
    pub(crate) fn append_to_request(&self, absent_labels: &RequiredAbsentLabels, request: &mut Vec<u8>) {
        put_message_field(REQUEST_QUERIES, request, |out| {
            put_nonzero_varint_field(QUERY_START_TIMESTAMP, self.time_range_ms.start().cast_unsigned(), out);
            put_nonzero_varint_field(QUERY_END_TIMESTAMP, self.time_range_ms.end().cast_unsigned(), out);

            for (name, value) in &self.labels {
                put_message_field(QUERY_MATCHERS, out, |matcher| {
                    put_nonzero_varint_field(MATCHER_TYPE, REGEX_MATCHER, matcher);
                    put_bytes_field(MATCHER_NAME, name, matcher);
                    put_bytes_field(MATCHER_VALUE, &escape_regex(value), matcher);
                });
            }

            // The default matcher requires an empty value, which means that the label is absent.
            for name in absent_labels.iter().filter(|name| !self.has_label(name)) {
                put_message_field(QUERY_MATCHERS, out, |matcher| {
                    put_bytes_field(MATCHER_NAME, name, matcher)
                });
            }
        });
    }

    /// Reads the next result of a `ReadResponse` to a request with these `absent_labels`. If it has only series with
    /// extra labels, their names are added to `ambiguous_labels`.
    pub(crate) fn parse_result<'a>(
        &self,
        response: &mut ProtobufReader<'a>,
        absent_labels: &RequiredAbsentLabels,
        ambiguous_labels: &mut RequiredAbsentLabels,
    ) -> Result<RemoteReadSamples<'a>, MalformedProtobufError> {
        let (_, result) = response.next()?.ok_or(MalformedProtobufError)?;
        let mut result = ProtobufReader(result.bytes()?);

        let mut fewest_extra_labels = Vec::new();
        while let Some((_, series)) = result.next()? {
            let RemoteWriteSeries { labels, mut points, .. } =
                RemoteWriteSeries::parse(series.bytes()?, None).map_err(|_| MalformedProtobufError)?;
            let extra_labels: Vec<_> = labels
                .iter()
                .map(|&(name, _)| name)
                .filter(|&name| !self.has_label(name) && !absent_labels.contains(name))
                .collect();

            if extra_labels.is_empty() {
                points.sort_by_key(|point| point.time_ms);
                return Ok(RemoteReadSamples(points));
            }
            if fewest_extra_labels.is_empty() || extra_labels.len() < fewest_extra_labels.len() {
                fewest_extra_labels = extra_labels;
            }
        }

        if absent_labels.len() + ambiguous_labels.len() + fewest_extra_labels.len() <= MAX_ABSENT_LABELS {
            ambiguous_labels.extend(fewest_extra_labels.into_iter().map(Vec::from));
        }
        Ok(RemoteReadSamples(Vec::new()))
    }
}

/// A regular expression that matches only `value`.
fn escape_regex(value: &[u8]) -> Vec<u8> {
    const METACHARACTERS: &[u8] = br"\.+*?()|[]{}^$";

    let mut regex = Vec::with_capacity(value.len());
    for &byte in value {
        if METACHARACTERS.contains(&byte) {
            regex.push(b'\\');
        }
        regex.push(byte);
    }
    regex
}

impl RemoteReadSamples<'_> {
    /// The timestamp of the last sample.
    pub(crate) fn latest_timestamp_ms(&self) -> Option<i64> {
        self.0.last().map(|point| point.time_ms)
    }

    /// Whether there is a sample with the timestamp and value of `entry`.
    pub(crate) fn contains_entry(&self, entry: &[u8]) -> bool {
        let Ok(RemoteWriteItem::Series(series)) = RemoteWriteItem::from_entry(entry) else {
            return false;
        };
        series.points.iter().any(|point| self.contains_point(point))
    }

    fn contains_point(&self, point: &RemoteWriteSample<'_>) -> bool {
        match self
            .0
            .binary_search_by_key(&point.time_ms, |stored_point| stored_point.time_ms)
        {
            Ok(index) => self.0[index].has_same_value(point),
            Err(_) => false,
        }
    }
}
