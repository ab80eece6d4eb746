//! Incremental frame parser, without I/O or clock access. A frame may arrive in any number of chunks. The decoder
//! remembers its position, so it never scans a byte twice. Frames borrow from the caller's buffer.
//!
//! This decoder is stricter than the header parser of the STOMP client in `forwarder`. It rejects malformed or
//! oversized headers, because the producer can be fixed. The client skips them, because a broker would only redeliver
//! the same message.

use std::ops::Range;
use std::sync::Arc;

use forwarder::series_codec::SeriesDecodeError;
use forwarder::stomp::compression::{DecompressedStompFrame, DictionaryFrameCodec, is_encoded_frame};
use forwarder::stomp::{
    MissingNulError, StompVersion, find_body_end, parse_content_length, strip_trailing_cr,
};
use parking_lot::Mutex;

use super::StompSessionLimits;
use super::frame::{ClientFrame, FrameHeaderSpan, StompClientCommand, redacted_excerpt};

/// The first byte that every TLS client sends: the handshake record type. The second byte may not have arrived yet.
const TLS_HANDSHAKE_PREFIX: &[u8] = b"\x16";

/// The first line of a SEND frame, as nearly all clients write it.
const SEND_COMMAND_LINE: &[u8] = b"SEND\n";

/// Maximum body size before the session is open. The body is ignored, but old clients may send a short one.
const MAX_BODY_BYTES_BEFORE_OPEN: usize = 1024;

/// Parses the byte stream of one session into frames.
#[derive(Debug)]
pub(crate) struct ClientFrameDecoder {
    max_header_bytes: usize,
    max_header_count: usize,
    max_body_bytes: usize,
    is_session_open: bool,
    progress: FrameParseState,
    /// The headers of the frame that `progress` describes.
    headers: Vec<FrameHeaderSpan>,
    /// `None` unless the client may send dictionary-encoded frames. Boxed, because most clients are not nodes.
    dictionary: Option<Box<DictionaryDecodeState>>,
}

/// The dictionary encoding state of a session, shared by its reader and writer.
pub(super) type SharedFrameCodec = Arc<Mutex<DictionaryFrameCodec>>;

/// The state for decoding dictionary-encoded frames.
#[derive(Debug)]
struct DictionaryDecodeState {
    codec: SharedFrameCodec,
    /// The last frame, if it was dictionary-encoded.
    last_frame: Option<DecompressedStompFrame>,
    /// Whether the next call returns that frame again. Decoding is stateful, so a frame cannot be decoded twice.
    is_put_back: bool,
}

impl DictionaryDecodeState {
    /// Forgets the last frame, and returns it if the caller has put it back.
    fn take_put_back_frame(&mut self) -> Option<DecompressedStompFrame> {
        let last_frame = self.last_frame.take();
        if !self.is_put_back {
            return None;
        }

        self.is_put_back = false;
        last_frame
    }
}

/// Parser state for the first frame in the input. Offsets are relative to the start of that frame.
#[derive(Debug, Default)]
struct FrameParseState {
    command: Option<StompClientCommand>,
    content_length: Option<usize>,
    is_in_body: bool,
    /// The start of the current line or of the body.
    start: usize,
    /// The offset up to which the current line or the body is known to contain no terminator.
    scanned_to: usize,
}

/// The result of a successful [`ClientFrameDecoder::decode`].
#[derive(Debug)]
pub(crate) enum ClientFrameDecodeOutcome<'a> {
    /// A frame and the number of bytes consumed, including any preceding EOLs.
    Frame(ClientFrame<'a>, usize),
    /// No complete frame yet. The caller discards this many bytes, which are EOLs between frames.
    Incomplete(usize),
}

