//! Text layout for command output: colours, separators and line wrapping on a terminal, plain text otherwise.

use std::fmt::Display;
use std::io::{self, IsTerminal};

use clap::builder::styling::{AnsiColor, Style};
use rustix::termios::tcgetwinsize;

use crate::cli::one_line::OneLine;

/// Width of a paragraph label.
const INDENT: usize = 10;

/// The capabilities of the output device.
#[derive(Debug, Clone, Copy, Default)]
pub(in crate::cli) struct Screen {
    /// The terminal size as (columns, rows), or `None` if the output is not a terminal.
    pub(in crate::cli) size: Option<(usize, usize)>,
    pub(in crate::cli) is_coloured: bool,
}

/// A text style.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(in crate::cli) enum Tone {
    #[default]
    Plain,
    Bad,
    Doubtful,
    Good,
    Faint,
    Strong,
}

/// A cell of a table.
#[derive(Debug, Clone, Default)]
pub(in crate::cli) struct Cell {
    text: String,
    tone: Tone,
    is_number: bool,
}

impl Screen {
    /// Detects the capabilities of standard output.
    pub(in crate::cli) fn of_stdout() -> Self {
        let stdout = io::stdout();
        if !stdout.is_terminal() {
            return Self::default();
        }
        let is_set = |name: &str| std::env::var_os(name).is_some_and(|value| !value.is_empty());
        let is_dumb = std::env::var_os("TERM").is_some_and(|terminal| terminal == "dumb");
        let size = tcgetwinsize(&stdout).map(|size| (size.ws_col.into(), size.ws_row.into()));
        let size = size.ok().filter(|(columns, _)| *columns > 0).unwrap_or((80, 24));
        Self { size: Some(size), is_coloured: !is_set("NO_COLOR") && !is_dumb }
    }

    pub(in crate::cli) fn paint(&self, tone: Tone, text: &str) -> String {
        let style = match tone {
            _ if !self.is_coloured || text.is_empty() => return text.to_owned(),
            Tone::Plain => return text.to_owned(),
            Tone::Bad => AnsiColor::Red.on_default().bold(),
            Tone::Doubtful => AnsiColor::Yellow.on_default().bold(),
            Tone::Good => AnsiColor::Green.on_default(),
            Tone::Faint => Style::new().dimmed(),
            Tone::Strong => Style::new().bold(),
        };
        format!("{style}{text}{style:#}")
    }

    /// Formats a title followed by a separator.
    pub(in crate::cli) fn title(&self, text: &str) -> String {
        let lines = wrapped(text, self.size.map_or(usize::MAX, |(columns, _)| columns));
        lines.iter().map(|line| self.paint(Tone::Strong, line) + "\n").chain([self.separator()]).collect()
    }

    /// Returns the line that separates two sections.
    pub(in crate::cli) fn separator(&self) -> String {
        match self.size {
            Some((columns, _)) => self.paint(Tone::Faint, &"\u{2500}".repeat(columns)) + "\n",
            None => "\n".to_owned(),
        }
    }

    /// Formats a labelled paragraph with a hanging indent. A command in backticks is never wrapped, so it can be
    /// copied.
    pub(in crate::cli) fn paragraph(&self, (tone, label): (Tone, &str), text: &str) -> String {
        let room = self.size.map_or(usize::MAX, |(columns, _)| columns.saturating_sub(INDENT).max(20));
        let mut page = self.paint(tone, &format!("{label:<INDENT$}"));
        for (number, line) in wrapped(text, room).iter().enumerate() {
            if number > 0 {
                page += &" ".repeat(INDENT);
            }
            page += &self.with_commands(line);
            page.push('\n');
        }
        page
    }

    /// Highlights commands in backticks. The backticks are kept only if colours are disabled.
    fn with_commands(&self, line: &str) -> String {
        if !self.is_coloured {
            return line.to_owned();
        }
        let parts = line.split('`').enumerate();
        parts.map(|(number, part)| self.paint([Tone::Plain, Tone::Strong][number % 2], part)).collect()
    }

