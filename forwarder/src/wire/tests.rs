use std::collections::HashMap;

use super::*;
use crate::batch::{BATCH_PARTS_MAX, Epoch, Part};
use proptest::prelude::*;

fn label() -> Label {
    Label::new("us-east", Epoch([7; 16]))
}

fn part(seq: u64, lines: &[String], encoding: Encoding) -> Part {
    let raw: String = lines.iter().map(|line| format!("{line}\n")).collect();
    let body = match encoding {
        Encoding::Plain => raw.clone().into(),
        _ => zstd::bulk::compress(raw.as_bytes(), 1).unwrap().into(),
    };
    Part {
        seq,
        lines: u32::try_from(lines.len()).unwrap(),
        raw_bytes: u32::try_from(raw.len()).unwrap(),
        body,
        plain: None,
    }
}

fn batch(parts: &[Vec<String>], encoding: Encoding) -> Batch {
    let parts = (5..).zip(parts).map(|(seq, lines)| part(seq, lines, encoding)).collect();
    Batch { label: Some(label()), encoding, parts, accepted_ms: 1000..=2000 }
}

fn two_parts(encoding: Encoding) -> Batch {
    batch(&[vec!["a 1 1".into(), "b 2 2".into()], vec!["c 3 3".into()]], encoding)
}

fn sent(batch: &Batch, link_encoding: model::Encoding) -> Encoded {
    encode(batch, "acme", "us-east", link_encoding).unwrap()
}

fn taken(encoded: &Encoded) -> Result<Option<Batch>, WireError> {
    let headers: HashMap<_, _> =
        encoded.headers.iter().map(|(name, value)| (*name, value.as_str())).collect();
    let Some(decoded) = decode(|name| headers.get(name).copied(), &encoded.body, "acme")? else {
        return Ok(None);
    };

    let mut content = Vec::new();
    decoded.batch.append_content(&mut content).unwrap();
    assert_eq!(decoded.lines, content);
    Ok(Some(decoded.batch))
}

fn lines_of(batch: &Batch) -> Vec<u8> {
    let mut lines = Vec::new();
    batch.append_lines(&mut lines).unwrap();
    lines
}

/// Replaces the header `name`, or removes it.
fn changed(mut encoded: Encoded, name: &'static str, value: Option<&str>) -> Encoded {
    encoded.headers.retain(|(key, _)| *key != name);
    if let Some(value) = value {
        encoded.headers.push((name, value.to_owned()));
    }
    encoded
}

fn with_body(encoded: Encoded, body: Bytes) -> Encoded {
    let crc = format!("{:08x}", crc32c(&body));
    changed(Encoded { body, ..encoded }, CRC, Some(&crc))
}

#[test]
fn a_batch_has_the_documented_headers() {
    let encoded = sent(&two_parts(Encoding::Zstd), model::Encoding::Zstd);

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

    let headers: Vec<_> = encoded.headers.iter().map(|(name, value)| (*name, value.as_str())).collect();
    assert_eq!(headers, expected);
    assert_eq!(zstd::stream::decode_all(&encoded.body[..]).unwrap(), b"a 1 1\nb 2 2\nc 3 3\n");
}

#[test]
fn only_a_fresh_batch_reports_that_nobody_waited_for_it() {
    for (lane, has_header) in [(Lane::Fresh, true), (Lane::Backlog, false)] {
        let label = Some(Label { lane, is_unawaited: true, ..label() });
        let encoded = sent(&Batch { label, ..two_parts(Encoding::Zstd) }, model::Encoding::Zstd);

        assert_eq!(encoded.headers.contains(&("packetboat-unawaited", "1".into())), has_header);
        assert_eq!(taken(&encoded).unwrap().unwrap().label.unwrap().is_unawaited, has_header);
    }
}

/// The lowest known broker limit is 8 kB for the whole frame head.
#[test]
fn the_longest_headers_pass_where_a_head_may_have_8_kb() {
    let line = |bytes: usize| format!("{} 1 1700000000", "a".repeat(bytes - 14));
    let lines = vec![vec![line(BATCH_RAW_BYTES_MAX / BATCH_PARTS_MAX)]; BATCH_PARTS_MAX];
    let mut batch = batch(&lines, Encoding::Zstd);
    let last = i64::MAX.unsigned_abs() - 1;
    for (part, seq) in batch.parts.iter_mut().rev().zip((0..=last).rev()) {
        part.seq = seq;
        part.lines = 100;
    }

    let name = "n".repeat(64);
    batch.label =
        Some(Label { origin: name.as_str().into(), hops: vec![name.as_str().into(); 8], ..label() });
    batch.accepted_ms = i64::MAX..=i64::MAX;

    let encoded = encode(&batch, &name, "eu", model::Encoding::Zstd).unwrap();

    // A colon is sent as two bytes.
    let escaped = |text: &str| text.len() + text.matches(':').count();
    let head: usize = encoded.headers.iter().map(|(name, value)| name.len() + escaped(value) + 2).sum();
    // The session adds more headers: destination, receipt, content-length and the
    // like. A queue's name may be long.
    assert!(head + 400 < 8000, "{head}");
}

