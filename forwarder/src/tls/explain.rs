//! Replaces rustls error messages with a description of what the peer did, and a remedy.

use std::io;

use rustls::{AlertDescription, Error};

use super::presenter::Presenter;

/// Explains a handshake failure that was not caused by the peer's certificate.
pub(super) fn handshake(error: &io::Error, presenter: &Presenter) -> String {
    let ended = |text| with_suspicion(text, presenter.suspicion());
    match rustls_error(error) {
        Some(Error::AlertReceived(alert)) => {
            ended(format!("the peer aborted the TLS handshake: {}", alert_text(*alert)))
        }
        Some(Error::InvalidMessage(_)) => {
            "the peer does not speak TLS: use its TLS port, or a scheme without TLS".to_owned()
        }
        Some(Error::PeerIncompatible(fault)) => {
            format!("no common TLS version or cipher: this side supports TLS 1.2 and 1.3 ({fault:?})")
        }
        Some(other) => format!("the TLS handshake failed: {other}"),
        None if error.kind() == io::ErrorKind::UnexpectedEof => ended(
            "the peer closed the connection during the TLS handshake (is this the TLS port?)".to_owned(),
        ),
        None => ended(format!("the TLS handshake failed: {error}")),
    }
}

/// Explains why an established session broke. `fresh` means that nothing was read from the peer yet.
pub(super) fn session(error: io::Error, presenter: &Presenter, fresh: bool) -> io::Error {
    let suspicion = presenter.suspicion().filter(|_| fresh);
    let text = match rustls_error(&error) {
        Some(Error::AlertReceived(alert)) => {
            format!("the peer aborted the TLS session: {}", alert_text(*alert))
        }
        Some(_) => return error,
        None if error.kind() == io::ErrorKind::UnexpectedEof => {
            "the peer closed the connection without a TLS shutdown".to_owned()
        }
        None if suspicion.is_none() => return error,
        None => error.to_string(),
    };
    io::Error::new(error.kind(), with_suspicion(text, suspicion))
}

fn with_suspicion(text: String, suspicion: Option<String>) -> String {
    suspicion.map(|suspicion| format!("{text}; {suspicion}")).unwrap_or(text)
}

fn rustls_error(error: &io::Error) -> Option<&Error> {
    error.get_ref().and_then(|inner| inner.downcast_ref())
}

fn alert_text(alert: AlertDescription) -> String {
    match alert {
        AlertDescription::CertificateRequired => "a client certificate is required".to_owned(),
        AlertDescription::UnknownCA => "it does not trust the CA of our certificate".to_owned(),
        AlertDescription::CertificateExpired => "our certificate has expired".to_owned(),
        AlertDescription::ProtocolVersion => "it supports neither TLS 1.2 nor 1.3".to_owned(),
        AlertDescription::UnrecognisedName => "it has no certificate for the requested host name".to_owned(),
        other => format!("alert {other:?}"),
    }
}
