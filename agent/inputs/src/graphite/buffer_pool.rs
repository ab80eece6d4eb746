//! A buffer pool for reading and validating lines. A connection holds a buffer only while it has data to read, so ten
//! thousand idle connections cost almost nothing, and memory stays bounded with a thousand busy connections.

use line::ValidatedLines;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit};

/// The pool size. More buffers would only contend for the same cores and disk.
const BUFFER_POOL_SIZE: usize = 16;
/// The maximum size of one read.
pub(super) const MAX_READ_BYTES: usize = 64 * 1024;
/// The capacity that a free buffer may retain. One pickle can decode to megabytes.
const MAX_RETAINED_BYTES: usize = 4 * MAX_READ_BYTES;

/// The buffers for one read.
#[derive(Debug, Default)]
pub(super) struct GraphiteReadBuffers {
    /// The partial line from the previous read, followed by the newly read bytes.
    pub(super) input: Vec<u8>,
    /// The results of validating these lines.
    pub(super) lines: ValidatedLines,
}

/// The pool. All sessions of a listener share it.
#[derive(Debug)]
pub(super) struct ReadBufferPool {
    free_buffers: Mutex<Vec<GraphiteReadBuffers>>,
    permits: Semaphore,
}

/// An empty [`GraphiteReadBuffers`] that returns to the pool when dropped.
#[derive(Debug)]
pub(super) struct ReadBufferGuard<'a> {
    pub(super) buffers: GraphiteReadBuffers,
    pool: &'a ReadBufferPool,
    _permit: SemaphorePermit<'a>,
}

impl ReadBufferPool {
    pub(super) fn new() -> Self {
        Self {
            free_buffers: Mutex::default(),
            permits: Semaphore::new(BUFFER_POOL_SIZE),
        }
    }

    /// Waits for a free buffer. Cancel-safe.
    pub(super) async fn acquire(&self) -> ReadBufferGuard<'_> {
        #[expect(clippy::expect_used, reason = "nobody closes the semaphore")]
        let permit = self.permits.acquire().await.expect("the semaphore is open");
        let buffers = self.free_buffers.lock().pop().unwrap_or_default();
        ReadBufferGuard { buffers, pool: self, _permit: permit }
    }
}

impl Drop for ReadBufferGuard<'_> {
    fn drop(&mut self) {
        let mut buffers = std::mem::take(&mut self.buffers);
        buffers.input.clear();
        buffers.lines.clear();
        buffers.input.shrink_to(MAX_RETAINED_BYTES);
        buffers.lines.shrink_to(MAX_RETAINED_BYTES);

        self.pool.free_buffers.lock().push(buffers);
    }
}
