use super::*;
use crate::stomp::mock_peer::{CONNECTED, MockStompPeer, open_mock_session, open_mock_session_with};
use proptest::prelude::*;
use tokio::time::{advance, timeout};

const CONNECTED_WITH_HEARTBEATS: &str = "CONNECTED\nversion:1.2\nheart-beat:10000,10000\n\n\0\n";

/// Waits for the end of a session. No frame may come before it.
async fn wait_for_session_error(connection: &mut StompClientConnection) -> UpstreamSessionError {
    connection.next_frame().await.unwrap_err()
}

#[tokio::test(start_paused = true)]
async fn heartbeats_are_sent_at_half_of_the_agreed_interval() {
    let (mut connection, mut peer) = open_mock_session(CONNECTED_WITH_HEARTBEATS).await;
    let client = async {
        timeout(Duration::from_secs(26), connection.next_frame())
            .await
            .unwrap_err()
    };
    let server = async {
        // The peer's heartbeats keep the session alive. The peer counts ours.
        for _ in 0..5 {
            tokio::time::sleep(Duration::from_secs(5)).await;
            peer.send_bytes("\n").await;
        }
    };

    tokio::join!(client, server);
    drop(connection);

    assert!(peer.read_frame().await.is_none());
    assert_eq!(peer.heartbeats, 5);
}

#[tokio::test(start_paused = true)]
async fn a_peer_is_dead_only_after_three_intervals() {
    let (mut connection, mut peer) = open_mock_session(CONNECTED_WITH_HEARTBEATS).await;
    let start = Instant::now();
    let late_heartbeat = async {
        tokio::time::sleep(Duration::from_secs(29)).await;
        peer.send_bytes("\n").await;
    };

    let (error, ()) = tokio::join!(wait_for_session_error(&mut connection), late_heartbeat);
    assert!(matches!(error, UpstreamSessionError::Timeout(_)), "{error}");
    assert_eq!(start.elapsed().as_secs(), 59);
}

#[tokio::test(start_paused = true)]
async fn a_part_of_a_frame_is_a_sign_of_life() {
    let (mut connection, mut peer) = open_mock_session(CONNECTED_WITH_HEARTBEATS).await;
    let slow_peer = async {
        for byte in "RECEIPT\nreceipt-id:7\n\n\0".bytes() {
            tokio::time::sleep(Duration::from_secs(25)).await;
            peer.send_bytes([byte]).await;
        }
    };

    let (incoming, ()) = tokio::join!(connection.next_frame(), slow_peer);
    assert!(matches!(incoming, Ok(ReceiptOrMessageFrame::Receipt(receipt)) if receipt.id == "7"));
}

/// ActiveMQ sends nothing while it works through thousands of ACKs.
#[tokio::test(start_paused = true)]
async fn a_peer_that_reads_queued_data_is_alive() {
    let (mut connection, mut peer) =
        open_mock_session_with(1000, CONNECTED_WITH_HEARTBEATS, &StompClientSettings::default())
            .await
            .unwrap();
    connection.queue_send_frame("/queue/q", std::iter::empty(), &vec![b'x'; 10_000].into());
    let slow_peer = async {
        for _ in 0..5 {
            tokio::time::sleep(Duration::from_secs(25)).await;
            peer.stream.read_exact(&mut [0; 1000]).await.unwrap();
        }
    };

    let start = Instant::now();
    let (error, ()) = tokio::join!(wait_for_session_error(&mut connection), slow_peer);
    assert!(matches!(error, UpstreamSessionError::Timeout(_)), "{error}");
    assert_eq!(start.elapsed().as_secs(), 5 * 25 + 30);
}

#[tokio::test(start_paused = true)]
async fn a_delayed_process_reads_before_it_declares_the_peer_dead() {
    let (mut connection, mut peer) = open_mock_session(CONNECTED_WITH_HEARTBEATS).await;
    peer.send_bytes("RECEIPT\nreceipt-id:7\n\n\0").await;
    advance(Duration::from_secs(1000)).await;

    assert!(matches!(connection.next_frame().await, Ok(ReceiptOrMessageFrame::Receipt(_))));
}

#[tokio::test(start_paused = true)]
async fn without_heartbeats_silence_does_not_end_the_connection() {
    let (mut connection, peer) = open_mock_session(CONNECTED).await;
    assert!(
        timeout(Duration::from_secs(100_000), connection.next_frame())
            .await
            .is_err()
    );
    drop(connection);
    assert_eq!(count_heartbeats_until_eof(peer).await, 0);
}

async fn count_heartbeats_until_eof(mut peer: MockStompPeer) -> usize {
    assert!(peer.read_frame().await.is_none());
    peer.heartbeats
}

