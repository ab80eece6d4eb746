//! SUBSCRIBE, UNSUBSCRIBE, ACK and NACK.

use tests::clients::stomp::RawStompFrame;
use tests::deployment::running_agent::RunningAgent;

use super::{ConformanceClient, STOMP_VERSIONS, metric_line, publish_metric};

/// STOMP 1.2, "SUBSCRIBE": "If the server cannot successfully create the subscription, the server MUST send
/// the client an ERROR frame and then close the connection."
#[test]
fn an_invalid_subscription_gets_an_error_and_ends_the_connection() {
    let edge = RunningAgent::for_subscribers();
    for (headers, expected) in [
        ("id:s\ndestination:/queue/other\n", "unknown destination"),
        ("id:s\n", "is missing the destination header"),
        ("destination:/queue/graphite\n", "is missing the id header"),
        ("id:s\ndestination:/topic/graphite\n", "is a topic"),
        ("id:s\ndestination:/queue/graphite\nack:perhaps\n", "\"perhaps\""),
        ("id:s\ndestination:/queue/graphite\nselector:a = 1\n", "selectors are not supported"),
    ] {
        let mut client = ConformanceClient::new(&edge, "1.2");
        client.send_raw(format!("SUBSCRIBE\n{headers}receipt:asked\n\n\0"));
        assert_eq!(client.expect_error_and_close(expected).header("receipt-id"), Some("asked"));
    }
}

/// STOMP 1.2, "SUBSCRIBE id Header": "Within the same connection, different subscriptions MUST use different
/// subscription identifiers"; another connection may use them, and so may a later subscription.
#[test]
fn subscription_ids_are_unique_in_a_session() {
    let edge = RunningAgent::for_subscribers();
    let mut first_client = ConformanceClient::with_subscription(&edge, "1.2", "");
    let mut other_client = ConformanceClient::with_subscription(&edge, "1.2", "");

    first_client.send_with_receipt("UNSUBSCRIBE\nid:s\n");
    first_client.send_with_receipt("SUBSCRIBE\nid:s\ndestination:/queue/graphite\n");

    first_client.send_raw("SUBSCRIBE\nid:s\ndestination:/queue/graphite\n\n\0");
    first_client.expect_error_and_close("is already open");
    other_client.assert_no_pending_frames();
}

/// STOMP 1.0, "SUBSCRIBE": the id is optional. Without it, UNSUBSCRIBE names the destination, and ACK names
/// only the message.
#[test]
fn version_1_0_subscribes_without_an_id() {
    let edge = RunningAgent::for_subscribers();
    publish_metric(&edge, "a");
    let mut client = ConformanceClient::new(&edge, "1.0");

    client.send_with_receipt("SUBSCRIBE\ndestination:/queue/graphite\nack:client\n");
    let message = client.expect_frame("MESSAGE");
    assert_eq!(message.header("subscription"), None);
    assert_eq!(message.header("ack"), None);

    client.send_with_receipt(&format!("ACK\nmessage-id:{}\n", message.header("message-id").unwrap()));
    client.send_with_receipt("UNSUBSCRIBE\ndestination:/queue/graphite\n");
    edge.wait_for_subscriber_counts(1, 0);
}

/// STOMP 1.2, "SUBSCRIBE ack Header": "The default value is auto": "The server will assume the client has
/// received the message as soon as it sends it".
#[test]
fn without_an_ack_header_messages_need_no_ack() {
    let edge = RunningAgent::for_subscribers();
    for (round, version) in STOMP_VERSIONS.into_iter().enumerate() {
        publish_metric(&edge, "a");
        let mut client = ConformanceClient::with_subscription(&edge, version, "");
        assert_eq!(client.expect_frame("MESSAGE").header("ack"), None);
        edge.wait_for_subscriber_counts(round as i64 + 1, 0);
    }
}

/// STOMP 1.2, "SUBSCRIBE ack Header", client: "the acknowledgment operates on all messages received by the
/// client up to and including the message"; "If the connection fails before a client sends an ACK frame for
/// the message the server will assume the message has not been processed and MAY redeliver".
#[test]
fn a_cumulative_ack_does_not_cover_later_messages() {
    let edge = RunningAgent::for_subscribers();
    for (round, version) in STOMP_VERSIONS.into_iter().enumerate() {
        let mut client = ConformanceClient::with_subscription(&edge, version, "ack:client\n");
        let [_, second, _] = client.publish_and_receive(&edge, ["a", "b", "c"]);

        let id = if version == "1.2" {
            "id"
        } else {
            "subscription:s\nmessage-id"
        };
        client.send_with_receipt(&format!("ACK\n{id}:{second}\n"));
        let delivered = round as i64 * 3;
        edge.wait_for_subscriber_counts(delivered + 2, 1);
        drop(client);

        let mut next_client = ConformanceClient::with_subscription(&edge, version, "");
        let message = next_client.expect_frame("MESSAGE");
        assert_eq!(message.body_text(), metric_line("c"));
        assert_eq!(message.header("redelivered"), Some("true"));
        edge.wait_for_subscriber_counts(delivered + 3, 0);
    }
}

