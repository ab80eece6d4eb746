//! Opens a tunnel through a proxy, by HTTP CONNECT or by SOCKS5.
//!
//! The proxy looks up the name of the far end, because a host in a DMZ often cannot. The tunnel carries TLS unchanged. Plain HTTP
//! goes through a tunnel too, so that an answer of the proxy is never taken for that of a database.
//!
//! The kernel knows only the first half of such a connection. The watch of the path notices a proxy that has vanished.
//! Heart-beats and the deadlines for answers notice a fault behind it.
//!
//! An error quotes no free text of the proxy, because that may repeat the login.

mod connect;
mod socks;

use std::io;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::timeout;
use topology::model::{Endpoint, Proxy, ProxyKind};

use super::passcode::{self, Passcode, PasscodeError};
use super::path::PathWatch;
use super::{Unreachable, dial_watched};
use crate::duration::Rounded;

/// Time limit from the TCP connection to the open tunnel. The proxy needs it for its own lookup and connect.
const TUNNEL_WITHIN: Duration = Duration::from_secs(15);

/// Why there is no tunnel. The text names the half of the way that failed, and the remedy.
#[derive(Debug, thiserror::Error)]
pub enum ProxyError {
    /// The first half failed: the proxy is away, or does not accept this node.
    #[error("the way to the proxy {proxy} fails: {reason}")]
    ToProxy {
        /// The address of the proxy.
        proxy: String,
        /// The cause and the remedy.
        reason: String,
    },
    /// The second half failed: the proxy does not connect to the far end.
    #[error("the way from the proxy {proxy} to {far} fails: {reason}")]
    FromProxy {
        /// The address of the proxy.
        proxy: String,
        /// The far end.
        far: Endpoint,
        /// The cause and the remedy.
        reason: String,
    },
}

/// The half of the way that failed, with the cause and the remedy.
#[derive(Debug, PartialEq, Eq)]
enum Failed {
    ToProxy(String),
    FromProxy(String),
}

impl From<PasscodeError> for Failed {
    fn from(error: PasscodeError) -> Self {
        Self::ToProxy(error.to_string())
    }
}

impl From<Unreachable> for Failed {
    fn from(error: Unreachable) -> Self {
        let Endpoint { host, port } = &error.endpoint;
        Self::ToProxy(format!("{error}; check that the proxy runs, and try nc -vz {host} {port}"))
    }
}

impl From<io::Error> for Failed {
    fn from(error: io::Error) -> Self {
        let what = match error.kind() {
            io::ErrorKind::UnexpectedEof => "it closes the connection without an answer".to_owned(),
            _ => format!("the connection breaks: {error}"),
        };
        Self::ToProxy(format!(
            "{what}; let the proxy accept this host, and check the scheme and the port of its URL"
        ))
    }
}

/// The login at a proxy, with the passcode that its file has now.
struct Login<'a> {
    name: &'a str,
    passcode: Passcode,
    file: &'a std::path::Path,
}

/// The remedy for a proxy that does not accept `login`.
fn login_remedy(login: Option<&Login<'_>>) -> String {
    match login {
        None => "give the proxy a login and a passcode_file in the topology".to_owned(),
        Some(Login { name, file, .. }) => {
            format!("write the passcode of {name} at the proxy into {}; no restart is needed", file.display())
        }
    }
}

/// The remedy for a proxy that cannot reach `far`.
fn far_remedy(far: &Endpoint) -> String {
    format!("check that the next hop runs, and try nc -vz {} {} on the host of the proxy", far.host, far.port)
}

/// Connects to `far` through `proxy`. The dial to the proxy may take `limit`.
pub(crate) async fn tunnel(
    proxy: &Proxy,
    far: &Endpoint,
    limit: Duration,
) -> Result<(TcpStream, PathWatch), ProxyError> {
    open(proxy, far, limit).await.map_err(|failed| match failed {
        Failed::ToProxy(reason) => ProxyError::ToProxy { proxy: proxy.to_string(), reason },
        Failed::FromProxy(reason) => {
            ProxyError::FromProxy { proxy: proxy.to_string(), far: far.clone(), reason }
        }
    })
}

async fn open(proxy: &Proxy, far: &Endpoint, limit: Duration) -> Result<(TcpStream, PathWatch), Failed> {
    let login = match &proxy.login {
        Some(it) => {
            let passcode = passcode::read(&it.passcode_file).await?.trimmed();
            Some(Login { name: &it.login, passcode, file: &it.passcode_file })
        }
        None => None,
    };
    let (mut stream, path) = dial_watched(&proxy.endpoint, limit).await?;
    handshake(&mut stream, proxy.kind, login.as_ref(), far).await?;
    Ok((stream, path))
}

/// Asks for the tunnel. It reads no byte that comes from the far end.
async fn handshake(
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    kind: ProxyKind,
    login: Option<&Login<'_>>,
    far: &Endpoint,
) -> Result<(), Failed> {
    let mut has_asked = false;
    let steps = async {
        if kind == ProxyKind::Socks5 {
            socks::log_in(stream, login).await?;
        }
        has_asked = true;
        match kind {
            ProxyKind::Http => connect::ask(stream, login, far).await,
            ProxyKind::Socks5 => socks::ask(stream, far).await,
        }
    };
    timeout(TUNNEL_WITHIN, steps).await.unwrap_or_else(|_| {
        let silent = format!("the proxy gives no answer within {}", Rounded(TUNNEL_WITHIN));
        Err(match has_asked {
            true => {
                Failed::FromProxy(format!("{silent}; {}; if that works, the proxy hangs", far_remedy(far)))
            }
            false => {
                Failed::ToProxy(format!("{silent}; if it is a proxy for HTTP, write http:// in its URL"))
            }
        })
    })
}

#[cfg(test)]
mod tests;
