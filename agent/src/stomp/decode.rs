//! Incremental frame parser, without I/O or clock access. A frame may arrive in any number of chunks. The decoder
//! remembers its position, so it never scans a byte twice. Frames borrow from the caller's buffer.
//!
//! This decoder is stricter than the header parser of the STOMP client in `forwarder`. It rejects malformed or
//! oversized headers, because the producer can be fixed. The client skips them, because a broker would only redeliver
//! the same message.

use std::ops::Range;
use std::sync::Arc;

use forwarder::series_code::SeriesError;
use forwarder::stomp::code::{FrameCode, Restored, is_coded};
use forwarder::stomp::{NoNul, Version, body_end, read_length, without_cr};
use parking_lot::Mutex;

use super::SessionLimits;
use super::frame::{Command, Frame, HeaderSpan, quoted};

/// The first byte that every TLS client sends: the handshake record type. The second byte may not have arrived yet.
const TLS_HANDSHAKE: &[u8] = b"\x16";

/// The first line of a SEND frame, as nearly all clients write it.
const SEND_COMMAND_LINE: &[u8] = b"SEND\n";

/// Maximum body size before the session is open. The body is ignored, but old clients may send a short one.
const BODY_BYTES_BEFORE_OPEN: usize = 1024;

/// Parses the byte stream of one session into frames.
#[derive(Debug)]
pub(crate) struct Decoder {
    header_bytes_max: usize,
    header_count_max: usize,
    body_bytes_max: usize,
    is_open: bool,
    progress: Progress,
    /// The headers of the frame that `progress` describes.
    headers: Vec<HeaderSpan>,
    /// `None` unless the client may send dictionary-encoded frames. Boxed, because most clients are not nodes.
    coded: Option<Box<CodedFrames>>,
}

/// The dictionary encoding state of a session, shared by its reader and writer.
pub(super) type SharedCode = Arc<Mutex<FrameCode>>;

/// The state for decoding dictionary-encoded frames.
#[derive(Debug)]
struct CodedFrames {
    code: SharedCode,
    /// The last frame, if it was dictionary-encoded.
    last: Option<Restored>,
    /// Whether the next call returns that frame again. Decoding is stateful, so a frame cannot be decoded twice.
    is_put_back: bool,
}

impl CodedFrames {
    /// Forgets the last frame, and returns it if the caller has put it back.
    fn take_put_back_frame(&mut self) -> Option<Restored> {
        let last_frame = self.last.take();
        if !self.is_put_back {
            return None;
        }

        self.is_put_back = false;
        last_frame
    }
}

/// Parser state for the first frame in the input. Offsets are relative to the start of that frame.
#[derive(Debug, Default)]
struct Progress {
    command: Option<Command>,
    content_length: Option<usize>,
    is_in_body: bool,
    /// The start of the current line or of the body.
    start: usize,
    /// The offset up to which the current line or the body is known to contain no terminator.
    searched: usize,
}

/// The result of a successful [`Decoder::decode`].
#[derive(Debug)]
pub(crate) enum Decoded<'a> {
    /// A frame and the number of bytes consumed, including any preceding EOLs.
    Frame(Frame<'a>, usize),
    /// No complete frame yet. The caller discards this many bytes, which are EOLs between frames.
    Partial(usize),
}

