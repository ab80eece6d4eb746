//! A batch is undelivered until a reader acknowledges it, for every command and limit, and the agent knows who
//! acknowledges.

use std::process::Output;

use super::*;

/// Starts a mesh whose sites have spools of 16 MiB, and whose points are about 1 kB each.
fn with_small_spools(broker: &Broker) -> AckedMesh {
    let mut mesh = AckedMesh::start(broker, &[ACKS]);
    mesh.points = Points::incompressible("acked", 1_000_000);
    mesh.edit_topology("spool: { dir", "spool: { max_size: 16MiB, dir");
    mesh
}

impl AckedMesh {
    /// Sends points to `us` until its status satisfies `is_enough`.
    fn send_to_us_until(&mut self, is_enough: impl Fn(&Value) -> bool) {
        while !is_enough(&self.sites[0].status()["spool"]) {
            assert!(self.sent < 100_000, "{}", self.sites[0].status()["spool"]);
            plaintext(self.deployment.node("us").graphite(), &self.points, self.sent..self.sent + 100)
                .unwrap();
            self.sent += 100;
        }
    }

    /// Runs a command on the spool of `us`.
    fn on_us(&self, command_line: &str) -> Output {
        let dir = self.file("us");
        let arguments: Vec<_> = command_line.split(' ').chain(["--dir", &dir]).collect();
        command(&arguments)
    }

    fn missing(&self) -> usize {
        self.graphite.ledger().compare(&self.points, 0..self.sent).missing.len()
    }
}

fn is_nearly_full(spool: &Value) -> bool {
    const SPOOL_BYTES: u64 = 16 << 20;

    spool["used_bytes"].as_u64().is_some_and(|used_bytes| used_bytes > SPOOL_BYTES * 76 / 100)
}

#[test]
fn a_nearly_full_spool_keeps_everything_through_a_drain_and_a_purge() {
    let mut broker = Broker::start(Kind::RabbitMq);
    let mut mesh = with_small_spools(&broker);
    mesh.stop_consumers();
    mesh.send_to_us_until(is_nearly_full);

    assert!(!mesh.on_us("drain --timeout 1s").status.success());
    drained(&mesh.sites[0], "eu");
    has_problem(&mesh.sites[0], "full in").unwrap();
    assert_eq!(text(&mesh.on_us("spool export").stdout).lines().count(), mesh.sent);

    broker.purge(&mesh.queue);
    mesh.restart_consumers();
    assert!(mesh.on_us("drain --timeout 4m").status.success());
    assert_eq!(mesh.missing(), 0);
    mesh.reports_no_loss();
    assert!(mesh.sites[0].log().contains("resending metrics"));
}

#[test]
fn evicted_metrics_end_as_delivered_or_as_a_loss() {
    let mut broker = Broker::start(Kind::RabbitMq);
    let mut mesh = with_small_spools(&broker);
    let overflow = |mesh: &mut AckedMesh| {
        mesh.stop_consumers();
        mesh.send_to_us_until(|spool| spool["links"][0]["evicted_lines"].as_i64() > Some(1000));
        until(LIMIT, "the warning", || has_problem(&mesh.sites[0], "it evicted batches"));
    };

    overflow(&mut mesh);
    assert!(!mesh.on_us("spool export").status.success());
    mesh.restart_consumers();
    mesh.settles();
    until(LIMIT, "the end of the warning", || when(mesh.sites[0].status()["unverified"] == json!([]), ""));
    assert_eq!(mesh.missing(), 0);
    mesh.reports_no_loss();

    overflow(&mut mesh);
    broker.purge(&mesh.queue);
    mesh.restart_consumers();
    let drain = mesh.on_us("drain --timeout 4m");
    assert!(text(&drain.stderr).contains("metrics were lost"), "{drain:?}");
    assert_eq!(mesh.sites[0].status()["losses"][0]["lines"], mesh.missing());
    assert!(mesh.sites[0].log().contains("evicted unacknowledged metrics"));
}