#[tokio::test(start_paused = true)]
async fn a_receiver_applying_backpressure_sends_heartbeats_and_never_times_out() {
    let (mut connection, mut peer) = open_mock_session(CONNECTED_WITH_HEARTBEATS).await;
    peer.send_bytes("RECEIPT\nreceipt-id:7\n\n\0").await;
    assert!(
        timeout(Duration::from_secs(101), connection.run_without_reading())
            .await
            .is_err()
    );

    // The peer's silence counts from here on only.
    assert!(matches!(connection.next_frame().await, Ok(ReceiptOrMessageFrame::Receipt(_))));
    drop(connection);
    assert_eq!(count_heartbeats_until_eof(peer).await, 20);
}

#[tokio::test(start_paused = true)]
async fn a_peer_with_a_stalled_write_counts_as_silent() {
    let settings = StompClientSettings::default();
    let (mut connection, _peer) = open_mock_session_with(1000, CONNECTED, &settings).await.unwrap();
    connection.queue_send_frame("/queue/q", std::iter::empty(), &vec![b'x'; 5000].into());

    assert_eq!(
        wait_for_session_error(&mut connection).await,
        UpstreamSessionError::Timeout(settings.write_timeout)
    );
}

#[tokio::test]
async fn the_connection_reads_while_it_writes() {
    let (mut connection, mut peer) = open_mock_session_with(1000, CONNECTED, &StompClientSettings::default())
        .await
        .unwrap();
    connection.queue_send_frame("/queue/q", std::iter::empty(), &vec![b'x'; 500_000].into());

    // The peer reads only once all its receipts went out, and both pipes hold 1000 bytes.
    let server = async {
        for id in 0..1000 {
            peer.send_bytes(format!("RECEIPT\nreceipt-id:{id}\n\n\0\n")).await;
        }
        peer.read_frame().await.unwrap().body.len()
    };
    let client = async {
        let mut receipts = 0;
        while let Some(ReceiptOrMessageFrame::Receipt(_)) =
            connection.wait_for_flush_or_frame(0).await.unwrap()
        {
            receipts += 1;
        }
        receipts
    };

    let (body_bytes, receipts) = tokio::join!(server, client);
    assert_eq!(body_bytes, 500_000);
    assert_eq!(receipts, 1000);
}

#[tokio::test]
async fn an_error_frame_ends_the_connection_with_the_text_of_the_peer() {
    let (mut connection, mut peer) = open_mock_session(CONNECTED).await;
    peer.send_bytes("RECEIPT\nreceipt-id:1\n\n\0\nERROR\nmessage:stop\n\nnot here\0\n")
        .await;

    assert!(matches!(connection.next_frame().await, Ok(ReceiptOrMessageFrame::Receipt(_))));
    assert_eq!(
        wait_for_session_error(&mut connection).await,
        UpstreamSessionError::ErrorFrame("stop: not here".to_owned())
    );
}

#[tokio::test]
async fn frames_before_the_end_are_returned_first() {
    let (mut connection, mut peer) = open_mock_session(CONNECTED).await;
    peer.send_bytes("RECEIPT\nreceipt-id:1\n\n\0\nRECEIPT\nrec").await;
    drop(peer);
    connection.queue_send_frame("/queue/q", std::iter::empty(), &Bytes::from_static(b"x"));

    assert!(matches!(connection.next_frame().await, Ok(ReceiptOrMessageFrame::Receipt(_))));
    assert!(matches!(wait_for_session_error(&mut connection).await, UpstreamSessionError::Closed(_)));
}

/// Writes fail but data is still readable, as when a broker closes the connection after an ERROR.
#[tokio::test]
async fn an_error_frame_is_read_after_a_failed_write() {
    let stream = stream_with_failing_writes("ERROR\nmessage:queue is full\n\n\0");
    let mut connection =
        StompClientConnection::from_stream(Box::new(stream), "mq1:61613", &StompClientSettings::default());
    connection.queue_send_frame("/queue/q", std::iter::empty(), &Bytes::from_static(b"x"));

    let error = connection.next_frame().await.unwrap_err();
    assert_eq!(error, UpstreamSessionError::ErrorFrame("queue is full".to_owned()));
}

#[tokio::test]
async fn an_end_after_a_failed_write_reports_why_the_write_failed() {
    let mut connection = StompClientConnection::from_stream(
        Box::new(stream_with_failing_writes("")),
        "mq1:61613",
        &StompClientSettings::default(),
    );
    connection.queue_send_frame("/queue/q", std::iter::empty(), &Bytes::from_static(b"x"));

    let error = connection.next_frame().await.unwrap_err();
    assert_eq!(
        error,
        UpstreamSessionError::Closed("the upstream closed it, and writing failed: broken pipe".to_owned())
    );
}

fn stream_with_failing_writes(input: &'static str) -> impl AsyncRead + AsyncWrite + Unpin {
    tokio::io::join(input.as_bytes(), FailingWriter)
}

struct FailingWriter;

