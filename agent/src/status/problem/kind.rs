//! The kinds of problems. Logic branches on these, and never on a problem's severity or text.

use serde::{Deserialize, Serialize};

/// What is wrong. The snake-case names appear in JSON, so a variant must not be renamed.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, strum::Display,
)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub(crate) enum ProblemKind {
    /// A link has been down for only a few seconds.
    LinkConnecting,
    LinkDown,
    LinkStalled,
    /// The next hop rejects every batch.
    LinkRejected,
    /// The next hop rejects this node's login, or denies it a permission.
    LoginRejected,
    /// A link has the wrong port, path or queue.
    LinkMisconfigured,
    /// The TLS handshake fails, or a link cannot read its credentials.
    LinkTlsFailed,
    /// A link is down, and the client certificate that it presents has expired.
    LinkCertificateExpired,
    /// A link cannot collect metrics because the local spool is full.
    LinkBackpressure,
    /// A link works, although some of its endpoints are down.
    EndpointDown,
    LinkSlow,
    LinkCatchingUp,
    LinkPaused,
    Draining,

    BatchesInBackoff,
    BatchesSetAside,
    BacklogOrphaned,
    QueueUnconsumed,
    /// The subscribers of a queue, or the consumers behind a broker, are not keeping up.
    ReadersSlow,
    AcksOverdue,
    /// A broker does not let this node send acknowledgements.
    AcksRejected,
    /// A broker does not let this node receive acknowledgements.
    AcksUnreadable,
    MetricsResent,

    DataLost,
    SpoolFull,
    SpoolFilling,
    /// The spool could not buffer an ordinary outage.
    SpoolTooSmall,
    /// An agent has been cut off for longer than it expected its spool to last.
    SpoolEstimatedFull,
    /// Another process holds a read transaction on the spool, so its write-ahead log fills the space.
    SpoolBlockedByReader,

    SamplesRejected,
    /// Samples are set aside because their timestamps are in the future.
    SamplesInFuture,
    SamplesSkipped,
    DatabaseRestarted,
    DatabaseDropping,
    DatabaseCountersMissing,

    SiteStalled,
    SiteBehind,
    SiteCatchingUp,
    /// Only set-aside batches hold the watermark back.
    SiteSetAside,
    SiteUnverified,
    RangeUnverified,
    DuplicateAgent,
    PeerSilent,
    /// The clock of the reporting node is wrong.
    ClockSkew,
    /// A peer's clock differs from the clock of the reporting node.
    PeerClockSkew,

    InvalidLines,
    /// A queue that this node reads contains invalid messages.
    InvalidMessages,
    /// A publisher at a broker with `verify_senders` exceeds its permissions.
    SenderRejected,
    ClientLoginRejected,
    /// Sessions fail because either end has an expired certificate.
    ClientTlsFailed,
    ClientSessionsFailing,
    ClientStopped,
    ClientClockSkew,
    SeriesCollision,
    PollFailed,
    UserLockedOut,
    InputQuiet,
    /// A consumer receives no metrics from its queue.
    QueueQuiet,
    CardinalityLimit,
    CardinalitySpike,
    CardinalityTrackerFull,
    /// Points are missing from the results of aggregates.
    AggregatePointsSkipped,
    AggregateMemoryFull,

    CertificateExpired,
    CertificateExpiring,
    CertificateUnusable,
    NextHopCertificateExpired,
    NextHopCertificateExpiring,
    /// The running topology differs from the node's file.
    TopologyNotApplied,
    /// The node runs a topology that `topology check` rejects.
    TopologyInvalid,
    /// Nodes run different topologies.
    TopologyMismatch,

    /// A node is dead, hung, silent or lost.
    NodeDown,
    /// A node or a management API returns an unexpected response.
    NodeStatusInvalid,
    BrokerAlarm,
    /// A broker cluster runs without some of its hosts.
    BrokerDegraded,
    /// No writer delivers to a database.
    DatabaseUnreached,
    /// A link has just reconnected, and the metrics that waited for it are still late.
    Recovering,
    SurveyIncomplete,

    /// Another release reported no kind, or one that this release does not support.
    #[default]
    #[serde(other)]
    Unknown,
}

impl ProblemKind {
    /// Whether only a survey can find this problem, so that no node reports it.
    pub(crate) fn is_found_by_survey(self) -> bool {
        matches!(
            self,
            Self::NodeDown
                | Self::NodeStatusInvalid
                | Self::BrokerAlarm
                | Self::BrokerDegraded
                | Self::DatabaseUnreached
                | Self::Recovering
                | Self::SurveyIncomplete
        )
    }

    /// Whether a link with this problem delivers nothing.
    pub(crate) fn is_link_outage(self) -> bool {
        matches!(
            self,
            Self::LinkDown
                | Self::LinkStalled
                | Self::LinkRejected
                | Self::LoginRejected
                | Self::LinkMisconfigured
                | Self::LinkTlsFailed
                | Self::LinkCertificateExpired
                | Self::LinkBackpressure
        )
    }
}
