//! Raw-mode terminal handling and keyboard input for the interactive demo.

use std::io::{self, Read, Write};
use std::panic;

use anyhow::{Context, Result};
use rustix::termios::{OptionalActions, OutputModes, SpecialCodeIndex, Termios, tcgetattr, tcsetattr};
use tokio::sync::mpsc;

/// Switches to the alternate screen, hides the cursor, disables line wrapping and clears the screen.
const ENTER_FULL_SCREEN: &str = "\x1b[?1049h\x1b[?25l\x1b[?7l\x1b[2J";
/// Undoes [`ENTER_FULL_SCREEN`].
const LEAVE_FULL_SCREEN: &str = "\x1b[?7h\x1b[?25h\x1b[?1049l";
/// Capacity of the key command queue.
const KEY_QUEUE_CAPACITY: usize = 16;

const CTRL_C: u8 = 0x03;
const ESCAPE: u8 = 0x1b;

/// A guard for the terminal on standard input and output. The terminal settings are restored on drop, and before a
/// panic message is printed.
pub(super) struct RawTerminal(Termios);

/// The command that a key stands for.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum DemoKeyboardCommand {
    ToggleLink,
    Quit,
}

impl RawTerminal {
    pub(super) fn open() -> Result<Self> {
        let original_settings =
            tcgetattr(io::stdin()).context("cannot draw in this terminal; use --plain")?;

        let mut raw_settings = original_settings.clone();
        raw_settings.make_raw();
        // Keep output processing, so that LF still returns the cursor to the first column.
        raw_settings.output_modes |= OutputModes::OPOST;
        // Reads time out after 100 ms.
        raw_settings.special_codes[SpecialCodeIndex::VMIN] = 0;
        raw_settings.special_codes[SpecialCodeIndex::VTIME] = 1;

        let terminal = Self(original_settings.clone());
        let previous_hook = panic::take_hook();
        panic::set_hook(Box::new(move |panic| {
            restore_terminal(&original_settings);
            previous_hook(panic);
        }));

        tcsetattr(io::stdin(), OptionalActions::Flush, &raw_settings)?;
        terminal.write(ENTER_FULL_SCREEN)?;
        Ok(terminal)
    }

    pub(super) fn write(&self, text: &str) -> io::Result<()> {
        let mut out = io::stdout().lock();
        out.write_all(text.as_bytes())?;
        out.flush()
    }

    /// Reads keys on a dedicated thread until the receiver is dropped.
    pub(super) fn spawn_key_reader(&self) -> io::Result<mpsc::Receiver<io::Result<DemoKeyboardCommand>>> {
        let (sender, receiver) = mpsc::channel(KEY_QUEUE_CAPACITY);
        std::thread::Builder::new()
            .name("keys".to_owned())
            .spawn(move || read_keys(&sender))?;
        Ok(receiver)
    }
}

impl Drop for RawTerminal {
    fn drop(&mut self) {
        restore_terminal(&self.0);
    }
}

/// Sends the user's commands, and any read errors, until the channel is closed.
fn read_keys(sender: &mpsc::Sender<io::Result<DemoKeyboardCommand>>) {
    let mut buffer = [0; 1024];
    while !sender.is_closed() {
        let messages = match io::stdin().read(&mut buffer) {
            Ok(length) => parse_key_commands(&buffer[..length]).into_iter().map(Ok).collect(),
            Err(error) => vec![Err(error)],
        };

        for message in messages {
            if sender.blocking_send(message).is_err() {
                return;
            }
        }
    }
}

/// If the terminal is gone, these calls fail, and there is nothing to restore.
fn restore_terminal(original_settings: &Termios) {
    io::stdout().write_all(LEAVE_FULL_SCREEN.as_bytes()).ok();
    io::stdout().flush().ok();
    tcsetattr(io::stdin(), OptionalActions::Flush, original_settings).ok();
}

/// Parses keyboard input into commands. Skips the escape sequences of special keys such as the arrows, which end with a
/// letter or `~`.
fn parse_key_commands(mut input: &[u8]) -> Vec<DemoKeyboardCommand> {
    let mut commands = Vec::new();
    while let [key, rest @ ..] = input {
        input = rest;
        match *key {
            b'c' | b'C' => commands.push(DemoKeyboardCommand::ToggleLink),
            ESCAPE if !rest.is_empty() => {
                // Skip the introducer, `[` or `O`, which does not end the sequence.
                let sequence = &rest[1..];
                input = match sequence
                    .iter()
                    .position(|byte| byte.is_ascii_alphabetic() || *byte == b'~')
                {
                    Some(end) => &sequence[end + 1..],
                    None => &[],
                };
            }
            b'q' | b'Q' | CTRL_C | ESCAPE => commands.push(DemoKeyboardCommand::Quit),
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
        let check =
            |input: &[u8], expected: &[DemoKeyboardCommand]| assert_eq!(parse_key_commands(input), expected);
        check(b"c", &[DemoKeyboardCommand::ToggleLink]);
        check(b"\x03", &[DemoKeyboardCommand::Quit]);
        check(b"\x1b", &[DemoKeyboardCommand::Quit]);
        check(b"Cxq", &[DemoKeyboardCommand::ToggleLink, DemoKeyboardCommand::Quit]);
        check(b"\x1b[C", &[]);
        check(b"x\x1b[A\x1bOC\x1b[1;5C\x1b[3~c", &[DemoKeyboardCommand::ToggleLink]);
        check(b"", &[]);
    }
}
