//! Columnar messages from a broker, in the input format of the `node_batch` target.

use topology::model::LinkEncoding;

use super::harness::{LINES, Seeds, assert_memory_within};
use super::node_batch::{MEMORY_BYTES, decode_message, new_batch, serialize};
use super::remote_write::example_chunk;
use crate::batch::{MAX_BATCH_PARTS, MAX_BATCH_RAW_BYTES, MAX_COLUMNAR_RAW_BYTES};
use crate::wire::{self, DecodedWireBatch};

const MESSAGE: u8 = 0;
/// The input is the content of each part. The upper half of the mode selects the number of parts.
const CONTENT: u8 = 1;

pub fn seeds() -> Seeds {
    let mut seeds = vec![(MESSAGE, encode(&LINES.repeat(300), 3))];
    for content in [LINES.to_vec(), example_chunk()] {
        seeds.push((MESSAGE, encode(&content, 1)));
        seeds.push((MESSAGE, encode(&content, 3)));
        seeds.push((CONTENT, content));
    }
    seeds
}

pub fn run(mode: u8, input: &[u8]) {
    if mode % 2 == MESSAGE {
        decode(input);
        return;
    }

    let part_count = usize::from(mode >> 4) + 1;
    if input.len() > MAX_BATCH_RAW_BYTES || input.len() * part_count > MAX_COLUMNAR_RAW_BYTES {
        return;
    }

    // A columnar message must carry exactly what a message in the stored form can carry.
    let stored = wire::encode(&new_batch(input, 1), "m", "us", LinkEncoding::RemoteWrite).unwrap();
    let is_valid = decode_message(&serialize(&stored), "m").is_some();
    let batches = decode(&encode(input, part_count));
    assert_eq!(batches.is_some(), is_valid);

    if let Some(batches) = batches {
        let mut content = Vec::new();
        for decoded in batches {
            decoded.batch.append_content(&mut content).unwrap();
        }
        assert_eq!(content, input.repeat(part_count));
    }
}

fn encode(content: &[u8], part_count: usize) -> Vec<u8> {
    let mut batch = new_batch(content, 1);
    for seq in 2..=part_count as u64 {
        batch.parts.push(crate::BatchPart { seq, ..batch.parts[0].clone() });
    }
    serialize(&wire::encode(&batch, "m", "us", LinkEncoding::Columnar).unwrap())
}

fn decode(message: &[u8]) -> Option<Vec<DecodedWireBatch>> {
    let batches = assert_memory_within(MEMORY_BYTES, || decode_message(message, "m"))?;
    assert!((1..=MAX_BATCH_PARTS).contains(&batches.len()));

    for decoded in batches.iter().filter(|decoded| decoded.other_mesh.is_none()) {
        let mut content = Vec::new();
        decoded.batch.append_content(&mut content).unwrap();
        assert_eq!(content, decoded.content);
    }
    Some(batches)
}
