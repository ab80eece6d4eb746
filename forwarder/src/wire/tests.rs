use std::collections::HashMap;

use super::*;
use crate::batch::{BatchPart, Epoch, MAX_BATCH_PARTS};
use proptest::prelude::*;

mod columnar;

fn example_origin() -> BatchOrigin {
    BatchOrigin::new("us-east", Epoch([7; 16]))
}

fn build_part(seq: u64, lines: &[String], encoding: BatchEncoding) -> BatchPart {
    let raw: String = lines.iter().map(|line| format!("{line}\n")).collect();
    let body = match encoding {
        BatchEncoding::Plain => raw.clone().into(),
        _ => zstd::bulk::compress(raw.as_bytes(), 1).unwrap().into(),
    };
    BatchPart {
        seq,
        lines: u32::try_from(lines.len()).unwrap(),
        raw_bytes: u32::try_from(raw.len()).unwrap(),
        body,
        plain: None,
    }
}

fn build_batch(parts: &[Vec<String>], encoding: BatchEncoding) -> Batch {
    let parts = (5..)
        .zip(parts)
        .map(|(seq, lines)| build_part(seq, lines, encoding))
        .collect();
    Batch {
        origin: Some(example_origin()),
        encoding,
        parts,
        accepted_ms: 1000..=2000,
    }
}

fn two_part_batch(encoding: BatchEncoding) -> Batch {
    build_batch(&[vec!["a 1 1".into(), "b 2 2".into()], vec!["c 3 3".into()]], encoding)
}

fn encode_batch(batch: &Batch, link_encoding: model::LinkEncoding) -> WireEncodedBatch {
    encode(batch, "acme", "us-east", link_encoding).unwrap()
}

fn decode_batch(encoded: &WireEncodedBatch) -> Result<Option<Batch>, WireDecodeError> {
    let headers: HashMap<_, _> = encoded
        .headers
        .iter()
        .map(|(name, value)| (*name, value.as_str()))
        .collect();
    let Some(decoded) = decode(|name| headers.get(name).copied(), &encoded.body, "acme")? else {
        return Ok(None);
    };

    let mut content = Vec::new();
    decoded.batch.append_content(&mut content).unwrap();
    assert_eq!(decoded.content, content);
    Ok(Some(decoded.batch))
}

fn decoded_lines(batch: &Batch) -> Vec<u8> {
    let mut lines = Vec::new();
    batch.append_lines(&mut lines).unwrap();
    lines
}

/// Replaces the header `name`, or removes it.
fn with_header(mut encoded: WireEncodedBatch, name: &'static str, value: Option<&str>) -> WireEncodedBatch {
    encoded.headers.retain(|(key, _)| *key != name);
    if let Some(value) = value {
        encoded.headers.push((name, value.to_owned()));
    }
    encoded
}

fn with_body(encoded: WireEncodedBatch, body: Bytes) -> WireEncodedBatch {
    let crc = format!("{:08x}", crc32c(&body));
    with_header(WireEncodedBatch { body, ..encoded }, CRC_HEADER, Some(&crc))
}

#[test]
fn a_batch_has_the_documented_headers() {
    let encoded = encode_batch(&two_part_batch(BatchEncoding::Zstd), model::LinkEncoding::Zstd);

    let crc = format!("{:08x}", crc32c(&encoded.body));
    let expected = [
        ("packetboat-wire", "1"),
        ("packetboat-mesh", "acme"),
        ("packetboat-origin", "us-east"),
        ("packetboat-epoch", "07070707070707070707070707070707"),
        ("packetboat-seq", "5-6"),
        ("packetboat-count", "3"),
        ("packetboat-accepted", "1000-2000"),
        ("packetboat-hops", "us-east"),
        ("packetboat-crc", &crc),
        ("packetboat-parts", "5:12:2,6:6:1"),
        ("content-encoding", "zstd"),
    ];

    let headers: Vec<_> = encoded
        .headers
        .iter()
        .map(|(name, value)| (*name, value.as_str()))
        .collect();
    assert_eq!(headers, expected);
    assert_eq!(zstd::stream::decode_all(&encoded.body[..]).unwrap(), b"a 1 1\nb 2 2\nc 3 3\n");
}

#[test]
fn only_a_fresh_batch_reports_that_nobody_waited_for_it() {
    for (lane, has_header) in [(Lane::Fresh, true), (Lane::Backlog, false)] {
        let origin = Some(BatchOrigin { lane, is_unawaited: true, ..example_origin() });
        let encoded =
            encode_batch(&Batch { origin, ..two_part_batch(BatchEncoding::Zstd) }, model::LinkEncoding::Zstd);

        assert_eq!(encoded.headers.contains(&("packetboat-unawaited", "1".into())), has_header);
        assert_eq!(decode_batch(&encoded).unwrap().unwrap().origin.unwrap().is_unawaited, has_header);
    }
}

