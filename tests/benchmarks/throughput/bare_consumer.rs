//! A minimal STOMP client that consumes and acknowledges messages, to measure the broker's maximum delivery rate.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, SocketAddr};
use std::time::Instant;

use anyhow::{Context as _, Result, bail, ensure};
use memchr::{memchr, memmem};

use crate::lines::count_body_lines;
use crate::producer::{TransferStats, connect, open_session};

/// The maximum number of unacknowledged messages.
const PREFETCH: usize = 256;
/// The client sends a cumulative ACK after each quarter of the prefetch window.
const MESSAGES_PER_ACK: usize = PREFETCH / 4;
const READ_BYTES: usize = 1024 * 1024;

/// Consumes messages until `lines` lines have arrived. The elapsed time runs from the first message to the
/// last.
pub(crate) fn consume(broker: SocketAddr, queue: &str, lines: u64) -> Result<TransferStats> {
    let mut connection = connect(broker)?;
    open_session(&mut connection)?;
    write!(connection, "SUBSCRIBE\nid:0\ndestination:{queue}\nack:client\nprefetch-count:{PREFETCH}\n\n\0")?;

    let mut buffer = vec![0; 4 * READ_BYTES];
    let mut filled = 0;
    let mut messages = 0;
    let mut received_lines = 0;
    let mut first_message_at = None;
    while received_lines < lines {
        ensure!(filled < buffer.len(), "a message is too large");
        let read = connection.read(&mut buffer[filled..]).context("no message")?;
        ensure!(read > 0, "the broker closed the session");
        filled += read;

        let mut parsed_bytes = 0;
        let mut acks = Vec::new();
        while let Some(ConsumedFrame { head, body, length }) = parse_frame(&buffer[parsed_bytes..filled])? {
            ensure!(
                head.starts_with(b"MESSAGE\n"),
                "a MESSAGE was due, but there came {}",
                head.escape_ascii()
            );
            messages += 1;
            received_lines += count_body_lines(body);

            if messages % MESSAGES_PER_ACK == 0 || received_lines >= lines {
                let id = header_value(head, b"\nack:").context("a MESSAGE without an ack")?;
                acks.extend_from_slice(b"ACK\nid:");
                acks.extend_from_slice(id);
                acks.extend_from_slice(b"\n\n\0");
            }
            parsed_bytes += length;
        }

        if parsed_bytes > 0 {
            first_message_at.get_or_insert_with(Instant::now);
        }
        buffer.copy_within(parsed_bytes..filled, 0);
        filled -= parsed_bytes;
        connection.write_all(&acks)?;
    }

    let elapsed =
        first_message_at.map_or_else(Default::default, |first_message_at| first_message_at.elapsed());
    disconnect(&mut connection, &mut buffer[..READ_BYTES])?;
    Ok(TransferStats { lines: received_lines, elapsed, cpu_seconds: 0.0 })
}

/// Consumes and discards all `lines` lines of a queue.
pub(crate) fn drain_queue(broker: SocketAddr, queue: &str, lines: u64) -> Result<()> {
    consume(broker, queue, lines).map(drop)
}

/// Sends DISCONNECT and waits for its receipt, which confirms that the broker has processed the last ACK.
fn disconnect(connection: &mut std::net::TcpStream, buffer: &mut [u8]) -> Result<()> {
    connection.write_all(b"DISCONNECT\nreceipt:bye\n\n\0")?;

    let mut response = Vec::new();
    while memmem::find(&response, b"receipt-id:bye").is_none() {
        let read = connection.read(buffer).context("no receipt for DISCONNECT")?;
        if read == 0 {
            bail!("the broker closed the session before its receipt");
        }
        response.extend_from_slice(&buffer[..read]);
    }

    // The broker may have closed the connection already.
    connection.shutdown(Shutdown::Both).ok();
    Ok(())
}

struct ConsumedFrame<'a> {
    head: &'a [u8],
    body: &'a [u8],
    /// The length of the frame in bytes, from the blank lines before it to its NUL.
    length: usize,
}

/// The first frame in `bytes`, or `None` while it is incomplete.
fn parse_frame(bytes: &[u8]) -> Result<Option<ConsumedFrame<'_>>> {
    let head_start = bytes
        .iter()
        .take_while(|&&byte| byte == b'\n' || byte == b'\r')
        .count();
    let Some(head_length) = memmem::find(&bytes[head_start..], b"\n\n") else {
        return Ok(None);
    };
    let head = &bytes[head_start..head_start + head_length + 1];

    let body_start = head_start + head_length + 2;
    let rest = &bytes[body_start..];
    let body_length = match header_value(head, b"\ncontent-length:") {
        Some(length) => Some(std::str::from_utf8(length)?.parse::<usize>()?),
        None => memchr(0, rest),
    };

    match body_length {
        // The frame is complete once the NUL after its body has arrived.
        Some(length) if rest.len() > length => {
            Ok(Some(ConsumedFrame { head, body: &rest[..length], length: body_start + length + 1 }))
        }
        _ => Ok(None),
    }
}

/// The value of a header, still escaped.
fn header_value<'a>(head: &'a [u8], key: &[u8]) -> Option<&'a [u8]> {
    let value = &head[memmem::find(head, key)? + key.len()..];
    value.split(|&byte| byte == b'\n').next()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_frame_is_read_once_it_is_complete() {
        let bytes = b"\nMESSAGE\nack:7\\c1\ncontent-length:3\n\na\0b\0next";
        for cut in 0..bytes.len() - 4 {
            assert!(parse_frame(&bytes[..cut]).unwrap().is_none(), "cut at {cut}");
        }
        let ConsumedFrame { head, body, length } = parse_frame(bytes).unwrap().unwrap();
        assert_eq!((header_value(head, b"\nack:"), body), (Some(&b"7\\c1"[..]), &b"a\0b"[..]));
        assert_eq!(&bytes[length..], b"next");
    }
}
