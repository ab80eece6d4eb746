//! Line validation: defines which lines are valid metrics, and the canonical form in which they are stored.
//!
//! A line is `name value [timestamp]`. Fields are separated, and may be surrounded, by spaces or tabs.
//! - The name is UTF-8 without control characters or Unicode whitespace, because carbon splits lines on them. Tagged
//!   names (`name;tag=value`) are treated like any other name.
//! - The value is a finite decimal number in ASCII: `1`, `-1.5`, `+.5`, `5.`, `1e-3`. `0x1f` is rejected. `inf`,
//!   `1_000` and non-ASCII digits are also rejected, although carbon would accept them.
//! - A line with the value `nan` is dropped, as in carbon, and counted. collectd sends it for a sensor without a value.
//!   It is neither stored nor rejected.
//! - The timestamp is a number of seconds from 0 to [`TIMESTAMP_MAX`], written like a value. If it is absent or `-1`,
//!   the ingestion time is used. Milliseconds are rejected, because whisper could not store them.
//! - The line is at most [`LINE_BYTES_MAX`] long, both as received and as stored.
//!
//! One CR before the LF is stripped, and whitespace-only lines are ignored. The canonical form is
//! `name value timestamp` LF, with single spaces. Fields are preserved byte for byte, except that a timestamp such as
//! `1.7e9` is expanded, because released nodes accept only plain decimals. Validation is idempotent.
//!
//! Lines from producers are also checked for common mistakes, such as a missing value or a timestamp before 2000; see
//! `malformed`. Lines from other nodes are not, because they have already been acknowledged, possibly by a version with
//! fewer checks. Any client that sends `packetboat-node` counts as a node here.
//!
//! This crate does no I/O.

#[cfg(test)]
#[path = "../../../tests/tools/cases.rs"]
mod cases;
mod checked;
pub mod datagrams;
mod hint;
mod malformed;
mod scan;
mod secrets;
mod sender;
pub mod unfinished;

use std::borrow::Cow;
use std::io::Write;

use memchr::memchr;

pub use checked::{Checked, REFUSED_KEPT_MAX, Refused};
pub use checked::{Revision, fault_of_new_name};
pub use forwarder::batch::LINE_BYTES_MAX;
pub use hint::{INVALID_HISTOGRAM, hint};
pub use secrets::hide as hide_secret;
pub use sender::Listener;
pub use sender::{Input, Sender};

use scan::{digits, graphic_ascii, plain_number, short_integer};

/// The earliest timestamp that a producer may send: the start of 2000. A smaller number is probably not a timestamp, as
/// in the value `1 234`.
pub const TIMESTAMP_MIN: i64 = 946_684_800;
/// The latest timestamp, in seconds since the Unix epoch: whisper stores 32 bits.
pub const TIMESTAMP_MAX: i64 = u32::MAX as i64;
/// How many digits every timestamp from 2001 to 2286 has.
const TIMESTAMP_DIGITS: usize = 10;

/// A value up to this length cannot overflow unless it has an exponent. Longer values are parsed to check.
const PLAIN_VALUE_BYTES_MAX: usize = 300;

/// The sender of the lines that are checked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Author {
    Producer,
    Node,
}

/// Why a line was rejected. Used as the `reason` in metric labels and dead letters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, strum::IntoStaticStr, strum::VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum Reason {
    /// Longer than [`LINE_BYTES_MAX`].
    TooLong,
    /// The line does not have two or three fields.
    Fields,
    /// The name is not UTF-8, contains an invisible character, or looks like another format, such as JSON.
    Name,
    /// The value is missing, or is not a finite decimal number.
    Value,
    /// The value is `nan`. The line is counted, but not as rejected.
    Nan,
    /// The timestamp is not a number of seconds from 2000 to 2106.
    Timestamp,
    /// The line may be truncated.
    Unfinished,
    /// The sender has no permission for this metric name.
    NotAllowed,
    /// The line would create a new series, and the sender has reached its series limit.
    TooManySeries,
    /// An OpenTelemetry point has delta temporality.
    Delta,
    /// A template maps two points in a request to the same path.
    SamePath,
    /// The database already has a newer sample for this series.
    OutOfOrder,
    /// The sample is older than the database accepts.
    TooOld,
    /// The database has a different value for this timestamp.
    Duplicate,
    /// The timestamp is in the future.
    InFuture,
    /// The name is too long for a whisper file name.
    NameTooLong,
    /// The database rejected the sample for another reason.
    Database,
}

impl Reason {
    /// Every reason, in the order of its discriminants.
    pub const ALL: &[Self] = <Self as strum::VariantArray>::VARIANTS;

    /// The value of the `reason` label.
    pub fn as_str(self) -> &'static str {
        self.into()
    }

    /// Whether this reason applies only to rejections by a database.
    pub(crate) fn is_of_database(self) -> bool {
        self as usize >= Self::OutOfOrder as usize
    }
}

