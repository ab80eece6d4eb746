//! Chooses the mode of a link whose broker has no `acks` setting. Pure: the caller passes the time.
//!
//! ```text
//!                          reply                       scattered gaps go on
//! negotiating ------------------------> end-to-end <---------------------------> shared
//!      |                                 ^      |          they have stopped        |
//!      | 3 minutes                 reply |      | 3 minutes of silence              |
//!      v                                 |      v                                   |
//! unanswered ----------------------------+--- silent <------------------------------'
//! ```
//!
//! Every mode changes to `denied` while the broker refuses the reply queue, and from there to `negotiating`.

use std::time::Duration;

use spool::{AckFindings, LinkMode};
use tokio::time::Instant;

/// The link falls back after this long without a reply. Only the time in which it is connected counts.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(180);
/// A reader that is running replies within this time.
const FIRST_REPLY_DELAY: Duration = Duration::from_secs(3);
/// A broker grants or refuses the reply queue within this time, even over a bad network.
const VERDICT_TIMEOUT: Duration = Duration::from_secs(15);
/// The link sends text for this long after a resend, in case another program has taken the missing messages.
const TEXT_PERIOD_AFTER_RESEND: Duration = Duration::from_secs(120);
/// The queue is shared once this many more scattered gaps have followed the first. A single failure of a reader can
/// leave many gaps, but none among the messages that are sent after the first was noticed.
const REPEATED_GAPS: u32 = 2;
/// A broker hands messages to its subscribers in turn. If gaps are further apart than this, it has lost the messages.
const MAX_MESSAGES_BETWEEN_GAPS: u64 = 16;
/// The gaps have stopped once there was none for this long, and for this many acknowledged messages.
const GAP_FREE_PERIOD: Duration = Duration::from_secs(180);
const GAP_FREE_MESSAGES: u64 = 32;

/// The events on a link since its previous observation.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct LinkObservation {
    /// For how long it was connected to the broker.
    pub(super) connected_for: Duration,
    pub(super) has_reply: bool,
    pub(super) is_denied: bool,
    /// Whether another program could have used the messages in a gap, and no failing reader explains it.
    pub(super) may_be_shared: bool,
    pub(super) findings: AckFindings,
}

/// The mode of one link, and the evidence for it.
#[derive(Debug)]
pub(super) struct ModeNegotiation {
    mode: LinkMode,
    silent_for: Duration,
    resent_at: Option<Instant>,
    gaps: Option<ScatteredGaps>,
}

/// A series of scattered gaps that has not stopped yet.
#[derive(Debug)]
struct ScatteredGaps {
    first_noticed_at: Instant,
    last_noticed_at: Instant,
    repetitions: u32,
    /// The messages that were acknowledged since the last gap.
    acknowledged: u64,
}

impl ModeNegotiation {
    pub(super) fn new() -> Self {
        Self {
            mode: LinkMode::Negotiating,
            silent_for: Duration::ZERO,
            resent_at: None,
            gaps: None,
        }
    }

    pub(super) fn mode(&self) -> LinkMode {
        self.mode
    }

    /// Whether the link has only just connected, so that the first reply may be on its way.
    pub(super) fn expects_first_reply(&self) -> bool {
        self.mode == LinkMode::Negotiating && self.silent_for < FIRST_REPLY_DELAY
    }

    /// Whether the broker's answer about the reply queue is still worth waiting for.
    pub(super) fn expects_verdict(&self) -> bool {
        self.mode == LinkMode::Negotiating && self.silent_for < VERDICT_TIMEOUT
    }

    pub(super) fn suspects_sharing(&self) -> bool {
        self.gaps.is_some()
    }

    /// Whether Packetboat nodes evidently get all messages.
    pub(super) fn allows_columnar(&self, now: Instant) -> bool {
        let has_resent_lately = self
            .resent_at
            .is_some_and(|time| now - time < TEXT_PERIOD_AFTER_RESEND);
        self.mode == LinkMode::EndToEnd && !has_resent_lately && !self.suspects_sharing()
    }

    /// Advances to the mode that follows from `observation`.
    pub(super) fn observe(&mut self, observation: LinkObservation, now: Instant) {
        if observation.has_reply || observation.is_denied {
            self.silent_for = Duration::ZERO;
        } else {
            self.silent_for += observation.connected_for;
        }
        if observation.findings.has_resend {
            self.resent_at = Some(now);
        }
        self.track_gaps(observation, now);

        self.mode = self.next_mode(observation);
    }

    fn next_mode(&self, observation: LinkObservation) -> LinkMode {
        let is_silent = self.silent_for >= SILENCE_TIMEOUT;
        let has_replies = observation.has_reply || (self.mode.has_replies() && !is_silent);
        let is_shared = self
            .gaps
            .as_ref()
            .is_some_and(|gaps| gaps.repetitions >= REPEATED_GAPS);

        match self.mode {
            _ if observation.is_denied => LinkMode::Denied,
            _ if has_replies && is_shared => LinkMode::Shared,
            _ if has_replies => LinkMode::EndToEnd,
            LinkMode::EndToEnd | LinkMode::Shared | LinkMode::Silent => LinkMode::Silent,
            LinkMode::Negotiating | LinkMode::Unanswered if is_silent => LinkMode::Unanswered,
            LinkMode::Negotiating | LinkMode::Unanswered | LinkMode::Denied => LinkMode::Negotiating,
        }
    }

