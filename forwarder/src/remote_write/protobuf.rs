//! Zero-copy reading and writing of protobuf fields. A generated decoder would build the whole message in memory, where
//! two bytes of malicious input can expand to a hundred.

/// The input is not a protobuf message of the expected type.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the body is not a valid remote write message")]
pub struct Malformed;

/// The value of a field.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Value<'a> {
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
pub struct Fields<'a>(pub &'a [u8]);

impl<'a> Fields<'a> {
    /// The number and the value of the next field.
    #[inline(always)]
    #[expect(clippy::should_implement_trait, reason = "callers pass its error on with `?`")]
    pub fn next(&mut self) -> Result<Option<(u64, Value<'a>)>, Malformed> {
        if self.0.is_empty() {
            return Ok(None);
        }
        let key = varint(&mut self.0)?;
        let value = match key & 7 {
            0 => Value::Varint(varint(&mut self.0)?),
            1 => Value::Fixed64(u64::from_le_bytes(self.take(8)?.try_into().map_err(|_| Malformed)?)),
            2 => {
                let length = varint(&mut self.0)?;
                Value::Bytes(self.take(length)?)
            }
            5 => self.take(4).map(|_| Value::Fixed32)?,
            _ => return Err(Malformed),
        };
        Ok(Some((key >> 3, value)))
    }

    #[inline]
    fn take(&mut self, bytes: u64) -> Result<&'a [u8], Malformed> {
        self.0.split_off(..usize::try_from(bytes).map_err(|_| Malformed)?).ok_or(Malformed)
    }
}

impl<'a> Value<'a> {
    /// The content of a string or nested message.
    pub fn bytes(self) -> Result<&'a [u8], Malformed> {
        if let Self::Bytes(bytes) = self { Ok(bytes) } else { Err(Malformed) }
    }
}

/// Consumes a varint from the start of `bytes`.
#[inline]
pub(crate) fn varint(bytes: &mut &[u8]) -> Result<u64, Malformed> {
    if let [short @ ..0x80, rest @ ..] = *bytes {
        *bytes = rest;
        return Ok((*short).into());
    }
    let mut number = 0;
    for shift in (0..u64::BITS).step_by(7) {
        let byte = *bytes.split_off_first().ok_or(Malformed)?;
        number |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Ok(number);
        }
    }
    Err(Malformed)
}

/// Appends a varint without a key.
#[inline]
pub fn put_varint(mut number: u64, out: &mut Vec<u8>) {
    while number >= 0x80 {
        out.push(number.to_le_bytes()[0] | 0x80);
        number >>= 7;
    }
    out.push(number.to_le_bytes()[0]);
}

/// Appends a varint field, unless it has the default value.
pub fn put_number(field: u8, number: u64, out: &mut Vec<u8>) {
    if number != 0 {
        out.push(field << 3);
        put_varint(number, out);
    }
}

/// Appends a field of eight bytes.
#[inline]
pub fn put_fixed64(field: u8, bits: u64, out: &mut Vec<u8>) {
    out.push(field << 3 | 1);
    out.extend(bits.to_le_bytes());
}

/// Appends a length-delimited field.
#[inline(always)]
pub fn put_bytes(field: u8, bytes: &[u8], out: &mut Vec<u8>) {
    out.push(field << 3 | 2);
    put_varint(bytes.len() as u64, out);
    out.extend_from_slice(bytes);
}

/// Appends a field with the bytes that `write` appends.
#[inline]
pub fn put_nested(field: u8, out: &mut Vec<u8>, write: impl FnOnce(&mut Vec<u8>)) {
    out.push(field << 3 | 2);
    // Reserve one byte for the length. That is usually enough, so the content rarely has to be shifted.
    out.push(0);
    let start = out.len();
    write(out);
    let end = out.len();
    let length = end - start;
    out[start - 1] = length.to_le_bytes()[0];
    if length >= 0x80 {
        out[start - 1] |= 0x80;
        put_varint(length as u64 >> 7, out);
        let further_bytes = out.len() - end;
        out[start..].rotate_right(further_bytes);
    }
}
