//! Defines each workload's name, line count and setup.

use std::fmt;
use std::hint::black_box;
use std::sync::Arc;

use forwarder::{Clock, Epoch, Lane, Source as _, TimeRange, wire};
use futures_util::FutureExt as _;
use inputs::stomp::StompServerSettings;
use inputs::stomp::probe::InMemoryStompSession;
use line::{InputKind, LineSenderIdentity, ValidatedLines, validate_lines};
use metrics::NodeMetrics;
use pipeline::ingest::{DEFAULT_QUEUE, Intake, LineRouter, NodeMetricRules};
use spool::{LinkIndex, RawBatch, SpoolSource};
use topology::Topology;
use topology::model::LinkEncoding;

use crate::lines::{self, BATCH_LINES, QUEUE};
use crate::spool_fixture::{self, BATCHES_PER_TRANSACTION, SpoolFixture};

/// The work that is measured. It runs once and returns how many lines it processed.
pub(crate) type MeasuredWork = Box<dyn FnMut() -> usize>;

/// One processing step.
#[derive(Clone, Copy)]
pub(crate) struct Workload {
    pub(crate) name: &'static str,
    pub(crate) lines: usize,
    prepare: fn() -> MeasuredWork,
}

const STORED_LINES: usize = BATCHES_PER_TRANSACTION * BATCH_LINES;
/// Less than a full batch.
const INTAKE_LINES: usize = 900;

pub(crate) const WORKLOADS: [Workload; 20] = [
    workload("check-usual", BATCH_LINES, || prepare_validation(lines::canonical_lines(BATCH_LINES))),
    workload("check-odd", BATCH_LINES, || prepare_validation(lines::unusual_lines(BATCH_LINES))),
    workload("rules-idle", BATCH_LINES, || prepare_rules("{ drop: none.** }")),
    workload("rules-drop-all", BATCH_LINES, || prepare_rules("{ drop: bench.** }")),
    workload("rules-rename-all", BATCH_LINES, || prepare_rules("{ rename: bench.*.**, to: $2.$1 }")),
    workload("stomp-decode-500", BATCH_LINES, || prepare_stomp_decode(500)),
    workload("stomp-decode-1", BATCH_LINES, || prepare_stomp_decode(1)),
    workload("stomp-session-500", BATCH_LINES, || prepare_stomp_session(500)),
    workload("stomp-session-1", BATCH_LINES, || prepare_stomp_session(1)),
    workload("intake", INTAKE_LINES, || prepare_intake(1, INTAKE_LINES)),
    workload("intake-known", INTAKE_LINES / 2, || prepare_intake(INTAKE_LINES / 2, INTAKE_LINES / 2)),
    workload("seal", BATCH_LINES, prepare_seal),
    workload("commit", STORED_LINES, prepare_commit),
    workload("lease", STORED_LINES, || prepare_lease(SpoolFixture::commit_uncached)),
    workload("lease-fresh", STORED_LINES, || prepare_lease(SpoolFixture::commit_cached)),
    workload("encode-plain", STORED_LINES, || {
        prepare_encode(LinkEncoding::Plain, SpoolFixture::commit_uncached)
    }),
    workload("encode-plain-fresh", STORED_LINES, || {
        prepare_encode(LinkEncoding::Plain, SpoolFixture::commit_cached)
    }),
    workload("encode-zstd", STORED_LINES, || {
        prepare_encode(LinkEncoding::Zstd, SpoolFixture::commit_uncached)
    }),
    workload("confirm", STORED_LINES, prepare_confirm),
    workload("catch-up", STORED_LINES, prepare_catch_up),
];

const fn workload(name: &'static str, lines: usize, prepare: fn() -> MeasuredWork) -> Workload {
    Workload { name, lines, prepare }
}

impl Workload {
    pub(crate) fn prepare_work(&self) -> MeasuredWork {
        (self.prepare)()
    }
}

impl fmt::Display for Workload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name)
    }
}

fn prepare_validation(body: Vec<u8>) -> MeasuredWork {
    let mut checked = ValidatedLines::default();
    warm_up(move || {
        checked.clear();
        validate_lines(&body, 1_700_000_000, &mut checked);
        checked.valid_count() as usize + checked.rejected.len()
    })
}

/// Applies 49 rules that match nothing, followed by the `last` rule.
fn prepare_rules(last: &str) -> MeasuredWork {
    let unmatched_rules: Vec<_> = (0..49)
        .map(|number| format!("{{ drop: bench.*.debug{number}.** }}"))
        .collect();
    let yaml = format!("mesh: m\nagents: {{ a: {{ rules: [{}, {last}] }} }}", unmatched_rules.join(", "));
    let rules = NodeMetricRules::new(&Topology::parse(&yaml).expect("a topology").agents[0].rules);

    let mut batches = [ValidatedLines::default(), ValidatedLines::default()];
    for batch in &mut batches {
        validate_lines(&lines::canonical_lines(BATCH_LINES), 0, batch);
    }

    let mut batches = batches.into_iter();
    warm_up(move || {
        let mut checked = batches.next().expect("it is done twice");
        let lines = checked.valid_count() as usize;
        rules.apply_and_count_invalidated(0, &mut checked);
        lines
    })
}

