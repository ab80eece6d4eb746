//! `packetboat passcode`: hashes a passcode for a user's `passcode_hash` in the topology.

use std::io::{self, BufRead, BufReader, IsTerminal, Read, Write};

use access::users::hash_passcode;
use forwarder::connect::passcode::trim_invisible;

use crate::cli::CliError;
use crate::cli::pipe::decode_stream;

/// Minimum passcode length. A shorter passcode is easy to brute-force from its hash.
const MIN_PASSCODE_CHARACTERS: usize = 8;
/// Maximum passcode length. Longer input is probably a mistake, such as a whole file.
const MAX_PASSCODE_BYTES: usize = 1024;

/// An error reading or validating the passcode.
#[derive(Debug, thiserror::Error)]
enum PasscodeError {
    #[error("the passcode is empty")]
    Empty,
    #[error("the passcode has fewer than {MIN_PASSCODE_CHARACTERS} characters: choose a longer one")]
    TooShort,
    #[error(
        "the passcode has more than {MAX_PASSCODE_BYTES} bytes: pass it as the first line of standard input"
    )]
    TooLong,
    #[error("the passcode contains control characters, which STOMP headers do not allow: remove them")]
    ControlCharacter,
    #[error("the passcode is not UTF-8, which STOMP headers require")]
    NotUtf8,
    #[error("the passcodes do not match: try again")]
    Mismatch,
    #[error("cannot read the passcode: {0}")]
    Read(#[from] io::Error),
}

pub(super) fn run() -> Result<(), CliError> {
    let stdin = io::stdin();
    let passcode = if stdin.is_terminal() {
        prompt_for_passcode(|prompt| rpassword::prompt_password(prompt))?
    } else {
        read_passcode(stdin.lock())?
    };

    if trim_invisible(&passcode) != passcode {
        let note = "ignoring whitespace around the passcode";
        writeln!(io::stderr(), "packetboat: {note}")?;
    }

    writeln!(io::stdout(), "{}", hash_passcode(trim_invisible(&passcode).as_bytes())?)?;
    Ok(())
}

/// Prompts twice. The prompts go to the terminal, because standard output is reserved for the hash.
fn prompt_for_passcode(mut prompt: impl FnMut(&str) -> io::Result<String>) -> Result<String, PasscodeError> {
    let passcode = validate_passcode(prompt("Passcode: ")?)?;
    if prompt("Confirm passcode: ")? != passcode {
        return Err(PasscodeError::Mismatch);
    }
    Ok(passcode)
}

/// Reads the passcode from the first line.
fn read_passcode(input: impl Read) -> Result<String, PasscodeError> {
    let mut line = Vec::new();
    // Allow for CRLF, plus one byte to detect a passcode that is too long.
    BufReader::new(decode_stream(input))
        .take(MAX_PASSCODE_BYTES as u64 + 3)
        .read_until(b'\n', &mut line)?;

    let line = line.strip_suffix(b"\n").unwrap_or(&line);
    let line = line.strip_suffix(b"\r").unwrap_or(line);
    let passcode = String::from_utf8(line.to_vec()).map_err(|_| PasscodeError::NotUtf8)?;
    validate_passcode(passcode)
}

fn validate_passcode(passcode: String) -> Result<String, PasscodeError> {
    let trimmed = trim_invisible(&passcode);
    if trimmed.is_empty() {
        return Err(PasscodeError::Empty);
    }
    if passcode.len() > MAX_PASSCODE_BYTES {
        return Err(PasscodeError::TooLong);
    }
    if trimmed.contains(char::is_control) {
        return Err(PasscodeError::ControlCharacter);
    }
    if trimmed.chars().count() < MIN_PASSCODE_CHARACTERS {
        return Err(PasscodeError::TooShort);
    }
    Ok(passcode)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_line_of_the_input_is_the_passcode() {
        let check = |input: &[u8], expected: &str| match read_passcode(input) {
            Ok(passcode) => assert_eq!(trim_invisible(&passcode), expected),
            Err(error) => assert!(error.to_string().contains(expected), "{error}, not {expected}"),
        };

        check(b"correct horse", "correct horse");
        check(b" correct:horse\\ \r\nmore\n", "correct:horse\\");
        check(b"\xef\xbb\xbfcorrect horse\r\r\n", "correct horse");
        check(b"\xff\xfes\0e\0a\0-\0m\0a\0i\0l\0\r\0\n\0", "sea-mail");
        check("pa\u{df}w\u{f6}rter".as_bytes(), "pa\u{df}w\u{f6}rter");
        check(b"", "is empty");
        check(b"\ncorrect horse\n", "is empty");
        check(b"correct\thorse\n", "contains control characters");
        check(b"1234567\n", "has fewer than 8 characters");
        check("\u{df}\u{df}\u{df}\u{df}".as_bytes(), "has fewer than 8 characters");
        check(b"correct \xff horse\n", "is not UTF-8");
        check(&[b'a'; 1024], &"a".repeat(1024));
        check(&[[b'a'; 1024].as_slice(), b"\r\n"].concat(), &"a".repeat(1024));
        check(&[b'a'; 1025], "has more than 1024 bytes");
        check(&[b'a'; 1 << 20], "has more than 1024 bytes");
    }

    #[test]
    fn the_passcode_is_asked_for_twice() {
        let enter = |inputs: &[&'static str]| {
            let mut inputs = inputs.iter().map(|&input| input.to_owned());
            let end_of_input = || io::Error::from(io::ErrorKind::UnexpectedEof);
            prompt_for_passcode(|_| inputs.next().ok_or_else(end_of_input)).map_err(|error| error.to_string())
        };

        assert_eq!(enter(&["correct horse", "correct horse"]).as_deref(), Ok("correct horse"));
        assert_eq!(
            enter(&["correct horse", "correct hose"]),
            Err("the passcodes do not match: try again".to_owned())
        );
        let error = enter(&["1234567"]).unwrap_err();
        assert!(error.contains("fewer than 8"), "the error is reported before the second prompt: {error}");
        assert!(enter(&[]).unwrap_err().starts_with("cannot read the passcode: "));
    }
}
