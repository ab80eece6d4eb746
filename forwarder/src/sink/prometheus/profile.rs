//! Finds out at each connect which database answers. Some of them report success and lose samples.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use super::answer::Answer;
use super::client::{Client, WriteError};
use super::meaning::Meaning;
use crate::clock::Clock;
use crate::http::Request;
use crate::remote_write::{Sender, Version, Writer};

/// This is not valid in snappy. A database refuses it, after it has checked the login.
pub(super) const NO_REQUEST: Bytes = Bytes::from_static(b"\xff\xff\xff\xff\xff\xff");
/// The path for remote write of Prometheus, and those where it tells its version, its settings and its state.
const WRITE: &str = "/api/v1/write";
const VERSION: &str = "/api/v1/status/buildinfo";
const CONFIG: &str = "/api/v1/status/config";
const METRICS: &str = "/metrics";
/// Counts the failed writes to its log since its start.
const FAILED_WRITES: &str = "prometheus_tsdb_wal_writes_failed_total ";
/// Such a page may take this long. Not every database has one.
const PAGE_WITHIN: Duration = Duration::from_secs(5);
/// A link looks at the log of a Prometheus this often. Another writer may have met the full disk.
const LOG_LOOKS_APART: Duration = Duration::from_secs(10);
/// Whether each of the broken series that try a database has a dotted name. Their order is uneven, so that backends which
/// take turns cannot look like a database that takes only the dotted ones.
const TRIED_DOTS: [bool; 7] = [true, false, true, true, false, false, true];

impl Client {
    pub(super) async fn make_profile(&mut self) -> Result<(), WriteError> {
        if self.takes(NO_REQUEST).await? {
            return Err(WriteError::TakesAnything);
        }
        let empty = Writer::new(&Sender::default(), Version::Two, false).finish();
        let takes_version_2 =
            self.post(&Sender::default(), Version::Two, empty).await.is_ok_and(|it| it == Answer::Taken);
        self.memory().lock().takes_version_2 = takes_version_2;
        let page = self.page(self.beside(VERSION)).await?.unwrap_or_default();
        let version = version(&page);
        self.memory().lock().log_page = version.and(self.beside(METRICS)).map(|page| (page, Instant::now()));
        let drops_dots = match version {
            Some(version) => drops_dotted_names(version),
            None => {
                !tells_version(&page) && !self.has_plain_names() && self.takes_only_dotted_names().await?
            }
        };
        if drops_dots {
            self.memory().use_plain_names();
        }
        self.look_at_log().await
    }

    /// Fails if a Prometheus has a damaged log. It asks only if that is due.
    pub(super) async fn look_at_log(&mut self) -> Result<(), WriteError> {
        let due = self.memory().lock().log_page.take_if(|(_, due)| *due <= Instant::now());
        let Some((path, _)) = due else { return Ok(()) };
        let page = self.page(Some(path.clone())).await?;
        // A proxy that swallows the page must not cost much time.
        let due = Instant::now() + LOG_LOOKS_APART * if page.is_some() { 1 } else { 6 };
        self.memory().lock().log_page = Some((path, due));
        if page.is_some_and(|page| has_damaged_log(&page)) { Err(WriteError::DamagedLog) } else { Ok(()) }
    }

    /// The `out_of_order_time_window` of a Prometheus.
    pub(super) async fn window(&mut self) -> Result<Option<Duration>, WriteError> {
        let is_prometheus = self.memory().lock().log_page.is_some();
        Ok(self.page(self.beside(CONFIG).filter(|_| is_prometheus)).await?.and_then(|page| window(&page)))
    }

