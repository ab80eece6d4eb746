use std::time::Duration;

use access::clients::budget::ResourceBudget;

use super::super::decode::{ClientFrameDecodeOutcome, ClientFrameDecoder};
use super::super::{StompServerSettings, StompSessionLimits};
use super::*;

const NOW_SECONDS: i64 = 1_700_000_000;

fn settings() -> StompServerSettings {
    StompServerSettings::new("acme", "us-east", vec!["/queue/graphite".to_owned()])
}

/// A session without sockets that shows which frames are sent, and when.
struct SessionFixture {
    session: StompServerSession,
    decoder: ClientFrameDecoder,
    context: FrameHandlingContext<'static>,
    /// The heartbeat intervals negotiated by the last CONNECT.
    heartbeats: Option<NegotiatedHeartbeats>,
    /// The lines of the last COMMIT.
    committed_lines: Option<String>,
    is_closed: bool,
}

impl SessionFixture {
    fn new() -> Self {
        Self::with_settings(settings())
    }

    fn with_settings(settings: StompServerSettings) -> Self {
        let memory_share = ResourceBudget::new(settings.limits.memory_budget_bytes).empty_share(None);
        let decoder = ClientFrameDecoder::new(&settings.limits);
        let subscriber_slot = ResourceBudget::new(settings.limits.max_subscribers).empty_share(None);
        let session = StompServerSession::new(Arc::new(settings), 7, memory_share, subscriber_slot);
        let context = FrameHandlingContext {
            now: Instant::now(),
            now_seconds: NOW_SECONDS,
            full_queues: &[false],
        };
        Self {
            session,
            decoder,
            context,
            heartbeats: None,
            committed_lines: None,
            is_closed: false,
        }
    }

    /// A session that speaks `version`.
    fn connected(version: &str) -> Self {
        let mut client = Self::new();
        client.feed_input(&format!("CONNECT\naccept-version:{version}\nhost:h\n\n\0"));
        assert!(client.session.is_connected());
        client
    }

    /// Feeds `input`, and returns the frames that are sent immediately. NUL is shown as `^@`.
    fn feed_input(&mut self, input: &str) -> String {
        let mut input = input.as_bytes();
        while let Ok(ClientFrameDecodeOutcome::Frame(frame, bytes)) =
            self.decoder.decode(self.session.version(), input)
        {
            input = &input[bytes..];
            match self.session.on_frame(&frame, self.context) {
                StompSessionAction::Continue => {}
                StompSessionAction::Authenticate(_) => {
                    match self.session.on_authenticated(Permissions::unrestricted()) {
                        StompSessionAction::Open(heartbeats) => {
                            self.decoder.on_session_open(None);
                            self.heartbeats = Some(heartbeats);
                        }
                        action => panic!("{action:?}"),
                    }
                }
                StompSessionAction::Open(heartbeats) => self.heartbeats = Some(heartbeats),
                StompSessionAction::Commit(TransactionToCommit { lines: mut lines_and_receipts, .. }, _) => {
                    let lines = lines_and_receipts.lines_by_queue.remove(0).text;
                    self.committed_lines = Some(String::from_utf8(lines).unwrap());
                    self.session
                        .buffered_lines
                        .receipts
                        .append(lines_and_receipts.receipts);
                }
                action @ (StompSessionAction::StorePeerBatch { .. }
                | StompSessionAction::ApplyWatermark(..)
                | StompSessionAction::Subscribe(_)
                | StompSessionAction::Unsubscribe(_)
                | StompSessionAction::Confirm { .. }
                | StompSessionAction::SetAside { .. }) => panic!("{action:?}"),
                StompSessionAction::Close { final_frames, .. } => {
                    self.session.replies.extend(final_frames);
                    self.is_closed = true;
                    break;
                }
            }
        }
        format_frames(&std::mem::take(&mut self.session.replies))
    }

