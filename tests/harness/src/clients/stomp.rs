//! A small blocking STOMP 1.2 client for inspecting brokers and agents, which can also act as a server. It shares no
//! code with the product, so a misreading of the specification is not automatically repeated in the tests.

use std::fmt::Write as _;
use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

const READ_TIMEOUT: Duration = Duration::from_secs(60);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
/// Without this SEND header, Artemis multicasts a message to current subscribers and does not store it.
pub(crate) const ANYCAST_HEADER: (&str, &str) = ("destination-type", "ANYCAST");

/// One frame as it arrived. Header values stay escaped, as on the wire.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RawStompFrame {
    /// `MESSAGE`, `RECEIPT`, ...
    pub command: String,
    /// In the order in which they arrived.
    pub headers: Vec<(String, String)>,
    /// Without the NUL.
    pub body: Vec<u8>,
}

impl RawStompFrame {
    /// The first header of this name, escaped as it came.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers
            .iter()
            .find(|(key, _)| key == name)
            .map(|(_, value)| value.as_str())
    }

    /// The body as text.
    pub fn body_text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }
}

/// A STOMP session. Heartbeats are disabled, so it stays open while idle.
#[derive(Debug)]
pub struct StompConnection {
    stream: BufReader<TcpStream>,
    server: String,
}

impl StompConnection {
    /// Connects and waits for CONNECTED. `headers` go into CONNECT unchanged, before the usual ones. If a
    /// header is repeated, the first one counts.
    pub fn connect(address: SocketAddr, headers: &[(&str, &str)]) -> io::Result<Self> {
        let stream = TcpStream::connect_timeout(&address, CONNECT_TIMEOUT)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(CONNECT_TIMEOUT))?;
        let mut session = Self { stream: BufReader::new(stream), server: String::new() };

        let default_headers = [("accept-version", "1.2"), ("host", "/"), ("heart-beat", "0,0")];
        session.write_frame("CONNECT", &[headers, &default_headers].concat(), b"")?;

