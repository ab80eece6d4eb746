//! Simulates an agent that writes to Prometheus, with both protocol versions. Each seed combines late and repeated
//! requests, outages, lost responses and kills, and asserts:
//!
//! - Prometheus stores every sample that it would have stored if the sender had written to it directly.
//! - The link recovers by itself: in the end, exactly the samples that Prometheus lacks are set aside.

mod prometheus;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use fastrand::Rng;
use forwarder::remote_write::{Cutter, Item, Message, Sender, TARGET_INFO, Version};
use forwarder::sink::prometheus::{LinkMemory, PrometheusSink, WriteError};
use forwarder::{Blame, Clock, Connect, Lane, LinkWatch, Period, Retry, keep_pumping};
use spool::{Commit, LinkIndex, LinkReport, RawBatch, Spool, SpoolConfig, SpoolHandle, SpoolSource};
use tokio::task::JoinSet;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use topology::Topology;
use topology::model::{Database, PrometheusUpstream, Upstream};

use self::prometheus::{Prometheus, Sample, Storage, put_series};
use super::mesh::BEGIN_MS;
use super::{SECOND, create_spool_dir, in_virtual_time, some_seeds};
use crate::ingest::refused_samples::RefusedBefore;
use crate::metrics::Metrics;
use crate::node::setup::Setup;

/// How far a late sample lags. Its timestamp falls between those of two regular samples.
const LATE_SAMPLE_LAG_MS: i64 = 15_500;

struct Uplink {
    prometheus: Arc<Prometheus>,
    upstream: PrometheusUpstream,
    memory: LinkMemory,
}

impl Connect for Uplink {
    type Session = PrometheusSink;
    type Error = WriteError;

    async fn connect(&mut self) -> Result<PrometheusSink, WriteError> {
        PrometheusSink::open_over(
            Arc::<Prometheus>::clone(&self.prometheus),
            &self.upstream,
            self.memory.clone(),
            Arc::new(RefusedBefore),
        )
        .await
    }
}

struct Agent {
    spool: SpoolHandle,
    tasks: JoinSet<()>,
}

impl Agent {
    fn start(dir: &Path, prometheus: &Arc<Prometheus>) -> Self {
        let mesh = Topology::parse(
            "mesh: sim\nagents: { hub: { forward: { name: db, to: 'prometheus+http://db' } } }",
        )
        .unwrap();
        let Upstream::Database(Database::Prometheus(upstream)) = mesh.agents[0].forward[0].upstream.clone()
        else {
            unreachable!()
        };

        let config = SpoolConfig {
            dir: dir.to_owned(),
            max_size_bytes: Some(32 << 20),
            ..Setup::of_agent(&mesh, "hub").unwrap().spool
        };
        let clock = Clock::system();
        let metrics = Arc::new(Metrics::new().unwrap());
        let watch = LinkWatch::new("db", clock.clone(), metrics.link_observer("db", "node"));
        let (spool, thread) = SpoolHandle::new(Spool::open(config, clock.now()).unwrap(), metrics, clock);

        let mut source = SpoolSource::new(spool.clone(), LinkIndex::FIRST, Lane::Backlog);
        let uplink = Uplink { prometheus: Arc::clone(prometheus), upstream, memory: LinkMemory::default() };

        let mut tasks = JoinSet::new();
        tasks.spawn_local(async { thread.run_here().await.unwrap() });
        tasks.spawn_local(async move {
            keep_pumping(
                &mut source,
                uplink,
                Retry::default(),
                Blame::new(true),
                &watch,
                &CancellationToken::new(),
            )
            .await
            .unwrap();
        });
        Self { spool, tasks }
    }

    async fn accept(&self, sender: &Sender, samples: &[Sample]) {
        let mut body = Vec::new();
        for sample in samples {
            put_series(&[("__name__", &sample.name)], [(&sample.time_ms, &sample.value_bits)], &mut body);
        }

        let mut splitter = Cutter::new(sender);
        let mut message = Message::new(&body, Version::One).unwrap();
        while let Some(Item::Series(series)) = message.next_item().unwrap() {
            splitter.add(&series, 0);
        }
        splitter.close();

        let batches: Vec<_> = splitter
            .take()
            .into_iter()
            .map(|chunk| RawBatch::of_piece(chunk, Period::at(Clock::system().now())).seal(0))
            .collect();
        let commit = Arc::<Commit>::default();
        self.spool.append(batches, Arc::clone(&commit), self.spool.slot().await);
        commit.settled().await.unwrap();
    }

