//! Signs, verifies and encodes certificates. Only this module uses rcgen. It does no I/O.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use forwarder::tls::CertificateInfo;
use forwarder::tls::crypto_provider;
use pem::{EncodeConfig, LineEnding, Pem};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, DnValue, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyIdMethod, KeyPair, KeyUsagePurpose, date_time_ymd,
};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::{CertificateError, RootCertStore};
use topology::text::decode_lossy;
use x509_parser::der_parser::asn1_rs::Tag;
use x509_parser::extensions::ParsedExtension;

use super::needs::CertificateNeeds;

pub(super) const DAY_SECONDS: i64 = 24 * 3600;
const CA_LIFETIME_DAYS: i64 = 3650;
const CERTIFICATE_LIFETIME_DAYS: i64 = 365;

/// The certificates of one PEM file. Anything else in the file, such as a key, is dropped.
pub(super) struct Chain {
    first: CertificateDer<'static>,
    rest: Vec<CertificateDer<'static>>,
    /// The names and validity of the first certificate.
    pub(super) info: CertificateInfo,
}

impl Chain {
    pub(super) fn parse(pem: &[u8]) -> Option<Self> {
        let pem = decode_lossy(pem);
        let mut certificates = CertificateDer::pem_slice_iter(pem.as_bytes());
        let first = certificates.next()?.ok()?;
        let rest = certificates.collect::<Result<_, _>>().ok()?;
        Some(Self { info: CertificateInfo::parse(&first)?, first, rest })
    }

    pub(super) fn to_pem(&self) -> String {
        self.certificates()
            .map(|der| encode_pem("CERTIFICATE", der))
            .collect()
    }

    fn certificates(&self) -> impl Iterator<Item = &CertificateDer<'static>> {
        std::iter::once(&self.first).chain(&self.rest)
    }

    /// Checks the validity period and the names. The error continues a sentence about the certificate.
    pub(super) fn verify_names(&self, needs: &CertificateNeeds<'_>, now_seconds: i64) -> Result<()> {
        ensure!(!self.info.is_ca, "is a CA certificate");
        if let Some(problem) = self.info.validity_period_error(now_seconds) {
            return Err(anyhow!(problem));
        }

        let leaf = ParsedCertificate::try_from(&self.first).map_err(explain)?;
        for host in &needs.hosts {
            let name = ServerName::try_from(canonical_host(host));
            ensure!(
                name.is_ok_and(|name| verify_server_name(&leaf, &name).is_ok()),
                "lacks the subject alternative name {host}"
            );
        }

        let names = self.info.subject_names();
        for name in &needs.user_names {
            ensure!(
                names.iter().any(|own| own == name),
                "lacks the name `{name}`, which its user's `certificate` expects"
            );
        }
        Ok(())
    }

    /// Checks the signatures and key usages as a peer would. The error continues a sentence about the certificate.
    pub(super) fn verify_trust(
        &self,
        authorities: &Self,
        needs: &CertificateNeeds<'_>,
        now_seconds: i64,
    ) -> Result<()> {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(authorities.certificates().cloned());
        let provider = crypto_provider();
        let now = UnixTime::since_unix_epoch(since_epoch(now_seconds));

        let is_server = !needs.hosts.is_empty() || !needs.is_client;
        if is_server {
            let leaf = ParsedCertificate::try_from(&self.first).map_err(explain)?;
            let algorithms = provider.signature_verification_algorithms.all;
            verify_server_cert_signed_by_trust_anchor(&leaf, &roots, &self.rest, now, algorithms)
                .map_err(explain)?;
        }
        if needs.is_client {
            let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider).build()?;
            verifier
                .verify_client_cert(&self.first, &self.rest, now)
                .map_err(explain)?;
        }
        Ok(())
    }
}

fn explain(error: rustls::Error) -> anyhow::Error {
    match error {
        rustls::Error::InvalidCertificate(
            CertificateError::UnknownIssuer | CertificateError::BadSignature,
        ) => {
            anyhow!("is not signed by a CA in ca.pem")
        }
        rustls::Error::InvalidCertificate(error) => anyhow!("would be rejected: {error}"),
        error => anyhow!("would be rejected: {error}"),
    }
}

/// The names in a generated certificate.
#[derive(PartialEq, Eq)]
pub(super) struct Names {
    common_name: String,
    alt_names: BTreeSet<String>,
}

impl Names {
    pub(super) fn needed(holder: &str, needs: &CertificateNeeds<'_>) -> Self {
        let mut names = Self {
            common_name: holder.to_owned(),
            alt_names: needs
                .hosts
                .union(&needs.optional_hosts)
                .map(|host| canonical_host(host))
                .collect(),
        };
        for &name in &needs.user_names {
            if ServerName::try_from(name).is_ok() {
                names.alt_names.insert(name.to_owned());
            } else {
                names.common_name = name.to_owned();
            }
        }
        names
    }

    pub(super) fn of(info: &CertificateInfo) -> Self {
        let addresses = info.addresses.iter().map(IpAddr::to_string);
        Self {
            common_name: info.common_name.clone().unwrap_or_default(),
            alt_names: info.dns_names.iter().cloned().chain(addresses).collect(),
        }
    }
}

fn canonical_host(host: &str) -> String {
    match host.parse::<IpAddr>() {
        Ok(address) => address.to_string(),
        Err(_) => host.trim_end_matches('.').to_ascii_lowercase(),
    }
}

