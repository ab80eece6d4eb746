//! Rules for all frames, and heartbeats.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use tests::deployment::running_agent::Edge;
use tests::wait::{until, when};

use super::{TestClient, VERSIONS, append, line, send};

const BEATS: usize = 4;
/// Long enough for a busy machine, but too short if the agent used its own heartbeat interval instead of the client's.
const BEATS_LIMIT: Duration = Duration::from_secs(15);

/// STOMP 1.2, "Value Encoding": "C style string literal escapes are used to encode any CR, LF or colon"; a
/// MESSAGE names the subscription by the `id` of its SUBSCRIBE.
#[test]
fn header_escapes_come_back_as_escapes() {
    let edge = Edge::keeping();
    for (version, id) in [("1.2", r"a\cb\\c\r\n"), ("1.1", r"a\cb\\c\n"), ("1.0", r"a\cb")] {
        let mut client = TestClient::new(&edge, version);
        client.asks(&format!("SUBSCRIBE\nid:{id}\ndestination:/queue/graphite\n"));
        append(&edge, "a");
        assert_eq!(client.hears("MESSAGE").header("subscription"), Some(id), "{version}");
    }
}

/// STOMP 1.2, "Value Encoding": "Undefined escape sequences such as \t MUST be treated as a fatal protocol
/// error."
#[test]
fn undefined_escapes_are_fatal() {
    let edge = Edge::keeping();
    for (version, escape) in [("1.2", r"\t"), ("1.1", r"\r")] {
        let mut client = TestClient::new(&edge, version);
        client.say(send("a", &format!("receipt:asked\nx:{escape}\n")));
        let error = client.ends_with_error(escape);
        assert_eq!(error.header("receipt-id"), Some("asked"));
    }
}

/// STOMP 1.2, "Repeated Header Entries": "only the first header entry SHOULD be used as the value".
#[test]
fn the_first_of_repeated_headers_counts() {
    let edge = Edge::keeping();
    let mut client = TestClient::new(&edge, "1.2");

    client.say(send("a", "destination:/queue/other\nreceipt:first\nreceipt:second\n"));
    client.is_told("first");
}

/// STOMP 1.2, "Header content-length": "If a content-length header is included, this number of octets MUST be
/// read, regardless of whether or not there are NULL octets in the body."
#[test]
fn a_body_with_its_length_may_hold_nul() {
    let edge = Edge::keeping();
    let mut client = TestClient::new(&edge, "1.2");
    let body = format!("{}\nb\0ad 1 1700000000\n", line("good"));
    let length = body.len();

    client.say(format!("SEND\ndestination:/queue/graphite\ncontent-length:{length}\nreceipt:1\n\n{body}\0"));
    client.say(send("next", "receipt:2\n"));

    client.is_told("1");
    client.is_told("2");
    // The line with the NUL is invalid; the other two are accepted.
    edge.subscribers_had(0, 2);
}

/// STOMP 1.2, "STOMP Frames": "The NULL octet can be optionally followed by multiple EOLs."
#[test]
fn eols_may_follow_a_frame() {
    let edge = Edge::keeping();
    let mut client = TestClient::new(&edge, "1.2");

    client.say(format!("\n\r\n{}\n\r\n\n\n{}\r\n", send("a", "receipt:1\n"), send("b", "receipt:2\n")));
    client.is_told("1");
    client.is_told("2");
}

/// STOMP 1.2, "Size Limits": "servers MAY place maximum limits on: the number of frame headers [...], the
/// maximum length of header lines, the maximum size of a frame body. If these limits are exceeded the server
/// SHOULD send the client an ERROR frame and then close the connection."
#[test]
fn frames_over_the_size_limits_are_errors() {
    let edge = Edge::keeping();
    let check = |frame: &str, expected| {
        let mut client = TestClient::new(&edge, "1.2");
        client.say(frame);
        client.ends_with_error(expected);
    };

    let many_headers: String = (0..200).map(|number| format!("x-{number}:1\n")).collect();
    check(&send("a", &many_headers), "headers");
    check(&format!("SEND\nx:{}", "y".repeat(20_000)), "headers");
    check("SEND\ndestination:/queue/graphite\ncontent-length:100000000\n\n", "body");

    append(&edge, "others.do.not.notice");
}

/// STOMP 1.2, "Heart-beating": "the server MUST [...] send [...] every MAX(sx,cy) milliseconds". A heart-beat
/// is an EOL if there is nothing else to send. 0 means that the client wants none.
#[test]
fn heart_beats_come_as_often_as_agreed() {
    let edge = Edge::keeping();
    let open = |heart_beat| {
        let mut stream = TcpStream::connect(edge.stomp()).unwrap();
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

    heartbeat_client.set_read_timeout(Some(Duration::from_millis(1))).unwrap();
    let mut heartbeats = 0;
    until(BEATS_LIMIT, "beats", || {
        let mut octets = [0; 16];
        if let Ok(length) = heartbeat_client.read(&mut octets) {
            assert!(octets[..length].iter().all(|octet| *octet == b'\n') && length > 0, "{octets:?}");
            heartbeats += length;
        }
        when(heartbeats >= BEATS, heartbeats)
    });

    silent_client.set_read_timeout(Some(Duration::from_millis(1))).unwrap();
    let error = silent_client.read(&mut [0; 16]).unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut), "{error}");
}

/// STOMP 1.2, "SEND": "If the server cannot successfully process the SEND frame for any reason, the server
/// MUST send the client an ERROR frame and then close the connection."
#[test]
fn a_refused_send_gets_an_error_and_ends_the_connection() {
    let edge = Edge::keeping();
    for version in VERSIONS {
        let mut client = TestClient::new(&edge, version);
        client.say(send("a", "receipt:before\n"));
        client.say("SEND\ndestination:/queue/other\nreceipt:bad\n\na 1 2\0");

        client.is_told("before");
        assert_eq!(client.ends_with_error("unknown destination").header("receipt-id"), Some("bad"));
    }
}

/// STOMP 1.2, "Header receipt": "Any client frame other than CONNECT MAY specify a receipt header".
#[test]
fn every_frame_has_its_receipt() {
    let edge = Edge::keeping();
    append(&edge, "a");
    let mut client = TestClient::subscribed(&edge, "1.2", "ack:client-individual\n");
    let id = client.gets("a");

    client.asks("BEGIN\ntransaction:t\n");
    client.say(send("b", "transaction:t\nreceipt:send\n"));
    client.is_told("send");
    client.asks(&format!("ACK\nid:{id}\ntransaction:t\n"));
    client.asks("ABORT\ntransaction:t\n");

    client.asks(&format!("NACK\nid:{id}\n"));
    client.asks("UNSUBSCRIBE\nid:s\n");

    client.asks("BEGIN\ntransaction:t\n");
    client.asks("COMMIT\ntransaction:t\n");

    client.asks("DISCONNECT\n");
    client.ends();
}
