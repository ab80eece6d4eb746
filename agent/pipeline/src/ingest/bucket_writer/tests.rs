//! Tests of aggregation with a real spool.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use forwarder::{Clock, Lane, Source as _, WallTime};
use line::{InputKind, LineSenderIdentity, ValidatedLines};
use metrics::NodeMetrics;
use spool::{DEFAULT_QUEUE, LinkIndex, Spool, SpoolConfig, SpoolHandle, SpoolSource};
use tokio::task::JoinSet;
use topology::Topology;

use super::*;
use crate::ingest::aggregation::AggregationSettings;
use crate::ingest::route::LineRouter;

/// The start of a bucket, and the timestamp of all points.
const START: i64 = 1_800_000_000;
const TOPOLOGY: &str = "mesh: m\nagents: { a: { aggregates: [{ match: 'in.*', every: 1m, wait: 30s, outputs: { sum: out.$1 }, keep_inputs: false }] } }";

struct AggregatingAgent {
    intake: Intake,
    writer: BucketWriter,
    now_ms: Arc<AtomicI64>,
    spool_task: JoinSet<()>,
}

fn open_spool(dir: &Path) -> Spool {
    let config = SpoolConfig {
        max_size_bytes: Some(1 << 20),
        ..SpoolConfig::with_one_link(dir, "a", "eu")
    };
    Spool::open(config, WallTime(START * 1000)).unwrap()
}

fn run_sql(dir: &Path, sql: &str) {
    rusqlite::Connection::open(dir.join("spool.db"))
        .unwrap()
        .execute_batch(sql)
        .unwrap();
}

impl AggregatingAgent {
    /// Starts with the clock at [`START`].
    async fn start(dir: &Path) -> Self {
        let now_ms = Arc::new(AtomicI64::new(START * 1000));
        let clock = Clock::manual(Arc::clone(&now_ms));
        let metrics = Arc::new(NodeMetrics::new().unwrap());
        let (spool, thread) =
            SpoolHandle::new(open_spool(dir), crate::count_commits_in(&metrics), clock.clone());
        let mut spool_task = JoinSet::new();
        spool_task.spawn(async { thread.run_as_task().await.unwrap() });

        let mesh = Topology::parse(TOPOLOGY).unwrap();
        let intake = Intake::new(LineRouter::with_one_link(), spool, metrics, clock, None);
        intake.configure_aggregates(&AggregationSettings::new(&mesh.agents[0], &mesh.queues));
        let writer = BucketWriter::restore(
            intake.clone(),
            ClientLimiter::new(topology::model::ClientLimits::default()),
            None,
        )
        .await
        .unwrap();
        Self { intake, writer, now_ms, spool_task }
    }

    async fn kill(mut self) {
        self.spool_task.shutdown().await;
    }

    /// Leaves a point in the open batch.
    async fn accept(&self, name_and_value: &str) {
        let mut lines = ValidatedLines::default();
        line::validate_lines(format!("{name_and_value} {START}\n").as_bytes(), START, &mut lines);
        let from = LineSenderIdentity { input: InputKind::Stomp, peer: "producer".into() };
        self.intake
            .accept_without_backpressure(&from, DEFAULT_QUEUE, &mut lines)
            .await;
    }

    async fn commit(&self, name_and_value: &str) {
        self.accept(name_and_value).await;
        drop(self.intake.pause_and_flush().await);
        self.intake.spool().report().await.unwrap();
    }

    async fn run_for_seconds(&self, seconds: u32) {
        for _ in 0..seconds {
            self.now_ms.fetch_add(1000, Ordering::Relaxed);
            self.writer.step().await.unwrap();
        }
    }

    async fn open_points(&self) -> i64 {
        self.intake.spool().report().await.unwrap().open_bucket_points
    }

    /// Runs until the bucket is due, and returns the first batch of results.
    async fn close_bucket(&self) -> String {
        self.run_for_seconds(90).await;
        assert_eq!(self.open_points().await, 0);

        let mut source = SpoolSource::new(self.intake.spool().clone(), LinkIndex::FIRST, Lane::Backlog);
        let mut lines = Vec::new();
        source
            .lease()
            .await
            .unwrap()
            .batch()
            .append_content(&mut lines)
            .unwrap();
        String::from_utf8(lines).unwrap()
    }
}

#[tokio::test(start_paused = true)]
async fn a_result_includes_compacted_restored_and_uncommitted_points() {
    let dir = tempfile::tempdir().unwrap();
    let agent = AggregatingAgent::start(dir.path()).await;
    for _ in 0..70 {
        agent.commit("in.a 1").await;
    }
    agent.writer.step().await.unwrap();
    let fragments = agent
        .intake
        .spool()
        .list_fragments(ReadConsistency::Exact, WallTime::EPOCH)
        .await
        .unwrap();
    assert_eq!((fragments.len(), fragments[0].points), (1, 70));
    agent.kill().await;

    let agent = AggregatingAgent::start(dir.path()).await;
    assert_eq!(agent.intake.aggregation_view().unwrap().output_series, 1);
    agent.accept("in.a 100").await;
    assert_eq!(agent.close_bucket().await, format!("out.a 170 {START}\n"));
}

