//! Reads HTTP requests for mock servers.

use std::io::{self, BufRead as _, BufReader, Read as _};
use std::net::TcpStream;

/// Reads one request, and returns its body.
pub(crate) fn read_request_body(stream: &TcpStream) -> io::Result<Vec<u8>> {
    stream.set_read_timeout(Some(crate::servers::remote_write::HTTP_TIMEOUT))?;
    let mut reader = BufReader::new(stream);

    let mut body_bytes = 0;
    loop {
        let mut line = String::new();
        reader.read_line(&mut line)?;
        let line = line.trim_end().to_ascii_lowercase();
        if line.is_empty() {
            break;
        }
        if let Some(length) = line.strip_prefix("content-length:") {
            body_bytes = length.trim().parse().map_err(io::Error::other)?;
        }
    }

    let mut body = Vec::new();
    reader.take(body_bytes).read_to_end(&mut body)?;
    Ok(body)
}
