//! Agents and consumers write to real Prometheus and VictoriaMetrics servers, in older and newer versions.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::net::SocketAddr;
use std::time::Duration;

use tests::clients::load::send_lines;
use tests::deployment::node::wait_for_empty_backlog;
use tests::deployment::{Deployment, prometheus_output};
use tests::faults::proxy::{FaultProxy, TrafficDirection};
use tests::packetboat::PacketboatProcess;
use tests::points::now_seconds;
use tests::ports::TestPort;
use tests::servers::broker::{self, BrokerServer, unique_queue};
use tests::servers::exporter::start_node_exporter;
use tests::servers::remote_write::{DatabaseProduct, DatabaseServer, SamplesBySeries, wait_for_samples};
use tests::wait::{ok_if, poll_until};
use tests::{seeded_rng, short_or_full};

const WAIT_TIMEOUT: Duration = Duration::from_secs(180);

fn forward_to_databases(databases: &[(DatabaseProduct, SocketAddr)]) -> String {
    let link = |(kind, address): &(DatabaseProduct, SocketAddr)| {
        format!("{{ name: {kind}, to: \"prometheus+http://{address}\" }}")
    };
    format!("forward: [{}]", databases.iter().map(link).collect::<Vec<_>>().join(", "))
}

/// One database of each kind, each behind a proxy.
fn start_all_databases() -> (Vec<DatabaseServer>, Vec<FaultProxy>, String) {
    let databases: Vec<DatabaseServer> = DatabaseProduct::all()
        .into_iter()
        .map(DatabaseServer::start)
        .collect();
    let proxies: Vec<FaultProxy> = databases
        .iter()
        .map(|database| FaultProxy::new(database.address()))
        .collect();
    let endpoints: Vec<_> = databases
        .iter()
        .map(DatabaseServer::kind)
        .zip(proxies.iter().map(FaultProxy::address))
        .collect();
    let forward = forward_to_databases(&endpoints);
    (databases, proxies, forward)
}

/// The number of samples that a database rejected for `reason`.
fn rejected_samples(node: &PacketboatProcess, reason: &str) -> f64 {
    let series = format!("packetboat_rejected_metrics_total{{input=\"link\",reason=\"{reason}\"}}");
    node.metrics().get(&series).unwrap_or(f64::NAN)
}

fn wait_for_one_rejection(node: &PacketboatProcess, reason: &str) {
    poll_until(WAIT_TIMEOUT, reason, || {
        ok_if(rejected_samples(node, reason) == 1.0, rejected_samples(node, reason))
    });
}

/// Links break at random offsets, the agent is killed, and the databases restart. Each database has its own backlog.
#[test]
#[cfg_attr(without = "testing", ignore)]
fn every_sample_reaches_each_database_through_cuts_and_restarts() {
    let mut random = seeded_rng();
    let deployment = Deployment::new("remote-write", &["edge"]);
    let agent = deployment.node("edge");
    let (mut databases, proxies, forward) = start_all_databases();
    let mut edge = deployment.start_sole_agent("edge", &[&forward]);

    let assert_none_rejected = |edge: &PacketboatProcess| {
        assert_eq!(rejected_samples(edge, "out_of_order"), 0.0, "a sample that was sent twice is not lost");
    };

    let start_time = now_seconds() - 3000;
    let mut expected = SamplesBySeries::new();
    let mut was_killed = false;
    for second in 0..short_or_full(200, 2000) {
        let mut text = String::new();
        let time = start_time + second;
        for series in 0..50 {
            let name = if series % 2 == 0 {
                format!("web.m{series}")
            } else {
                format!("m{series};dc=eu;host=a:1")
            };
            let value = random.i32(..);
            writeln!(text, "{name} {value} {time}").unwrap();
            expected
                .entry(name)
                .or_default()
                .insert(time * 1000, f64::from(value));
        }
        send_lines(agent.graphite_address(), &text);

        let proxy = &proxies[random.usize(..proxies.len())];
        match random.u8(..40) {
            0..4 => proxy.disconnect_after(random.u64(..20_000)),
            4..8 => proxy.reset_all(),
            8 => {
                // A killed agent does not know which samples it has sent.
                if !was_killed {
                    assert_none_rejected(&edge);
                }
                was_killed = true;
                edge.kill();
                edge.restart();
                edge.wait_until_ready();
            }
            9 => databases[random.usize(..proxies.len())].restart(),
            _ => proxy.restore(),
        }
    }

    for proxy in &proxies {
        proxy.restore();
    }
    for database in &databases {
        wait_for_samples(database, &expected);
    }
    if !was_killed {
        assert_none_rejected(&edge);
    }
}

