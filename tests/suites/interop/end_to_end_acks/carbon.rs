//! Real carbon loses metrics that it has confirmed, and they still reach its whisper files (I32).

use std::ops::Range;
use std::process::Output;

use tests::deployment::running_agent::RunningAgent;
use tests::servers::carbon::CarbonCache;
use tests::servers::carbon::web::GraphiteWebServer;
use tests::short_or_full;

use super::*;

const SLOW_WRITES: &str = "MAX_UPDATES_PER_SECOND = 1";
/// Debian's default.
const NORMAL_WRITES: &str = "MAX_UPDATES_PER_SECOND = 500";

/// Starts a carbon that keeps nearly everything in its cache, until its first restart.
fn carbon_with_slow_writes() -> CarbonCache {
    let carbon = CarbonCache::start_with(&format!("{SLOW_WRITES}\nCARBON_METRIC_INTERVAL = 0\n"));
    carbon.change_setting(NORMAL_WRITES);
    carbon
}

/// Starts a mesh whose consumers write to `carbon`, with further `settings`.
pub(super) fn start_mesh_with_carbon(
    broker: &BrokerServer,
    carbon: &CarbonCache,
    settings: &str,
) -> AckedMesh {
    let mut mesh = AckedMesh::new_stopped(broker);
    mesh.consumer_settings = CONSUMERS.map(|_| format!("graphite: ['{}']{settings}", carbon.address()));
    mesh.launch(&[END_TO_END_ACKS_SETTING])
}

/// The number of points that none of the `caches` has written.
pub(super) fn count_unwritten_points(
    caches: &[&CarbonCache],
    points: &TestPoints,
    numbers: Range<usize>,
) -> usize {
    let mut written_count = 0;
    for cache in caches {
        written_count += numbers.len() - cache.whisper().missing_points(points, numbers.clone()).len();
    }
    numbers.len() - written_count
}

#[track_caller]
pub(super) fn wait_until_written(caches: &[&CarbonCache], points: &TestPoints, numbers: Range<usize>) {
    poll_with_interval(Duration::from_secs(1), WAIT_TIMEOUT, "every point in whisper", || {
        let missing = count_unwritten_points(caches, points, numbers.clone());
        ok_if(missing == 0, format!("{missing} missing"))
    });
}

/// Waits until the latest restart that `writer` has seen is in `state`.
#[track_caller]
pub(super) fn wait_for_restart_state(writer: &PacketboatProcess, state: &str) {
    poll_until(WAIT_TIMEOUT, &format!("a restart that is {state}"), || {
        let status = writer.status();
        ok_if(
            status["database_restarts"][0]["state"] == state,
            format!("{} {}", status["database_restarts"], status["replays"]),
        )
    });
}

impl AckedMesh {
    /// Sends `count` points to each site, and waits for their acknowledgements. Both consumers get a share.
    pub(super) fn send_and_wait_for_acks(&mut self, count: usize) {
        const CHUNKS: usize = 20;

        poll_until(WAIT_TIMEOUT, "both subscriptions", || {
            let links: Vec<_> = self
                .consumers
                .iter()
                .map(|consumer| consumer.metrics().sum("packetboat_link_up"))
                .collect();
            let are_subscribed = links
                .iter()
                .all(|links_up| links_up.is_some_and(|count| count >= 1.0));
            ok_if(are_subscribed, format!("{links:?}"))
        });

        for _ in 0..CHUNKS {
            self.send_to_each_site(count / CHUNKS);
        }
        self.wait_for_all_acks();
    }

    /// Runs a command for the consumer `c1`.
    pub(super) fn run_on_c1(&self, command_line: &str) -> Output {
        let dir = self.file_path("c1");
        let arguments: Vec<_> = command_line.split(' ').chain(["--dir", &dir]).collect();
        run_packetboat(&arguments)
    }

    /// Restarts a carbon that has lost points, and expects them back without any command.
    pub(super) fn restart_carbon_and_wait_for_replay(&self, carbon: &mut CarbonCache) {
        assert!(
            count_unwritten_points(&[carbon], &self.points, 0..self.sent_count) > 0,
            "carbon has lost nothing"
        );

        carbon.restart();
        wait_until_written(&[carbon], &self.points, 0..self.sent_count);
        for consumer in &self.consumers {
            wait_for_restart_state(consumer, "replayed");
        }
    }
}

