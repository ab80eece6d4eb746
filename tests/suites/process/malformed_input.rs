//! Real-world input is either ingested as intended or rejected with an explanation.

mod saved_files;
mod wrong_port;

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::time::Duration;

const TEST_TIMEOUT: Duration = Duration::from_secs(60);

/// Sends `bytes` over TCP and returns the response. A client that expects a response does not half-close.
fn send_and_read_response(address: SocketAddr, bytes: &[u8], half_close: bool) -> String {
    let mut client = TcpStream::connect(address).unwrap();
    client.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
    client.write_all(bytes).unwrap();
    if half_close {
        client.shutdown(Shutdown::Write).unwrap();
    }

    let mut response = String::new();
    client.read_to_string(&mut response).unwrap();
    response
}

/// Sends a POST with additional `headers` and returns the response.
fn send_post(address: SocketAddr, path: &str, headers: &str, body: &[u8]) -> String {
    let length = body.len();
    let head = format!(
        "POST {path} HTTP/1.1\r\nHost: edge\r\nConnection: close\r\n{headers}Content-Length: {length}\r\n\r\n"
    );
    send_and_read_response(address, &[head.as_bytes(), body].concat(), false)
}
