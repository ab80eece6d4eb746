//! Detects topology errors caused by invisible characters. Text copied from a web page often contains no-break spaces.
//! YAML treats them as letters and fails several lines later.

use crate::fault::Fault;
use crate::text::is_invisible;

/// Maximum number of lines to report.
const LINES_MAX: usize = 20;

/// Returns the `faults` of `text`. If removing invisible characters changes the errors, instead reports the lines that
/// contain those characters, followed by the remaining errors.
pub(crate) fn blame(text: &str, faults: Vec<Fault>, faults_of: impl Fn(&str) -> Vec<Fault>) -> Vec<Fault> {
    let found: Vec<Fault> = (1..).zip(text.lines()).filter_map(fault).take(LINES_MAX).collect();
    if found.is_empty() {
        return faults;
    }
    let meant = |char| if is_odd(char) { char.is_whitespace().then_some(' ') } else { Some(char) };
    let remaining = faults_of(&text.chars().filter_map(meant).collect::<String>());
    if remaining == faults { faults } else { [found, remaining].concat() }
}

fn is_odd(char: char) -> bool {
    is_invisible(char) && !matches!(char, '\t' | '\r' | '\n')
}

fn fault((number, line): (usize, &str)) -> Option<Fault> {
    let (column, char) =
        (1..).zip(line.chars().take_while(|char| *char != '#')).find(|(_, it)| is_odd(*it))?;
    let (what, fix) = match char {
        '\u{a0}' | '\u{202f}' => ("a no-break space", "replace each with a regular space"),
        _ if char.is_whitespace() => ("a special space", "replace each with a regular space"),
        _ => ("an invisible character", "remove it"),
    };
    let message = format!("column {column} contains {what}, U+{:04X}", u32::from(char));
    Some(Fault { line: Some(number), ..Fault::of_file(message, fix) })
}

#[cfg(test)]
mod tests {
    use crate::tests::check;

    #[test]
    fn an_invisible_character_is_named_with_its_line() {
        let expected =
            "line 4: column 3 contains a no-break space, U+00A0; replace each with a regular space";
        check("mesh: m\nagents:\n  a:\n  \u{a0}\u{a0}serve: true\n    open: false\n", expected);
        let expected =
            "line 1: column 6 contains a no-break space, U+00A0; replace each with a regular space";
        check("mesh:\u{a0}m\n\nagents: { a: {} }", expected);
        let expected = "line 2: column 1 contains an invisible character, U+200B; remove it";
        check("mesh: m\n\u{200b}agents: { a: {} }", expected);
    }

    #[test]
    fn a_harmless_one_hides_no_other_error() {
        let text = "mesh: m # a\u{a0}note\nx-note: a\u{a0}b\nagents: { a: { serve: 1 } }";
        check(text, "line 3: agents.a.serve: is the number 1, but must be a boolean; use true or false");
    }
}
