//! Summarizes the set-aside batches that a database rejected.

use std::collections::HashMap;
use std::time::Duration;

use forwarder::Wall;
use forwarder::sink::prometheus::SampleFault;
use rusqlite::Connection;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::Amount;
use crate::ids::LinkId;
use crate::tables::sql::sql;

/// Maximum number of summaries per link.
const SUMS_MAX: usize = 100;
/// Cache lifetime per set-aside batch. The query reads every row, so this limits it to about 2% of the time.
const KEPT_FOR_EACH: Duration = Duration::from_micros(100);

const SUMS: &str = sql!("
    SELECT reason, coalesce(substr(hops, 1, instr(hops || ',', ',') - 1), origin) AS site,
           sum(lines), min(timestamp_min), max(timestamp_max)
    FROM delivery CROSS JOIN batch ON batch.id = delivery.batch CROSS JOIN identity ON identity.id = batch.identity
    WHERE link = ?1 AND state = " ASIDE " GROUP BY reason, site ORDER BY sum(lines) DESC");

/// The samples from one site that a database rejected for one reason.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Refusal {
    /// The first agent that they passed through.
    pub site: String,
    /// The [name](SampleFault::name) of the error.
    pub reason: String,
    /// Number of samples.
    pub lines: i64,
    /// The earliest sample timestamp.
    pub first_ms: Wall,
    /// The latest sample timestamp.
    pub last_ms: Wall,
}

/// The rejections for `link`, largest first.
pub(crate) fn read(db: &Connection, link: LinkId) -> Result<Vec<Refusal>, rusqlite::Error> {
    let mut sums = db.prepare_cached(SUMS)?;
    let sums = sums.query_map([link], |row| {
        let fault = row.get_ref(0)?.as_str_or_null()?.and_then(SampleFault::of_reason);
        let [earliest, latest] =
            [row.get(3)?, row.get(4)?].map(|seconds: i64| Wall(seconds.saturating_mul(1000)));
        let (site, lines) = (row.get(1)?, row.get(2)?);
        Ok(fault.map(|fault| Refusal {
            site,
            reason: fault.name().to_owned(),
            lines,
            first_ms: earliest,
            last_ms: latest,
        }))
    })?;
    sums.filter_map(Result::transpose).take(SUMS_MAX).collect()
}

/// Caches each link's summaries, with the set-aside amount and the time when they were computed.
#[derive(Debug, Default)]
pub(crate) struct KnownRefusals(HashMap<LinkId, (Vec<Refusal>, Amount, Instant)>);

impl KnownRefusals {
    /// A cached [`read`] for a link with this amount set `aside`. With many batches, the result may be slightly stale.
    pub(crate) fn read(
        &mut self,
        db: &Connection,
        link: LinkId,
        aside: Amount,
    ) -> Result<Vec<Refusal>, rusqlite::Error> {
        let kept_for = KEPT_FOR_EACH * u32::try_from(aside.batches).unwrap_or(0);
        // Refresh even if the amount is unchanged, because a retry may be rejected for a different reason.
        let kept_for = |then| if then == aside { 100 * kept_for } else { kept_for };
        if self.0.get(&link).is_none_or(|(_, then, at)| at.elapsed() >= kept_for(*then)) {
            self.0.insert(link, (read(db, link)?, aside, Instant::now()));
        }
        Ok(self.0[&link].0.clone())
    }
}
