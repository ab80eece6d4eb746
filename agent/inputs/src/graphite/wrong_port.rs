//! Detects a client that is using another protocol, and directs it to the correct port. Its headers may contain a
//! passcode, so they must not become metrics or dead letters.

use std::net::SocketAddr;

use forwarder::stomp::GRAPHITE_PORT_MESSAGE;
use line::MAX_LINE_BYTES;
use memchr::memchr;
use topology::model::{self, ListenSettings};

const HTTP_METHODS: [&str; 8] = ["GET", "POST", "PUT", "HEAD", "OPTIONS", "PATCH", "DELETE", "TRACE"];
/// The first bytes of a TLS handshake record: its content type and the major version.
const TLS_HANDSHAKE_PREFIX: &[u8] = b"\x16\x03";

/// A protocol other than Graphite plaintext.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum WrongPortProtocol {
    Tls,
    Http,
    Stomp,
    Pickle,
}

impl WrongPortProtocol {
    /// Detects the protocol from the first bytes of a stream. Never matches a valid metric.
    pub(super) fn detect(start: &[u8]) -> Option<Self> {
        let start = start.trim_ascii_start();
        if start.starts_with(TLS_HANDSHAKE_PREFIX) {
            return Some(Self::Tls);
        }

        // A length prefix, followed by the opcode PROTO, MARK or EMPTY_LIST.
        if matches!(start, [0, _, _, _, 0x80 | b'(' | b']', ..]) {
            return Some(Self::Pickle);
        }

        let Some(line_end) = memchr(b'\n', start) else {
            // An HTTP request line may exceed the line length limit before its LF arrives.
            if start.len() > MAX_LINE_BYTES && starts_with_http_method(start) {
                return Some(Self::Http);
            }
            return None;
        };

        let line = start[..line_end].trim_ascii_end();
        let last_word = line.rsplit(|byte| *byte == b' ').next().unwrap_or_default();
        if matches!(last_word, b"HTTP/1.0" | b"HTTP/1.1" | b"HTTP/2.0") {
            Some(Self::Http)
        } else if matches!(line, b"CONNECT" | b"STOMP") {
            Some(Self::Stomp)
        } else {
            None
        }
    }

    /// Returns an error message that names the correct port.
    pub(super) fn wrong_port_advice(self, listen: &ListenSettings) -> String {
        let port_for = |protocol: model::ListenProtocol| {
            describe_listener_port(
                protocol.without_tls().config_key(),
                listen.plain_address(protocol),
                listen.tls_address(protocol),
            )
        };

        match self {
            Self::Tls => {
                let port = describe_listener_port(
                    "graphite+tls",
                    listen.tls_address(model::ListenProtocol::Graphite),
                    None,
                );
                format!("it speaks TLS, but this port does not: send without TLS, or to {port}")
            }
            Self::Http => format!(
                "it speaks HTTP, but {GRAPHITE_PORT_MESSAGE}: POST metrics to {}; for web pages, use {}",
                port_for(model::ListenProtocol::Post),
                port_for(model::ListenProtocol::Status),
            ),
            Self::Stomp => {
                format!(
                    "it speaks STOMP, but {GRAPHITE_PORT_MESSAGE}: send to {}",
                    port_for(model::ListenProtocol::Stomp)
                )
            }
            Self::Pickle => {
                format!(
                    "it sends pickles, but {GRAPHITE_PORT_MESSAGE}: send to {}",
                    port_for(model::ListenProtocol::Pickle)
                )
            }
        }
    }

    /// Formats `advice` as an error response in this protocol. TLS and pickle cannot carry an error message.
    pub(super) fn error_response(self, advice: &str) -> Option<String> {
        let text = advice.replacen("it speaks", "the client speaks", 1);
        let head = format!("content-type:text/plain\r\ncontent-length:{}\r\n", text.len() + 1);

        match self {
            Self::Tls | Self::Pickle => None,
            Self::Http => Some(format!("HTTP/1.1 400 Bad Request\r\n{head}connection:close\r\n\r\n{text}\n")),
            Self::Stomp => Some(format!("ERROR\nmessage:{}\n\n\0\n", text.replace(':', ";"))),
        }
    }
}

fn starts_with_http_method(start: &[u8]) -> bool {
    HTTP_METHODS
        .iter()
        .any(|method| start.starts_with(format!("{method} /").as_bytes()))
}

/// Describes where the listener with the topology key `listen.KEY` can be reached.
fn describe_listener_port(key: &str, plain: Option<SocketAddr>, tls: Option<SocketAddr>) -> String {
    match (plain, tls) {
        (Some(address), _) => format!("port {} (listen.{key})", address.port()),
        (None, Some(address)) => format!("port {} with TLS", address.port()),
        (None, None) => format!("listen.{key} (not configured on this agent)"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_line_shows_the_protocol() {
        for (start, protocol) in [
            ("\x16\x03\x01", Some(WrongPortProtocol::Tls)),
            ("GET /metrics HTTP/1.0\n", Some(WrongPortProtocol::Http)),
            (&format!("GET /{}", "a".repeat(5000)), Some(WrongPortProtocol::Http)),
            ("GET /api/users 12 1700000000\n", None),
            ("CONNECT eu:443 HTTP/1.1\r\n", Some(WrongPortProtocol::Http)),
            ("PRI * HTTP/2.0\r\n", Some(WrongPortProtocol::Http)),
            ("\nCONNECT\r\nlogin:a", Some(WrongPortProtocol::Stomp)),
            ("STOMP\n", Some(WrongPortProtocol::Stomp)),
            ("\0\0\0\x30(lp0\n", Some(WrongPortProtocol::Pickle)),
            ("CONNECT", None),
            ("CONNECT 1\n", None),
            ("GET 1 1700000000\n", None),
            ("", None),
        ] {
            assert_eq!(WrongPortProtocol::detect(start.as_bytes()), protocol, "{start:?}");
        }
    }
}
