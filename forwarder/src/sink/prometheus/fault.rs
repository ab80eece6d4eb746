//! The faults for which a database refuses samples, and the reasons with which they are set aside.

/// Each reason begins so.
const REFUSED: &str = "refused by the database: ";

/// Why a database refuses a sample. A batch with several faults is set aside for the first of them.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, strum::EnumString, strum::IntoStaticStr,
)]
#[strum(serialize_all = "snake_case")]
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

impl SampleFault {
    /// Its name for operators.
    pub fn name(self) -> &'static str {
        self.into()
    }

    /// The reason with which its samples are set aside. Spools keep this text.
    pub fn reason(self) -> String {
        format!("{REFUSED}{}", self.name())
    }

    /// The fault behind the `reason` of a batch that is set aside. `None` if no database has refused it.
    pub fn of_reason(reason: &str) -> Option<Self> {
        reason.strip_prefix(REFUSED)?.parse().ok()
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
        // Spools have these names.
        let names = "too_old out_of_order series_limit histograms no_tenant tenant labels too_large in_future duplicate unknown";
        for reason in names.split(' ').map(|name| format!("{REFUSED}{name}")) {
            assert_eq!(SampleFault::of_reason(&reason).map(SampleFault::reason), Some(reason));
        }
        assert_eq!(SampleFault::of_reason("too_old"), None);
    }
}
