//! Requests a tunnel from an HTTP proxy (RFC 9110, section 9.3.6).

use hyper::StatusCode;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use topology::model::Endpoint;

use super::{Failed, Login, far_remedy, login_remedy};
use crate::dial::passcode::basic;

/// The maximum total size of the response headers, including interim responses.
const HEAD_BYTES_MAX: u64 = 16 * 1024;
const VERSION: &[u8] = b"HTTP/1.";

pub(super) async fn ask(
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    login: Option<&Login<'_>>,
    target: &Endpoint,
) -> Result<(), Failed> {
    let authorization =
        login.map(|login| format!("Proxy-Authorization: {}\r\n", basic(login.name, &login.passcode)));
    let request = format!(
        "CONNECT {target} HTTP/1.1\r\nHost: {target}\r\nUser-Agent: packetboat/{}\r\n{}\r\n",
        env!("CARGO_PKG_VERSION"),
        authorization.unwrap_or_default()
    );
    stream.write_all(request.as_bytes()).await?;

    let mut response = stream.take(HEAD_BYTES_MAX);
    loop {
        let head = read_head(&mut response).await?;
        let status_code = head.split_whitespace().nth(1).ok_or_else(no_http)?;
        let status: StatusCode = status_code.parse().map_err(|_| no_http())?;

        if status.is_success() {
            return Ok(());
        }
        // An interim response is followed by another response.
        if !status.is_informational() {
            return Err(refusal(status, &head, login, target));
        }
    }
}

/// Reads byte by byte, because everything after the headers belongs to the tunnel.
async fn read_head(response: &mut tokio::io::Take<impl AsyncRead + Unpin>) -> Result<String, Failed> {
    let mut head = Vec::new();
    while !head.ends_with(b"\n\r\n") && !head.ends_with(b"\n\n") {
        if response.limit() == 0 {
            let reason = format!("its response header exceeds {HEAD_BYTES_MAX} bytes; check the proxy log");
            return Err(Failed::ToProxy(reason));
        }

        head.push(response.read_u8().await?);
        let may_be_http = head.starts_with(VERSION) || VERSION.starts_with(&head);
        if !may_be_http {
            return Err(no_http());
        }
    }
    Ok(String::from_utf8_lossy(&head).into_owned())
}

fn no_http() -> Failed {
    Failed::ToProxy("its response is not HTTP; check the scheme and port in the proxy URL".to_owned())
}

fn refusal(status: StatusCode, head: &str, login: Option<&Login<'_>>, target: &Endpoint) -> Failed {
    let cause = format!("the proxy returned {status}");
    let schemes: Vec<_> = values(head, "proxy-authenticate").map(str::to_ascii_lowercase).collect();
    let accepts_basic = schemes.is_empty() || schemes.iter().any(|scheme| scheme.contains("basic"));
    let is_unknown_name = values(head, "x-squid-error").any(|error| error.starts_with("ERR_DNS_FAIL"));

    match status.as_u16() {
        407 if !accepts_basic => Failed::ToProxy(format!(
            "{cause}, and does not offer Basic authentication; enable it, or allow this host without a login"
        )),
        // tinyproxy responds with 401 to an incorrect passcode.
        401 | 407 => Failed::ToProxy(format!("{cause}; {}", login_remedy(login))),
        403 => Failed::FromProxy(format!(
            "{cause}; configure it to allow CONNECT from this host to port {}: by default, squid allows only 443 (SSL_ports)",
            target.port
        )),
        _ if is_unknown_name => Failed::FromProxy(format!(
            "{cause}, because it cannot resolve the name; try getent hosts {} on the proxy host",
            target.host
        )),
        // tinyproxy responds with 500 if it cannot connect.
        500 | 502..=504 => Failed::FromProxy(format!("{cause}; {}", far_remedy(target))),
        _ => Failed::ToProxy(format!(
            "{cause}; check that this is a proxy that supports CONNECT, and see its log"
        )),
    }
}

/// The values of a header.
fn values<'a>(head: &'a str, name: &'a str) -> impl Iterator<Item = &'a str> {
    let headers = head.lines().filter_map(|line| line.split_once(':'));
    headers.filter(move |(key, _)| key.eq_ignore_ascii_case(name)).map(|(_, value)| value.trim())
}
