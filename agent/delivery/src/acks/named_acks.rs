//! Collects what the readers acknowledge of the messages that a link has sent to the named queue. Pure.
//!
//! The readers verify those messages, but each has records of its own share only. The link's watermarks pass on the
//! acknowledgements of all readers, so that competing consumers need not reach each other.

use std::collections::BTreeSet;

use forwarder::Epoch;
use spool::SeqRangeSet;

/// Maximum number of ranges per run in memory. They coalesce as the replies of all readers arrive.
const MAX_RANGES: usize = 4096;
/// Maximum number of ranges per run in a watermark.
const MAX_RELAYED_RANGES: usize = 32;

#[derive(Debug, Default)]
pub(super) struct NamedQueueAcks {
    runs: BTreeSet<String>,
    acknowledged: SeqRangeSet,
}

impl NamedQueueAcks {
    pub(super) fn watch_run(&mut self, run: Epoch) {
        self.runs.insert(run.to_string());
    }

    pub(super) fn record(&mut self, acknowledged: &SeqRangeSet) {
        if !self.runs.is_empty() {
            let watched = acknowledged.filter_epochs(|run| self.runs.contains(run));
            self.acknowledged = self.acknowledged.union(&watched).lowest_ranges_per_epoch(MAX_RANGES);
        }
    }

    /// The acknowledgements for a watermark that lists `send_seqs`. Their runs are watched from now on, because they
    /// can be from before a restart.
    pub(super) fn for_watermark(&mut self, send_seqs: &SeqRangeSet) -> SeqRangeSet {
        self.runs.extend(send_seqs.epochs().map(|(run, _)| run.clone()));
        self.acknowledged.clone().lowest_ranges_per_epoch(MAX_RELAYED_RANGES)
    }
}
