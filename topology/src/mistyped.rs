//! Recognizes text that parses, but cannot mean what its author intended. The topology and the command line share these
//! rules.

use std::time::Duration;

use crate::text::{has_stray_invisible_char, is_invisible};
use crate::variables::has_variable;

/// Word processors and chat programs replace straight quotes with these.
const CURLY_QUOTES: [char; 8] = ['“', '”', '‘', '’', '„', '‚', '«', '»'];
/// They replace hyphens with these.
const DASHES: [char; 2] = ['–', '—'];
/// A text that begins with one of these is quoted, a placeholder, or another program's regular expression.
const OPENING_SYNTAX_CHARS: [char; 6] = ['"', '\'', '`', '<', '%', '/'];
/// These characters show that a prefix was meant as a pattern, a list or a quoted string.
const PREFIX_SYNTAX_CHARS: [char; 11] = ['*', '?', '^', '\\', '|', '{', '}', '[', ',', '"', '\''];

/// What is wrong with a text, and how to correct it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("it {problem}; {fix}")]
pub struct TypingMistake {
    /// Completes a sentence whose subject is the text.
    pub problem: &'static str,
    /// The remedy.
    pub fix: String,
}

fn mistake(problem: &'static str, fix: impl Into<String>) -> Result<(), TypingMistake> {
    Err(TypingMistake { problem, fix: fix.into() })
}

/// Rejects the characters that get into any text when it is pasted.
pub(crate) fn check_pasted_text(text: &str) -> Result<(), TypingMistake> {
    if text.starts_with(CURLY_QUOTES) && text.ends_with(CURLY_QUOTES) {
        return mistake(
            "is in curly quotes, which would be part of the value",
            "use straight quotes, or none",
        );
    }
    if has_stray_invisible_char(text) {
        return mistake("contains an invisible character", "type it again");
    }
    Ok(())
}

/// Checks a metric name, or a part of one.
pub fn check_name(text: &str) -> Result<(), TypingMistake> {
    check_pasted_text(text)?;
    if text.contains(CURLY_QUOTES) {
        return mistake("contains a curly quote", "use straight quotes, or none");
    }
    if text.contains(DASHES) {
        return mistake("contains a typographic dash", "use `-`");
    }
    if has_variable(text) {
        return mistake("contains a variable, which is not expanded", "write the value itself");
    }
    // JMX names contain commas between their `key=value` pairs.
    if text.contains(".;") || (text.contains(',') && !text.contains(['=', '{'])) {
        return mistake("is a list in one string", "give each item separately");
    }
    if text.starts_with('!') {
        return mistake(
            "begins with `!`, which does not negate",
            "exclude names with the `unless` of a rule",
        );
    }
    if text.starts_with(OPENING_SYNTAX_CHARS) {
        return mistake("begins with a character that would be part of the name", "remove it");
    }
    Ok(())
}

/// Checks a glob pattern, which must match a whole name.
pub fn check_glob(text: &str) -> Result<(), TypingMistake> {
    if let Err(TypingMistake { problem, fix }) = check_name(text) {
        return mistake(problem, format!("{fix}, or use a `regex` pattern"));
    }
    if text.ends_with('.') {
        return mistake("matches only names that end with a dot", format!("write `{text}**`"));
    }
    Ok(())
}

/// Checks the new name of a metric, in which `$1` is not a variable.
pub(crate) fn check_new_name(text: &str) -> Result<(), TypingMistake> {
    if text.contains("{{") || text.contains("%{") {
        return mistake("contains a variable, which is not expanded", "write the value itself");
    }
    Ok(())
}

/// Checks a metric name prefix, which is compared byte by byte.
pub(crate) fn check_prefix(text: &str) -> Result<(), TypingMistake> {
    if has_variable(text) {
        return check_name(text);
    }
    if text == "None" {
        return mistake("is what a template prints for an undefined variable", "list the prefixes");
    }
    if is_literal_prefix(text) {
        return Ok(());
    }

    let prefixes = literal_prefixes(text);
    let fix = if prefixes.iter().all(|prefix| is_literal_prefix(prefix)) {
        format!("write [{}]", prefixes.join(", "))
    } else {
        "list each prefix as plain text, such as [dmz.web., lab.]".to_owned()
    };
    mistake("would match no metric, because a prefix is compared literally", fix)
}

fn is_literal_prefix(text: &str) -> bool {
    let has_syntax = text.contains(PREFIX_SYNTAX_CHARS) || text.contains(".+") || text.ends_with('$');
    !text.is_empty() && !has_syntax && !text.contains(char::is_whitespace) && check_name(text).is_ok()
}

