use bytes::Buf;

use super::*;

fn write_to_string(put: impl FnOnce(&mut BytesMut)) -> String {
    let mut out = BytesMut::new();
    put(&mut out);
    String::from_utf8(out.to_vec()).unwrap()
}

fn parse_text_frame(head: &str, body: &'static str, version: StompVersion) -> UpstreamFrame {
    let raw = UnparsedStompFrame {
        head: head.to_owned().into(),
        body: Bytes::from_static(body.as_bytes()),
        truncated_bytes: 0,
    };
    parse_frame(raw, version).unwrap()
}

fn parse_message(head: &str, version: StompVersion) -> MessageFrame {
    match parse_text_frame(head, "", version) {
        UpstreamFrame::Message(message) => message,
        other => panic!("{other:?}"),
    }
}

/// tokio-stomp does not write the extra headers of a message. Without `write_client_frame`, no SEND would have a
/// `receipt` or be persistent. When this test fails, `write_client_frame` may be unnecessary.
#[test]
fn tokio_stomp_omits_extra_headers_so_we_write_them() {
    let send = || ToServer::Send {
        destination: "/queue/q".into(),
        transaction: None,
        body: None,
    };
    let extra_headers = vec![(b"receipt".to_vec(), b"1".to_vec())];
    let without_headers = write_to_string(|out| {
        ClientCodec
            .encode(tokio_stomp::Message { content: send(), extra_headers }, out)
            .unwrap();
    });
    assert_eq!(without_headers, "SEND\ndestination:/queue/q\n\n\0");

    let headers = [("receipt", "1"), ("x", "a:b\n")];
    let mut outbox = StompFrameWriteQueue::default();
    let body = Bytes::from_static(b"a\0b");
    write_send_frame("/queue/q", headers.into_iter(), &body, StompVersion::V1_2, &mut outbox);
    assert_eq!(
        outbox.chunk(),
        b"SEND\nreceipt:1\nx:a\\cb\\n\ncontent-length:3\ndestination:/queue/q\n\na\0b\0"
    );
}

/// Without unescaping, an id would be escaped twice in its ACK. ActiveMQ's ids have many `\c`.
#[test]
fn an_ack_repeats_the_escaped_id_of_the_message() {
    let head = "MESSAGE\nack:ID\\chost-1\\\\x\nmessage-id:m\\c1\nsubscription:0\ndestination:/queue/q\n\n";
    let (_, raw) = head.split_once("ack:").unwrap();
    let raw_id = raw.split('\n').next().unwrap();

    let message = parse_message(head, StompVersion::V1_2);
    assert_eq!(message.ack, AckToken::Ack("ID:host-1\\x".to_owned()));
    assert_eq!(message.id, "m:1");

    let ack = write_to_string(|out| write_ack_frame(&message.ack, StompVersion::V1_2, out));
    assert_eq!(ack, format!("ACK\nid:{raw_id}\n\n\0"));
}

#[test]
fn before_1_2_an_ack_has_a_message_id_and_no_id() {
    let head = "MESSAGE\nmessage-id:m\\c1\nsubscription:0\ndestination:/queue/q\n\n";
    for (version, id) in [(StompVersion::V1_1, "m\\c1"), (StompVersion::V1_0, "m\\c1")] {
        let token = parse_message(head, version).ack;
        let ack = write_to_string(|out| write_ack_frame(&token, version, out));
        assert_eq!(ack, format!("ACK\nmessage-id:{id}\nsubscription:0\n\n\0"));

        let nack = write_to_string(|out| write_nack_frame(&token, "no", version, out));
        assert_eq!(nack, format!("NACK\npacketboat-reason:no\nmessage-id:{id}\nsubscription:0\n\n\0"));
    }
}

#[test]
fn the_reason_of_a_nack_is_one_line_of_bounded_length() {
    let token = AckToken::Ack("0-1".to_owned());
    let nack = write_to_string(|out| write_nack_frame(&token, "loop: a\nb", StompVersion::V1_2, out));
    assert_eq!(nack, "NACK\npacketboat-reason:loop\\c a b\nid:0-1\n\n\0");

    let nack = write_to_string(|out| write_nack_frame(&token, &"x".repeat(1000), StompVersion::V1_2, out));
    assert!(nack.contains(&format!(":{}…\n", "x".repeat(MAX_ERROR_TEXT_CHARS))), "{nack}");
}

#[test]
fn a_1_0_message_without_a_subscription_is_read() {
    let message = parse_message("MESSAGE\ndestination:/queue/q\nmessage-id:7\n\n", StompVersion::V1_0);
    assert_eq!(message.destination, "/queue/q");
    assert_eq!(message.ack, AckToken::MessageId { message_id: "7".into(), subscription: String::new() });
}

#[test]
fn the_first_of_repeated_headers_counts() {
    let head = "MESSAGE\nx:1\nx:2\ndestination:/q\nmessage-id:1\nsubscription:0\n\n";
    assert_eq!(parse_message(head, StompVersion::V1_2).headers.get("x"), Some("1"));
}

#[test]
fn connected_keeps_its_headers() {
    let head = "CONNECTED\nversion:1.2\nserver:packetboat/0.7.0\npacketboat-wire:1\nheart-beat:0,0\n\n";
    let UpstreamFrame::Connected(connected) = parse_text_frame(head, "", StompVersion::V1_2) else {
        panic!()
    };

    assert_eq!(connected.version, StompVersion::V1_2);
    assert_eq!(connected.server.as_deref(), Some("packetboat/0.7.0"));
    assert_eq!(connected.headers.get("packetboat-wire"), Some("1"));
    assert_eq!(connected.heart_beat.as_deref(), Some("0,0"));
}

#[test]
fn unknown_commands_and_versions_are_errors() {
    for head in ["FOO\n\n", "CONNECTED\nversion:2.0\n\n", "RECEIPT\n\n"] {
        let raw = UnparsedStompFrame { head: head.into(), body: Bytes::new(), truncated_bytes: 0 };
        assert!(parse_frame(raw, StompVersion::V1_2).is_err(), "{head}");
    }
}

#[track_caller]
fn assert_error_text(head: &str, body: &'static str, expected: &str) {
    let UpstreamFrame::Error(message) = parse_text_frame(head, body, StompVersion::V1_2) else {
        panic!()
    };
    assert_eq!(message, expected);
}

#[test]
fn an_error_becomes_one_line() {
    assert_error_text("ERROR\nmessage:Bad CONNECT\n\n", "Access refused\n", "Bad CONNECT: Access refused");
    assert_error_text("ERROR\nmessage:no\\n\\cway\n\n", "", "no :way");
    assert_error_text(
        "ERROR\nmessage:too bad\n\n",
        "\njava.lang.X: too bad\n\tat Y\n",
        "java.lang.X: too bad",
    );
    assert_error_text("ERROR\n\n", "", "ERROR without a message");
    assert_error_text("ERROR\n\n", "a\x1b[31mb", "a [31mb");

    let UpstreamFrame::Error(long_text) =
        parse_text_frame(&format!("ERROR\nmessage:{}\n\n", "ä".repeat(1000)), "", StompVersion::V1_2)
    else {
        panic!()
    };
    assert_eq!(long_text.chars().count(), MAX_ERROR_TEXT_CHARS + 1);
}
