//! Tests the sink against a database that rejects out-of-order samples.

use std::collections::BTreeMap;

use super::*;

/// All stored samples, by name and timestamp in seconds.
type Stored = BTreeMap<String, BTreeMap<i64, String>>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Manner {
    /// Accepts a whole request or nothing.
    Prometheus,
    /// Stores the valid samples of a rejected request.
    Mimir,
}

impl Manner {
    /// Writes one request to `storage`, and returns the first error. Timestamps before `oldest` are too old.
    fn write_samples(self, storage: &mut Stored, samples: &[String], oldest: i64) -> Option<&'static str> {
        let mut first_error = None;
        let mut valid_samples = Vec::new();
        for sample in samples {
            let fields: Vec<_> = sample.split(' ').collect();
            let [name, value, second] = fields[..] else { panic!("{sample}") };
            let second: i64 = second.parse().unwrap();

            let latest = storage.get(name).and_then(BTreeMap::last_key_value).map_or(0, |(time, _)| *time);
            if second >= oldest.max(latest) {
                valid_samples.push((name, second, value));
                continue;
            }

            first_error.get_or_insert(match self {
                Self::Prometheus if second < oldest => "out of bounds",
                Self::Prometheus => "out of order sample",
                Self::Mimir if second < oldest => "(err-mimir-sample-timestamp-too-old)",
                Self::Mimir => "(err-mimir-sample-out-of-order)",
            });
        }

        if first_error.is_some() && self == Self::Prometheus {
            return first_error;
        }

        for (name, second, value) in valid_samples {
            let series = storage.entry(name.to_owned()).or_default();
            let is_in_order = series.last_key_value().is_none_or(|(latest, _)| *latest <= second);
            assert!(is_in_order, "Prometheus silently drops it");
            series.insert(second, value.to_owned());
        }
        first_error
    }
}

struct Database {
    fixture: Fixture,
    stored: Arc<Mutex<Stored>>,
    /// The number of upcoming write requests whose responses are lost.
    loses_answer: Arc<AtomicUsize>,
}

impl Database {
    /// Starts a database that rejects timestamps before `oldest`, in seconds.
    async fn new(flavor: Manner, oldest: i64) -> Self {
        let storage = Arc::<Mutex<Stored>>::default();
        let responses_to_lose = Arc::<AtomicUsize>::default();

        let server_storage = Arc::clone(&storage);
        let remaining_losses = Arc::clone(&responses_to_lose);
        let server = Fixture::database(move |samples| {
            let first_error = flavor.write_samples(&mut server_storage.lock(), &samples, oldest);

            if remaining_losses.load(Ordering::Relaxed) > 0 {
                remaining_losses.fetch_sub(1, Ordering::Relaxed);
                return String::new();
            }

            match first_error {
                Some(text) => answer(400, "", text),
                None => TAKEN.to_owned(),
            }
        })
        .await;

        Self { fixture: server, stored: storage, loses_answer: responses_to_lose }
    }

    fn samples(&self) -> usize {
        self.stored.lock().values().map(BTreeMap::len).sum()
    }

    /// Sends `batches` together in a new session. Returns the set-aside lines and the number of requests used.
    async fn send(&self, batches: &[String]) -> (Vec<String>, usize) {
        let mut sink = self.fixture.open().await.unwrap();
        let earlier_requests = self.fixture.request_count();
        let rejected_lines = set_aside(&mut sink, batches).await.unwrap();
        (rejected_lines, self.fixture.request_count() - earlier_requests)
    }
}

fn scrape(series: usize, second: i64) -> String {
    (0..series).map(|number| format!("m{number} 1 {second}\n")).collect()
}

/// One batch for each timestamp.
fn scrape_batches(series: usize, seconds: impl Iterator<Item = i64>) -> Vec<String> {
    seconds.map(|second| scrape(series, second)).collect()
}

#[tokio::test]
async fn a_backlog_of_few_series_goes_in_one_request_and_the_last_value_counts() {
    let database = Database::new(Manner::Prometheus, 0).await;
    let mut batches = scrape_batches(5, (1..=200).rev());
    batches.push("m0 2 7\n".to_owned());

    let probes_after_first_success = 2;
    assert_eq!(database.send(&batches).await, (Vec::new(), 1 + probes_after_first_success));
    assert_eq!(database.samples(), 1000);
    assert_eq!(database.stored.lock()["m0"][&7], "2");
}

#[tokio::test]
async fn samples_out_of_order_cost_requests_by_the_batch_and_not_by_the_sample() {
    let database = Database::new(Manner::Prometheus, 0).await;
    database.send(&[scrape(1900, 100)]).await;

    let (rejected_lines, requests) = database.send(&scrape_batches(1900, 1..=13)).await;

    assert_eq!(rejected_lines.len(), 24_700);
    assert!(requests < 70, "{requests}");
}

