//! Certificates for tests: a CA, the certificates that it signs, and the files of both.

#![allow(missing_docs, clippy::unwrap_used, reason = "this is test code")]

use std::path::{Path, PathBuf};

use rcgen::{
    BasicConstraints, CertificateParams, DnType, DnValue, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, date_time_ymd,
};
use topology::model::TlsIdentityFiles;

/// A CA.
pub struct TestCertificateAuthority {
    issuer: Issuer<'static, KeyPair>,
    pem: String,
}

/// The content of a certificate that is to be issued.
#[derive(Clone)]
pub struct CertificateSpec {
    pub common_name: DnValue,
    /// Hosts and addresses.
    pub names: Vec<String>,
    /// The certificate is valid from the first day of the first year to the first day of the second.
    pub validity_years: (i32, i32),
    pub is_ca: bool,
}

/// An issued certificate with its key.
pub struct IssuedTestCertificate {
    pub chain: Vec<Vec<u8>>,
    pub cert_pem: String,
    pub key_pem: String,
}

impl CertificateSpec {
    /// A certificate for these hosts and addresses that is valid now.
    pub fn for_hosts(names: &[&str]) -> Self {
        let names = names.iter().map(|&name| name.to_owned()).collect();
        Self {
            common_name: "leaf".into(),
            names,
            validity_years: (2020, 2120),
            is_ca: false,
        }
    }

    fn params(&self) -> CertificateParams {
        let mut params = CertificateParams::new(self.names.clone()).unwrap();
        params.distinguished_name = rcgen::DistinguishedName::new();
        params
            .distinguished_name
            .push(DnType::CommonName, self.common_name.clone());

        let (start_year, end_year) = self.validity_years;
        params.not_before = date_time_ymd(start_year, 1, 1);
        params.not_after = date_time_ymd(end_year, 1, 1);

        if self.is_ca {
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::DigitalSignature];
        } else {
            params.extended_key_usages =
                vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        }
        params
    }

    /// Issues the certificate, signed with its own key.
    pub fn issue_self_signed(&self) -> IssuedTestCertificate {
        let key = KeyPair::generate().unwrap();
        let certificate = self.params().self_signed(&key).unwrap();
        IssuedTestCertificate {
            chain: vec![certificate.der().to_vec()],
            cert_pem: certificate.pem(),
            key_pem: key.serialize_pem(),
        }
    }
}

impl TestCertificateAuthority {
    pub fn new(common_name: &str) -> Self {
        let leaf = CertificateSpec {
            common_name: common_name.into(),
            is_ca: true,
            ..CertificateSpec::for_hosts(&[])
        };
        let params = leaf.params();
        let key = KeyPair::generate().unwrap();
        let pem = params.self_signed(&key).unwrap().pem();
        Self { issuer: Issuer::new(params, key), pem }
    }

    /// Creates a CA whose certificate this one has signed.
    pub fn issue_intermediate(&self, common_name: &str) -> Self {
        let leaf = CertificateSpec {
            common_name: common_name.into(),
            is_ca: true,
            ..CertificateSpec::for_hosts(&[])
        };
        let params = leaf.params();
        let key = KeyPair::generate().unwrap();
        let pem = params.signed_by(&key, &self.issuer).unwrap().pem();
        Self { issuer: Issuer::new(params, key), pem }
    }

    pub fn issue(&self, leaf: CertificateSpec) -> IssuedTestCertificate {
        let key = KeyPair::generate().unwrap();
        let certificate = leaf.params().signed_by(&key, &self.issuer).unwrap();
        IssuedTestCertificate {
            chain: vec![certificate.der().to_vec()],
            cert_pem: certificate.pem(),
            key_pem: key.serialize_pem(),
        }
    }

    pub fn pem(&self) -> &str {
        &self.pem
    }

    /// Writes the certificate of the CA into a file in `dir`.
    pub fn write_file(&self, dir: &Path, name: &str) -> PathBuf {
        write_file_atomically(dir, &format!("{name}.pem"), &self.pem)
    }
}

impl IssuedTestCertificate {
    /// Writes the certificate and the key into files in `dir`.
    pub fn write_files(&self, dir: &Path, name: &str) -> TlsIdentityFiles {
        TlsIdentityFiles {
            cert: write_file_atomically(dir, &format!("{name}.pem"), &self.cert_pem),
            key: write_file_atomically(dir, &format!("{name}.key"), &self.key_pem),
        }
    }
}

/// Writes a file in `dir`. Replaces an older file atomically, as careful tools do.
pub fn write_file_atomically(dir: &Path, name: &str, content: &str) -> PathBuf {
    let file = dir.join(name);
    let temporary_file = dir.join(format!("{name}.new"));

    std::fs::write(&temporary_file, content).unwrap();
    std::fs::rename(temporary_file, &file).unwrap();
    file
}
