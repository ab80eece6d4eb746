use super::*;
use proptest::prelude::*;

const SMALL_LIMITS: FrameLimits = FrameLimits { max_head_bytes: 200, max_body_bytes: 10 };

/// Returns all frames of `stream`. Feeds it in chunks of the given sizes, and then the rest at once.
fn parse_in_chunks(
    stream: &[u8],
    chunk_sizes: impl IntoIterator<Item = usize>,
    limits: FrameLimits,
) -> Result<Vec<UnparsedStompFrame>, FrameParseError> {
    let mut inbox = StompFrameReadBuffer::new(limits);
    let mut frames = Vec::new();
    let mut rest = stream;
    let mut chunk_sizes = chunk_sizes.into_iter();

    while !rest.is_empty() {
        let size = chunk_sizes.next().unwrap_or(rest.len()).clamp(1, rest.len());
        inbox.buffer_mut().extend_from_slice(&rest[..size]);
        rest = &rest[size..];

        while let Some(frame) = inbox.next_frame()? {
            frames.push(frame);
        }
    }
    Ok(frames)
}

fn raw_frame(head: &str, body: &str, truncated_bytes: usize) -> UnparsedStompFrame {
    UnparsedStompFrame {
        head: head.to_owned().into(),
        body: body.to_owned().into(),
        truncated_bytes,
    }
}

#[track_caller]
fn assert_frames(stream: &str, expected: &[UnparsedStompFrame]) {
    for chunk_size in 1..=stream.len() {
        let frames = parse_in_chunks(stream.as_bytes(), std::iter::repeat(chunk_size), SMALL_LIMITS);
        assert_eq!(frames.as_deref(), Ok(expected), "in chunks of {chunk_size}");
    }
}

#[test]
fn frames_with_any_number_of_line_ends_between_them() {
    let expected = [raw_frame("RECEIPT\nreceipt-id:1\n\n", "", 0), raw_frame("ERROR\n\n", "", 0)];
    assert_frames("RECEIPT\nreceipt-id:1\n\n\0\n\n\n\nERROR\n\n\0\n\r\n\n", &expected);
}

#[test]
fn line_ends_may_be_crlf() {
    let head = "RECEIPT\r\nreceipt-id:1\r\n\r\n";
    assert_frames(&format!("\r\n{head}\0\r\n"), &[raw_frame(head, "", 0)]);
}

#[test]
fn a_body_ends_at_nul_or_after_its_length() {
    assert_frames("MESSAGE\n\nab\nc\0\n", &[raw_frame("MESSAGE\n\n", "ab\nc", 0)]);

    let head = "MESSAGE\ncontent-length:5\n\n";
    assert_frames(&format!("{head}a\0b\0c\0"), &[raw_frame(head, "a\0b\0c", 0)]);

    let head = "MESSAGE\ncontent-length:0\n\n";
    assert_frames(&format!("{head}\0\n"), &[raw_frame(head, "", 0)]);
}

#[test]
fn a_body_over_the_limit_is_truncated_and_the_next_frame_is_read() {
    let next_frame = || raw_frame("RECEIPT\n\n", "", 0);
    assert_frames(
        "MESSAGE\n\n0123456789\0RECEIPT\n\n\0",
        &[raw_frame("MESSAGE\n\n", "0123456789", 0), next_frame()],
    );
    assert_frames(
        "MESSAGE\n\n0123456789abc\0RECEIPT\n\n\0",
        &[raw_frame("MESSAGE\n\n", "0123456789", 3), next_frame()],
    );

    let head = "MESSAGE\ncontent-length:13\n\n";
    assert_frames(
        &format!("{head}0123456789a\0c\0\nRECEIPT\n\n\0"),
        &[raw_frame(head, "0123456789", 3), next_frame()],
    );
}

#[test]
fn a_large_body_is_skipped_without_buffering() {
    let mut inbox = StompFrameReadBuffer::new(SMALL_LIMITS);
    inbox
        .buffer_mut()
        .extend_from_slice(b"MESSAGE\ncontent-length:99999999999\n\n");

    for _ in 0..100 {
        inbox.buffer_mut().extend_from_slice(&[b'x'; 1000]);
        assert_eq!(inbox.next_frame(), Ok(None));
        assert!(inbox.buffer_mut().is_empty());
    }
}

#[track_caller]
fn assert_parse_error(stream: &[u8], expected: &str) {
    for chunk_size in [1, stream.len()] {
        let error = parse_in_chunks(stream, std::iter::repeat(chunk_size), SMALL_LIMITS).unwrap_err();
        assert_eq!(error.to_string(), expected);
    }
}

