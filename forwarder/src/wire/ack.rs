//! The headers with which an agent requests end-to-end acknowledgements from the nodes that read a broker queue. This
//! crate only transports them.
//!
//! `packetboat-ack: prompt|lazy[,RUN:NUMBER...]` is on every message that the sender wants acknowledged. A heartbeat is
//! a watermark message with this header. Its send sequence number is the next unused one, so it comes after all
//! earlier messages without leaving a gap.

use std::fmt;

use super::{
    BACKLOG_LANE, FRESH_LANE, HOPS_HEADER, LANE_HEADER, MESH_HEADER, SEND_SEQ_HEADER, SendSeq,
    WATERMARK_HEADER, claimed_sender,
};
use crate::batch::Lane;

pub(crate) const ACK_REQUEST_HEADER: &str = "packetboat-ack";
const PROMPT_ACK: &str = "prompt";
const LAZY_ACK: &str = "lazy";

/// Asks the reader of a message to acknowledge it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EndToEndAckRequest {
    /// Whether a backlog is waiting for the acknowledgement.
    pub is_urgent: bool,
    /// The oldest unacknowledged message of each run. Readers repeat their acknowledgements from there on.
    pub oldest_unacked: Vec<SendSeq>,
}

impl EndToEndAckRequest {
    /// Maximum number of runs in a request.
    pub const MAX_RUNS: usize = 8;

    fn parse(text: &str) -> Self {
        let mut words = text.split(',');
        let is_urgent = words.next() == Some(PROMPT_ACK);
        let oldest_unacked = words.filter_map(SendSeq::parse).take(Self::MAX_RUNS).collect();
        Self { is_urgent, oldest_unacked }
    }
}

impl fmt::Display for EndToEndAckRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.is_urgent { PROMPT_ACK } else { LAZY_ACK })?;
        for oldest in &self.oldest_unacked {
            write!(f, ",{oldest}")?;
        }
        Ok(())
    }
}

/// Identifies a message that an agent has sent through a broker.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BrokerMessageEnvelope<'a> {
    /// The agent.
    pub sender: &'a str,
    /// The position of the message among the agent's messages.
    pub send_seq: SendSeq,
    /// The lane, which determines the priority at the broker.
    pub lane: Lane,
    /// Whether the message is a heartbeat, which has no metrics.
    pub is_heartbeat: bool,
    /// `None` if the agent wants no acknowledgement.
    pub ack_request: Option<EndToEndAckRequest>,
}

impl<'a> BrokerMessageEnvelope<'a> {
    /// Returns `None` unless the message is from an agent in `mesh` and has a send sequence number.
    pub(crate) fn from_headers(header: impl Fn(&'static str) -> Option<&'a str>, mesh: &str) -> Option<Self> {
        let send_seq = SendSeq::parse(header(SEND_SEQ_HEADER)?)?;
        Some(Self {
            send_seq,
            sender: claimed_sender(&header, mesh)?,
            lane: if header(LANE_HEADER) == Some(BACKLOG_LANE) {
                Lane::Backlog
            } else {
                Lane::Fresh
            },
            is_heartbeat: header(WATERMARK_HEADER).is_some(),
            ack_request: header(ACK_REQUEST_HEADER).map(EndToEndAckRequest::parse),
        })
    }

    /// The headers that turn a watermark message into a heartbeat.
    pub(crate) fn heartbeat_headers(&self, mesh: &str) -> Vec<(&'static str, String)> {
        let lane = if self.lane == Lane::Backlog {
            BACKLOG_LANE
        } else {
            FRESH_LANE
        };
        let mut headers = vec![
            (MESH_HEADER, mesh.to_owned()),
            (HOPS_HEADER, self.sender.to_owned()),
            (LANE_HEADER, lane.to_owned()),
            (SEND_SEQ_HEADER, self.send_seq.to_string()),
        ];

        if let Some(request) = &self.ack_request {
            headers.push((ACK_REQUEST_HEADER, request.to_string()));
        }
        headers
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::batch::Epoch;

    #[test]
    fn a_request_survives_the_wire_and_unknown_words_are_ignored() {
        let request = EndToEndAckRequest {
            is_urgent: true,
            oldest_unacked: vec![SendSeq { run: Epoch([1; 16]), number: 7 }],
        };
        assert_eq!(EndToEndAckRequest::parse(&format!("{request},future,1:2")), request);
        assert_eq!(EndToEndAckRequest::parse(""), EndToEndAckRequest::default());
    }
}
