//! Subscribers, with real sockets and a real spool (I26).

use super::*;

pub(super) fn serving_settings() -> StompServerSettings {
    StompServerSettings { accepts_subscribers: true, ..default_settings() }
}

pub(super) fn subscribe_frame(id: &str, headers: &str) -> String {
    format!("SUBSCRIBE\nid:{id}\ndestination:/queue/graphite\nreceipt:sub-{id}\n{headers}\n\0")
}

/// The headers and the body of the next MESSAGE.
async fn read_message(client: &mut RawStompClient) -> (String, String) {
    client.read_until("MESSAGE\n").await;
    let head = client.read_until("\n\n").await;
    let body = client.read_until("\0\n").await;
    (head, body)
}

fn header_value<'a>(head: &'a str, name: &str) -> &'a str {
    let prefix = format!("{name}:");
    head.lines()
        .find_map(|line| line.strip_prefix(&prefix))
        .unwrap_or_else(|| panic!("no {name} in {head}"))
}

impl TestStompServer {
    /// A client with one confirmed subscription.
    async fn connect_subscriber(&self, headers: &str) -> RawStompClient {
        let mut client = self.connect().await;
        client.write(&subscribe_frame("s", headers)).await;
        client.wait_for_receipt("sub-s").await;
        client
    }

    /// Appends one batch that is not merged with others.
    pub(super) async fn append_batch(&self, name: &str) {
        let mut producer = self.connect().await;
        producer
            .write(&send_frame("sent", &format!("{name} 1 1700000000")))
            .await;
        producer.read_until(&receipt_frame("sent")).await;
    }

    /// Waits until the report on the subscribers' link is as `expected`.
    async fn wait_for_counters(&self, expected: impl Fn(&spool::SpoolLinkReport) -> bool) {
        let counters = async {
            while !expected(&self.report().await.links[0]) {
                tokio::task::yield_now().await;
            }
        };
        let result = timeout(TEST_TIMEOUT, counters).await;
        assert!(result.is_ok(), "{:?}", self.report().await.links);
    }
}

async fn ack_message(client: &mut RawStompClient, head: &str) {
    client
        .write(&format!("ACK\nid:{}\nreceipt:acked\n\n\0", header_value(head, "ack")))
        .await;
    client.wait_for_receipt("acked").await;
}

/// STOMP 1.2, "MESSAGE": destination, message-id, subscription, and ack where one is awaited.
#[tokio::test]
async fn a_message_is_plain_lines_without_a_final_line_end() {
    with_server(serving_settings(), async |rig: TestStompServer| {
        let mut client = rig.connect_subscriber("ack:client-individual\n").await;
        let mut producer = rig.connect().await;

        producer
            .write(&send_frame(1, "a 1 1700000000\nb 2 1700000001\n"))
            .await;
        let (head, body) = read_message(&mut client).await;
        assert_eq!(
            head,
            "subscription:s\nmessage-id:0-0\ndestination:/queue/graphite\nack:0-0\ncontent-type:text/plain\n\
             content-length:29"
        );
        assert_eq!(body, "a 1 1700000000\nb 2 1700000001");
        assert_eq!(
            rig.report().await.links[0].backlog.lines,
            2,
            "a sent batch stays until it is acknowledged"
        );

        ack_message(&mut client, &head).await;
        let counters = rig.report().await.links.remove(0);
        assert_eq!(
            (counters.backlog.lines, counters.delivered.lines),
            (0, 2),
            "the receipt of an ACK means that the batch is deleted"
        );
        rig.stop();
    })
    .await;
}

#[tokio::test]
async fn without_acks_a_written_message_counts_as_delivered() {
    with_server(serving_settings(), async |rig: TestStompServer| {
        let mut client = rig.connect_subscriber("").await;
        rig.append_batch("a").await;
        let (head, body) = read_message(&mut client).await;
        assert!(!head.contains("ack:"), "{head}");
        assert_eq!(body, "a 1 1700000000");
        rig.wait_for_counters(|counters| counters.delivered.lines == 1 && counters.backlog.lines == 0)
            .await;
        rig.stop();
    })
    .await;
}

/// STOMP 1.2, "SUBSCRIBE ack Header": "the client mode [...] all messages".
#[tokio::test]
async fn a_cumulative_ack_confirms_all_messages_before_it() {
    with_server(serving_settings(), async |rig: TestStompServer| {
        let mut client = rig.connect_subscriber("ack:client\n").await;
        let mut last_head = String::new();
        for name in ["a", "b", "c"] {
            rig.append_batch(name).await;
            last_head = read_message(&mut client).await.0;
        }

        ack_message(&mut client, &last_head).await;
        assert_eq!(rig.report().await.links[0].delivered.lines, 3);
        rig.stop();
    })
    .await;
}

