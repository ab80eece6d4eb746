//! A batch is undelivered until a reader acknowledges it, for every command and limit, and the agent knows who
//! acknowledges.

use std::process::Output;

use super::*;

/// Starts a mesh whose sites have spools of 16 MiB, and whose points are about 1 kB each.
fn start_mesh_with_small_spools(broker: &BrokerServer) -> AckedMesh {
    let mut mesh = AckedMesh::start(broker, &[END_TO_END_ACKS_SETTING]);
    mesh.points = TestPoints::incompressible("acked", 1_000_000);
    mesh.edit_topology("spool: { dir", "spool: { max_size: 16MiB, dir");
    mesh
}

impl AckedMesh {
    /// Sends points to `us` until its status satisfies `is_enough`.
    fn send_to_us_until(&mut self, is_enough: impl Fn(&Value) -> bool) {
        while !is_enough(&self.sites[0].status()["spool"]) {
            assert!(self.sent_count < 100_000, "{}", self.sites[0].status()["spool"]);
            send_plaintext(
                self.deployment.node("us").graphite_address(),
                &self.points,
                self.sent_count..self.sent_count + 100,
            )
            .unwrap();
            self.sent_count += 100;
        }
    }

    /// Runs a command on the spool of `us`.
    fn run_on_us(&self, command_line: &str) -> Output {
        let dir = self.file_path("us");
        let arguments: Vec<_> = command_line.split(' ').chain(["--dir", &dir]).collect();
        run_packetboat(&arguments)
    }

    fn missing_count(&self) -> usize {
        self.graphite
            .ledger()
            .compare(&self.points, 0..self.sent_count)
            .missing
            .len()
    }
}

fn is_nearly_full(spool: &Value) -> bool {
    const SPOOL_BYTES: u64 = 16 << 20;

    spool["used_bytes"]
        .as_u64()
        .is_some_and(|used_bytes| used_bytes > SPOOL_BYTES * 76 / 100)
}

#[test]
fn a_nearly_full_spool_keeps_everything_through_a_drain_and_a_purge() {
    let mut broker = BrokerServer::start(BrokerKind::RabbitMq);
    let mut mesh = start_mesh_with_small_spools(&broker);
    mesh.stop_consumers();
    mesh.send_to_us_until(is_nearly_full);

    poll_until(WAIT_TIMEOUT, "a forecast", || check_problem_reported(&mesh.sites[0], "full in"));
    assert!(!mesh.run_on_us("drain --timeout 1s").status.success());
    assert_eq!(lossy_text(&mesh.run_on_us("spool export").stdout).lines().count(), mesh.sent_count);

    broker.purge_queue(&mesh.private_queue());
    mesh.restart_consumers();
    assert!(mesh.run_on_us("drain --timeout 4m").status.success());
    assert_eq!(mesh.missing_count(), 0);
    mesh.assert_no_loss_reported();
    assert!(mesh.sites[0].log().contains("resending metrics"));
}

#[test]
fn evicted_metrics_end_as_delivered_or_as_a_loss() {
    let mut broker = BrokerServer::start(BrokerKind::RabbitMq);
    let mut mesh = start_mesh_with_small_spools(&broker);
    let overflow = |mesh: &mut AckedMesh| {
        mesh.stop_consumers();
        mesh.send_to_us_until(|spool| spool["links"][0]["evicted_lines"].as_i64() > Some(1000));
        poll_until(WAIT_TIMEOUT, "the warning", || {
            check_problem_reported(&mesh.sites[0], "it gave up on batches")
        });
    };

    overflow(&mut mesh);
    assert!(!mesh.run_on_us("spool export").status.success());
    mesh.restart_consumers();
    mesh.wait_for_all_acks();
    poll_until(WAIT_TIMEOUT, "the end of the warning", || {
        ok_if(mesh.sites[0].status()["unverified"] == json!([]), "")
    });
    assert_eq!(mesh.missing_count(), 0);
    mesh.assert_no_loss_reported();

    overflow(&mut mesh);
    broker.purge_queue(&mesh.private_queue());
    mesh.restart_consumers();
    let drain = mesh.run_on_us("drain --timeout 4m");
    assert!(lossy_text(&drain.stderr).contains("metrics were lost"), "{drain:?}");
    assert_eq!(mesh.sites[0].status()["losses"][0]["lines"], mesh.missing_count());
    assert!(mesh.sites[0].log().contains("evicted unacknowledged metrics"));
}

