//! Reads PEM files with certificates and keys. No error quotes the content, because it may be a secret.

use std::path::{Path, PathBuf};

use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio::fs::File;
use tokio::io::AsyncReadExt;
use topology::text::decode_lossy;

/// The maximum PEM file size. A bundle of all public CAs is a quarter of this size.
const MAX_PEM_FILE_BYTES: usize = 1024 * 1024;

/// Why a file cannot be used. The file is reread the next time it is needed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the {kind} file {} {reason}", file.display())]
pub struct PemFileError {
    /// The expected kind of content.
    pub kind: &'static str,
    /// The path in the topology.
    pub file: PathBuf,
    /// The problem and its remedy.
    pub reason: String,
}

/// A file, and its expected kind of content.
#[derive(Debug, Clone, Copy)]
pub(super) struct PemFile<'a> {
    kind: &'static str,
    file: &'a Path,
}

impl<'a> PemFile<'a> {
    /// `kind` is `CA`, `certificate` or `key`.
    pub(super) fn new(kind: &'static str, file: &'a Path) -> Self {
        Self { kind, file }
    }

    pub(super) fn error(self, reason: impl Into<String>) -> PemFileError {
        PemFileError {
            kind: self.kind,
            file: self.file.to_owned(),
            reason: reason.into(),
        }
    }

    /// Reads all certificates in the file. Fails if there is none.
    pub(super) async fn read_certificates(self) -> Result<Vec<CertificateDer<'static>>, PemFileError> {
        let content = self.read_content().await?;
        let certificates: Vec<_> = CertificateDer::pem_slice_iter(content.as_bytes())
            .collect::<Result<_, _>>()
            .map_err(|error| self.syntax_error(&error))?;

        if certificates.is_empty() {
            return Err(self.error(
                "contains no PEM certificate: expected the line -----BEGIN CERTIFICATE----- (openssl x509 \
                 -inform DER converts DER to PEM)",
            ));
        }
        Ok(certificates)
    }

    /// Reads the private key in the file.
    pub(super) async fn read_private_key(self) -> Result<PrivateKeyDer<'static>, PemFileError> {
        let content = self.read_content().await?;
        if content.contains("ENCRYPTED") {
            return Err(self.error(
                "is encrypted, which is not supported: remove the passphrase with openssl pkey -in FILE -out NEW",
            ));
        }

        match PrivateKeyDer::from_pem_slice(content.as_bytes()) {
            Ok(key) => Ok(key),
            Err(pem::Error::NoItemsFound) => {
                Err(self.error("contains no PEM private key: expected the line -----BEGIN PRIVATE KEY-----"))
            }
            Err(error) => Err(self.syntax_error(&error)),
        }
    }

    async fn read_content(self) -> Result<String, PemFileError> {
        let mut content = Vec::new();
        // The extra byte shows that the file is too large.
        let read_limit = MAX_PEM_FILE_BYTES as u64 + 1;
        let read = async {
            let file = File::open(self.file).await?;
            file.take(read_limit).read_to_end(&mut content).await
        };
        if let Err(cause) = read.await {
            return Err(self.error(format!("cannot be read: {cause}")));
        }

        if content.len() > MAX_PEM_FILE_BYTES {
            return Err(self.error("is larger than 1 MiB: it should contain only PEM certificates or keys"));
        }
        Ok(decode_lossy(&content))
    }

    /// Describes a PEM error. The parser's own message is not used, because it could quote a private key.
    fn syntax_error(self, error: &pem::Error) -> PemFileError {
        self.error(match error {
            pem::Error::MissingSectionEnd { .. } => {
                "is truncated: a -----BEGIN has no -----END (is it still being written?)"
            }
            pem::Error::IllegalSectionStart { .. } => "contains a malformed -----BEGIN line",
            _ => "is not PEM: the text between -----BEGIN and -----END is not base64",
        })
    }
}
