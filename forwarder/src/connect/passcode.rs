//! The passcode for an upstream. It is read from its file on each connect, so rotating it needs no restart. It is never
//! displayed or logged.

use std::fmt;
use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use tokio::fs::File;
use tokio::io::AsyncReadExt;
use topology::text::{decode, is_invisible};

/// A larger file cannot be a passcode file.
const MAX_PASSCODE_FILE_BYTES: usize = 4096;

/// A secret; its `Debug` does not show it.
#[derive(Clone, PartialEq, Eq)]
pub struct Passcode(String);

impl Passcode {
    /// Wraps a secret.
    pub fn new(secret: impl Into<String>) -> Self {
        Self(secret.into())
    }

    pub(crate) fn expose_secret(&self) -> &str {
        &self.0
    }

    /// The passcode without surrounding invisible characters; see [`trim_invisible`].
    pub(crate) fn trimmed(&self) -> Self {
        Self::new(trim_invisible(&self.0))
    }
}

/// Strips leading and trailing characters that are invisible in an editor, such as whitespace.
pub fn trim_invisible(passcode: &str) -> &str {
    passcode.trim_matches(|char| char == ' ' || is_invisible(char))
}

/// The value of the HTTP `Authorization` header. Without a login, the passcode is a bearer token.
pub async fn load_authorization_header(
    login: Option<&str>,
    file: Option<&Path>,
) -> Result<Option<String>, PasscodeFileError> {
    let Some(file) = file else { return Ok(None) };
    let passcode = read_passcode_file(file).await?.trimmed();

    let header = match login {
        Some(login) => basic_auth_header(login, &passcode),
        None => format!("Bearer {}", passcode.expose_secret()),
    };
    Ok(Some(header))
}

/// Encodes credentials for HTTP Basic authentication.
pub(super) fn basic_auth_header(login: &str, passcode: &Passcode) -> String {
    format!("Basic {}", BASE64_STANDARD.encode(format!("{login}:{}", passcode.expose_secret())))
}

impl fmt::Debug for Passcode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Passcode(..)")
    }
}

/// Why a passcode file cannot be used. The file is read again at the next connect.
#[derive(Debug, thiserror::Error)]
pub enum PasscodeFileError {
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
    InvalidContent {
        /// The path in the topology.
        file: PathBuf,
        /// The problem with the file.
        reason: &'static str,
    },
}

/// Reads the first line of `file`.
pub(crate) async fn read_passcode_file(file: &Path) -> Result<Passcode, PasscodeFileError> {
    let content = read_bounded(file)
        .await
        .map_err(|cause| PasscodeFileError::Read { file: file.to_owned(), cause })?;
    parse_passcode(&content)
        .map_err(|reason| PasscodeFileError::InvalidContent { file: file.to_owned(), reason })
}

/// Parses the content of a passcode file. `Err` says what is wrong with the file.
fn parse_passcode(content: &[u8]) -> Result<Passcode, &'static str> {
    if content.len() > MAX_PASSCODE_FILE_BYTES {
        return Err("is larger than 4096 bytes");
    }
    let Ok(text) = decode(content) else {
        return Err("is not UTF-8");
    };

    let first_line = text.lines().next().unwrap_or_default();
    let visible_text = trim_invisible(first_line);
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
    let read_limit = MAX_PASSCODE_FILE_BYTES as u64 + 1;
    File::open(file)
        .await?
        .take(read_limit)
        .read_to_end(&mut content)
        .await?;
    Ok(content)
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn read_passcode_from_content(content: &[u8]) -> Result<String, String> {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("eu.passcode");
        std::fs::write(&file, content).unwrap();

        match read_passcode_file(&file).await {
            Ok(passcode) => Ok(passcode.trimmed().expose_secret().to_owned()),
            Err(error) => Err(error.to_string().replace(&file.display().to_string(), "FILE")),
        }
    }

    #[tokio::test]
    async fn the_first_line_is_the_passcode() {
        assert_eq!(read_passcode_from_content(b"se:cret\\1").await, Ok("se:cret\\1".to_owned()));
        assert_eq!(read_passcode_from_content(b"\xef\xbb\xbfse cret \t\n").await, Ok("se cret".to_owned()));
        assert_eq!(read_passcode_from_content(b"\xff\xfea\0b\0\r\0\n\0").await, Ok("ab".to_owned()));
        assert_eq!(read_passcode_from_content(b"secret\r\n# a note\n").await, Ok("secret".to_owned()));
    }

    #[tokio::test]
    async fn the_error_for_an_invalid_file_names_the_file_and_the_remedy() {
        let remedy = ": its first line must be the passcode";
        for (content, reason) in [
            (&b""[..], "has an empty first line"),
            (b"\nsecret\n", "has an empty first line"),
            (b"\xff\n", "is not UTF-8"),
            (b"a\0b\n", "contains control characters"),
            (&[b'a'; 5000], "is larger than 4096 bytes"),
        ] {
            assert_eq!(
                read_passcode_from_content(content).await,
                Err(format!("the passcode file FILE {reason}{remedy}"))
            );
        }
    }

    #[tokio::test]
    async fn a_missing_file_a_directory_and_an_endless_device_are_errors() {
        let error = read_passcode_file(Path::new("/nonexistent/eu.passcode"))
            .await
            .unwrap_err();
        assert!(
            error
                .to_string()
                .starts_with("cannot read the passcode file /nonexistent/eu.passcode: ")
        );
        assert!(read_passcode_file(Path::new("/")).await.is_err());
        assert!(read_passcode_file(Path::new("/dev/zero")).await.is_err());
    }
}
