//! Splits a byte stream into raw frames, without I/O or a clock.
//!
//! It buffers at most one head and one body, within the size limits. An oversized body is truncated, so that the
//! message can be set aside and acknowledged. Treating it as an error would make the broker redeliver it forever.

use bytes::{Buf, Bytes, BytesMut};
use memchr::memchr;

use super::compression::{DecompressedStompFrame, DictionaryFrameCodec, is_encoded_frame};
use super::head::{self, MissingNulError, find_body_end};
use crate::series_codec::SeriesDecodeError;

/// No command is longer than this (`UNSUBSCRIBE`). A longer first line is not STOMP.
const MAX_COMMAND_BYTES: usize = 16;

/// The size limits of one frame.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FrameLimits {
    /// A longer head is shortened; see [`head::strip_unused_headers`].
    pub(crate) max_head_bytes: usize,
    /// A longer body is truncated.
    pub(crate) max_body_bytes: usize,
}

/// One frame as it was received.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct UnparsedStompFrame {
    /// The command line, the headers and the blank line.
    pub(crate) head: Bytes,
    /// The body without the NUL.
    pub(crate) body: Bytes,
    /// Bytes of the body that were skipped because of the limit.
    pub(crate) truncated_bytes: usize,
}

/// The bytes are not STOMP. The stream cannot be used any more.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum FrameParseError {
    #[error("`{0}` is not a STOMP command")]
    UnknownCommand(String),
    #[error("the frame headers exceed {0} bytes")]
    HeadTooLong(usize),
    #[error("content-length `{0}` is not a number")]
    InvalidContentLength(String),
    #[error("a frame with content-length {0} does not end in NUL")]
    MissingNul(usize),
    #[error("the header {0} is missing")]
    HeaderMissing(&'static str),
    #[error("the upstream chose version `{0}`")]
    UnsupportedVersion(String),
    #[error(transparent)]
    InvalidEncodedFrame(#[from] SeriesDecodeError),
}

/// A frame whose head has been parsed, and whose body is still arriving.
#[derive(Debug)]
struct PartialFrame {
    frame: UnparsedStompFrame,
    content_length: Option<usize>,
}

/// Buffers received bytes until they form a complete frame.
#[derive(Debug)]
pub(crate) struct StompFrameReadBuffer {
    buffer: BytesMut,
    /// Bytes of the buffer that were already searched for the end of the head or the body.
    searched_bytes: usize,
    partial_frame: Option<PartialFrame>,
    limits: FrameLimits,
}

impl StompFrameReadBuffer {
    pub(crate) fn new(limits: FrameLimits) -> Self {
        Self {
            buffer: BytesMut::new(),
            searched_bytes: 0,
            partial_frame: None,
            limits,
        }
    }

    /// The buffer to which the next bytes of the stream are appended.
    pub(crate) fn buffer_mut(&mut self) -> &mut BytesMut {
        &mut self.buffer
    }

    /// Returns the next whole frame, if there is one. Call this until it returns
    /// `None`, and then append more bytes.
    pub(crate) fn next_frame(&mut self) -> Result<Option<UnparsedStompFrame>, FrameParseError> {
        if self.partial_frame.is_none() {
            self.partial_frame = self.take_head()?;
        }
        let Some(PartialFrame { frame, content_length }) = &mut self.partial_frame else {
            return Ok(None);
        };

        let consumed_bytes = frame.body.len() + frame.truncated_bytes;
        let remaining_bytes = content_length.map(|length| length - consumed_bytes);
        let nul_position = find_body_end(&self.buffer, remaining_bytes, self.searched_bytes)
            .map_err(|MissingNulError| FrameParseError::MissingNul(content_length.unwrap_or_default()))?;
        let is_complete = nul_position.is_some();

        // A body stays in the buffer until it is complete or exceeds the limit.
        let max_body_bytes = self.limits.max_body_bytes;
        if !is_complete && consumed_bytes + self.buffer.len() <= max_body_bytes {
            self.searched_bytes = self.buffer.len();
            return Ok(None);
        }

        // Keep the start of the body, and only count the bytes beyond the limit.
        let mut chunk = self
            .buffer
            .split_to(nul_position.unwrap_or(self.buffer.len()))
            .freeze();
        if consumed_bytes == 0 {
            frame.body = chunk.split_to(chunk.len().min(max_body_bytes));
        }
        frame.truncated_bytes += chunk.len();
        self.searched_bytes = 0;
        if !is_complete {
            return Ok(None);
        }

        // Skip the NUL.
        self.buffer.advance(1);
        Ok(self.partial_frame.take().map(|partial| partial.frame))
    }

    /// Like [`Self::next_frame`], for a connection that may carry encoded frames.
    pub(crate) fn next_frame_with_codec(
        &mut self,
        frame_codec: &mut DictionaryFrameCodec,
    ) -> Result<Option<UnparsedStompFrame>, FrameParseError> {
        let is_mid_frame = self.partial_frame.is_some() || self.searched_bytes > 0;
        if is_mid_frame {
            return self.next_frame();
        }

        self.skip_line_ends();
        if !is_encoded_frame(&self.buffer) {
            return self.next_frame();
        }

        let Some(DecompressedStompFrame { frame, head_bytes, encoded_bytes }) =
            frame_codec.decode_frame(&self.buffer)?
        else {
            return Ok(None);
        };
        self.buffer.advance(encoded_bytes);

        let frame = Bytes::from(frame);
        let nul_position = frame.len() - 1;
        let head = frame.slice(..head_bytes);
        let body = frame.slice(head_bytes..nul_position);
        Ok(Some(UnparsedStompFrame { head, body, truncated_bytes: 0 }))
    }

    /// Removes a complete head from the buffer.
    fn take_head(&mut self) -> Result<Option<PartialFrame>, FrameParseError> {
        if self.searched_bytes == 0 {
            self.skip_line_ends();
        }
        self.check_command()?;

        let mut end = self.find_head_end();
        if end.unwrap_or(self.buffer.len()) > self.limits.max_head_bytes {
            end = self.strip_unused_headers(end);
            if end.unwrap_or(self.buffer.len()) > self.limits.max_head_bytes {
                return Err(FrameParseError::HeadTooLong(self.limits.max_head_bytes));
            }
        }
        let Some(end) = end else { return Ok(None) };

        self.searched_bytes = 0;
        let head = self.buffer.split_to(end).freeze();
        let content_length =
            head::find_content_length(&head).map_err(FrameParseError::InvalidContentLength)?;
        let frame = UnparsedStompFrame { head, body: Bytes::new(), truncated_bytes: 0 };
        Ok(Some(PartialFrame { frame, content_length }))
    }

    /// Strips unused headers from the head, which ends at `end` or is incomplete if that is `None`. Returns the new
    /// end.
    fn strip_unused_headers(&mut self, end: Option<usize>) -> Option<usize> {
        let rest = self.buffer.split_off(end.unwrap_or(self.buffer.len()));
        self.buffer = head::strip_unused_headers(&self.buffer);
        self.searched_bytes = 0;

        let new_end = if end.is_some() { Some(self.buffer.len()) } else { None };
        self.buffer.unsplit(rest);
        new_end
    }

    /// Skips newlines between frames. They are heartbeats, or the LF that brokers send after each NUL.
    fn skip_line_ends(&mut self) {
        let count = self
            .buffer
            .iter()
            .take_while(|byte| matches!(byte, b'\n' | b'\r'))
            .count();
        self.buffer.advance(count);
    }

    /// Validates the first line, to detect a TLS, AMQP or HTTP peer without waiting for the handshake timeout.
    fn check_command(&self) -> Result<(), FrameParseError> {
        let prefix = &self.buffer[..self.buffer.len().min(MAX_COMMAND_BYTES)];
        let is_alphabetic = head::parse_command(prefix).iter().all(u8::is_ascii_alphabetic);
        let is_too_long = prefix.len() == MAX_COMMAND_BYTES && !prefix.contains(&b'\n');

        if !is_alphabetic || is_too_long {
            return Err(FrameParseError::UnknownCommand(prefix.escape_ascii().to_string()));
        }
        Ok(())
    }

    /// The length of the head with its blank line. `None` if the head is incomplete.
    fn find_head_end(&mut self) -> Option<usize> {
        while let Some(offset) = memchr(b'\n', &self.buffer[self.searched_bytes..]) {
            let line_end = self.searched_bytes + offset;
            match &self.buffer[line_end + 1..] {
                [b'\n', ..] => return Some(line_end + 2),
                [b'\r', b'\n', ..] => return Some(line_end + 3),
                [] | [b'\r'] => {
                    // A blank line may yet follow, so the next search starts at this newline.
                    self.searched_bytes = line_end;
                    return None;
                }
                _ => self.searched_bytes = line_end + 1,
            }
        }

        self.searched_bytes = self.buffer.len();
        None
    }
}

#[cfg(test)]
mod tests;