/// Prometheus rejects a whole request because of one sample.
#[test]
fn only_the_rejected_samples_are_set_aside() {
    let deployment = Deployment::new("refused", &["edge"]);
    let agent = deployment.node("edge");
    let database = DatabaseServer::start(DatabaseProduct::Prometheus);
    let forward = forward_to_databases(&[(DatabaseProduct::Prometheus, database.address())]);
    let edge = deployment.start_sole_agent("edge", &[&forward]);

    let time = now_seconds();
    let single_sample = |name: &str, time: i64| (name.to_owned(), BTreeMap::from([(time * 1000, 1.0)]));
    send_lines(agent.graphite_address(), &format!("late 1 {time}\n"));
    wait_for_samples(&database, &[single_sample("late", time)].into());

    let good: String = (0..500).map(|number| format!("m{number} 1 {time}\n")).collect();
    let old = time - 50_000;
    let future = time + 50_000;
    send_lines(
        agent.graphite_address(),
        &format!("{good}late 1 {}\nlate 2 {time}\nold 1 {old}\nahead 1 {future}\n", time - 60),
    );

    wait_for_samples(
        &database,
        &(0..500)
            .map(|number| single_sample(&format!("m{number}"), time))
            .collect(),
    );
    for reason in ["out_of_order", "duplicate", "too_old", "in_future"] {
        wait_for_one_rejection(&edge, reason);
    }
    wait_for_empty_backlog(&edge, "prometheus");
    assert_eq!(edge.status()["spool"]["links"][0]["aside"]["lines"], 4);

    // Prometheus would reject this sample if it had received the one with a future timestamp.
    send_lines(agent.graphite_address(), &format!("after 1 {time}\n"));
    wait_for_samples(&database, &[single_sample("after", time)].into());
}

/// VictoriaMetrics confirms samples that are only in its memory. The link is idle after the crash.
#[test]
#[cfg_attr(without = "testing", ignore)]
fn victoriametrics_gets_the_samples_that_it_lost_in_a_crash() {
    const SAMPLES: i64 = 100;

    for product in [DatabaseProduct::VictoriaMetrics, DatabaseProduct::NewVictoriaMetrics] {
        let deployment = Deployment::new("crash", &["edge"]);
        let mut database = DatabaseServer::start(product);
        let edge =
            deployment.start_sole_agent("edge", &[&forward_to_databases(&[(product, database.address())])]);

        let first_time = now_seconds() - 600;
        let mut lines = String::new();
        for number in 0..SAMPLES {
            writeln!(lines, "load {number} {}", first_time + number).unwrap();
        }
        send_lines(deployment.node("edge").graphite_address(), &lines);
        poll_until(WAIT_TIMEOUT, "the delivery", || {
            let held = edge.metrics().sum("packetboat_held_metrics");
            ok_if(held == Some(SAMPLES as f64), format!("{held:?}"))
        });

        database.crash();
        poll_until(WAIT_TIMEOUT, "the replay", || {
            let restarts = edge.status()["database_restarts"].clone();
            ok_if(restarts[0]["state"] == "replayed", restarts)
        });
        let samples = (0..SAMPLES).map(|number| ((first_time + number) * 1000, number as f64));
        wait_for_samples(&database, &[("load".to_owned(), samples.collect())].into());
    }
}

