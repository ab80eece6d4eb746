//! Protects the status endpoints on loopback against DNS rebinding.
//!
//! A web page can make the operator's browser connect to loopback under the page's own domain, and then read the response.
//! The browser sends that domain in the `Host` header.

use std::net::IpAddr;
use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::uri::Authority;
use axum::http::{StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use inputs::post::HttpClientIdentity;

/// Scrapers and probes reach these under any name, for example through a proxy. They reveal no metric lines.
const UNCHECKED_PATHS: [&str; 3] = ["/metrics", "/healthz", "/readyz"];

/// Rejects a request from loopback for a domain other than `own_host`, unless the client has a certificate.
pub(super) async fn reject_foreign_host(
    State(own_host): State<Option<Arc<str>>>,
    request: Request,
    next: Next,
) -> Response {
    let client = request.extensions().get::<HttpClientIdentity>();
    let is_checked = client.is_some_and(|client| {
        client.address.to_canonical().is_loopback() && client.certificate_names.is_empty()
    }) && !UNCHECKED_PATHS.contains(&request.uri().path());

    if is_checked
        && let Some(host) = request.headers().get(header::HOST)
        && !Authority::try_from(host.as_bytes())
            .is_ok_and(|authority| is_trusted(authority.host(), own_host.as_deref()))
    {
        let message = "this page is only served as localhost, by IP address, or under the node's `host`; a reverse proxy must send `Host: localhost`\n";
        return (StatusCode::FORBIDDEN, message).into_response();
    }
    next.run(request).await
}

/// Whether no stranger can control what `host` resolves to.
fn is_trusted(host: &str, own_host: Option<&str>) -> bool {
    let host = host
        .trim_matches(['[', ']'])
        .trim_end_matches('.')
        .to_ascii_lowercase();
    let is_own = own_host.is_some_and(|own_host| own_host.trim_end_matches('.').eq_ignore_ascii_case(&host));
    is_own
        || !host.contains('.')
        || host.ends_with(".localhost")
        || host == "localhost.localdomain"
        || host.parse::<IpAddr>().is_ok()
}
