//! Lets the spool thread wait for a command with a deadline. Tokio's blocking receive has no timeout.

use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};

use tokio::sync::mpsc::Receiver;
use tokio::time::Instant;

struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

/// Blocks until `inbox` has a message or is closed. Returns [`Poll::Pending`] if the `deadline` comes first.
pub(super) fn receive_until<T>(inbox: &mut Receiver<T>, deadline: Option<Instant>) -> Poll<Option<T>> {
    let waker = Waker::from(Arc::new(Unpark(thread::current())));
    loop {
        let received = inbox.poll_recv(&mut Context::from_waker(&waker));
        match deadline.map(|deadline| deadline.saturating_duration_since(Instant::now())) {
            _ if received.is_ready() => return received,
            Some(left) if left.is_zero() => return Poll::Pending,
            Some(left) => thread::park_timeout(left),
            None => thread::park(),
        }
    }
}
