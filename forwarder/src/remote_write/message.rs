//! Parses a remote write 1.0 or 2.0 message.

use super::protobuf::{MalformedProtobufError, ProtobufReader};
use super::verbatim::SingleSampleRawSeries;
use super::{
    MAX_EXPANDED_MESSAGE_BYTES, RemoteWriteParseError, RemoteWriteSeries, RemoteWriteVersion, schema,
};

/// The maximum number of symbols in a version 2 message.
const MAX_SYMBOLS: usize = 1 << 19;

/// A top-level element of a message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RemoteWriteItem<'a> {
    /// A series.
    Series(RemoteWriteSeries<'a>),
    /// The metadata of a metric family, in version 1.
    FamilyMetadata {
        /// The metric family name.
        name: &'a [u8],
        /// The metadata as received.
        bytes: &'a [u8],
    },
}

impl<'a> RemoteWriteItem<'a> {
    pub(super) fn from_entry(entry: &'a [u8]) -> Result<Self, MalformedProtobufError> {
        let mut message =
            RemoteWriteParser::new(entry, RemoteWriteVersion::V1).map_err(|_| MalformedProtobufError)?;
        match message.next_item() {
            Ok(Some(item)) => Ok(item),
            Ok(None) | Err(_) => Err(MalformedProtobufError),
        }
    }

    fn parse_family_metadata(bytes: &'a [u8]) -> Result<Self, MalformedProtobufError> {
        let mut fields = ProtobufReader(bytes);
        let mut name: &[u8] = &[];
        while let Some((number, value)) = fields.next()? {
            if number == schema::V1_METADATA_FAMILY_NAME {
                name = value.bytes()?;
            }
        }
        Ok(Self::FamilyMetadata { name, bytes })
    }
}

/// A message and the current read position.
#[derive(Debug)]
pub struct RemoteWriteParser<'a> {
    /// `None` in version 1.
    symbols: Option<Vec<&'a [u8]>>,
    rest: ProtobufReader<'a>,
    expanded_bytes: usize,
}

impl<'a> RemoteWriteParser<'a> {
    /// The maximum memory that [`RemoteWriteParser::new`] allocates for a message of size `bytes`.
    pub fn max_memory_for(bytes: usize) -> usize {
        bytes.min(MAX_SYMBOLS) * size_of::<&[u8]>()
    }

    /// Starts parsing. For version 2, first scans for the symbols, because they may come last.
    pub fn new(bytes: &'a [u8], version: RemoteWriteVersion) -> Result<Self, RemoteWriteParseError> {
        let symbols = match version {
            RemoteWriteVersion::V1 => None,
            RemoteWriteVersion::V2 => Some(parse_symbol_table(bytes)?),
        };
        Ok(Self { symbols, rest: ProtobufReader(bytes), expanded_bytes: 0 })
    }

    /// Offers the next series to `accept`, as long as they can be copied verbatim and it returns true. It also gets the
    /// number of unread bytes. Returns the number of accepted series, each of which has one float sample.
    pub fn copy_verbatim_while(
        &mut self,
        mut accept: impl FnMut(SingleSampleRawSeries<'_>, usize) -> bool,
    ) -> u64 {
        if self.version() == RemoteWriteVersion::V2 {
            return 0;
        }

        let mut lookahead = self.rest.clone();
        let mut series_count = 0;
        while let Some(series) = SingleSampleRawSeries::parse_next(&mut lookahead) {
            if !accept(series, lookahead.0.len()) {
                break;
            }

            self.expanded_bytes += series.field.len();
            self.rest = lookahead.clone();
            series_count += 1;
        }
        series_count
    }

    fn version(&self) -> RemoteWriteVersion {
        if self.symbols.is_some() {
            RemoteWriteVersion::V2
        } else {
            RemoteWriteVersion::V1
        }
    }

    /// The number of unread bytes.
    pub fn remaining_bytes(&self) -> usize {
        self.rest.0.len()
    }

    /// Reads the next item. `None` at the end.
    pub fn next_item(&mut self) -> Result<Option<RemoteWriteItem<'a>>, RemoteWriteParseError> {
        while let Some((number, value)) = self.rest.next()? {
            match (self.version(), number) {
                (RemoteWriteVersion::V1, schema::V1_REQUEST_SERIES)
                | (RemoteWriteVersion::V2, schema::V2_REQUEST_SERIES) => {
                    let series = RemoteWriteSeries::parse(value.bytes()?, self.symbols.as_deref())?;
                    self.expanded_bytes =
                        self.expanded_bytes.saturating_add(series.estimate_expanded_bytes());
                    if self.expanded_bytes > MAX_EXPANDED_MESSAGE_BYTES {
                        return Err(RemoteWriteParseError::TooLarge);
                    }
                    return Ok(Some(RemoteWriteItem::Series(series)));
                }
                (RemoteWriteVersion::V1, schema::V1_REQUEST_METADATA) => {
                    return Ok(Some(RemoteWriteItem::parse_family_metadata(value.bytes()?)?));
                }
                (RemoteWriteVersion::V1, schema::V2_REQUEST_SERIES)
                | (RemoteWriteVersion::V2, schema::V1_REQUEST_SERIES) => {
                    return Err(RemoteWriteParseError::VersionMismatch);
                }
                _ => {}
            }
        }
        Ok(None)
    }
}

fn parse_symbol_table(message: &[u8]) -> Result<Vec<&[u8]>, RemoteWriteParseError> {
    let mut fields = ProtobufReader(message);
    let mut symbols = Vec::new();
    while let Some((number, value)) = fields.next()? {
        if number != schema::V2_REQUEST_SYMBOLS {
            continue;
        }
        if symbols.len() == MAX_SYMBOLS {
            return Err(RemoteWriteParseError::TooLarge);
        }
        symbols.push(value.bytes()?);
    }
    Ok(symbols)
}