/// The prefixes that a regular expression, a glob, a list or a pasted `text` probably stands for.
fn literal_prefixes(text: &str) -> Vec<String> {
    let is_noise = |char| is_invisible(char) || CURLY_QUOTES.contains(&char) || "\"'`^$".contains(char);
    let text = text.replace(is_noise, "").replace(DASHES, "-");

    // `{a,b}.` and `(a|b)\.` have text around their alternatives.
    let (before, rest) = text.split_once(['{', '(']).unwrap_or(("", &text));
    let (alternatives, after) = rest.split_once(['}', ')']).unwrap_or((rest, ""));

    let mut prefixes = Vec::new();
    for alternative in alternatives
        .split([',', ';', '|', ' '])
        .filter(|item| !item.is_empty())
    {
        let prefix = format!("{before}{alternative}{after}");
        let prefix = prefix.trim_end_matches(['*', '+']).replace("\\.", ".");
        prefixes.push(prefix.replace("..", "."));
    }
    if prefixes.is_empty() {
        prefixes.push(String::new());
    }
    prefixes
}

/// Rejects the unit `M`. It means months, but is often typed for minutes.
pub fn check_duration_unit(text: &str) -> Result<(), TypingMistake> {
    let mut units = text.split(|char: char| !char.is_alphabetic());
    if units.any(|unit| unit == "M") {
        return mistake("is ambiguous, because `M` can mean minutes or months", "write `m` or `months`");
    }
    Ok(())
}

/// Parses a duration on the command line.
pub fn parse_duration(text: &str) -> Result<Duration, Box<dyn std::error::Error + Send + Sync>> {
    check_duration_unit(text)?;
    Ok(humantime::parse_duration(text)?)
}

/// Parses how long ago something was. Graphite writes that with a minus sign.
pub fn parse_age(text: &str) -> Result<Duration, Box<dyn std::error::Error + Send + Sync>> {
    parse_duration(text.strip_prefix('-').unwrap_or(text))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Topology;

    #[test]
    fn a_mistyped_prefix_is_given_in_its_literal_form() {
        for (text, fix) in [
            (r"^dmz\.", "write [dmz.]"),
            (r"^(dmz|lab)\..*", "write [dmz., lab.]"),
            ("{dmz,lab}.", "write [dmz., lab.]"),
            ("eu.{dmz,lab}.**", "write [eu.dmz., eu.lab.]"),
            ("a.,b.", "write [a., b.]"),
            ("a. b.", "write [a., b.]"),
            ("a.;b.", "write [a., b.]"),
            ("“dmz.”", "write [dmz.]"),
            ("`dmz.`", "write [dmz.]"),
            ("web–", "write [web-]"),
            ("None", "list the prefixes"),
            ("<site>.", "list each prefix as plain text, such as [dmz.web., lab.]"),
            ("\u{200b}dmz.", "write [dmz.]"),
            ("${SITE}.", "write the value itself"),
            ("dmz[12].", "list each prefix as plain text, such as [dmz.web., lab.]"),
            ("*", "list each prefix as plain text, such as [dmz.web., lab.]"),
        ] {
            assert_eq!(check_prefix(text).unwrap_err().fix, fix, "{text}");
        }
        for text in
            ["dmz.", "collectd.dmz-", "node_", "http%2Eserver", "MSSQL$PROD.", "zürich.", "disk(sda)."]
        {
            assert_eq!(check_prefix(text), Ok(()), "{text}");
        }
    }

    #[test]
    fn a_topology_that_a_release_ran_is_invalid_but_still_starts() {
        for setting in [
            r"prefixes: ['^dmz\.']",
            "users: { web: { passcode_hash_file: /p, send: /queue/graphite, prefixes: 'a.,b.' } }",
            "region: “us”",
            "rules: [{ drop: “a.**” }]",
            "rules: [{ drop: 'a.**,b.**' }]",
            "rules: [{ keep: 'a.b,c.d' }]",
            "rules: [{ keep: dmz. }]",
            "rules: [{ keep: '!a.**' }]",
            "rules: [{ keep: /dmz/ }]",
            "rules: [{ rename: 'a.**', to: '{{site}}.$1' }]",
            "rules: [{ drop: $SITE.** }]",
            "rules: [{ drop: \"a\\u200b.**\" }]",
            "rules: [{ rename: 'a.**', to: “b.$1” }]",
            "forward: { name: g, to: 'graphite://g', max_age: 30M }",
            "forward: { name: g, to: 'graphite://g', hold: { for: 30M } }",
        ] {
            let text = format!("mesh: m\nagents: {{ a: {{ {setting} }} }}");
            assert!(Topology::parse(&text).is_err(), "{setting}");
        }
    }

    #[test]
    fn months_must_be_spelled_out() {
        assert!(parse_duration("30M").is_err() && parse_duration("1h 30 M").is_err());
        assert_eq!(parse_duration("30m").unwrap(), Duration::from_secs(1800));
        assert!(parse_duration("2months").is_ok());
        assert!(parse_age("-30M").is_err() && parse_age("-2h").is_ok());
    }
}