    /// Returns the queue that `input`, a complete or partial frame, would wait for if every queue were full.
    fn blocking_queue(&self, input: &str) -> Option<usize> {
        let version = self.session.version();
        let mut decoder = ClientFrameDecoder::new(&settings().limits);
        if let Ok(ClientFrameDecodeOutcome::Frame(frame, _)) = decoder.decode(version, input.as_bytes()) {
            return self.session.queue_awaiting_capacity(&frame, &[true]);
        }
        self.session
            .queue_awaiting_capacity(&decoder.partial_head(version, input.as_bytes())?, &[true])
    }

    /// The frames that are sent once everything is on disk.
    fn finish_commit(&mut self) -> String {
        self.session.buffered_lines.lines_by_queue[0].clear();
        format_frames(&std::mem::take(&mut self.session.buffered_lines.receipts.frames))
    }

    fn buffered_lines(&self) -> &str {
        std::str::from_utf8(&self.session.buffered_lines.lines_by_queue[0].text).unwrap()
    }

    /// Checks that `input` ends the session with an ERROR that contains `expected`, and with no other frame.
    #[track_caller]
    fn assert_rejected(&mut self, input: &str, expected: &str) -> String {
        let error = self.feed_input(input);
        assert!(self.is_closed, "{input:?} is not rejected: {error}");
        assert!(error.starts_with("ERROR\n"), "{error}");
        let body = error.rsplit("\n\n").next().unwrap();
        assert!(body.contains(expected), "{body:?} does not contain {expected:?}");
        error
    }
}

fn format_frames(bytes: &[u8]) -> String {
    String::from_utf8(bytes.to_vec()).unwrap().replace("\0\n", "^@\n")
}

const SEND: &str = "SEND\ndestination:/queue/graphite\nreceipt:1\n\na.b 1 1600000000\n\0";

/// The headers of CONNECTED that are meant for other nodes.
const NODE_HEADERS: &str = "packetboat-wire:1\npacketboat-encodings:plain\npacketboat-node:us-east\n";

/// STOMP 1.2, "CONNECT or STOMP Frame" and "CONNECTED Frame".
#[test]
fn connect_response_contains_version_session_server_and_heartbeat() {
    let server = concat!("packetboat/", env!("CARGO_PKG_VERSION"));
    let expected = format!(
        "CONNECTED\nversion:1.2\nsession:packetboat-7\nserver:{server}\n{NODE_HEADERS}heart-beat:1000,10000\n\n^@\n"
    );

    for command in ["CONNECT", "STOMP"] {
        let input = format!("{command}\naccept-version:1.0,1.1,1.2\nhost:any\nlogin:any\npasscode:any\n\n\0");
        assert_eq!(SessionFixture::new().feed_input(&input), expected);
    }
}

/// STOMP 1.0, "CONNECT": no accept-version, and a session header in the response. The Ruby gem connects like this.
#[test]
fn a_client_that_names_no_version_gets_1_0() {
    let server = concat!("packetboat/", env!("CARGO_PKG_VERSION"));
    let connected = SessionFixture::new()
        .feed_input("CONNECT\ncontent-type:text/plain; charset=UTF-8\ncontent-length:0\n\n\0\n");
    assert_eq!(
        connected,
        format!("CONNECTED\nversion:1.0\nsession:packetboat-7\nserver:{server}\n{NODE_HEADERS}\n^@\n")
    );
}

/// STOMP 1.2, "Protocol Negotiation": the highest version that both sides support.
#[test]
fn the_highest_common_version_is_used() {
    for (accept, version) in [("1.0", "1.0"), ("1.1,1.0", "1.1"), ("1.2, 1.1", "1.2"), ("1.1,2.0", "1.1")] {
        let response = SessionFixture::new().feed_input(&format!("CONNECT\naccept-version:{accept}\n\n\0"));
        assert!(response.contains(&format!("version:{version}\n")), "{accept}: {response}");
    }
}

/// STOMP 1.2, "Protocol Negotiation": no version in common is an ERROR that lists ours.
#[test]
fn the_error_without_a_common_version_lists_ours() {
    for accept in ["2.0", "", "1.3,x"] {
        let error = SessionFixture::new()
            .assert_rejected(&format!("CONNECT\naccept-version:{accept}\n\n\0"), "no common version");
        assert!(error.contains("\nversion:1.0,1.1,1.2\n"), "{error}");
    }
}

