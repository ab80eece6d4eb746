//! A hub with a ring merges the small batches from its sites. Each shard still receives each of its metrics once.

use std::fmt::Write as _;
use std::time::Duration;

use tests::deployment::Deployment;
use tests::deployment::node::wait_for_empty_backlog;
use tests::faults::proxy::{FaultProxy, TrafficDirection};
use tests::packetboat::run_packetboat;
use tests::points::now_seconds;
use tests::servers::carbon::relay::{MockShards, send_and_wait_for_close};
use tests::wait::{ok_if, poll_until};

const WAIT_TIMEOUT: Duration = Duration::from_secs(120);
const NAMES: usize = 100;
const REPLICAS: usize = 2;
const ROUNDS: usize = 30;

#[test]
fn batches_that_come_twice_reach_their_shards_once() {
    let deployment = Deployment::new("ring-at-hub", &["edge", "hub"]);
    let edge = deployment.node("edge");
    let hub = deployment.node("hub");
    let shards = MockShards::start(&[1, 2, 3, 4]);
    let proxy = FaultProxy::new(hub.stomp_address());

    let ring = shards
        .addresses()
        .iter()
        .map(ToString::to_string)
        .collect::<Vec<_>>()
        .join(", ");
    let ring = format!("forward: {{ graphite: {{ ring: [{ring}], replicas: {REPLICAS} }} }}");
    let builder = deployment
        .topology()
        .mesh("m")
        .agent("edge", &["forward: hub"])
        .agent("hub", &[&ring]);
    let file = builder.write();
    let edge_file = builder.write_with_proxy("edge.yaml", hub.stomp_address(), &proxy);
    let hub_agent = deployment.start_agent("hub", &file);
    let edge_agent = deployment.start_agent("edge", &edge_file);

    let send_round = || {
        let mut lines = String::new();
        for name in 0..NAMES {
            writeln!(lines, "servers.web{name}.load 1 {}", now_seconds()).unwrap();
        }
        send_and_wait_for_close(edge.graphite_address(), &lines);
    };
    send_round();
    let mut expected = shards.wait_for_placement(NAMES * REPLICAS);
    wait_for_empty_backlog(&edge_agent, "hub");

    let mut rounds = 0;
    while hub_agent
        .metrics()
        .sum("packetboat_duplicate_batches_total")
        .unwrap_or_default()
        == 0.0
    {
        // The hub accepts a batch, but its receipt is lost. A backlog of small batches follows.
        proxy.disconnect_after_bytes(TrafficDirection::Down, 1);
        for _ in 0..ROUNDS {
            send_round();
        }
        rounds += ROUNDS;

        poll_until(WAIT_TIMEOUT, "the cut", || ok_if(proxy.is_disconnected(), "not yet"));
        proxy.restore();
        wait_for_empty_backlog(&edge_agent, "hub");
        assert!(rounds < 10 * ROUNDS, "no batch has come twice");
    }

    for shard_indices in expected.values_mut() {
        *shard_indices = shard_indices.iter().flat_map(|&shard| vec![shard; rounds]).collect();
    }
    assert!(
        shards.wait_for_placement(rounds * NAMES * REPLICAS) == expected,
        "each shard gets each of its metrics once"
    );
    assert_eq!(hub_agent.status()["spool"]["accepted"]["lines"], (rounds + 1) * NAMES);

    let audit = run_packetboat(&["audit", "-t", file.to_str().unwrap()]);
    assert!(audit.status.success(), "{audit:?}");
}
