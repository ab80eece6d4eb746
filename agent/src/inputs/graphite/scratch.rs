//! A buffer pool for reading and validating lines. A connection holds a buffer only while it has data to read, so ten
//! thousand idle connections cost almost nothing, and memory stays bounded with a thousand busy connections.

use line::Checked;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit};

/// The pool size. More buffers would only contend for the same cores and disk.
const SCRATCHES: usize = 16;
/// The maximum size of one read.
pub(super) const READ_BYTES: usize = 64 * 1024;
/// The capacity that a free buffer may retain. One pickle can decode to megabytes.
const KEPT_BYTES_MAX: usize = 4 * READ_BYTES;

/// The buffers for one read.
#[derive(Debug, Default)]
pub(super) struct Scratch {
    /// The partial line from the previous read, followed by the newly read bytes.
    pub(super) read: Vec<u8>,
    /// The results of validating these lines.
    pub(super) checked: Checked,
}

/// The pool. All sessions of a listener share it.
#[derive(Debug)]
pub(super) struct Scratches {
    free: Mutex<Vec<Scratch>>,
    permits: Semaphore,
}

/// An empty [`Scratch`] that returns to the pool when dropped.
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
        let buffers = self.free.lock().pop().unwrap_or_default();
        ScratchGuard { scratch: buffers, owner: self, _permit: permit }
    }
}

impl Drop for ScratchGuard<'_> {
    fn drop(&mut self) {
        let mut buffers = std::mem::take(&mut self.scratch);
        buffers.read.clear();
        buffers.checked.clear();
        buffers.read.shrink_to(KEPT_BYTES_MAX);
        buffers.checked.shrink_to(KEPT_BYTES_MAX);

        self.owner.free.lock().push(buffers);
    }
}
