//! Serves a node's state over HTTP: the web pages at `/` and `/mesh` with their JSON endpoints, `/metrics`,
//! `/numbers.json`, `/healthz` and `/readyz`. All endpoints are read-only.

mod connections;
mod page;
mod server;
mod shared_page;

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use bytes::Bytes;
use tokio::sync::watch;

pub(crate) use server::serve;

use spool::ReadConsistency;

use crate::http::shared_page::SharedPage;
use crate::metrics::CONTENT_TYPE;
use crate::status::monitor::{Monitor, ShowError};
use crate::survey::Surveyor;

/// The state shared by all request handlers.
struct Shown {
    monitor: Monitor,
    /// The surveyor for the current topology.
    surveyor: watch::Receiver<Arc<Surveyor>>,
    metrics_page: SharedPage,
    status_page: SharedPage,
    numbers_page: SharedPage,
    dead_letters_page: SharedPage,
}

impl IntoResponse for ShowError {
    fn into_response(self) -> Response {
        (StatusCode::INTERNAL_SERVER_ERROR, format!("{self}\n")).into_response()
    }
}

/// The router for a node's status endpoints.
pub(crate) fn pages(monitor: Monitor, surveyor: watch::Receiver<Arc<Surveyor>>) -> Router {
    let state = Shown {
        monitor,
        surveyor,
        metrics_page: SharedPage::default(),
        status_page: SharedPage::default(),
        numbers_page: SharedPage::default(),
        dead_letters_page: SharedPage::default(),
    };

    page::routes()
        .route("/metrics", get(metrics))
        .route("/status.json", get(status))
        .route("/numbers.json", get(numbers))
        .route("/marks.json", get(watermarks))
        .route("/history.json", get(history))
        .route("/dead-letters.json", get(dead_letters))
        .route("/mesh.json", get(mesh))
        .route("/healthz", get(async || "alive\n"))
        .route("/readyz", get(ready))
        .fallback(async || {
            (
                StatusCode::NOT_FOUND,
                "not found; available endpoints: /, /mesh, /metrics, /status.json, /mesh.json, /numbers.json, \
                 /marks.json, /history.json, /dead-letters.json, /healthz and /readyz\n",
            )
        })
        .with_state(Arc::new(state))
}

async fn metrics(State(state): State<Arc<Shown>>) -> Result<Response, ShowError> {
    let body = state.metrics_page.get(state.monitor.metrics()).await?;
    Ok(([(header::CONTENT_TYPE, CONTENT_TYPE)], body).into_response())
}

fn json(body: Bytes) -> Response {
    ([(header::CONTENT_TYPE, "application/json")], body).into_response()
}

async fn status(State(state): State<Arc<Shown>>, headers: HeaderMap) -> Result<Response, ShowError> {
    let body = state.status_page.get_recent(max_age(&headers), status_json(&state.monitor)).await?;
    Ok(json(body))
}

async fn status_json(monitor: &Monitor) -> Result<Bytes, ShowError> {
    let status = monitor.status(ReadConsistency::Exact).await?;
    Ok(serde_json::to_vec_pretty(&status)?.into())
}

/// The maximum response age that the client accepts. The web page at `/` accepts a briefly cached response, so many
/// open tabs cost little more than one.
fn max_age(headers: &HeaderMap) -> Duration {
    let cache_control = headers.get(header::CACHE_CONTROL).and_then(|value| value.to_str().ok());
    let seconds = cache_control.and_then(|value| value.strip_prefix("max-age=")?.parse().ok());
    Duration::from_secs(seconds.unwrap_or_default())
}

async fn mesh(State(state): State<Arc<Shown>>) -> Result<Response, ShowError> {
    let surveyor = Arc::clone(&state.surveyor.borrow());
    let own_status = state.monitor.status(ReadConsistency::Exact);
    Ok(json(surveyor.page(own_status).await?))
}

async fn numbers(State(state): State<Arc<Shown>>) -> Result<Response, ShowError> {
    Ok(json(state.numbers_page.get(state.monitor.numbers()).await?))
}

/// A competing consumer that is shutting down adds `?leaving`, so that this node fetches its last records first.
async fn watermarks(State(state): State<Arc<Shown>>, uri: Uri) -> Result<Response, ShowError> {
    let is_peer_leaving = uri.query() == Some("leaving");
    Ok(json(state.monitor.watermarks(is_peer_leaving).await?))
}

async fn history(State(state): State<Arc<Shown>>) -> Result<Response, ShowError> {
    Ok(json(state.monitor.history()?))
}

async fn dead_letters(State(state): State<Arc<Shown>>) -> Result<Response, ShowError> {
    Ok(json(state.dead_letters_page.get(state.monitor.dead_letters()).await?))
}

async fn ready(State(state): State<Arc<Shown>>) -> Response {
    match state.monitor.refusal() {
        None => "accepting\n".into_response(),
        Some(reason) => (StatusCode::SERVICE_UNAVAILABLE, format!("{reason}\n")).into_response(),
    }
}

#[cfg(test)]
mod tests;
