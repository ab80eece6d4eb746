//! Requests a tunnel from a SOCKS5 proxy (RFC 1928), with optional username/password authentication (RFC 1929).

use std::net::IpAddr;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use topology::model::Endpoint;

use super::{Failed, Login, far_remedy, login_remedy};

const VERSION: u8 = 5;
const LOGIN_VERSION: u8 = 1;
const SUCCESS: u8 = 0;
const CONNECT: u8 = 1;
const RESERVED_BYTE: u8 = 0;
const PORT_BYTES: usize = 2;
// Authentication methods.
const WITHOUT_LOGIN: u8 = 0;
const BY_PASSCODE: u8 = 2;
const NO_METHOD: u8 = 0xff;
// Address types.
const IPV4: u8 = 1;
const NAME: u8 = 3;
const IPV6: u8 = 4;

pub(super) async fn log_in(
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    login: Option<&Login<'_>>,
) -> Result<(), Failed> {
    // The second byte is the number of methods.
    let offer: &[u8] = match login {
        Some(_) => &[VERSION, 2, WITHOUT_LOGIN, BY_PASSCODE],
        None => &[VERSION, 1, WITHOUT_LOGIN],
    };
    stream.write_all(offer).await?;

    match (read(stream).await?, login) {
        ([VERSION, WITHOUT_LOGIN], _) => Ok(()),
        ([VERSION, BY_PASSCODE], Some(login)) => send_passcode(stream, login).await,
        ([VERSION, NO_METHOD | BY_PASSCODE], None) => {
            Err(Failed::ToProxy(format!("the proxy requires a login; {}", login_remedy(None))))
        }
        ([VERSION, NO_METHOD], Some(_)) => Err(Failed::ToProxy(
            "the proxy does not accept password authentication from this host; enable its username method"
                .to_owned(),
        )),
        _ => Err(no_socks()),
    }
}

async fn send_passcode(
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    login: &Login<'_>,
) -> Result<(), Failed> {
    let mut request = vec![LOGIN_VERSION];
    put_text(&mut request, "the login", login.name)?;
    put_text(&mut request, &format!("the passcode in {}", login.file.display()), login.passcode.expose())?;
    stream.write_all(&request).await?;

    // Ignore the version byte of this response, which varies between proxies.
    match read(stream).await? {
        [_, SUCCESS] => Ok(()),
        _ => Err(Failed::ToProxy(format!("the proxy rejected the login; {}", login_remedy(Some(login))))),
    }
}

pub(super) async fn ask(
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    target: &Endpoint,
) -> Result<(), Failed> {
    let mut request = vec![VERSION, CONNECT, RESERVED_BYTE];
    match target.host.parse() {
        Ok(IpAddr::V4(ip)) => {
            request.push(IPV4);
            request.extend(ip.octets());
        }
        Ok(IpAddr::V6(ip)) => {
            request.push(IPV6);
            request.extend(ip.octets());
        }
        Err(_) => {
            request.push(NAME);
            put_text(&mut request, "the name of the next hop", &target.host)?;
        }
    }
    request.extend(target.port.to_be_bytes());
    stream.write_all(&request).await?;

    // ssh closes the connection if it cannot connect.
    let Ok(response) = read(stream).await else {
        return Err(Failed::FromProxy(format!("the proxy closed the connection; {}", far_remedy(target))));
    };
    match response {
        [VERSION, SUCCESS] => {}
        [VERSION, code] => return Err(refusal(code, target)),
        _ => return Err(no_socks()),
    }

    // The response ends with the proxy's bound address and port.
    let address_bytes = match read(stream).await? {
        [_, IPV4] => 4,
        [_, IPV6] => 16,
        [_, NAME] => usize::from(stream.read_u8().await?),
        _ => return Err(no_socks()),
    };
    stream.read_exact(&mut vec![0; address_bytes + PORT_BYTES]).await?;
    Ok(())
}

async fn read(stream: &mut (impl AsyncRead + Unpin)) -> std::io::Result<[u8; 2]> {
    Ok(stream.read_u16().await?.to_be_bytes())
}

fn put_text(request: &mut Vec<u8>, description: &str, text: &str) -> Result<(), Failed> {
    let Ok(length) = u8::try_from(text.len()) else {
        return Err(Failed::ToProxy(format!(
            "{description} is longer than the 255 bytes that SOCKS5 can carry; use a shorter one"
        )));
    };

    request.push(length);
    request.extend(text.as_bytes());
    Ok(())
}

fn no_socks() -> Failed {
    Failed::ToProxy("its response is not SOCKS5; check the scheme and port in the proxy URL".to_owned())
}

fn refusal(code: u8, target: &Endpoint) -> Failed {
    let (meaning, remedy) = match code {
        1 => ("general failure", far_remedy(target)),
        2 => ("not allowed by its rules", "add a proxy rule that allows this connection".to_owned()),
        3 => ("network unreachable", far_remedy(target)),
        4 => ("host unreachable or name not found", far_remedy(target)),
        5 => ("connection refused", far_remedy(target)),
        6 => ("timed out", far_remedy(target)),
        7 => ("command not supported", "allow the connect command on the proxy".to_owned()),
        8 => ("address type not supported", "use the IPv4 address of the next hop".to_owned()),
        _ => ("unknown", "check the proxy log".to_owned()),
    };
    Failed::FromProxy(format!("the proxy returned SOCKS code {code} ({meaning}); {remedy}"))
}
