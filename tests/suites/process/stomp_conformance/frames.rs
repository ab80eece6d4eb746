//! Rules for all frames, and heartbeats.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use tests::deployment::running_agent::RunningAgent;
use tests::wait::{ok_if, poll_until};

use super::{ConformanceClient, STOMP_VERSIONS, format_send_frame, metric_line, publish_metric};

const EXPECTED_HEARTBEATS: usize = 4;
/// Long enough for a busy machine, but too short if the agent used its own heartbeat interval instead of the client's.
const HEARTBEATS_TIMEOUT: Duration = Duration::from_secs(15);

/// STOMP 1.2, "Value Encoding": "C style string literal escapes are used to encode any CR, LF or colon"; a
/// MESSAGE names the subscription by the `id` of its SUBSCRIBE.
#[test]
fn header_escapes_come_back_as_escapes() {
    let edge = RunningAgent::for_subscribers();
    for (version, id) in [("1.2", r"a\cb\\c\r\n"), ("1.1", r"a\cb\\c\n"), ("1.0", r"a\cb")] {
        let mut client = ConformanceClient::new(&edge, version);
        client.send_with_receipt(&format!("SUBSCRIBE\nid:{id}\ndestination:/queue/graphite\n"));
        publish_metric(&edge, "a");
        assert_eq!(client.expect_frame("MESSAGE").header("subscription"), Some(id), "{version}");
    }
}

/// STOMP 1.2, "Value Encoding": "Undefined escape sequences such as \t MUST be treated as a fatal protocol
/// error."
#[test]
fn undefined_escapes_are_fatal() {
    let edge = RunningAgent::for_subscribers();
    for (version, escape) in [("1.2", r"\t"), ("1.1", r"\r")] {
        let mut client = ConformanceClient::new(&edge, version);
        client.send_raw(format_send_frame("a", &format!("receipt:asked\nx:{escape}\n")));
        let error = client.expect_error_and_close(escape);
        assert_eq!(error.header("receipt-id"), Some("asked"));
    }
}

/// STOMP 1.2, "Repeated Header Entries": "only the first header entry SHOULD be used as the value".
#[test]
fn the_first_of_repeated_headers_counts() {
    let edge = RunningAgent::for_subscribers();
    let mut client = ConformanceClient::new(&edge, "1.2");

    client.send_raw(format_send_frame("a", "destination:/queue/other\nreceipt:first\nreceipt:second\n"));
    client.expect_receipt("first");
}

/// STOMP 1.2, "Header content-length": "If a content-length header is included, this number of octets MUST be
/// read, regardless of whether or not there are NULL octets in the body."
#[test]
fn a_body_with_its_length_may_hold_nul() {
    let edge = RunningAgent::for_subscribers();
    let mut client = ConformanceClient::new(&edge, "1.2");
    let body = format!("{}\nb\0ad 1 1700000000\n", metric_line("good"));
    let length = body.len();

    client.send_raw(format!(
        "SEND\ndestination:/queue/graphite\ncontent-length:{length}\nreceipt:1\n\n{body}\0"
    ));
    client.send_raw(format_send_frame("next", "receipt:2\n"));

    client.expect_receipt("1");
    client.expect_receipt("2");
    // The line with the NUL is invalid; the other two are accepted.
    edge.wait_for_subscriber_counts(0, 2);
}

/// STOMP 1.2, "STOMP Frames": "The NULL octet can be optionally followed by multiple EOLs."
#[test]
fn eols_may_follow_a_frame() {
    let edge = RunningAgent::for_subscribers();
    let mut client = ConformanceClient::new(&edge, "1.2");

    client.send_raw(format!(
        "\n\r\n{}\n\r\n\n\n{}\r\n",
        format_send_frame("a", "receipt:1\n"),
        format_send_frame("b", "receipt:2\n")
    ));
    client.expect_receipt("1");
    client.expect_receipt("2");
}

