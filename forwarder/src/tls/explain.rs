//! Replaces rustls error messages with a description of what the peer did, and a remedy.

use std::fmt::Debug;
use std::io;

use rustls::{AlertDescription, CertificateError, Error, OtherError};

use super::client_cert::ClientCertResolver;

/// The keys that a certificate may have.
pub(super) const SUPPORTED_KEYS: &str = "RSA of at least 2048 bits, ECDSA (P-256, P-384, P-521) or Ed25519";
/// Before OpenSSL 3.2, `openssl x509 -req` creates such a certificate unless it is given an extension.
pub(super) const VERSION_1_REMEDY: &str = "has X.509 version 1, which is not supported: reissue it with an extension, \
    as in openssl x509 -req -extfile <(echo subjectAltName=DNS:NAME)";
const CA_AS_LEAF_REMEDY: &str = "is a CA certificate, which only signs others: sign a new one with it, or reissue it \
    with openssl's -addext basicConstraints=critical,CA:FALSE";

/// Explains a handshake failure that was not caused by the peer's certificate.
pub(super) fn explain_handshake_error(error: &io::Error, client_cert: &ClientCertResolver) -> String {
    let with_hint = |text| append_hint(text, client_cert.rejection_hint());

    match as_rustls_error(error) {
        Some(Error::AlertReceived(alert)) => {
            with_hint(format!("the peer aborted the TLS handshake: {}", describe_alert(*alert)))
        }
        Some(Error::InvalidMessage(_)) => {
            "the peer does not speak TLS: use its TLS port, or a scheme without TLS".to_owned()
        }
        Some(other) => format!("the TLS handshake failed: {}", describe_tls_error(other)),
        None if error.kind() == io::ErrorKind::UnexpectedEof => with_hint(
            "the peer closed the connection during the TLS handshake (is this the TLS port?)".to_owned(),
        ),
        None => with_hint(format!("the TLS handshake failed: {error}")),
    }
}

/// Explains why an established session broke. `is_fresh` means that nothing was read from the peer yet.
pub(super) fn explain_session_error(
    error: io::Error,
    client_cert: &ClientCertResolver,
    is_fresh: bool,
) -> io::Error {
    // A peer that has sent data has accepted the client certificate.
    let hint = if is_fresh { client_cert.rejection_hint() } else { None };

    let text = match as_rustls_error(&error) {
        Some(Error::AlertReceived(alert)) => {
            format!("the peer aborted the TLS session: {}", describe_alert(*alert))
        }
        Some(other) => format!("the TLS session failed: {}", describe_tls_error(other)),
        None if error.kind() == io::ErrorKind::UnexpectedEof => {
            "the peer closed the connection without a TLS shutdown".to_owned()
        }
        None if hint.is_none() => return error,
        None => error.to_string(),
    };
    io::Error::new(error.kind(), append_hint(text, hint))
}

fn append_hint(text: String, hint: Option<String>) -> String {
    match hint {
        Some(hint) => format!("{text}; {hint}"),
        None => text,
    }
}

fn as_rustls_error(error: &io::Error) -> Option<&Error> {
    error.get_ref().and_then(|inner| inner.downcast_ref())
}

fn describe_alert(alert: AlertDescription) -> String {
    match alert {
        AlertDescription::CertificateRequired => "a client certificate is required".to_owned(),
        AlertDescription::UnknownCA => "it does not trust the CA of our certificate".to_owned(),
        AlertDescription::CertificateExpired => "our certificate has expired".to_owned(),
        AlertDescription::ProtocolVersion => "it supports neither TLS 1.2 nor 1.3".to_owned(),
        AlertDescription::UnrecognisedName => "it has no certificate for the requested host name".to_owned(),
        AlertDescription::HandshakeFailure | AlertDescription::InsufficientSecurity => {
            "it accepts none of our ciphers, curves or key types, or it requires a client certificate"
                .to_owned()
        }
        other => format!("alert \"{}\"", spell_out_variant(&other)),
    }
}

/// Describes an error of a connection that may use TLS.
pub fn describe_io_error(error: &io::Error) -> String {
    as_rustls_error(error).map_or_else(|| error.to_string(), describe_tls_error)
}

/// Describes an error of rustls, whose own messages often contain Rust values.
pub fn describe_tls_error(error: &Error) -> String {
    match error {
        Error::InvalidCertificate(reason) => describe_certificate_error(reason),
        Error::AlertReceived(alert) => format!("alert \"{}\"", spell_out_variant(alert)),
        Error::PeerIncompatible(reason) => format!(
            "no common TLS version or cipher: this side supports TLS 1.2 and 1.3 ({})",
            spell_out_variant(reason)
        ),
        Error::PeerMisbehaved(reason) => {
            format!("the peer violates the protocol: {}", spell_out_variant(reason))
        }
        Error::General(text) => text.clone(),
        other => spell_out_variant(other),
    }
}

fn describe_certificate_error(error: &CertificateError) -> String {
    match error {
        CertificateError::UnsupportedSignatureAlgorithmContext { .. }
        | CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { .. } => {
            format!("it has an unsupported signature or key: use SHA-256 or better, with {SUPPORTED_KEYS}")
        }
        CertificateError::ExpiredContext { .. } => "it has expired, or its CA has".to_owned(),
        CertificateError::NotValidYetContext { .. } => "it is not valid yet, or its CA is not".to_owned(),
        CertificateError::InvalidPurposeContext { required, .. } => {
            format!("its extendedKeyUsage does not allow {required}")
        }
        CertificateError::BadSignature => {
            format!("it has a wrong signature, or a key other than {SUPPORTED_KEYS}")
        }
        // These come from webpki, which rustls does not export.
        CertificateError::Other(OtherError(cause)) => match spell_out_variant(cause).as_str() {
            "unsupported cert version" => format!("it {VERSION_1_REMEDY}"),
            "ca used as end entity" => format!("it {CA_AS_LEAF_REMEDY}"),
            words => words.to_owned(),
        },
        other => spell_out_variant(other),
    }
}

/// The name of an enum variant in words, without its fields: `BadRecordMac` becomes "bad record mac".
fn spell_out_variant(value: &impl Debug) -> String {
    let mut words = String::new();
    let mut follows_lowercase = false;
    for character in format!("{value:?}").chars().take_while(char::is_ascii_alphanumeric) {
        if character.is_ascii_uppercase() && follows_lowercase {
            words.push(' ');
        }
        follows_lowercase = !character.is_ascii_uppercase();
        words.push(character.to_ascii_lowercase());
    }
    words
}
