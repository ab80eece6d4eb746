//! Remembers series that the database has refused by themselves. Pure.
//!
//! A refused sample costs many requests until the sink has found it. So the next samples of its series go apart from the
//! others. They are tried again, because a refusal may be temporary.

use std::collections::HashMap;

/// Beyond so many series, the sink forgets them all and finds out anew.
const SERIES_MAX: usize = 100_000;

/// How a series goes. The order is that of the requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Standing {
    /// With the others.
    Clear,
    /// Alone, because the database refused a sample of it for good.
    Refused,
    /// Alone, because a request with only this series has failed, perhaps by chance. The number tells which one has waited
    /// longest.
    Unchecked(u64),
    /// The database took none of it for now. One series at a time shows whether that still holds. The number tells which
    /// one has waited longest.
    PutOff(u64),
}

/// The series that are not clear, by the hashes of their names.
#[derive(Debug, Default)]
pub(super) struct Suspects {
    series: HashMap<u64, Standing>,
    /// Numbers the failures of single series, to find the series that has waited longest.
    put_off: u64,
}

impl Suspects {
    pub(super) fn is_empty(&self) -> bool {
        self.series.is_empty()
    }

    pub(super) fn standing(&self, series: u64) -> Standing {
        self.series.get(&series).copied().unwrap_or(Standing::Clear)
    }

    /// The database refused a sample of this series for good.
    pub(super) fn refused(&mut self, series: u64) {
        self.set(series, Standing::Refused);
    }

    /// The database took a sample of this series neither now nor for good.
    pub(super) fn put_off(&mut self, series: u64) {
        self.put_off += 1;
        self.set(series, Standing::PutOff(self.put_off));
    }

    /// A request with only this series has failed, and the answer names no fault.
    pub(super) fn failed(&mut self, series: u64) {
        self.put_off += 1;
        let is_checked = matches!(self.standing(series), Standing::PutOff(_));
        self.set(series, if is_checked { Standing::PutOff } else { Standing::Unchecked }(self.put_off));
    }

    pub(super) fn is_unchecked(&self, series: u64) -> bool {
        matches!(self.standing(series), Standing::Unchecked(_))
    }

    /// The database took a sample of this series.
    pub(super) fn taken(&mut self, series: u64) {
        self.series.remove(&series);
    }

    fn set(&mut self, series: u64, standing: Standing) {
        if self.series.len() >= SERIES_MAX {
            self.series.clear();
        }
        self.series.insert(series, standing);
    }
}
