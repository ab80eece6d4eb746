//! Lays out tables. A table that is too wide for the terminal wraps its last column, and then splits into parts.

use std::fmt::Display;

use unicode_width::UnicodeWidthStr;

use super::{TerminalCapabilities, TerminalTextStyle};
use crate::cli::escape::EscapedLine;
use crate::cli::wrap::wrap_text;

const COLUMN_GAP: &str = "  ";
/// With less space, the text of the last column moves below its row.
const MIN_WRAPPED_COLUMN_WIDTH: usize = 30;

/// A cell of a table.
#[derive(Debug, Clone, Default)]
pub(in crate::cli) struct TableCell {
    text: String,
    tone: TerminalTextStyle,
    is_number: bool,
}

/// A table column that has at least one non-empty cell.
#[derive(Clone, Copy)]
struct Column {
    index: usize,
    width: usize,
    is_number: bool,
}

impl TableCell {
    /// Creates a text cell. The text may be untrusted, so it is escaped.
    pub(in crate::cli) fn text(text: impl Display) -> Self {
        Self { text: EscapedLine(text).to_string(), ..Self::default() }
    }

    pub(in crate::cli) fn number(text: impl Into<String>) -> Self {
        Self { text: text.into(), is_number: true, ..Self::default() }
    }

    pub(in crate::cli) fn with_tone(self, tone: TerminalTextStyle) -> Self {
        Self { tone, ..self }
    }

    fn width(&self) -> usize {
        self.text.width()
    }
}

impl TerminalCapabilities {
    /// Formats a table, omitting empty columns.
    pub(in crate::cli) fn format_table(&self, headings: &[&str], rows: &[Vec<TableCell>]) -> String {
        let mut columns = non_empty_columns(headings, rows);
        let mut heading_row = vec![TableCell::default(); headings.len()];
        for column in &columns {
            heading_row[column.index] = TableCell {
                text: headings[column.index].to_owned(),
                tone: TerminalTextStyle::Faint,
                is_number: column.is_number,
            };
        }

        let is_too_wide = total_width(&columns) > self.width();
        let wrapped_column = columns.pop_if(|last| is_too_wide && !last.is_number);
        let parts = split_columns(&columns, self.width());

        let mut table = String::new();
        for (number, part) in parts.iter().enumerate() {
            let wrapped_column = wrapped_column.filter(|_| number + 1 == parts.len());
            let is_beside = self.width_after(part) >= MIN_WRAPPED_COLUMN_WIDTH;

            table += &self.format_row(&heading_row, part, wrapped_column.filter(|_| is_beside));
            for row in rows {
                table += &self.format_row(row, part, wrapped_column);
            }
        }
        table
    }

    /// Formats the `columns` of one row, followed by the text of the `wrapped_column`.
    fn format_row(&self, row: &[TableCell], columns: &[Column], wrapped_column: Option<Column>) -> String {
        let empty_cell = TableCell::default();
        let mut text = String::new();
        for column in columns {
            let cell = row.get(column.index).unwrap_or(&empty_cell);
            let padding = " ".repeat(column.width - cell.width());
            let painted = self.paint(cell.tone, &cell.text);
            if cell.is_number {
                text += &format!("{padding}{painted}{COLUMN_GAP}");
            } else {
                text += &format!("{painted}{padding}{COLUMN_GAP}");
            }
        }

        let wrapped_cell = wrapped_column.and_then(|column| row.get(column.index));
        if let Some(cell) = wrapped_cell.filter(|cell| !cell.text.is_empty()) {
            let mut indent = self.width() - self.width_after(columns);
            if self.width_after(columns) < MIN_WRAPPED_COLUMN_WIDTH {
                indent = COLUMN_GAP.len();
                text = format!("{}\n{COLUMN_GAP}", text.trim_end());
            }

            let lines = wrap_text(&cell.text, self.width().saturating_sub(indent));
            let lines: Vec<_> = lines.iter().map(|line| self.paint(cell.tone, line)).collect();
            text += &lines.join(&format!("\n{:indent$}", ""));
        }
        format!("{}\n", text.trim_end())
    }

    /// The space for a further column after `columns`.
    fn width_after(&self, columns: &[Column]) -> usize {
        let used_width: usize = columns.iter().map(|column| column.width + COLUMN_GAP.len()).sum();
        self.width().saturating_sub(used_width)
    }
}

fn non_empty_columns(headings: &[&str], rows: &[Vec<TableCell>]) -> Vec<Column> {
    let mut columns = Vec::new();
    for (index, heading) in headings.iter().enumerate() {
        let cells: Vec<&TableCell> = rows.iter().filter_map(|row| row.get(index)).collect();
        let content_width = cells.iter().map(|cell| cell.width()).max().unwrap_or(0);
        if content_width > 0 {
            let is_number = cells.iter().any(|cell| cell.is_number);
            columns.push(Column { index, width: content_width.max(heading.len()), is_number });
        }
    }
    columns
}

fn total_width(columns: &[Column]) -> usize {
    let gap_count = columns.len().saturating_sub(1);
    columns.iter().map(|column| column.width).sum::<usize>() + gap_count * COLUMN_GAP.len()
}

/// Splits `columns` into parts of at most `max_width`. Each part repeats the first column, which names the row.
fn split_columns(columns: &[Column], max_width: usize) -> Vec<Vec<Column>> {
    let mut parts = Vec::new();
    let mut part = Vec::new();
    for &column in columns {
        if part.len() > 1 && total_width(&part) + COLUMN_GAP.len() + column.width > max_width {
            parts.push(std::mem::replace(&mut part, vec![columns[0]]));
        }
        part.push(column);
    }

    parts.push(part);
    parts
}

#[cfg(test)]
mod tests {
    use super::*;

    fn format_links(terminal_width: usize) -> String {
        let row = |name: &str, lines: &str, details: &str| {
            vec![
                TableCell::text(name),
                TableCell::default(),
                TableCell::number(lines),
                TableCell::number("2h"),
                TableCell::text(details),
            ]
        };
        let rows = [
            row("eu", "3,100,000", "down for a very long time, and nobody knows why"),
            row("archive", "0", ""),
        ];

        let screen = TerminalCapabilities { size: Some((terminal_width, 24)), is_coloured: false };
        screen.format_table(&["LINK", "HELD", "WAITING", "OLDEST", "WHAT"], &rows)
    }

    #[test]
    fn the_last_column_wraps_and_empty_columns_are_left_out() {
        insta::assert_snapshot!(format_links(60), @r"
        LINK       WAITING  OLDEST  WHAT
        eu       3,100,000      2h  down for a very long time, and
                                    nobody knows why
        archive          0      2h
        ");
    }

    #[test]
    fn wide_characters_keep_the_columns_aligned() {
        let rows = ["東京", "paris"].map(|name| vec![TableCell::text(name), TableCell::number("1")]);
        let table = TerminalCapabilities::default().format_table(&["SITE", "N"], &rows);
        assert_eq!(table, "SITE   N\n東京   1\nparis  1\n");
    }

    #[test]
    fn a_narrow_terminal_gets_the_table_in_parts() {
        insta::assert_snapshot!(format_links(24), @r"
        LINK       WAITING
        eu       3,100,000
        archive          0
        LINK     OLDEST
        eu           2h
          down for a very long
          time, and nobody knows
          why
        archive      2h
        ");
    }
}