#[test]
fn a_crash_of_carbon_is_replayed_once_for_both_consumers() {
    let broker = BrokerServer::shared(BrokerKind::RabbitMq);
    let mut carbon = carbon_with_slow_writes();
    let mut mesh = start_mesh_with_carbon(&broker, &carbon, "");
    let per_site = short_or_full(10_000, 240_000);
    mesh.send_and_wait_for_acks(per_site);

    carbon.kill();
    mesh.restart_carbon_and_wait_for_replay(&mut carbon);

    for site in &mesh.sites {
        // The correction adds the last line of each of the 500 series, for one hour or two.
        let delivered = site.link_status("eu")["delivered"]["lines"].as_u64().unwrap();
        assert!((500..=1000).contains(&(delivered - 2 * per_site as u64)), "{delivered}");
    }
    let outages = lossy_text(&mesh.run_on_c1("outages").stdout);
    assert!(outages.contains("replayed"), "{outages}");
}

#[test]
fn consumers_that_die_with_carbon_get_a_replay_from_a_site_that_was_down() {
    let broker = BrokerServer::shared(BrokerKind::RabbitMq);
    let mut carbon = carbon_with_slow_writes();
    let mut mesh = start_mesh_with_carbon(&broker, &carbon, "");
    mesh.send_and_wait_for_acks(3000);

    mesh.sites[1].kill();
    for consumer in &mut mesh.consumers {
        consumer.kill();
    }
    carbon.kill();
    assert!(
        count_unwritten_points(&[&carbon], &mesh.points, 0..mesh.sent_count) > 0,
        "carbon has lost nothing"
    );

    carbon.restart();
    mesh.restart_consumers();
    for consumer in &mesh.consumers {
        wait_for_restart_state(consumer, "replaying");
    }

    // The request outlasts the consumers' processes.
    mesh.stop_consumers();
    mesh.restart_consumers();
    mesh.sites[1].restart();
    wait_until_written(&[&carbon], &mesh.points, 0..mesh.sent_count);
    for consumer in &mesh.consumers {
        wait_for_restart_state(consumer, "replayed");
    }
}

/// Graphite is healthy whenever a consumer is running.
fn crash_carbon_during_maintenance(mesh: &mut AckedMesh, carbon: &mut CarbonCache) {
    mesh.send_and_wait_for_acks(2000);
    mesh.stop_consumers();
    carbon.kill();
    assert!(
        count_unwritten_points(&[carbon], &mesh.points, 0..mesh.sent_count) > 0,
        "carbon has lost nothing"
    );

    carbon.restart();
    mesh.restart_consumers();
    wait_until_written(&[carbon], &mesh.points, 0..mesh.sent_count);
    for consumer in &mesh.consumers {
        wait_for_restart_state(consumer, "replayed");
    }
}

#[test]
fn a_crash_while_the_consumers_are_stopped_is_replayed() {
    let broker = BrokerServer::shared(BrokerKind::RabbitMq);
    let mut carbon = carbon_with_slow_writes();
    let mut mesh = start_mesh_with_carbon(&broker, &carbon, "");
    crash_carbon_during_maintenance(&mut mesh, &mut carbon);
}

/// Each consumer asks a site of either release.
#[test]
#[cfg_attr(without = "released", ignore)]
fn a_crash_is_replayed_in_a_mesh_with_nodes_of_the_previous_release() {
    let broker = BrokerServer::shared(BrokerKind::RabbitMq);
    let mut carbon = carbon_with_slow_writes();
    let mut mesh = AckedMesh::new_stopped(&broker);
    mesh.consumer_settings = CONSUMERS.map(|_| graphite_output(carbon.address()));
    let topology = mesh.write_topology("topology.yaml", &[END_TO_END_ACKS_SETTING]);

    for (number, binary) in [programs::previous_release(), binary_path()].iter().enumerate() {
        mesh.consumers.push(mesh.start_consumer(number, binary, &topology));
        mesh.sites
            .push(mesh.deployment.start_agent_binary(binary, SITES[number], &topology));
    }
    crash_carbon_during_maintenance(&mut mesh, &mut carbon);
}