/// STOMP 1.2, "Size Limits": "servers MAY place maximum limits on: the number of frame headers [...], the
/// maximum length of header lines, the maximum size of a frame body. If these limits are exceeded the server
/// SHOULD send the client an ERROR frame and then close the connection."
#[test]
fn frames_over_the_size_limits_are_errors() {
    let edge = RunningAgent::for_subscribers();
    let check = |frame: &str, expected| {
        let mut client = ConformanceClient::new(&edge, "1.2");
        client.send_raw(frame);
        client.expect_error_and_close(expected);
    };

    let many_headers: String = (0..200).map(|number| format!("x-{number}:1\n")).collect();
    check(&format_send_frame("a", &many_headers), "headers");
    check(&format!("SEND\nx:{}", "y".repeat(20_000)), "headers");
    check("SEND\ndestination:/queue/graphite\ncontent-length:100000000\n\n", "body");

    publish_metric(&edge, "others.do.not.notice");
}

/// STOMP 1.2, "Heart-beating": "the server MUST [...] send [...] every MAX(sx,cy) milliseconds". A heart-beat
/// is an EOL if there is nothing else to send. 0 means that the client wants none.
#[test]
fn heart_beats_come_as_often_as_agreed() {
    let edge = RunningAgent::for_subscribers();
    let open = |heart_beat| {
        let mut stream = TcpStream::connect(edge.stomp_address()).unwrap();
        let connect = format!("CONNECT\naccept-version:1.2\nhost:h\nheart-beat:{heart_beat}\n\n\0");
        stream.write_all(connect.as_bytes()).unwrap();

        let mut response = [0; 4096];
        let length = stream.read(&mut response).unwrap();
        // The first heartbeat may arrive in the same read.
        let frame = response[..length].trim_ascii_end();
        assert!(frame.ends_with(b"\0"), "{:?}", String::from_utf8_lossy(frame));
        stream
    };

    let mut heartbeat_client = open("0,1000");
    let mut silent_client = open("0,0");

    heartbeat_client
        .set_read_timeout(Some(Duration::from_millis(1)))
        .unwrap();
    let mut heartbeats = 0;
    poll_until(HEARTBEATS_TIMEOUT, "beats", || {
        let mut octets = [0; 16];
        if let Ok(length) = heartbeat_client.read(&mut octets) {
            assert!(octets[..length].iter().all(|octet| *octet == b'\n') && length > 0, "{octets:?}");
            heartbeats += length;
        }
        ok_if(heartbeats >= EXPECTED_HEARTBEATS, heartbeats)
    });

    silent_client
        .set_read_timeout(Some(Duration::from_millis(1)))
        .unwrap();
    let error = silent_client.read(&mut [0; 16]).unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut), "{error}");
}

/// STOMP 1.2, "SEND": "If the server cannot successfully process the SEND frame for any reason, the server
/// MUST send the client an ERROR frame and then close the connection."
#[test]
fn a_rejected_send_gets_an_error_and_ends_the_connection() {
    let edge = RunningAgent::for_subscribers();
    for version in STOMP_VERSIONS {
        let mut client = ConformanceClient::new(&edge, version);
        client.send_raw(format_send_frame("a", "receipt:before\n"));
        client.send_raw("SEND\ndestination:/queue/other\nreceipt:bad\n\na 1 2\0");

        client.expect_receipt("before");
        assert_eq!(
            client
                .expect_error_and_close("unknown destination")
                .header("receipt-id"),
            Some("bad")
        );
    }
}

/// STOMP 1.2, "Header receipt": "Any client frame other than CONNECT MAY specify a receipt header".
#[test]
fn every_frame_has_its_receipt() {
    let edge = RunningAgent::for_subscribers();
    publish_metric(&edge, "a");
    let mut client = ConformanceClient::with_subscription(&edge, "1.2", "ack:client-individual\n");
    let id = client.expect_metric("a");

    client.send_with_receipt("BEGIN\ntransaction:t\n");
    client.send_raw(format_send_frame("b", "transaction:t\nreceipt:send\n"));
    client.expect_receipt("send");
    client.send_with_receipt(&format!("ACK\nid:{id}\ntransaction:t\n"));
    client.send_with_receipt("ABORT\ntransaction:t\n");

    client.send_with_receipt(&format!("NACK\nid:{id}\n"));
    client.send_with_receipt("UNSUBSCRIBE\nid:s\n");

    client.send_with_receipt("BEGIN\ntransaction:t\n");
    client.send_with_receipt("COMMIT\ntransaction:t\n");

    client.send_with_receipt("DISCONNECT\n");
    client.expect_close();
}
