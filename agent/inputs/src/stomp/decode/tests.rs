use proptest::prelude::*;

use super::super::encode;
use super::*;

type OwnedHeader = (Vec<u8>, Vec<u8>);

/// A copy of a frame, with its escapes decoded.
#[derive(Debug, Clone, PartialEq)]
struct OwnedFrame {
    command: &'static str,
    headers: Vec<OwnedHeader>,
    body: Vec<u8>,
}

fn to_owned_frame(frame: &ClientFrame<'_>) -> OwnedFrame {
    OwnedFrame {
        command: frame.command.as_str(),
        headers: frame
            .all_headers()
            .map(|(name, value)| (name.into_owned(), value.into_owned()))
            .collect(),
        body: frame.body.to_vec(),
    }
}

/// Decodes all frames in `chunks`. Also returns the error that stopped decoding, if any.
fn decode_chunks<'a>(
    version: StompVersion,
    limits: &StompSessionLimits,
    chunks: impl Iterator<Item = &'a [u8]>,
) -> (Vec<OwnedFrame>, Option<FramingError>) {
    let mut decoder = ClientFrameDecoder::new(limits);
    decoder.on_session_open(None);

    let mut frames = Vec::new();
    let mut buffer: Vec<u8> = Vec::new();
    for chunk in chunks {
        buffer.extend_from_slice(chunk);
        loop {
            match decoder.decode(version, &buffer) {
                Ok(ClientFrameDecodeOutcome::Frame(frame, bytes)) => {
                    frames.push(to_owned_frame(&frame));
                    buffer.drain(..bytes);
                }
                Ok(ClientFrameDecodeOutcome::Incomplete(bytes)) => {
                    buffer.drain(..bytes);
                    break;
                }
                Err(error) => return (frames, Some(error)),
            }
        }
    }
    (frames, None)
}

fn decode(version: StompVersion, input: &str) -> (Vec<OwnedFrame>, Option<FramingError>) {
    decode_chunks(version, &StompSessionLimits::default(), std::iter::once(input.as_bytes()))
}

/// Checks that `input` is one frame with these headers and this body.
#[track_caller]
fn assert_frame(version: StompVersion, input: &str, headers: &[(&str, &str)], body: &str) {
    let (frames, error) = decode(version, input);
    assert_eq!(error, None, "{input:?}");
    assert_eq!(frames.len(), 1, "{input:?}: {frames:?}");

    let headers: Vec<OwnedHeader> = headers
        .iter()
        .map(|(name, value)| (name.as_bytes().to_vec(), value.as_bytes().to_vec()))
        .collect();
    assert_eq!(frames[0].headers, headers, "{input:?}");
    assert_eq!(frames[0].body, body.as_bytes(), "{input:?}");
}

#[track_caller]
fn assert_error(version: StompVersion, input: &str, error: FramingError) {
    assert_eq!(decode(version, input), (Vec::new(), Some(error)), "{input:?}");
}

/// STOMP 1.2, "STOMP Frames": the parts of a frame.
#[test]
fn a_frame_is_command_headers_and_body() {
    assert_frame(StompVersion::V1_2, "SEND\na:b\nc:\n\nhello\0", &[("a", "b"), ("c", "")], "hello");
    assert_frame(StompVersion::V1_2, "SEND\n\n\0", &[], "");
}

/// STOMP 1.2, "STOMP Frames": a line ends in LF, or CR LF.
#[test]
fn lines_may_end_in_crlf() {
    for version in StompVersion::ALL {
        assert_frame(version, "SEND\r\na:b\r\n\r\n1\r\n\0\r\n", &[("a", "b")], "1\r\n");
    }
}

/// STOMP 1.2, "Size Limits and Body": with content-length the body may hold NUL.
#[test]
fn content_length_lets_nul_into_the_body() {
    assert_frame(
        StompVersion::V1_2,
        "SEND\ncontent-length:5\n\na\0b\0c\0",
        &[("content-length", "5")],
        "a\0b\0c",
    );
    assert_frame(StompVersion::V1_0, "SEND\ncontent-length: 1 \n\na\0", &[("content-length", "1")], "a");
}