/// STOMP 1.2, "SUBSCRIBE ack Header", client-individual: "the ACK or NACK message operates on individual
/// messages". 1.1 has it too.
#[test]
fn an_individual_ack_does_not_cover_earlier_messages() {
    let edge = RunningAgent::for_subscribers();
    for version in ["1.1", "1.2"] {
        let mut client = ConformanceClient::with_subscription(&edge, version, "ack:client-individual\n");
        let [_, second] = client.publish_and_receive(&edge, ["a", "b"]);

        let id = if version == "1.2" {
            "id"
        } else {
            "subscription:s\nmessage-id"
        };
        client.send_with_receipt(&format!("ACK\n{id}:{second}\n"));
        drop(client);

        ConformanceClient::with_subscription(&edge, version, "").expect_metric("a");
    }
    edge.wait_for_subscriber_counts(4, 0);
}

/// STOMP 1.2, "UNSUBSCRIBE": "to remove an existing subscription. Once the subscription is removed the STOMP
/// connections will no longer receive messages from that subscription." Other subscriptions stay open.
#[test]
fn unsubscribe_ends_one_subscription() {
    let edge = RunningAgent::for_subscribers();
    let mut client = ConformanceClient::with_subscription(&edge, "1.2", "");
    client.send_with_receipt("SUBSCRIBE\nid:t\ndestination:/queue/graphite\n");

    client.send_with_receipt("UNSUBSCRIBE\nid:s\n");
    for _ in 0..4 {
        publish_metric(&edge, "a");
        assert_eq!(client.expect_frame("MESSAGE").header("subscription"), Some("t"));
    }

    client.send_with_receipt("UNSUBSCRIBE\nid:t\n");
    publish_metric(&edge, "b");
    let mut other_client = ConformanceClient::with_subscription(&edge, "1.2", "");
    other_client.expect_metric("b");
    client.assert_no_pending_frames();

    client.send_raw("UNSUBSCRIBE\nid:s\n\n\0");
    client.expect_error_and_close("there is no open subscription");
}

/// STOMP 1.2, "ACK": "The ACK frame MUST include an id header matching the ack header of the MESSAGE being
/// acknowledged."
#[test]
fn an_ack_names_a_message() {
    let edge = RunningAgent::for_subscribers();
    for (frame, expected) in [
        ("ACK\n\n\0", "is missing the id header"),
        ("ACK\nmessage-id:0-0\nsubscription:s\n\n\0", "is missing the id header"),
        ("ACK\nid:7-7\n\n\0", "was not sent in this session"),
        ("NACK\n\n\0", "is missing the id header"),
        ("NACK\nid:7-7\n\n\0", "was not sent in this session"),
    ] {
        let mut client = ConformanceClient::with_subscription(&edge, "1.2", "ack:client\n");
        client.send_raw(frame);
        client.expect_error_and_close(expected);
    }
}

/// STOMP 1.2, "NACK": "NACK is the opposite of ACK. It is used to tell the server that the client did not
/// consume the message."
#[test]
fn nacked_messages_are_redelivered() {
    let edge = RunningAgent::for_subscribers();
    let mut client = ConformanceClient::with_subscription(&edge, "1.2", "ack:client\n");
    let [_, second] = client.publish_and_receive(&edge, ["a", "b"]);

    // In the mode `client`, a NACK is cumulative, like an ACK.
    client.send_with_receipt(&format!("NACK\nid:{second}\n"));

    let mut redeliveries = [client.expect_frame("MESSAGE"), client.expect_frame("MESSAGE")];
    assert!(
        redeliveries
            .iter()
            .all(|message| message.header("redelivered") == Some("true")),
        "{redeliveries:?}"
    );
    redeliveries.sort_by_key(RawStompFrame::body_text);
    assert_eq!(redeliveries.each_ref().map(RawStompFrame::body_text), ["a", "b"].map(metric_line));
    edge.wait_for_subscriber_counts(0, 2);
}

/// STOMP 1.0 has no NACK: "Client Commands".
#[test]
fn version_1_0_has_no_nack() {
    let edge = RunningAgent::for_subscribers();
    publish_metric(&edge, "a");
    let mut client = ConformanceClient::with_subscription(&edge, "1.0", "ack:client\n");
    let id = client.expect_metric("a");

    client.send_raw(format!("NACK\nmessage-id:{id}\n\n\0"));
    client.expect_error_and_close("STOMP 1.0 does not support NACK");
}
