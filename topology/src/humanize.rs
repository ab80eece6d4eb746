//! Human-readable formatting of numbers, sizes and shell commands.

use std::borrow::Cow;
use std::fmt;
use std::path::Path;

use crate::text::pluralize;

/// Formats a number with thousands separators.
pub fn format_thousands(number: u64) -> String {
    let digits = number.to_string();
    let mut text = String::new();

    for (index, digit) in digits.chars().enumerate() {
        let remaining_digits = digits.len() - index;
        if index > 0 && remaining_digits.is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

/// Formats a count with thousands separators and its noun: `1 batch` or `1,200 batches`.
pub fn format_count(count: u64, singular: &str, plural: &str) -> String {
    format!("{} {}", format_thousands(count), pluralize(count, singular, plural))
}

/// An argument in a command meant for copy and paste. It is quoted if a shell would expand or split it.
#[derive(Debug, Clone)]
pub struct ShellWord<'a>(Cow<'a, str>);

impl<'a> ShellWord<'a> {
    /// Wraps any text.
    pub fn new(word: &'a str) -> Self {
        Self(word.into())
    }

    /// Wraps a path.
    pub fn from_path(path: &'a Path) -> Self {
        Self(path.to_string_lossy())
    }

    /// Wraps the path of a program, for the start of a command. There a shell would read `a=b/c` as an assignment, and
    /// `%a/b` as a job.
    pub fn from_program(path: &'a Path) -> Self {
        let text = path.to_string_lossy();
        if path.is_relative() && text.contains(['=', '%']) {
            return Self(format!("./{text}").into());
        }
        Self(text)
    }
}

impl fmt::Display for ShellWord<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let is_plain = |char: char| char.is_alphanumeric() || "/._-+:,@=%".contains(char);
        if !self.0.is_empty() && self.0.chars().all(is_plain) {
            return f.write_str(&self.0);
        }

        // A quote cannot be escaped inside single quotes, so close them, escape it, and reopen them.
        write!(f, "'{}'", self.0.replace('\'', r"'\''"))
    }
}

/// Converts a name to one metric path segment: `subscribers:/queue/graphite` becomes `subscribers_queue_graphite`.
pub fn to_metric_path_segment(name: &str) -> String {
    let is_plain = |char: char| char.is_ascii_alphanumeric() || matches!(char, '-' | '_');
    let words = name.split(|char| !is_plain(char)).filter(|word| !word.is_empty());
    words.collect::<Vec<_>>().join("_")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn thousands_are_separated_by_commas() {
        let texts = [0, 12, 999, 1000, 12_345, 999_999, 1_000_000].map(format_thousands);
        assert_eq!(texts, ["0", "12", "999", "1,000", "12,345", "999,999", "1,000,000"]);
    }

    #[test]
    fn only_a_count_of_one_is_singular() {
        let texts = [0, 1, 1001].map(|count| format_count(count, "batch", "batches"));
        assert_eq!(texts, ["0 batches", "1 batch", "1,001 batches"]);
    }

    #[test]
    fn a_program_does_not_look_like_an_assignment_or_a_job() {
        let words = ["a/run", "a=b/run", "%a/run", "/a=b/run"]
            .map(|path| ShellWord::from_program(Path::new(path)).to_string());
        assert_eq!(words, ["a/run", "./a=b/run", "./%a/run", "/a=b/run"]);
    }

    #[test]
    fn a_shell_reads_each_word_as_it_is() {
        assert_eq!(ShellWord::new("/var/lib/us-east_1").to_string(), "/var/lib/us-east_1");

        for word in ["/srv/my spool", "it's", "$HOME;*", "~", "a\\b\"", ""] {
            let script = format!("set -- {}; printf '%s:%s' $# \"$1\"", ShellWord::new(word));
            let output = std::process::Command::new("sh")
                .args(["-c", &script])
                .output()
                .unwrap();
            assert_eq!(String::from_utf8(output.stdout).unwrap(), format!("1:{word}"));
        }
    }
}