#[test]
fn a_plain_body_never_has_a_final_lf() {
    for encoding in [Encoding::Plain, Encoding::Zstd] {
        let encoded = sent(&two_parts(encoding), model::Encoding::Plain);
        assert_eq!(encoded.body, "a 1 1\nb 2 2\nc 3 3");
        assert!(!encoded.headers.iter().any(|(name, _)| *name == CONTENT_ENCODING));

        let single_part = batch(&[vec!["a 1 1".into()]], encoding);
        assert_eq!(sent(&single_part, model::Encoding::Plain).body, "a 1 1");
    }
}

#[test]
fn a_batch_without_a_label_has_no_identity_to_send() {
    let foreign = Batch { label: None, ..two_parts(Encoding::Plain) };
    let encoded = sent(&foreign, model::Encoding::Zstd);

    assert_eq!(
        encoded,
        Encoded {
            headers: Vec::new(),
            body: "a 1 1\nb 2 2\nc 3 3".into(),
            left_out: LeftOut::default(),
            is_for_code: false
        }
    );
    assert!(taken(&encoded).unwrap().is_none());
}

#[test]
fn a_node_is_named_once_among_the_hops() {
    let mut batch = two_parts(Encoding::Plain);
    for (hops, expected) in [(vec![], "eu"), (vec!["us"], "us,eu"), (vec!["us", "eu"], "us,eu")] {
        let hops = hops.into_iter().map(Into::into).collect();
        batch.label = Some(Label { hops, ..label() });

        let encoded = encode(&batch, "acme", "eu", model::Encoding::Plain).unwrap();
        assert!(encoded.headers.contains(&(HOPS, expected.to_owned())));
    }
}

#[test]
fn a_zstd_body_without_a_parts_header_is_one_part() {
    let single_part = batch(&[vec!["a 1 1".into()]], Encoding::Zstd);
    let encoded = sent(&single_part, model::Encoding::Zstd);
    assert!(encoded.headers.iter().all(|(name, _)| *name != PARTS), "{encoded:?}");

    let received_batch = taken(&encoded).unwrap().unwrap();
    assert_eq!(received_batch.parts, single_part.parts);
}

#[test]
fn a_zstd_frame_without_its_size_needs_a_parts_header() {
    let mut single_part = batch(&[vec!["a 1 1".into()]], Encoding::Zstd);
    let raw: &[u8] = b"a 1 1\n";
    // A stream encoder writes the frame's header before it knows the size.
    single_part.parts[0].body = zstd::stream::encode_all(raw, 1).unwrap().into();
    assert_eq!(decode::frame_size(Encoding::Zstd, &single_part.parts[0].body), None);

    let encoded = sent(&single_part, model::Encoding::Zstd);
    assert!(encoded.headers.contains(&(PARTS, "5:6:1".to_owned())), "{encoded:?}");

    let received_batch = taken(&encoded).unwrap().unwrap();
    assert_eq!(received_batch.parts, single_part.parts);
}

#[track_caller]
fn check_refused(encoded: Encoded, expected: &str) {
    let error = taken(&encoded).unwrap_err().to_string();
    assert!(error.contains(expected), "{error}");
}

