//! Conformance tests for the STOMP specification (<https://stomp.github.io/stomp-specification-1.2.html>, and 1.1 and
//! 1.0 where they differ). Each test cites one rule and checks it against a running agent over a raw socket.
//!
//! The remaining rules are covered by unit tests under `agent/src/stomp/` and `forwarder/src/stomp/`:
//!
//! - STOMP Frames, Value Encoding, Repeated Header Entries, Size Limits: `decode/tests.rs`, `version.rs`,
//!   `encode.rs`
//! - CONNECT or STOMP Frame, CONNECTED Frame, Protocol Negotiation, Body, RECEIPT, and BEGIN, COMMIT, ABORT
//!   without ACKs: `session/tests.rs`
//! - Heart-beating (the agreed interval, and a client that misses its heart-beats): `session/tests.rs`,
//!   `server/tests/limits.rs`
//! - Connection Lingering, ERROR: `server/tests/receipts.rs`
//! - SUBSCRIBE ack Header, ACK at 1.1 and 1.0: `subscriptions/tests.rs`, `server/tests/subscribers.rs`
//!
//! The agent deviates from one rule: a MESSAGE does not carry the user-defined headers of the SEND. An agent stores
//! lines rather than messages, and one MESSAGE contains the lines of many SENDs.

mod frames;
mod sessions;
mod subscriptions;

use std::collections::VecDeque;
use std::io::{ErrorKind, Write as _};

use tests::clients::stomp::{Frame, Stomp};
use tests::deployment::running_agent::Edge;

const VERSIONS: [&str; 3] = ["1.0", "1.1", "1.2"];

/// A STOMP session, with methods for the usual frames.
struct TestClient {
    session: Stomp,
    /// MESSAGEs that came before a RECEIPT that the test waited for. A server may send them in any order.
    early: VecDeque<Frame>,
}

impl TestClient {
    fn new(edge: &Edge, version: &str) -> Self {
        let session = Stomp::connect(edge.stomp(), &[("accept-version", version)]).unwrap();
        Self { session, early: VecDeque::new() }
    }

    /// Opens a session with one subscription to the queue, and waits for its receipt.
    fn subscribed(edge: &Edge, version: &str, extra_headers: &str) -> Self {
        let mut client = Self::new(edge, version);
        client.asks(&format!("SUBSCRIBE\nid:s\ndestination:/queue/graphite\n{extra_headers}"));
        client
    }

    /// Sends these bytes unchanged.
    fn say(&mut self, bytes: impl AsRef<[u8]>) {
        self.session.socket().write_all(bytes.as_ref()).unwrap();
    }

    /// Reads the next frame, which must have this command.
    fn hears(&mut self, command: &str) -> Frame {
        let frame = match self.early.pop_front() {
            Some(frame) => frame,
            None => self.session.read().unwrap(),
        };
        assert_eq!(frame.command, command, "{frame:?}");
        frame
    }

    /// Sends a frame with a receipt header and no body, and waits for the receipt.
    fn asks(&mut self, frame: &str) {
        self.say(format!("{frame}receipt:asked\n\n\0"));
        self.is_told("asked");
    }

    /// Checks that this RECEIPT comes next. MESSAGEs may come before it.
    fn is_told(&mut self, receipt: &str) {
        let response = loop {
            let frame = self.session.read().unwrap();
            if frame.command != "MESSAGE" {
                break frame;
            }
            self.early.push_back(frame);
        };
        assert_eq!(&*response.command, "RECEIPT");
        assert_eq!(response.header("receipt-id"), Some(receipt));
    }

    /// Checks that the next frame is an ERROR with this text, and that the agent then closes the connection.
    fn ends_with_error(mut self, expected: &str) -> Frame {
        let error = self.hears("ERROR");
        assert!(error.text().contains(expected), "{expected:?}: {error:?}");
        self.ends();
        error
    }

    fn ends(mut self) {
        let end = self.session.read().unwrap_err();
        assert_eq!(end.kind(), ErrorKind::UnexpectedEof, "{end}");
    }

    /// Checks that the agent has sent nothing else before the receipt of a new request.
    fn is_quiet(&mut self) {
        self.asks("BEGIN\ntransaction:quiet\n");
        self.asks("ABORT\ntransaction:quiet\n");
        assert_eq!(self.early, []);
    }

    /// Sends each line while the subscriber waits for it, so that each line is one MESSAGE. Returns the ids
    /// for their ACKs.
    fn is_sent<const N: usize>(&mut self, edge: &Edge, names: [&str; N]) -> [String; N] {
        names.map(|name| {
            append(edge, name);
            self.gets(name)
        })
    }

    /// Checks that the next frame is a MESSAGE with only this line. Returns the id for its ACK.
    fn gets(&mut self, name: &str) -> String {
        let message = self.hears("MESSAGE");
        assert_eq!(message.text(), line(name));
        message.header("ack").or(message.header("message-id")).unwrap().to_owned()
    }
}

fn line(name: &str) -> String {
    format!("{name} 1 1700000000")
}

fn send(name: &str, extra_headers: &str) -> String {
    format!("SEND\ndestination:/queue/graphite\n{extra_headers}\n{}\0", line(name))
}

/// Sends one line. If no subscriber is waiting, the agent may merge it with later lines into one MESSAGE.
fn append(edge: &Edge, name: &str) {
    let mut producer = TestClient::new(edge, "1.2");
    producer.say(send(name, "receipt:sent\n"));
    producer.is_told("sent");
}
