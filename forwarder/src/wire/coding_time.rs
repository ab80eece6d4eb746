//! A token bucket that limits the CPU time for dictionary and delta encoding across all connections of the process.

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::batch::Batch;

/// The refill rate, in batch weight. It equals 16 MB, or about 200,000 metrics, per second.
const BYTES_PER_MICROSECOND: usize = 16;
/// The bucket capacity.
const BURST_BYTES: usize = 4 << 20;
/// Sending a batch as stored is about this many times as fast as encoding it.
const STORED_SPEEDUP: usize = 8;

/// Whether the budget allows encoding `batch`. The cost of sending it is charged in either case.
///
/// On a path that is faster than the refill rate, the bottleneck is CPU, and stored batches cost less CPU at both ends.
/// The share of encoded batches therefore falls as throughput rises, and reaches zero at 128 MB per second.
pub(super) fn has_time_for(batch: &Batch) -> bool {
    static TIME: Mutex<Allowance> = Mutex::new(Allowance::FULL);
    TIME.lock().take(batch.weight(), Instant::now())
}

/// The token bucket: the bytes that may be encoded, and the time of the last refill.
struct Allowance {
    bytes: usize,
    at: Option<Instant>,
}

impl Allowance {
    const FULL: Self = Self { bytes: BURST_BYTES, at: None };

    fn take(&mut self, bytes: usize, now: Instant) -> bool {
        let passed = self.at.replace(now).map_or(0, |at| now.saturating_duration_since(at).as_micros());
        let earned = usize::try_from(passed).unwrap_or(usize::MAX).min(BURST_BYTES) * BYTES_PER_MICROSECOND;
        self.bytes = (self.bytes + earned).min(BURST_BYTES);
        let has_enough = bytes <= self.bytes;
        self.bytes = self.bytes.saturating_sub(if has_enough { bytes } else { bytes / STORED_SPEEDUP });
        has_enough
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_slow_path_gets_all_batches_encoded_and_a_fast_one_only_the_first() {
        let coded_in_ten_seconds = |batches: u32| {
            let (mut allowance, began) = (Allowance::FULL, Instant::now());
            let each = Duration::from_secs(10) / batches;
            (0..batches).filter(|&batch| allowance.take(64_000, began + each * batch)).count()
        };
        assert_eq!(coded_in_ten_seconds(2000), 2000);
        assert!((2100..2300).contains(&coded_in_ten_seconds(5000)));
        assert!((60..80).contains(&coded_in_ten_seconds(50_000)));
    }
}
