//! Text layout for command output: colours, separators and line wrapping on a terminal, plain text otherwise.

mod table;

use std::io::{self, IsTerminal};

use clap::builder::styling::{AnsiColor, Style};
use rustix::termios::tcgetwinsize;
use unicode_width::UnicodeWidthStr;

use crate::cli::wrap::wrap_text;
pub(in crate::cli) use table::TableCell;

/// The (columns, rows) of a terminal that does not report its size.
pub(in crate::cli) const DEFAULT_TERMINAL_SIZE: (usize, usize) = (80, 24);
/// Width of a paragraph label.
const LABEL_WIDTH: usize = 10;
/// Paragraphs are never wrapped to a narrower width.
const MIN_PARAGRAPH_WIDTH: usize = 20;
/// A truncated table keeps its separator, its headings and its first row.
const MIN_TABLE_HEIGHT: usize = 3;
#[cfg(feature = "demo")]
const ELLIPSIS: &str = "...";

/// The capabilities of the output device.
#[derive(Debug, Clone, Copy, Default)]
pub(in crate::cli) struct TerminalCapabilities {
    /// The terminal size as (columns, rows), or `None` if the output is not a terminal.
    pub(in crate::cli) size: Option<(usize, usize)>,
    pub(in crate::cli) is_coloured: bool,
}

/// A text style.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(in crate::cli) enum TerminalTextStyle {
    #[default]
    Plain,
    Bad,
    Warning,
    Good,
    Faint,
    Strong,
}

impl TerminalCapabilities {
    /// Detects the capabilities of standard output.
    pub(in crate::cli) fn from_stdout() -> Self {
        let stdout = io::stdout();
        if !stdout.is_terminal() {
            return Self::default();
        }

        let size = match tcgetwinsize(&stdout) {
            Ok(size) if size.ws_col > 0 => (size.ws_col.into(), size.ws_row.into()),
            _ => DEFAULT_TERMINAL_SIZE,
        };

        let is_colour_disabled = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
        let is_dumb = std::env::var_os("TERM").is_some_and(|terminal| terminal == "dumb");
        Self {
            size: Some(size),
            is_coloured: !is_colour_disabled && !is_dumb,
        }
    }

    /// The number of characters per row, which is unlimited if the output is not a terminal.
    fn width(&self) -> usize {
        self.size.map_or(usize::MAX, |(columns, _)| columns)
    }

    pub(in crate::cli) fn paint(&self, tone: TerminalTextStyle, text: &str) -> String {
        if !self.is_coloured || text.is_empty() {
            return text.to_owned();
        }

        let style = match tone {
            TerminalTextStyle::Plain => return text.to_owned(),
            TerminalTextStyle::Bad => AnsiColor::Red.on_default().bold(),
            TerminalTextStyle::Warning => AnsiColor::Yellow.on_default().bold(),
            TerminalTextStyle::Good => AnsiColor::Green.on_default(),
            TerminalTextStyle::Faint => Style::new().dimmed(),
            TerminalTextStyle::Strong => Style::new().bold(),
        };
        format!("{style}{text}{style:#}")
    }

    /// Formats a title followed by a separator.
    pub(in crate::cli) fn format_title(&self, text: &str) -> String {
        let mut title = String::new();
        for line in wrap_text(text, self.width()) {
            title += &self.paint(TerminalTextStyle::Strong, &line);
            title.push('\n');
        }
        title + &self.section_divider()
    }

    /// Formats a paragraph without a label.
    pub(in crate::cli) fn format_prose(&self, text: &str) -> String {
        wrap_text(text, self.width()).join("\n") + "\n"
    }

    /// Returns the line that separates two sections.
    pub(in crate::cli) fn section_divider(&self) -> String {
        match self.size {
            Some((columns, _)) => self.paint(TerminalTextStyle::Faint, &"\u{2500}".repeat(columns)) + "\n",
            None => "\n".to_owned(),
        }
    }

    /// Formats a labelled paragraph with a hanging indent. A command in backticks is never wrapped, so it can be
    /// copied.
    pub(in crate::cli) fn format_paragraph(
        &self,
        tone: TerminalTextStyle,
        label: &str,
        text: &str,
    ) -> String {
        let max_width = self.width().saturating_sub(LABEL_WIDTH).max(MIN_PARAGRAPH_WIDTH);

        let mut page = self.paint(tone, &format!("{label:<LABEL_WIDTH$}"));
        for (number, line) in wrap_text(text, max_width).iter().enumerate() {
            if number > 0 {
                page += &" ".repeat(LABEL_WIDTH);
            }
            page += &self.highlight_commands(line);
            page.push('\n');
        }
        page
    }

    /// Highlights commands in backticks. The backticks are kept only if colours are disabled.
    fn highlight_commands(&self, line: &str) -> String {
        if !self.is_coloured {
            return line.to_owned();
        }

        let mut output = String::new();
        let mut is_command = false;
        for part in line.split('`') {
            let tone = if is_command {
                TerminalTextStyle::Strong
            } else {
                TerminalTextStyle::Plain
            };
            output += &self.paint(tone, part);
            is_command = !is_command;
        }
        output
    }

