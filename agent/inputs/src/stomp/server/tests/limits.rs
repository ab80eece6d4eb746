//! Client limits and the errors that report them.

use super::*;

#[tokio::test]
async fn a_body_of_the_largest_size_is_accepted_and_one_more_byte_is_not() {
    let limits = StompSessionLimits { max_body_bytes: 300_000, ..StompSessionLimits::default() };
    with_server(settings_with_limits(limits), async |rig: TestStompServer| {
        let mut client = rig.connect().await;
        let body = format!("{}\n", "a 1 1700000002\n".repeat(300_000 / 15 - 1) + "a 1 1700000002");
        assert_eq!(body.len(), 300_000);

        client.write(&send_frame(1, &body)).await;
        client.read_until(&receipt_frame(1)).await;
        assert_eq!(rig.report().await.accepted.lines, 20_000);

        client.write(&send_frame(2, &(body + "\n"))).await;
        assert!(error_text(&client.read_to_end().await).contains("longer than 300000 bytes"));
        rig.stop();
    })
    .await;
}

/// The memory budget fits only one of two large frames. One is rejected and the other is accepted.
#[tokio::test]
async fn many_large_frames_share_a_bounded_memory() {
    let limits = StompSessionLimits {
        max_body_bytes: 600_000,
        memory_budget_bytes: 1_000_000,
        ..StompSessionLimits::default()
    };
    with_server(settings_with_limits(limits), async |rig: TestStompServer| {
        let mut one = rig.connect().await;
        let mut other = rig.connect().await;
        let frame = send_frame(1, &"a 1 1700000002\n".repeat(40_000));
        let partial_frame = &frame[..frame.len() - 10];

        tokio::join!(one.write(partial_frame), other.write(partial_frame));
        let (response, survivor) = tokio::select! {
            response = one.read_to_end() => (response, &mut other),
            response = other.read_to_end() => (response, &mut one),
        };
        assert!(error_text(&response).contains("the memory for large frames and transactions"), "{response}");

        survivor.write(&frame[frame.len() - 10..]).await;
        assert_eq!(survivor.read_until(&receipt_frame(1)).await, "");
        rig.stop();
    })
    .await;
}

/// An unauthenticated client cannot use the shared memory budget.
#[tokio::test]
async fn large_frames_are_rejected_before_login() {
    with_server(default_settings(), async |rig: TestStompServer| {
        let mut client = RawStompClient::connect_tcp(rig.address).await;
        client
            .write("CONNECT\naccept-version:1.2\ncontent-length:1000000\n\n")
            .await;
        let response = client.read_to_end().await;
        assert!(
            error_text(&response).contains("the first frame must be CONNECT, which has no body"),
            "{response}"
        );
        rig.stop();
    })
    .await;
}

#[tokio::test]
async fn the_time_to_connect_is_limited() {
    let limits = StompSessionLimits {
        connect_timeout: Duration::from_millis(50),
        ..StompSessionLimits::default()
    };
    with_server(settings_with_limits(limits), async |rig: TestStompServer| {
        let mut client = RawStompClient::connect_tcp(rig.address).await;
        client.write("\n\nCONN").await;
        assert!(error_text(&client.read_to_end().await).contains("no CONNECT within 50ms"));
        rig.stop();
    })
    .await;
}

/// A client that trickles a frame is disconnected even though data keeps arriving. An idle client stays connected.
#[tokio::test]
async fn the_time_of_a_frame_is_limited() {
    let limits = StompSessionLimits {
        frame_timeout: Duration::from_millis(60),
        ..StompSessionLimits::default()
    };
    with_server(settings_with_limits(limits), async |rig: TestStompServer| {
        let mut idle = rig.connect().await;
        let mut slow = rig.connect().await;

        slow.write("SEND\n").await;
        while slow.stream.write_all(b"a:b\n").await.is_ok() {
            if let Ok(is_open) = timeout(Duration::from_millis(10), slow.read()).await {
                assert!(is_open);
                break;
            }
        }
        assert!(error_text(&slow.read_to_end().await).contains("a frame took more than 0.06 s"));

        idle.write(&send_frame(1, "a 1 1700000002")).await;
        idle.read_until(&receipt_frame(1)).await;
        rig.stop();
    })
    .await;
}

