//! Transactions, DISCONNECT, MESSAGE, and how a session opens.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use tests::deployment::running_agent::RunningAgent;

use super::{ConformanceClient, STOMP_VERSIONS, format_send_frame, publish_metric};

/// STOMP 1.2, "BEGIN": "messages sent or acknowledged during a transaction will be processed atomically based
/// on the transaction": at COMMIT all of it happens, and at ABORT nothing.
#[test]
fn sends_and_acks_of_a_transaction_take_effect_together() {
    let edge = RunningAgent::for_subscribers();
    publish_metric(&edge, "a");
    let mut client =
        ConformanceClient::with_subscription(&edge, "1.2", "ack:client-individual\nprefetch-count:1\n");
    let id = client.expect_metric("a");

    for end in ["ABORT", "COMMIT"] {
        edge.wait_for_subscriber_counts(0, 1);
        client.send_with_receipt("BEGIN\ntransaction:t\n");
        client.send_raw(format_send_frame("b", "transaction:t\n"));
        client.send_with_receipt(&format!("ACK\nid:{id}\ntransaction:t\n"));
        client.assert_no_pending_frames();
        edge.wait_for_subscriber_counts(0, 1);
        client.send_with_receipt(&format!("{end}\ntransaction:t\n"));
    }

    edge.wait_for_subscriber_counts(1, 1);
    client.expect_metric("b");
}

/// STOMP 1.2, "NACK": "transaction: optional". Like an ACK, a NACK in a transaction waits for the COMMIT.
#[test]
fn a_nack_in_a_transaction_waits_for_its_commit() {
    let edge = RunningAgent::for_subscribers();
    publish_metric(&edge, "a");
    let mut client = ConformanceClient::with_subscription(&edge, "1.2", "ack:client-individual\n");
    let id = client.expect_metric("a");

    client.send_with_receipt("BEGIN\ntransaction:t\n");
    client.send_with_receipt(&format!("NACK\nid:{id}\ntransaction:t\n"));
    client.send_with_receipt("ABORT\ntransaction:t\n");

    // The aborted NACK had no effect, so the client can still reject the message and acknowledge its redelivery.
    client.send_with_receipt("BEGIN\ntransaction:t\n");
    client.send_with_receipt(&format!("NACK\nid:{id}\ntransaction:t\n"));
    client.send_with_receipt("COMMIT\ntransaction:t\n");

    let message = client.expect_frame("MESSAGE");
    assert_eq!(message.header("redelivered"), Some("true"));
    client.send_with_receipt(&format!("ACK\nid:{}\n", message.header("ack").unwrap()));
    edge.wait_for_subscriber_counts(1, 0);
}

/// STOMP 1.2, "BEGIN": "Any started transactions which have not been committed will be implicitly aborted if
/// the client sends a DISCONNECT frame or if the TCP connection fails for any reason."
#[test]
fn an_open_transaction_ends_with_its_session() {
    let edge = RunningAgent::for_subscribers();
    publish_metric(&edge, "a");

    for disconnects in [true, false] {
        let mut client = ConformanceClient::with_subscription(&edge, "1.2", "ack:client\n");
        let id = client.expect_metric("a");
        client.send_with_receipt("BEGIN\ntransaction:t\n");
        client.send_raw(format_send_frame("b", "transaction:t\n"));
        client.send_with_receipt(&format!("ACK\nid:{id}\ntransaction:t\n"));

        if disconnects {
            client.send_with_receipt("DISCONNECT\n");
            client.expect_close();
        }
        edge.wait_for_subscriber_counts(0, 1);
    }

    ConformanceClient::with_subscription(&edge, "1.2", "").expect_metric("a");
    edge.wait_for_subscriber_counts(1, 0);
}

/// STOMP 1.2, "DISCONNECT": "the client [...] is assured that all previous frames have been received by the
/// server"; "Clients MUST NOT send any more frames after the DISCONNECT frame is sent."
#[test]
fn the_receipt_of_disconnect_is_the_last_frame() {
    let edge = RunningAgent::for_subscribers();
    for (round, version) in STOMP_VERSIONS.into_iter().enumerate() {
        let mut client = ConformanceClient::new(&edge, version);
        let sends: String = (0..100)
            .map(|number| format_send_frame("a", &format!("receipt:{number}\n")))
            .collect();
        client
            .send_raw(sends + "DISCONNECT\nreceipt:bye\n\n\0" + &format_send_frame("late", "receipt:late\n"));

        for number in 0..100 {
            client.expect_receipt(&number.to_string());
        }
        client.expect_receipt("bye");
        client.expect_close();
        edge.wait_for_subscriber_counts(0, (round as i64 + 1) * 100);
    }
}

/// STOMP 1.2, "DISCONNECT": when its receipt comes, the agent has processed all ACKs before it.
#[test]
fn the_receipt_of_disconnect_comes_after_earlier_acks_are_processed() {
    let edge = RunningAgent::for_subscribers();
    publish_metric(&edge, "a");
    let mut client = ConformanceClient::with_subscription(&edge, "1.2", "ack:client\n");
    let id = client.expect_metric("a");

    client.send_raw(format!("ACK\nid:{id}\n\n\0"));
    client.send_with_receipt("DISCONNECT\n");

    let counters = edge
        .agent
        .link_status(tests::deployment::running_agent::SUBSCRIBER_LINK);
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
    let edge = RunningAgent::for_subscribers();
    for (version, has_ack) in [("1.0", false), ("1.1", false), ("1.2", true)] {
        let mut client = ConformanceClient::with_subscription(&edge, version, "ack:client\n");
        let messages = ["a", "b"].map(|name| {
            publish_metric(&edge, name);
            client.expect_frame("MESSAGE")
        });

        for message in &messages {
            assert_eq!(message.header("destination"), Some("/queue/graphite"));
            assert_eq!(message.header("subscription"), Some("s"));
            assert_eq!(message.header("content-type"), Some("text/plain"));
            assert_eq!(message.header("content-length"), Some(&*message.body.len().to_string()));
            assert_eq!(message.header("ack").is_some(), has_ack, "{version}");
        }

        let [first, second] = messages
            .each_ref()
            .map(|message| message.header("message-id").unwrap());
        assert_ne!(first, second);
        let id = if version == "1.2" {
            "id"
        } else {
            "subscription:s\nmessage-id"
        };
        client.send_with_receipt(&format!("ACK\n{id}:{second}\n"));
    }
}

/// STOMP 1.2, "Connecting": the stream opens with CONNECT, or STOMP.
#[test]
fn connect_and_stomp_both_get_a_response() {
    let edge = RunningAgent::for_subscribers();
    for command in ["CONNECT", "STOMP"] {
        let mut stream = TcpStream::connect(edge.stomp_address()).unwrap();
        write!(stream, "{command}\r\naccept-version:1.2\r\nhost:h\r\n\r\n\0").unwrap();

        let mut response = [0; 10];
        stream.read_exact(&mut response).unwrap();
        assert_eq!(&response, b"CONNECTED\n");
    }
}
