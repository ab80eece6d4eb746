use std::cell::Cell;
use std::collections::{HashSet, VecDeque};
use std::ops::Range;
use std::pin::pin;

use tokio::task::yield_now;
use tokio::time::sleep;

use super::driver::flow_control::{INITIAL_MAX_UNACKED_BYTES, READ_PAUSE_TIMEOUT};
use super::*;

#[tokio::test]
async fn a_plain_message_is_leased_and_acknowledged_once_confirmed() {
    let SubscriptionFixture { mut subscription, driver, mut peer, node } = broker_fixture().await;
    run_with_driver(driver, async {
        let subscribe = peer.read_frame().await.unwrap();
        for (name, value) in [
            ("destination", "/queue/graphite"),
            ("ack", "client-individual"),
            ("id", "0"),
            ("prefetch-count", "8"),
            ("activemq.prefetchSize", "8"),
            ("consumer-window-size", "32768"),
            ("subscription-type", "ANYCAST"),
            ("x-queue-type", "quorum"),
        ] {
            assert_eq!(subscribe.header(name), Some(value));
        }

        peer.send_bytes(message_frame(1, "", b"a 1 1\nbad\nb 2 2")).await;
        let lease = subscription.lease().await.unwrap();
        assert_eq!(leased_lines(&lease), "a 1 1\nb 2 2\n");
        let batch = lease.batch();
        assert_eq!((batch.line_count(), &batch.origin, &batch.accepted_ms), (2, &None, &(7000..=7000)));

        confirm(&mut subscription, lease).await;
        assert_eq!(expect_ack(&mut peer).await, "a\\c1");
        assert_eq!(node.dead_letter_reasons(), ["bad line"]);
    })
    .await;
}

#[tokio::test]
async fn a_message_without_a_valid_line_is_acknowledged_and_never_leased() {
    let SubscriptionFixture { mut subscription, driver, mut peer, node } = broker_fixture().await;
    run_with_driver(driver, async {
        peer.read_frame().await.unwrap();
        peer.send_bytes(message_frame(1, "", b"bad")).await;
        peer.send_bytes(message_frame(2, "", b"")).await;
        peer.send_bytes(message_frame(3, "", b"a 1 1")).await;

        let lease = subscription.lease().await.unwrap();
        assert_eq!(leased_lines(&lease), "a 1 1\n");

        let acked_ids = HashSet::from([expect_ack(&mut peer).await, expect_ack(&mut peer).await]);
        assert_eq!(acked_ids, HashSet::from(["a\\c1".to_owned(), "a\\c2".to_owned()]));
        assert_eq!(node.dead_letter_reasons(), ["bad line"]);
        drop(lease);
    })
    .await;
}

/// On a full disk, only messages with invalid lines wait for free space.
#[tokio::test]
async fn an_unsaved_invalid_line_blocks_only_its_own_message() {
    let free_space = Arc::new(Notify::new());
    let node = MockReaderNode {
        free_space: Some(Arc::clone(&free_space)),
        ..MockReaderNode::default()
    };
    let SubscriptionFixture { mut subscription, driver, mut peer, node } =
        fixture_with(node, CONNECTED, 1024).await;
    run_with_driver(driver, async {
        peer.read_frame().await.unwrap();
        peer.send_bytes(message_frame(1, "", b"a 1 1\nbad")).await;
        peer.send_bytes(message_frame(2, "packetboat-wire:1\n", b"not of a node"))
            .await;
        peer.send_bytes(message_frame(3, "", b"b 1 1")).await;

        for valid_lines in ["a 1 1\n", "b 1 1\n"] {
            let lease = subscription.lease().await.unwrap();
            assert_eq!(leased_lines(&lease), valid_lines);
            confirm(&mut subscription, lease).await;
        }
        assert_eq!(expect_ack(&mut peer).await, "a\\c3");
        assert_eq!(node.dead_letter_reasons(), [""; 0]);

        for id in 1..=2 {
            free_space.notify_one();
            assert_eq!(expect_ack(&mut peer).await, format!("a\\c{id}"));
        }
        assert_eq!(node.dead_letter_reasons().len(), 2);
    })
    .await;
}

