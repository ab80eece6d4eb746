//! Parses a remote write 1.0 or 2.0 message.

use super::protobuf::{Fields, Malformed};
use super::verbatim::Verbatim;
use super::{ENTRIES_BYTES_MAX, MessageError, Series, Version, schema};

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
        let mut message = Message::new(entry, Version::One).map_err(|_| Malformed)?;
        match message.next_item() {
            Ok(Some(item)) => Ok(item),
            Ok(None) | Err(_) => Err(Malformed),
        }
    }

    fn family(bytes: &'a [u8]) -> Result<Self, Malformed> {
        let mut fields = Fields(bytes);
        let mut name: &[u8] = &[];
        while let Some((number, value)) = fields.next()? {
            if number == schema::V1_METADATA_FAMILY_NAME {
                name = value.bytes()?;
            }
        }
        Ok(Self::Family { name, bytes })
    }
}

/// A message and the current read position.
#[derive(Debug)]
pub struct Message<'a> {
    /// `None` in version 1.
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
        let symbols = match version {
            Version::One => None,
            Version::Two => Some(parse_symbol_table(bytes)?),
        };
        Ok(Self { symbols, rest: Fields(bytes), entries_bytes: 0 })
    }

    /// Offers the next series to `accept`, as long as they can be copied verbatim and it returns true. It also gets the
    /// number of unread bytes. Returns the number of accepted series, each of which has one float sample.
    pub fn copy_while(&mut self, mut accept: impl FnMut(Verbatim<'_>, usize) -> bool) -> u64 {
        if self.version() == Version::Two {
            return 0;
        }

        let mut lookahead = self.rest.clone();
        let mut series_count = 0;
        while let Some(series) = Verbatim::read(&mut lookahead) {
            if !accept(series, lookahead.0.len()) {
                break;
            }

            self.entries_bytes += series.field.len();
            self.rest = lookahead.clone();
            series_count += 1;
        }
        series_count
    }

    fn version(&self) -> Version {
        if self.symbols.is_some() { Version::Two } else { Version::One }
    }

    /// The number of unread bytes.
    pub fn bytes_left(&self) -> usize {
        self.rest.0.len()
    }

    /// Reads the next item. `None` at the end.
    pub fn next_item(&mut self) -> Result<Option<Item<'a>>, MessageError> {
        while let Some((number, value)) = self.rest.next()? {
            match (self.version(), number) {
                (Version::One, schema::V1_REQUEST_SERIES) | (Version::Two, schema::V2_REQUEST_SERIES) => {
                    let series = Series::read(value.bytes()?, self.symbols.as_deref())?;
                    self.entries_bytes = self.entries_bytes.saturating_add(series.entries_bytes());
                    if self.entries_bytes > ENTRIES_BYTES_MAX {
                        return Err(MessageError::TooLarge);
                    }
                    return Ok(Some(Item::Series(series)));
                }
                (Version::One, schema::V1_REQUEST_METADATA) => {
                    return Ok(Some(Item::family(value.bytes()?)?));
                }
                (Version::One, schema::V2_REQUEST_SERIES) | (Version::Two, schema::V1_REQUEST_SERIES) => {
                    return Err(MessageError::OtherVersion);
                }
                _ => {}
            }
        }
        Ok(None)
    }
}

fn parse_symbol_table(message: &[u8]) -> Result<Vec<&[u8]>, MessageError> {
    let mut fields = Fields(message);
    let mut symbols = Vec::new();
    while let Some((number, value)) = fields.next()? {
        if number != schema::V2_REQUEST_SYMBOLS {
            continue;
        }
        if symbols.len() == SYMBOLS_MAX {
            return Err(MessageError::TooLarge);
        }
        symbols.push(value.bytes()?);
    }
    Ok(symbols)
}