/// The lowest known broker limit is 8 kB for the whole frame head.
#[test]
fn the_longest_headers_pass_where_a_head_may_have_8_kb() {
    let line = |bytes: usize| format!("{} 1 1700000000", "a".repeat(bytes - 14));
    let lines = vec![vec![line(MAX_BATCH_RAW_BYTES / MAX_BATCH_PARTS)]; MAX_BATCH_PARTS];
    let mut batch = build_batch(&lines, BatchEncoding::Zstd);
    let last = i64::MAX.unsigned_abs() - 1;
    for (part, seq) in batch.parts.iter_mut().rev().zip((0..=last).rev()) {
        part.seq = seq;
        part.lines = 100;
    }

    let name = "n".repeat(64);
    batch.origin = Some(BatchOrigin {
        node: name.as_str().into(),
        hops: vec![name.as_str().into(); 8],
        ..example_origin()
    });
    batch.accepted_ms = i64::MAX..=i64::MAX;

    let encoded = encode(&batch, &name, "eu", model::LinkEncoding::Zstd).unwrap();

    // A colon is sent as two bytes.
    let escaped = |text: &str| text.len() + text.matches(':').count();
    let head: usize = encoded
        .headers
        .iter()
        .map(|(name, value)| name.len() + escaped(value) + 2)
        .sum();
    // The session adds more headers: destination, receipt, content-length and the
    // like. A queue's name may be long.
    assert!(head + 400 < 8000, "{head}");
}

#[test]
fn a_plain_body_never_has_a_final_lf() {
    for encoding in [BatchEncoding::Plain, BatchEncoding::Zstd] {
        let encoded = encode_batch(&two_part_batch(encoding), model::LinkEncoding::Plain);
        assert_eq!(encoded.body, "a 1 1\nb 2 2\nc 3 3");
        assert!(
            !encoded
                .headers
                .iter()
                .any(|(name, _)| *name == CONTENT_ENCODING_HEADER)
        );

        let single_part = build_batch(&[vec!["a 1 1".into()]], encoding);
        assert_eq!(encode_batch(&single_part, model::LinkEncoding::Plain).body, "a 1 1");
    }
}

#[test]
fn a_batch_without_an_origin_has_no_identity_to_send() {
    let foreign = Batch { origin: None, ..two_part_batch(BatchEncoding::Plain) };
    let encoded = encode_batch(&foreign, model::LinkEncoding::Zstd);

    assert_eq!(
        encoded,
        WireEncodedBatch {
            headers: Vec::new(),
            body: "a 1 1\nb 2 2\nc 3 3".into(),
            omitted: LineConversionOmissions::default(),
            needs_encoded_frame: false
        }
    );
    assert!(decode_batch(&encoded).unwrap().is_none());
}

#[test]
fn a_node_is_named_once_among_the_hops() {
    let mut batch = two_part_batch(BatchEncoding::Plain);
    for (hops, expected) in [(vec![], "eu"), (vec!["us"], "us,eu"), (vec!["us", "eu"], "us,eu")] {
        let hops = hops.into_iter().map(Into::into).collect();
        batch.origin = Some(BatchOrigin { hops, ..example_origin() });

        let encoded = encode(&batch, "acme", "eu", model::LinkEncoding::Plain).unwrap();
        assert!(encoded.headers.contains(&(HOPS_HEADER, expected.to_owned())));
    }
}

#[test]
fn a_zstd_body_without_a_parts_header_is_one_part() {
    let single_part = build_batch(&[vec!["a 1 1".into()]], BatchEncoding::Zstd);
    let encoded = encode_batch(&single_part, model::LinkEncoding::Zstd);
    assert!(encoded.headers.iter().all(|(name, _)| *name != PARTS_HEADER), "{encoded:?}");

    let received_batch = decode_batch(&encoded).unwrap().unwrap();
    assert_eq!(received_batch.parts, single_part.parts);
}

