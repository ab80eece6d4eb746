//! Tests the sink against a database that rejects out-of-order samples.

use std::collections::BTreeMap;

use super::*;

/// All stored samples, by name and timestamp in seconds.
type Stored = Arc<Mutex<BTreeMap<String, BTreeMap<i64, String>>>>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Manner {
    /// Accepts a whole request or nothing.
    Prometheus,
    /// Stores the valid samples of a rejected request.
    Mimir,
}

struct Database {
    fixture: Fixture,
    stored: Stored,
    /// The number of upcoming write requests whose responses are lost.
    loses_answer: Arc<AtomicUsize>,
}

impl Database {
    /// Starts a database that rejects timestamps before `oldest`, in seconds.
    async fn new(manner: Manner, oldest: i64) -> Self {
        let (stored, loses_answer) = (Stored::default(), Arc::<AtomicUsize>::default());
        let (series, loses) = (Arc::clone(&stored), Arc::clone(&loses_answer));
        let fixture = Fixture::database(move |samples| {
            let mut series = series.lock();
            let fields = |sample: &String| {
                let [name, value, second] = sample.split(' ').collect::<Vec<_>>()[..] else {
                    panic!("{sample}")
                };
                (name.to_owned(), second.parse::<i64>().unwrap(), value.to_owned())
            };
            let fault = |(name, second, _): &(String, i64, String)| {
                let last = series.get(name).and_then(BTreeMap::last_key_value).map_or(0, |(last, _)| *last);
                match manner {
                    _ if *second >= oldest.max(last) => None,
                    Manner::Prometheus if *second < oldest => Some("out of bounds"),
                    Manner::Prometheus => Some("out of order sample"),
                    Manner::Mimir if *second < oldest => Some("(err-mimir-sample-timestamp-too-old)"),
                    Manner::Mimir => Some("(err-mimir-sample-out-of-order)"),
                }
            };
            let first_fault = samples.iter().map(fields).find_map(|it| fault(&it));
            let is_kept = |it: &_| first_fault.is_none() || manner == Manner::Mimir && fault(it).is_none();
            for (name, second, value) in Vec::from_iter(samples.iter().map(fields).filter(is_kept)) {
                let own = series.entry(name).or_default();
                assert!(
                    own.last_key_value().is_none_or(|(last, _)| *last <= second),
                    "Prometheus silently drops it"
                );
                own.insert(second, value);
            }
            match first_fault {
                _ if loses
                    .try_update(Ordering::Relaxed, Ordering::Relaxed, |it| it.checked_sub(1))
                    .is_ok() =>
                {
                    String::new()
                }
                Some(text) => answer(400, "", text),
                None => TAKEN.to_owned(),
            }
        });
        Self { fixture: fixture.await, stored, loses_answer }
    }

    fn samples(&self) -> usize {
        self.stored.lock().values().map(BTreeMap::len).sum()
    }

    /// Sends `batches` together in a new session. Returns the set-aside lines and the number of requests used.
    async fn send(&self, batches: &[String]) -> (Vec<String>, usize) {
        let mut sink = self.fixture.open().await.unwrap();
        let before = self.fixture.requests.load(Ordering::Relaxed);
        let left = set_aside(&mut sink, batches).await.unwrap();
        (left, self.fixture.requests.load(Ordering::Relaxed) - before)
    }
}

fn scrape(series: usize, second: i64) -> String {
    (0..series).map(|number| format!("m{number} 1 {second}\n")).collect()
}

#[tokio::test]
async fn a_backlog_of_few_series_goes_in_one_request_and_the_last_value_counts() {
    let database = Database::new(Manner::Prometheus, 0).await;
    let batches =
        Vec::from_iter((1..=200).rev().map(|second| scrape(5, second)).chain(["m0 2 7\n".to_owned()]));
    let probes_after_first_success = 2;
    assert_eq!(database.send(&batches).await, (Vec::new(), 1 + probes_after_first_success));
    assert_eq!((database.samples(), &*database.stored.lock()["m0"][&7]), (1000, "2"));
}

#[tokio::test]
async fn samples_out_of_order_cost_requests_by_the_batch_and_not_by_the_sample() {
    let database = Database::new(Manner::Prometheus, 0).await;
    database.send(&[scrape(1900, 100)]).await;
    let (left, requests) = database.send(&Vec::from_iter((1..=13).map(|second| scrape(1900, second)))).await;
    assert_eq!(left.len(), 24_700);
    assert!(requests < 70, "{requests}");
}

#[tokio::test]
async fn a_series_that_is_always_late_does_not_affect_others() {
    for manner in [Manner::Prometheus, Manner::Mimir] {
        let database = Database::new(manner, 0).await;
        database.send(&["m7 1 1000\n".to_owned()]).await;
        database.send(&[scrape(500, 1)]).await;
        let (left, requests) = database.send(&[(2..5).map(|second| scrape(500, second)).collect()]).await;
        assert_eq!(left, ["m7 1 2", "m7 1 3", "m7 1 4"], "{manner:?}");
        assert!(requests <= 6, "{requests}");
        assert_eq!(database.samples(), 1 + 4 * 499);
    }
}

