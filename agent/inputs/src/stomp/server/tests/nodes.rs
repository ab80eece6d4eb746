//! Batches from other nodes are deduplicated and keep the sequence number assigned by their origin.

use bytes::Bytes;
use delivery::peers::PeerTracker;
use forwarder::{Batch, BatchEncoding, BatchOrigin, BatchPart, Epoch, wire};
use topology::model;

use super::*;

pub(super) fn plain_batch(origin: &str, seq: u64, hops: &[&str], lines: &str) -> Batch {
    let label = BatchOrigin {
        hops: hops.iter().map(|&hop| hop.into()).collect(),
        ..BatchOrigin::new(origin, Epoch([7; 16]))
    };
    let part = BatchPart {
        seq,
        lines: u32::try_from(lines.lines().count()).unwrap(),
        raw_bytes: u32::try_from(lines.len()).unwrap(),
        body: Bytes::from(lines.to_owned()),
        plain: None,
    };
    Batch {
        origin: Some(label),
        encoding: BatchEncoding::Plain,
        parts: vec![part],
        accepted_ms: 5..=6,
    }
}

/// The SEND with which the node `dmz` sends the batch.
pub(super) fn batch_frame(batch: &Batch, receipt: &str) -> String {
    let encoded = wire::encode(batch, "acme", "dmz", model::LinkEncoding::Plain).unwrap();
    let mut frame = format!("SEND\ndestination:/queue/graphite\nreceipt:{receipt}\n");
    for (name, value) in &encoded.headers {
        // The header `packetboat-parts` has colons in it.
        frame += &format!("{name}:{}\n", value.replace(':', "\\c"));
    }
    frame + "\n" + std::str::from_utf8(&encoded.body).unwrap() + "\0"
}

/// The headers with which the node `name` connects.
pub(super) fn node_headers(name: &str) -> String {
    format!("packetboat-wire:1\npacketboat-node:{name}\npacketboat-knows:{}\n", wire::CAPABILITIES)
}

/// A RECEIPT that rejects the batch.
pub(super) fn rejection_receipt(id: &str, reason: &str) -> String {
    format!("RECEIPT\nreceipt-id:{id}\npacketboat-refused:{reason}\n\n\0\n")
}

impl TestStompServer {
    /// Opens a session as the node `dmz`.
    pub(super) async fn connect_as_dmz(&self) -> RawStompClient {
        self.connect_as_node("dmz").await
    }

    pub(super) async fn connect_as_node(&self, name: &str) -> RawStompClient {
        let mut client = RawStompClient::connect_tcp(self.address).await;
        client
            .write(&format!("CONNECT\naccept-version:1.2\nhost:h\n{}\n\0", node_headers(name)))
            .await;
        client.read_until("\n\n\0\n").await;
        client
    }

    /// The origin and the lines of every queued batch.
    async fn backlog_contents(&self) -> Vec<(String, String)> {
        let mut contents = Vec::new();
        for leased_batch in self.lease_backlog().await {
            let mut lines = Vec::new();
            leased_batch.batch.append_lines(&mut lines).unwrap();
            let origin = leased_batch.batch.origin.as_ref().unwrap().node.to_string();
            contents.push((origin, String::from_utf8(lines).unwrap()));
        }
        contents
    }
}

/// Settings for a topology that places `web` behind `dmz`.
pub(super) fn settings_with_peers() -> StompServerSettings {
    let peer = |name: &str, origins: &[&str]| model::InboundPeer {
        name: name.to_owned(),
        origins: origins.iter().map(|&origin| origin.to_owned()).collect(),
    };
    let peers = [peer("dmz", &["dmz", "web"]), peer("bank", &["bank"])];
    StompServerSettings {
        declared_peers: access::users::DeclaredPeers::new(&peers),
        ..default_settings()
    }
}

