//! Transient request failures must not defer a sample. Later samples would overtake it, and Prometheus would then
//! reject it permanently.

use std::ops::Range;

use super::*;

/// A broken connection, a load balancer error, and a database error.
fn failure_responses() -> [String; 3] {
    [String::new(), http_response(502, "", ""), http_response(500, "", "")]
}

/// A database that responds with `failure` to each write request whose number matches `fails`.
async fn start_flaky_database(
    failure: String,
    fails: impl Fn(usize) -> bool + Send + 'static,
) -> ScriptedWriteServer {
    let mut request_count = 0;
    let mut database = reject_prefix("late", http_response(400, "", "out of order sample\n"));

    ScriptedWriteServer::start_database(move |samples| {
        let should_fail = fails(request_count);
        request_count += 1;
        if should_fail {
            failure.clone()
        } else {
            database(samples)
        }
    })
    .await
}

/// A database behind a round-robin load balancer. The backends in `broken` always respond with `status`.
async fn start_load_balancer(backends: usize, broken: Range<usize>, status: u16) -> ScriptedWriteServer {
    let mut request_count = 0;

    ScriptedWriteServer::start(move |samples| {
        let backend = request_count % backends;
        request_count += 1;
        if broken.contains(&backend) {
            return http_response(status, "", "");
        }

        match samples {
            Some(_) => SUCCESS_RESPONSE.to_owned(),
            None => http_response(400, "", "snappy: corrupt input"),
        }
    })
    .await
}

/// Retries each batch until it has a result, reconnecting as needed. Returns the deferred lines.
async fn send_with_retries(server: &ScriptedWriteServer, batches: &[String]) -> Vec<String> {
    let mut session = None;
    let mut deferred_lines = Vec::new();

    for batch in batches {
        for attempt in 0.. {
            assert!(attempt < 100, "no result for {batch}");
            let Some(sink) = &mut session else {
                session = server.open_sink().await.ok();
                continue;
            };

            match send_batches(sink, std::slice::from_ref(batch)).await {
                Ok(lines) => {
                    deferred_lines.extend(lines);
                    break;
                }
                Err(_) => session = None,
            }
        }
    }

    deferred_lines
}

/// A killed agent resends samples, which Prometheus rejects. Their series are then sent separately.
#[tokio::test]
async fn a_short_outage_defers_no_samples() {
    let batches = ["late 1 1\na 1 1\n", "late 1 2\na 1 2\n", "a 1 3\n", "a 1 4\nb 1 4\n"].map(str::to_owned);

    for failure in failure_responses() {
        for outage in (0..10).flat_map(|begin| (1..6).map(move |length| begin..begin + length)) {
            let failing_requests = outage.clone();
            let server =
                start_flaky_database(failure.clone(), move |number| failing_requests.contains(&number)).await;

            assert_eq!(
                send_with_retries(&server, &batches).await,
                ["late 1 1", "late 1 2"],
                "{outage:?} get {failure:?}"
            );
        }
    }
}

/// Some small batches, and one with many samples of each series.
fn batches_with_backlog() -> Vec<String> {
    let scrape = |second| format_lines((0..=second % 5).map(|number| format!("m{number}")), second);

    let mut batches: Vec<String> = (1..10).map(scrape).collect();
    batches.push((10..70).map(scrape).collect());
    batches
}

#[tokio::test]
async fn a_broken_backend_neither_stops_the_link_nor_defers_samples() {
    for status in [404, 500, 502] {
        for backends in 2..6 {
            for broken in 0..backends {
                let server = start_load_balancer(backends, broken..broken + 1, status).await;

                let deferred_lines = send_with_retries(&server, &batches_with_backlog()).await;

                assert_eq!(deferred_lines, [""; 0], "{status} from {broken} of {backends}");
            }
        }
    }
}

#[tokio::test]
async fn periodic_failures_defer_no_samples() {
    for period in 2..6 {
        for offset in 0..period {
            let server =
                start_flaky_database(http_response(403, "", ""), move |number| number % period == offset)
                    .await;

            let deferred_lines = send_with_retries(&server, &batches_with_backlog()).await;

            assert_eq!(deferred_lines, [""; 0], "{offset} of {period}");
        }
    }
}

/// A Prometheus server that drops dotted names also accepts the first probe and responds to the second with 500.
#[tokio::test]
async fn broken_backends_change_no_name() {
    for backends in 2..6 {
        for broken in (0..backends).flat_map(|first| (first + 1..=backends).map(move |end| first..end)) {
            let server = start_load_balancer(backends, broken.clone(), 500).await;
            for _ in 0..backends {
                drop(server.open_sink().await);
            }

            assert!(!server.database_state.lock().needs_plain_names, "{broken:?} of {backends}");
        }
    }
}

