//! The headers with which a node tells the next one about itself: `packetboat-waiting: LINES:OLDEST_MS` has its backlog,
//! and `packetboat-clock: MS` its time. They stand on at most one frame a second of each connection.
//! `packetboat-health` has a report in base64url, whenever there is a new one.
//!
//! A broker gives each message to only one of the competing consumers. So there every mark repeats the latest news.

use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use bytes::Bytes;
use tokio::sync::watch;

use crate::clock::Wall;

pub(super) const WAITING: &str = "packetboat-waiting";
const CLOCK: &str = "packetboat-clock";
const HEALTH: &str = "packetboat-health";
/// The longest report. With all other headers it fits into the 16 KiB that an agent allows a head.
pub const HEALTH_BYTES_MAX: usize = 4096;

/// The news of the node that sends a frame. Most frames have none.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct News {
    /// Its backlog.
    pub waiting: Option<Waiting>,
    /// The time on its clock.
    pub clock: Option<Wall>,
    /// A report on its state, which this crate does not read.
    pub health: Option<Bytes>,
}

/// The backlog of the node that sends a frame. It says nothing about the origin of the batch in the frame.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Waiting {
    /// The lines that wait, for all links together.
    pub lines: i64,
    /// When the oldest of them was accepted. 0 without a backlog.
    pub oldest: Wall,
}

impl News {
    /// Reads the headers of a frame, and ignores those that are not valid.
    pub(crate) fn read<'h>(header: impl Fn(&'static str) -> Option<&'h str>) -> Self {
        Self {
            waiting: header(WAITING).and_then(Waiting::parse),
            clock: header(CLOCK).and_then(number).map(Wall),
            health: header(HEALTH)
                .and_then(|text| BASE64_URL_SAFE_NO_PAD.decode(text).ok())
                .filter(|health| health.len() <= HEALTH_BYTES_MAX)
                .map(Bytes::from),
        }
    }

    /// The headers that tell these news.
    pub fn headers(self) -> impl Iterator<Item = (&'static str, String)> {
        let waiting = self.waiting.map(|it| (WAITING, format!("{}:{}", it.lines, it.oldest.0)));
        let health = self.health.map(|health| (HEALTH, BASE64_URL_SAFE_NO_PAD.encode(health)));
        waiting.into_iter().chain(self.clock.map(|clock| (CLOCK, clock.0.to_string()))).chain(health)
    }
}

impl Waiting {
    fn parse(text: &str) -> Option<Self> {
        let (lines, oldest) = text.split_once(':')?;
        Some(Self { lines: number(lines)?, oldest: Wall(number(oldest)?) })
    }
}

/// Reads a number that is too small to overflow a sum.
fn number(text: &str) -> Option<i64> {
    text.parse().ok().filter(|number| (0..1 << 60).contains(number))
}

/// Brings the last news of this node to the frames of one connection. Each connection needs a clone.
#[derive(Debug, Clone)]
pub struct NewsFeed {
    reports: watch::Receiver<News>,
    /// The last health that the connection has carried.
    told: Option<Bytes>,
}

impl NewsFeed {
    /// The feed of a node that reports to `reports` once a second, from now on.
    pub fn of(reports: &watch::Sender<News>) -> Self {
        Self { reports: reports.subscribe(), told: None }
    }

    /// A feed without news.
    pub fn none() -> Self {
        Self::of(&watch::Sender::default())
    }

    /// The latest news, even if an earlier frame has carried them.
    pub(crate) fn latest(&self) -> News {
        self.reports.borrow().clone()
    }

    /// The news for the next frame. They are empty if an earlier frame has told the last report.
    pub fn take(&mut self) -> News {
        // An error means that the node stops, and reports nothing more.
        if !self.reports.has_changed().unwrap_or(false) {
            return News::default();
        }
        let mut news = self.reports.borrow_and_update().clone();
        let told = std::mem::replace(&mut self.told, news.health.clone());
        news.health.take_if(|health| told.as_ref() == Some(health));
        news
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn news() -> News {
        let waiting = Some(Waiting { lines: 1200, oldest: Wall(7) });
        News { waiting, clock: Some(Wall(9)), health: Some("{}".into()) }
    }

    #[test]
    fn each_connection_tells_each_report_once() {
        let reports = watch::Sender::default();
        let link = NewsFeed::of(&reports);
        let mut first = link.clone();
        assert_eq!(first.take(), News::default(), "there was no report yet");
        reports.send_replace(news());
        assert_eq!((first.take(), first.take()), (news(), News::default()));
        assert_eq!(link.clone().take(), news(), "a later connection tells it too");
        reports.send_replace(news());
        assert_eq!(
            first.take(),
            News { health: None, ..news() },
            "only the figures are news again after a second"
        );
        assert_eq!(NewsFeed::none().take(), News::default());
    }

    #[test]
    fn headers_carry_the_news() {
        let headers: Vec<_> = news().headers().collect();
        assert_eq!(
            headers,
            [(WAITING, "1200:7"), (CLOCK, "9"), (HEALTH, "e30")].map(|(name, it)| (name, it.to_owned()))
        );
        assert_eq!(News::read(|name| Some(&*headers.iter().find(|it| it.0 == name)?.1)), news());
    }

    #[test]
    fn a_header_that_is_no_backlog_is_ignored() {
        for text in ["", ":", "5", "5:", "-1:0", "5:6:7", "a:b", "99999999999999999999:0"] {
            assert_eq!(Waiting::parse(text), None, "{text}");
        }
    }
}