#[test]
fn a_reload_of_the_consumers_replays_nothing() {
    let broker = BrokerServer::shared(BrokerKind::RabbitMq);
    let mut mesh = AckedMesh::start(&broker, &[END_TO_END_ACKS_SETTING]);
    mesh.send_and_wait_for_acks(1000);

    for consumer in &mut mesh.consumers {
        consumer.reload(WAIT_TIMEOUT);
    }
    mesh.wait_for_watermarks();

    assert_eq!(mesh.duplicate_count(), 0);
    for consumer in &mesh.consumers {
        assert_eq!(consumer.status()["database_restarts"][0], Value::Null);
    }
}

#[test]
fn a_ring_replays_to_the_shard_that_crashed() {
    let broker = BrokerServer::shared(BrokerKind::RabbitMq);
    let healthy = CarbonCache::start();
    let mut crashing = carbon_with_slow_writes();
    let mut mesh = AckedMesh::new_stopped(&broker);
    let ring = format!("graphite: {{ ring: ['{}:a', '{}:b'] }}", healthy.address(), crashing.address());
    mesh.consumer_settings =
        CONSUMERS.map(|name| format!("{ring}, spool: {{ dir: {} }}", mesh.file_path(name)));
    let mut mesh = mesh.launch(&[END_TO_END_ACKS_SETTING]);

    mesh.send_and_wait_for_acks(3000);
    poll_until(WAIT_TIMEOUT, "the delivery to the shards", || {
        let held: f64 = mesh
            .consumers
            .iter()
            .filter_map(|consumer| consumer.metrics().sum("packetboat_held_metrics"))
            .sum();
        ok_if(held >= 6000.0, held)
    });

    crashing.kill();
    assert!(
        count_unwritten_points(&[&healthy, &crashing], &mesh.points, 0..mesh.sent_count) > 0,
        "carbon has lost nothing"
    );
    crashing.restart();
    wait_until_written(&[&healthy, &crashing], &mesh.points, 0..mesh.sent_count);
}

#[test]
fn a_direct_link_replays_after_a_crash_and_after_a_clean_restart() {
    let mut carbon = carbon_with_slow_writes();
    let forward = format!("{{ name: graphite, to: 'graphite://{}', hold: on }}", carbon.address());
    let edge = RunningAgent::start(ScratchDir::new("direct"), "", &forward);
    let points = TestPoints::new("direct", 500, 1000);

    send_plaintext(edge.graphite_address(), &points, 0..500).unwrap();
    edge.wait_for_empty_backlog();
    carbon.kill();
    assert!(count_unwritten_points(&[&carbon], &points, 0..500) > 0, "carbon has lost nothing");

    carbon.restart();
    wait_until_written(&[&carbon], &points, 0..500);
    wait_for_restart_state(&edge.agent, "replayed");

    send_plaintext(edge.graphite_address(), &points, 500..1000).unwrap();
    edge.wait_for_empty_backlog();
    carbon.stop();
    carbon.restart();
    wait_until_written(&[&carbon], &points, points.all());
    wait_for_restart_state(&edge.agent, "replayed");
    assert_eq!(edge.agent.status()["database_restarts"][1]["state"], "replayed");
}

