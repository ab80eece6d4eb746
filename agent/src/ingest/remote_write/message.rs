//! Reads the messages of remote write 1.0 and 2.0, and makes lines of their samples. Pure.

use forwarder::exporter_label::sample::{write_sample, write_series};

use super::protobuf::{Fields, Malformed, Value, varint};
use crate::line::{self, Checked, LINE_BYTES_MAX, Reason};

/// The most symbols in a message of version 2.
const SYMBOLS_MAX: usize = 1 << 19;
/// The most bytes of all lines of a message. Samples repeat the labels of their series, and series repeat symbols. So a
/// small message could stand for many gigabytes.
const LINES_BYTES_MAX: usize = 128 << 20;
/// About the bytes of value and time in a line.
const SAMPLE_BYTES: usize = 32;
/// The label that holds the name of a series.
const NAME: &[u8] = b"__name__";
/// A series that is too long is quoted with so many bytes of each name and value.
const QUOTED_BYTES: usize = 100;

/// The version of the protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Version {
    One,
    Two,
}

/// Why no part of a message is taken.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum MessageError {
    #[error("the body is no message of remote write")]
    Malformed,
    #[error("the message is of another version of remote write than its Content-Type says")]
    OtherVersion,
    #[error(
        "the request has more than {} MiB of samples with their labels, or more than {SYMBOLS_MAX} symbols; \
         lower `max_samples_per_send`",
        LINES_BYTES_MAX >> 20
    )]
    TooLarge,
}

impl From<Malformed> for MessageError {
    fn from(_: Malformed) -> Self {
        Self::Malformed
    }
}

/// The parts of a message that no line can carry.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct LeftOut {
    pub(super) histograms: u64,
    pub(super) exemplars: u64,
    pub(super) metadata: u64,
}

/// A message without a fault in its structure, and the place up to which it has become lines.
#[derive(Debug)]
pub(super) struct Message<'a> {
    version: Version,
    symbols: Vec<&'a [u8]>,
    pub(super) left_out: LeftOut,
    /// The fields behind the present series.
    rest: Fields<'a>,
    /// The fields of the present series behind its last line.
    series: Fields<'a>,
    /// The tagged name of the present series, or a quote of it if it has a `fault`.
    name: String,
    fault: Option<Reason>,
}

/// The most memory that [`Message::read`] takes for a message of so many bytes.
pub(super) fn memory_for(bytes: usize) -> usize {
    bytes.min(SYMBOLS_MAX) * size_of::<&[u8]>()
}

impl<'a> Message<'a> {
    /// Checks the structure and the size of a whole message. The time grows only with its bytes.
    pub(super) fn read(bytes: &'a [u8], version: Version) -> Result<Self, MessageError> {
        let mut message = Self {
            version,
            symbols: Vec::new(),
            left_out: LeftOut::default(),
            rest: Fields(bytes),
            series: Fields(&[]),
            name: String::new(),
            fault: None,
        };
        let mut fields = Fields(bytes);
        while let Some((number, value)) = fields.next()? {
            match (version, number) {
                (Version::One, 3) => message.left_out.metadata += 1,
                (Version::One, 5) | (Version::Two, 1) => return Err(MessageError::OtherVersion),
                (Version::Two, 4) if message.symbols.len() == SYMBOLS_MAX => {
                    return Err(MessageError::TooLarge);
                }
                (Version::Two, 4) => message.symbols.push(value.bytes()?),
                _ => {}
            }
        }
        let mut lines_bytes = 0_usize;
        while let Some(series) = message.next_series()? {
            lines_bytes = lines_bytes.saturating_add(message.measure(series)?);
            if lines_bytes > LINES_BYTES_MAX {
                return Err(MessageError::TooLarge);
            }
        }
        message.rest = Fields(bytes);
        Ok(message)
    }

    /// Adds about `bytes` of further lines to `into`. Returns whether the message has ended.
    pub(super) fn lines(&mut self, bytes: usize, into: &mut Checked) -> Result<bool, MessageError> {
        let (mut line, mut done) = (String::new(), 0);
        while done < bytes {
            match self.series.next()? {
                Some((2, value)) => {
                    let (value, time_ms) = sample(value.bytes()?)?;
                    line.clone_from(&self.name);
                    write_sample(value, time_ms, &mut line);
                    match self.fault {
                        Some(reason) => into.refuse(reason, line.trim_end().as_bytes()),
                        // Every line has a time of its own.
                        None => line::check(line.as_bytes(), 0, into),
                    }
                    done += line.len();
                }
                Some(_) => done += 1,
                None => {
                    let Some(series) = self.next_series()? else { return Ok(true) };
                    self.begin(series)?;
                    done += 1 + self.name.len();
                }
            }
        }
        Ok(false)
    }

