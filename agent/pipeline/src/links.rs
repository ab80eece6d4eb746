//! The outbound connections of a node: links to its next hops, and subscriptions to the nodes it collects from.

pub(crate) mod backlog_sender;
pub(crate) mod backlogs;
pub(crate) mod collect;
pub(crate) mod consume;
mod consumer_self_metrics;
pub(crate) mod failover;
mod private_queue;
mod sender_policy;
mod sequences;
pub(crate) mod subscriber;
pub(crate) mod uplink;
mod validator;

pub use self::backlog_sender::BacklogSendTask;
pub use self::backlogs::{AgentBacklogs, BacklogRecipient};
pub use self::collect::{CollectLinkConfig, CollectLinkTask};
pub use self::consume::{ConsumerTask, consumer_backlog_names, consumer_spool_config};
pub use self::failover::{FailoverConnector, StompDialer, TcpStompDialer};