/// A framing error. The rest of the stream cannot be parsed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum DecodeError {
    #[error(
        "{0:?} is not a STOMP command; this port expects STOMP 1.0, 1.1 or 1.2: send CONNECT, or use the port for \
         your protocol"
    )]
    Command(String),
    #[error(
        "received a TLS handshake on a plaintext STOMP port: disable TLS, or use the listen.stomp+tls port"
    )]
    Tls,
    #[error("the header line {0:?} is missing a name or colon: use name:value")]
    HeaderLine(String),
    #[error("unexpected NUL in the headers: end them with an empty line before the body and its NUL")]
    NulInHeaders,
    #[error("the headers exceed {0} bytes: send fewer or shorter ones")]
    HeaderBytes(usize),
    #[error("the frame has more than {0} headers: send fewer")]
    HeaderCount(usize),
    #[error(
        "the header line {0:?} contains an invalid STOMP {1} escape sequence: escape a backslash as \\\\"
    )]
    Escape(String, Version),
    #[error("content-length {0:?} is invalid: send the body length in bytes, or omit the header")]
    ContentLength(String),
    #[error("the body is longer than {0} bytes: split it into several messages")]
    BodyBytes(usize),
    #[error(
        "received a body of more than {BODY_BYTES_BEFORE_OPEN} bytes before the session is open: the first \
         frame must be CONNECT, which has no body; send metrics after CONNECTED"
    )]
    BodyBeforeOpen,
    #[error("missing NUL after the {0} bytes declared in content-length: count bytes, not characters")]
    NoNul(usize),
    #[error("cannot decode a dictionary-encoded frame: {0}")]
    Code(#[from] SeriesError),
}

impl Decoder {
    pub(crate) fn new(limits: &SessionLimits) -> Self {
        Self {
            header_bytes_max: limits.header_bytes,
            header_count_max: limits.header_count,
            body_bytes_max: limits.body_bytes,
            is_open: false,
            progress: Progress::default(),
            headers: Vec::new(),
            coded: None,
        }
    }

    /// Allows full-size bodies once the client is admitted. Unauthenticated clients must not be able to consume memory.
    /// Passing a `codec` also enables dictionary-encoded frames.
    pub(super) fn open(&mut self, codec: Option<SharedCode>) {
        self.is_open = true;
        self.coded = codec.map(|codec| Box::new(CodedFrames { code: codec, last: None, is_put_back: false }));
    }

    /// Records that the caller did not consume the last frame, so the next input starts with it again.
    pub(super) fn put_back(&mut self) {
        if let Some(dictionary) = &mut self.coded {
            dictionary.is_put_back = true;
        }
    }

    /// Whether a frame has been partially received.
    pub(super) fn is_mid_frame(&self) -> bool {
        self.progress.searched > 0
    }