#[tokio::test]
async fn current_samples_are_delivered_despite_a_backlog_that_is_too_old() {
    let now = Clock::system().now_seconds();
    let database = Database::new(Manner::Prometheus, now - 3600).await;
    let (left, requests) =
        database.send(&Vec::from_iter((0..180).rev().map(|ago| scrape(20, now - 60 * ago)))).await;
    assert!((119 * 20..128 * 20).contains(&left.len()) && requests < 15, "{} in {requests}", left.len());
    assert_eq!(database.samples() + left.len(), 180 * 20);
}

/// Each rejection removes only a few samples, so there are many consecutive rejections.
#[tokio::test]
async fn a_long_search_needs_no_deep_stack() {
    let now = Clock::system().now_seconds();
    let database = Database::new(Manner::Prometheus, now + 3600).await;
    let (left, requests) =
        database.send(&Vec::from_iter((1..=300).map(|ahead| scrape(1, now + 60 + ahead)))).await;
    assert_eq!(left.len(), 300, "after {requests} requests");
}

/// The database would reject the resent samples as out of order.
#[tokio::test]
async fn a_request_whose_response_is_lost_is_not_rejected_afterwards() {
    for (manner, lost) in [Manner::Prometheus, Manner::Mimir].into_iter().flat_map(|it| [(it, 1), (it, 4)]) {
        let database = Database::new(manner, 0).await;
        let batches = Vec::from_iter((1..=8).map(|second| scrape(30, second)));
        let mut sink = database.fixture.open().await.unwrap();
        database.loses_answer.store(lost, Ordering::Relaxed);
        let first = set_aside(&mut sink, &batches[..5]).await;
        drop(sink);
        assert_eq!(first.is_ok(), lost == 1);
        let again = if first.is_ok() { &batches[5..] } else { &batches };
        assert_eq!((first.unwrap_or_default(), database.send(again).await.0), (Vec::new(), Vec::new()));
        assert_eq!(database.samples(), 8 * 30);
    }
}

/// An agent that was killed does not know which batches the database has.
#[tokio::test]
async fn new_batches_are_not_rejected_with_duplicates() {
    let database = Database::new(Manner::Prometheus, 0).await;
    let batches = Vec::from_iter((1..=40).map(|second| scrape(50, second)));
    database.send(&batches[..17]).await;
    database.send(&batches).await;
    assert_eq!(database.samples(), 40 * 50);
}

/// The agent is killed after the database has stored some batches. The next response may be lost as well.
#[tokio::test]
async fn no_sample_is_skipped_after_a_restart() {
    for (series, stored, lost) in
        [3, 50].into_iter().flat_map(|it| [(it, 17, 0), (it, 17, 1), (it, 2, 1), (it, 38, 1)])
    {
        let mut database = Database::new(Manner::Prometheus, 0).await;
        let batches = Vec::from_iter((1..=40).map(|second| scrape(series, second)));
        database.send(&batches[..stored]).await;
        database.fixture.memory = LinkMemory::default();
        database.send(&["unrelated 1 1\n".to_owned()]).await;
        let mut sink = database.fixture.open().await.unwrap();
        database.loses_answer.store(lost, Ordering::Relaxed);
        set_aside(&mut sink, &batches).await.unwrap();
        assert_eq!(database.samples(), 40 * series + 1, "{stored} batches stored, {lost} responses lost");
    }
}

#[tokio::test]
async fn a_lost_response_to_hundreds_of_batches_sets_nothing_aside() {
    let database = Database::new(Manner::Prometheus, 0).await;
    let mut sink = database.fixture.open().await.unwrap();
    database.loses_answer.store(1, Ordering::Relaxed);
    let batches = Vec::from_iter((1..=300).map(|second| scrape(10, second)));
    assert_eq!((set_aside(&mut sink, &batches).await.unwrap(), database.samples()), (Vec::new(), 3000));
}

#[test]
fn a_retry_shares_no_request_with_fresh_batches() {
    let mut waiting = Waiting::default();
    for (key, is_retry) in (0..).zip([true, true, false]) {
        let mut lease = lease(key, &format!("m{key} 1 1\n"));
        lease.is_retry = is_retry;
        assert!(waiting.push(lease, &[]).is_none());
    }
    assert_eq!([(); 2].map(|()| waiting.next_job(usize::MAX).len()), [2, 1]);
}

#[tokio::test]
async fn every_sample_is_stored_or_set_aside() {
    for (seed, manner) in (0..12).zip([Manner::Prometheus, Manner::Mimir].into_iter().cycle()) {
        let (mut random, now) = (fastrand::Rng::with_seed(seed), Clock::system().now_seconds());
        let database = Database::new(manner, now - 3600).await;
        for round in 0..4 {
            let mut line = |_| {
                let late = if random.u64(..12) < seed {
                    random.i64(..5000).rem_euclid(5000)
                } else {
                    random.i64(0..10)
                };
                format!("m{} 1 {}\n", random.u8(..40), now - 100 + 10 * round - late)
            };
            let batches = Vec::from_iter((0..5).map(|_| (0..30).map(&mut line).collect::<String>()));
            let (left, _) = database.send(&batches).await;
            for line in batches.iter().flat_map(|batch| batch.lines()) {
                let (name, second) = line.split_once(" 1 ").unwrap();
                let is_stored = database
                    .stored
                    .lock()
                    .get(name)
                    .is_some_and(|it| it.contains_key(&second.parse().unwrap()));
                assert!(is_stored || left.iter().any(|it| it == line), "{line} with seed {seed}");
            }
        }
    }
}

