//! Queries a running agent through its control socket. Each function identifies the agent by its spool directory.

use std::io;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use serde::de::DeserializeOwned;
use spool::is_spool_locked;
use status::NodeStatus;
use tokio::time::{Instant, sleep};

use crate::node::control::{self, ControlRequest};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum time for an agent to respond, which may include a restart.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

/// Whether an agent might be running with this spool. A permission error counts as yes, so that the request that
/// follows reports it.
pub(super) fn may_agent_be_running(dir: &Path) -> bool {
    is_spool_locked(dir).unwrap_or_else(|error| error.kind() == io::ErrorKind::PermissionDenied)
}

/// Returns the agent's response, or `None` if it is not running.
pub(super) fn query_agent<T: DeserializeOwned>(dir: &Path, request: &ControlRequest) -> Result<Option<T>> {
    unpack_control_response(dir, control::send_control_request(dir, request))
}

/// Converts the result of a control request to the agent of `dir`, adding a readable message on failure.
pub(super) fn unpack_control_response<T>(dir: &Path, result: control::ControlResult<T>) -> Result<Option<T>> {
    match result {
        Ok(response) => response.transpose().map_err(anyhow::Error::msg),
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            bail!(
                "permission denied: only root and the agent's user can access the agent for {}",
                dir.display()
            )
        }
        Err(error) => Err(error).with_context(|| format!("cannot query the agent for {}", dir.display())),
    }
}

/// Retries until the agent responds. It is unavailable while it applies an admin command, reloads or restarts.
pub(super) async fn query_agent_with_retry<T: DeserializeOwned>(
    dir: &Path,
    request: &ControlRequest,
) -> Result<T> {
    let deadline = Instant::now() + RESPONSE_TIMEOUT;
    loop {
        match query_agent(dir, request) {
            Ok(Some(response)) => return Ok(response),
            Err(error) if !is_io_error(&error) => return Err(error),
            _ if Instant::now() < deadline => sleep(POLL_INTERVAL).await,
            Ok(None) => bail!("the agent has stopped; start it, and run this command again"),
            Err(error) => return Err(error),
        }
    }
}

fn is_io_error(error: &anyhow::Error) -> bool {
    error.chain().any(|cause| cause.is::<io::Error>())
}

/// Waits for one poll interval, then queries the agent's status.
pub(super) async fn query_status_after_delay(dir: &Path) -> Result<NodeStatus> {
    sleep(POLL_INTERVAL).await;
    query_agent_with_retry(dir, &ControlRequest::Status).await
}
