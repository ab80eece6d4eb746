//! Lines with a receipt are on disk, and the lines of every complete frame are stored (I1, I12).

use super::*;

#[tokio::test]
async fn a_receipt_means_that_the_lines_are_on_disk() {
    with_server(default_settings(), async |rig: TestStompServer| {
        let mut client = rig.connect().await;
        for number in 1..=20 {
            client
                .write(&send_frame(number, "a 1 1700000002\nb 2 1700000003\nbad\n"))
                .await;
            assert_eq!(client.read_until(&receipt_with_rejected_lines(number, 1)).await, "");
            assert_eq!(rig.report().await.accepted.lines, 2 * number);
            assert_eq!(rig.report().await.dead_letters, number);
        }
        rig.stop();
    })
    .await;
}

/// Reading continues while commits are pending, and receipts arrive in frame order.
#[tokio::test]
async fn receipts_are_pipelined_in_order() {
    const FRAMES: usize = 20_000;
    with_server(default_settings(), async |rig: TestStompServer| {
        let client = rig.connect().await;
        let (mut reader, mut writer) = client.stream.into_split();

        let send_frames = async {
            let frames: String = (0..FRAMES)
                .map(|number| send_frame(number, "a 1 1700000002"))
                .collect();
            writer.write_all(frames.as_bytes()).await.unwrap();
        };
        let receive_receipts = async {
            let expected: String = (0..FRAMES).map(receipt_frame).collect();
            let mut response = vec![0; expected.len()];
            timeout(TEST_TIMEOUT, reader.read_exact(&mut response))
                .await
                .unwrap()
                .unwrap();
            assert!(response == expected.as_bytes(), "receipts are missing or out of order");
        };
        tokio::join!(send_frames, receive_receipts);

        let accepted = rig.report().await.accepted;
        assert_eq!(accepted.lines, FRAMES as i64);
        assert!(accepted.batches < FRAMES as i64 / 10, "{} batches", accepted.batches);
        rig.stop();
    })
    .await;
}

/// A receipt is never sent before its commit. Replies that do not depend on the disk are sent immediately.
#[tokio::test]
async fn no_receipt_leaves_before_its_commit() {
    with_server(default_settings(), async |rig: TestStompServer| {
        let mut client = rig.connect().await;
        let (unblock_sender, unblock_receiver) = sync_channel::<()>(1);
        let (blocked_sender, blocked_receiver) = tokio::sync::oneshot::channel();
        let block_spool = rig.spool.run_on_thread(move |_| {
            blocked_sender.send(()).unwrap();
            unblock_receiver.recv()
        });

        let test = async {
            blocked_receiver.await.unwrap();
            client.write(&send_frame(1, "a 1 1700000002")).await;
            client.write("BEGIN\ntransaction:t\nreceipt:2\n\n\0").await;
            assert_eq!(client.read_until(&receipt_frame(2)).await, "");
            client
                .write("ABORT\ntransaction:t\nreceipt:3\n\n\0DISCONNECT\nreceipt:4\n\n\0")
                .await;
            assert_eq!(client.read_until(&receipt_frame(3)).await, "");

            unblock_sender.send(()).unwrap();
            assert_eq!(client.read_to_end().await, receipt_frame(1) + &receipt_frame(4));
        };
        tokio::join!(async { block_spool.await.unwrap().unwrap() }, test);
        rig.stop();
    })
    .await;
}

/// Two SENDs wait for different commits. Each gets its RECEIPT after its own commit.
#[tokio::test]
async fn each_receipt_waits_for_its_own_commit() {
    let start_sealing = CancellationToken::new();
    with_controlled_sealing(
        default_settings(),
        start_sealing.clone(),
        false,
        async |rig: TestStompServer| {
            let mut client = rig.connect().await;
            let (blocked_sender, blocked_receiver) = tokio::sync::oneshot::channel();
            let (unblock_sender, unblock_receiver) = sync_channel::<()>(1);
            let block_spool = rig.spool.run_on_thread(move |_| {
                blocked_sender.send(()).unwrap();
                unblock_receiver.recv()
            });

            let test = async {
                blocked_receiver.await.unwrap();
                // A transaction has a commit of its own; the other line waits in the open batch.
                client.write("BEGIN\ntransaction:t\n\n\0").await;
                client
                    .write("SEND\ndestination:/queue/graphite\ntransaction:t\n\na 1 1700000002\n\0")
                    .await;
                client.write("COMMIT\ntransaction:t\nreceipt:whole\n\n\0").await;
                client.write(&send_frame("open", "b 1 1700000002")).await;
                assert_eq!(client.round_trip("1").await, "");
                assert_eq!(client.round_trip("2").await, "");

                unblock_sender.send(()).unwrap();
                assert_eq!(client.read_until(&receipt_frame("whole")).await, "");
                assert_eq!(client.round_trip("3").await, "");

                start_sealing.cancel();
                assert_eq!(client.read_until(&receipt_frame("open")).await, "");
            };
            tokio::join!(async { block_spool.await.unwrap().unwrap() }, test);
            rig.stop();
        },
    )
    .await;
}

