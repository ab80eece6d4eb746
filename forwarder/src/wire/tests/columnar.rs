//! Tests columnar messages.

use super::*;
use crate::batch::MAX_COLUMNAR_RAW_BYTES;
use crate::series_codec::SeriesEncoder;

fn encode_message(batch: &Batch) -> WireEncodedBatch {
    encode_batch(batch, model::LinkEncoding::Columnar)
}

fn decode_in_mesh(encoded: &WireEncodedBatch, mesh: &str) -> Result<Vec<DecodedWireBatch>, WireDecodeError> {
    let header = |name| {
        let (_, value) = encoded.headers.iter().find(|(key, _)| *key == name)?;
        Some(value.as_str())
    };
    Ok(decode_message(header, &encoded.body, mesh)?.unwrap())
}

/// One part of about 20 kB per host.
fn fleet_batch(hosts: usize) -> Batch {
    let mut parts = Vec::new();
    for host in 0..hosts {
        let line =
            |disk| format!("collectd.web{host:02}.disk-{disk}.used_bytes {} 1800000000", host * disk % 97);
        parts.push((0..400).map(line).collect());
    }
    build_batch(&parts, BatchEncoding::Zstd)
}

#[test]
fn a_large_message_is_split_into_ordinary_batches() {
    let original = fleet_batch(25);
    let encoded = encode_message(&original);
    assert!(encoded.body.len() * 2 < concat_part_bodies(&original).len(), "{}", encoded.body.len());

    let mut lines = Vec::new();
    let mut seqs = Vec::new();
    for DecodedWireBatch { batch, content, .. } in decode_in_mesh(&encoded, "acme").unwrap() {
        assert!(batch.raw_bytes() <= MAX_BATCH_RAW_BYTES);
        assert_eq!(decoded_lines(&batch), content);
        assert_eq!(batch.encoding, BatchEncoding::Plain);
        assert_eq!(batch.memory_bytes(), content.len(), "the prefetch is bounded by decoded bytes");
        seqs.extend(batch.parts.iter().map(|part| part.seq));
        lines.extend(content);
    }
    assert_eq!(lines, decoded_lines(&original));
    assert_eq!(seqs, Vec::from_iter(5..30));
}

#[test]
fn each_remote_write_chunk_becomes_its_own_batch() {
    let sender = RemoteWriteSenderInfo { id: 7, is_version_2: false, tenant: vec![b"red".into()] };
    let chunk = remote_write::tests::example_chunk(&sender);
    let mut batch = two_part_batch(BatchEncoding::Plain);
    batch.replace_content(chunk.clone(), true);
    batch.parts.push(BatchPart { seq: 6, ..batch.parts[0].clone() });

    let encoded = encode_message(&batch);
    let lines = b"h_sum 0 1700000000.001\nh_count 7 1700000000.001\nf 1.5 1700000000.001\n";
    for (mesh, expected) in [("acme", &chunk[..]), ("other", lines)] {
        let batches = decode_in_mesh(&encoded, mesh).unwrap();
        let contents: Vec<_> = batches.iter().map(|decoded| &decoded.content[..]).collect();
        assert_eq!(contents, [expected; 2]);
    }
}

#[test]
fn a_message_beyond_the_limits_is_rejected() {
    let mut bomb = Vec::new();
    let mut encoder = SeriesEncoder::default();
    encoder.encode("a 1 1\n".repeat(MAX_COLUMNAR_RAW_BYTES / 6 + 1).as_bytes(), &mut bomb);
    encoder.flush(&mut bomb);

    let valid = encode_message(&fleet_batch(1));
    let line = "a 1 1".to_owned();
    let large_part = build_batch(&[vec![line.clone(); MAX_BATCH_RAW_BYTES / 6 + 1]], BatchEncoding::Plain);
    let many_parts = build_batch(&vec![vec![line]; MAX_BATCH_PARTS + 1], BatchEncoding::Plain);

    for (encoded, expected) in [
        (with_body(valid.clone(), bomb.into()), "exceeds the decoded size limit"),
        (with_body(valid.clone(), valid.body.repeat(2).into()), "is corrupt"),
        (with_header(valid.clone(), CRC_HEADER, Some("0")), "CRC32C"),
        (with_header(valid.clone(), COUNT_HEADER, Some("399")), "should contain 399 complete lines"),
        (encode_message(&large_part), "parts of at most 65536 bytes"),
        (encode_message(&many_parts), "at most 200 parts"),
    ] {
        let error = decode_in_mesh(&encoded, "acme").unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn a_truncated_body_is_rejected_even_with_a_matching_checksum() {
    let encoded = encode_message(&two_part_batch(BatchEncoding::Zstd));
    for length in 0..encoded.body.len() {
        let truncated = with_body(encoded.clone(), encoded.body.slice(..length));
        assert!(decode_in_mesh(&truncated, "acme").is_err(), "{length}");
    }
}

/// Brokers keep messages across upgrades, so these bytes must stay readable.
#[test]
fn the_format_is_stable() {
    let encoded =
        encode_message(&build_batch(&[vec!["a.b 1.5 60".into(), "a.c 0 60".into()]], BatchEncoding::Zstd));

    assert_eq!(encoded.headers[0], (WIRE_VERSION_HEADER, "3".to_owned()));
    assert_eq!(
        encoded.body,
        &b"\x14\x04\x94\x04\0\x18\0\0\0\x03a.b\0\0\x01\x01c\x02\x01\x02\x1e\x02\x78\0"[..]
    );
}