#[tokio::test]
async fn a_batch_that_is_sent_repeatedly_is_deduplicated() {
    with_server(settings_with_peers(), async |rig: TestStompServer| {
        let mut node = rig.connect_as_dmz().await;
        let batch = plain_batch("web", 9, &["web"], "a 1 1700000000\nb 2 1700000001\n");

        for receipt_id in ["1", "2"] {
            node.write(&batch_frame(&batch, receipt_id)).await;
            node.read_until(&receipt_frame(receipt_id)).await;
        }
        let mut second_session = rig.connect_as_dmz().await;
        second_session.write(&batch_frame(&batch, "3")).await;
        second_session.read_until(&receipt_frame("3")).await;

        let report = rig.report().await;
        assert_eq!((report.accepted.batches, report.accepted.lines), (1, 2));

        let backlog = rig.lease_backlog().await;
        let label = backlog[0].batch.origin.clone().unwrap();
        assert_eq!((&*label.node, label.epoch, backlog[0].batch.parts[0].seq), ("web", Epoch([7; 16]), 9));
        assert_eq!(label.hops.iter().map(AsRef::as_ref).collect::<Vec<&str>>(), ["web", "dmz"]);
        assert_eq!(backlog[0].batch.accepted_ms, 5..=6, "the time of the first accept");
        rig.stop();
    })
    .await;
}

#[tokio::test]
async fn a_skipped_number_counts_as_missing_until_it_arrives() {
    with_server(settings_with_peers(), async |rig: TestStompServer| {
        let mut node = rig.connect_as_dmz().await;
        for (seq, missing) in [(9, 0), (12, 2), (10, 1), (11, 0)] {
            for origin in ["web", "dmz"] {
                node.write(&batch_frame(&plain_batch(origin, seq, &[origin], "a 1 1700000000\n"), "1"))
                    .await;
                node.read_until(&receipt_frame("1")).await;
            }
            // Batches from `dmz` may also take other routes, so none of them counts as missing.
            assert_eq!(rig.report().await.missing, [("web".to_owned(), missing)].into());
        }
        rig.stop();
    })
    .await;
}

#[tokio::test]
async fn a_rejected_batch_is_named_in_its_receipt_and_the_session_continues() {
    with_server(settings_with_peers(), async |rig: TestStompServer| {
        let mut node = rig.connect_as_dmz().await;
        let looping_hops = ["web", "us-east", "dmz", "us-east"];
        node.write(&batch_frame(&plain_batch("web", 1, &looping_hops, "a 1 1700000001\n"), "1"))
            .await;
        node.read_until(&rejection_receipt("1", "loop\\c it has passed `us-east` twice"))
            .await;
        assert_eq!(rig.report().await.accepted.lines, 0);

        node.write(&batch_frame(&plain_batch("web", 2, &["web", "dmz"], "a 1 1700000001\n"), "2"))
            .await;
        node.read_until(&receipt_frame("2")).await;
        assert_eq!(rig.report().await.accepted.lines, 1);
        rig.stop();
    })
    .await;
}

/// Such a node would delete a batch whose RECEIPT rejects it.
#[tokio::test]
async fn a_node_without_capabilities_gets_no_session_and_no_receipt() {
    with_server(settings_with_peers(), async |rig: TestStompServer| {
        let mut node = RawStompClient::connect_tcp(rig.address).await;
        let batch = batch_frame(&plain_batch("web", 1, &["web"], "a 1 1700000001\n"), "1");
        node.write(&format!("CONNECT\naccept-version:1.2\nhost:h\npacketboat-node:dmz\n\n\0{batch}"))
            .await;

        let response = node.read_to_end().await;
        assert!(response.starts_with("ERROR") && response.contains(wire::UPGRADE_REMEDY), "{response}");
        assert!(!response.contains("RECEIPT"), "{response}");
        rig.stop();
    })
    .await;
}

/// The batch first passes through this node to `dmz`, and returns after the route is reversed.
#[tokio::test]
async fn a_batch_that_returns_because_the_route_was_reversed_is_no_duplicate() {
    with_server(settings_with_peers(), async |rig: TestStompServer| {
        let mut node = rig.connect_as_dmz().await;
        for (number, hops) in [&["web"][..], &["web", "us-east"], &["web", "us-east"]]
            .into_iter()
            .enumerate()
        {
            let id = (number + 1).to_string();
            node.write(&batch_frame(&plain_batch("web", 1, hops, "a 1 1700000001\n"), &id))
                .await;
            node.read_until(&receipt_frame(&id)).await;
        }

        assert_eq!(rig.report().await.accepted.lines, 2);
        rig.stop();
    })
    .await;
}