/// Prometheus might accept the retry, but would lose it on restart.
#[tokio::test]
async fn a_request_that_met_a_full_disk_is_not_repeated_at_once() {
    let server =
        start_flaky_database(http_response(500, "", "write to WAL: no space left on device"), |number| {
            number == 0
        })
        .await;
    server
        .send_batch(&mut server.open_sink().await.unwrap(), "a 1 1\n")
        .await
        .unwrap_err();
}

async fn count_deferred_lines(sink: &mut PrometheusSink, batch: &str) -> u64 {
    send_batches(sink, &[batch.to_owned()]).await.unwrap().len() as u64
}

#[tokio::test]
async fn blocked_series_do_not_affect_others() {
    for blocked_series in [2, 10, 100] {
        let mut has_failed = false;
        let mut database = reject_prefix("bad", http_response(403, "", "blocked"));
        let server = ScriptedWriteServer::start_database(move |samples| {
            if samples == ["good 1 1"] && !has_failed {
                has_failed = true;
                return http_response(403, "", "");
            }
            database(samples)
        })
        .await;
        let mut sink = server.open_sink().await.unwrap();
        assert_eq!(server.send_batch(&mut sink, "a 1 1\n").await, Ok(None));

        let bad_lines = format_lines((0..blocked_series).map(|number| format!("bad{number}")), 1);
        assert_eq!(count_deferred_lines(&mut sink, &format!("{bad_lines}good 1 1\n")).await, blocked_series);
    }
}

#[tokio::test]
async fn an_interrupted_search_defers_only_blocked_series() {
    let mut database = reject_prefix("bad", http_response(403, "", "blocked"));
    let mut has_failed = false;
    let server = ScriptedWriteServer::start_database(move |samples| {
        if samples.len() < 20 && !has_failed {
            has_failed = true;
            return http_response(500, "", "write to WAL: no space left on device");
        }
        database(samples)
    })
    .await;
    let names = || (0..40).flat_map(|number| [format!("good{number}"), format!("bad{number}")]);
    let batch: String = (1..5).map(|second| format_lines(names(), second)).collect();

    server
        .send_batch(&mut server.open_sink().await.unwrap(), &batch)
        .await
        .unwrap_err();
    assert_eq!(count_deferred_lines(&mut server.open_sink().await.unwrap(), &batch).await, 4 * 40);
}

#[tokio::test]
async fn a_blocked_series_is_searched_once() {
    let server =
        ScriptedWriteServer::start_database(reject_prefix("bad", http_response(403, "", "blocked"))).await;
    let mut sink = server.open_sink().await.unwrap();
    assert!(matches!(server.send_batch(&mut sink, "a 1 1\nbad 1 1\n").await, Ok(Some(_))));

    let earlier_requests = server.request_count();
    assert!(matches!(server.send_batch(&mut sink, "a 1 2\nbad 1 2\n").await, Ok(Some(_))));

    let requests = server.request_count() - earlier_requests;
    assert_eq!(requests, 4, "the good sample, and three attempts for the bad one");
}

/// Mimir accepts an empty request while its ingesters are failing. It gets the first sample of each series in a
/// separate request.
#[tokio::test]
async fn no_outage_of_the_storage_lets_later_samples_overtake_the_first() {
    let batch: String = (1..4).map(|second| format!("a 1 {second}\nb 1 {second}\n")).collect();
    for outage in (0..2).flat_map(|begin| (1..30).map(move |length| begin..begin + length)) {
        let failing_requests = outage.clone();
        let mut request_count = 0;
        let stored_samples = Arc::<Mutex<Vec<String>>>::default();
        let store = Arc::clone(&stored_samples);
        let server = ScriptedWriteServer::start_database(move |samples| {
            if samples.is_empty() {
                return SUCCESS_RESPONSE.to_owned();
            }

            let should_fail = failing_requests.contains(&request_count);
            request_count += 1;
            if should_fail {
                return http_response(500, "", "");
            }

            store.lock().extend(samples);
            SUCCESS_RESPONSE.to_owned()
        })
        .await;
        server.database_state.lock().has_partial_writes = true;

        let deferred_lines = send_with_retries(&server, std::slice::from_ref(&batch)).await;

        for name in ["a", "b"] {
            let series: Vec<_> = stored_samples
                .lock()
                .iter()
                .filter(|sample| sample.starts_with(name))
                .cloned()
                .collect();
            assert_eq!(
                series,
                [1, 2, 3].map(|second| format!("{name} 1 {second}")),
                "{outage:?} defers {deferred_lines:?}"
            );
        }
    }
}
