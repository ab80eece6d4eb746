//! The acknowledgement mode of a broker.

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
