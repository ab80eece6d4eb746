//! Translates the new names in carbon-c-relay statements.

use crate::expression::TranslatedRegex;

/// Translates `\1`, `\g{1}`, `\_1`, `\^1` and `\.1` as `router_rewrite_metric` interprets them. A backreference that
/// directly follows another inherits its modifiers and cannot have its own. An unknown group expands to nothing.
pub(super) fn translate_replacement(text: &str, expression: &TranslatedRegex) -> String {
    let mut template = String::new();
    let mut open_reference: Option<Backreference> = None;

    // The added line break ends a backreference at the end of the text.
    for char in text.chars().chain(['\n']) {
        if let Some(reference) = &mut open_reference {
            if reference.try_consume(char) {
                continue;
            }
            reference.write_to(&mut template, expression);

            // Another backreference follows, and inherits the modifiers.
            if char == '\\' {
                if reference.group.is_some() {
                    reference.group = Some(0);
                }
                continue;
            }

            let is_closing_brace = char == '}' && reference.has_g_prefix;
            open_reference = None;
            if is_closing_brace {
                continue;
            }
        }

        match char {
            '\\' => open_reference = Some(Backreference::default()),
            '$' => template += "$$",
            '\n' => {}
            _ => template.push(char),
        }
    }
    template
}

/// A partly parsed backreference. The modifiers are in topology syntax, and empty if they are not set.
#[derive(Default)]
struct Backreference {
    case_modifier: &'static str,
    dots_modifier: &'static str,
    /// The group number. `None` until the first digit.
    group: Option<usize>,
    has_g_prefix: bool,
}

impl Backreference {
    /// Consumes `char` if it continues the backreference.
    fn try_consume(&mut self, char: char) -> bool {
        let group = self.group.unwrap_or(0);
        if let Some(digit) = char.to_digit(10) {
            self.group = Some(group.saturating_mul(10).saturating_add(digit as usize));
            return true;
        }

        let is_empty = self.group.is_none() && self.case_modifier.is_empty() && self.dots_modifier.is_empty();
        match char {
            '_' if is_empty => self.case_modifier = ":lower",
            '^' if is_empty => self.case_modifier = ":upper",
            '.' if self.group.is_none() => self.dots_modifier = ":nodots",
            'g' if group == 0 => self.has_g_prefix = true,
            '{' if group == 0 && self.has_g_prefix => {}
            _ => return false,
        }
        true
    }

    /// Appends the backreference in topology syntax, if `expression` has its group.
    fn write_to(&self, template: &mut String, expression: &TranslatedRegex) {
        let group = self.group.unwrap_or(0);
        if group > 0 && expression.group_index(&group.to_string()).is_some() {
            *template += &format!("${{{group}{}{}}}", self.case_modifier, self.dots_modifier);
        }
    }
}
