//! Graphite clusters. An agent with a ring routes each name to the same shards as the real relays, and a shard receives
//! all its metrics after an outage.

use std::time::Duration;

use tests::deployment::Deployment;
use tests::deployment::node::wait_for_empty_backlog;
use tests::points::now_seconds;
use tests::servers::broker::{BrokerKind, BrokerServer, unique_queue};
use tests::servers::carbon::CarbonCache;
use tests::servers::carbon::relay::{CarbonRelayProcess, MockShards, send_and_wait_for_close};
use tests::short_or_full;
use tests::wait::{ok_if, poll_until};

const WAIT_TIMEOUT: Duration = Duration::from_secs(120);
/// Twelve shards cause about ten position collisions on the ring. The hosts are unsorted, both lexically and
/// numerically.
const SHARED_HOSTS: &[u8] = &[9, 9, 9, 2, 2, 2, 11, 11, 11, 5, 5, 5];
const DISTINCT_HOSTS: &[u8] = &[9, 3, 12, 2, 7, 10, 11, 1, 8, 5, 6, 4];
/// The comma-separated instance names of the shards.
const PER_HOST_INSTANCES: &str = "c,,a,a,b,c,b,a,,a,b,c";
const UNIQUE_INSTANCES: &str = "k,b,,cache-1,a,10.0.0.2:2003,m,e,f,g,h,i";
const NUMERIC_INSTANCES: &str = "10,9,2,1,11,0,3,12,4,20,5,6";
const UNNAMED_INSTANCES: &str = ",,,,,,,,,,,";

/// A ring and its shards.
struct HashRingFixture {
    shards: MockShards,
    instances: &'static str,
    hash: &'static str,
    replicas: usize,
}

impl HashRingFixture {
    fn new(hosts: &[u8], instances: &'static str, hash: &'static str, replicas: usize) -> Self {
        Self { shards: MockShards::start(hosts), instances, hash, replicas }
    }

    /// Lists the shards, with `instance_prefix` before each instance name.
    fn format_shards(&self, instance_prefix: char, separator: &str) -> String {
        let mut shards = Vec::new();
        for (address, instance) in self.shards.addresses().iter().zip(self.instances.split(',')) {
            if instance.is_empty() {
                shards.push(address.to_string());
            } else {
                shards.push(format!("{address}{instance_prefix}{instance}"));
            }
        }
        shards.join(separator)
    }

    fn assert_routes_like_carbon_relay(&self, is_diverse: bool) {
        let settings = format!(
            "RELAY_METHOD = consistent-hashing\nDESTINATIONS = {}\nROUTER_HASH_TYPE = {}\nREPLICATION_FACTOR = {}\n{}",
            self.format_shards(':', ", "),
            self.hash,
            self.replicas,
            if is_diverse { "" } else { "DIVERSE_REPLICAS = False" }
        );
        let ring_settings = if is_diverse { "" } else { "diverse_replicas: false" };
        self.assert_routes_like(
            &CarbonRelayProcess::start_carbon_relay(&settings, ""),
            ring_settings,
            "größe.温度",
        );
    }

    fn assert_routes_like_carbon_c_relay(&self) {
        let Self { hash, replicas, .. } = self;
        let list = self.format_shards('=', " ");
        let text = format!("cluster all {hash} replication {replicas} {list};\nmatch * send to all;\n");

        // On other architectures, C's `char` is unsigned.
        let word = if cfg!(target_arch = "x86_64") {
            "größe.温度"
        } else {
            "size"
        };
        self.assert_routes_like(
            &CarbonRelayProcess::start_carbon_c_relay(&text, "öß温度"),
            "relay: carbon-c-relay",
            word,
        );
    }