#[tokio::test(start_paused = true)]
async fn a_bucket_stays_closed_after_a_restart_with_an_earlier_clock() {
    let dir = tempfile::tempdir().unwrap();
    let agent = AggregatingAgent::start(dir.path()).await;
    agent.commit("in.a 1").await;
    agent.close_bucket().await;
    agent.kill().await;

    let agent = AggregatingAgent::start(dir.path()).await;
    agent.commit("in.a 1").await;
    let report = agent.intake.spool().report().await.unwrap();
    assert_eq!((report.open_bucket_points, report.dead_letters, report.backlog_lines()), (0, 0, 2));
}

#[tokio::test(start_paused = true)]
async fn results_are_written_although_their_points_fill_the_spool() {
    let dir = tempfile::tempdir().unwrap();
    let agent = AggregatingAgent::start(dir.path()).await;
    let mut rng = fastrand::Rng::with_seed(1);
    let mut series_count = 0;
    while !agent.intake.full_queues().are_all_full() {
        let name: String = (0..4000).map(|_| rng.alphanumeric()).collect();
        agent.commit(&format!("in.{name} 1")).await;
        series_count += 1;
        assert!(series_count < 1000, "the points count against the limit");
    }

    agent.close_bucket().await;
    assert_eq!(agent.intake.spool().report().await.unwrap().backlog_lines(), series_count);
}

#[tokio::test(start_paused = true)]
async fn a_bucket_stays_open_while_the_backlog_fills_the_spool() {
    let dir = tempfile::tempdir().unwrap();
    let agent = AggregatingAgent::start(dir.path()).await;
    agent.commit("in.a 1").await;

    let mut rng = fastrand::Rng::with_seed(1);
    for _ in 0..1000 {
        if agent.intake.full_queues().are_all_full() {
            break;
        }
        let name: String = (0..4000).map(|_| rng.alphanumeric()).collect();
        agent.commit(&format!("{name} 1")).await;
    }

    agent.run_for_seconds(300).await;
    assert_eq!(agent.open_points().await, 1);
}

#[tokio::test(start_paused = true)]
async fn a_bucket_is_compacted_before_it_fills_a_small_spool() {
    let dir = tempfile::tempdir().unwrap();
    let agent = AggregatingAgent::start(dir.path()).await;
    let mut rng = fastrand::Rng::with_seed(1);
    let names: Vec<String> = (0..60)
        .map(|_| (0..4000).map(|_| rng.alphanumeric()).collect())
        .collect();

    for _ in 0..10 {
        for name in &names {
            agent.accept(&format!("in.{name} 1")).await;
        }
        agent.commit("in.a 1").await;
        assert!(!agent.intake.spool().report().await.unwrap().is_full);
        agent.writer.step().await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn corrupt_points_are_listed_as_lost() {
    for corruption in
        ["UPDATE bucket SET body = x'01'", "UPDATE bucket SET header = zeroblob(48)", "DELETE FROM bucket"]
    {
        let dir = tempfile::tempdir().unwrap();
        let agent = AggregatingAgent::start(dir.path()).await;
        agent.commit("in.a 1").await;
        agent.commit("in.a 2").await;
        agent.kill().await;
        run_sql(dir.path(), &format!("{corruption} WHERE id = 1"));

        let agent = AggregatingAgent::start(dir.path()).await;
        assert_eq!(agent.close_bucket().await, format!("out.a 2 {START}\n"));
        let losses = agent
            .intake
            .spool()
            .read(|spool| spool.losses(WallTime::MIN))
            .await
            .unwrap();
        assert_eq!((losses.len(), losses[0].reason.as_str(), losses[0].lines), (1, "corrupt", 1));
    }
}

#[tokio::test(start_paused = true)]
async fn a_salvage_keeps_the_open_buckets() {
    let dir = tempfile::tempdir().unwrap();
    let agent = AggregatingAgent::start(dir.path()).await;
    agent.commit("in.a 1").await;
    agent.kill().await;

    let path = dir.path().join("spool.db");
    let mut content = std::fs::read(&path).unwrap();
    content[..4096].fill(0);
    std::fs::write(&path, content).unwrap();

    let agent = AggregatingAgent::start(dir.path()).await;
    agent.commit("in.a 2").await;
    assert_eq!(agent.close_bucket().await, format!("out.a 3 {START}\n"));
}

#[tokio::test(start_paused = true)]
async fn format_5_is_migrated() {
    let dir = tempfile::tempdir().unwrap();
    drop(open_spool(dir.path()));
    run_sql(dir.path(), "DROP TABLE bucket; PRAGMA user_version = 5");

    let agent = AggregatingAgent::start(dir.path()).await;
    agent.commit("in.a 1").await;
    agent.kill().await;
    let mut files = std::fs::read_dir(dir.path()).unwrap();
    assert!(files.all(|file| !file.unwrap().file_name().to_string_lossy().contains("corrupt")));
}
