//! Reads request bodies, for all HTTP inputs.

use std::io;
use std::time::Duration;

use axum::extract::Request;
use axum::http::header;
use axum::http::request::Parts;
use futures_util::TryStreamExt as _;
use tokio::io::{AsyncBufRead, AsyncRead, AsyncReadExt as _, copy_buf, sink};
use tokio::time::timeout;
use tokio_util::io::StreamReader;

use super::HttpInputError;

/// The idle timeout while reading a body.
pub(super) const BODY_IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the agent keeps reading a rejected body. Many clients read the response only after sending the whole body.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(5);
/// The approximate size of the chunks in which a body is validated.
pub(crate) const READ_CHUNK_BYTES: usize = 16 * 1024;
/// The memory for one gzip decoder.
pub(crate) const GZIP_DECODER_BYTES: usize = 64 * 1024;

pub(crate) fn split_request(request: Request) -> (Parts, impl AsyncBufRead + Unpin + Send) {
    let (head, body) = request.into_parts();
    (head, StreamReader::new(body.into_data_stream().map_err(io::Error::other)))
}

/// Discards the rest of a rejected body, for a limited time.
pub(crate) async fn discard_body(head: &Parts, body: &mut (impl AsyncBufRead + Unpin)) {
    // A client that sends `Expect` waits for the response before it sends the body.
    if !head.headers.contains_key(header::EXPECT) {
        drop(timeout(DISCARD_TIMEOUT, copy_buf(body, &mut sink())).await);
    }
}

/// Reads the next chunk of `body`. Returns whether the body has ended.
pub(crate) async fn read_chunk_and_check_eof(
    body: &mut (impl AsyncRead + Unpin),
    buffer: &mut Vec<u8>,
) -> Result<bool, HttpInputError> {
    buffer.reserve(READ_CHUNK_BYTES);
    match timeout(BODY_IDLE_TIMEOUT, body.read_buf(buffer)).await {
        Ok(Ok(bytes)) => Ok(bytes == 0),
        Ok(Err(error)) => Err(HttpInputError::TruncatedBody(error)),
        Err(_) => Err(HttpInputError::BodyTimeout),
    }
}
