//! Microbenchmarks for individual processing steps, without sockets or other threads. `tests/instructions` runs this
//! program. Each workload is defined once and can be measured in two ways:
//!
//! ```text
//! micro --bench [FILTER]   measures wall time with divan; `--help` shows its options
//! micro names              lists the workloads, each with its number of lines
//! micro once NAME          runs one of them once, for callgrind, which counts the instructions of `measured`
//! ```
//!
//! Runs are deterministic: single-threaded, with fixed inputs. State that is reused between batches (compressors,
//! prepared statements, free pages) is warmed up first.
//!
//! - **check**: validates 1000 lines, in either canonical or unusual formats.
//! - **rules**: applies 50 rules to 1000 validated lines with previously seen names.
//! - **stomp-decode**: decodes frames. **stomp-session**: also interprets each SEND, checks its lines and
//!   writes its RECEIPT. Both get 1000 lines, with 500 or 1 in a SEND.
//! - **intake**: adds 900 validated lines of new series to an open batch, which is too few to seal it.
//!   **intake-known**: adds 450 lines of known series.
//! - **seal**: seals a batch of 1000 lines.
//! - **commit**, **lease**, **confirm**: commits 32 such batches in one transaction, leases them, or confirms
//!   them in one transaction. There is no checkpoint in any of them. Wall time includes the fsync,
//!   instructions do not.
//! - **catch-up**: hands those 32 batches to a link as a backlog that a fresh line has overtaken.
//! - **encode-plain**, **encode-zstd**: encodes those 32 batches as a link sends them, decompressed or as
//!   they are stored.
//! - **lease-fresh**, **encode-plain-fresh**: does the same for a link that keeps up, with batches that are
//!   still in memory.

mod lines;
mod spool_fixture;
mod workloads;

use std::hint::black_box;

use divan::Bencher;
use divan::counter::ItemsCount;

use crate::workloads::{MeasuredWork, WORKLOADS, Workload};

fn main() {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();

    match arguments[..] {
        ["names"] => {
            for workload in &WORKLOADS {
                println!("{workload} {}", workload.lines);
            }
        }
        ["once", name] => {
            let workload = WORKLOADS
                .iter()
                .find(|workload| workload.name == name)
                .expect("one of `micro names`");
            measured(&mut workload.prepare_work());
        }
        _ => divan::main(),
    }
}

/// Callgrind finds the work by the name of this function.
#[inline(never)]
fn measured(work: &mut MeasuredWork) -> usize {
    // `black_box` prevents a tail call, which would leave this function before the work begins.
    black_box(work())
}

// Each sample is one iteration. It prepares its own spool, and takes long enough for the clock.
#[divan::bench(args = WORKLOADS, sample_size = 1)]
fn lines(bencher: Bencher<'_, '_>, workload: &Workload) {
    let lines = ItemsCount::new(workload.lines);
    bencher
        .counter(lines)
        .with_inputs(|| workload.prepare_work())
        .bench_local_refs(measured);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_workload_does_all_its_lines() {
        for workload in WORKLOADS {
            assert_eq!(measured(&mut workload.prepare_work()), workload.lines, "{workload}");
        }
    }

    #[test]
    fn the_instructions_of_each_are_recorded() {
        let recorded = include_str!("instructions.txt").lines();
        let recorded = recorded.filter(|line| !line.starts_with('#'));
        let recorded: Vec<&str> = recorded.filter_map(|line| line.split(' ').next()).collect();
        assert_eq!(recorded, WORKLOADS.map(|workload| workload.name));
    }
}
