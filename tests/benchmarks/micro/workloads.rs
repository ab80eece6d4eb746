//! Defines each workload's name, line count and setup.

use std::fmt;
use std::hint::black_box;
use std::sync::Arc;

use agent::ingest::intake::{DEFAULT_QUEUE, Intake};
use agent::ingest::route::Router;
use agent::ingest::rules::Rules;
use agent::metrics::Metrics;
use agent::stomp::Settings;
use agent::stomp::probe::Probe;
use forwarder::{Clock, Epoch, wire};
use futures_util::FutureExt as _;
use line::{Checked, check};
use line::{Input, Sender};
use topology::Topology;
use topology::model::Encoding;

use crate::lines::{self, BATCH_LINES, QUEUE};
use crate::store::{self, BATCHES, Store};

/// The work that is measured. It runs once and returns how many lines it processed.
pub(crate) type Work = Box<dyn FnMut() -> usize>;

/// One processing step.
#[derive(Clone, Copy)]
pub(crate) struct Workload {
    pub(crate) name: &'static str,
    pub(crate) lines: usize,
    prepare: fn() -> Work,
}

const STORED_LINES: usize = BATCHES * BATCH_LINES;
/// Less than a full batch.
const INTAKE_LINES: usize = 900;

pub(crate) const ALL: [Workload; 19] = [
    workload("check-usual", BATCH_LINES, || checking(lines::usual(BATCH_LINES))),
    workload("check-odd", BATCH_LINES, || checking(lines::odd(BATCH_LINES))),
    workload("rules-idle", BATCH_LINES, || ruling("{ drop: none.** }")),
    workload("rules-drop-all", BATCH_LINES, || ruling("{ drop: bench.** }")),
    workload("rules-rename-all", BATCH_LINES, || ruling("{ rename: bench.*.**, to: $2.$1 }")),
    workload("stomp-decode-500", BATCH_LINES, || decoding(500)),
    workload("stomp-decode-1", BATCH_LINES, || decoding(1)),
    workload("stomp-session-500", BATCH_LINES, || session(500)),
    workload("stomp-session-1", BATCH_LINES, || session(1)),
    workload("intake", INTAKE_LINES, || intake(1, INTAKE_LINES)),
    workload("intake-known", INTAKE_LINES / 2, || intake(INTAKE_LINES / 2, INTAKE_LINES / 2)),
    workload("seal", BATCH_LINES, sealing),
    workload("commit", STORED_LINES, committing),
    workload("lease", STORED_LINES, || leasing(Store::store)),
    workload("lease-fresh", STORED_LINES, || leasing(Store::keep)),
    workload("encode-plain", STORED_LINES, || encoding(Encoding::Plain, Store::store)),
    workload("encode-plain-fresh", STORED_LINES, || encoding(Encoding::Plain, Store::keep)),
    workload("encode-zstd", STORED_LINES, || encoding(Encoding::Zstd, Store::store)),
    workload("confirm", STORED_LINES, confirming),
];

const fn workload(name: &'static str, lines: usize, prepare: fn() -> Work) -> Workload {
    Workload { name, lines, prepare }
}

impl Workload {
    pub(crate) fn prepared(&self) -> Work {
        (self.prepare)()
    }
}

impl fmt::Display for Workload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name)
    }
}

fn checking(body: Vec<u8>) -> Work {
    let mut checked = Checked::default();
    again(move || {
        checked.clear();
        check(&body, 1_700_000_000, &mut checked);
        checked.count() as usize + checked.refused.len()
    })
}

/// Applies 49 rules that match nothing, followed by the `last` rule.
fn ruling(last: &str) -> Work {
    let unmatched_rules: Vec<_> =
        (0..49).map(|number| format!("{{ drop: bench.*.debug{number}.** }}")).collect();
    let yaml = format!("mesh: m\nagents: {{ a: {{ rules: [{}, {last}] }} }}", unmatched_rules.join(", "));
    let rules = Rules::new(&Topology::parse(&yaml).expect("a topology").agents[0].rules);

    let mut batches = [Checked::default(), Checked::default()];
    for batch in &mut batches {
        check(&lines::usual(BATCH_LINES), 0, batch);
    }

    let mut batches = batches.into_iter();
    again(move || {
        let mut checked = batches.next().expect("it is done twice");
        let lines = checked.count() as usize;
        rules.apply(&mut checked);
        lines
    })
}

fn decoding(lines_per_send: usize) -> Work {
    let mut probe = probe();
    let bytes = lines::sends(lines_per_send);
    again(move || probe.decode(&bytes) * lines_per_send)
}

fn session(lines_per_send: usize) -> Work {
    let mut probe = probe();
    let bytes = lines::sends(lines_per_send);
    again(move || {
        let (lines, receipt_bytes) = probe.take(&bytes);
        assert!(receipt_bytes > 0);
        lines as usize
    })
}

fn probe() -> Probe {
    Probe::new(Settings::new("micro", "micro", vec![QUEUE.to_owned()]))
}

/// Runs the work once before it is measured.
fn again(mut work: impl FnMut() -> usize + 'static) -> Work {
    work();
    Box::new(work)
}

/// Ingests one line for each of `series` series. The first `known` series have been seen before.
fn intake(known: usize, series: usize) -> Work {
    let (spool, spool_guard) = store::handle();
    let metrics = Arc::new(Metrics::new().expect("metrics"));
    let intake = Intake::new(Router::to_one_link(), spool, metrics, Clock::system(), None);
    let sender = Sender { input: Input::Stomp, peer: "192.0.2.1".into() };

    let checked = |count| {
        let mut checked = Checked::default();
        check(&lines::usual(count), 0, &mut checked);
        checked
    };
    let ingest = move |checked: &mut Checked| {
        let lines = checked.count() as usize;
        let pending = intake.take(&sender, DEFAULT_QUEUE, checked).now_or_never();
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

fn sealing() -> Work {
    black_box(store::batch().seal(0));

    let mut batch = Some(store::batch());
    Box::new(move || {
        let batch = batch.take().expect("it is done once");
        let lines = batch.lines as usize;
        black_box(batch.seal(0));
        lines
    })
}

fn committing() -> Work {
    let mut store = Store::used();
    Box::new(move || store.commit())
}

fn leasing(commit: fn(&mut Store)) -> Work {
    let mut store = Store::used();
    commit(&mut store);
    Box::new(move || black_box(store.lease()).iter().map(store::lines).sum())
}

fn encoding(form: Encoding, commit: fn(&mut Store)) -> Work {
    let mut store = Store::used();
    commit(&mut store);
    let mut leased = store.lease();

    // Use a fixed epoch, because the instruction count for formatting a random epoch depends on its digits.
    for lease in &mut leased {
        if let Some(origin) = &mut lease.batch.label {
            origin.epoch = Epoch([0xab; 16]);
        }
    }

    again(move || {
        let line_counts = leased.iter().map(|leased| {
            black_box(wire::encode(&leased.batch, "micro", "micro", form).expect("what was sealed"));
            store::lines(leased)
        });
        line_counts.sum()
    })
}

fn confirming() -> Work {
    let mut store = Store::used();
    store.store();
    let leased = store.lease();
    Box::new(move || {
        store.confirm(&leased);
        leased.iter().map(store::lines).sum()
    })
}
