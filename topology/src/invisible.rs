//! Finds out whether invisible characters cause the faults of a topology. Text that was copied from a web page often has
//! no-break spaces. YAML takes them for letters, and stumbles some lines later.

use crate::fault::Fault;
use crate::text::is_invisible;

/// The most lines that are named.
const LINES_MAX: usize = 20;

/// Returns the `faults` of `text`. If they change once the invisible characters are gone, it returns the lines with such
/// characters instead, and the faults that remain.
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
        '\u{a0}' | '\u{202f}' => ("a no-break space", "replace each by a blank"),
        _ if char.is_whitespace() => ("a special space", "replace each by a blank"),
        _ => ("an invisible character", "remove it"),
    };
    let message = format!("column {column} holds {what}, U+{:04X}", u32::from(char));
    Some(Fault { line: Some(number), ..Fault::of_file(message, fix) })
}

#[cfg(test)]
mod tests {
    use crate::tests::check;

    #[test]
    fn an_invisible_character_is_named_with_its_line() {
        let expected = "line 4: column 3 holds a no-break space, U+00A0; replace each by a blank";
        check("mesh: m\nagents:\n  a:\n  \u{a0}\u{a0}serve: true\n    open: false\n", expected);
        let expected = "line 1: column 6 holds a no-break space, U+00A0; replace each by a blank";
        check("mesh:\u{a0}m\n\nagents: { a: {} }", expected);
        let expected = "line 2: column 1 holds an invisible character, U+200B; remove it";
        check("mesh: m\n\u{200b}agents: { a: {} }", expected);
    }

    #[test]
    fn a_harmless_one_hides_no_other_fault() {
        let text = "mesh: m # a\u{a0}note\nx-note: a\u{a0}b\nagents: { a: { serve: 1 } }";
        check(text, "line 3: agents.a.serve: is the number 1, and a flag is wanted; write true or false");
    }
}