#[tokio::test]
async fn unacknowledged_batches_go_to_others_when_the_session_is_lost() {
    with_server(serving_settings(), async |rig: TestStompServer| {
        let mut first = rig.connect_subscriber("ack:client\n").await;
        rig.append_batch("a").await;
        assert!(!read_message(&mut first).await.0.contains("redelivered"));

        let mut second = rig.connect_subscriber("ack:client\n").await;
        drop(first);
        let (head, body) = read_message(&mut second).await;
        assert!(head.contains("\nredelivered:true"), "{head}");
        assert_eq!(body, "a 1 1700000000");

        second.write("UNSUBSCRIBE\nid:s\nreceipt:u\n\n\0").await;
        second.wait_for_receipt("u").await;
        let mut third = rig.connect_subscriber("ack:client\n").await;
        let (head, _) = read_message(&mut third).await;
        ack_message(&mut third, &head).await;
        assert_eq!(rig.report().await.links[0].delivered.lines, 1);
        rig.stop();
    })
    .await;
}

/// The retry backoff grows with each NACK, so repeated rejections do not become a busy loop.
#[tokio::test]
async fn a_repeatedly_rejected_batch_backs_off_and_the_others_pass() {
    with_server(serving_settings(), async |rig: TestStompServer| {
        let mut client = rig.connect_subscriber("ack:client-individual\n").await;
        rig.append_batch("refused").await;

        for delivery in 0..20 {
            let (head, _) = read_message(&mut client).await;
            assert_eq!(head.contains("redelivered:true"), delivery > 0);
            client
                .write(&format!("NACK\nid:{}\n\n\0", header_value(&head, "ack")))
                .await;
        }

        rig.append_batch("good").await;
        let mut bodies = Vec::new();
        for _ in 0..2 {
            let (head, body) = read_message(&mut client).await;
            ack_message(&mut client, &head).await;
            bodies.push(body);
        }

        bodies.sort_unstable();
        assert_eq!(bodies, ["good 1 1700000000", "refused 1 1700000000"]);
        rig.wait_for_counters(|counters| counters.delivered.lines == 2 && counters.set_aside.lines == 0)
            .await;
        rig.stop();
    })
    .await;
}

/// A client repeatedly connects, receives messages and crashes.
#[tokio::test]
async fn a_subscriber_that_crashes_loses_no_batch() {
    const BATCHES: usize = 20;
    with_server(serving_settings(), async |rig: TestStompServer| {
        for number in 0..BATCHES {
            rig.append_batch(&format!("m{number}")).await;
        }

        for _ in 0..30 {
            let mut crashing = rig.connect_subscriber("ack:client-individual\n").await;
            read_message(&mut crashing).await;
        }

        let mut healthy = rig.connect_subscriber("ack:client-individual\n").await;
        let mut lines = 0;
        while lines < BATCHES {
            let (head, body) = read_message(&mut healthy).await;
            ack_message(&mut healthy, &head).await;
            lines += body.lines().count();
        }
        rig.wait_for_counters(|counters| counters.delivered.lines == 20 && counters.set_aside.lines == 0)
            .await;
        rig.stop();
    })
    .await;
}

/// A subscriber at its prefetch limit gets no more batches, and does not block others.
#[tokio::test]
async fn a_subscriber_that_never_acks_holds_no_more_than_its_prefetch() {
    with_server(serving_settings(), async |rig: TestStompServer| {
        let mut greedy = rig.connect_subscriber("ack:client\nprefetch-count:2\n").await;
        for name in ["a", "b"] {
            rig.append_batch(name).await;
            read_message(&mut greedy).await;
        }

        let mut other = rig
            .connect_subscriber("ack:client-individual\nprefetch-count:1\n")
            .await;
        for name in ["c", "d", "e"] {
            rig.append_batch(name).await;
            let (head, body) = read_message(&mut other).await;
            assert_eq!(body, format!("{name} 1 1700000000"));
            ack_message(&mut other, &head).await;
        }

        assert_eq!(greedy.round_trip("t").await, "", "no message came");
        rig.stop();
    })
    .await;
}

