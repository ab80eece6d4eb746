//! Reads a passcode hash from a file and reloads it when the file changes, so passcodes can be rotated without a
//! restart.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use forwarder::connect::passcode::trim_invisible;
use forwarder::log_throttle::OutageLogSummary;
use forwarder::{Clock, LogThrottle};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::fs::File;
use tokio::io::AsyncReadExt;
use tokio::time::Instant;
use topology::text::decode_lossy;

use crate::fingerprint::FileFingerprint;
use crate::users::stored_hash::{ParsePasscodeHashError, StoredPasscodeHash};

/// Maximum file size. A larger file cannot be a hash file.
const MAX_HASH_FILE_BYTES: u64 = 4096;
/// A hash is not cached if the file changed less than this long ago, because another change so soon may not update the
/// file's timestamps.
const MIN_CACHEABLE_AGE_MS: i64 = 2000;

/// One user's hash file.
#[derive(Debug)]
pub(super) struct PasscodeHashFile {
    login: String,
    path: PathBuf,
    clock: Clock,
    last_read: Mutex<PasscodeHashFileState>,
}

/// The result of the last read.
#[derive(Debug, Default)]
struct PasscodeHashFileState {
    cached_hash: Option<(FileFingerprint, Arc<StoredPasscodeHash>)>,
    error: Option<String>,
    log_throttle: LogThrottle,
}

/// A user whose `passcode_hash_file` cannot be used, in `/status.json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserWithUnusableHashFile {
    /// The user's login.
    pub login: String,
    /// The path of the hash file.
    pub file: String,
    /// The error and its remedy.
    pub fault: String,
}

