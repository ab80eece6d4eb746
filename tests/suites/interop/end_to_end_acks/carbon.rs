//! Real carbon loses metrics that it has confirmed, and they still reach its whisper files (I32).

use std::ops::Range;
use std::process::Output;

use tests::deployment::running_agent::Edge;
use tests::servers::carbon::Carbon;
use tests::servers::carbon::web::GraphiteWeb;
use tests::short_or_full;

use super::*;

const SLOW_WRITES: &str = "MAX_UPDATES_PER_SECOND = 1";
/// Debian's default.
const NORMAL_WRITES: &str = "MAX_UPDATES_PER_SECOND = 500";

/// Starts a carbon that keeps nearly everything in its cache, until its first restart.
fn carbon_with_slow_writes() -> Carbon {
    let carbon = Carbon::start_with(&format!("{SLOW_WRITES}\nCARBON_METRIC_INTERVAL = 0\n"));
    carbon.set(NORMAL_WRITES);
    carbon
}

/// Starts a mesh whose consumers write to `carbon`, with further `settings`.
fn mesh_before(broker: &Broker, carbon: &Carbon, settings: &str) -> AckedMesh {
    let mut mesh = AckedMesh::stopped(broker);
    mesh.consumer_keys = CONSUMERS.map(|_| format!("graphite: ['{}']{settings}", carbon.address()));
    mesh.launch(&[ACKS])
}

/// The number of points that none of the `caches` has written.
fn missing(caches: &[&Carbon], points: &Points, numbers: Range<usize>) -> usize {
    let mut written_count = 0;
    for cache in caches {
        written_count += numbers.len() - cache.whisper().missing(points, numbers.clone()).len();
    }
    numbers.len() - written_count
}

#[track_caller]
fn wait_until_written(caches: &[&Carbon], points: &Points, numbers: Range<usize>) {
    until_every(Duration::from_secs(1), LIMIT, "every point in whisper", || {
        let missing = missing(caches, points, numbers.clone());
        when(missing == 0, format!("{missing} missing"))
    });
}

/// Waits until the latest restart that `writer` has seen is in `state`.
#[track_caller]
fn wait_for_restart(writer: &Packetboat, state: &str) {
    until(LIMIT, &format!("a restart that is {state}"), || {
        let status = writer.status();
        when(
            status["database_restarts"][0]["state"] == state,
            format!("{} {}", status["database_restarts"], status["replays"]),
        )
    });
}

impl AckedMesh {
    /// Sends `count` points to each site, and waits for their acknowledgements. Both consumers get a share.
    fn deliver(&mut self, count: usize) {
        const CHUNKS: usize = 20;

        until(LIMIT, "both subscriptions", || {
            let links: Vec<_> =
                self.consumers.iter().map(|consumer| consumer.metrics().sum("packetboat_link_up")).collect();
            let are_subscribed = links.iter().all(|links_up| links_up.is_some_and(|count| count >= 1.0));
            when(are_subscribed, format!("{links:?}"))
        });

        for _ in 0..CHUNKS {
            self.send(count / CHUNKS);
        }
        self.settles();
    }

    /// Runs a command for the consumer `c1`.
    fn on_c1(&self, command_line: &str) -> Output {
        let dir = self.file("c1");
        let arguments: Vec<_> = command_line.split(' ').chain(["--dir", &dir]).collect();
        command(&arguments)
    }

    /// Restarts a carbon that has lost points, and expects them back without any command.
    fn recovers(&self, carbon: &mut Carbon) {
        assert!(missing(&[carbon], &self.points, 0..self.sent) > 0, "carbon has lost nothing");

        carbon.restart();
        wait_until_written(&[carbon], &self.points, 0..self.sent);
        for consumer in &self.consumers {
            wait_for_restart(consumer, "replayed");
        }
    }
}

