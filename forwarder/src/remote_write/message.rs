//! Parses a remote write 1.0 or 2.0 message.

use super::protobuf::{Fields, Malformed};
use super::verbatim::Verbatim;
use super::{ENTRIES_BYTES_MAX, MessageError, Series, Version};

/// The maximum number of symbols in a version 2 message.
const SYMBOLS_MAX: usize = 1 << 19;

/// A top-level element of a message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Item<'a> {
    /// A series.
    Series(Series<'a>),
    /// The metadata of a metric family, in version 1.
    Family {
        /// The metric family name.
        name: &'a [u8],
        /// The metadata as received.
        bytes: &'a [u8],
    },
}

impl<'a> Item<'a> {
    pub(super) fn of_entry(entry: &'a [u8]) -> Result<Self, Malformed> {
        Message::new(entry, Version::One).and_then(|mut it| it.next_item()).ok().flatten().ok_or(Malformed)
    }

    fn family(bytes: &'a [u8]) -> Result<Self, Malformed> {
        let (mut fields, mut name) = (Fields(bytes), &[][..]);
        while let Some((number, value)) = fields.next()? {
            if number == 2 {
                name = value.bytes()?;
            }
        }
        Ok(Self::Family { name, bytes })
    }
}

/// A message and the current read position.
#[derive(Debug)]
pub struct Message<'a> {
    symbols: Option<Vec<&'a [u8]>>,
    rest: Fields<'a>,
    entries_bytes: usize,
}

impl<'a> Message<'a> {
    /// The maximum memory that [`Message::new`] allocates for a message of size `bytes`.
    pub fn memory_for(bytes: usize) -> usize {
        bytes.min(SYMBOLS_MAX) * size_of::<&[u8]>()
    }

    /// Starts parsing. For version 2, first scans for the symbols, because they may come last.
    pub fn new(bytes: &'a [u8], version: Version) -> Result<Self, MessageError> {
        let (mut symbols, mut fields) = ((version == Version::Two).then(Vec::new), Fields(bytes));
        while let Some(symbols) = &mut symbols
            && let Some((number, value)) = fields.next()?
        {
            match number {
                4 if symbols.len() == SYMBOLS_MAX => return Err(MessageError::TooLarge),
                4 => symbols.push(value.bytes()?),
                _ => {}
            }
        }
        Ok(Self { symbols, rest: Fields(bytes), entries_bytes: 0 })
    }

    /// Offers the next series to `take`, as long as they can be copied verbatim and it accepts them. It also gets the number
    /// of unread bytes. Returns the number of accepted series, each of which has one float sample.
    pub fn copy_while(&mut self, mut take: impl FnMut(Verbatim<'_>, usize) -> bool) -> u64 {
        let (mut rest, mut copied) = (self.rest.clone(), 0);
        while self.symbols.is_none()
            && let Some(series) = Verbatim::read(&mut rest)
            && take(series, rest.0.len())
        {
            self.entries_bytes += series.field.len();
            self.rest = rest.clone();
            copied += 1;
        }
        copied
    }

    /// The number of unread bytes.
    pub fn bytes_left(&self) -> usize {
        self.rest.0.len()
    }

    /// Reads the next item. `None` at the end.
    pub fn next_item(&mut self) -> Result<Option<Item<'a>>, MessageError> {
        while let Some((number, value)) = self.rest.next()? {
            match (self.symbols.as_deref(), number) {
                (symbols @ None, 1) | (symbols @ Some(_), 5) => {
                    let series = Series::read(value.bytes()?, symbols)?;
                    self.entries_bytes = self.entries_bytes.saturating_add(series.entries_bytes());
                    if self.entries_bytes > ENTRIES_BYTES_MAX {
                        return Err(MessageError::TooLarge);
                    }
                    return Ok(Some(Item::Series(series)));
                }
                (None, 3) => return Ok(Some(Item::family(value.bytes()?)?)),
                (None, 5) | (Some(_), 1) => return Err(MessageError::OtherVersion),
                _ => {}
            }
        }
        Ok(None)
    }
}