#[test]
fn a_replay_without_hold_fails_for_what_it_cannot_cover() {
    let broker = BrokerServer::shared(BrokerKind::RabbitMq);
    let mut mesh = AckedMesh::start(&broker, &[END_TO_END_ACKS_SETTING]);
    mesh.edit_topology("encoding: columnar", "encoding: columnar, hold: off");
    mesh.send_to_each_site(6000);
    mesh.wait_for_all_acks();
    poll_until(WAIT_TIMEOUT, "the end of any correction", || {
        let held = mesh.sites[0].link_status("eu")["held"]["lines"].clone();
        ok_if(held == 0, held)
    });

    mesh.stop_consumers();
    mesh.send_to_each_site(40);
    wait_for_empty_backlog(&mesh.sites[0], "eu");

    let replay = mesh.run_on_us("spool replay --from 10m");
    assert!(
        !replay.status.success() && lossy_text(&replay.stderr).contains("covers only part"),
        "{replay:?}"
    );

    // The discard includes the unacknowledged metrics and their replay.
    assert!(lossy_text(&mesh.run_on_us("spool discard --waiting").stdout).contains("done: 80 metrics"));
    assert!(mesh.run_on_us("spool verify").status.success());
}

#[test]
fn a_ring_consumer_that_is_replaced_with_its_backlog_is_reported() {
    let broker = BrokerServer::shared(BrokerKind::RabbitMq);
    let mut mesh = AckedMesh::start(&broker, &[END_TO_END_ACKS_SETTING]);
    mesh.stop_consumers();

    let dead_shard = TestPort::reserve();
    let graphite = mesh.graphite.address();
    let ring = format!(
        "{{ ring: ['{graphite}:a', '{}:b'] }}, spool: {{ dir: {} }}",
        dead_shard.address(),
        mesh.file_path("c1")
    );
    mesh.edit_topology("{ from: eu, ", "{ shared_storage: true, from: eu, ");
    mesh.edit_topology(
        &format!("c1: {{ shared_storage: true, from: eu, graphite: ['{graphite}']"),
        &format!("c1: {{ shared_storage: true, from: eu, graphite: {ring}"),
    );

    mesh.consumers[0].restart();
    mesh.send_to_each_site(500);
    mesh.wait_for_all_acks();

    mesh.consumers[0].kill();
    std::fs::remove_dir_all(mesh.file_path("c1")).unwrap();
    mesh.consumers[0].restart();
    for site in &mesh.sites {
        poll_until(WAIT_TIMEOUT, "the warning", || {
            check_problem_reported(site, "it was replaced or removed")
        });
    }
}

#[test]
fn a_cloned_agent_is_reported() {
    let broker = BrokerServer::shared(BrokerKind::RabbitMq);
    let mut mesh = AckedMesh::start(&broker, &[END_TO_END_ACKS_SETTING]);

    let clone = NodeFixture::new("us");
    let host = ScratchDir::new("clone");
    let topology = std::fs::read_to_string(mesh.file_path("topology.yaml")).unwrap();
    let original_entry = mesh
        .deployment
        .node("us")
        .topology_entry(mesh.deployment.scratch(), &[]);
    let topology = topology.replace(&original_entry, &clone.topology_entry(&host, &[]));
    let _clone = clone.start(&host.write("topology.yaml", &topology), &host);

    mesh.wait_under_load("the warning", |mesh| {
        check_problem_reported(&mesh.consumers[0], "several hosts are running an agent")
    });
    assert_eq!(mesh.consumers[0].status()["duplicate_agents"], json!(["us"]));
}
