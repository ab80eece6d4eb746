use tokio::time::sleep;

use super::*;

/// The next hop may be briefly unreachable, and brokers limit redeliveries.
#[tokio::test]
async fn a_batch_whose_lease_was_dropped_is_leased_again_in_its_place() {
    let SubscriptionFixture { mut subscription, driver, mut peer, .. } = broker_fixture().await;
    run_with_driver(driver, async {
        peer.read_frame().await.unwrap();
        for id in 1..=4 {
            peer.send_bytes(message_frame(id, "", format!("a {id} 1").as_bytes()))
                .await;
        }

        for _ in 0..30 {
            let mut leases = Vec::new();
            for id in 1..=3 {
                let lease = subscription.lease().await.unwrap();
                assert_eq!(leased_lines(&lease), format!("a {id} 1\n"));
                leases.push(lease);
            }
            leases.swap(0, 1);
        }

        for id in 1..=4 {
            let lease = subscription.lease().await.unwrap();
            confirm(&mut subscription, lease).await;
            assert_eq!(expect_ack(&mut peer).await, format!("a\\c{id}"));
        }
    })
    .await;
}

#[tokio::test]
async fn a_dropped_lease_wakes_a_waiting_lease_request() {
    let SubscriptionFixture { mut subscription, driver, mut peer, .. } = broker_fixture().await;
    run_with_driver(driver, async {
        peer.read_frame().await.unwrap();
        peer.send_bytes(message_frame(1, "", b"a 1 1")).await;
        let lease = subscription.lease().await.unwrap();
        let key = lease.key();

        let (next, ()) = tokio::join!(subscription.lease(), async { drop(lease) });
        assert_eq!(next.unwrap().key(), key);
    })
    .await;
}

#[tokio::test]
async fn closing_sends_the_last_acks_before_disconnect() {
    let SubscriptionFixture { mut subscription, driver, mut peer, .. } = broker_fixture().await;
    let pump = async {
        for _ in 0..3 {
            let lease = subscription.lease().await.unwrap();
            confirm(&mut subscription, lease).await;
        }
        drop(subscription);
    };
    let broker = async {
        for id in 1..=4 {
            peer.send_bytes(message_frame(id, "", b"a 1 1")).await;
        }
        peer.confirm_all().await
    };

    let (exit, (), frames) = tokio::join!(driver.run(), pump, broker);

    assert_eq!(exit, SubscriptionExit::Closed);
    let commands: Vec<_> = frames.iter().map(MockPeerFrame::command).collect();
    assert_eq!(commands, ["SUBSCRIBE", "ACK", "ACK", "ACK", "UNSUBSCRIBE", "DISCONNECT"]);
}

/// The messages return to the upstream only once, however long the next hop is down.
#[tokio::test(start_paused = true)]
async fn returned_messages_are_retried_until_the_next_hop_accepts_one() {
    for hands_over in [false, true] {
        let SubscriptionFixture { mut subscription, driver, mut peer, .. } = broker_fixture().await;
        let start = Instant::now();

        let pump = async {
            let first = subscription.lease().await.unwrap();
            let second = subscription.lease().await.unwrap();
            if hands_over {
                subscription.release_trigger()();
            }
            sleep(UNACKED_MESSAGE_TIMEOUT * 100).await;

            drop(second);
            assert!(
                timeout(UNACKED_MESSAGE_TIMEOUT, subscription.lease()).await.is_err(),
                "one at a time is enough"
            );

            drop(first);
            let lease = subscription.lease().await.unwrap();
            assert_eq!(leased_lines(&lease), "a 1 1\n");
            assert!(subscription.is_blocked_on_receipts());

            let receipt = Receipt::for_lease(&lease);
            let error = subscription.confirm(lease, receipt).await.unwrap_err();
            drop(subscription);
            error.to_string()
        };
        let broker = async {
            for id in 1..=2 {
                peer.send_bytes(message_frame(id, "", b"a 1 1")).await;
            }
            (peer.confirm_all().await, start.elapsed())
        };

        let (exit, source_error, (frames, session_duration)) = tokio::join!(driver.run(), pump, broker);

        assert_eq!(source_error, "the source was closed");
        let commands: Vec<_> = frames.iter().map(MockPeerFrame::command).collect();
        assert_eq!(commands, ["SUBSCRIBE", "UNSUBSCRIBE", "DISCONNECT"]);
        let expected = if hands_over {
            SubscriptionExit::Released
        } else {
            SubscriptionExit::AckTimeout(UNACKED_MESSAGE_TIMEOUT)
        };
        assert_eq!(exit, expected);
        assert_eq!(
            session_duration.as_secs(),
            if hands_over {
                0
            } else {
                UNACKED_MESSAGE_TIMEOUT.as_secs()
            }
        );
    }
}