#[test]
fn a_zstd_frame_without_its_size_needs_a_parts_header() {
    let mut single_part = build_batch(&[vec!["a 1 1".into()]], BatchEncoding::Zstd);
    let raw: &[u8] = b"a 1 1\n";
    // A stream encoder writes the frame's header before it knows the size.
    let mut encoder = zstd::stream::Encoder::new(Vec::new(), 1).unwrap();
    std::io::Write::write_all(&mut encoder, raw).unwrap();
    std::io::Write::flush(&mut encoder).unwrap();
    single_part.parts[0].body = encoder.finish().unwrap().into();
    assert_eq!(decode::frame_content_size(BatchEncoding::Zstd, &single_part.parts[0].body), None);

    let encoded = encode_batch(&single_part, model::LinkEncoding::Zstd);
    assert!(encoded.headers.contains(&(PARTS_HEADER, "5:6:1".to_owned())), "{encoded:?}");

    let received_batch = decode_batch(&encoded).unwrap().unwrap();
    assert_eq!(received_batch.parts, single_part.parts);
}

#[track_caller]
fn assert_rejected(encoded: WireEncodedBatch, expected: &str) {
    let error = decode_batch(&encoded).unwrap_err().to_string();
    assert!(error.contains(expected), "{error}");
}

#[test]
fn each_header_is_checked() {
    let zstd = || encode_batch(&two_part_batch(BatchEncoding::Zstd), model::LinkEncoding::Zstd);
    for (name, bad_value, expected) in [
        (WIRE_VERSION_HEADER, "4", "wire version `4` is not supported"),
        (MESH_HEADER, "", "header packetboat-mesh is invalid: ``"),
        (ORIGIN_HEADER, "", "header packetboat-origin is invalid: ``"),
        (EPOCH_HEADER, "07", "header packetboat-epoch is invalid: `07`"),
        (EPOCH_HEADER, "+7070707070707070707070707070707", "header packetboat-epoch is invalid"),
        (SEQ_HEADER, "5", "header packetboat-seq is invalid: `5`"),
        (SEQ_HEADER, "5-7", "its parts do not match sequence numbers 5 to 7"),
        (SEQ_HEADER, "6-5", "its parts do not match sequence numbers 6 to 5"),
        (SEQ_HEADER, "0-9223372036854775806", "its parts do not match sequence numbers"),
        (SEQ_HEADER, "9223372036854775807-9223372036854775807", "header packetboat-seq is invalid"),
        (SEQ_HEADER, "0-18446744073709551615", "header packetboat-seq is invalid"),
        (COUNT_HEADER, "4", "its parts do not add up to 4 lines"),
        (COUNT_HEADER, "-1", "header packetboat-count is invalid: `-1`"),
        (ACCEPTED_HEADER, "2000", "header packetboat-accepted is invalid"),
        (ACCEPTED_HEADER, "99999999999999999999-0", "header packetboat-accepted is invalid"),
        (ACCEPTED_HEADER, "0-9223372036854775807", "header packetboat-accepted is invalid"),
        (HOPS_HEADER, "us,,eu", "header packetboat-hops is invalid: `us,,eu`"),
        (CRC_HEADER, "00000000", "but 00000000 was announced"),
        (PARTS_HEADER, "", "header packetboat-parts is invalid"),
        (PARTS_HEADER, "5:12:2", "its parts do not match sequence numbers 5 to 6"),
        (PARTS_HEADER, "5:12:2,7:6:1", "its parts do not match sequence numbers 5 to 6"),
        (PARTS_HEADER, "5:12:1,6:6:2", "part 5 should contain 1 complete lines, found 2"),
        (PARTS_HEADER, "5:11:2,6:7:1", "part 5"),
        (PARTS_HEADER, "5:13:2,6:6:1", "part 5"),
        (PARTS_HEADER, "5:0:2,6:6:1", "a batch must contain 1 to 65536 bytes"),
        (
            PARTS_HEADER,
            "5:4294967295:2,6:4294967295:1",
            "a batch must contain 1 to 65536 bytes, not 8589934590",
        ),
        (CONTENT_ENCODING_HEADER, "gzip", "header content-encoding is invalid: `gzip`"),
    ] {
        assert_rejected(with_header(zstd(), name, Some(bad_value)), expected);
    }

    for name in [
        MESH_HEADER,
        ORIGIN_HEADER,
        EPOCH_HEADER,
        SEQ_HEADER,
        COUNT_HEADER,
        ACCEPTED_HEADER,
        HOPS_HEADER,
        CRC_HEADER,
    ] {
        assert_rejected(with_header(zstd(), name, None), &format!("header {name} is missing"));
    }
    assert_rejected(
        with_header(zstd(), PARTS_HEADER, None),
        "its parts do not match sequence numbers 5 to 6",
    );
}

