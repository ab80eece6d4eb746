//! A token bucket that limits the CPU time for dictionary and delta encoding across all connections of the process.

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::batch::Batch;

/// The refill rate, in batch weight. It equals 16 MB, or about 200,000 metrics, per second.
const REFILL_BYTES_PER_MICROSECOND: usize = 16;
/// The bucket capacity.
const BURST_BYTES: usize = 4 << 20;
/// Sending a batch as stored is about this many times as fast as encoding it.
const STORED_SPEEDUP: usize = 8;

/// Whether the budget allows encoding `batch`. The cost of sending it is charged in either case.
///
/// On a path that is faster than the refill rate, the bottleneck is CPU, and stored batches cost less CPU at both ends.
/// The share of encoded batches therefore falls as throughput rises, and reaches zero at 128 MB per second.
pub(super) fn try_charge_encoding(batch: &Batch) -> bool {
    static BUDGET: Mutex<EncodingCpuBudget> = Mutex::new(EncodingCpuBudget::FULL);
    BUDGET.lock().try_charge(batch.weight(), Instant::now())
}

/// The token bucket: the bytes that may be encoded, and the time of the last refill.
struct EncodingCpuBudget {
    bytes: usize,
    refilled_at: Option<Instant>,
}

impl EncodingCpuBudget {
    const FULL: Self = Self { bytes: BURST_BYTES, refilled_at: None };

    /// Charges a batch of `bytes`. Returns whether it may be encoded.
    fn try_charge(&mut self, bytes: usize, now: Instant) -> bool {
        self.refill(now);

        let may_encode = bytes <= self.bytes;
        let cost = if may_encode { bytes } else { bytes / STORED_SPEEDUP };
        self.bytes = self.bytes.saturating_sub(cost);
        may_encode
    }

    fn refill(&mut self, now: Instant) {
        let elapsed_micros = match self.refilled_at {
            Some(refilled_at) => now.saturating_duration_since(refilled_at).as_micros(),
            None => 0,
        };
        self.refilled_at = Some(now);

        // The cap keeps the product from overflowing.
        let elapsed_micros = usize::try_from(elapsed_micros).unwrap_or(usize::MAX).min(BURST_BYTES);
        let refill_bytes = elapsed_micros * REFILL_BYTES_PER_MICROSECOND;
        self.bytes = (self.bytes + refill_bytes).min(BURST_BYTES);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_slow_path_gets_all_batches_encoded_and_a_fast_one_only_the_first() {
        let encoded_in_ten_seconds = |batches: u32| {
            let mut budget = EncodingCpuBudget::FULL;
            let start = Instant::now();
            let interval = Duration::from_secs(10) / batches;
            (0..batches)
                .filter(|&batch| budget.try_charge(64_000, start + interval * batch))
                .count()
        };

        assert_eq!(encoded_in_ten_seconds(2000), 2000);
        assert!((2100..2300).contains(&encoded_in_ten_seconds(5000)));
        assert!((60..80).contains(&encoded_in_ten_seconds(50_000)));
    }
}
