//! Transient request failures must not defer a sample. Later samples would overtake it, and Prometheus would then
//! reject it permanently.

use std::ops::Range;

use super::*;

/// A broken connection, a load balancer error, and a database error.
fn failures() -> [String; 3] {
    [String::new(), answer(502, "", ""), answer(500, "", "")]
}

/// A database that responds with `failure` to each write request whose number matches `fails`.
async fn flaky(failure: String, fails: impl Fn(usize) -> bool + Send + 'static) -> Fixture {
    let mut numbers = 0..;
    let mut database = unless("late", answer(400, "", "out of order sample\n"));
    Fixture::database(
        move |samples| {
            if numbers.next().is_some_and(&fails) { failure.clone() } else { database(samples) }
        },
    )
    .await
}

/// A database behind a round-robin load balancer. The backends in `broken` always respond with `status`.
async fn balanced(backends: usize, broken: Range<usize>, status: u16) -> Fixture {
    let mut turns = (0..backends).cycle();
    Fixture::new(move |samples| match samples {
        _ if turns.next().is_some_and(|backend| broken.contains(&backend)) => answer(status, "", ""),
        Some(_) => TAKEN.to_owned(),
        None => answer(400, "", "snappy: corrupt input"),
    })
    .await
}

/// Retries each batch until it has a result, reconnecting as needed. Returns the deferred lines.
async fn put_off(server: &Fixture, batches: &[String]) -> Vec<String> {
    let (mut sink, mut put_off) = (None, Vec::new());
    for batch in batches {
        let mut sessions = 0..100;
        put_off.extend(loop {
            assert!(sessions.next().is_some(), "no result for {batch}");
            match &mut sink {
                None => sink = server.open().await.ok(),
                Some(open) => match set_aside(open, std::slice::from_ref(batch)).await {
                    Ok(left) => break left,
                    Err(_) => sink = None,
                },
            }
        });
    }
    put_off
}

/// A killed agent resends samples, which Prometheus rejects. Their series are then sent separately.
#[tokio::test]
async fn a_short_outage_defers_no_samples() {
    let batches = ["late 1 1\na 1 1\n", "late 1 2\na 1 2\n", "a 1 3\n", "a 1 4\nb 1 4\n"].map(str::to_owned);
    for failure in failures() {
        for outage in (0..10).flat_map(|begin| (1..6).map(move |length| begin..begin + length)) {
            let during = outage.clone();
            let server = flaky(failure.clone(), move |number| during.contains(&number)).await;
            assert_eq!(
                put_off(&server, &batches).await,
                ["late 1 1", "late 1 2"],
                "{outage:?} get {failure:?}"
            );
        }
    }
}

/// Some small batches, and one with many samples of each series.
fn with_backlog() -> Vec<String> {
    let second = |second| lines((0..=second % 5).map(|number| format!("m{number}")), second);
    (1..10).map(second).chain([(10..70).map(second).collect()]).collect()
}

#[tokio::test]
async fn a_broken_backend_neither_stops_the_link_nor_defers_samples() {
    for status in [404, 500, 502] {
        for (backends, broken) in (2..6).flat_map(|count| (0..count).map(move |it| (count, it))) {
            let server = balanced(backends, broken..broken + 1, status).await;
            assert_eq!(
                put_off(&server, &with_backlog()).await,
                [""; 0],
                "{status} from {broken} of {backends}"
            );
        }
    }
}

#[tokio::test]
async fn periodic_failures_defer_no_samples() {
    for (distance, first) in (2..6).flat_map(|distance| (0..distance).map(move |it| (distance, it))) {
        let server = flaky(answer(403, "", ""), move |number| number % distance == first).await;
        assert_eq!(put_off(&server, &with_backlog()).await, [""; 0], "{first} of {distance}");
    }
}

/// A Prometheus server that drops dotted names also accepts the first probe and responds to the second with 500.
#[tokio::test]
async fn broken_backends_change_no_name() {
    for backends in 2..6 {
        for broken in (0..backends).flat_map(|first| (first + 1..=backends).map(move |end| first..end)) {
            let server = balanced(backends, broken.clone(), 500).await;
            for _ in 0..backends {
                drop(server.open().await);
            }
            assert!(!server.memory.lock().needs_plain_names, "{broken:?} of {backends}");
        }
    }
}