    /// Decodes the next frame. `input` starts at the first byte that the previous call did not consume.
    pub(crate) fn decode<'a>(
        &'a mut self,
        version: Version,
        input: &'a [u8],
    ) -> Result<Decoded<'a>, DecodeError> {
        let mut eol_bytes = 0;
        if !self.is_mid_frame() {
            eol_bytes = eols(input);
            self.headers.clear();
        }
        let bytes = &input[eol_bytes..];

        if let Some(dictionary) = &mut self.coded {
            let put_back_frame = dictionary.take_put_back_frame();
            if is_coded(bytes) {
                let restored_frame = match put_back_frame {
                    Some(frame) => Some(frame),
                    None => dictionary.code.lock().take(bytes)?,
                };
                return self.decode_restored(version, restored_frame, eol_bytes);
            }
        }

        // A CR alone may be half of an EOL.
        if bytes.is_empty() || (!self.is_mid_frame() && bytes == b"\r") {
            return Ok(Decoded::Partial(eol_bytes));
        }
        let Some(command) = self.read_head(version, bytes)? else {
            return Ok(Decoded::Partial(eol_bytes));
        };
        let Some(body) = self.read_body(bytes)? else {
            return Ok(Decoded::Partial(eol_bytes));
        };

        // The last byte is the NUL after the body.
        let consumed_bytes = eol_bytes + self.progress.start + body.len() + 1;
        self.progress = Progress::default();

        let version = escapes(command, version);
        let frame = Frame { command, bytes, headers: &self.headers, body, version };
        Ok(Decoded::Frame(frame, consumed_bytes))
    }

    /// Parses the plain frame restored from a dictionary-encoded one. `restored_frame` is `None` if the encoded frame
    /// is still incomplete.
    fn decode_restored(
        &mut self,
        version: Version,
        restored_frame: Option<Restored>,
        eol_bytes: usize,
    ) -> Result<Decoded<'_>, DecodeError> {
        self.progress = Progress::default();
        let Some(restored_frame) = restored_frame else {
            // Any nonzero offset marks the frame as partially received.
            self.progress.searched = 1;
            return Ok(Decoded::Partial(eol_bytes));
        };

        let body = match self.read_head(version, &restored_frame.frame) {
            Ok(Some(_)) => self.read_body(&restored_frame.frame),
            Ok(None) => Ok(None),
            Err(error) => Err(error),
        };
        // Reset even after an error, because the offsets refer to the restored frame, not to the caller's input.
        let Progress { command, start: body_start, .. } = std::mem::take(&mut self.progress);

        let is_exactly_one_frame =
            body?.is_some_and(|body| body_start + body.len() + 1 == restored_frame.frame.len());
        if !is_exactly_one_frame {
            return Err(SeriesError::Damaged.into());
        }
        let (Some(command), Some(dictionary)) = (command, &mut self.coded) else {
            return Err(SeriesError::Damaged.into());
        };

        // The decoder keeps the restored bytes, because the returned frame borrows from them.
        let Restored { frame: bytes, code_bytes: encoded_bytes, .. } = dictionary.last.insert(restored_frame);
        let body = &bytes[body_start..bytes.len() - 1];
        let version = escapes(command, version);
        let frame = Frame { command, bytes, headers: &self.headers, body, version };
        Ok(Decoded::Frame(frame, eol_bytes + *encoded_bytes))
    }

    /// Returns the command and the headers parsed so far of an incomplete or invalid frame. `input` must be the same as
    /// in the previous call.
    pub(super) fn head<'a>(&'a self, version: Version, input: &'a [u8]) -> Option<Frame<'a>> {
        let command = self.progress.command?;
        let bytes = &input[eols(input)..];
        let version = escapes(command, version);
        Some(Frame { command, bytes, headers: &self.headers, body: &[], version })
    }

    /// Continues parsing the head of the current frame. Returns the command once the head is complete.
    fn read_head(&mut self, version: Version, bytes: &[u8]) -> Result<Option<Command>, DecodeError> {
        // Fast path: nearly every frame is a SEND, whose command line needs no scanning or validation.
        if !self.is_mid_frame() && bytes.starts_with(SEND_COMMAND_LINE) {
            self.progress.command = Some(Command::Send);
            self.progress.start = SEND_COMMAND_LINE.len();
            self.progress.searched = SEND_COMMAND_LINE.len();
        }

        while !self.progress.is_in_body {
            let Some(end) = self.find_line_end(bytes)? else {
                self.progress.searched = bytes.len();
                return Ok(None);
            };

            let start = self.progress.start;
            let line = without_cr(&bytes[start..end]);
            match self.progress.command {
                None => {
                    let command = Command::parse(line).ok_or_else(|| DecodeError::Command(quoted(line)))?;
                    self.progress.command = Some(command);
                }
                Some(_) if line.is_empty() => self.progress.is_in_body = true,
                Some(command) => self.add_header(bytes, start, line.len(), escapes(command, version))?,
            }

            self.progress.start = end + 1;
            self.progress.searched = end + 1;
        }

        Ok(self.progress.command)
    }

    /// Finds the LF that terminates the current line.
    fn find_line_end(&self, bytes: &[u8]) -> Result<Option<usize>, DecodeError> {
        let search_start = self.progress.searched;
        let terminator =
            memchr::memchr2(b'\n', 0, &bytes[search_start..]).map(|offset| search_start + offset);
        let head_bytes = terminator.unwrap_or(bytes.len());

        if self.progress.command.is_none() {
            // Fail early, or a client using another protocol would wait forever for a response.
            check_command_prefix(without_cr(&bytes[..head_bytes]))?;
        }
        if head_bytes > self.header_bytes_max {
            return Err(DecodeError::HeaderBytes(self.header_bytes_max));
        }

        match terminator {
            Some(index) if bytes[index] == 0 => Err(DecodeError::NulInHeaders),
            line_end => Ok(line_end),
        }
    }

    /// Validates and records the header line of `length` bytes at offset `start`.
    fn add_header(
        &mut self,
        bytes: &[u8],
        start: usize,
        length: usize,
        version: Version,
    ) -> Result<(), DecodeError> {
        let line = &bytes[start..start + length];
        if self.headers.len() == self.header_count_max {
            return Err(DecodeError::HeaderCount(self.header_count_max));
        }
        let colon = memchr::memchr(b':', line).ok_or_else(|| DecodeError::HeaderLine(quoted(line)))?;
        if !version.defines_escapes(line) {
            return Err(DecodeError::Escape(quoted(line), version));
        }

        let mut name = start..start + colon;
        let mut value = start + colon + 1..start + length;
        if version == Version::V1_0 {
            // The oldest clients pad their headers with spaces, which STOMP 1.0 does not forbid.
            name = trimmed(bytes, name);
            value = trimmed(bytes, value);
        }
        if name.is_empty() {
            return Err(DecodeError::HeaderLine(quoted(line)));
        }

        // If the header is repeated, the first value wins.
        if self.progress.content_length.is_none() && &bytes[name.clone()] == b"content-length" {
            let digits = &bytes[value.clone()];
            let content_length =
                read_length(digits).ok_or_else(|| DecodeError::ContentLength(quoted(digits)))?;
            self.check_body_bytes(content_length)?;
            self.progress.content_length = Some(content_length);
        }

        self.headers.push(HeaderSpan { name, value });
        Ok(())
    }

    /// Returns the body of the current frame once it is complete.
    fn read_body<'a>(&mut self, bytes: &'a [u8]) -> Result<Option<&'a [u8]>, DecodeError> {
        let Progress { start, searched: scanned_to, content_length, .. } = self.progress;
        self.progress.searched = bytes.len();

        let body = &bytes[start..];
        let end = body_end(body, content_length, scanned_to - start)
            .map_err(|NoNul| DecodeError::NoNul(content_length.unwrap_or_default()))?;

        self.check_body_bytes(end.unwrap_or(body.len()))?;
        Ok(end.map(|end| &body[..end]))
    }

    fn check_body_bytes(&self, bytes: usize) -> Result<(), DecodeError> {
        if !self.is_open && bytes > BODY_BYTES_BEFORE_OPEN {
            return Err(DecodeError::BodyBeforeOpen);
        }
        if bytes > self.body_bytes_max {
            return Err(DecodeError::BodyBytes(self.body_bytes_max));
        }
        Ok(())
    }
}

