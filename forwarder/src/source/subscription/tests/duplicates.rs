use super::*;

/// A message from the agent `us` with one part per line, numbered from `first_seq`.
fn numbered_message(id: u32, first_seq: u64, lines: &[&str]) -> Vec<u8> {
    encoded_message(model::LinkEncoding::Plain, id, first_seq, lines)
}

fn encoded_message(encoding: model::LinkEncoding, id: u32, first_seq: u64, lines: &[&str]) -> Vec<u8> {
    let part = |(seq, line): (u64, &&str)| BatchPart {
        seq,
        lines: 1,
        raw_bytes: line.len().try_into().unwrap(),
        body: Bytes::copy_from_slice(line.as_bytes()),
        plain: None,
    };
    let origin = BatchOrigin {
        node: "us".into(),
        epoch: Epoch([1; 16]),
        hops: Default::default(),
        lane: Lane::Fresh,
        is_unawaited: false,
        pace: None,
    };
    let batch = Batch {
        origin: Some(origin),
        encoding: BatchEncoding::Plain,
        parts: (first_seq..).zip(lines).map(part).collect(),
        accepted_ms: 1..=1,
    };

    let encoded = wire::encode(&batch, "acme", "us", encoding).unwrap();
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

#[tokio::test(start_paused = true)]
async fn a_columnar_message_is_acknowledged_once_all_its_batches_are_written_or_saved() {
    let SubscriptionFixture { mut subscription, driver, mut peer, node } = broker_fixture().await;
    // Each line is so long that it needs its own batch.
    let lines = ["a", "b", "bad1", "c", "bad2"].map(|name| format!("{name:_<40000} 1 1\n"));
    let lines = lines.each_ref().map(String::as_str);

    run_with_driver(driver, async {
        peer.read_frame().await.unwrap();
        peer.send_bytes(encoded_message(model::LinkEncoding::Columnar, 1, 1, &lines[..2]))
            .await;
        peer.send_bytes(encoded_message(model::LinkEncoding::Columnar, 2, 1, &lines))
            .await;

        let first_lease = subscription.lease().await.unwrap();
        for expected_line in [lines[1], lines[3]] {
            let lease = subscription.lease().await.unwrap();
            assert_eq!(leased_lines(&lease), expected_line);
            confirm(&mut subscription, lease).await;
        }
        timeout(Duration::from_secs(5), peer.read_frame()).await.unwrap_err();

        confirm(&mut subscription, first_lease).await;
        assert_eq!([expect_ack(&mut peer).await, expect_ack(&mut peer).await], ["a\\c1", "a\\c2"]);
        assert_eq!(node.dead_letter_reasons().len(), 2);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_prefetch_of_full_columnar_messages_waits_without_an_overrun() {
    const PREFETCH: u16 = 128;
    let settings = SubscriptionSettings {
        prefetch: PREFETCH,
        max_prefetch: PREFETCH,
        ..default_settings()
    };
    let SubscriptionFixture { mut subscription, driver, mut peer, .. } =
        fixture_with_settings(settings, 1024 * 1024).await;
    let line = format!("{:_<60000} 1 1\n", "a");
    let lines = [line.as_str(); 8];

    run_with_driver(driver, async {
        peer.read_frame().await.unwrap();
        let mut leases = Vec::new();
        for id in 0..u32::from(PREFETCH) {
            let first_seq = 1 + 8 * u64::from(id);
            peer.send_bytes(encoded_message(model::LinkEncoding::Columnar, id, first_seq, &lines))
                .await;
            for _ in lines {
                leases.push(subscription.lease().await.unwrap());
            }
        }

        assert!(leases.iter().all(|lease| leased_lines(lease) == line));
        assert_eq!(leases[0].batch().encoding, BatchEncoding::Plain, "the first ones are decoded only once");
        let memory_bytes: usize = leases.iter().map(|lease| lease.batch().memory_bytes()).sum();
        assert!(memory_bytes < 8 * 1024 * 1024, "{memory_bytes}");
    })
    .await;
}