    /// Formats a table, omitting empty columns. On a terminal, the last column is truncated to fit.
    pub(in crate::cli) fn table(&self, head: &[&str], rows: &[Vec<Cell>]) -> String {
        let column = |at: usize| rows.iter().filter_map(move |row| row.get(at));
        let title = |(at, text): (usize, &&str)| Cell {
            text: (*text).to_owned(),
            tone: Tone::Faint,
            is_number: column(at).any(|cell| cell.is_number),
        };
        let titles: Vec<Cell> = head.iter().enumerate().map(title).collect();
        let is_used = |at: &usize| column(*at).any(|cell| !cell.text.is_empty());
        let width = |at: usize| column(at).chain(titles.get(at)).map(Cell::width).max().unwrap_or(0);
        let used: Vec<(usize, usize)> = (0..head.len()).filter(is_used).map(|at| (at, width(at))).collect();
        let lines = std::iter::once(&titles).chain(rows).map(|row| self.row(row, &used));
        lines.map(|line| line.trim_end().to_owned() + "\n").collect()
    }

    /// Formats one row. `used` lists the visible columns and their widths.
    fn row(&self, row: &[Cell], used: &[(usize, usize)]) -> String {
        let (mut line, mut taken) = (String::new(), 0);
        for (place, &(at, width)) in used.iter().enumerate() {
            let empty = Cell::default();
            let cell = row.get(at).unwrap_or(&empty);
            let gap = " ".repeat(width - cell.width());
            if place + 1 == used.len() && !cell.is_number {
                let room = self.size.map_or(usize::MAX, |(columns, _)| columns.saturating_sub(taken));
                return line + &self.paint(cell.tone, &cut(&cell.text, room));
            }
            let text = self.paint(cell.tone, &cell.text);
            line += &if cell.is_number { gap + &text } else { text + &gap };
            line += "  ";
            taken += width + 2;
        }
        line
    }

    /// The number of rows that can be written without scrolling, or `None` if the output is not a terminal.
    pub(in crate::cli) fn usable_rows(&self) -> Option<usize> {
        self.size.map(|(_, rows)| rows.saturating_sub(1))
    }

    /// The number of rows that `text` occupies, including lines that the terminal wraps.
    pub(in crate::cli) fn height(&self, text: &str) -> usize {
        let columns = self.size.map_or(usize::MAX, |(columns, _)| columns);
        text.lines().map(|line| visible_width(line).div_ceil(columns).max(1)).sum()
    }

    /// Puts a section above a `table`, within `rows_max` rows. `above` formats the section for a given height, which is
    /// at least half of the rows. The table is truncated to the remaining rows.
    pub(in crate::cli) fn stack(
        &self,
        above: impl FnOnce(usize) -> String,
        table: &str,
        rows_max: usize,
    ) -> String {
        let above = above(rows_max - self.height(table).min(rows_max / 2));
        let free = rows_max.saturating_sub(self.height(&above));
        if self.height(table) <= free {
            return above + table;
        }
        // Keep the separator, the headings and the first row.
        let lines = self.first_lines(table, free.saturating_sub(1).max(3));
        above + &lines.join("\n") + "\n" + &self.omitted(table.lines().count() - lines.len())
    }

    /// Returns a line that counts the entries that did not fit, if there are any.
    pub(in crate::cli) fn omitted(&self, count: usize) -> String {
        if count == 0 {
            String::new()
        } else {
            self.paint(Tone::Faint, &format!("... and {count} more")) + "\n"
        }
    }

