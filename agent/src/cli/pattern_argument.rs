//! Parses a metric name pattern on the command line. Users paste these from Graphite, so they may also have the
//! wildcards that a topology rejects: `{a,b}`, `[0-9]` and `?`.

use anyhow::{Context as _, Result, ensure};
use topology::mistyped::check_glob;
use topology::model::NamePattern;

const GRAPHITE_WILDCARD_CHARS: [char; 5] = ['{', '}', '[', ']', '?'];

pub(super) fn parse_pattern_argument(text: &str) -> Result<NamePattern> {
    let is_regex = text.starts_with("regex ") || text.starts_with("regex+tags ");
    if is_regex {
        return Ok(NamePattern::parse(text)?);
    }

    // Apart from Graphite's wildcards, the text must be a valid glob.
    let glob = NamePattern::parse(&text.replace(GRAPHITE_WILDCARD_CHARS, "_"))?;
    if !text.contains(GRAPHITE_WILDCARD_CHARS) {
        check_glob(text)?;
        return Ok(glob);
    }
    check_glob(&text.replace(',', "_"))?;
    Ok(NamePattern::parse(&format!("regex ^{}$", translate_to_regex(text)?))?)
}

fn translate_to_regex(glob: &str) -> Result<String> {
    let mut regex = String::new();
    let mut open_braces = 0_usize;
    let mut chars = glob.chars();
    while let Some(char) = chars.next() {
        match char {
            '*' if chars.as_str().starts_with('*') => {
                chars.next();
                regex += ".*";
            }
            '*' => regex += "[^.]*",
            '?' => regex += "[^.]",
            '{' => {
                open_braces += 1;
                regex += "(?:";
            }
            ',' if open_braces > 0 => regex.push('|'),
            '}' => {
                open_braces = open_braces.checked_sub(1).context("has a `}` without a `{`")?;
                regex.push(')');
            }
            '[' => {
                let (class, rest) = chars.as_str().split_once(']').context("has a `[` without a `]`")?;
                regex += &translate_class(class)?;
                chars = rest.chars();
            }
            _ => regex += &regex_syntax::escape(&char.to_string()),
        }
    }

    ensure!(open_braces == 0, "has a `{{` without a `}}`");
    Ok(regex)
}

/// Translates the text between brackets. A leading `!` negates it, and `-` forms a range. It never matches a dot.
fn translate_class(class: &str) -> Result<String> {
    let (negation, members) = match class.strip_prefix('!') {
        Some(members) => ("^", members),
        None => ("", class),
    };
    ensure!(!members.is_empty(), "has no characters between `[` and `]`");

    let members = regex_syntax::escape(members).replace(r"\-", "-");
    Ok(format!("[[{negation}{members}]&&[^.]]"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn graphite_wildcards_match_as_in_graphite() {
        for (pattern, matching, others) in [
            (
                "{web,db}.*.load",
                "web.a.load db.b.load;dc=eu",
                "web.a.b.load xweb.a.load web.a.loads web,db.a.load",
            ),
            ("a.{b*,c{1,2}}.**", "a.bb.x.y a.c2.x", "a.c3.x a.c.x"),
            ("a{,s}.b+c", "a.b+c as.b+c", "a.bbc aXb+c"),
            ("web[0-9a].x?", "web1.xy weba.x1", "webb.xy web1.x web1.x."),
            ("web[1,2].disk[[]0]", "web2.disk[0]", "web3.disk[0] web1.disk0"),
            ("web[+-9]1", "web-1", "web.1"),
            ("web[!12]x", "web3x", "web1x web.x"),
            ("k=a,b.?", "k=a,b.c", "k=a.c b.c"),
        ] {
            let parsed = parse_pattern_argument(pattern).unwrap();
            assert!(matching.split(' ').all(|name| parsed.matches(name)), "{pattern}");
            assert!(!others.split(' ').any(|name| parsed.matches(name)), "{pattern}");
        }
    }

    #[test]
    fn a_pattern_that_cannot_match_is_rejected_with_its_reason() {
        for (pattern, reason) in [
            ("{a,b", "without a `}`"),
            ("a}", "without a `{`"),
            ("a[!]", "no characters"),
            ("a[1", "without a `]`"),
            ("{a, b}.c", "whitespace"),
            ("{a,b}.", "end with a dot"),
            ("^a[0-9]", "regular expression"),
            ("a.${HOST}", "variable"),
        ] {
            let error = parse_pattern_argument(pattern).unwrap_err().to_string();
            assert!(error.contains(reason), "{pattern}: {error}");
        }
    }
}