/// A framing error. The rest of the stream cannot be parsed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum FramingError {
    #[error(
        "{0:?} is not a STOMP command; this port expects STOMP 1.0, 1.1 or 1.2: send CONNECT, or use the port for \
         your protocol"
    )]
    UnknownCommand(String),
    #[error(
        "received a TLS handshake on a plaintext STOMP port: disable TLS, or use the listen.stomp+tls port"
    )]
    UnexpectedTls,
    #[error("the header line {0:?} is missing a name or colon: use name:value")]
    MalformedHeader(String),
    #[error("unexpected NUL in the headers: end them with an empty line before the body and its NUL")]
    NulInHeaders,
    #[error("the headers exceed {0} bytes: send fewer or shorter ones")]
    HeadersTooLarge(usize),
    #[error("the frame has more than {0} headers: send fewer")]
    TooManyHeaders(usize),
    #[error(
        "the header line {0:?} contains an invalid STOMP {1} escape sequence: escape a backslash as \\\\"
    )]
    InvalidEscape(String, StompVersion),
    #[error("content-length {0:?} is invalid: send the body length in bytes, or omit the header")]
    InvalidContentLength(String),
    #[error("the body is longer than {0} bytes: split it into several messages")]
    BodyTooLarge(usize),
    #[error(
        "received a body of more than {MAX_BODY_BYTES_BEFORE_OPEN} bytes before the session is open: the first \
         frame must be CONNECT, which has no body; send metrics after CONNECTED"
    )]
    BodyBeforeOpen,
    #[error("missing NUL after the {0} bytes declared in content-length: count bytes, not characters")]
    MissingNul(usize),
    #[error("cannot decode a dictionary-encoded frame: {0}")]
    DictionaryEncoding(#[from] SeriesDecodeError),
}

impl ClientFrameDecoder {
    pub(crate) fn new(limits: &StompSessionLimits) -> Self {
        Self {
            max_header_bytes: limits.max_header_bytes,
            max_header_count: limits.max_header_count,
            max_body_bytes: limits.max_body_bytes,
            is_session_open: false,
            progress: FrameParseState::default(),
            headers: Vec::new(),
            dictionary: None,
        }
    }

    /// Allows full-size bodies once the client is admitted. Unauthenticated clients must not be able to consume memory.
    /// Passing a `codec` also enables dictionary-encoded frames.
    pub(crate) fn on_session_open(&mut self, codec: Option<SharedFrameCodec>) {
        self.is_session_open = true;
        self.dictionary = codec
            .map(|codec| Box::new(DictionaryDecodeState { codec, last_frame: None, is_put_back: false }));
    }

    /// Records that the caller did not consume the last frame, so the next input starts with it again.
    pub(super) fn put_back_frame(&mut self) {
        if let Some(dictionary) = &mut self.dictionary {
            dictionary.is_put_back = true;
        }
    }

    /// Whether a frame has been partially received.
    pub(super) fn is_mid_frame(&self) -> bool {
        self.progress.scanned_to > 0
    }

