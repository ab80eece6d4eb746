//! A certificate chain and its private key. They come from two files, which operators cannot replace atomically.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::pki_types::CertificateDer;
use rustls::sign::CertifiedKey;
use rustls::{Error, InconsistentKeys};
use topology::model::TlsIdentityFiles;

use super::certificate::CertificateInfo;
use super::crypto_provider;
use super::explain::{SUPPORTED_KEYS, VERSION_1_REMEDY, describe_tls_error};
use super::file::{PemFile, PemFileError};

/// A certificate and its matching key. Cheap to clone; its `Debug` does not show the key.
#[derive(Debug, Clone)]
pub struct CertificateWithKey {
    /// The path in the topology.
    cert_path: PathBuf,
    certificate: Arc<CertificateInfo>,
    key: Arc<CertifiedKey>,
}

impl CertificateWithKey {
    /// Reads both files. Fails if the key does not belong to the certificate. The caller checks
    /// whether the certificate has expired.
    pub async fn load(files: &TlsIdentityFiles) -> Result<Self, PemFileError> {
        let cert_file = PemFile::new("certificate", &files.cert);
        let chain = cert_file.read_certificates().await?;
        let certificate = parse_chain_leaf(&chain, cert_file)?;
        if certificate.is_version_1 {
            return Err(cert_file.error(VERSION_1_REMEDY));
        }

        let key_file = PemFile::new("key", &files.key);
        let der = key_file.read_private_key().await?;
        let signing_key = crypto_provider()
            .key_provider
            .load_private_key(der)
            .map_err(|_| key_file.error(format!("contains an unsupported key: use {SUPPORTED_KEYS}")))?;

        let pair = CertifiedKey::new(chain, signing_key);
        match pair.keys_match() {
            Ok(()) | Err(Error::InconsistentKeys(InconsistentKeys::Unknown)) => {}
            Err(Error::InconsistentKeys(_)) => {
                return Err(key_file.error(explain_key_mismatch(&pair, &files.cert)));
            }
            Err(error) => return Err(cert_file.error(format!("is unusable: {}", describe_tls_error(&error)))),
        }

        Ok(Self {
            cert_path: files.cert.clone(),
            certificate: Arc::new(certificate),
            key: Arc::new(pair),
        })
    }

    /// The leaf certificate, which is first in the chain.
    pub fn certificate(&self) -> &CertificateInfo {
        &self.certificate
    }

    /// The certificate and its key in the form that rustls needs.
    pub fn certified_key(&self) -> Arc<CertifiedKey> {
        Arc::clone(&self.key)
    }

    /// The path of the certificate's file.
    pub fn cert_path(&self) -> &Path {
        &self.cert_path
    }
}

/// Parses the whole chain, and returns the leaf. Fails if any certificate is invalid.
fn parse_chain_leaf(
    chain: &[CertificateDer<'_>],
    cert_file: PemFile<'_>,
) -> Result<CertificateInfo, PemFileError> {
    let mut leaf = None;
    for (index, der) in chain.iter().enumerate() {
        let Some(certificate) = CertificateInfo::parse(der) else {
            return Err(cert_file.error(format!("contains an invalid certificate at position {}", index + 1)));
        };
        leaf.get_or_insert(certificate);
    }
    leaf.ok_or_else(|| cert_file.error("contains no certificate"))
}

/// Explains why a key does not match its certificate.
fn explain_key_mismatch(pair: &CertifiedKey, cert_file: &Path) -> String {
    let matches_key = |der: &CertificateDer<'static>| {
        CertifiedKey::new(vec![der.clone()], Arc::clone(&pair.key))
            .keys_match()
            .is_ok()
    };

    let cert_file = cert_file.display();
    match pair.cert.iter().position(matches_key) {
        Some(index) => {
            format!(
                "belongs to certificate number {} in {cert_file}: put that one first, and its CAs after it",
                index + 1
            )
        }
        None => format!("does not match the certificate in {cert_file}: replace both"),
    }
}
