//! The batches that the sink holds, and the order in which they may go. Pure.

use std::collections::VecDeque;
use std::hash::{BuildHasher as _, Hash};
use std::ops::Range;

use foldhash::quality::FixedState;
use foldhash::{HashMap, HashSet};
use topology::model::LabelTemplate;

use crate::batch::{Batch, DecodeError, Lease};
use crate::remote_write::{self, Kind, Sender};
use crate::sink::Event;

/// Beyond so many series, those of batches that have ended are forgotten.
const SERIES_MAX: usize = 1 << 18;

/// A batch as the entries of a request.
pub(super) struct Load {
    pub(super) lease: Lease,
    /// The lines of one site count as those of one sender.
    pub(super) sender: Sender,
    pub(super) entries: Vec<u8>,
    /// One for each entry, which is one for each line.
    pub(super) samples: Vec<Sample>,
    /// Whether an earlier session may have sent it.
    pub(super) may_repeat: bool,
    number: u64,
    /// The earlier loads with which it shares a series.
    follows: Vec<u64>,
}

/// An entry of a load.
#[derive(Debug, Clone)]
pub(super) struct Sample {
    /// The hash of its tenant and its labels.
    pub(super) series: u64,
    pub(super) kind: Kind,
    pub(super) time_ms: i64,
    /// The number of its part in the batch.
    pub(super) part: usize,
    pub(super) bytes: Range<usize>,
}

pub(super) fn hash(value: impl Hash) -> u64 {
    FixedState::default().hash_one(value)
}

impl Load {
    /// Decodes a lease. One that does not decode is refused.
    pub(super) fn read(
        mut lease: Lease,
        templates: &[LabelTemplate],
        may_repeat: bool,
    ) -> Result<Self, Box<Event>> {
        match decode(lease.batch(), templates) {
            Ok((sender, entries, samples)) => {
                lease.forget_plain();
                Ok(Self { lease, sender, entries, samples, may_repeat, number: 0, follows: Vec::new() })
            }
            Err(error) => Err(Box::new(Event::Refused(lease, error.to_string()))),
        }
    }
}

fn decode(batch: &Batch, templates: &[LabelTemplate]) -> Result<(Sender, Vec<u8>, Vec<Sample>), DecodeError> {
    let (mut content, mut entries) = (Vec::new(), Vec::new());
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
    let (tenant, mut end) = (hash(&sender.tenant), 0);
    let sample = |entry: remote_write::Entry<'_>| {
        end += entry.bytes.len();
        let (series, part) = (hash((tenant, entry.labels)), parts.next().unwrap_or(0));
        Sample { series, kind: entry.kind, time_ms: entry.time_ms, part, bytes: end - entry.bytes.len()..end }
    };
    let samples = remote_write::entries(&entries)?.into_iter().map(sample).collect();
    Ok((sender, entries, samples))
}

/// The loads that wait, and the numbers of those that are under way.
#[derive(Default)]
pub(super) struct Waiting {
    loads: VecDeque<Load>,
    /// All loads that have not ended, and their weight.
    held: HashSet<u64>,
    weight: usize,
    /// The last load with each series.
    last: HashMap<u64, u64>,
    next_number: u64,
}

impl Waiting {
    pub(super) fn len(&self) -> usize {
        self.held.len()
    }

    pub(super) fn weight(&self) -> usize {
        self.weight
    }

    pub(super) fn push(&mut self, mut load: Load) {
        if self.last.len() > SERIES_MAX && self.last.len() + load.samples.len() > self.last.capacity() {
            self.last.retain(|_, number| self.held.contains(number));
        }
        load.number = self.next_number;
        self.next_number += 1;
        let earlier = load.samples.iter().filter_map(|sample| self.last.insert(sample.series, load.number));
        load.follows = earlier.filter(|number| self.held.contains(number)).collect();
        load.follows.sort_unstable();
        load.follows.dedup();
        self.held.insert(load.number);
        self.weight += load.lease.batch().weight();
        self.loads.push_back(load);
    }

    /// Takes out the oldest load that may go, and later ones of its sender up to the weight `bytes_max`. None of them shares a
    /// series with an earlier load that is under way or still waits.
    pub(super) fn next_job(&mut self, bytes_max: usize) -> Vec<Load> {
        let (mut job, mut numbers, mut bytes) = (Vec::<Load>::new(), HashSet::default(), 0);
        for load in std::mem::take(&mut self.loads) {
            let weight = load.lease.batch().weight();
            let fits =
                job.first().is_none_or(|first| bytes + weight <= bytes_max && first.sender == load.sender);
            if fits && load.follows.iter().all(|it| numbers.contains(it) || !self.held.contains(it)) {
                numbers.insert(load.number);
                bytes += weight;
                job.push(load);
            } else {
                self.loads.push_back(load);
            }
        }
        job
    }

    /// Notes that all samples of `load` have their answers.
    pub(super) fn ended(&mut self, load: &Load) {
        self.held.remove(&load.number);
        self.weight -= load.lease.batch().weight();
    }
}