#[tokio::test]
async fn a_series_that_is_always_late_does_not_affect_others() {
    for flavor in [Manner::Prometheus, Manner::Mimir] {
        let database = Database::new(flavor, 0).await;
        database.send(&["m7 1 1000\n".to_owned()]).await;
        database.send(&[scrape(500, 1)]).await;

        let (rejected_lines, requests) =
            database.send(&[(2..5).map(|second| scrape(500, second)).collect()]).await;

        assert_eq!(rejected_lines, ["m7 1 2", "m7 1 3", "m7 1 4"], "{flavor:?}");
        assert!(requests <= 6, "{requests}");
        assert_eq!(database.samples(), 1 + 4 * 499);
    }
}

#[tokio::test]
async fn current_samples_are_delivered_despite_a_backlog_that_is_too_old() {
    let now = Clock::system().now_seconds();
    let database = Database::new(Manner::Prometheus, now - 3600).await;
    let batches = scrape_batches(20, (0..180).rev().map(|minutes| now - 60 * minutes));

    let (rejected_lines, requests) = database.send(&batches).await;

    assert!((119 * 20..128 * 20).contains(&rejected_lines.len()), "{}", rejected_lines.len());
    assert!(requests < 15, "{requests}");
    assert_eq!(database.samples() + rejected_lines.len(), 180 * 20);
}

/// Each rejection removes only a few samples, so there are many consecutive rejections.
#[tokio::test]
async fn a_long_search_needs_no_deep_stack() {
    let now = Clock::system().now_seconds();
    let database = Database::new(Manner::Prometheus, now + 3600).await;
    let batches = scrape_batches(1, (1..=300).map(|seconds| now + 60 + seconds));

    let (rejected_lines, requests) = database.send(&batches).await;

    assert_eq!(rejected_lines.len(), 300, "after {requests} requests");
}

/// The database would reject the resent samples as out of order.
#[tokio::test]
async fn a_request_whose_response_is_lost_is_not_rejected_afterwards() {
    for (flavor, lost_responses) in
        [(Manner::Prometheus, 1), (Manner::Prometheus, 4), (Manner::Mimir, 1), (Manner::Mimir, 4)]
    {
        let database = Database::new(flavor, 0).await;
        let batches = scrape_batches(30, 1..=8);
        let mut sink = database.fixture.open().await.unwrap();

        database.loses_answer.store(lost_responses, Ordering::Relaxed);
        let first_result = set_aside(&mut sink, &batches[..5]).await;
        drop(sink);
        assert_eq!(first_result.is_ok(), lost_responses == 1);

        let unconfirmed_batches = if first_result.is_ok() { &batches[5..] } else { &batches };
        let (rejected_lines, _) = database.send(unconfirmed_batches).await;

        assert_eq!(first_result.unwrap_or_default(), [""; 0]);
        assert_eq!(rejected_lines, [""; 0]);
        assert_eq!(database.samples(), 8 * 30);
    }
}

/// An agent that was killed does not know which batches the database has.
#[tokio::test]
async fn new_batches_are_not_rejected_with_duplicates() {
    let database = Database::new(Manner::Prometheus, 0).await;
    let batches = scrape_batches(50, 1..=40);

    database.send(&batches[..17]).await;
    database.send(&batches).await;

    assert_eq!(database.samples(), 40 * 50);
}

/// The agent is killed after the database has stored some batches. The next response may be lost as well.
#[tokio::test]
async fn no_sample_is_skipped_after_a_restart() {
    for series in [3, 50] {
        for (stored_batches, lost_responses) in [(17, 0), (17, 1), (2, 1), (38, 1)] {
            let mut database = Database::new(Manner::Prometheus, 0).await;
            let batches = scrape_batches(series, 1..=40);
            database.send(&batches[..stored_batches]).await;

            database.fixture.memory = LinkMemory::default();
            database.send(&["unrelated 1 1\n".to_owned()]).await;
            let mut sink = database.fixture.open().await.unwrap();
            database.loses_answer.store(lost_responses, Ordering::Relaxed);
            set_aside(&mut sink, &batches).await.unwrap();

            assert_eq!(
                database.samples(),
                40 * series + 1,
                "{stored_batches} batches stored, {lost_responses} responses lost"
            );
        }
    }
}

#[tokio::test]
async fn a_lost_response_to_hundreds_of_batches_sets_nothing_aside() {
    let database = Database::new(Manner::Prometheus, 0).await;
    let mut sink = database.fixture.open().await.unwrap();
    database.loses_answer.store(1, Ordering::Relaxed);

    let rejected_lines = set_aside(&mut sink, &scrape_batches(10, 1..=300)).await.unwrap();

    assert_eq!(rejected_lines, [""; 0]);
    assert_eq!(database.samples(), 3000);
}

