//! Decodes files, finds invisible characters in user-supplied text, and formats text for messages.

use std::borrow::Cow;
use std::fmt::{self, Display, Write};

use encoding_rs::UTF_8;

/// Notepad, PowerShell and spreadsheets put this at the start of a file. `cat` moves it to the start of any line.
const BYTE_ORDER_MARK: &str = "\u{feff}";

/// A file is neither UTF-8, nor UTF-16 with a byte-order mark.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct InvalidTextError {
    /// The number of the first line that cannot be decoded.
    pub line: usize,
}

/// Decodes a whole file.
pub fn decode(bytes: &[u8]) -> Result<Cow<'_, str>, InvalidTextError> {
    let (text, _, has_errors) = UTF_8.decode(bytes);
    if has_errors {
        let valid_lines = text
            .lines()
            .take_while(|line| !line.contains(char::REPLACEMENT_CHARACTER));
        return Err(InvalidTextError { line: valid_lines.count() + 1 });
    }
    Ok(text)
}

/// Decodes a whole file that may have comments in another encoding, or be a concatenation of several files.
pub fn decode_lossy(bytes: &[u8]) -> String {
    let (text, ..) = UTF_8.decode(bytes);
    text.replace(BYTE_ORDER_MARK, "")
}

/// Removes the byte-order marks at the start of a line from the network.
pub fn strip_byte_order_marks(mut text: &[u8]) -> &[u8] {
    while let Some(rest) = text.strip_prefix(BYTE_ORDER_MARK.as_bytes()) {
        text = rest;
    }
    text
}

/// Whether `char` is invisible or could be mistaken for a space: Unicode control characters, whitespace other than
/// U+0020, and default ignorable code points.
pub fn is_invisible(char: char) -> bool {
    if char.is_ascii() {
        return char.is_ascii_control();
    }

    char.is_control()
        || char.is_whitespace()
        || matches!(char,
            '\u{ad}' | '\u{34f}' | '\u{61c}' | '\u{115f}'..='\u{1160}' | '\u{17b4}'..='\u{17b5}' | '\u{180b}'..='\u{180f}'
            | '\u{200b}'..='\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2060}'..='\u{206f}' | '\u{3164}'
            | '\u{fe00}'..='\u{fe0f}' | '\u{feff}' | '\u{ffa0}' | '\u{fff0}'..='\u{fffb}' | '\u{1bca0}'..='\u{1bca3}'
            | '\u{1d173}'..='\u{1d17a}' | '\u{e0000}'..='\u{e0fff}')
}

/// Whether `text` contains a non-ASCII invisible character that its script does not require.
pub fn has_stray_invisible_char(text: &str) -> bool {
    let mut last_visible = ' ';
    for (offset, char) in text.char_indices() {
        if char.is_ascii() || !is_invisible(char) {
            last_visible = char;
            continue;
        }

        let next_char = text[offset..].chars().nth(1).unwrap_or(' ');
        if !is_required_by_script(last_visible, char, next_char) {
            return true;
        }
    }
    false
}

/// Whether a script or an emoji needs the `invisible` character at this position.
fn is_required_by_script(before: char, invisible: char, after: char) -> bool {
    // Latin, Greek, Cyrillic and Armenian lie below U+0590, and need no invisible characters.
    let is_shaped = |char: char| char >= '\u{590}';
    let is_right_to_left = |char| ('\u{590}'..='\u{8ff}').contains(&char);

    match invisible {
        // Persian puts the non-joiner between a word and its ending. The word may be Latin.
        '\u{200c}' => is_shaped(before) || is_right_to_left(after),
        // These selectors choose the form of an emoji. U+20E3 makes a digit a keycap.
        '\u{fe0e}' | '\u{fe0f}' => is_shaped(before) || matches!(before, '©' | '®') || after == '\u{20e3}',
        // Joiners, variation selectors, and the tag characters of flag emoji.
        '\u{200d}'
        | '\u{34f}'
        | '\u{180b}'..='\u{180f}'
        | '\u{fe00}'..='\u{fe0d}'
        | '\u{e0020}'..='\u{e01ef}' => is_shaped(before),
        // Thai, Lao, Burmese and Khmer separate words by the zero-width space.
        '\u{200b}' => {
            matches!(before, '\u{e00}'..='\u{eff}' | '\u{1000}'..='\u{109f}' | '\u{1780}'..='\u{17ff}')
        }
        // Directional marks.
        '\u{200e}' | '\u{200f}' | '\u{61c}' => is_right_to_left(before) || is_right_to_left(after),
        _ => false,
    }
}

/// Displays untrusted bytes with invisible and invalid characters escaped: `a\u{200b}b`, `caf\xe9`, `\r`.
#[derive(Debug, Clone, Copy)]
pub struct EscapedBytes<'a>(pub &'a [u8]);

