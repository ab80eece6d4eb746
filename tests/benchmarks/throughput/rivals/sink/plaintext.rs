//! A Graphite stub that only counts lines.

use std::io::Read as _;
use std::net::TcpStream;

use anyhow::Result;
use memchr::memrchr;

use super::RivalSinkState;

const READ_BYTES: usize = 1024 * 1024;

pub(super) fn serve(mut connection: TcpStream, state: &RivalSinkState) -> Result<()> {
    let mut buffer = vec![0; READ_BYTES];
    let mut filled = 0;

    loop {
        let read = connection.read(&mut buffer[filled..])?;
        if read == 0 {
            return Ok(());
        }
        filled += read;

        let complete_bytes = memrchr(b'\n', &buffer[..filled]).map_or(0, |end| end + 1);
        state.arrivals().record_lines(&buffer[..complete_bytes]);
        buffer.copy_within(complete_bytes..filled, 0);
        filled -= complete_bytes;
    }
}
