//! A Prometheus remote write receiver (snappy-compressed protobuf over POST) that reads only names and timestamps.
//! Decoding is zero-copy, so that the receiver is not the bottleneck.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::Instant;

use anyhow::{Context as _, Result, bail};
use memchr::memmem;

use super::RivalSinkState;
use crate::lines::line_number_of_sample;

const READ_BYTES: usize = 1024 * 1024;
const NO_CONTENT_RESPONSE: &[u8] = b"HTTP/1.1 204 No Content\r\nContent-Length: 0\r\n\r\n";

// Protobuf wire types.
const WIRE_VARINT: u64 = 0;
const WIRE_FIXED_64: u64 = 1;
const WIRE_LENGTH_DELIMITED: u64 = 2;
const WIRE_FIXED_32: u64 = 5;

pub(super) fn serve(mut connection: TcpStream, state: &RivalSinkState) -> Result<()> {
    let mut buffer = Vec::new();
    let mut block = vec![0; READ_BYTES];
    let mut decoder = snap::raw::Decoder::new();

    loop {
        while let Some((body, request_length)) = first_request(&buffer)? {
            let points = decoder.decompress_vec(body)?;
            record_samples(&points, state)?;
            buffer.drain(..request_length);
            connection.write_all(NO_CONTENT_RESPONSE)?;
        }

        match connection.read(&mut block)? {
            0 => return Ok(()),
            read => buffer.extend_from_slice(&block[..read]),
        }
    }
}

/// The body of the first request in `bytes`, and the length of the request. `None` while it is incomplete.
fn first_request(bytes: &[u8]) -> Result<Option<(&[u8], usize)>> {
    let Some(head_end) = memmem::find(bytes, b"\r\n\r\n") else {
        return Ok(None);
    };
    let head = std::str::from_utf8(&bytes[..head_end]).context("a head is no text")?;
    let mut fields = head.lines().filter_map(|line| line.split_once(':'));
    let length = fields.find(|(name, _)| name.eq_ignore_ascii_case("content-length"));
    let (_, length) = length.context("a request without Content-Length")?;

    let body_start = head_end + 4;
    let end = body_start + length.trim().parse::<usize>()?;
    Ok(bytes.get(body_start..end).map(|body| (body, end)))
}

/// Records the points of a `WriteRequest`, which has this form:
/// `WriteRequest { 1: TimeSeries { 1: Label { 1: name, 2: value }, 2: Sample { 2: milliseconds } } }`
fn record_samples(write_request: &[u8], state: &RivalSinkState) -> Result<()> {
    let mut arrivals = state.arrivals();
    let now = Instant::now();

    for field in ProtobufFieldIter(write_request) {
        let (1, ProtobufFieldValue::Bytes(series)) = field? else {
            continue;
        };
        let mut name: &[u8] = b"";
        for field in ProtobufFieldIter(series) {
            match field? {
                (1, ProtobufFieldValue::Bytes(label)) => {
                    name = metric_name_from_label(label)?.unwrap_or(name)
                }
                (2, ProtobufFieldValue::Bytes(sample)) => {
                    arrivals.record_line(line_number_of_sample(name, sample_timestamp_seconds(sample)?), now);
                }
                _ => {}
            }
        }
    }
    Ok(())
}

/// The value of a label, if the label holds the name of the series.
fn metric_name_from_label(label: &[u8]) -> Result<Option<&[u8]>> {
    let mut is_name = false;
    for field in ProtobufFieldIter(label) {
        match field? {
            (1, ProtobufFieldValue::Bytes(name)) => is_name = name == b"__name__",
            (2, ProtobufFieldValue::Bytes(value)) if is_name => return Ok(Some(value)),
            _ => {}
        }
    }
    Ok(None)
}

fn sample_timestamp_seconds(sample: &[u8]) -> Result<usize> {
    for field in ProtobufFieldIter(sample) {
        if let (2, ProtobufFieldValue::Number(milliseconds)) = field? {
            return Ok(usize::try_from(milliseconds / 1000)?);
        }
    }
    bail!("a sample without a timestamp")
}

/// Iterates over the fields of a protobuf message.
struct ProtobufFieldIter<'a>(&'a [u8]);

