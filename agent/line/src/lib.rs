//! Line validation: defines which lines are valid metrics, and the canonical form in which they are stored.
//!
//! A line is `name value [timestamp]`. Fields are separated, and may be surrounded, by spaces or tabs.
//! - The name is UTF-8 without control characters or Unicode whitespace, because carbon splits lines on them. Tagged
//!   names (`name;tag=value`) are treated like any other name.
//! - The value is a finite decimal number in ASCII: `1`, `-1.5`, `+.5`, `5.`, `1e-3`. `0x1f` is rejected. `inf`,
//!   `1_000` and non-ASCII digits are also rejected, although carbon would accept them.
//! - A line with the value `nan` is dropped, as in carbon, and counted. collectd sends it for a sensor without a value.
//!   It is neither stored nor rejected.
//! - The timestamp is a number of seconds from 0 to [`MAX_TIMESTAMP`], written like a value. If it is absent or `-1`,
//!   the ingestion time is used. Milliseconds are rejected, because whisper could not store them.
//! - The line is at most [`MAX_LINE_BYTES`] long, both as received and as stored.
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

pub mod datagrams;
mod excerpt;
mod hint;
mod malformed;
pub mod partial_line;
mod scan;
mod secrets;
mod sender;
mod validated_lines;

use std::borrow::Cow;
use std::io::Write;

use memchr::memchr;

pub use excerpt::rejection_excerpt;
pub use hint::{INVALID_HISTOGRAM, rejection_hint};
pub use secrets::truncate_at_secret;
pub use sender::{InputConnectionStyle, InputKind, LineSenderIdentity};
pub use topology::model::MAX_LINE_BYTES;
pub use validated_lines::{
    LineRevisionAction, MAX_LISTED_REJECTIONS, RejectedLine, ValidatedLines, fit_new_name,
    rename_rejection_reason,
};

use scan::{count_leading_digits, decimal_prefix_len, graphic_ascii_prefix_len, parse_integer_prefix};

/// The earliest timestamp that a producer may send: the start of 2000. A smaller number is probably not a timestamp, as
/// in the value `1 234`.
pub const MIN_TIMESTAMP: i64 = 946_684_800;
/// The latest timestamp, in seconds since the Unix epoch: whisper stores 32 bits.
pub const MAX_TIMESTAMP: i64 = u32::MAX as i64;
/// How many digits every timestamp from 2001 to 2286 has.
const TIMESTAMP_DIGITS: usize = 10;

/// A value up to this length cannot overflow unless it has an exponent. Longer values are parsed to check.
const MAX_PLAIN_VALUE_BYTES: usize = 300;

/// The kind of sender whose lines are validated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ProducerOrNode {
    Producer,
    Node,
}

/// Why a line was rejected. Used as the `reason` in metric labels and dead letters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, strum::IntoStaticStr, strum::VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum RejectionReason {
    /// Longer than [`MAX_LINE_BYTES`].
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
    /// Two different OpenTelemetry points in a request have the same series and timestamp.
    SamePath,
    /// The line was in a STOMP frame that was rejected, or that followed a rejected one.
    Frame,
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

impl RejectionReason {
    /// Every reason, in the order of its discriminants.
    pub const ALL: &[Self] = <Self as strum::VariantArray>::VARIANTS;

    /// The value of the `reason` label.
    pub fn as_str(self) -> &'static str {
        self.into()
    }

    /// Whether this reason applies only to rejections by a database.
    pub(crate) fn is_database_rejection(self) -> bool {
        self as usize >= Self::OutOfOrder as usize
    }

    /// Whether the line itself breaks the format.
    pub(crate) fn is_malformed_line(self) -> bool {
        matches!(
            self,
            Self::TooLong | Self::Fields | Self::Name | Self::Value | Self::Timestamp | Self::Unfinished
        )
    }
}

