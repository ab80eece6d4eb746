//! The control socket of a node. CLI commands use it to modify the spool and to send admin commands while the node
//! is running. The HTTP API is read-only.
//!
//! The socket is in the spool directory. Requests and responses are single lines of JSON. Only a tap keeps streaming
//! after the response. The agent accepts requests only from root and from its own user.

use std::fs::{self, File};
use std::io::{self, BufRead, Write};
use std::os::fd::AsRawFd;
use std::os::unix::net;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use forwarder::{Clock, Period, Wall};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use rustix::process::geteuid;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use spool::{CONTROL_SOCKET, Change, ReadConsistency, SpoolHandle, Touched};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};
use topology::model::{Listen, UNIX_PATH_BYTES_MAX};

use crate::delivery::replay::Replays;
use crate::ingest::intake::Intake;
use crate::ingest::taps::{TAPS_MAX, Tap};
use crate::node::admin::{AdminCommand, Orders, covers};
use crate::node::listeners::Sockets;
use crate::status::NodeKind;
use crate::status::monitor::Monitor;

/// The limit on the size of a request. Real requests are far shorter.
const REQUEST_BYTES_MAX: u64 = 64 * 1024;
/// Clients are served concurrently, because a tap or a replay may run for a long time.
const CLIENTS_MAX: usize = TAPS_MAX + 4;
/// The timeout for reading a request, and again for writing the response.
const CLIENT_TIME: Duration = Duration::from_secs(5);
/// How often the agent checks whether the socket has been deleted.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The retry interval for opening the socket.
const RETRY: Duration = Duration::from_secs(60);
const ROOT_UID: u32 = 0;

/// A request that a command sends to the running agent.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Request {
    /// Modify the spool contents. The response is a list of [`spool::Touched`].
    Change(Change),
    /// List the batches in retry backoff. The response is a list of [`spool::RestingBatch`].
    Resting,
    /// Drain the agent or pause a link. The response is `None`, or the error that prevented saving the command across
    /// restarts. The status shows when the command has taken effect.
    Steer(AdminCommand),
    /// The response is the [`crate::status::Status`].
    Status,
    /// Open a [tap](crate::ingest::taps). Its stream follows the empty response.
    Tap,
    /// Replay a time range from one site or from all. The response is the ID of the replay in the status.
    Replay { first_ms: Wall, last_ms: Wall, site: Option<String> },
}

/// The agent components that request handlers need.
pub(super) struct Controlled {
    pub(super) spool: SpoolHandle,
    pub(super) intake: Intake,
    pub(super) monitor: Monitor,
    pub(super) orders: Orders,
    pub(super) listen: Listen,
    pub(super) clock: Clock,
    pub(super) replays: Replays,
    /// Locked while a command pauses, resumes or drains.
    pub(super) admin: Mutex<()>,
}

/// Opens the socket in `dir` immediately. The returned future serves requests forever.
pub(super) fn serve(dir: PathBuf, context: Controlled) -> impl Future<Output = ()> {
    let mut bind_result = bind(&dir);

    async move {
        loop {
            match bind_result {
                Ok(listener) => answer_until_deleted(listener, &dir, &context).await,
                Err(error) => {
                    tracing::warn!(
                        dir = %dir.display(),
                        %error,
                        "cannot open the control socket, retrying in a minute; until then stop the agent to change its spool"
                    );
                    sleep(RETRY).await;
                }
            }
            bind_result = bind(&dir);
        }
    }
}

async fn answer_until_deleted(listener: UnixListener, dir: &Path, context: &Controlled) {
    let mut clients = FuturesUnordered::new();

    // If the whole directory was deleted, wait for the spool to recreate it.
    while dir.join(CONTROL_SOCKET).exists() || !dir.exists() {
        tokio::select! {
            Some(result) = clients.next() => {
                if let Err(error) = result {
                    tracing::debug!(%error, "a control connection failed");
                }
            }
            connection = listener.accept(), if clients.len() < CLIENTS_MAX => match connection {
                Ok((stream, _)) => clients.push(converse(stream, context)),
                Err(error) => {
                    tracing::warn!(%error, "cannot accept on the control socket, retrying in a minute");
                    sleep(RETRY).await;
                }
            },
            () = sleep(POLL_INTERVAL) => {}
        }
    }
}

