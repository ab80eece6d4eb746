//! The layout of a frame: a head (command line, header lines and an empty line), then the body and a NUL. The client
//! and the agent's server share the code that writes heads and finds the end of a body.
//!
//! The client also parses heads here, leniently: it skips lines that are not headers, and shortens long heads. A broker
//! forwards whatever a producer put in a header. If the client rejected the frame, the broker would redeliver it as a
//! poison message that breaks every session.

use bytes::{BufMut, BytesMut};

use super::StompVersion;

/// Appends a head. The headers of CONNECT and CONNECTED have no escapes (STOMP 1.2, "Value Encoding").
pub fn write_frame_head(
    version: StompVersion,
    command: &str,
    headers: &[(&str, &[u8])],
    out: &mut impl BufMut,
) {
    let escape_version = if matches!(command, "CONNECT" | "CONNECTED") {
        StompVersion::V1_0
    } else {
        version
    };

    out.put_slice(command.as_bytes());
    out.put_u8(b'\n');
    for (name, value) in headers {
        escape_version.write_header(name, value, out);
    }
    out.put_u8(b'\n');
}

/// Parses a `content-length` value. Saturates on overflow.
pub fn parse_content_length(value: &[u8]) -> Option<usize> {
    let digits = std::str::from_utf8(value.trim_ascii()).ok()?;
    let is_number = !digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_digit());
    if !is_number {
        return None;
    }
    Some(digits.parse().unwrap_or(usize::MAX))
}

/// No NUL follows the bytes that `content-length` announced.
#[derive(Debug)]
pub struct MissingNulError;

/// Finds the NUL that terminates a body. `bytes` starts with the body or its remainder, which is `length` bytes long.
/// Without a length, the bytes before `search_start` are known to contain no NUL.
#[inline]
pub fn find_body_end(
    bytes: &[u8],
    length: Option<usize>,
    search_start: usize,
) -> Result<Option<usize>, MissingNulError> {
    let Some(length) = length else {
        return Ok(memchr::memchr(0, &bytes[search_start..]).map(|offset| search_start + offset));
    };

    match bytes.get(length) {
        None => Ok(None),
        Some(0) => Ok(Some(length)),
        Some(_) => Err(MissingNulError),
    }
}

/// Strips the CR from a line that ends in CRLF. STOMP 1.2 allows CRLF, and telnet users also send it with 1.0 and 1.1.
#[inline]
pub fn strip_trailing_cr(line: &[u8]) -> &[u8] {
    line.strip_suffix(b"\r").unwrap_or(line)
}

fn split_lines(head: &[u8]) -> impl Iterator<Item = &[u8]> {
    head.split(|&byte| byte == b'\n').map(strip_trailing_cr)
}

/// The command of a head.
pub(super) fn parse_command(head: &[u8]) -> &[u8] {
    split_lines(head).next().unwrap_or_default()
}

/// The name and the value of each header, still escaped.
pub(super) fn parse_raw_headers(head: &[u8]) -> impl Iterator<Item = (&[u8], &[u8])> {
    split_lines(head).skip(1).filter_map(split_header_line)
}

/// Name and value of a header line. `None` if the line is not a header.
fn split_header_line(line: &[u8]) -> Option<(&[u8], &[u8])> {
    let colon = memchr::memchr(b':', line)?;
    let name = &line[..colon];
    if name.is_empty() {
        return None;
    }
    Some((name, &line[colon + 1..]))
}

/// The value of the first `content-length`. `Err` holds a value that is not a length.
pub(super) fn find_content_length(head: &[u8]) -> Result<Option<usize>, String> {
    let Some((_, value)) = parse_raw_headers(head).find(|(name, _)| *name == b"content-length") else {
        return Ok(None);
    };

    match parse_content_length(value) {
        Some(length) if length < usize::MAX => Ok(Some(length)),
        _ => Err(String::from_utf8_lossy(value).into_owned()),
    }
}

