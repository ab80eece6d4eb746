//! Incremental frame parser, without I/O or clock access. A frame may arrive in any number of chunks. The decoder
//! remembers its position, so it never scans a byte twice. Frames borrow from the caller's buffer.
//!
//! This decoder is stricter than the header parser of the STOMP client in `forwarder`. It rejects malformed or
//! oversized headers, because the producer can be fixed. The client skips them, because a broker would only redeliver
//! the same message.

use std::sync::Arc;

use forwarder::series_code::SeriesError;
use forwarder::stomp::code::{FrameCode, Restored, is_coded};
use forwarder::stomp::{NoNul, Version, body_end, read_length, without_cr};
use parking_lot::Mutex;

use super::SessionLimits;
use super::frame::{Command, Frame, HeaderSpan, quoted};

/// The first byte that every TLS client sends: the handshake record type. The second byte may not have arrived yet.
const TLS_HANDSHAKE: &[u8] = b"\x16";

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

#[derive(Debug)]
struct CodedFrames {
    code: SharedCode,
    /// The last frame, if it was dictionary-encoded.
    last: Option<Restored>,
    /// Whether the next call returns `last` again. Decoding is stateful, so a frame cannot be decoded twice.
    is_put_back: bool,
}

/// Parser state for the first frame in the input. Offsets are relative to the start of that frame.
#[derive(Debug, Default)]
struct Progress {
    command: Option<Command>,
    content_length: Option<usize>,
    is_in_body: bool,
    /// The start of the current line or of the body. There is no terminator between here and `searched`.
    start: usize,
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
    /// Passing a `code` also enables dictionary-encoded frames.
    pub(super) fn open(&mut self, code: Option<SharedCode>) {
        self.is_open = true;
        self.coded = code.map(|code| Box::new(CodedFrames { code, last: None, is_put_back: false }));
    }

    /// Records that the caller did not consume the last frame, so the next input starts with it again.
    pub(super) fn put_back(&mut self) {
        self.coded.iter_mut().for_each(|coded| coded.is_put_back = true);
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
        let mut skipped = 0;
        if !self.is_mid_frame() {
            skipped = eols(input);
            self.headers.clear();
        }
        let bytes = &input[skipped..];
        if let Some(coded) = &mut self.coded {
            let again = coded.last.take().filter(|_| coded.is_put_back);
            coded.is_put_back = false;
            if is_coded(bytes) {
                let restored = if again.is_some() { again } else { coded.code.lock().take(bytes)? };
                return self.decode_restored(version, restored, skipped);
            }
        }
        // A CR alone may be half of an EOL.
        if bytes.is_empty() || (!self.is_mid_frame() && bytes == b"\r") {
            return Ok(Decoded::Partial(skipped));
        }
        let Some(command) = self.read_head(version, bytes)? else { return Ok(Decoded::Partial(skipped)) };
        let Some(body) = self.read_body(bytes)? else { return Ok(Decoded::Partial(skipped)) };
        let used = skipped + self.progress.start + body.len() + 1;
        self.progress = Progress::default();
        let version = escapes(command, version);
        Ok(Decoded::Frame(Frame { command, bytes, headers: &self.headers, body, version }, used))
    }