    /// Sends the same names through the relay and through an agent. Some names are tagged, and some contain `word`.
    fn assert_routes_like(&self, relay: &CarbonRelayProcess, ring_settings: &str, word: &str) {
        let name_count = short_or_full(5_000, 100_000);
        let now = now_seconds();
        let line = |number: usize| match number % 10 {
            0 => format!("disk.used;rack=r{};host=web{number} 1 {now}\n", number % 7),
            1 => format!("{word}.{number} 1 {now}\n"),
            2 => format!("room.{number};city=Zürich 1 {now}\n"),
            _ => format!("servers.web-{}.cpu{}.load 1 {now}\n", number / 10, number % 10),
        };
        let lines: String = (0..name_count).map(line).collect();

        send_and_wait_for_close(relay.address(), &lines);
        let expected = self.shards.wait_for_placement(name_count * self.replicas);

        let deployment = Deployment::new("ring", &["edge"]);
        let Self { hash, replicas, .. } = self;
        let list = self.format_shards(':', ", ");
        let link = format!(
            "forward: {{ graphite: {{ ring: [{list}], hash: {hash}, replicas: {replicas}, {ring_settings} }} }}"
        );
        let topology = deployment.topology().mesh("m").agent("edge", &[&link]).write();
        let _agent = deployment.start_agent("edge", &topology);

        send_and_wait_for_close(deployment.node("edge").graphite_address(), &lines);
        let actual = self.shards.wait_for_placement(name_count * self.replicas);

        assert_eq!((expected.len(), actual.len()), (name_count, name_count));
        let differences: Vec<_> = expected
            .iter()
            .zip(&actual)
            .filter(|(expected, actual)| expected != actual)
            .collect();
        assert!(
            differences.is_empty(),
            "{link}: {} names differ, such as {:?}",
            differences.len(),
            differences[0]
        );
        println!(
            "{name_count} names have the same stores: {hash}, {replicas} replicas, instances {}, {ring_settings}",
            self.instances
        );
    }
}

#[test]
fn carbon_ch_is_that_of_carbon_relay() {
    HashRingFixture::new(DISTINCT_HOSTS, UNNAMED_INSTANCES, "carbon_ch", 1)
        .assert_routes_like_carbon_relay(true);
    HashRingFixture::new(SHARED_HOSTS, PER_HOST_INSTANCES, "carbon_ch", 2)
        .assert_routes_like_carbon_relay(true);
    HashRingFixture::new(SHARED_HOSTS, PER_HOST_INSTANCES, "carbon_ch", 3)
        .assert_routes_like_carbon_relay(false);
}

#[test]
fn fnv1a_ch_is_that_of_carbon_relay() {
    HashRingFixture::new(SHARED_HOSTS, UNIQUE_INSTANCES, "fnv1a_ch", 2).assert_routes_like_carbon_relay(true);
    HashRingFixture::new(SHARED_HOSTS, UNIQUE_INSTANCES, "fnv1a_ch", 2)
        .assert_routes_like_carbon_relay(false);
}

#[test]
fn carbon_ch_is_that_of_carbon_c_relay() {
    HashRingFixture::new(DISTINCT_HOSTS, UNNAMED_INSTANCES, "carbon_ch", 1)
        .assert_routes_like_carbon_c_relay();
    HashRingFixture::new(SHARED_HOSTS, PER_HOST_INSTANCES, "carbon_ch", 3)
        .assert_routes_like_carbon_c_relay();
}

#[test]
fn fnv1a_ch_is_that_of_carbon_c_relay() {
    HashRingFixture::new(SHARED_HOSTS, UNNAMED_INSTANCES, "fnv1a_ch", 1).assert_routes_like_carbon_c_relay();
    HashRingFixture::new(SHARED_HOSTS, UNIQUE_INSTANCES, "fnv1a_ch", 2).assert_routes_like_carbon_c_relay();
}

#[test]
fn jump_fnv1a_ch_is_that_of_carbon_c_relay() {
    HashRingFixture::new(DISTINCT_HOSTS, UNNAMED_INSTANCES, "jump_fnv1a_ch", 1)
        .assert_routes_like_carbon_c_relay();
    HashRingFixture::new(SHARED_HOSTS, NUMERIC_INSTANCES, "jump_fnv1a_ch", 2)
        .assert_routes_like_carbon_c_relay();
    HashRingFixture::new(SHARED_HOSTS, UNIQUE_INSTANCES, "jump_fnv1a_ch", 3)
        .assert_routes_like_carbon_c_relay();
}

const SERIES_COUNT: usize = 60;
/// The index of the cache that goes down.
const FAILING_CACHE_INDEX: usize = 1;

fn ring_members(caches: &[CarbonCache]) -> Vec<String> {
    caches
        .iter()
        .zip('a'..)
        .map(|(cache, instance)| format!("{}:{instance}", cache.address()))
        .collect()
}

/// The number of points in the files of a cache.
fn count_stored_points(cache: &CarbonCache) -> usize {
    cache.whisper().read_all().values().map(|file| file.len()).sum()
}

