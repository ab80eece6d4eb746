//! Passes the samples of a remote write request to the collision detector.
//!
//! NaN samples are skipped, because the stale marker of a series may arrive after its successor has started.

use forwarder::remote_write::{RemoteWriteSeries, SingleSampleRawSeries};

use super::{MergingRules, RuleCollisionDetector, SeriesChange, SeriesKeyFormat};

/// Records how rules change the series of one request.
#[derive(Clone, Copy)]
pub(in crate::ingest) struct RequestCollisionRecorder<'a> {
    detector: &'a RuleCollisionDetector,
    destination: u64,
}

impl<'a> RequestCollisionRecorder<'a> {
    pub(in crate::ingest) fn new(
        detector: &'a RuleCollisionDetector,
        queue: usize,
        tenant: &[Vec<u8>],
    ) -> Self {
        Self {
            detector,
            destination: detector.destination_id(queue, tenant),
        }
    }

    /// Records a series whose tags were edited on the fast path.
    #[inline]
    pub(in crate::ingest) fn record_undecoded(
        self,
        rules: &[MergingRules],
        input: &SingleSampleRawSeries<'_>,
        output: &SingleSampleRawSeries<'_>,
    ) {
        if !rules.is_empty() && !input.is_nan() {
            let change = self.change(SeriesKeyFormat::Labels, input.key, output.key);
            self.detector.record_sample(rules, change, input.time_ms);
        }
    }

    /// Records a decoded series whose tags were edited, under the same keys as on the fast path.
    pub(in crate::ingest) fn record_retagged(
        self,
        rules: &[MergingRules],
        input: &RemoteWriteSeries<'_>,
        output: &RemoteWriteSeries<'_>,
    ) {
        if rules.is_empty() {
            return;
        }

        let mut keys = Vec::with_capacity(1024);
        input.append_encoded_labels(&mut keys);
        let input_len = keys.len();
        output.append_encoded_labels(&mut keys);

        let (input_key, output_key) = keys.split_at(input_len);
        self.record_points(rules, self.change(SeriesKeyFormat::Labels, input_key, output_key), output);
    }

    /// Records a series that has passed rules with patterns.
    pub(in crate::ingest) fn record_renamed(
        self,
        rules: &[MergingRules],
        old_name: &str,
        new_name: &str,
        series: &RemoteWriteSeries<'_>,
    ) {
        let change = self.change(SeriesKeyFormat::Name, old_name.as_bytes(), new_name.as_bytes());
        self.record_points(rules, change, series);
    }

    fn change<'k>(self, format: SeriesKeyFormat, input: &'k [u8], output: &'k [u8]) -> SeriesChange<'k> {
        SeriesChange { destination: self.destination, format, input, output }
    }

    fn record_points(self, rules: &[MergingRules], change: SeriesChange<'_>, series: &RemoteWriteSeries<'_>) {
        for point in &series.points {
            if !point.float_bits.map(f64::from_bits).is_some_and(f64::is_nan) {
                self.detector.record_sample(rules, change, point.time_ms);
            }
        }
    }
}
