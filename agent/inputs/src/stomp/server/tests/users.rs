//! Authentication and user permissions over STOMP.

use access::users::quick_hash;
use spool::DropReason;
use topology::model::{PasscodeHashSetting, User};

use super::*;

/// `web` may send names below `web.`, `ops` may subscribe, and `dmz` is the node of that name.
pub(super) fn test_users() -> [User; 3] {
    let user = |login: &str, send: bool, prefixes: &[&str], subscribe: bool, node: Option<&str>| {
        let queues = |is_allowed: bool| {
            if is_allowed {
                vec!["/queue/graphite".to_owned()]
            } else {
                Vec::new()
            }
        };
        User {
            login: login.to_owned(),
            passcode: Some(PasscodeHashSetting::Text(quick_hash(&format!("passcode of {login}")))),
            certificate: None,
            send: queues(send),
            prefixes: prefixes.iter().map(|&prefix| prefix.to_owned()).collect(),
            subscribe: queues(subscribe),
            node: node.map(str::to_owned),
        }
    };
    [
        user("web", true, &["web."], false, None),
        user("ops", false, &[], true, None),
        user("dmz", true, &["dmz."], false, Some("dmz")),
    ]
}

fn access_with_users() -> AccessControl {
    AccessControl {
        users: UserDirectory::new(&test_users(), Clock::system()).unwrap(),
        ..open_access()
    }
}

pub(super) fn serving_settings_with_peers() -> StompServerSettings {
    let peer =
        |name: &str| topology::model::InboundPeer { name: name.to_owned(), origins: vec![name.to_owned()] };
    StompServerSettings {
        accepts_subscribers: true,
        declared_peers: access::users::DeclaredPeers::new(&[peer("dmz"), peer("bank")]),
        ..default_settings()
    }
}

impl TestStompServer {
    /// Sends a CONNECT with this login and the extra `headers`.
    async fn send_login(&self, login: &str, passcode: &str, headers: &str) -> RawStompClient {
        let mut client = RawStompClient::connect_tcp(self.address).await;
        let connect =
            format!("CONNECT\naccept-version:1.2\nhost:h\nlogin:{login}\npasscode:{passcode}\n{headers}\n\0");
        client.write(&connect).await;
        client
    }

    pub(super) async fn connect_as_user(&self, login: &str, headers: &str) -> RawStompClient {
        let mut client = self.send_login(login, &format!("passcode of {login}"), headers).await;
        client.read_until("CONNECTED\n").await;
        client.read_until("\n\n\0\n").await;
        client
    }
}

/// Sends `frame`, and returns the text of the resulting ERROR.
async fn send_and_read_error(client: &mut RawStompClient, frame: &str) -> String {
    client.write(frame).await;
    let response = client.read_to_end().await;
    error_text(&response).to_owned()
}

#[tokio::test]
async fn a_session_needs_the_correct_passcode() {
    with_access_control(serving_settings_with_peers(), access_with_users(), async |rig: TestStompServer| {
        for (login, passcode) in [("web", "wrong"), ("nobody", "passcode of web"), ("web", "passcode of ops")]
        {
            let mut client = rig.send_login(login, passcode, "").await;
            let response = client.read_to_end().await;
            assert!(error_text(&response).starts_with("wrong login or passcode\n"), "{response}");
            assert!(!response.contains("CONNECTED"), "{response}");
        }

        let mut anonymous = rig.send_login("", "", "").await;
        assert!(error_text(&anonymous.read_to_end().await).contains("a login is required"));

        rig.connect_as_user("web", "").await;
        rig.stop();
    })
    .await;
}

