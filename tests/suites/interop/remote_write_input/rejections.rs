//! A sample that Prometheus rejects affects no other sample, and a repeated sample is not set aside.

use std::ops::Range;
use std::time::Duration;

use tests::faults::proxy::Proxy;
use tests::points::now_seconds;
use tests::servers::remote_write::{Database, Kind};
use tests::wait::{until, when};

use super::LIMIT;
use super::chain::{Chain, MIDDLES, Middle, count, has};
use super::message::{Series, body, post, series};

/// Starts a Prometheus that is 300 ms away. Its external labels appear in every remote read result, and the series have
/// one of them too.
fn start(middle: Middle) -> (Database, Proxy, Chain) {
    let database =
        Database::start_with(Kind::Prometheus3, "global: { external_labels: { dc: eu, region: eu } }");
    let proxy = Proxy::before(database.address());
    proxy.delay(Duration::from_millis(150));
    let chain = Chain::start(middle, &proxy.address().to_string());
    (database, proxy, chain)
}

fn scrape(numbers: Range<u32>, time_ms: i64) -> impl Iterator<Item = Series> {
    numbers.map(move |number| {
        series("load", &[("cpu", &format!("({number}.|\\")), ("dc", "eu")], time_ms, &[f64::from(number)])
    })
}

fn ends_with_aside(chain: &Chain, samples: u64) {
    until(LIMIT, "the set-aside samples", || {
        let link = &chain.last.status()["spool"]["links"][0];
        when(link["backlog"]["lines"] == 0 && link["aside"]["lines"] == samples, link.to_string())
    });
}

#[test]
#[cfg_attr(without = "testing", ignore)]
fn exactly_the_late_samples_are_set_aside() {
    for middle in MIDDLES {
        let (mut database, _proxy, chain) = start(middle);
        let first_ms = (now_seconds() - 600) * 1000;

        // These series have the timestamp and value of a late sample, and one label more or less.
        let labels = [("cpu", "(0.|\\"), ("dc", "eu"), ("mode", "idle")];
        let late_ms = first_ms - 1_200_000;
        let similar = [&labels[..], &labels[..1]].map(|labels| series("load", labels, late_ms, &[0.0]));
        chain.write(0, &[], scrape(0..600, first_ms).chain(similar));
        has(&database, "load", 602);

        chain.write(0, &[], scrape(0..300, late_ms).chain(scrape(300..600, first_ms + 1)));
        // The round trips take longer than the delay of the first retry.
        for round in 1..=25_u8 {
            chain.write(0, &[], scrape(250..350, first_ms + 1000 * i64::from(round)));
            has(&database, "load", 902 + 100 * usize::from(round));
        }
        ends_with_aside(&chain, 300);

        database.reload("storage: { tsdb: { out_of_order_time_window: 1h } }");
        has(&database, "load", 3702);
        ends_with_aside(&chain, 0);
    }
}

#[test]
#[cfg_attr(without = "testing", ignore)]
fn a_kill_during_a_catch_up_sets_nothing_aside() {
    for middle in MIDDLES {
        let (database, proxy, mut chain) = start(middle);
        let first_ms = (now_seconds() - 600) * 1000;

        proxy.cut();
        for time_ms in first_ms..first_ms + 200 {
            chain.write(0, &[], scrape(0..200, time_ms).chain([Series::histogram("latency", time_ms, 3)]));
        }

        proxy.restore();
        for _ in 0..3 {
            let before = count(&database, "load").min(39_999);
            until(LIMIT, "another request", || when(count(&database, "load") > before, before));
            chain.last.kill();
            chain.last.restart();
        }
        has(&database, "load", 40_000);

        // A sender that fails over to another agent repeats samples too.
        chain.write(1, &[], scrape(0..200, first_ms).chain(scrape(0..1, first_ms + 200)));
        has(&database, "load", 40_001);
        ends_with_aside(&chain, 0);
    }
}

#[test]
#[cfg_attr(without = "testing", ignore)]
fn an_invalid_histogram_is_rejected_at_ingest() {
    let (database, _proxy, chain) = start(Middle::Hub);
    let now_ms = now_seconds() * 1000;
    let mut invalid = Series::histogram("latency", now_ms, 3);
    invalid.histograms[0].count = 4;
    let request = body(scrape(0..1, now_ms).chain([invalid]));

    assert!(post(database.address(), "/api/v1/write", &[], &request).0.body().contains("observations"));
    assert_eq!(post(chain.sites[0].port.address(), "/api/v1/write", &[], &request).status(), 400);
    has(&database, "load", 1);
    ends_with_aside(&chain, 0);
    assert!(chain.sites[0].agent.status()["problems"].to_string().contains("disagree with its count"));
}
