//! Tests the sink against a scripted STOMP peer.

use parking_lot::Mutex;

use super::*;
use crate::batch::{Batch, BatchEncoding, BatchOrigin, BatchPart, Epoch, LeaseKey, LeaseOwner};
use crate::link_error::LinkErrorKind;
use crate::stomp::StompClientSettings;
use crate::stomp::mock_peer::{
    CONNECTED, MockPeerFrame, MockStompPeer, open_mock_session, open_mock_session_with,
};

#[derive(Default)]
struct ReleasedLeases(Mutex<Vec<u64>>);

impl LeaseOwner for ReleasedLeases {
    fn release(&self, key: LeaseKey) {
        self.0.lock().push(key.0);
    }
}

fn lease_with_body(key: u64, body: Vec<u8>, releases: &Arc<ReleasedLeases>) -> Lease {
    let raw_bytes = u32::try_from(body.len()).unwrap();
    let part = BatchPart {
        seq: key,
        lines: 1,
        raw_bytes,
        body: body.into(),
        plain: None,
    };
    let origin = BatchOrigin {
        hops: vec!["us-east".into()],
        ..BatchOrigin::new("us-east", Epoch([7; 16]))
    };
    let batch = Batch {
        origin: Some(origin),
        encoding: BatchEncoding::Plain,
        parts: vec![part],
        accepted_ms: 1..=2,
    };
    Lease::new(LeaseKey(key), batch, releases.clone())
}

fn one_line_lease(key: u64, releases: &Arc<ReleasedLeases>) -> Lease {
    lease_with_body(key, format!("a {key} 1\n").into_bytes(), releases)
}

fn broker_settings() -> StompSinkSettings {
    StompSinkSettings {
        queue: "/queue/graphite".to_owned(),
        mesh: "acme".into(),
        node: "us-east".into(),
        encoding: model::LinkEncoding::Plain,
        is_agent: false,
        avoids_empty_messages: false,
        send_headers: vec![("x-queue-type".to_owned(), "quorum".to_owned())],
        window: StompSendWindow::new(Lane::Fresh),
        window_bytes: 100_000,
        receipt_timeout: DEFAULT_RECEIPT_TIMEOUT,
        sender_status: OwnStatusFeed::empty(),
        watermarks: OutgoingWatermarkFeed::default(),
        send_seqs: None,
        acks: None,
        bandwidth: None,
        batch_sent: Arc::default(),
    }
}

async fn connect_sink() -> (StompSink, MockStompPeer, Arc<ReleasedLeases>) {
    let (connection, peer) = open_mock_session(CONNECTED).await;
    (StompSink::new(connection, broker_settings()), peer, Arc::default())
}

async fn connect_columnar_sink_with_wide_window() -> (StompSink, MockStompPeer) {
    let (connection, peer) = open_mock_session(CONNECTED).await;
    let settings = StompSinkSettings { encoding: model::LinkEncoding::Columnar, ..broker_settings() };
    let bytes = MAX_COLUMNAR_RAW_BYTES;
    settings
        .window
        .on_ack(AckLatencySample { bytes, in_flight: bytes, latency: Duration::from_millis(1) }, None);
    (StompSink::new(connection, settings), peer)
}

async fn send_receipt(peer: &mut MockStompPeer, frame: &MockPeerFrame) {
    let response = format!("RECEIPT\nreceipt-id:{}\n\n\0\n", frame.header("receipt").unwrap());
    peer.send_bytes(response).await;
}

async fn next_confirmed_key(sink: &mut StompSink) -> u64 {
    match sink.next_event().await {
        Ok(SinkEvent::Confirmed(lease, receipt)) => {
            assert_eq!(lease.key(), receipt.key());
            lease.end_without_release().0
        }
        other => panic!("{other:?}"),
    }
}

