//! The full path from a site's Prometheus to a central one, with a topology that does not configure ordering.

use std::net::SocketAddr;
use std::path::PathBuf;

use serde_json::Value;
use tests::deployment::node::wait_for_empty_backlog;
use tests::deployment::{Deployment, prometheus_output};
use tests::faults::proxy::FaultProxy;
use tests::mocks::mimir::MockMimir;
use tests::packetboat::{PacketboatProcess, run_packetboat};
use tests::points::now_seconds;
use tests::ports::TestPort;
use tests::servers::broker::{self, BrokerServer, unique_queue};
use tests::servers::remote_write::{DatabaseProduct, DatabaseServer};
use tests::short_or_full;
use tests::wait::{ok_if, poll_until};

use super::message::{ProtoSeriesV1, encode_request, float_series, post};
use super::{WAIT_TIMEOUT, query_database};

/// The node between the sites and the central database.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MiddleHop {
    Hub,
    /// RabbitMQ and a consumer. The string contains extra keys for the sites' links.
    Broker(&'static str),
}

/// A hub, and a broker that carries remote write unchanged.
pub(super) const MIDDLE_HOPS: [MiddleHop; 2] = [MiddleHop::Hub, MiddleHop::Broker("")];

pub(super) struct RemoteWriteSite {
    pub(super) agent: PacketboatProcess,
    pub(super) port: TestPort,
    /// The site's path to the middle node.
    proxy: FaultProxy,
}

/// Two sites, `east` and `west`, and the node that writes to the database. Fields are dropped in order.
pub(super) struct RemoteWriteChain {
    pub(super) sites: [RemoteWriteSite; 2],
    pub(super) last_node: PacketboatProcess,
    topology: PathBuf,
    last_node_dir: PathBuf,
    _broker: Option<BrokerServer>,
    _deployment: Deployment,
}

impl RemoteWriteChain {
    pub(super) fn start(middle: MiddleHop, database: &str) -> Self {
        Self::start_with_link_keys(middle, database, "")
    }

    /// `keys` contains extra keys for the sites' links.
    pub(super) fn start_with_link_keys(middle: MiddleHop, database: &str, keys: &str) -> Self {
        let deployment = Deployment::new("road", &["east", "west", "hub", "db"]);
        let hub = deployment.node("hub");
        let sites = ["east", "west"].map(|name| (name, TestPort::reserve()));
        let broker = match middle {
            MiddleHop::Hub => None,
            MiddleHop::Broker(_) => Some(BrokerServer::shared(broker::BrokerKind::RabbitMq)),
        };
        let address = broker.as_ref().map_or(hub.stomp_address(), |broker| broker.address());

        let forward = match middle {
            MiddleHop::Hub => format!("forward: {{ to: hub{keys} }}"),
            MiddleHop::Broker(link_keys) => format!("forward: {{ to: hub{link_keys}{keys} }}"),
        };
        let mut builder = deployment.topology();
        for (name, port) in &sites {
            let entry = deployment.agent_entry(name).listen("remote_write", port.address());
            builder = builder.custom_agent(&entry, &[&forward]);
        }

        let output = prometheus_output(database);
        builder = match middle {
            MiddleHop::Hub => builder.agent("hub", &[&format!("forward: {{ name: db, {output} }}")]),
            MiddleHop::Broker(_) => builder
                .queue(&unique_queue("road"))
                .broker("hub", address, &[])
                .consumer("db", "hub", &[&output]),
        };
        let topology = builder.write();

        let (last_node, last_name) = match middle {
            MiddleHop::Hub => (deployment.start_agent("hub", &topology), "hub"),
            MiddleHop::Broker(_) => (deployment.start_consumer("db", &topology), "db"),
        };
        let sites = sites.map(|(name, port)| {
            let proxy = FaultProxy::new(address);
            let site_topology = builder.write_with_proxy(&format!("{name}.yaml"), address, &proxy);
            let agent = deployment.start_agent(name, &site_topology);
            RemoteWriteSite { agent, port, proxy }
        });

        Self {
            sites,
            last_node,
            topology,
            last_node_dir: deployment.path(last_name),
            _broker: broker,
            _deployment: deployment,
        }
    }

