//! A sender keeps a batch that its next hop rejects, in every combination of versions.

use std::fs::File;
use std::process::Command;

use tests::deployment::node::wait_for_empty_backlog;
use tests::packetboat::binary_path;

use super::mesh::MixedVersionMesh;
use super::versions::{Version, at_once, each_pair};

/// `edge` logs in at `hub`, and may send metrics whose names begin with `allowed.`.
fn topology(mesh: &MixedVersionMesh) -> String {
    let passcode = mesh.deployment.scratch().write("passcode", "the passcode\n");
    let hash = Command::new(binary_path())
        .arg("passcode")
        .stdin(File::open(&passcode).unwrap())
        .output()
        .unwrap();
    let hash = String::from_utf8(hash.stdout).unwrap();
    let rights = "send: /queue/graphite, prefixes: [allowed.], role: node";
    let users = format!("users: {{ edge: {{ passcode_hash: '{}', {rights} }} }}", hash.trim());
    let forward = format!("forward: {{ to: hub, login: edge, passcode_file: {passcode:?} }}");
    mesh.topology(&[("edge", &[&forward]), ("hub", &[&users, &mesh.to_graphite()])])
}

/// The hub rejects 1000 metrics, and accepts the next ones. The rejected metrics arrive once the hub allows them.
fn keeps_refused(sender: &Version, receiver: &Version, at_the_hub: impl Fn(&str) -> String) {
    let mesh = MixedVersionMesh::new(&["edge", "hub"]);
    let topology = topology(&mesh);
    let hub = mesh.start("hub", receiver, &at_the_hub(&topology));
    let edge = mesh.start("edge", sender, &topology);
    let refused = mesh.send("edge", "refused", 1000);
    wait_for_empty_backlog(&edge, "hub");
    let link = edge.link_status("hub");
    assert!(link["aside"]["lines"].as_u64() >= Some(1000), "the sender has deleted refused metrics: {link}");
    mesh.arrive(&[mesh.send("edge", "allowed", 1000)]);

    drop((edge, hub));
    let _hub = mesh.start("hub", receiver, &topology.replace("prefixes: [allowed.], ", ""));
    let _edge = mesh.start("edge", &Version::today(), &topology);
    mesh.spool("edge", "retry");
    mesh.arrive(&[refused]);
}

#[test]
#[cfg_attr(without = "released", ignore)]
fn a_batch_that_another_version_refuses_is_set_aside() {
    each_pair(|sender, receiver| keeps_refused(sender, receiver, str::to_owned));
}

#[test]
#[cfg_attr(without = "released", ignore)]
fn a_sender_that_the_hub_takes_for_a_producer_keeps_its_refused_batch() {
    let without_the_link = |topology: &str| {
        topology
            .replace("forward: { to: hub", "#")
            .replace(", role: node", "")
    };
    let senders = [Version::previous(), Version::today()];
    at_once(senders.map(|sender| (sender.name.clone(), sender)), |sender| {
        keeps_refused(&sender, &Version::today(), without_the_link);
    });
}
