//! Reports what happens at each Graphite server, so that the owner of a link can detect restarts.

use topology::model::Endpoint;

/// An event at one Graphite server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GraphiteUpstreamEvent {
    /// It has accepted a connection that stays open.
    Connected,
    /// It has confirmed lines.
    Delivered,
    /// It has closed a connection unprompted, or the connection has failed.
    Disconnected,
    /// Its host has refused a connection, so nothing is listening.
    Refused,
}

/// Receives the events of a link's servers.
pub trait GraphiteUpstreamObserver: Send + Sync {
    /// Must not block.
    fn on_event(&self, server: &Endpoint, event: GraphiteUpstreamEvent);
}
