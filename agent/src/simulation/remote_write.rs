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
use super::{SECOND, in_virtual_time};
use crate::ingest::refused_samples::RefusedBefore;
use crate::metrics::Metrics;
use crate::node::setup::Setup;

struct Uplink(Arc<Prometheus>, PrometheusUpstream, LinkMemory);

impl Connect for Uplink {
    type Session = PrometheusSink;
    type Error = WriteError;

    async fn connect(&mut self) -> Result<PrometheusSink, WriteError> {
        PrometheusSink::open_over(
            Arc::<Prometheus>::clone(&self.0),
            &self.1,
            self.2.clone(),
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
        let (clock, metrics) = (Clock::system(), Arc::new(Metrics::new().unwrap()));
        let watch = LinkWatch::new("db", clock.clone(), metrics.link_observer("db", "node"));
        let (spool, thread) = SpoolHandle::new(Spool::open(config, clock.now()).unwrap(), metrics, clock);
        let mut source = SpoolSource::new(spool.clone(), LinkIndex::FIRST, Lane::Backlog);
        let uplink = Uplink(Arc::clone(prometheus), upstream, LinkMemory::default());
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
        let (mut bytes, mut cutter, commit) = (Vec::new(), Cutter::new(sender), Arc::<Commit>::default());
        samples.iter().for_each(|(name, time_ms, bits)| {
            put_series(&[("__name__", name)], [(time_ms, bits)], &mut bytes)
        });
        let mut message = Message::new(&bytes, Version::One).unwrap();
        while let Some(Item::Series(series)) = message.next_item().unwrap() {
            cutter.add(&series, 0);
        }
        cutter.close();
        let sealed = cutter
            .take()
            .into_iter()
            .map(|it| RawBatch::of_piece(it, Period::at(Clock::system().now())).seal(0));
        self.spool.append(Vec::from_iter(sealed), Arc::clone(&commit), self.spool.slot().await);
        commit.settled().await.unwrap();
    }

    async fn run(&self, time: Duration) -> LinkReport {
        sleep(time).await;
        self.spool.tick().await.unwrap();
        self.spool.inspect(|spool| spool.report().unwrap().links.remove(0)).await.unwrap()
    }
}

async fn run_seed(seed: u64) {
    eprintln!("PACKETBOAT_SEED={seed}");
    let rng = &mut Rng::with_seed(seed);
    let dir = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
    let one_way = Duration::from_millis(rng.choice([1, 40, 150]).unwrap());
    let prometheus = Arc::new(Prometheus { one_way, ..Prometheus::default() });
    let (sender, version) = if rng.bool() {
        (Sender::default(), Version::One)
    } else {
        (Sender::of_otlp(Vec::new()), Version::Two)
    };
    let (series, has_late_samples) = (rng.choice([1, 5, 40, 300]).unwrap(), rng.bool());
    let (mut agent, mut direct, mut requests) =
        (Agent::start(dir.path(), &prometheus), Storage::default(), Vec::<Vec<Sample>>::new());
    for step in 0..60 {
        let now_ms = BEGIN_MS + step * 1000;
        let late = if has_late_samples && rng.u8(..8) == 0 { rng.usize(1..=series) } else { 0 };
        let time_ms = |number| if number < late { now_ms - 15_500 } else { now_ms };
        let mut request = match rng.u8(..20) {
            0 if !has_late_samples && step > 0 => rng.choice(&requests).unwrap().clone(),
            _ => Vec::from_iter((0..series).map(|it| (format!("m{it}"), time_ms(it), rng.f64().to_bits()))),
        };
        direct.write(&request, version);
        requests.push(request.clone());
        if version == Version::Two {
            request.push((TARGET_INFO.to_owned(), now_ms - rng.i64(0..15_000), 1.0_f64.to_bits()));
        }
        agent.accept(&sender, &request).await;
        agent.run(Duration::from_millis(rng.u64(..2000) >> rng.u8(..4))).await;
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
    let missing =
        || Vec::from_iter(requests.iter().flatten().filter(|it| !prometheus.storage.lock().has(it)));
    for attempt in 0.. {
        let link = agent.run(SECOND * 5).await;
        if link.backlog.lines == 0 && link.aside.lines.try_into() == Ok(missing().len()) {
            break;
        }
        assert!(attempt < 120, "{} samples are missing: {link:?}", missing().len());
    }
    assert_eq!(missing().into_iter().find(|it| direct.has(it)), None);
}

#[test]
fn seeds() {
    super::some_seeds().for_each(|seed| in_virtual_time(seed, run_seed(seed)));
}