/// Together their bodies are larger than [`INITIAL_MAX_UNACKED_BYTES`].
#[tokio::test]
async fn large_messages_waiting_for_disk_space_or_an_upgrade_do_not_block_others() {
    let large_line = "a 1 1 ".repeat(700_000) + "\n";
    let newer_version = ("packetboat-wire:4\n", large_line.clone());
    let with_invalid_line = ("", large_line + "bad\n");

    for (headers, body) in [newer_version, with_invalid_line] {
        let node = MockReaderNode {
            free_space: Some(Arc::default()),
            ..MockReaderNode::default()
        };
        let SubscriptionFixture { mut subscription, driver, mut peer, .. } =
            fixture_with(node, CONNECTED, 8 << 20).await;
        run_with_driver(driver, async {
            peer.read_frame().await.unwrap();
            for id in 1..=5 {
                peer.send_bytes(message_frame(id, headers, body.as_bytes())).await;
                if headers.is_empty() {
                    let lease = subscription.lease().await.unwrap();
                    confirm(&mut subscription, lease).await;
                }
            }

            peer.send_bytes(message_frame(6, "", b"b 1 1")).await;
            let lease = subscription.lease().await.unwrap();
            assert_eq!(leased_lines(&lease), "b 1 1\n");
        })
        .await;
    }
}

fn two_line_part(seq: u64, raw: &str, encoding: BatchEncoding) -> BatchPart {
    let body = match encoding {
        BatchEncoding::Plain => raw.to_owned().into_bytes(),
        _ => zstd::bulk::compress(raw.as_bytes(), 1).unwrap(),
    };
    BatchPart {
        seq,
        lines: 2,
        raw_bytes: u32::try_from(raw.len()).unwrap(),
        body: body.into(),
        plain: None,
    }
}

/// A batch of these two lines.
fn wire_message_from_lines(id: u32, lines: &[&str; 2]) -> Vec<u8> {
    let raw = format!("{}\n{}\n", lines[0], lines[1]);
    wire_message_from_parts(
        id,
        "acme",
        BatchEncoding::Zstd,
        vec![two_line_part(5, &raw, BatchEncoding::Zstd)],
        |_| {},
    )
}

fn wire_message(id: u32, mesh: &str, encoding: BatchEncoding, corrupt: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
    let part = |seq: u64| two_line_part(seq, &format!("a {seq} 1\nb {seq} 2\n"), encoding);
    wire_message_from_parts(id, mesh, encoding, vec![part(5), part(6)], corrupt)
}

fn wire_message_from_parts(
    id: u32,
    mesh: &str,
    encoding: BatchEncoding,
    parts: Vec<BatchPart>,
    corrupt: impl FnOnce(&mut Vec<u8>),
) -> Vec<u8> {
    let origin = BatchOrigin::new("us-east", Epoch([7; 16]));
    wire_message_from_batch(
        id,
        mesh,
        &Batch { origin: Some(origin), encoding, parts, accepted_ms: 1..=2 },
        corrupt,
    )
}

fn wire_message_in_lane(lane: Lane, id: u32, lines: usize) -> Vec<u8> {
    let origin = BatchOrigin { lane, ..BatchOrigin::new("us-east", Epoch([7; 16])) };
    let part = two_line_part(id.into(), &"a 1 1\n".repeat(lines), BatchEncoding::Plain);
    let parts = vec![BatchPart { lines: u32::try_from(lines).unwrap(), ..part }];
    let batch = Batch {
        origin: Some(origin),
        encoding: BatchEncoding::Plain,
        parts,
        accepted_ms: 1..=2,
    };
    wire_message_from_batch(id, "acme", &batch, |_| {})
}

fn wire_message_from_batch(
    id: u32,
    mesh: &str,
    batch: &Batch,
    corrupt: impl FnOnce(&mut Vec<u8>),
) -> Vec<u8> {
    let encoded = wire::encode(batch, mesh, "us-east", model::LinkEncoding::Zstd).unwrap();
    let headers: String = encoded
        .headers
        .iter()
        .map(|(name, value)| format!("{name}:{}\n", value.replace(':', "\\c")))
        .collect();

    let mut body = encoded.body.to_vec();
    corrupt(&mut body);
    message_frame(id, &headers, &body)
}