    /// Decodes the next frame. `input` starts at the first byte that the previous call did not consume.
    pub(crate) fn decode<'a>(
        &'a mut self,
        version: StompVersion,
        input: &'a [u8],
    ) -> Result<ClientFrameDecodeOutcome<'a>, FramingError> {
        let mut eol_bytes = 0;
        if !self.is_mid_frame() {
            eol_bytes = leading_eol_bytes(input);
            self.headers.clear();
        }
        let bytes = &input[eol_bytes..];

        if let Some(dictionary) = &mut self.dictionary {
            let put_back_frame = dictionary.take_put_back_frame();
            if is_encoded_frame(bytes) {
                let restored_frame = match put_back_frame {
                    Some(frame) => Some(frame),
                    None => dictionary.codec.lock().decode_frame(bytes)?,
                };
                return self.parse_restored_frame(version, restored_frame, eol_bytes);
            }
        }

        // A CR alone may be half of an EOL.
        if bytes.is_empty() || (!self.is_mid_frame() && bytes == b"\r") {
            return Ok(ClientFrameDecodeOutcome::Incomplete(eol_bytes));
        }
        let Some(command) = self.parse_head(version, bytes)? else {
            return Ok(ClientFrameDecodeOutcome::Incomplete(eol_bytes));
        };
        let Some(body) = self.parse_body(bytes)? else {
            return Ok(ClientFrameDecodeOutcome::Incomplete(eol_bytes));
        };

        // The last byte is the NUL after the body.
        let consumed_bytes = eol_bytes + self.progress.start + body.len() + 1;
        self.progress = FrameParseState::default();

        let version = escaping_version(command, version);
        let frame = ClientFrame { command, bytes, headers: &self.headers, body, version };
        Ok(ClientFrameDecodeOutcome::Frame(frame, consumed_bytes))
    }

    /// Parses the plain frame restored from a dictionary-encoded one. `restored_frame` is `None` if the encoded frame
    /// is still incomplete.
    fn parse_restored_frame(
        &mut self,
        version: StompVersion,
        restored_frame: Option<DecompressedStompFrame>,
        eol_bytes: usize,
    ) -> Result<ClientFrameDecodeOutcome<'_>, FramingError> {
        self.progress = FrameParseState::default();
        let Some(restored_frame) = restored_frame else {
            // Any nonzero offset marks the frame as partially received.
            self.progress.scanned_to = 1;
            return Ok(ClientFrameDecodeOutcome::Incomplete(eol_bytes));
        };

        let body = match self.parse_head(version, &restored_frame.frame) {
            Ok(Some(_)) => self.parse_body(&restored_frame.frame),
            Ok(None) => Ok(None),
            Err(error) => Err(error),
        };
        // Reset even after an error, because the offsets refer to the restored frame, not to the caller's input.
        let FrameParseState { command, start: body_start, .. } = std::mem::take(&mut self.progress);

        let is_exactly_one_frame =
            body?.is_some_and(|body| body_start + body.len() + 1 == restored_frame.frame.len());
        if !is_exactly_one_frame {
            return Err(SeriesDecodeError::Corrupt.into());
        }
        let (Some(command), Some(dictionary)) = (command, &mut self.dictionary) else {
            return Err(SeriesDecodeError::Corrupt.into());
        };

        // The decoder keeps the restored bytes, because the returned frame borrows from them.
        let DecompressedStompFrame { frame: bytes, encoded_bytes, .. } =
            dictionary.last_frame.insert(restored_frame);
        let body = &bytes[body_start..bytes.len() - 1];
        let version = escaping_version(command, version);
        let frame = ClientFrame { command, bytes, headers: &self.headers, body, version };
        Ok(ClientFrameDecodeOutcome::Frame(frame, eol_bytes + *encoded_bytes))
    }

    /// Returns the command and the headers parsed so far of an incomplete or invalid frame. `input` must be the same as
    /// in the previous call.
    pub(crate) fn partial_head<'a>(
        &'a self,
        version: StompVersion,
        input: &'a [u8],
    ) -> Option<ClientFrame<'a>> {
        let command = self.progress.command?;
        let bytes = &input[leading_eol_bytes(input)..];
        let version = escaping_version(command, version);
        Some(ClientFrame { command, bytes, headers: &self.headers, body: &[], version })
    }

    /// Continues parsing the head of the current frame. Returns the command once the head is complete.
    fn parse_head(
        &mut self,
        version: StompVersion,
        bytes: &[u8],
    ) -> Result<Option<StompClientCommand>, FramingError> {
        // Fast path: nearly every frame is a SEND, whose command line needs no scanning or validation.
        if !self.is_mid_frame() && bytes.starts_with(SEND_COMMAND_LINE) {
            self.progress.command = Some(StompClientCommand::Send);
            self.progress.start = SEND_COMMAND_LINE.len();
            self.progress.scanned_to = SEND_COMMAND_LINE.len();
        }

        while !self.progress.is_in_body {
            let Some(end) = self.find_line_end(bytes)? else {
                self.progress.scanned_to = bytes.len();
                return Ok(None);
            };

            let start = self.progress.start;
            let line = strip_trailing_cr(&bytes[start..end]);
            match self.progress.command {
                None => {
                    let command = StompClientCommand::parse(line)
                        .ok_or_else(|| FramingError::UnknownCommand(redacted_excerpt(line)))?;
                    self.progress.command = Some(command);
                }
                Some(_) if line.is_empty() => self.progress.is_in_body = true,
                Some(command) => {
                    self.parse_header_line(bytes, start, line.len(), escaping_version(command, version))?
                }
            }

            self.progress.start = end + 1;
            self.progress.scanned_to = end + 1;
        }

        Ok(self.progress.command)
    }

    /// Finds the LF that terminates the current line.
    fn find_line_end(&self, bytes: &[u8]) -> Result<Option<usize>, FramingError> {
        let search_start = self.progress.scanned_to;
        let terminator =
            memchr::memchr2(b'\n', 0, &bytes[search_start..]).map(|offset| search_start + offset);
        let head_bytes = terminator.unwrap_or(bytes.len());

        if self.progress.command.is_none() {
            // Fail early, or a client using another protocol would wait forever for a response.
            check_command_prefix(strip_trailing_cr(&bytes[..head_bytes]))?;
        }
        if head_bytes > self.max_header_bytes {
            return Err(FramingError::HeadersTooLarge(self.max_header_bytes));
        }

        match terminator {
            Some(index) if bytes[index] == 0 => Err(FramingError::NulInHeaders),
            line_end => Ok(line_end),
        }
    }

    /// Validates and records the header line of `length` bytes at offset `start`.
    fn parse_header_line(
        &mut self,
        bytes: &[u8],
        start: usize,
        length: usize,
        version: StompVersion,
    ) -> Result<(), FramingError> {
        let line = &bytes[start..start + length];
        if self.headers.len() == self.max_header_count {
            return Err(FramingError::TooManyHeaders(self.max_header_count));
        }
        let colon = memchr::memchr(b':', line)
            .ok_or_else(|| FramingError::MalformedHeader(redacted_excerpt(line)))?;
        if !version.defines_all_escapes_in(line) {
            return Err(FramingError::InvalidEscape(redacted_excerpt(line), version));
        }

        let mut name = start..start + colon;
        let mut value = start + colon + 1..start + length;
        if version == StompVersion::V1_0 {
            // The oldest clients pad their headers with spaces, which STOMP 1.0 does not forbid.
            name = trim_whitespace_from_range(bytes, name);
            value = trim_whitespace_from_range(bytes, value);
        }
        if name.is_empty() {
            return Err(FramingError::MalformedHeader(redacted_excerpt(line)));
        }

        // If the header is repeated, the first value wins.
        if self.progress.content_length.is_none() && &bytes[name.clone()] == b"content-length" {
            let digits = &bytes[value.clone()];
            let content_length = parse_content_length(digits)
                .ok_or_else(|| FramingError::InvalidContentLength(redacted_excerpt(digits)))?;
            self.check_body_size(content_length)?;
            self.progress.content_length = Some(content_length);
        }

        self.headers.push(FrameHeaderSpan { name, value });
        Ok(())
    }

    /// Returns the body of the current frame once it is complete.
    fn parse_body<'a>(&mut self, bytes: &'a [u8]) -> Result<Option<&'a [u8]>, FramingError> {
        let FrameParseState { start, scanned_to, content_length, .. } = self.progress;
        self.progress.scanned_to = bytes.len();

        let body = &bytes[start..];
        let end = find_body_end(body, content_length, scanned_to - start)
            .map_err(|MissingNulError| FramingError::MissingNul(content_length.unwrap_or_default()))?;

        self.check_body_size(end.unwrap_or(body.len()))?;
        Ok(end.map(|end| &body[..end]))
    }

    fn check_body_size(&self, bytes: usize) -> Result<(), FramingError> {
        if !self.is_session_open && bytes > MAX_BODY_BYTES_BEFORE_OPEN {
            return Err(FramingError::BodyBeforeOpen);
        }
        if bytes > self.max_body_bytes {
            return Err(FramingError::BodyTooLarge(self.max_body_bytes));
        }
        Ok(())
    }
}

