//! Splits carbon-c-relay configuration files into statements, and expands `include`.

use std::iter::Peekable;
use std::path::{Path, PathBuf};
use std::str::Chars;

use regex_automata::meta::Regex;
use topology::names::escape_for_message;

use crate::{RelayConfigLocation, RelayConversionDraft, RelayHostEnvironment};

const MAX_INCLUDED_FILES: usize = 10_000;
const MAX_INCLUDE_DEPTH: usize = 16;

/// A statement's location and words. A quoted word keeps its opening quote, so that it never equals a keyword.
pub(super) type CRelayStatement = (RelayConfigLocation, Vec<String>);

/// Strips the opening quote from a word.
pub(super) fn strip_opening_quote(word: &str) -> &str {
    word.strip_prefix('"').unwrap_or(word)
}

/// Returns the statements of `file` and its includes. The relay resolves includes against its working directory, which
/// is unknown here, so this tries the current directory and then the directory of `file`.
pub(super) fn read_with_includes(
    draft: &mut RelayConversionDraft,
    file: &Path,
    text: &str,
    host: &dyn RelayHostEnvironment,
) -> Result<Vec<CRelayStatement>, String> {
    let mut statements = Vec::new();
    let mut include_stack = vec![split_statements(file, text)?.into_iter()];
    let mut file_count = 0;

    while let Some(innermost) = include_stack.last_mut() {
        let Some((location, words)) = innermost.next() else {
            include_stack.pop();
            continue;
        };
        let path = match &words[..] {
            [keyword, path] if keyword == "include" => strip_opening_quote(path),
            _ => {
                statements.push((location, words));
                continue;
            }
        };

        let mut included_files = expand_glob(Path::new(path), host);
        if !included_files
            .iter()
            .any(|candidate| host.read_file(candidate).is_ok())
        {
            included_files = expand_glob(&file.with_file_name(path), host);
        }

        file_count += included_files.len();
        if include_stack.len() > MAX_INCLUDE_DEPTH || file_count > MAX_INCLUDED_FILES {
            return Err(format!("{location}: includes are circular, or too deep or numerous"));
        }
        if included_files.is_empty() {
            draft.note_for_review(
                &location,
                format!("no file matches {}; run this on the relay's host", escape_for_message(path)),
            );
        }

        let mut included_statements = Vec::new();
        for file in included_files {
            let text = host
                .read_file(&file)
                .map_err(|cause| format!("{location}: cannot read {}: {cause}", escape_for_message(path)))?;
            included_statements.extend(split_statements(&file, &text)?);
        }
        include_stack.push(included_statements.into_iter());
    }
    Ok(statements)
}

/// Expands a glob with `*`, `?` and `[…]` into sorted paths.
fn expand_glob(path: &Path, host: &dyn RelayHostEnvironment) -> Vec<PathBuf> {
    let mut paths = vec![PathBuf::new()];
    let mut has_wildcard = false;

    for component in path.iter().map(|component| component.to_string_lossy()) {
        // From the first wildcard on, only existing paths are kept.
        has_wildcard |= component.contains(['*', '?', '[']);
        if has_wildcard && let Some(regex) = compile_file_glob(&component) {
            for directory in std::mem::take(&mut paths) {
                for name in host.list_directory(&directory) {
                    // A wildcard does not match the leading dot of a hidden file.
                    if regex.is_match(&name) && name.starts_with('.') == component.starts_with('.') {
                        paths.push(directory.join(name));
                    }
                }
            }
        } else {
            for path in &mut paths {
                path.push(&*component);
            }
        }
    }

    paths.sort();
    paths
}

/// Compiles the glob for one path component. Returns `None` if it is malformed.
fn compile_file_glob(glob: &str) -> Option<Regex> {
    let expression = regex_syntax::escape(glob)
        .replace(r"\*", ".*")
        .replace(r"\?", ".")
        .replace(r"\[!", "[^")
        .replace(r"\[\^", "[^")
        .replace(r"\[", "[")
        .replace(r"\]", "]")
        .replace(r"\-", "-");
    Regex::new(&format!("^{expression}$")).ok()
}

fn split_statements(file: &Path, text: &str) -> Result<Vec<CRelayStatement>, String> {
    let mut statements = Vec::new();
    let mut words: Vec<String> = Vec::new();
    let mut start_line = 0;

    for (line, line_number) in text.lines().zip(1..) {
        let mut chars = line.chars().peekable();
        while let Some(char) = chars.next() {
            if words.is_empty() {
                start_line = line_number;
            }

            let in_cluster = words.first().is_some_and(|keyword| keyword == "cluster");
            match char {
                '#' => break,
                ';' => {
                    statements.push((RelayConfigLocation::new(file, start_line), std::mem::take(&mut words)))
                }
                '"' => {
                    let Some(word) = read_quoted_word(&mut chars) else {
                        return Err(format!(
                            "{}: missing closing quote",
                            RelayConfigLocation::new(file, line_number)
                        ));
                    };
                    words.push(word);
                }
                '=' if in_cluster => words.push(char.to_string()),
                _ if char.is_whitespace() => {}
                _ => words.push(read_unquoted_word(char, &mut chars, in_cluster)),
            }
        }
    }

    if !words.is_empty() {
        return Err(format!(
            "{}: missing `;` at the end of the statement",
            RelayConfigLocation::new(file, start_line)
        ));
    }
    Ok(statements)
}

/// Reads a word after its opening quote. Returns `None` if the closing quote is missing.
fn read_quoted_word(chars: &mut Peekable<Chars<'_>>) -> Option<String> {
    let mut word = String::from('"');
    loop {
        match chars.next()? {
            '"' => return Some(word),
            '\\' => word.push(chars.next()?),
            char => word.push(char),
        }
    }
}

fn read_unquoted_word(first_char: char, chars: &mut Peekable<Chars<'_>>, in_cluster: bool) -> String {
    let mut word = String::from(first_char);
    while let Some(&char) = chars.peek() {
        let ends_word = match char {
            ' ' => !word.ends_with('\\'),
            '=' => in_cluster,
            ';' | '#' | '"' => true,
            _ => char.is_whitespace(),
        };
        if ends_word {
            break;
        }

        word.push(char);
        chars.next();
    }
    word
}