#[test]
fn an_invalid_content_length_is_an_error() {
    assert_error(StompVersion::V1_2, "SEND\ncontent-length:2\n\nabc\0", FramingError::MissingNul(2));
    for length in ["-1", "x", "", "1 2", "+1"] {
        let input = format!("SEND\ncontent-length:{length}\n\nabc\0");
        assert_error(StompVersion::V1_2, &input, FramingError::InvalidContentLength(length.to_owned()));
    }

    let too_large = FramingError::BodyTooLarge(StompSessionLimits::default().max_body_bytes);
    for length in ["1048577", "18446744073709551615", "99999999999999999999999999"] {
        assert_error(StompVersion::V1_2, &format!("SEND\ncontent-length:{length}\n\n"), too_large.clone());
    }
}

/// STOMP 1.2, "Repeated Header Entries": the first is the value.
#[test]
fn the_first_of_repeated_headers_counts() {
    let mut decoder = ClientFrameDecoder::new(&StompSessionLimits::default());
    let input = b"SEND\nfoo:first\nfoo:second\ncontent-length:1\ncontent-length:5\n\nx\0";
    let Ok(ClientFrameDecodeOutcome::Frame(frame, bytes)) = decoder.decode(StompVersion::V1_2, input) else {
        panic!("no frame")
    };
    assert_eq!(frame.header("foo").as_deref(), Some(&b"first"[..]));
    assert_eq!((frame.body, bytes), (&b"x"[..], input.len()));
}

/// STOMP 1.2, 1.1 and 1.0, "Value Encoding".
#[test]
fn escapes_follow_the_version() {
    let input = "SEND\na\\cb:\\n\\\\\n\n\0";
    assert_frame(StompVersion::V1_2, input, &[("a:b", "\n\\")], "");
    assert_frame(StompVersion::V1_1, input, &[("a:b", "\n\\")], "");
    assert_frame(StompVersion::V1_0, input, &[("a\\cb", "\\n\\\\")], "");
    assert_frame(StompVersion::V1_2, "SEND\na:\\r\n\n\0", &[("a", "\r")], "");
    assert_error(
        StompVersion::V1_1,
        "SEND\na:\\r\n\n\0",
        FramingError::InvalidEscape("a:\\r".to_owned(), StompVersion::V1_1),
    );
    assert_error(
        StompVersion::V1_2,
        "SEND\na\\t:b\n\n\0",
        FramingError::InvalidEscape("a\\t:b".to_owned(), StompVersion::V1_2),
    );
}

/// STOMP 1.2, "Value Encoding": CONNECT is not escaped, so that 1.0 clients can have any passcode.
#[test]
fn connect_is_not_escaped() {
    for command in ["CONNECT", "STOMP"] {
        assert_frame(
            StompVersion::V1_2,
            &format!("{command}\npasscode:a\\tb\n\n\0"),
            &[("passcode", "a\\tb")],
            "",
        );
    }
}

/// A client should escape a colon in a value, but all brokers accept a plain one.
#[test]
fn a_value_may_hold_a_raw_colon() {
    assert_frame(StompVersion::V1_2, "SEND\na:b:c\n\n\0", &[("a", "b:c")], "");
}

/// STOMP 1.2, "Value Encoding", forbids trimming, but clients of 1.0 pad their headers.
#[test]
fn spaces_are_trimmed_at_1_0_only() {
    assert_frame(StompVersion::V1_0, "SEND\na : b \n\n\0", &[("a", "b")], "");
    assert_frame(StompVersion::V1_1, "SEND\na : b \n\n\0", &[("a ", " b ")], "");
    assert_frame(StompVersion::V1_2, "SEND\na : b \n\n\0", &[("a ", " b ")], "");
}

/// STOMP 1.2, "Heart-beating" and "Augmented BNF": EOLs between frames.
#[test]
fn eols_between_frames_are_skipped() {
    let (frames, error) = decode(StompVersion::V1_2, "\n\r\nSEND\n\n1\0\n\n\r\nSEND\n\n2\0\n\r");
    assert_eq!(error, None);
    assert_eq!(frames.iter().map(|frame| &frame.body[..]).collect::<Vec<_>>(), [b"1", b"2"]);

    let mut decoder = ClientFrameDecoder::new(&StompSessionLimits::default());
    assert!(matches!(
        decoder.decode(StompVersion::V1_2, b"\n\r\n\n"),
        Ok(ClientFrameDecodeOutcome::Incomplete(4))
    ));
    assert!(!decoder.is_mid_frame(), "a heartbeat is not a frame");
    assert!(matches!(decoder.decode(StompVersion::V1_2, b"\r"), Ok(ClientFrameDecodeOutcome::Incomplete(0))));
    assert!(!decoder.is_mid_frame());
}