/// A key that can sign or be certified.
pub(super) struct Key(KeyPair);

impl Key {
    /// Generates an ECDSA P-256 key.
    pub(super) fn generate() -> Result<Self> {
        Ok(Self(KeyPair::generate().context("cannot generate a key")?))
    }

    /// Parses an unencrypted PKCS #8 key.
    pub(super) fn parse(pem: &[u8]) -> Option<Self> {
        KeyPair::from_pem(&extract_key(pem)?).ok().map(Self)
    }

    pub(super) fn to_pem(&self) -> String {
        self.0.serialize_pem()
    }
}

/// Returns the first private key of a PEM file, without the rest of the file.
pub(super) fn extract_key(pem: &[u8]) -> Option<String> {
    let key = PrivateKeyDer::from_pem_slice(decode_lossy(pem).as_bytes()).ok()?;
    let label = match key {
        PrivateKeyDer::Pkcs1(_) => "RSA PRIVATE KEY",
        PrivateKeyDer::Sec1(_) => "EC PRIVATE KEY",
        _ => "PRIVATE KEY",
    };
    Some(encode_pem(label, key.secret_der()))
}

/// Returns a self-signed CA certificate in PEM format.
pub(super) fn create_authority(mesh: &str, key: &Key, now_seconds: i64) -> Result<String> {
    let names = Names { common_name: mesh.to_owned(), alt_names: BTreeSet::new() };
    let mut params = base_params(&names, now_seconds, CA_LIFETIME_DAYS)?;
    params
        .distinguished_name
        .push(DnType::OrganizationName, "Packetboat CA");
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    Ok(params.self_signed(&key.0)?.pem())
}

/// Issues a server and client certificate, signed by the first of `authorities`.
pub(super) fn issue(
    names: &Names,
    key: &Key,
    authorities: &Chain,
    ca_key: &Key,
    now_seconds: i64,
) -> Result<Chain> {
    let mut params = base_params(names, now_seconds, CERTIFICATE_LIFETIME_DAYS)?;
    // Clients reject a certificate once its CA has expired, so the alerts on its own expiry must fire by then.
    params.not_after = params
        .not_after
        .min(date_time_ymd(1970, 1, 1) + since_epoch(authorities.info.not_after_seconds));
    params.is_ca = IsCa::ExplicitNoCa;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages =
        vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    params.use_authority_key_identifier_extension = true;

    let issuer_params = issuer_params(&authorities.first)
        .context("the CA subject repeats an attribute or has an unsupported encoding")?;
    let certificate = params.signed_by(&key.0, &Issuer::new(issuer_params, &ca_key.0))?;
    let mut chain = Chain::parse(certificate.pem().as_bytes()).context("the new certificate is invalid")?;

    // A client that trusts only the root needs the intermediate CA.
    if authorities.info.subject != authorities.info.issuer {
        chain.rest.push(authorities.first.clone());
    }
    Ok(chain)
}

fn base_params(names: &Names, now_seconds: i64, lifetime_days: i64) -> Result<CertificateParams> {
    let mut params = CertificateParams::new(Vec::from_iter(names.alt_names.iter().cloned()))?;
    params.distinguished_name = DistinguishedName::new();
    params
        .distinguished_name
        .push(DnType::CommonName, names.common_name.as_str());

    // The certificate is backdated for hosts whose clock is behind.
    let epoch = date_time_ymd(1970, 1, 1);
    params.not_before = epoch + since_epoch(now_seconds - DAY_SECONDS);
    params.not_after = epoch + since_epoch(now_seconds + lifetime_days * DAY_SECONDS);

    // The default serial number is derived from the key, which a renewal keeps.
    let mut serial_number = vec![0; 16];
    getrandom::fill(&mut serial_number).context("cannot generate a serial number")?;
    params.serial_number = Some(serial_number.into());
    Ok(params)
}

/// Copies the subject and key identifier of a CA. Verifiers compare them byte by byte, so string types are preserved.
fn issuer_params(der: &[u8]) -> Option<CertificateParams> {
    let (_, certificate) = x509_parser::parse_x509_certificate(der).ok()?;
    let mut params = CertificateParams::default();

    params.distinguished_name = DistinguishedName::new();
    for attribute in certificate.subject().iter_attributes() {
        let oid: Vec<_> = attribute.attr_type().iter()?.collect();
        let text = attribute.as_str().ok()?;
        let value = match attribute.attr_value().header.tag() {
            Tag::PrintableString => DnValue::PrintableString(text.try_into().ok()?),
            Tag::Ia5String => DnValue::Ia5String(text.try_into().ok()?),
            _ => DnValue::Utf8String(text.to_owned()),
        };

        // rcgen keeps one value per attribute type.
        let kind = DnType::from_oid(&oid);
        if params.distinguished_name.get(&kind).is_some() {
            return None;
        }
        params.distinguished_name.push(kind, value);
    }

    for extension in certificate.extensions() {
        if let ParsedExtension::SubjectKeyIdentifier(identifier) = extension.parsed_extension() {
            params.key_identifier_method = KeyIdMethod::PreSpecified(identifier.0.to_vec());
        }
    }
    Some(params)
}

fn since_epoch(seconds: i64) -> Duration {
    Duration::from_secs(u64::try_from(seconds).unwrap_or_default())
}

fn encode_pem(label: &str, der: &[u8]) -> String {
    pem::encode_config(&Pem::new(label, der), EncodeConfig::new().set_line_ending(LineEnding::LF))
}
