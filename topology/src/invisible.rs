//! Detects topology errors caused by invisible characters. Text copied from a web page often contains no-break spaces.
//! YAML treats them as letters and fails several lines later.

use crate::diagnostic::TopologyDiagnostic;
use crate::text::is_invisible;

/// Maximum number of lines to report.
const MAX_REPORTED_LINES: usize = 20;

/// Returns the `errors` of `text`. If removing invisible characters changes the errors, instead reports the lines that
/// contain those characters, followed by the remaining errors.
pub(crate) fn diagnose_invisible_chars(
    text: &str,
    errors: Vec<TopologyDiagnostic>,
    find_errors: impl Fn(&str) -> Vec<TopologyDiagnostic>,
) -> Vec<TopologyDiagnostic> {
    let character_errors: Vec<TopologyDiagnostic> = (1..)
        .zip(text.lines())
        .filter_map(|(line_number, line)| invisible_char_error(line_number, line))
        .take(MAX_REPORTED_LINES)
        .collect();
    if character_errors.is_empty() {
        return errors;
    }

    let remaining_errors = find_errors(&replace_invisible_chars(text));
    if remaining_errors == errors {
        return errors;
    }
    [character_errors, remaining_errors].concat()
}

/// Replaces special spaces with regular ones, and removes other invisible characters.
fn replace_invisible_chars(text: &str) -> String {
    let mut clean_text = String::new();
    for char in text.chars() {
        if !is_unexpected_invisible(char) {
            clean_text.push(char);
        } else if char.is_whitespace() {
            clean_text.push(' ');
        }
    }
    clean_text
}

fn is_unexpected_invisible(char: char) -> bool {
    is_invisible(char) && !matches!(char, '\t' | '\r' | '\n')
}

/// Reports the first invisible character of a line, ignoring comments.
fn invisible_char_error(line_number: usize, line: &str) -> Option<TopologyDiagnostic> {
    let chars_before_comment = line.chars().take_while(|char| *char != '#');
    let (column, char) = (1..)
        .zip(chars_before_comment)
        .find(|(_, char)| is_unexpected_invisible(*char))?;

    let (description, fix) = match char {
        '\u{a0}' | '\u{202f}' => ("a no-break space", "replace each with a regular space"),
        _ if char.is_whitespace() => ("a special space", "replace each with a regular space"),
        _ => ("an invisible character", "remove it"),
    };
    let message = format!("column {column} contains {description}, U+{:04X}", u32::from(char));
    Some(TopologyDiagnostic {
        line: Some(line_number),
        ..TopologyDiagnostic::for_file(message, fix)
    })
}

#[cfg(test)]
mod tests {
    use crate::tests::assert_errors;

    #[test]
    fn an_invisible_character_is_named_with_its_line() {
        let expected =
            "line 4: column 3 contains a no-break space, U+00A0; replace each with a regular space";
        assert_errors("mesh: m\nagents:\n  a:\n  \u{a0}\u{a0}serve: true\n    open: false\n", expected);

        let expected =
            "line 1: column 6 contains a no-break space, U+00A0; replace each with a regular space";
        assert_errors("mesh:\u{a0}m\n\nagents: { a: {} }", expected);

        let expected = "line 2: column 1 contains an invisible character, U+200B; remove it";
        assert_errors("mesh: m\n\u{200b}agents: { a: {} }", expected);
    }

    #[test]
    fn a_harmless_invisible_character_hides_no_other_error() {
        let text = "mesh: m # a\u{a0}note\nx-note: a\u{a0}b\nagents: { a: { serve: 1 } }";
        assert_errors(
            text,
            "line 3: agents.a.serve: is the number 1, but must be a boolean; use true or false",
        );
    }
}
