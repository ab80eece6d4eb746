//! A sample that Prometheus rejects affects no other sample, and a repeated sample is not set aside.

use std::ops::Range;
use std::time::Duration;

use tests::faults::proxy::FaultProxy;
use tests::points::now_seconds;
use tests::servers::remote_write::{DatabaseProduct, DatabaseServer};
use tests::wait::{ok_if, poll_until};

use super::WAIT_TIMEOUT;
use super::chain::{MIDDLE_HOPS, MiddleHop, RemoteWriteChain, count_samples, wait_for_samples};
use super::message::{ProtoSeriesV1, encode_request, float_series, post};

/// Starts a Prometheus that is 300 ms away. Its external labels appear in every remote read result, and the series have
/// one of them too.
fn start_slow_chain(middle: MiddleHop) -> (DatabaseServer, FaultProxy, RemoteWriteChain) {
    let database = DatabaseServer::start_with(
        DatabaseProduct::Prometheus3,
        "global: { external_labels: { dc: eu, region: eu } }",
    );
    let proxy = FaultProxy::new(database.address());
    proxy.set_delay(Duration::from_millis(150));
    let chain = RemoteWriteChain::start(middle, &proxy.address().to_string());
    (database, proxy, chain)
}

fn scraped_series(numbers: Range<u32>, time_ms: i64) -> impl Iterator<Item = ProtoSeriesV1> {
    numbers.map(move |number| {
        float_series(
            "load",
            &[("cpu", &format!("({number}.|\\")), ("dc", "eu")],
            time_ms,
            &[f64::from(number)],
        )
    })
}

fn wait_for_set_aside(chain: &RemoteWriteChain, samples: u64) {
    poll_until(WAIT_TIMEOUT, "the set-aside samples", || {
        let link = &chain.last_node.status()["spool"]["links"][0];
        ok_if(link["backlog"]["lines"] == 0 && link["aside"]["lines"] == samples, link.to_string())
    });
}

#[test]
#[cfg_attr(without = "testing", ignore)]
fn exactly_the_late_samples_are_set_aside() {
    for middle in MIDDLE_HOPS {
        let (mut database, _proxy, chain) = start_slow_chain(middle);
        let first_ms = (now_seconds() - 600) * 1000;

        // These series have the timestamp and value of a late sample, and one label more or less.
        let labels = [("cpu", "(0.|\\"), ("dc", "eu"), ("mode", "idle")];
        let late_ms = first_ms - 1_200_000;
        let similar = [&labels[..], &labels[..1]].map(|labels| float_series("load", labels, late_ms, &[0.0]));
        chain.write_series(0, &[], scraped_series(0..600, first_ms).chain(similar));
        wait_for_samples(&database, "load", 602);

        chain.write_series(
            0,
            &[],
            scraped_series(0..300, late_ms).chain(scraped_series(300..600, first_ms + 1)),
        );
        // The round trips take longer than the delay of the first retry.
        for round in 1..=25_u8 {
            chain.write_series(0, &[], scraped_series(250..350, first_ms + 1000 * i64::from(round)));
            wait_for_samples(&database, "load", 902 + 100 * usize::from(round));
        }
        wait_for_set_aside(&chain, 300);

        database.reload("storage: { tsdb: { out_of_order_time_window: 1h } }");
        wait_for_samples(&database, "load", 3702);
        wait_for_set_aside(&chain, 0);
    }
}

#[test]
#[cfg_attr(without = "testing", ignore)]
fn a_kill_during_a_catch_up_sets_nothing_aside() {
    for middle in MIDDLE_HOPS {
        let (database, proxy, mut chain) = start_slow_chain(middle);
        let first_ms = (now_seconds() - 600) * 1000;

        proxy.disconnect();
        for time_ms in first_ms..first_ms + 200 {
            chain.write_series(
                0,
                &[],
                scraped_series(0..200, time_ms).chain([ProtoSeriesV1::histogram("latency", time_ms, 3)]),
            );
        }

        proxy.restore();
        for _ in 0..3 {
            let before = count_samples(&database, "load").min(39_999);
            poll_until(WAIT_TIMEOUT, "another request", || {
                ok_if(count_samples(&database, "load") > before, before)
            });
            chain.last_node.kill();
            chain.last_node.restart();
        }
        wait_for_samples(&database, "load", 40_000);

        // A sender that fails over to another agent repeats samples too.
        chain.write_series(
            1,
            &[],
            scraped_series(0..200, first_ms).chain(scraped_series(0..1, first_ms + 200)),
        );
        wait_for_samples(&database, "load", 40_001);
        wait_for_set_aside(&chain, 0);
    }
}

#[test]
#[cfg_attr(without = "testing", ignore)]
fn an_invalid_histogram_is_rejected_at_ingest() {
    let (database, _proxy, chain) = start_slow_chain(MiddleHop::Hub);
    let now_ms = now_seconds() * 1000;
    let mut invalid = ProtoSeriesV1::histogram("latency", now_ms, 3);
    invalid.histograms[0].count = 4;
    let request = encode_request(scraped_series(0..1, now_ms).chain([invalid]));

    assert!(
        post(database.address(), "/api/v1/write", &[], &request)
            .0
            .body()
            .contains("observations")
    );
    assert_eq!(post(chain.sites[0].port.address(), "/api/v1/write", &[], &request).status(), 400);
    wait_for_samples(&database, "load", 1);
    wait_for_set_aside(&chain, 0);
    assert!(
        chain.sites[0].agent.status()["problems"]
            .to_string()
            .contains("disagree with its count")
    );
}