/// Validates every line of a producer's `body`, and adds the results to `output`. The last line needs no LF.
/// Lines without a timestamp get `now_seconds` (since the Unix epoch).
pub fn validate_lines(body: &[u8], now_seconds: i64, output: &mut ValidatedLines) {
    validate_lines_from(body, ProducerOrNode::Producer, now_seconds, output);
}

/// Like [`validate_lines`], for lines that a node has already accepted.
pub fn validate_accepted_lines(body: &[u8], now_seconds: i64, output: &mut ValidatedLines) {
    validate_lines_from(body, ProducerOrNode::Node, now_seconds, output);
}

fn validate_lines_from(
    body: &[u8],
    sender_kind: ProducerOrNode,
    now_seconds: i64,
    output: &mut ValidatedLines,
) {
    let now_seconds = now_seconds.clamp(0, MAX_TIMESTAMP);
    let mut offset = 0;
    // Consecutive canonical lines are copied in bulk, starting at this offset.
    let mut copy_start = 0;

    while offset < body.len() {
        let rest = &body[offset..];
        if let Some(line) = scan_canonical_line(rest) {
            output.record_valid_line(line.name_len, line.line_len, line.timestamp);
            offset += line.line_len;
            continue;
        }

        // The slow path appends its own line, so the lines before it must be copied first.
        output.text.extend_from_slice(&body[copy_start..offset]);

        let line_len = memchr(b'\n', rest).map_or(rest.len(), |lf| lf + 1);
        validate_line(&rest[..line_len], sender_kind, now_seconds, output);
        offset += line_len;
        copy_start = offset;
    }

    output.text.extend_from_slice(&body[copy_start..]);
}

/// Validates a final line that has no LF. The sender may have crashed mid-line: `requests 123` may be the start of
/// `requests 12345 1700000000`. The line is therefore accepted only if its third field is `-1` or a ten-digit
/// timestamp.
pub fn validate_unterminated_line(line: &[u8], now_seconds: i64, output: &mut ValidatedLines) {
    if is_complete_line(line) {
        validate_lines(line, now_seconds, output);
    } else {
        output.reject_and_redact(RejectionReason::Unfinished, line);
    }
}

/// Rejects every line of `body`, whatever it contains.
pub fn reject_lines(body: &[u8], reason: RejectionReason, output: &mut ValidatedLines) {
    for line in body.split(|&byte| byte == b'\n').map(<[u8]>::trim_ascii) {
        if !line.is_empty() {
            output.reject_and_redact(reason, line);
        }
    }
}

/// Whether a line without LF is certain to be complete.
fn is_complete_line(line: &[u8]) -> bool {
    let has_timestamp = match split_fields(line).nth(2) {
        Some(timestamp) => count_leading_digits(timestamp) == TIMESTAMP_DIGITS || timestamp == b"-1",
        None => false,
    };
    has_timestamp || malformed::strip_boms(line).trim_ascii().is_empty()
}

/// How many fields a line has.
pub fn field_count(line: &[u8]) -> usize {
    split_fields(line.trim_ascii()).count()
}

/// A line that is already in canonical form.
struct CanonicalLineLayout {
    name_len: usize,
    /// Includes the LF.
    line_len: usize,
    /// In whole seconds.
    timestamp: i64,
}

/// Fast path: recognizes a line at the start of `bytes` that is already in canonical form, as most lines are. `None`
/// only means that the line needs the slow path.
fn scan_canonical_line(bytes: &[u8]) -> Option<CanonicalLineLayout> {
    let name_len = graphic_ascii_prefix_len(bytes);
    if bytes.get(name_len) != Some(&b' ') || !bytes[0].is_ascii_alphanumeric() {
        return None;
    }

    let value_start = name_len + 1;
    let value_len = decimal_prefix_len(&bytes[value_start..]);
    let value_end = value_start + value_len;
    if value_len == 0 || value_len > MAX_PLAIN_VALUE_BYTES || bytes.get(value_end) != Some(&b' ') {
        return None;
    }

    let timestamp_start = value_end + 1;
    let (integer_len, timestamp) = parse_integer_prefix(&bytes[timestamp_start..]);
    let mut line_end = timestamp_start + integer_len;
    if bytes.get(line_end) == Some(&b'.') {
        let fraction_start = line_end + 1;
        line_end = fraction_start + count_leading_digits(&bytes[fraction_start..]);
    }
    if !(MIN_TIMESTAMP..=MAX_TIMESTAMP).contains(&timestamp) {
        return None;
    }

    if line_end > MAX_LINE_BYTES || bytes.get(line_end) != Some(&b'\n') {
        return None;
    }
    Some(CanonicalLineLayout { name_len, line_len: line_end + 1, timestamp })
}