    fn track_gaps(&mut self, observation: LinkObservation, now: Instant) {
        if let Some(gaps) = &mut self.gaps {
            gaps.acknowledged += observation.findings.acknowledged;
        }

        let Some(sent_at) = observation.findings.scattered_gap_at else {
            self.gaps.take_if(|gaps| {
                now - gaps.last_noticed_at >= GAP_FREE_PERIOD && gaps.acknowledged >= GAP_FREE_MESSAGES
            });
            return;
        };

        let gaps = self.gaps.get_or_insert(ScatteredGaps {
            first_noticed_at: now,
            last_noticed_at: now,
            repetitions: 0,
            acknowledged: 0,
        });
        // Readers that acknowledge nothing between the gaps are failing rather than sharing.
        let is_repetition =
            observation.may_be_shared && sent_at > gaps.first_noticed_at && gaps.acknowledged > 0;
        let is_isolated = gaps.acknowledged > MAX_MESSAGES_BETWEEN_GAPS * observation.findings.scattered_gaps;
        if is_isolated && self.mode != LinkMode::Shared {
            gaps.repetitions = 0;
        } else if is_repetition {
            gaps.repetitions = gaps.repetitions.saturating_add(1);
        }
        gaps.last_noticed_at = now;
        gaps.acknowledged = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    struct TestLink {
        negotiation: ModeNegotiation,
        now: Instant,
    }

    impl TestLink {
        fn new() -> Self {
            Self { negotiation: ModeNegotiation::new(), now: Instant::now() }
        }

        /// Makes the same `observation` each second, and returns the resulting mode.
        fn observe_for(&mut self, seconds: u32, observation: LinkObservation) -> LinkMode {
            for _ in 0..seconds {
                self.now += SECOND;
                self.negotiation.observe(observation, self.now);
            }
            self.negotiation.mode()
        }

        /// Notices a gap each second, 14 seconds after its message was sent.
        fn miss_messages_for(&mut self, seconds: u32, mut observation: LinkObservation) -> LinkMode {
            for _ in 0..seconds {
                observation.findings.scattered_gaps = 1;
                observation.findings.scattered_gap_at = Some(self.now - 14 * SECOND);
                self.observe_for(1, observation);
            }
            self.negotiation.mode()
        }

        fn is_columnar(&self) -> bool {
            self.negotiation.allows_columnar(self.now)
        }
    }

    fn silence() -> LinkObservation {
        LinkObservation {
            connected_for: SECOND,
            may_be_shared: true,
            ..LinkObservation::default()
        }
    }

    fn acknowledging(acknowledged: u64) -> LinkObservation {
        let findings = AckFindings { acknowledged, ..AckFindings::default() };
        LinkObservation { has_reply: true, findings, ..silence() }
    }

    #[test]
    fn a_reply_starts_end_to_end_and_three_minutes_of_silence_end_it() {
        let mut link = TestLink::new();
        assert_eq!(link.observe_for(179, silence()), LinkMode::Negotiating);
        assert_eq!(link.observe_for(1, silence()), LinkMode::Unanswered);
        assert!(!link.is_columnar());

        assert_eq!(link.observe_for(1, acknowledging(0)), LinkMode::EndToEnd);
        assert!(link.is_columnar());

        assert_eq!(link.observe_for(179, silence()), LinkMode::EndToEnd);
        assert_eq!(link.observe_for(1, silence()), LinkMode::Silent);
        assert_eq!(link.observe_for(1, acknowledging(0)), LinkMode::EndToEnd);
    }

    #[test]
    fn an_outage_of_the_link_is_no_silence_of_the_readers() {
        let mut link = TestLink::new();
        link.observe_for(1, acknowledging(1));

        assert_eq!(link.observe_for(3600, LinkObservation::default()), LinkMode::EndToEnd);
    }

    #[test]
    fn a_denial_lasts_only_while_the_broker_refuses() {
        let mut link = TestLink::new();
        link.observe_for(1, acknowledging(1));

        assert_eq!(link.observe_for(600, LinkObservation { is_denied: true, ..silence() }), LinkMode::Denied);
        assert_eq!(link.observe_for(2, silence()), LinkMode::Negotiating);
    }

    #[test]
    fn a_resend_makes_the_link_send_text_for_a_while() {
        let mut link = TestLink::new();
        let mut resending = acknowledging(1);
        resending.findings.has_resend = true;

        assert_eq!(link.observe_for(1, resending), LinkMode::EndToEnd);
        link.observe_for(119, acknowledging(1));
        assert!(!link.is_columnar());
        link.observe_for(1, acknowledging(1));
        assert!(link.is_columnar());
    }

    #[test]
    fn gaps_that_go_on_mean_a_shared_queue_until_they_stop() {
        let mut link = TestLink::new();
        assert_eq!(link.miss_messages_for(15, acknowledging(1)), LinkMode::EndToEnd);
        assert!(!link.is_columnar());
        assert_eq!(link.miss_messages_for(5, acknowledging(1)), LinkMode::Shared);

        // An idle link learns nothing.
        assert_eq!(link.observe_for(3600, acknowledging(0)), LinkMode::Shared);
        assert_eq!(link.observe_for(32, acknowledging(1)), LinkMode::EndToEnd);
        assert!(link.is_columnar());
    }

    #[test]
    fn gaps_that_are_far_apart_do_not_mean_a_shared_queue() {
        let mut link = TestLink::new();
        for _ in 0..10 {
            link.observe_for(40, acknowledging(1));
            assert_eq!(link.miss_messages_for(1, acknowledging(1)), LinkMode::EndToEnd);
        }
    }

    #[test]
    fn gaps_of_failing_readers_do_not_mean_a_shared_queue() {
        for observation in [acknowledging(0), LinkObservation { may_be_shared: false, ..acknowledging(1) }] {
            assert_eq!(TestLink::new().miss_messages_for(600, observation), LinkMode::EndToEnd);
        }
    }
}