    /// Finds out whether the database drops series with dotted names, where a proxy hides its version. Only then does it take
    /// a broken series with such a name, and refuses it with another name.
    async fn takes_only_dotted_names(&mut self) -> Result<bool, WriteError> {
        for has_dot in TRIED_DOTS {
            let name = if has_dot { "packetboat.probe" } else { "packetboat_probe" };
            let taken = match self.takes(Writer::broken(name, Clock::system().now_ms())).await {
                Err(WriteError::Rejected(rejection)) if rejection.status == 500 => false,
                taken => taken?,
            };
            if taken != has_dot {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Whether the database takes `body`. It is an error if it refuses it for anything but its content or its tenant.
    async fn takes(&mut self, body: Bytes) -> Result<bool, WriteError> {
        match self.post(&Sender::default(), Version::One, body).await {
            Ok(Answer::Refused(refusal)) if refusal.meaning == Meaning::Name => {
                self.memory().use_plain_names()
            }
            Ok(answer) => return Ok(answer == Answer::Taken),
            Err(WriteError::Rejected(rejection)) if matches!(rejection.status.as_u16(), 400 | 415 | 422) => {}
            Err(error) => return Err(error),
        }
        Ok(false)
    }

    /// A `page` beside the path for remote write, if that is the path of a Prometheus.
    fn beside(&self, page: &str) -> Option<String> {
        Some(format!("{}{page}", self.path().split('?').next()?.strip_suffix(WRITE)?))
    }

    /// Gets a page. `None` if the server does not show it.
    async fn page(&mut self, path: Option<String>) -> Result<Option<Bytes>, WriteError> {
        let Some(path) = path else { return Ok(None) };
        match self.exchange(Request::get(path), Bytes::new(), PAGE_WITHIN).await {
            Ok(response) => Ok(Some(response.into_body())),
            Err(WriteError::Silent | WriteError::Http(_)) => Ok(None),
            Err(error) => Err(error),
        }
    }
}

/// Reads the window from the settings of a Prometheus. It writes milliseconds, and nothing if there is no window.
fn window(config: &[u8]) -> Option<Duration> {
    let config = str::from_utf8(config).ok().filter(|config| config.contains(r#""yaml":"#))?;
    let Some((_, ms)) = config.split_once("outofordertimewindow: ") else { return Some(Duration::ZERO) };
    ms.split(|char: char| !char.is_ascii_digit()).next()?.parse().ok().map(Duration::from_millis)
}

/// Reads the version, such as `(2, 53)`. `None` if another program answers: VictoriaMetrics tells no revision.
fn version(answer: &[u8]) -> Option<(u32, u32)> {
    let answer = String::from_utf8_lossy(answer);
    let (_, version) = answer.split_once(r#""version":""#).filter(|_| answer.contains(r#""revision":"#))?;
    let mut numbers = version.split('.').map(|number| number.parse().ok());
    Some((numbers.next()??, numbers.next()??))
}

/// Whether the answer comes from a database, and not from a proxy that hides it.
fn tells_version(answer: &[u8]) -> bool {
    String::from_utf8_lossy(answer).contains(r#""version":"#)
}

/// Whether this version drops series with dotted names. Debian 13 has such a one.
fn drops_dotted_names(version: (u32, u32)) -> bool {
    ((2, 46)..(3, 0)).contains(&version)
}

/// Whether Prometheus could not write to its log since its start, usually because its disk was full. A record may have
/// broken off. At its next start Prometheus then deletes everything after it, although it took that with success.
fn has_damaged_log(metrics: &[u8]) -> bool {
    let metrics = String::from_utf8_lossy(metrics);
    let failed = metrics.lines().find_map(|line| line.strip_prefix(FAILED_WRITES));
    failed.is_some_and(|failed| failed.trim() != "0")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_late_versions_of_prometheus_2_drop_dotted_names() {
        let drops = |version: &str| {
            let answer = format!(r#"{{"status":"success","data":{{"version":"{version}","revision":"x"}}}}"#);
            drops_dotted_names(super::version(answer.as_bytes()).unwrap())
        };
        assert!(drops("2.53.3+ds1") && drops("2.46.0"));
        assert!(!drops("2.42.0+ds") && !drops("3.5.3+ds1"));
        assert_eq!(version(b"404 page not found"), None);
        let victoria = br#"{"status":"success","data":{"version":"2.24.0"}}"#;
        assert_eq!(version(victoria), None);
    }

    #[test]
    fn a_failed_write_damages_the_log() {
        let metrics = |failed| format!("# TYPE x counter\n{FAILED_WRITES}{failed}\nup 1\n");
        assert!(has_damaged_log(metrics(2).as_bytes()));
        assert!(!has_damaged_log(metrics(0).as_bytes()) && !has_damaged_log(b"404 page not found"));
    }
}