#[test]
fn data_other_than_stomp_is_an_error_at_once() {
    let mut inbox = StompFrameReadBuffer::new(SMALL_LIMITS);
    inbox.buffer_mut().extend_from_slice(b"AMQP\0\0\x09\x01");
    assert_eq!(inbox.next_frame(), Err(FrameParseError::UnknownCommand("AMQP\\x00\\x00\\t\\x01".to_owned())));

    assert_parse_error(b"MESSAGE\ncontent-length:x\n\n\0", "content-length `x` is not a number");
    assert_parse_error(
        b"MESSAGE\ncontent-length:2\n\nabc\0",
        "a frame with content-length 2 does not end in NUL",
    );

    let long_head = format!("MESSAGE\nack:{}", "y".repeat(300));
    assert_parse_error(long_head.as_bytes(), "the frame headers exceed 200 bytes");
}

#[test]
fn unknown_headers_may_have_any_length() {
    let head = "MESSAGE\nack:7\n";
    let notes = "note:1\n".repeat(50);
    let huge_value = "y".repeat(3 * 4096);
    let stream = format!("{head}{notes}note:{huge_value}\n\nbody\0RECEIPT\n\n\0");

    for chunk_size in [1, 7, 150, stream.len()] {
        let limits = FrameLimits { max_head_bytes: 5000, ..SMALL_LIMITS };
        let frames = parse_in_chunks(stream.as_bytes(), std::iter::repeat(chunk_size), limits).unwrap();

        assert_eq!(frames.len(), 2, "in chunks of {chunk_size}");
        assert_eq!(&frames[0].body[..], b"body", "in chunks of {chunk_size}");
        assert!(frames[0].head.starts_with(head.as_bytes()), "{:?}", frames[0].head);
    }
}

#[test]
fn tls_and_http_are_recognized() {
    for bytes in
        [&b"\x15\x03\x01\x00\x02\x02\x46"[..], b"HTTP/1.1 400 Bad Request\r\n\r\n", b"AAAAAAAAAAAAAAAAA"]
    {
        let error = parse_in_chunks(bytes, [], SMALL_LIMITS).unwrap_err();
        assert!(matches!(error, FrameParseError::UnknownCommand(_)), "{error}");
    }
}

fn any_frame() -> impl Strategy<Value = Vec<u8>> {
    let body = prop::collection::vec(any::<u8>(), 0..30);
    let heartbeats = prop::collection::vec(prop::sample::select(vec!["\n", "\r\n"]), 0..4);
    (body, any::<bool>(), any::<bool>(), heartbeats).prop_map(|(body, has_length, crlf, heartbeats)| {
        let line_end = if crlf { "\r\n" } else { "\n" };
        let body: Vec<u8> = body.into_iter().filter(|&byte| has_length || byte != 0).collect();
        let length = if has_length {
            format!("content-length:{}{line_end}", body.len())
        } else {
            String::new()
        };
        let head = format!("MESSAGE{line_end}x:y{line_end}{length}{line_end}");
        [head.as_bytes(), &body, b"\0", heartbeats.concat().as_bytes()].concat()
    })
}

proptest! {
    #[test]
    fn any_chunking_gives_the_same_frames(
        frames in prop::collection::vec(any_frame(), 1..6),
        chunk_sizes in prop::collection::vec(1usize..40, 0..60),
    ) {
        let stream = frames.concat();
        let parsed_frames = parse_in_chunks(&stream, [], SMALL_LIMITS).unwrap();
        prop_assert_eq!(parsed_frames.len(), frames.len());
        prop_assert_eq!(parse_in_chunks(&stream, chunk_sizes, SMALL_LIMITS).unwrap(), parsed_frames);
    }

    #[test]
    fn garbage_gives_the_same_error_in_any_chunking(
        stream in prop::collection::vec(any::<u8>(), 0..300),
        chunk_sizes in prop::collection::vec(1usize..40, 0..60),
    ) {
        // An error quotes the bytes that were there when it was found, so its text depends on the chunk sizes.
        let kind = |frames: Result<Vec<UnparsedStompFrame>, FrameParseError>| frames.map_err(|error| std::mem::discriminant(&error));
        prop_assert_eq!(kind(parse_in_chunks(&stream, chunk_sizes, SMALL_LIMITS)), kind(parse_in_chunks(&stream, [], SMALL_LIMITS)));
    }

    #[test]
    fn no_prefix_of_a_frame_is_a_frame(frame in any_frame(), cut in any::<prop::sample::Index>()) {
        let nul = frame.iter().rposition(|&byte| byte == 0).unwrap();
        let prefix = &frame[..cut.index(nul + 1)];
        let parsed_frames = parse_in_chunks(prefix, [], SMALL_LIMITS).unwrap();
        prop_assert_eq!(parsed_frames, Vec::new());
    }
}