#[test]
fn a_replay_without_hold_fails_for_what_it_cannot_cover() {
    let broker = Broker::shared(Kind::RabbitMq);
    let mut mesh = AckedMesh::start(&broker, &[ACKS]);
    mesh.edit_topology("encoding: zstd", "encoding: zstd, hold: off");
    mesh.send(6000);
    mesh.settles();

    mesh.stop_consumers();
    mesh.send(40);
    drained(&mesh.sites[0], "eu");

    let replay = mesh.on_us("spool replay --from 10m");
    assert!(!replay.status.success() && text(&replay.stderr).contains("covers only part"), "{replay:?}");
    assert!(text(&mesh.on_us("spool discard --waiting").stdout).contains("done: 40 metrics"));
    assert!(mesh.on_us("spool verify").status.success());
}

#[test]
fn a_ring_consumer_that_is_replaced_with_its_backlog_is_reported() {
    let broker = Broker::shared(Kind::RabbitMq);
    let mut mesh = AckedMesh::start(&broker, &[ACKS]);
    mesh.stop_consumers();

    let dead_shard = Port::free();
    let graphite = mesh.graphite.address();
    let ring = format!(
        "{{ ring: ['{graphite}:a', '{}:b'] }}, spool: {{ dir: {} }}",
        dead_shard.address(),
        mesh.file("c1")
    );
    mesh.edit_topology(
        &format!("c1: {{ from: eu, graphite: ['{graphite}']"),
        &format!("c1: {{ from: eu, graphite: {ring}"),
    );

    mesh.consumers[0].restart();
    mesh.send(500);
    mesh.settles();

    mesh.consumers[0].kill();
    std::fs::remove_dir_all(mesh.file("c1")).unwrap();
    mesh.consumers[0].restart();
    for site in &mesh.sites {
        until(LIMIT, "the warning", || has_problem(site, "it was replaced or removed"));
    }
}

#[test]
fn a_cloned_agent_is_reported() {
    let broker = Broker::shared(Kind::RabbitMq);
    let mut mesh = AckedMesh::start(&broker, &[ACKS]);

    let clone = NodeFixture::new("us");
    let host = Scratch::new("clone");
    let topology = std::fs::read_to_string(mesh.file("topology.yaml")).unwrap();
    let original_entry = mesh.deployment.node("us").entry(mesh.deployment.scratch(), &[]);
    let topology = topology.replace(&original_entry, &clone.entry(&host, &[]));
    let _clone = clone.start(&host.write("topology.yaml", &topology), &host);

    mesh.under_load("the warning", |mesh| {
        has_problem(&mesh.consumers[0], "several hosts are running an agent")
    });
    assert_eq!(mesh.consumers[0].status()["duplicate_agents"], json!(["us"]));
}

#[test]
#[cfg_attr(without = "released", ignore)]
fn unacknowledged_batches_survive_a_rollback_and_an_upgrade_in_a_mixed_mesh() {
    let mut broker = Broker::start(Kind::RabbitMq);
    let mut mesh = AckedMesh::start(&broker, &[ACKS]);
    let old_binary = programs::released("0e37ac4c");
    let topology = PathBuf::from(mesh.file("topology.yaml"));
    mesh.stop_consumers();
    mesh.fill_queue();

    for (number, name) in ["us", "asia"].into_iter().enumerate() {
        mesh.sites[number].kill();
        assert!(command(&["spool", "downgrade", "--dir", &mesh.file(name)]).status.success());
        mesh.sites[number] = mesh.deployment.start_agent_binary(&old_binary, name, &topology);
    }
    for site in &mesh.sites {
        drained(site, "eu");
    }
    broker.purge(&mesh.queue);

    mesh.sites[0].kill();
    assert_eq!(text(&mesh.on_us("spool export --unacknowledged").stdout).lines().count(), 10_000);
    mesh.sites[0] = mesh.deployment.start_agent("us", &topology);
    assert_eq!(mesh.sites[0].link_status("eu")["unacknowledged"]["lines"], 10_000);
    assert!(mesh.on_us("spool verify").status.success());

    assert!(command(&["spool", "downgrade", "--dir", &mesh.file("c2")]).status.success());
    mesh.consumers =
        vec![mesh.start_consumer(0, &binary(), &topology), mesh.start_consumer(1, &old_binary, &topology)];
    mesh.completes();
    mesh.reports_no_loss();
}