#[test]
fn each_header_is_checked() {
    let zstd = || sent(&two_parts(Encoding::Zstd), model::Encoding::Zstd);
    for (name, bad_value, expected) in [
        (WIRE, "3", "wire version `3` is not supported"),
        (MESH, "", "header packetboat-mesh is invalid: ``"),
        (ORIGIN, "", "header packetboat-origin is invalid: ``"),
        (EPOCH, "07", "header packetboat-epoch is invalid: `07`"),
        (EPOCH, "+7070707070707070707070707070707", "header packetboat-epoch is invalid"),
        (SEQ, "5", "header packetboat-seq is invalid: `5`"),
        (SEQ, "5-7", "its parts do not match sequence numbers 5 to 7"),
        (SEQ, "6-5", "its parts do not match sequence numbers 6 to 5"),
        (SEQ, "0-9223372036854775806", "its parts do not match sequence numbers"),
        (SEQ, "9223372036854775807-9223372036854775807", "header packetboat-seq is invalid"),
        (SEQ, "0-18446744073709551615", "header packetboat-seq is invalid"),
        (COUNT, "4", "its parts do not add up to 4 lines"),
        (COUNT, "-1", "header packetboat-count is invalid: `-1`"),
        (ACCEPTED, "2000", "header packetboat-accepted is invalid"),
        (ACCEPTED, "99999999999999999999-0", "header packetboat-accepted is invalid"),
        (ACCEPTED, "0-9223372036854775807", "header packetboat-accepted is invalid"),
        (HOPS, "us,,eu", "header packetboat-hops is invalid: `us,,eu`"),
        (CRC, "00000000", "but 00000000 was announced"),
        (PARTS, "", "header packetboat-parts is invalid"),
        (PARTS, "5:12:2", "its parts do not match sequence numbers 5 to 6"),
        (PARTS, "5:12:2,7:6:1", "its parts do not match sequence numbers 5 to 6"),
        (PARTS, "5:12:1,6:6:2", "part 5 should contain 1 complete lines, found 2"),
        (PARTS, "5:11:2,6:7:1", "part 5"),
        (PARTS, "5:13:2,6:6:1", "part 5"),
        (PARTS, "5:0:2,6:6:1", "a batch must contain 1 to 65536 bytes"),
        (PARTS, "5:4294967295:2,6:4294967295:1", "a batch must contain 1 to 65536 bytes, not 8589934590"),
        (CONTENT_ENCODING, "gzip", "header content-encoding is invalid: `gzip`"),
    ] {
        check_refused(changed(zstd(), name, Some(bad_value)), expected);
    }

    for name in [MESH, ORIGIN, EPOCH, SEQ, COUNT, ACCEPTED, HOPS, CRC] {
        check_refused(changed(zstd(), name, None), &format!("header {name} is missing"));
    }
    check_refused(changed(zstd(), PARTS, None), "its parts do not match sequence numbers 5 to 6");
}

#[test]
fn a_batch_of_another_mesh_is_lines_without_a_label() {
    let encoded = changed(sent(&two_parts(Encoding::Zstd), model::Encoding::Zstd), MESH, Some("other"));
    let header = |name: &'static str| {
        encoded.headers.iter().find(|(key, _)| *key == name).map(|(_, value)| value.as_str())
    };

    let decoded = decode(header, &encoded.body, "acme").unwrap().unwrap();

    let mut lines = Vec::new();
    two_parts(Encoding::Zstd).append_lines(&mut lines).unwrap();
    assert_eq!(decoded.other_mesh.as_deref(), Some("other"));
    assert_eq!(decoded.batch.label, None);
    assert_eq!(decoded.lines, lines);
}

#[test]
fn a_body_that_contradicts_its_headers_is_rejected() {
    let zstd = || sent(&two_parts(Encoding::Zstd), model::Encoding::Zstd);
    let body = zstd().body;
    check_refused(with_body(zstd(), body.slice(..body.len() - 1)), "part 6 is not a complete zstd frame");
    check_refused(
        with_body(zstd(), [&body[..], b"x"].concat().into()),
        "1 bytes follow the last announced part",
    );
    check_refused(with_body(zstd(), Bytes::new()), "part 5 is not a complete zstd frame");
    check_refused(Encoded { body: body.slice(1..), ..zstd() }, "CRC32C");

    let plain = || sent(&two_parts(Encoding::Plain), model::Encoding::Plain);
    check_refused(
        with_body(plain(), "a 1 1\nb 2 2\nc 3 ".into()),
        "the body contains 17 bytes, but 18 were announced",
    );
    check_refused(
        with_body(plain(), "a 1 1 b 2 2\nc 3 3".into()),
        "part 5 should contain 2 complete lines, found 1",
    );
    check_refused(
        with_body(changed(plain(), PARTS, None), Bytes::new()),
        "its parts do not match sequence numbers",
    );
}

#[test]
fn a_zstd_bomb_is_rejected_without_decoding_it() {
    let bomb = zstd::bulk::compress(&vec![b'\n'; 100_000_000], 1).unwrap();
    let single_part = batch(&[vec!["a 1 1".into()]], Encoding::Zstd);
    let encoded = || with_body(sent(&single_part, model::Encoding::Zstd), bomb.clone().into());

    check_refused(changed(encoded(), PARTS, Some("5:6:1")), "does not decode to 6 bytes");
    check_refused(encoded(), "a batch must contain 1 to 65536 bytes, not 100000000");
}

fn any_batch() -> impl Strategy<Value = Batch> {
    let line = "[a-z.;=]{1,40} [0-9]{1,9} [0-9]{10}";
    let parts = prop::collection::vec(prop::collection::vec(line, 1..20), 1..8);
    let encoding = prop::sample::select(vec![Encoding::Plain, Encoding::Zstd]);
    (parts, encoding).prop_map(|(parts, encoding)| batch(&parts, encoding))
}

