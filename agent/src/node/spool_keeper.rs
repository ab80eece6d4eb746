//! Opens the spool of a node, and keeps its file open from one topology to the next.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use forwarder::{Clock, LogThrottle};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::spool::{KeptFile, OpenError, Reopened, Spool, SpoolConfig, SpoolError, SpoolThread};

/// How long a start waits for a process that owns the spool.
const OWNED_TIME: Duration = Duration::from_secs(5);
/// How often it looks meanwhile.
const OWNED_LOOK: Duration = Duration::from_millis(20);
/// How often a reload looks for room on a full disk.
const ROOM_LOOK: Duration = Duration::from_millis(250);
const NO_ROOM: &str = "the reload waits for room on the spool's disk; free some space";

/// Has the file of a node's spool while no spool runs. Dropping it closes the file.
pub(super) struct SpoolKeeper {
    kept: Arc<Mutex<Option<Box<KeptFile>>>>,
    stop: CancellationToken,
}

impl SpoolKeeper {
    /// A reload waits for room on the disk until `stop`.
    pub(super) fn new(stop: CancellationToken) -> Self {
        Self { kept: Arc::default(), stop }
    }

    /// Goes on in the file of the last spool, or else calls `open`. Waits a while if another process owns the spool,
    /// because that may be a command.
    pub(super) async fn open(
        &self,
        config: SpoolConfig,
        clock: &Clock,
        open: fn(SpoolConfig, i64) -> Result<Spool, OpenError>,
    ) -> Result<Spool> {
        let (deadline, mut warnings) = (Instant::now() + OWNED_TIME, LogThrottle::default());
        loop {
            let kept = self.kept.lock().take();
            let pause = match kept.map(|kept| kept.reopen(config.clone(), clock.now_ms())).transpose()? {
                Some(Reopened::Open(spool)) => return Ok(*spool),
                Some(Reopened::NoRoom(kept)) => {
                    *self.kept.lock() = Some(kept);
                    anyhow::ensure!(!self.stop.is_cancelled(), "the spool's disk has no room for the reload");
                    if warnings.failed(Instant::now(), NO_ROOM).is_some() {
                        tracing::warn!(dir = %config.dir.display(), "{NO_ROOM}");
                    }
                    ROOM_LOOK
                }
                None => match open(config.clone(), clock.now_ms()) {
                    Err(OpenError::Owned { .. }) if Instant::now() < deadline => OWNED_LOOK,
                    opened => return Ok(opened?),
                },
            };
            sleep(pause).await;
        }
    }

    /// Runs the spool on a thread of its own, and keeps its file afterwards.
    pub(super) fn run(&self, worker: SpoolThread) -> Result<Ended> {
        let kept = Arc::clone(&self.kept);
        spawn(move || worker.run_and_keep_file().map(|file| *kept.lock() = file))
    }
}

/// Gets the result of the spool's thread when it ends.
pub(crate) type Ended = oneshot::Receiver<Result<(), SpoolError>>;

/// Runs the spool on a thread of its own, and closes its file afterwards.
pub(crate) fn run_on_a_thread(worker: SpoolThread) -> Result<Ended> {
    spawn(|| worker.run())
}

fn spawn(work: impl FnOnce() -> Result<(), SpoolError> + Send + 'static) -> Result<Ended> {
    let (ended, spool) = oneshot::channel();
    let thread = std::thread::Builder::new().name("spool".to_owned());
    thread.spawn(move || drop(ended.send(work()))).context("cannot start the spool's thread")?;
    Ok(spool)
}
