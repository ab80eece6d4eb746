//! Raw-mode terminal handling and keyboard input for the interactive demo.

use std::io::{self, Read, Write};
use std::panic;

use anyhow::{Context, Result};
use rustix::termios::{OptionalActions, OutputModes, SpecialCodeIndex, Termios, tcgetattr, tcsetattr};
use tokio::sync::mpsc;

/// Switches to the alternate screen, hides the cursor, disables line wrapping and clears the screen.
const BEGIN: &str = "\x1b[?1049h\x1b[?25l\x1b[?7l\x1b[2J";
/// Undoes `BEGIN`.
const END: &str = "\x1b[?7h\x1b[?25h\x1b[?1049l";
/// Capacity of the key command queue.
const WAITING: usize = 16;

/// A guard for the terminal on standard input and output. The terminal settings are restored on drop, and before a
/// panic message is printed.
pub(super) struct Terminal(Termios);

/// The command that a key stands for.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum KeyCommand {
    CutOrRestore,
    Quit,
}

impl Terminal {
    pub(super) fn open() -> Result<Self> {
        let before = tcgetattr(io::stdin()).context("cannot draw in this terminal; use --plain")?;
        let mut raw = before.clone();
        raw.make_raw();
        // Keep output processing, so that LF still returns the cursor to the first column.
        raw.output_modes |= OutputModes::OPOST;
        // Reads time out after 100 ms.
        raw.special_codes[SpecialCodeIndex::VMIN] = 0;
        raw.special_codes[SpecialCodeIndex::VTIME] = 1;
        let (terminal, print) = (Self(before.clone()), panic::take_hook());
        panic::set_hook(Box::new(move |panic| {
            restore(&before);
            print(panic);
        }));
        tcsetattr(io::stdin(), OptionalActions::Flush, &raw)?;
        terminal.write(BEGIN)?;
        Ok(terminal)
    }

    pub(super) fn write(&self, text: &str) -> io::Result<()> {
        let mut out = io::stdout().lock();
        out.write_all(text.as_bytes())?;
        out.flush()
    }

    /// Reads keys on a dedicated thread until the receiver is dropped.
    pub(super) fn keys(&self) -> io::Result<mpsc::Receiver<io::Result<KeyCommand>>> {
        let (commands, heard) = mpsc::channel(WAITING);
        std::thread::Builder::new().name("keys".to_owned()).spawn(move || {
            let mut typed = [0; 1024];
            while !commands.is_closed() {
                let read = io::stdin().read(&mut typed).map(|length| key_commands(&typed[..length]));
                let read =
                    read.map_or_else(|error| vec![Err(error)], |keys| keys.into_iter().map(Ok).collect());
                if read.into_iter().any(|command| commands.blocking_send(command).is_err()) {
                    return;
                }
            }
        })?;
        Ok(heard)
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        restore(&self.0);
    }
}

/// If the terminal is gone, these calls fail, and there is nothing to restore.
fn restore(before: &Termios) {
    io::stdout().write_all(END.as_bytes()).ok();
    io::stdout().flush().ok();
    tcsetattr(io::stdin(), OptionalActions::Flush, before).ok();
}

/// Parses keyboard input into commands. Skips the escape sequences of special keys such as the arrows, which end with a
/// letter or `~`.
fn key_commands(mut typed: &[u8]) -> Vec<KeyCommand> {
    let mut commands = Vec::new();
    while let [key, after @ ..] = typed {
        typed = after;
        match key {
            b'c' | b'C' => commands.push(KeyCommand::CutOrRestore),
            0x1b if !after.is_empty() => {
                let end = after.iter().skip(1).position(|byte| byte.is_ascii_alphabetic() || *byte == b'~');
                typed = end.map_or(&[], |end| &after[end + 2..]);
            }
            // Control-C and Escape.
            b'q' | b'Q' | 0x03 | 0x1b => commands.push(KeyCommand::Quit),
            _ => {}
        }
    }
    commands
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_c_quits_and_c_cuts() {
        let check = |typed: &[u8], expected: &[KeyCommand]| assert_eq!(key_commands(typed), expected);
        check(b"c", &[KeyCommand::CutOrRestore]);
        check(b"\x03", &[KeyCommand::Quit]);
        check(b"\x1b", &[KeyCommand::Quit]);
        check(b"Cxq", &[KeyCommand::CutOrRestore, KeyCommand::Quit]);
        check(b"\x1b[C", &[]);
        check(b"x\x1b[A\x1bOC\x1b[1;5C\x1b[3~c", &[KeyCommand::CutOrRestore]);
        check(b"", &[]);
    }
}
