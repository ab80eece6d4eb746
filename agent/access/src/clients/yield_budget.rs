//! Cooperative yielding for clients that send continuously. A task that always has data to read would otherwise occupy
//! a worker thread for many milliseconds and starve all other clients.

use tokio::task::yield_now;

/// A task yields after processing this many bytes, which takes less than a millisecond.
const MAX_BYTES_BETWEEN_YIELDS: usize = 64 * 1024;

/// The number of bytes processed since the task last yielded.
#[derive(Debug, Default)]
pub struct TaskYieldBudget(usize);

impl TaskYieldBudget {
    /// Counts processed `bytes`, and yields once the threshold is reached.
    pub async fn consume_and_maybe_yield(&mut self, bytes: usize) {
        self.0 += bytes;
        if self.0 >= MAX_BYTES_BETWEEN_YIELDS {
            self.0 = 0;
            yield_now().await;
        }
    }
}
