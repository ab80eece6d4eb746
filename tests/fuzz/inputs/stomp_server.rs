//! The frames that a client sends to the STOMP server, and the session that interprets them.

use std::hint::black_box;
use std::sync::Arc;

use forwarder::fuzz::harness::{KIB, LINES, MIB, Seeds, assert_memory_within, read_size};
use forwarder::fuzz::stomp_client::write_frame;
use forwarder::stomp::StompVersion;
use forwarder::stomp::compression::DictionaryFrameCodec;

use crate::stomp::decode::{ClientFrameDecodeOutcome, ClientFrameDecoder};
use crate::stomp::probe::InMemoryStompSession;
use crate::stomp::{StompServerSettings, StompSessionLimits};

const QUEUE: &str = "/queue/q";

#[derive(Debug, PartialEq)]
struct OwnedFrame {
    command: &'static str,
    headers: Vec<(Vec<u8>, Vec<u8>)>,
    body: Vec<u8>,
}

pub fn seeds() -> Seeds {
    let queue = ("destination", QUEUE.as_bytes());
    let transaction = ("transaction", &b"t"[..]);
    let connect = write_frame(
        "CONNECT",
        &[
            ("accept-version", b"1.1,1.2"),
            ("heart-beat", b"1,1"),
            ("packetboat-node", b"n"),
            ("packetboat-knows", b"series"),
        ],
        b"",
    );
    let sessions = [
        [
            write_frame("BEGIN", &[transaction], b""),
            write_frame("SEND", &[queue, transaction], LINES),
            write_frame("COMMIT", &[transaction, ("receipt", b"a:\\\n")], b""),
        ],
        [
            write_frame(
                "SUBSCRIBE",
                &[queue, ("id", b"1"), ("ack", b"client"), ("prefetch-count", b"9")],
                b"",
            ),
            write_frame("NACK", &[("id", b"1-1")], b""),
            write_frame("UNSUBSCRIBE", &[("id", b"1")], b""),
        ],
        [
            write_frame("SEND", &[queue, ("content-length", b"3"), ("receipt", b"1")], b"a 1"),
            write_frame("ABORT", &[transaction], b""),
            write_frame("DISCONNECT", &[("receipt", b"2")], b""),
        ],
    ];

    let mut seeds = Seeds::new();
    for frames in sessions {
        seeds.push((2, [connect.clone(), frames.concat()].concat()));
        seeds.push((2, encode_frame(&frames[1])));
        seeds.push((2, frames[0].clone()));
    }
    seeds
}

pub fn run(mode: u8, input: &[u8]) {
    let version = StompVersion::ALL[usize::from(mode) % 3];
    let frames = read_frames(input, version, usize::MAX);
    assert_eq!(read_frames(input, version, read_size(mode)), frames);

    // The encoder supplies the checksum of an encoded frame.
    let restored = read_frames(&encode_frame(input), version, read_size(mode));
    assert!(frames.starts_with(&restored));

    let mut settings = StompServerSettings::new("m", "eu", vec![QUEUE.to_owned()]);
    settings.accepts_subscribers = true;
    assert_memory_within(64 * KIB + 32 * input.len(), || {
        InMemoryStompSession::before_connect(settings).process_frames(input)
    });
}

fn encode_frame(frame: &[u8]) -> Vec<u8> {
    let mut encoded = Vec::new();
    DictionaryFrameCodec::default().encode_frame(frame, &mut encoded);
    encoded
}

/// The frames before the first error. The limits are small, so that short inputs can exceed them.
fn read_frames(stream: &[u8], version: StompVersion, read_size: usize) -> Vec<OwnedFrame> {
    let limits = StompSessionLimits {
        max_header_bytes: 256,
        max_header_count: 8,
        max_body_bytes: 256,
        ..Default::default()
    };
    let mut decoder = ClientFrameDecoder::new(&limits);
    decoder.on_session_open(Some(Arc::default()));

    let mut frames = Vec::new();
    let mut start = 0;
    let mut end = 0;
    loop {
        let buffer = &stream[start..end];
        match assert_memory_within(MIB, || decoder.decode(version, buffer)) {
            Ok(ClientFrameDecodeOutcome::Frame(frame, consumed_bytes)) => {
                let headers: Vec<_> = frame
                    .all_headers()
                    .map(|(name, value)| (name.to_vec(), value.to_vec()))
                    .collect();
                assert!(
                    headers.len() <= limits.max_header_count && frame.body.len() <= limits.max_body_bytes
                );
                frames.push(OwnedFrame {
                    command: frame.command.as_str(),
                    headers,
                    body: frame.body.to_vec(),
                });
                start += consumed_bytes;
            }
            Ok(ClientFrameDecodeOutcome::Incomplete(consumed_bytes)) if end < stream.len() => {
                start += consumed_bytes;
                end = end.saturating_add(read_size).min(stream.len());
            }
            _ => {
                // The server looks for the receipt of the frame that it rejects.
                black_box(
                    decoder
                        .partial_head(version, buffer)
                        .and_then(|head| head.header("receipt")),
                );
                return frames;
            }
        }
    }
}
