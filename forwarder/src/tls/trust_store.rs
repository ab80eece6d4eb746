//! The trusted CAs, from a file or from the system trust store.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::RootCertStore;
use rustls::pki_types::CertificateDer;

use super::CertificateInfo;
use super::explain::describe_tls_error;
use super::file::{PemFile, PemFileError};

/// Trusted CAs. Cheap to clone.
#[derive(Debug, Clone)]
pub struct TrustStore {
    /// `None` if these are the system's CAs.
    file: Option<PathBuf>,
    roots: Arc<RootCertStore>,
    certificates: Arc<[CertificateDer<'static>]>,
    last_expiry_seconds: Option<i64>,
}

impl TrustStore {
    /// Reads the CAs in `file`. Fails if any certificate is invalid.
    pub async fn from_file(file: &Path) -> Result<Self, PemFileError> {
        let pem = PemFile::new("CA", file);
        let certificates = pem.read_certificates().await?;

        let mut roots = RootCertStore::empty();
        let mut expiries = Vec::new();
        for (index, certificate) in certificates.iter().cloned().enumerate() {
            expiries.extend(CertificateInfo::parse(&certificate).map(|info| info.not_after_seconds));
            if let Err(error) = roots.add(certificate) {
                let reason = format!(
                    "contains an invalid certificate at position {}: {}",
                    index + 1,
                    describe_tls_error(&error)
                );
                return Err(pem.error(reason));
            }
        }

        Ok(Self {
            file: Some(file.to_owned()),
            roots: Arc::new(roots),
            certificates: certificates.into(),
            last_expiry_seconds: expiries.into_iter().max(),
        })
    }

    /// Reads the system trust store (`SSL_CERT_FILE`, or a directory such as /etc/ssl/certs). This takes several
    /// milliseconds, and is repeated on each connect to pick up changes.
    pub(super) fn from_system() -> Result<Self, PemFileError> {
        let mut roots = RootCertStore::empty();
        let trust_store = rustls_native_certs::load_native_certs();
        let (valid_count, _invalid_count) = roots.add_parsable_certificates(trust_store.certs.clone());
        if valid_count == 0 {
            let directory = PathBuf::from("/etc/ssl/certs");
            return Err(PemFile::new("system CA", &directory)
                .error("contains no CA: install the ca-certificates package, or set `ca` to a CA file"));
        }

        Ok(Self {
            file: None,
            roots: Arc::new(roots),
            certificates: trust_store.certs.into(),
            last_expiry_seconds: None,
        })
    }

    /// When the last CA in the file expires, in seconds since the Unix epoch. `None` for the system's CAs.
    pub fn last_expiry_seconds(&self) -> Option<i64> {
        self.last_expiry_seconds
    }

    /// The CAs in the form that rustls needs.
    pub fn roots(&self) -> Arc<RootCertStore> {
        Arc::clone(&self.roots)
    }

    /// Whether exactly this `certificate` is trusted.
    pub(super) fn contains(&self, certificate: &CertificateDer<'_>) -> bool {
        self.certificates
            .iter()
            .any(|trusted| trusted.as_ref() == certificate.as_ref())
    }

    /// Describes where the CAs come from, for error messages.
    pub(super) fn describe_source(&self) -> String {
        match &self.file {
            Some(file) => format!("a CA in {}", file.display()),
            None => "a CA that this system trusts".to_owned(),
        }
    }

    /// Describes how to trust another CA, for error messages.
    pub(super) fn untrusted_ca_remedy(&self) -> &'static str {
        match self.file {
            Some(_) => "add that CA's certificate to the file",
            None => "set `ca` (`--ca` on the command line) to a file with that CA's certificate",
        }
    }
}