    fn next_series(&mut self) -> Result<Option<&'a [u8]>, Malformed> {
        while let Some((number, value)) = self.rest.next()? {
            if matches!((self.version, number), (Version::One, 1) | (Version::Two, 5)) {
                return value.bytes().map(Some);
            }
        }
        Ok(None)
    }

    /// Counts what is left out of a series. Returns about the bytes of its lines.
    fn measure(&mut self, series: &'a [u8]) -> Result<usize, Malformed> {
        let (mut name_bytes, mut samples, mut fields) = (0_usize, 0, Fields(series));
        self.labels(series, |name, value| {
            name_bytes = name_bytes.saturating_add(name.len() + value.len() + 2)
        })?;
        while let Some((number, value)) = fields.next()? {
            match (self.version, number) {
                (_, 2) => samples += sample(value.bytes()?).map(|_| 1)?,
                (Version::One, 4) | (Version::Two, 3) => self.left_out.histograms += 1,
                (Version::One, 3) | (Version::Two, 4) => self.left_out.exemplars += 1,
                (Version::Two, 5) => self.left_out.metadata += u64::from(!value.bytes()?.is_empty()),
                _ => {}
            }
        }
        Ok((name_bytes.min(LINE_BYTES_MAX) + SAMPLE_BYTES).saturating_mul(samples.max(1)))
    }

    /// Makes `series` the present one.
    fn begin(&mut self, series: &'a [u8]) -> Result<(), Malformed> {
        let (mut labels, mut bytes) = (Vec::new(), 0_usize);
        self.labels(series, |name, value| {
            // For Prometheus, an empty label is the same as none.
            if !value.is_empty() && bytes <= LINE_BYTES_MAX {
                bytes += if name == NAME { value.len() } else { name.len() + value.len() + 2 };
                labels.push((name, value));
            }
        })?;
        labels.sort_unstable_by_key(|&(name, _)| (name != NAME, name));
        self.series = Fields(series);
        self.name.clear();
        self.fault = match bytes {
            0..=LINE_BYTES_MAX => write_name(&labels, &mut self.name).is_none().then_some(Reason::Name),
            _ => Some(Reason::TooLong),
        };
        if self.fault.is_some() {
            self.name = quote(&labels);
        }
        Ok(())
    }

    /// Calls `each` with the name and the value of each label of a series.
    fn labels(&self, series: &'a [u8], mut each: impl FnMut(&'a [u8], &'a [u8])) -> Result<(), Malformed> {
        let (mut fields, mut name) = (Fields(series), None);
        let mut refer = |symbol: u64, each: &mut dyn FnMut(&'a [u8], &'a [u8])| {
            let symbol = usize::try_from(symbol).ok().and_then(|it| self.symbols.get(it)).ok_or(Malformed)?;
            match name.take() {
                Some(name) => each(name, symbol),
                None => name = Some(*symbol),
            }
            Ok(())
        };
        while let Some((number, value)) = fields.next()? {
            match (self.version, number, value) {
                (Version::One, 1, value) => label(value.bytes()?).map(|(name, value)| each(name, value))?,
                (Version::Two, 1, Value::Varint(symbol)) => refer(symbol, &mut each)?,
                (Version::Two, 1, value) => {
                    let mut packed = value.bytes()?;
                    while !packed.is_empty() {
                        refer(varint(&mut packed)?, &mut each)?;
                    }
                }
                _ => {}
            }
        }
        if name.is_none() { Ok(()) } else { Err(Malformed) }
    }
}

/// Writes the tagged name for sorted `labels`. `None` if no Prometheus would take them.
fn write_name(labels: &[(&[u8], &[u8])], into: &mut String) -> Option<()> {
    let [(NAME, name), others @ ..] = labels else { return None };
    if labels.windows(2).any(|pair| pair[0].0 == pair[1].0 || pair[1].0.is_empty()) {
        return None;
    }
    let text = |bytes| str::from_utf8(bytes).ok();
    let others: Option<Vec<_>> = others.iter().map(|(name, value)| text(name).zip(text(value))).collect();
    write_series(text(name)?, &others?, into);
    Some(())
}

/// Shows the labels of a series that is refused, so that its sender can find it.
fn quote(labels: &[(&[u8], &[u8])]) -> String {
    let short = |bytes: &[u8]| {
        let shown = bytes[..bytes.len().min(QUOTED_BYTES)].escape_ascii();
        format!("{shown}{}", if bytes.len() > QUOTED_BYTES { "..." } else { "" })
    };
    let quoted = labels.iter().map(|&(name, value)| match name {
        NAME => short(value),
        _ => format!(";{}={}", short(name), short(value)),
    });
    quoted.collect()
}

/// The name and the value in a label of version 1.
fn label(bytes: &[u8]) -> Result<(&[u8], &[u8]), Malformed> {
    let (mut fields, mut label) = (Fields(bytes), (&[][..], &[][..]));
    while let Some((number, value)) = fields.next()? {
        match number {
            1 => label.0 = value.bytes()?,
            2 => label.1 = value.bytes()?,
            _ => {}
        }
    }
    Ok(label)
}

/// The value of a sample, and its time in ms since the Unix epoch.
fn sample(bytes: &[u8]) -> Result<(f64, i64), Malformed> {
    let (mut fields, mut sample) = (Fields(bytes), (0.0, 0));
    while let Some(field) = fields.next()? {
        match field {
            (1, Value::Fixed64(bits)) => sample.0 = f64::from_bits(bits),
            (2, Value::Varint(time_ms)) => sample.1 = time_ms.cast_signed(),
            (1 | 2, _) => return Err(Malformed),
            _ => {}
        }
    }
    Ok(sample)
}

#[cfg(test)]
mod tests;
