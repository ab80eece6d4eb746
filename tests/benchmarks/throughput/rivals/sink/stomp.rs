//! Two STOMP receivers: a consumer that subscribes to a broker, and a broker stub that acknowledges an agent's frames
//! immediately.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use memchr::{memchr, memmem};

use super::RivalSinkState;
use crate::lines::QUEUE;

const READ_BYTES: usize = 1024 * 1024;
/// After this much silence, the consumer acknowledges the remaining messages.
const ACK_DELAY: Duration = Duration::from_millis(20);

/// Reads the frames of one connection.
struct SinkFrameReader {
    connection: TcpStream,
    buffer: Vec<u8>,
    block: Vec<u8>,
}

/// One frame, as it is on the wire.
struct SinkFrame<'a> {
    /// The command and the headers, each with its LF.
    head: &'a [u8],
    body: &'a [u8],
}

impl SinkFrameReader {
    fn new(connection: TcpStream) -> Self {
        Self { connection, buffer: Vec::new(), block: vec![0; READ_BYTES] }
    }

    /// Reads once and passes each complete frame to `on_frame`. Returns `false` at the end of the connection.
    fn read(&mut self, mut on_frame: impl FnMut(&SinkFrame<'_>) -> Result<()>) -> Result<bool> {
        let read = self.connection.read(&mut self.block)?;
        self.buffer.extend_from_slice(&self.block[..read]);

        let mut parsed_bytes = 0;
        while let Some((frame, bytes)) = first_frame(&self.buffer[parsed_bytes..])? {
            on_frame(&frame)?;
            parsed_bytes += bytes;
        }
        self.buffer.drain(..parsed_bytes);
        Ok(read > 0)
    }
}

/// The first frame in `bytes` and its length. `None` while it is incomplete.
fn first_frame(bytes: &[u8]) -> Result<Option<(SinkFrame<'_>, usize)>> {
    let head_start = bytes
        .iter()
        .take_while(|&&byte| matches!(byte, b'\n' | b'\r'))
        .count();
    let frame = &bytes[head_start..];
    let Some(head_end) = memmem::find(frame, b"\n\n") else {
        return Ok(None);
    };
    let head = &frame[..=head_end];
    let rest = &frame[head_end + 2..];

    let length = match header_value(head, "content-length") {
        Some(length) => length.parse().context("a content-length is no number")?,
        None => match memchr(0, rest) {
            Some(length) => length,
            None => return Ok(None),
        },
    };

    let Some(&end) = rest.get(length) else { return Ok(None) };
    ensure!(end == 0, "a frame does not end in NUL");
    Ok(Some((SinkFrame { head, body: &rest[..length] }, head_start + head_end + 2 + length + 1)))
}

/// The value of a header that needs no unescaping.
fn header_value<'a>(head: &'a [u8], name: &str) -> Option<&'a str> {
    let mut lines = head.split(|&byte| byte == b'\n');
    let value = lines.find_map(|line| line.strip_prefix(name.as_bytes())?.strip_prefix(b":"))?;
    std::str::from_utf8(value).ok()
}

/// Acts as a broker: records lines and sends receipts.
pub(super) fn serve(connection: TcpStream, state: &RivalSinkState) -> Result<()> {
    let mut writer = connection.try_clone()?;
    let mut frames = SinkFrameReader::new(connection);
    let mut responses = Vec::new();

    loop {
        let is_open = frames.read(|frame| {
            if frame.head.starts_with(b"SEND\n") {
                state.arrivals().record_lines(frame.body);
            } else if frame.head.starts_with(b"CONNECT\n") || frame.head.starts_with(b"STOMP\n") {
                responses.extend_from_slice(b"CONNECTED\nversion:1.2\nheart-beat:0,0\n\n\0");
            }
            if let Some(id) = header_value(frame.head, "receipt") {
                write!(responses, "RECEIPT\nreceipt-id:{id}\n\n\0")?;
            }
            Ok(())
        })?;

        writer.write_all(&responses)?;
        responses.clear();
        if !is_open {
            return Ok(());
        }
    }
}

/// Consumes until the broker or the sink closes the session.
pub(super) fn consume(address: SocketAddr, prefetch: usize, state: &RivalSinkState) -> Result<()> {
    let mut connection = TcpStream::connect(address)?;
    connection.set_nodelay(true)?;
    connection.set_read_timeout(Some(ACK_DELAY))?;
    let mut writer = connection.try_clone()?;
    connection.write_all(b"CONNECT\naccept-version:1.2\nhost:/\nheart-beat:0,0\n\n\0")?;
    let mut frames = SinkFrameReader::new(connection);

    // The ACK of the last message covers all messages before it.
    let mut unacknowledged = 0;
    let mut last_ack_id = String::new();
    loop {
        let result = frames.read(|frame| {
            if frame.head.starts_with(b"CONNECTED\n") {
                let subscribe = format!(
                    "SUBSCRIBE\nid:0\ndestination:{QUEUE}\nack:client\nprefetch-count:{prefetch}\n\
                     receipt:subscribed\n\n\0"
                );
                writer.write_all(subscribe.as_bytes())?;
            } else if frame.head.starts_with(b"RECEIPT\n") {
                state.register_connection(&writer)?;
            } else if frame.head.starts_with(b"MESSAGE\n") {
                state.arrivals().record_lines(frame.body);
                last_ack_id = header_value(frame.head, "ack")
                    .context("a MESSAGE without ack")?
                    .to_owned();
                unacknowledged += 1;
                if unacknowledged >= prefetch / 4 {
                    unacknowledged = 0;
                    acknowledge(&mut writer, &last_ack_id)?;
                }
            } else {
                bail!("the broker says {}", frame.head.escape_ascii());
            }
            Ok(())
        });

        match result {
            Ok(true) => {}
            Ok(false) => bail!("the broker ended it"),
            Err(error) if is_read_timeout(&error) && state.closed.is_cancelled() => return Ok(()),
            Err(error) if is_read_timeout(&error) => {
                if unacknowledged > 0 {
                    unacknowledged = 0;
                    acknowledge(&mut writer, &last_ack_id)?;
                }
            }
            Err(error) => return Err(error),
        }
    }
}

fn is_read_timeout(error: &anyhow::Error) -> bool {
    let kind = error.downcast_ref::<std::io::Error>().map(std::io::Error::kind);
    matches!(kind, Some(ErrorKind::WouldBlock | ErrorKind::TimedOut))
}

fn acknowledge(connection: &mut TcpStream, id: &str) -> Result<()> {
    Ok(connection.write_all(format!("ACK\nid:{id}\n\n\0").as_bytes())?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_frame_is_read_once_it_is_complete() {
        for frame in [
            &b"\nMESSAGE\nack:7\ncontent-length:3\n\na\0b\0"[..],
            b"MESSAGE\nack:7\n\nab\0",
            b"CONNECTED\nversion:1.2\n\n\0",
        ] {
            for cut in 0..frame.len() {
                assert!(first_frame(&frame[..cut]).unwrap().is_none(), "{} at {cut}", frame.escape_ascii());
            }
            let bytes = [frame, b"more"].concat();
            let (_, used) = first_frame(&bytes).unwrap().unwrap();
            assert_eq!(used, frame.len());
        }

        let (frame, _) = first_frame(b"MESSAGE\nack:7\ncontent-length:3\n\na\0b\0")
            .unwrap()
            .unwrap();
        assert_eq!((frame.body, header_value(frame.head, "ack")), (&b"a\0b"[..], Some("7")));
        assert!(first_frame(b"MESSAGE\ncontent-length:1\n\nabc\0").is_err());
    }
}
