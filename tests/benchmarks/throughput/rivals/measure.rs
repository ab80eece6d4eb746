//! Measures a rival in three phases, each with an empty data directory: live forwarding, an output outage with
//! recovery, and a restart with a backlog.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};

use super::arrivals::{ArrivalTracker, LineSendTimes};
use super::process_tree::{cpu_seconds, peak_rss_mib};
use super::results::RivalResults;
use super::rival::{RivalConfig, RivalServer};
use super::sender::{PayloadCache, send_paced};
use super::sink::{FIRST_LINE_TIMEOUT, RivalSink};
use super::wait::wait_for_idle;
use crate::producer::TransferStats;

/// The length of a paced stream.
const PACED_SECONDS: usize = 4;
/// How long to wait for the first line of a rival that loses its backlog when it stops.
const LOST_BACKLOG_TIMEOUT: Duration = Duration::from_secs(3);
/// The size of a block in the results of `stat`.
const BLOCK_BYTES: u64 = 512;

/// Measures one rival once.
pub(crate) fn measure_rival(
    rival: &RivalConfig,
    payloads: &mut PayloadCache,
    results: &mut RivalResults,
) -> Result<()> {
    payloads.prepare(rival);
    let mut run = RivalRun { rival, payloads, results, peak_rss_mib: 0.0 };

    run.measure_live().context("live")?;
    run.measure_outage().context("way out down")?;
    run.measure_restart().context("start with a backlog")?;

    let peak = run.peak_rss_mib;
    results.add(rival, "memory", "peak RSS MiB", peak);
    Ok(())
}

struct RivalRun<'a> {
    rival: &'a RivalConfig,
    payloads: &'a mut PayloadCache,
    results: &'a mut RivalResults,
    peak_rss_mib: f64,
}

