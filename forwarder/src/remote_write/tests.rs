//! Round-trip tests from messages of both versions to chunks and back.

use proptest::prelude::*;
use topology::model::LabelExtractionTemplate;

use super::protobuf::{put_bytes_field, put_fixed64_field, put_nonzero_varint_field};
use super::*;
use crate::series_codec::tests::{corrupt, for_each_seed};
use crate::sizes::MAX_BATCH_RAW_BYTES;

const TIME_MS: i64 = 1_700_000_000_001;

fn bytes_field(number: u8, content: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    put_bytes_field(number, content, &mut bytes);
    bytes
}

fn sample_field(value: f64, time_ms: i64) -> Vec<u8> {
    let mut bytes = Vec::new();
    put_fixed64_field(1, value.to_bits(), &mut bytes);
    put_nonzero_varint_field(2, time_ms.cast_unsigned(), &mut bytes);
    bytes_field(2, &bytes)
}

fn histogram_field(number: u8, time_ms: i64) -> Vec<u8> {
    let mut bytes = vec![8, 7];
    put_nonzero_varint_field(15, time_ms.cast_unsigned(), &mut bytes);
    bytes_field(number, &bytes)
}

fn label_fields(labels: &[LabelPair<'_>]) -> Vec<u8> {
    labels
        .iter()
        .flat_map(|(name, value)| bytes_field(1, &[bytes_field(1, name), bytes_field(2, value)].concat()))
        .collect()
}

/// A version 1 message with one series, whose remaining fields are `rest`.
fn series_message(labels: &[LabelPair<'_>], rest: &[u8]) -> Vec<u8> {
    bytes_field(1, &[&label_fields(labels), rest].concat())
}

fn parse_items(
    message: &[u8],
    version: RemoteWriteVersion,
) -> Result<Vec<RemoteWriteItem<'_>>, RemoteWriteParseError> {
    let mut message = RemoteWriteParser::new(message, version)?;
    std::iter::from_fn(|| message.next_item().transpose()).collect()
}

fn split_into_chunks(
    message: &[u8],
    version: RemoteWriteVersion,
) -> Result<Vec<RemoteWriteChunk>, RemoteWriteParseError> {
    let mut cutter = RemoteWriteChunker::new(&RemoteWriteSenderInfo {
        is_version_2: version == RemoteWriteVersion::V2,
        ..RemoteWriteSenderInfo::default()
    });
    for item in parse_items(message, version)? {
        match item {
            RemoteWriteItem::Series(series) => {
                if let Some(name) = series.tagged_name() {
                    cutter.add_series_returning_oversized(&series, name.len());
                }
            }
            RemoteWriteItem::FamilyMetadata { bytes, .. } => cutter.add_family_metadata(bytes),
        }
    }

    cutter.complete_chunk();
    Ok(cutter.take_completed_chunks())
}

/// The message that a database gets for a chunk.
fn encode_for_database(chunk: &[u8], version: RemoteWriteVersion, has_plain_names: bool) -> Vec<u8> {
    let (sender, message) = RemoteWriteSenderInfo::split_from_chunk(chunk).unwrap();
    let mut writer = RemoteWriteEncoder::new(&sender, version, has_plain_names);
    for entry in parse_entries(message).unwrap() {
        writer.add_entry(entry.bytes).unwrap();
    }
    snap::raw::Decoder::new().decompress_vec(&writer.finish()).unwrap()
}

/// A chunk with a native histogram and a float, in separate series.
pub(crate) fn example_chunk(sender: &RemoteWriteSenderInfo) -> Vec<u8> {
    let message = [
        series_message(&[(NAME_LABEL, b"h")], &histogram_field(4, TIME_MS)),
        series_message(&[(NAME_LABEL, b"f")], &sample_field(1.5, TIME_MS)),
    ];
    [sender.chunk_prefix(), message.concat()].concat()
}

/// One series in both versions: two floats, a histogram, an exemplar and metadata.
fn message_in_both_versions() -> [Vec<u8>; 2] {
    let samples = [sample_field(1.5, TIME_MS), sample_field(1e300, TIME_MS + 999)].concat();

    let labels: [LabelPair<'_>; 4] = [(b"b", b"2"), (b"empty", b""), (NAME_LABEL, b"up"), (b"A", b"2")];
    let rest = [
        samples.clone(),
        bytes_field(3, &label_fields(&[(b"b", b"up")])),
        histogram_field(4, TIME_MS + 2000),
    ];
    let family = [bytes_field(2, b"up"), vec![8, 1], bytes_field(4, b"A"), bytes_field(5, b"")].concat();
    let v1 = [series_message(&labels, &rest.concat()), bytes_field(3, &family)].concat();

    let rest = [
        samples,
        bytes_field(4, &bytes_field(1, &[4, 2])),
        histogram_field(3, TIME_MS + 2000),
        bytes_field(5, &[8, 1, 24, 3]),
    ];
    let symbols =
        ["", "__name__", "up", "A", "b", "2", "empty"].map(|symbol| bytes_field(4, symbol.as_bytes()));
    let v2 = [
        bytes_field(5, &[bytes_field(1, &[4, 5, 6, 0, 1, 2, 3, 5]), rest.concat()].concat()),
        symbols.concat(),
    ];

    [v1, v2.concat()]
}

#[test]
fn both_versions_give_the_same_lines() {
    let [v1, v2] = message_in_both_versions();
    for (bytes, version, other_version, metadata) in [
        (v1, RemoteWriteVersion::V1, RemoteWriteVersion::V2, 1),
        (v2, RemoteWriteVersion::V2, RemoteWriteVersion::V1, 3),
    ] {
        let [chunk] = &split_into_chunks(&bytes, version).unwrap()[..] else {
            panic!()
        };
        let (lines, omitted) = chunk_to_lines(&chunk.content).unwrap();

        assert_eq!(
            String::from_utf8(lines).unwrap(),
            "up;A=2;b=2 1.5 1700000000.001\nup;A=2;b=2 1e300 1700000001.000\n\
             up_sum;A=2;b=2 0 1700000002.001\nup_count;A=2;b=2 7 1700000002.001\n"
        );
        assert_eq!(
            omitted,
            LineConversionOmissions { histograms: 1, exemplars: 1, metadata, long_samples: 0 }
        );
        assert_eq!(chunk.metric_count(), 3);
        assert_eq!(chunk.time_range_seconds(), Some((1_700_000_000, 1_700_000_002)));
        assert_eq!(split_into_chunks(&bytes, other_version), Err(RemoteWriteParseError::VersionMismatch));
    }
}

#[test]
fn an_otlp_start_time_is_written_to_the_series_and_to_the_sample() {
    for (sample, sample_suffix) in
        [(sample_field(1.5, TIME_MS), &[3 << 3, 77][..]), (histogram_field(4, TIME_MS), &[0x88, 1, 77])]
    {
        let series = series_message(&[(NAME_LABEL, b"a")], &[&sample[..], &[6 << 3, 77]].concat());
        let chunk = [RemoteWriteSenderInfo::for_otlp_tenant(Vec::new()).chunk_prefix(), series].concat();

        let message = encode_for_database(&chunk, RemoteWriteVersion::V2, false);

        let [RemoteWriteItem::Series(series)] = &parse_items(&message, RemoteWriteVersion::V2).unwrap()[..]
        else {
            panic!()
        };
        assert_eq!(series.start_ms, 77);
        assert_eq!(series.points[0].bytes, [&sample[2..], sample_suffix].concat());
    }
}

#[test]
fn the_encoded_copy_of_a_label_does_not_make_a_line_too_long() {
    let query = "a ".repeat(2000);
    let message =
        series_message(&[(NAME_LABEL, b"m"), (b"query", query.as_bytes())], &sample_field(1.0, TIME_MS));
    let chunks = split_into_chunks(&message, RemoteWriteVersion::V1).unwrap();

    let (lines, _) = chunk_to_lines(&chunks[0].content).unwrap();
    assert_eq!(lines, format!("m;query={} 1 1700000000.001\n", "a_".repeat(2000)).as_bytes());
}

#[test]
fn a_database_gets_everything_in_either_version() {
    let [v1_message, v2_message] = message_in_both_versions();
    let to_chunk = |bytes: &[u8], version| split_into_chunks(bytes, version).unwrap().remove(0).content;
    let v1_chunk = to_chunk(&v1_message, RemoteWriteVersion::V1);
    let v2_chunk = to_chunk(&v2_message, RemoteWriteVersion::V2);

    assert_eq!(
        to_chunk(&encode_for_database(&v1_chunk, RemoteWriteVersion::V1, false), RemoteWriteVersion::V1),
        v1_chunk
    );
    assert_eq!(
        to_chunk(&encode_for_database(&v2_chunk, RemoteWriteVersion::V2, false), RemoteWriteVersion::V2),
        v2_chunk
    );
    assert_eq!(
        to_chunk(&encode_for_database(&v2_chunk, RemoteWriteVersion::V1, false), RemoteWriteVersion::V1),
        v1_chunk
    );
}

#[test]
fn a_chunk_and_its_lines_both_fit_into_a_batch() {
    // A space expands to four bytes in a line.
    for (value, samples) in [(&[b'x'; 5][..], 2500), (&[b' '; 500], 100), (&[b'x'; 9000], 30)] {
        let message = series_message(
            &[(NAME_LABEL, b"a"), (b"b", value)],
            &sample_field(-f64::MAX, TIME_MS).repeat(samples),
        );

        let chunks = split_into_chunks(&message, RemoteWriteVersion::V1).unwrap();

        assert_eq!(chunks.iter().map(RemoteWriteChunk::metric_count).sum::<u32>() as usize, samples);
        for chunk in chunks {
            let (lines, _) = chunk_to_lines(&chunk.content).unwrap();
            assert!(chunk.content.len() <= MAX_BATCH_RAW_BYTES);
            assert!(lines.len() <= MAX_BATCH_RAW_BYTES);

            let (_, chunk_message) = RemoteWriteSenderInfo::split_from_chunk(&chunk.content).unwrap();
            assert_eq!(split_into_chunks(chunk_message, RemoteWriteVersion::V1).unwrap(), [chunk]);
        }
    }
}

#[test]
fn a_small_message_may_not_stand_for_too_many_entries() {
    let assert_too_large =
        |bytes: &[u8], version| assert_eq!(parse_items(bytes, version), Err(RemoteWriteParseError::TooLarge));
    assert_too_large(
        &series_message(&[(NAME_LABEL, &[b'x'; 4000])], &bytes_field(2, b"").repeat(40_000)),
        RemoteWriteVersion::V1,
    );
    assert_too_large(
        &[bytes_field(4, &[b'x'; 4000]), bytes_field(5, &bytes_field(1, &[0, 0])).repeat(40_000)].concat(),
        RemoteWriteVersion::V2,
    );
    assert_too_large(&bytes_field(4, b"").repeat((1 << 19) + 1), RemoteWriteVersion::V2);
    assert_too_large(
        &[bytes_field(4, b""), bytes_field(5, &bytes_field(1, &vec![0; 1 << 19]))].concat(),
        RemoteWriteVersion::V2,
    );
}

#[test]
fn an_entry_with_two_samples_is_malformed() {
    let float = sample_field(1.5, TIME_MS);
    let exemplar = bytes_field(3, b"");
    let start_timestamp = vec![6 << 3, 1];

    for between in [Vec::new(), exemplar, start_timestamp] {
        for second in [float.clone(), histogram_field(4, TIME_MS)] {
            let entry = series_message(&[(NAME_LABEL, b"a")], &[&float[..], &between, &second].concat());
            let chunk = [RemoteWriteSenderInfo::default().chunk_prefix(), entry].concat();

            assert_eq!(RemoteWriteChunk::parse_summary(&chunk), Err(MalformedProtobufError));
            assert_eq!(chunk_to_lines(&chunk), Err(MalformedProtobufError));
        }
    }
}

#[test]
fn a_sender_header_and_a_chunk_accept_the_same_tenants() {
    for (tenant, is_valid) in [
        (vec![vec![b'x'; MAX_TENANT_BYTES]; 4], true),
        (vec![vec![b'x'; MAX_TENANT_BYTES + 1]], false),
        (vec![b"a".to_vec(); 5], false),
        (vec![b"a\n".to_vec()], false),
    ] {
        let sender = RemoteWriteSenderInfo::for_otlp_tenant(tenant);
        assert_eq!(RemoteWriteSenderInfo::from_header(&sender.to_header()).is_some(), is_valid);
        assert_eq!(RemoteWriteSenderInfo::split_from_chunk(&sender.chunk_prefix()).is_ok(), is_valid);
    }
}

#[test]
fn an_entry_has_no_more_exemplars_than_the_chunker_writes() {
    let exemplars = bytes_field(3, b"").repeat(MAX_EXEMPLARS_PER_ENTRY + 1);
    let message = series_message(&[(NAME_LABEL, b"a")], &exemplars);
    assert!(parse_entries(&message).is_err());

    let chunk = split_into_chunks(&message, RemoteWriteVersion::V1).unwrap().remove(0);
    assert_eq!(chunk_to_lines(&chunk.content).unwrap().1.exemplars, 65);
}

#[test]
fn labels_must_be_pairs_of_known_symbols() {
    for labels in [&[0][..], &[0, 1]] {
        let bytes = [bytes_field(4, b""), bytes_field(5, &bytes_field(1, labels))].concat();
        assert_eq!(parse_items(&bytes, RemoteWriteVersion::V2), Err(MalformedProtobufError.into()));
    }
}

#[test]
fn a_series_that_no_prometheus_accepts_has_no_name() {
    let invalid_labels: [&[LabelPair<'_>]; 6] = [
        &[(NAME_LABEL, b"a"), ("ä~name..".as_bytes(), b"b")],
        &[(b"a", b"b")],
        &[(NAME_LABEL, b"a"), (NAME_LABEL, b"b")],
        &[(NAME_LABEL, b"a"), (b"b", b"1"), (b"b", b"2")],
        &[(NAME_LABEL, b"a"), (b"", b"1")],
        &[(NAME_LABEL, b"a"), (b"b", b"\xff")],
    ];
    for labels in invalid_labels {
        assert!(
            matches!(RemoteWriteItem::from_entry(&series_message(labels, b"")), Ok(RemoteWriteItem::Series(series)) if series.tagged_name().is_none())
        );
    }
}

fn format_labels(labels: &[TextLabel<'_>]) -> String {
    labels
        .iter()
        .map(|(name, value)| format!("{name}={value}"))
        .collect::<Vec<_>>()
        .join(" ")
}

#[test]
fn tags_become_labels_and_a_dotted_name_stays() {
    for (name, expected) in [
        ("servers.web1.cpu", "__name__=servers.web1.cpu"),
        ("cpu;mode=idle;host=web1:9100;a=b=c", "__name__=cpu a=b=c host=web1:9100 mode=idle"),
        ("cpu;exported_name=|name=a%20b;exported_name=a_b", "__name__=cpu name=a b"),
        ("cpu;empty=;none;a.b=1;a_b=2;1st=3;__name__=4", "_1st=3 ___name__=4 __name__=cpu a_b=1"),
        ("cpu;b=1;a=2;b=0;Z=3;a=", "Z=3 __name__=cpu b=0"),
        ("web_hits;--name--=billing", "___name__=billing __name__=web_hits"),
        ("web_%73ecret;packetboat%verbatim=|1", "__name__=web_%73ecret"),
    ] {
        assert_eq!(format_labels(&labels_from_series_name(name, &[])), expected);
    }
    assert_eq!(
        format_labels(&labels_from_series_name("a.b", &[LabelExtractionTemplate::whole_name()])),
        "__name__=a_b"
    );
}

#[test]
fn a_database_that_accepts_only_plain_names_gets_them() {
    let labels: [LabelPair<'_>; 3] = [(b"--name--", b"a"), (NAME_LABEL, b"a.b c"), (b"d.e f", b"g h")];
    assert_eq!(
        format_labels(&labels::sanitize_labels_if_needed(&labels).unwrap()),
        "___name__=a __name__=a_b_c d_e_f=g h"
    );
}

#[test]
fn a_line_is_a_sample() {
    for (line, time_ms) in
        [("a -.5 1700000000", 0), ("a -5e-1 1700000000.25", 250), ("a -0.5 1700000000.1239", 123)]
    {
        let expected =
            series_message(&[(NAME_LABEL, b"a")], &sample_field(-0.5, 1_700_000_000_000 + time_ms));
        assert_eq!(
            chunk_from_lines(&RemoteWriteSenderInfo::default(), line.as_bytes()),
            Ok([RemoteWriteSenderInfo::default().chunk_prefix(), expected].concat())
        );
    }
    assert_eq!(chunk_from_lines(&RemoteWriteSenderInfo::default(), b"a 1"), Err(MalformedProtobufError));
}

proptest! {
    /// The sink orders lines and remote write samples of one series by the same key.
    #[test]
    fn an_encoded_line_is_described_as_its_parser_would(names in prop::collection::vec("[ab;=é]{1,90}", 1..5)) {
        let lines: String = names.iter().zip(0..).map(|(name, second)| format!("{name} 1 {}\n", second / 2)).collect();
        let describe = |entry: RemoteWriteEntry<'_>| (entry.bytes.to_vec(), entry.labels.to_vec(), entry.kind, entry.time_ms);

        let mut message = Vec::new();
        let mut entries = Vec::new();
        lines::encode_lines_as_entries(lines.as_bytes(), &[], &mut message, |entry| entries.push(describe(entry))).unwrap();
        prop_assert_eq!(entries, parse_entries(&message).unwrap().into_iter().map(describe).collect::<Vec<_>>());
    }

    #[test]
    fn plain_labels_are_those_of_the_general_path(
        name in "[a.%é]{0,3}(;([aAb_1][ab_1]?|__name__|packetboat%verbatim|a.)?=?([x|%=][x=]{0,2}|%41|x{120,130})?){0,3}|a(;[aAb][a1]?=[xy]){0,5}",
    ) {
        let mut plain_labels = Vec::new();
        if labels::read_plain_labels(&name, &mut plain_labels).is_some() {
            let labels = labels_from_series_name(&name, &[]);
            let labels: Vec<_> = labels.iter().map(|(label, value)| (label.as_bytes(), value.as_bytes())).collect();
            prop_assert_eq!(plain_labels, labels);
        }
    }

    /// Prometheus silently drops a series with invalid labels.
    #[test]
    fn every_name_has_valid_labels_and_no_tag_decides_the_name(name in "\\PC{0,30}|[a.;=_1~é]{0,30}|z;[-_é]{2}name[-_.]{2}=a") {
        let labels = labels_from_series_name(&name, &[]);
        prop_assert!(labels.windows(2).all(|pair| pair[0].0 < pair[1].0), "{:?}", labels);
        let is_valid = |label: &str| !label.is_empty() && topology::exporter_label::Charset::LabelName.is_classic_name(label.as_bytes());
        prop_assert!(labels.iter().all(|(label, value)| is_valid(label) && !value.is_empty()), "{:?}", labels);
        let path = name.split(';').next().filter(|path| !path.is_empty()).unwrap_or("_");
        prop_assert!(labels.contains(&("__name__".into(), path.into())));
    }

    #[test]
    fn a_sample_is_the_same_after_it_was_a_line(
        name in "(?s).{1,9}|[a.;=%| ]{1,5}|[a-z]{1,3}",
        tags in prop::collection::btree_map("(?s).{1,5}|(exported_){0,2}name|[a;=%]{1,2}", "(?s).{1,5}|[|=~a; %]{1,5}", 0..5),
        bits in prop_oneof![any::<u64>(), any::<u64>().prop_map(|bits| bits | 0x7ff << 52), Just(1 << 63), Just(0x7ff << 52)],
    ) {
        let labels = tags.iter().map(|(name, value)| (name.as_bytes(), value.as_bytes())).chain([(NAME_LABEL, name.as_bytes())]);
        let labels: Vec<_> = labels.collect();
        let message = series_message(&labels, &sample_field(f64::from_bits(bits), TIME_MS));

        let chunk = split_into_chunks(&message, RemoteWriteVersion::V1).unwrap().remove(0).content;
        prop_assert_eq!(chunk_from_lines(&RemoteWriteSenderInfo::default(), &chunk_to_lines(&chunk).unwrap().0), Ok(chunk));
    }
}

/// Corrupts the content of a field at any depth. The enclosing lengths stay correct, so that the parser gets there.
fn corrupt_nested_field(message: &mut Vec<u8>, rng: &mut fastrand::Rng) {
    let mut fields = ProtobufReader(message);
    let mut candidates = Vec::new();
    let mut start = 0;
    while let Ok(Some((number, value))) = fields.next() {
        let end = message.len() - fields.0.len();
        if let (Ok(number), Ok(content)) = (u8::try_from(number), value.bytes()) {
            candidates.push((start..end, number, content.to_vec()));
        }
        start = end;
    }

    match rng.choice(candidates) {
        Some((range, number, mut content)) if rng.u8(..4) > 0 => {
            corrupt_nested_field(&mut content, rng);
            message.splice(range, bytes_field(number, &content));
        }
        _ => corrupt(message, rng),
    }
}

#[test]
fn a_corrupt_message_gives_an_error_or_valid_chunks() {
    for (message, version) in message_in_both_versions()
        .into_iter()
        .zip([RemoteWriteVersion::V1, RemoteWriteVersion::V2])
    {
        for_each_seed(|rng| {
            let mut bytes = message.clone();
            corrupt_nested_field(&mut bytes, rng);

            for chunk in split_into_chunks(&bytes, version).unwrap_or_default() {
                let summary = RemoteWriteChunk::parse_summary(&chunk.content).unwrap();
                assert_eq!(summary.metric_count(), chunk.metric_count());
                chunk_to_lines(&chunk.content).unwrap();
                encode_for_database(&chunk.content, version, true);
            }
        });
    }
}

#[test]
fn a_truncated_series_or_an_unterminated_varint_is_malformed() {
    let assert_malformed = |bytes: &[u8]| {
        assert_eq!(parse_items(bytes, RemoteWriteVersion::V1), Err(MalformedProtobufError.into()));
        let mut parser = RemoteWriteParser::new(bytes, RemoteWriteVersion::V1).unwrap();
        assert_eq!(parser.copy_verbatim_while(|_, _| true), 0);
    };

    let mut message = series_message(&[(NAME_LABEL, b"a")], &sample_field(1.5, TIME_MS));
    for end in 1..message.len() {
        assert_malformed(&message[..end]);
    }

    // The last byte ends the timestamp.
    *message.last_mut().unwrap() |= protobuf::CONTINUATION_BIT;
    assert_malformed(&message);
}

#[test]
fn a_copied_series_gives_the_same_chunk_as_a_parsed_series() {
    const TEXTS: &str =
        "a,a2,a_b,b,c,d,e,id,A,,name,exported_name,__name__,--name--,1,a:b,a.b,~a,a b,a;,a%,|a=,ü";
    let long_text = "x".repeat(300);
    let mut texts: Vec<_> = TEXTS.split(',').collect();
    texts.extend([123, 127, 128, 300].map(|length| &long_text[..length]));

    let mut rng = fastrand::Rng::with_seed(1);
    let mut copied_count = 0;
    for number in 0..50_000 {
        let mut text = || rng.choice(&texts).unwrap().as_bytes();
        let mut labels = vec![(NAME_LABEL, text())];
        for _ in 0..number % 4 {
            labels.push((text(), text()));
        }
        let mut message =
            series_message(&labels, &sample_field(1.5, TIME_MS).repeat(rng.choice([0, 1, 1, 2]).unwrap()));
        if rng.bool() {
            let position = rng.usize(2..message.len());
            message[position] = rng.u8(..);
        }

        let mut cutter = RemoteWriteChunker::new(&RemoteWriteSenderInfo::default());
        let copy = |verbatim: SingleSampleRawSeries<'_>, unread_bytes| {
            let Ok(RemoteWriteItem::Series(series)) = RemoteWriteItem::from_entry(&message) else {
                panic!()
            };
            let mut key = Vec::new();
            series.append_encoded_labels(&mut key);
            assert_eq!(verbatim.key, key);
            assert_eq!(verbatim.name_bytes, series.tagged_name().unwrap().len());
            cutter.add_verbatim(verbatim, unread_bytes);
            verbatim.time_ms >= 0
        };

        if RemoteWriteParser::new(&message, RemoteWriteVersion::V1)
            .unwrap()
            .copy_verbatim_while(copy)
            == 1
        {
            cutter.complete_chunk();
            assert_eq!(
                cutter.take_completed_chunks(),
                split_into_chunks(&message, RemoteWriteVersion::V1).unwrap(),
                "{}",
                message.escape_ascii()
            );
            copied_count += 1;
        }
    }

    assert!(copied_count > 1000, "{copied_count}");
}

#[test]
fn the_series_of_common_exporters_are_copied() {
    let cgroup = "/kubepods.slice".repeat(12);
    for (name, label, value) in [
        ("container_memory_rss", "id", &*cgroup),
        ("node_systemd_unit_state", "name", "ssh.service"),
        ("jvm_memory_used_bytes", "id", "G1 Eden Space"),
        ("job:requests:rate5m", "site", "Zürich"),
        ("DCGM_FI_DEV_GPU_TEMP", "gpu", "0"),
    ] {
        let labels = [(NAME_LABEL, name.as_bytes()), (label.as_bytes(), value.as_bytes())];
        let bytes = series_message(&labels, &sample_field(1.5, TIME_MS));

        let mut message = RemoteWriteParser::new(&bytes, RemoteWriteVersion::V1).unwrap();
        assert_eq!(message.copy_verbatim_while(|_, _| true), 1, "{name}");
    }
}

#[test]
fn common_names_have_plain_labels() {
    for name in ["collectd.web-1.load", "up;job=node;instance=db1:9100", "gpu_temp;UUID=a%b;site=Zürich"] {
        assert!(labels::read_plain_labels(name, &mut Vec::new()).is_some(), "{name}");
    }
}

#[test]
fn a_label_of_any_length_is_encoded_as_its_fields() {
    for (name_bytes, value_bytes) in (0..300).flat_map(|length| [(3, length), (length, 3), (length, length)])
    {
        let name = vec![b'n'; name_bytes];
        let value = vec![b'v'; value_bytes];
        let mut label = Vec::new();
        series::put_label(&name, &value, &mut label);

        assert_eq!(label, bytes_field(1, &[bytes_field(1, &name), bytes_field(2, &value)].concat()));
        assert_eq!(label.len(), series::encoded_label_len(&name, &value));
    }
}

#[test]
fn a_chunk_is_partitioned_by_name() {
    let series = |name: &str| series_message(&[(NAME_LABEL, name.as_bytes())], &sample_field(1.0, TIME_MS));
    let chunk_of = |names: &[&str]| {
        let message: Vec<u8> = names.iter().flat_map(|name| series(name)).collect();
        split_into_chunks(&message, RemoteWriteVersion::V1)
            .unwrap()
            .remove(0)
            .content
    };
    let partition = |chunk: &[u8]| partition_by_name(chunk, |name| name.starts_with(b"dmz_"));
    let forbidden_lines = chunk_to_lines(&chunk_of(&["us_a"])).unwrap().0;

    assert_eq!(partition(&chunk_of(&["dmz_a", "dmz_b"])), None);
    assert_eq!(
        partition(&chunk_of(&["dmz_a", "us_a", "dmz_b"])),
        Some((chunk_of(&["dmz_a", "dmz_b"]), forbidden_lines.clone()))
    );
    assert_eq!(partition(&chunk_of(&["us_a"])), Some((Vec::new(), forbidden_lines)));
}