#[tokio::test]
async fn a_producer_may_send_only_below_its_prefix_and_may_not_subscribe() {
    with_access_control(serving_settings_with_peers(), access_with_users(), async |rig: TestStompServer| {
        let mut web = rig.connect_as_user("web", "").await;
        web.write(&send_frame(1, "web.a 1 1700000000\nbank.a 1 1700000000\nweb.b 2 1700000000"))
            .await;
        web.read_until(&receipt_with_rejected_lines(1, 1)).await;
        let report = rig.report().await;
        assert_eq!(
            (report.accepted.lines, report.dead_letters),
            (2, 1),
            "the rejected line is a dead letter"
        );

        web.write(&send_frame(2, "bank.a 1 1700000000")).await;
        web.read_until(&receipt_with_rejected_lines(2, 1)).await;

        web.write("BEGIN\ntransaction:t\n\n\0").await;
        web.write("SEND\ndestination:/queue/graphite\ntransaction:t\n\nbank.a 1 1700000000\0")
            .await;
        web.write("COMMIT\ntransaction:t\nreceipt:3\n\n\0").await;
        web.read_until(&receipt_with_rejected_lines(3, 1)).await;

        let error = send_and_read_error(&mut web, "SUBSCRIBE\nid:1\ndestination:/queue/graphite\n\n\0").await;
        assert!(error.contains("the user \"web\" may not SUBSCRIBE to"), "{error}");
        rig.stop();
    })
    .await;
}

#[tokio::test]
async fn a_reader_may_not_send() {
    with_access_control(serving_settings_with_peers(), access_with_users(), async |rig: TestStompServer| {
        let mut ops = rig.connect_as_user("ops", "").await;
        let error = send_and_read_error(&mut ops, &send_frame(1, "a 1 1700000000")).await;
        assert!(error.contains("the user \"ops\" may not SEND to"), "{error}");
        rig.stop();
    })
    .await;
}

#[tokio::test]
async fn only_a_node_forwards_batches_and_only_under_its_own_name() {
    let claim = &nodes::node_headers("dmz");
    let batch =
        |origin: &str, lines: &str| nodes::batch_frame(&nodes::plain_batch(origin, 1, &[origin], lines), "1");
    with_access_control(serving_settings_with_peers(), access_with_users(), async |rig: TestStompServer| {
        // A producer that claims to be a node is still a producer.
        let mut web = rig.connect_as_user("web", claim).await;
        web.write(&batch("dmz", "web.a 1 1700000000\n")).await;
        web.read_until(&receipt_frame(1)).await;
        let mut node = rig.connect_as_user("dmz", claim).await;
        node.write(&batch("dmz", "dmz.a 1 1700000000\n")).await;
        node.read_until(&receipt_frame(1)).await;

        let backlog = rig.lease_backlog().await;
        let origins: Vec<_> = backlog
            .iter()
            .map(|entry| &*entry.batch.origin.as_ref().unwrap().node)
            .collect();
        assert_eq!(origins, ["us-east", "dmz"]);

        let mut other = rig
            .send_login("dmz", "passcode of dmz", &nodes::node_headers("bank"))
            .await;
        let response = other.read_to_end().await;
        assert!(error_text(&response).contains("give each node its own user"), "{response}");
        rig.stop();
    })
    .await;
}

#[tokio::test]
async fn one_forbidden_metric_of_a_node_does_not_hold_up_the_others() {
    with_access_control(serving_settings_with_peers(), access_with_users(), async |rig: TestStompServer| {
        let mut node = rig.connect_as_user("dmz", &nodes::node_headers("dmz")).await;
        let lines = "dmz.a 1 1700000000\n".repeat(999) + "bank.a 1 1700000000\n";
        node.write(&nodes::batch_frame(&nodes::plain_batch("dmz", 1, &["dmz"], &lines), "1"))
            .await;
        node.read_until(&receipt_frame(1)).await;
        let report = rig.report().await;
        assert_eq!((report.accepted.lines, report.dead_letters), (999, 1));

        // The node's user lacks permission, so the node keeps the batch and no line becomes a dead letter.
        node.write(&nodes::batch_frame(
            &nodes::plain_batch("dmz", 2, &["dmz"], "bank.a 1 1700000000\n"),
            "2",
        ))
        .await;
        node.read_until("packetboat-refused:the `prefixes` of user `dmz` allow none of its metrics")
            .await;
        assert_eq!(rig.report().await.dead_letters, 1);
        rig.stop();
    })
    .await;
}

