//! Replaces rustls error messages with a description of what the peer did, and a remedy.

use std::io;

use rustls::{AlertDescription, Error};

use super::client_cert::ClientCertResolver;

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
        Some(Error::PeerIncompatible(reason)) => {
            format!("no common TLS version or cipher: this side supports TLS 1.2 and 1.3 ({reason:?})")
        }
        Some(other) => format!("the TLS handshake failed: {other}"),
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
        Some(_) => return error,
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
        other => format!("alert {other:?}"),
    }
}