    pub(super) fn write_series(
        &self,
        site: usize,
        headers: &[(&str, &str)],
        series: impl IntoIterator<Item = ProtoSeriesV1>,
    ) {
        let response =
            post(self.sites[site].port.address(), "/api/v1/write", headers, &encode_request(series));
        assert_eq!(response.status(), 204);
    }

    pub(super) fn run_command(&self, words: &[&str]) -> (bool, String) {
        let output = run_packetboat(&[words, &["--dir", &self.last_node_dir.display().to_string()]].concat());
        (output.status.success(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
    }
}

fn start_database() -> DatabaseServer {
    DatabaseServer::start(DatabaseProduct::Prometheus3)
}

pub(super) fn count_samples(database: &DatabaseServer, name: &str) -> usize {
    database
        .samples()
        .iter()
        .filter(|(series, _)| series.starts_with(name))
        .map(|(_, samples)| samples.len())
        .sum()
}

pub(super) fn wait_for_samples(database: &DatabaseServer, name: &str, samples: usize) {
    poll_until(WAIT_TIMEOUT, name, || {
        let actual = count_samples(database, name);
        ok_if(actual == samples, actual)
    });
}

/// All floats, native histograms and exemplars.
fn query_series_and_exemplars(database: SocketAddr) -> (Vec<Value>, Vec<Value>) {
    let request =
        ureq::get(format!("http://{database}/api/v1/query_exemplars")).query("query", "{site!=\"\"}");
    let mut response: Value =
        serde_json::from_str(&request.call().unwrap().body_mut().read_to_string().unwrap()).unwrap();
    let exemplars = serde_json::from_value(response["data"].take()).unwrap();

    let mut series = query_database(database, "{site!=\"\"}[1h]", now_seconds() * 1000 + 600_000);
    series.sort_by_key(|series| series["metric"].to_string());
    (series, exemplars)
}

/// The Prometheus of each site also writes straight into a second database. One writes version 1.0, and one 2.0.
fn assert_matches_direct_write(middle: MiddleHop) {
    let [central, direct] = std::array::from_fn(|_| start_database());
    let chain = RemoteWriteChain::start(middle, &central.address().to_string());

    let versions = [("east", "prometheus.WriteRequest"), ("west", "io.prometheus.write.v2.Request")];
    let senders = [0, 1].map(|site| {
        let (name, message) = versions[site];
        let write = |to: SocketAddr| {
            format!(
                "{{ url: 'http://{to}/api/v1/write', protobuf_message: {message}, send_native_histograms: true, \
                 send_exemplars: true, queue_config: {{ batch_send_deadline: 1s }} }}"
            )
        };
        let writes = [chain.sites[site].port.address(), direct.address()].map(write).join(", ");
        DatabaseServer::start_with(DatabaseProduct::Prometheus3, &format!("global: {{ external_labels: {{ site: {name} }} }}\nremote_write: [{writes}]"))
    });

    // A Prometheus sends only samples from after its start.
    let first_ms = now_seconds() * 1000 + 2000;
    let mut rounds = 0_u32;
    let mut scrape = |databases: &[&DatabaseServer]| {
        let time_ms = first_ms + i64::from(rounds) * 1000;
        for sender in &senders {
            let floats = (0..50)
                .map(|cpu| float_series("load", &[("cpu", &cpu.to_string())], time_ms, &[f64::from(rounds)]));
            let request =
                encode_request(floats.chain([ProtoSeriesV1::histogram("latency", time_ms, rounds.into())]));
            assert_eq!(post(sender.address(), "/api/v1/write", &[], &request).status(), 204);
        }
        rounds += 1;

        for database in databases {
            poll_until(WAIT_TIMEOUT, "the latest scrape of west", || {
                let results = query_database(
                    database.address(),
                    &format!("load{{site=\"west\"}} == {}", rounds - 1),
                    time_ms,
                );
                ok_if(results.len() == 50, results.len())
            });
        }
    };

    for outage in short_or_full(vec![8], vec![8, 120]) {
        chain.sites[0].proxy.disconnect();
        for _ in 0..outage {
            scrape(&[&direct, &central]);
        }
        assert!(chain.sites[0].agent.backlog("hub") > 0);
        chain.sites[0].proxy.restore();
        for _ in 0..3 {
            scrape(&[&direct, &central]);
        }
    }

    // A site drops the exemplar that comes with the first histogram.
    let expected = poll_until(WAIT_TIMEOUT, "every scrape in the second database", || {
        let (series, exemplars) = query_series_and_exemplars(direct.address());
        let lengths = |results: &[Value], key: &str| {
            results
                .iter()
                .filter_map(|result| result[key].as_array())
                .map(Vec::len)
                .sum::<usize>()
        };
        let counts =
            [lengths(&series, "values"), lengths(&series, "histograms"), lengths(&exemplars, "exemplars")];
        ok_if(
            counts == [100 * rounds, 2 * rounds, 2 * rounds - 2].map(|count| count as usize),
            format!("{counts:?}"),
        )
        .map(|()| (series, exemplars))
    });

    poll_until(WAIT_TIMEOUT, "the same answers", || {
        ok_if(query_series_and_exemplars(central.address()) == expected, chain.last_node.status())
    });
    assert_eq!(chain.last_node.status()["spool"]["links"][0]["aside"]["lines"], 0);
}

#[test]
#[cfg_attr(without = "testing", ignore)]
fn an_outage_changes_nothing_through_a_hub() {
    assert_matches_direct_write(MiddleHop::Hub);
}

#[test]
#[cfg_attr(without = "testing", ignore)]
fn an_outage_changes_nothing_through_rabbitmq() {
    assert_matches_direct_write(MiddleHop::Broker(""));
}

#[test]
#[cfg_attr(without = "testing", ignore)]
fn the_backlog_of_three_hours_waits_for_the_window_and_then_arrives_by_itself() {
    for middle in [MiddleHop::Hub, MiddleHop::Broker("")] {
        let mut central = start_database();
        let chain = RemoteWriteChain::start(middle, &central.address().to_string());
        let now_ms = now_seconds() * 1000;

        let scrape = |name, time_ms| {
            (0..100).map(move |number| float_series(name, &[("n", &number.to_string())], time_ms, &[1.0]))
        };
        chain.write_series(1, &[], scrape("west", now_ms));
        wait_for_samples(&central, "west", 100);

        for minutes in (0..18).rev().map(|tens| 10 * tens) {
            chain.write_series(
                0,
                &[],
                (0..10)
                    .rev()
                    .flat_map(|offset| scrape("east", now_ms - (minutes + offset) * 60_000)),
            );
        }
        chain.write_series(1, &[], scrape("west", now_ms + 1000));
        wait_for_samples(&central, "west", 200);

        let status = poll_until(WAIT_TIMEOUT, "every sample in the database or set aside", || {
            let status = chain.last_node.status();
            let aside = status["spool"]["links"][0]["refused"][0]["lines"]
                .as_u64()
                .unwrap_or(0);
            ok_if(aside + count_samples(&central, "east") as u64 == 18_000, status.to_string())
                .map(|()| status)
        });
        assert!(count_samples(&central, "east") >= 5000, "the database takes about the last hour");

        let problems = status["problems"].to_string();
        assert!(
            problems.contains("metrics from east for") && problems.contains("`out_of_order_time_window` of"),
            "{problems}"
        );
        let (_, outages) = chain.run_command(&["outages"]);
        assert!(
            outages
                .lines()
                .any(|line| line.contains("east") && line.contains("too_old")),
            "{outages}"
        );

        if middle == MiddleHop::Hub {
            poll_until(WAIT_TIMEOUT, "only the samples in the database to count as delivered", || {
                let delivered = chain.last_node.status()["spool"]["links"][0]["delivered"]["lines"].clone();
                ok_if(delivered == count_samples(&central, "east") + 200, delivered)
            });
            let (is_drained, report) = chain.run_command(&["drain"]);
            assert!(!is_drained && report.contains("keep the host running"), "{report}");
        }

        central.reload("storage: { tsdb: { out_of_order_time_window: 5h } }");
        wait_for_samples(&central, "east", 18_000);

        let check = ["topology", "check", "--node", if middle == MiddleHop::Hub { "hub" } else { "db" }];
        let output = run_packetboat(&[&check[..], &[&chain.topology.display().to_string()]].concat());
        let report = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert!(report.contains("it can backfill an outage of 5h"), "{report}");
        assert!(!report.contains("encoding"), "{report}");
    }
}

#[test]
#[cfg_attr(without = "testing", ignore)]
fn one_sample_beyond_the_window_holds_up_no_other() {
    let mut central = start_database();
    central.reload("storage: { tsdb: { out_of_order_time_window: 30m } }");
    let chain = RemoteWriteChain::start(MiddleHop::Hub, &central.address().to_string());
    let now_ms = now_seconds() * 1000;

    chain.write_series(0, &[], [float_series("late", &[], now_ms, &[1.0])]);
    wait_for_samples(&central, "late", 1);

    chain.write_series(
        0,
        &[],
        [
            float_series("late", &[], now_ms - 35 * 60_000, &[1.0]),
            float_series("good", &[], now_ms, &[1.0; 9]),
        ],
    );
    chain.write_series(1, &[], [float_series("good", &[("site", "west")], now_ms, &[1.0])]);
    wait_for_samples(&central, "good", 10);

    poll_until(WAIT_TIMEOUT, "the late sample to be set aside", || {
        let rejections = chain.last_node.status()["spool"]["links"][0]["refused"].clone();
        ok_if(rejections[0]["lines"] == 1 && rejections[0]["first_ms"] == now_ms - 35 * 60_000, rejections)
    });
}

/// Mimir classifies a request by its first series, and responds to the standby replica with 202.
#[test]
fn tenants_and_the_replicas_of_a_pair_stay_apart() {
    for middle in [MiddleHop::Hub, MiddleHop::Broker("")] {
        let mimir = MockMimir::start(usize::MAX);
        let proxy = FaultProxy::new(mimir.address());
        proxy.disconnect();
        let chain = RemoteWriteChain::start(middle, &format!("{}/api/v1/push", proxy.address()));
        let now_ms = now_seconds() * 1000;

        for second in 0..5 {
            for (tenant, replica) in [("red", "a"), ("red", "b"), ("blue", "a")] {
                let labels = [("__replica__", replica), ("cluster", "c")];
                chain.write_series(
                    0,
                    &[("X-Scope-OrgID", tenant)],
                    [float_series("up", &labels, now_ms + second * 1000, &[1.0])],
                );
            }
        }
        wait_for_empty_backlog(&chain.sites[0].agent, "hub");

        proxy.restore();
        poll_until(WAIT_TIMEOUT, "a receipt for each sample", || {
            let confirmed = chain.last_node.status()["links"][0]["confirmed_lines"].clone();
            ok_if(confirmed == 15, confirmed)
        });

        let sample_counts: Vec<_> = mimir
            .samples()
            .into_iter()
            .map(|(name, samples)| (name.replace("=b;", "=a;"), samples.len()))
            .collect();
        assert_eq!(
            sample_counts,
            ["blue", "red"].map(|tenant| (format!("{tenant}/up;__replica__=a;cluster=c"), 5))
        );
    }
}
