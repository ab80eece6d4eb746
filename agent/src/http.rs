//! Serves a node's state over HTTP: the web pages at `/` and `/mesh` with their JSON endpoints, `/metrics`,
//! `/numbers.json`, `/healthz` and `/readyz`. All endpoints are read-only.

mod coalescer;
mod connections;
mod host_check;
mod page;
mod server;

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use bytes::Bytes;
use delivery::WatermarkTracker;
use metrics::CONTENT_TYPE;
use spool::ReadConsistency;
use status::monitor::{NodeMonitor, StatusRenderError};
use status::survey::MeshSurveyor;
use tokio::sync::watch;
use tokio::time::timeout;

pub(crate) use server::serve;

use crate::http::coalescer::SingleFlightResponseCache;

/// How long a competing consumer that is shutting down is kept waiting while its records are fetched.
const LAST_RECORDS_TIMEOUT: Duration = Duration::from_secs(2);

/// The state shared by all request handlers.
struct StatusServerState {
    monitor: NodeMonitor,
    watermarks: WatermarkTracker,
    /// The surveyor for the current topology.
    surveyor: watch::Receiver<Arc<MeshSurveyor>>,
    metrics_response: SingleFlightResponseCache,
    status_response: SingleFlightResponseCache,
    audit_response: SingleFlightResponseCache,
    dead_letters_response: SingleFlightResponseCache,
}

/// The response of a handler that has failed.
struct InternalServerError(StatusRenderError);

impl From<StatusRenderError> for InternalServerError {
    fn from(error: StatusRenderError) -> Self {
        Self(error)
    }
}

impl IntoResponse for InternalServerError {
    fn into_response(self) -> Response {
        (StatusCode::INTERNAL_SERVER_ERROR, format!("{}\n", self.0)).into_response()
    }
}

/// The router for a node's status endpoints.
pub(crate) fn status_router(
    monitor: NodeMonitor,
    watermarks: WatermarkTracker,
    surveyor: watch::Receiver<Arc<MeshSurveyor>>,
) -> Router {
    let state = StatusServerState {
        monitor,
        watermarks,
        surveyor,
        metrics_response: SingleFlightResponseCache::default(),
        status_response: SingleFlightResponseCache::default(),
        audit_response: SingleFlightResponseCache::default(),
        dead_letters_response: SingleFlightResponseCache::default(),
    };

    page::static_file_routes()
        .route("/metrics", get(serve_metrics))
        .route("/status.json", get(serve_status))
        .route("/numbers.json", get(serve_audit_records))
        .route("/marks.json", get(serve_watermarks))
        .route("/history.json", get(serve_history))
        .route("/dead-letters.json", get(serve_dead_letters))
        .route("/mesh.json", get(serve_mesh_overview))
        .route("/healthz", get(async || "alive\n"))
        .route("/readyz", get(serve_readiness))
        .fallback(async || {
            (
                StatusCode::NOT_FOUND,
                "not found; available endpoints: /, /mesh, /metrics, /status.json, /mesh.json, /numbers.json, \
                 /marks.json, /history.json, /dead-letters.json, /healthz and /readyz\n",
            )
        })
        .with_state(Arc::new(state))
}

/// Restricts the `Host` headers that a `router` on loopback accepts. `own_host` is the node's host in the topology.
pub(crate) fn with_host_check(router: Router, own_host: Option<Arc<str>>) -> Router {
    router.layer(axum::middleware::from_fn_with_state(own_host, host_check::reject_foreign_host))
}

async fn serve_metrics(State(state): State<Arc<StatusServerState>>) -> Result<Response, InternalServerError> {
    let body = state
        .metrics_response
        .generate_coalesced(state.monitor.render_metrics())
        .await?;
    Ok(([(header::CONTENT_TYPE, CONTENT_TYPE)], body).into_response())
}

fn json_response(body: Bytes) -> Response {
    ([(header::CONTENT_TYPE, "application/json")], body).into_response()
}

async fn serve_status(
    State(state): State<Arc<StatusServerState>>,
    headers: HeaderMap,
) -> Result<Response, InternalServerError> {
    let body = state
        .status_response
        .get_with_max_age(cache_control_max_age(&headers), state.monitor.status_json())
        .await?;
    Ok(json_response(body))
}

/// The maximum response age that the client accepts. The web page at `/` accepts a briefly cached response, so many
/// open tabs cost little more than one.
fn cache_control_max_age(headers: &HeaderMap) -> Duration {
    let cache_control = headers
        .get(header::CACHE_CONTROL)
        .and_then(|value| value.to_str().ok());
    let seconds = cache_control.and_then(|value| value.strip_prefix("max-age=")?.parse().ok());
    Duration::from_secs(seconds.unwrap_or_default())
}

async fn serve_mesh_overview(
    State(state): State<Arc<StatusServerState>>,
) -> Result<Response, InternalServerError> {
    let surveyor = Arc::clone(&state.surveyor.borrow());
    let own_status = state.monitor.read_status(ReadConsistency::Exact);
    let body = surveyor
        .cached_or_new_survey_json(own_status)
        .await
        .map_err(StatusRenderError::from)?;

    state.monitor.on_survey(surveyor.lost_nodes());
    Ok(json_response(body))
}

async fn serve_audit_records(
    State(state): State<Arc<StatusServerState>>,
) -> Result<Response, InternalServerError> {
    Ok(json_response(
        state
            .audit_response
            .generate_coalesced(state.monitor.audit_records_json())
            .await?,
    ))
}

/// A competing consumer that is shutting down adds `?leaving`, so that this node fetches its last records first.
async fn serve_watermarks(
    State(state): State<Arc<StatusServerState>>,
    uri: Uri,
) -> Result<Response, InternalServerError> {
    if uri.query() == Some("leaving") {
        timeout(LAST_RECORDS_TIMEOUT, state.watermarks.sync_with_departing_competitor())
            .await
            .ok();
    }

    let snapshot = state.watermarks.snapshot_for_competitors();
    let json = serde_json::to_vec(&snapshot).map_err(StatusRenderError::from)?;
    Ok(json_response(json.into()))
}

async fn serve_history(State(state): State<Arc<StatusServerState>>) -> Result<Response, InternalServerError> {
    Ok(json_response(state.monitor.history_json()?))
}

async fn serve_dead_letters(
    State(state): State<Arc<StatusServerState>>,
) -> Result<Response, InternalServerError> {
    Ok(json_response(
        state
            .dead_letters_response
            .generate_coalesced(state.monitor.dead_letters_json())
            .await?,
    ))
}

async fn serve_readiness(State(state): State<Arc<StatusServerState>>) -> Response {
    match state.monitor.ingest_rejection_reason() {
        None => "accepting\n".into_response(),
        Some(reason) => (StatusCode::SERVICE_UNAVAILABLE, format!("{reason}\n")).into_response(),
    }
}

#[cfg(test)]
mod tests;
