//! Lets consumers that know Graphite's capacity set the pace of a site's backlog. Pure.
//!
//! Such a consumer delays the backlog itself, and with it the acknowledgements. The site then drops its default pace, and
//! sends what its window allows. Sites need no budget of their own, and the backlog still waits in their spools.

use std::collections::BTreeMap;

use forwarder::pace::{CacheFeedback, CatchUpPacer, CatchUpPolicy};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::timeouts::READER_SILENCE_TIMEOUT;

/// The part of a reply in which a consumer reports that it sets the pace.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ReaderPace {
    /// Whether replays must wait. To the consumer, a replay looks like any backlog.
    is_cache_full: bool,
}

impl ReaderPace {
    /// `None` if the consumer has neither carbon's reports nor a `max_rate`.
    pub(super) fn from_pacer(pacer: &CatchUpPacer) -> Option<Self> {
        match pacer.feedback() {
            Some(feedback) => Some(Self { is_cache_full: feedback.is_cache_full }),
            None if pacer.policy() == CatchUpPolicy::Unpaced => Some(Self::default()),
            None => None,
        }
    }
}

/// The latest reports of the readers of one backlog.
#[derive(Debug, Default)]
pub(super) struct ReaderPaces {
    by_reader: BTreeMap<String, (Option<ReaderPace>, Instant)>,
}

impl ReaderPaces {
    /// Records a reply. Returns the feedback for the site's pacer, if all active readers set the pace.
    pub(super) fn on_reply(
        &mut self,
        reader: &str,
        pace: Option<ReaderPace>,
        now: Instant,
    ) -> Option<CacheFeedback> {
        self.by_reader.insert(reader.to_owned(), (pace, now));
        self.by_reader
            .retain(|_, (_, replied_at)| now - *replied_at < READER_SILENCE_TIMEOUT);

        let mut feedback = CacheFeedback { extra_rate: None, is_cache_full: false };
        for (pace, _) in self.by_reader.values() {
            feedback.is_cache_full |= pace.as_ref()?.is_cache_full;
        }
        Some(feedback)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_site_keeps_its_own_pace_while_any_active_reader_sets_none() {
        let mut paces = ReaderPaces::default();
        let now = Instant::now();
        let full = Some(ReaderPace { is_cache_full: true });

        assert_eq!(paces.on_reply("older", None, now), None);
        assert_eq!(paces.on_reply("c1", full, now), None);

        let later = now + READER_SILENCE_TIMEOUT;
        paces.on_reply("c1", full, later);
        assert_eq!(
            paces.on_reply("c2", Some(ReaderPace::default()), later),
            Some(CacheFeedback { extra_rate: None, is_cache_full: true })
        );
    }
}
