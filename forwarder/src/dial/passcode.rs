//! The passcode for an upstream. It is read from its file on each connect, so rotating it needs no restart. It is never
//! displayed or logged.

use std::fmt;
use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use tokio::fs::File;
use tokio::io::AsyncReadExt;
use topology::text::{is_invisible, is_utf16};

/// A larger file cannot be a passcode file.
const FILE_BYTES_MAX: usize = 4096;

/// A secret; its `Debug` does not show it.
#[derive(Clone, PartialEq, Eq)]
pub struct Passcode(String);

impl Passcode {
    /// Wraps a secret.
    pub fn new(secret: impl Into<String>) -> Self {
        Self(secret.into())
    }

    pub(crate) fn expose(&self) -> &str {
        &self.0
    }

    /// The passcode without surrounding invisible characters; see [`trim`].
    pub(crate) fn trimmed(&self) -> Self {
        Self::new(trim(&self.0))
    }
}

/// Strips leading and trailing characters that are invisible in an editor, such as whitespace and a byte order mark.
pub fn trim(passcode: &str) -> &str {
    passcode.trim_matches(|char| char == ' ' || is_invisible(char))
}

/// The value of the HTTP `Authorization` header. Without a login, the passcode is a bearer token.
pub async fn authorization(
    login: Option<&str>,
    file: Option<&Path>,
) -> Result<Option<String>, PasscodeError> {
    let Some(file) = file else { return Ok(None) };
    let passcode = read(file).await?.trimmed();

    let header = match login {
        Some(login) => basic(login, &passcode),
        None => format!("Bearer {}", passcode.expose()),
    };
    Ok(Some(header))
}

/// Encodes credentials for HTTP Basic authentication.
pub(super) fn basic(login: &str, passcode: &Passcode) -> String {
    format!("Basic {}", BASE64_STANDARD.encode(format!("{login}:{}", passcode.expose())))
}

impl fmt::Debug for Passcode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Passcode(..)")
    }
}

/// Why a passcode file cannot be used. The file is read again at the next connect.
#[derive(Debug, thiserror::Error)]
pub enum PasscodeError {
    /// The file could not be read.
    #[error("cannot read the passcode file {}: {cause}", file.display())]
    Read {
        /// The path in the topology.
        file: PathBuf,
        /// The error from the system.
        cause: std::io::Error,
    },
    /// The file does not contain a passcode.
    #[error("the passcode file {} {reason}: its first line must be the passcode", file.display())]
    Content {
        /// The path in the topology.
        file: PathBuf,
        /// The problem with the file.
        reason: &'static str,
    },
}

/// Reads the first line of `file`.
pub(crate) async fn read(file: &Path) -> Result<Passcode, PasscodeError> {
    let content =
        read_bounded(file).await.map_err(|cause| PasscodeError::Read { file: file.to_owned(), cause })?;
    parse_passcode(&content).map_err(|reason| PasscodeError::Content { file: file.to_owned(), reason })
}

/// Parses the content of a passcode file. `Err` says what is wrong with the file.
fn parse_passcode(content: &[u8]) -> Result<Passcode, &'static str> {
    if content.len() > FILE_BYTES_MAX {
        return Err("is larger than 4096 bytes");
    }
    if is_utf16(content) {
        return Err("is UTF-16, not UTF-8");
    }
    let Ok(text) = str::from_utf8(content) else {
        return Err("is not UTF-8");
    };

    let first_line = text.lines().next().unwrap_or_default();
    let visible_text = trim(first_line);
    if visible_text.is_empty() {
        return Err("has an empty first line");
    }
    if visible_text.contains(char::is_control) {
        return Err("contains control characters");
    }

    Ok(Passcode::new(first_line.trim_matches(char::is_control)))
}

async fn read_bounded(file: &Path) -> std::io::Result<Vec<u8>> {
    let mut content = Vec::new();
    // The extra byte shows that the file is too large.
    let read_limit = FILE_BYTES_MAX as u64 + 1;
    File::open(file).await?.take(read_limit).read_to_end(&mut content).await?;
    Ok(content)
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn passcode_of(content: &[u8]) -> Result<String, String> {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("eu.passcode");
        std::fs::write(&file, content).unwrap();

        match read(&file).await {
            Ok(passcode) => Ok(passcode.trimmed().expose().to_owned()),
            Err(error) => Err(error.to_string().replace(&file.display().to_string(), "FILE")),
        }
    }

    #[tokio::test]
    async fn the_first_line_is_the_passcode() {
        assert_eq!(passcode_of(b"se:cret\\1").await, Ok("se:cret\\1".to_owned()));
        assert_eq!(passcode_of(b"\xef\xbb\xbfse cret \t\n").await, Ok("se cret".to_owned()));
        assert_eq!(passcode_of(b"secret\r\n# a note\n").await, Ok("secret".to_owned()));
    }

    #[tokio::test]
    async fn the_error_for_an_invalid_file_names_the_file_and_the_remedy() {
        let remedy = ": its first line must be the passcode";
        for (content, reason) in [
            (&b""[..], "has an empty first line"),
            (b"\nsecret\n", "has an empty first line"),
            (b"\xff\xfea\0", "is UTF-16, not UTF-8"),
            (b"\xff\n", "is not UTF-8"),
            (b"a\0b\n", "contains control characters"),
            (&[b'a'; 5000], "is larger than 4096 bytes"),
        ] {
            assert_eq!(passcode_of(content).await, Err(format!("the passcode file FILE {reason}{remedy}")));
        }
    }

    #[tokio::test]
    async fn a_missing_file_a_directory_and_an_endless_device_are_errors() {
        let error = read(Path::new("/nonexistent/eu.passcode")).await.unwrap_err();
        assert!(error.to_string().starts_with("cannot read the passcode file /nonexistent/eu.passcode: "));
        assert!(read(Path::new("/")).await.is_err());
        assert!(read(Path::new("/dev/zero")).await.is_err());
    }
}
