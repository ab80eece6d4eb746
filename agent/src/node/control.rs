//! The control socket of a node. CLI commands use it to modify the spool and to send admin commands while the node
//! is running. The HTTP API is read-only.
//!
//! The socket is in the spool directory. Requests and responses are single lines of JSON. Only a tap keeps streaming
//! after the response. The agent accepts requests only from root and from its own user.

use std::fs::{self, File};
use std::io::{self, BufRead, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use delivery::ReplayManager;
use forwarder::{Clock, TimeRange, WallTime};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use pipeline::ingest::{Intake, MAX_TAPS, TapStream};
use rustix::process::geteuid;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use spool::{CONTROL_SOCKET, ChangedBatchTotals, ReadConsistency, SpoolChange, SpoolHandle};
use status::NodeKind;
use status::monitor::NodeMonitor;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};
use topology::model::{ListenSettings, MAX_UNIX_PATH_BYTES, is_same_or_parent_link};

use crate::node::admin::{AdminCommand, AdminStateStore};
use crate::node::listeners::BoundSockets;
use crate::node::socket_store::SocketStore;

/// The limit on the size of a request. Real requests are far shorter.
const MAX_REQUEST_BYTES: u64 = 64 * 1024;
/// Clients are served concurrently, because a tap or a replay may run for a long time.
const MAX_CLIENTS: usize = MAX_TAPS + 4;
/// The timeout for reading a request, and again for writing the response.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(5);
/// How often the agent checks whether the socket has been deleted or replaced.
const SOCKET_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The retry interval for opening the socket.
const SOCKET_RETRY_INTERVAL: Duration = Duration::from_secs(60);
const ROOT_UID: u32 = 0;

/// A request that a command sends to the running agent.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum ControlRequest {
    /// Modify the spool contents. The response is a list of [`spool::ChangedBatchTotals`].
    Change(SpoolChange),
    /// List the batches in retry backoff. The response is a list of [`spool::BatchInBackoff`].
    #[serde(rename = "resting")]
    ListBatchesInBackoff,
    /// Drain the agent or pause a link. The response is `None`, or the error that prevented saving the command across
    /// restarts. The status shows when the command has taken effect.
    #[serde(rename = "steer")]
    Admin(AdminCommand),
    /// The response is the [`status::NodeStatus`].
    Status,
    /// Open a [tap](pipeline::ingest::TapStream). Its stream follows the empty response.
    Tap,
    /// Replay a time range from one site or from all. The response is the ID of the replay in the status.
    Replay { first_ms: WallTime, last_ms: WallTime, site: Option<String> },
    /// Like `Replay`, for the database of one link. It is a separate request, so that an older node refuses it.
    ReplayToDatabase { first_ms: WallTime, last_ms: WallTime, site: Option<String>, link: String },
}

/// The agent components that request handlers need.
pub(super) struct ControlSocketContext {
    pub(super) spool: SpoolHandle,
    pub(super) intake: Intake,
    pub(super) monitor: NodeMonitor,
    pub(super) admin_state: AdminStateStore,
    pub(super) listen: ListenSettings,
    pub(super) clock: Clock,
    pub(super) replays: ReplayManager,
    /// Locked while a command pauses, resumes or drains.
    pub(super) admin_lock: Mutex<()>,
}

/// Opens the socket in `dir` immediately. The returned future serves requests forever.
pub(super) fn serve_control_socket(dir: PathBuf, context: ControlSocketContext) -> impl Future<Output = ()> {
    let mut bind_result = bind_control_socket(&dir);

    async move {
        loop {
            match bind_result {
                Ok(listener) => serve_until_socket_deleted(listener, &dir, &context).await,
                Err(error) => {
                    tracing::warn!(
                        dir = %dir.display(),
                        %error,
                        "cannot open the control socket, retrying in a minute; until then stop the agent to change its spool"
                    );
                    sleep(SOCKET_RETRY_INTERVAL).await;
                }
            }
            bind_result = bind_control_socket(&dir);
        }
    }
}

async fn serve_until_socket_deleted(listener: UnixListener, dir: &Path, context: &ControlSocketContext) {
    let mut clients = FuturesUnordered::new();

    // A disk that is mounted late may have the socket of an earlier process.
    let socket_file = || {
        fs::metadata(dir.join(CONTROL_SOCKET))
            .ok()
            .map(|file| (file.dev(), file.ino()))
    };
    let own_file = socket_file();

    // If the whole directory was deleted, wait for the spool to recreate it.
    while (own_file.is_some() && socket_file() == own_file) || !dir.exists() {
        tokio::select! {
            Some(result) = clients.next() => {
                if let Err(error) = result {
                    tracing::debug!(%error, "a control connection failed");
                }
            }
            connection = listener.accept(), if clients.len() < MAX_CLIENTS => match connection {
                Ok((stream, _)) => clients.push(handle_connection(stream, context)),
                Err(error) => {
                    tracing::warn!(%error, "cannot accept on the control socket, retrying in a minute");
                    sleep(SOCKET_RETRY_INTERVAL).await;
                }
            },
            () = sleep(SOCKET_CHECK_INTERVAL) => {}
        }
    }
}

