//! Lease requests that wait for a batch. They do not wait in the inbox of the spool thread, so that a request
//! wakes the thread only if a batch waits already. Otherwise the next commit serves it.

use std::sync::Arc;

use forwarder::Lane;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::spool::leases::LinkLeases;

/// A request to read batches ahead in one lane of a link. It is answered once that is done.
#[derive(Debug)]
pub(super) struct LeaseRequest {
    pub(super) link: Arc<LinkLeases>,
    pub(super) lane: Lane,
    pub(super) reply: oneshot::Sender<()>,
}

/// Lease requests that are not answered yet. Each source has one at most.
#[derive(Debug, Default)]
pub(super) struct LeaseRequests(Mutex<Vec<LeaseRequest>>);

impl LeaseRequests {
    pub(super) fn add(&self, request: LeaseRequest) {
        self.0.lock().push(request);
    }

    /// Takes out the requests that `is_due` selects. Forgets requests whose sender no longer waits.
    pub(super) fn take(&self, is_due: impl Fn(&LeaseRequest) -> bool) -> Vec<LeaseRequest> {
        let mut lease_requests = self.0.lock();
        lease_requests.retain(|request| !request.reply.is_closed());
        lease_requests.extract_if(.., |request| is_due(request)).collect()
    }

    /// Whether `is_due` selects any request.
    pub(super) fn any(&self, is_due: impl Fn(&LeaseRequest) -> bool) -> bool {
        self.0.lock().iter().any(is_due)
    }
}
