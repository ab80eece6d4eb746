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
pub(super) fn serve(dir: PathBuf, agent: Controlled) -> impl Future<Output = ()> {
    let mut bound = bind(&dir);
    async move {
        loop {
            match bound {
                Ok(listener) => answer_until_deleted(listener, &dir, &agent).await,
                Err(error) => {
                    tracing::warn!(
                        dir = %dir.display(),
                        %error,
                        "cannot open the control socket, retrying in a minute; until then stop the agent to change its spool"
                    );
                    sleep(RETRY).await;
                }
            }
            bound = bind(&dir);
        }
    }
}

async fn answer_until_deleted(listener: UnixListener, dir: &Path, agent: &Controlled) {
    let mut clients = FuturesUnordered::new();
    // If the whole directory was deleted, wait for the spool to recreate it.
    while dir.join(CONTROL_SOCKET).exists() || !dir.exists() {
        tokio::select! {
            Some(served) = clients.next() => {
                if let Err(error) = served {
                    tracing::debug!(%error, "a control connection failed");
                }
            }
            accepted = listener.accept(), if clients.len() < CLIENTS_MAX => match accepted {
                Ok((stream, _)) => clients.push(converse(stream, agent)),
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
        match fs::remove_file(path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        UnixListener::bind(path)
    })
}

/// Calls `act` with a path to the socket. The path fits into a socket address, even if the path of `dir` is
/// too long.
fn at_socket<T>(dir: &Path, act: impl FnOnce(&Path) -> io::Result<T>) -> io::Result<T> {
    let path = dir.join(CONTROL_SOCKET);
    if path.as_os_str().len() <= UNIX_PATH_BYTES_MAX {
        return act(&path);
    }
    let dir = File::open(dir)?;
    act(&Path::new("/proc/self/fd").join(dir.as_raw_fd().to_string()).join(CONTROL_SOCKET))
}

/// Handles one request. If the request opened a tap, then streams the tap.
async fn converse(mut stream: UnixStream, agent: &Controlled) -> io::Result<()> {
    let mut line = String::new();
    let mut reader = BufReader::new((&mut stream).take(REQUEST_BYTES_MAX));
    timeout(CLIENT_TIME, reader.read_line(&mut line)).await??;
    let user = stream.peer_cred()?.uid();
    let mut tap = None;
    let answer = if user == 0 || user == geteuid().as_raw() {
        carry_out(&line, agent, &mut tap).await
    } else {
        Err("only root and the agent's own user may use its control socket".to_owned())
    };
    let mut line = serde_json::to_vec(&answer)?;
    line.push(b'\n');
    timeout(CLIENT_TIME, stream.write_all(&line)).await??;
    match tap {
        Some(tap) => pass_on(tap, stream).await,
        None => Ok(()),
    }
}

/// Streams a tap until the client disconnects.
async fn pass_on(tap: Arc<Tap>, mut stream: UnixStream) -> io::Result<()> {
    loop {
        tokio::select! {
            copies = tap.next() => stream.write_all(&copies).await?,
            _ = stream.read_u8() => return Ok(()),
        }
    }
}

async fn carry_out(request: &str, agent: &Controlled, tap: &mut Option<Arc<Tap>>) -> Result<Value, String> {
    let request = serde_json::from_str(request).map_err(|error| {
        format!("the agent runs a different version and does not support this command: {error}")
    })?;
    let answer = match request {
        Request::Steer(_) | Request::Tap if agent.monitor.watched().node.kind == NodeKind::Consumer => {
            return Err("this directory belongs to a consumer, and the command is only for agents".to_owned());
        }
        Request::Replay { first_ms, last_ms, site } => {
            let range = Period { first: first_ms, last: last_ms };
            serde_json::to_value(agent.replays.start(range, site.as_deref(), agent.clock.now())?)
        }
        Request::Change(change) => serde_json::to_value(make(change, agent).await?),
        Request::Resting => {
            let resting = agent.spool.inspect(|spool| spool.resting_batches()).await;
            serde_json::to_value(resting.map_err(|error| error.to_string())?)
        }
        Request::Steer(order) => serde_json::to_value(steer(&order, agent).await?),
        Request::Status => serde_json::to_value(
            agent.monitor.status(ReadConsistency::Exact).await.map_err(|error| error.to_string())?,
        ),
        Request::Tap => {
            let opened = agent.intake.taps().open();
            *tap = Some(opened.ok_or(format!("the agent already has {TAPS_MAX} taps: stop one of them"))?);
            Ok(Value::Null)
        }
    };
    answer.map_err(|error| error.to_string())
}

async fn steer(order: &AdminCommand, agent: &Controlled) -> Result<Option<String>, String> {
    let _turn = agent.admin.lock().await;
    let watched = agent.monitor.watched();
    let links: Vec<&str> = watched.links.iter().map(|link| link.watch.name()).collect();
    if let AdminCommand::Pause(link) | AdminCommand::Resume(link) = order
        && !links.iter().any(|known| covers(link, known))
    {
        let known = if links.is_empty() { "none".to_owned() } else { links.join(", ") };
        return Err(format!("the agent has no link `{link}`; it has {known}"));
    }
    let wanted = agent.orders.wanted().borrow().clone();
    match order {
        AdminCommand::CancelDrain if wanted.is_draining() && watched.draining_since_ms.is_some() => {
            Sockets::bind_closed(&agent.listen)
                .await
                .map_err(|error| format!("cannot cancel the drain: {error:#}"))?;
        }
        AdminCommand::Resume(link) => {
            if let Some(whole) = wanted.paused_around(link) {
                return Err(format!(
                    "`{link}` is part of `{whole}`, which is paused as a whole: resume `{whole}`"
                ));
            }
        }
        _ => {}
    }
    tracing::info!(?order, "received an admin command");
    Ok(agent.orders.take(order, agent.clock.now()).await.err().map(|error| error.to_string()))
}

async fn make(change: Change, agent: &Controlled) -> Result<Vec<Touched>, String> {
    let (action, is_dry_run) = (change.action.to_string(), change.is_dry_run);
    let touched = agent.spool.change(change, agent.clock.now()).await.map_err(|error| error.to_string())?;
    if !is_dry_run {
        let metrics: u64 = touched.iter().map(|touched| touched.lines).sum();
        tracing::info!(action, metrics, "a command changed the spool");
    }
    Ok(touched)
}

/// The agent's response or error message. `None` if no agent is running.
pub(crate) type Asked<T> = io::Result<Option<Result<T, String>>>;

/// Sends a request to the agent that owns the spool in `dir`.
pub(crate) fn ask<T: DeserializeOwned>(dir: &Path, request: &Request) -> Asked<T> {
    Ok(open(dir, request)?.map(|answer| answer.map(|(answer, _)| answer)))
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
    let mut line = serde_json::to_vec(request)?;
    line.push(b'\n');
    let mut answer = String::new();
    match stream.get_mut().write_all(&line).and_then(|()| stream.read_line(&mut answer)) {
        Ok(1..) => {
            Ok(Some(serde_json::from_str::<Result<T, String>>(&answer)?.map(|answer| (answer, stream))))
        }
        // The caller treats a broken pipe as a closed standard output, so this error must be of another kind.
        Ok(0) | Err(_) => Err(io::Error::other("the agent stopped before responding: run the command again")),
    }
}
