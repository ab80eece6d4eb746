//! The headers with which an agent requests end-to-end acknowledgements from the nodes that read a broker queue. This
//! crate only transports them.
//!
//! `packetboat-ack: prompt|lazy[,RUN:NUMBER...]` is on every message that the sender wants acknowledged. A heartbeat is
//! a watermark message with this header. Its send sequence number is the next unused one, so it comes after all
//! earlier messages without leaving a gap.

use std::fmt;

use super::{BACKLOG, FRESH, HOPS, LANE, MESH, SEND_SEQ, SendSeq, WATERMARK};
use crate::batch::Lane;

pub(crate) const ACK: &str = "packetboat-ack";
const PROMPT: &str = "prompt";
const LAZY: &str = "lazy";

/// Asks the reader of a message to acknowledge it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AckRequest {
    /// Whether a backlog is waiting for the acknowledgement.
    pub is_urgent: bool,
    /// The oldest unacknowledged message of each run. Readers repeat their acknowledgements from there on.
    pub oldest: Vec<SendSeq>,
}

impl AckRequest {
    /// Maximum number of runs in a request.
    pub const RUNS_MAX: usize = 8;

    fn parse(text: &str) -> Self {
        let mut words = text.split(',');
        let is_urgent = words.next() == Some(PROMPT);
        let oldest = words.filter_map(SendSeq::parse).take(Self::RUNS_MAX).collect();
        Self { is_urgent, oldest }
    }
}

impl fmt::Display for AckRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.is_urgent { PROMPT } else { LAZY })?;
        for oldest in &self.oldest {
            write!(f, ",{oldest}")?;
        }
        Ok(())
    }
}

/// Identifies a message that an agent has sent through a broker.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Envelope<'a> {
    /// The agent.
    pub sender: &'a str,
    /// The position of the message among the agent's messages.
    pub send_seq: SendSeq,
    /// The lane, which determines the priority at the broker.
    pub lane: Lane,
    /// Whether the message is a heartbeat, which has no metrics.
    pub is_heartbeat: bool,
    /// `None` if the agent wants no acknowledgement.
    pub request: Option<AckRequest>,
}

impl<'a> Envelope<'a> {
    /// Returns `None` unless the message is from an agent in `mesh` and has a send sequence number.
    pub(crate) fn read(header: impl Fn(&'static str) -> Option<&'a str>, mesh: &str) -> Option<Self> {
        let send_seq = SendSeq::parse(header(SEND_SEQ)?)?;
        if header(MESH) != Some(mesh) {
            return None;
        }

        let last_hop = header(HOPS)?.rsplit(',').next()?;
        Some(Self {
            send_seq,
            sender: last_hop,
            lane: if header(LANE) == Some(BACKLOG) { Lane::Backlog } else { Lane::Fresh },
            is_heartbeat: header(WATERMARK).is_some(),
            request: header(ACK).map(AckRequest::parse),
        })
    }

    /// The headers that turn a watermark message into a heartbeat.
    pub(crate) fn headers(&self, mesh: &str) -> Vec<(&'static str, String)> {
        let lane = if self.lane == Lane::Backlog { BACKLOG } else { FRESH };
        let mut headers = vec![
            (MESH, mesh.to_owned()),
            (HOPS, self.sender.to_owned()),
            (LANE, lane.to_owned()),
            (SEND_SEQ, self.send_seq.to_string()),
        ];

        if let Some(request) = &self.request {
            headers.push((ACK, request.to_string()));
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
        let request =
            AckRequest { is_urgent: true, oldest: vec![SendSeq { run: Epoch([1; 16]), number: 7 }] };
        assert_eq!(AckRequest::parse(&format!("{request},future,1:2")), request);
        assert_eq!(AckRequest::parse(""), AckRequest::default());
    }
}