/// STOMP 1.2, "Heart-beating".
#[tokio::test]
async fn the_server_sends_heartbeats_and_notices_missing_ones() {
    let heartbeat_settings = StompServerSettings {
        offered_heartbeat_interval: Duration::from_millis(20),
        requested_heartbeat_interval: Duration::from_secs(2),
        ..default_settings()
    };
    with_server(heartbeat_settings, async |rig: TestStompServer| {
        let mut client = RawStompClient::connect_tcp(rig.address).await;
        client
            .write("CONNECT\naccept-version:1.2\nheart-beat:10,10\n\n\0")
            .await;
        client.read_until("\n\n\0\n").await;

        for _ in 0..10 {
            client.write("\n").await;
            client.read_until("\n").await;
        }

        let response = client.read_to_end().await;
        assert!(error_text(&response).contains("no data or heartbeat received for 5 s"), "{response}");
        rig.stop();
    })
    .await;
}

#[tokio::test]
async fn a_connection_over_the_limit_gets_an_error() {
    with_access_control(default_settings(), access_with_connection_limit(2), async |rig: TestStompServer| {
        let mut first = rig.connect().await;
        let _second = rig.connect().await;

        let mut third = RawStompClient::connect_tcp(rig.address).await;
        third.write(CONNECT).await;
        assert!(
            error_text(&third.read_to_end().await).contains("the connection limit of 2 has been reached")
        );

        first.write("DISCONNECT\n\n\0").await;
        first.read_to_end().await;
        drop(first);
        // The slot is freed once the server notices the disconnect.
        let reconnect = async {
            loop {
                let mut client = RawStompClient::connect_tcp(rig.address).await;
                client.write(CONNECT).await;
                client.read().await;
                if client.received_text.starts_with("CONNECTED") {
                    break;
                }
            }
        };
        timeout(TEST_TIMEOUT, reconnect)
            .await
            .expect("the closed connection still counts");
        rig.stop();
    })
    .await;
}

/// Only a limited number of clients over the limit get an ERROR at a time. Further ones are reset.
#[tokio::test]
async fn a_client_that_keeps_connecting_does_not_block_others() {
    let clients = ClientLimiter::new(topology::model::ClientLimits {
        connections_per_client: Some(1),
        ..Default::default()
    });
    let access = AccessControl { users: UserDirectory::without_authentication(), clients };
    with_access_control(default_settings(), access, async |rig: TestStompServer| {
        let _first = rig.connect().await;
        let mut excess_streams = Vec::new();
        for _ in 0..2 * MAX_CONCURRENT_REJECTIONS {
            // The server may reset the connection before the client knows that it is open.
            if let Ok(stream) = TcpStream::connect(rig.address).await {
                excess_streams.push(stream);
            }
        }

        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind("127.0.0.9:0".parse().unwrap()).unwrap();
        let mut other = RawStompClient::new(socket.connect(rig.address).await.unwrap());
        other.write(CONNECT).await;
        other.read_until("CONNECTED\n").await;

        let mut error_count = 0;
        for stream in &mut excess_streams {
            let mut response = Vec::new();
            let result = timeout(TEST_TIMEOUT, stream.read_to_end(&mut response))
                .await
                .expect("the connection stays open");
            if result.is_ok_and(|bytes_read| bytes_read > 0) {
                error_count += 1;
            }
        }
        assert!(error_count > 0 && error_count < 2 * MAX_CONCURRENT_REJECTIONS, "{error_count}");
        rig.stop();
    })
    .await;
}

/// While the spool is full, the server stops reading from a producer at its next SEND but keeps it connected. The
/// producer's timeouts are paused, and the server continues to send heartbeats.
#[tokio::test]
async fn a_full_spool_applies_backpressure_to_producers() {
    let heartbeat_settings = StompServerSettings {
        offered_heartbeat_interval: Duration::from_millis(10),
        requested_heartbeat_interval: Duration::from_millis(10),
        ..default_settings()
    };
    with_server(heartbeat_settings, async |rig: TestStompServer| {
        rig.fill_spool().await;
        let mut client = RawStompClient::connect_tcp(rig.address).await;
        client
            .write("CONNECT\naccept-version:1.2\nheart-beat:10,10\n\n\0")
            .await;

        let frame = send_frame(1, "a 1 1700000002");
        client.write(&frame[..frame.len() - 5]).await;
        client.read_until("\n\n\0\n").await;
        for _ in 0..20 {
            assert_eq!(
                client.read_until("\n").await,
                "",
                "the server does not close a client without heartbeats"
            );
        }

        client.write(&frame[frame.len() - 5..]).await;
        for _ in 0..20 {
            assert_eq!(client.read_until("\n").await, "", "only heartbeats arrive, no RECEIPT and no ERROR");
        }

        rig.empty_spool().await;
        client.read_until(&receipt_frame(1)).await;
        rig.stop();
    })
    .await;
}