#[test]
fn a_crash_of_carbon_is_replayed_once_for_both_consumers() {
    let broker = Broker::shared(Kind::RabbitMq);
    let mut carbon = carbon_with_slow_writes();
    let mut mesh = mesh_before(&broker, &carbon, "");
    let per_site = short_or_full(10_000, 240_000);
    mesh.deliver(per_site);

    carbon.kill();
    mesh.recovers(&mut carbon);

    for site in &mesh.sites {
        assert_eq!(site.link_status("eu")["delivered"]["lines"], 2 * per_site);
    }
    let outages = text(&mesh.on_c1("outages").stdout);
    assert!(outages.contains("replayed"), "{outages}");
}

#[test]
fn consumers_that_die_with_carbon_get_a_replay_from_a_site_that_was_down() {
    let broker = Broker::shared(Kind::RabbitMq);
    let mut carbon = carbon_with_slow_writes();
    let mut mesh = mesh_before(&broker, &carbon, "");
    mesh.deliver(3000);

    mesh.sites[1].kill();
    for consumer in &mut mesh.consumers {
        consumer.kill();
    }
    carbon.kill();
    assert!(missing(&[&carbon], &mesh.points, 0..mesh.sent) > 0, "carbon has lost nothing");

    carbon.restart();
    mesh.restart_consumers();
    for consumer in &mesh.consumers {
        wait_for_restart(consumer, "replaying");
    }

    // The request outlasts the consumers' processes.
    mesh.stop_consumers();
    mesh.restart_consumers();
    mesh.sites[1].restart();
    wait_until_written(&[&carbon], &mesh.points, 0..mesh.sent);
    for consumer in &mesh.consumers {
        wait_for_restart(consumer, "replayed");
    }
}

#[test]
fn a_reload_and_a_clean_restart_of_the_consumers_replay_nothing() {
    let broker = Broker::shared(Kind::RabbitMq);
    let mut mesh = AckedMesh::start(&broker, &[ACKS]);
    mesh.deliver(1000);

    for consumer in &mut mesh.consumers {
        reload(consumer);
    }
    mesh.stop_consumers();
    mesh.restart_consumers();
    mesh.completes();

    assert_eq!(mesh.duplicates(), 0);
    for consumer in &mesh.consumers {
        assert_eq!(consumer.status()["database_restarts"][0], Value::Null);
    }
}

#[test]
fn a_ring_replays_to_the_shard_that_crashed() {
    let broker = Broker::shared(Kind::RabbitMq);
    let healthy = Carbon::start();
    let mut crashing = carbon_with_slow_writes();
    let mut mesh = AckedMesh::stopped(&broker);
    let ring = format!("graphite: {{ ring: ['{}:a', '{}:b'] }}", healthy.address(), crashing.address());
    mesh.consumer_keys = CONSUMERS.map(|name| format!("{ring}, spool: {{ dir: {} }}", mesh.file(name)));
    let mut mesh = mesh.launch(&[ACKS]);

    mesh.deliver(3000);
    until(LIMIT, "the delivery to the shards", || {
        let held: f64 = mesh
            .consumers
            .iter()
            .filter_map(|consumer| consumer.metrics().sum("packetboat_held_metrics"))
            .sum();
        when(held >= 6000.0, held)
    });

    crashing.kill();
    assert!(missing(&[&healthy, &crashing], &mesh.points, 0..mesh.sent) > 0, "carbon has lost nothing");
    crashing.restart();
    wait_until_written(&[&healthy, &crashing], &mesh.points, 0..mesh.sent);
}

#[test]
fn a_direct_link_replays_after_a_crash_and_after_a_clean_restart() {
    let mut carbon = carbon_with_slow_writes();
    let forward = format!("{{ name: graphite, to: 'graphite://{}', hold: on }}", carbon.address());
    let edge = Edge::start(Scratch::new("direct"), "", &forward);
    let points = Points::new("direct", 500, 1000);

    plaintext(edge.graphite(), &points, 0..500).unwrap();
    edge.drained();
    carbon.kill();
    assert!(missing(&[&carbon], &points, 0..500) > 0, "carbon has lost nothing");

    carbon.restart();
    wait_until_written(&[&carbon], &points, 0..500);
    wait_for_restart(&edge.agent, "replayed");

    plaintext(edge.graphite(), &points, 500..1000).unwrap();
    edge.drained();
    carbon.stop();
    carbon.restart();
    wait_until_written(&[&carbon], &points, points.all());
    wait_for_restart(&edge.agent, "replayed");
    assert_eq!(edge.agent.status()["database_restarts"][1]["state"], "replayed");
}