    /// Parses the plain frame restored from a dictionary-encoded one. `restored` is `None` if the encoded frame is
    /// still incomplete.
    fn decode_restored(
        &mut self,
        version: Version,
        restored: Option<Restored>,
        skipped: usize,
    ) -> Result<Decoded<'_>, DecodeError> {
        self.progress = Progress { searched: usize::from(restored.is_none()), ..Progress::default() };
        let Some(restored) = restored else { return Ok(Decoded::Partial(skipped)) };
        let body = self.read_head(version, &restored.frame).and_then(|command| match command {
            Some(_) => self.read_body(&restored.frame),
            None => Ok(None),
        });
        // Reset even after an error, because the offsets refer to the restored frame, not to the caller's input.
        let Progress { command, start, .. } = std::mem::take(&mut self.progress);
        let is_whole = body?.is_some_and(|body| start + body.len() + 1 == restored.frame.len());
        let (true, Some(command), Some(coded)) = (is_whole, command, &mut self.coded) else {
            return Err(SeriesError::Damaged.into());
        };
        let Restored { frame: bytes, code_bytes, .. } = coded.last.insert(restored);
        let (body, version) = (&bytes[start..bytes.len() - 1], escapes(command, version));
        Ok(Decoded::Frame(
            Frame { command, bytes, headers: &self.headers, body, version },
            skipped + *code_bytes,
        ))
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
        if !self.is_mid_frame() && bytes.starts_with(b"SEND\n") {
            self.progress = Progress { command: Some(Command::Send), start: 5, searched: 5, ..self.progress };
        }
        while !self.progress.is_in_body {
            let Some(end) = self.find_line_end(bytes)? else {
                self.progress.searched = bytes.len();
                return Ok(None);
            };
            let start = self.progress.start;
            let text = without_cr(&bytes[start..end]);
            match self.progress.command {
                None => {
                    let command = Command::parse(text).ok_or_else(|| DecodeError::Command(quoted(text)))?;
                    self.progress.command = Some(command);
                }
                Some(_) if text.is_empty() => self.progress.is_in_body = true,
                Some(command) => self.add_header(bytes, start, text.len(), escapes(command, version))?,
            }
            self.progress.start = end + 1;
            self.progress.searched = end + 1;
        }
        Ok(self.progress.command)
    }

    /// Finds the LF that terminates the current line.
    fn find_line_end(&self, bytes: &[u8]) -> Result<Option<usize>, DecodeError> {
        let Progress { command, searched, .. } = self.progress;
        let found = memchr::memchr2(b'\n', 0, &bytes[searched..]).map(|at| searched + at);
        let seen = found.unwrap_or(bytes.len());
        if command.is_none() {
            // Fail early, or a client using another protocol would wait forever for a response.
            let word = without_cr(&bytes[..seen]);
            if word.len() > Command::BYTES_MAX + 1 || word.iter().any(|octet| !octet.is_ascii_uppercase()) {
                let is_tls = word.starts_with(TLS_HANDSHAKE);
                return Err(if is_tls { DecodeError::Tls } else { DecodeError::Command(quoted(word)) });
            }
        }
        if seen > self.header_bytes_max {
            return Err(DecodeError::HeaderBytes(self.header_bytes_max));
        }
        match found {
            Some(at) if bytes[at] == 0 => Err(DecodeError::NulInHeaders),
            found => Ok(found),
        }
    }

    fn add_header(
        &mut self,
        bytes: &[u8],
        start: usize,
        length: usize,
        version: Version,
    ) -> Result<(), DecodeError> {
        let text = &bytes[start..start + length];
        if self.headers.len() == self.header_count_max {
            return Err(DecodeError::HeaderCount(self.header_count_max));
        }
        let colon = memchr::memchr(b':', text).ok_or_else(|| DecodeError::HeaderLine(quoted(text)))?;
        if !version.defines_escapes(text) {
            return Err(DecodeError::Escape(quoted(text), version));
        }
        let mut span =
            HeaderSpan { name: (start, start + colon), value: (start + colon + 1, start + length) };
        if version == Version::V1_0 {
            // The oldest clients pad their headers with spaces, which STOMP 1.0 does not forbid.
            span = HeaderSpan { name: trimmed(bytes, span.name), value: trimmed(bytes, span.value) };
        }
        if span.name.0 == span.name.1 {
            return Err(DecodeError::HeaderLine(quoted(text)));
        }
        if self.progress.content_length.is_none() && &bytes[span.name.0..span.name.1] == b"content-length" {
            let value = &bytes[span.value.0..span.value.1];
            let length = read_length(value).ok_or_else(|| DecodeError::ContentLength(quoted(value)))?;
            self.check_body_bytes(length)?;
            self.progress.content_length = Some(length);
        }
        self.headers.push(span);
        Ok(())
    }

    /// Returns the body of the current frame once it is complete.
    fn read_body<'a>(&mut self, bytes: &'a [u8]) -> Result<Option<&'a [u8]>, DecodeError> {
        let Progress { start, searched, content_length, .. } = self.progress;
        self.progress.searched = bytes.len();
        let body = &bytes[start..];
        let end = body_end(body, content_length, searched - start)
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

/// Returns the version whose escaping rules apply to the headers. CONNECT is not escaped (STOMP 1.2, "Value Encoding").
fn escapes(command: Command, version: Version) -> Version {
    if command.opens() { Version::V1_0 } else { version }
}

/// Returns the length of the leading EOLs in `input`, which are frame trailers or heartbeats. A CR is counted only once
/// its LF has arrived.
fn eols(input: &[u8]) -> usize {
    let mut at = 0;
    loop {
        at += match &input[at..] {
            [b'\n', ..] => 1,
            [b'\r', b'\n', ..] => 2,
            _ => return at,
        };
    }
}

fn trimmed(bytes: &[u8], (start, end): (usize, usize)) -> (usize, usize) {
    let text = &bytes[start..end];
    let start = start + (text.len() - text.trim_ascii_start().len());
    (start, start + text.trim_ascii().len())
}

#[cfg(test)]
mod tests;
