//! Requests that fail by chance put no sample off. Later samples would overtake it, and Prometheus would refuse it for good.

use super::*;

/// A broken connection, an error of a balancer, and an error of the database.
fn failures() -> [String; 3] {
    [String::new(), answer(502, "", ""), answer(500, "", "")]
}

/// A database before which a request with samples gets `failure` if `fails` says so for its number.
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

/// Sends each batch until it has an answer, over as many sessions as that takes. Returns those that were put off.
async fn put_off(server: &Fixture, batches: &[String]) -> Vec<String> {
    let (mut sink, mut put_off) = (server.open().await.unwrap(), Vec::new());
    for batch in batches {
        let mut sessions = 0..100;
        let reason = loop {
            assert!(sessions.next().is_some(), "no answer for {batch}");
            match server.send(&mut sink, batch).await {
                Ok(reason) => break reason,
                Err(_) => drop(sink),
            }
            sink = server.open().await.unwrap();
        };
        put_off.extend(reason.map(|_| batch.clone()));
    }
    put_off
}

/// An agent that was killed sends samples again, and Prometheus refuses them. Then their series go alone.
#[tokio::test]
async fn no_short_outage_puts_a_sample_off() {
    let batches = ["late 1 1\na 1 1\n", "late 1 2\na 1 2\n", "a 1 3\n", "a 1 4\nb 1 4\n"].map(str::to_owned);
    for failure in failures() {
        for outage in (0..10).flat_map(|begin| (1..6).map(move |length| begin..begin + length)) {
            let during = outage.clone();
            let server = flaky(failure.clone(), move |number| during.contains(&number)).await;
            assert_eq!(put_off(&server, &batches).await, [""; 0], "{outage:?} get {failure:?}");
            assert_eq!(server.refused().len(), 2);
        }
    }
}

/// A balancer takes its backends in turn, and one of them is broken.
#[tokio::test]
async fn a_broken_backend_puts_no_sample_off() {
    let names = |count| (0..count).map(|number| format!("m{number}"));
    let batches: Vec<String> = (1..20).map(|second| lines(names(second % 5 + 1), second)).collect();
    for backends in 2..6 {
        for broken in 0..backends {
            let server = flaky(answer(500, "", ""), move |number| number % backends == broken).await;
            assert_eq!(put_off(&server, &batches).await, [""; 0], "{broken} of {backends}");
        }
    }
}

#[tokio::test]
async fn a_guess_is_checked_once_for_each_series() {
    let server = Fixture::database(unless("bad", answer(403, "", "blocked"))).await;
    let mut sink = server.open().await.unwrap();
    assert!(matches!(server.send(&mut sink, "a 1 1\nbad 1 1\n").await, Ok(Some(_))));
    let before = server.requests.load(Ordering::Relaxed);
    assert!(matches!(server.send(&mut sink, "a 1 2\nbad 1 2\n").await, Ok(Some(_))));
    let requests = server.requests.load(Ordering::Relaxed) - before;
    assert_eq!(requests, 4, "the good sample, the bad one, and two probes");
}