/// A client that has closed its side may be gone, and others need its connection slot.
#[tokio::test]
#[ignore = "slow; tests/run includes it"]
async fn a_full_spool_does_not_keep_clients_that_have_disconnected() {
    with_server(default_settings(), async |rig: TestStompServer| {
        rig.fill_spool().await;
        let mut client = rig.connect().await;
        client.write(&send_frame(1, "a 1 1700000002").repeat(1000)).await;
        client.stream.shutdown().await.unwrap();
        assert!(error_text(&client.read_to_end().await).contains("the spool is full"));

        let mut idle = rig.connect().await;
        idle.stream.shutdown().await.unwrap();
        assert_eq!(idle.read_to_end().await, "");
        assert_eq!(
            rig.spool
                .run_on_thread(|spool| spool.losses(forwarder::WallTime::MIN).unwrap())
                .await
                .unwrap(),
            []
        );

        let mut client = rig.connect().await;
        client
            .write(&"SEND\ndestination:/queue/graphite\n\na 1 1700000002\nb 1 1700000002\n\0".repeat(1000))
            .await;
        client.stream.shutdown().await.unwrap();
        client.read_to_end().await;
        let losses = rig
            .spool
            .run_on_thread(|spool| spool.losses(forwarder::WallTime::MIN).unwrap())
            .await
            .unwrap();
        assert_eq!(losses.iter().map(|loss| loss.lines).sum::<i64>(), 2000, "nobody will send them again");
        rig.stop();
    })
    .await;
}

#[tokio::test]
#[ignore = "slow; tests/run includes it"]
async fn a_full_spool_rejects_sends_in_a_transaction() {
    with_server(default_settings(), async |rig: TestStompServer| {
        let mut client = rig.connect().await;
        client.write("BEGIN\ntransaction:t\nreceipt:1\n\n\0").await;
        client.read_until(&receipt_frame(1)).await;

        rig.fill_spool().await;
        client
            .write("SEND\ndestination:/queue/graphite\ntransaction:t\nreceipt:2\n\na 1 1700000002\n\0")
            .await;

        let response = client.read_to_end().await;
        assert!(response.contains("\nreceipt-id:2\n"), "{response}");
        assert!(error_text(&response).contains("the spool is full"), "{response}");
        rig.stop();
    })
    .await;
}

/// A client that requests receipts but never reads them is disconnected, and stays within its memory limit.
#[tokio::test]
async fn a_client_that_does_not_read_is_disconnected() {
    let limits = StompSessionLimits {
        write_timeout: Duration::from_millis(100),
        max_outstanding_bytes: 10_000,
        ..StompSessionLimits::default()
    };
    with_server(settings_with_limits(limits), async |rig: TestStompServer| {
        let mut client = rig.connect().await;
        let frames = send_frame("x".repeat(1000), "a 1 1700000002").repeat(1000);

        let writing = async { while client.stream.write_all(frames.as_bytes()).await.is_ok() {} };
        timeout(TEST_TIMEOUT, writing)
            .await
            .expect("the client is never disconnected");
        rig.stop();
    })
    .await;
}

/// The queue of frames waiting for a commit or for the client is bounded. When it is full, the server stops reading.
#[tokio::test]
async fn a_session_with_many_receipts_outstanding_is_not_read() {
    let limits = StompSessionLimits {
        max_outstanding_bytes: 10_000,
        ..StompSessionLimits::default()
    };
    with_server(default_settings(), async |rig: TestStompServer| {
        let (_, backend) = watch::channel(Arc::new(ReloadableStompState {
            settings: Arc::new(settings_with_limits(limits)),
            users: UserDirectory::without_authentication(),
            intake: rig.intake.clone(),
            subscribers: Arc::new([]),
        }));
        let context = Arc::new(StompServerContext {
            limits,
            memory_budget: ResourceBudget::new(0),
            subscriber_slots: ResourceBudget::new(0),
            backend,
            clients: open_access().clients,
            clock: Clock::system(),
            stop: CancellationToken::new(),
        });

        let client = ClientTransportIdentity {
            address: [127, 0, 0, 1].into(),
            certificate_names: Vec::new(),
            permit: None,
        };
        let frames = CONNECT.to_owned() + &send_frame("x".repeat(1000), "a 1 1700000002").repeat(1000);
        let mut session_reader =
            StompSessionReader::new(frames.as_bytes(), context, client, 1, oneshot::channel().0);
        let (commands, _command_queue) = mpsc::channel(1000);

        let result = timeout(Duration::from_millis(200), session_reader.run(commands)).await;
        assert!(result.is_err(), "{result:?}");
        assert!(session_reader.into_reader_and_permit().0.len() > 800_000);
        rig.stop();
    })
    .await;
}
