//! Requests a tunnel from a SOCKS5 proxy (RFC 1928), with optional username/password authentication (RFC 1929).

use std::net::IpAddr;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use topology::model::Endpoint;

use super::{ProxyCredentials, ProxyTunnelLegError, login_remedy, unreachable_target_remedy};

const SOCKS_VERSION: u8 = 5;
const LOGIN_VERSION: u8 = 1;
const SUCCESS: u8 = 0;
const COMMAND_CONNECT: u8 = 1;
const RESERVED_BYTE: u8 = 0;
const PORT_BYTES: usize = 2;
// Authentication methods.
const AUTH_NONE: u8 = 0;
const AUTH_PASSWORD: u8 = 2;
const AUTH_UNACCEPTABLE: u8 = 0xff;
// Address types.
const ADDRESS_IPV4: u8 = 1;
const ADDRESS_DOMAIN_NAME: u8 = 3;
const ADDRESS_IPV6: u8 = 4;

pub(super) async fn log_in(
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    login: Option<&ProxyCredentials<'_>>,
) -> Result<(), ProxyTunnelLegError> {
    // The second byte is the number of methods.
    let offer: &[u8] = match login {
        Some(_) => &[SOCKS_VERSION, 2, AUTH_NONE, AUTH_PASSWORD],
        None => &[SOCKS_VERSION, 1, AUTH_NONE],
    };
    stream.write_all(offer).await?;

    match (read_two_bytes(stream).await?, login) {
        ([SOCKS_VERSION, AUTH_NONE], _) => Ok(()),
        ([SOCKS_VERSION, AUTH_PASSWORD], Some(login)) => send_passcode(stream, login).await,
        ([SOCKS_VERSION, AUTH_UNACCEPTABLE | AUTH_PASSWORD], None) => {
            Err(ProxyTunnelLegError::ToProxy(format!("the proxy requires a login; {}", login_remedy(None))))
        }
        ([SOCKS_VERSION, AUTH_UNACCEPTABLE], Some(_)) => Err(ProxyTunnelLegError::ToProxy(
            "the proxy does not accept password authentication from this host; enable its username method"
                .to_owned(),
        )),
        _ => Err(not_socks_error()),
    }
}

async fn send_passcode(
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    login: &ProxyCredentials<'_>,
) -> Result<(), ProxyTunnelLegError> {
    let mut request = vec![LOGIN_VERSION];
    write_length_prefixed(&mut request, "the login", login.name)?;
    write_length_prefixed(
        &mut request,
        &format!("the passcode in {}", login.file.display()),
        login.passcode.expose_secret(),
    )?;
    stream.write_all(&request).await?;

    // Ignore the version byte of this response, which varies between proxies.
    match read_two_bytes(stream).await? {
        [_, SUCCESS] => Ok(()),
        _ => Err(ProxyTunnelLegError::ToProxy(format!(
            "the proxy rejected the login; {}",
            login_remedy(Some(login))
        ))),
    }
}

pub(super) async fn request_tunnel(
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    target: &Endpoint,
) -> Result<(), ProxyTunnelLegError> {
    let mut request = vec![SOCKS_VERSION, COMMAND_CONNECT, RESERVED_BYTE];
    match target.host.parse() {
        Ok(IpAddr::V4(ip)) => {
            request.push(ADDRESS_IPV4);
            request.extend(ip.octets());
        }
        Ok(IpAddr::V6(ip)) => {
            request.push(ADDRESS_IPV6);
            request.extend(ip.octets());
        }
        Err(_) => {
            request.push(ADDRESS_DOMAIN_NAME);
            write_length_prefixed(&mut request, "the name of the next hop", &target.host)?;
        }
    }
    request.extend(target.port.to_be_bytes());
    stream.write_all(&request).await?;

    // ssh closes the connection if it cannot connect.
    let Ok(response) = read_two_bytes(stream).await else {
        return Err(ProxyTunnelLegError::FromProxy(format!(
            "the proxy closed the connection; {}",
            unreachable_target_remedy(target)
        )));
    };
    match response {
        [SOCKS_VERSION, SUCCESS] => {}
        [SOCKS_VERSION, code] => return Err(explain_rejection(code, target)),
        _ => return Err(not_socks_error()),
    }

    // The response ends with the proxy's bound address and port.
    let address_bytes = match read_two_bytes(stream).await? {
        [_, ADDRESS_IPV4] => 4,
        [_, ADDRESS_IPV6] => 16,
        [_, ADDRESS_DOMAIN_NAME] => usize::from(stream.read_u8().await?),
        _ => return Err(not_socks_error()),
    };
    stream.read_exact(&mut vec![0; address_bytes + PORT_BYTES]).await?;
    Ok(())
}

async fn read_two_bytes(stream: &mut (impl AsyncRead + Unpin)) -> std::io::Result<[u8; 2]> {
    Ok(stream.read_u16().await?.to_be_bytes())
}

fn write_length_prefixed(
    request: &mut Vec<u8>,
    description: &str,
    text: &str,
) -> Result<(), ProxyTunnelLegError> {
    let Ok(length) = u8::try_from(text.len()) else {
        return Err(ProxyTunnelLegError::ToProxy(format!(
            "{description} is longer than the 255 bytes that SOCKS5 can carry; use a shorter one"
        )));
    };

    request.push(length);
    request.extend(text.as_bytes());
    Ok(())
}

fn not_socks_error() -> ProxyTunnelLegError {
    ProxyTunnelLegError::ToProxy(
        "its response is not SOCKS5; check the scheme and port in the proxy URL".to_owned(),
    )
}

fn explain_rejection(code: u8, target: &Endpoint) -> ProxyTunnelLegError {
    let (meaning, remedy) = match code {
        1 => ("general failure", unreachable_target_remedy(target)),
        2 => ("not allowed by its rules", "add a proxy rule that allows this connection".to_owned()),
        3 => ("network unreachable", unreachable_target_remedy(target)),
        4 => ("host unreachable or name not found", unreachable_target_remedy(target)),
        5 => ("connection refused", unreachable_target_remedy(target)),
        6 => ("timed out", unreachable_target_remedy(target)),
        7 => ("command not supported", "allow the connect command on the proxy".to_owned()),
        8 => ("address type not supported", "use the IPv4 address of the next hop".to_owned()),
        _ => ("unknown", "check the proxy log".to_owned()),
    };
    ProxyTunnelLegError::FromProxy(format!("the proxy returned SOCKS code {code} ({meaning}); {remedy}"))
}
