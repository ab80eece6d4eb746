//! Queues the sink's batches and schedules them so that each series stays in order. Does no I/O.

use std::collections::VecDeque;
use std::hash::{BuildHasher as _, Hash};

use bytes::Bytes;
use foldhash::quality::FixedState;
use foldhash::{HashMap, HashSet};
use topology::model::LabelTemplate;

use crate::batch::{Batch, DecodeError, Lease};
use crate::remote_write::{self, Entry, Kind, Sender};
use crate::sink::Event;

/// How far a timestamp may be ahead of the database's clock. Prometheus 2.42 would accept later samples and then reject
/// current ones.
pub(super) const AHEAD_MAX_MS: i64 = 10 * 60 * 1000;
/// Above this many tracked series, the series of finished batches are evicted.
const SERIES_MAX: usize = 1 << 18;

/// A batch decoded into request entries.
pub(super) struct Load {
    pub(super) lease: Lease,
    /// All lines from one site are treated as coming from one sender.
    pub(super) sender: Sender,
    /// One sample per entry, and one entry per line.
    pub(super) samples: Vec<Sample>,
    number: u64,
    /// The earlier loads with which it shares a series.
    follows: HashSet<u64>,
}

impl Load {
    /// Retries never share a request with other batches, because Prometheus would reject those along with them.
    fn may_share_request(&self, other: &Self) -> bool {
        self.sender == other.sender && self.lease.is_retry == other.lease.is_retry
    }
}

/// An entry of a load.
#[derive(Debug, Clone)]
pub(super) struct Sample {
    /// The sample's index in its job.
    pub(super) id: usize,
    /// The hash of its tenant and its labels.
    pub(super) series: u64,
    pub(super) kind: Kind,
    pub(super) time_ms: i64,
    /// The load number, and the part index within the batch.
    pub(super) batch: (u64, usize),
    pub(super) entry: Bytes,
}

impl Sample {
    /// The sort key within a request: by timestamp, with exemplar and metadata entries last.
    pub(super) fn order(&self) -> (bool, i64) {
        (self.kind == Kind::Note, self.time_ms)
    }

    pub(super) fn fingerprint(&self) -> u64 {
        hash((self.series, &self.entry))
    }
}

pub(super) fn hash(value: impl Hash) -> u64 {
    FixedState::default().hash_one(value)
}

fn decode(
    batch: &Batch,
    number: u64,
    templates: &[LabelTemplate],
) -> Result<(Sender, Vec<Sample>), DecodeError> {
    let mut content = Vec::new();
    let mut entries = Vec::new();
    batch.append_content(&mut content)?;
    let sender = if remote_write::is_request(&content) {
        let (sender, message) = Sender::of(&content)?;
        entries.extend_from_slice(message);
        sender
    } else {
        remote_write::lines::read(&content, templates, &mut entries)?;
        Sender { id: hash(batch.label.as_ref().map(|label| label.site())), ..Sender::default() }
    };
    let mut parts = batch.parts.iter().enumerate().flat_map(|(at, part)| (0..part.lines).map(move |_| at));
    let tenant = hash(&sender.tenant);
    let entries = Bytes::from(entries);
    let sample = |Entry { bytes, labels, kind, time_ms }| {
        let batch = (number, parts.next().unwrap_or(0));
        Sample {
            id: 0,
            series: hash((tenant, labels)),
            kind,
            time_ms,
            batch,
            entry: entries.slice_ref(bytes),
        }
    };
    Ok((sender, remote_write::entries(&entries)?.into_iter().map(sample).collect()))
}

/// The queued loads, and the numbers of the loads in flight.
#[derive(Default)]
pub(super) struct Waiting {
    loads: VecDeque<Load>,
    /// All unfinished loads and their total weight.
    open: HashSet<u64>,
    weight: usize,
    /// The most recent load for each series.
    last: HashMap<u64, u64>,
    next_number: u64,
}

impl Waiting {
    pub(super) fn len(&self) -> usize {
        self.open.len()
    }

    pub(super) fn weight(&self) -> usize {
        self.weight
    }

    /// Decodes and queues a lease. Returns a rejection event if it cannot be decoded.
    pub(super) fn push(&mut self, mut lease: Lease, templates: &[LabelTemplate]) -> Option<Event> {
        let number = self.next_number;
        let (sender, samples) = match decode(lease.batch(), number, templates) {
            Ok(decoded) => decoded,
            Err(error) => return Some(Event::Refused(lease, error.to_string())),
        };
        lease.forget_plain();
        if self.last.len() > SERIES_MAX && self.last.len() + samples.len() > self.last.capacity() {
            self.last.retain(|_, number| self.open.contains(number));
        }
        let earlier = samples.iter().filter_map(|sample| self.last.insert(sample.series, number));
        let follows = earlier.filter(|number| self.open.contains(number)).collect();
        self.next_number += 1;
        self.open.insert(number);
        self.weight += lease.batch().weight();
        self.loads.push_back(Load { lease, sender, samples, number, follows });
        None
    }

    /// Dequeues the oldest unblocked load, plus later loads from the same sender up to a weight of `bytes_max`. None of
    /// them shares a series with an earlier load that is in flight or still queued.
    pub(super) fn next_job(&mut self, bytes_max: usize) -> Vec<Load> {
        let mut job = Vec::<Load>::new();
        let mut numbers = HashSet::default();
        let mut bytes = 0;
        for load in std::mem::take(&mut self.loads) {
            let weight = load.lease.batch().weight();
            let fits =
                job.first().is_none_or(|first| bytes + weight <= bytes_max && first.may_share_request(&load));
            if fits && load.follows.iter().all(|it| numbers.contains(it) || !self.open.contains(it)) {
                numbers.insert(load.number);
                bytes += weight;
                job.push(load);
            } else {
                self.loads.push_back(load);
            }
        }
        job
    }

    /// Records that every sample in `load` has been accepted or rejected.
    pub(super) fn ended(&mut self, load: &Load) {
        self.open.remove(&load.number);
        self.weight -= load.lease.batch().weight();
    }
}
