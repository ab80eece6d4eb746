//! How much a Graphite gets before it must answer. Pure.
//!
//! A late answer proves nothing, so all leases that waited for it are sent again. With half as much, the next
//! answer comes sooner. Each quick answer adds the amount that it confirms, which doubles the portion.
//!
//! If even one batch is too much, it goes in pieces. Each piece has a connection and an answer of its own.

use super::load::Load;

const PIECE_BYTES_MIN: usize = 4096;

/// The bytes that one Graphite may have without an answer. It gets at least one piece of a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Portion(usize);

impl Portion {
    /// No limit by the portion. Only the other limits count.
    pub(super) const WHOLE: Self = Self(usize::MAX);

    /// Whether a Graphite that has `unanswered` gets nothing more for now.
    pub(super) fn is_reached_by(self, unanswered: Load) -> bool {
        unanswered.leases > 0 && unanswered.bytes >= self.0
    }

    /// How many bytes of these lines go together. A piece ends with a whole line.
    pub(super) fn piece_of(self, lines: &[u8]) -> usize {
        let pieces = lines.len() / self.0.max(PIECE_BYTES_MIN);
        let least = lines.len() / pieces.max(1);
        memchr::memchr(b'\n', &lines[least..]).map_or(lines.len(), |end| least + end + 1)
    }

    /// Halves the portion, because the answer for `carried` came too late.
    pub(super) fn halve(&mut self, carried: Load) {
        self.0 = self.0.min(carried.bytes / 2);
    }

    /// Adds `carried` to the portion, because the answer for it came soon.
    pub(super) fn grow(&mut self, carried: Load) {
        self.0 = self.0.saturating_add(carried.bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BATCH: usize = 60_000;

    /// The load that is sent until the portion is reached.
    fn fill(portion: Portion, batches: usize) -> Load {
        let mut loads = (0..=batches).map(|leases| Load { leases, bytes: leases * BATCH });
        loads.clone().find(|&load| portion.is_reached_by(load)).or(loads.next_back()).unwrap_or_default()
    }

    #[test]
    fn late_answers_halve_the_portion_down_to_one_batch() {
        let mut portion = Portion::WHOLE;
        let mut sent = Vec::new();
        for _ in 0..8 {
            let load = fill(portion, 64);
            sent.push(load.leases);
            portion.halve(load);
        }
        assert_eq!(sent, [64, 32, 16, 8, 4, 2, 1, 1]);
    }

    #[test]
    fn several_late_answers_for_the_same_load_halve_the_portion_once() {
        let mut portion = Portion::WHOLE;
        let load = fill(portion, 64);
        (0..4).for_each(|_| portion.halve(load));
        assert_eq!(fill(portion, 64).leases, 32);
    }

    #[test]
    fn quick_answers_double_the_portion() {
        let mut portion = Portion::WHOLE;
        portion.halve(fill(portion, 1));
        let mut sent = Vec::new();
        for _ in 0..6 {
            let load = fill(portion, 64);
            sent.push(load.leases);
            portion.grow(load);
        }
        assert_eq!(sent, [1, 2, 4, 8, 16, 32]);
    }

    /// The Graphite reads `speed` bytes a second. A load that takes it ten seconds or more is sent again.
    #[test]
    fn a_graphite_of_any_speed_makes_progress_if_it_reads_a_batch_in_time() {
        for speed in [BATCH / 9, BATCH, 20 * BATCH, 1000 * BATCH] {
            let (mut portion, mut left) = (Portion::WHOLE, 2000);
            let mut late = 0;
            while left > 0 {
                let load = fill(portion, left);
                let seconds = load.bytes / speed;
                if seconds >= 10 {
                    late += 1;
                    portion.halve(load);
                    continue;
                }
                left -= load.leases;
                if seconds < 3 {
                    portion.grow(load);
                }
            }
            assert!(late <= 11, "{late} late answers at {speed} B/s");
        }
    }
}
