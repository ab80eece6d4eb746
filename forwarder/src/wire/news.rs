//! Status headers that a node piggybacks on frames to its next hop. `packetboat-waiting: LINES:OLDEST_MS` reports its
//! backlog, and `packetboat-clock: MS` its current time. Each connection sends them at most once per second.
//! `packetboat-health` carries a base64url health report whenever the report changes.
//!
//! A broker delivers each message to only one competing consumer, so every watermark sent to a broker repeats the
//! latest status.

use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use bytes::Bytes;
use tokio::sync::watch;

use crate::clock::Wall;

pub(super) const WAITING: &str = "packetboat-waiting";
const CLOCK: &str = "packetboat-clock";
const HEALTH: &str = "packetboat-health";
/// The maximum health report size. With all other headers, it fits in an agent's 16 KiB limit for a frame head.
pub const HEALTH_BYTES_MAX: usize = 4096;
/// The exclusive upper bound on the numbers in status headers.
const STATUS_NUMBER_LIMIT: i64 = 1 << 60;

/// The status of the sending node. Empty for most frames.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct News {
    /// Its backlog.
    pub waiting: Option<Waiting>,
    /// The time on its clock.
    pub clock: Option<Wall>,
    /// Its health report, which is opaque to this crate.
    pub health: Option<Bytes>,
}

/// The backlog of the sending node, which is not necessarily the origin of the batch in the frame.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Waiting {
    /// The number of queued lines, summed over all links.
    pub lines: i64,
    /// When the oldest of them was accepted. 0 without a backlog.
    pub oldest: Wall,
}

impl News {
    /// Parses the status headers of a frame, ignoring invalid values.
    pub(crate) fn read<'h>(header: impl Fn(&'static str) -> Option<&'h str>) -> Self {
        Self {
            waiting: header(WAITING).and_then(Waiting::parse),
            clock: header(CLOCK).and_then(number).map(Wall),
            health: header(HEALTH).and_then(parse_health_report),
        }
    }

    /// Encodes the status as headers.
    pub fn headers(self) -> impl Iterator<Item = (&'static str, String)> {
        let backlog =
            self.waiting.map(|backlog| (WAITING, format!("{}:{}", backlog.lines, backlog.oldest.0)));
        let clock = self.clock.map(|time| (CLOCK, time.0.to_string()));
        let health = self.health.map(|report| (HEALTH, BASE64_URL_SAFE_NO_PAD.encode(report)));

        [backlog, clock, health].into_iter().flatten()
    }
}

impl Waiting {
    fn parse(text: &str) -> Option<Self> {
        let (lines, oldest) = text.split_once(':')?;
        Some(Self { lines: number(lines)?, oldest: Wall(number(oldest)?) })
    }
}

/// Parses a number, limited so that sums cannot overflow.
fn number(text: &str) -> Option<i64> {
    text.parse().ok().filter(|number| (0..STATUS_NUMBER_LIMIT).contains(number))
}

fn parse_health_report(text: &str) -> Option<Bytes> {
    let report = BASE64_URL_SAFE_NO_PAD.decode(text).ok()?;
    if report.len() > HEALTH_BYTES_MAX {
        return None;
    }
    Some(report.into())
}

/// Supplies this node's latest status to one connection. Each connection needs its own clone.
#[derive(Debug, Clone)]
pub struct NewsFeed {
    reports: watch::Receiver<News>,
    /// The last health report sent on this connection.
    told: Option<Bytes>,
}

impl NewsFeed {
    /// Subscribes to future updates of `reports`, which the node publishes once per second.
    pub fn of(reports: &watch::Sender<News>) -> Self {
        Self { reports: reports.subscribe(), told: None }
    }

    /// A feed that never has updates.
    pub fn none() -> Self {
        Self::of(&watch::Sender::default())
    }

    /// The latest status, even if it has already been sent.
    pub(crate) fn latest(&self) -> News {
        self.reports.borrow().clone()
    }

    /// The status for the next frame. Empty if the latest update has already been sent.
    pub fn take(&mut self) -> News {
        // An error means that the node is shutting down and has stopped publishing.
        if !self.reports.has_changed().unwrap_or(false) {
            return News::default();
        }

        let mut status = self.reports.borrow_and_update().clone();
        if status.health == self.told {
            // The peer already has this health report.
            status.health = None;
        } else {
            self.told = status.health.clone();
        }
        status
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn news() -> News {
        let backlog = Some(Waiting { lines: 1200, oldest: Wall(7) });
        News { waiting: backlog, clock: Some(Wall(9)), health: Some("{}".into()) }
    }

    #[test]
    fn each_connection_sends_each_report_once() {
        let reports = watch::Sender::default();
        let link = NewsFeed::of(&reports);
        let mut first = link.clone();
        assert_eq!(first.take(), News::default(), "there was no report yet");

        reports.send_replace(news());
        assert_eq!(first.take(), news());
        assert_eq!(first.take(), News::default());
        assert_eq!(link.clone().take(), news(), "a later connection sends it too");

        reports.send_replace(news());
        assert_eq!(
            first.take(),
            News { health: None, ..news() },
            "an unchanged health report is not sent again"
        );

        assert_eq!(NewsFeed::none().take(), News::default());
    }

    #[test]
    fn headers_carry_the_news() {
        let headers: Vec<_> = news().headers().collect();
        assert_eq!(
            headers,
            [(WAITING, "1200:7"), (CLOCK, "9"), (HEALTH, "e30")]
                .map(|(name, value)| (name, value.to_owned()))
        );

        let lookup = |name| headers.iter().find(|(key, _)| *key == name).map(|(_, value)| value.as_str());
        assert_eq!(News::read(lookup), news());
    }

    #[test]
    fn a_header_that_is_no_backlog_is_ignored() {
        for text in ["", ":", "5", "5:", "-1:0", "5:6:7", "a:b", "99999999999999999999:0"] {
            assert_eq!(Waiting::parse(text), None, "{text}");
        }
    }
}