#[test]
fn only_batches_of_one_sender_share_a_request_and_each_waits_only_for_its_series() {
    let mut waiting = Waiting::default();
    for (key, (id, lines)) in
        (0..).zip([(1, "a 1 1\n"), (2, "b 1 1\n"), (1, "a 1 2\nc 1 1\n"), (2, "c 1 2\n"), (2, "b 1 2\n")])
    {
        let mut lease = lease(key, "");
        lease.leave(
            crate::remote_write::from_lines(&Sender { id, ..Sender::default() }, lines.as_bytes()).unwrap(),
        );
        assert!(waiting.push(lease, &[]).is_none());
    }
    let keys = |job: &[waiting::Load]| Vec::from_iter(job.iter().map(|load| load.lease.key().0));
    let [first, second, none] = [(); 3].map(|()| waiting.next_job(usize::MAX));
    assert_eq!([keys(&first), keys(&second), keys(&none)], [vec![0, 2], vec![1, 4], vec![]]);
    first.iter().for_each(|load| waiting.ended(load));
    assert_eq!(keys(&waiting.next_job(usize::MAX)), [3]);
}

/// A late sample is indistinguishable from a duplicate.
#[tokio::test]
async fn a_late_sample_vouches_for_no_other_series() {
    let database = Database::new(Manner::Prometheus, 0).await;
    database.send(&["late 1 5\n".to_owned()]).await;
    let mut sink = database.fixture.open().await.unwrap();
    database.loses_answer.store(1, Ordering::Relaxed);
    let batch = format!("late 1 4\nlate 1 6\n{}{}", scrape(500, 6), scrape(500, 7));
    assert_eq!(set_aside(&mut sink, &[batch]).await.unwrap(), ["late 1 4"]);
    assert_eq!(database.samples(), 1002);
}

#[tokio::test]
async fn a_sender_whose_samples_are_all_rejected_gets_one_search() {
    let database = Database::new(Manner::Prometheus, 0).await;
    database.send(&[scrape(1900, 100)]).await;
    let mut requests = 0;
    for second in 1..=13 {
        requests += database.send(&[scrape(1900, second)]).await.1;
    }
    assert!(requests < 70, "{requests}");
}

#[test]
fn a_series_that_changes_its_kind_continues_in_the_next_request() {
    use crate::remote_write::Kind::{Float, FloatHistogram, Histogram};
    let kinds = [(1, Histogram), (2, Float), (1, Histogram), (1, Float), (2, Float), (1, FloatHistogram)];
    let sample = |(id, (series, kind))| waiting::Sample {
        id,
        series,
        kind,
        time_ms: i64::try_from(id).unwrap(),
        batch: (0, 0),
        entry: bytes::Bytes::new(),
    };
    let samples = Vec::from_iter(kinds.into_iter().enumerate().map(sample));
    let requests = search::requests(Vec::from_iter(&samples), &mut [search::Fate::Open; 6], false);
    let ids = Vec::from_iter(requests.iter().map(|part| Vec::from_iter(part.iter().map(|it| it.id))));
    assert_eq!(ids, [&[0, 1, 2, 4][..], &[3], &[5]]);
}

#[tokio::test]
async fn a_rejected_tenant_does_not_block_others_for_long() {
    let refuses = Arc::<AtomicUsize>::default();
    let status = Arc::clone(&refuses);
    let server = Fixture::database(move |_| {
        if status.load(Ordering::Relaxed) == 1 { answer(403, "", "") } else { TAKEN.to_owned() }
    })
    .await;
    let send = async |tenant: &str| {
        refuses.store(0, Ordering::Relaxed);
        let (mut sink, mut lease) = (server.open().await.unwrap(), lease(1, ""));
        refuses.store(usize::from(tenant == "bad"), Ordering::Relaxed);
        let sender = Sender { tenant: vec![tenant.into()], ..Sender::default() };
        lease.leave(crate::remote_write::from_lines(&sender, b"a 1 1\n").unwrap());
        sink.send(lease).await.unwrap();
        let event = sink.event().await;
        server.memory.lock().failing.values_mut().for_each(|since| *since -= Duration::from_secs(30));
        event
    };
    assert!(
        send("bad").await.is_err() && send("bad").await.is_err(),
        "the database may be rejecting every tenant"
    );
    assert!(matches!(send("good").await, Ok(Event::Confirmed(..))));
    assert!(
        matches!(send("bad").await, Ok(Event::PutOff { reason, .. }) if reason == SampleFault::Tenant.reason())
    );
}
