//! Serializes server frames into a buffer, without I/O. Each frame ends with NUL and LF, because the PHP client loses
//! frames without the LF.

use forwarder::stomp::{Version, put_head};

/// The header that reports to a producer how many lines in its frame were rejected.
const REFUSED_LINES: &str = "packetboat-refused-lines";

/// Appends a frame.
pub(crate) fn frame(
    version: Version,
    command: &str,
    headers: &[(&str, &[u8])],
    body: &[u8],
    out: &mut Vec<u8>,
) {
    put_head(version, command, headers, out);
    out.extend_from_slice(body);
    out.extend_from_slice(b"\0\n");
}

/// Appends the RECEIPT for the frame whose `receipt` header is `id` (STOMP 1.2, "RECEIPT"). `header` is an optional
/// extra header, and `refused` is the number of rejected lines in that frame.
pub(super) fn receipt(
    version: Version,
    id: &[u8],
    header: Option<(&str, &[u8])>,
    refused: u64,
    out: &mut Vec<u8>,
) {
    // A producer may request a receipt for every line, so the common case does not allocate.
    if header.is_none() && refused == 0 {
        return frame(version, "RECEIPT", &[("receipt-id", id)], b"", out);
    }
    let count = refused.to_string();
    let count = (refused > 0).then_some((REFUSED_LINES, count.as_bytes()));
    let headers: Vec<_> = [Some(("receipt-id", id)), header, count].into_iter().flatten().collect();
    frame(version, "RECEIPT", &headers, b"", out);
}

/// Replaces control characters with spaces, because `text` may quote client input.
pub(super) fn one_line(text: &str) -> String {
    text.chars().map(|c| if c.is_control() { ' ' } else { c }).collect()
}

/// Appends an ERROR with the extra headers `more`. Both the `message` header and the body contain `text`, because
/// clients show one or the other.
pub(crate) fn error(
    version: Version,
    text: &str,
    receipt: Option<&[u8]>,
    more: &[(&str, &[u8])],
    out: &mut Vec<u8>,
) {
    let text = one_line(text);
    let body = format!("{text}\n");
    let length = body.len().to_string();
    let mut headers: Vec<(&str, &[u8])> = vec![("message", text.as_bytes())];
    headers.extend(receipt.map(|id| ("receipt-id", id)));
    headers.extend_from_slice(more);
    headers.extend([("content-type", "text/plain".as_bytes()), ("content-length", length.as_bytes())]);
    frame(version, "ERROR", &headers, body.as_bytes(), out);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(written: impl FnOnce(&mut Vec<u8>), expected: &str) {
        let mut out = Vec::new();
        written(&mut out);
        assert_eq!(String::from_utf8_lossy(&out), expected);
    }

    #[test]
    fn a_receipt_ends_with_nul_and_lf() {
        check(|out| receipt(Version::V1_2, b"m-1", None, 0, out), "RECEIPT\nreceipt-id:m-1\n\n\0\n");
    }

    /// STOMP 1.2, "Value Encoding": "All frames except the CONNECT and CONNECTED frames".
    #[test]
    fn connected_is_not_escaped() {
        let headers: [(&str, &[u8]); 1] = [("session", b"a:b")];
        check(|out| frame(Version::V1_2, "CONNECTED", &headers, b"", out), "CONNECTED\nsession:a:b\n\n\0\n");
    }

    /// STOMP 1.2, "ERROR": a `message` header, details in the body, and the `receipt-id` of the offending frame.
    #[test]
    fn an_error_has_the_same_text_in_header_and_body() {
        check(
            |out| error(Version::V1_2, "no: \"\u{7}\"", Some(b"7"), &[], out),
            "ERROR\nmessage:no\\c \" \"\nreceipt-id:7\ncontent-type:text/plain\ncontent-length:8\n\nno: \" \"\n\0\n",
        );
    }
}
