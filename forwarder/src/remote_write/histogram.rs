//! Validates native histograms by the rules that Prometheus, Mimir, Cortex and Thanos share.

use std::ops::RangeInclusive;

use prost::Message;

/// Prometheus reduces schemas above 8 to a lower resolution.
const EXPONENTIAL_SCHEMAS: RangeInclusive<i32> = -4..=52;
const CUSTOM_BUCKETS_SCHEMA: i32 = -53;

/// `prometheus.Histogram`. Its counts are either all integers or all floats.
#[derive(Clone, Message)]
pub(super) struct RemoteWriteHistogram {
    #[prost(uint64, tag = "1")]
    count: u64,
    #[prost(double, optional, tag = "2")]
    float_count: Option<f64>,
    #[prost(double, tag = "3")]
    sum: f64,
    #[prost(sint32, tag = "4")]
    schema: i32,
    #[prost(uint64, tag = "6")]
    zero_count: u64,
    #[prost(message, repeated, tag = "8")]
    negative_spans: Vec<HistogramBucketSpan>,
    #[prost(sint64, repeated, tag = "9")]
    negative_deltas: Vec<i64>,
    #[prost(double, repeated, tag = "10")]
    negative_counts: Vec<f64>,
    #[prost(message, repeated, tag = "11")]
    positive_spans: Vec<HistogramBucketSpan>,
    #[prost(sint64, repeated, tag = "12")]
    positive_deltas: Vec<i64>,
    #[prost(double, repeated, tag = "13")]
    positive_counts: Vec<f64>,
    #[prost(double, repeated, tag = "16")]
    custom_bounds: Vec<f64>,
}

#[derive(Clone, Message)]
struct HistogramBucketSpan {
    #[prost(sint32, tag = "1")]
    offset: i32,
    #[prost(uint32, tag = "2")]
    length: u32,
}

impl RemoteWriteHistogram {
    pub(super) fn parse(bytes: &[u8]) -> Option<Self> {
        Self::decode(bytes).ok()
    }

    pub(super) fn sum_and_count(&self) -> [f64; 2] {
        [self.sum, self.float_count.unwrap_or(self.count as f64)]
    }

    pub(super) fn is_valid(&self) -> bool {
        let has_valid_schema = match self.schema {
            CUSTOM_BUCKETS_SCHEMA => self.has_valid_bounds(),
            schema => EXPONENTIAL_SCHEMAS.contains(&schema) && self.custom_bounds.is_empty(),
        };
        if !has_valid_schema {
            return false;
        }

        if self.float_count.is_some() {
            self.has_valid_float_counts()
        } else {
            self.has_valid_integer_counts()
        }
    }

    fn has_valid_bounds(&self) -> bool {
        let buckets: i64 = self
            .positive_spans
            .iter()
            .map(|span| i64::from(span.offset) + i64::from(span.length))
            .sum();
        // The last bucket has an implicit upper bound of infinity.
        let max_buckets = self.custom_bounds.len() + 1;
        let has_enough_bounds = usize::try_from(buckets).is_ok_and(|buckets| buckets <= max_buckets);

        let bounds = self.custom_bounds.iter().chain([&f64::INFINITY]);
        let is_increasing = bounds.is_sorted_by(|lower, upper| lower < upper);

        has_enough_bounds && is_increasing && self.zero_count == 0 && self.negative_spans.is_empty()
    }

    /// Float counts need not add up, because of rounding.
    fn has_valid_float_counts(&self) -> bool {
        spans_cover_buckets(&self.negative_spans, self.negative_counts.len())
            && spans_cover_buckets(&self.positive_spans, self.positive_counts.len())
            && !self
                .negative_counts
                .iter()
                .chain(&self.positive_counts)
                .any(|&count| count < 0.0)
    }

    fn has_valid_integer_counts(&self) -> bool {
        let has_valid_spans = spans_cover_buckets(&self.negative_spans, self.negative_deltas.len())
            && spans_cover_buckets(&self.positive_spans, self.positive_deltas.len());
        if !has_valid_spans {
            return false;
        }

        let Some(subtotal) = add_bucket_counts(self.zero_count, &self.negative_deltas) else {
            return false;
        };
        let Some(total) = add_bucket_counts(subtotal, &self.positive_deltas) else {
            return false;
        };

        // An observation of NaN is counted, but is in no bucket.
        if self.sum.is_nan() {
            total <= self.count
        } else {
            total == self.count
        }
    }
}

/// Whether `spans` are in order and describe this many `buckets`.
fn spans_cover_buckets(spans: &[HistogramBucketSpan], buckets: usize) -> bool {
    let is_ordered = spans.iter().skip(1).all(|span| span.offset >= 0);
    let total_length: u64 = spans.iter().map(|span| u64::from(span.length)).sum();
    is_ordered && total_length == buckets as u64
}

/// Adds delta-encoded bucket counts to `total`. Returns `None` if a count is negative.
fn add_bucket_counts(mut total: u64, deltas: &[i64]) -> Option<u64> {
    let mut count = 0_i64;
    for &delta in deltas {
        count = count.checked_add(delta)?;
        total = total.wrapping_add(u64::try_from(count).ok()?);
    }
    Some(total)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buckets_must_agree_with_the_spans_the_schema_and_the_count() {
        let base = || RemoteWriteHistogram {
            count: 5,
            positive_spans: vec![HistogramBucketSpan { offset: 0, length: 2 }],
            positive_deltas: vec![3, -1],
            ..RemoteWriteHistogram::default()
        };

        assert!(base().is_valid());
        assert!(RemoteWriteHistogram { count: 6, sum: f64::NAN, ..base() }.is_valid());
        assert!(RemoteWriteHistogram { schema: -53, custom_bounds: vec![0.5], ..base() }.is_valid());
        assert!(
            RemoteWriteHistogram {
                float_count: Some(9.0),
                positive_counts: vec![1.0, 2.0],
                ..base()
            }
            .is_valid()
        );

        assert!(!RemoteWriteHistogram { count: 6, ..base() }.is_valid());
        assert!(!RemoteWriteHistogram { count: 4, sum: f64::NAN, ..base() }.is_valid());
        assert!(!RemoteWriteHistogram { positive_deltas: vec![6, -7], ..base() }.is_valid());
        assert!(!RemoteWriteHistogram { positive_deltas: vec![5], ..base() }.is_valid());
        assert!(!RemoteWriteHistogram { schema: -5, ..base() }.is_valid());
        assert!(!RemoteWriteHistogram { schema: -53, custom_bounds: vec![2.0, 1.0], ..base() }.is_valid());
        assert!(!RemoteWriteHistogram { float_count: Some(5.0), ..base() }.is_valid());
    }
}