/// VictoriaMetrics reports success for a sample that is more than two days ahead, but drops it.
#[test]
#[cfg_attr(without = "testing", ignore)]
fn victoriametrics_gets_the_future_samples_that_it_stores() {
    for product in [DatabaseProduct::VictoriaMetrics, DatabaseProduct::NewVictoriaMetrics] {
        let deployment = Deployment::new("future", &["edge"]);
        let database = DatabaseServer::start(product);
        let forward = forward_to_databases(&[(product, database.address())]);
        let edge = deployment.start_sole_agent("edge", &[&forward]);

        let stored = now_seconds() + 47 * 3600;
        let too_far = now_seconds() + 49 * 3600;
        send_lines(
            deployment.node("edge").graphite_address(),
            &format!("ahead 1 {stored}\nahead 2 {too_far}\n"),
        );

        let expected = BTreeMap::from([(stored * 1000, 1.0)]);
        poll_until(WAIT_TIMEOUT, "the future sample", || {
            let samples = database.query_samples("ahead[3d] offset -3d");
            ok_if(samples.get("ahead") == Some(&expected), format!("{samples:?}"))
        });
        wait_for_one_rejection(&edge, "in_future");
    }
}

/// An agent in a DMZ scrapes an exporter while its links are down. The databases have every scrape afterwards.
#[test]
#[cfg_attr(without = "testing", ignore)]
fn scrapes_during_an_outage_reach_the_databases() {
    let deployment = Deployment::new("dmz", &["dmz"]);
    let port = TestPort::reserve();
    let (databases, proxies, forward) = start_all_databases();
    let _exporter = start_node_exporter(&[], port.address(), deployment.scratch());

    for proxy in &proxies {
        proxy.disconnect();
    }
    let poll = format!("poll: {{ prometheus: \"{}\", every: 10s }}", port.address());
    let edge = deployment.start_sole_agent("dmz", &[&forward, &poll]);

    let scrapes: u32 = short_or_full(3, 60);
    let up = format!("up;instance={}", port.address());
    poll_until(Duration::from_secs(700), "the scrapes of the outage", || {
        let backlog_age = edge
            .metrics()
            .get("packetboat_backlog_oldest_age_seconds{to=\"prometheus\"}");
        ok_if(backlog_age > Some(10.0 * f64::from(scrapes)), format!("{backlog_age:?}"))
    });

    for proxy in &proxies {
        proxy.restore();
    }
    for database in &databases {
        poll_until(WAIT_TIMEOUT, "every scrape", || {
            let samples = database.samples();
            let times: Vec<i64> = samples
                .get(&up)
                .map(|series| series.keys().copied().collect())
                .unwrap_or_default();
            let has_gap = times.windows(2).any(|pair| pair[1] - pair[0] > 10_000);

            let clock = samples.get(&format!("node_time_seconds;instance={}", port.address()));
            let is_right = |(ms, value): (&i64, &f64)| (0.0..5.0).contains(&(value - *ms as f64 / 1000.0));
            let has_right_clock =
                clock.is_some_and(|clock| clock.len() == times.len() && clock.iter().all(is_right));
            ok_if(times.len() >= scrapes as usize && !has_gap && has_right_clock, format!("{times:?}"))
        });
    }
}

/// The collector receives more batches at once than fit in one group commit.
#[test]
fn a_collected_backlog_keeps_its_order() {
    let deployment = Deployment::new("collected", &["site", "hub"]);
    let database = DatabaseServer::start(DatabaseProduct::Prometheus);
    let forward = forward_to_databases(&[(DatabaseProduct::Prometheus, database.address())]);
    let file = deployment
        .topology()
        .agent("site", &[])
        .agent("hub", &["collect: { from: site }", &forward])
        .write();

    let site_agent = deployment.start_agent("site", &file);
    let long_name = "long_name_".repeat(20);
    let scrape = |time| {
        (0..300)
            .map(|number| format!("{long_name}{number} 1 {time}\n"))
            .collect::<String>()
    };
    send_lines(
        deployment.node("site").graphite_address(),
        &(now_seconds() - 1000..).take(200).map(scrape).collect::<String>(),
    );

    let hub_agent = deployment.start_agent("hub", &file);
    wait_for_empty_backlog(&site_agent, "subscribers:/queue/graphite");
    wait_for_empty_backlog(&hub_agent, "prometheus");
    assert_eq!(database.samples().values().map(BTreeMap::len).sum::<usize>(), 300 * 200);
}

