//! STOMP versions and their header escaping ("Value Encoding" in each specification). STOMP 1.0 has no escapes; 1.1 has
//! `\\`, `\n` and `\c`; 1.2 adds `\r`.

use std::borrow::Cow;

use bytes::BufMut;

/// A version of the protocol. A later version compares as greater.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, strum::Display, strum::IntoStaticStr)]
pub enum StompVersion {
    /// No escapes, no heartbeats, ACK by `message-id`.
    #[strum(serialize = "1.0")]
    V1_0,
    /// Escapes and heartbeats.
    #[strum(serialize = "1.1")]
    V1_1,
    /// ACK by `id`.
    #[strum(serialize = "1.2")]
    V1_2,
}

impl StompVersion {
    /// All versions, from the oldest to the newest.
    pub const ALL: [Self; 3] = [Self::V1_0, Self::V1_1, Self::V1_2];

    /// The version as headers write it.
    pub fn as_str(self) -> &'static str {
        self.into()
    }

    /// The octet that a backslash followed by `escaped` stands for.
    fn unescape_octet(self, escaped: u8) -> Option<u8> {
        match (self, escaped) {
            (Self::V1_0, _) => None,
            (_, b'n') => Some(b'\n'),
            (_, b'c') => Some(b':'),
            (_, b'\\') => Some(b'\\'),
            (Self::V1_2, b'r') => Some(b'\r'),
            _ => None,
        }
    }

    /// The escape for an octet of a header. `None`: the octet is written as it is.
    fn escape_octet(self, octet: u8) -> Option<&'static [u8]> {
        match (self, octet) {
            // A NUL ends the frame, and no version has an escape for it.
            (_, 0) => Some(b""),
            // STOMP 1.0 cannot represent an LF in a header. A space is better than a truncated header.
            (Self::V1_0, b'\n') => Some(b" "),
            (Self::V1_0, _) => None,
            (_, b'\n') => Some(b"\\n"),
            (_, b':') => Some(b"\\c"),
            (_, b'\\') => Some(b"\\\\"),
            (Self::V1_2, b'\r') => Some(b"\\r"),
            _ => None,
        }
    }

    /// Whether this version defines all escapes in a header line. STOMP 1.2 calls any other escape a fatal protocol
    /// error.
    pub fn defines_all_escapes_in(self, mut line: &[u8]) -> bool {
        if self == Self::V1_0 {
            return true;
        }

        while let Some(backslash) = memchr::memchr(b'\\', line) {
            let is_defined = line
                .get(backslash + 1)
                .is_some_and(|&escaped| self.unescape_octet(escaped).is_some());
            if !is_defined {
                return false;
            }
            line = &line[backslash + 2..];
        }
        true
    }

    /// Unescapes a header name or value. Undefined escapes are left unchanged.
    #[inline]
    pub fn unescape(self, raw: &[u8]) -> Cow<'_, [u8]> {
        if self == Self::V1_0 || memchr::memchr(b'\\', raw).is_none() {
            return Cow::Borrowed(raw);
        }
        Cow::Owned(self.decode_escapes(raw))
    }

    #[cold]
    fn decode_escapes(self, raw: &[u8]) -> Vec<u8> {
        let mut plain = Vec::with_capacity(raw.len());
        let mut rest = raw;
        while let Some(&octet) = rest.split_off_first() {
            if octet == b'\\'
                && let Some(&escaped) = rest.first()
                && let Some(unescaped) = self.unescape_octet(escaped)
            {
                plain.push(unescaped);
                rest = &rest[1..];
            } else {
                plain.push(octet);
            }
        }
        plain
    }

    /// Appends a header line, with escapes.
    #[inline]
    pub(super) fn write_header(self, name: &str, value: &[u8], out: &mut impl BufMut) {
        self.write_escaped(name.as_bytes(), out);
        out.put_u8(b':');
        self.write_escaped(value, out);
        out.put_u8(b'\n');
    }

    #[inline]
    fn write_escaped(self, plain: &[u8], out: &mut impl BufMut) {
        // Most headers need no escape.
        let has_special_octet = plain
            .iter()
            .any(|octet| matches!(octet, 0 | b'\n' | b'\r' | b':' | b'\\'));
        if !has_special_octet {
            out.put_slice(plain);
            return;
        }

        for &octet in plain {
            match self.escape_octet(octet) {
                Some(escape) => out.put_slice(escape),
                None => out.put_u8(octet),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[track_caller]
    fn assert_unescapes(version: StompVersion, raw: &str, plain: &str, is_defined: bool) {
        assert_eq!(version.unescape(raw.as_bytes()), plain.as_bytes(), "{raw:?} at {version}");
        assert_eq!(version.defines_all_escapes_in(raw.as_bytes()), is_defined, "{raw:?} at {version}");
    }

    /// STOMP 1.2 and 1.1, "Value Encoding".
    #[test]
    fn escapes_depend_on_the_version() {
        assert_unescapes(StompVersion::V1_2, r"a\cb\nc\\d\re", "a:b\nc\\d\re", true);
        assert_unescapes(StompVersion::V1_1, r"a\cb\nc\\d", "a:b\nc\\d", true);
        assert_unescapes(StompVersion::V1_0, r"a\cb\t\", r"a\cb\t\", true);
    }

    /// STOMP 1.2, "Value Encoding": "Undefined escape sequences such as \t MUST be treated as a fatal protocol error."
    /// The client is more lenient with headers that a broker forwards.
    #[test]
    fn undefined_escapes_are_noticed_and_stay() {
        assert_unescapes(StompVersion::V1_2, r"a\t\\n", r"a\t\n", false);
        assert_unescapes(StompVersion::V1_2, r"a\", r"a\", false);
        assert_unescapes(StompVersion::V1_1, r"a\r", r"a\r", false);
    }

    /// A CR within a value is valid at 1.0 and 1.1.
    #[test]
    fn headers_are_escaped_by_version() {
        for (version, expected) in [
            (StompVersion::V1_2, "x:a\\cb\\\\c\\nd\\ref\n"),
            (StompVersion::V1_1, "x:a\\cb\\\\c\\nd\ref\n"),
            (StompVersion::V1_0, "x:a:b\\c d\ref\n"),
        ] {
            let mut out = Vec::new();
            version.write_header("x", b"a:b\\c\nd\re\0f", &mut out);
            assert_eq!(String::from_utf8_lossy(&out), expected);
        }
    }

    proptest! {
        #[test]
        fn unescape_undoes_escape(text in "[^\0]*") {
            let mut out = Vec::new();
            StompVersion::V1_2.write_escaped(text.as_bytes(), &mut out);
            prop_assert!(!out.contains(&b'\n') && !out.contains(&b':'));
            prop_assert!(StompVersion::V1_2.defines_all_escapes_in(&out));
            prop_assert_eq!(StompVersion::V1_2.unescape(&out), text.as_bytes());
        }
    }
}
