//! A mock STOMP peer for tests. It reads frames, and sends scripted responses.

use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};

use super::{BackslashEscaping, StompClientConnection, StompClientSettings, StompHandshakeError, StompLogin};
use crate::connect::passcode::Passcode;

/// A frame as the peer read it.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct MockPeerFrame {
    /// The lines of the head.
    pub(crate) head: Vec<String>,
    pub(crate) body: Vec<u8>,
}

impl MockPeerFrame {
    pub(crate) fn command(&self) -> &str {
        &self.head[0]
    }

    /// The value as written on the wire, still escaped.
    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        let prefix = format!("{name}:");
        self.head.iter().skip(1).find_map(|line| line.strip_prefix(&prefix))
    }
}

pub(crate) struct MockStompPeer {
    pub(crate) stream: DuplexStream,
    buffer: Vec<u8>,
    /// The number of heartbeats seen between frames.
    pub(crate) heartbeats: usize,
}

impl MockStompPeer {
    pub(crate) fn new(stream: DuplexStream) -> Self {
        Self { stream, buffer: Vec::new(), heartbeats: 0 }
    }

    pub(crate) async fn send_bytes(&mut self, bytes: impl AsRef<[u8]>) {
        self.stream.write_all(bytes.as_ref()).await.unwrap();
    }

    /// The next frame; `None` at the end of the stream.
    pub(crate) async fn read_frame(&mut self) -> Option<MockPeerFrame> {
        loop {
            if let Some(frame) = self.take_buffered_frame() {
                return Some(frame);
            }
            if self.stream.read_buf(&mut self.buffer).await.unwrap() == 0 {
                return None;
            }
        }
    }

    fn take_buffered_frame(&mut self) -> Option<MockPeerFrame> {
        let heartbeats = self.buffer.iter().take_while(|&&byte| byte == b'\n').count();
        self.heartbeats += heartbeats;
        self.buffer.drain(..heartbeats);

        let head_end = self.buffer.windows(2).position(|pair| pair == b"\n\n")?;
        let head = String::from_utf8(self.buffer[..head_end].to_vec()).unwrap();
        let head: Vec<_> = head.lines().map(str::to_owned).collect();

        let body_start = head_end + 2;
        let length = head.iter().find_map(|line| line.strip_prefix("content-length:"));
        let body_end = match length {
            Some(length) => body_start + length.parse::<usize>().unwrap(),
            None => body_start + self.buffer[body_start..].iter().position(|&byte| byte == 0)?,
        };
        if *self.buffer.get(body_end)? != 0 {
            panic!("the frame does not end in NUL: {head:?}");
        }

        let body = self.buffer[body_start..body_end].to_vec();
        self.buffer.drain(..=body_end);
        Some(MockPeerFrame { head, body })
    }

    /// Confirms each frame that requests a receipt, until the stream ends. Returns all frames.
    pub(crate) async fn confirm_all(mut self) -> Vec<MockPeerFrame> {
        let mut frames = Vec::new();
        while let Some(frame) = self.read_frame().await {
            if let Some(receipt) = frame.header("receipt") {
                let response = format!("RECEIPT\nreceipt-id:{receipt}\n\n\0\n");
                self.send_bytes(response).await;
            }
            frames.push(frame);
        }
        frames
    }
}

pub(crate) fn test_login() -> StompLogin {
    StompLogin {
        host: "/".to_owned(),
        login: Some("packetboat".to_owned()),
        passcode: Some(Passcode::new("se:cret\\1")),
        node: None,
    }
}

/// The response to CONNECT from a STOMP 1.2 broker without heartbeats.
pub(crate) const CONNECTED: &str = "CONNECTED\nversion:1.2\n\n\0\n";

/// A session whose peer responded to CONNECT with `connected`. The pipe between them buffers `pipe_bytes`.
pub(crate) async fn open_mock_session_with(
    pipe_bytes: usize,
    connected: &str,
    settings: &StompClientSettings,
) -> Result<(StompClientConnection, MockStompPeer), StompHandshakeError> {
    let (local, remote) = duplex(pipe_bytes);
    let mut peer = MockStompPeer::new(remote);
    let server = async {
        assert_eq!(peer.read_frame().await.unwrap().command(), "CONNECT");
        peer.send_bytes(connected).await;
    };

    let login = test_login();
    let client =
        StompClientConnection::open(local, "mq1:61613", &login, BackslashEscaping::Unescaped, settings);
    let (connection, ()) = tokio::join!(client, server);
    Ok((connection?, peer))
}

pub(crate) async fn open_mock_session(connected: &str) -> (StompClientConnection, MockStompPeer) {
    open_mock_session_with(64 * 1024, connected, &StompClientSettings::default())
        .await
        .unwrap()
}