/// Sends the leases of `keys`, each in its own SEND, and lets the peer read them.
async fn send_leases(
    sink: &mut StompSink,
    peer: &mut MockStompPeer,
    keys: std::ops::Range<u64>,
    releases: &Arc<ReleasedLeases>,
) -> Vec<MockPeerFrame> {
    let mut frames = Vec::new();
    for key in keys {
        sink.send(one_line_lease(key, releases)).await.unwrap();
        frames.push(next_frame(sink, peer).await);
    }
    frames
}

async fn next_frame(sink: &mut StompSink, peer: &mut MockStompPeer) -> MockPeerFrame {
    tokio::select! {
        event = sink.next_event() => panic!("{event:?}"),
        frame = peer.read_frame() => frame.unwrap(),
    }
}

#[tokio::test]
async fn ready_batches_with_consecutive_sequence_numbers_share_a_send() {
    let (mut sink, mut peer, releases) = connect_sink().await;
    for key in [1, 2, 3, 5] {
        sink.send(one_line_lease(key, &releases)).await.unwrap();
    }

    let first = next_frame(&mut sink, &mut peer).await;
    let second = next_frame(&mut sink, &mut peer).await;
    assert_eq!(first.header("packetboat-seq"), Some("1-3"));
    assert_eq!(second.header("packetboat-seq"), Some("5-5"));
    assert_eq!(first.body, b"a 1 1\na 2 1\na 3 1");

    let sent_at = sink.waiting_since();
    send_receipt(&mut peer, &first).await;
    for key in 1..=3 {
        assert_eq!(sink.waiting_since(), sent_at);
        assert_eq!(next_confirmed_key(&mut sink).await, key);
    }

    drop(sink);
    assert_eq!(*releases.0.lock(), [5]);
}

