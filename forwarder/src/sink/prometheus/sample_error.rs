//! The causes of sample rejections, and the reason strings stored with set-aside samples.

/// The prefix of every reason. It is stored in spools and parsed later, so it must not change.
const REJECTION_REASON_PREFIX: &str = "refused by the database: ";

/// Why a database rejects a sample. A batch with several causes is set aside under the first one listed here.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, strum::EnumString, strum::IntoStaticStr,
)]
#[strum(serialize_all = "snake_case")]
pub enum SampleRejectionReason {
    /// The sample is older than the database accepts.
    TooOld,
    /// The database has a later sample of the series.
    OutOfOrder,
    /// The database has reached its series limit.
    SeriesLimit,
    /// The database does not accept native histograms.
    Histograms,
    /// The database requires a tenant.
    NoTenant,
    /// The database rejects everything from this tenant but accepts other tenants.
    Tenant,
    /// The database rejects the labels, for example because one is too long.
    Labels,
    /// The request is too large, even with only this sample.
    TooLarge,
    /// The timestamp is in the future.
    InFuture,
    /// The database has a different value for that timestamp.
    Duplicate,
    /// The response contains no known error, and the database accepts other samples.
    Unknown,
}

impl SampleRejectionReason {
    /// The name shown to operators.
    pub fn name(self) -> &'static str {
        self.into()
    }

    /// The reason under which the samples are set aside. Spools store this text.
    pub fn set_aside_reason(self) -> String {
        format!("{REJECTION_REASON_PREFIX}{}", self.name())
    }

    /// Parses the `reason` of a set-aside batch. Returns `None` if it is not a database rejection.
    pub fn from_reason(reason: &str) -> Option<Self> {
        reason.strip_prefix(REJECTION_REASON_PREFIX)?.parse().ok()
    }

    /// Whether the error applies to every sample of a series.
    pub(super) fn affects_whole_series(self) -> bool {
        matches!(self, Self::SeriesLimit | Self::Labels)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_reasons_round_trip() {
        // Existing spools contain these names.
        let names = "too_old out_of_order series_limit histograms no_tenant tenant labels too_large in_future duplicate unknown";
        for reason in names
            .split(' ')
            .map(|name| format!("{REJECTION_REASON_PREFIX}{name}"))
        {
            assert_eq!(
                SampleRejectionReason::from_reason(&reason).map(SampleRejectionReason::set_aside_reason),
                Some(reason)
            );
        }
        assert_eq!(SampleRejectionReason::from_reason("too_old"), None);
    }
}