/// After a client host loses power, writes to its socket still succeed for a while.
#[tokio::test]
async fn missing_heartbeats_are_noticed_while_batches_are_sent() {
    let heartbeat_settings = StompServerSettings {
        requested_heartbeat_interval: Duration::from_millis(100),
        ..serving_settings()
    };
    with_server(heartbeat_settings, async |rig: TestStompServer| {
        // An fsync may take longer than the session lasts.
        rig.append_batch("m").await;
        let mut client = RawStompClient::connect_tcp(rig.address).await;
        client
            .write("CONNECT\naccept-version:1.2\nheart-beat:100,0\n\n\0")
            .await;
        client.write(&subscribe_frame("s", "")).await;

        let appending = async {
            loop {
                rig.append_batch("m").await;
            }
        };
        let response = tokio::select! {
            response = client.read_to_end() => response,
            never = appending => never,
        };

        assert!(response.contains("MESSAGE\n"), "{response}");
        assert!(error_text(&response).contains("no data or heartbeat received for 0.25 s"), "{response}");
        rig.stop();
    })
    .await;
}

#[tokio::test]
async fn subscribers_take_turns() {
    with_server(serving_settings(), async |rig: TestStompServer| {
        let mut clients = [
            rig.connect_subscriber("ack:client-individual\nprefetch-count:1\n")
                .await,
            rig.connect_subscriber("ack:client-individual\nprefetch-count:1\n")
                .await,
        ];

        for _ in 0..10 {
            rig.append_batch("a").await;
            rig.append_batch("b").await;
            for client in &mut clients {
                let (head, _) = read_message(client).await;
                ack_message(client, &head).await;
            }
        }
        rig.stop();
    })
    .await;
}

/// STOMP 1.2, "BEGIN": "any messages sent or acknowledged during a transaction will be processed atomically".
#[tokio::test]
async fn sends_and_acks_of_a_transaction_take_effect_together() {
    with_server(serving_settings(), async |rig: TestStompServer| {
        let mut client = rig.connect_subscriber("ack:client-individual\nprefetch-count:1\n").await;
        rig.append_batch("a").await;
        let (head, _) = read_message(&mut client).await;
        let transaction_frames = |receipt: &str| {
            let id = header_value(&head, "ack");
            format!(
                "BEGIN\ntransaction:t\n\n\0SEND\ndestination:/queue/graphite\ntransaction:t\n\nb 1 1700000000\0\
                 ACK\nid:{id}\ntransaction:t\nreceipt:{receipt}\n\n\0"
            )
        };

        client.write(&format!("{}ABORT\ntransaction:t\nreceipt:aborted\n\n\0", transaction_frames("1"))).await;
        assert!(client.read_until(&receipt_frame("aborted")).await.contains("packetboat-receipt:buffered"));
        let report = rig.report().await;
        assert_eq!((report.accepted.lines, report.links[0].delivered.lines), (1, 0), "an aborted transaction has no effect");

        client.write(&format!("{}COMMIT\ntransaction:t\nreceipt:done\n\n\0", transaction_frames("2"))).await;
        client.wait_for_receipt("done").await;
        let report = rig.report().await;
        assert_eq!((report.accepted.lines, report.links[0].delivered.lines), (2, 1));
        assert_eq!(read_message(&mut client).await.1, "b 1 1700000000");
        rig.stop();
    })
    .await;
}

/// STOMP 1.2, "UNSUBSCRIBE": it ends one subscription. The others of the session and of the queue stay open.
#[tokio::test]
async fn unsubscribe_leaves_the_other_subscriptions() {
    with_server(serving_settings(), async |rig: TestStompServer| {
        let mut client = rig.connect_subscriber("").await;
        client.write(&subscribe_frame("t", "")).await;
        client.wait_for_receipt("sub-t").await;
        client.write("UNSUBSCRIBE\nid:s\nreceipt:u\n\n\0").await;
        client.wait_for_receipt("u").await;

        for name in ["a", "b"] {
            rig.append_batch(name).await;
            let (head, body) = read_message(&mut client).await;
            assert_eq!((header_value(&head, "subscription"), body), ("t", format!("{name} 1 1700000000")));
        }
        rig.stop();
    })
    .await;
}