impl AsyncWrite for FailingWriter {
    fn poll_write(
        self: std::pin::Pin<&mut Self>,
        _: &mut std::task::Context<'_>,
        _: &[u8],
    ) -> std::task::Poll<std::io::Result<usize>> {
        std::task::Poll::Ready(Err(std::io::ErrorKind::BrokenPipe.into()))
    }

    fn poll_flush(
        self: std::pin::Pin<&mut Self>,
        _: &mut std::task::Context<'_>,
    ) -> std::task::Poll<std::io::Result<()>> {
        std::task::Poll::Ready(Ok(()))
    }

    fn poll_shutdown(
        self: std::pin::Pin<&mut Self>,
        _: &mut std::task::Context<'_>,
    ) -> std::task::Poll<std::io::Result<()>> {
        std::task::Poll::Ready(Ok(()))
    }
}

#[tokio::test(start_paused = true)]
async fn a_failed_write_without_an_error_frame_ends_the_connection_soon() {
    let stream = tokio::io::join(tokio::io::duplex(1).0, FailingWriter);
    let mut connection =
        StompClientConnection::from_stream(Box::new(stream), "mq1:61613", &StompClientSettings::default());
    connection.queue_send_frame("/queue/q", std::iter::empty(), &Bytes::from_static(b"x"));

    let error = timeout(Duration::from_secs(10), connection.next_frame())
        .await
        .unwrap()
        .unwrap_err();
    assert!(matches!(error, UpstreamSessionError::Closed(_)), "{error}");
}

#[tokio::test]
async fn close_waits_for_the_receipt_of_disconnect() {
    let (connection, peer) = open_mock_session(CONNECTED).await;
    let (result, frames) = tokio::join!(connection.close(Duration::from_secs(5)), peer.confirm_all());
    assert_eq!(result, Ok(()));
    assert_eq!(frames.iter().map(|frame| frame.command()).collect::<Vec<_>>(), ["DISCONNECT"]);
}

/// Artemis must close the subscriptions before it reads DISCONNECT. RabbitMQ responds with an ERROR per in-flight
/// message, but continues the session.
#[tokio::test(start_paused = true)]
async fn close_ends_the_subscriptions_before_the_session() {
    let (mut connection, mut peer) = open_mock_session(CONNECTED).await;
    for id in ["0", "more-7"] {
        connection.subscribe("/queue/q", id, std::iter::empty());
    }

    let broker = async {
        for command in ["SUBSCRIBE", "SUBSCRIBE", "UNSUBSCRIBE", "UNSUBSCRIBE"] {
            assert_eq!(peer.read_frame().await.unwrap().command(), command);
        }
        assert!(
            timeout(Duration::from_secs(1), peer.read_frame()).await.is_err(),
            "it waits for both receipts"
        );
        peer.send_bytes("ERROR\nmessage:no subscription\n\n\0").await;
        peer.send_bytes("RECEIPT\nreceipt-id:unsubscribe\n\n\0".repeat(2))
            .await;
        peer.confirm_all().await
    };

    let (result, frames) = tokio::join!(connection.close(Duration::from_secs(5)), broker);
    assert_eq!(result, Ok(()));
    assert_eq!(frames.iter().map(|frame| frame.command()).collect::<Vec<_>>(), ["DISCONNECT"]);
}

#[tokio::test(start_paused = true)]
async fn close_has_a_time_limit() {
    let (connection, _peer) = open_mock_session(CONNECTED).await;
    let limit = Duration::from_secs(5);
    assert_eq!(connection.close(limit).await, Err(UpstreamSessionError::Timeout(limit)));
}

#[tokio::test]
async fn a_small_message_does_not_keep_a_whole_read_buffer_in_memory() {
    let (mut connection, mut peer) = open_mock_session(CONNECTED).await;
    let mut bodies = Vec::new();
    for _ in 0..1000 {
        peer.send_bytes("MESSAGE\ndestination:/q\nmessage-id:1\nsubscription:0\n\na 1 1\0\n")
            .await;
        let Ok(ReceiptOrMessageFrame::Message(message)) = connection.next_frame().await else {
            panic!()
        };
        bodies.push(message.body);
    }

    // Consecutive bodies share a buffer, so nearly all are adjacent in memory.
    let distant_pairs = bodies.windows(2).filter(|pair| {
        let address = pair[0].as_ptr() as usize;
        let next_address = pair[1].as_ptr() as usize;
        next_address.wrapping_sub(address) > 1000
    });
    assert!(distant_pairs.count() < 5);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]
    #[test]
    fn garbage_after_the_handshake_ends_and_does_not_panic(bytes in prop::collection::vec(any::<u8>(), 0..400)) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        runtime.block_on(async {
            let (mut connection, mut peer) = open_mock_session(CONNECTED).await;
            peer.send_bytes(&bytes).await;
            drop(peer);
            while connection.next_frame().await.is_ok() {}
        });
    }
}
