//! Zero-copy reading and writing of protobuf fields. A generated decoder would build the whole message in memory, where
//! two bytes of malicious input can expand to a hundred.

/// The low bits of a key are the wire type, and the rest is the field number.
const WIRE_TYPE_BITS: u32 = 3;
const WIRE_TYPE_MASK: u8 = 0b111;
pub(super) const WIRE_TYPE_VARINT: u8 = 0;
pub(super) const WIRE_TYPE_FIXED64: u8 = 1;
pub(super) const WIRE_TYPE_BYTES: u8 = 2;
const WIRE_TYPE_FIXED32: u8 = 5;

/// Set in every byte of a varint except the last. The other seven bits carry the value, least significant first.
pub(super) const CONTINUATION_BIT: u8 = 0x80;

/// The input is not a protobuf message of the expected type.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the body is not a valid remote write message")]
pub struct MalformedProtobufError;

/// The value of a field.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProtobufValue<'a> {
    /// A variable-length integer.
    Varint(u64),
    /// Eight bytes.
    Fixed64(u64),
    /// A string, a nested message or a packed list.
    Bytes(&'a [u8]),
    /// Four bytes.
    Fixed32,
}

/// The remaining fields of a message.
#[derive(Debug, Clone)]
pub struct ProtobufReader<'a>(pub &'a [u8]);

impl<'a> ProtobufReader<'a> {
    /// The number and the value of the next field.
    #[inline(always)]
    #[expect(clippy::should_implement_trait, reason = "callers pass its error on with `?`")]
    pub fn next(&mut self) -> Result<Option<(u64, ProtobufValue<'a>)>, MalformedProtobufError> {
        if self.0.is_empty() {
            return Ok(None);
        }

        let key = read_varint(&mut self.0)?;
        let value = match low_byte(key) & WIRE_TYPE_MASK {
            WIRE_TYPE_VARINT => ProtobufValue::Varint(read_varint(&mut self.0)?),
            WIRE_TYPE_FIXED64 => {
                let bytes = self.take_bytes(8)?.try_into().map_err(|_| MalformedProtobufError)?;
                ProtobufValue::Fixed64(u64::from_le_bytes(bytes))
            }
            WIRE_TYPE_BYTES => {
                let length = read_varint(&mut self.0)?;
                ProtobufValue::Bytes(self.take_bytes(length)?)
            }
            WIRE_TYPE_FIXED32 => {
                self.take_bytes(4)?;
                ProtobufValue::Fixed32
            }
            _ => return Err(MalformedProtobufError),
        };
        Ok(Some((key >> WIRE_TYPE_BITS, value)))
    }

    #[inline]
    fn take_bytes(&mut self, length: u64) -> Result<&'a [u8], MalformedProtobufError> {
        let length = usize::try_from(length).map_err(|_| MalformedProtobufError)?;
        self.0.split_off(..length).ok_or(MalformedProtobufError)
    }
}

impl<'a> ProtobufValue<'a> {
    /// The content of a string or nested message.
    pub fn bytes(self) -> Result<&'a [u8], MalformedProtobufError> {
        if let Self::Bytes(bytes) = self {
            Ok(bytes)
        } else {
            Err(MalformedProtobufError)
        }
    }
}

/// The one-byte key of a field whose number is below 16.
#[inline]
pub(super) const fn field_key(field: u8, wire_type: u8) -> u8 {
    field << WIRE_TYPE_BITS | wire_type
}

#[inline]
fn low_byte(number: u64) -> u8 {
    number.to_le_bytes()[0]
}

/// Consumes a varint from the start of `bytes`.
#[inline]
pub(crate) fn read_varint(bytes: &mut &[u8]) -> Result<u64, MalformedProtobufError> {
    // Most varints are a single byte.
    if let [byte @ ..CONTINUATION_BIT, rest @ ..] = *bytes {
        *bytes = rest;
        return Ok(u64::from(*byte));
    }

    let mut number = 0;
    for shift in (0..u64::BITS).step_by(7) {
        let byte = *bytes.split_off_first().ok_or(MalformedProtobufError)?;
        number |= u64::from(byte & !CONTINUATION_BIT) << shift;
        if byte < CONTINUATION_BIT {
            return Ok(number);
        }
    }
    Err(MalformedProtobufError)
}

/// Appends a varint without a key.
#[inline]
pub fn put_varint(mut number: u64, out: &mut Vec<u8>) {
    while number >= u64::from(CONTINUATION_BIT) {
        out.push(low_byte(number) | CONTINUATION_BIT);
        number >>= 7;
    }
    out.push(low_byte(number));
}

/// Appends a varint field, unless it has the default value.
pub fn put_nonzero_varint_field(field: u8, number: u64, out: &mut Vec<u8>) {
    if number != 0 {
        out.push(field_key(field, WIRE_TYPE_VARINT));
        put_varint(number, out);
    }
}

/// Appends a varint field whose key may need more than one byte.
pub(super) fn put_wide_varint_field(field: u64, number: u64, out: &mut Vec<u8>) {
    put_varint(field << WIRE_TYPE_BITS | u64::from(WIRE_TYPE_VARINT), out);
    put_varint(number, out);
}

/// Appends a field of eight bytes.
#[inline]
pub fn put_fixed64_field(field: u8, bits: u64, out: &mut Vec<u8>) {
    out.push(field_key(field, WIRE_TYPE_FIXED64));
    out.extend(bits.to_le_bytes());
}

/// Appends a length-delimited field.
#[inline(always)]
pub fn put_bytes_field(field: u8, bytes: &[u8], out: &mut Vec<u8>) {
    out.push(field_key(field, WIRE_TYPE_BYTES));
    put_varint(bytes.len() as u64, out);
    out.extend_from_slice(bytes);
}

/// The number of bytes that [`put_bytes_field`] appends for content of this `length`.
#[inline]
pub(super) fn bytes_field_len(length: usize) -> usize {
    1 + prost::length_delimiter_len(length) + length
}

/// Appends a field with the bytes that `write` appends.
#[inline]
pub fn put_message_field(field: u8, out: &mut Vec<u8>, write: impl FnOnce(&mut Vec<u8>)) {
    out.push(field_key(field, WIRE_TYPE_BYTES));

    // Reserve one byte for the length. That is usually enough, so the content rarely has to be shifted.
    out.push(0);
    let start = out.len();
    write(out);

    let end = out.len();
    let length = (end - start) as u64;
    out[start - 1] = low_byte(length);
    if length >= u64::from(CONTINUATION_BIT) {
        // Append the rest of the length, and rotate it in front of the content.
        out[start - 1] |= CONTINUATION_BIT;
        put_varint(length >> 7, out);
        let extra_length_bytes = out.len() - end;
        out[start..].rotate_right(extra_length_bytes);
    }
}