#[test]
fn a_batch_of_another_mesh_is_lines_without_an_origin() {
    let encoded = with_header(
        encode_batch(&two_part_batch(BatchEncoding::Zstd), model::LinkEncoding::Zstd),
        MESH_HEADER,
        Some("other"),
    );
    let header = |name: &'static str| {
        encoded
            .headers
            .iter()
            .find(|(key, _)| *key == name)
            .map(|(_, value)| value.as_str())
    };

    let decoded = decode(header, &encoded.body, "acme").unwrap().unwrap();

    let mut lines = Vec::new();
    two_part_batch(BatchEncoding::Zstd).append_lines(&mut lines).unwrap();
    assert_eq!(decoded.other_mesh.as_deref(), Some("other"));
    assert_eq!(decoded.batch.origin, None);
    assert_eq!(decoded.content, lines);
}

#[test]
fn a_body_that_contradicts_its_headers_is_rejected() {
    let zstd = || encode_batch(&two_part_batch(BatchEncoding::Zstd), model::LinkEncoding::Zstd);
    let body = zstd().body;
    assert_rejected(with_body(zstd(), body.slice(..body.len() - 1)), "part 6 is not a complete zstd frame");
    assert_rejected(
        with_body(zstd(), [&body[..], b"x"].concat().into()),
        "1 bytes follow the last announced part",
    );
    assert_rejected(with_body(zstd(), Bytes::new()), "part 5 is not a complete zstd frame");
    assert_rejected(WireEncodedBatch { body: body.slice(1..), ..zstd() }, "CRC32C");

    let plain = || encode_batch(&two_part_batch(BatchEncoding::Plain), model::LinkEncoding::Plain);
    assert_rejected(
        with_body(plain(), "a 1 1\nb 2 2\nc 3 ".into()),
        "the body contains 17 bytes, but 18 were announced",
    );
    assert_rejected(
        with_body(plain(), "a 1 1 b 2 2\nc 3 3".into()),
        "part 5 should contain 2 complete lines, found 1",
    );
    assert_rejected(
        with_body(with_header(plain(), PARTS_HEADER, None), Bytes::new()),
        "its parts do not match sequence numbers",
    );
}

#[test]
fn a_zstd_bomb_is_rejected_without_decoding_it() {
    let bomb = zstd::bulk::compress(&vec![b'\n'; 100_000_000], 1).unwrap();
    let single_part = build_batch(&[vec!["a 1 1".into()]], BatchEncoding::Zstd);
    let encoded = || with_body(encode_batch(&single_part, model::LinkEncoding::Zstd), bomb.clone().into());

    assert_rejected(with_header(encoded(), PARTS_HEADER, Some("5:6:1")), "does not decode to 6 bytes");
    assert_rejected(encoded(), "a batch must contain 1 to 65536 bytes, not 100000000");
}