#[tokio::test]
async fn a_node_sends_self_metrics_regardless_of_its_prefixes() {
    with_access_control(serving_settings_with_peers(), access_with_users(), async |rig: TestStompServer| {
        let mut node = rig.connect_as_user("dmz", &nodes::node_headers("dmz")).await;
        let self_metric = "carbon.packetboat.dmz.backlog 1 1700000000\n";
        node.write(&nodes::batch_frame(&nodes::plain_batch("dmz", 1, &["dmz"], self_metric), "1"))
            .await;
        node.read_until(&receipt_frame(1)).await;

        // The node keeps its other metrics until its user may send them, even if the batch also contains self-metrics.
        let mixed_lines = format!("{self_metric}carbon.packetboat.bank.backlog 1 1700000000\n");
        node.write(&nodes::batch_frame(&nodes::plain_batch("dmz", 2, &["dmz"], &mixed_lines), "2"))
            .await;
        node.read_until(&nodes::rejection_receipt(
            "2",
            "the `prefixes` of user `dmz` allow none of its metrics",
        ))
        .await;
        let report = rig.report().await;
        assert_eq!((report.accepted.lines, report.dead_letters), (1, 0));
        rig.stop();
    })
    .await;
}

/// A node gets a receipt even for rejected lines. Rejected lines beyond the dead letter limit are recorded as lost.
#[tokio::test]
async fn rejected_lines_of_a_node_beyond_the_limit_count_as_dropped() {
    with_access_control(serving_settings_with_peers(), access_with_users(), async |rig: TestStompServer| {
        let mut node = rig.connect_as_user("dmz", &nodes::node_headers("dmz")).await;
        let lines = "dmz.a 1 1700000000\n".to_owned() + &"bank.a 1 1700000000\n".repeat(400);
        let batch = nodes::batch_frame(&nodes::plain_batch("dmz", 1, &["dmz"], &lines), "1");

        for _ in 0..2 {
            node.write(&batch).await;
            node.read_until(&receipt_frame(1)).await;
        }

        let report = rig.report().await;
        let lost_lines = report.dropped[&DropReason::Refused].lines;
        assert_eq!((report.accepted.lines, report.dead_letters, lost_lines), (1, 100, 300));
        rig.stop();
    })
    .await;
}

/// Connections and lines per second are limited per address. Other addresses are unaffected.
#[tokio::test]
async fn a_client_over_its_limits_gets_an_error_or_is_throttled() {
    let limits = topology::model::ClientLimits {
        series_per_client: None,
        connections: 10,
        connections_per_client: Some(1),
        lines_per_second: Some(10),
    };
    let access = AccessControl { clients: ClientLimiter::new(limits), ..open_access() };

    with_access_control(default_settings(), access, async |rig: TestStompServer| {
        let mut first = rig.connect().await;
        let mut second = TcpStream::connect(rig.address).await.unwrap();
        let mut response = String::new();
        second.read_to_string(&mut response).await.unwrap();
        assert!(
            error_text(&response).contains("the per-client connection limit of 1 has been reached"),
            "{response}"
        );

        first.write(&send_frame(1, &"a 1 1700000000\n".repeat(12))).await;
        first.read_until(&receipt_frame(1)).await;
        // The client has exceeded the rate limit in `clients`. Its lines are read later, and none is lost.
        first.write(&send_frame(2, "a 1 1700000000")).await;
        first.read_until(&receipt_frame(2)).await;
        assert_eq!(rig.report().await.accepted.lines, 13);
        rig.stop();
    })
    .await;
}

/// Time spent throttled does not count towards the transaction timeout.
#[tokio::test]
async fn a_throttled_client_can_finish_its_transactions() {
    let limits = topology::model::ClientLimits { lines_per_second: Some(100), ..Default::default() };
    let access = AccessControl { clients: ClientLimiter::new(limits), ..open_access() };
    let transaction_timeout = Duration::from_secs(1);
    let settings =
        settings_with_limits(StompSessionLimits { transaction_timeout, ..StompSessionLimits::default() });

    with_access_control(settings, access, async |rig: TestStompServer| {
        let mut client = rig.connect().await;
        let lines = "a 1 1700000000\n".repeat(300);
        let transaction = |name: &str| {
            let head = format!("transaction:{name}\n");
            format!(
                "BEGIN\n{head}\n\0SEND\ndestination:/queue/graphite\n{head}\n{lines}\0COMMIT\n{head}receipt:{name}\n\n\0"
            )
        };

        client.write(&(transaction("1") + &transaction("2"))).await;
        client.read_until(&receipt_frame(1)).await;
        client.read_until(&receipt_frame(2)).await;
        rig.stop();
    })
    .await;
}
