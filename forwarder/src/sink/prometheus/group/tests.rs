use std::collections::BTreeMap;
use std::sync::Arc;

use proptest::collection::vec;
use proptest::prelude::*;

use super::*;
use crate::batch::{Batch, Encoding, LeaseKey, LeaseOwner, Part};

struct Nobody;

impl LeaseOwner for Nobody {
    fn release(&self, _: LeaseKey) {}
}

pub(in crate::sink::prometheus) fn lease(key: u64, lines: &str) -> Lease {
    let body = bytes::Bytes::from(lines.to_owned().into_bytes());
    let raw_bytes = u32::try_from(lines.len()).unwrap();
    let part = Part { seq: key, lines: 1, raw_bytes, body, plain: None };
    let batch = Batch { label: None, encoding: Encoding::Plain, parts: vec![part], accepted_ms: 0..=0 };
    Lease::new(LeaseKey(key), batch, Arc::new(Nobody))
}

fn group(leases: &[&str], known: Known) -> Group {
    let mut group = Group::new(known);
    for (key, lines) in leases.iter().enumerate() {
        assert!(group.add(lease(key as u64, lines), i64::MAX).is_ok());
    }
    group.arrange();
    group
}

/// Takes whole requests or nothing, as Prometheus does. It has all samples of each series, by time.
#[derive(Default)]
struct Database {
    series: BTreeMap<String, BTreeMap<i64, f64>>,
    /// It takes nothing before this time.
    oldest_ms: i64,
    requests: usize,
}

enum Verdict {
    Taken,
    Refused(SampleFault),
    TooOld,
}

impl Database {
    fn write(&mut self, group: &Group) -> Verdict {
        self.requests += 1;
        let before = self.series.clone();
        for Sample { name, value, time_ms } in group.next() {
            let series = self.series.entry(name.to_owned()).or_default();
            let verdict = match series.last_key_value() {
                _ if time_ms < self.oldest_ms => Verdict::TooOld,
                Some((last_ms, _)) if *last_ms > time_ms => Verdict::Refused(SampleFault::OutOfOrder),
                Some((last_ms, last)) if *last_ms == time_ms && *last != value => {
                    Verdict::Refused(SampleFault::Duplicate)
                }
                _ => {
                    series.insert(time_ms, value);
                    continue;
                }
            };
            self.series = before;
            return verdict;
        }
        Verdict::Taken
    }

    /// Sends the group to its end, or for so many requests. Returns the refused lines, and the finished leases.
    fn take(&mut self, group: &mut Group, requests: usize) -> (Vec<String>, Vec<u64>) {
        let (mut refused, mut done) = (Vec::new(), Vec::new());
        for _ in 0..requests {
            if group.is_over() {
                break;
            }
            match self.write(group) {
                Verdict::Taken => group.taken(),
                Verdict::Refused(fault) => group.refused(fault),
                Verdict::TooOld => group.too_old(),
            }
            refused.extend(group.take_refused().map(|(line, fault)| format!("{line}: {fault:?}")));
            done.extend(group.take_done(true).into_iter().map(|done| match done {
                Done::Taken(lease) => lease.end().0,
                Done::PutOff { .. } => panic!("this database puts nothing off"),
            }));
        }
        (refused, done)
    }
}

#[test]
fn only_samples_that_are_refused_alone_are_lost() {
    let mut database = Database::default();
    database.take(&mut group(&["a 1 10\n"], Known::default()), 1);
    let lines: String = (0..100).map(|number| format!("m{number} 1 10\n")).collect();
    let (refused, done) =
        database.take(&mut group(&[&lines, "a 1 9\na 2 10\na 3 11\n"], Known::default()), usize::MAX);
    assert_eq!(refused, ["a 1 9: OutOfOrder", "a 2 10: Duplicate"]);
    assert_eq!((done, database.series.len()), (vec![0, 1], 101));
    assert!(database.requests < 20, "{}", database.requests);
}

#[test]
fn a_batch_is_done_with_its_own_last_sample() {
    let mut database = Database::default();
    let mut group = group(&["a 1 1\nb 1 1\n", "a 1 2\n", "a 1 3\n"], Known::default());
    assert_eq!([1, 1, 1].map(|requests| database.take(&mut group, requests).1), [[0], [1], [2]]);
}

