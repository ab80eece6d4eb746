//! A certificate chain and its private key. They come from two files, which operators cannot replace atomically.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::pki_types::CertificateDer;
use rustls::sign::CertifiedKey;
use rustls::{Error, InconsistentKeys};
use topology::model::TlsIdentity;

use super::certificate::Certificate;
use super::file::{FileError, PemFile};
use super::provider;

/// A certificate and its matching key. Cheap to clone; its `Debug` does not show the key.
#[derive(Debug, Clone)]
pub struct Identity {
    /// The path in the topology.
    cert: PathBuf,
    certificate: Arc<Certificate>,
    key: Arc<CertifiedKey>,
}

impl Identity {
    /// Reads both files. Fails if the key does not belong to the certificate. The caller checks
    /// whether the certificate has expired.
    pub async fn read(files: &TlsIdentity) -> Result<Self, FileError> {
        let cert = PemFile::new("certificate", &files.cert);
        let key = PemFile::new("key", &files.key);
        let chain = cert.certificates().await?;
        let certificate = parsed(&chain, cert)?;
        let der = key.key().await?;
        let signing = provider().key_provider.load_private_key(der).map_err(|_| {
            key.error("contains an unsupported key: use RSA, ECDSA (P-256, P-384) or Ed25519")
        })?;
        let pair = CertifiedKey::new(chain, signing);
        match pair.keys_match() {
            Ok(()) | Err(Error::InconsistentKeys(InconsistentKeys::Unknown)) => {}
            Err(_) => return Err(key.error(misfit(&pair, &files.cert))),
        }
        Ok(Self { cert: files.cert.clone(), certificate: Arc::new(certificate), key: Arc::new(pair) })
    }

    /// The leaf certificate, which is first in the chain.
    pub fn certificate(&self) -> &Certificate {
        &self.certificate
    }

    /// The certificate and its key in the form that rustls needs.
    pub fn certified_key(&self) -> Arc<CertifiedKey> {
        Arc::clone(&self.key)
    }

    /// The path of the certificate's file.
    pub fn file(&self) -> &Path {
        &self.cert
    }
}

/// Parses the whole chain, and returns the leaf. Fails if any certificate is invalid.
fn parsed(chain: &[CertificateDer<'_>], cert: PemFile<'_>) -> Result<Certificate, FileError> {
    let mut leaf = None;
    for (place, der) in chain.iter().enumerate() {
        let Some(certificate) = Certificate::parse(der) else {
            return Err(cert.error(format!("contains an invalid certificate at position {}", place + 1)));
        };
        leaf.get_or_insert(certificate);
    }
    leaf.ok_or_else(|| cert.error("contains no certificate"))
}

/// Explains why a key does not match its certificate.
fn misfit(pair: &CertifiedKey, cert: &Path) -> String {
    let fits = |der: &CertificateDer<'static>| {
        CertifiedKey::new(vec![der.clone()], Arc::clone(&pair.key)).keys_match().is_ok()
    };
    let cert = cert.display();
    match pair.cert.iter().position(fits) {
        Some(place) => {
            format!(
                "belongs to certificate number {} in {cert}: put that one first, and its CAs after it",
                place + 1
            )
        }
        None => format!("does not match the certificate in {cert}: replace both"),
    }
}
