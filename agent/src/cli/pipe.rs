//! Decides what a closed output pipe means for the exit status of a command.

use std::io::{self, Write};

use encoding_rs_io::DecodeReaderBytesBuilder;

use crate::cli::CliError;

/// Treats a closed pipe as success. A reader such as `head` closes the pipe once it has read enough.
///
/// A command that can still fail or change something after it has printed must use a [`PipeTolerantWriter`].
pub(super) fn ignore_broken_pipe(result: Result<(), CliError>) -> Result<(), CliError> {
    match result {
        Err(CliError::Other(error)) if error.chain().any(is_broken_pipe) => Ok(()),
        other => other,
    }
}

fn is_broken_pipe(error: &(dyn std::error::Error + 'static)) -> bool {
    error
        .downcast_ref::<io::Error>()
        .is_some_and(|error| error.kind() == io::ErrorKind::BrokenPipe)
}

/// Discards its output once the pipe is closed, so that the command finishes and reports its real result.
pub(super) struct PipeTolerantWriter<W>(pub(super) W);

impl<W: Write> Write for PipeTolerantWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self.0.write(bytes) {
            Err(error) if is_broken_pipe(&error) => Ok(bytes.len()),
            result => result,
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        match self.0.flush() {
            Err(error) if is_broken_pipe(&error) => Ok(()),
            result => result,
        }
    }
}

/// Decodes `input` like [`topology::text::decode`], but as it arrives. Invalid UTF-8 is passed on unchanged.
pub(super) fn decode_stream(input: impl io::Read) -> impl io::Read {
    DecodeReaderBytesBuilder::new()
        .utf8_passthru(true)
        .strip_bom(true)
        .build(input)
}