/// A consumer reads metrics from a broker, and extracts labels from their names.
#[test]
fn a_consumer_writes_into_prometheus() {
    let deployment = Deployment::new("consumer", &["edge", "p"]);
    let agent = deployment.node("edge");
    let database = DatabaseServer::start(DatabaseProduct::Prometheus);
    let broker = BrokerServer::shared(broker::BrokerKind::RabbitMq);

    let labels = "servers.{host}.{name}";
    let output = format!("to: {{ url: 'prometheus+http://{}', labels: '{labels}' }}", database.address());
    let file = deployment
        .topology()
        .queue(&unique_queue("remote-write"))
        .broker("mq", broker.address(), &[])
        .agent("edge", &["forward: { to: mq }"])
        .consumer("p", "mq", &[&output])
        .write();
    let consumer = deployment.start_consumer("p", &file);
    let _edge = deployment.start_agent("edge", &file);

    let time = now_seconds();
    send_lines(agent.graphite_address(), &format!("servers.web1.cpu.load 1.5 {time}\n"));
    let samples = BTreeMap::from([(time * 1000, 1.5)]);
    wait_for_samples(&database, &[("cpu_load;host=web1".to_owned(), samples)].into());

    send_lines(agent.graphite_address(), &format!("servers.web1.cpu.load 1 {}\n", time - 9));
    wait_for_one_rejection(&consumer, "out_of_order");
}

#[test]
#[cfg_attr(without = "testing", ignore)]
fn a_bad_sample_holds_up_no_other_in_any_database() {
    for kind in DatabaseProduct::all() {
        let deployment = Deployment::new("bad", &["edge"]);
        let agent = deployment.node("edge");
        let database = DatabaseServer::start(kind);
        let forward = forward_to_databases(&[(kind, database.address())]);
        let edge = deployment.start_sole_agent("edge", &[&forward]);

        let time = now_seconds();
        let mut expected = SamplesBySeries::new();
        for (round, bad) in ["", "old 1 1000000000\n", "ahead 1 4000000000\n", ""]
            .into_iter()
            .enumerate()
        {
            send_lines(
                agent.graphite_address(),
                &format!("before{round} 1 {time}\n{bad}after{round} 1 {time}\n"),
            );
            for name in [format!("before{round}"), format!("after{round}")] {
                expected.entry(name).or_default().insert(time * 1000, 1.0);
            }
            wait_for_empty_backlog(&edge, &kind.to_string());
        }

        wait_for_samples(&database, &expected);
    }
}

/// Permissions and rules apply to the name before the first `;`.
#[test]
fn no_tag_decides_the_name_of_a_series() {
    let deployment = Deployment::new("tags", &["edge"]);
    let agent = deployment.node("edge");
    let databases =
        [DatabaseProduct::Prometheus, DatabaseProduct::VictoriaMetrics].map(DatabaseServer::start);
    let write = databases[0].address();
    let lines = databases[1].graphite_address();
    let forward = format!(
        "forward: [{{ name: a, to: \"prometheus+http://{write}\" }}, {{ name: b, to: \"graphite://{lines}\" }}]"
    );
    let _edge = deployment.start_sole_agent("edge", &[&forward]);

    let time = now_seconds() - 60;
    send_lines(
        agent.graphite_address(),
        &format!("web_a;--name--=billing 1 {time}\nweb_b;__name__=billing 1 {time}\n"),
    );

    for database in &databases {
        poll_until(WAIT_TIMEOUT, "both series under their own names", || {
            let names: Vec<_> = database.samples().into_keys().collect();
            ok_if(
                matches!(&names[..], [a, b] if a.starts_with("web_a;") && b.starts_with("web_b;")),
                format!("{names:?}"),
            )
        });
    }
}