/// Opens the socket. The caller owns the spool, so a socket that already exists is left over from a crash.
fn bind(dir: &Path) -> io::Result<UnixListener> {
    at_socket(dir, |path| {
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
fn at_socket<T>(dir: &Path, operation: impl FnOnce(&Path) -> io::Result<T>) -> io::Result<T> {
    let path = dir.join(CONTROL_SOCKET);
    if path.as_os_str().len() <= UNIX_PATH_BYTES_MAX {
        return operation(&path);
    }

    let open_dir = File::open(dir)?;
    let short_path = Path::new("/proc/self/fd").join(open_dir.as_raw_fd().to_string()).join(CONTROL_SOCKET);
    operation(&short_path)
}

/// Handles one request. If the request opened a tap, then streams the tap.
async fn converse(mut stream: UnixStream, context: &Controlled) -> io::Result<()> {
    let mut request_line = String::new();
    let mut reader = BufReader::new((&mut stream).take(REQUEST_BYTES_MAX));
    timeout(CLIENT_TIME, reader.read_line(&mut request_line)).await??;

    let client_uid = stream.peer_cred()?.uid();
    let is_authorized = client_uid == ROOT_UID || client_uid == geteuid().as_raw();
    let mut tap = None;
    let response = if is_authorized {
        carry_out(&request_line, context, &mut tap).await
    } else {
        Err("only root and the agent's own user may use its control socket".to_owned())
    };

    let mut response_line = serde_json::to_vec(&response)?;
    response_line.push(b'\n');
    timeout(CLIENT_TIME, stream.write_all(&response_line)).await??;

    match tap {
        Some(tap) => pass_on(tap, stream).await,
        None => Ok(()),
    }
}

/// Streams a tap until the client disconnects.
async fn pass_on(tap: Arc<Tap>, mut stream: UnixStream) -> io::Result<()> {
    loop {
        tokio::select! {
            chunk = tap.next() => stream.write_all(&chunk).await?,
            _ = stream.read_u8() => return Ok(()),
        }
    }
}

/// Executes one request, and returns its response. Sets `tap` if the request opens one.
async fn carry_out(
    request_line: &str,
    context: &Controlled,
    tap: &mut Option<Arc<Tap>>,
) -> Result<Value, String> {
    let request = serde_json::from_str(request_line).map_err(|error| {
        format!("the agent runs a different version and does not support this command: {error}")
    })?;

    let response = match request {
        Request::Steer(_) | Request::Tap if context.monitor.watched().node.kind == NodeKind::Consumer => {
            return Err("this directory belongs to a consumer, and the command is only for agents".to_owned());
        }
        Request::Replay { first_ms, last_ms, site } => {
            let range = Period { first: first_ms, last: last_ms };
            let replay_id = context.replays.start(range, site.as_deref(), context.clock.now())?;
            serde_json::to_value(replay_id)
        }
        Request::Change(change) => serde_json::to_value(make(change, context).await?),
        Request::Resting => {
            let batches = context.spool.inspect(|spool| spool.resting_batches()).await;
            serde_json::to_value(batches.map_err(|error| error.to_string())?)
        }
        Request::Steer(command) => serde_json::to_value(steer(&command, context).await?),
        Request::Status => {
            let status = context.monitor.status(ReadConsistency::Exact).await;
            serde_json::to_value(status.map_err(|error| error.to_string())?)
        }
        Request::Tap => {
            let Some(new_tap) = context.intake.taps().open() else {
                return Err(format!("the agent already has {TAPS_MAX} taps: stop one of them"));
            };
            *tap = Some(new_tap);
            Ok(Value::Null)
        }
    };
    response.map_err(|error| error.to_string())
}

/// Validates and applies an admin command. `Ok(Some(error))` means that it took effect but could not be saved.
async fn steer(command: &AdminCommand, context: &Controlled) -> Result<Option<String>, String> {
    let _guard = context.admin.lock().await;

    let node_state = context.monitor.watched();
    let links: Vec<&str> = node_state.links.iter().map(|link| link.watch.name()).collect();
    if let AdminCommand::Pause(link) | AdminCommand::Resume(link) = command
        && !links.iter().any(|name| covers(link, name))
    {
        let link_list = if links.is_empty() { "none".to_owned() } else { links.join(", ") };
        return Err(format!("the agent has no link `{link}`; it has {link_list}"));
    }

    let desired_state = context.orders.wanted().borrow().clone();
    match command {
        AdminCommand::CancelDrain
            if desired_state.is_draining() && node_state.draining_since_ms.is_some() =>
        {
            // Check that the ports are still free, because the node exits if it cannot reopen them.
            Sockets::bind_closed(&context.listen)
                .await
                .map_err(|error| format!("cannot cancel the drain: {error:#}"))?;
        }
        AdminCommand::Resume(link) => {
            if let Some(parent_link) = desired_state.paused_around(link) {
                return Err(format!(
                    "`{link}` is part of `{parent_link}`, which is paused as a whole: resume `{parent_link}`"
                ));
            }
        }
        _ => {}
    }

    tracing::info!(order = ?command, "received an admin command");
    match context.orders.take(command, context.clock.now()).await {
        Ok(()) => Ok(None),
        Err(save_error) => Ok(Some(save_error.to_string())),
    }
}

async fn make(change: Change, context: &Controlled) -> Result<Vec<Touched>, String> {
    let action = change.action.to_string();
    let is_dry_run = change.is_dry_run;
    let affected_batches =
        context.spool.change(change, context.clock.now()).await.map_err(|error| error.to_string())?;

    if !is_dry_run {
        let metrics: u64 = affected_batches.iter().map(|batches| batches.lines).sum();
        tracing::info!(action, metrics, "a command changed the spool");
    }
    Ok(affected_batches)
}

/// The agent's response or error message. `None` if no agent is running.
pub(crate) type Asked<T> = io::Result<Option<Result<T, String>>>;

/// Sends a request to the agent that owns the spool in `dir`.
pub(crate) fn ask<T: DeserializeOwned>(dir: &Path, request: &Request) -> Asked<T> {
    let Some(result) = open(dir, request)? else { return Ok(None) };
    Ok(Some(result.map(|(response, _stream)| response)))
}

/// Like [`ask`], but also returns the stream that follows the response.
pub(crate) fn open<T: DeserializeOwned>(
    dir: &Path,
    request: &Request,
) -> Asked<(T, io::BufReader<net::UnixStream>)> {
    let mut stream = match at_socket(dir, |path| net::UnixStream::connect(path)) {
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
    stream.get_mut().write_all(&request_line).map_err(|_| stopped_error())?;

    let mut response_line = String::new();
    let bytes_read = stream.read_line(&mut response_line).map_err(|_| stopped_error())?;
    if bytes_read == 0 {
        return Err(stopped_error());
    }

    let result: Result<T, String> = serde_json::from_str(&response_line)?;
    Ok(Some(result.map(|response| (response, stream))))
}