/// STOMP 1.2, "Heart-beating": the longer of the offered and the requested interval applies; 0 disables heartbeats.
#[test]
fn heartbeats_come_at_the_slower_of_both_intervals() {
    let interval = |seconds| Some(Duration::from_secs(seconds));
    for (header, server_interval, client_interval) in [
        ("0,0", None, None),
        ("500,500", interval(1), interval(10)),
        ("20000,30000", interval(30), interval(20)),
        ("0,5000", interval(5), None),
        ("5000,0", None, interval(10)),
        (" 5000 , 0 ", None, interval(10)),
    ] {
        let mut client = SessionFixture::new();
        client.feed_input(&format!("CONNECT\naccept-version:1.1\nheart-beat:{header}\n\n\0"));
        assert_eq!(
            client.heartbeats,
            Some(NegotiatedHeartbeats { server_interval, client_interval }),
            "{header}"
        );
    }

    let mut client = SessionFixture::new();
    client.feed_input("CONNECT\naccept-version:1.2\n\n\0");
    assert_eq!(
        client.heartbeats,
        Some(NegotiatedHeartbeats { server_interval: None, client_interval: None }),
        "without the header"
    );
}

#[test]
fn a_malformed_heartbeat_is_rejected() {
    for header in ["1000", "a,b", "-1,0", "1,2,3", ""] {
        let input = format!("CONNECT\naccept-version:1.2\nheart-beat:{header}\n\n\0");
        SessionFixture::new().assert_rejected(&input, "such as heart-beat:10000,10000");
    }
}

/// STOMP 1.2, "Connecting": CONNECT comes first, and once.
#[test]
fn connect_comes_first_and_once() {
    SessionFixture::new().assert_rejected(SEND, "SEND before CONNECT");
    SessionFixture::connected("1.2").assert_rejected("STOMP\n\n\0", "duplicate STOMP");
}

/// STOMP 1.2, "Body": only SEND may have a body. STOMP 1.0 has no such rule.
#[test]
fn only_send_has_a_body() {
    let input = "BEGIN\ntransaction:t\nreceipt:1\n\nbody\0";
    SessionFixture::connected("1.2").assert_rejected(input, "BEGIN has a body");
    SessionFixture::connected("1.1").assert_rejected(input, "BEGIN has a body");
    assert_eq!(SessionFixture::connected("1.0").feed_input(input), "RECEIPT\nreceipt-id:1\n\n^@\n");
}

/// STOMP 1.2, "RECEIPT": each receipt covers its own frame, and is sent after the commit.
#[test]
fn a_send_is_receipted_after_its_commit() {
    let mut client = SessionFixture::connected("1.2");
    assert_eq!(client.feed_input(SEND), "");
    assert_eq!(
        client.feed_input(
            "SEND\ndestination:/queue/graphite\nreceipt:a\\cb\n\nc 2 1600000000\nd 3 1600000000\0"
        ),
        ""
    );

    assert_eq!(client.buffered_lines(), "a.b 1 1600000000\nc 2 1600000000\nd 3 1600000000\n");
    assert_eq!(client.session.buffered_lines.receipts.first_id.as_deref(), Some(&b"1"[..]));
    assert_eq!(client.finish_commit(), "RECEIPT\nreceipt-id:1\n\n^@\nRECEIPT\nreceipt-id:a\\cb\n\n^@\n");
}

#[test]
fn a_send_without_receipt_gets_no_response() {
    let mut client = SessionFixture::connected("1.0");
    assert_eq!(client.feed_input("SEND\ndestination:/queue/graphite\n\na.b 1\0"), "");
    assert_eq!(client.buffered_lines(), format!("a.b 1 {NOW_SECONDS}\n"));
    assert_eq!(client.finish_commit(), "");
}