/// STOMP 1.2, "ERROR" and "Connection Lingering": frames before the ERROR take effect, and the client can read the
/// ERROR even while it is still sending.
#[tokio::test]
async fn an_error_comes_after_the_receipts_and_before_the_end() {
    with_server(default_settings(), async |rig: TestStompServer| {
        let mut client = rig.connect().await;
        let mut frames = send_frame(1, "a 1 1700000002")
            + &send_frame(2, "b 1 1700000002")
            + "SEND\nreceipt:3\ndestination:/queue/x\n\na 1 1700000002\0\n";
        frames += &send_frame(4, "never 1 1700000002").repeat(1000);

        client.write(&frames).await;
        let earlier_text = client.read_until("\nmessage:").await;
        assert_eq!(earlier_text, receipt_frame(1) + &receipt_frame(2) + "ERROR");
        assert!(
            client
                .read_until("\nreceipt-id:3\n")
                .await
                .contains("unknown destination")
        );
        assert!(client.read_until("\0\n").await.contains("use /queue/graphite"));

        for _ in 0..50 {
            client.write(&send_frame(5, "never 1 1700000002")).await;
            tokio::task::yield_now().await;
        }
        assert_eq!(client.read_to_end().await, "");
        assert_eq!(rig.report().await.accepted.lines, 2);
        rig.stop();
    })
    .await;
}

/// Telegraf sends an empty body in every interval.
#[tokio::test]
async fn a_send_without_a_valid_line_does_not_end_the_session() {
    with_server(default_settings(), async |rig: TestStompServer| {
        let mut client = rig.connect().await;
        client.write(&send_frame(1, "")).await;
        assert_eq!(client.read_until(&receipt_frame(1)).await, "");

        client.write(&send_frame(2, "a b c d\n")).await;
        assert_eq!(client.read_until(&receipt_with_rejected_lines(2, 1)).await, "");
        assert_eq!(
            rig.report().await.dead_letters,
            1,
            "the dead letter is on disk before the RECEIPT leaves"
        );

        client
            .write(&(send_frame(3, "\n \n") + &send_frame(4, "a 1 1700000002") + &send_frame(5, "")))
            .await;
        assert_eq!(
            client
                .read_until(&(receipt_frame(3) + &receipt_frame(4) + &receipt_frame(5)))
                .await,
            ""
        );
        let report = rig.report().await;
        assert_eq!((report.accepted.lines, report.dead_letters), (1, 1));
        rig.stop();
    })
    .await;
}

/// STOMP 1.2, "DISCONNECT": its receipt confirms that all earlier frames were received.
#[tokio::test]
async fn disconnect_is_receipted_after_all_is_on_disk() {
    with_server(default_settings(), async |rig: TestStompServer| {
        let mut client = rig.connect().await;
        let frames = "SEND\ndestination:/queue/graphite\n\na 1 1700000002\0".repeat(3000);
        client.write(&(frames + "DISCONNECT\nreceipt:bye\n\n\0")).await;

        assert_eq!(client.read_to_end().await, receipt_frame("bye"));
        assert_eq!(rig.report().await.accepted.lines, 3000);
        rig.stop();
    })
    .await;
}

