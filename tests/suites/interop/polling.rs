//! An agent polls real munin-nodes and a real node_exporter, and the values are read back from whisper.

use std::io::Write as _;
use std::net::{SocketAddr, TcpListener};
use std::time::Duration;

use tests::deployment::{Deployment, forward_to_graphite, graphite_output};
use tests::faults::proxy::FaultProxy;
use tests::ports::TestPort;
use tests::servers::broker::{BrokerKind, BrokerServer, unique_queue};
use tests::servers::carbon::CarbonCache;
use tests::servers::exporter::start_node_exporter;
use tests::servers::munin::MuninNodeServer;
use tests::wait::{ok_if, poll_until};

const WAIT_TIMEOUT: Duration = Duration::from_secs(120);
const NODES: usize = 5;
const PLUGINS: usize = 20;
const FIELDS: usize = 100;

/// A plugin whose fields have the values `base`, `base + 1` and so on. Like many plugins, it prints the values along
/// with its configuration.
fn munin_plugin(number: usize, base: usize) -> (String, String) {
    let script = format!(
        "echo graph_category load\nfor field in $(seq 0 {}); do echo \"f$field.label f\"; echo \"f$field.value $(({base} + field))\"; done",
        FIELDS - 1
    );
    (format!("plugin{number}"), script)
}

/// A port that accepts connections, sends `greeting`, and then stays silent.
fn start_stalling_server(greeting: &'static [u8]) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        let mut open_connections = Vec::new();
        for mut client in listener.incoming().flatten() {
            if client.write_all(greeting).is_ok() {
                open_connections.push(client);
            }
        }
    });
    address
}

/// Delivers ten thousand metrics end to end. One munin-node hangs and one sends garbage, but neither delays the others.
#[test]
fn the_metrics_of_munin_nodes_arrive_in_whisper() {
    let node = |node: usize| {
        let plugins: Vec<_> = (0..PLUGINS)
            .map(|number| munin_plugin(number, node * 10_000 + number * 100))
            .collect();
        MuninNodeServer::start(&format!("web{node}.example.net"), &plugins)
    };
    let nodes: Vec<MuninNodeServer> = (0..NODES).map(node).collect();
    let hung = start_stalling_server(b"");
    let garbage = start_stalling_server(b"\0\xffgarbage\n");
    let addresses = nodes.iter().map(MuninNodeServer::address).chain([hung, garbage]);
    let addresses: Vec<String> = addresses.map(|address| format!("\"{address}\"")).collect();

    let deployment = Deployment::new("munin-way", &["edge", "graphite"]);
    let carbon = CarbonCache::start();
    let broker = BrokerServer::shared(BrokerKind::RabbitMq);

    let poll = format!("poll: {{ munin: [{}], every: 1h }}", addresses.join(", "));
    let topology = deployment
        .topology()
        .queue(&unique_queue("munin"))
        .broker("mq", broker.address(), &[])
        .agent("edge", &["forward: { to: mq }", &poll])
        .consumer("graphite", "mq", &[&graphite_output(carbon.address())])
        .write();

    let _consumer = deployment.start_consumer("graphite", &topology);
    let edge = deployment.start_agent("edge", &topology);

    poll_until(WAIT_TIMEOUT, "every value in whisper", || {
        let mut missing = Vec::new();
        for (node, plugin) in (0..NODES).flat_map(|node| (0..PLUGINS).map(move |plugin| (node, plugin))) {
            for field in 0..FIELDS {
                let name = format!("servers.web{node}_example_net.load.plugin{plugin}.f{field}");
                let expected = (node * 10_000 + plugin * 100 + field) as f64;
                if carbon.whisper().first_point(&name).map(|(_, value)| value) != Some(expected) {
                    missing.push(name);
                }
            }
        }
        ok_if(missing.is_empty(), format!("{} missing, such as {:?}", missing.len(), missing.first()))
    });

    let up = |address: SocketAddr| {
        edge.metrics()
            .get(&format!("packetboat_poll_up{{target=\"{address}\"}}"))
    };
    assert!(nodes.iter().all(|node| up(node.address()) == Some(1.0)));

    poll_until(WAIT_TIMEOUT, "a problem for each bad node", || {
        let problems = edge.status()["problems"].to_string();
        let has_both_causes =
            problems.contains("no response within") && problems.contains("not a munin-node");
        ok_if(
            has_both_causes && [hung, garbage].iter().all(|bad| problems.contains(&bad.to_string())),
            problems,
        )
    });
    assert_eq!([hung, garbage].map(up), [Some(0.0); 2]);
}

