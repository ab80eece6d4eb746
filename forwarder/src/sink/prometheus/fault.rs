//! The faults for which a database refuses samples, and the reasons with which they are set aside.

/// Each reason begins so.
const REFUSED: &str = "refused by the database: ";

/// Why a database refuses a sample. A batch with several faults is set aside for the first of them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum SampleFault {
    /// It is older than the database takes.
    TooOld,
    /// The database has a later sample of the series.
    OutOfOrder,
    /// The database has as many series as it may have.
    SeriesLimit,
    /// The database takes no native histograms.
    Histograms,
    /// The database wants a tenant.
    NoTenant,
    /// The database takes nothing from this tenant, and works for others.
    Tenant,
    /// The database does not take the labels, for example because one is too long.
    Labels,
    /// The request is too large, even with only this sample.
    TooLarge,
    /// Its time has not come yet.
    InFuture,
    /// The database has another value for that time.
    Duplicate,
    /// The answer names no known fault, and the database takes other samples.
    Unknown,
}

const NAMES: [(SampleFault, &str); 11] = [
    (SampleFault::TooOld, "too_old"),
    (SampleFault::OutOfOrder, "out_of_order"),
    (SampleFault::SeriesLimit, "series_limit"),
    (SampleFault::Histograms, "histograms"),
    (SampleFault::NoTenant, "no_tenant"),
    (SampleFault::Tenant, "tenant"),
    (SampleFault::Labels, "labels"),
    (SampleFault::TooLarge, "too_large"),
    (SampleFault::InFuture, "in_future"),
    (SampleFault::Duplicate, "duplicate"),
    (SampleFault::Unknown, "unknown"),
];

impl SampleFault {
    /// Its name for operators.
    pub fn name(self) -> &'static str {
        NAMES[self as usize].1
    }

    /// The fault with this name.
    pub fn named(name: &str) -> Option<Self> {
        NAMES.iter().find(|(_, known)| *known == name).map(|(fault, _)| *fault)
    }

    /// The reason with which its samples are set aside. Spools keep this text.
    pub fn reason(self) -> String {
        format!("{REFUSED}{}", self.name())
    }

    /// The fault behind the `reason` of a batch that is set aside. `None` if no database has refused it.
    pub fn of_reason(reason: &str) -> Option<Self> {
        Self::named(reason.strip_prefix(REFUSED)?)
    }

    /// Whether it concerns all samples of a series alike.
    pub(super) fn is_of_series(self) -> bool {
        matches!(self, Self::SeriesLimit | Self::Labels)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reason_tells_its_fault() {
        assert!(NAMES.iter().all(|&(fault, _)| SampleFault::of_reason(&fault.reason()) == Some(fault)));
        assert_eq!(SampleFault::of_reason("too_old"), None);
    }
}
