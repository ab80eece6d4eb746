//! Summarizes the set-aside batches that a database rejected.

use std::collections::HashMap;
use std::time::Duration;

use forwarder::WallTime;
use forwarder::sink::prometheus::SampleRejectionReason;
use rusqlite::{Connection, Row};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::BatchTotals;
use crate::ids::LinkRowId;
use crate::tables::sql::sql;

/// The site of a summary that combines the sites beyond [`MAX_SUMMARIES_PER_LINK`].
const OTHER_SITES: &str = "other sites";
/// Maximum number of single-site summaries per link.
const MAX_SUMMARIES_PER_LINK: usize = 100;
/// Cache lifetime per set-aside batch. The query reads every row, so this limits it to about 2% of the time.
const CACHE_TTL_PER_BATCH: Duration = Duration::from_micros(100);
/// The cache lifetime is this many times longer while the set-aside amount does not change.
const UNCHANGED_TTL_FACTOR: u32 = 100;

const SUMMARIES_SQL: &str = sql!("
    SELECT reason, coalesce(substr(hops, 1, instr(hops || ',', ',') - 1), origin) AS site,
           sum(lines), min(timestamp_min), max(timestamp_max)
    FROM delivery CROSS JOIN batch ON batch.id = delivery.batch CROSS JOIN identity ON identity.id = batch.identity
    WHERE link = ?1 AND state = " ASIDE " GROUP BY reason, site ORDER BY sum(lines) DESC");

/// The samples from one site that a database rejected for one reason.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RejectedSamplesSummary {
    /// The first agent that they passed through.
    pub site: String,
    /// The [name](SampleRejectionReason::name) of the error.
    pub reason: String,
    /// Number of samples.
    pub lines: i64,
    /// The earliest sample timestamp.
    pub first_ms: WallTime,
    /// The latest sample timestamp.
    pub last_ms: WallTime,
}

/// The rejections for `link`, largest first.
pub(crate) fn read_summaries(
    db: &Connection,
    link: LinkRowId,
) -> Result<Vec<RejectedSamplesSummary>, rusqlite::Error> {
    let mut statement = db.prepare_cached(SUMMARIES_SQL)?;

    let mut summaries = Vec::new();
    for summary in statement.query_map([link], summary_from_row)? {
        if let Some(summary) = summary? {
            add_summary(&mut summaries, summary);
        }
    }
    Ok(summaries)
}

/// Adds a `summary`. Beyond the limit, summaries are combined by reason, so that the totals stay correct.
fn add_summary(summaries: &mut Vec<RejectedSamplesSummary>, summary: RejectedSamplesSummary) {
    let Some(combined_summaries) = summaries.get_mut(MAX_SUMMARIES_PER_LINK..) else {
        summaries.push(summary);
        return;
    };

    match combined_summaries
        .iter_mut()
        .find(|combined| combined.reason == summary.reason)
    {
        Some(combined) => {
            combined.lines += summary.lines;
            combined.first_ms = combined.first_ms.min(summary.first_ms);
            combined.last_ms = combined.last_ms.max(summary.last_ms);
        }
        None => summaries.push(RejectedSamplesSummary { site: OTHER_SITES.to_owned(), ..summary }),
    }
}

/// Returns `None` if the batches were set aside for another reason than rejected samples.
fn summary_from_row(row: &Row<'_>) -> Result<Option<RejectedSamplesSummary>, rusqlite::Error> {
    let reason = row.get_ref(0)?.as_str_or_null()?;
    let first_seconds: i64 = row.get(3)?;
    let last_seconds: i64 = row.get(4)?;
    let site = row.get(1)?;
    let lines = row.get(2)?;

    let Some(error) = reason.and_then(SampleRejectionReason::from_reason) else {
        return Ok(None);
    };
    Ok(Some(RejectedSamplesSummary {
        site,
        reason: error.name().to_owned(),
        lines,
        first_ms: WallTime(first_seconds.saturating_mul(1000)),
        last_ms: WallTime(last_seconds.saturating_mul(1000)),
    }))
}

/// Caches each link's summaries.
#[derive(Debug, Default)]
pub(crate) struct RejectionSummaryCache(HashMap<LinkRowId, CachedRejectionSummaries>);

#[derive(Debug)]
struct CachedRejectionSummaries {
    summaries: Vec<RejectedSamplesSummary>,
    /// The amount that was set aside when the summaries were computed.
    aside: BatchTotals,
    computed_at: Instant,
}

impl CachedRejectionSummaries {
    /// Whether the summaries may still be used, now that this amount is set `aside`.
    fn is_fresh(&self, aside: BatchTotals) -> bool {
        let mut ttl = CACHE_TTL_PER_BATCH * u32::try_from(aside.batches).unwrap_or(0);
        // Refresh even if the amount is unchanged, because a retry may be rejected for a different reason.
        if self.aside == aside {
            ttl *= UNCHANGED_TTL_FACTOR;
        }
        self.computed_at.elapsed() < ttl
    }
}

impl RejectionSummaryCache {
    /// A cached [`read_summaries`] for a link with this amount set `aside`. With many batches, the result may be
    /// slightly stale.
    pub(crate) fn get_or_refresh(
        &mut self,
        db: &Connection,
        link: LinkRowId,
        aside: BatchTotals,
    ) -> Result<Vec<RejectedSamplesSummary>, rusqlite::Error> {
        if let Some(entry) = self.0.get(&link)
            && entry.is_fresh(aside)
        {
            return Ok(entry.summaries.clone());
        }

        let summaries = read_summaries(db, link)?;
        let entry = CachedRejectionSummaries {
            summaries: summaries.clone(),
            aside,
            computed_at: Instant::now(),
        };
        self.0.insert(link, entry);
        Ok(summaries)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sites_beyond_the_limit_count_towards_the_total() {
        let mut summaries = Vec::new();
        for site in 0..674 {
            let summary = RejectedSamplesSummary {
                site: site.to_string(),
                lines: 1,
                ..RejectedSamplesSummary::default()
            };
            add_summary(&mut summaries, summary);
        }

        assert_eq!(summaries.len(), MAX_SUMMARIES_PER_LINK + 1);
        assert_eq!(summaries.iter().map(|summary| summary.lines).sum::<i64>(), 674);
    }
}
