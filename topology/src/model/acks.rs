//! The acknowledgement mode of a broker, and the queues that end-to-end acknowledgements need.

/// The start of the destination of each private queue.
pub const PRIVATE_QUEUE_PREFIX: &str = "/queue/packetboat.acks.data.";

/// Which acknowledgement allows an agent to delete a batch that it has sent to a broker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BrokerAckMode {
    /// The broker's receipt.
    Broker,
    /// An acknowledgement from a node that reads the queue.
    EndToEnd,
}

/// The broker queue in which `agent` receives its end-to-end acknowledgements.
pub fn reply_queue_name(mesh: &str, agent: &str) -> String {
    format!("/queue/packetboat.acks.{mesh}.{agent}")
}

/// The broker queue that only the nodes of `mesh` use in place of the named `queue`. It has the prefix of the reply
/// queues, so that one grant covers both. The extra dots keep it apart from them, because no node name has any.
pub fn private_queue_name(mesh: &str, queue: &str) -> String {
    let queue = super::graph::canonical_queue_name(queue);
    let name = queue.strip_prefix("/queue/").unwrap_or(queue);
    format!("{PRIVATE_QUEUE_PREFIX}{mesh}.{name}")
}
