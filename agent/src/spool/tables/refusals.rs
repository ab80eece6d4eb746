//! Sums up the batches that a database has refused, and that are set aside.

use std::collections::HashMap;
use std::time::Duration;

use forwarder::Wall;
use forwarder::sink::prometheus::SampleFault;
use rusqlite::Connection;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::spool::Amount;

/// The most sums of one link.
const SUMS_MAX: usize = 100;
/// The sums read every row. So they stay for this long for each batch, and take about a fiftieth of the time.
const KEPT_FOR_EACH: Duration = Duration::from_micros(100);

const SUMS: &str = "
    SELECT reason, coalesce(substr(hops, 1, instr(hops || ',', ',') - 1), origin) AS site,
           sum(lines), min(timestamp_min), max(timestamp_max)
    FROM delivery CROSS JOIN batch ON batch.id = delivery.batch CROSS JOIN identity ON identity.id = batch.identity
    WHERE link = ?1 AND state = 1 GROUP BY reason, site ORDER BY sum(lines) DESC";

/// The samples of one site that a database lacks for one reason.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Refusal {
    /// The first agent that had them.
    pub site: String,
    /// The [name](SampleFault::name) of their fault.
    pub reason: String,
    /// Their number.
    pub lines: i64,
    /// The time of the first sample.
    pub first_ms: Wall,
    /// The time of the last one.
    pub last_ms: Wall,
}

/// The refusals of the link in row `link`, the largest first.
pub(crate) fn read(db: &Connection, link: i64) -> Result<Vec<Refusal>, rusqlite::Error> {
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

/// The latest sums of each link, with the batches that were set aside then, and their time.
#[derive(Debug, Default)]
pub(crate) struct KnownRefusals(HashMap<i64, (Vec<Refusal>, Amount, Instant)>);

impl KnownRefusals {
    /// Does the same as [`read`], for a link that has these batches set `aside`. Sums of many batches may be a little old.
    pub(crate) fn read(
        &mut self,
        db: &Connection,
        link: i64,
        aside: Amount,
    ) -> Result<Vec<Refusal>, rusqlite::Error> {
        let kept_for = KEPT_FOR_EACH * u32::try_from(aside.batches).unwrap_or(0);
        // A batch that is refused again may have another reason.
        let kept_for = |then| if then == aside { 100 * kept_for } else { kept_for };
        if self.0.get(&link).is_none_or(|(_, then, at)| at.elapsed() >= kept_for(*then)) {
            self.0.insert(link, (read(db, link)?, aside, Instant::now()));
        }
        Ok(self.0[&link].0.clone())
    }
}