enum ProtobufFieldValue<'a> {
    Number(u64),
    Bytes(&'a [u8]),
    /// A value of a fixed length, which is skipped.
    Other,
}

impl<'a> Iterator for ProtobufFieldIter<'a> {
    /// The number of a field and its value.
    type Item = Result<(u64, ProtobufFieldValue<'a>)>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.0.is_empty() {
            return None;
        }
        Some(self.read_field().context("a protobuf message is cut"))
    }
}

impl<'a> ProtobufFieldIter<'a> {
    fn read_field(&mut self) -> Option<(u64, ProtobufFieldValue<'a>)> {
        let tag = self.read_varint()?;
        let value = match tag & 7 {
            WIRE_VARINT => ProtobufFieldValue::Number(self.read_varint()?),
            WIRE_FIXED_64 => self.read_bytes(8).map(|_| ProtobufFieldValue::Other)?,
            WIRE_FIXED_32 => self.read_bytes(4).map(|_| ProtobufFieldValue::Other)?,
            WIRE_LENGTH_DELIMITED => {
                let length = usize::try_from(self.read_varint()?).ok()?;
                ProtobufFieldValue::Bytes(self.read_bytes(length)?)
            }
            _ => return None,
        };
        Some((tag >> 3, value))
    }

    fn read_bytes(&mut self, length: usize) -> Option<&'a [u8]> {
        let (bytes, rest) = self.0.split_at_checked(length)?;
        self.0 = rest;
        Some(bytes)
    }

    /// Reads a varint: seven bits in each byte, the lowest first.
    fn read_varint(&mut self) -> Option<u64> {
        let mut number = 0;
        for shift in (0..64).step_by(7) {
            let byte = self.read_bytes(1)?[0];
            number |= u64::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Some(number);
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::super::super::arrivals::ArrivalTracker;
    use super::*;

    fn field(number: u8, bytes: &[u8]) -> Vec<u8> {
        [&[number << 3 | 2, u8::try_from(bytes.len()).unwrap()], bytes].concat()
    }

    fn varint(mut number: u64) -> Vec<u8> {
        let mut bytes = Vec::new();
        while number >= 0x80 {
            bytes.push(number.to_le_bytes()[0] | 0x80);
            number >>= 7;
        }
        bytes.push(number.to_le_bytes()[0]);
        bytes
    }

    /// One series with one label besides its name, and one sample.
    fn write_request(name: &str, milliseconds: u64) -> Vec<u8> {
        let label = |name: &str, value: &str| {
            field(1, &[field(1, name.as_bytes()), field(2, value.as_bytes())].concat())
        };
        let value = [&[1 << 3 | 1], &1.5_f64.to_le_bytes()[..]].concat();
        let sample = [value, vec![2 << 3], varint(milliseconds)].concat();
        field(1, &[label("dc", "eu"), label("__name__", name), field(2, &sample)].concat())
    }

    #[test]
    fn names_and_timestamps_are_read() {
        let state = RivalSinkState::default();
        *state.arrivals() = ArrivalTracker::new(100_000);
        let requests = [
            write_request("bench.c000007", 1_700_000_000_000),
            write_request("bench.c000007", 1_700_000_003_000),
        ];

        record_samples(&requests.concat(), &state).unwrap();

        let arrivals = state.arrivals();
        assert_eq!((arrivals.lines, arrivals.foreign), (2, 0));
    }

    #[test]
    fn a_truncated_request_is_an_error() {
        let request = write_request("bench.c000007", 1_700_000_000_000);
        for cut in 1..request.len() {
            record_samples(&request[..cut], &RivalSinkState::default()).unwrap_err();
        }
    }

    #[test]
    fn a_request_is_read_once_it_is_complete() {
        let request = b"POST /api/v1/write HTTP/1.1\r\nContent-Length: 3\r\nHost: here\r\n\r\nabc";
        for cut in 0..request.len() {
            assert!(first_request(&request[..cut]).unwrap().is_none(), "cut at {cut}");
        }
        assert_eq!(first_request(request).unwrap(), Some((&b"abc"[..], request.len())));
    }
}
