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
    /// The ids of the earlier batches with which it shares a series.
    follows: HashSet<u64>,
}

impl Load {
    /// Retries never share a request with other batches, because Prometheus would reject those along with them.
    fn may_share_request(&self, other: &Self) -> bool {
        self.sender == other.sender && self.lease.is_retry == other.lease.is_retry
    }
}

/// An entry of a decoded batch: a data point, or exemplars or metadata.
#[derive(Debug, Clone)]
pub(super) struct Sample {
    /// The sample's index in its job.
    pub(super) id: usize,
    /// The hash of its tenant and its labels.
    pub(super) series: u64,
    pub(super) kind: Kind,
    pub(super) time_ms: i64,
    /// The id of its batch, and the part index within that batch.
    pub(super) batch: (u64, usize),
    pub(super) entry: Bytes,
}

impl Sample {
    /// Whether this is a float or histogram sample, rather than exemplars or metadata.
    pub(super) fn is_data_point(&self) -> bool {
        self.kind != Kind::Note
    }

    /// The sort key within a request: by timestamp, with exemplar and metadata entries last.
    pub(super) fn order(&self) -> (bool, i64) {
        (!self.is_data_point(), self.time_ms)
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
    batch_id: u64,
    templates: &[LabelTemplate],
) -> Result<(Sender, Vec<Sample>), DecodeError> {
    let mut content = Vec::new();
    batch.append_content(&mut content)?;

    let mut message = Vec::new();
    let sender = if remote_write::is_request(&content) {
        let (sender, request) = Sender::of(&content)?;
        message.extend_from_slice(request);
        sender
    } else {
        remote_write::lines::read(&content, templates, &mut message)?;
        let site = batch.label.as_ref().map(|origin| origin.site());
        Sender { id: hash(site), ..Sender::default() }
    };
    let message = Bytes::from(message);
    let entries = remote_write::entries(&message)?;

    // Yields the part index of each line, and thus of each entry.
    let mut part_indexes =
        batch.parts.iter().enumerate().flat_map(|(index, part)| (0..part.lines).map(move |_| index));

    let tenant = hash(&sender.tenant);
    let mut samples = Vec::with_capacity(entries.len());
    for Entry { bytes, labels, kind, time_ms } in entries {
        let part_index = part_indexes.next().unwrap_or(0);
        samples.push(Sample {
            id: 0,
            series: hash((tenant, labels)),
            kind,
            time_ms,
            batch: (batch_id, part_index),
            entry: message.slice_ref(bytes),
        });
    }

    Ok((sender, samples))
}

/// The queued batches, and the ids of the batches in flight.
#[derive(Default)]
pub(super) struct Waiting {
    loads: VecDeque<Load>,
    /// All unfinished batches and their total weight.
    open: HashSet<u64>,
    weight: usize,
    /// The most recent batch for each series.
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
        let id = self.next_number;
        let (sender, samples) = match decode(lease.batch(), id, templates) {
            Ok(content) => content,
            Err(error) => return Some(Event::Refused(lease, error.to_string())),
        };
        lease.forget_plain();

        let may_reallocate = self.last.len() + samples.len() > self.last.capacity();
        if may_reallocate && self.last.len() > SERIES_MAX {
            self.last.retain(|_, batch_id| self.open.contains(batch_id));
        }

        let mut dependencies = HashSet::default();
        for sample in &samples {
            let Some(previous_id) = self.last.insert(sample.series, id) else { continue };
            if self.open.contains(&previous_id) {
                dependencies.insert(previous_id);
            }
        }

        self.next_number += 1;
        self.open.insert(id);
        self.weight += lease.batch().weight();
        self.loads.push_back(Load { lease, sender, samples, number: id, follows: dependencies });
        None
    }

    /// Dequeues the oldest unblocked batch, plus later batches from the same sender up to `max_weight`. None of them
    /// shares a series with an earlier batch that is in flight or still queued.
    pub(super) fn next_job(&mut self, max_weight: usize) -> Vec<Load> {
        let mut job = Vec::<Load>::new();
        let mut ids_in_job = HashSet::default();
        let mut job_weight = 0;

        for batch in std::mem::take(&mut self.loads) {
            let weight = batch.lease.batch().weight();
            let fits = match job.first() {
                Some(first_batch) => {
                    job_weight + weight <= max_weight && first_batch.may_share_request(&batch)
                }
                None => true,
            };

            if fits && !self.is_blocked(&batch, &ids_in_job) {
                ids_in_job.insert(batch.number);
                job_weight += weight;
                job.push(batch);
            } else {
                self.loads.push_back(batch);
            }
        }

        job
    }

    /// Whether `batch` depends on an unfinished batch outside its job.
    fn is_blocked(&self, batch: &Load, ids_in_job: &HashSet<u64>) -> bool {
        batch.follows.iter().any(|id| !ids_in_job.contains(id) && self.open.contains(id))
    }

    /// Records that every sample in `batch` has been accepted or rejected.
    pub(super) fn ended(&mut self, batch: &Load) {
        self.open.remove(&batch.number);
        self.weight -= batch.lease.batch().weight();
    }
}
