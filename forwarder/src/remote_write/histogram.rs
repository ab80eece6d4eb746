//! Validates native histograms by the rules that Prometheus, Mimir, Cortex and Thanos share.

use std::ops::RangeInclusive;

use prost::Message;

/// Prometheus reduces schemas above 8 to a lower resolution.
const EXPONENTIAL_SCHEMAS: RangeInclusive<i32> = -4..=52;
const CUSTOM_BUCKETS_SCHEMA: i32 = -53;

/// `prometheus.Histogram`. Its counts are either all integers or all floats.
#[derive(Clone, Message)]
pub(super) struct Histogram {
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
    negative_spans: Vec<Span>,
    #[prost(sint64, repeated, tag = "9")]
    negative_deltas: Vec<i64>,
    #[prost(double, repeated, tag = "10")]
    negative_counts: Vec<f64>,
    #[prost(message, repeated, tag = "11")]
    positive_spans: Vec<Span>,
    #[prost(sint64, repeated, tag = "12")]
    positive_deltas: Vec<i64>,
    #[prost(double, repeated, tag = "13")]
    positive_counts: Vec<f64>,
    #[prost(double, repeated, tag = "16")]
    custom_bounds: Vec<f64>,
}

#[derive(Clone, Message)]
struct Span {
    #[prost(sint32, tag = "1")]
    offset: i32,
    #[prost(uint32, tag = "2")]
    length: u32,
}

impl Histogram {
    pub(super) fn read(bytes: &[u8]) -> Option<Self> {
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
        has_valid_schema
            && if self.float_count.is_some() { self.has_valid_floats() } else { self.has_valid_integers() }
    }

    fn has_valid_bounds(&self) -> bool {
        let buckets: i64 =
            self.positive_spans.iter().map(|it| i64::from(it.offset) + i64::from(it.length)).sum();
        usize::try_from(buckets).is_ok_and(|buckets| buckets <= self.custom_bounds.len() + 1)
            && self.custom_bounds.iter().chain([&f64::INFINITY]).is_sorted_by(|one, next| one < next)
            && self.zero_count == 0
            && self.negative_spans.is_empty()
    }

    /// Float counts need not add up, because of rounding.
    fn has_valid_floats(&self) -> bool {
        covers(&self.negative_spans, self.negative_counts.len())
            && covers(&self.positive_spans, self.positive_counts.len())
            && !self.negative_counts.iter().chain(&self.positive_counts).any(|&count| count < 0.0)
    }

    fn has_valid_integers(&self) -> bool {
        let total = add_buckets(self.zero_count, &self.negative_deltas)
            .and_then(|it| add_buckets(it, &self.positive_deltas));
        covers(&self.negative_spans, self.negative_deltas.len())
            && covers(&self.positive_spans, self.positive_deltas.len())
            // An observation of NaN is counted, but is in no bucket.
            && total.is_some_and(|total| total == self.count || self.sum.is_nan() && total < self.count)
    }
}

/// Whether `spans` are in order and describe this many `buckets`.
fn covers(spans: &[Span], buckets: usize) -> bool {
    spans.iter().skip(1).all(|it| it.offset >= 0)
        && spans.iter().map(|it| u64::from(it.length)).sum::<u64>() == buckets as u64
}

/// Adds delta-encoded bucket counts to `total`. Returns `None` if a count is negative.
fn add_buckets(total: u64, deltas: &[i64]) -> Option<u64> {
    let mut count = 0_i64;
    deltas.iter().try_fold(total, |total, delta| {
        count = count.checked_add(*delta)?;
        Some(total.wrapping_add(count.try_into().ok()?))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buckets_must_agree_with_the_spans_the_schema_and_the_count() {
        let is_valid = |change: fn(&mut Histogram)| {
            let positive_spans = vec![Span { offset: 0, length: 2 }];
            let mut histogram =
                Histogram { count: 5, positive_spans, positive_deltas: vec![3, -1], ..Histogram::default() };
            change(&mut histogram);
            histogram.is_valid()
        };
        assert!(is_valid(|_| {}));
        assert!(is_valid(|it| (it.count, it.sum) = (6, f64::NAN)));
        assert!(is_valid(|it| (it.schema, it.custom_bounds) = (-53, vec![0.5])));
        assert!(is_valid(|it| (it.float_count, it.positive_counts) = (Some(9.0), vec![1.0, 2.0])));
        assert!(!is_valid(|it| it.count = 6));
        assert!(!is_valid(|it| (it.count, it.sum) = (4, f64::NAN)));
        assert!(!is_valid(|it| it.positive_deltas = vec![6, -7]));
        assert!(!is_valid(|it| it.positive_deltas = vec![5]));
        assert!(!is_valid(|it| it.schema = -5));
        assert!(!is_valid(|it| (it.schema, it.custom_bounds) = (-53, vec![2.0, 1.0])));
        assert!(!is_valid(|it| it.float_count = Some(5.0)));
    }
}