#[test]
fn other_protocols_are_recognized_at_once() {
    let hello = "\u{16}\u{3}\u{1}";
    assert_error(StompVersion::V1_0, hello, FramingError::UnexpectedTls);
    assert_error(
        StompVersion::V1_0,
        "GET / HTTP/1.1\r\n",
        FramingError::UnknownCommand("GET / HTTP/1.1".to_owned()),
    );
    assert_error(StompVersion::V1_0, "a.b 1 2\n", FramingError::UnknownCommand("a.b 1 2".to_owned()));
    assert_error(StompVersion::V1_0, "\r\r", FramingError::UnknownCommand("\r".to_owned()));
    assert_error(StompVersion::V1_0, "MESSAGE\n\n\0", FramingError::UnknownCommand("MESSAGE".to_owned()));
    assert_error(StompVersion::V1_0, "send\n\n\0", FramingError::UnknownCommand("send".to_owned()));
    let endless = "A".repeat(13);
    assert_error(StompVersion::V1_0, &endless, FramingError::UnknownCommand(endless.clone()));
}

#[test]
fn malformed_headers_are_errors() {
    assert_error(StompVersion::V1_2, "SEND\nabc\n\n\0", FramingError::MalformedHeader("abc".to_owned()));
    assert_error(StompVersion::V1_2, "SEND\n:abc\n\n\0", FramingError::MalformedHeader(":abc".to_owned()));
    assert_error(StompVersion::V1_2, "SEND\na:b\0", FramingError::NulInHeaders);
    assert_error(StompVersion::V1_2, "DISCONNECT\0", FramingError::NulInHeaders);
}

/// STOMP 1.2, "Size Limits".
#[test]
fn sizes_are_limited_to_the_exact_byte() {
    let limits = StompSessionLimits {
        max_header_bytes: 20,
        max_header_count: 2,
        max_body_bytes: 5,
        ..StompSessionLimits::default()
    };
    let error_for =
        |input: &str| decode_chunks(StompVersion::V1_2, &limits, std::iter::once(input.as_bytes())).1;

    // The LF of the empty line is at byte 20, then at byte 21.
    assert_eq!(error_for("SEND\nlonglong:value\n\n12345\0"), None);
    assert_eq!(error_for("SEND\nlonglong:value1\n\n12345\0"), Some(FramingError::HeadersTooLarge(20)));
    assert_eq!(error_for(&format!("SEND\n{}", "x".repeat(16))), Some(FramingError::HeadersTooLarge(20)));
    assert_eq!(error_for("SEND\na:\nb:\n\n\0"), None);
    assert_eq!(error_for("SEND\na:\nb:\nc:\n\n\0"), Some(FramingError::TooManyHeaders(2)));
    assert_eq!(error_for("SEND\n\n123456\0"), Some(FramingError::BodyTooLarge(5)));
    assert_eq!(
        error_for("SEND\n\n123456"),
        Some(FramingError::BodyTooLarge(5)),
        "the error comes before the NUL"
    );

    let head = b"SEND\ncontent-length:6\n\n";
    let limits = StompSessionLimits { max_header_bytes: 100, ..limits };
    let error = decode_chunks(StompVersion::V1_2, &limits, std::iter::once(&head[..])).1;
    assert_eq!(error, Some(FramingError::BodyTooLarge(5)));
}

/// An unauthenticated client must not be able to consume memory.
#[test]
fn before_the_session_is_open_a_large_body_is_an_error() {
    let error_for = |input: &str| {
        ClientFrameDecoder::new(&StompSessionLimits::default())
            .decode(StompVersion::V1_0, input.as_bytes())
            .err()
    };
    for command in ["CONNECT", "STOMP", "SEND"] {
        for body in ["", "\n", &"x".repeat(MAX_BODY_BYTES_BEFORE_OPEN)] {
            assert_eq!(error_for(&format!("{command}\n\n{body}\0")), None);
        }

        let long_body = "x".repeat(MAX_BODY_BYTES_BEFORE_OPEN + 1);
        assert_eq!(error_for(&format!("{command}\n\n{long_body}")), Some(FramingError::BodyBeforeOpen));
        assert_eq!(
            error_for(&format!("{command}\ncontent-length:1025\n")),
            Some(FramingError::BodyBeforeOpen)
        );
    }
}