fn prepare_stomp_decode(lines_per_send: usize) -> MeasuredWork {
    let mut probe = new_stomp_probe();
    let bytes = lines::send_frames(lines_per_send);
    warm_up(move || probe.decode_and_count_frames(&bytes) * lines_per_send)
}

fn prepare_stomp_session(lines_per_send: usize) -> MeasuredWork {
    let mut probe = new_stomp_probe();
    let bytes = lines::send_frames(lines_per_send);
    warm_up(move || {
        let (lines, receipt_bytes) = probe.process_frames(&bytes);
        assert!(receipt_bytes > 0);
        lines as usize
    })
}

fn new_stomp_probe() -> InMemoryStompSession {
    InMemoryStompSession::new(StompServerSettings::new("micro", "micro", vec![QUEUE.to_owned()]))
}

/// Runs the work once before it is measured.
fn warm_up(mut work: impl FnMut() -> usize + 'static) -> MeasuredWork {
    work();
    Box::new(work)
}

/// Ingests one line for each of `series` series. The first `known` series have been seen before.
fn prepare_intake(known: usize, series: usize) -> MeasuredWork {
    let (spool, spool_guard) = spool_fixture::handle_without_thread();
    let metrics = Arc::new(NodeMetrics::new().expect("metrics"));
    let intake = Intake::new(LineRouter::with_one_link(), spool, metrics, Clock::system(), None);
    let sender = LineSenderIdentity { input: InputKind::Stomp, peer: "192.0.2.1".into() };

    let checked = |count| {
        let mut checked = ValidatedLines::default();
        validate_lines(&lines::canonical_lines(count), 0, &mut checked);
        checked
    };
    let ingest = move |checked: &mut ValidatedLines| {
        let lines = checked.valid_count() as usize;
        let pending = intake
            .accept_without_backpressure(&sender, DEFAULT_QUEUE, checked)
            .now_or_never();
        black_box(pending.expect("it does not wait while no batch is full"));
        lines
    };

    ingest(&mut checked(known));
    let mut checked = checked(series);
    Box::new(move || {
        let _spool_guard = &spool_guard;
        ingest(&mut checked)
    })
}

fn prepare_seal() -> MeasuredWork {
    black_box(spool_fixture::full_batch().seal(0));

    let mut batch = Some(spool_fixture::full_batch());
    Box::new(move || {
        let batch = batch.take().expect("it is done once");
        let lines = batch.lines as usize;
        black_box(batch.seal(0));
        lines
    })
}

fn prepare_commit() -> MeasuredWork {
    let mut store = SpoolFixture::warmed_up();
    Box::new(move || store.commit())
}

fn prepare_lease(commit: fn(&mut SpoolFixture)) -> MeasuredWork {
    let mut store = SpoolFixture::warmed_up();
    commit(&mut store);
    Box::new(move || {
        black_box(store.lease_all())
            .iter()
            .map(spool_fixture::line_count)
            .sum()
    })
}

fn prepare_encode(form: LinkEncoding, commit: fn(&mut SpoolFixture)) -> MeasuredWork {
    let mut store = SpoolFixture::warmed_up();
    commit(&mut store);
    let mut leased = store.lease_all();

    // Use a fixed epoch, because the instruction count for formatting a random epoch depends on its digits.
    for lease in &mut leased {
        if let Some(origin) = &mut lease.batch.origin {
            origin.epoch = Epoch([0xab; 16]);
        }
    }

    warm_up(move || {
        let line_counts = leased.iter().map(|leased| {
            black_box(wire::encode(&leased.batch, "micro", "micro", form).expect("what was sealed"));
            spool_fixture::line_count(leased)
        });
        line_counts.sum()
    })
}

fn prepare_confirm() -> MeasuredWork {
    let mut store = SpoolFixture::warmed_up();
    store.commit_uncached();
    let leased = store.lease_all();
    Box::new(move || {
        store.confirm(&leased);
        leased.iter().map(spool_fixture::line_count).sum()
    })
}

/// A fresh line overtakes the backlog, whose batches then go to a source as they do in a running agent.
fn prepare_catch_up() -> MeasuredWork {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build();
    let runtime = runtime.expect("a runtime");
    let (spool, (thread, dir)) = runtime.block_on(async { spool_fixture::handle_with_backlog() });
    let tasks = tokio::task::LocalSet::new();
    tasks.spawn_local(thread.run_as_task());

    let fresh_lease = tasks.block_on(&runtime, async {
        let batch = RawBatch::from_content(b"total 250 0\n".to_vec(), TimeRange::default());
        spool.write(batch.seal(0)).await.expect("the commit");
        SpoolSource::new(spool.clone(), LinkIndex::FIRST, Lane::Fresh)
            .lease()
            .await
            .expect("the fresh line")
    });

    let mut source = SpoolSource::new(spool, LinkIndex::FIRST, Lane::Backlog);
    let mut leases = Vec::new();
    Box::new(move || {
        let _guards = (&dir, &fresh_lease);
        tasks.block_on(&runtime, async {
            for _ in 0..BATCHES_PER_TRANSACTION {
                leases.push(source.lease().await.expect("the backlog"));
            }
        });
        leases
            .iter()
            .map(|lease| usize::try_from(lease.batch().line_count()).expect("few"))
            .sum()
    })
}
