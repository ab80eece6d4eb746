//! Splits carbon-c-relay configuration files into statements, and expands `include`.

use std::path::{Path, PathBuf};

use regex_automata::meta::Regex;
use topology::names::plain;

use crate::{Draft, Host, Place};

const FILES_MAX: usize = 10_000;
const DEPTH_MAX: usize = 16;

/// A statement's location and words. A quoted word keeps its opening quote, so that it never equals a keyword.
pub(super) type Statement = (Place, Vec<String>);

/// Strips the opening quote from a word.
pub(super) fn bare(word: &str) -> &str {
    word.strip_prefix('"').unwrap_or(word)
}

/// Returns the statements of `file` and its includes. The relay resolves includes against its working directory, which
/// is unknown here, so this tries the current directory and then the directory of `file`.
pub(super) fn read(
    draft: &mut Draft,
    file: &Path,
    text: &str,
    host: &dyn Host,
) -> Result<Vec<Statement>, String> {
    let (mut all, mut open, mut files) = (Vec::new(), vec![split(file, text)?.into_iter()], 0);
    while let Some(innermost) = open.last_mut() {
        let Some((at, words)) = innermost.next() else {
            open.pop();
            continue;
        };
        let path = match &words[..] {
            [first, path] if first == "include" => bare(path),
            _ => {
                all.push((at, words));
                continue;
            }
        };
        let [here, beside] = [PathBuf::from(path), file.with_file_name(path)].map(|it| expand(&it, host));
        let found = if here.iter().any(|it| host.read(it).is_ok()) { here } else { beside };
        files += found.len();
        if open.len() > DEPTH_MAX || files > FILES_MAX {
            return Err(format!("{at}: includes are circular, or too deep or numerous"));
        }
        if found.is_empty() {
            draft.check(&at, format!("no file matches {}; run this on the relay's host", plain(path)));
        }
        let mut included = Vec::new();
        for file in found {
            let text =
                host.read(&file).map_err(|cause| format!("{at}: cannot read {}: {cause}", plain(path)))?;
            included.extend(split(&file, &text)?);
        }
        open.push(included.into_iter());
    }
    Ok(all)
}

/// Expands a glob with `*`, `?` and `[…]` into sorted paths.
fn expand(path: &Path, host: &dyn Host) -> Vec<PathBuf> {
    let (mut found, mut is_search) = (vec![PathBuf::new()], false);
    for part in path.iter().map(|part| part.to_string_lossy()) {
        is_search |= part.contains(['*', '?', '[']);
        let signs = [
            (r"\*", ".*"),
            (r"\?", "."),
            (r"\[!", "[^"),
            (r"\[\^", "[^"),
            (r"\[", "["),
            (r"\]", "]"),
            (r"\-", "-"),
        ];
        let expression =
            signs.iter().fold(regex_syntax::escape(&part), |text, (old, new)| text.replace(old, new));
        let Some(regex) = is_search.then(|| Regex::new(&format!("^{expression}$")).ok()).flatten() else {
            found.iter_mut().for_each(|path| path.push(&*part));
            continue;
        };
        let fits = |name: &String| regex.is_match(name) && name.starts_with('.') == part.starts_with('.');
        let inside =
            |folder: PathBuf| host.list(&folder).into_iter().filter(fits).map(move |name| folder.join(name));
        found = found.into_iter().flat_map(inside).collect();
    }
    found.sort();
    found
}

fn split(file: &Path, text: &str) -> Result<Vec<Statement>, String> {
    let (mut all, mut words, mut start) = (Vec::new(), Vec::<String>::new(), 0);
    for (line, number) in text.lines().zip(1..) {
        let mut rest = line.chars().peekable();
        while let Some(first) = rest.next().filter(|&char| char != '#') {
            if words.is_empty() {
                start = number;
            }
            let (mut word, in_cluster) = (first.to_string(), words.first().is_some_and(|it| it == "cluster"));
            match first {
                ';' => all.push((Place::new(file, start), std::mem::take(&mut words))),
                '"' => loop {
                    match rest
                        .next()
                        .ok_or_else(|| format!("{}: missing closing quote", Place::new(file, number)))?
                    {
                        '"' => break words.push(word),
                        '\\' => word.extend(rest.next()),
                        char => word.push(char),
                    }
                },
                '=' if in_cluster => words.push(word),
                _ if first.is_whitespace() => {}
                _ => {
                    let belongs = |word: &str, char: char| match char {
                        ' ' => word.ends_with('\\'),
                        '=' => !in_cluster,
                        _ => !char.is_whitespace() && !";#\"".contains(char),
                    };
                    while let Some(char) = rest.next_if(|&char| belongs(&word, char)) {
                        word.push(char);
                    }
                    words.push(word);
                }
            }
        }
    }
    if words.is_empty() {
        Ok(all)
    } else {
        Err(format!("{}: missing `;` at the end of the statement", Place::new(file, start)))
    }
}
