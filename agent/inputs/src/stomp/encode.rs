//! Serializes server frames into a buffer, without I/O. Each frame ends with NUL and LF, because the PHP client loses
//! frames without the LF.

use forwarder::stomp::{StompVersion, write_frame_head};

/// The header that reports to a producer how many lines in its frame were rejected.
const REJECTED_LINES_HEADER: &str = "packetboat-refused-lines";

/// Appends a frame.
pub(crate) fn append_frame(
    version: StompVersion,
    command: &str,
    headers: &[(&str, &[u8])],
    body: &[u8],
    out: &mut Vec<u8>,
) {
    write_frame_head(version, command, headers, out);
    out.extend_from_slice(body);
    out.extend_from_slice(b"\0\n");
}

/// Appends the RECEIPT for the frame whose `receipt` header is `id` (STOMP 1.2, "RECEIPT"). `rejected_lines` is the
/// number of rejected lines in that frame.
pub(super) fn append_receipt(
    version: StompVersion,
    id: &[u8],
    extra_header: Option<(&str, &[u8])>,
    rejected_lines: u64,
    out: &mut Vec<u8>,
) {
    // A producer may request a receipt for every line, so the common case does not allocate.
    if extra_header.is_none() && rejected_lines == 0 {
        return append_frame(version, "RECEIPT", &[("receipt-id", id)], b"", out);
    }

    let rejected_count = rejected_lines.to_string();
    let mut headers = Vec::with_capacity(3);
    headers.push(("receipt-id", id));
    if let Some(header) = extra_header {
        headers.push(header);
    }
    if rejected_lines > 0 {
        headers.push((REJECTED_LINES_HEADER, rejected_count.as_bytes()));
    }

    append_frame(version, "RECEIPT", &headers, b"", out);
}

/// Replaces control characters with spaces, because `text` may quote client input.
pub(super) fn replace_control_chars(text: &str) -> String {
    text.chars().map(|c| if c.is_control() { ' ' } else { c }).collect()
}

/// Appends an ERROR. Both the `message` header and the body contain `text`, because clients show one or the other.
pub(crate) fn append_error_frame(
    version: StompVersion,
    text: &str,
    receipt_id: Option<&[u8]>,
    extra_headers: &[(&str, &[u8])],
    out: &mut Vec<u8>,
) {
    let text = replace_control_chars(text);
    let body = format!("{text}\n");
    let length = body.len().to_string();

    let mut headers: Vec<(&str, &[u8])> = vec![("message", text.as_bytes())];
    if let Some(id) = receipt_id {
        headers.push(("receipt-id", id));
    }
    headers.extend_from_slice(extra_headers);
    headers.push(("content-type", "text/plain".as_bytes()));
    headers.push(("content-length", length.as_bytes()));

    append_frame(version, "ERROR", &headers, body.as_bytes(), out);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn assert_writes(write_frame: impl FnOnce(&mut Vec<u8>), expected: &str) {
        let mut out = Vec::new();
        write_frame(&mut out);
        assert_eq!(String::from_utf8_lossy(&out), expected);
    }

    #[test]
    fn a_receipt_ends_with_nul_and_lf() {
        assert_writes(
            |out| append_receipt(StompVersion::V1_2, b"m-1", None, 0, out),
            "RECEIPT\nreceipt-id:m-1\n\n\0\n",
        );
    }

    /// STOMP 1.2, "Value Encoding": "All frames except the CONNECT and CONNECTED frames".
    #[test]
    fn connected_is_not_escaped() {
        let headers: [(&str, &[u8]); 1] = [("session", b"a:b")];
        assert_writes(
            |out| append_frame(StompVersion::V1_2, "CONNECTED", &headers, b"", out),
            "CONNECTED\nsession:a:b\n\n\0\n",
        );
    }

    /// STOMP 1.2, "ERROR": a `message` header, details in the body, and the `receipt-id` of the offending frame.
    #[test]
    fn an_error_has_the_same_text_in_header_and_body() {
        assert_writes(
            |out| append_error_frame(StompVersion::V1_2, "no: \"\u{7}\"", Some(b"7"), &[], out),
            "ERROR\nmessage:no\\c \" \"\nreceipt-id:7\ncontent-type:text/plain\ncontent-length:8\n\nno: \" \"\n\0\n",
        );
    }
}
