//! The `packetboat-*` headers and the body of a message from another node. An input has the form of a STOMP frame
//! without its command, and the target supplies the checksum.

use bytes::Bytes;
use topology::model::LinkEncoding;

use super::harness::{KIB, LINES, Seeds, assert_memory_within};
use super::remote_write::example_chunk;
use crate::batch::{MAX_BATCH_RAW_BYTES, MAX_COLUMNAR_RAW_BYTES};
use crate::crc::crc32c;
use crate::wire::{self, BrokerMessageEnvelope, DecodedWireBatch, SenderStatus, WireEncodedBatch};
use crate::{Batch, BatchEncoding, BatchOrigin, Epoch, WallTime};

const MESSAGE: u8 = 0;
/// The input is the content of a batch, which the target compresses and sends with matching headers.
const CONTENT: u8 = 1;

const ENCODINGS: [LinkEncoding; 3] = [LinkEncoding::Plain, LinkEncoding::Zstd, LinkEncoding::RemoteWrite];
/// Columns take up to eight times the decoded size of a message. The content and its batches take the rest.
pub(super) const MEMORY_BYTES: usize = (8 + 4) * MAX_COLUMNAR_RAW_BYTES;

pub fn seeds() -> Seeds {
    let mut joined_batch = new_batch(LINES, 1);
    assert!(joined_batch.try_merge(&new_batch(LINES, 2)));

    let send_seq = wire::SendSeq { run: Epoch([7; 16]), number: 9 };
    let request = wire::EndToEndAckRequest { is_urgent: true, oldest_unacked: vec![send_seq] };
    let status = SenderStatus {
        backlog: Some(wire::SenderBacklog::default()),
        clock: Some(WallTime(1)),
        health: Some("{}".into()),
    };

    let mut seeds = vec![(CONTENT, LINES.to_vec()), (CONTENT, example_chunk())];
    for batch in [joined_batch, new_batch(&example_chunk(), 1)] {
        for encoding in ENCODINGS {
            seeds.push((MESSAGE, serialize(&wire::encode(&batch, "m", "us", encoding).unwrap())));
        }

        let mut message = wire::encode_for_series_codec(&batch, "m", "us").unwrap();
        message.headers.extend(status.clone().into_headers());
        message.headers.push((wire::SEND_SEQ_HEADER, send_seq.to_string()));
        message.headers.push((wire::ACK_REQUEST_HEADER, request.to_string()));
        seeds.push((MESSAGE, serialize(&message)));
    }
    seeds
}

pub fn run(mode: u8, input: &[u8]) {
    if mode % 2 == MESSAGE {
        check_message(input);
    } else if let Ok(message) =
        wire::encode(&new_batch(input, 1), "m", "us", ENCODINGS[usize::from(mode) % 3])
    {
        check_message(&serialize(&message));
    }
}

fn check_message(message: &[u8]) {
    drop(assert_memory_within(MEMORY_BYTES, || decode(message, "other")));
    let Some(decoded) = assert_memory_within(MEMORY_BYTES, || decode(message, "m")) else {
        return;
    };

    // A chunk that was restored from lines may exceed a batch. It is split before it is forwarded.
    if decoded.other_mesh.is_some() || decoded.content.len() > MAX_BATCH_RAW_BYTES {
        return;
    }

    let forwarded = wire::encode(&decoded.batch, "m", "eu", LinkEncoding::RemoteWrite).unwrap();
    let restored = decode(&serialize(&forwarded), "m").unwrap();
    assert_eq!(restored.content, decoded.content);
    assert_eq!(restored.batch.line_count(), decoded.batch.line_count());
}

pub(super) fn new_batch(content: &[u8], seq: u64) -> Batch {
    let mut batch = Batch {
        origin: Some(BatchOrigin::new("us", Epoch([7; 16]))),
        encoding: BatchEncoding::Plain,
        parts: Vec::new(),
        accepted_ms: 1..=2,
    };
    batch.replace_content(content.to_vec(), true);
    batch.parts[0].seq = seq;
    batch
}

pub(super) fn serialize(message: &WireEncodedBatch) -> Vec<u8> {
    let mut bytes = Vec::new();
    for (name, value) in &message.headers {
        bytes.extend(format!("{name}:{value}\n").bytes());
    }
    bytes.push(b'\n');
    bytes.extend_from_slice(&message.body);
    bytes
}

fn decode(message: &[u8], mesh: &str) -> Option<DecodedWireBatch> {
    decode_message(message, mesh)?.pop()
}

pub(super) fn decode_message(message: &[u8], mesh: &str) -> Option<Vec<DecodedWireBatch>> {
    let head_end = memchr::memmem::find(message, b"\n\n")?;
    let head = String::from_utf8_lossy(&message[..head_end]);
    let body = Bytes::copy_from_slice(&message[head_end + 2..]);

    let checksum = format!("{:08x}", crc32c(&body));
    let mut headers = vec![("packetboat-crc", checksum.as_str())];
    headers.extend(head.split('\n').filter_map(|line| line.split_once(':')));
    let header = |name: &'static str| find_header(&headers, name);

    let status = SenderStatus::from_headers(header);
    assert!(status.health.as_ref().is_none_or(|health| health.len() <= 4 * KIB));
    let written: Vec<_> = status.clone().into_headers().collect();
    assert_eq!(SenderStatus::from_headers(|name| find_header(&written, name)), status);

    if let Some(envelope) = BrokerMessageEnvelope::from_headers(header, mesh) {
        let written = envelope.heartbeat_headers(mesh);
        let restored = BrokerMessageEnvelope::from_headers(|name| find_header(&written, name), mesh);
        assert_eq!(restored, Some(BrokerMessageEnvelope { is_heartbeat: false, ..envelope }));
    }

    wire::decode_message(header, &body, mesh).ok()?
}

fn find_header<'a>(headers: &'a [(&str, impl AsRef<str>)], name: &str) -> Option<&'a str> {
    let (_, value) = headers.iter().find(|(key, _)| *key == name)?;
    Some(value.as_ref())
}
