//! Generates uniquely identifiable test points.

use std::ops::Range;
use std::time::{SystemTime, UNIX_EPOCH};

/// The age of the newest point, so that no receiver sees a future timestamp.
const NEWEST_AGE_SECONDS: i64 = 10;
const BULKY_SUFFIX_BYTES: usize = 950;

/// `count` distinct (name, timestamp) pairs over at most `name_count` names, one point per second and name,
/// all of them recent. Point number `i` has the value `i`.
#[derive(Debug, Clone)]
pub struct TestPoints {
    prefix: String,
    name_count: usize,
    count: usize,
    first_timestamp: i64,
    /// A random suffix for each name, which cannot be compressed below 75% of its size.
    name_suffixes: Vec<String>,
}

/// One point as text.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TestPoint {
    /// Metric name.
    pub name: String,
    /// The value in decimal.
    pub value: String,
    /// Whole seconds since the Unix epoch.
    pub timestamp: i64,
}

impl TestPoints {
    /// All names begin with `prefix`, so that the points of different tests differ.
    pub fn new(prefix: &str, name_count: usize, count: usize) -> Self {
        let seconds = i64::try_from(count.div_ceil(name_count)).expect("fewer points than that");
        let first_timestamp = now_seconds() - NEWEST_AGE_SECONDS - seconds;
        Self {
            prefix: prefix.to_owned(),
            name_count,
            count,
            first_timestamp,
            name_suffixes: Vec::new(),
        }
    }

    /// As [`TestPoints::new`], but each is a line of about 1 kB that compresses badly, so that few of them fill
    /// a spool.
    pub fn bulky(prefix: &str, names: usize, count: usize) -> Self {
        Self {
            name_suffixes: (0..names)
                .map(|host| random_suffix(host, BULKY_SUFFIX_BYTES))
                .collect(),
            ..Self::new(prefix, names, count)
        }
    }

    /// As [`TestPoints::bulky`], but no name repeats, so compaction frees no space.
    pub fn incompressible(prefix: &str, count: usize) -> Self {
        Self::bulky(prefix, count, count)
    }

    /// The number of points.
    pub fn count(&self) -> usize {
        self.count
    }

    /// The numbers of all points.
    pub fn all(&self) -> Range<usize> {
        0..self.count
    }

    /// Returns point `number`. Consecutive points have different names and usually the same timestamp.
    pub fn point(&self, number: usize) -> TestPoint {
        let second = i64::try_from(number / self.name_count).expect("fewer points than that");
        let host = number % self.name_count;
        let suffix = self.name_suffixes.get(host).map_or("", String::as_str);

        TestPoint {
            name: format!("{}.host{host:04}.load{suffix}", self.prefix),
            value: number.to_string(),
            timestamp: self.first_timestamp + second,
        }
    }

    /// These points in Graphite's plaintext, each ended by LF.
    pub fn lines(&self, numbers: Range<usize>) -> String {
        numbers
            .map(|number| {
                let TestPoint { name, value, timestamp } = self.point(number);
                format!("{name} {value} {timestamp}\n")
            })
            .collect()
    }
}

/// Generates random text from a 64-character alphabet, seeded by `host`. Dots keep the path components short enough for
/// whisper.
fn random_suffix(host: usize, bytes: usize) -> String {
    const LETTERS: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
    const DOT_INTERVAL: usize = 199;

    let mut random = fastrand::Rng::with_seed(host as u64);
    let mut text = String::with_capacity(bytes);
    for position in 1..=bytes {
        if position % DOT_INTERVAL == 0 {
            text.push('.');
        } else {
            text.push(char::from(LETTERS[random.usize(..LETTERS.len())]));
        }
    }
    text
}

/// The system time, in seconds since the Unix epoch.
pub fn now_seconds() -> i64 {
    let since_epoch = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .expect("the clock is set");
    i64::try_from(since_epoch.as_secs()).expect("the clock is set")
}