/// Checks every line of a producer's `body`, and adds the results to `into`. The last line needs no LF.
/// Lines without a timestamp get `now_seconds` (since the Unix epoch).
pub fn check(body: &[u8], now_seconds: i64, into: &mut Checked) {
    check_lines(body, Author::Producer, now_seconds, into);
}

/// Like [`check`], for lines that a node has already accepted.
pub fn check_accepted(body: &[u8], now_seconds: i64, into: &mut Checked) {
    check_lines(body, Author::Node, now_seconds, into);
}

fn check_lines(body: &[u8], author: Author, now_seconds: i64, into: &mut Checked) {
    let now_seconds = now_seconds.clamp(0, TIMESTAMP_MAX);
    let mut at = 0;
    // Consecutive canonical lines are copied in bulk, starting at this offset.
    let mut copied = 0;
    while at < body.len() {
        let rest = &body[at..];
        if let Some((name_bytes, bytes, timestamp)) = canonical_line(rest) {
            into.note(name_bytes, bytes, timestamp);
            at += bytes;
            continue;
        }
        into.lines.extend_from_slice(&body[copied..at]);
        let bytes = memchr(b'\n', rest).map_or(rest.len(), |lf| lf + 1);
        check_line(&rest[..bytes], author, now_seconds, into);
        at += bytes;
        copied = at;
    }
    into.lines.extend_from_slice(&body[copied..]);
}

/// Checks a final line that has no LF. The sender may have crashed mid-line: `requests 123` may be the start of
/// `requests 12345 1700000000`. The line is therefore accepted only if its third field is `-1` or a ten-digit
/// timestamp.
pub fn check_last(line: &[u8], now_seconds: i64, into: &mut Checked) {
    if is_whole(line) {
        check(line, now_seconds, into);
    } else {
        into.refuse_text(Reason::Unfinished, line);
    }
}

/// Whether a line without LF is certain to be complete.
fn is_whole(line: &[u8]) -> bool {
    let has_time = fields(line).nth(2).is_some_and(|time| digits(time) == TIMESTAMP_DIGITS || time == b"-1");
    has_time || malformed::without_marks(line).trim_ascii().is_empty()
}

/// How many fields a line has.
pub fn field_count(line: &[u8]) -> usize {
    fields(line.trim_ascii()).count()
}

/// Fast path: recognizes a line at the start of `bytes` that is already in canonical form, as most lines are. Returns
/// the name length, the line length including LF, and the timestamp. `None` only means that the line needs the slow
/// path.
fn canonical_line(bytes: &[u8]) -> Option<(usize, usize, i64)> {
    let name = graphic_ascii(bytes);
    if bytes.get(name) != Some(&b' ') || !bytes[0].is_ascii_alphanumeric() {
        return None;
    }
    let value_at = name + 1;
    let value = plain_number(&bytes[value_at..]);
    if value == 0 || value > PLAIN_VALUE_BYTES_MAX || bytes.get(value_at + value) != Some(&b' ') {
        return None;
    }
    let timestamp_at = value_at + value + 1;
    let (whole, timestamp) = short_integer(&bytes[timestamp_at..]);
    let point = timestamp_at + whole;
    let lf = if bytes.get(point) == Some(&b'.') { point + 1 + digits(&bytes[point + 1..]) } else { point };
    let good = (TIMESTAMP_MIN..=TIMESTAMP_MAX).contains(&timestamp)
        && lf <= LINE_BYTES_MAX
        && bytes.get(lf) == Some(&b'\n');
    good.then_some((name, lf + 1, timestamp))
}

/// Slow path: checks one line in any allowed form. Not inlined, which keeps the fast-path loop faster.
#[inline(never)]
fn check_line(line: &[u8], author: Author, now_seconds: i64, into: &mut Checked) {
    let line = line.strip_suffix(b"\n").unwrap_or(line);
    if line.len() > LINE_BYTES_MAX {
        return into.refuse_text(Reason::TooLong, line);
    }
    let content = line.strip_suffix(b"\r").unwrap_or(line);
    let content = if author == Author::Producer { malformed::without_marks(content) } else { content };
    let mut fields = fields(content);
    let Some(name) = fields.next() else { return };
    let (value, timestamp) = (fields.next(), fields.next());
    match parse(name, value, timestamp, fields.next().is_some(), now_seconds) {
        Ok(good) if author == Author::Node => store(&good, content, into),
        Ok(good) => match malformed::find(&good, timestamp.is_none(), content, now_seconds) {
            None => store(&good, content, into),
            Some(reason) => into.refuse_text(reason, content),
        },
        Err(reason) => into.refuse_text(reason, content),
    }
}

fn fields(mut rest: &[u8]) -> impl Iterator<Item = &[u8]> {
    let is_blank = |byte: &u8| matches!(byte, b' ' | b'\t');
    std::iter::from_fn(move || {
        let field = &rest[rest.iter().position(|byte| !is_blank(byte))?..];
        // Most fields are ASCII, which is scanned eight bytes at a time.
        let ascii = graphic_ascii(field);
        let end = ascii + field[ascii..].iter().take_while(|byte| !is_blank(byte)).count();
        rest = &field[end..];
        Some(&field[..end])
    })
}