#[tokio::test]
async fn wire_frames_keep_their_identity_and_their_form() {
    for encoding in [BatchEncoding::Zstd, BatchEncoding::Plain] {
        let SubscriptionFixture { mut subscription, driver, mut peer, .. } = broker_fixture().await;
        run_with_driver(driver, async {
            peer.read_frame().await.unwrap();
            peer.send_bytes(wire_message(1, "acme", encoding, |_| {})).await;

            let lease = subscription.lease().await.unwrap();
            assert_eq!(leased_lines(&lease), "a 5 1\nb 5 2\na 6 1\nb 6 2\n");
            assert_eq!(lease.batch().encoding, encoding);
            assert_eq!(lease.batch().origin.as_ref().unwrap().node.as_ref(), "us-east");

            confirm(&mut subscription, lease).await;
            expect_ack(&mut peer).await;
        })
        .await;
    }
}

/// Any broker client can forge a node's headers.
#[tokio::test]
async fn lines_under_the_headers_of_a_node_are_checked_too() {
    let SubscriptionFixture { mut subscription, driver, mut peer, node } = broker_fixture().await;
    run_with_driver(driver, async {
        peer.read_frame().await.unwrap();

        for (id, second, valid_lines) in [(1, "bad 1 1", "a 1 1\n"), (2, "b 1 1\r", "a 1 1\nb 1 1\n")] {
            peer.send_bytes(wire_message_from_lines(id, &["a 1 1", second])).await;
            let lease = subscription.lease().await.unwrap();
            assert_eq!((leased_lines(&lease).as_str(), &lease.batch().origin), (valid_lines, &None));
            confirm(&mut subscription, lease).await;
            assert_eq!(expect_ack(&mut peer).await, format!("a\\c{id}"));
        }

        peer.send_bytes(wire_message_from_lines(3, &["bad", "also bad"]))
            .await;
        let ack = tokio::select! {
            lease = subscription.lease() => panic!("{lease:?}"),
            ack = expect_ack(&mut peer) => ack,
        };
        assert_eq!(ack, "a\\c3");
        assert_eq!(node.dead_letter_reasons(), ["bad line"; 2]);
    })
    .await;
}

#[tokio::test]
async fn a_wire_frame_that_fails_its_checks_is_set_aside_and_acknowledged() {
    let SubscriptionFixture { mut subscription, driver, mut peer, node } = broker_fixture().await;
    run_with_driver(driver, async {
        peer.read_frame().await.unwrap();
        peer.send_bytes(wire_message(1, "acme", BatchEncoding::Zstd, |body| body[20] ^= 1))
            .await;
        peer.send_bytes(message_frame(2, "packetboat-wire:1\n", b"a 1 1"))
            .await;

        for id in 1..=2 {
            let ack = tokio::select! {
                lease = subscription.lease() => panic!("{lease:?}"),
                ack = expect_ack(&mut peer) => ack,
            };
            assert_eq!(ack, format!("a\\c{id}"));
        }

        let reasons = node.dead_letter_reasons();
        assert!(reasons[0].contains("CRC32C"), "{reasons:?}");
        assert!(reasons[1].contains("packetboat-mesh is missing"), "{reasons:?}");
    })
    .await;
}