/// Opens the socket. The caller owns the spool, so a socket that already exists is left over from a crash.
fn bind_control_socket(dir: &Path) -> io::Result<UnixListener> {
    with_socket_path(dir, |path| {
        if let Err(error) = fs::remove_file(path)
            && error.kind() != io::ErrorKind::NotFound
        {
            return Err(error);
        }
        UnixListener::bind(path)
    })
}

/// Calls `operation` with a path to the socket. The path fits into a socket address, even if the path of `dir` is
/// too long.
fn with_socket_path<T>(dir: &Path, operation: impl FnOnce(&Path) -> io::Result<T>) -> io::Result<T> {
    let path = dir.join(CONTROL_SOCKET);
    if path.as_os_str().len() <= MAX_UNIX_PATH_BYTES {
        return operation(&path);
    }

    let open_dir = File::open(dir)?;
    let short_path = Path::new("/proc/self/fd")
        .join(open_dir.as_raw_fd().to_string())
        .join(CONTROL_SOCKET);
    operation(&short_path)
}

/// Handles one request. If the request opened a tap, then streams the tap.
async fn handle_connection(mut stream: UnixStream, context: &ControlSocketContext) -> io::Result<()> {
    let mut request_line = String::new();
    let mut reader = BufReader::new((&mut stream).take(MAX_REQUEST_BYTES));
    timeout(CLIENT_TIMEOUT, reader.read_line(&mut request_line)).await??;

    let client_uid = stream.peer_cred()?.uid();
    let is_authorized = client_uid == ROOT_UID || client_uid == geteuid().as_raw();
    let mut tap = None;
    let response = if is_authorized {
        handle_request(&request_line, context, &mut tap).await
    } else {
        Err("only root and the agent's own user may use its control socket".to_owned())
    };

    let mut response_line = serde_json::to_vec(&response)?;
    response_line.push(b'\n');
    timeout(CLIENT_TIMEOUT, stream.write_all(&response_line)).await??;

    match tap {
        Some(tap) => stream_tap(tap, stream).await,
        None => Ok(()),
    }
}

/// Streams a tap until the client disconnects.
async fn stream_tap(tap: Arc<TapStream>, mut stream: UnixStream) -> io::Result<()> {
    loop {
        tokio::select! {
            chunk = tap.wait_for_records() => stream.write_all(&chunk).await?,
            _ = stream.read_u8() => return Ok(()),
        }
    }
}

/// Executes one request, and returns its response. Sets `tap` if the request opens one.
async fn handle_request(
    request_line: &str,
    context: &ControlSocketContext,
    tap: &mut Option<Arc<TapStream>>,
) -> Result<Value, String> {
    let request = serde_json::from_str(request_line).map_err(|error| {
        format!("the agent runs a different version and does not support this command: {error}")
    })?;

    let start_replay = |first, last, site: Option<&str>, link: Option<&str>| {
        context
            .replays
            .start_manual(TimeRange { first, last }, site, link, context.clock.now())
    };
    let response = match request {
        ControlRequest::Admin(_) | ControlRequest::Tap
            if context.monitor.components().node.kind == NodeKind::Consumer =>
        {
            return Err("this directory belongs to a consumer, and the command is only for agents".to_owned());
        }
        ControlRequest::Replay { first_ms, last_ms, site } => {
            serde_json::to_value(start_replay(first_ms, last_ms, site.as_deref(), None)?)
        }
        ControlRequest::ReplayToDatabase { first_ms, last_ms, site, link } => {
            serde_json::to_value(start_replay(first_ms, last_ms, site.as_deref(), Some(&link))?)
        }
        ControlRequest::Change(change) => serde_json::to_value(apply_spool_change(change, context).await?),
        ControlRequest::ListBatchesInBackoff => {
            let batches = context.spool.run_on_thread(|spool| spool.batches_in_backoff()).await;
            serde_json::to_value(batches.map_err(|error| error.to_string())?)
        }
        ControlRequest::Admin(command) => {
            serde_json::to_value(handle_admin_command(&command, context).await?)
        }
        ControlRequest::Status => {
            let status = context.monitor.read_status(ReadConsistency::Exact).await;
            serde_json::to_value(status.map_err(|error| error.to_string())?)
        }
        ControlRequest::Tap => {
            let Some(new_tap) = context.intake.taps().open_tap() else {
                return Err(format!("the agent already has {MAX_TAPS} taps: stop one of them"));
            };
            *tap = Some(new_tap);
            Ok(Value::Null)
        }
    };
    response.map_err(|error| error.to_string())
}