proptest! {
    #[test]
    fn decode_reverses_encode(batch in any_batch(), is_zstd in any::<bool>()) {
        let link_encoding = if is_zstd { model::Encoding::Zstd } else { model::Encoding::Plain };
        let received_batch = taken(&sent(&batch, link_encoding)).unwrap().unwrap();

        prop_assert_eq!(lines_of(&received_batch), lines_of(&batch));
        prop_assert_eq!(received_batch.accepted_ms.clone(), batch.accepted_ms.clone());
        let hops = vec!["us-east".into()];
        prop_assert_eq!(received_batch.label.clone(), Some(Label { hops, ..label() }));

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
        let mut single_part = batch(&[vec!["a 1 1".into()]], Encoding::Zstd);
        single_part.parts[0].seq = seq;

        let encoded = sent(&single_part, model::Encoding::Zstd);
        prop_assert_eq!(taken(&encoded).is_ok(), seq < (1 << 63) - 1);

        let times = format!("{}-{}", times.0, times.1);
        if let Ok(Some(received_batch)) = taken(&changed(encoded, ACCEPTED, Some(&times))) {
            prop_assert!(i64::try_from(received_batch.parts[0].seq + 1).is_ok());
            prop_assert!(*received_batch.accepted_ms.start().min(received_batch.accepted_ms.end()) >= 0);
            prop_assert!(*received_batch.accepted_ms.start().max(received_batch.accepted_ms.end()) < i64::MAX);
        }
    }

    #[test]
    fn no_flipped_bit_passes(batch in any_batch(), bit in any::<prop::sample::Index>()) {
        let encoded = sent(&batch, model::Encoding::Zstd);
        let mut body = encoded.body.to_vec();
        let bit = bit.index(body.len() * 8);
        body[bit / 8] ^= 1 << (bit % 8);

        let result = taken(&Encoded { body: body.into(), ..encoded });
        let is_crc_error = matches!(result, Err(WireError::Crc { .. }));
        prop_assert!(is_crc_error);
    }

    /// An invalid body with a correct CRC still decodes to either an error or complete lines.
    #[test]
    fn any_body_under_good_headers_is_safe(batch in any_batch(), body in prop::collection::vec(any::<u8>(), 0..300)) {
        let encoded = with_body(sent(&batch, model::Encoding::Zstd), body.into());
        if let Ok(Some(received_batch)) = taken(&encoded) {
            prop_assert_eq!(lines_of(&received_batch).len(), received_batch.raw_bytes());
        }
    }
}

#[test]
fn a_request_stays_one_for_a_receiver_that_supports_it_and_keeps_its_sender_as_lines() {
    let sender = Sender { id: 7, is_version_2: false, tenant: vec![b"red".into()] };
    let mut batch = two_parts(Encoding::Plain);
    batch.replace(remote_write::tests::piece(&sender), true);
    let header = |encoded: &Encoded, name| {
        let (_, value) = encoded.headers.iter().find(|(key, _)| *key == name).unwrap();
        value.clone()
    };

    let request = sent(&batch, model::Encoding::RemoteWrite);
    assert_eq!(&*header(&request, WIRE), "2");
    assert_eq!(request.left_out, LeftOut::default());
    assert_eq!(taken(&request).unwrap().unwrap().parts[0].body, batch.parts[0].body);

    let lines = sent(&batch, model::Encoding::Plain);
    assert_eq!(&*header(&lines, WIRE), "1");
    assert_eq!(&*lines.body, &b"f 1.5 1700000000.001"[..]);
    assert_eq!(lines.left_out.histograms, 1);

    for encoded in [lines, sent(&batch, model::Encoding::Zstd)] {
        let mut chunk = Vec::new();
        taken(&encoded).unwrap().unwrap().append_content(&mut chunk).unwrap();
        assert_eq!(Ok(chunk), remote_write::from_lines(&sender, b"f 1.5 1700000000.001\n"));
    }
}

#[test]
fn a_batch_that_came_in_an_encoded_frame_is_compressed_again() {
    for original in [two_parts(Encoding::Zstd), two_parts(Encoding::Plain)] {
        let encoded = encode_for_code(&original, "acme", "us-east").unwrap();
        assert!(encoded.is_for_code && encoded.body == lines_of(&original));

        let mut received_batch = taken(&encoded).unwrap().unwrap();
        received_batch.forget_plain();
        assert_eq!(received_batch.encoding, Encoding::Zstd);
        assert_eq!(received_batch.parts.len(), 2);
        assert_eq!(lines_of(&received_batch), lines_of(&original));

        check_refused(Encoded { body: encoded.body.slice(1..), ..encoded }, "18 were announced");
    }
}
