//! A pool of buffers for reading and checking lines. A connection holds one only while it has data to read.
//! So ten thousand idle connections cost next to nothing, and the memory for a thousand busy ones is bounded.

use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::line::Checked;

/// How many buffers there are. More would only wait for the same cores and the same disk.
const SCRATCHES: usize = 16;
/// The most bytes that one read takes.
pub(super) const READ_BYTES: usize = 64 * 1024;
/// A free buffer keeps at most this much memory. The lines of one pickle may take megabytes.
const KEPT_BYTES_MAX: usize = 4 * READ_BYTES;

/// The buffers for one read.
#[derive(Debug, Default)]
pub(super) struct Scratch {
    /// The beginning of a line from the read before, and the bytes that were read after it.
    pub(super) read: Vec<u8>,
    /// The results of checking these lines.
    pub(super) checked: Checked,
}

/// The pool. All sessions of a listener share it.
#[derive(Debug)]
pub(super) struct Scratches {
    free: Mutex<Vec<Scratch>>,
    permits: Semaphore,
}

/// An empty [`Scratch`] from the pool. It goes back when this is dropped.
#[derive(Debug)]
pub(super) struct ScratchGuard<'a> {
    pub(super) scratch: Scratch,
    owner: &'a Scratches,
    _permit: SemaphorePermit<'a>,
}

impl Scratches {
    pub(super) fn new() -> Self {
        Self { free: Mutex::default(), permits: Semaphore::new(SCRATCHES) }
    }

    /// Waits for a free buffer. Cancel-safe.
    pub(super) async fn acquire(&self) -> ScratchGuard<'_> {
        #[expect(clippy::expect_used, reason = "nobody closes the semaphore")]
        let permit = self.permits.acquire().await.expect("the semaphore is open");
        let scratch = self.free.lock().pop().unwrap_or_default();
        ScratchGuard { scratch, owner: self, _permit: permit }
    }
}

impl Drop for ScratchGuard<'_> {
    fn drop(&mut self) {
        let mut scratch = std::mem::take(&mut self.scratch);
        scratch.read.clear();
        scratch.checked.clear();
        scratch.read.shrink_to(KEPT_BYTES_MAX);
        scratch.checked.shrink_to(KEPT_BYTES_MAX);
        self.owner.free.lock().push(scratch);
    }
}
