//! Verifies a peer's certificate with the standard rustls verifier, and adds a cause and a remedy to each rejection.
//!
//! As in Go and curl, a certificate that is itself trusted needs no chain. `openssl req -x509` marks it as a CA, which rustls
//! would refuse for a server.

use std::net::IpAddr;
use std::sync::{Arc, OnceLock};

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{WebPkiServerVerifier, verify_server_name};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, DigitallySignedStruct, Error, SignatureScheme};

use super::certificate::CertificateInfo;
use super::explain::{VERSION_1_REMEDY, describe_tls_error};
use super::trust_store::TrustStore;
use super::{TlsConnectError, crypto_provider, expiry};
use crate::clock::WallTime;

/// The verifier of one handshake.
#[derive(Debug)]
pub(super) struct ExplainingCertVerifier {
    inner: Arc<WebPkiServerVerifier>,
    authorities: TrustStore,
    host: String,
    rejection_reason: OnceLock<String>,
    expiry: OnceLock<Option<WallTime>>,
}

impl ExplainingCertVerifier {
    /// Accepts certificates for `host` that `authorities` have signed.
    pub(super) fn new(authorities: &TrustStore, host: &str) -> Result<Self, TlsConnectError> {
        let inner = WebPkiServerVerifier::builder_with_provider(authorities.roots(), crypto_provider())
            .build()
            .map_err(|error| TlsConnectError::Handshake(error.to_string()))?;

        let authorities = authorities.clone();
        let host = host.to_owned();
        Ok(Self {
            inner,
            authorities,
            host,
            rejection_reason: OnceLock::new(),
            expiry: OnceLock::new(),
        })
    }

    /// Why the certificate was rejected, if it was.
    pub(super) fn rejection_reason(&self) -> Option<String> {
        self.rejection_reason.get().cloned()
    }

    /// When the peer's certificate chain expires, whether or not it was accepted.
    pub(super) fn chain_expiry(&self) -> Option<WallTime> {
        *self.expiry.get()?
    }

    fn explain_rejection(&self, error: &Error, certificate: &CertificateInfo, now_seconds: i64) -> String {
        let Self { authorities, host, .. } = self;
        let CertificateInfo { subject, issuer, .. } = certificate;
        let describe_rejection =
            || format!("its certificate ({subject}) was rejected: {}", describe_tls_error(error));

        if let Some(reason) = certificate.validity_period_error(now_seconds) {
            return format!("its certificate ({subject}) {reason}");
        }
        let Error::InvalidCertificate(reason) = error else {
            return describe_rejection();
        };
        if certificate.is_version_1 {
            return format!("its certificate ({subject}) {VERSION_1_REMEDY}");
        }
        if !certificate.has_alt_names() {
            return format!(
                "its certificate ({subject}) has no subjectAltName, and the common name is ignored: reissue it \
                 with openssl's -addext subjectAltName={}",
                format_subject_alt_name(host)
            );
        }

        match reason {
            CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. } => format!(
                "its certificate is for {}, not for {host}: \
                 use one of these names, or add this one to the certificate",
                certificate.format_hosts()
            ),
            CertificateError::UnknownIssuer | CertificateError::Other(_) if subject == issuer => format!(
                "its certificate ({subject}) is self-signed, not signed by {}: {}",
                authorities.describe_source(),
                authorities.untrusted_ca_remedy()
            ),
            CertificateError::UnknownIssuer => format!(
                "its certificate ({subject}) is not signed by {}, but by {issuer}: {}, or have the peer send its \
                 intermediate certificates",
                authorities.describe_source(),
                authorities.untrusted_ca_remedy()
            ),
            CertificateError::BadSignature => format!(
                "its certificate ({subject}) claims to be signed by {issuer}, but not with the key of {}: {}",
                authorities.describe_source(),
                authorities.untrusted_ca_remedy()
            ),
            _ => describe_rejection(),
        }
    }
}

impl ServerCertVerifier for ExplainingCertVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let verify_at = |time| {
            if self.authorities.contains(end_entity) {
                return verify_name_and_dates(end_entity, server_name, time);
            }
            self.inner
                .verify_server_cert(end_entity, intermediates, server_name, ocsp_response, time)
        };
        let result = verify_at(now);

        self.expiry
            .get_or_init(|| expiry::chain_expiry(end_entity, intermediates, |time| verify_at(time).is_ok()));

        if let Err(error) = &result {
            let now_seconds = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
            self.rejection_reason
                .get_or_init(|| match CertificateInfo::parse(end_entity) {
                    Some(certificate) => self.explain_rejection(error, &certificate, now_seconds),
                    None => format!("its certificate was rejected: {}", describe_tls_error(error)),
                });
        }
        result
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.inner.verify_tls12_signature(message, cert, dss)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.inner.verify_tls13_signature(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.inner.supported_verify_schemes()
    }
}

fn verify_name_and_dates(
    certificate: &CertificateDer<'_>,
    name: &ServerName<'_>,
    now: UnixTime,
) -> Result<ServerCertVerified, Error> {
    verify_server_name(&ParsedCertificate::try_from(certificate)?, name)?;

    let info = CertificateInfo::parse(certificate).ok_or(CertificateError::BadEncoding)?;
    let now_seconds = now.as_secs().cast_signed();
    if now_seconds < info.not_before_seconds {
        return Err(CertificateError::NotValidYet.into());
    }
    if now_seconds > info.not_after_seconds {
        return Err(CertificateError::Expired.into());
    }
    Ok(ServerCertVerified::assertion())
}

/// Formats `host` as a subjectAltName in openssl syntax.
fn format_subject_alt_name(host: &str) -> String {
    let kind = if host.parse::<IpAddr>().is_ok() { "IP" } else { "DNS" };
    format!("{kind}:{host}")
}
