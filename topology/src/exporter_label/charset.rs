//! The ASCII character sets that need no escaping. Nearly every name and label is within them, and one table lookup per
//! byte proves that.

/// A set of ASCII characters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Charset {
    /// Letters, digits and `_`.
    LabelName = 1,
    /// Letters, digits, `_` and `:`.
    MetricName = 2,
    /// The visible characters, except for `;`, `~` and `%`.
    TagValue = 4,
}

/// For each byte, a bitmask of the sets that contain it.
const CHARSETS_BY_BYTE: [u8; 256] = {
    let mut charsets = [0; 256];
    let mut byte = b'!';
    while byte <= b'~' {
        charsets[byte as usize] = match byte {
            b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'_' => {
                Charset::LabelName as u8 | Charset::MetricName as u8 | Charset::TagValue as u8
            }
            b':' => Charset::MetricName as u8 | Charset::TagValue as u8,
            b';' | b'~' | b'%' => 0,
            _ => Charset::TagValue as u8,
        };
        byte += 1;
    }
    charsets
};

impl Charset {
    /// Whether every byte of `text` is in the set.
    #[inline]
    pub fn covers(self, text: &[u8]) -> bool {
        let mut common_charsets = self as u8;
        for &byte in text {
            common_charsets &= CHARSETS_BY_BYTE[usize::from(byte)];
        }
        common_charsets != 0
    }

    /// The number of leading bytes of `text` that are in the set.
    #[inline]
    pub(super) fn prefix_len(self, text: &[u8]) -> usize {
        text.iter()
            .take_while(|&&byte| CHARSETS_BY_BYTE[usize::from(byte)] & self as u8 != 0)
            .count()
    }

    /// Whether `name` is within the set and does not start with a digit, as every Prometheus version requires.
    #[inline]
    pub fn is_classic_name(self, name: &[u8]) -> bool {
        !name.first().is_some_and(u8::is_ascii_digit) && self.covers(name)
    }
}
