//! Derives the pace of a queue's reader from the paces of its senders. Pure: the caller passes the time.
//!
//! Each message describes its sender's token bucket, and says how many tokens the sender has taken so far. The reader's
//! bucket is the sum of these buckets. Messages that arrive as they are sent therefore always find their tokens, and only
//! those that have piled up at the broker must wait. No clocks are compared.
//!
//! A message costs all the tokens since the reader's previous message from that sender, including those of the messages
//! that went to competing consumers. All consumers thus share one pace without any coordination.

use std::collections::HashMap;
use std::sync::Arc;

use tokio::time::Instant;

use super::usual::WINDOW;
use crate::batch::{Lane, SenderPace};

/// Bounds the table, because the names come from other nodes.
const MAX_SENDERS: usize = 10_000;

/// The links from which a reader has had messages lately.
#[derive(Debug, Default)]
pub(super) struct SenderPaces {
    links: HashMap<(Arc<str>, u16), SendingLink>,
    /// The sums over all `links`.
    pub(super) usual_rate: f64,
    pub(super) extra_rate: f64,
    pub(super) depth: f64,
    pruned_at: Option<Instant>,
}

#[derive(Debug)]
struct SendingLink {
    pace: SenderPace,
    /// The counter in the previous message of each lane.
    tokens: [Option<u32>; Lane::ALL.len()],
    seen_at: Instant,
}

impl SenderPaces {
    /// Records a message. Returns the tokens that its lane has taken since the previous one, if they are known.
    pub(super) fn record(
        &mut self,
        sender: &Arc<str>,
        pace: SenderPace,
        lane: Lane,
        now: Instant,
    ) -> Option<u32> {
        self.forget_silent_links(now);

        let unknown_link = SendingLink {
            pace: SenderPace::default(),
            tokens: Default::default(),
            seen_at: now,
        };
        let link = self
            .links
            .entry((Arc::clone(sender), pace.link))
            .or_insert(unknown_link);
        let previous_pace = std::mem::replace(&mut link.pace, pace);
        let previous_tokens = link.tokens[lane as usize].replace(pace.tokens);
        link.seen_at = now;

        self.add_to_sums(previous_pace, -1.0);
        self.add_to_sums(pace, 1.0);

        // The counter goes back if the sender has restarted, or if the broker has redelivered a message.
        let distance = pace.tokens.wrapping_sub(previous_tokens?).cast_signed();
        distance.try_into().ok()
    }

    /// Only a new message does this, because the messages that a reader holds during an outage still need their pace.
    fn forget_silent_links(&mut self, now: Instant) {
        if self.links.len() >= MAX_SENDERS {
            *self = Self::default();
        }
        if self.pruned_at.is_some_and(|time| (now - time).as_secs() == 0) {
            return;
        }

        self.pruned_at = Some(now);
        let silent_links: Vec<_> = self
            .links
            .extract_if(|_, link| now - link.seen_at >= WINDOW)
            .collect();
        for (_, link) in silent_links {
            self.add_to_sums(link.pace, -1.0);
        }
    }

    fn add_to_sums(&mut self, pace: SenderPace, sign: f64) {
        self.usual_rate += sign * f64::from(pace.usual_rate);
        self.extra_rate += sign * f64::from(pace.extra_rate);
        self.depth += sign * f64::from(pace.depth);
    }
}