        let response = session.read_frame()?;
        response
            .header("server")
            .unwrap_or_default()
            .clone_into(&mut session.server);
        session.stream.get_ref().set_read_timeout(Some(READ_TIMEOUT))?;
        match response.command.as_str() {
            "CONNECTED" => Ok(session),
            _ => Err(io::Error::other(format!("CONNECT was answered by {response:?}"))),
        }
    }

    /// The `server` header from CONNECTED: the peer's product name and version.
    pub fn server_header(&self) -> &str {
        &self.server
    }

    /// Starts the server side of a session. Returns the CONNECT frame, to which the caller must respond.
    pub fn accept(stream: TcpStream) -> io::Result<(Self, RawStompFrame)> {
        stream.set_nodelay(true)?;
        let mut session = Self { stream: BufReader::new(stream), server: String::new() };

        let frame = session.read_frame()?;
        match frame.command.as_str() {
            "CONNECT" | "STOMP" => Ok((session, frame)),
            _ => Err(io::Error::other(format!("a CONNECT was due, but there came {frame:?}"))),
        }
    }

    /// Sends a receipt if `frame` requests one.
    pub fn send_receipt(&mut self, frame: &RawStompFrame) -> io::Result<()> {
        match frame.header("receipt") {
            Some(id) => self.write_frame("RECEIPT", &[("receipt-id", id)], b""),
            None => Ok(()),
        }
    }

    /// Writes one frame. `content-length` is added where there is a body.
    pub fn write_frame(&mut self, command: &str, headers: &[(&str, &str)], body: &[u8]) -> io::Result<()> {
        let mut frame = format!("{command}\n");
        for (name, value) in headers {
            writeln!(frame, "{name}:{value}").expect("a String takes all");
        }
        if !body.is_empty() {
            writeln!(frame, "content-length:{}", body.len()).expect("a String takes all");
        }
        frame.push('\n');

        let mut bytes = frame.into_bytes();
        bytes.extend_from_slice(body);
        bytes.push(0);
        self.stream.get_mut().write_all(&bytes)
    }

    /// Reads the next frame, skipping heartbeats.
    ///
    /// # Errors
    /// `UnexpectedEof` if the connection closes, or `WouldBlock` after a minute without data.
    pub fn read_frame(&mut self) -> io::Result<RawStompFrame> {
        let command = loop {
            let line = self.read_line()?;
            if !line.is_empty() {
                break line;
            }
        };

        let mut headers = Vec::new();
        loop {
            let line = self.read_line()?;
            let Some((name, value)) = line.split_once(':') else {
                break;
            };
            headers.push((name.to_owned(), value.to_owned()));
        }

        let mut frame = RawStompFrame { command, headers, body: Vec::new() };
        let content_length = frame.header("content-length").and_then(|length| length.parse().ok());
        frame.body = self.read_body(content_length)?;
        Ok(frame)
    }

    fn read_line(&mut self) -> io::Result<String> {
        let mut line = Vec::new();
        self.stream.read_until(b'\n', &mut line)?;
        if line.pop() != Some(b'\n') {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        if line.last() == Some(&b'\r') {
            line.pop();
        }
        String::from_utf8(line).map_err(io::Error::other)
    }

    fn read_body(&mut self, length: Option<usize>) -> io::Result<Vec<u8>> {
        let mut body = Vec::new();
        match length {
            Some(length) => {
                body.resize(length + 1, 0);
                self.stream.read_exact(&mut body)?;
            }
            None => {
                self.stream.read_until(0, &mut body)?;
            }
        }

        // Both branches have also read the terminating NUL.
        match body.pop() {
            Some(0) => Ok(body),
            _ => Err(io::ErrorKind::UnexpectedEof.into()),
        }
    }

    /// Reads the next frame, which must be a RECEIPT, and returns its `receipt-id`.
    pub fn read_receipt(&mut self) -> io::Result<String> {
        let frame = self.read_frame()?;
        match (frame.command.as_str(), frame.header("receipt-id")) {
            ("RECEIPT", Some(id)) => Ok(id.to_owned()),
            _ => Err(io::Error::other(format!("a RECEIPT was due, but there came {frame:?}"))),
        }
    }

    /// Sends a persistent SEND and waits for its receipt.
    pub fn send(&mut self, destination: &str, body: &[u8]) -> io::Result<()> {
        let headers =
            [("destination", destination), ANYCAST_HEADER, ("persistent", "true"), ("receipt", "sent")];
        self.write_frame("SEND", &headers, body)?;
        self.read_receipt()?;
        Ok(())
    }

    /// Subscribes with `client-individual` and this prefetch.
    pub fn subscribe(&mut self, destination: &str, prefetch: u32) -> io::Result<()> {
        let prefetch = prefetch.to_string();
        let headers = [
            ("id", "0"),
            ("destination", destination),
            ("subscription-type", "ANYCAST"),
            ("ack", "client-individual"),
            ("prefetch-count", &prefetch),
            ("activemq.prefetchSize", &prefetch),
            // Artemis counts bytes.
            ("consumer-window-size", "1000000"),
        ];
        self.write_frame("SUBSCRIBE", &headers, b"")
    }

    /// Waits for the next MESSAGE.
    pub fn read_message(&mut self) -> io::Result<RawStompFrame> {
        let frame = self.read_frame()?;
        match frame.command.as_str() {
            "MESSAGE" => Ok(frame),
            _ => Err(io::Error::other(format!("a MESSAGE was due, but there came {frame:?}"))),
        }
    }

    /// Acknowledges one message. The ACK is guaranteed to be processed once [`StompConnection::disconnect`] returns.
    pub fn ack(&mut self, message: &RawStompFrame) -> io::Result<()> {
        let id = message.header("ack").ok_or(io::ErrorKind::InvalidData)?;
        // The value is still escaped, so it must not be escaped again.
        self.write_frame("ACK", &[("id", id)], b"")
    }

    /// The socket, for tests that break it.
    pub fn socket(&self) -> &TcpStream {
        self.stream.get_ref()
    }

    /// Sends DISCONNECT and waits for its receipt. Skips messages that arrive before it.
    pub fn disconnect(mut self) -> io::Result<()> {
        self.write_frame("DISCONNECT", &[("receipt", "bye")], b"")?;
        while self.read_frame()?.header("receipt-id") != Some("bye") {}
        Ok(())
    }
}