/// Checks that `prefix`, the part of a frame's first line that has arrived, looks like a STOMP command.
fn check_command_prefix(prefix: &[u8]) -> Result<(), FramingError> {
    let is_plausible =
        prefix.len() <= StompClientCommand::MAX_BYTES + 1 && prefix.iter().all(u8::is_ascii_uppercase);
    if is_plausible {
        Ok(())
    } else if prefix.starts_with(TLS_HANDSHAKE_PREFIX) {
        Err(FramingError::UnexpectedTls)
    } else {
        Err(FramingError::UnknownCommand(redacted_excerpt(prefix)))
    }
}

/// Returns the version whose escaping rules apply to the headers. CONNECT is not escaped (STOMP 1.2, "Value Encoding").
fn escaping_version(command: StompClientCommand, version: StompVersion) -> StompVersion {
    if command.is_connect() {
        StompVersion::V1_0
    } else {
        version
    }
}

/// Returns the length of the leading EOLs in `input`, which are frame trailers or heartbeats. A CR is counted only once
/// its LF has arrived.
fn leading_eol_bytes(input: &[u8]) -> usize {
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
fn trim_whitespace_from_range(bytes: &[u8], range: Range<usize>) -> Range<usize> {
    let text = &bytes[range.clone()];
    let leading_whitespace = text.len() - text.trim_ascii_start().len();
    let start = range.start + leading_whitespace;
    start..start + text.trim_ascii().len()
}

#[cfg(test)]
mod tests;