/// The headers that we use, besides `packetboat-*`.
const USED_HEADERS: [&[u8]; 12] = [
    b"ack",
    b"content-encoding",
    b"content-length",
    b"destination",
    b"heart-beat",
    b"message",
    b"message-id",
    b"receipt-id",
    b"server",
    b"session",
    b"subscription",
    b"version",
];
/// Maximum number of `packetboat-*` headers in a shortened head.
const MAX_PACKETBOAT_HEADERS: usize = 20;
/// The longest header line of a shortened head.
const MAX_HEADER_LINE_BYTES: usize = 4096;

/// Returns the head without unused, oversized or repeated headers. The last line may be incomplete.
pub(super) fn strip_unused_headers(head: &[u8]) -> BytesMut {
    let last_line_start = memchr::memrchr(b'\n', head).map_or(0, |line_end| line_end + 1);
    let (complete_lines, partial_line) = head.split_at(last_line_start);

    let mut out = BytesMut::new();
    let mut written_names = Vec::new();
    let mut packetboat_headers = 0;
    for (index, line) in complete_lines.split_inclusive(|&byte| byte == b'\n').enumerate() {
        let Some((name, _)) = split_header_line(line) else {
            // The command line, or the blank line at the end.
            if index == 0 || line.trim_ascii().is_empty() {
                out.put_slice(line);
            }
            continue;
        };

        if line.len() > MAX_HEADER_LINE_BYTES || written_names.contains(&name) {
            continue;
        }
        if name.starts_with(b"packetboat-") && packetboat_headers < MAX_PACKETBOAT_HEADERS {
            packetboat_headers += 1;
        } else if !USED_HEADERS.contains(&name) {
            continue;
        }

        written_names.push(name);
        out.put_slice(line);
    }

    // The rest of an incomplete line has yet to arrive. If the line is too long, give it an unused header name.
    if partial_line.len() > MAX_HEADER_LINE_BYTES {
        out.put_slice(b"cut:");
    } else {
        out.put_slice(partial_line);
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_that_are_not_headers_are_skipped() {
        let head = b"ERROR\r\nno colon\n:no name\nx:a\rb:c\r\n\r\n";
        assert_eq!(parse_command(head), b"ERROR");
        assert_eq!(parse_raw_headers(head).collect::<Vec<_>>(), [(&b"x"[..], &b"a\rb:c"[..])]);
    }

    #[test]
    fn a_long_head_is_shortened_to_the_known_headers() {
        let long_value = "x".repeat(MAX_HEADER_LINE_BYTES);
        let shorten = |head: &str| String::from_utf8(strip_unused_headers(head.as_bytes()).to_vec()).unwrap();
        let head = format!(
            "MESSAGE\r\nnote:1\r\nack:7\r\nack:8\r\nmessage-id:{long_value}\r\npacketboat-seq:1-1\r\n\r\n"
        );

        assert_eq!(shorten(&head), "MESSAGE\r\nack:7\r\npacketboat-seq:1-1\r\n\r\n");
        assert_eq!(shorten("MESSAGE\nnote:1\nac"), "MESSAGE\nac");
        assert_eq!(shorten(&format!("MESSAGE\nnote:{long_value}")), "MESSAGE\ncut:");

        let packetboat_headers: String = (0..100).map(|number| format!("packetboat-{number}:1\n")).collect();
        assert_eq!(
            shorten(&format!("MESSAGE\n{packetboat_headers}ack:7\n\n"))
                .lines()
                .count(),
            1 + MAX_PACKETBOAT_HEADERS + 2
        );
    }

    #[test]
    fn the_first_content_length_counts_and_must_be_a_number() {
        let length = |head: &str| find_content_length(head.as_bytes());
        assert_eq!(length("MESSAGE\ncontent-length:7\ncontent-length:9\n\n"), Ok(Some(7)));
        assert_eq!(length("MESSAGE\r\ncontent-length:7\r\n\r\n"), Ok(Some(7)));
        assert_eq!(length("MESSAGE\nx:content-length:7\n\n"), Ok(None));
        for value in ["", "-1", "+1", "7a", "99999999999999999999999"] {
            assert_eq!(length(&format!("MESSAGE\ncontent-length:{value}\n\n")), Err(value.to_owned()));
        }
    }
}
