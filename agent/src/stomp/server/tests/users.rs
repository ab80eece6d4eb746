//! Authentication and user permissions over STOMP.

use spool::DropReason;
use topology::model::{PasscodeHash, User};

use super::*;
use crate::users::quick_hash;

const AS_DMZ: &str = "packetboat-wire:1\npacketboat-node:dmz\npacketboat-knows:refused-receipt\n";

/// `web` may send names below `web.`, `ops` may subscribe, and `dmz` is the node of that name.
pub(super) fn users() -> [User; 3] {
    let user = |login: &str, send: bool, prefixes: &[&str], subscribe: bool, node: Option<&str>| {
        let queues =
            |is_allowed: bool| if is_allowed { vec!["/queue/graphite".to_owned()] } else { Vec::new() };
        User {
            login: login.to_owned(),
            passcode: Some(PasscodeHash::Text(quick_hash(&format!("passcode of {login}")))),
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

fn access() -> AccessControl {
    AccessControl { users: Users::new(&users(), Clock::system()).unwrap(), ..everybody() }
}

pub(super) fn guarded() -> Settings {
    let peer = |name: &str| topology::model::Peer { name: name.to_owned(), origins: vec![name.to_owned()] };
    Settings { serves: true, peers: crate::users::Peers::new(&[peer("dmz"), peer("bank")]), ..settings() }
}

impl Rig {
    /// Sends a CONNECT with this login and the extra `headers`.
    async fn logs_in(&self, login: &str, passcode: &str, headers: &str) -> Client {
        let mut client = Client::connect_tcp(self.address).await;
        let connect =
            format!("CONNECT\naccept-version:1.2\nhost:h\nlogin:{login}\npasscode:{passcode}\n{headers}\n\0");
        client.say(&connect).await;
        client
    }

    pub(super) async fn user(&self, login: &str, headers: &str) -> Client {
        let mut client = self.logs_in(login, &format!("passcode of {login}"), headers).await;
        client.hears("CONNECTED\n").await;
        client.hears("\n\n\0\n").await;
        client
    }
}

/// Sends `frame`, and returns the text of the resulting ERROR.
async fn refused(client: &mut Client, frame: &str) -> String {
    client.say(frame).await;
    let response = client.hears_the_end().await;
    error_text(&response).to_owned()
}

#[tokio::test]
async fn a_session_needs_the_correct_passcode() {
    with_guests(guarded(), access(), async |rig: Rig| {
        for (login, passcode) in [("web", "wrong"), ("nobody", "passcode of web"), ("web", "passcode of ops")]
        {
            let mut client = rig.logs_in(login, passcode, "").await;
            let response = client.hears_the_end().await;
            assert!(error_text(&response).starts_with("wrong login or passcode\n"), "{response}");
            assert!(!response.contains("CONNECTED"), "{response}");
        }

        let mut anonymous = rig.logs_in("", "", "").await;
        assert!(error_text(&anonymous.hears_the_end().await).contains("a login is required"));

        rig.user("web", "").await;
        rig.stop();
    })
    .await;
}

#[tokio::test]
async fn a_producer_may_send_only_below_its_prefix_and_may_not_subscribe() {
    with_guests(guarded(), access(), async |rig: Rig| {
        let mut web = rig.user("web", "").await;
        web.say(&send(1, "web.a 1 1700000000\nbank.a 1 1700000000\nweb.b 2 1700000000")).await;
        web.hears(&receipt_refusing(1, 1)).await;
        let report = rig.report().await;
        assert_eq!((report.accepted.lines, report.rejects), (2, 1), "the rejected line is a dead letter");

        web.say(&send(2, "bank.a 1 1700000000")).await;
        web.hears(&receipt_refusing(2, 1)).await;

        web.say("BEGIN\ntransaction:t\n\n\0").await;
        web.say("SEND\ndestination:/queue/graphite\ntransaction:t\n\nbank.a 1 1700000000\0").await;
        web.say("COMMIT\ntransaction:t\nreceipt:3\n\n\0").await;
        web.hears(&receipt_refusing(3, 1)).await;

        let error = refused(&mut web, "SUBSCRIBE\nid:1\ndestination:/queue/graphite\n\n\0").await;
        assert!(error.contains("the user \"web\" may not SUBSCRIBE to"), "{error}");
        rig.stop();
    })
    .await;
}

#[tokio::test]
async fn a_reader_may_not_send() {
    with_guests(guarded(), access(), async |rig: Rig| {
        let mut ops = rig.user("ops", "").await;
        let error = refused(&mut ops, &send(1, "a 1 1700000000")).await;
        assert!(error.contains("the user \"ops\" may not SEND to"), "{error}");
        rig.stop();
    })
    .await;
}

#[tokio::test]
async fn only_a_node_forwards_batches_and_only_under_its_own_name() {
    let claim = "packetboat-wire:1\npacketboat-node:dmz\n";
    let batch = |origin: &str, lines: &str| nodes::sent(&nodes::batch(origin, 1, &[origin], lines), "1");
    with_guests(guarded(), access(), async |rig: Rig| {
        // A producer that claims to be a node is still a producer.
        let mut web = rig.user("web", claim).await;
        web.say(&batch("dmz", "web.a 1 1700000000\n")).await;
        web.hears(&receipt(1)).await;
        let mut node = rig.user("dmz", claim).await;
        node.say(&batch("dmz", "dmz.a 1 1700000000\n")).await;
        node.hears(&receipt(1)).await;

        let backlog = rig.lease_backlog().await;
        let origins: Vec<_> =
            backlog.iter().map(|entry| &*entry.batch.label.as_ref().unwrap().origin).collect();
        assert_eq!(origins, ["us-east", "dmz"]);

        let mut other = rig.logs_in("dmz", "passcode of dmz", "packetboat-node:bank\n").await;
        let response = other.hears_the_end().await;
        assert!(error_text(&response).contains("give each node its own user"), "{response}");
        rig.stop();
    })
    .await;
}

#[tokio::test]
async fn one_forbidden_metric_of_a_node_does_not_hold_up_the_others() {
    with_guests(guarded(), access(), async |rig: Rig| {
        let mut node = rig.user("dmz", AS_DMZ).await;
        let lines = "dmz.a 1 1700000000\n".repeat(999) + "bank.a 1 1700000000\n";
        node.say(&nodes::sent(&nodes::batch("dmz", 1, &["dmz"], &lines), "1")).await;
        node.hears(&receipt(1)).await;
        let report = rig.report().await;
        assert_eq!((report.accepted.lines, report.rejects), (999, 1));

        // The node's user lacks permission, so the node keeps the batch and no line becomes a dead letter.
        node.say(&nodes::sent(&nodes::batch("dmz", 2, &["dmz"], "bank.a 1 1700000000\n"), "2")).await;
        node.hears("packetboat-refused:the `prefixes` of user `dmz` allow none of its metrics").await;
        assert_eq!(rig.report().await.rejects, 1);
        rig.stop();
    })
    .await;
}

#[tokio::test]
async fn a_node_sends_self_metrics_regardless_of_its_prefixes() {
    with_guests(guarded(), access(), async |rig: Rig| {
        let mut node = rig.user("dmz", AS_DMZ).await;
        let self_metric = "carbon.packetboat.dmz.backlog 1 1700000000\n";
        node.say(&nodes::sent(&nodes::batch("dmz", 1, &["dmz"], self_metric), "1")).await;
        node.hears(&receipt(1)).await;

        // The node keeps its other metrics until its user may send them, even if the batch also contains self-metrics.
        let mixed_lines = format!("{self_metric}carbon.packetboat.bank.backlog 1 1700000000\n");
        node.say(&nodes::sent(&nodes::batch("dmz", 2, &["dmz"], &mixed_lines), "2")).await;
        node.hears(&nodes::refused("2", "the `prefixes` of user `dmz` allow none of its metrics")).await;
        let report = rig.report().await;
        assert_eq!((report.accepted.lines, report.rejects), (1, 0));
        rig.stop();
    })
    .await;
}

/// A node gets a receipt even for rejected lines. Rejected lines beyond the dead letter limit are recorded as lost.
#[tokio::test]
async fn rejected_lines_of_a_node_beyond_the_limit_count_as_dropped() {
    with_guests(guarded(), access(), async |rig: Rig| {
        let mut node = rig.user("dmz", AS_DMZ).await;
        let lines = "dmz.a 1 1700000000\n".to_owned() + &"bank.a 1 1700000000\n".repeat(400);
        let batch = nodes::sent(&nodes::batch("dmz", 1, &["dmz"], &lines), "1");

        for _ in 0..2 {
            node.say(&batch).await;
            node.hears(&receipt(1)).await;
        }

        let report = rig.report().await;
        let lost_lines = report.dropped[&DropReason::Refused].lines;
        assert_eq!((report.accepted.lines, report.rejects, lost_lines), (1, 100, 300));
        rig.stop();
    })
    .await;
}

/// Connections and lines per second are limited per address. Other addresses are unaffected.
#[tokio::test]
async fn a_client_over_its_limits_gets_an_error_or_is_throttled() {
    let limits = topology::model::Limits {
        series_per_client: None,
        connections: 10,
        connections_per_client: Some(1),
        lines_per_second: Some(10),
    };
    let access = AccessControl { clients: Clients::new(limits), ..everybody() };

    with_guests(settings(), access, async |rig: Rig| {
        let mut first = rig.connect().await;
        let mut second = TcpStream::connect(rig.address).await.unwrap();
        let mut response = String::new();
        second.read_to_string(&mut response).await.unwrap();
        assert!(
            error_text(&response).contains("the per-client connection limit of 1 has been reached"),
            "{response}"
        );

        first.say(&send(1, &"a 1 1700000000\n".repeat(12))).await;
        first.hears(&receipt(1)).await;
        // The client has exceeded the rate limit in `clients`. Its lines are read later, and none is lost.
        first.say(&send(2, "a 1 1700000000")).await;
        first.hears(&receipt(2)).await;
        assert_eq!(rig.report().await.accepted.lines, 13);
        rig.stop();
    })
    .await;
}

/// Time spent throttled does not count towards the transaction timeout.
#[tokio::test]
async fn a_throttled_client_can_finish_its_transactions() {
    let limits = topology::model::Limits { lines_per_second: Some(100), ..Default::default() };
    let access = AccessControl { clients: Clients::new(limits), ..everybody() };
    let transaction_timeout = Duration::from_secs(1);
    let settings =
        with_limits(SessionLimits { transaction_time: transaction_timeout, ..SessionLimits::default() });

    with_guests(settings, access, async |rig: Rig| {
        let mut client = rig.connect().await;
        let lines = "a 1 1700000000\n".repeat(300);
        let transaction = |name: &str| {
            let head = format!("transaction:{name}\n");
            format!(
                "BEGIN\n{head}\n\0SEND\ndestination:/queue/graphite\n{head}\n{lines}\0COMMIT\n{head}receipt:{name}\n\n\0"
            )
        };

        client.say(&(transaction("1") + &transaction("2"))).await;
        client.hears(&receipt(1)).await;
        client.hears(&receipt(2)).await;
        rig.stop();
    })
    .await;
}