/// The origin may have been renamed, or may be new.
#[tokio::test]
async fn batches_of_an_unexpected_origin_are_deduplicated_and_renumbered() {
    with_server(settings_with_peers(), async |rig: TestStompServer| {
        let mut node = rig.connect_as_dmz().await;
        for seq in [1, 2, 1, 2] {
            node.write(&batch_frame(
                &plain_batch("new", seq, &["new"], &format!("a {seq} 1700000001\n")),
                "1",
            ))
            .await;
            node.read_until(&receipt_frame("1")).await;
        }

        assert_eq!(
            rig.backlog_contents().await,
            [("us-east".to_owned(), "a 1 1700000001\na 2 1700000001\n".to_owned())]
        );
        rig.stop();
    })
    .await;
}

#[tokio::test]
async fn a_node_cannot_use_up_the_numbers_of_another() {
    with_server(settings_with_peers(), async |rig: TestStompServer| {
        for (name, line) in [("dmz", "forged 1 1700000001\n"), ("bank", "true 1 1700000001\n")] {
            let mut node = rig.connect_as_node(name).await;
            node.write(&batch_frame(&plain_batch("bank", 1, &["bank"], line), "1"))
                .await;
            node.read_until(&receipt_frame("1")).await;
        }

        let pair = |origin: &str, lines: &str| (origin.to_owned(), lines.to_owned());
        assert_eq!(
            rig.backlog_contents().await,
            [pair("us-east", "forged 1 1700000001\n"), pair("bank", "true 1 1700000001\n")]
        );
        rig.stop();
    })
    .await;
}

#[tokio::test]
async fn invalid_lines_of_a_node_are_dead_letters_and_the_valid_ones_are_deduplicated() {
    with_server(settings_with_peers(), async |rig: TestStompServer| {
        let mut node = rig.connect_as_dmz().await;
        let long_name = "x".repeat(20_000);
        let lines = format!("a 1 1700000001\nb inf 1700000001\n{long_name} 1 1700000001\nc 3 1700000001\n");

        for receipt_id in ["1", "2"] {
            node.write(&batch_frame(&plain_batch("web", 1, &["web"], &lines), receipt_id))
                .await;
            node.read_until(&receipt_frame(receipt_id)).await;
        }

        let report = rig.report().await;
        assert_eq!((report.accepted.lines, report.dead_letters), (2, 2));
        assert_eq!(
            rig.backlog_contents().await,
            [("us-east".to_owned(), "a 1 1700000001\nc 3 1700000001\n".to_owned())]
        );
        rig.stop();
    })
    .await;
}

/// The node that accepts the lines becomes their origin.
#[tokio::test]
async fn forged_node_headers_of_a_producer_are_ignored() {
    with_server(settings_with_peers(), async |rig: TestStompServer| {
        let mut producer = rig.connect().await;
        let forged_batch = plain_batch("web", 1, &["web"], "a 1 1700000000\n");
        for receipt_id in ["1", "2"] {
            producer.write(&batch_frame(&forged_batch, receipt_id)).await;
            producer.read_until(&receipt_frame(receipt_id)).await;
        }

        let backlog = rig.lease_backlog().await;
        assert!(
            backlog
                .iter()
                .all(|entry| &*entry.batch.origin.as_ref().unwrap().node == "us-east")
        );
        assert_eq!(rig.report().await.accepted.lines, 2, "both copies are accepted");
        rig.stop();
    })
    .await;
}

/// The nodes of another mesh may have the same names as nodes of this one.
#[tokio::test]
async fn a_batch_of_another_mesh_is_accepted_like_lines_of_a_producer() {
    with_server(settings_with_peers(), async |rig: TestStompServer| {
        let batch = plain_batch("web", 1, &["us-east"], "a 1 1700000001\nb inf 1700000001\n");
        for mut client in [rig.connect_as_dmz().await, rig.connect().await] {
            client
                .write(&batch_frame(&batch, "1").replace("mesh:acme", "mesh:other"))
                .await;
            client
                .read_until("RECEIPT\nreceipt-id:1\npacketboat-refused-lines:1\n\n\0\n")
                .await;
        }

        assert_eq!(
            rig.backlog_contents().await,
            [("us-east".to_owned(), "a 1 1700000001\na 1 1700000001\n".to_owned())]
        );
        rig.stop();
    })
    .await;
}

/// Agents with different topologies could otherwise forward it in an endless loop.
#[tokio::test]
async fn a_batch_that_was_here_before_is_rejected_from_an_undeclared_node() {
    with_server(default_settings(), async |rig: TestStompServer| {
        let mut client = rig.connect().await;
        client
            .write(&batch_frame(&plain_batch("web", 1, &["us-east", "web"], "a 1 1700000001\n"), "1"))
            .await;
        assert!(error_text(&client.read_to_end().await).contains("already passed through this agent"));
        rig.stop();
    })
    .await;
}

