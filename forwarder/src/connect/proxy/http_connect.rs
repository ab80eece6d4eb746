//! Requests a tunnel from an HTTP proxy (RFC 9110, section 9.3.6).

use hyper::StatusCode;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use topology::model::Endpoint;

use super::{ProxyCredentials, ProxyTunnelLegError, login_remedy, unreachable_target_remedy};
use crate::connect::passcode::basic_auth_header;

/// The maximum total size of the response headers, including interim responses.
const MAX_HEAD_BYTES: u64 = 16 * 1024;
const HTTP_VERSION_PREFIX: &[u8] = b"HTTP/1.";

pub(super) async fn request_tunnel(
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    login: Option<&ProxyCredentials<'_>>,
    target: &Endpoint,
) -> Result<(), ProxyTunnelLegError> {
    let authorization = login
        .map(|login| format!("Proxy-Authorization: {}\r\n", basic_auth_header(login.name, &login.passcode)));
    let request = format!(
        "CONNECT {target} HTTP/1.1\r\nHost: {target}\r\nUser-Agent: packetboat/{}\r\n{}\r\n",
        env!("CARGO_PKG_VERSION"),
        authorization.unwrap_or_default()
    );
    stream.write_all(request.as_bytes()).await?;

    let mut response = stream.take(MAX_HEAD_BYTES);
    loop {
        let head = read_response_head(&mut response).await?;
        let status_code = head.split_whitespace().nth(1).ok_or_else(not_http_error)?;
        let status: StatusCode = status_code.parse().map_err(|_| not_http_error())?;

        if status.is_success() {
            return Ok(());
        }
        // An interim response is followed by another response.
        if !status.is_informational() {
            return Err(explain_rejection(status, &head, login, target));
        }
    }
}

/// Reads byte by byte, because everything after the headers belongs to the tunnel.
async fn read_response_head(
    response: &mut tokio::io::Take<impl AsyncRead + Unpin>,
) -> Result<String, ProxyTunnelLegError> {
    let mut head = Vec::new();
    while !head.ends_with(b"\n\r\n") && !head.ends_with(b"\n\n") {
        if response.limit() == 0 {
            let reason = format!("its response header exceeds {MAX_HEAD_BYTES} bytes; check the proxy log");
            return Err(ProxyTunnelLegError::ToProxy(reason));
        }

        head.push(response.read_u8().await?);
        let may_be_http = head.starts_with(HTTP_VERSION_PREFIX) || HTTP_VERSION_PREFIX.starts_with(&head);
        if !may_be_http {
            return Err(not_http_error());
        }
    }
    Ok(String::from_utf8_lossy(&head).into_owned())
}

fn not_http_error() -> ProxyTunnelLegError {
    ProxyTunnelLegError::ToProxy(
        "its response is not HTTP; check the scheme and port in the proxy URL".to_owned(),
    )
}

fn explain_rejection(
    status: StatusCode,
    head: &str,
    login: Option<&ProxyCredentials<'_>>,
    target: &Endpoint,
) -> ProxyTunnelLegError {
    let cause = format!("the proxy returned {status}");
    let schemes: Vec<_> = header_values(head, "proxy-authenticate")
        .map(str::to_ascii_lowercase)
        .collect();
    let accepts_basic = schemes.is_empty() || schemes.iter().any(|scheme| scheme.contains("basic"));
    let is_unknown_name = header_values(head, "x-squid-error").any(|error| error.starts_with("ERR_DNS_FAIL"));

    match status.as_u16() {
        407 if !accepts_basic => ProxyTunnelLegError::ToProxy(format!(
            "{cause}, and does not offer Basic authentication; enable it, or allow this host without a login"
        )),
        // tinyproxy responds with 401 to an incorrect passcode.
        401 | 407 => ProxyTunnelLegError::ToProxy(format!("{cause}; {}", login_remedy(login))),
        403 => ProxyTunnelLegError::FromProxy(format!(
            "{cause}; configure it to allow CONNECT from this host to port {}: by default, squid allows only 443 (SSL_ports)",
            target.port
        )),
        _ if is_unknown_name => ProxyTunnelLegError::FromProxy(format!(
            "{cause}, because it cannot resolve the name; try getent hosts {} on the proxy host",
            target.host
        )),
        // tinyproxy responds with 500 if it cannot connect.
        500 | 502..=504 => {
            ProxyTunnelLegError::FromProxy(format!("{cause}; {}", unreachable_target_remedy(target)))
        }
        _ => ProxyTunnelLegError::ToProxy(format!(
            "{cause}; check that this is a proxy that supports CONNECT, and see its log"
        )),
    }
}

/// The values of a header.
fn header_values<'a>(head: &'a str, name: &'a str) -> impl Iterator<Item = &'a str> {
    let headers = head.lines().filter_map(|line| line.split_once(':'));
    headers
        .filter(move |(key, _)| key.eq_ignore_ascii_case(name))
        .map(|(_, value)| value.trim())
}