#[test]
fn dropped_creates_are_reported_and_one_command_repairs_them() {
    let broker = BrokerServer::shared(BrokerKind::RabbitMq);
    let mut carbon = CarbonCache::start();
    carbon.stop();
    carbon.change_setting("MAX_CREATES_PER_MINUTE = 50");
    carbon.restart();
    poll_until(WAIT_TIMEOUT, "carbon's own series", || {
        let files = carbon.whisper().read_all();
        ok_if(files.keys().any(|file| file.ends_with("droppedCreates.wsp")), files.len())
    });

    let web = GraphiteWebServer::start(&carbon);
    let mut mesh = start_mesh_with_carbon(
        &broker,
        &carbon,
        &format!(", graphite_web: '{}', replay_window: off", web.url()),
    );

    let check_graphite_web = |setting: &str| {
        let file = mesh.file_path("check.yaml");
        let link = format!("name: g, to: 'graphite://{}', graphite_web: {setting}", carbon.address());
        let agent = format!("spool: {{ dir: '{}' }}, forward: {{ {link} }}", mesh.file_path("check"));
        std::fs::write(&file, format!("mesh: m\nagents: {{ a: {{ {agent} }} }}")).unwrap();

        let output = run_packetboat(&["topology", "check", &file, "--node", "a"]);
        let report = lossy_text(&output.stdout);
        let line = report.lines().find(|line| line.contains("(graphite_web)"));
        line.unwrap_or_else(|| panic!("{output:?}")).to_owned()
    };
    poll_until(WAIT_TIMEOUT, "a passing check", || {
        let line = check_graphite_web(&format!("'{}'", web.url()));
        ok_if(line.starts_with("ok "), line)
    });
    let url = web.url();
    for wrong in
        [&format!("'{url}/wrong'"), &format!("{{ url: '{url}', prefix: wrong }}"), "'http://127.0.0.1:1'"]
    {
        let line = check_graphite_web(wrong);
        assert!(line.starts_with("FAULT "), "{line}");
    }

    mesh.send_and_wait_for_acks(2000);
    for expected_text in ["droppedCreates is rising", "MAX_CREATES_PER_MINUTE", "packetboat replay"] {
        poll_until(WAIT_TIMEOUT, expected_text, || check_problem_reported(&mesh.consumers[0], expected_text));
    }
    assert!(
        mesh.consumers[0]
            .metrics()
            .sum("packetboat_carbon_dropped_since_timestamp_seconds")
            > Some(0.0)
    );

    carbon.stop();
    carbon.change_setting("MAX_CREATES_PER_MINUTE = inf");
    carbon.restart();
    wait_for_restart_state(&mesh.consumers[0], "unverified");
    assert!(count_unwritten_points(&[&carbon], &mesh.points, 0..mesh.sent_count) > 3000);

    let replay = mesh.run_on_c1("replay --from 30m");
    assert!(
        replay.status.success() && lossy_text(&replay.stdout).ends_with("done: 4,000 metrics\n"),
        "{replay:?}"
    );
    wait_until_written(&[&carbon], &mesh.points, 0..mesh.sent_count);
}

#[test]
fn a_mesh_replay_fails_for_a_site_that_cannot_cover_the_range() {
    let broker = BrokerServer::shared(BrokerKind::RabbitMq);
    let mut mesh = AckedMesh::start(&broker, &[END_TO_END_ACKS_SETTING]);
    mesh.edit_topology("columnar }\n  asia", "columnar, hold: off }\n  asia");
    // With one point per series, no correction adds duplicates.
    mesh.send_and_wait_for_acks(500);

    let single_site_replay = mesh.run_on_c1("replay --from 30m --site asia");
    assert!(
        single_site_replay.status.success()
            && lossy_text(&single_site_replay.stdout).ends_with("done: 500 metrics\n"),
        "{single_site_replay:?}"
    );
    assert_eq!(mesh.duplicate_count(), 500);

    let mesh_replay = mesh.run_on_c1("replay --from 30m");
    assert!(
        !mesh_replay.status.success()
            && lossy_text(&mesh_replay.stderr).contains("us could not replay the whole range"),
        "{mesh_replay:?}"
    );

    let unknown_site_replay = mesh.run_on_c1("replay --from 30m --site mars");
    assert!(
        !unknown_site_replay.status.success() && lossy_text(&unknown_site_replay.stderr).contains("asia"),
        "{unknown_site_replay:?}"
    );
}

#[test]
fn a_replay_that_is_discarded_leaves_the_restart_unverified() {
    let mut carbon = carbon_with_slow_writes();
    let forward =
        format!("{{ name: graphite, to: 'graphite://{}', hold: on, max_rate: 2000/s }}", carbon.address());
    let edge = RunningAgent::start(ScratchDir::new("discarded"), "", &forward);
    let points = TestPoints::new("discarded", 100, 40_000);
    send_plaintext(edge.graphite_address(), &points, points.all()).unwrap();
    edge.wait_for_empty_backlog();

    carbon.kill();
    carbon.restart();
    poll_until(WAIT_TIMEOUT, "the replay", || {
        let replays = edge.agent.status()["replays"].clone();
        ok_if(replays[0]["sources"][0]["metrics"] == 40_000, replays)
    });

    let discard =
        run_packetboat(&["spool", "discard", "--waiting", "--dir", &edge.spool_dir().display().to_string()]);
    assert!(lossy_text(&discard.stdout).contains("done: "), "{discard:?}");
    wait_for_restart_state(&edge.agent, "unverified");
}