#[tokio::test]
async fn an_unacceptable_batch_of_a_node_is_nacked_with_the_reason() {
    let SubscriptionFixture { mut subscription, driver, mut peer, node } = agent_fixture().await;
    run_with_driver(driver, async {
        peer.read_frame().await.unwrap();
        peer.send_bytes(wire_message(1, "acme", BatchEncoding::Zstd, |body| body[20] ^= 1))
            .await;
        peer.send_bytes(message_frame(2, "packetboat-wire:1\npacketboat-mesh:acme\n", &[b'a'; 1025]))
            .await;
        peer.send_bytes(wire_message(3, "acme", BatchEncoding::Zstd, |_| {}))
            .await;

        let lease = subscription.lease().await.unwrap();
        subscription
            .set_aside(lease, "loop: it has passed `us` before")
            .await
            .unwrap();

        for (id, reason) in [
            ("a\\c1", "the body's CRC32C is"),
            ("a\\c2", "the body is 1 bytes too large"),
            ("a\\c3", "loop\\c it has passed `us` before"),
        ] {
            let (nacked_id, nack_reason) = expect_nack(&mut peer).await;
            assert_eq!(nacked_id, id);
            assert!(nack_reason.contains(reason), "{nack_reason}");
        }

        // Plain lines have no sequence number under which the node could set them aside.
        peer.send_bytes(message_frame(4, "", b"a 1 1\nbad")).await;
        let lease = subscription.lease().await.unwrap();
        subscription.set_aside(lease, "refused").await.unwrap();

        assert_eq!(expect_ack(&mut peer).await, "a\\c4");
        let mut reasons = node.dead_letter_reasons();
        reasons.sort();
        assert_eq!(reasons, ["bad line", "refused"]);
    })
    .await;
}

#[tokio::test]
async fn a_body_beyond_the_limit_is_set_aside_and_acknowledged() {
    let SubscriptionFixture { mut subscription, driver, mut peer, node } =
        fixture_with(MockReaderNode::default(), CONNECTED, 10).await;
    run_with_driver(driver, async {
        peer.read_frame().await.unwrap();
        peer.send_bytes(message_frame(1, "", b"0123456789abc")).await;
        peer.send_bytes(message_frame(2, "", b"a 1 1")).await;

        let lease = subscription.lease().await.unwrap();
        assert_eq!(leased_lines(&lease), "a 1 1\n");
        assert_eq!(expect_ack(&mut peer).await, "a\\c1");
        let dead_letters = node.dead_letters.lock().clone();
        assert_eq!(dead_letters, [("0123456789".to_owned(), "the body is 3 bytes too large".to_owned())]);
    })
    .await;
}

#[tokio::test]
async fn a_large_message_is_leased_in_batches_and_acknowledged_with_the_last() {
    let SubscriptionFixture { mut subscription, driver, mut peer, .. } = broker_fixture().await;
    run_with_driver(driver, async {
        peer.read_frame().await.unwrap();
        let body: String = (0..10_000).map(|number| format!("metric.{number} 1 1\n")).collect();
        peer.send_bytes(message_frame(1, "", body.as_bytes())).await;

        let mut leases = Vec::new();
        let mut lines = String::new();
        while lines.len() < body.len() {
            let lease = subscription.lease().await.unwrap();
            assert!(lease.batch().raw_bytes() <= MAX_BATCH_RAW_BYTES);
            lines.push_str(&leased_lines(&lease));
            leases.push(lease);
        }
        assert_eq!(lines, body);
        assert_eq!(leases.len(), body.len().div_ceil(MAX_BATCH_RAW_BYTES));

        peer.send_bytes(message_frame(2, "", b"a 1 1")).await;
        leases.push(subscription.lease().await.unwrap());

        // Confirmed out of order, so that the first message is done last.
        while let Some(lease) = leases.pop() {
            confirm(&mut subscription, lease).await;
        }
        assert_eq!(
            (expect_ack(&mut peer).await, expect_ack(&mut peer).await),
            ("a\\c2".into(), "a\\c1".into())
        );
    })
    .await;
}

