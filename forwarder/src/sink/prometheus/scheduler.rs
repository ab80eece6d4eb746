//! Queues the sink's batches and schedules them so that each series stays in order. Does no I/O.

use std::collections::VecDeque;
use std::hash::{BuildHasher as _, Hash};

use bytes::Bytes;
use foldhash::quality::FixedState;
use foldhash::{HashMap, HashSet};
use topology::model::LabelExtractionTemplate;

use crate::batch::{Batch, BatchDecodeError, Lease};
use crate::remote_write::{self, RemoteWriteEntry, RemoteWriteEntryKind, RemoteWriteSenderInfo};
use crate::sink::SinkEvent;

/// Above this many tracked series, the series of finished batches are evicted.
const MAX_TRACKED_SERIES: usize = 1 << 18;

/// A batch decoded into request entries.
pub(super) struct LeasedSampleBatch {
    pub(super) lease: Lease,
    /// All lines from one site are treated as coming from one sender.
    pub(super) sender: RemoteWriteSenderInfo,
    /// One sample per entry, and one entry per line.
    pub(super) samples: Vec<OutgoingSample>,
    id: u64,
    /// The ids of the earlier batches with which it shares a series, and its own id if it repeats a series.
    dependencies: HashSet<u64>,
}

impl LeasedSampleBatch {
    /// A retry contains samples that were rejected before, and Prometheus rejects a whole request because of one
    /// sample. Retries therefore share a request only with other retries.
    fn may_share_request(&self, other: &Self) -> bool {
        self.sender == other.sender && self.lease.is_retry == other.lease.is_retry
    }
}

/// Whether a series has several entries in the `batches` of one job.
pub(super) fn job_repeats_series(batches: &[LeasedSampleBatch]) -> bool {
    let ids: HashSet<u64> = batches.iter().map(|batch| batch.id).collect();
    batches.iter().any(|batch| !batch.dependencies.is_disjoint(&ids))
}

/// An entry of a decoded batch: a data point, or exemplars or metadata.
#[derive(Debug, Clone)]
pub(super) struct OutgoingSample {
    /// The sample's index in its job.
    pub(super) id: usize,
    /// The hash of its tenant and its labels.
    pub(super) series_hash: u64,
    pub(super) kind: RemoteWriteEntryKind,
    pub(super) time_ms: i64,
    /// The id of its batch, and the part index within that batch.
    pub(super) batch_part: (u64, usize),
    pub(super) entry: Bytes,
}

impl OutgoingSample {
    /// Whether this is a float or histogram sample, rather than exemplars or metadata.
    pub(super) fn is_data_point(&self) -> bool {
        self.kind != RemoteWriteEntryKind::NoSample
    }

    /// The sort key within a request: by timestamp, with exemplar and metadata entries last.
    pub(super) fn sort_key(&self) -> (bool, i64) {
        (!self.is_data_point(), self.time_ms)
    }

    pub(super) fn fingerprint(&self) -> u64 {
        fixed_seed_hash((self.series_hash, &self.entry))
    }
}

pub(super) fn fixed_seed_hash(value: impl Hash) -> u64 {
    FixedState::default().hash_one(value)
}

fn decode_samples(
    batch: &Batch,
    batch_id: u64,
    templates: &[LabelExtractionTemplate],
) -> Result<(RemoteWriteSenderInfo, Vec<OutgoingSample>), BatchDecodeError> {
    let content = batch.content()?;
    let is_chunk = remote_write::is_remote_write_chunk(&content);
    let (sender, body) = if is_chunk {
        RemoteWriteSenderInfo::split_from_chunk(&content)?
    } else {
        let site = batch.origin.as_ref().map(|origin| origin.site());
        let sender = RemoteWriteSenderInfo {
            id: fixed_seed_hash(site),
            ..RemoteWriteSenderInfo::default()
        };
        (sender, &content[..])
    };

    // Yields the part index of each line, and thus of each entry.
    let mut part_indexes = batch
        .parts
        .iter()
        .enumerate()
        .flat_map(|(index, part)| (0..part.lines).map(move |_| index));

    // The samples get their entries below, because the message of a batch of lines is not complete yet.
    let tenant = fixed_seed_hash(&sender.tenant);
    let mut samples = Vec::with_capacity(batch.line_count().try_into().unwrap_or(0));
    let mut entry_lengths = Vec::with_capacity(samples.capacity());
    let mut add_sample = |RemoteWriteEntry { bytes, labels, kind, time_ms }: RemoteWriteEntry<'_>| {
        entry_lengths.push(bytes.len());
        samples.push(OutgoingSample {
            id: 0,
            series_hash: fixed_seed_hash((tenant, labels)),
            kind,
            time_ms,
            batch_part: (batch_id, part_indexes.next().unwrap_or(0)),
            entry: Bytes::new(),
        });
    };

    let mut message = if is_chunk {
        for entry in remote_write::parse_entries(body)? {
            add_sample(entry);
        }
        content.slice_ref(body)
    } else {
        let mut message = Vec::new();
        remote_write::lines::encode_lines_as_entries(body, templates, &mut message, add_sample)?;
        Bytes::from(message)
    };
    for (sample, length) in samples.iter_mut().zip(entry_lengths) {
        sample.entry = message.split_to(length);
    }
    Ok((sender, samples))
}