/// The `packetboat-*` headers are ignored unless the client is a node.
#[test]
fn packetboat_headers_are_ignored() {
    let mut client = SessionFixture::connected("1.2");
    let input =
        "SEND\ndestination:/queue/graphite\npacketboat-origin:x\npacketboat-seq:1-1\n\na 1 1700000002\n\0";
    assert_eq!(client.feed_input(input), "");
    assert_eq!(client.buffered_lines(), "a 1 1700000002\n");
}

/// STOMP 1.2, "SEND": the destination.
#[test]
fn the_error_for_an_unknown_destination_lists_the_known_ones() {
    let send = |destination: &str| format!("SEND\n{destination}receipt:9\n\na 1 1700000002\n\0");
    let error = SessionFixture::connected("1.2")
        .assert_rejected(&send("destination:/queue/x\n"), "use /queue/graphite");
    assert!(error.contains("\nreceipt-id:9\n"), "{error}");
    SessionFixture::connected("1.2")
        .assert_rejected(&send("destination:/topic/graphite\n"), "only queues are supported");
    SessionFixture::connected("1.2").assert_rejected(&send(""), "SEND is missing the destination header");
}

/// Lines received before a rejected frame are stored, and their receipts are sent first.
#[test]
fn frames_before_an_error_count() {
    let mut client = SessionFixture::connected("1.2");
    client.assert_rejected(
        &format!("{SEND}SEND\ndestination:/queue/x\n\na 1 1700000002\n\0"),
        "unknown destination",
    );
    assert_eq!(client.finish_commit(), "RECEIPT\nreceipt-id:1\n\n^@\n");
}

#[test]
fn invalid_lines_among_valid_ones_do_not_stop_the_receipt() {
    let mut client = SessionFixture::connected("1.2");
    assert_eq!(
        client.feed_input("SEND\ndestination:/queue/graphite\nreceipt:1\n\nbad\na 1 1700000002\nb x 2\n\0"),
        ""
    );
    assert_eq!(client.buffered_lines(), "a 1 1700000002\n");
    assert_eq!(client.session.buffered_lines.lines_by_queue[0].rejected.len(), 2);
    assert_eq!(client.finish_commit(), "RECEIPT\nreceipt-id:1\npacketboat-refused-lines:2\n\n^@\n");
}

#[test]
fn a_receipt_counts_the_rejected_lines_of_its_own_frame() {
    let mut client = SessionFixture::connected("1.2");
    let send = |receipt, body| format!("SEND\ndestination:/queue/graphite\nreceipt:{receipt}\n\n{body}\0");
    let sends =
        send(1, "a b c d\na inf 1700000002") + &send(2, " \n\n") + &send(3, "") + &send(4, "a 1 1700000002");

    assert_eq!(client.feed_input(&sends), "");
    assert_eq!(client.buffered_lines(), "a 1 1700000002\n");
    assert_eq!(client.session.buffered_lines.lines_by_queue[0].rejected.len(), 2);
    let other_receipts: String = (2..=4)
        .map(|id| format!("RECEIPT\nreceipt-id:{id}\n\n^@\n"))
        .collect();
    assert_eq!(
        client.finish_commit(),
        "RECEIPT\nreceipt-id:1\npacketboat-refused-lines:2\n\n^@\n".to_owned() + &other_receipts
    );
}

#[test]
fn an_encoded_body_is_rejected() {
    let send = |encoding| {
        format!("SEND\ndestination:/queue/graphite\ncontent-encoding:{encoding}\n\na 1 1700000002\n\0")
    };
    SessionFixture::connected("1.2")
        .assert_rejected(&send("zstd"), "content-encoding \"zstd\" is not supported");
    assert_eq!(SessionFixture::connected("1.2").feed_input(&send("identity")), "");
}

#[test]
fn without_serve_subscriber_frames_are_rejected_with_the_reason() {
    for (command, expected_error) in [
        ("SUBSCRIBE", "does not accept subscribers"),
        ("UNSUBSCRIBE", "there is no open subscription \"1\""),
        ("ACK", "ACK refers to \"1\", which was not sent in this session"),
        ("NACK", "NACK refers to \"1\", which was not sent in this session"),
    ] {
        let input = format!("{command}\nid:1\ndestination:/queue/graphite\nreceipt:5\n\n\0");
        let error = SessionFixture::connected("1.2").assert_rejected(&input, expected_error);
        assert!(error.contains("\nreceipt-id:5\n"), "{error}");
    }
}