#[test]
fn a_retry_shares_no_request_with_fresh_batches() {
    let mut scheduler = Waiting::default();
    for (key, is_retry) in (0..).zip([true, true, false]) {
        let mut lease = lease(key, &format!("m{key} 1 1\n"));
        lease.is_retry = is_retry;
        assert!(scheduler.push(lease, &[]).is_none());
    }

    assert_eq!(scheduler.next_job(usize::MAX).len(), 2);
    assert_eq!(scheduler.next_job(usize::MAX).len(), 1);
}

#[tokio::test]
async fn every_sample_is_stored_or_set_aside() {
    for (seed, flavor) in (0..12).zip([Manner::Prometheus, Manner::Mimir].into_iter().cycle()) {
        let mut random = fastrand::Rng::with_seed(seed);
        let now = Clock::system().now_seconds();
        let database = Database::new(flavor, now - 3600).await;

        for round in 0..4 {
            let mut line = |_| {
                let late = if random.u64(..12) < seed {
                    random.i64(..5000).rem_euclid(5000)
                } else {
                    random.i64(0..10)
                };
                format!("m{} 1 {}\n", random.u8(..40), now - 100 + 10 * round - late)
            };
            let batches: Vec<String> = (0..5).map(|_| (0..30).map(&mut line).collect()).collect();

            let (rejected_lines, _) = database.send(&batches).await;

            for line in batches.iter().flat_map(|batch| batch.lines()) {
                let (name, second) = line.split_once(" 1 ").unwrap();
                let is_stored = database
                    .stored
                    .lock()
                    .get(name)
                    .is_some_and(|series| series.contains_key(&second.parse().unwrap()));
                let is_set_aside = rejected_lines.iter().any(|rejected_line| rejected_line == line);
                assert!(is_stored || is_set_aside, "{line} with seed {seed}");
            }
        }
    }
}

#[test]
fn only_batches_of_one_sender_share_a_request_and_each_waits_only_for_its_series() {
    let mut scheduler = Waiting::default();
    for (key, (id, lines)) in
        (0..).zip([(1, "a 1 1\n"), (2, "b 1 1\n"), (1, "a 1 2\nc 1 1\n"), (2, "c 1 2\n"), (2, "b 1 2\n")])
    {
        let mut lease = lease(key, "");
        lease.leave(
            crate::remote_write::from_lines(&Sender { id, ..Sender::default() }, lines.as_bytes()).unwrap(),
        );
        assert!(scheduler.push(lease, &[]).is_none());
    }
    let keys = |job: &[waiting::Load]| -> Vec<u64> { job.iter().map(|batch| batch.lease.key().0).collect() };

    let first_job = scheduler.next_job(usize::MAX);
    let second_job = scheduler.next_job(usize::MAX);
    assert_eq!(keys(&first_job), [0, 2]);
    assert_eq!(keys(&second_job), [1, 4]);
    assert!(scheduler.next_job(usize::MAX).is_empty());

    for batch in &first_job {
        scheduler.ended(batch);
    }
    assert_eq!(keys(&scheduler.next_job(usize::MAX)), [3]);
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
    let samples: Vec<_> = kinds.into_iter().enumerate().map(sample).collect();

    let requests = search::requests(samples.iter().collect(), &mut [search::Fate::Open; 6], false);

    let ids: Vec<Vec<_>> =
        requests.iter().map(|request| request.iter().map(|sample| sample.id).collect()).collect();
    assert_eq!(ids, [&[0, 1, 2, 4][..], &[3], &[5]]);
}

#[tokio::test]
async fn a_rejected_tenant_does_not_block_others_for_long() {
    let is_rejecting = Arc::<AtomicBool>::default();
    let should_reject = Arc::clone(&is_rejecting);
    let server = Fixture::database(move |_| {
        if should_reject.load(Ordering::Relaxed) { answer(403, "", "") } else { TAKEN.to_owned() }
    })
    .await;

    let send = async |tenant: &str| {
        is_rejecting.store(false, Ordering::Relaxed);
        let mut sink = server.open().await.unwrap();
        is_rejecting.store(tenant == "bad", Ordering::Relaxed);

        let mut lease = lease(1, "");
        let sender = Sender { tenant: vec![tenant.into()], ..Sender::default() };
        lease.leave(crate::remote_write::from_lines(&sender, b"a 1 1\n").unwrap());
        sink.send(lease).await.unwrap();

        let event = sink.event().await;
        server.backdate_failures();
        event
    };

    for _ in 0..2 {
        assert!(send("bad").await.is_err(), "the database may be rejecting every tenant");
    }
    assert!(matches!(send("good").await, Ok(Event::Confirmed(..))));
    assert!(
        matches!(send("bad").await, Ok(Event::PutOff { reason, .. }) if reason == SampleFault::Tenant.reason())
    );
}
