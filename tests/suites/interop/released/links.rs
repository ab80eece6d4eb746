//! A released binary and the current one interoperate over each kind of link, in both directions.

use std::process::Command;

use tests::certificates::CertificateAuthority;
use tests::servers::broker::{BrokerKind, BrokerServer, topology_entry, unique_queue, write_passcode_file};

use super::mesh::{CONSUMER, MixedVersionMesh};
use super::versions::{Version, each_pair};

const POINTS: usize = 500;

/// Sends a backlog and fresh points from `edge` to the Graphite behind the node `receiver`.
fn carries(receiver: &'static str, topology: impl Fn(&MixedVersionMesh) -> String + Sync) {
    each_pair(|senders, receivers| {
        let mesh = MixedVersionMesh::new(&["edge", receiver]);
        let topology = topology(&mesh);
        let _edge = mesh.start("edge", senders, &topology);
        let backlog = mesh.send("edge", "backlog", POINTS);
        let _receiver = mesh.start(receiver, receivers, &topology);
        mesh.arrive(&[backlog, mesh.send("edge", "fresh", POINTS)]);
    });
}

#[test]
#[cfg_attr(without = "released", ignore)]
fn an_agent_forwards_to_another_version() {
    for encoding in ["plain", "zstd"] {
        let forward = format!("forward: {{ to: hub, encoding: {encoding} }}");
        carries("hub", |mesh| mesh.topology(&[("edge", &[&forward]), ("hub", &[&mesh.to_graphite()])]));
    }
}

#[test]
#[cfg_attr(without = "released", ignore)]
fn an_agent_logs_in_at_another_version_with_a_certificate() {
    carries("hub", |mesh| {
        let authority = CertificateAuthority::new(mesh.deployment.scratch().path(), "ca");
        let tls = |name: &str, trust: &str| {
            let own = authority.issue(name, &[&format!("DNS:{name}.test"), "IP:127.0.0.1"], 2);
            format!(
                "tls: {{ cert: {:?}, key: {:?}, {trust}: {:?} }}",
                own.cert,
                own.key,
                authority.cert_path()
            )
        };
        let users = "users: { edge: { certificate: edge.test, send: /queue/graphite, role: node } }";
        let topology = mesh.topology(&[
            ("edge", &["forward: { to: hub }", &tls("edge", "ca")]),
            ("hub", &[&mesh.to_graphite(), users, &tls("hub", "client_ca")]),
        ]);
        topology.replace("{ stomp:", "{ stomp+tls:")
    });
}

#[test]
#[cfg_attr(without = "released", ignore)]
fn an_agent_collects_from_another_version() {
    carries("hub", |mesh| mesh.topology(&[("edge", &[]), ("hub", &["collect: edge", &mesh.to_graphite()])]));
}

#[test]
#[cfg_attr(without = "released", ignore)]
fn a_consumer_drains_another_version() {
    carries(CONSUMER, |mesh| mesh.topology_with_consumer(&[("edge", &[])], "edge"));
}

#[test]
#[cfg_attr(without = "released", ignore)]
fn a_broker_stands_between_two_versions() {
    let broker = BrokerServer::shared(BrokerKind::RabbitMq);
    let address = broker.address();
    let brokers = |mesh: &MixedVersionMesh| {
        let entry = topology_entry("mq", address, &write_passcode_file(mesh.deployment.scratch()));
        format!("queue: {}\nbrokers:\n{entry}", unique_queue("released"))
    };
    for encoding in ["plain", "zstd"] {
        let forward = format!("forward: {{ to: mq, encoding: {encoding} }}");
        carries(CONSUMER, |mesh| {
            mesh.topology_with_consumer(&[("edge", &[&forward])], "mq") + &brokers(mesh)
        });
        carries("hub", |mesh| {
            mesh.topology(&[("edge", &[&forward]), ("hub", &["collect: mq", &mesh.to_graphite()])])
                + &brokers(mesh)
        });
    }
}

#[test]
#[cfg_attr(without = "released", ignore)]
fn emit_and_status_talk_to_another_version() {
    each_pair(|Version { binary, .. }, agents| {
        let mesh = MixedVersionMesh::new(&["edge"]);
        let edge = mesh.start("edge", agents, &mesh.topology(&[("edge", &[])]));
        let (stomp, http) =
            (mesh.deployment.node("edge").stomp_address(), mesh.deployment.node("edge").http_address());
        for line in [format!("emit load 1 --timeout 2m --to {stomp}"), format!("status --url {http}")] {
            let output = Command::new(binary).args(line.split(' ')).output().unwrap();
            assert!(output.status.success(), "{line}: {output:?}");
        }
        assert_eq!(edge.status()["spool"]["accepted"]["lines"], 1);
    });
}
