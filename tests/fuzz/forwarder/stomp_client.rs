//! The frames that a broker or an agent sends to the STOMP client.

use super::harness::{KIB, LINES, MIB, Seeds, assert_memory_within, read_size};
use crate::stomp::codec::{UpstreamFrame, parse_frame};
use crate::stomp::compression::DictionaryFrameCodec;
use crate::stomp::inbox::{FrameLimits, StompFrameReadBuffer, UnparsedStompFrame};
use crate::stomp::{StompVersion, parse_heartbeat_header, write_frame_head};

/// Small limits, which short inputs can exceed.
const SMALL_LIMITS: FrameLimits = FrameLimits { max_head_bytes: 200, max_body_bytes: 64 };
const LARGE_LIMITS: FrameLimits = FrameLimits { max_head_bytes: MIB, max_body_bytes: MIB };

pub fn seeds() -> Seeds {
    let frames = [
        write_frame("CONNECTED", &[("version", b"1.2"), ("server", b"RabbitMQ/3.10.8")], b""),
        write_frame("RECEIPT", &[("receipt-id", b"1"), ("packetboat-refused-lines", b"2")], b""),
        write_frame("ERROR", &[("message", b"no"), ("receipt-id", b"1")], b"why"),
        write_message(b"a:b\\\n", LINES),
    ];

    let mut seeds = vec![(2, frames.concat()), (0, b"10000,10000".to_vec())];
    for frame in frames {
        let mut encoded = Vec::new();
        DictionaryFrameCodec::default().encode_frame(&frame, &mut encoded);
        seeds.extend([(2, encoded), (2, frame)]);
    }
    seeds
}

pub fn run(mode: u8, input: &[u8]) {
    // The buffer must not grow with the stream.
    assert_memory_within(4 * KIB, || {
        let mut buffer = StompFrameReadBuffer::new(SMALL_LIMITS);
        for piece in input.chunks(read_size(mode)) {
            buffer.buffer_mut().extend_from_slice(piece);
            while let Some(result) = buffer.next_frame().transpose() {
                let Ok(frame) = result else { return };
                assert!(frame.head.len() <= SMALL_LIMITS.max_head_bytes);
                assert!(frame.body.len() <= SMALL_LIMITS.max_body_bytes);
            }
        }
    });

    let frames = read_frames(input, usize::MAX);
    assert_eq!(read_frames(input, read_size(mode)), frames);
    for frame in frames {
        if let Ok(UpstreamFrame::Connected(connected)) =
            parse_frame(frame, StompVersion::ALL[usize::from(mode) % 3])
        {
            assert!(connected.rabbitmq_version().is_none() || connected.may_be_rabbitmq());
        }
    }

    // STOMP has no escape for a NUL in a header.
    let id = String::from_utf8_lossy(&input[..input.len().min(64)]).replace('\0', "");
    std::hint::black_box(parse_heartbeat_header(&id));
    let frame = read_frames(&write_message(id.as_bytes(), input), usize::MAX).remove(0);
    let Ok(UpstreamFrame::Message(message)) = parse_frame(frame, StompVersion::V1_2) else {
        panic!("a valid MESSAGE was rejected");
    };
    assert_eq!(message.id, id);
    assert_eq!(message.body, input);
}

/// The frames before the first error.
fn read_frames(stream: &[u8], read_size: usize) -> Vec<UnparsedStompFrame> {
    let mut buffer = StompFrameReadBuffer::new(LARGE_LIMITS);
    let mut codec = DictionaryFrameCodec::default();
    let mut frames = Vec::new();
    for piece in stream.chunks(read_size) {
        buffer.buffer_mut().extend_from_slice(piece);
        while let Some(result) = buffer.next_frame_with_codec(&mut codec).transpose() {
            let Ok(frame) = result else { return frames };
            frames.push(frame);
        }
    }
    frames
}

fn write_message(id: &[u8], body: &[u8]) -> Vec<u8> {
    let length = body.len().to_string();
    write_frame(
        "MESSAGE",
        &[("message-id", id), ("destination", b"q"), ("content-length", length.as_bytes())],
        body,
    )
}

pub fn write_frame(command: &str, headers: &[(&str, &[u8])], body: &[u8]) -> Vec<u8> {
    let mut frame = Vec::new();
    write_frame_head(StompVersion::V1_2, command, headers, &mut frame);
    frame.extend_from_slice(body);
    frame.extend_from_slice(b"\0\n");
    frame
}
