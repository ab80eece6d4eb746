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

use crate::clock::WallTime;

pub(super) const BACKLOG_HEADER: &str = "packetboat-waiting";
const CLOCK_HEADER: &str = "packetboat-clock";
const HEALTH_HEADER: &str = "packetboat-health";
/// The maximum health report size. With all other headers, it fits in an agent's 16 KiB limit for a frame head.
pub const MAX_HEALTH_REPORT_BYTES: usize = 4096;
/// The exclusive upper bound on the numbers in status headers.
const STATUS_NUMBER_LIMIT: i64 = 1 << 60;

/// The status of the sending node. Empty for most frames.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SenderStatus {
    /// Its backlog.
    pub backlog: Option<SenderBacklog>,
    /// The time on its clock.
    pub clock: Option<WallTime>,
    /// Its health report, which is opaque to this crate.
    pub health: Option<Bytes>,
}

/// The backlog of the sending node, which is not necessarily the origin of the batch in the frame.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SenderBacklog {
    /// The number of queued lines, summed over all links.
    pub lines: i64,
    /// When the oldest of them was accepted. 0 without a backlog.
    pub oldest: WallTime,
}

impl SenderStatus {
    /// Parses the status headers of a frame, ignoring invalid values.
    pub(crate) fn from_headers<'h>(header: impl Fn(&'static str) -> Option<&'h str>) -> Self {
        Self {
            backlog: header(BACKLOG_HEADER).and_then(SenderBacklog::parse),
            clock: header(CLOCK_HEADER).and_then(parse_number).map(WallTime),
            health: header(HEALTH_HEADER).and_then(parse_health_report),
        }
    }

    /// Encodes the status as headers.
    pub fn into_headers(self) -> impl Iterator<Item = (&'static str, String)> {
        let backlog = self
            .backlog
            .map(|backlog| (BACKLOG_HEADER, format!("{}:{}", backlog.lines, backlog.oldest.0)));
        let clock = self.clock.map(|time| (CLOCK_HEADER, time.0.to_string()));
        let health = self
            .health
            .map(|report| (HEALTH_HEADER, BASE64_URL_SAFE_NO_PAD.encode(report)));

        [backlog, clock, health].into_iter().flatten()
    }
}

impl SenderBacklog {
    fn parse(text: &str) -> Option<Self> {
        let (lines, oldest) = text.split_once(':')?;
        Some(Self {
            lines: parse_number(lines)?,
            oldest: WallTime(parse_number(oldest)?),
        })
    }
}

/// Parses a number, limited so that sums cannot overflow.
fn parse_number(text: &str) -> Option<i64> {
    text.parse()
        .ok()
        .filter(|number| (0..STATUS_NUMBER_LIMIT).contains(number))
}

fn parse_health_report(text: &str) -> Option<Bytes> {
    let report = BASE64_URL_SAFE_NO_PAD.decode(text).ok()?;
    if report.len() > MAX_HEALTH_REPORT_BYTES {
        return None;
    }
    Some(report.into())
}

/// Supplies this node's latest status to one connection. Each connection needs its own clone.
#[derive(Debug, Clone)]
pub struct OwnStatusFeed {
    reports: watch::Receiver<SenderStatus>,
    /// The last health report sent on this connection.
    last_sent_health: Option<Bytes>,
}

impl OwnStatusFeed {
    /// Subscribes to future updates of `reports`, which the node publishes once per second.
    pub fn subscribe(reports: &watch::Sender<SenderStatus>) -> Self {
        Self { reports: reports.subscribe(), last_sent_health: None }
    }

    /// A feed that never has updates.
    pub fn empty() -> Self {
        Self::subscribe(&watch::Sender::default())
    }

    /// The latest status, even if it has already been sent.
    pub(crate) fn latest(&self) -> SenderStatus {
        self.reports.borrow().clone()
    }

    /// The status for the next frame. Empty if the latest update has already been sent.
    pub fn take_update(&mut self) -> SenderStatus {
        // An error means that the node is shutting down and has stopped publishing.
        if !self.reports.has_changed().unwrap_or(false) {
            return SenderStatus::default();
        }

        let mut status = self.reports.borrow_and_update().clone();
        if status.health == self.last_sent_health {
            // The peer already has this health report.
            status.health = None;
        } else {
            self.last_sent_health = status.health.clone();
        }
        status
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn example_status() -> SenderStatus {
        let backlog = Some(SenderBacklog { lines: 1200, oldest: WallTime(7) });
        SenderStatus { backlog, clock: Some(WallTime(9)), health: Some("{}".into()) }
    }

    #[test]
    fn each_connection_sends_each_report_once() {
        let reports = watch::Sender::default();
        let link = OwnStatusFeed::subscribe(&reports);
        let mut first = link.clone();
        assert_eq!(first.take_update(), SenderStatus::default(), "there was no report yet");

        reports.send_replace(example_status());
        assert_eq!(first.take_update(), example_status());
        assert_eq!(first.take_update(), SenderStatus::default());
        assert_eq!(link.clone().take_update(), example_status(), "a later connection sends it too");

        reports.send_replace(example_status());
        assert_eq!(
            first.take_update(),
            SenderStatus { health: None, ..example_status() },
            "an unchanged health report is not sent again"
        );

        assert_eq!(OwnStatusFeed::empty().take_update(), SenderStatus::default());
    }

    #[test]
    fn headers_carry_the_sender_status() {
        let headers: Vec<_> = example_status().into_headers().collect();
        assert_eq!(
            headers,
            [(BACKLOG_HEADER, "1200:7"), (CLOCK_HEADER, "9"), (HEALTH_HEADER, "e30")]
                .map(|(name, value)| (name, value.to_owned()))
        );

        let lookup = |name| {
            headers
                .iter()
                .find(|(key, _)| *key == name)
                .map(|(_, value)| value.as_str())
        };
        assert_eq!(SenderStatus::from_headers(lookup), example_status());
    }

    #[test]
    fn a_header_that_is_no_backlog_is_ignored() {
        for text in ["", ":", "5", "5:", "-1:0", "5:6:7", "a:b", "99999999999999999999:0"] {
            assert_eq!(SenderBacklog::parse(text), None, "{text}");
        }
    }
}