/// The fields of a valid line.
struct LineFields<'a> {
    name: &'a [u8],
    value: &'a [u8],
    /// The canonical timestamp. `None` if it was absent or `-1`, in which case `seconds` is stored.
    timestamp: Option<Cow<'a, [u8]>>,
    /// In whole seconds.
    seconds: i64,
}

fn parse<'a>(
    name: &'a [u8],
    value: Option<&'a [u8]>,
    timestamp: Option<&'a [u8]>,
    more: bool,
    now_seconds: i64,
) -> Result<LineFields<'a>, Reason> {
    let (Some(value), false) = (value, more) else {
        return Err(Reason::Fields);
    };
    if !is_name(name) {
        return Err(Reason::Name);
    }
    if !is_finite_decimal(value) {
        return Err(if is_nan(value) { Reason::Nan } else { Reason::Value });
    }
    let (timestamp, seconds) = match timestamp {
        None | Some(b"-1") => (None, now_seconds),
        Some(written) => read_timestamp(written, now_seconds).ok_or(Reason::Timestamp)?,
    };
    Ok(LineFields { name, value, timestamp, seconds })
}

/// Returns a timestamp's canonical form and its whole seconds. Java writes `1.797524628E9` for a double, and Python
/// writes `-1.0` for a float.
fn read_timestamp(written: &[u8], now_seconds: i64) -> Option<(Option<Cow<'_, [u8]>>, i64)> {
    if let Some(seconds) = whole_seconds(written) {
        return Some((Some(written.into()), seconds));
    }
    let plain = str::from_utf8(written).ok()?.parse::<f64>().ok()?.to_string().into_bytes();
    if plain == b"-1" {
        return Some((None, now_seconds));
    }
    whole_seconds(&plain).map(|seconds| (Some(plain.into()), seconds))
}

fn is_name(name: &[u8]) -> bool {
    let unfit = |char: char| char.is_control() || char.is_whitespace();
    graphic_ascii(name) == name.len() || std::str::from_utf8(name).is_ok_and(|text| !text.contains(unfit))
}

/// Whether `value` is a decimal number, with or without exponent, that does not overflow a double.
fn is_finite_decimal(value: &[u8]) -> bool {
    let plain = plain_number(value);
    if plain == 0 {
        return false;
    }
    let well_formed = match value[plain..] {
        [] if plain <= PLAIN_VALUE_BYTES_MAX => return true,
        [] => true,
        [b'e' | b'E', b'+' | b'-', ref exponent @ ..] | [b'e' | b'E', ref exponent @ ..] => {
            !exponent.is_empty() && digits(exponent) == exponent.len()
        }
        _ => false,
    };
    // A well-formed number is ASCII, so only overflow remains to be checked.
    let number = std::str::from_utf8(value).ok().and_then(|text| text.parse::<f64>().ok());
    well_formed && number.is_some_and(f64::is_finite)
}

fn is_nan(value: &[u8]) -> bool {
    let word = value.strip_prefix(b"+").or(value.strip_prefix(b"-")).unwrap_or(value);
    word.eq_ignore_ascii_case(b"nan")
}

/// The whole seconds of `timestamp`, an integer or a fraction from 0 to [`TIMESTAMP_MAX`].
fn whole_seconds(timestamp: &[u8]) -> Option<i64> {
    let whole = digits(timestamp);
    let fraction = match timestamp[whole..] {
        [] => &[],
        [b'.', ref fraction @ ..] => fraction,
        _ => return None,
    };
    if whole == 0 || digits(fraction) != fraction.len() {
        return None;
    }
    let add = |seconds: i64, digit: &u8| seconds.checked_mul(10)?.checked_add(i64::from(digit - b'0'));
    let seconds = timestamp[..whole].iter().try_fold(0, add)?;
    (seconds <= TIMESTAMP_MAX).then_some(seconds)
}

fn store(good: &LineFields<'_>, content: &[u8], into: &mut Checked) {
    let start = into.lines.len();
    into.lines.extend_from_slice(good.name);
    into.lines.push(b' ');
    into.lines.extend_from_slice(good.value);
    into.lines.push(b' ');
    match &good.timestamp {
        Some(timestamp) => into.lines.extend_from_slice(timestamp),
        #[expect(clippy::let_underscore_must_use, reason = "writing into a Vec cannot fail")]
        None => {
            let _ = write!(into.lines, "{}", good.seconds);
        }
    }
    if into.lines.len() - start > LINE_BYTES_MAX {
        into.lines.truncate(start);
        return into.refuse(Reason::TooLong, content);
    }
    into.lines.push(b'\n');
    into.has_timeless |= good.timestamp.is_none();
    into.note(good.name.len(), into.lines.len() - start, good.seconds);
}

#[cfg(test)]
mod tests;
