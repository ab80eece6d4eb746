//! Reads the metric names to verify. A misread name takes the default route in both the relay and the topology, and
//! the two then agree. Input in an unknown format is therefore an error.

use std::collections::HashSet;

use topology::names::escape_for_message;

const SUPPORTED_FORMATS_HINT: &str =
    "provide one name, metric line or .wsp path per line, or a JSON array of names";
const WHISPER_EXTENSIONS: [&str; 2] = [".wsp", ".wsp.gz"];

/// Returns the names in `text`, in order. The result is never empty.
pub(super) fn parse_name_list(text: &str) -> Result<Vec<String>, String> {
    if text.contains(|char: char| char.is_control() && !char.is_whitespace()) {
        return Err(
            "the list of names is not plain text; decompress it, remove colour codes, or save it as UTF-8"
                .to_owned(),
        );
    }

    let is_json = text.trim_start().starts_with(['[', '{']);
    let entries = if is_json {
        parse_json_entries(text)?
    } else {
        parse_line_entries(text)?
    };
    let files: Vec<_> = entries
        .iter()
        .filter_map(|entry| strip_whisper_extension(entry))
        .collect();
    let root = shared_whisper_root(&files);

    // Without `-name`, `find` also lists the directories.
    let directories: HashSet<&str> = files
        .iter()
        .flat_map(|file| file.match_indices('/').map(|(end, _)| &file[..end]))
        .collect();
    let mut names = Vec::new();
    for entry in &entries {
        if !directories.contains(entry.trim_end_matches('/')) {
            names.push(entry_to_metric_name(entry, root)?);
        }
    }
    if names.is_empty() {
        return Err(format!("no metric names to verify; {SUPPORTED_FORMATS_HINT}"));
    }

    // A real database has a few odd names, but a list in another format consists of them.
    let odd_names: Vec<_> = names.iter().filter(|name| is_implausible_name(name)).collect();
    let count = odd_names.len();
    let total = names.len();
    if count * 2 >= total {
        let example = escape_for_message(odd_names[0]);
        return Err(format!(
            "{count} of {total} entries do not look like metric names, such as `{example}`; {SUPPORTED_FORMATS_HINT}"
        ));
    }
    Ok(names)
}

/// Returns the names in `text` that are followed by a value.
pub(super) fn names_in_metric_lines(text: &str) -> HashSet<String> {
    text.split(['\n', '\r'])
        .map(str::trim)
        .filter(|line| line.contains(char::is_whitespace))
        .filter_map(extract_name_from_line)
        .collect()
}

/// Reads one or more arrays of strings, such as the `/metrics/index.json` of each Graphite server.
fn parse_json_entries(text: &str) -> Result<Vec<String>, String> {
    let mut names = Vec::new();
    for array in serde_json::Deserializer::from_str(text).into_iter::<Vec<String>>() {
        names.extend(
            array.map_err(|cause| {
                format!("cannot read the names as JSON: {cause}; {SUPPORTED_FORMATS_HINT}")
            })?,
        );
    }
    Ok(names)
}

fn parse_line_entries(text: &str) -> Result<Vec<String>, String> {
    let lines = text.lines().flat_map(|line| line.split('\r')).map(str::trim);

    let mut entries = Vec::new();
    for (line, number) in lines.zip(1_usize..) {
        let is_comment = line == "#" || line.starts_with("# ");
        if line.is_empty() || is_comment {
            continue;
        }

        let Some(entry) = extract_name_from_line(line) else {
            return Err(format!(
                "line {number} of the names is not understood: `{}`; {SUPPORTED_FORMATS_HINT}",
                escape_for_message(line)
            ));
        };
        entries.push(entry);
    }
    Ok(entries)
}

/// Reads a JSON string, a single word, or the name in a metric line.
fn extract_name_from_line(line: &str) -> Option<String> {
    if line.starts_with('"') {
        return serde_json::from_str(line.trim_end_matches(',')).ok();
    }

    // `packetboat tap` prints the sender and the input before the metric line.
    let metric_line = match line.splitn(3, '\t').nth(2) {
        Some(last_column) if last_column.contains(' ') => last_column,
        _ => line,
    };

    let mut words = metric_line.split_whitespace();
    let name = words.next()?;
    let has_numeric_fields = words.take(2).all(|word| word == "N" || word.parse::<f64>().is_ok());
    if name.starts_with("[\"") || !has_numeric_fields {
        return None;
    }
    Some(name.to_owned())
}

fn strip_whisper_extension(entry: &str) -> Option<&str> {
    WHISPER_EXTENSIONS
        .iter()
        .find_map(|extension| entry.strip_suffix(extension))
}

/// Returns the start of `path` up to and including its first `whisper/` directory.
fn whisper_root(path: &str) -> Option<&str> {
    let (start, directory) = path
        .match_indices("whisper/")
        .find(|(start, _)| *start == 0 || path[..*start].ends_with('/'))?;
    Some(&path[..start + directory.len()])
}

