//! The part of a group that puts samples off, and sends them again to check a guess.

use std::ops::Range;

use super::Group;

/// After so many samples in a row that were put off by themselves, the rest of the group waits, too. A new host may bring
/// thousands of series that the database has no room for.
const PUT_OFF_IN_A_ROW: usize = 32;

impl Group {
    /// The database does not take this request, but it takes others. The next requests find out which samples it does not
    /// take by themselves.
    pub(in crate::sink::prometheus) fn put_off(&mut self, reason: &str) {
        if let Some(alone) = self.split() {
            self.known.suspects.put_off(self.samples[alone.start].series);
            self.put_off_in_a_row += 1;
            self.hold_alone(alone, reason);
        }
        self.go_on();
    }

    /// As [`Self::put_off`], but the answer names no fault. So the request may have failed by chance. `takes_others` tells
    /// whether the database has taken a sample lately.
    pub(in crate::sink::prometheus) fn failed(&mut self, reason: &str, takes_others: bool) {
        if let Some(alone) = self.split() {
            let series = self.samples[alone.start].series;
            // Unchecked series are sorted together, so they fail in a row. That says nothing about the other series.
            let is_expected = takes_others && self.known.suspects.is_unchecked(series);
            self.put_off_in_a_row += usize::from(!is_expected);
            self.known.suspects.failed(series);
            self.hold_alone(alone, reason);
        }
        self.go_on();
    }

    /// Keeps a sample that the database did not take by itself, and the samples that depend on its answer.
    fn hold_alone(&mut self, alone: Range<usize>, reason: &str) {
        self.reason = reason.into();
        self.hold(alone);
        // The first piece is the last one to go.
        if self.pieces.is_empty() {
            let others = self.behind_trial.take();
            others.into_iter().for_each(|others| self.hold(others));
        }
        if self.put_off_in_a_row >= PUT_OFF_IN_A_ROW {
            let rest = std::mem::take(&mut self.pieces).into_iter().chain(self.behind_trial.take());
            let rest: Vec<_> = rest.chain(std::mem::take(&mut self.rounds)).collect();
            rest.into_iter().for_each(|piece| self.hold(piece));
        }
    }

    /// Keeps these samples for a later group.
    pub(super) fn hold(&mut self, samples: Range<usize>) {
        for sample in &self.samples[samples] {
            let carried = &mut self.leases[sample.lease];
            carried.left -= 1;
            carried.put_off.insert(sample.hash);
            self.held.insert(sample.series);
        }
    }

    /// Whether a series was put off on a guess that no check has confirmed.
    pub(in crate::sink::prometheus) fn has_unchecked(&self) -> bool {
        self.held.iter().any(|&series| self.known.suspects.is_unchecked(series))
    }

    /// A check has confirmed that the database does not take the series that were put off.
    pub(in crate::sink::prometheus) fn checked(&mut self) {
        for &series in &self.held {
            if self.known.suspects.is_unchecked(series) {
                self.known.suspects.put_off(series);
            }
        }
    }

    /// Whether a lease of this group has samples that were put off.
    pub(in crate::sink::prometheus) fn has_put_off(&self) -> bool {
        self.leases.iter().any(|carried| !carried.put_off.is_empty())
    }

    /// Makes new requests of the samples that were put off. Call it only if the group [is over](Self::is_over).
    pub(in crate::sink::prometheus) fn again(&mut self) {
        self.samples.retain(|sample| self.leases[sample.lease].put_off.contains(&sample.hash));
        for sample in &self.samples {
            let carried = &mut self.leases[sample.lease];
            carried.left += 1;
            carried.put_off.remove(&sample.hash);
            self.held.remove(&sample.series);
        }
        self.put_off_in_a_row = 0;
        self.arrange();
    }
}
