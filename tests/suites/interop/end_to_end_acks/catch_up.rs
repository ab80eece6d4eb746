//! A recovery does not overflow a real carbon that drops what its cache cannot hold, as go-carbon does (I36).

use tests::servers::carbon::CarbonCache;
use tests::servers::carbon::web::GraphiteWebServer;

use super::carbon::{start_mesh_with_carbon, wait_for_restart_state, wait_until_written};
use super::*;

/// Starts a carbon that needs ten seconds to write the series of an [`AckedMesh`], and applies no backpressure.
fn carbon_without_flow_control(max_cache_size: usize) -> CarbonCache {
    CarbonCache::start_with(&format!(
        "MAX_CACHE_SIZE = {max_cache_size}\nUSE_FLOW_CONTROL = False\nMAX_UPDATES_PER_SECOND = 100\n\
         CARBON_METRIC_INTERVAL = 10\n"
    ))
}

impl AckedMesh {
    /// Sends 1,200 points per second to each site, until `probe` succeeds.
    fn send_steadily_until(&mut self, description: &str, mut probe: impl FnMut(&Self) -> Result<(), String>) {
        poll_with_interval(Duration::from_millis(500), WAIT_TIMEOUT, description, || {
            self.send_to_each_site(600);
            probe(self)
        });
    }

    fn backlog(&self) -> i64 {
        self.sites.iter().map(|site| site.backlog("eu")).sum()
    }
}

#[test]
fn a_backlog_of_twice_the_cache_size_arrives_whole_and_the_status_explains_its_pace() {
    let broker = BrokerServer::shared(BrokerKind::RabbitMq);
    let carbon = carbon_without_flow_control(60_000);
    let mut mesh = start_mesh_with_carbon(&broker, &carbon, "");
    mesh.send_and_wait_for_acks(1000);
    wait_until_written(&[&carbon], &mesh.points, 0..mesh.sent_count);

    mesh.broker_proxy.go_offline();
    mesh.send_steadily_until("a backlog", |mesh| {
        ok_if(mesh.backlog() >= 120_000, mesh.backlog().to_string())
    });
    mesh.broker_proxy.restore();

    mesh.send_steadily_until("an explanation", |mesh| {
        let problems = mesh.sites[0].status()["problems"].to_string();
        let words = ["ETA", "protect Graphite", "graphite_web", "max_rate"];
        ok_if(words.iter().all(|word| problems.contains(word)), problems)
    });
    mesh.send_steadily_until("the end of the backlog", |mesh| {
        ok_if(mesh.backlog() < 5000, mesh.backlog().to_string())
    });

    wait_until_written(&[&carbon], &mesh.points, 0..mesh.sent_count);
}

#[test]
fn a_reported_overflow_is_replayed() {
    let broker = BrokerServer::shared(BrokerKind::RabbitMq);
    let carbon = carbon_without_flow_control(20_000);
    poll_until(WAIT_TIMEOUT, "carbon's own series", || {
        let files = carbon.whisper().read_all();
        ok_if(files.keys().any(|file| file.ends_with("overflow.wsp")), files.len())
    });
    let web = GraphiteWebServer::start(&carbon);
    let mut mesh = start_mesh_with_carbon(&broker, &carbon, &format!(", graphite_web: '{}'", web.url()));

    // Fresh metrics are never delayed.
    mesh.send_and_wait_for_acks(25_000);

    // A full cache may also drop carbon's own report, which then becomes the cause of a later replay.
    poll_until(WAIT_TIMEOUT, "a replay because of the overflow", || {
        let restarts = mesh.consumers[0].status()["database_restarts"].to_string();
        ok_if(restarts.contains("cache_overflow"), restarts)
    });
    wait_for_restart_state(&mesh.consumers[0], "replayed");
    wait_until_written(&[&carbon], &mesh.points, 0..mesh.sent_count);
    poll_until(WAIT_TIMEOUT, "the end of the warning", || {
        let problems = mesh.consumers[0].status()["problems"].to_string();
        ok_if(!problems.contains("database_dropping"), problems)
    });
}