/// Prometheus might accept the retry, but would lose it on restart.
#[tokio::test]
async fn a_request_that_met_a_full_disk_is_not_repeated_at_once() {
    let server = flaky(answer(500, "", "write to WAL: no space left on device"), |number| number == 0).await;
    server.send(&mut server.open().await.unwrap(), "a 1 1\n").await.unwrap_err();
}

async fn lines_put_off(sink: &mut PrometheusSink, batch: &str) -> u64 {
    set_aside(sink, &[batch.to_owned()]).await.unwrap().len() as u64
}

#[tokio::test]
async fn blocked_series_do_not_affect_others() {
    for blocked in [2, 10, 100] {
        let mut fails_once = true;
        let mut database = unless("bad", answer(403, "", "blocked"));
        let server = Fixture::database(move |samples| {
            let fails = samples == ["good 1 1"] && std::mem::take(&mut fails_once);
            if fails { answer(403, "", "") } else { database(samples) }
        })
        .await;
        let mut sink = server.open().await.unwrap();
        assert_eq!(server.send(&mut sink, "a 1 1\n").await, Ok(None));
        let bad = lines((0..blocked).map(|number| format!("bad{number}")), 1);
        assert_eq!(lines_put_off(&mut sink, &format!("{bad}good 1 1\n")).await, blocked);
    }
}

#[tokio::test]
async fn an_interrupted_search_defers_only_blocked_series() {
    let (mut database, mut is_full_once) = (unless("bad", answer(403, "", "blocked")), true);
    let server = Fixture::database(move |samples| {
        let is_full = samples.len() < 20 && std::mem::take(&mut is_full_once);
        if is_full { answer(500, "", "write to WAL: no space left on device") } else { database(samples) }
    })
    .await;
    let names = || (0..40).flat_map(|number| [format!("good{number}"), format!("bad{number}")]);
    let batch: String = (1..5).map(|second| lines(names(), second)).collect();
    server.send(&mut server.open().await.unwrap(), &batch).await.unwrap_err();
    assert_eq!(lines_put_off(&mut server.open().await.unwrap(), &batch).await, 4 * 40);
}

#[tokio::test]
async fn a_blocked_series_is_searched_once() {
    let server = Fixture::database(unless("bad", answer(403, "", "blocked"))).await;
    let mut sink = server.open().await.unwrap();
    assert!(matches!(server.send(&mut sink, "a 1 1\nbad 1 1\n").await, Ok(Some(_))));
    let before = server.requests.load(Ordering::Relaxed);
    assert!(matches!(server.send(&mut sink, "a 1 2\nbad 1 2\n").await, Ok(Some(_))));
    let requests = server.requests.load(Ordering::Relaxed) - before;
    assert_eq!(requests, 4, "the good sample, and three attempts for the bad one");
}

/// Mimir accepts an empty request while its ingesters are failing. It gets the first sample of each series in a
/// separate request.
#[tokio::test]
async fn no_outage_of_the_storage_lets_later_samples_overtake_the_first() {
    let batch: String = (1..4).map(|second| format!("a 1 {second}\nb 1 {second}\n")).collect();
    for outage in (0..2).flat_map(|begin| (1..30).map(move |length| begin..begin + length)) {
        let (during, mut numbers, seen) = (outage.clone(), 0.., Arc::<Mutex<Vec<String>>>::default());
        let stored = Arc::clone(&seen);
        let server = Fixture::database(move |samples| {
            if !samples.is_empty() && numbers.next().is_some_and(|number| during.contains(&number)) {
                return answer(500, "", "");
            }
            stored.lock().extend(samples);
            TAKEN.to_owned()
        })
        .await;
        server.memory.lock().keeps_good = true;
        let left = put_off(&server, std::slice::from_ref(&batch)).await;
        for name in ["a", "b"] {
            let own = Vec::from_iter(seen.lock().iter().filter(|it| it.starts_with(name)).cloned());
            assert_eq!(
                own,
                [1, 2, 3].map(|second| format!("{name} 1 {second}")),
                "{outage:?} defers {left:?}"
            );
        }
    }
}