/// A batch in retry backoff cannot probe the next hop, and must not block other batches.
#[tokio::test(start_paused = true)]
async fn if_only_a_suspected_message_went_back_the_source_is_closed_at_once() {
    let SubscriptionFixture { mut subscription, driver, mut peer, .. } = broker_fixture().await;
    peer.send_bytes(message_frame(1, "", b"a 1 1")).await;
    let pump = async {
        let error = loop {
            match subscription.lease().await {
                Ok(lease) => subscription.back_off(lease),
                Err(error) => break error.to_string(),
            }
        };
        drop(subscription);
        error
    };

    let (exit, source_error, _) = tokio::join!(driver.run(), pump, peer.confirm_all());

    assert_eq!(exit, SubscriptionExit::AckTimeout(UNACKED_MESSAGE_TIMEOUT));
    assert_eq!(source_error, "the source was closed");
}

/// Any broker client can set this header, so the message must not block others.
#[tokio::test]
async fn a_batch_of_a_later_version_stays_at_the_broker_and_the_others_pass() {
    for fixture in [broker_fixture().await, agent_fixture().await] {
        let SubscriptionFixture { mut subscription, driver, mut peer, node } = fixture;
        for (id, headers) in [(1, ""), (2, "packetboat-wire:4\n"), (3, "")] {
            peer.send_bytes(message_frame(id, headers, b"a 1 1")).await;
        }

        run_with_driver(driver, async {
            assert_eq!(peer.read_frame().await.unwrap().command(), "SUBSCRIBE");
            for id in ["a\\c1", "a\\c3"] {
                let lease = subscription.lease().await.unwrap();
                confirm(&mut subscription, lease).await;
                assert_eq!(expect_ack(&mut peer).await, id);
            }
            assert_eq!(node.dead_letter_reasons(), [""; 0]);
        })
        .await;
    }
}

#[tokio::test]
async fn a_batch_from_another_mesh_is_treated_as_producer_lines() {
    let origin = BatchOrigin::new("web", Epoch([7; 16]));
    let part = BatchPart {
        seq: 1,
        lines: 2,
        raw_bytes: 12,
        body: "a 1 1\nbad 2\n".into(),
        plain: None,
    };
    let batch = Batch {
        origin: Some(origin),
        encoding: BatchEncoding::Plain,
        parts: vec![part],
        accepted_ms: 1..=1,
    };
    let encoded = wire::encode(&batch, "other", "web", model::LinkEncoding::Plain).unwrap();
    let headers: String = encoded
        .headers
        .iter()
        .map(|(name, value)| format!("{name}:{value}\n"))
        .collect();

    for fixture in [broker_fixture().await, agent_fixture().await] {
        let SubscriptionFixture { mut subscription, driver, mut peer, node } = fixture;
        peer.send_bytes(message_frame(1, &headers, &encoded.body)).await;
        run_with_driver(driver, async {
            let lease = subscription.lease().await.unwrap();
            assert_eq!((leased_lines(&lease), &lease.batch().origin), ("a 1 1\n".to_owned(), &None));

            confirm(&mut subscription, lease).await;
            assert_eq!(peer.read_frame().await.unwrap().command(), "SUBSCRIBE");
            expect_ack(&mut peer).await;
            assert_eq!(node.dead_letter_reasons(), ["bad line"]);
        })
        .await;
    }
}

#[tokio::test]
async fn an_error_frame_closes_the_source_with_the_broker_message() {
    let SubscriptionFixture { mut subscription, driver, mut peer, .. } = broker_fixture().await;
    peer.send_bytes("ERROR\nmessage:not_found\n\nno queue\0").await;

    let (exit, lease) = tokio::join!(driver.run(), subscription.lease());

    assert_eq!(
        exit,
        SubscriptionExit::Stomp(crate::stomp::UpstreamSessionError::ErrorFrame("not_found: no queue".into()))
    );
    assert_eq!(
        lease.unwrap_err().to_string(),
        "the source failed: the upstream reported: not_found: no queue"
    );
    assert_eq!(peer.read_frame().await.unwrap().command(), "SUBSCRIBE");
    assert!(peer.read_frame().await.is_none(), "the connection is closed");
}

#[tokio::test]
async fn a_message_whose_invalid_lines_cannot_be_saved_is_not_acknowledged() {
    let node = MockReaderNode { is_broken: true, ..MockReaderNode::default() };
    let SubscriptionFixture { mut subscription, driver, mut peer, .. } =
        fixture_with(node, CONNECTED, 1024).await;
    peer.send_bytes(message_frame(1, "", b"bad")).await;

    let (exit, lease) = tokio::join!(driver.run(), subscription.lease());

    assert_eq!(
        exit,
        SubscriptionExit::DeadLetterWriteFailed(DeadLetterWriteError("the spool failed".to_owned()))
    );
    assert!(
        lease
            .unwrap_err()
            .to_string()
            .contains("could not be set aside: the spool failed")
    );
    assert_eq!(peer.read_frame().await.unwrap().command(), "SUBSCRIBE");
    assert!(peer.read_frame().await.is_none());
}

#[tokio::test]
async fn without_a_driver_the_source_is_lost() {
    let SubscriptionFixture { mut subscription, driver, .. } = broker_fixture().await;
    drop(driver);

    let error = subscription.lease().await.unwrap_err();
    assert_eq!(error.to_string(), "the source failed: the subscription driver is not running");
}

