//! Decides which samples are too far in the future to be sent. They are set aside and retried. Pure: the caller passes
//! the times.

/// How far a timestamp may be ahead of the database's clock. Prometheus 2.42 would accept later samples and then reject
/// current ones.
pub(super) const MAX_FUTURE_OFFSET_MS: i64 = 10 * 60 * 1000;
/// VictoriaMetrics stores samples up to two days ahead. It drops later ones and reports success, hence the margin.
const VICTORIA_METRICS_MAX_OFFSET_MS: i64 = 2 * 24 * 3600 * 1000 - MAX_FUTURE_OFFSET_MS;
/// The database's clock is read from the `Date` header, which has whole seconds.
const CLOCK_TOLERANCE_MS: i64 = 2000;

/// How a database treats samples with future timestamps.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum FutureSamplePolicy {
    /// A stored sample makes the database reject earlier samples of its series. Assumed for any unknown database.
    #[default]
    InOrder,
    /// The database stores samples in any order.
    VictoriaMetrics,
}

impl FutureSamplePolicy {
    /// Recognizes the fixed responses of old and new VictoriaMetrics versions. Its response headers are no evidence,
    /// because vmagent and vmauth also send them in front of other databases.
    pub(super) fn from_build_info(build_info: &[u8]) -> Self {
        match build_info.trim_ascii() {
            br#"{"status":"success","data":{}}"# | br#"{"status":"success","data":{"version":"2.24.0"}}"# => {
                Self::VictoriaMetrics
            }
            _ => Self::InOrder,
        }
    }

    /// How far a timestamp may be ahead of the database's clock.
    pub(super) fn max_offset_ms(self) -> i64 {
        match self {
            Self::InOrder => MAX_FUTURE_OFFSET_MS,
            Self::VictoriaMetrics => VICTORIA_METRICS_MAX_OFFSET_MS,
        }
    }

    /// The latest timestamp to send from a batch that was accepted at `accepted_ms`. The database's clock is `skew_ms`
    /// ahead of `now_ms`.
    pub(super) fn max_timestamp_ms(self, accepted_ms: i64, now_ms: i64, skew_ms: i64) -> i64 {
        let database_now_ms = now_ms + skew_ms;
        let database_limit_ms = database_now_ms + self.max_offset_ms();
        if self == Self::VictoriaMetrics {
            return database_limit_ms;
        }

        // A sample that was too far ahead on arrival waits until it is current. Sending it ten minutes early would make
        // the database reject the valid samples of its series for those ten minutes.
        let limit_on_arrival_ms = accepted_ms.saturating_add(skew_ms.max(0) + MAX_FUTURE_OFFSET_MS);
        limit_on_arrival_ms.clamp(database_now_ms + CLOCK_TOLERANCE_MS, database_limit_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE_MS: i64 = 60_000;
    const DAY_MS: i64 = 24 * 60 * MINUTE_MS;

    #[test]
    fn a_sample_dated_tomorrow_does_not_overtake_the_current_samples_of_its_series() {
        let limit_at = |now_ms| FutureSamplePolicy::InOrder.max_timestamp_ms(0, now_ms, 0);

        assert_eq!(limit_at(0), 10 * MINUTE_MS);
        assert!(limit_at(DAY_MS - MINUTE_MS) < DAY_MS);
        assert!(limit_at(DAY_MS) >= DAY_MS);
    }

    #[test]
    fn the_limit_follows_the_database_clock() {
        for skew_ms in [-DAY_MS, DAY_MS] {
            assert_eq!(FutureSamplePolicy::InOrder.max_timestamp_ms(0, 0, skew_ms), skew_ms + 10 * MINUTE_MS);
        }
    }
}
