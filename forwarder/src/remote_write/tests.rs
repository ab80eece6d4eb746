//! Round-trip tests from messages of both versions to chunks and back.

use proptest::prelude::*;
use topology::model::LabelTemplate;

use super::protobuf::{put_bytes, put_fixed64, put_number};
use super::*;
use crate::sizes::BATCH_RAW_BYTES_MAX;

const TIME_MS: i64 = 1_700_000_000_001;

fn field(number: u8, content: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    put_bytes(number, content, &mut bytes);
    bytes
}

fn sample(value: f64, time_ms: i64) -> Vec<u8> {
    let mut bytes = Vec::new();
    put_fixed64(1, value.to_bits(), &mut bytes);
    put_number(2, time_ms.cast_unsigned(), &mut bytes);
    field(2, &bytes)
}

fn histogram(number: u8, time_ms: i64) -> Vec<u8> {
    let mut bytes = vec![8, 7];
    put_number(15, time_ms.cast_unsigned(), &mut bytes);
    field(number, &bytes)
}

fn label_fields(labels: &[Label<'_>]) -> Vec<u8> {
    labels.iter().flat_map(|(name, value)| field(1, &[field(1, name), field(2, value)].concat())).collect()
}

/// A version 1 message with one series, whose remaining fields are `rest`.
fn series(labels: &[Label<'_>], rest: &[u8]) -> Vec<u8> {
    field(1, &[&label_fields(labels), rest].concat())
}

fn items(message: &[u8], version: Version) -> Result<Vec<Item<'_>>, MessageError> {
    let mut message = Message::new(message, version)?;
    std::iter::from_fn(|| message.next_item().transpose()).collect()
}

fn cut(message: &[u8], version: Version) -> Result<Vec<Piece>, MessageError> {
    let mut cutter = Cutter::new(&Sender { is_version_2: version == Version::Two, ..Sender::default() });
    for item in items(message, version)? {
        match item {
            Item::Series(series) => {
                if let Some(name) = series.name() {
                    cutter.add(&series, name.len());
                }
            }
            Item::Family { bytes, .. } => cutter.add_family(bytes),
        }
    }

    cutter.close();
    Ok(cutter.take())
}

/// The message that a database gets for a chunk.
fn written(chunk: &[u8], version: Version, has_plain_names: bool) -> Vec<u8> {
    let (sender, message) = Sender::of(chunk).unwrap();
    let mut writer = Writer::new(&sender, version, has_plain_names);
    for entry in entries(message).unwrap() {
        writer.add(entry.bytes).unwrap();
    }
    snap::raw::Decoder::new().decompress_vec(&writer.finish()).unwrap()
}

/// A chunk with a native histogram and a float, in separate series.
pub(crate) fn piece(sender: &Sender) -> Vec<u8> {
    let message =
        [series(&[(NAME, b"h")], &histogram(4, TIME_MS)), series(&[(NAME, b"f")], &sample(1.5, TIME_MS))];
    [sender.head(), message.concat()].concat()
}

/// One series in both versions: two floats, a histogram, an exemplar and metadata.
fn both_versions() -> [Vec<u8>; 2] {
    let samples = [sample(1.5, TIME_MS), sample(1e300, TIME_MS + 999)].concat();

    let labels: [Label<'_>; 4] = [(b"b", b"2"), (b"empty", b""), (NAME, b"up"), (b"A", b"2")];
    let rest = [samples.clone(), field(3, &label_fields(&[(b"b", b"up")])), histogram(4, TIME_MS + 2000)];
    let family = [field(2, b"up"), vec![8, 1], field(4, b"A"), field(5, b"")].concat();
    let v1 = [series(&labels, &rest.concat()), field(3, &family)].concat();

    let rest =
        [samples, field(4, &field(1, &[4, 2])), histogram(3, TIME_MS + 2000), field(5, &[8, 1, 24, 3])];
    let symbols = ["", "__name__", "up", "A", "b", "2", "empty"].map(|symbol| field(4, symbol.as_bytes()));
    let v2 = [field(5, &[field(1, &[4, 5, 6, 0, 1, 2, 3, 5]), rest.concat()].concat()), symbols.concat()];

    [v1, v2.concat()]
}

#[test]
fn both_versions_give_the_same_lines() {
    let [v1, v2] = both_versions();
    for (bytes, version, other_version, metadata) in
        [(v1, Version::One, Version::Two, 1), (v2, Version::Two, Version::One, 3)]
    {
        let [chunk] = &cut(&bytes, version).unwrap()[..] else { panic!() };
        let (lines, omitted) = to_lines(&chunk.content).unwrap();

        assert_eq!(lines, b"up;A=2;b=2 1.5 1700000000.001\nup;A=2;b=2 1e300 1700000001.000\n");
        assert_eq!(omitted, LeftOut { histograms: 1, exemplars: 1, metadata, long_samples: 0 });
        assert_eq!(chunk.metrics(), 3);
        assert_eq!(chunk.timestamps(), Some((1_700_000_000, 1_700_000_002)));
        assert_eq!(cut(&bytes, other_version), Err(MessageError::OtherVersion));
    }
}

#[test]
fn a_database_gets_everything_in_either_version() {
    let [v1_message, v2_message] = both_versions();
    let to_chunk = |bytes: &[u8], version| cut(bytes, version).unwrap().remove(0).content;
    let v1_chunk = to_chunk(&v1_message, Version::One);
    let v2_chunk = to_chunk(&v2_message, Version::Two);

    assert_eq!(to_chunk(&written(&v1_chunk, Version::One, false), Version::One), v1_chunk);
    assert_eq!(to_chunk(&written(&v2_chunk, Version::Two, false), Version::Two), v2_chunk);
    assert_eq!(to_chunk(&written(&v2_chunk, Version::One, false), Version::One), v1_chunk);
}

#[test]
fn a_piece_and_its_lines_both_fit_into_a_batch() {
    // A space expands to four bytes in a line.
    for (value, samples) in [(&[b'x'; 5][..], 2500), (&[b' '; 500], 100), (&[b'x'; 9000], 30)] {
        let message = series(&[(NAME, b"a"), (b"b", value)], &sample(-f64::MAX, TIME_MS).repeat(samples));

        let chunks = cut(&message, Version::One).unwrap();

        assert_eq!(chunks.iter().map(Piece::metrics).sum::<u32>() as usize, samples);
        for chunk in chunks {
            let (lines, _) = to_lines(&chunk.content).unwrap();
            assert!(chunk.content.len() <= BATCH_RAW_BYTES_MAX);
            assert!(lines.len() <= BATCH_RAW_BYTES_MAX);

            let (_, chunk_message) = Sender::of(&chunk.content).unwrap();
            assert_eq!(cut(chunk_message, Version::One).unwrap(), [chunk]);
        }
    }
}

#[test]
fn a_small_message_may_not_stand_for_too_many_entries() {
    let assert_too_large =
        |bytes: &[u8], version| assert_eq!(items(bytes, version), Err(MessageError::TooLarge));
    assert_too_large(&series(&[(NAME, &[b'x'; 4000])], &field(2, b"").repeat(40_000)), Version::One);
    assert_too_large(
        &[field(4, &[b'x'; 4000]), field(5, &field(1, &[0, 0])).repeat(40_000)].concat(),
        Version::Two,
    );
    assert_too_large(&field(4, b"").repeat((1 << 19) + 1), Version::Two);
    assert_too_large(&[field(4, b""), field(5, &field(1, &vec![0; 1 << 19]))].concat(), Version::Two);
}

#[test]
fn labels_must_be_pairs_of_known_symbols() {
    for labels in [&[0][..], &[0, 1]] {
        let bytes = [field(4, b""), field(5, &field(1, labels))].concat();
        assert_eq!(items(&bytes, Version::Two), Err(Malformed.into()));
    }
}

#[test]
fn a_series_that_no_prometheus_accepts_has_no_name() {
    let invalid_labels: [&[Label<'_>]; 6] = [
        &[(NAME, b"a"), ("ä~name..".as_bytes(), b"b")],
        &[(b"a", b"b")],
        &[(NAME, b"a"), (NAME, b"b")],
        &[(NAME, b"a"), (b"b", b"1"), (b"b", b"2")],
        &[(NAME, b"a"), (b"", b"1")],
        &[(NAME, b"a"), (b"b", b"\xff")],
    ];
    for labels in invalid_labels {
        assert!(
            matches!(Item::of_entry(&series(labels, b"")), Ok(Item::Series(series)) if series.name().is_none())
        );
    }
}

fn shown(labels: &[(String, String)]) -> String {
    labels.iter().map(|(name, value)| format!("{name}={value}")).collect::<Vec<_>>().join(" ")
}

#[test]
fn tags_become_labels_and_a_dotted_name_stays() {
    for (name, expected) in [
        ("servers.web1.cpu", "__name__=servers.web1.cpu"),
        ("cpu;mode=idle;host=web1:9100;a=b=c", "__name__=cpu a=b=c host=web1:9100 mode=idle"),
        ("cpu;exported_name=|name=a%20b;exported_name=a_b", "__name__=cpu name=a b"),
        ("cpu;empty=;none;a.b=1;a_b=2;1st=3;__name__=4", "_1st=3 ___name__=4 __name__=cpu a_b=1"),
        ("web_hits;--name--=billing", "___name__=billing __name__=web_hits"),
        ("web_%73ecret;packetboat%verbatim=|1", "__name__=web_%73ecret"),
    ] {
        assert_eq!(shown(&labels_of(name, &[])), expected);
    }
    assert_eq!(shown(&labels_of("a.b", &[LabelTemplate::whole_name()])), "__name__=a_b");
}

#[test]
fn a_database_that_accepts_only_plain_names_gets_them() {
    let labels: [Label<'_>; 3] = [(b"--name--", b"a"), (NAME, b"a.b c"), (b"d.e f", b"g h")];
    assert_eq!(shown(&lines::plain_labels(&labels).unwrap()), "___name__=a __name__=a_b_c d_e_f=g h");
}

#[test]
fn a_line_is_a_sample() {
    for (line, time_ms) in
        [("a -.5 1700000000", 0), ("a -5e-1 1700000000.25", 250), ("a -0.5 1700000000.1239", 123)]
    {
        let expected = series(&[(NAME, b"a")], &sample(-0.5, 1_700_000_000_000 + time_ms));
        assert_eq!(
            from_lines(&Sender::default(), line.as_bytes()),
            Ok([Sender::default().head(), expected].concat())
        );
    }
    assert_eq!(from_lines(&Sender::default(), b"a 1"), Err(Malformed));
}

proptest! {
    /// Prometheus silently drops a series with invalid labels.
    #[test]
    fn every_name_has_valid_labels_and_no_tag_decides_the_name(name in "\\PC{0,30}|[a.;=_1~é]{0,30}|z;[-_é]{2}name[-_.]{2}=a") {
        let labels = labels_of(&name, &[]);
        prop_assert!(labels.windows(2).all(|pair| pair[0].0 < pair[1].0), "{:?}", labels);
        let is_valid = |label: &str| !label.is_empty() && topology::exporter_label::sample::is_classic(label.as_bytes(), b"_");
        prop_assert!(labels.iter().all(|(label, value)| is_valid(label) && !value.is_empty()), "{:?}", labels);
        let path = name.split(';').next().filter(|path| !path.is_empty()).unwrap_or("_");
        prop_assert!(labels.contains(&("__name__".to_owned(), path.to_owned())));
    }

    #[test]
    fn a_sample_is_the_same_after_it_was_a_line(
        name in "(?s).{1,9}|[a.;=%| ]{1,5}|[a-z]{1,3}",
        tags in prop::collection::btree_map("(?s).{1,5}|(exported_){0,2}name|[a;=%]{1,2}", "(?s).{1,5}|[|=~a; %]{1,5}", 0..5),
        bits in prop_oneof![any::<u64>(), any::<u64>().prop_map(|bits| bits | 0x7ff << 52), Just(1 << 63), Just(0x7ff << 52)],
    ) {
        let labels = tags.iter().map(|(name, value)| (name.as_bytes(), value.as_bytes())).chain([(NAME, name.as_bytes())]);
        let labels: Vec<_> = labels.collect();
        let message = series(&labels, &sample(f64::from_bits(bits), TIME_MS));

        let chunk = cut(&message, Version::One).unwrap().remove(0).content;
        prop_assert_eq!(from_lines(&Sender::default(), &to_lines(&chunk).unwrap().0), Ok(chunk));
    }

    #[test]
    fn a_corrupt_message_gives_an_error_or_valid_chunks(changes in prop::collection::vec((any::<usize>(), 0..50_u8), 1..4)) {
        for (mut bytes, version) in both_versions().into_iter().zip([Version::One, Version::Two]) {
            for (position, byte) in &changes {
                let position = position % bytes.len();
                bytes[position] = *byte;
            }

            for chunk in cut(&bytes, version).unwrap_or_default() {
                prop_assert_eq!(Piece::read(&chunk.content).map(|summary| summary.metrics()), Ok(chunk.metrics()));
                to_lines(&chunk.content).unwrap();
                written(&chunk.content, version, true);
            }
        }
    }
}

#[test]
fn a_copied_series_gives_the_same_piece_as_one_that_was_read() {
    const TEXTS: &str =
        "a,a2,a_b,b,c,d,e,id,A,,name,exported_name,__name__,--name--,1,a:b,a.b,~a,a b,a;,a%,|a=,ü";
    let long_text = "x".repeat(300);
    let mut texts: Vec<_> = TEXTS.split(',').collect();
    texts.extend([123, 127, 128, 300].map(|length| &long_text[..length]));

    let mut rng = fastrand::Rng::with_seed(1);
    let mut copied_count = 0;
    for number in 0..50_000 {
        let mut text = || rng.choice(&texts).unwrap().as_bytes();
        let mut labels = vec![(NAME, text())];
        for _ in 0..number % 4 {
            labels.push((text(), text()));
        }
        let mut message = series(&labels, &sample(1.5, TIME_MS).repeat(rng.choice([0, 1, 1, 2]).unwrap()));
        if rng.bool() {
            let position = rng.usize(2..message.len());
            message[position] = rng.u8(..);
        }

        let mut cutter = Cutter::new(&Sender::default());
        let copy = |verbatim: Verbatim<'_>, unread_bytes| {
            let Ok(Item::Series(series)) = Item::of_entry(&message) else { panic!() };
            let mut key = Vec::new();
            series.write_key(&mut key);
            assert_eq!(verbatim.key, key);
            assert_eq!(verbatim.name_bytes, series.name().unwrap().len());
            cutter.add_verbatim(verbatim, unread_bytes);
            verbatim.time_ms >= 0
        };

        if Message::new(&message, Version::One).unwrap().copy_while(copy) == 1 {
            cutter.close();
            assert_eq!(cutter.take(), cut(&message, Version::One).unwrap(), "{}", message.escape_ascii());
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
        let labels = [(NAME, name.as_bytes()), (label.as_bytes(), value.as_bytes())];
        let bytes = series(&labels, &sample(1.5, TIME_MS));

        let mut message = Message::new(&bytes, Version::One).unwrap();
        assert_eq!(message.copy_while(|_, _| true), 1, "{name}");
    }
}
