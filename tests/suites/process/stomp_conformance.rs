//! Conformance tests for the STOMP specification (<https://stomp.github.io/stomp-specification-1.2.html>, and 1.1 and
//! 1.0 where they differ). Each test cites one rule and checks it against a running agent over a raw socket.
//!
//! The remaining rules are covered by unit tests under `agent/inputs/src/stomp/` and `forwarder/src/stomp/`:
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

use tests::clients::stomp::{RawStompFrame, StompConnection};
use tests::deployment::running_agent::RunningAgent;

const STOMP_VERSIONS: [&str; 3] = ["1.0", "1.1", "1.2"];

/// A STOMP session, with methods for the usual frames.
struct ConformanceClient {
    session: StompConnection,
    /// MESSAGEs that came before a RECEIPT that the test waited for. A server may send them in any order.
    buffered_messages: VecDeque<RawStompFrame>,
}

impl ConformanceClient {
    fn new(edge: &RunningAgent, version: &str) -> Self {
        let session = StompConnection::connect(edge.stomp_address(), &[("accept-version", version)]).unwrap();
        Self { session, buffered_messages: VecDeque::new() }
    }

    /// Opens a session with one subscription to the queue, and waits for its receipt.
    fn with_subscription(edge: &RunningAgent, version: &str, extra_headers: &str) -> Self {
        let mut client = Self::new(edge, version);
        client.send_with_receipt(&format!("SUBSCRIBE\nid:s\ndestination:/queue/graphite\n{extra_headers}"));
        client
    }

    /// Sends these bytes unchanged.
    fn send_raw(&mut self, bytes: impl AsRef<[u8]>) {
        self.session.socket().write_all(bytes.as_ref()).unwrap();
    }

    /// Reads the next frame, which must have this command.
    fn expect_frame(&mut self, command: &str) -> RawStompFrame {
        let frame = match self.buffered_messages.pop_front() {
            Some(frame) => frame,
            None => self.session.read_frame().unwrap(),
        };
        assert_eq!(frame.command, command, "{frame:?}");
        frame
    }

    /// Sends a frame with a receipt header and no body, and waits for the receipt.
    fn send_with_receipt(&mut self, frame: &str) {
        self.send_raw(format!("{frame}receipt:asked\n\n\0"));
        self.expect_receipt("asked");
    }

    /// Checks that this RECEIPT comes next. MESSAGEs may come before it.
    fn expect_receipt(&mut self, receipt: &str) {
        let response = loop {
            let frame = self.session.read_frame().unwrap();
            if frame.command != "MESSAGE" {
                break frame;
            }
            self.buffered_messages.push_back(frame);
        };
        assert_eq!(&*response.command, "RECEIPT");
        assert_eq!(response.header("receipt-id"), Some(receipt));
    }

    /// Checks that the next frame is an ERROR with this text, and that the agent then closes the connection.
    fn expect_error_and_close(mut self, expected: &str) -> RawStompFrame {
        let error = self.expect_frame("ERROR");
        assert!(error.body_text().contains(expected), "{expected:?}: {error:?}");
        self.expect_close();
        error
    }

    fn expect_close(mut self) {
        let end = self.session.read_frame().unwrap_err();
        assert_eq!(end.kind(), ErrorKind::UnexpectedEof, "{end}");
    }

    /// Checks that the agent has sent nothing else before the receipt of a new request.
    fn assert_no_pending_frames(&mut self) {
        self.send_with_receipt("BEGIN\ntransaction:quiet\n");
        self.send_with_receipt("ABORT\ntransaction:quiet\n");
        assert_eq!(self.buffered_messages, []);
    }

    /// Sends each line while the subscriber waits for it, so that each line is one MESSAGE. Returns the ids
    /// for their ACKs.
    fn publish_and_receive<const N: usize>(&mut self, edge: &RunningAgent, names: [&str; N]) -> [String; N] {
        names.map(|name| {
            publish_metric(edge, name);
            self.expect_metric(name)
        })
    }

    /// Checks that the next frame is a MESSAGE with only this line. Returns the id for its ACK.
    fn expect_metric(&mut self, name: &str) -> String {
        let message = self.expect_frame("MESSAGE");
        assert_eq!(message.body_text(), metric_line(name));
        message
            .header("ack")
            .or(message.header("message-id"))
            .unwrap()
            .to_owned()
    }
}

fn metric_line(name: &str) -> String {
    format!("{name} 1 1700000000")
}

fn format_send_frame(name: &str, extra_headers: &str) -> String {
    format!("SEND\ndestination:/queue/graphite\n{extra_headers}\n{}\0", metric_line(name))
}

/// Sends one line. If no subscriber is waiting, the agent may merge it with later lines into one MESSAGE.
fn publish_metric(edge: &RunningAgent, name: &str) {
    let mut producer = ConformanceClient::new(edge, "1.2");
    producer.send_raw(format_send_frame(name, "receipt:sent\n"));
    producer.expect_receipt("sent");
}