#[tokio::test]
async fn nodes_get_batches_as_they_are_stored() {
    with_server(
        StompServerSettings { accepts_subscribers: true, ..nodes::settings_with_peers() },
        async |rig: TestStompServer| {
            let mut client = rig.connect_as_dmz().await;
            client
                .write(&subscribe_frame("s", "ack:client-individual\npacketboat-wire:1\n"))
                .await;
            client.wait_for_receipt("sub-s").await;

            rig.append_batch("a").await;
            client.read_until("MESSAGE\n").await;
            let head = client.read_until("\n\n").await;
            assert_eq!(header_value(&head, "packetboat-origin"), "us-east");
            assert_eq!(header_value(&head, "packetboat-mesh"), "acme");
            assert_eq!(header_value(&head, "packetboat-hops"), "us-east");
            assert_eq!(header_value(&head, "packetboat-seq"), "1-1");
            assert_eq!(header_value(&head, "content-encoding"), "series");

            // When a node rejects a batch with a reason, the batch is set aside immediately.
            let id = header_value(&head, "ack").to_owned();
            let reason = format!("loop: it has passed `eu` before {}", "and so on ".repeat(200));
            client
                .write(&format!("NACK\nid:{id}\npacketboat-reason:{}\n\n\0", reason.replace(':', "\\c")))
                .await;
            rig.wait_for_counters(|counters| counters.set_aside.lines == 1 && counters.backlog.lines == 0)
                .await;
            rig.stop();
        },
    )
    .await;
}

/// The `packetboat-*` headers are trusted only from nodes (I24).
#[tokio::test]
async fn only_a_node_that_gives_a_reason_has_a_batch_set_aside() {
    with_server(
        StompServerSettings { accepts_subscribers: true, ..nodes::settings_with_peers() },
        async |rig: TestStompServer| {
            let mut stranger = rig
                .connect_subscriber("ack:client-individual\npacketboat-wire:1\n")
                .await;
            rig.append_batch("a").await;
            let (head, body) = read_message(&mut stranger).await;
            assert!(!head.contains("packetboat-"), "{head}");
            assert_eq!(body, "a 1 1700000000");

            stranger
                .write(&format!("NACK\nid:{}\npacketboat-reason:because\n\n\0", header_value(&head, "ack")))
                .await;
            assert!(read_message(&mut stranger).await.0.contains("redelivered:true"));
            drop(stranger);

            let mut node = rig.connect_as_dmz().await;
            node.write(&subscribe_frame("s", "ack:client-individual\npacketboat-wire:1\n"))
                .await;
            let (head, _) = read_message(&mut node).await;
            node.write(&format!("NACK\nid:{}\n\n\0", header_value(&head, "ack")))
                .await;
            assert!(read_message(&mut node).await.0.contains("redelivered:true"));
            assert_eq!(rig.report().await.links[0].set_aside.lines, 0);
            rig.stop();
        },
    )
    .await;
}

#[tokio::test]
#[ignore = "slow; tests/run includes it"]
async fn a_full_spool_still_accepts_the_acks_of_subscribers() {
    with_server(serving_settings(), async |rig: TestStompServer| {
        let mut client = rig.connect_subscriber("ack:client-individual\n").await;
        rig.append_batch("a").await;
        let (head, _) = read_message(&mut client).await;

        rig.fill_spool().await;
        ack_message(&mut client, &head).await;

        client.write(&send_frame("no", "b 1 1700000000")).await;
        let response = client.read_to_end().await;
        assert!(error_text(&response).contains("the spool is full"), "{response}");
        rig.stop();
    })
    .await;
}

/// Only a subscriber can free space, and it may connect after the spool has filled up.
#[tokio::test]
#[ignore = "slow; tests/run includes it"]
async fn a_full_spool_serves_a_new_subscriber() {
    with_server(serving_settings(), async |rig: TestStompServer| {
        rig.fill_spool().await;
        let mut producer = rig.connect().await;
        producer.write(&send_frame(1, "late 1 1700000000")).await;

        let mut client = rig.connect_subscriber("ack:client\n").await;
        loop {
            let (head, body) = read_message(&mut client).await;
            client
                .write(&format!("ACK\nid:{}\n\n\0", header_value(&head, "ack")))
                .await;
            if body.contains("late ") {
                break;
            }
        }

        producer.read_until(&receipt_frame(1)).await;
        rig.stop();
    })
    .await;
}

#[tokio::test]
#[ignore = "slow; tests/run includes it"]
async fn leases_of_a_former_subscriber_are_released_while_it_waits_for_free_space() {
    with_server(serving_settings(), async |rig: TestStompServer| {
        rig.fill_spool().await;
        let mut former_subscribers = Vec::new();
        for _ in 0..20 {
            let mut former_subscriber = rig.connect().await;
            let frames = subscribe_frame("s", "")
                + "UNSUBSCRIBE\nid:s\nreceipt:u\n\n\0"
                + &send_frame(1, "a 1 1700000002");
            former_subscriber.write(&frames).await;
            former_subscriber.wait_for_receipt("u").await;
            former_subscribers.push(former_subscriber);
        }

        let mut client = rig.connect_subscriber("").await;
        while rig.report().await.links[0].backlog.lines > 0 {
            read_message(&mut client).await;
        }
        rig.stop();
    })
    .await;
}

