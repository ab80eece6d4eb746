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
use forwarder::remote_write::{
    RemoteWriteChunker, RemoteWriteItem, RemoteWriteParser, RemoteWriteSenderInfo, RemoteWriteVersion,
    TARGET_INFO,
};
use forwarder::sink::prometheus::{PrometheusSink, RemoteWriteError, SharedRemoteDatabaseState};
use forwarder::{
    Clock, Connect, Lane, LinkWatch, PoisonDetector, ReconnectBackoff, TimeRange, pump_with_reconnect,
};
use metrics::NodeMetrics;
use pipeline::ingest::NoopRejectionObserver;
use spool::{
    LinkIndex, RawBatch, SharedCommitResult, Spool, SpoolConfig, SpoolHandle, SpoolLinkReport, SpoolSource,
};
use tokio::task::JoinSet;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use topology::Topology;
use topology::model::{DatabaseUpstream, PrometheusUpstream, Upstream};

use self::prometheus::{SimulatedPrometheus, SimulatedSample, SimulatedTsdb, encode_series};
use super::mesh::START_TIME_MS;
use super::{SECOND, create_spool_dir, reduced_seed_range, run_in_virtual_time};
use crate::node::setup::NodeSetup;

/// How far a late sample lags. Its timestamp falls between those of two regular samples.
const LATE_SAMPLE_LAG_MS: i64 = 15_500;

struct SimulatedPrometheusUplink {
    prometheus: Arc<SimulatedPrometheus>,
    upstream: PrometheusUpstream,
    memory: SharedRemoteDatabaseState,
}

impl Connect for SimulatedPrometheusUplink {
    type Session = PrometheusSink;
    type Error = RemoteWriteError;

    async fn connect(&mut self) -> Result<PrometheusSink, RemoteWriteError> {
        PrometheusSink::open_with_transport(
            Arc::<SimulatedPrometheus>::clone(&self.prometheus),
            &self.upstream,
            self.memory.clone(),
            Arc::new(NoopRejectionObserver),
        )
        .await
    }

    fn on_stopped_confirming(&mut self) {}

    fn on_delivery(&mut self) {}

    async fn wait_for_preferred_endpoint(&mut self) {
        std::future::pending().await
    }
}

struct RemoteWriteAgent {
    spool: SpoolHandle,
    tasks: JoinSet<()>,
}

impl RemoteWriteAgent {
    fn start(dir: &Path, prometheus: &Arc<SimulatedPrometheus>) -> Self {
        let mesh = Topology::parse(
            "mesh: sim\nagents: { hub: { forward: { name: db, to: 'prometheus+http://db' } } }",
        )
        .unwrap();
        let Upstream::Database(DatabaseUpstream::Prometheus(upstream)) =
            mesh.agents[0].forward[0].upstream.clone()
        else {
            unreachable!()
        };

        let config = SpoolConfig {
            dir: dir.to_owned(),
            max_size_bytes: Some(32 << 20),
            ..NodeSetup::for_agent(&mesh, "hub").unwrap().spool
        };
        let clock = Clock::system();
        let metrics = Arc::new(NodeMetrics::new().unwrap());
        let watch = LinkWatch::new("db", clock.clone(), metrics.link_observer("db", "node"));
        let (spool, thread) = SpoolHandle::new(
            Spool::open(config, clock.now()).unwrap(),
            pipeline::count_commits_in(&metrics),
            clock,
        );

        let mut source = SpoolSource::new(spool.clone(), LinkIndex::FIRST, Lane::Backlog);
        let uplink = SimulatedPrometheusUplink {
            prometheus: Arc::clone(prometheus),
            upstream,
            memory: SharedRemoteDatabaseState::default(),
        };

        let mut tasks = JoinSet::new();
        tasks.spawn_local(async { thread.run_as_task().await.unwrap() });
        tasks.spawn_local(async move {
            pump_with_reconnect(
                &mut source,
                uplink,
                ReconnectBackoff::default(),
                PoisonDetector::new(true),
                &watch,
                &CancellationToken::new(),
            )
            .await
            .unwrap();
        });
        Self { spool, tasks }
    }

    async fn accept_samples(&self, sender: &RemoteWriteSenderInfo, samples: &[SimulatedSample]) {
        let mut body = Vec::new();
        for sample in samples {
            encode_series(&[("__name__", &sample.name)], [(&sample.time_ms, &sample.value_bits)], &mut body);
        }

        let mut splitter = RemoteWriteChunker::new(sender);
        let mut message = RemoteWriteParser::new(&body, RemoteWriteVersion::V1).unwrap();
        while let Some(RemoteWriteItem::Series(series)) = message.next_item().unwrap() {
            splitter.add_series_returning_oversized(&series, 0);
        }
        splitter.complete_chunk();

        let batches: Vec<_> = splitter
            .take_completed_chunks()
            .into_iter()
            .map(|chunk| RawBatch::from_chunk(chunk, TimeRange::from_instant(Clock::system().now())).seal(0))
            .collect();
        let commit = Arc::<SharedCommitResult>::default();
        self.spool
            .append(batches, Arc::clone(&commit), self.spool.acquire_write_permit().await);
        commit.wait_for_result().await.unwrap();
    }

