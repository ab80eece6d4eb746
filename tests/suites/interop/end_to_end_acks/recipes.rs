//! The recipes for databases, brokers and consumers in `docs/maintenance.md`, with no optional key set. Both databases end
//! with every point.

use tests::servers::carbon::CarbonCache;
use tests::servers::remote_write::{DatabaseProduct, DatabaseServer, SamplesBySeries, wait_for_samples};

use super::defaults::LIMITED_CACHE;
use super::*;

impl AckedMesh {
    fn write_topology_with_databases(&mut self, carbon: &CarbonCache, victoria: &DatabaseServer) {
        let carbon = carbon.address();
        let victoria = victoria.address();
        let to =
            format!("to: ['graphite://{carbon}', 'prometheus+http://{victoria}/prometheus/api/v1/write']");
        self.consumer_settings = CONSUMERS.map(|_| to.clone());
        self.write_topology("topology.yaml", &[]);
    }

    fn wait_for_both_databases(&self, carbon: &CarbonCache, victoria: &DatabaseServer) {
        let mut expected = SamplesBySeries::new();
        for point in (0..self.sent_count).map(|number| self.points.point(number)) {
            let samples = expected.entry(point.name).or_default();
            samples.insert(point.timestamp * 1000, point.value.parse().unwrap());
        }
        wait_for_samples(victoria, &expected);
        self.wait_for_whisper(carbon);
    }

    /// The lines that the consumers have stored for `carbon` since they have a spool.
    fn lines_queued_for(&self, carbon: &CarbonCache) -> u64 {
        let link = carbon.address().to_string().replace(['.', ':'], "_");
        let queued = |consumer: &PacketboatProcess| {
            let link = consumer.link_status(&link);
            link["delivered"]["lines"].as_u64().unwrap() + link["backlog"]["lines"].as_u64().unwrap()
        };
        self.consumers.iter().map(queued).sum()
    }

    fn wait_for_automatic_replays(&self) {
        for site in &self.sites {
            poll_until(WAIT_TIMEOUT, "the end of the correction", || {
                let link = site.link_status("eu");
                ok_if(link["is_correcting"].is_null(), link)
            });
        }
        for consumer in &self.consumers {
            poll_until(WAIT_TIMEOUT, "the end of all replays", || {
                let restarts = consumer.status()["database_restarts"].clone();
                let is_replayed = |restart: &Value| restart["state"] == "replayed";
                ok_if(restarts.as_array().unwrap().iter().all(is_replayed), restarts)
            });
        }
    }
}

#[test]
#[cfg_attr(without = "testing", ignore)]
fn a_database_is_added_graphite_moves_and_every_server_restarts() {
    let mut broker = BrokerServer::start(BrokerKind::RabbitMq);
    let carbon = CarbonCache::start_with(LIMITED_CACHE);
    let mut victoria = DatabaseServer::start(DatabaseProduct::NewVictoriaMetrics);
    let mut mesh = AckedMesh::with_defaults(&broker, &carbon);
    mesh.points = TestPoints::new("acked", 100, 20_000);
    let mut mesh = mesh.launch(&[]);
    mesh.wait_for_mode("end-to-end");
    mesh.send_and_wait_for_acks(500);

    // Add a database.
    mesh.write_topology_with_databases(&carbon, &victoria);
    for consumer in &mut mesh.consumers {
        assert!(consumer.terminate(WAIT_TIMEOUT).success());
        consumer.restart();
        consumer.wait_until_healthy();
    }
    for site in &mut mesh.sites {
        site.reload(WAIT_TIMEOUT);
    }
    mesh.send_and_wait_for_acks(500);
    mesh.wait_for_automatic_replays();

    let refusal = mesh.run_on_c1("replay --from 5h");
    assert!(!refusal.status.success() && lossy_text(&refusal.stderr).contains("--allow-loss"), "{refusal:?}");

    let lines_for_graphite = mesh.lines_queued_for(&carbon);
    let backfill = mesh.run_on_c1(&format!("replay --from 5h --database {}", victoria.address()));
    assert!(backfill.status.success(), "{backfill:?}");
    mesh.wait_for_both_databases(&carbon, &victoria);
    assert_eq!(mesh.lines_queued_for(&carbon), lines_for_graphite);

    // Move Graphite, with a copy that lacks the latest deliveries.
    let mut new_carbon = CarbonCache::start_with(LIMITED_CACHE);
    carbon.whisper().copy_to(&new_carbon.storage_dir().join("whisper"));
    mesh.send_and_wait_for_acks(500);
    mesh.wait_for_whisper(&carbon);

    mesh.write_topology_with_databases(&new_carbon, &victoria);
    for node in mesh.consumers.iter_mut().chain(&mut mesh.sites) {
        node.reload(WAIT_TIMEOUT);
    }
    drop(carbon);
    mesh.wait_for_whisper(&new_carbon);

    // Replace the host of a consumer.
    mesh.send_and_wait_for_acks(500);
    let drain = mesh.run_on_c1("drain");
    assert!(drain.status.success(), "{drain:?}");
    assert!(mesh.consumers[0].terminate(WAIT_TIMEOUT).success());

    mesh.deployment.add_node("c3");
    let [old_address, new_address] =
        ["c1", "c3"].map(|name| mesh.deployment.node(name).http_address().to_string());
    mesh.edit_topology(&old_address, &new_address);
    mesh.edit_topology("  c1: ", "  c3: ");
    mesh.consumers[0] = mesh
        .deployment
        .start_consumer("c3", Path::new(&mesh.file_path("topology.yaml")));
    mesh.consumers[1].reload(WAIT_TIMEOUT);

    // Crash both databases, which lose the latest deliveries of the retired consumer too, and restart RabbitMQ.
    new_carbon.kill();
    std::fs::remove_dir_all(new_carbon.storage_dir().join("whisper")).unwrap();
    victoria.crash();
    mesh.send_to_each_site(500);
    broker.stop();
    new_carbon.restart();
    mesh.send_to_each_site(500);
    broker.restart();

    mesh.wait_for_both_databases(&new_carbon, &victoria);
    mesh.wait_for_automatic_replays();
    mesh.assert_nobody_is_paged();
    mesh.assert_no_loss_reported();
}