/// Validates and applies an admin command. `Ok(Some(error))` means that it took effect but could not be saved.
async fn handle_admin_command(
    command: &AdminCommand,
    context: &ControlSocketContext,
) -> Result<Option<String>, String> {
    let _guard = context.admin_lock.lock().await;

    let node_state = context.monitor.components();
    let links: Vec<&str> = node_state.links.iter().map(|link| link.watch.name()).collect();
    if let AdminCommand::Pause(link) | AdminCommand::Resume(link) = command
        && !links.iter().any(|name| is_same_or_parent_link(link, name))
    {
        let link_list = if links.is_empty() {
            "none".to_owned()
        } else {
            links.join(", ")
        };
        return Err(format!("the agent has no link `{link}`; it has {link_list}"));
    }

    let desired_state = context.admin_state.subscribe().borrow().clone();
    match command {
        AdminCommand::CancelDrain
            if desired_state.is_draining() && node_state.draining_since_ms.is_some() =>
        {
            // Check that the ports are still free, because the node exits if it cannot reopen them.
            BoundSockets::bind_after_drain(&mut SocketStore::default(), &context.listen)
                .await
                .map_err(|error| format!("cannot cancel the drain: {error:#}"))?;
        }
        AdminCommand::Resume(link) => {
            if let Some(parent_link) = desired_state.paused_parent_link(link) {
                return Err(format!(
                    "`{link}` is part of `{parent_link}`, which is paused as a whole: resume `{parent_link}`"
                ));
            }
        }
        _ => {}
    }

    tracing::info!(order = ?command, "received an admin command");
    match context.admin_state.apply_command(command, context.clock.now()).await {
        Ok(()) => Ok(None),
        Err(save_error) => Ok(Some(save_error.to_string())),
    }
}

async fn apply_spool_change(
    change: SpoolChange,
    context: &ControlSocketContext,
) -> Result<Vec<ChangedBatchTotals>, String> {
    let action = change.action.to_string();
    let is_dry_run = change.is_dry_run;
    let affected_batches = context
        .spool
        .apply_change(change, context.clock.now())
        .await
        .map_err(|error| error.to_string())?;

    if !is_dry_run {
        let metrics: u64 = affected_batches.iter().map(|batches| batches.lines).sum();
        tracing::info!(action, metrics, "a command changed the spool");
    }
    Ok(affected_batches)
}

/// The agent's response or error message. `None` if no agent is running.
pub(crate) type ControlResult<T> = io::Result<Option<Result<T, String>>>;

/// Sends a request to the agent that owns the spool in `dir`.
pub(crate) fn send_control_request<T: DeserializeOwned>(
    dir: &Path,
    request: &ControlRequest,
) -> ControlResult<T> {
    let Some(result) = send_streaming_request(dir, request)? else {
        return Ok(None);
    };
    Ok(Some(result.map(|(response, _stream)| response)))
}

/// Like [`send_control_request`], but also returns the stream that follows the response.
pub(crate) fn send_streaming_request<T: DeserializeOwned>(
    dir: &Path,
    request: &ControlRequest,
) -> ControlResult<(T, io::BufReader<net::UnixStream>)> {
    let mut stream = match with_socket_path(dir, |path| net::UnixStream::connect(path)) {
        Ok(stream) => io::BufReader::new(stream),
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused) => {
            return Ok(None);
        }
        Err(error) => return Err(error),
    };

    let mut request_line = serde_json::to_vec(request)?;
    request_line.push(b'\n');

    // The caller treats a broken pipe as a closed standard output, so this error must be of another kind.
    let stopped_error = || io::Error::other("the agent stopped before responding: run the command again");
    stream
        .get_mut()
        .write_all(&request_line)
        .map_err(|_| stopped_error())?;

    let mut response_line = String::new();
    let bytes_read = stream.read_line(&mut response_line).map_err(|_| stopped_error())?;
    if bytes_read == 0 {
        return Err(stopped_error());
    }

    let result: Result<T, String> = serde_json::from_str(&response_line)?;
    Ok(Some(result.map(|response| (response, stream))))
}