/// Why the file cannot be used.
#[derive(Debug, thiserror::Error)]
enum PasscodeHashFileError {
    #[error("cannot be read ({0}): make it readable by the user that the agent runs as")]
    Read(#[from] std::io::Error),
    #[error("is not a regular file: put the hash on the first line of a file")]
    NotRegularFile,
    #[error("is larger than {MAX_HASH_FILE_BYTES} bytes: put the hash, and nothing else, on its first line")]
    TooLarge,
    #[error("has a first line that {0}")]
    InvalidHash(#[from] ParsePasscodeHashError),
}

/// Checks that the file at `path` contains a valid passcode hash.
pub async fn check_hash_file(path: &Path) -> Result<(), impl std::error::Error + Send + Sync + use<>> {
    let file = PasscodeHashFile::new(String::new(), path.to_owned(), Clock::system());
    file.load_cached().await.map(drop)
}

impl PasscodeHashFile {
    pub(super) fn new(login: String, path: PathBuf, clock: Clock) -> Self {
        Self { login, path, clock, last_read: Mutex::default() }
    }

    /// Returns the current hash. If the file is unusable, logs the reason and returns `None`.
    pub(super) async fn load_or_log_error(&self) -> Option<Arc<StoredPasscodeHash>> {
        let result = self.load_cached().await;

        let mut last_read = self.last_read.lock();
        let file = self.path.display();
        match result {
            Ok(hash) => {
                last_read.error = None;
                if last_read.log_throttle.record_recovery(Instant::now()).is_some() {
                    tracing::info!(user = self.login, %file, "the passcode hash file is valid again");
                }
                Some(hash)
            }
            Err(error) => {
                let message = error.to_string();
                if let Some(OutageLogSummary { attempts, .. }) =
                    last_read.log_throttle.record_failure(Instant::now(), &message)
                {
                    tracing::warn!(
                        user = self.login, %file, fault = %error, attempts,
                        "the user cannot log in: the passcode hash file is not valid"
                    );
                }
                last_read.error = Some(message);
                None
            }
        }
    }

    /// Returns the user if the file was unusable when last read.
    pub(super) fn user_if_file_unusable(&self) -> Option<UserWithUnusableHashFile> {
        let error = self.last_read.lock().error.clone()?;
        Some(UserWithUnusableHashFile {
            login: self.login.clone(),
            file: self.path.display().to_string(),
            fault: error,
        })
    }

    /// Returns the hash, reading the file only if it has changed.
    async fn load_cached(&self) -> Result<Arc<StoredPasscodeHash>, PasscodeHashFileError> {
        let metadata = tokio::fs::metadata(&self.path).await?;
        if !metadata.is_file() {
            // Opening a named pipe might block forever.
            return Err(PasscodeHashFileError::NotRegularFile);
        }

        if let Some((fingerprint, hash)) = &self.last_read.lock().cached_hash
            && *fingerprint == FileFingerprint::from_metadata(&metadata)
        {
            return Ok(Arc::clone(hash));
        }

        let (fingerprint, hash) = self.read_and_parse().await?;
        let hash = Arc::new(hash);

        let changed_at_ms = fingerprint.ctime_seconds() * 1000;
        let is_cacheable = changed_at_ms + MIN_CACHEABLE_AGE_MS < self.clock.now_ms();
        self.last_read.lock().cached_hash = if is_cacheable {
            Some((fingerprint, Arc::clone(&hash)))
        } else {
            None
        };
        Ok(hash)
    }

    async fn read_and_parse(&self) -> Result<(FileFingerprint, StoredPasscodeHash), PasscodeHashFileError> {
        let file = File::open(&self.path).await?;
        let fingerprint = FileFingerprint::from_metadata(&file.metadata().await?);

        let mut content = Vec::new();
        file.take(MAX_HASH_FILE_BYTES + 1).read_to_end(&mut content).await?;
        if content.len() as u64 > MAX_HASH_FILE_BYTES {
            return Err(PasscodeHashFileError::TooLarge);
        }

        let text = decode_lossy(&content);
        let first_line = text.lines().next().unwrap_or_default();
        let hash = StoredPasscodeHash::parse(trim_invisible(first_line))?;
        Ok((fingerprint, hash))
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::users::quick_hash;

    fn hash_file(path: &Path) -> PasscodeHashFile {
        PasscodeHashFile::new("web".into(), path.into(), Clock::system())
    }

    async fn load_error_message(path: &Path) -> String {
        let file = hash_file(path);
        assert!(file.load_or_log_error().await.is_none());
        file.load_cached().await.unwrap_err().to_string()
    }

    #[tokio::test]
    async fn the_first_line_is_the_hash_and_a_change_is_read_at_once() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("web.hash");
        let file = hash_file(&path);

        // These writes keep the inode and the size, and happen within the file system's timestamp resolution.
        for passcode in ["first", "other", "third"] {
            std::fs::write(&path, format!("\u{feff}{} \r\n# a note\n", quick_hash(passcode))).unwrap();
            assert!(
                file.load_or_log_error()
                    .await
                    .unwrap()
                    .verify_passcode(passcode.as_bytes()),
                "{passcode}"
            );
        }

        let replacement = dir.path().join("new");
        std::fs::write(&replacement, quick_hash("fresh")).unwrap();
        std::fs::rename(&replacement, &path).unwrap();
        assert!(file.load_or_log_error().await.unwrap().verify_passcode(b"fresh"));
    }

    #[tokio::test]
    async fn an_unchanged_file_is_not_read_again() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("web.hash");
        std::fs::write(&path, quick_hash("first")).unwrap();
        let future_clock = Clock::manual(Arc::new(i64::MAX.into()));
        let file = PasscodeHashFile::new("web".into(), path.clone(), future_clock);

        let first = file.load_or_log_error().await.unwrap();
        assert!(Arc::ptr_eq(&first, &file.load_or_log_error().await.unwrap()));

        std::fs::write(dir.path().join("new"), quick_hash("other")).unwrap();
        std::fs::rename(dir.path().join("new"), &path).unwrap();
        assert!(file.load_or_log_error().await.unwrap().verify_passcode(b"other"));
    }

    #[tokio::test]
    async fn an_unusable_hash_file_is_reported_and_read_again_once_repaired() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("web.hash");

        let error = load_error_message(&path).await;
        assert!(error.starts_with("cannot be read (No such file"), "{error}");
        assert_eq!(load_error_message(dir.path()).await, PasscodeHashFileError::NotRegularFile.to_string());
        assert_eq!(
            load_error_message(Path::new("/dev/zero")).await,
            PasscodeHashFileError::NotRegularFile.to_string()
        );

        let valid_hash = quick_hash("right");
        for content in [&b""[..], b"\n", b"right", b"\xff", &valid_hash.as_bytes()[..valid_hash.len() - 30]] {
            std::fs::write(&path, content).unwrap();
            assert_eq!(
                load_error_message(&path).await,
                PasscodeHashFileError::InvalidHash(ParsePasscodeHashError::Malformed).to_string()
            );
        }

        std::fs::write(&path, [b'a'; 5000]).unwrap();
        assert_eq!(load_error_message(&path).await, PasscodeHashFileError::TooLarge.to_string());

        let file = hash_file(&path);
        assert!(file.load_or_log_error().await.is_none());
        std::fs::write(&path, valid_hash).unwrap();
        assert!(file.load_or_log_error().await.is_some());
    }
}