impl Display for EscapedBytes<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for chunk in self.0.utf8_chunks() {
            for char in chunk.valid().chars() {
                if is_invisible(char) {
                    write!(f, "{}", char.escape_default())?;
                } else {
                    f.write_char(char)?;
                }
            }
            write!(f, "{}", chunk.invalid().escape_ascii())?;
        }
        Ok(())
    }
}

/// Shortens `text` to `max_chars` characters and an ellipsis.
pub fn truncate(text: &str, max_chars: usize) -> String {
    match text.char_indices().nth(max_chars) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text.to_owned(),
    }
}

/// Formats a number of bytes in its largest unit.
pub fn format_size(bytes: u64) -> String {
    const UNITS: [(&str, u64); 4] = [("TiB", 1 << 40), ("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)];

    match UNITS.into_iter().find(|&(_, scale)| bytes >= scale) {
        Some((unit, scale)) => format!("{:.1} {unit}", bytes as f64 / scale as f64),
        None => format!("{bytes} B"),
    }
}

/// Quotes `text` as needed for every YAML parser to read it as this string.
pub fn quote_yaml(text: &str) -> String {
    const KEYWORDS: [&str; 9] = ["true", "false", "null", "y", "n", "yes", "no", "on", "off"];

    let is_word = text.starts_with(|char: char| char.is_ascii_alphabetic() || char == '/')
        && text
            .chars()
            .all(|char| char.is_ascii_alphanumeric() || "-_./".contains(char));
    let is_keyword = KEYWORDS.iter().any(|keyword| keyword.eq_ignore_ascii_case(text));
    if is_word && !is_keyword {
        return text.to_owned();
    }

    // Single quotes keep the backslashes of a regular expression readable.
    if text.contains('\\') && !text.contains(is_invisible) {
        return format!("'{}'", text.replace('\'', "''"));
    }

    // YAML accepts JSON strings, but not every invisible character in them.
    let mut scalar = String::new();
    for char in serde_json::Value::from(text).to_string().chars() {
        if is_invisible(char) {
            scalar += &format!("\\U{:08x}", u32::from(char));
        } else {
            scalar.push(char);
        }
    }
    scalar
}

/// Returns the form of a word or phrase that agrees with `count`.
pub fn pluralize<'a>(count: impl TryInto<u64>, singular: &'a str, plural: &'a str) -> &'a str {
    if matches!(count.try_into(), Ok(1)) {
        singular
    } else {
        plural
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_have_a_unit() {
        let texts = [0, 1023, 1024, 1536, 4 << 20, 4 << 30, 5 << 40].map(format_size);
        assert_eq!(texts, ["0 B", "1023 B", "1.0 KiB", "1.5 KiB", "4.0 MiB", "4.0 GiB", "5.0 TiB"]);
    }

    #[test]
    fn each_byte_is_visible() {
        let escape = |text: &[u8]| EscapedBytes(text).to_string();
        assert_eq!(escape("größe \"a\\b\" 温度".as_bytes()), "größe \"a\\b\" 温度");
        assert_eq!(escape(b"caf\xe9\r\x1b[2J\0"), r"caf\xe9\r\u{1b}[2J\u{0}");
        assert_eq!(escape("\u{feff}a\u{a0}\u{202e}\u{3164}".as_bytes()), r"\u{feff}a\u{a0}\u{202e}\u{3164}");
    }

    #[test]
    fn an_invisible_character_may_belong_to_the_spelling() {
        for text in [
            "❤\u{fe0f}",
            "©\u{fe0f}",
            "1\u{fe0f}\u{20e3}",
            "🏳\u{fe0f}\u{200d}🌈",
            "🏴\u{e0067}\u{e0062}\u{e0073}\u{e0063}\u{e0074}\u{e007f}",
            "درخواست\u{200c}ها",
            "CPU\u{200c}ها",
            "ශ්\u{200d}රී",
            "葛\u{e0100}",
            "ภาษา\u{200b}ไทย",
            "שרת\u{200f}1",
        ] {
            assert!(!has_stray_invisible_char(text), "{text:?}");
        }

        for text in [
            "a\u{fe0f}",
            "\u{200d}❤",
            "é\u{200c}b",
            "温\u{200b}度",
            "❤\u{202e}",
            "❤\u{feff}",
            "ها\u{a0}",
            "a\u{200e}",
        ] {
            assert!(has_stray_invisible_char(text), "{text:?}");
        }
    }

    #[test]
    fn files_are_decoded_as_editors_save_them() {
        let text = "\u{feff}größe\r\n";
        let little_endian: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let big_endian: Vec<u8> = text.encode_utf16().flat_map(u16::to_be_bytes).collect();
        for file in ["größe\r\n".as_bytes(), text.as_bytes(), &little_endian, &big_endian] {
            assert_eq!(decode(file).unwrap(), "größe\r\n");
            assert_eq!(decode_lossy(&file.repeat(2)), "größe\r\ngröße\r\n");
        }

        assert_eq!(decode(b"a\n\ncaf\xe9\n"), Err(InvalidTextError { line: 3 }));
    }
}