    /// Truncates a line, which may contain colour codes, to the width of the terminal.
    #[cfg(feature = "demo")]
    pub(in crate::cli) fn truncate_line(&self, line: &str) -> String {
        if visible_width(line) <= self.width() {
            return line.to_owned();
        }

        let ellipsis = &ELLIPSIS[..ELLIPSIS.len().min(self.width())];
        let mut free_width = self.width() - ellipsis.len();
        let mut output = String::new();
        let mut is_in_colour_code = false;
        for character in line.chars() {
            // All colour codes are kept, so that each colour ends on this line.
            if is_in_colour_code || character == '\x1b' {
                is_in_colour_code = character != 'm';
                output.push(character);
            } else if free_width > 0 {
                free_width -= 1;
                output.push(character);
            }
        }
        output + ellipsis
    }

    /// The number of rows that can be written without scrolling, or `None` if the output is not a terminal.
    pub(in crate::cli) fn usable_rows(&self) -> Option<usize> {
        self.size.map(|(_, rows)| rows.saturating_sub(1))
    }

    /// The number of rows that `text` occupies, including lines that the terminal wraps.
    pub(in crate::cli) fn text_height(&self, text: &str) -> usize {
        text.lines()
            .map(|line| visible_width(line).div_ceil(self.width()).max(1))
            .sum()
    }

    /// Puts a section above a `table`, within `max_rows` rows. `format_section` is called with the available height,
    /// which is at least half of the rows. The table is truncated to the remaining rows.
    pub(in crate::cli) fn fit_section_and_table(
        &self,
        format_section: impl FnOnce(usize) -> String,
        table: &str,
        max_rows: usize,
    ) -> String {
        let table_height = self.text_height(table);
        let reserved_rows = table_height.min(max_rows / 2);
        let section = format_section(max_rows - reserved_rows);

        let free_rows = max_rows.saturating_sub(self.text_height(&section));
        if table_height <= free_rows {
            return section + table;
        }

        // Leave one row for the count of omitted lines.
        let lines = self.leading_lines_that_fit(table, free_rows.saturating_sub(1).max(MIN_TABLE_HEIGHT));
        let omitted_lines = table.lines().count() - lines.len();
        section + &lines.join("\n") + "\n" + &self.format_omitted_count(omitted_lines)
    }

    /// Returns a line that counts the entries that did not fit, if there are any.
    pub(in crate::cli) fn format_omitted_count(&self, count: usize) -> String {
        if count == 0 {
            String::new()
        } else {
            self.paint(TerminalTextStyle::Faint, &format!("... and {count} more")) + "\n"
        }
    }

    /// The leading lines of `text` that fit into `max_rows` rows.
    fn leading_lines_that_fit<'t>(&self, text: &'t str, max_rows: usize) -> Vec<&'t str> {
        let mut rows = 0;
        let mut lines = Vec::new();
        for line in text.lines() {
            rows += self.text_height(line).max(1);
            if rows > max_rows {
                break;
            }
            lines.push(line);
        }
        lines
    }

    /// Returns output that redraws the terminal with as much of `page` as fits. Without a terminal, it appends `page`.
    pub(in crate::cli) fn format_redraw(&self, page: &str) -> String {
        let Some(rows) = self.usable_rows() else {
            return format!("{page}\n");
        };
        let lines = self.leading_lines_that_fit(page, rows);
        // Erase each line before writing it. Erasing after a full-width line would delete its last character.
        format!("\x1b[H\x1b[K{}\n\x1b[J", lines.join("\n\x1b[K"))
    }
}

/// The width of a line, not counting its colour codes.
fn visible_width(line: &str) -> usize {
    let mut width = line.width();
    for (code_start, _) in line.match_indices('\x1b') {
        // A colour code ends with `m`.
        if let Some(end_offset) = line[code_start..].find('m') {
            width = width.saturating_sub(end_offset + 1);
        }
    }
    width
}

#[cfg(test)]
mod tests {
    use super::*;

    const TERMINAL: TerminalCapabilities = TerminalCapabilities { size: Some((30, 4)), is_coloured: false };

    #[test]
    fn a_command_stays_on_one_line() {
        let text = "does it run? On eu: `systemctl status packetboat@eu`, then look again";
        assert_eq!(
            TERMINAL.format_paragraph(TerminalTextStyle::Bad, "CRITICAL", text),
            "CRITICAL  does it run? On eu:\n          `systemctl status packetboat@eu`,\n          then look again\n"
        );
        let plain =
            TerminalCapabilities::default().format_paragraph(TerminalTextStyle::Bad, "CRITICAL", text);
        assert_eq!(plain, format!("CRITICAL  {text}\n"));
    }

    #[test]
    fn colours_replace_backticks_on_a_terminal() {
        let screen = TerminalCapabilities { is_coloured: true, ..TerminalCapabilities::default() };
        assert_eq!(screen.highlight_commands("run `df -h` now"), "run \x1b[1mdf -h\x1b[0m now");
    }

    #[test]
    fn a_watched_page_fits_the_terminal() {
        assert_eq!(TERMINAL.format_redraw("a\nb\nc\nd\n"), "\x1b[H\x1b[Ka\n\x1b[Kb\n\x1b[Kc\n\x1b[J");
    }
}