#[tokio::test]
async fn a_batch_that_the_pump_sets_aside_is_kept_and_acknowledged() {
    let SubscriptionFixture { mut subscription, driver, mut peer, node } = broker_fixture().await;
    run_with_driver(driver, async {
        peer.read_frame().await.unwrap();
        peer.send_bytes(message_frame(1, "", b"a 1 1")).await;

        let lease = subscription.lease().await.unwrap();
        subscription.set_aside(lease, "refused three times").await.unwrap();

        assert_eq!(expect_ack(&mut peer).await, "a\\c1");
        let dead_letters = node.dead_letters.lock().clone();
        assert_eq!(dead_letters, [("a 1 1\n".to_owned(), "refused three times".to_owned())]);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn heartbeats_continue_while_leases_are_open() {
    let connected = "CONNECTED\nversion:1.2\nheart-beat:10000,10000\n\n\0\n";
    let SubscriptionFixture { mut subscription, driver, mut peer, .. } =
        fixture_with(MockReaderNode::default(), connected, 1024).await;
    run_with_driver(driver, async {
        peer.read_frame().await.unwrap();
        peer.send_bytes(message_frame(1, "", b"a 1 1")).await;
        let lease = subscription.lease().await.unwrap();

        // The subscription is not polled for much longer than the broker's heartbeat timeout.
        for _ in 0..50 {
            tokio::time::sleep(Duration::from_secs(10)).await;
            peer.send_bytes("\n").await;
        }

        confirm(&mut subscription, lease).await;
        expect_ack(&mut peer).await;
        assert!(peer.heartbeats >= 90, "{}", peer.heartbeats);
    })
    .await;
}

/// The pump may be slow or hang. The prefetch does not bound the memory, because it counts
/// messages, and one message may be large.
#[tokio::test(start_paused = true)]
async fn unacknowledged_bodies_are_bounded_in_bytes() {
    const MESSAGES: u32 = 14;
    let body = format!("{} 1 1\n", "a".repeat(4091)).repeat(1024);
    let SubscriptionFixture { mut subscription, driver, mut peer, .. } =
        fixture_with(MockReaderNode::default(), CONNECTED, body.len()).await;
    run_with_driver(driver, async {
        peer.read_frame().await.unwrap();
        let sent_messages = Cell::new(0);
        let mut flood = pin!(async {
            for id in 0..MESSAGES {
                peer.send_bytes(message_frame(id, "", body.as_bytes())).await;
                sent_messages.set(sent_messages.get() + 1);
            }
        });

        assert!(timeout(READ_PAUSE_TIMEOUT / 2, &mut flood).await.is_err());
        assert_eq!(sent_messages.get(), INITIAL_MAX_UNACKED_BYTES / body.len());

        let pump = async {
            let mut lines = u64::from(MESSAGES) * 1024;
            while lines > 0 {
                let lease = subscription.lease().await.unwrap();
                lines -= lease.batch().line_count();
                confirm(&mut subscription, lease).await;
            }
        };
        tokio::join!(flood, pump);
    })
    .await;
}

/// RabbitMQ would drop a session that reads too slowly, together with its ACKs.
#[tokio::test(start_paused = true)]
async fn a_subscription_closes_if_it_cannot_read_what_was_pushed() {
    let body = format!("{} 1 1\n", "a".repeat(4091)).repeat(1024);
    let SubscriptionFixture { mut subscription, driver, mut peer, .. } =
        fixture_with(MockReaderNode::default(), CONNECTED, body.len()).await;
    run_with_driver(driver, async {
        peer.read_frame().await.unwrap();
        for id in 0..4 {
            peer.send_bytes(message_frame(id, "", body.as_bytes())).await;
        }

        sleep(Duration::from_secs(60)).await;
        assert!(matches!(subscription.lease().await, Err(SourceError::Closed)));
        assert_eq!(subscription.prefetch_overrun_handle().safe_prefetch(), Some(2));
    })
    .await;
}

/// Leases a message for each of `ids`, which the peer sends first.
async fn lease_all(
    subscription: &mut StompSubscription,
    peer: &mut MockStompPeer,
    ids: Range<u32>,
    body: &str,
) -> VecDeque<Lease> {
    let mut leases = VecDeque::new();
    for id in ids {
        peer.send_bytes(message_frame(id, "", body.as_bytes())).await;
        leases.push_back(subscription.lease().await.unwrap());
    }
    leases
}

/// Leases a full prefetch of messages and confirms the first. Returns the frames that follow within a second, each
/// SUBSCRIBE with its `prefetch-count`.
async fn frames_after_the_first_receipt() -> Vec<String> {
    let settings = SubscriptionSettings { max_prefetch: 1000, ..default_settings() };
    let SubscriptionFixture { mut subscription, driver, mut peer, .. } =
        fixture_with_settings(settings, 4 * 1024 * 1024).await;
    run_with_driver(driver, async {
        peer.read_frame().await.unwrap();
        let mut leases = lease_all(&mut subscription, &mut peer, 0..8, "a 1 1\n").await;
        sleep(Duration::from_millis(900)).await;
        confirm(&mut subscription, leases.pop_front().unwrap()).await;

        let mut frames = Vec::new();
        while let Ok(Some(frame)) = timeout(Duration::from_secs(1), peer.read_frame()).await {
            frames.push(frame.command().to_owned() + frame.header("prefetch-count").unwrap_or_default());
        }
        frames
    })
    .await
}

#[tokio::test(start_paused = true)]
async fn the_prefetch_grows_while_the_next_hop_keeps_up() {
    assert_eq!(frames_after_the_first_receipt().await, ["ACK", "SUBSCRIBE8"]);
}

#[tokio::test(start_paused = true)]
async fn the_memory_limit_grows_with_the_prefetch() {
    let settings = SubscriptionSettings { max_prefetch: 1000, ..default_settings() };
    let SubscriptionFixture { mut subscription, driver, mut peer, .. } =
        fixture_with_settings(settings, 4 * 1024 * 1024).await;
    let body = format!("{} 1 1\n", "a".repeat(INITIAL_MAX_UNACKED_BYTES / 10));
    run_with_driver(driver, async {
        peer.read_frame().await.unwrap();
        let mut leases = lease_all(&mut subscription, &mut peer, 0..8, &body).await;
        confirm(&mut subscription, leases.pop_front().unwrap()).await;

        for id in 8..100 {
            let Ok(new_leases) =
                timeout(READ_PAUSE_TIMEOUT / 2, lease_all(&mut subscription, &mut peer, id..id + 1, &body))
                    .await
            else {
                break;
            };
            leases.extend(new_leases);
        }

        let expected_bytes = 2 * INITIAL_MAX_UNACKED_BYTES..=crate::window::MAX_UNCONFIRMED_BYTES;
        assert!(expected_bytes.contains(&(leases.len() * body.len())), "{} messages", leases.len());
    })
    .await;
}

/// Queues 5 backlog batches followed by 15 fresh one-line batches, and returns their lanes in lease order.
async fn lanes_in_lease_order(fresh_first: bool, backlog_lines: usize) -> Vec<Lane> {
    let settings = SubscriptionSettings {
        prefetch: 32,
        max_prefetch: 32,
        fresh_first,
        ..default_settings()
    };
    let SubscriptionFixture { mut subscription, driver, mut peer, .. } =
        fixture_with_settings(settings, 1024).await;
    run_with_driver(driver, async {
        peer.read_frame().await.unwrap();
        for id in 0..20 {
            let (lane, lines) = if id < 5 {
                (Lane::Backlog, backlog_lines)
            } else {
                (Lane::Fresh, 1)
            };
            peer.send_bytes(wire_message_in_lane(lane, id, lines)).await;
        }
        while subscription.messages.len() < 20 {
            yield_now().await;
        }

        let mut lanes = Vec::new();
        for _ in 0..20 {
            let lease = subscription.lease().await.unwrap();
            lanes.push(lease.batch().origin.as_ref().unwrap().lane);
            lease.end_without_release();
        }
        lanes
    })
    .await
}

/// A broker may have pushed a large backlog before the first fresh message.
#[tokio::test]
async fn fresh_messages_are_leased_first() {
    let lanes = lanes_in_lease_order(true, 1).await;
    assert_eq!(lanes[..10], [[Lane::Fresh; 9].as_slice(), &[Lane::Backlog]].concat(), "no lane starves");

    let lanes = lanes_in_lease_order(true, 2).await;
    assert_eq!(lanes[..15], [Lane::Fresh; 15], "the lines count, not the batches");
    assert_eq!(lanes_in_lease_order(false, 1).await[..5], [Lane::Backlog; 5]);
}

/// The upstream pushes one message per ACK, and is already ahead of the next hop.
#[tokio::test(start_paused = true)]
async fn a_slow_next_hop_gets_fewer_messages() {
    let settings = SubscriptionSettings { max_prefetch: 100, ..default_settings() };
    let SubscriptionFixture { mut subscription, driver, mut peer, .. } =
        fixture_with_settings(settings, 1024).await;
    run_with_driver(driver, async {
        peer.read_frame().await.unwrap();
        for id in 0..40 {
            peer.send_bytes(message_frame(id, "", b"a 1 1")).await;
        }

        let mut acks = 0;
        for _ in 0..20 {
            let lease = subscription.lease().await.unwrap();
            confirm(&mut subscription, lease).await;
            while timeout(Duration::from_secs(2), expect_ack(&mut peer)).await.is_ok() {
                acks += 1;
            }
        }

        assert_eq!(acks, 10);
    })
    .await;
}

/// With a small prefetch, Graphite's receipts must not wait for more messages.
#[tokio::test]
async fn a_subscription_whose_prefetch_is_used_up_needs_receipts() {
    let SubscriptionFixture { mut subscription, driver, mut peer, .. } = broker_fixture().await;
    run_with_driver(driver, async {
        peer.read_frame().await.unwrap();
        let mut leases = lease_all(&mut subscription, &mut peer, 0..7, "a 1 1").await;
        assert!(!subscription.is_blocked_on_receipts());

        leases.extend(lease_all(&mut subscription, &mut peer, 7..8, "a 1 1").await);
        assert!(subscription.is_blocked_on_receipts());

        confirm(&mut subscription, leases.pop_front().unwrap()).await;
        expect_ack(&mut peer).await;
        confirm(&mut subscription, leases.pop_front().unwrap()).await;
        expect_ack(&mut peer).await;
        leases.extend(lease_all(&mut subscription, &mut peer, 8..9, "a 1 1").await);
        assert!(!subscription.is_blocked_on_receipts());
    })
    .await;
}

/// An agent queues fresh messages separately, and may grant a smaller prefetch than requested.
#[tokio::test(start_paused = true)]
async fn an_agent_gets_each_ack_at_once() {
    let SubscriptionFixture { mut subscription, driver, mut peer, .. } = agent_fixture().await;
    run_with_driver(driver, async {
        peer.read_frame().await.unwrap();
        let leases = lease_all(&mut subscription, &mut peer, 0..8, "a 1 1").await;

        for (id, lease) in leases.into_iter().enumerate() {
            confirm(&mut subscription, lease).await;
            assert_eq!(expect_ack(&mut peer).await, format!("a\\c{id}"));
        }
    })
    .await;
}

#[tokio::test]
async fn an_upstream_that_exceeds_the_prefetch_is_slowed() {
    let SubscriptionFixture { mut subscription, driver, mut peer, .. } = broker_fixture().await;
    run_with_driver(driver, async {
        peer.read_frame().await.unwrap();
        let flood = async {
            for id in 0..2000 {
                peer.send_bytes(message_frame(id, "", b"a 1 1")).await;
            }
        };
        let pump = async {
            for _ in 0..2000 {
                let lease = subscription.lease().await.unwrap();
                confirm(&mut subscription, lease).await;
            }
        };

        tokio::join!(flood, pump);
        for id in 0..2000 {
            assert_eq!(expect_ack(&mut peer).await, format!("a\\c{id}"));
        }
    })
    .await;
}

/// The message would otherwise keep its prefetch slot and be redelivered too often.
#[tokio::test(start_paused = true)]
async fn a_deferred_batch_is_stored_before_its_message_is_acknowledged() {
    let SubscriptionFixture { mut subscription, driver, mut peer, node } = broker_fixture().await;
    run_with_driver(driver, async {
        peer.read_frame().await.unwrap();
        peer.send_bytes(message_frame(1, "", b"a 1 1")).await;

        let lease = subscription.lease().await.unwrap();
        subscription.defer_remainder(lease, "full").await.unwrap();

        assert_eq!(node.dead_letter_reasons(), ["full"]);
        assert_eq!(expect_ack(&mut peer).await, "a\\c1");
    })
    .await;
}