    async fn run_for(&self, duration: Duration) -> SpoolLinkReport {
        sleep(duration).await;
        self.spool.tick().await.unwrap();
        self.spool
            .run_on_thread(|spool| spool.report().unwrap().links.remove(0))
            .await
            .unwrap()
    }
}

/// Returns one sample per series, with a random value. The first `late_count` samples are late.
fn random_request(
    rng: &mut Rng,
    series_count: usize,
    late_count: usize,
    now_ms: i64,
) -> Vec<SimulatedSample> {
    let mut samples = Vec::new();
    for index in 0..series_count {
        let time_ms = if index < late_count {
            now_ms - LATE_SAMPLE_LAG_MS
        } else {
            now_ms
        };
        samples.push(SimulatedSample {
            name: format!("m{index}"),
            time_ms,
            value_bits: rng.f64().to_bits(),
        });
    }
    samples
}

async fn run_seed(seed: u64) {
    eprintln!("PACKETBOAT_SEED={seed}");
    let rng = &mut Rng::with_seed(seed);
    let dir = create_spool_dir();
    let latency = Duration::from_millis(rng.choice([1, 40, 150]).unwrap());
    let prometheus = Arc::new(SimulatedPrometheus { latency, ..SimulatedPrometheus::default() });
    let (sender, version) = if rng.bool() {
        (RemoteWriteSenderInfo::default(), RemoteWriteVersion::V1)
    } else {
        (RemoteWriteSenderInfo::for_otlp_tenant(Vec::new()), RemoteWriteVersion::V2)
    };
    let series_count = rng.choice([1, 5, 40, 300]).unwrap();
    let has_late_samples = rng.bool();

    let mut agent = RemoteWriteAgent::start(dir.path(), &prometheus);
    // What Prometheus would store if the sender wrote to it directly.
    let mut baseline = SimulatedTsdb::default();
    let mut requests: Vec<Vec<SimulatedSample>> = Vec::new();

    for step in 0..60 {
        let now_ms = START_TIME_MS + step * 1000;
        let late_count = if has_late_samples && rng.u8(..8) == 0 {
            rng.usize(1..=series_count)
        } else {
            0
        };
        let may_repeat = !has_late_samples && step > 0;
        let mut request = match rng.u8(..20) {
            0 if may_repeat => rng.choice(&requests).unwrap().clone(),
            _ => random_request(rng, series_count, late_count, now_ms),
        };
        baseline.write(&request, version);
        requests.push(request.clone());

        if version == RemoteWriteVersion::V2 {
            request.push(SimulatedSample {
                name: TARGET_INFO.to_owned(),
                time_ms: now_ms - rng.i64(0..15_000),
                value_bits: 1.0_f64.to_bits(),
            });
        }
        agent.accept_samples(&sender, &request).await;
        agent
            .run_for(Duration::from_millis(rng.u64(..2000) >> rng.u8(..4)))
            .await;

        // Occasionally start or end a fault.
        match rng.u8(..30) {
            0..3 => {
                agent.tasks.shutdown().await;
                agent = RemoteWriteAgent::start(dir.path(), &prometheus);
            }
            3 | 4 => *prometheus.responses_to_lose.lock() = rng.u32(1..5),
            5 => *prometheus.is_down.lock() = true,
            6..9 => *prometheus.is_down.lock() = false,
            _ => {}
        }
    }

    *prometheus.is_down.lock() = false;
    for attempt in 0.. {
        let link = agent.run_for(SECOND * 5).await;
        let missing_count = missing_samples(&requests, &prometheus).len();
        if link.backlog.lines == 0 && usize::try_from(link.set_aside.lines) == Ok(missing_count) {
            break;
        }
        assert!(attempt < 120, "{missing_count} samples are missing: {link:?}");
    }

    let lost_sample = missing_samples(&requests, &prometheus)
        .into_iter()
        .find(|sample| baseline.contains(sample));
    assert_eq!(lost_sample, None);
}

fn missing_samples<'a>(
    requests: &'a [Vec<SimulatedSample>],
    prometheus: &SimulatedPrometheus,
) -> Vec<&'a SimulatedSample> {
    let storage = prometheus.storage.lock();
    requests
        .iter()
        .flatten()
        .filter(|sample| !storage.contains(sample))
        .collect()
}

#[test]
fn seeds() {
    for seed in reduced_seed_range() {
        run_in_virtual_time(seed, run_seed(seed));
    }
}
