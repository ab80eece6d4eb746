//! Wraps messages at word boundaries, so that they fit the terminal. Output to a pipe or a file is never wrapped.

use std::io::{self, IsTerminal, Write};
use std::os::fd::AsFd;

use rustix::termios::tcgetwinsize;
use unicode_width::UnicodeWidthStr;

const CONTINUATION_INDENT: &str = "  ";

/// Wraps each line before it passes it on. An indented line stays as it is, because it is a command or a quotation.
pub(super) struct WrappingWriter<W: Write> {
    output: W,
    /// `None` if the output is not a terminal.
    width: Option<usize>,
    /// The start of a line whose end has not been written yet.
    partial_line: Vec<u8>,
}

/// Standard output, for messages.
pub(super) fn stdout() -> WrappingWriter<io::Stdout> {
    WrappingWriter::new(io::stdout())
}

/// Standard error, for messages.
pub(super) fn stderr() -> WrappingWriter<io::Stderr> {
    WrappingWriter::new(io::stderr())
}

impl<W: Write + IsTerminal + AsFd> WrappingWriter<W> {
    fn new(output: W) -> Self {
        let mut width = None;
        if output.is_terminal()
            && let Ok(size) = tcgetwinsize(&output)
            && size.ws_col > 0
        {
            width = Some(size.ws_col.into());
        }
        Self { output, width, partial_line: Vec::new() }
    }
}

impl<W: Write> Write for WrappingWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let Some(width) = self.width else {
            return self.output.write(bytes);
        };

        for &byte in bytes {
            if byte == b'\n' {
                let line = std::mem::take(&mut self.partial_line);
                writeln!(self.output, "{}", wrap_line(&String::from_utf8_lossy(&line), width))?;
            } else {
                self.partial_line.push(byte);
            }
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.output.write_all(&std::mem::take(&mut self.partial_line))?;
        self.output.flush()
    }
}

impl<W: Write> Drop for WrappingWriter<W> {
    fn drop(&mut self) {
        // There is nowhere to report that the terminal is gone.
        drop(self.output.write_all(&self.partial_line));
    }
}

fn wrap_line(line: &str, width: usize) -> String {
    if line.width() <= width || line.starts_with(char::is_whitespace) {
        return line.to_owned();
    }
    wrap_text(line, width.saturating_sub(CONTINUATION_INDENT.len())).join(&format!("\n{CONTINUATION_INDENT}"))
}

/// Wraps `text` at `max_width` columns, but never inside backticks.
pub(super) fn wrap_text(text: &str, max_width: usize) -> Vec<String> {
    let mut lines = vec![String::new()];
    for word in split_words_outside_backticks(text) {
        match lines.last_mut() {
            Some(line) if line.is_empty() => line.push_str(word),
            Some(line) if line.width() + 1 + word.width() <= max_width => {
                line.push(' ');
                line.push_str(word);
            }
            _ => lines.push(word.to_owned()),
        }
    }
    lines
}

/// Splits `text` at spaces. A command in backticks counts as one word.
fn split_words_outside_backticks(text: &str) -> Vec<&str> {
    let mut words = Vec::new();
    let mut word_start = 0;
    let mut is_command = false;
    for (offset, character) in text.char_indices() {
        if character == '`' {
            is_command = !is_command;
        } else if character == ' ' && !is_command {
            words.push(&text[word_start..offset]);
            word_start = offset + 1;
        }
    }

    words.push(&text[word_start..]);
    words
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prose_is_wrapped_and_commands_are_not() {
        let mut output = Vec::new();
        let mut writer = WrappingWriter {
            output: &mut output,
            width: Some(20),
            partial_line: Vec::new(),
        };
        write!(writer, "the link is down, ").unwrap();
        write!(writer, "so run `packetboat status --watch`\n  systemctl restart packetboat@eu\nend").unwrap();
        drop(writer);

        assert_eq!(
            String::from_utf8(output).unwrap(),
            "the link is down,\n  so run\n  `packetboat status --watch`\n  systemctl restart packetboat@eu\nend"
        );
    }
}
