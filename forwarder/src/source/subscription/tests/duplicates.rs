use super::*;

/// A message from the agent `us` with one part per line, numbered from `first_seq`.
fn numbered(id: u32, first_seq: u64, lines: &[&'static str]) -> Vec<u8> {
    let part = |(seq, line): (u64, &&'static str)| Part {
        seq,
        lines: 1,
        raw_bytes: line.len().try_into().unwrap(),
        body: Bytes::from(*line),
        plain: None,
    };
    let origin = Label {
        origin: "us".into(),
        epoch: Epoch([1; 16]),
        hops: Default::default(),
        lane: Lane::Fresh,
        is_unawaited: false,
    };
    let batch = Batch {
        label: Some(origin),
        encoding: Encoding::Plain,
        parts: (first_seq..).zip(lines).map(part).collect(),
        accepted_ms: 1..=1,
    };

    let encoded = wire::encode(&batch, "acme", "us", model::Encoding::Plain).unwrap();
    let headers: String = encoded.headers.iter().map(|(name, value)| format!("{name}:{value}\n")).collect();
    message(id, &headers, &encoded.body)
}

#[tokio::test(start_paused = true)]
async fn only_a_known_sequence_number_with_the_same_content_is_skipped() {
    let Fixture { mut subscription, driver, mut peer, .. } = fixture().await;
    beside(driver, async {
        peer.frame().await.unwrap();

        for (first_seq, lines, expected_lines) in [
            (2, &["b 1 1\n"][..], "b 1 1\n"),
            (1, &["a 1 1\n", "b 1 1\n", "c 1 1\n"], "a 1 1\nc 1 1\n"),
            (3, &["restored 1 1\n"], "restored 1 1\n"),
            (9, &["a 1 1\n"], "a 1 1\n"),
        ] {
            peer.say(numbered(1, first_seq, lines)).await;
            let lease = subscription.lease().await.unwrap();
            assert_eq!(lines_of(&lease), expected_lines);

            confirm(&mut subscription, lease).await;
            acked(&mut peer).await;
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_duplicate_is_acknowledged_only_after_its_original() {
    let Fixture { mut subscription, driver, mut peer, .. } = fixture().await;
    beside(driver, async {
        peer.frame().await.unwrap();
        peer.say([1, 2].map(|id| numbered(id, 1, &["a 1 1\n"])).concat()).await;

        let lease = subscription.lease().await.unwrap();
        timeout(Duration::from_secs(5), subscription.lease()).await.unwrap_err();
        timeout(Duration::from_secs(5), peer.frame()).await.unwrap_err();

        confirm(&mut subscription, lease).await;
        assert_eq!([acked(&mut peer).await, acked(&mut peer).await], ["a\\c1", "a\\c2"]);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn batches_that_are_confirmed_after_a_lost_session_count_as_written() {
    let Fixture { mut subscription, driver, mut peer, keeper: node } = fixture().await;
    // The second message repeats the first one, which the sink never confirms.
    let line = "a 1 1\n";
    peer.say([numbered(1, 1, &[line]), numbered(2, 1, &[line, line]), numbered(3, 3, &[line])].concat())
        .await;

    let leasing = async {
        let leases = [subscription.lease().await, subscription.lease().await, subscription.lease().await];
        drop(peer);
        leases.map(Result::unwrap)
    };
    let (exit, [_unconfirmed, second, third]) = tokio::join!(driver.run(), leasing);
    assert!(matches!(exit, DriverEnd::Stomp(_)), "{exit}");

    confirm(&mut subscription, second).await;
    confirm(&mut subscription, third).await;
    let written_seqs: Vec<_> = node.written.lock().iter().map(|id| id.seq).collect();
    assert_eq!(written_seqs, [2, 3]);
}
