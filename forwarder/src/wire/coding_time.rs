//! Bounds the time that a process spends on series code, over all its connections.

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::batch::Batch;

/// The process codes batches of this weight in a microsecond: 16 MB, or about 200,000 metrics, a second.
const BYTES_PER_MICROSECOND: usize = 16;
/// After a pause, it codes this much at once.
const BURST_BYTES: usize = 4 << 20;

/// Whether the process has the time to code `batch`. If so, that time counts as spent.
///
/// A path that carries more than the process codes is fast, and there the processors are the limit. A stored batch costs
/// them nothing at the sender, and less at the receiver.
pub(super) fn has_time_for(batch: &Batch) -> bool {
    static TIME: Mutex<Allowance> = Mutex::new(Allowance::FULL);
    TIME.lock().take(batch.weight(), Instant::now())
}

/// The bytes that may be coded, as of some time.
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
        self.bytes -= if has_enough { bytes } else { 0 };
        has_enough
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_slow_path_gets_all_batches_coded_and_a_fast_one_16_mb_a_second() {
        let coded_in_ten_seconds = |batches: u32| {
            let (mut allowance, began) = (Allowance::FULL, Instant::now());
            let each = Duration::from_secs(10) / batches;
            (0..batches).filter(|&batch| allowance.take(64_000, began + each * batch)).count()
        };
        assert_eq!(coded_in_ten_seconds(2000), 2000);
        assert!((2500..2600).contains(&coded_in_ten_seconds(50_000)));
    }
}
