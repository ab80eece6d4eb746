//! The lease queue of a pool. It splits leases into chunks that fit a connection, and confirms a lease once all its
//! chunks are confirmed. Does no I/O.
//!
//! Lines that are spread by name form one partition per endpoint. Otherwise there is a single partition.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use topology::model::LoadBalancing;

use super::{line, long_names};
use crate::batch::{Lease, Receipt, end_of_series};
use crate::sink::SinkEvent;

/// A callback that receives a line.
pub(super) type LongNameCallback = Box<dyn Fn(&[u8]) + Send>;

/// Whole lines of one lease. Most leases are one chunk.
#[derive(Debug)]
pub(super) struct LeaseLineRange {
    /// The key of the lease in the queue.
    lease_id: u64,
    /// The byte range within the lease's lines.
    range: Range<usize>,
    /// The partition of these lines, which is also the index of their preferred endpoint.
    partition: usize,
}

/// A pending lease.
struct UnconfirmedGraphiteLease {
    lease: Lease,
    unconfirmed_bytes: usize,
    /// The lease's lines grouped by partition, if they are spread by name.
    partitioned_lines: Option<Vec<u8>>,
}

impl UnconfirmedGraphiteLease {
    /// Appends this byte range of the lease's lines to `text`.
    fn append_lines_to(&self, range: Range<usize>, text: &mut Vec<u8>) -> Result<(), String> {
        if let Some(lines) = &self.partitioned_lines {
            text.extend_from_slice(&lines[range]);
            return Ok(());
        }

        // Decode the whole batch, and then remove what lies outside the range.
        let start = text.len();
        if let Err(error) = self.lease.batch().append_lines(text) {
            text.truncate(start);
            return Err(error.to_string());
        }
        text.truncate(start + range.end);
        text.drain(start..start + range.start);
        Ok(())
    }

    fn is_partly_confirmed(&self) -> bool {
        self.unconfirmed_bytes < self.lease.batch().raw_bytes()
    }
}

/// The pending leases.
pub(super) struct GraphiteLeaseQueue {
    leases: BTreeMap<u64, UnconfirmedGraphiteLease>,
    /// For each partition, the index of the endpoint that currently gets its lines.
    pub(super) assigned_endpoints: Vec<usize>,
    next_lease_id: u64,
    weight: usize,
    /// Chunks not yet assigned to a connection, oldest first.
    unsent_chunks: VecDeque<LeaseLineRange>,
    on_long_name: LongNameCallback,
    /// Events that the pump has not read yet.
    pub(super) events: VecDeque<SinkEvent>,
}

impl GraphiteLeaseQueue {
    /// Creates a queue that spreads lines by name across this many partitions.
    pub(super) fn new(partition_count: usize, on_long_name: LongNameCallback) -> Self {
        Self {
            leases: BTreeMap::new(),
            assigned_endpoints: (0..partition_count).collect(),
            next_lease_id: 0,
            weight: 0,
            unsent_chunks: VecDeque::new(),
            on_long_name,
            events: VecDeque::new(),
        }
    }

    /// The weight of all leases.
    pub(super) fn weight(&self) -> usize {
        self.weight
    }

    pub(super) fn has_unsent_chunks(&self) -> bool {
        !self.unsent_chunks.is_empty()
    }

    /// The index of the oldest chunk that is queued for this endpoint.
    pub(super) fn next_chunk_index(&self, endpoint_index: usize) -> Option<usize> {
        self.unsent_chunks
            .iter()
            .position(|chunk| self.assigned_endpoints[chunk.partition] == endpoint_index)
    }

    /// Queues `lease` as one chunk per partition.
    pub(super) fn push(&mut self, mut lease: Lease) {
        let lease_id = self.next_lease_id;
        self.next_lease_id += 1;

        lease.convert_to_lines();
        self.weight += lease.batch().weight();
        let total_bytes = lease.batch().raw_bytes();

        let partitions = partition_lines(&lease, self.assigned_endpoints.len());
        let partitioned_lines = if partitions.is_empty() {
            self.unsent_chunks
                .push_back(LeaseLineRange { lease_id, range: 0..total_bytes, partition: 0 });
            None
        } else {
            let mut text = Vec::with_capacity(total_bytes);
            for (partition, lines) in partitions {
                let range = text.len()..text.len() + lines.len();
                self.unsent_chunks
                    .push_back(LeaseLineRange { lease_id, range, partition });
                text.extend(lines);
            }
            Some(text)
        };

        let entry = UnconfirmedGraphiteLease { lease, unconfirmed_bytes: total_bytes, partitioned_lines };
        self.leases.insert(lease_id, entry);
    }

