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
    let [metrics_page, status_page, numbers_page, dead_letters_page] = Default::default();
    let shown = Shown { monitor, surveyor, metrics_page, status_page, numbers_page, dead_letters_page };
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
        .with_state(Arc::new(shown))
}

async fn metrics(State(shown): State<Arc<Shown>>) -> Result<Response, ShowError> {
    let page = shown.metrics_page.get(shown.monitor.metrics()).await?;
    Ok(([(header::CONTENT_TYPE, CONTENT_TYPE)], page).into_response())
}

fn json(page: Bytes) -> Response {
    ([(header::CONTENT_TYPE, "application/json")], page).into_response()
}

async fn status(State(shown): State<Arc<Shown>>, request: HeaderMap) -> Result<Response, ShowError> {
    Ok(json(shown.status_page.get_recent(max_age(&request), status_json(&shown.monitor)).await?))
}

async fn status_json(monitor: &Monitor) -> Result<Bytes, ShowError> {
    Ok(serde_json::to_vec_pretty(&monitor.status(ReadConsistency::Exact).await?)?.into())
}

/// The maximum response age that the client accepts. The web page at `/` accepts a briefly cached response, so many
/// open tabs cost little more than one.
fn max_age(request: &HeaderMap) -> Duration {
    let accepted = request.get(header::CACHE_CONTROL).and_then(|value| value.to_str().ok());
    let seconds = accepted.and_then(|value| value.strip_prefix("max-age=")?.parse().ok());
    Duration::from_secs(seconds.unwrap_or_default())
}

async fn mesh(State(shown): State<Arc<Shown>>) -> Result<Response, ShowError> {
    let surveyor = Arc::clone(&shown.surveyor.borrow());
    Ok(json(surveyor.page(shown.monitor.status(ReadConsistency::Exact)).await?))
}

async fn numbers(State(shown): State<Arc<Shown>>) -> Result<Response, ShowError> {
    Ok(json(shown.numbers_page.get(shown.monitor.numbers()).await?))
}

/// A competing consumer that is shutting down adds `?leaving`, so that this node fetches its last records first.
async fn watermarks(State(shown): State<Arc<Shown>>, uri: Uri) -> Result<Response, ShowError> {
    Ok(json(shown.monitor.watermarks(uri.query() == Some("leaving")).await?))
}

async fn history(State(shown): State<Arc<Shown>>) -> Result<Response, ShowError> {
    Ok(json(shown.monitor.history()?))
}

async fn dead_letters(State(shown): State<Arc<Shown>>) -> Result<Response, ShowError> {
    Ok(json(shown.dead_letters_page.get(shown.monitor.dead_letters()).await?))
}

async fn ready(State(shown): State<Arc<Shown>>) -> Response {
    match shown.monitor.refusal() {
        None => "accepting\n".into_response(),
        Some(why) => (StatusCode::SERVICE_UNAVAILABLE, format!("{why}\n")).into_response(),
    }
}

#[cfg(test)]
mod tests;