/// If the subscriber waited for free space, it would hold its leases forever.
#[tokio::test]
#[ignore = "slow; tests/run includes it"]
async fn a_subscriber_whose_sends_fill_the_spool_gets_an_error() {
    with_server(serving_settings(), async |rig: TestStompServer| {
        let mut client = rig.connect_subscriber("ack:client\nprefetch-count:1\n").await;
        let (mut reader, mut writer) = client.stream.split();

        let send_transactions = async {
            let mut random = 1_u64;
            for number in 0.. {
                let mut frames = String::new();
                for part in 0..3 {
                    let mut lines = String::new();
                    for _ in 0..300 {
                        random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                        lines += &format!("noise.m{random:x} {random} 1600000000\n");
                    }
                    let name = format!("transaction:{number}-{part}\n\n");
                    frames += &format!(
                        "BEGIN\n{name}\0SEND\ndestination:/queue/graphite\n{name}{lines}\0COMMIT\n{name}\0"
                    );
                }
                if writer.write_all(frames.as_bytes()).await.is_err() {
                    break;
                }
            }
        };

        let mut response = Vec::new();
        let read_to_end = async {
            while reader
                .read_buf(&mut response)
                .await
                .is_ok_and(|bytes_read| bytes_read > 0)
            {}
        };
        let exchange = async {
            tokio::select! {
                () = read_to_end => {}
                () = async { send_transactions.await; std::future::pending().await } => {}
            }
        };
        timeout(TEST_TIMEOUT, exchange)
            .await
            .expect("the client is not read and gets no error");

        let response = String::from_utf8_lossy(&response);
        assert!(error_text(&response).contains("the spool is full"), "{}", response.len());
        rig.stop();
    })
    .await;
}

#[tokio::test]
async fn an_agent_that_does_not_serve_rejects_subscriptions() {
    with_server(default_settings(), async |rig: TestStompServer| {
        let mut client = rig.connect().await;
        client.write(&subscribe_frame("s", "")).await;
        let response = client.read_to_end().await;
        assert!(error_text(&response).contains("set `serve: true`"), "{response}");
        assert!(response.contains("receipt-id:sub-s\n"), "{response}");

        let mut client = rig.connect().await;
        client
            .write("SUBSCRIBE\nid:1\ndestination:/topic/graphite\n\n\0")
            .await;
        let response = client.read_to_end().await;
        assert!(error_text(&response).contains("is a topic, but only queues are supported"), "{response}");
        rig.stop();
    })
    .await;
}

/// Each session that is not reading holds a few batches in memory, so the number of subscribers is bounded.
#[tokio::test]
async fn the_number_of_subscriber_sessions_is_limited() {
    let limits = StompSessionLimits { max_subscribers: 1, ..StompSessionLimits::default() };
    with_server(StompServerSettings { limits, ..serving_settings() }, async |rig: TestStompServer| {
        let mut first = rig.connect_subscriber("").await;
        let mut second = rig.connect().await;
        second.write(&subscribe_frame("s", "")).await;
        second.read_until("subscribe in fewer sessions").await;

        first.write("UNSUBSCRIBE\nid:s\nreceipt:closed\n\n\0").await;
        first.wait_for_receipt("closed").await;
        rig.connect_subscriber("").await;
        rig.stop();
    })
    .await;
}

/// After an outage, a node may reconnect before the agent notices that its previous session is dead.
#[tokio::test]
async fn a_node_gets_no_batch_ahead_of_those_of_its_last_session() {
    with_server(serving_settings(), async |rig: TestStompServer| {
        let subscribe_as = async |node: &str| {
            let mut client = rig.connect_as_node(node).await;
            client
                .write(&subscribe_frame("s", "ack:client-individual\npacketboat-wire:1\nprefetch-count:1\n"))
                .await;
            client.wait_for_receipt("sub-s").await;
            client
        };
        let next_seq = async |client: &mut RawStompClient| {
            client.read_until("MESSAGE\n").await;
            header_value(&client.read_until("\n\n").await, "packetboat-seq").to_owned()
        };

        let mut stale_session = subscribe_as("hub").await;
        rig.append_batch("a").await;
        let first = next_seq(&mut stale_session).await;

        let mut new_session = subscribe_as("hub").await;
        rig.append_batch("b").await;
        let mut other = subscribe_as("other").await;
        assert_ne!(next_seq(&mut other).await, first, "other nodes do not wait");

        drop(stale_session);
        assert_eq!(next_seq(&mut new_session).await, first);
        rig.stop();
    })
    .await;
}
