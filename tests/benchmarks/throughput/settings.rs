//! Benchmark options and input data.

use std::num::NonZeroUsize;
use std::sync::OnceLock;
use std::time::Duration;

use anyhow::{Result, ensure};

use crate::lines::BenchPayload;
use crate::rows::BenchScenario;

/// The benchmark cycles through this many lines. Batches are compressed independently, so repetition does not improve
/// the compression ratio.
const DISTINCT_LINES: usize = 500_000;

/// Command-line options.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct BenchOptions {
    /// Number of runs; the table shows the median.
    #[arg(long, default_value = "5")]
    pub(crate) runs: NonZeroUsize,
    /// Only the rows whose name contains this; may be repeated.
    #[arg(long, value_name = "FILTER")]
    only: Vec<String>,
    /// Factor for all sizes: lines, connections and seconds.
    #[arg(long, default_value = "1", value_name = "FACTOR")]
    pub(crate) scale: f64,
    /// Also measure the largest backlogs: 200 M and 500 M lines, 5 GB of disk.
    #[arg(long)]
    pub(crate) large: bool,
    /// JSON lines instead of the table.
    #[arg(long)]
    pub(crate) json: bool,
}

impl BenchOptions {
    /// Whether the options select this row.
    pub(crate) fn is_selected(&self, row: &BenchScenario) -> bool {
        self.only.is_empty() || self.only.iter().any(|filter| row.name.contains(filter))
    }
}

/// The settings, and the lines to send.
pub(crate) struct BenchContext {
    pub(crate) settings: BenchOptions,
    plaintext: OnceLock<BenchPayload>,
}

impl BenchContext {
    pub(crate) fn new(settings: BenchOptions) -> Self {
        Self { settings, plaintext: OnceLock::new() }
    }

    /// The lines as plaintext. The first call generates them.
    pub(crate) fn plaintext_payload(&self) -> &BenchPayload {
        self.plaintext
            .get_or_init(|| BenchPayload::plaintext(self.scaled_count(DISTINCT_LINES)))
    }

    /// The lines as STOMP messages of `lines_per_message` lines.
    pub(crate) fn stomp_payload(&self, lines_per_message: usize) -> BenchPayload {
        BenchPayload::stomp(self.scaled_count(DISTINCT_LINES).max(lines_per_message), lines_per_message)
    }

    /// Multiplies a count by the scale.
    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "a count times a small factor"
    )]
    pub(crate) fn scaled_count(&self, full: usize) -> usize {
        ((full as f64 * self.settings.scale) as usize).max(1)
    }

    /// Fails if the backlog ran out during a measurement that depends on it. Scaled-down runs are exempt.
    pub(crate) fn ensure_backlog_remains(&self, backlog: u64, drained: f64) -> Result<()> {
        ensure!(
            drained < backlog as f64 || self.settings.scale < 1.0,
            "the backlog was drained before the end"
        );
        Ok(())
    }

    /// Multiplies a duration by the scale.
    pub(crate) fn scaled_duration(&self, full: Duration) -> Duration {
        full.mul_f64(self.settings.scale).max(Duration::from_millis(50))
    }
}
