//! Tests the sink against a database that rejects out-of-order samples.

use std::collections::BTreeMap;

use super::*;

/// All stored samples, by name and timestamp in seconds.
type SampleStorage = BTreeMap<String, BTreeMap<i64, String>>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DatabaseFlavor {
    /// Accepts a whole request or nothing.
    Prometheus,
    /// Stores the valid samples of a rejected request.
    Mimir,
}

impl DatabaseFlavor {
    /// Writes one request to `storage`, and returns the first error. Timestamps before `oldest` are too old.
    fn write_samples(
        self,
        storage: &mut SampleStorage,
        samples: &[String],
        oldest: i64,
    ) -> Option<&'static str> {
        let mut first_error = None;
        let mut valid_samples = Vec::new();
        for sample in samples {
            let fields: Vec<_> = sample.split(' ').collect();
            let [name, value, second] = fields[..] else {
                panic!("{sample}")
            };
            let second: i64 = second.parse().unwrap();

            let latest = storage
                .get(name)
                .and_then(BTreeMap::last_key_value)
                .map_or(0, |(time, _)| *time);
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

struct OrderCheckingDatabase {
    server: ScriptedWriteServer,
    storage: Arc<Mutex<SampleStorage>>,
    /// The number of upcoming write requests whose responses are lost.
    responses_to_lose: Arc<AtomicUsize>,
}

impl OrderCheckingDatabase {
    /// Starts a database that rejects timestamps before `oldest`, in seconds.
    async fn new(flavor: DatabaseFlavor, oldest: i64) -> Self {
        let storage = Arc::<Mutex<SampleStorage>>::default();
        let responses_to_lose = Arc::<AtomicUsize>::default();

        let server_storage = Arc::clone(&storage);
        let remaining_losses = Arc::clone(&responses_to_lose);
        let server = ScriptedWriteServer::start_database(move |samples| {
            let first_error = flavor.write_samples(&mut server_storage.lock(), &samples, oldest);

            if remaining_losses.load(Ordering::Relaxed) > 0 {
                remaining_losses.fetch_sub(1, Ordering::Relaxed);
                return String::new();
            }

            match first_error {
                Some(text) => http_response(400, "", text),
                None => SUCCESS_RESPONSE.to_owned(),
            }
        })
        .await;

        Self { server, storage, responses_to_lose }
    }

    fn sample_count(&self) -> usize {
        self.storage.lock().values().map(BTreeMap::len).sum()
    }

    /// Sends `batches` together in a new session. Returns the set-aside lines and the number of requests used.
    async fn send_in_new_session(&self, batches: &[String]) -> (Vec<String>, usize) {
        let mut sink = self.server.open_sink().await.unwrap();
        let earlier_requests = self.server.request_count();
        let rejected_lines = send_batches(&mut sink, batches).await.unwrap();
        (rejected_lines, self.server.request_count() - earlier_requests)
    }
}

fn scrape_lines(series: usize, second: i64) -> String {
    (0..series).map(|number| format!("m{number} 1 {second}\n")).collect()
}

/// One batch for each timestamp.
fn scrape_batches(series: usize, seconds: impl Iterator<Item = i64>) -> Vec<String> {
    seconds.map(|second| scrape_lines(series, second)).collect()
}

#[tokio::test]
async fn a_backlog_of_few_series_goes_in_one_request_and_the_last_value_counts() {
    let database = OrderCheckingDatabase::new(DatabaseFlavor::Prometheus, 0).await;
    let mut batches = scrape_batches(5, (1..=200).rev());
    batches.push("m0 2 7\n".to_owned());

    let probes_after_first_success = 2;
    assert_eq!(database.send_in_new_session(&batches).await, (Vec::new(), 1 + probes_after_first_success));
    assert_eq!(database.sample_count(), 1000);
    assert_eq!(database.storage.lock()["m0"][&7], "2");
}

#[tokio::test]
async fn samples_out_of_order_cost_requests_by_the_batch_and_not_by_the_sample() {
    let database = OrderCheckingDatabase::new(DatabaseFlavor::Prometheus, 0).await;
    database.send_in_new_session(&[scrape_lines(1900, 100)]).await;

    let (rejected_lines, requests) = database.send_in_new_session(&scrape_batches(1900, 1..=13)).await;

    assert_eq!(rejected_lines.len(), 24_700);
    assert!(requests < 70, "{requests}");
}

#[tokio::test]
async fn a_series_that_is_always_late_does_not_affect_others() {
    for flavor in [DatabaseFlavor::Prometheus, DatabaseFlavor::Mimir] {
        let database = OrderCheckingDatabase::new(flavor, 0).await;
        database.send_in_new_session(&["m7 1 1000\n".to_owned()]).await;
        database.send_in_new_session(&[scrape_lines(500, 1)]).await;

        let (rejected_lines, requests) = database
            .send_in_new_session(&[(2..5).map(|second| scrape_lines(500, second)).collect()])
            .await;

        assert_eq!(rejected_lines, ["m7 1 2", "m7 1 3", "m7 1 4"], "{flavor:?}");
        assert!(requests <= 6, "{requests}");
        assert_eq!(database.sample_count(), 1 + 4 * 499);
    }
}

#[tokio::test]
async fn current_samples_are_delivered_despite_a_backlog_that_is_too_old() {
    let now = Clock::system().now_seconds();
    let database = OrderCheckingDatabase::new(DatabaseFlavor::Prometheus, now - 3600).await;
    let batches = scrape_batches(20, (0..180).rev().map(|minutes| now - 60 * minutes));

    let (rejected_lines, requests) = database.send_in_new_session(&batches).await;

    assert!((119 * 20..128 * 20).contains(&rejected_lines.len()), "{}", rejected_lines.len());
    assert!(requests < 15, "{requests}");
    assert_eq!(database.sample_count() + rejected_lines.len(), 180 * 20);
}

/// Each rejection removes only a few samples, so there are many consecutive rejections.
#[tokio::test]
async fn a_long_search_needs_no_deep_stack() {
    let now = Clock::system().now_seconds();
    let database = OrderCheckingDatabase::new(DatabaseFlavor::Prometheus, now + 3600).await;
    let batches = scrape_batches(1, (1..=300).map(|seconds| now + 60 + seconds));

    let (rejected_lines, requests) = database.send_in_new_session(&batches).await;

    assert_eq!(rejected_lines.len(), 300, "after {requests} requests");
}

/// The database would reject the resent samples as out of order.
#[tokio::test]
async fn a_request_whose_response_is_lost_is_not_rejected_afterwards() {
    for (flavor, lost_responses) in [
        (DatabaseFlavor::Prometheus, 1),
        (DatabaseFlavor::Prometheus, 4),
        (DatabaseFlavor::Mimir, 1),
        (DatabaseFlavor::Mimir, 4),
    ] {
        let database = OrderCheckingDatabase::new(flavor, 0).await;
        let batches = scrape_batches(30, 1..=8);
        let mut sink = database.server.open_sink().await.unwrap();

        database.responses_to_lose.store(lost_responses, Ordering::Relaxed);
        let first_result = send_batches(&mut sink, &batches[..5]).await;
        drop(sink);
        assert_eq!(first_result.is_ok(), lost_responses == 1);

        let unconfirmed_batches = if first_result.is_ok() { &batches[5..] } else { &batches };
        let (rejected_lines, _) = database.send_in_new_session(unconfirmed_batches).await;

        assert_eq!(first_result.unwrap_or_default(), [""; 0]);
        assert_eq!(rejected_lines, [""; 0]);
        assert_eq!(database.sample_count(), 8 * 30);
    }
}

/// An agent that was killed does not know which batches the database has.
#[tokio::test]
async fn new_batches_are_not_rejected_with_duplicates() {
    let database = OrderCheckingDatabase::new(DatabaseFlavor::Prometheus, 0).await;
    let batches = scrape_batches(50, 1..=40);

    database.send_in_new_session(&batches[..17]).await;
    database.send_in_new_session(&batches).await;

    assert_eq!(database.sample_count(), 40 * 50);
}

/// The agent is killed after the database has stored some batches. The next response may be lost as well.
#[tokio::test]
async fn no_sample_is_skipped_after_a_restart() {
    for series in [3, 50] {
        for (stored_batches, lost_responses) in [(17, 0), (17, 1), (2, 1), (38, 1)] {
            let mut database = OrderCheckingDatabase::new(DatabaseFlavor::Prometheus, 0).await;
            let batches = scrape_batches(series, 1..=40);
            database.send_in_new_session(&batches[..stored_batches]).await;

            database.server.database_state = SharedRemoteDatabaseState::default();
            database.send_in_new_session(&["unrelated 1 1\n".to_owned()]).await;
            let mut sink = database.server.open_sink().await.unwrap();
            database.responses_to_lose.store(lost_responses, Ordering::Relaxed);
            send_batches(&mut sink, &batches).await.unwrap();

            assert_eq!(
                database.sample_count(),
                40 * series + 1,
                "{stored_batches} batches stored, {lost_responses} responses lost"
            );
        }
    }
}

#[tokio::test]
async fn a_lost_response_to_hundreds_of_batches_sets_nothing_aside() {
    let database = OrderCheckingDatabase::new(DatabaseFlavor::Prometheus, 0).await;
    let mut sink = database.server.open_sink().await.unwrap();
    database.responses_to_lose.store(1, Ordering::Relaxed);

    let rejected_lines = send_batches(&mut sink, &scrape_batches(10, 1..=300)).await.unwrap();

    assert_eq!(rejected_lines, [""; 0]);
    assert_eq!(database.sample_count(), 3000);
}

#[test]
fn a_retry_shares_no_request_with_fresh_batches() {
    let mut scheduler = RemoteWriteScheduler::default();
    for (key, is_retry) in (0..).zip([true, true, false]) {
        let mut lease = new_lease(key, &format!("m{key} 1 1\n"));
        lease.is_retry = is_retry;
        assert!(scheduler.enqueue_or_reject(lease, &[]).is_none());
    }

    assert_eq!(scheduler.take_next_job(usize::MAX).len(), 2);
    assert_eq!(scheduler.take_next_job(usize::MAX).len(), 1);
}

#[tokio::test]
#[ignore = "slow; tests/run includes it"]
async fn every_sample_is_stored_or_set_aside() {
    for (seed, flavor) in (0..12).zip(
        [DatabaseFlavor::Prometheus, DatabaseFlavor::Mimir]
            .into_iter()
            .cycle(),
    ) {
        let mut random = fastrand::Rng::with_seed(seed);
        let now = Clock::system().now_seconds();
        let database = OrderCheckingDatabase::new(flavor, now - 3600).await;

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

            let (rejected_lines, _) = database.send_in_new_session(&batches).await;

            for line in batches.iter().flat_map(|batch| batch.lines()) {
                let (name, second) = line.split_once(" 1 ").unwrap();
                let is_stored = database
                    .storage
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
    let mut scheduler = RemoteWriteScheduler::default();
    for (key, (id, lines)) in
        (0..).zip([(1, "a 1 1\n"), (2, "b 1 1\n"), (1, "a 1 2\nc 1 1\n"), (2, "c 1 2\n"), (2, "b 1 2\n")])
    {
        let mut lease = new_lease(key, "");
        lease.reduce_to(
            crate::remote_write::chunk_from_lines(
                &RemoteWriteSenderInfo { id, ..RemoteWriteSenderInfo::default() },
                lines.as_bytes(),
            )
            .unwrap(),
        );
        assert!(scheduler.enqueue_or_reject(lease, &[]).is_none());
    }
    let keys = |job: &[scheduler::LeasedSampleBatch]| -> Vec<u64> {
        job.iter().map(|batch| batch.lease.key().0).collect()
    };

    let first_job = scheduler.take_next_job(usize::MAX);
    let second_job = scheduler.take_next_job(usize::MAX);
    assert_eq!(keys(&first_job), [0, 2]);
    assert_eq!(keys(&second_job), [1, 4]);
    assert!(scheduler.take_next_job(usize::MAX).is_empty());

    for batch in &first_job {
        scheduler.on_batch_finished(batch);
    }
    assert_eq!(keys(&scheduler.take_next_job(usize::MAX)), [3]);
}

/// A late sample is indistinguishable from a duplicate.
#[tokio::test]
async fn a_late_sample_does_not_prove_that_other_series_are_stored() {
    let database = OrderCheckingDatabase::new(DatabaseFlavor::Prometheus, 0).await;
    database.send_in_new_session(&["late 1 5\n".to_owned()]).await;
    let mut sink = database.server.open_sink().await.unwrap();
    database.responses_to_lose.store(1, Ordering::Relaxed);

    let batch = format!("late 1 4\nlate 1 6\n{}{}", scrape_lines(500, 6), scrape_lines(500, 7));
    assert_eq!(send_batches(&mut sink, &[batch]).await.unwrap(), ["late 1 4"]);
    assert_eq!(database.sample_count(), 1002);
}

#[tokio::test]
async fn a_sender_whose_samples_are_all_rejected_gets_one_search() {
    let database = OrderCheckingDatabase::new(DatabaseFlavor::Prometheus, 0).await;
    database.send_in_new_session(&[scrape_lines(1900, 100)]).await;

    let mut requests = 0;
    for second in 1..=13 {
        requests += database.send_in_new_session(&[scrape_lines(1900, second)]).await.1;
    }

    assert!(requests < 70, "{requests}");
}

#[test]
fn a_series_that_changes_its_kind_continues_in_the_next_request() {
    use crate::remote_write::RemoteWriteEntryKind::{Float, FloatHistogram, Histogram};

    let kinds = [(1, Histogram), (2, Float), (1, Histogram), (1, Float), (2, Float), (1, FloatHistogram)];
    let sample = |(id, (series, kind))| scheduler::OutgoingSample {
        id,
        series_hash: series,
        kind,
        time_ms: i64::try_from(id).unwrap(),
        batch_part: (0, 0),
        entry: bytes::Bytes::new(),
    };
    let samples: Vec<_> = kinds.into_iter().enumerate().map(sample).collect();

    let requests = search::dedupe_into_requests(
        samples.iter().collect(),
        &mut [search::SampleDeliveryState::Pending; 6],
        false,
    );

    let ids: Vec<Vec<_>> = requests
        .iter()
        .map(|request| request.iter().map(|sample| sample.id).collect())
        .collect();
    assert_eq!(ids, [&[0, 1, 2, 4][..], &[3], &[5]]);
}

#[tokio::test]
async fn a_rejected_tenant_does_not_block_others_for_long() {
    let is_rejecting = Arc::<AtomicBool>::default();
    let should_reject = Arc::clone(&is_rejecting);
    let server = ScriptedWriteServer::start_database(move |_| {
        if should_reject.load(Ordering::Relaxed) {
            http_response(403, "", "")
        } else {
            SUCCESS_RESPONSE.to_owned()
        }
    })
    .await;

    let send = async |tenant: &str| {
        is_rejecting.store(false, Ordering::Relaxed);
        let mut sink = server.open_sink().await.unwrap();
        is_rejecting.store(tenant == "bad", Ordering::Relaxed);

        let mut lease = new_lease(1, "");
        let sender = RemoteWriteSenderInfo {
            tenant: vec![tenant.into()],
            ..RemoteWriteSenderInfo::default()
        };
        lease.reduce_to(crate::remote_write::chunk_from_lines(&sender, b"a 1 1\n").unwrap());
        sink.send(lease).await.unwrap();

        let event = sink.next_event().await;
        server.backdate_failures();
        event
    };

    for _ in 0..2 {
        assert!(send("bad").await.is_err(), "the database may be rejecting every tenant");
    }
    assert!(matches!(send("good").await, Ok(SinkEvent::Confirmed(..))));
    assert!(
        matches!(send("bad").await, Ok(SinkEvent::PartiallyAccepted { reason, .. }) if reason == SampleRejectionReason::Tenant.set_aside_reason())
    );
}