#[test]
fn the_last_value_of_a_time_counts() {
    let mut database = Database::default();
    let (refused, done) = database.take(&mut group(&["a 1 1\na 2 1\n"], Known::default()), usize::MAX);
    assert_eq!((refused.len(), done.len(), database.requests), (0, 1, 1));
    assert_eq!(database.series["a"][&1000], 2.0);
}

/// Otherwise a long outage would cost one request for each sample.
#[test]
fn samples_that_are_too_old_cost_few_requests() {
    let mut database = Database { oldest_ms: 900_500, ..Database::default() };
    let lines: String = (0..1000).map(|number| format!("m{number} 1 {number}\n")).collect();
    let (refused, _) = database.take(&mut group(&[&lines], Known::default()), usize::MAX);
    assert_eq!((refused.len(), database.series.len()), (901, 99));
    assert!(refused.iter().all(|line| line.ends_with(": TooOld")));
    assert!(database.requests < 25, "{}", database.requests);
}

#[test]
fn a_sample_of_the_future_is_not_sent() {
    let mut group = Group::new(Known::default());
    assert!(group.add(lease(0, "a 1 1\nb 1 3\n"), 2000).is_ok());
    group.arrange();
    let (refused, done) = Database::default().take(&mut group, usize::MAX);
    assert_eq!((refused, done), (vec!["b 1 3: InFuture".to_owned()], vec![0]));
}

/// Otherwise a database that takes few requests a second would get the same ones again and again.
#[test]
fn a_sample_with_an_answer_is_not_sent_again() {
    let (mut database, lines) = (Database::default(), "a 1 1\na 1 2\na 1 3\n");
    let mut first = group(&[lines], Known::default());
    database.take(&mut first, 2);
    let mut second = group(&[lines], first.take_known());
    let (refused, done) = database.take(&mut second, usize::MAX);
    assert_eq!((refused.len(), done.len(), database.requests), (0, 1, 3));
    assert!(second.take_known().answered.0.is_empty(), "a receipt ends the memory of a batch");
}

#[test]
fn the_last_value_of_a_time_also_counts_in_a_batch_that_comes_again() {
    let lines = "a 1 1\na 2 1\na 1 1\nb 1 1\nb 2 1\nc 1 1\nc 1 1\nd 1 1\nd 1 2\n";
    for requests in 0..2 {
        let (mut database, mut first) = (Database::default(), group(&[lines], Known::default()));
        database.take(&mut first, requests);
        let (refused, done) = database.take(&mut group(&[lines], first.take_known()), usize::MAX);
        assert_eq!((refused.len(), done.len()), (0, 1));
        assert_eq!(["a", "b", "c"].map(|name| database.series[name][&1000]), [1.0, 2.0, 1.0]);
    }
}

proptest! {
    /// The answer to one request is lost, and the batches without a receipt are sent again.
    #[test]
    fn a_lost_answer_loses_no_sample(batches in vec(vec((0..5_u8, 1..4_u8), 1..20), 1..5), requests in 0..10_usize) {
        let (mut clock, mut expected) = (0_i64, BTreeMap::<String, BTreeMap<i64, f64>>::new());
        let batches: Vec<String> = batches.iter().map(|samples| {
            samples.iter().map(|(series, later)| {
                clock += i64::from(*later);
                expected.entry(format!("m{series}")).or_default().insert(clock * 1000, clock as f64);
                format!("m{series} {clock} {clock}\n")
            }).collect()
        }).collect();
        let batches: Vec<&str> = batches.iter().map(String::as_str).collect();
        let mut database = Database::default();
        let mut first = group(&batches, Known::default());
        let (refused, done) = database.take(&mut first, requests);
        prop_assert!(refused.is_empty());
        database.write(&first);
        let again: Vec<&str> = (0..).zip(&batches).filter(|(key, _)| !done.contains(key)).map(|(_, it)| *it).collect();
        let (refused, _) = database.take(&mut group(&again, first.take_known()), usize::MAX);
        prop_assert!(refused.is_empty(), "{:?}", refused);
        prop_assert_eq!(database.series, expected);
    }
}

/// One refused series in a hundred used to cost a search in each round.
#[test]
fn a_series_that_was_refused_costs_one_request_for_each_sample() {
    let mut database = Database::default();
    let later: String = (0..3).map(|bad| format!("m{bad} 1 1000\n")).collect();
    database.take(&mut group(&[&later], Known::default()), usize::MAX);
    let round =
        |second: i64| -> String { (0..300).map(|number| format!("m{number} 1 {second}\n")).collect() };
    let mut first = group(&[&round(1)], Known::default());
    database.take(&mut first, usize::MAX);
    database.requests = 0;
    let rounds: String = (2..102).map(round).collect();
    let (refused, done) = database.take(&mut group(&[&rounds], first.take_known()), usize::MAX);
    assert_eq!((refused.len(), done.len(), database.requests), (300, 1, 400));
}