/// STOMP 1.2, "BEGIN", "COMMIT": a frame in a transaction gets an immediate `buffered` receipt. The receipt for COMMIT
/// is sent once the lines are on disk.
#[test]
fn a_transaction_is_buffered_until_its_commit() {
    let mut client = SessionFixture::connected("1.2");
    assert_eq!(client.feed_input("BEGIN\ntransaction:t\nreceipt:1\n\n\0"), "RECEIPT\nreceipt-id:1\n\n^@\n");

    let send = "SEND\ndestination:/queue/graphite\ntransaction:t\nreceipt:2\n\na 1 1700000002\nbad\n\0";
    let buffered = "RECEIPT\nreceipt-id:2\npacketboat-receipt:buffered\n";
    assert_eq!(client.feed_input(send), format!("{buffered}packetboat-refused-lines:1\n\n^@\n"));
    assert_eq!(client.feed_input(&send.replace("a 1 1700000002\nbad", " ")), format!("{buffered}\n^@\n"));
    assert_eq!(client.buffered_lines(), "");

    assert_eq!(client.feed_input("COMMIT\ntransaction:t\nreceipt:3\n\n\0"), "");
    assert_eq!(client.committed_lines.as_deref(), Some("a 1 1700000002\n"));
    assert_eq!(client.finish_commit(), "RECEIPT\nreceipt-id:3\npacketboat-refused-lines:1\n\n^@\n");
}

/// STOMP 1.2, "ABORT".
#[test]
fn an_aborted_transaction_is_dropped() {
    let mut client = SessionFixture::connected("1.2");
    client.feed_input(
        "BEGIN\ntransaction:t\n\n\0SEND\ndestination:/queue/graphite\ntransaction:t\n\na 1 1700000002\n\0",
    );

    assert_eq!(client.feed_input("ABORT\ntransaction:t\nreceipt:3\n\n\0"), "RECEIPT\nreceipt-id:3\n\n^@\n");
    assert_eq!(client.buffered_lines(), "");
    client.assert_rejected("COMMIT\ntransaction:t\n\n\0", "there is no open transaction \"t\"");
}

/// Several transactions may be open at the same time. SENDs outside of them do not wait for them.
#[test]
fn transactions_do_not_mix() {
    let mut client = SessionFixture::connected("1.2");
    let send = |header: &str, name: &str| {
        format!("SEND\ndestination:/queue/graphite\n{header}\n{name} 1 1700000002\n\0")
    };

    client.feed_input("BEGIN\ntransaction:t\n\n\0BEGIN\ntransaction:u\n\n\0");
    client.feed_input(&(send("transaction:t\n", "t1") + &send("transaction:u\n", "u1") + &send("", "out")));
    client.feed_input(&(send("transaction:t\n", "t2") + "COMMIT\ntransaction:t\n\n\0"));
    assert_eq!(client.committed_lines.as_deref(), Some("t1 1 1700000002\nt2 1 1700000002\n"));
    assert_eq!(client.buffered_lines(), "out 1 1700000002\n");

    client.feed_input("COMMIT\ntransaction:u\n\n\0");
    assert_eq!(client.committed_lines.as_deref(), Some("u1 1 1700000002\n"));
}

#[test]
fn transactions_need_a_name_that_is_free_or_open() {
    let begin = "BEGIN\ntransaction:t\n\n\0";
    for command in ["BEGIN", "COMMIT", "ABORT"] {
        SessionFixture::connected("1.2")
            .assert_rejected(&format!("{command}\n\n\0"), "is missing the transaction header");
    }

    SessionFixture::connected("1.2")
        .assert_rejected(&format!("{begin}{begin}"), "the transaction \"t\" is already open");
    let send = "SEND\ndestination:/queue/graphite\ntransaction:u\n\na 1 1700000002\n\0";
    SessionFixture::connected("1.2")
        .assert_rejected(&format!("{begin}{send}"), "there is no open transaction \"u\"");
    SessionFixture::connected("1.2")
        .assert_rejected("ABORT\ntransaction:u\n\n\0", "there is no open transaction \"u\"");
}