    /// The leading lines of `text` that fit into `rows_max` rows.
    fn first_lines<'t>(&self, text: &'t str, rows_max: usize) -> Vec<&'t str> {
        let mut rows = 0;
        let fits = |line: &&str| {
            rows += self.height(line).max(1);
            rows <= rows_max
        };
        text.lines().take_while(fits).collect()
    }

    /// Returns output that redraws the terminal with as much of `page` as fits. Without a terminal, it appends `page`.
    pub(in crate::cli) fn replace(&self, page: &str) -> String {
        let Some(rows) = self.usable_rows() else { return format!("{page}\n") };
        let lines = self.first_lines(page, rows);
        // Erase each line before writing it. Erasing after a full-width line would delete its last character.
        format!("\x1b[H\x1b[K{}\n\x1b[J", lines.join("\n\x1b[K"))
    }
}

impl Cell {
    /// Creates a text cell. The text may be untrusted, so it is escaped.
    pub(in crate::cli) fn text(text: impl Display) -> Self {
        Self { text: OneLine(text).to_string(), ..Self::default() }
    }

    pub(in crate::cli) fn number(text: impl Into<String>) -> Self {
        Self { text: text.into(), is_number: true, ..Self::default() }
    }

    pub(in crate::cli) fn tone(self, tone: Tone) -> Self {
        Self { tone, ..self }
    }

    fn width(&self) -> usize {
        self.text.chars().count()
    }
}

/// The width of a line, not counting its colour codes.
fn visible_width(line: &str) -> usize {
    let codes = line.match_indices('\x1b').filter_map(|(start, _)| Some(line[start..].find('m')? + 1));
    line.chars().count().saturating_sub(codes.sum())
}

fn cut(text: &str, room: usize) -> String {
    if text.chars().count() <= room {
        return text.to_owned();
    }
    text.chars().take(room.saturating_sub(3)).chain("...".chars()).collect()
}

/// Wraps `text` at `room` characters, but never inside backticks.
fn wrapped(text: &str, room: usize) -> Vec<String> {
    let mut is_command = false;
    let words = text.split(|character| {
        is_command ^= character == '`';
        character == ' ' && !is_command
    });
    let mut lines = vec![String::new()];
    for word in words {
        match lines.last_mut() {
            Some(line) if line.is_empty() => line.push_str(word),
            Some(line) if line.chars().count() + 1 + word.chars().count() <= room => {
                line.push(' ');
                line.push_str(word);
            }
            _ => lines.push(word.to_owned()),
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    const TERMINAL: Screen = Screen { size: Some((30, 4)), is_coloured: false };

    #[test]
    fn a_command_stays_on_one_line() {
        let text = "does it run? On eu: `systemctl status packetboat@eu`, then look again";
        assert_eq!(
            TERMINAL.paragraph((Tone::Bad, "CRITICAL"), text),
            "CRITICAL  does it run? On eu:\n          `systemctl status packetboat@eu`,\n          then look again\n"
        );
        let plain = Screen::default().paragraph((Tone::Bad, "CRITICAL"), text);
        assert_eq!(plain, format!("CRITICAL  {text}\n"));
    }

    #[test]
    fn a_table_leaves_out_empty_columns_and_fits_the_terminal() {
        let row = |name: &str, lines: &str, what: &str| {
            vec![Cell::text(name), Cell::default(), Cell::number(lines), Cell::text(what)]
        };
        let rows = [row("eu", "3,100,000", "down for a long time"), row("archive", "0", "")];
        assert_eq!(
            TERMINAL.table(&["LINK", "HELD", "WAITING", "WHAT"], &rows),
            "LINK       WAITING  WHAT\neu       3,100,000  down fo...\narchive          0\n"
        );
    }

    #[test]
    fn colours_replace_backticks_on_a_terminal() {
        let screen = Screen { is_coloured: true, ..Screen::default() };
        assert_eq!(screen.with_commands("run `df -h` now"), "run \x1b[1mdf -h\x1b[0m now");
    }

    #[test]
    fn a_watched_page_fits_the_terminal() {
        assert_eq!(TERMINAL.replace("a\nb\nc\nd\n"), "\x1b[H\x1b[Ka\n\x1b[Kb\n\x1b[Kc\n\x1b[J");
    }
}