/// Returns the `whisper/` directory that contains all `files`. Otherwise `whisper` in a relative path is a name
/// segment.
fn shared_whisper_root<'f>(files: &[&'f str]) -> Option<&'f str> {
    whisper_root(files.first()?).filter(|root| files.iter().all(|file| file.starts_with(root)))
}

fn entry_to_metric_name(entry: &str, shared_root: Option<&str>) -> Result<String, String> {
    let error = |problem: &str| format!("`{}` {problem}", escape_for_message(entry));

    let mut name = entry.to_owned();
    if let Some(path) = strip_whisper_extension(entry) {
        let is_outside = path.starts_with(['/', '~']) || path.starts_with("../") || path.contains(":/");
        let root = if is_outside {
            whisper_root(path).ok_or_else(|| {
                error(
                    "does not show where the metric name starts; run `find . -name '*.wsp'` in Graphite's \
                     data directory",
                )
            })?
        } else {
            shared_root.unwrap_or("")
        };

        let segments: Vec<_> = path[root.len()..]
            .split(['/', '.'])
            .filter(|segment| !segment.is_empty())
            .collect();
        name = segments.join(".");
    }

    // Carbon stores a tagged series below two directories that are named after its hash.
    if let ["_tagged", _, _, series] = name.splitn(4, '.').collect::<Vec<_>>()[..] {
        if !series.contains(';') {
            return Err(error(
                "is only the hash of a tagged series; remove the `_tagged` entries, and get those names \
                 from Graphite's /tags/findSeries",
            ));
        }
        name = series.replace("_DOT_", ".");
    }

    if name.is_empty() || name.contains(|char: char| char.is_whitespace() || char.is_control()) {
        return Err(error(
            "is empty or contains whitespace, so a relay cannot receive it; remove it from the names",
        ));
    }
    Ok(name)
}

/// Whether `name` looks like markup, CSV, StatsD, a query, a file path, a number or a JSON `null`.
fn is_implausible_name(name: &str) -> bool {
    let path = name.split(';').next().unwrap_or_default();
    let has_foreign_syntax = path.contains(['"', '\'', '`', '<', '{', '[', '*', ',', '|', '\\']);
    let is_file_path = path
        .split_once('/')
        .is_some_and(|(first, _)| !first.trim_start_matches('.').contains('.'));
    let has_letters = path.contains(char::is_alphabetic);

    has_foreign_syntax || is_file_path || !has_letters || path == "null"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_format_gives_the_same_names() {
        for text in [
            "# names\r\nweb.a\r\n\r\n db.b;dc=e.u",
            "web.a 1 1789012345\rdb.b;dc=e.u\t-1e3\r",
            r#"["web.a", "_tagged.1a2.b3c.db_DOT_b;dc=e_DOT_u"]"#,
            "[\n  \"web.a\"\n]\n[\"db.b;dc\\u003de.u\"]",
            "\"web.a\",\n\"db.b;dc=e.u\"\n",
            ".\n./web\n./web/a.wsp\n./_tagged/1a2/b3c/db_DOT_b;dc=e_DOT_u.wsp",
            "/var/lib/graphite/whisper/web/a.wsp\n/opt/whisper/_tagged/1a2/b3c/db_DOT_b;dc=e_DOT_u.wsp",
            "h1\tudp\tweb.a 1 2\nh2\tpost\tdb.b;dc=e.u 1 2",
            "storage/whisper/web/a.wsp\ndb.b;dc=e.u",
            r#"["web/a.wsp", "db.b;dc=e.u"]"#,
        ] {
            assert_eq!(parse_name_list(text).unwrap(), ["web.a", "db.b;dc=e.u"], "{text}");
        }
    }

    #[test]
    fn unusual_names_are_kept() {
        assert_eq!(parse_name_list("./app/whisper/a.wsp\n./b.wsp").unwrap(), ["app.whisper.a", "b"]);
        assert_eq!(parse_name_list("df./var\na[0]\n.b..c").unwrap(), ["df./var", "a[0]", ".b..c"]);
    }

    #[test]
    fn other_formats_are_errors() {
        for (texts, error) in [
            (&["", "[]", "# none"][..], "no metric names"),
            (&["a\0.\0b\0", "\u{1b}[0ma.b"], "not plain text"),
            (&["[\"a.b\", \"a", "{\"error\": 1}", "[{\"id\": \"a\"}]", "['a.b']"], "as JSON"),
            (&["a.b a.c", "5 a.b", "- a.b", "404 Not Found", "\"a.b\",\"a.c\""], "line 1"),
            (
                &["<html>", "a.b,1,2", "'a.b'", "a.*", "a/b", "./a/b.rrd", "null", "a:1|c", "7"],
                "do not look like",
            ),
            (&["/data/web/a.wsp", "../web/a.wsp"], "where the metric name starts"),
            (&["_tagged/1a2/b3c/1a2b3c.wsp"], "only the hash"),
            (&["\"a b\""], "whitespace"),
        ] {
            for text in texts {
                assert!(parse_name_list(text).unwrap_err().contains(error), "{text}");
            }
        }
    }
}