    /// Appends the lines queued at `index` to `text`, and returns their chunk. The chunk ends with the slot that
    /// reaches `capacity` bytes. A lease that cannot be decoded is rejected.
    pub(super) fn take_chunk_or_reject(
        &mut self,
        index: usize,
        capacity: usize,
        text: &mut Vec<u8>,
    ) -> Option<LeaseLineRange> {
        let mut chunk = self.unsent_chunks.remove(index)?;
        let entry = self.leases.get_mut(&chunk.lease_id)?;

        let start = text.len();
        if let Err(error) = entry.append_lines_to(chunk.range.clone(), text) {
            let lease = self.remove(chunk.lease_id)?;
            self.events.push_back(SinkEvent::Rejected(lease, error));
            return None;
        }
        entry.lease.drop_plain_content();

        // The lines that do not fit keep their position in the queue.
        if let Some(length) = end_of_series(&text[start..], capacity)
            && length < chunk.range.len()
        {
            let split_offset = chunk.range.start + length;
            self.unsent_chunks
                .insert(index, LeaseLineRange { range: split_offset..chunk.range.end, ..chunk });
            chunk.range.end = split_offset;
            text.truncate(start + length);
        }

        line::normalize_lines(text, start);
        for line in long_names::lines_with_long_names(&text[start..]) {
            (self.on_long_name)(line);
        }
        Some(chunk)
    }

    /// Returns a line that is safe to resend alone, whether or not Graphite has read these chunks. It is the last value
    /// for the name and timestamp of their first line, so it neither overwrites a later value nor overtakes another
    /// point.
    pub(super) fn line_for_probe<'a>(
        &self,
        chunks: impl Iterator<Item = &'a LeaseLineRange>,
    ) -> Option<Vec<u8>> {
        let mut text = Vec::new();
        for chunk in chunks {
            let Some(entry) = self.leases.get(&chunk.lease_id) else {
                continue;
            };
            entry.append_lines_to(chunk.range.clone(), &mut text).ok()?;
        }

        line::normalize_lines(&mut text, 0);
        line::last_line_for_first_point(&text).map(Vec::from)
    }

    /// Records that Graphite has read these chunks, and confirms the leases that are now complete.
    pub(super) fn confirm_chunks(&mut self, chunks: &[LeaseLineRange]) {
        for chunk in chunks {
            // The lease is gone if another of its chunks was lost.
            let Some(entry) = self.leases.get_mut(&chunk.lease_id) else {
                continue;
            };

            entry.unconfirmed_bytes -= chunk.range.len();
            if entry.unconfirmed_bytes > 0 {
                continue;
            }

            if let Some(lease) = self.remove(chunk.lease_id) {
                let receipt = Receipt::for_lease(&lease);
                self.events.push_back(SinkEvent::Confirmed(lease, receipt));
            }
        }
    }

    /// Returns the leases of these chunks, and all leases queued behind them, to the pump. A partly confirmed lease is
    /// kept unless it may have caused the failure. Otherwise it might never complete if Graphite fails intermittently.
    pub(super) fn on_chunks_lost(&mut self, chunks: Vec<LeaseLineRange>, may_be_poison: bool) {
        if chunks.is_empty() {
            return;
        }

        let unsent_chunks = std::mem::take(&mut self.unsent_chunks);
        self.requeue_or_report_lost(chunks, may_be_poison);
        self.requeue_or_report_lost(unsent_chunks.into(), false);
    }

    fn requeue_or_report_lost(&mut self, chunks: Vec<LeaseLineRange>, may_be_poison: bool) {
        let mut leases = Vec::new();
        for chunk in chunks {
            let Some(entry) = self.leases.get(&chunk.lease_id) else {
                continue;
            };

            if entry.is_partly_confirmed() && !may_be_poison {
                self.unsent_chunks.push_back(chunk);
            } else if let Some(lease) = self.remove(chunk.lease_id) {
                leases.push(lease);
            }
        }

        if !leases.is_empty() {
            self.events.push_back(SinkEvent::Lost { leases, may_be_poison });
        }
    }

    /// Drops all leases, which releases them.
    pub(super) fn clear(&mut self) {
        self.leases = BTreeMap::new();
        self.unsent_chunks = VecDeque::new();
        self.events = VecDeque::new();
        self.weight = 0;
    }

    fn remove(&mut self, lease_id: u64) -> Option<Lease> {
        let UnconfirmedGraphiteLease { lease, .. } = self.leases.remove(&lease_id)?;
        self.weight -= lease.batch().weight();
        Some(lease)
    }
}

/// Groups the lines of `lease` by partition. Empty if there is only one partition or the lease cannot be decoded.
fn partition_lines(lease: &Lease, partition_count: usize) -> BTreeMap<usize, Vec<u8>> {
    if partition_count <= 1 {
        return BTreeMap::new();
    }

    let mut lines = Vec::new();
    if lease.batch().append_lines(&mut lines).is_err() {
        return BTreeMap::new();
    }

    let mut partitions: BTreeMap<usize, Vec<u8>> = BTreeMap::new();
    for line in lines.split_inclusive(|&byte| byte == b'\n') {
        let name_end = memchr::memchr(b' ', line).unwrap_or(0);
        let partition = LoadBalancing::ByName.preferred_endpoint_index(&line[..name_end], partition_count);
        partitions.entry(partition).or_default().extend_from_slice(line);
    }
    partitions
}
