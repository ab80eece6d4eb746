//! Requests a tunnel from a SOCKS5 proxy, and names the leg and the remedy of each failure.

use std::sync::atomic::{AtomicBool, Ordering};

use tokio::io::{AsyncRead, AsyncWrite};
use tokio_socks::Error;
use tokio_socks::tcp::Socks5Stream;
use tokio_util::io::InspectWriter;
use topology::model::Endpoint;

use super::{ProxyCredentials, ProxyTunnelLegError, login_remedy, unreachable_target_remedy};

/// Logs in, sets `has_requested_tunnel`, and waits for the tunnel.
pub(super) async fn request_tunnel(
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    login: Option<&ProxyCredentials<'_>>,
    target: &Endpoint,
    has_requested_tunnel: &AtomicBool,
) -> Result<(), ProxyTunnelLegError> {
    // The library does not report its stage. Only the request has the version 5, the command 1 and an address.
    let stream = InspectWriter::new(stream, |bytes| {
        if matches!(bytes, [5, 1, 0, _, ..]) {
            has_requested_tunnel.store(true, Ordering::Relaxed);
        }
    });

    let address = (target.host.as_str(), target.port);
    let result = match login {
        Some(ProxyCredentials { name, passcode, .. }) => {
            Socks5Stream::connect_with_password_and_socket(stream, address, name, passcode.expose_secret())
                .await
        }
        None => Socks5Stream::connect_with_socket(stream, address).await,
    };

    match result {
        Ok(_) => Ok(()),
        Err(error) if has_requested_tunnel.load(Ordering::Relaxed) => {
            Err(explain_tunnel_error(&error, target))
        }
        Err(error) => Err(explain_login_error(error, login)),
    }
}

fn explain_login_error(error: Error, login: Option<&ProxyCredentials<'_>>) -> ProxyTunnelLegError {
    let reason = match (error, login) {
        (Error::Io(error), _) => return error.into(),
        (Error::NoAcceptableAuthMethods | Error::AuthorizationRequired, None) => {
            format!("the proxy requires a login; {}", login_remedy(None))
        }
        (Error::NoAcceptableAuthMethods, Some(_)) => {
            "the proxy does not accept password authentication from this host; enable its username method"
                .to_owned()
        }
        (Error::PasswordAuthFailure(_), _) => {
            format!("the proxy rejected the login; {}", login_remedy(login))
        }
        (Error::InvalidAuthValues(_), Some(login)) => format!(
            "the login or the passcode in {} is longer than the 255 bytes that SOCKS5 can carry; use a shorter one",
            login.file.display()
        ),
        _ => "its response is not SOCKS5; check the scheme and port in the proxy URL".to_owned(),
    };
    ProxyTunnelLegError::ToProxy(reason)
}

fn explain_tunnel_error(error: &Error, target: &Endpoint) -> ProxyTunnelLegError {
    let remedy = match error {
        Error::ConnectionNotAllowedByRuleset => "add a proxy rule that allows this connection".to_owned(),
        Error::CommandNotSupported => "allow the connect command on the proxy".to_owned(),
        Error::AddressTypeNotSupported => "use the IPv4 address of the next hop".to_owned(),
        _ => unreachable_target_remedy(target),
    };
    let cause = match error {
        // ssh closes the connection if it cannot connect.
        Error::Io(_) => "closed the connection".to_owned(),
        // The library has this name for every unknown code.
        Error::UnknownAuthMethod => "returned an unknown error".to_owned(),
        _ => format!("returned \"{error}\""),
    };
    ProxyTunnelLegError::FromProxy(format!("the proxy {cause}; {remedy}"))
}
