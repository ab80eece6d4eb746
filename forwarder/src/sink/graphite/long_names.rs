//! Finds lines whose names are too long for whisper. Carbon acknowledges them and then fails to create their files.
//!
//! Each component of a name becomes a directory, except the last, which becomes a `.wsp` file. Tagged names are safe,
//! because carbon hashes them.

use memchr::{memchr, memrchr};

/// The Linux limit on a file or directory name.
const FILE_NAME_BYTES_MAX: usize = 255;
/// The Linux limit on a path.
const PATH_BYTES_MAX: usize = 4095;
const ENDING: &str = ".wsp";
/// Carbon's data directory on Debian.
const FOLDER: &str = "/var/lib/graphite/whisper/";

/// Returns the lines of `text` whose names are too long, without line endings.
pub(super) fn find(mut text: &[u8]) -> impl Iterator<Item = &[u8]> {
    let long_lines = std::iter::from_fn(move || {
        // Each search skips several lines of typical length.
        while let Some(end) = memrchr(b'\n', text.get(..FILE_NAME_BYTES_MAX)?) {
            text = &text[end + 1..];
        }
        let (line, rest) = text.split_at(memchr(b'\n', text)?);
        text = &rest[1..];
        Some(line)
    });
    long_lines.filter(|line| is_too_long(&line[..memchr(b' ', line).unwrap_or(line.len())]))
}

fn is_too_long(name: &[u8]) -> bool {
    let mut parts = name.rsplit(|byte| matches!(byte, b'.' | b'/'));
    let file_bytes = parts.next().unwrap_or_default().len() + ENDING.len();
    let longest = parts.map(<[u8]>::len).fold(file_bytes, usize::max);
    let path_bytes = FOLDER.len() + name.len() + ENDING.len();
    !name.contains(&b';') && (longest > FILE_NAME_BYTES_MAX || path_bytes > PATH_BYTES_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_names_that_no_file_can_have_are_found() {
        let part = |bytes| "x".repeat(bytes);
        for (name, is_found) in [
            (part(251), false),
            (part(252), true),
            (format!("a.{}.b", part(255)), false),
            (format!("a.{}.b", part(256)), true),
            (format!("{0}/{0}", part(200)), false),
            (format!("a;tag={}", part(300)), false),
            ("abc.".repeat(1016) + "a", false),
            ("abc.".repeat(1016) + "ab", true),
        ] {
            let line = format!("{name} 1 1");
            for before in [0, 1, 40] {
                let text = format!("{}{line}\nb 1 1\n{line}\n", "a.b 1 1\n".repeat(before));
                let found: Vec<&[u8]> = find(text.as_bytes()).collect();
                assert_eq!(found, vec![line.as_bytes(); 2 * usize::from(is_found)], "{}", name.len());
            }
        }
    }
}
