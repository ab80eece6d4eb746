//! Reads rejected samples back from Prometheus.
//!
//! Prometheus rejects a sample that it already has in the same way as one that is late, and does not say which samples of
//! a request it means. Its remote read endpoint answers both questions. A link can therefore repeat a request after a
//! crash, a lost response or a redelivery, without guessing whether it was stored.

use std::time::Duration;

use foldhash::HashMap;
use tokio::time::Instant;

use super::SampleFault::{self, Duplicate, OutOfOrder, TooOld};
use super::client::Client;
use super::waiting::{AHEAD_MAX_MS, Sample};
use crate::clock::Clock;
use crate::remote_write::protobuf::Fields;
use crate::remote_write::read::{AbsentLabels, Query, Stored};
use crate::remote_write::{Kind, compress};

/// The number of series in the first request, and in each later one. The first shows whether more are worthwhile.
const FIRST_SERIES: usize = 16;
const SERIES_MAX: usize = 2000;
/// Later requests are sized for a decompressed response of about this size. A much larger one is an error.
const RESPONSE_BYTES: usize = 2 << 20;
const RESPONSE_BYTES_MAX: usize = 32 << 20;
/// A query extends this far beyond the rejected samples, to find the later sample that makes them out of order. If
/// there is none, a second query has no limit.
const LOOK_AHEAD_MS: i64 = 15 * 60 * 1000;
/// The pause after a failed lookup. A proxy may allow only writes.
const RETRY_AFTER: Duration = Duration::from_secs(20);

/// The result of looking up one sample.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Finding {
    Stored,
    /// The database does not have it, and would reject it.
    Blocked(SampleFault),
}

/// The findings by sample id. The database lacks the other samples, and may still accept them.
pub(super) type Findings = HashMap<usize, Finding>;

/// Whether a lookup can explain a rejection with this `fault`.
pub(super) fn explains(fault: SampleFault) -> bool {
    matches!(fault, OutOfOrder | Duplicate | TooOld)
}

/// Looks up the samples of a request that was rejected with `fault`. They must be in timestamp order. Returns `None` if
/// the database cannot be read.
pub(super) async fn look_up(client: &Client, samples: &[&Sample], fault: SampleFault) -> Option<Findings> {
    client.memory.lock().readable_at.filter(|at| *at <= Instant::now())?;
    let mut lookup =
        Lookup { client: client.clone(), fault, absent: AbsentLabels::new(), findings: Findings::default() };
    if lookup.run(by_series(samples)).await.is_none() {
        client.memory.lock().readable_at = Some(Instant::now() + RETRY_AFTER);
        return None;
    }
    Some(lookup.findings)
}

/// Groups samples by series. The first request gets some of the oldest series, and some that differ on each retry.
fn by_series<'a>(samples: &[&'a Sample]) -> Vec<Vec<&'a Sample>> {
    let mut series = HashMap::<_, Vec<_>>::default();
    samples
        .iter()
        .filter(|it| it.kind != Kind::Note)
        .for_each(|&it| series.entry(it.series).or_default().push(it));
    let mut series = Vec::from_iter(series.into_values());
    series.sort_unstable_by_key(|it| (it[0].time_ms, it[0].id));
    fastrand::shuffle(series.get_mut(FIRST_SERIES / 2..).unwrap_or_default());
    series
}

struct Lookup {
    client: Client,
    fault: SampleFault,
    absent: AbsentLabels,
    findings: Findings,
}

impl Lookup {
    async fn run(&mut self, mut series: Vec<Vec<&Sample>>) -> Option<()> {
        self.read_all(&series, LOOK_AHEAD_MS).await?;
        let recent_ms = Clock::system().now_ms() + AHEAD_MAX_MS - LOOK_AHEAD_MS;
        let is_unexplained = |it: &&Sample| it.time_ms < recent_ms && !self.findings.contains_key(&it.id);
        series.retain(|own| self.fault == OutOfOrder && own.last().is_some_and(is_unexplained));
        self.read_all(&series, i64::MAX).await
    }

    async fn read_all(&mut self, mut series: &[Vec<&Sample>], ahead_ms: i64) -> Option<()> {
        let mut count = FIRST_SERIES;
        while let Some(some @ [_, ..]) = series.split_off(..count.min(series.len())) {
            let absent = self.absent.len();
            let bytes = self.read(some, ahead_ms).await?;
            if self.absent.len() > absent {
                self.read(some, ahead_ms).await?;
            }
            // Samples that are too old are rarely repeats, and there may be hours of them.
            if self.fault == TooOld && self.findings.is_empty() {
                break;
            }
            count = (some.len() * RESPONSE_BYTES / bytes.max(1)).clamp(1, SERIES_MAX);
        }
        Some(())
    }

    /// Sends one request, and returns the size of the response.
    async fn read(&mut self, series: &[Vec<&Sample>], ahead_ms: i64) -> Option<usize> {
        let has_plain_names = self.client.has_plain_names();
        let query = |own: &Vec<&Sample>| {
            Query::new(
                &own[0].entry,
                has_plain_names,
                own[0].time_ms..=own.last()?.time_ms.saturating_add(ahead_ms),
            )
            .ok()
        };
        let queries: Vec<Query> = series.iter().map(query).collect::<Option<_>>()?;
        let mut request = Vec::new();
        queries.iter().for_each(|query| query.write(&self.absent, &mut request));
        let body = self.client.read(compress(&request)).await?;
        snap::raw::decompress_len(&body).ok().filter(|bytes| *bytes <= RESPONSE_BYTES_MAX)?;
        let response = snap::raw::Decoder::new().decompress_vec(&body).ok()?;
        let (mut results, mut doubtful) = (Fields(&response), AbsentLabels::new());
        for (query, samples) in queries.iter().zip(series) {
            let stored = query.read(&mut results, &self.absent, &mut doubtful).ok()?;
            self.findings
                .extend(samples.iter().filter_map(|it| Some((it.id, finding(it, &stored, self.fault)?))));
        }
        self.absent.append(&mut doubtful);
        Some(response.len())
    }
}

fn finding(sample: &Sample, stored: &Stored<'_>, fault: SampleFault) -> Option<Finding> {
    let latest_ms = stored.latest_ms()?;
    match fault {
        _ if stored.contains(&sample.entry) => Some(Finding::Stored),
        OutOfOrder | Duplicate if sample.time_ms == latest_ms => Some(Finding::Blocked(Duplicate)),
        // Only this error shows that the database has no out-of-order window.
        OutOfOrder if sample.time_ms < latest_ms => Some(Finding::Blocked(OutOfOrder)),
        _ => None,
    }
}