/// Waits until the `model` has two replicas of each point, and these caches of the other `clusters` have the same files.
fn wait_for_equal_whisper_files(
    model: &[CarbonCache],
    seconds: usize,
    clusters: &[[CarbonCache; 3]],
    caches: &[usize],
) {
    poll_until(WAIT_TIMEOUT, "all points behind carbon-relay", || {
        let count: usize = model.iter().map(count_stored_points).sum();
        ok_if(count == 2 * SERIES_COUNT * seconds, count)
    });

    for (number, cluster) in clusters.iter().enumerate() {
        for &cache in caches {
            let expected = model[cache].whisper().read_all();
            assert!(expected.len() > SERIES_COUNT / 3, "each cache has its share");
            poll_until(WAIT_TIMEOUT, &format!("equal files in cache {cache} of cluster {number}"), || {
                ok_if(
                    cluster[cache].whisper().read_all() == expected,
                    format!("{} points", count_stored_points(&cluster[cache])),
                )
            });
        }
    }
}

/// Writes the same metrics to three clusters: through carbon-relay to the model, which has no outage, through an
/// agent's link to the second cluster, and through a broker and a consumer to the third.
#[test]
fn a_cache_that_was_down_gets_the_files_of_a_cluster_without_the_outage() {
    let broker = BrokerServer::shared(BrokerKind::ActiveMq);
    let model: [CarbonCache; 3] = CarbonCache::start_cluster();
    let mut clusters: [[CarbonCache; 3]; 2] = [CarbonCache::start_cluster(), CarbonCache::start_cluster()];
    let settings = "RELAY_METHOD = consistent-hashing\nREPLICATION_FACTOR = 2\nDIVERSE_REPLICAS = False";
    let relay = CarbonRelayProcess::start_carbon_relay(
        &format!("{settings}\nDESTINATIONS = {}", ring_members(&model).join(", ")),
        "",
    );

    let deployment = Deployment::new("cluster", &["edge", "writer"]);
    let edge = deployment.node("edge");
    let [link_ring, consumer_ring] = clusters.each_ref().map(|caches| {
        format!(
            "graphite: {{ ring: [{}], replicas: 2, diverse_replicas: false }}",
            ring_members(caches).join(", ")
        )
    });
    let consumer_spool = format!("spool: {{ dir: {} }}", deployment.path("writer-spool").display());
    let topology = deployment
        .topology()
        .mesh("m")
        .queue(&unique_queue("cluster"))
        .broker("mq", broker.address(), &[])
        .agent("edge", &[&format!("forward: [{{ to: mq }}, {{ {link_ring} }}]")])
        .consumer("writer", "mq", &[&consumer_ring, &consumer_spool])
        .write();

    let nodes = [deployment.start_agent("edge", &topology), deployment.start_consumer("writer", &topology)];
    let links = clusters
        .each_ref()
        .map(|caches| format!("graphite:{}", ring_members(caches)[FAILING_CACHE_INDEX]));

    // Each series has one point per second, sent in real time.
    let start = now_seconds();
    let mut seconds_sent = 0;
    let mut send_for = |seconds: usize| {
        for (second, time) in (0_u32..).zip(start..).skip(seconds_sent).take(seconds) {
            poll_until(WAIT_TIMEOUT, "the next second", || ok_if(now_seconds() >= time, time));
            let line = |series| format!("servers.web{series}.load {second}.{series:02} {time}\n");
            let lines: String = (0..SERIES_COUNT).map(line).collect();
            send_and_wait_for_close(relay.address(), &lines);
            send_and_wait_for_close(edge.graphite_address(), &lines);
        }
        seconds_sent += seconds;
        seconds_sent
    };

    wait_for_equal_whisper_files(&model, send_for(2), &clusters, &[0, 1, 2]);
    for ((cluster, node), link) in clusters.iter_mut().zip(&nodes).zip(&links) {
        wait_for_empty_backlog(node, link);
        cluster[FAILING_CACHE_INDEX].stop();
    }

    let outage_seconds = short_or_full(3, 600);
    wait_for_equal_whisper_files(&model, send_for(outage_seconds), &clusters, &[0, 2]);
    let missed_points = count_stored_points(&model[FAILING_CACHE_INDEX])
        - count_stored_points(&clusters[0][FAILING_CACHE_INDEX]);
    assert!(missed_points > 0);

    for ((cluster, node), link) in clusters.iter_mut().zip(&nodes).zip(&links) {
        poll_until(WAIT_TIMEOUT, "the missed points in the backlog of the store", || {
            let status = node.link_status(link);
            ok_if(status["waiting_metrics"] == missed_points, status)
        });
        cluster[FAILING_CACHE_INDEX].restart();
    }

    wait_for_equal_whisper_files(&model, send_for(2), &clusters, &[0, 1, 2]);
    let total_points: usize = model.iter().map(count_stored_points).sum();
    println!(
        "{total_points} points are equal in three clusters; {missed_points} of them waited for a cache, for up to {outage_seconds} s"
    );
}