/// Checks that `prefix`, the part of a frame's first line that has arrived, looks like a STOMP command.
fn check_command_prefix(prefix: &[u8]) -> Result<(), DecodeError> {
    let is_plausible = prefix.len() <= Command::BYTES_MAX + 1 && prefix.iter().all(u8::is_ascii_uppercase);
    if is_plausible {
        Ok(())
    } else if prefix.starts_with(TLS_HANDSHAKE) {
        Err(DecodeError::Tls)
    } else {
        Err(DecodeError::Command(quoted(prefix)))
    }
}

/// Returns the version whose escaping rules apply to the headers. CONNECT is not escaped (STOMP 1.2, "Value Encoding").
fn escapes(command: Command, version: Version) -> Version {
    if command.opens() { Version::V1_0 } else { version }
}

/// Returns the length of the leading EOLs in `input`, which are frame trailers or heartbeats. A CR is counted only once
/// its LF has arrived.
fn eols(input: &[u8]) -> usize {
    let mut length = 0;
    loop {
        match &input[length..] {
            [b'\n', ..] => length += 1,
            [b'\r', b'\n', ..] => length += 2,
            _ => return length,
        }
    }
}

/// Narrows `range` so that it excludes leading and trailing whitespace in `bytes`.
fn trimmed(bytes: &[u8], range: Range<usize>) -> Range<usize> {
    let text = &bytes[range.clone()];
    let leading_whitespace = text.len() - text.trim_ascii_start().len();
    let start = range.start + leading_whitespace;
    start..start + text.trim_ascii().len()
}

#[cfg(test)]
mod tests;