#[tokio::test]
async fn a_transaction_is_committed_whole_or_dropped() {
    with_server(default_settings(), async |rig: TestStompServer| {
        let mut client = rig.connect().await;
        let in_transaction =
            |body| format!("SEND\ndestination:/queue/graphite\ntransaction:t\nreceipt:s\n\n{body}\0");

        let frames =
            "BEGIN\ntransaction:t\n\n\0".to_owned() + &in_transaction("a 1 1700000002\nb 1 1700000002");
        client.write(&frames).await;
        assert_eq!(client.read_until("\0\n").await, "RECEIPT\nreceipt-id:s\npacketboat-receipt:buffered\n\n");
        assert_eq!(rig.report().await.accepted.lines, 0);

        client.write("COMMIT\ntransaction:t\nreceipt:c\n\n\0").await;
        assert_eq!(client.read_until(&receipt_frame("c")).await, "");
        assert_eq!(rig.report().await.accepted.lines, 2);

        client
            .write(&("BEGIN\ntransaction:t\n\n\0".to_owned() + &in_transaction("a 1 1700000002")))
            .await;
        client.write("ABORT\ntransaction:t\nreceipt:a\n\n\0").await;
        client.read_until(&receipt_frame("a")).await;

        client
            .write("BEGIN\ntransaction:t\n\n\0COMMIT\ntransaction:t\nreceipt:empty\n\n\0")
            .await;
        assert_eq!(client.read_until(&receipt_frame("empty")).await, "");

        client
            .write(&("BEGIN\ntransaction:t\n\n\0".to_owned() + &in_transaction("a 1 1700000002")))
            .await;
        client.write("DISCONNECT\nreceipt:d\n\n\0").await;
        client.read_until(&receipt_frame("d")).await;
        assert_eq!(rig.report().await.accepted.lines, 2);
        rig.stop();
    })
    .await;
}

/// A producer using the Ruby gem sends no accept-version, requests no receipt, sends no DISCONNECT, and does not wait.
#[tokio::test]
async fn complete_frames_are_kept_after_their_client_has_disconnected() {
    with_server(default_settings(), async |rig: TestStompServer| {
        let mut stream = TcpStream::connect(rig.address).await.unwrap();
        let send = "SEND\ncontent-length:14\ndestination:/queue/graphite\n\na 1 1700000002\0\n";
        let frames =
            format!("CONNECT\ncontent-length:0\n\n\0\n{}{}", send.repeat(100), &send[..send.len() - 2]);

        stream.write_all(frames.as_bytes()).await.unwrap();
        drop(stream);
        rig.wait_for_accepted_lines(100).await;
        rig.stop();
    })
    .await;
}

#[tokio::test]
async fn a_session_without_receipts_closes_after_its_lines_are_committed() {
    with_server(default_settings(), async |rig: TestStompServer| {
        for (last_frame, total_lines) in [("DISCONNECT\n\n\0", 1), ("", 2)] {
            let mut client = rig.connect().await;
            client
                .write(&format!("SEND\ndestination:/queue/graphite\n\na 1 1700000002\0{last_frame}"))
                .await;
            client.stream.shutdown().await.unwrap();

            assert_eq!(client.read_to_end().await, "");
            assert_eq!(rig.report().await.accepted.lines, total_lines);
        }
        rig.stop();
    })
    .await;
}

#[tokio::test]
async fn a_client_that_half_closes_still_gets_its_receipts() {
    with_server(default_settings(), async |rig: TestStompServer| {
        let mut client = rig.connect().await;
        client
            .write(
                &(send_frame(1, "a 1 1700000002")
                    + &send_frame(2, "a 1 1700000002")
                    + "SEND\nreceipt:3\n\ncut"),
            )
            .await;
        client.stream.shutdown().await.unwrap();

        assert_eq!(client.read_to_end().await, receipt_frame(1) + &receipt_frame(2));
        assert_eq!(rig.report().await.accepted.lines, 2);
        rig.stop();
    })
    .await;
}

/// The client sends the whole session byte by byte.
#[tokio::test]
async fn frames_may_be_cut_anywhere() {
    with_server(default_settings(), async |rig: TestStompServer| {
        let mut client = RawStompClient::connect_tcp(rig.address).await;
        client.stream.set_nodelay(true).unwrap();
        let session = format!(
            "\n\r\nSTOMP\r\naccept-version:1.2\r\n\r\n\0\n\n{}SEND\r\nreceipt:2\r\ndestination:/queue/graphite\r\n\
             content-length:16\r\n\r\na 1 1700000002\r\n\0DISCONNECT\nreceipt:3\n\n\0",
            send_frame(1, "a 1 1700000002")
        );

        for byte in session.bytes() {
            client.stream.write_all(&[byte]).await.unwrap();
            tokio::task::yield_now().await;
        }

        client.read_until("\n\n\0\n").await;
        assert_eq!(client.read_to_end().await, receipt_frame(1) + &receipt_frame(2) + &receipt_frame(3));
        assert_eq!(rig.report().await.accepted.lines, 2);
        rig.stop();
    })
    .await;
}

