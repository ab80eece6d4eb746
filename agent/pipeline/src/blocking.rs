//! Keeps long computations from blocking other tasks. An agent on two cores has only one worker thread.

use tokio::runtime::{Handle, RuntimeFlavor};

/// Runs `work`. If its input `is_large`, other tasks move to another thread meanwhile.
pub fn block_in_place_if<T>(is_large: bool, work: impl FnOnce() -> T) -> T {
    if is_large && Handle::current().runtime_flavor() == RuntimeFlavor::MultiThread {
        tokio::task::block_in_place(work)
    } else {
        work()
    }
}