/// STOMP 1.2, "ERROR": the receipt-id of the offending frame.
#[test]
fn the_receipt_of_a_broken_frame_is_known_if_its_header_came_first() {
    let receipt = |input: &[u8]| {
        let mut decoder = ClientFrameDecoder::new(&StompSessionLimits::default());
        decoder.decode(StompVersion::V1_2, input).unwrap_err();
        decoder
            .partial_head(StompVersion::V1_2, input)
            .and_then(|head| head.header("receipt").map(|id| id.into_owned()))
    };

    assert_eq!(receipt(b"\nSEND\nreceipt:a\\cb\nbroken\n\n\0").as_deref(), Some(&b"a:b"[..]));
    assert_eq!(receipt(b"SEND\nreceipt:1\ncontent-length:1\n\nabc\0").as_deref(), Some(&b"1"[..]));
    assert_eq!(receipt(b"SEND\nbroken\nreceipt:1\n\n\0"), None);
    assert_eq!(receipt(b"bad\n"), None);
}

/// Generates a header name or value that is valid in `version`. An unescaped trailing CR would be parsed as part of the
/// line ending.
fn arbitrary_header_text(version: StompVersion) -> BoxedStrategy<Vec<u8>> {
    match version {
        StompVersion::V1_0 => "[a-z\\\\éß@/]{1,8}".prop_map(String::into_bytes).boxed(),
        StompVersion::V1_1 => "[ a-z\\\\:\n é]{0,8}[a-z:\\\\\n ]"
            .prop_map(String::into_bytes)
            .boxed(),
        StompVersion::V1_2 => "[ a-z\\\\:\r\n é]{0,8}[a-z:\\\\\r\n ]"
            .prop_map(String::into_bytes)
            .boxed(),
    }
}

fn arbitrary_frames(version: StompVersion) -> impl Strategy<Value = Vec<OwnedFrame>> {
    let headers =
        prop::collection::vec((arbitrary_header_text(version), arbitrary_header_text(version)), 0..5);
    let body = prop::collection::vec(prop_oneof![Just(0), Just(b'\n'), any::<u8>()], 0..40);
    let command = prop_oneof![Just("SEND"), Just("BEGIN"), Just("UNSUBSCRIBE")];
    let frame = (command, headers, body).prop_map(|(command, mut headers, body)| {
        headers.push((b"content-length".to_vec(), body.len().to_string().into_bytes()));
        OwnedFrame { command, headers, body }
    });
    prop::collection::vec(frame, 0..5)
}

fn arbitrary_version() -> impl Strategy<Value = StompVersion> {
    prop::sample::select(&StompVersion::ALL[..])
}

fn encode_frames(version: StompVersion, frames: &[OwnedFrame]) -> Vec<u8> {
    let mut out = Vec::new();
    for OwnedFrame { command, headers, body } in frames {
        let names: Vec<&str> = headers
            .iter()
            .map(|(name, _)| std::str::from_utf8(name).unwrap())
            .collect();
        let headers: Vec<(&str, &[u8])> = names
            .into_iter()
            .zip(headers.iter().map(|(_, value)| &value[..]))
            .collect();
        encode::append_frame(version, command, &headers, body, &mut out);
    }
    out
}

/// Splits `bytes` into chunks, cycling through `lengths`.
fn split_into_chunks<'a>(bytes: &'a [u8], lengths: &'a [usize]) -> impl Iterator<Item = &'a [u8]> {
    let mut rest = bytes;
    lengths.iter().cycle().map_while(move |&length| {
        let (chunk, remainder) = rest.split_at(length.min(rest.len()));
        rest = remainder;
        if chunk.is_empty() { None } else { Some(chunk) }
    })
}

/// Generates random sequences of frame fragments.
fn arbitrary_frame_fragments() -> impl Strategy<Value = Vec<u8>> {
    const TOKENS: [&[u8]; 13] = [
        b"SEND\n",
        b"CONNECT\r\n",
        b"a:b\n",
        b"content-length:3\n",
        b"x\\y:z\\n\n",
        b"\n",
        b"\r\n",
        b"\r",
        b"\0",
        b"abc",
        b"\0\n",
        b"\xff\xfe",
        b"0123456789012345678901234567890123456789",
    ];
    let token = prop::sample::select(&TOKENS[..]);
    prop::collection::vec(token, 0..30).prop_map(|tokens| tokens.concat())
}

