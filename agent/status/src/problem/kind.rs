//! The kinds of problems. Causes and consequences are found by these, never by a problem's severity or text.

use serde::{Deserialize, Serialize};

/// What is wrong. The snake-case names appear in JSON, so a variant must not be renamed.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, strum::Display,
)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum ProblemKind {
    /// A link has been down for only a few seconds.
    LinkConnecting,
    /// A link cannot connect to its next hop.
    LinkDown,
    /// A link is connected, but gets no receipts.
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
    /// A link that only keeps a best-effort copy delivers nothing.
    CopyDown,
    /// A link works, although some of its endpoints are down.
    EndpointDown,
    /// A link's batches wait long for their receipts.
    LinkSlow,
    /// A link has a backlog that is not seen to shrink, but it is too early to call the link slow.
    LinkBacklogged,
    /// A link's backlog is shrinking.
    LinkCatchingUp,
    /// An operator has paused a link.
    LinkPaused,
    /// An operator is draining the agent.
    Draining,

    /// Batches are waiting for a retry, because they may have caused a failure.
    BatchesInBackoff,
    /// The next hop has rejected batches, which the spool keeps.
    BatchesSetAside,
    /// The spool has a backlog that no link sends.
    BacklogOrphaned,
    /// Nothing reads a queue.
    QueueUnconsumed,
    /// The subscribers of a queue, or the consumers behind a broker, are not keeping up.
    ReadersSlow,
    /// End-to-end acknowledgements have stopped arriving.
    AcksOverdue,
    /// A broker does not let this node send acknowledgements.
    AcksRejected,
    /// A broker does not let this node receive acknowledgements.
    AcksUnreadable,
    /// A link gets no usable acknowledgements, and counts the broker's receipt as delivery.
    LinkFallenBack,
    /// The agent has resent metrics that a broker had lost.
    MetricsResent,

    /// Metrics were dropped.
    DataLost,
    /// The spool has reached a limit.
    SpoolFull,
    /// The spool will reach a limit soon.
    SpoolFilling,
    /// The spool could not buffer an ordinary outage.
    SpoolTooSmall,
    /// An agent has been silent for longer than it expected to buffer its metrics.
    SpoolEstimatedFull,
    /// Another process holds a read transaction on the spool, so its write-ahead log fills the space.
    SpoolBlockedByReader,
    /// The spool's file system keeps its files only in memory.
    SpoolVolatile,

    /// A database rejects some samples.
    SamplesRejected,
    /// Samples are set aside because their timestamps are in the future.
    SamplesInFuture,
    /// Samples are omitted because they cannot be written as lines.
    SamplesSkipped,
    /// Graphite may have restarted and lost its cache.
    DatabaseRestarted,
    /// Carbon's counters show that it drops delivered metrics.
    DatabaseDropping,
    /// Carbon's counters cannot be read from graphite-web.
    DatabaseCountersMissing,
    /// Carbon keeps points in its cache for longer than a replay would cover.
    ReplayWindowShort,

    /// A site's watermark has stopped advancing.
    SiteStalled,
    /// A site's watermark is old, but has not stalled.
    SiteBehind,
    /// A site's backlog is shrinking.
    SiteCatchingUp,
    /// Only set-aside batches hold the watermark back.
    SiteSetAside,
    /// A site's metrics arrive without a watermark.
    SiteUnverified,
    /// The delivery of a time range cannot be verified.
    RangeUnverified,
    /// Two agents run under one name.
    DuplicateAgent,
    /// A peer has stopped sending.
    PeerSilent,
    /// The clock of the reporting node is wrong.
    ClockSkew,
    /// A peer's clock differs from the clock of the reporting node.
    PeerClockSkew,

    /// A client sends invalid lines.
    InvalidLines,
    /// A queue that this node reads contains invalid messages.
    InvalidMessages,
    /// A publisher at a broker with `verify_senders` exceeds its permissions.
    SenderRejected,
    /// A client's login is rejected.
    ClientLoginRejected,
    /// Sessions fail because either end has an expired certificate.
    ClientTlsFailed,
    /// A client's sessions fail for another reason.
    ClientSessionsFailing,
    /// A regular producer has stopped sending.
    ClientStopped,
    /// A producer's timestamps are far from this node's clock.
    ClientClockSkew,
    /// Different sources write the same series.
    SeriesCollision,
    /// Several values of a series get the same default timestamp.
    TimestampsRepeated,
    /// The metrics that a node forwards come back to it.
    ForwardingLoop,
    /// Polls of a target are failing.
    PollFailed,
    /// A user's passcode hash file is unusable.
    UserLockedOut,
    /// An input receives no metrics.
    InputQuiet,
    /// A consumer receives no metrics from its queue.
    QueueQuiet,
    /// The cardinality limit rejects new series.
    CardinalityLimit,
    /// The number of series grows unusually fast.
    CardinalitySpike,
    /// The set of known series is at capacity.
    CardinalityTrackerFull,
    /// Points are missing from the results of aggregates.
    AggregatePointsSkipped,
    /// The aggregates have reached their memory limit.
    AggregateMemoryFull,

    /// One of the node's certificates has expired.
    CertificateExpired,
    /// One of the node's certificates expires soon.
    CertificateExpiring,
    /// A certificate has changed on disk, but cannot be loaded.
    CertificateUnusable,
    /// A next hop's certificate has expired.
    NextHopCertificateExpired,
    /// A next hop's certificate expires soon.
    NextHopCertificateExpiring,
    /// The running topology differs from the node's file.
    TopologyNotApplied,
    /// A setting in the topology has no effect.
    TopologyInvalid,
    /// Nodes run different topologies.
    TopologyMismatch,

    /// A node is dead, hung, silent or lost.
    NodeDown,
    /// A node runs a release that is too old for this one.
    NodeOutdated,
    /// A node or a management API returns an unexpected response.
    NodeStatusInvalid,
    /// A broker reports a resource alarm.
    BrokerAlarm,
    /// A broker cluster runs without some of its hosts.
    BrokerDegraded,
    /// No writer delivers to a database.
    DatabaseUnreached,
    /// A link has just reconnected, and the metrics that waited for it are still late.
    Recovering,
    /// The survey could not cover the whole mesh.
    SurveyIncomplete,

    /// Another release reported a kind that this release does not support.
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
