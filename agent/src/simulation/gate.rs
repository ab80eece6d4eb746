//! Suspends futures, to simulate a process that hangs or a network path that drops all packets.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Poll, Waker};

use parking_lot::Mutex;

/// A gate lets futures run only while it is open. It starts open, and clones share it.
#[derive(Clone, Default)]
pub(super) struct Gate(Arc<Mutex<GateState>>);

#[derive(Default)]
struct GateState {
    is_closed: bool,
    suspended_tasks: Vec<Waker>,
}

impl Gate {
    pub(super) fn is_closed(&self) -> bool {
        self.0.lock().is_closed
    }

    pub(super) fn set_closed(&self, is_closed: bool) {
        let mut state = self.0.lock();
        state.is_closed = is_closed;
        for task in state.suspended_tasks.drain(..) {
            task.wake();
        }
    }

    /// Runs `work`, but does not poll it while the gate is closed. Its timers keep running.
    pub(super) async fn run<F: Future>(self, work: F) -> F::Output {
        let mut work = pin!(work);
        poll_fn(|context| {
            if self.is_closed() {
                self.0.lock().suspended_tasks.push(context.waker().clone());
                return Poll::Pending;
            }
            work.as_mut().poll(context)
        })
        .await
    }

    pub(super) async fn wait_until_open(&self) {
        self.clone().run(async {}).await;
    }
}