impl RivalRun<'_> {
    /// Sends lines at full speed while the output is up. Then sends a paced stream and times each of its
    /// lines.
    fn measure_live(&mut self) -> Result<()> {
        let mut server = (self.rival.server)();
        let sink = self.start_with_sink(server.as_mut())?;

        let cpu_before = wait_for_idle(&server.process_ids())?;
        let start = Instant::now();
        let sent = self.payloads.send(self.rival, server.input_address())?;
        sink.wait_for_lines(saturating_usize(sent.lines), FIRST_LINE_TIMEOUT);
        let cpu_seconds = wait_for_idle(&server.process_ids())? - cpu_before;
        self.record_transfer("live", start, saturating_usize(sent.lines), cpu_seconds, &sink.arrivals())?;

        let paced_lines = self.rival.paced_rate * PACED_SECONDS;
        sink.reset_arrivals(ArrivalTracker::with_send_times(LineSendTimes::new(paced_lines)));
        let start = Instant::now();
        send_paced(self.rival, server.input_address(), paced_lines, &sink)?;
        sink.wait_for_lines(paced_lines, FIRST_LINE_TIMEOUT);

        let arrivals = sink.arrivals();
        let last = arrivals
            .last_arrival_at
            .context("nothing of a paced stream came out")?;
        self.add_result("latency", "lines/s", arrivals.lines as f64 / (last - start).as_secs_f64());
        for (unit, share) in [("p50 ms", 0.5), ("p99 ms", 0.99)] {
            let delay = arrivals.latency_quantile(share).context("nothing was timed")?;
            self.add_result("latency", unit, delay.as_secs_f64() * 1e3);
        }
        self.verify_arrivals("latency", paced_lines, &arrivals)?;
        self.record_peak_memory(server.as_ref())
    }

    /// Sends lines while the output is down. Then opens the output and waits until the backlog has drained.
    fn measure_outage(&mut self) -> Result<()> {
        let mut server = (self.rival.server)();
        server.start()?;

        let cpu_before = wait_for_idle(&server.process_ids())?;
        let sent = self.payloads.send(self.rival, server.input_address())?;
        let cpu_seconds = wait_for_idle(&server.process_ids())? - cpu_before;
        self.add_result("way out down", "lines/s", sent.lines_per_second());
        self.add_result("way out down", "CPU s/M lines", cpu_seconds * 1e6 / sent.lines_f64());

        let cpu_before = server_cpu_seconds(server.as_ref())?;
        let sink = RivalSink::open(self.rival.output, server.output_address(), self.rival.lines * 2)?;
        sink.wait_for_lines(saturating_usize(sent.lines), FIRST_LINE_TIMEOUT);
        let cpu_seconds = wait_for_idle(&server.process_ids())? - cpu_before;

        let arrivals = sink.arrivals();
        let start = arrivals.first_arrival_at.context("nothing was drained")?;
        self.record_transfer("drain", start, saturating_usize(sent.lines), cpu_seconds, &arrivals)?;
        self.record_peak_memory(server.as_ref())
    }

    /// Sends lines while the output is down and shuts the rival down gracefully, then restarts it with the output up.
    fn measure_restart(&mut self) -> Result<()> {
        let mut server = (self.rival.server)();
        server.start()?;
        wait_for_idle(&server.process_ids())?;
        let empty_bytes = disk_bytes(server.data_dir());

        let sent = self.payloads.send(self.rival, server.input_address())?;
        wait_for_idle(&server.process_ids())?;
        self.record_peak_memory(server.as_ref())?;

        server.stop()?;
        let bytes = disk_bytes(server.data_dir()).saturating_sub(empty_bytes);
        self.add_result("way out down", "B/line on disk", bytes as f64 / sent.lines_f64());

        let sink = RivalSink::open(self.rival.output, server.output_address(), self.rival.lines * 2)?;
        let start = Instant::now();
        server.start()?;
        let timeout = if self.rival.loses_backlog_on_exit {
            LOST_BACKLOG_TIMEOUT
        } else {
            FIRST_LINE_TIMEOUT
        };
        sink.wait_for_lines(saturating_usize(sent.lines), timeout);
        wait_for_idle(&server.process_ids())?;

        let arrivals = sink.arrivals();
        let group = "start with a backlog";
        self.add_result(group, "lines", sent.lines_f64());
        if let Some(first) = arrivals.first_arrival_at {
            self.add_result(group, "s to the first out", (first - start).as_secs_f64());
        }
        self.verify_arrivals(group, saturating_usize(sent.lines), &arrivals)?;
        drop(arrivals);
        self.record_peak_memory(server.as_ref())
    }

    fn start_with_sink(&self, server: &mut dyn RivalServer) -> Result<RivalSink> {
        let way_out = self.rival.output;
        let open = |server: &dyn RivalServer| {
            RivalSink::open(way_out, server.output_address(), self.rival.lines * 2)
        };

        let sink = if way_out.is_opened_by_sink() {
            server.start()?;
            open(server)?
        } else {
            let sink = open(server)?;
            server.start()?;
            sink
        };

        if way_out.is_connected_in_advance() {
            sink.wait_until_connected()?;
        }
        Ok(sink)
    }

    /// Adds the results of a transfer. The rate counts only lines that arrived.
    fn record_transfer(
        &mut self,
        group: &'static str,
        start: Instant,
        sent: usize,
        cpu_seconds: f64,
        arrivals: &ArrivalTracker,
    ) -> Result<()> {
        if let Some(last) = arrivals.last_arrival_at {
            let transfer = TransferStats {
                lines: arrivals.lines as u64,
                elapsed: last - start,
                cpu_seconds,
            };
            self.add_result(group, "lines/s", transfer.lines_per_second());
            self.add_result(group, "CPU s/M lines", transfer.cpu_seconds_per_million());
        }

        self.verify_arrivals(group, sent, arrivals)
    }

    /// Adds the numbers of missing and duplicate lines. Fails if a program with a durable queue has lost a line.
    fn verify_arrivals(&mut self, group: &'static str, sent: usize, arrivals: &ArrivalTracker) -> Result<()> {
        let missing = sent.saturating_sub(arrivals.lines);
        self.add_result(group, "missing", missing as f64);
        self.add_result(group, "twice", arrivals.duplicates as f64);
        if arrivals.foreign > 0 {
            self.add_result(group, "lines nobody sent", arrivals.foreign as f64);
        }

        ensure!(missing == 0 || self.rival.loses_backlog_on_exit, "{missing} of {sent} lines are missing");
        Ok(())
    }

    fn record_peak_memory(&mut self, server: &dyn RivalServer) -> Result<()> {
        self.peak_rss_mib = peak_rss_mib(&server.process_ids())?.max(self.peak_rss_mib);
        Ok(())
    }

    fn add_result(&mut self, group: &'static str, unit: &'static str, value: f64) {
        self.results.add(self.rival, group, unit, value);
    }
}

fn server_cpu_seconds(server: &dyn RivalServer) -> Result<f64> {
    cpu_seconds(&server.process_ids())
}

fn saturating_usize(count: u64) -> usize {
    usize::try_from(count).unwrap_or(usize::MAX)
}

/// The disk space of all files below `folder`, in bytes. Holes in files do not count.
fn disk_bytes(folder: &Path) -> u64 {
    let Ok(entries) = std::fs::read_dir(folder) else {
        return 0;
    };

    let mut bytes = 0;
    for entry in entries.flatten() {
        // A file that disappears meanwhile does not count.
        let Ok(metadata) = entry.metadata() else { continue };
        if metadata.is_dir() {
            bytes += disk_bytes(&entry.path());
        } else {
            bytes += metadata.blocks() * BLOCK_BYTES;
        }
    }
    bytes
}
