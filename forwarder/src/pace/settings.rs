//! The settings of a pacer. The `delivery` crate derives them from the topology.

/// A catch-up may always add this many lines per second, which any Graphite can store. The links to it share them.
pub const DATABASE_FLOOR: f64 = 1000.0;

/// The pace of a link while nothing is known about the state of its database.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum CatchUpPolicy {
    /// Only `max_rate` limits the link.
    #[default]
    Unpaced,
    /// The link leads to Graphite at the default pace.
    Default,
    /// The next hop stores a backlog and chooses its pace. It cannot recognize a replay, or fresh messages that have piled
    /// up at a broker, so this link paces those.
    ReplaysOnly,
    /// The link leads only to remote write databases, which apply backpressure.
    RemoteWrite {
        /// Whether nothing else keeps a backlog from piling up in a broker.
        protects_broker: bool,
    },
}

/// Why a link would use the default pace, which determines the setting that can speed it up.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum DefaultPaceCause {
    /// A node that writes to Graphite has neither `graphite_web` nor `max_rate`.
    #[default]
    NoSetting,
    /// Every node that writes to Graphite has `graphite_web` or `max_rate`, but reports are missing.
    NoReports,
    /// The link cannot learn the pace of the nodes that write to Graphite.
    NoFeedback,
}

/// The pace settings of a link, derived from the topology.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct PaceSettings {
    /// The kinds of traffic that are paced.
    pub policy: CatchUpPolicy,
    /// The lines per second that a catch-up may add, however low the link's usual rate is.
    pub floor: f64,
    /// The number of nodes that read the same queue, including this one. 1 for a link that sends.
    pub readers: u32,
    /// Why the link would use the default pace.
    pub default_cause: DefaultPaceCause,
}

impl Default for PaceSettings {
    fn default() -> Self {
        Self {
            policy: CatchUpPolicy::Unpaced,
            floor: DATABASE_FLOOR,
            readers: 1,
            default_cause: DefaultPaceCause::NoSetting,
        }
    }
}