#[test]
fn dropped_creates_are_reported_and_one_command_repairs_them() {
    let broker = Broker::shared(Kind::RabbitMq);
    let mut carbon = Carbon::start();
    carbon.stop();
    carbon.set("MAX_CREATES_PER_MINUTE = 50");
    carbon.restart();
    until(LIMIT, "carbon's own series", || {
        let files = carbon.whisper().all();
        when(files.keys().any(|file| file.ends_with("droppedCreates.wsp")), files.len())
    });

    let web = GraphiteWeb::start(&carbon);
    let mut mesh =
        mesh_before(&broker, &carbon, &format!(", graphite_web: '{}', replay_window: off", web.url()));

    mesh.deliver(2000);
    for expected_text in ["droppedCreates is rising", "MAX_CREATES_PER_MINUTE", "packetboat replay"] {
        until(LIMIT, expected_text, || has_problem(&mesh.consumers[0], expected_text));
    }
    assert!(mesh.consumers[0].metrics().sum("packetboat_carbon_dropped_since_timestamp_seconds") > Some(0.0));

    carbon.stop();
    carbon.set("MAX_CREATES_PER_MINUTE = inf");
    carbon.restart();
    wait_for_restart(&mesh.consumers[0], "unverified");
    assert!(missing(&[&carbon], &mesh.points, 0..mesh.sent) > 3000);

    let replay = mesh.on_c1("replay --from 30m");
    assert!(replay.status.success() && text(&replay.stdout).ends_with("done: 4,000 metrics\n"), "{replay:?}");
    wait_until_written(&[&carbon], &mesh.points, 0..mesh.sent);
}

#[test]
fn a_mesh_replay_fails_for_a_site_that_cannot_cover_the_range() {
    let broker = Broker::shared(Kind::RabbitMq);
    let mut mesh = AckedMesh::start(&broker, &[ACKS]);
    mesh.edit_topology("zstd }\n  asia", "zstd, hold: off }\n  asia");
    mesh.deliver(1000);

    let single_site_replay = mesh.on_c1("replay --from 30m --site asia");
    assert!(
        single_site_replay.status.success()
            && text(&single_site_replay.stdout).ends_with("done: 1,000 metrics\n"),
        "{single_site_replay:?}"
    );
    assert_eq!(mesh.duplicates(), 1000);

    let mesh_replay = mesh.on_c1("replay --from 30m");
    assert!(
        !mesh_replay.status.success()
            && text(&mesh_replay.stderr).contains("us could not replay the whole range"),
        "{mesh_replay:?}"
    );

    let unknown_site_replay = mesh.on_c1("replay --from 30m --site mars");
    assert!(
        !unknown_site_replay.status.success() && text(&unknown_site_replay.stderr).contains("asia"),
        "{unknown_site_replay:?}"
    );
}

#[test]
fn a_replay_that_is_discarded_leaves_the_restart_unverified() {
    let mut carbon = carbon_with_slow_writes();
    let forward =
        format!("{{ name: graphite, to: 'graphite://{}', hold: on, max_rate: 2000/s }}", carbon.address());
    let edge = Edge::start(Scratch::new("discarded"), "", &forward);
    let points = Points::new("discarded", 100, 40_000);
    plaintext(edge.graphite(), &points, points.all()).unwrap();
    edge.drained();

    carbon.kill();
    carbon.restart();
    until(LIMIT, "the replay", || {
        let replays = edge.agent.status()["replays"].clone();
        when(replays[0]["sources"][0]["metrics"] == 40_000, replays)
    });

    let discard = command(&["spool", "discard", "--waiting", "--dir", &edge.spool().display().to_string()]);
    assert!(text(&discard.stdout).contains("done: "), "{discard:?}");
    wait_for_restart(&edge.agent, "unverified");
}
