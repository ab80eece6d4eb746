//! Finds lines whose names are too long for whisper. Carbon acknowledges them and then fails to create their files.
//!
//! Each component of a name becomes a directory, except the last, which becomes a `.wsp` file. Tagged names are safe,
//! because carbon hashes them.

use memchr::{memchr, memrchr};

/// The Linux limit on a file or directory name.
const MAX_FILE_NAME_BYTES: usize = 255;
/// The Linux limit on a path.
const MAX_PATH_BYTES: usize = 4095;
const WHISPER_EXTENSION: &str = ".wsp";
/// Carbon's data directory on Debian.
const WHISPER_DIRECTORY: &str = "/var/lib/graphite/whisper/";

/// Returns the lines of `text` whose names are too long, without line endings.
pub(super) fn lines_with_long_names(mut text: &[u8]) -> impl Iterator<Item = &[u8]> {
    let long_lines = std::iter::from_fn(move || {
        // Each search skips several lines of typical length.
        while let Some(end) = memrchr(b'\n', text.get(..MAX_FILE_NAME_BYTES)?) {
            text = &text[end + 1..];
        }

        let (line, rest) = text.split_at(memchr(b'\n', text)?);
        text = &rest[1..];
        Some(line)
    });

    long_lines.filter(|line| {
        let name_end = memchr(b' ', line).unwrap_or(line.len());
        is_too_long_for_whisper(&line[..name_end])
    })
}

fn is_too_long_for_whisper(name: &[u8]) -> bool {
    let is_tagged = name.contains(&b';');
    if is_tagged {
        return false;
    }

    let mut components = name.rsplit(|byte| matches!(byte, b'.' | b'/'));
    let file_name_bytes = components.next().unwrap_or_default().len() + WHISPER_EXTENSION.len();
    let has_long_directory = components.any(|directory| directory.len() > MAX_FILE_NAME_BYTES);
    let path_bytes = WHISPER_DIRECTORY.len() + name.len() + WHISPER_EXTENSION.len();

    file_name_bytes > MAX_FILE_NAME_BYTES || has_long_directory || path_bytes > MAX_PATH_BYTES
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_names_that_no_file_can_have_are_found() {
        let component = |bytes| "x".repeat(bytes);
        for (name, is_found) in [
            (component(251), false),
            (component(252), true),
            (format!("a.{}.b", component(255)), false),
            (format!("a.{}.b", component(256)), true),
            (format!("{0}/{0}", component(200)), false),
            (format!("a;tag={}", component(300)), false),
            ("abc.".repeat(1016) + "a", false),
            ("abc.".repeat(1016) + "ab", true),
        ] {
            let line = format!("{name} 1 1");
            let expected = if is_found { vec![line.as_bytes(); 2] } else { Vec::new() };

            for preceding_lines in [0, 1, 40] {
                let text = format!("{}{line}\nb 1 1\n{line}\n", "a.b 1 1\n".repeat(preceding_lines));
                let long_lines: Vec<&[u8]> = lines_with_long_names(text.as_bytes()).collect();
                assert_eq!(long_lines, expected, "{}", name.len());
            }
        }
    }
}
