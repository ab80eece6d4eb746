//! Measures the resource usage of a rival's whole process tree.

use std::fs;

use anyhow::{Result, ensure};

use crate::usage;

/// The CPU seconds of `roots` and all their running descendants.
pub(crate) fn cpu_seconds(roots: &[u32]) -> Result<f64> {
    sum_over_process_tree(roots, usage::cpu_seconds)
}

/// The sum of the peak resident memory of each process.
pub(crate) fn peak_rss_mib(roots: &[u32]) -> Result<f64> {
    sum_over_process_tree(roots, usage::peak_rss_mib)
}

fn sum_over_process_tree(roots: &[u32], read_usage: fn(u32) -> Result<f64>) -> Result<f64> {
    // Descendants may have exited, but the root processes must run until the benchmark stops them.
    let values: Vec<f64> = process_tree(roots)
        .into_iter()
        .filter_map(|id| read_usage(id).ok())
        .collect();
    ensure!(values.len() >= roots.len(), "a rival has ended while it was measured");
    Ok(values.into_iter().sum())
}

fn process_tree(roots: &[u32]) -> Vec<u32> {
    let mut process_ids = roots.to_vec();
    let mut next = 0;
    while let Some(&id) = process_ids.get(next) {
        process_ids.extend(child_process_ids(id));
        next += 1;
    }
    process_ids
}

/// The children of all threads of a process, because `/proc` lists them by thread (proc(5)).
fn child_process_ids(id: u32) -> Vec<u32> {
    let Ok(threads) = fs::read_dir(format!("/proc/{id}/task")) else {
        return Vec::new();
    };

    let mut child_ids = Vec::new();
    for thread in threads.flatten() {
        let Ok(list) = fs::read_to_string(thread.path().join("children")) else {
            continue;
        };
        child_ids.extend(list.split_whitespace().filter_map(|id| id.parse::<u32>().ok()));
    }
    child_ids
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::{Command, Stdio};

    #[test]
    fn children_of_children_count() {
        let mut shell = Command::new("sh");
        let mut shell = shell.args(["-c", "cat; true"]).stdin(Stdio::piped()).spawn().unwrap();
        ::tests::wait::poll_until(std::time::Duration::from_secs(10), "the child of the shell", || {
            ::tests::wait::ok_if(process_tree(&[std::process::id()]).len() >= 3, "not yet")
        });
        assert!(peak_rss_mib(&[shell.id()]).unwrap() > 0.0);
        shell.kill().unwrap();
        shell.wait().unwrap();
    }
}
