//! Reports what happens at each Graphite server, so that the owner of a link knows which deliveries are at risk.

use std::net::SocketAddr;

use topology::model::Endpoint;

/// An event at one Graphite server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GraphiteUpstreamEvent {
    /// It has confirmed lines at this address.
    Delivered(SocketAddr),
    /// A connection has failed, timed out or closed unexpectedly.
    Failed,
}

/// Receives the events of a link's servers.
pub trait GraphiteUpstreamObserver: Send + Sync {
    /// Must not block.
    fn on_event(&self, server: &Endpoint, event: GraphiteUpstreamEvent);
}