fn any_batch() -> impl Strategy<Value = Batch> {
    let line = "[a-z.;=]{1,40} [0-9]{1,9} [0-9]{10}";
    let parts = prop::collection::vec(prop::collection::vec(line, 1..20), 1..8);
    let encoding = prop::sample::select(vec![BatchEncoding::Plain, BatchEncoding::Zstd]);
    (parts, encoding).prop_map(|(parts, encoding)| build_batch(&parts, encoding))
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(test_support::scaled_cases(256)))]

    #[test]
    fn decode_reverses_encode(batch in any_batch(), is_zstd in any::<bool>()) {
        let link_encoding = if is_zstd { model::LinkEncoding::Zstd } else { model::LinkEncoding::Plain };
        let received_batch = decode_batch(&encode_batch(&batch, link_encoding)).unwrap().unwrap();

        prop_assert_eq!(decoded_lines(&received_batch), decoded_lines(&batch));
        prop_assert_eq!(received_batch.accepted_ms.clone(), batch.accepted_ms.clone());
        let hops = vec!["us-east".into()];
        prop_assert_eq!(received_batch.origin.clone(), Some(BatchOrigin { hops, ..example_origin() }));

        let numbers = |batch: &Batch| {
            batch.parts.iter().map(|part| (part.seq, part.lines, part.raw_bytes)).collect::<Vec<_>>()
        };
        prop_assert_eq!(numbers(&received_batch), numbers(&batch));
        if is_zstd {
            prop_assert_eq!(received_batch.parts, batch.parts);
        }
    }

    /// Spool columns are `i64`. A larger number would put the receiving node in a crash loop.
    #[test]
    fn every_accepted_batch_fits_into_a_spool(
        from_end in 0..4_u64,
        is_near in any::<bool>(),
        any_seq in any::<u64>(),
        times in any::<(u64, u64)>(),
    ) {
        let seq = if is_near { (1 << 63) + 1 - from_end } else { any_seq };
        let mut single_part = build_batch(&[vec!["a 1 1".into()]], BatchEncoding::Zstd);
        single_part.parts[0].seq = seq;

        let encoded = encode_batch(&single_part, model::LinkEncoding::Zstd);
        prop_assert_eq!(decode_batch(&encoded).is_ok(), seq < (1 << 63) - 1);

        let times = format!("{}-{}", times.0, times.1);
        if let Ok(Some(received_batch)) = decode_batch(&with_header(encoded, ACCEPTED_HEADER, Some(&times))) {
            prop_assert!(i64::try_from(received_batch.parts[0].seq + 1).is_ok());
            prop_assert!(*received_batch.accepted_ms.start().min(received_batch.accepted_ms.end()) >= 0);
            prop_assert!(*received_batch.accepted_ms.start().max(received_batch.accepted_ms.end()) < i64::MAX);
        }
    }

    #[test]
    fn no_flipped_bit_passes(batch in any_batch(), bit in any::<prop::sample::Index>()) {
        let encoded = encode_batch(&batch, model::LinkEncoding::Zstd);
        let mut body = encoded.body.to_vec();
        let bit = bit.index(body.len() * 8);
        body[bit / 8] ^= 1 << (bit % 8);

        let result = decode_batch(&WireEncodedBatch { body: body.into(), ..encoded });
        let is_crc_error = matches!(result, Err(WireDecodeError::CrcMismatch { .. }));
        prop_assert!(is_crc_error);
    }

    /// An invalid body with a correct CRC still decodes to either an error or complete lines.
    #[test]
    fn any_body_under_good_headers_is_safe(batch in any_batch(), body in prop::collection::vec(any::<u8>(), 0..300)) {
        let encoded = with_body(encode_batch(&batch, model::LinkEncoding::Zstd), body.into());
        if let Ok(Some(received_batch)) = decode_batch(&encoded) {
            prop_assert_eq!(decoded_lines(&received_batch).len(), received_batch.raw_bytes());
        }
    }
}

#[test]
fn a_request_stays_one_for_a_receiver_that_supports_it_and_keeps_its_sender_as_lines() {
    let sender = RemoteWriteSenderInfo { id: 7, is_version_2: false, tenant: vec![b"red".into()] };
    let mut batch = two_part_batch(BatchEncoding::Plain);
    batch.replace_content(remote_write::tests::example_chunk(&sender), true);
    let header = |encoded: &WireEncodedBatch, name| {
        let (_, value) = encoded.headers.iter().find(|(key, _)| *key == name).unwrap();
        value.clone()
    };

    let request = encode_batch(&batch, model::LinkEncoding::RemoteWrite);
    assert_eq!(&*header(&request, WIRE_VERSION_HEADER), "2");
    assert_eq!(request.omitted, LineConversionOmissions::default());
    assert_eq!(decode_batch(&request).unwrap().unwrap().parts[0].body, batch.parts[0].body);

    let text = "h_sum 0 1700000000.001\nh_count 7 1700000000.001\nf 1.5 1700000000.001\n";
    let lines = encode_batch(&batch, model::LinkEncoding::Plain);
    assert_eq!(&*header(&lines, WIRE_VERSION_HEADER), "1");
    assert_eq!(&*lines.body, text.trim_end().as_bytes());
    assert_eq!(lines.omitted.histograms, 1);

    for encoded in [lines, encode_batch(&batch, model::LinkEncoding::Zstd)] {
        let mut chunk = Vec::new();
        decode_batch(&encoded)
            .unwrap()
            .unwrap()
            .append_content(&mut chunk)
            .unwrap();
        assert_eq!(Ok(chunk), remote_write::chunk_from_lines(&sender, text.as_bytes()));
    }
}

#[test]
fn a_batch_that_came_in_an_encoded_frame_is_not_compressed_again() {
    for original in [two_part_batch(BatchEncoding::Zstd), two_part_batch(BatchEncoding::Plain)] {
        let encoded = encode_for_series_codec(&original, "acme", "us-east").unwrap();
        assert!(encoded.needs_encoded_frame && encoded.body == decoded_lines(&original));

        let received_batch = decode_batch(&encoded).unwrap().unwrap();
        assert_eq!(received_batch.encoding, BatchEncoding::Plain);
        assert_eq!(received_batch.parts.len(), 2);
        assert_eq!(decoded_lines(&received_batch), decoded_lines(&original));

        assert_rejected(WireEncodedBatch { body: encoded.body.slice(1..), ..encoded }, "18 were announced");
    }
}