/// Slow path: validates one line in any allowed form. Not inlined, which keeps the fast-path loop faster.
#[inline(never)]
fn validate_line(line: &[u8], sender_kind: ProducerOrNode, now_seconds: i64, output: &mut ValidatedLines) {
    let line = line.strip_suffix(b"\n").unwrap_or(line);
    if line.len() > MAX_LINE_BYTES {
        output.reject_and_redact(RejectionReason::TooLong, line);
        return;
    }

    let mut content = line.strip_suffix(b"\r").unwrap_or(line);
    if sender_kind == ProducerOrNode::Producer {
        content = malformed::strip_boms(content);
    }

    let mut raw_fields = split_fields(content);
    let Some(name) = raw_fields.next() else {
        // Blank lines are ignored.
        return;
    };
    let value = raw_fields.next();
    let timestamp = raw_fields.next();
    let has_extra_fields = raw_fields.next().is_some();

    let metric = match parse_fields(name, value, timestamp, has_extra_fields, now_seconds) {
        Ok(metric) => metric,
        Err(reason) => {
            output.reject_and_redact(reason, content);
            return;
        }
    };

    if sender_kind == ProducerOrNode::Producer
        && let Some(reason) =
            malformed::find_producer_mistake(&metric, timestamp.is_none(), content, now_seconds)
    {
        output.reject_and_redact(reason, content);
        return;
    }

    append_canonical_line(&metric, content, output);
}

