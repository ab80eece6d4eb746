//! Opens a tunnel through an HTTP CONNECT or SOCKS5 proxy.
//!
//! The proxy resolves the target name, because a host in a DMZ often cannot. TLS passes through unchanged. Plain HTTP
//! is tunnelled too, so that a proxy response is never mistaken for a database response.
//!
//! The kernel sees only the leg to the proxy, so the path watch detects only a dead proxy. Heartbeats and response
//! timeouts detect failures beyond it.
//!
//! Errors never quote free-form text from the proxy, because it may echo the credentials.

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

/// The timeout for opening the tunnel once TCP is connected. It covers the proxy's own DNS lookup and connect.
const TUNNEL_WITHIN: Duration = Duration::from_secs(15);

/// Why a tunnel could not be opened. The message names the leg that failed, and the remedy.
#[derive(Debug, thiserror::Error)]
pub enum ProxyError {
    /// The first leg failed: the proxy is unreachable, or rejects this node.
    #[error("the connection to the proxy {proxy} failed: {reason}")]
    ToProxy {
        /// The address of the proxy.
        proxy: String,
        /// The cause and the remedy.
        reason: String,
    },
    /// The second leg failed: the proxy did not connect to the target.
    #[error("the connection from the proxy {proxy} to {far} failed: {reason}")]
    FromProxy {
        /// The address of the proxy.
        proxy: String,
        /// The target endpoint.
        far: Endpoint,
        /// The cause and the remedy.
        reason: String,
    },
}

/// The leg that failed, with the cause and the remedy.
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
        Self::ToProxy(format!("{error}; check that the proxy is running, and try nc -vz {host} {port}"))
    }
}

impl From<io::Error> for Failed {
    fn from(error: io::Error) -> Self {
        let what = match error.kind() {
            io::ErrorKind::UnexpectedEof => "it closed the connection without responding".to_owned(),
            _ => format!("connection lost: {error}"),
        };
        Self::ToProxy(format!(
            "{what}; allow this host on the proxy, and check the scheme and port in the proxy URL"
        ))
    }
}

/// The proxy credentials, with the current passcode from the file.
struct Login<'a> {
    name: &'a str,
    passcode: Passcode,
    file: &'a std::path::Path,
}

/// The remedy for a proxy that does not accept `login`.
fn login_remedy(login: Option<&Login<'_>>) -> String {
    match login {
        None => "set login and passcode_file for the proxy in the topology".to_owned(),
        Some(Login { name, file, .. }) => {
            format!("write the proxy passcode for {name} to {}; no restart is needed", file.display())
        }
    }
}

/// The remedy for a proxy that cannot reach `far`.
fn far_remedy(far: &Endpoint) -> String {
    format!("check that the next hop is running, and try nc -vz {} {} on the proxy host", far.host, far.port)
}

/// Connects to `far` through `proxy`. `limit` is the timeout for connecting to the proxy.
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

/// Requests the tunnel, without consuming any bytes from the target.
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
        let silent = format!("the proxy did not respond within {}", Rounded(TUNNEL_WITHIN));
        Err(match has_asked {
            true => {
                Failed::FromProxy(format!("{silent}; {}; if that works, the proxy is hung", far_remedy(far)))
            }
            false => Failed::ToProxy(format!("{silent}; if it is an HTTP proxy, use http:// in its URL")),
        })
    })
}

#[cfg(test)]
mod tests;
