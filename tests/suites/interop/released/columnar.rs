//! Released consumers cannot decode columnar messages, and must never drop or misread one.

use tests::packetboat::PacketboatProcess;
use tests::servers::broker::{BrokerKind, BrokerServer, topology_entry, unique_queue, write_passcode_file};
use tests::wait::{ok_if, poll_until};

use super::mesh::{CONSUMER, LIMIT, MixedVersionMesh};
use super::versions::{Version, at_once};

const POINTS: usize = 5000;

/// A topology with one agent and one consumer of a new queue. The broker's keys come last.
fn zstd_topology(mesh: &MixedVersionMesh, broker: &BrokerServer) -> String {
    let nodes = mesh.topology_with_consumer(&[("columns", &["forward: { to: mq, encoding: zstd }"])], "mq");
    let entry = topology_entry("mq", broker.address(), &write_passcode_file(mesh.deployment.scratch()));
    format!("{nodes}queue: {}\nbrokers:\n{entry}", unique_queue("released"))
}

fn with_columnar_encoding(topology: &str) -> String {
    topology.replace("encoding: zstd", "encoding: columnar")
}

fn wait_for_log(node: &PacketboatProcess, expected: &str) {
    poll_until(LIMIT, expected, || {
        let log = node.log();
        ok_if(log.contains(expected), log)
    });
}

#[test]
#[cfg_attr(without = "released", ignore)]
fn columnar_messages_stay_in_the_queue_until_a_consumer_of_an_older_release_is_upgraded() {
    let broker = BrokerServer::shared(BrokerKind::RabbitMq);
    let releases = Version::released()
        .into_iter()
        .skip_while(|version| version.name != "0e37ac4c")
        .map(|version| (version.name.clone(), version));

    at_once(releases, |release| {
        let mesh = MixedVersionMesh::new(&["columns", CONSUMER]);
        let topology = zstd_topology(&mesh, &broker);
        let _agent = mesh.start("columns", &Version::today(), &with_columnar_encoding(&topology));
        let points = mesh.send("columns", "queued", POINTS);

        let mut old_consumer = mesh.start(CONSUMER, &release, &topology);
        wait_for_log(&old_consumer, "wire version");
        assert!(old_consumer.terminate(LIMIT).success());

        let consumer = mesh.start(CONSUMER, &Version::today(), &topology);
        mesh.arrive(&[points]);
        assert_eq!(consumer.status()["spool"]["rejects"], 0);
    });
}

#[test]
#[cfg_attr(without = "released", ignore)]
fn a_link_with_acknowledgements_sends_zstd_to_a_consumer_of_the_older_release_0_3_0() {
    let broker = BrokerServer::shared(BrokerKind::RabbitMq);
    let mesh = MixedVersionMesh::new(&["columns", CONSUMER]);
    let topology = zstd_topology(&mesh, &broker) + "    acks: end-to-end\n";
    let release = Version::of_commit("0e37ac4c".to_owned());
    let _consumer = mesh.start(CONSUMER, &release, &topology);
    let agent = mesh.start("columns", &Version::today(), &with_columnar_encoding(&topology));

    mesh.arrive(&[mesh.send("columns", "before_reply", POINTS)]);
    poll_until(LIMIT, "the consumer's first reply", || {
        let silent_readers = agent.status()["acks"]["silent_readers"]["mq"].clone();
        ok_if(silent_readers == serde_json::json!([]), silent_readers)
    });

    mesh.arrive(&[mesh.send("columns", "after_reply", POINTS)]);
    wait_for_log(&agent, "cannot decode columnar messages");
}