/// Splits `line` at runs of spaces and tabs.
fn split_fields(line: &[u8]) -> impl Iterator<Item = &[u8]> {
    let is_blank = |byte: &u8| matches!(byte, b' ' | b'\t');
    let mut rest = line;

    std::iter::from_fn(move || {
        let field_start = rest.iter().position(|byte| !is_blank(byte))?;
        let text = &rest[field_start..];

        // Most fields are ASCII, which is scanned eight bytes at a time.
        let ascii_len = graphic_ascii_prefix_len(text);
        let field_len = ascii_len + text[ascii_len..].iter().take_while(|byte| !is_blank(byte)).count();

        rest = &text[field_len..];
        Some(&text[..field_len])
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

fn parse_fields<'a>(
    name: &'a [u8],
    value: Option<&'a [u8]>,
    timestamp: Option<&'a [u8]>,
    has_extra_fields: bool,
    now_seconds: i64,
) -> Result<LineFields<'a>, RejectionReason> {
    let value = value.ok_or(RejectionReason::Fields)?;
    if has_extra_fields {
        return Err(RejectionReason::Fields);
    }

    if !is_valid_name(name) {
        return Err(RejectionReason::Name);
    }
    if !is_finite_decimal(value) {
        return Err(if is_nan(value) {
            RejectionReason::Nan
        } else {
            RejectionReason::Value
        });
    }

    let (timestamp, seconds) = match timestamp {
        None | Some(b"-1") => (None, now_seconds),
        Some(text) => parse_timestamp(text, now_seconds).ok_or(RejectionReason::Timestamp)?,
    };
    Ok(LineFields { name, value, timestamp, seconds })
}

/// Returns a timestamp's canonical form and its whole seconds, as in [`LineFields`].
fn parse_timestamp(text: &[u8], now_seconds: i64) -> Option<(Option<Cow<'_, [u8]>>, i64)> {
    if let Some(seconds) = parse_whole_seconds(text) {
        return Some((Some(Cow::Borrowed(text)), seconds));
    }

    // Java writes `1.797524628E9` for a double, and Python writes `-1.0` for a float.
    let number: f64 = str::from_utf8(text).ok()?.parse().ok()?;
    let decimal = number.to_string().into_bytes();
    if decimal == b"-1" {
        return Some((None, now_seconds));
    }

    let seconds = parse_whole_seconds(&decimal)?;
    Some((Some(Cow::Owned(decimal)), seconds))
}

fn is_valid_name(name: &[u8]) -> bool {
    if graphic_ascii_prefix_len(name) == name.len() {
        return true;
    }

    let Ok(text) = str::from_utf8(name) else { return false };
    !text.contains(|char: char| char.is_control() || char.is_whitespace())
}

/// Whether `value` is a decimal number, with or without exponent, that does not overflow a double.
fn is_finite_decimal(value: &[u8]) -> bool {
    let mantissa_len = decimal_prefix_len(value);
    if mantissa_len == 0 {
        return false;
    }

    let is_well_formed = match value[mantissa_len..] {
        [] if mantissa_len <= MAX_PLAIN_VALUE_BYTES => return true,
        [] => true,
        [b'e' | b'E', b'+' | b'-', ref exponent @ ..] | [b'e' | b'E', ref exponent @ ..] => {
            !exponent.is_empty() && count_leading_digits(exponent) == exponent.len()
        }
        _ => false,
    };
    if !is_well_formed {
        return false;
    }

    // A well-formed number is ASCII, so only overflow remains to be checked.
    let Ok(text) = str::from_utf8(value) else { return false };
    text.parse().is_ok_and(f64::is_finite)
}

fn is_nan(value: &[u8]) -> bool {
    let unsigned_value = match value {
        [b'+' | b'-', rest @ ..] => rest,
        _ => value,
    };
    unsigned_value.eq_ignore_ascii_case(b"nan")
}

/// The whole seconds of `timestamp`, an integer or a fraction from 0 to [`MAX_TIMESTAMP`].
pub fn parse_whole_seconds(timestamp: &[u8]) -> Option<i64> {
    let integer_len = count_leading_digits(timestamp);
    let fraction = match timestamp[integer_len..] {
        [] => &[],
        [b'.', ref fraction @ ..] => fraction,
        _ => return None,
    };
    if integer_len == 0 || count_leading_digits(fraction) != fraction.len() {
        return None;
    }

    let mut seconds: i64 = 0;
    for digit in &timestamp[..integer_len] {
        seconds = seconds.checked_mul(10)?.checked_add(i64::from(digit - b'0'))?;
    }

    if seconds <= MAX_TIMESTAMP { Some(seconds) } else { None }
}

/// Appends the canonical form of `metric`, or rejects `original_line` if that form is too long.
fn append_canonical_line(metric: &LineFields<'_>, original_line: &[u8], output: &mut ValidatedLines) {
    let start = output.text.len();

    output.text.extend_from_slice(metric.name);
    output.text.push(b' ');
    output.text.extend_from_slice(metric.value);
    output.text.push(b' ');
    match &metric.timestamp {
        Some(timestamp) => output.text.extend_from_slice(timestamp),
        #[expect(clippy::let_underscore_must_use, reason = "writing into a Vec cannot fail")]
        None => {
            let _ = write!(output.text, "{}", metric.seconds);
        }
    }

    // Adding or expanding the timestamp makes the line longer than it was received.
    if output.text.len() - start > MAX_LINE_BYTES {
        output.text.truncate(start);
        output.reject(RejectionReason::TooLong, original_line);
        return;
    }

    output.text.push(b'\n');
    if metric.timestamp.is_none() {
        output.default_timestamp = Some(metric.seconds);
    }
    output.record_valid_line(metric.name.len(), output.text.len() - start, metric.seconds);
}

#[cfg(test)]
mod tests;