/// The queued batches, and the ids of the batches in flight.
#[derive(Default)]
pub(super) struct RemoteWriteScheduler {
    queue: VecDeque<LeasedSampleBatch>,
    /// All unfinished batches and their total weight.
    unfinished_ids: HashSet<u64>,
    weight: usize,
    /// The most recent batch for each series.
    last_batch_by_series: HashMap<u64, u64>,
    next_id: u64,
}

impl RemoteWriteScheduler {
    pub(super) fn len(&self) -> usize {
        self.unfinished_ids.len()
    }

    pub(super) fn weight(&self) -> usize {
        self.weight
    }

    /// Decodes and queues a lease. Returns a rejection event if it cannot be decoded.
    pub(super) fn enqueue_or_reject(
        &mut self,
        mut lease: Lease,
        templates: &[LabelExtractionTemplate],
    ) -> Option<SinkEvent> {
        let id = self.next_id;
        let (sender, samples) = match decode_samples(lease.batch(), id, templates) {
            Ok(content) => content,
            Err(error) => return Some(SinkEvent::Rejected(lease, error.to_string())),
        };
        lease.drop_plain_content();

        let may_reallocate =
            self.last_batch_by_series.len() + samples.len() > self.last_batch_by_series.capacity();
        if may_reallocate && self.last_batch_by_series.len() > MAX_TRACKED_SERIES {
            self.last_batch_by_series
                .retain(|_, batch_id| self.unfinished_ids.contains(batch_id));
        }

        self.next_id += 1;
        self.unfinished_ids.insert(id);

        let mut previous_ids: Vec<_> = samples
            .iter()
            .filter_map(|sample| self.last_batch_by_series.insert(sample.series_hash, id))
            .collect();
        previous_ids.dedup();
        let dependencies = previous_ids
            .into_iter()
            .filter(|id| self.unfinished_ids.contains(id))
            .collect();

        self.weight += lease.batch().weight();
        self.queue
            .push_back(LeasedSampleBatch { lease, sender, samples, id, dependencies });
        None
    }

    /// Dequeues the oldest unblocked batch, plus later batches from the same sender up to `max_weight`. None of them
    /// shares a series with an earlier batch that is in flight or still queued.
    pub(super) fn take_next_job(&mut self, max_weight: usize) -> Vec<LeasedSampleBatch> {
        let mut job = Vec::<LeasedSampleBatch>::new();
        let mut ids_in_job = HashSet::default();
        let mut job_weight = 0;

        for batch in std::mem::take(&mut self.queue) {
            let weight = batch.lease.batch().weight();
            let fits = match job.first() {
                Some(first_batch) => {
                    job_weight + weight <= max_weight && first_batch.may_share_request(&batch)
                }
                None => true,
            };

            if fits && !self.is_blocked(&batch, &ids_in_job) {
                ids_in_job.insert(batch.id);
                job_weight += weight;
                job.push(batch);
            } else {
                self.queue.push_back(batch);
            }
        }

        job
    }

    /// Whether `batch` depends on an unfinished batch outside its job.
    fn is_blocked(&self, batch: &LeasedSampleBatch, ids_in_job: &HashSet<u64>) -> bool {
        batch
            .dependencies
            .iter()
            .any(|id| *id != batch.id && !ids_in_job.contains(id) && self.unfinished_ids.contains(id))
    }

    /// Records that every sample in `batch` has been accepted or rejected.
    pub(super) fn on_batch_finished(&mut self, batch: &LeasedSampleBatch) {
        self.unfinished_ids.remove(&batch.id);
        self.weight -= batch.lease.batch().weight();

        // A link that keeps up thus has a small table, which stays in the CPU cache.
        if self.unfinished_ids.is_empty() {
            self.last_batch_by_series.clear();
        }
    }
}
