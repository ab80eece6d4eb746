//! Models the cache of go-carbon: it reads at any speed, writes a limited number of series per second, and drops the points
//! that exceed its size. It reports about itself once a minute.

use std::time::Duration;

use delivery::RenderApiSeries;
use tokio::time::Instant;

const REPORT_INTERVAL_SECONDS: u64 = 60;
/// The disk writes one of these groups of series at a time.
const SERIES_GROUPS: usize = 101;

#[derive(Debug)]
pub(super) struct BoundedCache {
    max_size: usize,
    /// The time in which the disk writes each series once.
    pass_time: Duration,
    points_by_group: Vec<usize>,
    size: usize,
    next_group: usize,
    next_write_at: Instant,
    started_at: Instant,
    /// The size and the dropped points of each interval.
    reports: Vec<(usize, usize)>,
    unreported_drops: usize,
    pub(super) dropped_points: usize,
    pub(super) peak_size: usize,
}

impl BoundedCache {
    /// A cache that is `percent_full` at the `normal_rate`.
    pub(super) fn new(normal_rate: usize, pass_time: Duration, percent_full: usize) -> Self {
        let normal_size = normal_rate * usize::try_from(pass_time.as_secs()).unwrap() / 2;
        Self {
            max_size: normal_size * 100 / percent_full,
            pass_time,
            points_by_group: vec![0; SERIES_GROUPS],
            size: 0,
            next_group: 0,
            next_write_at: Instant::now(),
            started_at: Instant::now(),
            reports: Vec::new(),
            unreported_drops: 0,
            dropped_points: 0,
            peak_size: 0,
        }
    }

    pub(super) fn peak_percent(&self) -> usize {
        self.peak_size * 100 / self.max_size
    }

    /// Adds the point of the line with this `number`. Returns false if it is dropped.
    pub(super) fn insert(&mut self, number: usize, now: Instant) -> bool {
        self.advance(now);
        if self.size >= self.max_size {
            self.dropped_points += 1;
            self.unreported_drops += 1;
            return false;
        }

        self.points_by_group[number % SERIES_GROUPS] += 1;
        self.size += 1;
        self.peak_size = self.peak_size.max(self.size);
        true
    }

    pub(super) fn clear(&mut self) {
        self.advance(Instant::now());
        self.points_by_group.fill(0);
        self.size = 0;
    }

    /// The reports, as graphite-web returns them.
    pub(super) fn render_reports(&mut self) -> Vec<RenderApiSeries> {
        self.advance(Instant::now());

        let series = |name: &str, value: &dyn Fn(&(usize, usize)) -> usize| {
            let values = self.reports.iter().map(|report| Some(value(report) as f64));
            RenderApiSeries {
                target: format!("carbon.agents.sim.cache.{name}"),
                datapoints: values.zip((1_700_000_000..).step_by(60)).collect(),
            }
        };
        vec![
            series("size", &|&(size, _)| size),
            series("overflow", &|&(_, drops)| drops),
            series("maxSize", &|_| self.max_size),
        ]
    }

    fn advance(&mut self, now: Instant) {
        while self.next_write_at <= now {
            self.size -= std::mem::take(&mut self.points_by_group[self.next_group]);
            self.next_group = (self.next_group + 1) % SERIES_GROUPS;

            let due_reports = (self.next_write_at - self.started_at).as_secs() / REPORT_INTERVAL_SECONDS;
            if due_reports > self.reports.len() as u64 {
                self.reports
                    .push((self.size, std::mem::take(&mut self.unreported_drops)));
            }
            self.next_write_at += self.pass_time / u32::try_from(SERIES_GROUPS).unwrap();
        }
    }
}