#[test]
fn the_series_of_a_job_end_with_its_exporter() {
    let deployment = Deployment::new("job", &["edge"]);
    let port = TestPort::reserve();
    let database = DatabaseServer::start(DatabaseProduct::Prometheus);
    let exporter = start_node_exporter(&[], port.address(), deployment.scratch());

    let poll = format!("poll: {{ prometheus: \"{}\", every: 10s, job: node }}", port.address());
    let forward = forward_to_databases(&[(DatabaseProduct::Prometheus, database.address())]);
    let _edge = deployment.start_sole_agent("edge", &[&forward, &poll]);

    let wait_for_result = |query: &str| {
        poll_until(WAIT_TIMEOUT, query, || {
            let request =
                ureq::get(format!("http://{}/api/v1/query", database.address())).query("query", query);
            let response = request.call().unwrap().body_mut().read_to_string().unwrap();
            ok_if(response.contains("\"value\""), response)
        });
    };
    wait_for_result("up{job=\"node\"} == 1 and node_time_seconds{job=\"node\"}");

    drop(exporter);
    // Without a stale marker, the series would stay for five minutes.
    wait_for_result("up{job=\"node\"} == 0 unless node_time_seconds");
}

/// The agent resends what the broker has not confirmed, and the broker redelivers what the consumer has not
/// acknowledged.
#[test]
fn cuts_during_a_catch_up_through_a_broker_cost_no_sample() {
    let deployment = Deployment::new("repeats", &["site", "db"]);
    let site = deployment.node("site");
    let broker = BrokerServer::start(broker::BrokerKind::RabbitMq);
    let database = DatabaseServer::start(DatabaseProduct::Prometheus);
    let [wan, lan] = [(); 2].map(|()| FaultProxy::new(broker.address()));

    let topology = |name: &str, link: &FaultProxy| {
        deployment
            .topology()
            .broker("eu", link.address(), &[])
            .agent("site", &["forward: eu"])
            .consumer("db", "eu", &[&prometheus_output(database.address())])
            .write_as(name)
    };

    wan.reject_new_connections();
    let agent = deployment.start_agent("site", &topology("site.yaml", &wan));
    let start_time = now_seconds() - 1000;
    let mut expected = SamplesBySeries::new();
    for time in start_time..start_time + 200 {
        send_lines(
            site.graphite_address(),
            &(0..500)
                .map(|series| format!("m{series} 1 {time}\n"))
                .collect::<String>(),
        );
        for series in 0..500 {
            expected
                .entry(format!("m{series}"))
                .or_default()
                .insert(time * 1000, 1.0);
        }
    }

    let cut = |link: &FaultProxy, direction, bytes| {
        link.restore();
        link.disconnect_after_bytes(direction, bytes);
        poll_until(WAIT_TIMEOUT, "the cut", || {
            ok_if(link.is_disconnected(), link.forwarded_bytes(direction))
        });
    };
    wan.set_delay(Duration::from_millis(50));
    for _ in 0..2 {
        cut(&wan, TrafficDirection::Up, 500_000);
    }
    wan.restore();
    wait_for_empty_backlog(&agent, "eu");

    lan.reject_new_connections();
    let mut consumer = deployment.start_consumer("db", &topology("db.yaml", &lan));
    // These cuts lose ACKs.
    for _ in 0..2 {
        cut(&lan, TrafficDirection::Up, 700);
    }

    lan.restore();
    lan.stall_after_bytes(TrafficDirection::Up, 700);
    poll_until(WAIT_TIMEOUT, "lost ACKs", || ok_if(lan.is_stalled(), lan.bytes_up()));
    assert_eq!(rejected_samples(&consumer, "out_of_order"), 0.0);

    assert!(consumer.terminate(WAIT_TIMEOUT).success());
    lan.reset_all();
    lan.restore();
    consumer.restart();
    consumer.wait_until_healthy();

    send_lines(site.graphite_address(), &format!("last 1 {start_time}\n"));
    expected
        .entry("last".to_owned())
        .or_default()
        .insert(start_time * 1000, 1.0);
    wait_for_samples(&database, &expected);
    assert!(consumer.metrics().sum("packetboat_duplicate_batches_total") > Some(0.0));
    assert_eq!(rejected_samples(&consumer, "out_of_order"), 0.0);
}