/// Sends the group to its end. Puts off each request with a series that begins so. Returns the batches that were taken,
/// those that were put off, and the requests.
fn take_without(begin: &str, group: &mut Group) -> (Vec<u64>, Vec<u64>, usize) {
    let (mut taken, mut put_off, mut requests) = (Vec::new(), Vec::new(), 0);
    while !group.is_over() {
        requests += 1;
        if group.next().any(|sample| sample.name.starts_with(begin)) {
            group.put_off("no");
        } else {
            group.taken();
        }
    }
    for done in group.take_done(true) {
        match done {
            Done::Taken(lease) => taken.push(lease.end().0),
            Done::PutOff { lease, .. } => {
                assert!(lease.batch().parts.iter().all(|part| part.body.starts_with(begin.as_bytes())));
                put_off.push(lease.end().0);
            }
        }
    }
    (taken, put_off, requests)
}

#[test]
fn a_batch_that_was_put_off_sends_only_the_rest_later() {
    let lines = "a 1 1\nnew 1 1\nb 1 1\nnew 1 2\n";
    let mut first = group(&[lines, "a 1 2\n"], Known::default());
    assert_eq!(take_without("new", &mut first).1, [0]);
    let mut again = group(&[lines], first.take_known());
    assert_eq!(again.next().map(|sample| sample.time_ms).collect::<Vec<_>>(), [1000]);
    assert_eq!(take_without("none", &mut again), (vec![0], vec![], 2));
    assert!(take_without("none", &mut group(&[lines], again.take_known())).2 == 2, "it is forgotten");
}

/// One of them shows whether the database takes them again.
#[test]
fn series_that_were_put_off_cost_one_request_together() {
    let round =
        |second: i64| -> String { (0..20).map(|number| format!("new{number} 1 {second}\n")).collect() };
    let mut first = group(&["a 1 1\n", &round(1)], Known::default());
    take_without("new", &mut first);
    let mut second = group(&["a 1 2\n", &round(2), &round(3)], first.take_known());
    assert_eq!(take_without("new", &mut second), (vec![0], vec![1, 2], 2));
    let mut third = group(&["a 1 4\n", &round(4)], second.take_known());
    assert_eq!(take_without("none", &mut third), (vec![0, 1], vec![], 3));
}

#[test]
fn thousands_of_series_without_room_cost_few_requests() {
    let new: String = (0..5000).map(|number| format!("new{number} 1 1\n")).collect();
    let (taken, put_off, requests) = take_without("new", &mut group(&[&new], Known::default()));
    assert_eq!((taken.len(), put_off.len()), (0, 1));
    assert!(requests < 100, "{requests}");
}

/// A quiet agent has a backlog of hours in one group.
#[test]
fn a_rare_series_does_not_run_ahead_of_a_frequent_one() {
    let line = |second| match second % 300 {
        0 => format!("often 1 {second}\nrare 1 {second}\n"),
        _ => format!("often 1 {second}\n"),
    };
    let mut group = group(&[&(10..10_000).step_by(10).map(line).collect::<String>()], Known::default());
    let (mut database, mut refused) = (Database::default(), Vec::new());
    while !group.is_over() {
        let latest_ms = group.next().map(|sample| sample.time_ms).max().unwrap();
        refused.extend(database.take(&mut group, 1).0);
        database.oldest_ms = database.oldest_ms.max(latest_ms - 3_600_000);
    }
    assert_eq!((refused, database.series["often"].len()), (vec![], 999));
}

#[test]
fn a_sample_that_is_too_old_takes_no_newer_one_of_the_series_that_were_put_off() {
    let mut first = group(&["new0 1 1\nnew1 1 1\nnew2 1 1\n"], Known::default());
    take_without("new", &mut first);
    let mut second = group(&["new0 1 60\nnew1 1 60\nnew2 1 2\n"], first.take_known());
    let (refused, _) = Database { oldest_ms: 50_000, ..Database::default() }.take(&mut second, usize::MAX);
    assert_eq!(refused, ["new2 1 2: TooOld"]);
}