/// `munin-async` buffers values between polls, so neither a late start nor a restart of the agent leaves a gap.
#[test]
fn the_history_of_munin_async_leaves_no_gap() {
    let script = "[ \"$1\" = config ] && echo now.label now || echo now.value $(date +%s)";
    let clock = ("clock".to_owned(), script.to_owned());
    let node = MuninNodeServer::start("db1", &[clock]);
    let history = node.start_munin_async();

    let deployment = Deployment::new("munin-history", &["edge"]);
    let carbon = CarbonCache::start();
    let forward = forward_to_graphite("graphite", carbon.address());
    let poll = format!("poll: {{ munin: \"{}\", every: 10s }}", history.address());
    let topology = deployment.topology().agent("edge", &[&forward, &poll]).write();

    let mut previous_rounds = 0;
    for _ in 0..2 {
        poll_until(WAIT_TIMEOUT, "five rounds without an agent", || {
            let rounds = history.poll_times().len();
            ok_if(rounds >= previous_rounds + 5, rounds)
        });

        let times = history.poll_times();
        let mut edge = deployment.start_agent("edge", &topology);
        poll_until(WAIT_TIMEOUT, "every round in whisper", || {
            let value = |time: &i64| carbon.whisper().value("servers.db1.other.clock.now", *time);
            // The plugin runs a moment after the round has begun.
            let is_stored =
                |time: &i64| value(time).is_some_and(|value| (0.0..5.0).contains(&(value - *time as f64)));
            let missing: Vec<_> = times.iter().filter(|time| !is_stored(time)).collect();
            ok_if(missing.is_empty(), format!("{missing:?} of {times:?}"))
        });

        previous_rounds = history.poll_times().len();
        edge.terminate(WAIT_TIMEOUT);
    }
}

/// Graphite is down for two scrapes. Afterwards it has the values of both, with their original timestamps.
#[test]
fn the_metrics_of_an_exporter_wait_for_graphite() {
    let deployment = Deployment::new("exporter", &["edge"]);
    let carbon = CarbonCache::start();
    let port = TestPort::reserve();
    let proxy = FaultProxy::new(carbon.address());

    let collectors = ["--collector.disable-defaults", "--collector.time", "--collector.uname"];
    let _exporter = start_node_exporter(&collectors, port.address(), deployment.scratch());

    proxy.disconnect();
    let forward = forward_to_graphite("graphite", proxy.address());
    let name = "x.{metric}.{sysname}.{host}.{labels}";
    let poll = format!("poll: {{ prometheus: \"{}\", every: 10s, name: \"{name}\" }}", port.address());
    let edge = deployment.start_sole_agent("edge", &[&forward, &poll]);

    let accepted_count = || {
        edge.metrics()
            .get("packetboat_accepted_metrics_total{input=\"prometheus\"}")
            .unwrap_or(0.0)
    };
    poll_until(WAIT_TIMEOUT, "the first scrape", || ok_if(accepted_count() > 3.0, accepted_count()));
    let first = accepted_count();
    poll_until(WAIT_TIMEOUT, "the second scrape", || {
        ok_if(accepted_count() >= 2.0 * first, accepted_count())
    });
    proxy.restore();

    let whisper = carbon.whisper();
    poll_until(WAIT_TIMEOUT, "both scrapes in whisper", || {
        let Some((time, _)) = whisper.first_point("x.node_time_seconds.127_0_0_1") else {
            return Err("none".to_owned());
        };
        let values = (time..time + 20).filter_map(|timestamp| {
            Some((timestamp, whisper.value("x.node_time_seconds.127_0_0_1", timestamp)?))
        });
        let values: Vec<(i64, f64)> = values.collect();
        let are_right = values
            .iter()
            .all(|(timestamp, value)| (0.0..5.0).contains(&(value - *timestamp as f64)));
        ok_if(values.len() >= 2 && are_right, format!("{values:?}"))
    });

    poll_until(WAIT_TIMEOUT, "the other metrics", || {
        let up = whisper.first_point("x.up.127_0_0_1").map(|(_, value)| value);
        // The remaining labels become additional name segments.
        let has_uname = whisper
            .metric_path("x.node_uname_info.Linux")
            .with_extension("")
            .is_dir();
        ok_if(up == Some(1.0) && has_uname, format!("up: {up:?}, uname: {has_uname}"))
    });
}
