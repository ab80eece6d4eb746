//! The line rule: which lines are valid metrics, and in which form they are stored.
//!
//! A line is `name value [timestamp]`. One or more blanks (space, tab) separate the fields,
//! and blanks may surround them.
//! - The name is UTF-8 without control characters and without Unicode white space, because carbon splits
//!   lines there. Tagged names (`name;tag=value`) are names like others.
//! - The value is a finite decimal number in ASCII: `1`, `-1.5`, `+.5`, `5.`, `1e-3`. The rule refuses
//!   `0x1f`, and also `inf`, `1_000` and digits of other scripts, which carbon would take.
//! - A line with the value `nan` is dropped, as carbon does, and counted. collectd writes it for a sensor
//!   without a value. It is neither stored nor refused.
//! - The timestamp is a number of seconds from 0 to [`TIMESTAMP_MAX`], written like a value. If it is absent or `-1`, the
//!   line gets the time of acceptance. Milliseconds are refused, because whisper could not store them.
//! - The line is at most [`LINE_BYTES_MAX`] long, as received and as stored.
//!
//! One CR before the LF is dropped. A line with only blanks is ignored. A stored line is
//! `name value timestamp` LF, with single blanks. Its fields stay byte for byte as they came. Only a timestamp such as
//! `1.7e9` is written out, because released nodes take no other form. Checking a stored line again yields the same bytes.
//!
//! The lines of producers are also checked for the usual `slips`, such as a missing value or a time before 2000. The lines
//! of other nodes are not: they have a receipt, perhaps from a version that knew fewer slips. Every client that
//! sends `packetboat-node` counts as a node here.
//!
//! This module knows no sockets and no spool.

mod checked;
pub(crate) mod datagrams;
mod hint;
mod malformed;
mod scan;
mod secrets;
mod sender;
pub(crate) mod unfinished;

use std::borrow::Cow;
use std::io::Write;

use memchr::memchr;

pub use checked::{Checked, REFUSED_KEPT_MAX, Refused};
pub(crate) use checked::{Revision, fault_of_new_name};
pub use forwarder::batch::LINE_BYTES_MAX;
pub(crate) use hint::hint;
pub(crate) use secrets::hide as hide_secret;
pub(crate) use sender::Listener;
pub use sender::{Input, Sender};

use scan::{digits, graphic_ascii, plain_number, short_integer};

/// The earliest timestamp that a producer may send: the start of 2000. A smaller number is something else, such as the
/// second half of `1 234`.
pub const TIMESTAMP_MIN: i64 = 946_684_800;
/// The latest timestamp, in seconds since the Unix epoch: whisper stores 32 bits.
pub const TIMESTAMP_MAX: i64 = u32::MAX as i64;
/// How many digits every timestamp from 2001 to 2286 has.
const TIMESTAMP_DIGITS: usize = 10;

/// A value without exponent that is no longer than this cannot overflow. Longer ones
/// are converted to find out.
const PLAIN_VALUE_BYTES_MAX: usize = 300;

/// The sender of the lines that are checked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Author {
    Producer,
    Node,
}

/// Why a line did not pass. This is the `reason` label of the metrics and of the dead letters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, strum::IntoStaticStr, strum::VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum Reason {
    /// Longer than [`LINE_BYTES_MAX`].
    TooLong,
    /// The line does not have two or three fields.
    Fields,
    /// The name is not UTF-8, has an invisible character, or belongs to another kind of text, such as JSON.
    Name,
    /// The value is missing, or is not a finite decimal number.
    Value,
    /// The value is `nan`. Such a line is only counted, and does not count as refused.
    Nan,
    /// The timestamp is not a number of seconds from 2000 to 2106.
    Timestamp,
    /// The line may be a part of a longer line.
    Unfinished,
    /// Its sender may not send a metric of that name.
    NotAllowed,
    /// It would begin a new series, and its sender has as many as it may have.
    TooManySeries,
    /// It is a point of OpenTelemetry that tells only a change.
    Delta,
    /// A template gives it the path of another point in its request.
    SamePath,
    /// The database at the end of a link has a later value of this metric.
    OutOfOrder,
    /// It is older than that database takes.
    TooOld,
    /// That database has another value for this time.
    Duplicate,
    /// Its time has not come yet.
    InFuture,
    /// Its name is too long for the files of a Graphite.
    NameTooLong,
    /// That database refuses it for another reason.
    Database,
}

impl Reason {
    /// Every reason, in the order of its discriminants.
    pub const ALL: &[Self] = <Self as strum::VariantArray>::VARIANTS;

    /// The value of the `reason` label.
    pub fn as_str(self) -> &'static str {
        self.into()
    }

    /// Whether only the database at the end of a link refuses lines for it.
    pub(crate) fn is_of_database(self) -> bool {
        self as usize >= Self::OutOfOrder as usize
    }
}

/// Checks every line of a producer's `body`, and adds the results to `into`. The last line needs no LF.
/// Lines without a timestamp get `now_seconds` (since the Unix epoch).
pub fn check(body: &[u8], now_seconds: i64, into: &mut Checked) {
    check_lines(body, Author::Producer, now_seconds, into);
}

/// Does the same for lines that a node has accepted already.
pub(crate) fn check_accepted(body: &[u8], now_seconds: i64, into: &mut Checked) {
    check_lines(body, Author::Node, now_seconds, into);
}

fn check_lines(body: &[u8], author: Author, now_seconds: i64, into: &mut Checked) {
    let now_seconds = now_seconds.clamp(0, TIMESTAMP_MAX);
    let mut at = 0;
    // Lines that already have the stored form are copied together. This is where the next copy starts.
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

/// Checks the last line of a sender that has left without a line end. The sender may have died inside the
/// line: `requests 123` may be the beginning of `requests 12345 1700000000`. So the line passes only with
/// three fields, of which the last is `-1` or has ten digits of seconds.
pub fn check_last(line: &[u8], now_seconds: i64, into: &mut Checked) {
    if is_whole(line) {
        check(line, now_seconds, into);
    } else {
        into.refuse_text(Reason::Unfinished, line);
    }
}

/// Whether a line without a line end is certain to be complete.
fn is_whole(line: &[u8]) -> bool {
    let has_time = fields(line).nth(2).is_some_and(|time| digits(time) == TIMESTAMP_DIGITS || time == b"-1");
    has_time || malformed::without_marks(line).trim_ascii().is_empty()
}

/// How many fields a line has.
pub(crate) fn field_count(line: &[u8]) -> usize {
    fields(line.trim_ascii()).count()
}

/// Recognizes a line at the start of `bytes` that already has the stored form, as most producers write it.
/// Returns the bytes of its name, its bytes with LF, and its timestamp. `None` means only that the line needs a closer look.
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

/// Checks one line in any form that the rule allows. It stays out of the loop over usual lines, which is faster that way.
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
        // Most fields are ASCII, which is measured eight bytes at a time.
        let ascii = graphic_ascii(field);
        let end = ascii + field[ascii..].iter().take_while(|byte| !is_blank(byte)).count();
        rest = &field[end..];
        Some(&field[..end])
    })
}

/// The fields of a line that passed.
struct LineFields<'a> {
    name: &'a [u8],
    value: &'a [u8],
    /// As it is stored. `None`: it is absent or `-1`, and `seconds` is stored.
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

/// Returns the stored form of a timestamp, and its seconds. Java writes `1.797524628E9` for a double, and Python `-1.0` for
/// a float.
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
    // A well-formed number is ASCII. Only its size is still in doubt.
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
