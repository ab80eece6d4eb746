//! Transactions, DISCONNECT, MESSAGE, and how a session opens.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use tests::deployment::running_agent::Edge;

use super::{TestClient, VERSIONS, append, send};

/// STOMP 1.2, "BEGIN": "messages sent or acknowledged during a transaction will be processed atomically based
/// on the transaction": at COMMIT all of it happens, and at ABORT nothing.
#[test]
fn sends_and_acks_of_a_transaction_take_effect_together() {
    let edge = Edge::keeping();
    append(&edge, "a");
    let mut client = TestClient::subscribed(&edge, "1.2", "ack:client-individual\nprefetch-count:1\n");
    let id = client.gets("a");

    for end in ["ABORT", "COMMIT"] {
        edge.subscribers_had(0, 1);
        client.asks("BEGIN\ntransaction:t\n");
        client.say(send("b", "transaction:t\n"));
        client.asks(&format!("ACK\nid:{id}\ntransaction:t\n"));
        client.is_quiet();
        edge.subscribers_had(0, 1);
        client.asks(&format!("{end}\ntransaction:t\n"));
    }

    edge.subscribers_had(1, 1);
    client.gets("b");
}

/// STOMP 1.2, "NACK": "transaction: optional". Like an ACK, a NACK in a transaction waits for the COMMIT.
#[test]
fn a_nack_in_a_transaction_waits_for_its_commit() {
    let edge = Edge::keeping();
    append(&edge, "a");
    let mut client = TestClient::subscribed(&edge, "1.2", "ack:client-individual\n");
    let id = client.gets("a");

    client.asks("BEGIN\ntransaction:t\n");
    client.asks(&format!("NACK\nid:{id}\ntransaction:t\n"));
    client.asks("ABORT\ntransaction:t\n");

    // The aborted NACK had no effect, so the client can still reject the message and acknowledge its redelivery.
    client.asks("BEGIN\ntransaction:t\n");
    client.asks(&format!("NACK\nid:{id}\ntransaction:t\n"));
    client.asks("COMMIT\ntransaction:t\n");

    let message = client.hears("MESSAGE");
    assert_eq!(message.header("redelivered"), Some("true"));
    client.asks(&format!("ACK\nid:{}\n", message.header("ack").unwrap()));
    edge.subscribers_had(1, 0);
}

/// STOMP 1.2, "BEGIN": "Any started transactions which have not been committed will be implicitly aborted if
/// the client sends a DISCONNECT frame or if the TCP connection fails for any reason."
#[test]
fn an_open_transaction_ends_with_its_session() {
    let edge = Edge::keeping();
    append(&edge, "a");

    for disconnects in [true, false] {
        let mut client = TestClient::subscribed(&edge, "1.2", "ack:client\n");
        let id = client.gets("a");
        client.asks("BEGIN\ntransaction:t\n");
        client.say(send("b", "transaction:t\n"));
        client.asks(&format!("ACK\nid:{id}\ntransaction:t\n"));

        if disconnects {
            client.asks("DISCONNECT\n");
            client.ends();
        }
        edge.subscribers_had(0, 1);
    }

    TestClient::subscribed(&edge, "1.2", "").gets("a");
    edge.subscribers_had(1, 0);
}

/// STOMP 1.2, "DISCONNECT": "the client [...] is assured that all previous frames have been received by the
/// server"; "Clients MUST NOT send any more frames after the DISCONNECT frame is sent."
#[test]
fn the_receipt_of_disconnect_is_the_last_frame() {
    let edge = Edge::keeping();
    for (round, version) in VERSIONS.into_iter().enumerate() {
        let mut client = TestClient::new(&edge, version);
        let sends: String = (0..100).map(|number| send("a", &format!("receipt:{number}\n"))).collect();
        client.say(sends + "DISCONNECT\nreceipt:bye\n\n\0" + &send("late", "receipt:late\n"));

        for number in 0..100 {
            client.is_told(&number.to_string());
        }
        client.is_told("bye");
        client.ends();
        edge.subscribers_had(0, (round as i64 + 1) * 100);
    }
}

/// STOMP 1.2, "DISCONNECT": when its receipt comes, the agent has processed all ACKs before it.
#[test]
fn the_receipt_of_disconnect_comes_after_earlier_acks_are_processed() {
    let edge = Edge::keeping();
    append(&edge, "a");
    let mut client = TestClient::subscribed(&edge, "1.2", "ack:client\n");
    let id = client.gets("a");

    client.say(format!("ACK\nid:{id}\n\n\0"));
    client.asks("DISCONNECT\n");

    let counters = edge.agent.link_status(tests::deployment::running_agent::SUBSCRIBERS);
    assert_eq!(
        (&counters["delivered"]["lines"], &counters["backlog"]["lines"]),
        (&1.into(), &0.into()),
        "{counters}"
    );
}

/// STOMP 1.2, "MESSAGE": "MUST include a destination header [...], a message-id header with a unique
/// identifier for that message and a subscription header". An "ack" header "MUST" be there if the client has
/// to acknowledge. "SHOULD include a content-length header and a content-type header if a body is present".
#[test]
fn a_message_has_the_required_headers() {
    let edge = Edge::keeping();
    for (version, has_ack) in [("1.0", false), ("1.1", false), ("1.2", true)] {
        let mut client = TestClient::subscribed(&edge, version, "ack:client\n");
        let messages = ["a", "b"].map(|name| {
            append(&edge, name);
            client.hears("MESSAGE")
        });

        for message in &messages {
            assert_eq!(message.header("destination"), Some("/queue/graphite"));
            assert_eq!(message.header("subscription"), Some("s"));
            assert_eq!(message.header("content-type"), Some("text/plain"));
            assert_eq!(message.header("content-length"), Some(&*message.body.len().to_string()));
            assert_eq!(message.header("ack").is_some(), has_ack, "{version}");
        }

        let [first, second] = messages.each_ref().map(|message| message.header("message-id").unwrap());
        assert_ne!(first, second);
        let id = if version == "1.2" { "id" } else { "subscription:s\nmessage-id" };
        client.asks(&format!("ACK\n{id}:{second}\n"));
    }
}

/// STOMP 1.2, "Connecting": the stream opens with CONNECT, or STOMP.
#[test]
fn connect_and_stomp_are_both_answered() {
    let edge = Edge::keeping();
    for command in ["CONNECT", "STOMP"] {
        let mut stream = TcpStream::connect(edge.stomp()).unwrap();
        write!(stream, "{command}\r\naccept-version:1.2\r\nhost:h\r\n\r\n\0").unwrap();

        let mut response = [0; 10];
        stream.read_exact(&mut response).unwrap();
        assert_eq!(&response, b"CONNECTED\n");
    }
}