#[tokio::test]
async fn a_failed_commit_is_an_error_for_its_frame() {
    let start_sealing = CancellationToken::new();
    with_controlled_sealing(
        default_settings(),
        start_sealing.clone(),
        false,
        async |rig: TestStompServer| {
            let mut client = rig.connect().await;
            client
                .write(&(send_frame("first", "a 1 1700000002") + &send_frame("second", "a 1 1700000002")))
                .await;
            // After these round trips, the lines are in the open batch.
            client.round_trip("1").await;
            client.round_trip("2").await;

            let crash = |_: &mut Spool| -> () { panic!("this test ends the spool thread") };
            rig.spool.run_on_thread(crash).await.unwrap_err();
            while rig.spool.tick().await.is_ok() {
                tokio::task::yield_now().await;
            }
            start_sealing.cancel();

            let response = client.read_to_end().await;
            assert!(response.starts_with("ERROR\n"), "{response}");
            assert!(response.contains("\nreceipt-id:first\n"), "{response}");
            assert!(
                error_text(&response).contains("the metrics could not be stored (the spool failed"),
                "{response}"
            );
            rig.stop();
        },
    )
    .await;
}

/// Lines that were received are committed and get their receipts before the final ERROR.
#[tokio::test]
async fn a_stopping_server_sends_receipts_for_all_received_frames() {
    with_server(default_settings(), async |rig: TestStompServer| {
        let mut idle = rig.connect().await;
        let mut busy = rig.connect().await;
        busy.write(
            &(0..1000)
                .map(|number| send_frame(number, "a 1 1700000002"))
                .collect::<String>(),
        )
        .await;

        // All frames have reached the server's socket, but how many it has read depends on timing.
        rig.stop.cancel();

        let response = busy.read_to_end().await;
        assert_eq!(response.matches("RECEIPT\n").count(), 1000);
        assert!(error_text(&response).contains("the agent is stopping"), "{response}");
        assert!(error_text(&idle.read_to_end().await).contains("the agent is stopping"));
        assert_eq!(rig.report().await.accepted.lines, 1000);
        assert!(TcpStream::connect(rig.address).await.is_err(), "no new connections");
    })
    .await;
}

/// In this test, only the transaction seals batches.
#[tokio::test]
async fn a_transaction_does_not_overtake_earlier_sends() {
    with_controlled_sealing(default_settings(), CancellationToken::new(), false, async |rig: TestStompServer| {
        let mut client = rig.connect().await;
        let transaction = "BEGIN\ntransaction:t\n\n\0SEND\ndestination:/queue/graphite\ntransaction:t\n\na 2 1700000002\0\n\
                           COMMIT\ntransaction:t\nreceipt:2\n\n\0";

        client.write(&(send_frame(1, "a 1 1700000002") + transaction)).await;
        assert_eq!(client.read_until(&receipt_frame(2)).await, receipt_frame(1));

        let lines = rig.spool.run_on_thread(|spool| {
            let mut lines = Vec::new();
            for leased in spool.lease(LinkIndex::FIRST, forwarder::Lane::Backlog, usize::MAX).unwrap() {
                leased.batch.append_lines(&mut lines).unwrap();
            }
            String::from_utf8(lines).unwrap()
        });
        assert_eq!(lines.await.unwrap(), "a 1 1700000002\na 2 1700000002\n");
        rig.stop();
    })
    .await;
}

/// A producer that sends one message without a receipt never tries again.
#[tokio::test]
async fn a_stopping_server_accepts_the_send_of_a_producer_that_has_just_connected() {
    with_server(default_settings(), async |rig: TestStompServer| {
        let mut producer = RawStompClient::connect_tcp(rig.address).await;
        // Connections are accepted in order.
        drop(rig.connect().await);
        rig.stop.cancel();
        while TcpStream::connect(rig.address).await.is_ok() {}

        producer.write("CONNECT\n\n\0").await;
        producer.read_until("CONNECTED").await;
        producer
            .write("SEND\ndestination:/queue/graphite\n\na 1 1700000001\0")
            .await;
        drop(producer);
        rig.wait_for_accepted_lines(1).await;
    })
    .await;
}

#[tokio::test]
async fn a_send_that_crosses_the_final_error_is_accepted_unless_it_requests_a_receipt() {
    with_server(default_settings(), async |rig: TestStompServer| {
        let mut producer = rig.connect().await;
        rig.stop.cancel();
        assert!(error_text(&producer.read_to_end().await).contains("the agent is stopping"));

        let late_send = "SEND\ndestination:/queue/graphite\n\na 1 1700000001\0";
        producer
            .write(&[late_send, &send_frame(1, "b 2 1700000002")].concat())
            .await;
        rig.wait_for_accepted_lines(1).await;
        assert_eq!(rig.report().await.accepted.lines, 1);
    })
    .await;
}