#[tokio::test(start_paused = true)]
async fn a_send_lingers_only_if_nobody_has_waited_for_it_or_a_backlog_follows() {
    // A batch is ready every 250 ms.
    for (is_unawaited, has_backlog_behind, expected) in
        [(false, false, "1-1"), (true, false, "1-4"), (false, true, "1-20")]
    {
        let (mut sink, mut peer, releases) = connect_sink().await;

        for key in 1.. {
            let mut batch = one_line_lease(key, &releases).batch().clone();
            batch.origin.as_mut().unwrap().is_unawaited = is_unawaited;
            let mut lease = Lease::new(LeaseKey(key), batch, releases.clone());
            lease.has_backlog_behind = has_backlog_behind;
            sink.send(lease).await.unwrap();

            let next_batch_at = Instant::now() + Duration::from_millis(251);
            if let Ok(frame) = timeout_at(next_batch_at, next_frame(&mut sink, &mut peer)).await {
                assert_eq!(frame.header("packetboat-seq"), Some(expected));
                break;
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_request_for_receipts_ends_the_linger() {
    let (mut sink, _peer, releases) = connect_sink().await;
    let mut lease = one_line_lease(1, &releases);
    lease.has_backlog_behind = true;
    sink.send(lease).await.unwrap();
    assert!(sink.in_flight.is_empty());

    sink.request_receipts();
    assert_eq!(sink.in_flight.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn columnar_messages_grow_with_the_window_and_then_stay_full() {
    let (connection, mut peer) = open_mock_session(CONNECTED).await;
    let settings = StompSinkSettings { encoding: model::LinkEncoding::Columnar, ..broker_settings() };
    let mut sink = StompSink::new(connection, settings);
    let mut next_key = 0;
    let mut batches_per_message = Vec::new();

    for _ in 0..12 {
        while sink.has_capacity() {
            sink.send(lease_with_body(next_key, vec![b'a'; 65_500], &Arc::default()))
                .await
                .unwrap();
            next_key += 1;
        }

        let frame = next_frame(&mut sink, &mut peer).await;
        let batches: usize = frame.header("packetboat-count").unwrap().parse().unwrap();
        send_receipt(&mut peer, &frame).await;
        for _ in 0..batches {
            next_confirmed_key(&mut sink).await;
        }
        batches_per_message.push(batches);
    }

    assert_eq!(batches_per_message[0], 2);
    assert_eq!(batches_per_message[4..], [4; 8]);
}

/// These are the batches of one remote write request with 2,000 samples.
#[tokio::test]
async fn a_short_last_batch_joins_a_nearly_full_message() {
    let (mut sink, mut peer) = connect_columnar_sink_with_wide_window().await;

    for (key, bytes) in [(1, 60_000), (2, 60_000), (3, 60_000), (4, 60_000), (5, 12_000)] {
        sink.send(lease_with_body(key, vec![b'a'; bytes], &Arc::default()))
            .await
            .unwrap();
    }

    assert_eq!(next_frame(&mut sink, &mut peer).await.header("packetboat-seq"), Some("1-5"));
}

#[tokio::test]
async fn a_columnar_message_that_compresses_badly_is_split() {
    let (mut sink, mut peer) = connect_columnar_sink_with_wide_window().await;

    let mut rng = fastrand::Rng::with_seed(1);
    for key in 1..=4 {
        let noise = (0..30_000).map(|_| rng.u8(b' '..)).collect();
        sink.send(lease_with_body(key, noise, &Arc::default())).await.unwrap();
    }

    for (seqs, keys) in [("1-2", [1, 2]), ("3-4", [3, 4])] {
        let frame = next_frame(&mut sink, &mut peer).await;
        assert_eq!(frame.header("packetboat-seq"), Some(seqs));

        send_receipt(&mut peer, &frame).await;
        for key in keys {
            assert_eq!(next_confirmed_key(&mut sink).await, key);
        }
    }
}

/// An agent would accept a batch that the node's permissions forbid if it shared a SEND with a permitted batch.
#[tokio::test]
async fn an_agent_gets_each_lease_alone() {
    let (connection, mut peer) = open_mock_session(CONNECTED).await;
    let mut sink = StompSink::new(connection, StompSinkSettings { is_agent: true, ..broker_settings() });

    for key in [1, 2] {
        sink.send(one_line_lease(key, &Arc::default())).await.unwrap();
    }

    assert_eq!(next_frame(&mut sink, &mut peer).await.header("packetboat-seq"), Some("1-1"));
}

#[tokio::test]
async fn an_unreadable_batch_does_not_set_adjacent_batches_aside() {
    let (mut sink, mut peer, releases) = connect_sink().await;
    for key in 1..=3 {
        let mut batch = one_line_lease(key, &releases).batch().clone();
        batch.encoding = BatchEncoding::Zstd;
        if key != 2 {
            batch.parts[0].plain = Some(batch.parts[0].body.clone());
        }
        sink.send(Lease::new(LeaseKey(key), batch, releases.clone()))
            .await
            .unwrap();
    }

    assert!(
        matches!(sink.next_event().await, Ok(SinkEvent::Rejected(lease, _)) if lease.key() == LeaseKey(2))
    );
    for seqs in ["1-1", "3-3"] {
        assert_eq!(next_frame(&mut sink, &mut peer).await.header("packetboat-seq"), Some(seqs));
    }
}

/// Without ANYCAST, Artemis drops metrics while there is no subscriber.
#[tokio::test]
async fn a_broker_gets_anycast_unless_the_topology_overrides_it() {
    let multicast_headers = vec![("destination-type".to_owned(), "MULTICAST".to_owned())];
    for (is_agent, send_headers, expected) in [
        (false, Vec::new(), Some("ANYCAST")),
        (false, multicast_headers, Some("MULTICAST")),
        (true, Vec::new(), None),
    ] {
        let (connection, mut peer) = open_mock_session(CONNECTED).await;
        let settings = StompSinkSettings { is_agent, send_headers, ..broker_settings() };
        let mut sink = StompSink::new(connection, settings);

        let frame = &send_leases(&mut sink, &mut peer, 1..2, &Arc::default()).await[0];
        assert_eq!(frame.header("destination-type"), expected);
    }
}

#[tokio::test]
async fn the_deadline_for_a_receipt_counts_once_the_batch_has_left() {
    use std::io::Write as _;

    use crate::connect::path::TcpPathWatch;
    use crate::connect::path::tests::{QUEUED_BYTES, read_slowly, small_window_socket_pair};
    use crate::stomp::{BackslashEscaping, mock_peer};

    let (local, mut remote) = small_window_socket_pair();
    let path = TcpPathWatch::new(&local, remote.local_addr().unwrap()).unwrap();
    remote.write_all(CONNECTED.as_bytes()).unwrap();
    let connection = StompClientConnection::open(
        local,
        "mq",
        &mock_peer::test_login(),
        BackslashEscaping::Unescaped,
        &StompClientSettings::default(),
    )
    .await;
    let mut sink = StompSink::new(connection.unwrap().with_path_watch(path), broker_settings());

    let (progress, has_progress) = tokio::sync::watch::channel(false);
    sink.report_progress_to(SendProgressCallback::new(move || progress.send(true).unwrap()));
    tokio::time::pause();

    sink.send(lease_with_body(1, b"a 1 1\n".repeat(QUEUED_BYTES / 6), &Arc::default()))
        .await
        .unwrap();
    tokio::select! {
        event = sink.next_event() => panic!("{event:?}"),
        () = read_slowly(&mut remote) => assert!(*has_progress.borrow()),
    }

    assert!(matches!(sink.next_event().await, Err(SinkError::Timeout(_))));
}

#[tokio::test]
async fn a_batch_is_a_persistent_send_with_a_receipt() {
    let (mut sink, mut peer, releases) = connect_sink().await;
    let frame = &send_leases(&mut sink, &mut peer, 9..10, &releases).await[0];

    assert_eq!(frame.command(), "SEND");
    for (name, value) in [
        ("destination", "/queue/graphite"),
        ("persistent", "true"),
        ("content-type", "text/plain"),
        ("content-length", "5"),
        ("receipt", "1"),
        ("packetboat-wire", "1"),
        ("packetboat-seq", "9-9"),
        ("x-queue-type", "quorum"),
    ] {
        assert_eq!(frame.header(name), Some(value));
    }
    assert_eq!(frame.body, b"a 9 1");
}

#[tokio::test]
async fn each_receipt_confirms_its_own_batch_in_any_order() {
    let (mut sink, mut peer, releases) = connect_sink().await;
    let frames = send_leases(&mut sink, &mut peer, 0..3, &releases).await;

    for index in [2, 0, 1] {
        send_receipt(&mut peer, &frames[index]).await;
        assert_eq!(next_confirmed_key(&mut sink).await, index as u64);
    }
    assert_eq!(sink.in_flight.len(), 0);
}

#[tokio::test]
async fn an_unknown_or_repeated_receipt_confirms_nothing() {
    let (mut sink, mut peer, releases) = connect_sink().await;
    let frames = send_leases(&mut sink, &mut peer, 0..2, &releases).await;
    send_receipt(&mut peer, &frames[0]).await;
    assert_eq!(next_confirmed_key(&mut sink).await, 0);

    send_receipt(&mut peer, &frames[0]).await;
    peer.send_bytes("RECEIPT\nreceipt-id:99\n\n\0RECEIPT\nreceipt-id:x\n\n\0RECEIPT\nreceipt-id:-1\n\n\0")
        .await;
    drop(peer);
    assert!(matches!(sink.next_event().await, Err(SinkError::Closed(_))));

    drop(sink);
    assert_eq!(*releases.0.lock(), [1]);
}

#[tokio::test]
async fn the_window_counts_bytes_and_not_batches() {
    let (mut sink, mut peer, releases) = connect_sink().await;
    let frames = send_leases(&mut sink, &mut peer, 0..100, &releases).await;
    assert!(sink.has_capacity());

    for frame in &frames {
        send_receipt(&mut peer, frame).await;
        next_confirmed_key(&mut sink).await;
    }

    let large_body = || [vec![b'a'; 60_000], b"\n".to_vec()].concat();
    sink.send(lease_with_body(7, large_body(), &releases)).await.unwrap();
    assert!(sink.has_capacity());

    sink.send(lease_with_body(8, large_body(), &releases)).await.unwrap();
    assert_eq!(next_frame(&mut sink, &mut peer).await.body.len(), 60_000);
    assert!(!sink.has_capacity());
}

#[tokio::test]
async fn a_receipt_read_while_sending_is_reported_afterwards() {
    let (connection, mut peer) = open_mock_session_with(1000, CONNECTED, &StompClientSettings::default())
        .await
        .unwrap();
    let mut sink = StompSink::new(connection, broker_settings());
    let releases = Arc::default();
    let frames = send_leases(&mut sink, &mut peer, 0..1, &releases).await;

    let large_body = [vec![b'a'; 2 * MAX_QUEUED_BYTES], b"\n".to_vec()].concat();
    let keep_reading = async {
        send_receipt(&mut peer, &frames[0]).await;
        tokio::io::copy(&mut peer.stream, &mut tokio::io::sink()).await
    };
    tokio::select! {
        result = sink.send(lease_with_body(1, large_body, &releases)) => result.unwrap(),
        result = keep_reading => panic!("{result:?}"),
    }

    assert_eq!(next_confirmed_key(&mut sink).await, 0);
    assert_eq!(sink.in_flight.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn the_deadline_runs_from_the_last_receipt() {
    let (mut sink, mut peer, releases) = connect_sink().await;

    // The deadline does not run while nothing is in flight.
    assert!(
        tokio::time::timeout(Duration::from_secs(500), sink.next_event())
            .await
            .is_err()
    );

    let start = Instant::now();
    let frames = send_leases(&mut sink, &mut peer, 0..2, &releases).await;
    let late_receipt = async {
        tokio::time::sleep(Duration::from_secs(50)).await;
        send_receipt(&mut peer, &frames[0]).await;
    };
    tokio::join!(late_receipt, next_confirmed_key(&mut sink));

    assert_eq!(sink.next_event().await.unwrap_err(), SinkError::Timeout(DEFAULT_RECEIPT_TIMEOUT));
    assert_eq!(start.elapsed().as_secs(), 110);

    drop(sink);
    assert_eq!(*releases.0.lock(), [1]);
}

#[tokio::test(start_paused = true)]
async fn a_peer_that_stops_reading_counts_as_silent() {
    let (connection, _peer) = open_mock_session_with(1000, CONNECTED, &StompClientSettings::default())
        .await
        .unwrap();
    let mut sink = StompSink::new(connection, broker_settings());
    let releases = Arc::default();
    let large_body = [vec![b'a'; 200_000], b"\n".to_vec()].concat();

    sink.send(lease_with_body(1, large_body, &releases)).await.unwrap();
    assert!(!sink.has_capacity());
    assert!(matches!(sink.next_event().await, Err(SinkError::Timeout(_))));
    assert!(matches!(sink.send(one_line_lease(2, &releases)).await, Err(SinkError::Timeout(_))));

    drop(sink);
    assert_eq!(*releases.0.lock(), [2, 1]);
}

#[tokio::test(start_paused = true)]
async fn a_peer_without_heartbeats_counts_as_silent() {
    let (connection, peer) = open_mock_session("CONNECTED\nversion:1.2\nheart-beat:1000,1000\n\n\0").await;
    let mut sink = StompSink::new(connection, broker_settings());
    assert_eq!(sink.next_event().await.unwrap_err(), SinkError::Timeout(Duration::from_secs(30)));
    drop((sink, peer));
}

#[tokio::test]
async fn receipts_before_the_end_are_confirmed_first() {
    let (mut sink, mut peer, releases) = connect_sink().await;
    let frames = send_leases(&mut sink, &mut peer, 0..2, &releases).await;

    send_receipt(&mut peer, &frames[1]).await;
    peer.send_bytes("ERROR\nmessage:queue is full\n\n\0").await;
    assert_eq!(next_confirmed_key(&mut sink).await, 1);

    // The broker leaves the connection open, but the sink has ended.
    for _ in 0..2 {
        assert_eq!(
            sink.next_event().await.unwrap_err(),
            SinkError::Upstream("queue is full".to_owned(), LinkErrorKind::Other)
        );
    }
    assert!(!sink.has_capacity());

    drop(sink);
    assert_eq!(*releases.0.lock(), [0]);
}

#[tokio::test]
async fn only_an_unreadable_batch_is_rejected() {
    let (mut sink, mut peer, releases) = connect_sink().await;
    let mut corrupt_batch = one_line_lease(3, &releases).batch().clone();
    corrupt_batch.encoding = BatchEncoding::Zstd;

    sink.send(Lease::new(LeaseKey(3), corrupt_batch, releases.clone()))
        .await
        .unwrap();
    let Ok(SinkEvent::Rejected(rejected_lease, reason)) = sink.next_event().await else {
        panic!()
    };
    assert_eq!(rejected_lease.end_without_release(), LeaseKey(3));
    assert!(reason.contains("does not decode"), "{reason}");

    let frames = send_leases(&mut sink, &mut peer, 4..5, &releases).await;
    send_receipt(&mut peer, &frames[0]).await;
    assert_eq!(next_confirmed_key(&mut sink).await, 4);
}

/// RabbitMQ 4.4 does not respond to a SEND that its queue rejects. Receipts for other SENDs keep the session alive.
#[tokio::test(start_paused = true)]
async fn an_unconfirmed_send_is_repeated_once_a_much_later_one_is_confirmed() {
    let (mut sink, mut peer, releases) = connect_sink().await;
    let unconfirmed_frames = send_leases(&mut sink, &mut peer, 0..1, &releases).await;

    for key in 1..3 {
        tokio::time::advance(Duration::from_secs(30)).await;
        let later_frames = send_leases(&mut sink, &mut peer, key..key + 1, &releases).await;
        send_receipt(&mut peer, &later_frames[0]).await;
        assert_eq!(next_confirmed_key(&mut sink).await, key);
    }

    let Ok(SinkEvent::Lost { mut leases, may_be_poison: false }) = sink.next_event().await else {
        panic!()
    };
    let lease = leases.remove(0);
    assert_eq!(lease.key(), LeaseKey(0));

    sink.send(lease).await.unwrap();
    let resent_frame = next_frame(&mut sink, &mut peer).await;
    send_receipt(&mut peer, &unconfirmed_frames[0]).await;
    send_receipt(&mut peer, &resent_frame).await;
    assert_eq!(next_confirmed_key(&mut sink).await, 0, "only the receipt of the second SEND confirms");
}

/// An agent rejects a batch in its RECEIPT, and the session continues.
#[tokio::test]
async fn a_receipt_that_rejects_a_batch_confirms_nothing() {
    let (mut sink, mut peer, releases) = connect_sink().await;
    let frames = send_leases(&mut sink, &mut peer, 0..2, &releases).await;

    let receipt_id = frames[0].header("receipt").unwrap();
    peer.send_bytes(format!("RECEIPT\nreceipt-id:{receipt_id}\npacketboat-refused:a loop\n\n\0"))
        .await;
    let Ok(SinkEvent::Rejected(lease, reason)) = sink.next_event().await else {
        panic!()
    };
    assert_eq!(lease.end_without_release(), LeaseKey(0));
    assert_eq!(reason, "a loop");
    send_receipt(&mut peer, &frames[1]).await;
    assert_eq!(next_confirmed_key(&mut sink).await, 1);
}

#[tokio::test]
async fn a_sink_with_nothing_in_flight_sends_disconnect() {
    let (mut sink, mut peer, releases) = connect_sink().await;
    let frames = send_leases(&mut sink, &mut peer, 0..1, &releases).await;
    send_receipt(&mut peer, &frames[0]).await;
    next_confirmed_key(&mut sink).await;

    let ((), frames) = tokio::join!(sink.close(), peer.confirm_all());
    assert_eq!(frames.iter().map(MockPeerFrame::command).collect::<Vec<_>>(), ["DISCONNECT"]);
}

#[tokio::test(start_paused = true)]
async fn the_wait_for_the_receipt_of_disconnect_is_short() {
    let (sink, mut peer, _) = connect_sink().await;
    let start = Instant::now();

    sink.close().await;
    assert_eq!(start.elapsed(), CLOSE_TIMEOUT);
    assert_eq!(peer.read_frame().await.unwrap().command(), "DISCONNECT");
}

#[tokio::test]
async fn with_outstanding_receipts_no_disconnect_is_sent() {
    let (mut sink, mut peer, releases) = connect_sink().await;
    send_leases(&mut sink, &mut peer, 0..2, &releases).await;

    sink.close().await;

    let mut released_keys = releases.0.lock().clone();
    released_keys.sort_unstable();
    assert_eq!(released_keys, [0, 1]);
    assert!(peer.read_frame().await.is_none());
}

#[tokio::test]
async fn a_cancelled_wait_loses_nothing() {
    let (mut sink, mut peer, releases) = connect_sink().await;
    let frames = send_leases(&mut sink, &mut peer, 0..3, &releases).await;

    let mut keys = Vec::new();
    let send_receipts = async {
        for frame in &frames {
            for byte in format!("RECEIPT\nreceipt-id:{}\n\n\0\n", frame.header("receipt").unwrap()).bytes() {
                peer.send_bytes([byte]).await;
                tokio::task::yield_now().await;
            }
        }
    };
    let collect_events = async {
        while keys.len() < 3 {
            tokio::select! {
                biased;
                event = sink.next_event() => match event {
                    Ok(SinkEvent::Confirmed(lease, _)) => keys.push(lease.end_without_release().0),
                    other => panic!("{other:?}"),
                },
                () = tokio::task::yield_now() => {}
            }
        }
    };

    tokio::join!(send_receipts, collect_events);
    assert_eq!(keys, [0, 1, 2]);
}

#[tokio::test]
async fn agents_and_brokers_get_each_health_report_once() {
    let reports = tokio::sync::watch::Sender::default();
    let status_feed = OwnStatusFeed::subscribe(&reports);
    let backlog = Some(wire::SenderBacklog { lines: 12, oldest: crate::WallTime(7000) });
    reports.send_replace(wire::SenderStatus {
        backlog,
        clock: Some(crate::WallTime(9000)),
        health: Some("{}".into()),
    });

    for is_agent in [true, false] {
        let (connection, mut peer) = open_mock_session(CONNECTED).await;
        let settings = StompSinkSettings {
            is_agent,
            sender_status: status_feed.clone(),
            ..broker_settings()
        };
        let mut sink = StompSink::new(connection, settings);

        let frames = send_leases(&mut sink, &mut peer, 0..2, &Arc::default()).await;
        let backlog_headers: Vec<_> = frames
            .iter()
            .map(|frame| frame.header("packetboat-waiting"))
            .collect();
        assert_eq!(backlog_headers, [Some("12\\c7000"), None], "is_agent: {is_agent}");
        assert_eq!(frames[0].header("packetboat-health"), Some("e30"), "`{{}}` in base64");
        assert_eq!(frames[0].header("packetboat-clock"), Some("9000"));
    }
}
