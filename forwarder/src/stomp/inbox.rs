//! Splits a byte stream into raw frames, without I/O or a clock.
//!
//! It buffers at most one head and one body, within the size limits. An oversized body is truncated, so that the
//! message can be set aside and acknowledged. Treating it as an error would make the broker redeliver it forever.

use bytes::{Buf, Bytes, BytesMut};
use memchr::memchr;

use super::code::{FrameCode, Restored, is_coded};
use super::head::{self, NoNul, body_end};
use crate::series_code::SeriesError;

/// No command is longer than this (`UNSUBSCRIBE`). A longer first line is not STOMP.
const COMMAND_BYTES_MAX: usize = 16;

/// The size limits of one frame.
#[derive(Debug, Clone, Copy)]
pub(super) struct FrameLimits {
    /// A longer head is shortened; see [`head::shortened`].
    pub(super) head_bytes_max: usize,
    /// A longer body is truncated.
    pub(super) body_bytes_max: usize,
}

/// One frame as it was received.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct RawFrame {
    /// The command line, the headers and the blank line.
    pub(super) head: Bytes,
    /// The body without the NUL.
    pub(super) body: Bytes,
    /// Bytes of the body that were skipped because of the limit.
    pub(super) cut_bytes: usize,
}

/// The bytes are not STOMP. The stream cannot be used any more.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum FrameError {
    #[error("`{0}` is not a STOMP command")]
    Command(String),
    #[error("the frame headers exceed {0} bytes")]
    HeadTooLong(usize),
    #[error("content-length `{0}` is not a number")]
    ContentLength(String),
    #[error("a frame with content-length {0} does not end in NUL")]
    NoNul(usize),
    #[error("the header {0} is missing")]
    HeaderMissing(&'static str),
    #[error("the upstream chose version `{0}`")]
    Version(String),
    #[error(transparent)]
    Code(#[from] SeriesError),
}

/// A frame whose head has been parsed, and whose body is still arriving.
#[derive(Debug)]
struct PartialFrame {
    frame: RawFrame,
    content_length: Option<usize>,
}

/// Buffers received bytes until they form a complete frame.
#[derive(Debug)]
pub(super) struct Inbox {
    buffer: BytesMut,
    /// Bytes of the buffer that were already searched for the end of the head or the body.
    searched: usize,
    open: Option<PartialFrame>,
    limits: FrameLimits,
}

impl Inbox {
    pub(super) fn new(limits: FrameLimits) -> Self {
        Self { buffer: BytesMut::new(), searched: 0, open: None, limits }
    }

    /// The buffer to which the next bytes of the stream are appended.
    pub(super) fn buffer(&mut self) -> &mut BytesMut {
        &mut self.buffer
    }

    /// Returns the next whole frame, if there is one. Call this until it returns
    /// `None`, and then append more bytes.
    pub(super) fn next(&mut self) -> Result<Option<RawFrame>, FrameError> {
        if self.open.is_none() {
            self.open = self.head()?;
        }
        let Some(PartialFrame { frame, content_length }) = &mut self.open else { return Ok(None) };

        let consumed_bytes = frame.body.len() + frame.cut_bytes;
        let remaining_bytes = content_length.map(|length| length - consumed_bytes);
        let nul_position = body_end(&self.buffer, remaining_bytes, self.searched)
            .map_err(|NoNul| FrameError::NoNul(content_length.unwrap_or_default()))?;
        let is_complete = nul_position.is_some();

        // A body stays in the buffer until it is complete or exceeds the limit.
        let max_body_bytes = self.limits.body_bytes_max;
        if !is_complete && consumed_bytes + self.buffer.len() <= max_body_bytes {
            self.searched = self.buffer.len();
            return Ok(None);
        }

        // Keep the start of the body, and only count the bytes beyond the limit.
        let mut chunk = self.buffer.split_to(nul_position.unwrap_or(self.buffer.len())).freeze();
        if consumed_bytes == 0 {
            frame.body = chunk.split_to(chunk.len().min(max_body_bytes));
        }
        frame.cut_bytes += chunk.len();
        self.searched = 0;
        if !is_complete {
            return Ok(None);
        }

        // Skip the NUL.
        self.buffer.advance(1);
        Ok(self.open.take().map(|partial| partial.frame))
    }

    /// Like [`Self::next`], for a connection that may carry encoded frames.
    pub(super) fn next_with(&mut self, frame_codec: &mut FrameCode) -> Result<Option<RawFrame>, FrameError> {
        let is_mid_frame = self.open.is_some() || self.searched > 0;
        if is_mid_frame {
            return self.next();
        }

        self.skip_line_ends();
        if !is_coded(&self.buffer) {
            return self.next();
        }

        let Some(Restored { frame, head_bytes, code_bytes }) = frame_codec.take(&self.buffer)? else {
            return Ok(None);
        };
        self.buffer.advance(code_bytes);

        let frame = Bytes::from(frame);
        let nul_position = frame.len() - 1;
        let head = frame.slice(..head_bytes);
        let body = frame.slice(head_bytes..nul_position);
        Ok(Some(RawFrame { head, body, cut_bytes: 0 }))
    }

    /// Removes a complete head from the buffer.
    fn head(&mut self) -> Result<Option<PartialFrame>, FrameError> {
        if self.searched == 0 {
            self.skip_line_ends();
        }
        self.check_command()?;

        let mut end = self.head_end();
        if end.unwrap_or(self.buffer.len()) > self.limits.head_bytes_max {
            end = self.shorten_head(end);
            if end.unwrap_or(self.buffer.len()) > self.limits.head_bytes_max {
                return Err(FrameError::HeadTooLong(self.limits.head_bytes_max));
            }
        }
        let Some(end) = end else { return Ok(None) };

        self.searched = 0;
        let head = self.buffer.split_to(end).freeze();
        let content_length = head::content_length(&head).map_err(FrameError::ContentLength)?;
        let frame = RawFrame { head, body: Bytes::new(), cut_bytes: 0 };
        Ok(Some(PartialFrame { frame, content_length }))
    }

    /// Strips unused headers from the head, which ends at `end` or is incomplete if that is `None`. Returns the new
    /// end.
    fn shorten_head(&mut self, end: Option<usize>) -> Option<usize> {
        let rest = self.buffer.split_off(end.unwrap_or(self.buffer.len()));
        self.buffer = head::shortened(&self.buffer);
        self.searched = 0;

        let new_end = if end.is_some() { Some(self.buffer.len()) } else { None };
        self.buffer.unsplit(rest);
        new_end
    }

    /// Skips newlines between frames. They are heartbeats, or the LF that brokers send after each NUL.
    fn skip_line_ends(&mut self) {
        let count = self.buffer.iter().take_while(|byte| matches!(byte, b'\n' | b'\r')).count();
        self.buffer.advance(count);
    }

    /// Validates the first line, to detect a TLS, AMQP or HTTP peer without waiting for the handshake timeout.
    fn check_command(&self) -> Result<(), FrameError> {
        let prefix = &self.buffer[..self.buffer.len().min(COMMAND_BYTES_MAX)];
        let is_alphabetic = head::command(prefix).iter().all(u8::is_ascii_alphabetic);
        let is_too_long = prefix.len() == COMMAND_BYTES_MAX && !prefix.contains(&b'\n');

        if !is_alphabetic || is_too_long {
            return Err(FrameError::Command(prefix.escape_ascii().to_string()));
        }
        Ok(())
    }

    /// The length of the head with its blank line. `None` if the head is incomplete.
    fn head_end(&mut self) -> Option<usize> {
        while let Some(offset) = memchr(b'\n', &self.buffer[self.searched..]) {
            let line_end = self.searched + offset;
            match &self.buffer[line_end + 1..] {
                [b'\n', ..] => return Some(line_end + 2),
                [b'\r', b'\n', ..] => return Some(line_end + 3),
                [] | [b'\r'] => {
                    // A blank line may yet follow, so the next search starts at this newline.
                    self.searched = line_end;
                    return None;
                }
                _ => self.searched = line_end + 1,
            }
        }

        self.searched = self.buffer.len();
        None
    }
}

#[cfg(test)]
mod tests;
