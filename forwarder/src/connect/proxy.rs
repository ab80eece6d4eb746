//! Opens a tunnel through an HTTP CONNECT or SOCKS5 proxy.
//!
//! The proxy resolves the target name, because a host in a DMZ often cannot. TLS passes through unchanged. Plain HTTP
//! is tunnelled too, so that a proxy response is never mistaken for a database response.
//!
//! The kernel sees only the leg to the proxy, so the path watch detects only a dead proxy. Heartbeats and response
//! timeouts detect failures beyond it.
//!
//! Errors never quote free-form text from the proxy, because it may echo the credentials.

mod http_connect;
mod socks;

use std::io;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::timeout;
use topology::model::{Endpoint, Proxy, ProxyKind};

use super::passcode::{self, Passcode, PasscodeFileError};
use super::path::TcpPathWatch;
use super::{UnreachableError, connect_with_path_watch};
use crate::duration::RoundedDuration;

/// The timeout for opening the tunnel once TCP is connected. It covers the proxy's own DNS lookup and connect.
const TUNNEL_TIMEOUT: Duration = Duration::from_secs(15);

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
    #[error("the connection from the proxy {proxy} to {target} failed: {reason}")]
    FromProxy {
        /// The address of the proxy.
        proxy: String,
        /// The target endpoint.
        target: Endpoint,
        /// The cause and the remedy.
        reason: String,
    },
}

/// The leg that failed, with the cause and the remedy.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ProxyTunnelLegError {
    ToProxy(String),
    FromProxy(String),
}

impl From<PasscodeFileError> for ProxyTunnelLegError {
    fn from(error: PasscodeFileError) -> Self {
        Self::ToProxy(error.to_string())
    }
}

impl From<UnreachableError> for ProxyTunnelLegError {
    fn from(error: UnreachableError) -> Self {
        let Endpoint { host, port } = &error.endpoint;
        Self::ToProxy(format!("{error}; check that the proxy is running, and try nc -vz {host} {port}"))
    }
}

impl From<io::Error> for ProxyTunnelLegError {
    fn from(error: io::Error) -> Self {
        let cause = match error.kind() {
            io::ErrorKind::UnexpectedEof => "it closed the connection without responding".to_owned(),
            _ => format!("connection lost: {error}"),
        };
        Self::ToProxy(format!(
            "{cause}; allow this host on the proxy, and check the scheme and port in the proxy URL"
        ))
    }
}

/// The proxy credentials, with the current passcode from the file.
pub(crate) struct ProxyCredentials<'a> {
    name: &'a str,
    passcode: Passcode,
    file: &'a std::path::Path,
}

/// The remedy for a proxy that does not accept `login`.
fn login_remedy(login: Option<&ProxyCredentials<'_>>) -> String {
    match login {
        None => "set login and passcode_file for the proxy in the topology".to_owned(),
        Some(ProxyCredentials { name, file, .. }) => {
            format!("write the proxy passcode for {name} to {}; no restart is needed", file.display())
        }
    }
}

/// The remedy for a proxy that cannot reach `target`.
fn unreachable_target_remedy(target: &Endpoint) -> String {
    format!(
        "check that the next hop is running, and try nc -vz {} {} on the proxy host",
        target.host, target.port
    )
}

/// Connects to `target` through `proxy`. `limit` is the timeout for connecting to the proxy.
pub(crate) async fn open_tunnel(
    proxy: &Proxy,
    target: &Endpoint,
    limit: Duration,
) -> Result<(TcpStream, TcpPathWatch), ProxyError> {
    connect_and_handshake(proxy, target, limit)
        .await
        .map_err(|error| match error {
            ProxyTunnelLegError::ToProxy(reason) => ProxyError::ToProxy { proxy: proxy.to_string(), reason },
            ProxyTunnelLegError::FromProxy(reason) => {
                ProxyError::FromProxy { proxy: proxy.to_string(), target: target.clone(), reason }
            }
        })
}

async fn connect_and_handshake(
    proxy: &Proxy,
    target: &Endpoint,
    limit: Duration,
) -> Result<(TcpStream, TcpPathWatch), ProxyTunnelLegError> {
    let login = match &proxy.login {
        Some(config) => {
            let passcode = passcode::read_passcode_file(&config.passcode_file).await?.trimmed();
            Some(ProxyCredentials { name: &config.login, passcode, file: &config.passcode_file })
        }
        None => None,
    };

    let (mut stream, path) = connect_with_path_watch(&proxy.endpoint, limit).await?;
    negotiate_tunnel(&mut stream, proxy.kind, login.as_ref(), target).await?;
    Ok((stream, path))
}

/// Requests the tunnel, without consuming any bytes from the target.
pub(crate) async fn negotiate_tunnel(
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    kind: ProxyKind,
    login: Option<&ProxyCredentials<'_>>,
    target: &Endpoint,
) -> Result<(), ProxyTunnelLegError> {
    let has_requested_tunnel = AtomicBool::new(kind == ProxyKind::Http);
    let exchange = async {
        match kind {
            ProxyKind::Http => http_connect::request_tunnel(stream, login, target).await,
            ProxyKind::Socks5 => socks::request_tunnel(stream, login, target, &has_requested_tunnel).await,
        }
    };
    if let Ok(result) = timeout(TUNNEL_TIMEOUT, exchange).await {
        return result;
    }

    // Once the proxy has the request, it may itself be waiting for the target.
    let cause = format!("the proxy did not respond within {}", RoundedDuration(TUNNEL_TIMEOUT));
    if has_requested_tunnel.into_inner() {
        Err(ProxyTunnelLegError::FromProxy(format!(
            "{cause}; {}; if that works, the proxy is hung",
            unreachable_target_remedy(target)
        )))
    } else {
        Err(ProxyTunnelLegError::ToProxy(format!(
            "{cause}; it may be hung, or if it is an HTTP proxy, use http:// in its URL"
        )))
    }
}

#[cfg(test)]
mod tests;