    async fn run(&self, duration: Duration) -> LinkReport {
        sleep(duration).await;
        self.spool.tick().await.unwrap();
        self.spool.inspect(|spool| spool.report().unwrap().links.remove(0)).await.unwrap()
    }
}

/// Returns one sample per series, with a random value. The first `late_count` samples are late.
fn random_request(rng: &mut Rng, series_count: usize, late_count: usize, now_ms: i64) -> Vec<Sample> {
    let mut samples = Vec::new();
    for index in 0..series_count {
        let time_ms = if index < late_count { now_ms - LATE_SAMPLE_LAG_MS } else { now_ms };
        samples.push(Sample { name: format!("m{index}"), time_ms, value_bits: rng.f64().to_bits() });
    }
    samples
}

async fn run_seed(seed: u64) {
    eprintln!("PACKETBOAT_SEED={seed}");
    let rng = &mut Rng::with_seed(seed);
    let dir = create_spool_dir();
    let latency = Duration::from_millis(rng.choice([1, 40, 150]).unwrap());
    let prometheus = Arc::new(Prometheus { one_way: latency, ..Prometheus::default() });
    let (sender, version) = if rng.bool() {
        (Sender::default(), Version::One)
    } else {
        (Sender::of_otlp(Vec::new()), Version::Two)
    };
    let series_count = rng.choice([1, 5, 40, 300]).unwrap();
    let has_late_samples = rng.bool();

    let mut agent = Agent::start(dir.path(), &prometheus);
    // What Prometheus would store if the sender wrote to it directly.
    let mut baseline = Storage::default();
    let mut requests: Vec<Vec<Sample>> = Vec::new();

    for step in 0..60 {
        let now_ms = BEGIN_MS + step * 1000;
        let late_count = if has_late_samples && rng.u8(..8) == 0 { rng.usize(1..=series_count) } else { 0 };
        let may_repeat = !has_late_samples && step > 0;
        let mut request = match rng.u8(..20) {
            0 if may_repeat => rng.choice(&requests).unwrap().clone(),
            _ => random_request(rng, series_count, late_count, now_ms),
        };
        baseline.write(&request, version);
        requests.push(request.clone());

        if version == Version::Two {
            request.push(Sample {
                name: TARGET_INFO.to_owned(),
                time_ms: now_ms - rng.i64(0..15_000),
                value_bits: 1.0_f64.to_bits(),
            });
        }
        agent.accept(&sender, &request).await;
        agent.run(Duration::from_millis(rng.u64(..2000) >> rng.u8(..4))).await;

        // Occasionally start or end a fault.
        match rng.u8(..30) {
            0..3 => {
                agent.tasks.shutdown().await;
                agent = Agent::start(dir.path(), &prometheus);
            }
            3 | 4 => *prometheus.lost_responses.lock() = rng.u32(1..5),
            5 => *prometheus.is_down.lock() = true,
            6..9 => *prometheus.is_down.lock() = false,
            _ => {}
        }
    }

    *prometheus.is_down.lock() = false;
    for attempt in 0.. {
        let link = agent.run(SECOND * 5).await;
        let missing_count = missing_samples(&requests, &prometheus).len();
        if link.backlog.lines == 0 && usize::try_from(link.aside.lines) == Ok(missing_count) {
            break;
        }
        assert!(attempt < 120, "{missing_count} samples are missing: {link:?}");
    }

    let lost_sample = missing_samples(&requests, &prometheus).into_iter().find(|sample| baseline.has(sample));
    assert_eq!(lost_sample, None);
}

fn missing_samples<'a>(requests: &'a [Vec<Sample>], prometheus: &Prometheus) -> Vec<&'a Sample> {
    let storage = prometheus.storage.lock();
    requests.iter().flatten().filter(|sample| !storage.has(sample)).collect()
}

#[test]
fn seeds() {
    for seed in some_seeds() {
        in_virtual_time(seed, run_seed(seed));
    }
}
