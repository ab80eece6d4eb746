//! The file with the series that an agent has seen.

use std::hint::black_box;

use forwarder::fuzz::harness::{KIB, Seeds, assert_memory_within};

use crate::ingest::cardinality::known_series::{KnownSeriesSet, add_length_and_checksum};

pub fn seeds() -> Seeds {
    vec![(0, [&b"PKTBSER1"[..], &[1; 24 + 2 * 9]].concat())]
}

pub fn run(_mode: u8, input: &[u8]) {
    assert_memory_within(256 * KIB + 128 * input.len(), || {
        black_box(KnownSeriesSet::read_from(input));
        black_box(KnownSeriesSet::read_from(&add_length_and_checksum(input).unwrap()[..]));
    });
}
