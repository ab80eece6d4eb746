use super::*;

/// A message from the agent `us` with one part per line, numbered from `first_seq`.
fn numbered_message(id: u32, first_seq: u64, lines: &[&'static str]) -> Vec<u8> {
    let part = |(seq, line): (u64, &&'static str)| BatchPart {
        seq,
        lines: 1,
        raw_bytes: line.len().try_into().unwrap(),
        body: Bytes::from(*line),
        plain: None,
    };
    let origin = BatchOrigin {
        node: "us".into(),
        epoch: Epoch([1; 16]),
        hops: Default::default(),
        lane: Lane::Fresh,
        is_unawaited: false,
    };
    let batch = Batch {
        origin: Some(origin),
        encoding: BatchEncoding::Plain,
        parts: (first_seq..).zip(lines).map(part).collect(),
        accepted_ms: 1..=1,
    };

    let encoded = wire::encode(&batch, "acme", "us", model::LinkEncoding::Plain).unwrap();
    let headers: String = encoded
        .headers
        .iter()
        .map(|(name, value)| format!("{name}:{value}\n"))
        .collect();
    message_frame(id, &headers, &encoded.body)
}

#[tokio::test(start_paused = true)]
async fn only_a_known_sequence_number_with_the_same_content_is_skipped() {
    let SubscriptionFixture { mut subscription, driver, mut peer, .. } = broker_fixture().await;
    run_with_driver(driver, async {
        peer.read_frame().await.unwrap();

        for (first_seq, lines, expected_lines) in [
            (2, &["b 1 1\n"][..], "b 1 1\n"),
            (1, &["a 1 1\n", "b 1 1\n", "c 1 1\n"], "a 1 1\nc 1 1\n"),
            (3, &["restored 1 1\n"], "restored 1 1\n"),
            (9, &["a 1 1\n"], "a 1 1\n"),
        ] {
            peer.send_bytes(numbered_message(1, first_seq, lines)).await;
            let lease = subscription.lease().await.unwrap();
            assert_eq!(leased_lines(&lease), expected_lines);

            confirm(&mut subscription, lease).await;
            expect_ack(&mut peer).await;
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_duplicate_is_acknowledged_only_after_its_original() {
    let SubscriptionFixture { mut subscription, driver, mut peer, .. } = broker_fixture().await;
    run_with_driver(driver, async {
        peer.read_frame().await.unwrap();
        peer.send_bytes([1, 2].map(|id| numbered_message(id, 1, &["a 1 1\n"])).concat())
            .await;

        let lease = subscription.lease().await.unwrap();
        timeout(Duration::from_secs(5), subscription.lease())
            .await
            .unwrap_err();
        timeout(Duration::from_secs(5), peer.read_frame()).await.unwrap_err();

        confirm(&mut subscription, lease).await;
        assert_eq!([expect_ack(&mut peer).await, expect_ack(&mut peer).await], ["a\\c1", "a\\c2"]);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn batches_that_are_confirmed_after_a_lost_session_count_as_written() {
    let SubscriptionFixture { mut subscription, driver, mut peer, node } = broker_fixture().await;
    // The second message repeats the first one, which the sink never confirms.
    let line = "a 1 1\n";
    peer.send_bytes(
        [
            numbered_message(1, 1, &[line]),
            numbered_message(2, 1, &[line, line]),
            numbered_message(3, 3, &[line]),
        ]
        .concat(),
    )
    .await;

    let leasing = async {
        let leases = [subscription.lease().await, subscription.lease().await, subscription.lease().await];
        drop(peer);
        leases.map(Result::unwrap)
    };
    let (exit, [_unconfirmed, second, third]) = tokio::join!(driver.run(), leasing);
    assert!(matches!(exit, SubscriptionExit::Stomp(_)), "{exit}");

    confirm(&mut subscription, second).await;
    confirm(&mut subscription, third).await;
    let written_seqs: Vec<_> = node.written.lock().iter().map(|id| id.seq).collect();
    assert_eq!(written_seqs, [2, 3]);
}
