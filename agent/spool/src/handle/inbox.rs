//! Lets the spool thread wait for a command with a deadline. Tokio's blocking receive has no timeout.

use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};

use tokio::sync::mpsc::Receiver;
use tokio::time::Instant;

struct ThreadWaker(Thread);

impl Wake for ThreadWaker {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

/// Blocks until `inbox` has a message or is closed. Returns [`Poll::Pending`] if the `deadline` comes first.
pub(super) fn receive_until<T>(inbox: &mut Receiver<T>, deadline: Option<Instant>) -> Poll<Option<T>> {
    let waker = Waker::from(Arc::new(ThreadWaker(thread::current())));

    loop {
        let poll = inbox.poll_recv(&mut Context::from_waker(&waker));
        if poll.is_ready() {
            return poll;
        }

        let Some(deadline) = deadline else {
            thread::park();
            continue;
        };

        let timeout = deadline.saturating_duration_since(Instant::now());
        if timeout.is_zero() {
            return Poll::Pending;
        }
        thread::park_timeout(timeout);
    }
}