#[tokio::test]
async fn a_corrupt_batch_is_rejected() {
    with_server(settings_with_peers(), async |rig: TestStompServer| {
        let corruptions = [
            ("a 1 1700000001", "a 2 1700000001", "CRC32C"),
            ("packetboat-count:1", "packetboat-count:2", "complete lines"),
        ];
        for (from, to, expected_reason) in corruptions {
            let mut node = rig.connect_as_dmz().await;
            let corrupt_frame =
                batch_frame(&plain_batch("web", 1, &["web"], "a 1 1700000001\n"), "1").replace(from, to);
            node.write(&corrupt_frame).await;
            let response = node.read_until("\n\n\0\n").await;
            assert!(
                response.starts_with("RECEIPT\n") && response.contains("\npacketboat-refused:"),
                "{response}"
            );
            assert!(response.contains(expected_reason), "{response}");
        }

        let mut node = rig.connect_as_dmz().await;
        let future_frame = batch_frame(&plain_batch("web", 1, &["web"], "a 1 1700000001\n"), "1")
            .replace("-wire:1", "-wire:4");
        node.write(&future_frame).await;
        let response = node.read_to_end().await;
        assert!(error_text(&response).contains("wire version `4` is not supported"), "{response}");
        assert_eq!(rig.report().await.accepted.lines, 0);
        rig.stop();
    })
    .await;
}

#[tokio::test]
async fn nodes_report_their_backlog_to_each_other() {
    let dmz = model::SendingPeer { name: "dmz".to_owned(), sends_self_metrics: true };
    let peers = PeerTracker::empty();
    peers.reconfigure(&[dmz], &[], forwarder::SteadyTime(0));
    let settings = StompServerSettings {
        accepts_subscribers: true,
        peer_tracker: peers.clone(),
        ..settings_with_peers()
    };

    with_server(settings, async |rig: TestStompServer| {
        let mut node = rig.connect_as_dmz().await;
        let frame = batch_frame(&plain_batch("web", 9, &["web"], "a 1 1700000000\n"), "1");
        node.write(&frame.replacen("\n\n", "\npacketboat-waiting:12\\c700\n\n", 1))
            .await;
        node.read_until(&receipt_frame("1")).await;
        let backlog = peers.records()["dmz"].backlog.unwrap();
        assert_eq!((backlog.lines, backlog.oldest), (12, forwarder::WallTime(700)));

        let now = forwarder::WallTime(9000);
        peers.publish_backlog(rig.report().await.sender_backlog(now), now);
        node.write(&subscribers::subscribe_frame("s", "ack:client-individual\npacketboat-wire:1\n"))
            .await;
        node.read_until("\npacketboat-waiting:1\\c5\n").await;
        rig.stop();
    })
    .await;
}

/// Somebody has reversed a link, and only one of the two agents has the new topology.
#[tokio::test]
async fn a_node_to_which_this_one_sends_is_rejected() {
    let reversed = StompServerSettings { next_hops: vec!["eu".to_owned()], ..default_settings() };
    with_server(reversed, async |rig: TestStompServer| {
        let mut next_hop = rig.connect_as_node("eu").await;
        next_hop.write(&send_frame(1, "a 1 1700000002")).await;

        let error = error_text(&next_hop.read_to_end().await).to_owned();
        assert!(
            error.starts_with("eu sends metrics here, but this agent sends its metrics to eu"),
            "{error}"
        );
        assert_eq!(rig.backlog_contents().await, []);
        rig.stop();
    })
    .await;
}

#[tokio::test]
async fn a_node_that_loses_its_connection_is_no_faulty_client() {
    with_server(settings_with_peers(), async |rig: TestStompServer| {
        for mut client in [rig.connect_as_dmz().await, rig.connect().await] {
            client.write("SEND\ndestination:").await;
            client.stream.shutdown().await.unwrap();
            client.read_to_end().await;
        }

        let tracker = rig.intake.client_errors();
        let first_error = async {
            loop {
                if let Some(error) = tracker.current_errors().pop() {
                    return error;
                }
                tokio::task::yield_now().await;
            }
        };
        let error = tokio::time::timeout(Duration::from_secs(30), first_error)
            .await
            .unwrap();
        assert_eq!(error.count, 1, "{error:?}");
        rig.stop();
    })
    .await;
}