#[test]
fn transactions_are_bounded() {
    let limits = StompSessionLimits {
        max_transactions: 2,
        max_transaction_bytes: 20,
        memory_budget_bytes: 15,
        ..StompSessionLimits::default()
    };
    let client = |limits| {
        let mut client = SessionFixture::with_settings(StompServerSettings { limits, ..settings() });
        client.feed_input(
            "CONNECT\naccept-version:1.2\n\n\0BEGIN\ntransaction:t\n\n\0BEGIN\ntransaction:u\n\n\0",
        );
        client
    };
    let send = |name| format!("SEND\ndestination:/queue/graphite\ntransaction:{name}\n\na 1 2345678\n\0");

    client(limits).assert_rejected("BEGIN\ntransaction:v\n\n\0", "more than 2 transactions are open");
    client(limits).assert_rejected(&(send("t") + &send("u")), "hold more than 20 bytes");
    client(StompSessionLimits { memory_budget_bytes: 11, ..limits })
        .assert_rejected(&send("t"), "the memory for large frames");

    let mut one_by_one = client(limits);
    for _ in 0..3 {
        one_by_one.feed_input(&(send("t") + "COMMIT\ntransaction:t\n\n\0BEGIN\ntransaction:t\n\n\0"));
        one_by_one.feed_input(&(send("u") + "ABORT\ntransaction:u\n\n\0BEGIN\ntransaction:u\n\n\0"));
    }
    assert!(!one_by_one.is_closed, "an ended transaction returns its memory");
}

/// The size of a line includes the timestamp that the server adds.
#[test]
fn a_transaction_counts_the_bytes_that_it_keeps() {
    let limits = StompSessionLimits { max_transaction_bytes: 40, ..StompSessionLimits::default() };
    let mut client = SessionFixture::with_settings(StompServerSettings { limits, ..settings() });
    client.feed_input("CONNECT\naccept-version:1.2\n\n\0BEGIN\ntransaction:t\n\n\0");
    client.assert_rejected(
        "SEND\ndestination:/queue/graphite\ntransaction:t\n\na 1\nb 2\nc 3\n\0",
        "hold more than 40 bytes",
    );
}

#[test]
fn the_name_of_a_transaction_counts_as_part_of_its_bytes() {
    let limits = StompSessionLimits { max_transaction_bytes: 1000, ..StompSessionLimits::default() };
    let mut client = SessionFixture::with_settings(StompServerSettings { limits, ..settings() });
    client.feed_input("CONNECT\naccept-version:1.2\n\n\0");
    let long_name = "x".repeat(600);

    for _ in 0..3 {
        client
            .feed_input(&format!("BEGIN\ntransaction:{long_name}\n\n\0ABORT\ntransaction:{long_name}\n\n\0"));
    }

    client.feed_input(&format!("BEGIN\ntransaction:{long_name}\n\n\0"));
    client.assert_rejected(&format!("BEGIN\ntransaction:{long_name}y\n\n\0"), "hold more than 1000 bytes");
}

#[test]
fn a_transaction_has_a_time_limit() {
    let mut client = SessionFixture::connected("1.2");
    assert_eq!(client.session.next_transaction_deadline(), None);

    client.feed_input("BEGIN\ntransaction:t\n\n\0");
    let (deadline, error) = client.session.next_transaction_deadline().unwrap();
    assert_eq!(deadline, client.context.now + settings().limits.transaction_timeout);
    assert_eq!(error.to_string(), "the transaction \"t\" has been open for more than 60 s: COMMIT earlier");

    client.feed_input("COMMIT\ntransaction:t\n\n\0");
    assert_eq!(client.session.next_transaction_deadline(), None);
}

