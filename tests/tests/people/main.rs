//! Input as people really send it arrives as they mean it, or they hear why not.

#![expect(clippy::unwrap_used, reason = "a test that cannot go on fails")]

mod exporters;
mod munin;
mod saved_files;
mod secrets;
mod wrong_port;

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use tests::packetboat::{binary, command};

const LIMIT: Duration = Duration::from_secs(60);

/// Sends `bytes` over TCP, and returns the answer. A client that waits for an answer does not half-close.
fn exchange(to: SocketAddr, bytes: &[u8], half_close: bool) -> String {
    let mut client = TcpStream::connect(to).unwrap();
    client.set_read_timeout(Some(LIMIT)).unwrap();
    client.write_all(bytes).unwrap();
    if half_close {
        client.shutdown(Shutdown::Write).unwrap();
    }
    let mut answer = String::new();
    client.read_to_string(&mut answer).unwrap();
    answer
}

/// The answer to a POST with further `headers`.
fn post(to: SocketAddr, path: &str, headers: &str, body: &[u8]) -> String {
    let length = body.len();
    let head = format!(
        "POST {path} HTTP/1.1\r\nHost: edge\r\nConnection: close\r\n{headers}Content-Length: {length}\r\n\r\n"
    );
    exchange(to, &[head.as_bytes(), body].concat(), false)
}

/// Sends one metric by `packetboat emit` with further `flags`.
fn emit_one(to: &str, flags: &[&str]) -> Output {
    command(&[&["emit", "--to", to, "--timeout", "1m"], flags, &["a", "1"]].concat())
}

/// Runs `packetboat` with `input` in a pipe.
fn piped(arguments: &[&str], input: &[u8]) -> Output {
    let mut command = Command::new(binary());
    command.args(arguments).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().unwrap();
    child.stdin.take().unwrap().write_all(input).unwrap();
    child.wait_with_output().unwrap()
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}
