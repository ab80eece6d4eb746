use super::*;
use proptest::prelude::*;

const SMALL: FrameLimits = FrameLimits { head_bytes_max: 200, body_bytes_max: 10 };

/// Returns all frames of `stream`. Feeds it in chunks of the given sizes, and then the rest at once.
fn frames_of(
    stream: &[u8],
    chunk_sizes: impl IntoIterator<Item = usize>,
    limits: FrameLimits,
) -> Result<Vec<RawFrame>, FrameError> {
    let mut inbox = Inbox::new(limits);
    let mut frames = Vec::new();
    let mut rest = stream;
    let mut chunk_sizes = chunk_sizes.into_iter();

    while !rest.is_empty() {
        let size = chunk_sizes.next().unwrap_or(rest.len()).clamp(1, rest.len());
        inbox.buffer().extend_from_slice(&rest[..size]);
        rest = &rest[size..];

        while let Some(frame) = inbox.next()? {
            frames.push(frame);
        }
    }
    Ok(frames)
}

fn frame(head: &str, body: &str, cut_bytes: usize) -> RawFrame {
    RawFrame { head: head.to_owned().into(), body: body.to_owned().into(), cut_bytes }
}

#[track_caller]
fn check(stream: &str, expected: &[RawFrame]) {
    for chunk_size in 1..=stream.len() {
        let frames = frames_of(stream.as_bytes(), std::iter::repeat(chunk_size), SMALL);
        assert_eq!(frames.as_deref(), Ok(expected), "in chunks of {chunk_size}");
    }
}

#[test]
fn frames_with_any_number_of_line_ends_between_them() {
    let expected = [frame("RECEIPT\nreceipt-id:1\n\n", "", 0), frame("ERROR\n\n", "", 0)];
    check("RECEIPT\nreceipt-id:1\n\n\0\n\n\n\nERROR\n\n\0\n\r\n\n", &expected);
}

#[test]
fn line_ends_may_be_crlf() {
    let head = "RECEIPT\r\nreceipt-id:1\r\n\r\n";
    check(&format!("\r\n{head}\0\r\n"), &[frame(head, "", 0)]);
}

#[test]
fn a_body_ends_at_nul_or_after_its_length() {
    check("MESSAGE\n\nab\nc\0\n", &[frame("MESSAGE\n\n", "ab\nc", 0)]);

    let head = "MESSAGE\ncontent-length:5\n\n";
    check(&format!("{head}a\0b\0c\0"), &[frame(head, "a\0b\0c", 0)]);

    let head = "MESSAGE\ncontent-length:0\n\n";
    check(&format!("{head}\0\n"), &[frame(head, "", 0)]);
}

#[test]
fn a_body_over_the_limit_is_truncated_and_the_next_frame_is_read() {
    let next_frame = || frame("RECEIPT\n\n", "", 0);
    check("MESSAGE\n\n0123456789\0RECEIPT\n\n\0", &[frame("MESSAGE\n\n", "0123456789", 0), next_frame()]);
    check("MESSAGE\n\n0123456789abc\0RECEIPT\n\n\0", &[frame("MESSAGE\n\n", "0123456789", 3), next_frame()]);

    let head = "MESSAGE\ncontent-length:13\n\n";
    check(&format!("{head}0123456789a\0c\0\nRECEIPT\n\n\0"), &[frame(head, "0123456789", 3), next_frame()]);
}

#[test]
fn a_large_body_is_skipped_without_buffering() {
    let mut inbox = Inbox::new(SMALL);
    inbox.buffer().extend_from_slice(b"MESSAGE\ncontent-length:99999999999\n\n");

    for _ in 0..100 {
        inbox.buffer().extend_from_slice(&[b'x'; 1000]);
        assert_eq!(inbox.next(), Ok(None));
        assert!(inbox.buffer().is_empty());
    }
}

#[track_caller]
fn check_error(stream: &[u8], expected: &str) {
    for chunk_size in [1, stream.len()] {
        let error = frames_of(stream, std::iter::repeat(chunk_size), SMALL).unwrap_err();
        assert_eq!(error.to_string(), expected);
    }
}

#[test]
fn data_other_than_stomp_is_an_error_at_once() {
    let mut inbox = Inbox::new(SMALL);
    inbox.buffer().extend_from_slice(b"AMQP\0\0\x09\x01");
    assert_eq!(inbox.next(), Err(FrameError::Command("AMQP\\x00\\x00\\t\\x01".to_owned())));

    check_error(b"MESSAGE\ncontent-length:x\n\n\0", "content-length `x` is not a number");
    check_error(b"MESSAGE\ncontent-length:2\n\nabc\0", "a frame with content-length 2 does not end in NUL");

    let long_head = format!("MESSAGE\nack:{}", "y".repeat(300));
    check_error(long_head.as_bytes(), "the frame headers exceed 200 bytes");
}

#[test]
fn unknown_headers_may_have_any_length() {
    let head = "MESSAGE\nack:7\n";
    let notes = "note:1\n".repeat(50);
    let huge_value = "y".repeat(3 * 4096);
    let stream = format!("{head}{notes}note:{huge_value}\n\nbody\0RECEIPT\n\n\0");

    for chunk_size in [1, 7, 150, stream.len()] {
        let limits = FrameLimits { head_bytes_max: 5000, ..SMALL };
        let frames = frames_of(stream.as_bytes(), std::iter::repeat(chunk_size), limits).unwrap();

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
        let error = frames_of(bytes, [], SMALL).unwrap_err();
        assert!(matches!(error, FrameError::Command(_)), "{error}");
    }
}

fn any_frame() -> impl Strategy<Value = Vec<u8>> {
    let body = prop::collection::vec(any::<u8>(), 0..30);
    let heartbeats = prop::collection::vec(prop::sample::select(vec!["\n", "\r\n"]), 0..4);
    (body, any::<bool>(), any::<bool>(), heartbeats).prop_map(|(body, has_length, crlf, heartbeats)| {
        let line_end = if crlf { "\r\n" } else { "\n" };
        let body: Vec<u8> = body.into_iter().filter(|&byte| has_length || byte != 0).collect();
        let length =
            if has_length { format!("content-length:{}{line_end}", body.len()) } else { String::new() };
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
        let parsed_frames = frames_of(&stream, [], SMALL).unwrap();
        prop_assert_eq!(parsed_frames.len(), frames.len());
        prop_assert_eq!(frames_of(&stream, chunk_sizes, SMALL).unwrap(), parsed_frames);
    }

    #[test]
    fn garbage_gives_the_same_error_in_any_chunking(
        stream in prop::collection::vec(any::<u8>(), 0..300),
        chunk_sizes in prop::collection::vec(1usize..40, 0..60),
    ) {
        // An error quotes the bytes that were there when it was found, so its text depends on the chunk sizes.
        let kind = |frames: Result<Vec<RawFrame>, FrameError>| frames.map_err(|error| std::mem::discriminant(&error));
        prop_assert_eq!(kind(frames_of(&stream, chunk_sizes, SMALL)), kind(frames_of(&stream, [], SMALL)));
    }

    #[test]
    fn no_prefix_of_a_frame_is_a_frame(frame in any_frame(), cut in any::<prop::sample::Index>()) {
        let nul = frame.iter().rposition(|&byte| byte == 0).unwrap();
        let prefix = &frame[..cut.index(nul + 1)];
        let parsed_frames = frames_of(prefix, [], SMALL).unwrap();
        prop_assert_eq!(parsed_frames, Vec::new());
    }
}