/// While the spool is full, a SEND normally waits. It is rejected if the producer has an open transaction.
#[test]
fn a_full_spool_rejects_sessions_with_a_transaction() {
    let send_in_transaction = "SEND\ndestination:/queue/graphite\ntransaction:t\n\na 1 1700000002\n\0";
    for frame in [SEND, send_in_transaction, "COMMIT\ntransaction:t\n\n\0"] {
        let mut client = SessionFixture::connected("1.2");
        client.feed_input(&format!("BEGIN\ntransaction:t\n\n\0{send_in_transaction}"));
        client.context.full_queues = &[true];
        client.assert_rejected(frame, "the spool is full");
    }
}

#[test]
fn only_a_producer_waits_for_free_space_and_only_at_a_send() {
    let mut client = SessionFixture::connected("1.2");
    let unknown_destination = SEND.replace("graphite", "no");
    assert_eq!(client.blocking_queue(SEND), Some(0));
    assert_eq!(client.blocking_queue(&SEND[..40]), Some(0), "before its body is read");
    assert_eq!(
        client.blocking_queue("SEND\ndestin"),
        None,
        "the queue is unknown before the header is complete"
    );
    for other in [&unknown_destination, "BEGIN\ntransaction:t\n\n\0", "DISCONNECT\n\n\0"] {
        assert_eq!(client.blocking_queue(other), None);
    }

    client.feed_input("BEGIN\ntransaction:t\n\n\0");
    assert_eq!(client.blocking_queue(SEND), None);
    assert_eq!(SessionFixture::new().blocking_queue(SEND), None);
}

/// STOMP 1.2, "DISCONNECT": its receipt is the last frame. An open transaction is dropped.
#[test]
fn disconnect_is_receipted_last() {
    let mut client = SessionFixture::connected("1.2");
    client.feed_input("BEGIN\ntransaction:t\n\n\0");
    assert_eq!(client.feed_input("DISCONNECT\nreceipt:77\n\n\0"), "RECEIPT\nreceipt-id:77\n\n^@\n");
    assert!(client.is_closed);

    let mut silent = SessionFixture::connected("1.2");
    assert_eq!(silent.feed_input("DISCONNECT\n\n\0"), "");
    assert!(silent.is_closed);
}

/// STOMP 1.0 has no escapes, in either direction.
#[test]
fn a_receipt_id_is_returned_exactly_as_it_was_sent() {
    for (version, receipt) in [("1.0", "a\\cb:c"), ("1.1", "a\\cb\\n"), ("1.2", "a\\cb\\r\\n\\\\")] {
        let mut client = SessionFixture::connected(version);
        client.feed_input(&format!(
            "SEND\ndestination:/queue/graphite\nreceipt:{receipt}\n\na 1 1700000002\n\0"
        ));
        assert_eq!(client.finish_commit(), format!("RECEIPT\nreceipt-id:{receipt}\n\n^@\n"));
    }
}

#[test]
fn an_open_transaction_outlives_a_reload_unless_its_queue_is_gone() {
    let queues = |names: &[&str]| {
        StompServerSettings::new("acme", "us-east", names.iter().map(|&name| name.to_owned()).collect())
    };
    for (remaining_queue, expected) in [
        ("/queue/b", Ok(())),
        ("/queue/a", Err(StompSessionRejection::TransactionQueueRemoved("t".to_owned()))),
    ] {
        let mut client = SessionFixture::with_settings(queues(&["/queue/a", "/queue/b"]));
        client.context.full_queues = &[false, false];
        client.feed_input(
            "CONNECT\naccept-version:1.2\nhost:h\n\n\0BEGIN\ntransaction:t\n\n\0\
             SEND\ndestination:/queue/b\ntransaction:t\n\na 1 1700000001\0",
        );

        let result = client
            .session
            .on_reload(Arc::new(queues(&[remaining_queue])), Some(Permissions::unrestricted()));
        assert_eq!(result, expected);

        client.feed_input("COMMIT\ntransaction:t\n\n\0");
        assert_eq!(
            client.committed_lines.as_deref(),
            Some(if expected.is_ok() { "a 1 1700000001\n" } else { "" })
        );
    }
}
