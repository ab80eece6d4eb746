//! Finds field lengths at the start of a line, bytewise or eight bytes at a time (SWAR). Only timestamps are converted
//! to numbers.

/// The number of digits in the largest timestamp.
const MAX_TIMESTAMP_DIGITS: usize = 10;
/// A one in each byte of a word.
const ONE_PER_BYTE: u64 = 0x0101_0101_0101_0101;

/// Counts the leading bytes in the range `!` to `~`. Checks eight bytes at a time, because the name is most of a line.
pub(super) fn graphic_ascii_prefix_len(bytes: &[u8]) -> usize {
    let mut offset = 0;
    while let Some(word) = bytes[offset..].first_chunk::<8>() {
        let word = u64::from_le_bytes(*word);

        // A byte's high bit ends up set if it was already set, if the byte is below `!` (borrow), or if it is above `~`
        // (carry). A borrow or carry may corrupt higher bytes, but never the first match.
        let non_graphic_mask =
            (word | word.wrapping_sub(ONE_PER_BYTE * 0x21) | word.wrapping_add(ONE_PER_BYTE))
                & (ONE_PER_BYTE * 0x80);
        if non_graphic_mask != 0 {
            return offset + (non_graphic_mask.trailing_zeros() / 8) as usize;
        }
        offset += 8;
    }

    offset
        + bytes[offset..]
            .iter()
            .take_while(|byte| byte.is_ascii_graphic())
            .count()
}

/// The length of the decimal number without exponent at the start; 0 if there is none.
pub(super) fn decimal_prefix_len(bytes: &[u8]) -> usize {
    let sign_len = match bytes.first() {
        Some(b'+' | b'-') => 1,
        _ => 0,
    };

    let integer_len = count_leading_digits(&bytes[sign_len..]);
    let integer_end = sign_len + integer_len;
    if bytes.get(integer_end) != Some(&b'.') {
        return if integer_len == 0 { 0 } else { integer_end };
    }

    // `5.` and `.5` are numbers, but `.` is not.
    let fraction_start = integer_end + 1;
    let fraction_len = count_leading_digits(&bytes[fraction_start..]);
    if integer_len + fraction_len == 0 {
        0
    } else {
        fraction_start + fraction_len
    }
}

/// Counts the leading ASCII digits.
pub(super) fn count_leading_digits(bytes: &[u8]) -> usize {
    bytes.iter().take_while(|byte| byte.is_ascii_digit()).count()
}

/// Length and value of the integer at the start. It reads at most as many digits as a timestamp has.
pub(super) fn parse_integer_prefix(bytes: &[u8]) -> (usize, i64) {
    let mut length = 0;
    let mut value = 0;
    if let Some(prefix_value) = bytes.first_chunk().and_then(parse_eight_digits) {
        length = 8;
        value = prefix_value;
    }

    for byte in bytes.iter().take(MAX_TIMESTAMP_DIGITS).skip(length) {
        if !byte.is_ascii_digit() {
            break;
        }
        value = value * 10 + i64::from(byte - b'0');
        length += 1;
    }
    (length, value)
}

/// Parses `bytes` if all are digits. Combines adjacent groups three times, into numbers of two, four and eight digits.
fn parse_eight_digits(bytes: &[u8; 8]) -> Option<i64> {
    let ones = u64::from_le_bytes(*bytes) ^ (ONE_PER_BYTE * u64::from(b'0'));

    // Each digit is now its value, and any other byte is 10 or more.
    if (ones | ones.wrapping_add(ONE_PER_BYTE * 6)) & (ONE_PER_BYTE * 0xf0) != 0 {
        return None;
    }

    let twos = (ones * 10 + (ones >> 8)) & 0x00ff_00ff_00ff_00ff;
    let fours = (twos * 100 + (twos >> 16)) & 0x0000_ffff_0000_ffff;
    Some(((fours & 0xffff) * 10_000 + (fours >> 32)).cast_signed())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_integer_ends_at_the_first_other_byte_or_after_ten_digits() {
        for number in [*b"179752462813", *b"999999999999", *b"000000000000"] {
            for offset in 0..number.len() {
                for byte in 0..=u8::MAX {
                    let mut text = number;
                    text[offset] = byte;

                    let length = count_leading_digits(&text).min(MAX_TIMESTAMP_DIGITS);
                    let value = str::from_utf8(&text[..length]).unwrap().parse().unwrap_or(0);
                    assert_eq!(parse_integer_prefix(&text), (length, value), "{text:?}");
                }
            }
        }
    }
}