proptest! {
    #[test]
    fn encode_then_decode_is_identity((version, frames) in arbitrary_version().prop_flat_map(|v| (Just(v), arbitrary_frames(v)))) {
        let bytes = encode_frames(version, &frames);
        let decoded = decode_chunks(version, &StompSessionLimits::default(), std::iter::once(&bytes[..]));
        prop_assert_eq!(decoded, (frames, None));
    }

    #[test]
    fn any_chunking_gives_the_same_frames(
        (version, frames) in arbitrary_version().prop_flat_map(|v| (Just(v), arbitrary_frames(v))),
        lengths in prop::collection::vec(1..50usize, 1..10),
    ) {
        let bytes = encode_frames(version, &frames);
        let decoded = decode_chunks(version, &StompSessionLimits::default(), split_into_chunks(&bytes, &lengths));
        prop_assert_eq!(decoded, (frames, None));
    }

    #[test]
    fn broken_frames_give_the_same_error_in_any_chunking(
        version in arbitrary_version(),
        bytes in arbitrary_frame_fragments(),
        lengths in prop::collection::vec(1..20usize, 1..10),
    ) {
        let limits = StompSessionLimits { max_header_bytes: 60, max_header_count: 3, max_body_bytes: 50, ..StompSessionLimits::default() };
        let (whole_frames, error) = decode_chunks(version, &limits, std::iter::once(&bytes[..]));
        let (chunked_frames, chunked_error) = decode_chunks(version, &limits, split_into_chunks(&bytes, &lengths));
        prop_assert_eq!(whole_frames, chunked_frames);
        let kind = |error: &Option<FramingError>| error.as_ref().map(std::mem::discriminant);
        prop_assert_eq!(kind(&error), kind(&chunked_error), "{:?} and {:?}", error, chunked_error);
    }

    #[test]
    fn garbage_never_panics(
        version in arbitrary_version(),
        bytes in prop::collection::vec(any::<u8>(), 0..200),
        lengths in prop::collection::vec(1..20usize, 1..10),
    ) {
        decode_chunks(version, &StompSessionLimits::default(), split_into_chunks(&bytes, &lengths));
    }
}

/// Returns a decoder that accepts dictionary-encoded frames, and the encoded `frames`.
fn decoder_and_encoded_frames(frames: &[&str]) -> (ClientFrameDecoder, Vec<u8>) {
    let mut decoder = ClientFrameDecoder::new(&StompSessionLimits::default());
    decoder.on_session_open(Some(SharedFrameCodec::default()));

    let mut sender = DictionaryFrameCodec::default();
    let mut bytes = Vec::new();
    for frame in frames {
        sender.encode_frame(frame.as_bytes(), &mut bytes);
    }
    (decoder, bytes)
}

#[test]
fn encoded_frames_mix_with_others_and_may_be_put_back() {
    let frames = ["SEND\nreceipt:1\n\na 1 1\n\0", "SEND\nreceipt:2\n\na 2 2\n\0"];
    let (mut decoder, encoded_bytes) = decoder_and_encoded_frames(&frames);

    let mut decoded_frames = Vec::new();
    let mut buffer = Vec::new();
    for byte in [b"\n", &encoded_bytes[..], b"\nBEGIN\n\n\0"].concat() {
        buffer.push(byte);
        let consumed_bytes = match decoder.decode(StompVersion::V1_2, &buffer).unwrap() {
            ClientFrameDecodeOutcome::Frame(frame, bytes) => {
                decoded_frames.push(to_owned_frame(&frame));
                decoder.put_back_frame();
                let repeat = decoder.decode(StompVersion::V1_2, &buffer).unwrap();
                assert!(
                    matches!(repeat, ClientFrameDecodeOutcome::Frame(frame, _) if decoded_frames.last() == Some(&to_owned_frame(&frame)))
                );
                bytes
            }
            ClientFrameDecodeOutcome::Incomplete(bytes) => bytes,
        };
        buffer.drain(..consumed_bytes);
        assert_eq!(decoder.is_mid_frame(), !buffer.is_empty());
    }

    assert_eq!(decoded_frames, decode(StompVersion::V1_2, &(frames.concat() + "BEGIN\n\n\0")).0);
}

#[test]
fn an_encoded_frame_must_contain_exactly_one_frame() {
    for frame in
        ["SEND\n\na\0SEND\n\nb\0", "SEND\ncontent-length:9\n\na\0", "SEND\nreceipt:1\nno colon\n\n\0"]
    {
        let (mut decoder, encoded_bytes) = decoder_and_encoded_frames(&[frame]);
        assert!(decoder.decode(StompVersion::V1_2, &encoded_bytes).is_err(), "{frame}");
        assert!(decoder.partial_head(StompVersion::V1_2, &encoded_bytes).is_none());
    }
}