#[tokio::test]
async fn a_receipt_confirms_no_other_lease() {
    let SubscriptionFixture { mut subscription, driver, mut peer, .. } = broker_fixture().await;
    run_with_driver(driver, async {
        peer.send_bytes(message_frame(1, "", b"a 1 1")).await;
        peer.send_bytes(message_frame(2, "", b"a 2 1")).await;
        let first = subscription.lease().await.unwrap();
        let second = subscription.lease().await.unwrap();

        let receipt = Receipt::for_lease(&second);
        assert!(matches!(subscription.confirm(first, receipt).await, Err(SourceError::Failed(_))));

        confirm(&mut subscription, second).await;
        assert_eq!(leased_lines(&subscription.lease().await.unwrap()), "a 1 1\n", "it was not confirmed");
    })
    .await;
}

/// The agent spawns both.
#[tokio::test]
async fn a_driver_and_a_pump_can_run_as_spawned_tasks() {
    fn assert_send<T: Send>(value: T) -> T {
        value
    }

    let SubscriptionFixture { subscription, driver, mut peer, .. } = broker_fixture().await;
    let pump = assert_send(async move {
        let mut subscription = subscription;
        subscription.lease().await
    });

    let (exit, lease, ()) = tokio::join!(assert_send(driver.run()), pump, async {
        peer.read_frame().await.unwrap();
        drop(peer);
    });

    assert!(matches!(exit, SubscriptionExit::Stomp(crate::stomp::UpstreamSessionError::Closed(_))), "{exit}");
    assert!(matches!(lease, Err(SourceError::Failed(_))));
}

#[tokio::test(start_paused = true)]
async fn only_rabbitmq_3_gets_a_new_subscription_when_no_message_comes() {
    for (server, is_renewed) in
        [("RabbitMQ/3.10.8", true), ("RabbitMQ/4.0.5", false), ("ActiveMQ/5.17.2", false)]
    {
        let connected = format!("CONNECTED\nversion:1.2\nserver:{server}\n\n\0");
        let SubscriptionFixture { mut subscription, driver, mut peer, .. } =
            fixture_with(MockReaderNode::default(), &connected, 1024).await;
        peer.send_bytes(message_frame(1, "", b"a 1 1")).await;

        let pump = async move {
            // A session that waits for the next hop is not idle.
            let lease = subscription.lease().await.unwrap();
            sleep(2 * driver::RABBITMQ_3_IDLE_TIMEOUT).await;
            confirm(&mut subscription, lease).await;
            assert!(timeout(Duration::from_secs(60), subscription.lease()).await.is_err());
            matches!(
                timeout(UNACKED_MESSAGE_TIMEOUT, subscription.lease()).await,
                Ok(Err(SourceError::Closed))
            )
        };

        let (_, is_closed, frames) = tokio::join!(driver.run(), pump, peer.confirm_all());

        assert_eq!(is_closed, is_renewed, "{server}");
        let commands: Vec<_> = frames.iter().map(MockPeerFrame::command).collect();
        assert_eq!(commands, ["SUBSCRIBE", "ACK", "UNSUBSCRIBE", "DISCONNECT"]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_backlog_session_is_renewed_only_after_it_has_carried_a_backlog() {
    for (lane, messages, is_renewed) in [("backlog", 1, true), ("backlog", 0, false), ("fresh", 1, false)] {
        let subscribe_headers = vec![(crate::wire::LANE_HEADER.to_owned(), lane.to_owned())];
        let SubscriptionFixture { mut subscription, driver, mut peer, .. } =
            fixture_with_settings(SubscriptionSettings { subscribe_headers, ..default_settings() }, 1024)
                .await;
        peer.send_bytes(message_frame(1, "", b"a 1 1").repeat(messages)).await;

        let pump = async move {
            for _ in 0..messages {
                let lease = subscription.lease().await.unwrap();
                confirm(&mut subscription, lease).await;
            }
            matches!(
                timeout(Duration::from_secs(30), subscription.lease()).await,
                Ok(Err(SourceError::Closed))
            )
        };

        let (_, is_closed, _) = tokio::join!(driver.run(), pump, peer.confirm_all());
        assert_eq!(is_closed, is_renewed, "{lane} with {messages} messages");
    }
}

#[tokio::test(start_paused = true)]
async fn graphite_gets_no_value_from_a_returned_message() {
    let settings = SubscriptionSettings { probes_with_empty_line: true, ..default_settings() };
    let SubscriptionFixture { mut subscription, driver, mut peer, .. } =
        fixture_with_settings(settings, 1024).await;
    peer.send_bytes(message_frame(1, "", b"total 100 1")).await;

    let pump = async {
        let lease = subscription.lease().await.unwrap();
        assert_eq!(leased_lines(&lease), "total 100 1\n");
        sleep(UNACKED_MESSAGE_TIMEOUT * 2).await;
        drop(lease);

        let probe = subscription.lease().await.unwrap();
        assert_eq!(leased_lines(&probe), "\n");
        drop(subscription);
    };
    tokio::join!(driver.run(), pump, peer.confirm_all());
}
